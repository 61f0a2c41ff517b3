//! The settings with which a session began, so that its later backends get them whatever the defaults have become.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use lakebed_pgwire::startup::Startup;
use lakebed_pgwire::{Backend as Message, frontend};

use super::protocol::LATE_DEFAULTS;
use crate::wire::BackendWire;

const MAX_BYTES: usize = 64 << 10;

/// Beginnings of the names of privileged settings that change no result: they only observe, tune or limit a session.
const HARMLESS: &str = "log_ track_ auto_explain. pgaudit. pg_stat_statements. compute_query_id deadlock_timeout lc_messages \
    max_stack_depth temp_file_limit wal_compression commit_delay backtrace_functions update_process_title";

/// Each setting's name and value, whether it has a stored default, and whether the role may send it at a login. If the role may
/// not read the value, its default stands in. The row without a name has the OIDs of the database and role, and whether either
/// has a connection limit.
const QUERY: &str = "\
SET LOCAL statement_timeout = 0; SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
SET LOCAL search_path = pg_catalog; SET LOCAL client_encoding = sql_ascii; SET LOCAL jit = off;
WITH login AS (SELECT datid, usesysid FROM pg_stat_get_activity(pg_backend_pid())), defaults (name, value) AS (
 SELECT lower(option_name::text COLLATE \"C\"), (array_agg(option_value ORDER BY setrole DESC, setdatabase DESC))[1]
 FROM pg_db_role_setting, login, pg_options_to_table(setconfig) WHERE setdatabase IN (datid, 0) AND setrole IN (usesysid, 0) GROUP BY 1),
stored AS (SELECT name FROM defaults UNION SELECT 'role'),
listed AS (SELECT lower(name COLLATE \"C\") AS name, reset_val, source, context FROM pg_settings)
SELECT name, reset_val, source IN ('global', 'database', 'user', 'database user') OR name IN (TABLE stored),
 context = 'user' OR has_parameter_privilege(name, 'SET') FROM listed WHERE context IN ('user', 'superuser')
UNION ALL SELECT name, current_setting(name), true, name <> 'plpgsql.variable_conflict' OR has_parameter_privilege(name, 'SET')
 FROM stored WHERE 'NO_SHOW_ALL' = ANY (pg_settings_get_flags(name))
UNION ALL SELECT name, value, true, false FROM defaults
 WHERE 'NO_SHOW_ALL' <> ALL (pg_settings_get_flags(name)) AND name NOT IN (SELECT name FROM listed)
UNION ALL SELECT '', concat(datid, ' ', usesysid), datconnlimit >= 0 OR rolconnlimit >= 0, false
 FROM login JOIN pg_database d ON d.oid = datid JOIN pg_roles r ON r.oid = usesysid";

#[derive(Default)]
pub struct InitialValues {
    /// `None` if the query has failed.
    identity: Option<Vec<u8>>,
    pub(super) has_connection_limit: bool,
    values: BTreeMap<Vec<u8>, Vec<u8>>,
    stored: BTreeSet<Vec<u8>>,
    privileged: BTreeSet<Vec<u8>>,
}

/// The old values of the defaults that have changed since a login. `None` for a custom setting that had no default.
#[derive(Default)]
pub struct Overrides(BTreeMap<Vec<u8>, Option<Vec<u8>>>);

impl Overrides {
    /// `can_remove` is false for a compute of release 0.3.0.
    pub fn added_to(&self, original: &Startup, can_remove: bool) -> Result<Startup, String> {
        // A handover may have added some.
        let earlier = original.get(&LATE_DEFAULTS.to_string_lossy());
        let (mut startup, mut late) = (original.clone(), Vec::from_iter(earlier));
        for (name, value) in &self.0 {
            match value {
                Some(value) => startup.add_setting(name, value),
                None if can_remove => late.push(&name[..]),
                None => return Err(format!("{} has a new default", name.escape_ascii())),
            }
        }
        if !late.is_empty() {
            startup.add_setting(LATE_DEFAULTS.to_bytes(), &late.join(&b','));
        }
        Ok(startup)
    }
}

impl InitialValues {
    /// In a backend that has just logged in. The caller limits the time.
    pub async fn read(wire: &mut BackendWire) -> io::Result<InitialValues> {
        frontend::query(&mut wire.output, QUERY);
        let (mut all, mut bytes, mut is_complete) = (InitialValues::default(), 0, true);
        loop {
            let message = wire.message(crate::login::MAX_GREETING_BYTES).await?;
            bytes += message.body().len();
            is_complete &= bytes <= MAX_BYTES && message.kind() != b'E';
            if message.kind() == b'Z' {
                return Ok(if is_complete {
                    all
                } else {
                    InitialValues::default()
                });
            }
            if let (true, Ok(Message::DataRow(row))) = (is_complete, message.decode())
                && let [Some(name), Some(value), Some(flag), Some(may_set)] = &row[..]
            {
                if name.is_empty() {
                    (all.identity, all.has_connection_limit) = (Some(value.to_vec()), flag == "t");
                } else {
                    all.stored.extend((flag == "t").then(|| name.to_vec()));
                    all.privileged.extend((may_set != "t").then(|| name.to_vec()));
                    all.values.insert(name.to_vec(), value.to_vec());
                }
            }
        }
    }

    /// Completes `overrides`, with which a login has yielded `new`. Returns whether any was missing.
    pub fn keep(&self, new: &InitialValues, overrides: &mut Overrides) -> Result<bool, String> {
        match (&self.identity, &new.identity) {
            (Some(old), Some(new)) if old == new => {}
            (Some(_), Some(_)) => return Err("its role or database was replaced".to_owned()),
            _ => {
                return Err(
                    "a default of the database or role has changed, and the role cannot read pg_settings"
                        .to_owned(),
                );
            }
        }
        let before = overrides.0.len();
        for name in self.stored.union(&new.stored) {
            let (old, current) = (self.values.get(name), new.values.get(name));
            if old == current {
                continue;
            }
            let latest = if current.is_some() { new } else { self };
            if !latest.privileged.contains(name) && (old.is_some() || name.contains(&b'.')) {
                overrides.0.insert(name.clone(), old.cloned());
            } else if !HARMLESS
                .split(' ')
                .any(|start| name.starts_with(start.as_bytes()))
            {
                let name = name.escape_ascii();
                return Err(format!(
                    "the default of {name} has changed, and the role may not set it"
                ));
            }
        }
        Ok(overrides.0.len() > before)
    }
}
