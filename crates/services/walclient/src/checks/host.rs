//! Whether this host's Postgres can run a copy of the source.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Seek, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use lakebed_catalog::{Collation, Library, Provider, Query, collations, libraries, literal};
use lakebed_fs::owner::Owner;
use lakebed_pghost::initdb::Initial;
use lakebed_pghost::{installed, requirements};
use lakebed_types::PgVersion;

use super::{Findings, Sql, some_of};
use crate::source::Address;

/// How an agent runs Postgres.
#[derive(Clone, Debug, Default)]
pub struct Host {
    /// Directories of binaries that are preferred to the installed ones.
    pub pg_bin: Vec<PathBuf>,
    pub owner: Owner,
}

/// What the source's databases use.
#[derive(Default)]
pub(super) struct Needs {
    extensions: BTreeSet<String>,
    /// Lists in the syntax of `shared_preload_libraries`.
    libraries: BTreeSet<String>,
    /// The provider, locale and recorded version of each collation that a library can change.
    collations: BTreeSet<(&'static str, String, String)>,
    /// Trigram indexes of a source whose `char` has another sign than this host's.
    foreign_indexes: Vec<String>,
}

const TRIGRAM_INDEXES: &str =
    "array(select distinct format('%s in database %I', indexrelid::regclass, current_database())
    from pg_index join pg_opclass o on o.oid = any(indclass) where opcname ~ '_trgm_ops$')";

/// Whether C's `char` is unsigned on the server with this `version()`.
fn has_unsigned_char(version: &str) -> bool {
    let target = version.split_once(" on ").map_or("", |(_, target)| target);
    ["aarch64", "arm", "powerpc", "ppc", "s390", "riscv"]
        .iter()
        .any(|name| target.starts_with(name))
        && !["darwin", "windows"].iter().any(|name| target.contains(name))
}

impl Needs {
    pub async fn read(
        sql: &mut Sql,
        address: &Address,
        preloaded: String,
        out: &mut Findings,
    ) -> anyhow::Result<Needs> {
        type Row = (Vec<String>, String, String, String, Vec<String>);
        fn query() -> Query<Row> {
            let extensions = "array(select extname from pg_extension where extname <> 'plpgsql')";
            Query::value(
                "needs",
                &format!(
                    "json_build_array({extensions}, ({}), ({}), version(), {TRIGRAM_INDEXES})",
                    libraries().sql(),
                    collations().sql()
                ),
            )
        }
        let mut needs = Needs::default();
        needs.libraries.extend(
            preloaded
                .split(',')
                .map(|name| name.trim().to_owned())
                .filter(|name| !name.is_empty()),
        );
        for (_, (extensions, used_libraries, used_collations, version, trigrams)) in
            sql.everywhere(address, query, out).await?
        {
            needs.extensions.extend(extensions);
            if has_unsigned_char(&version) != (std::ffi::c_char::MIN == 0) {
                needs.foreign_indexes.extend(trigrams);
            }
            for Library { file, .. } in libraries().parse(&used_libraries)? {
                needs.libraries.insert(format!("\"{file}\""));
            }
            for Collation {
                provider,
                locale,
                recorded,
                ..
            } in collations().parse(&used_collations)?
            {
                match (provider, recorded) {
                    (Provider::Libc, Some(version)) => needs.collations.insert(("libc", locale, version)),
                    (Provider::Icu, Some(version)) => needs.collations.insert(("icu", locale, version)),
                    _ => continue,
                };
            }
        }
        Ok(needs)
    }
}

