//! Warns of untested releases of Postgres, of branches that too few agents suit, and of indexes that were not rebuilt.

use std::collections::BTreeSet;

use lakebed_proto::v1::PlatformList;
use lakebed_types::PgVersion;

use super::report::Findings;
use super::report::Status::{Unknown, Warning};
use crate::client::platform::needs_text;

pub fn check(platforms: &Result<PlatformList, String>, out: &mut Findings) {
    let list = match platforms {
        Ok(list) => list,
        Err(error) => {
            return out.add(
                Unknown,
                format!("collation versions were not checked: {error}"),
                "retry",
            );
        }
    };
    for host in &list.hosts {
        let (major, minor) = (host.postgres_major, host.postgres_minor);
        let tested = PgVersion::try_from(major).map(PgVersion::tested_minor);
        if let Some(tested) = tested.ok().filter(|tested| minor > *tested) {
            out.add(
                Warning,
                format!("agent {} has Postgres {major}.{minor}, and this Lakebed was tested up to {major}.{tested}", host.agent),
                "keep that release, and check it with `lakebed verify-wal` or upgrade Lakebed",
            );
        }
    }
    // With a single agent, the platform is not what prevents a failover.
    let wanted = BTreeSet::from_iter(list.hosts.iter().map(|host| &host.agent))
        .len()
        .min(2);
    for needs in &list.needs {
        let name = &needs.endpoint;
        if !needs.suspect.is_empty() {
            out.add(
                Warning,
                format!("the indexes of endpoint {name} were not rebuilt after a change of {}, and may miss rows or accept duplicates", needs.suspect.join(" and ")),
                format!("run `lakebed platform adopt {name}`"),
            );
        }
        if needs.suitable_agents.len() < wanted {
            let who = needs
                .suitable_agents
                .first()
                .map_or("no agent".to_owned(), |agent| format!("only agent {agent}"));
            out.add(
                Warning,
                format!(
                    "{who} suits the collations and extensions of endpoint {name}, which needs {}",
                    needs_text(needs)
                ),
                format!(
                    "start or undrain such an agent, or run `lakebed platform adopt {name} --to-agent AGENT`"
                ),
            );
        }
    }
}
