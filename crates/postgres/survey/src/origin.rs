//! What the catalogs tell about the source of a branch without a record, beyond the versions of the collations in use.

use std::collections::BTreeSet;

use lakebed_catalog::{Change, Query, affected_indexes};
use lakebed_pghost::platform::{ARCHITECTURE, C_UTF8, GLIBC, Host};

use crate::uses::ask;
use crate::{Server, Uses, change_of, component};

/// The versions of glibc with which `initdb` listed the locales, and whether there are indexes and trigrams.
const EVIDENCE: &str = "json_build_array(
    array(select distinct collversion from pg_collation where collprovider = 'c' and collversion is not null),
    exists (select from pg_index where indexrelid >= 16384), exists (select from pg_extension where extname = 'pg_trgm'))";
/// From this version on, the control file has the sign of `char`, and `pg_trgm` obeys it.
const STORES_SIGNEDNESS: u32 = 18;
const MAX_NAMES: usize = 20;

/// The comparison of that source with a host.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Origin {
    /// Components that the source once had in another version. It may have rebuilt its indexes since, so they are only suspect.
    pub differing: BTreeSet<String>,
    /// They name the indexes that depend on a differing or unknown component.
    pub notices: Vec<String>,
}

impl Origin {
    /// Reads as much as it can, and locks no table.
    pub async fn read(server: &mut impl Server, uses: &Uses, host: &Host) -> Origin {
        let mut origin = Origin::default();
        for database in uses.collations.keys() {
            if let Err(error) = origin.read_database(server, uses, host, database).await {
                origin
                    .notices
                    .push(format!("the indexes were not compared with this host: {error:#}"));
            }
        }
        let notices = &mut origin.notices;
        notices.iter().for_each(|notice| tracing::warn!("{notice}"));
        if notices.len() > MAX_NAMES {
            notices.truncate(MAX_NAMES);
            notices.push("the compute's log names the indexes of more databases".to_owned());
        }
        origin
    }

    async fn read_database(
        &mut self,
        server: &mut impl Server,
        uses: &Uses,
        host: &Host,
        database: &str,
    ) -> anyhow::Result<()> {
        let collations = &uses.collations[database];
        let (initial, has_indexes, has_trigrams): (Vec<String>, bool, bool) =
            ask(server, database, Query::value("evidence", EVIDENCE)).await?;
        // Administrators refresh only the versions in use.
        let used = uses
            .collations
            .values()
            .flatten()
            .filter(|one| component(one) == Some(GLIBC));
        let used = Vec::from_iter(used.filter_map(|one| one.recorded.clone()));
        let doubted =
            |versions: &[String]| &unconfirmed(versions, &host.components[GLIBC]) & &uses.components;
        // The version at `initdb` can show a difference, but confirms nothing: the source may have changed its host since.
        let mut doubts = doubted(&used);
        let versions = if used.is_empty() { initial } else { used };
        if !versions.is_empty() {
            self.differing.extend(doubted(&versions));
        }
        if has_trigrams && host.major < STORES_SIGNEDNESS {
            doubts.insert(ARCHITECTURE.to_owned());
        }
        let change = change_of(&doubts, collations);
        if !has_indexes || change == Change::default() {
            return Ok(());
        }
        let mut names = ask(server, database, affected_indexes(&change)).await?;
        if names.len() > MAX_NAMES {
            let more = names.split_off(MAX_NAMES).len();
            names.push(format!("and {more} more"));
        }
        if !names.is_empty() {
            let own = doubts
                .iter()
                .map(|name| format!("{name}: {}", host.components[name]));
            self.notices.push(format!(
                "unless they were built on a host like this one ({}), these indexes of database {database} may give wrong results \
                 until you REINDEX them: {}",
                Vec::from_iter(own).join("; "),
                names.join(", ")
            ));
        }
        Ok(())
    }
}

/// The components that these versions of glibc do not show to be the host's.
fn unconfirmed(versions: &[String], host: &str) -> BTreeSet<String> {
    let sorts_by_code_point =
        |version: &str| version.strip_prefix("2.").and_then(|minor| minor.parse().ok()) >= Some(35u32);
    let is_same = |name: &str, version: &str| {
        version == host || name == C_UTF8 && sorts_by_code_point(version) && sorts_by_code_point(host)
    };
    [GLIBC, C_UTF8]
        .into_iter()
        .filter(|name| versions.is_empty() || !versions.iter().all(|version| is_same(name, version)))
        .map(str::to_owned)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_evidence_confirms_a_component() {
        for (versions, host, expected) in [
            ("", "2.36", &[C_UTF8, GLIBC][..]),
            ("2.31", "2.31", &[]),
            ("2.35", "2.41", &[GLIBC]),
            ("2.36", "2.31", &[C_UTF8, GLIBC]),
            ("2.31 2.36", "2.36", &[C_UTF8, GLIBC]),
        ] {
            let versions = Vec::from_iter(versions.split_whitespace().map(str::to_owned));
            assert_eq!(Vec::from_iter(unconfirmed(&versions, host)), expected);
        }
    }
}
