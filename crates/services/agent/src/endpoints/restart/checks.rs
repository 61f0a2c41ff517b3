//! Asks the running Postgres for the mistakes that no rollback would repair. Access rules are never reverted, because earlier
//! ones may admit more.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio_postgres::Client;
use tokio_postgres::types::Type;

use crate::computes::Access;
use crate::endpoints::monitor::Monitor;
use crate::endpoints::run::Run;

const TIMEOUT: Duration = Duration::from_secs(10);
const SESSION_LIBRARIES: [&str; 2] = ["session_preload_libraries", "local_preload_libraries"];

/// A rule with a group or a pattern gets the benefit of the doubt.
const MISTAKES: &str = "
    select format('pg_hba.conf has an error in line %s: %s', line_number, error) from pg_hba_file_rules where type is null
    union all
    select format('%s has an error in line %s: %s', sourcefile, sourceline, error) from pg_file_settings
    where error is not null and (name is null or name !~ '[.]' and current_setting(name, true) is null)
    union all
    select 'pg_hba.conf has no `host` rule that admits the gateways'
    where not exists (select from pg_hba_file_rules where type <> 'local' and auth_method <> 'reject')
    union all
    select format('pg_hba.conf needs a `local` rule with `trust` or `peer` for the agent''s role %s', $1)
    where (select admits from pg_hba_file_rules, lateral (select auth_method in ('trust', 'peer')) as method(admits)
           where type = 'local'
             and exists (select from unnest(database) d where d in ('all', current_database()) or admits and d ~ '^(same|/)')
             and exists (select from unnest(user_name) u where u in ('all', $1) or admits and u ~ '^[+/]')
           limit 1) is not true and coalesce(current_setting('lakebed.hba_sees_clients', true), '') !~* '^(on|t|y|1)'";
/// Any other valid setting could have been reloaded without harm.
const SUSPECTS: &str = "
    select lower(name) from pg_settings
    where context = 'postmaster' or name ~ '^ssl|_libraries$|^(dynamic_library_path|log_directory|log_filename)$'
    union select lower(name) from pg_file_settings where error is not null and name is not null";
const LIBRARIES: &str = "
    select lower(name) || '=' || setting from pg_file_settings
    where name ~* '_preload_libraries$|^dynamic_library_path$' and setting is not null order by seqno";
/// Only those of roles and databases that can have sessions.
const DEFAULTS: &str = "
    select distinct setting from pg_db_role_setting, unnest(setconfig) as setting
    where setting ~ '^(session|local)_preload_libraries='
      and (setrole = 0 or setrole in (select oid from pg_roles where rolcanlogin))
      and (setdatabase = 0 or setdatabase in (select oid from pg_database where datallowconn))
    limit 16";

/// With a wrong value, Postgres starts but admits no session. No login can try them first.
const LOGIN_SETTINGS: &str = "hba_file db_user_namespace unix_socket_permissions";
const UNAPPLIED: &str = "
    select name from pg_file_settings file join pg_settings own using (name)
    where name = any(string_to_array($1, ' ')) and source <> 'command line'
      and case when vartype = 'bool' and applied then file.setting::bool <> own.setting::bool
               else error is not null and right(own.setting, length(file.setting)) <> file.setting end";

/// The configuration that the next compute will read.
pub(super) struct Pending {
    mistakes: Vec<String>,
    /// The [`LOGIN_SETTINGS`] that have changed.
    unapplied: Vec<String>,
    /// The settings that can prevent a start.
    pub suspects: BTreeSet<String>,
    /// The settings that name or locate libraries.
    pub libraries: BTreeMap<String, String>,
    /// The same among the defaults of roles and databases.
    defaults: Vec<(String, String)>,
}

async fn texts(client: &Client, query: &str, parameter: &str) -> anyhow::Result<Vec<String>> {
    let rows = client.query_typed(query, &[(&parameter, Type::TEXT)]).await?;
    rows.iter().map(|row| Ok(row.try_get(0)?)).collect()
}

fn pairs(settings: &[String]) -> impl Iterator<Item = (String, String)> {
    let pairs = settings.iter().filter_map(|setting| setting.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned()))
}

impl Pending {
    /// `options` override the files.
    pub async fn read(run: &Run, options: &[String]) -> anyhow::Result<Pending> {
        let role = run.options().admin_role;
        let read = run.monitor.request(&role, TIMEOUT, async |client| {
            let in_files = texts(client, LIBRARIES, &role).await?;
            let mut unapplied = texts(client, UNAPPLIED, LOGIN_SETTINGS).await?;
            let (new, old) = (run.options().settings, &run.process.options.settings);
            let changed = LOGIN_SETTINGS
                .split(' ')
                .filter(|name| new.get(*name) != old.get(*name));
            unapplied.extend(changed.map(str::to_owned));
            Ok(Pending {
                unapplied,
                mistakes: texts(client, MISTAKES, &role).await?,
                suspects: texts(client, SUSPECTS, &role).await?.into_iter().collect(),
                libraries: pairs(&in_files).chain(pairs(options)).collect(),
                defaults: pairs(&texts(client, DEFAULTS, &role).await?).collect(),
            })
        });
        read.await
    }

    /// Why the next compute would not serve. A default ends only some sessions, which `force` permits.
    pub async fn refusal(&self, run: &Run, force: bool, is_move: bool) -> Option<String> {
        if let Some(name) = self.unapplied.first().filter(|_| is_move && !force) {
            return Some(format!(
                "a move cannot roll back the change of {name}; apply it first by a handover on this agent"
            ));
        }
        if let Some(mistake) = self.mistakes.first() {
            return Some(mistake.clone());
        }
        let (role, get) = (run.options().admin_role, |name: &str| {
            self.libraries.get_key_value(name)
        });
        let mut lists = Vec::from_iter(SESSION_LIBRARIES.into_iter().filter_map(get));
        lists.extend(
            self.defaults
                .iter()
                .filter(|_| !force)
                .map(|(name, list)| (name, list)),
        );
        for (name, list) in lists {
            let settings = Vec::from_iter(get("dynamic_library_path").into_iter().chain([(name, list)]));
            if let Some(refusal) = login_refusal(&run.process.access, &role, &settings).await {
                return Some(format!(
                    "sessions with {name} = {list} could not log in again: {refusal}"
                ));
            }
        }
        None
    }
}

/// Why a login with these settings fails. A server that is merely slow or full refuses nothing.
pub(super) async fn login_refusal(
    access: &Access,
    role: &str,
    settings: &[(&String, &String)],
) -> Option<String> {
    let monitor = Monitor::new(access.clone()).with_settings(settings);
    let error = monitor.request(role, TIMEOUT, async |_| Ok(())).await.err()?;
    let refusal = error.downcast_ref::<tokio_postgres::Error>()?;
    let lacks_resources = refusal.code().is_some_and(|code| code.code().starts_with("53"));
    (!lacks_resources).then(|| error.root_cause().to_string())
}
