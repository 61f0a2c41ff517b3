//! `lakebed branch diff`: compares the output of `pg_dump --schema-only` for two branches.

mod programs;
mod statements;

use std::collections::BTreeSet;
use std::io::{ErrorKind, Write};

use anyhow::{Context, bail};
use lakebed_agent::{layout, remembered_binaries};
use lakebed_control_client::lookup;
use lakebed_proto::v1;
use lakebed_types::PgVersion;
use serde_json::json;

use super::own_branch::{is_own, with_copy};
use super::{endpoint, reply, tier_of};
use crate::cli::{ClientArgs, DiffArgs};
use crate::exit_code::{Differs, NotCompared};
use crate::output;
use crate::progress::Progress;
use programs::Programs;

/// One of the two branches.
struct Side {
    /// As the user would write it.
    name: String,
    url: String,
    databases: BTreeSet<String>,
}

impl Side {
    async fn open(
        args: &DiffArgs,
        (name, branch): (&str, &str),
        programs: &Programs,
    ) -> anyhow::Result<Side> {
        let url = endpoint::connection_string(&args.client, branch, args.role.as_deref()).await?;
        let databases = programs.databases(&url, &args.databases).await;
        let databases = databases.with_context(|| format!("cannot list the databases of {name}"))?;
        Ok(Side {
            name: name.to_owned(),
            url,
            databases,
        })
    }

    /// The schema of a database, if this branch has it.
    async fn schema(&self, database: &str, programs: &Programs) -> anyhow::Result<Option<Vec<String>>> {
        if !self.databases.contains(database) {
            return Ok(None);
        }
        let dump = programs.dump(&self.url, database).await;
        let (dump, unreadable) =
            dump.with_context(|| format!("cannot dump database {database:?} of {}", self.name))?;
        if !unreadable.is_empty() {
            eprintln!(
                "warning: the role cannot read {} of the tables in {}; their comments and storage options are not compared",
                unreadable.len(),
                self.label(database)
            );
        }
        Ok(Some([statements::of(&dump), unreadable].concat()))
    }

    /// The name of a database's schema in the header of a diff.
    fn label(&self, database: &str) -> String {
        match self.databases.contains(database) {
            true => format!("{}/{}", self.name, database.escape_debug()),
            false => "/dev/null".to_owned(),
        }
    }
}

/// Runs the command.
pub async fn run(args: DiffArgs, as_json: bool) -> anyhow::Result<()> {
    let exit_code = args.exit_code;
    match compare(args, as_json).await {
        Ok(true) if exit_code => Err(Differs.into()),
        Err(error) if exit_code => Err(error.context(NotCompared)),
        compared => compared.map(drop),
    }
}

/// Prints the differences, and returns whether there are any.
async fn compare(args: DiffArgs, as_json: bool) -> anyhow::Result<bool> {
    let branch = resolve(&args.client, &args.branch).await?;
    let other = match args.other.clone() {
        None if !branch.parent_name.is_empty() => {
            super::branch_tree::source_of(&args.client, &branch).await?
        }
        other => other,
    };
    let Some(other) = other else {
        bail!(
            "{0} has no parent: name the branch to compare it with, as in `lakebed branch diff {0} OTHER`",
            args.branch
        );
    };
    let other = match args.branch.split_once('/') {
        Some((tenant, _)) if !other.contains('/') => format!("{tenant}/{other}"),
        _ => other,
    };
    // One pg_dump for both sides, because versions format the same schema differently.
    let version = version(&branch)?.max(version(&resolve(&args.client, &other).await?)?);
    let remembered = match args.client.connect {
        Some(_) => None,
        None => remembered_binaries(&layout::directory(args.client.dir.as_deref())?, version),
    };
    let programs = Programs::find(version, args.pg_bin.clone(), remembered).await?;
    let client = &args.client;
    let owns = async |branch| is_own(client, &endpoint::primary(client, branch).await?).await;
    let print = async |branch: &str| print(&args, (&other, branch), &programs, as_json).await;
    // A snapshot has no endpoint.
    match owns(&args.branch).await? && !owns(&other).await.unwrap_or(false) {
        true => with_copy(client, &other, print).await,
        false => print(&other).await,
    }
}

/// `other` is the name to show, and the branch to read for it.
async fn print(
    args: &DiffArgs,
    other: (&str, &str),
    programs: &Programs,
    as_json: bool,
) -> anyhow::Result<bool> {
    let progress = Progress::begin("connecting to both branches");
    let (old, new) = tokio::try_join!(
        Side::open(args, other, programs),
        Side::open(args, (&args.branch, &args.branch), programs),
    )?;
    drop(progress);
    let mut databases = &old.databases | &new.databases;
    if let Some(missing) = args.databases.iter().find(|name| !databases.contains(*name)) {
        bail!(
            "neither {} nor {} has a database {missing:?} that allows connections",
            old.name,
            new.name
        );
    }
    databases.retain(|name| args.databases.is_empty() || args.databases.contains(name));
    let (mut differs, mut results) = (false, Vec::new());
    for database in &databases {
        let progress = Progress::begin(format!("dumping the schemas of database {database:?}"));
        let (before, after) =
            tokio::try_join!(old.schema(database, programs), new.schema(database, programs))?;
        drop(progress);
        let status = match (&before, &after) {
            (None, _) => "added",
            (_, None) => "removed",
            _ if before == after => "unchanged",
            _ => "changed",
        };
        differs |= before != after;
        let diff = match before == after {
            true => String::new(),
            false => format!(
                "--- {}\n+++ {}\n{}",
                old.label(database),
                new.label(database),
                statements::hunks(&before.unwrap_or_default(), &after.unwrap_or_default())
            ),
        };
        let text = match as_json {
            true => {
                let line = json!({"database": database, "from": old.name, "to": new.name, "status": status, "diff": diff});
                if output::is_api() {
                    results.push(line);
                    continue;
                }
                format!("{line}\n")
            }
            false => diff,
        };
        match std::io::stdout().write_all(text.as_bytes()) {
            // A pager or `head` has seen enough. The exit status still covers every database.
            Err(error) if error.kind() == ErrorKind::BrokenPipe => {}
            written => written.context("cannot write the diff")?,
        }
    }
    output::list(results);
    Ok(differs)
}

pub(crate) async fn resolve(client: &ClientArgs, name: &str) -> anyhow::Result<v1::BranchInfo> {
    let (mut controller, tenant, branch) = tier_of(client, name).await?;
    reply(lookup::branch(&mut controller, &tenant, &branch).await)
}

fn version(branch: &v1::BranchInfo) -> anyhow::Result<PgVersion> {
    let cluster = branch.cluster.as_ref();
    let cluster = cluster.with_context(|| format!("{} is still being imported: retry later", branch.name))?;
    Ok(PgVersion::try_from(cluster.postgres_major)?)
}
