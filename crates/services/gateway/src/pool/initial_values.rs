//! The settings with which a session began, so that its later backends get them whatever the defaults have become.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use lakebed_pgwire::startup::Startup;
use lakebed_pgwire::{Backend as Message, frontend};

use crate::wire::BackendWire;

const MAX_BYTES: usize = 64 << 10;

/// The name and value of each setting that the role may send at a login, and whether it has a stored default. The row without a
/// name has the OIDs of the database and role, and whether either has a connection limit.
const QUERY: &str = "\
SET LOCAL statement_timeout = 0; SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
SET LOCAL search_path = pg_catalog; SET LOCAL client_encoding = sql_ascii; SET LOCAL jit = off;
WITH login AS (SELECT datid, usesysid FROM pg_stat_get_activity(pg_backend_pid())), stored (name) AS (
 SELECT 'role' UNION ALL SELECT lower(option_name) FROM pg_db_role_setting, login, pg_options_to_table(setconfig)
 WHERE setdatabase IN (datid, 0) AND setrole IN (usesysid, 0))
SELECT lower(name), reset_val, source IN ('global', 'database', 'user', 'database user') OR lower(name) IN (TABLE stored)
 FROM pg_settings WHERE context = 'user' OR context = 'superuser' AND has_parameter_privilege(name, 'SET')
UNION ALL SELECT name, current_setting(name), true FROM stored WHERE 'NO_SHOW_ALL' = ANY (pg_settings_get_flags(name))
UNION ALL SELECT '', concat(datid, ' ', usesysid), datconnlimit >= 0 OR rolconnlimit >= 0
 FROM login JOIN pg_database d ON d.oid = datid JOIN pg_roles r ON r.oid = usesysid";

#[derive(Default)]
pub struct InitialValues {
    /// `None` if the query has failed.
    identity: Option<Vec<u8>>,
    pub(super) has_connection_limit: bool,
    values: BTreeMap<Vec<u8>, Vec<u8>>,
    stored: BTreeSet<Vec<u8>>,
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
                && let [Some(name), Some(value), Some(flag)] = &row[..]
            {
                if name.is_empty() {
                    (all.identity, all.has_connection_limit) = (Some(value.to_vec()), flag == "t");
                } else {
                    all.stored.extend((flag == "t").then(|| name.to_vec()));
                    all.values.insert(name.to_vec(), value.to_vec());
                }
            }
        }
    }

    /// Adds the old value of each default that has changed to `startup`, whose login has yielded `new`.
    pub fn keep(&self, new: &InitialValues, startup: &mut Startup) -> Result<(), String> {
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
        for name in self.stored.union(&new.stored) {
            // A custom setting vanishes with its default, and any other with the privilege to set it.
            if let Some(old) = self.values.get(name)
                && new
                    .values
                    .get(name)
                    .map_or(name.contains(&b'.'), |new| new != old)
            {
                startup.add_setting(name, old);
            }
        }
        Ok(())
    }
}