impl Host {
    /// Blocks, for as long as `initdb` if the source has extensions or versioned collations.
    pub(super) fn check(&self, version: PgVersion, needs: &Needs) -> Findings {
        let (mut out, major) = (Findings::default(), version.major());
        // Later versions store the sign in the control file.
        if version < PgVersion::V18 && !needs.foreign_indexes.is_empty() {
            out.error(
                "architecture",
                format!(
                    "the source has another architecture, so these indexes would miss rows: {}",
                    some_of(&needs.foreign_indexes)
                ),
                "use agents with the source's architecture, or --logical",
            );
        }
        let Some(pg_bin) = installed::preferring(self.pg_bin.iter().cloned(), version) else {
            let fix = format!("on each agent's host: apt install postgresql-{major}");
            out.error(
                "version",
                format!("the source has Postgres {major}, which the agent lacks"),
                fix,
            );
            return out;
        };
        let setting = ["shared_preload_libraries".to_owned()];
        let is_missing = |library: &&String| {
            let settings = BTreeMap::from([(setting[0].clone(), (*library).clone())]);
            requirements::refusal(self.owner, &pg_bin, &settings, &setting).is_some()
        };
        let libraries = needs.libraries.iter().filter(is_missing).cloned().collect();
        let mut extensions = Vec::new();
        if !needs.extensions.is_empty() || !needs.collations.is_empty() {
            match self.ask_postgres(&pg_bin, needs) {
                Ok((available, versions)) => {
                    extensions.extend(needs.extensions.difference(&available).cloned());
                    compare_collations(needs, &versions, &mut out);
                }
                Err(error) => out.error(
                    "agent",
                    format!("the agent cannot check extensions and collations: {error:#}"),
                    "",
                ),
            }
        }
        for (kind, missing) in [("extensions", extensions), ("libraries", libraries)] {
            if !missing.is_empty() {
                let fix = format!(
                    "install them on each agent's host, usually with: apt install postgresql-{major}-NAME"
                );
                out.error(
                    kind,
                    format!("the agent lacks these {kind}: {}", some_of(&missing)),
                    fix,
                );
            }
        }
        out
    }

    /// The available extensions, and the versions of those needed collations that exist, by their index.
    fn ask_postgres(
        &self,
        pg_bin: &Path,
        needs: &Needs,
    ) -> anyhow::Result<(BTreeSet<String>, BTreeMap<usize, String>)> {
        let home = tempfile::tempdir()?;
        std::fs::set_permissions(&home, PermissionsExt::from_mode(0o711))?;
        let cluster = Initial::make(pg_bin, home.path().join("check"), self.owner)?;
        let query = Query::value(
            "host",
            "json_build_array(array(select name from pg_available_extensions),
             (select coalesce(json_object_agg(collname, coalesce(collversion, 'none')), '{}') from pg_collation
              where collnamespace = 'public'::regnamespace))",
        );
        let mut script = tempfile::tempfile()?;
        for (index, (provider, locale, _)) in needs.collations.iter().enumerate() {
            // `CREATE COLLATION` refuses a locale of another encoding than this database's.
            match *provider {
                "libc" => writeln!(
                    script,
                    "create collation \"{index}\" from \"POSIX\"; update pg_collation set collcollate = {0}, collctype = {0} where collname = '{index}'; \
                     select set_config('lc_time', {0}, true); \
                     update pg_collation set collversion = pg_collation_actual_version(oid) where collname = '{index}'",
                    literal(locale)
                )?,
                _ => writeln!(
                    script,
                    "create collation \"{index}\" (provider = icu, locale = {})",
                    literal(locale)
                )?,
            }
        }
        writeln!(script, "{}", query.sql())?;
        script.rewind()?;
        let mut postgres = Command::new(pg_bin.join("postgres"));
        postgres
            .args(["--single", "-F", "-D", ".", "postgres"])
            .current_dir(cluster.data())
            .stdin(script);
        if let Some((uid, gid)) = self.owner {
            postgres.uid(uid).gid(gid);
        }
        let output = postgres.output()?;
        let found = query.parse(&String::from_utf8_lossy(&output.stdout));
        found.with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())
    }
}

fn compare_collations(needs: &Needs, versions: &BTreeMap<usize, String>, out: &mut Findings) {
    let (mut missing, mut different) = (Vec::new(), Vec::new());
    for (index, (provider, locale, recorded)) in needs.collations.iter().enumerate() {
        match versions.get(&index) {
            None => missing.push(format!("{locale} ({provider})")),
            Some(own) if own != recorded => {
                different.push(format!("{locale} ({provider} {own} instead of {recorded})"))
            }
            Some(_) => {}
        }
    }
    if !missing.is_empty() {
        out.error(
            "locales",
            format!("the agent lacks these locales: {}", some_of(&missing)),
            "on each agent's host: apt install locales-all",
        );
    }
    if !different.is_empty() {
        out.warn(
            "collations",
            format!("the agent has other versions of these collations, so it cannot use the source's indexes on text: {}", some_of(&different)),
            "give the agents the source's operating system, or use --logical; otherwise each branch needs `lakebed platform adopt ENDPOINT`",
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_tells_the_sign_of_char() {
        for (target, expected) in [
            ("x86_64-pc-linux-gnu", false),
            ("aarch64-unknown-linux-gnu", true),
            ("aarch64-apple-darwin23", false),
        ] {
            assert_eq!(
                has_unsigned_char(&format!("PostgreSQL 15.4 on {target}, compiled by cc")),
                expected
            );
        }
    }
}
