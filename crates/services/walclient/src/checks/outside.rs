//! The configuration that a base backup lacks, because it is outside the data directory or on the command line.

use anyhow::Context;
use lakebed_catalog::server;
use lakebed_control_client::bootstrap::Reported;
use lakebed_pgconf::access::HIDDEN_QUOTES;
use lakebed_proto::v1::follower_finding::Severity::Note;

use super::{Findings, Sql};
use crate::server::identifier;
use crate::source::Address;

/// Reads it through SQL, as far as the role may.
pub async fn configuration(address: &Address) -> anyhow::Result<Reported> {
    let opened = Sql::open(address, Sql::first_database(address)).await;
    let mut sql = opened.context("cannot read the source's configuration")?;
    let (rights, mut reported) = (sql.get(server::rights()).await?, Reported::default());
    if rights.rules {
        reported.rules = sql.get(server::rules()).await?.text;
    }
    let settings = sql.get(server::settings(rights)).await?.into_iter();
    reported.settings = settings
        .filter(|it| it.is_outside && !is_of_host(&it.name))
        .map(|it| (it.name, it.value))
        .collect();
    Ok(reported)
}

fn is_of_host(name: &str) -> bool {
    !name.contains('.')
        && (["ssl", "unix_socket_", "krb_"]
            .iter()
            .any(|start| name.starts_with(start))
            || ["_file", "_directory"].iter().any(|end| name.ends_with(end)))
}

/// Names what [`configuration`] would miss.
pub(super) async fn check(
    sql: &mut Sql,
    role: &str,
    [has_settings, has_rules]: [bool; 2],
    out: &mut Findings,
) -> anyhow::Result<()> {
    let rights = sql.get(server::rights()).await?;
    let grant = |function| format!("GRANT EXECUTE ON FUNCTION {function}() TO {};", identifier(role));
    if has_settings && !rights.files {
        let message = "postgresql.conf is outside the data directory, and the role cannot read it: the copy lacks its custom settings, \
            and those that this role or database overrides";
        out.warn("configuration", message, grant("pg_show_all_file_settings"));
    }
    if has_rules && !rights.rules {
        let message = "pg_hba.conf is outside the data directory, and the role cannot read it";
        out.error("access-rules", message, grant("pg_hba_file_rules"));
    } else if has_rules {
        let rules = sql.get(server::rules()).await?;
        out.add(Note, "access-rules", HIDDEN_QUOTES[0], HIDDEN_QUOTES[1]);
        let fix = "after the copy, store other rules with `lakebed config hba`";
        if rules.text.is_none() {
            let message = "pg_hba.conf has an error, or a role or database is named like one of its keywords, so the copy admits only loopback";
            out.warn("access-rules", message, fix);
        } else if let Some(methods) = rules.rejected {
            out.warn(
                "access-rules",
                format!("the copy rejects the clients of pg_hba.conf's rules for {methods}"),
                fix,
            );
        }
    }
    Ok(())
}
