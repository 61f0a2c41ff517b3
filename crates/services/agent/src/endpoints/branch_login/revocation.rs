//! Removes the passwords that a token may know from a timeline that has its data, but is not its own.

use anyhow::{Context as _, ensure};
use lakebed_proto::v1::{EndpointInfo, EndpointMode};
use tokio_postgres::Client;

use super::{KEY_PREFIX, TIMEOUT};
use crate::computes::Process;
use crate::endpoints::Agent;
use crate::endpoints::monitor::{ISSUED_ON, Monitor};
use crate::endpoints::passwords::{list, timeline_of};

/// The roles from which a token's password derives, unless that is revoked.
const KEYS: &str =
    "select rolname::text from pg_authid where starts_with(rolname, $1) and rolpassword is not null";
/// Prepared transactions that have changed a role. They would block the removal, or commit a password after it.
const PREPARED: &str = "
    select distinct p.database::text, format('rollback prepared %L', gid)
    from pg_prepared_xacts p join pg_locks own on own.transactionid = p.transaction and own.granted join pg_locks other using (virtualtransaction)
    where other.relation = 'pg_authid'::regclass and other.mode <> 'AccessShareLock'";
/// Spares the roles with the setting `$1`, and those whose names start with `$2`. Unlike DDL, this is one statement however many roles there are.
const REVOKE: &str = "
    update pg_authid set rolpassword = null
    where rolpassword is not null and oid not in (select setrole from pg_db_role_setting where $1 = any(setconfig))
        and starts_with(rolname, $2) is not true
    returning rolname::text";
/// The compute's own port was open before.
const END_SESSIONS: &str = "
    select pg_terminate_backend(pid, 5000) from pg_stat_activity
    where backend_type in ('client backend', 'walsender') and client_port <> -1";

async fn unlock_roles(monitor: &Monitor, admin: &str, client: &Client) -> anyhow::Result<()> {
    for prepared in client.query(PREPARED, &[]).await? {
        let session = monitor.open(admin, prepared.get(0)).await?;
        session.batch_execute(prepared.get(1)).await?;
    }
    Ok(())
}

impl Agent {
    /// Precedes a primary's copy of passwords, which a token could block in the same way.
    pub(in crate::endpoints) async fn unlock_token_roles(
        &self,
        endpoint: &EndpointInfo,
        monitor: &Monitor,
        admin: &str,
    ) -> anyhow::Result<()> {
        if !self.computes.policies.of(endpoint).was_tokens {
            return Ok(());
        }
        let unlock = async |client: &Client| match client.query(KEYS, &[&KEY_PREFIX]).await?.is_empty() {
            true => Ok(()),
            false => unlock_roles(monitor, admin, client).await,
        };
        monitor.request(admin, TIMEOUT, unlock).await
    }

    /// To be called after each start, before any gateway is attached.
    pub(in crate::endpoints) async fn revoke_token_passwords(
        &self,
        endpoint: &EndpointInfo,
        process: &Process,
    ) -> anyhow::Result<()> {
        let policy = self.computes.policies.of(endpoint);
        // With a fixed point in time, a password that is left opens only what the token had.
        if !policy.was_tokens || endpoint.mode() == EndpointMode::Fixed {
            return Ok(());
        }
        let timeline = timeline_of(endpoint)?;
        let admin = endpoint.options.clone().unwrap_or_default().admin_role;
        let monitor = Monitor::new(process.access.clone());
        let revoke = async |client: &Client| {
            let keys = client.query(KEYS, &[&KEY_PREFIX]).await?;
            let own_key = format!("{KEY_PREFIX}{timeline}");
            let had_login = keys.iter().any(|key| key.get::<_, &str>(0) == own_key);
            // The first login of the present token has removed all other passwords.
            if keys.is_empty() || had_login && policy.is_tokens {
                return Ok(Vec::new());
            }
            ensure!(
                endpoint.mode() == EndpointMode::Primary,
                "a replica cannot do that; start the branch's primary first"
            );
            unlock_roles(&monitor, &admin, client).await?;
            // A password that an endpoint has set on this timeline is safe, unless the token has had a login here too.
            let spared = (!had_login).then(|| format!("{ISSUED_ON}={timeline}"));
            client.batch_execute("set synchronous_commit = local").await?;
            let roles = client.query(REVOKE, &[&spared, &KEY_PREFIX]).await?;
            client.batch_execute(END_SESSIONS).await?;
            // The keys go last, with whatever those sessions have set meanwhile.
            client.execute(REVOKE, &[&spared, &None::<&str>]).await?;
            Ok(roles.iter().map(|role| role.get::<_, String>(0)).collect())
        };
        let roles = monitor.request(&admin, TIMEOUT, revoke).await;
        let roles = roles.context("cannot remove the passwords that a branch token may know")?;
        if let Some(roles) = list(roles.iter()) {
            let notice = format!(
                "the passwords of these roles were removed, because a branch token may know them; `lakebed endpoint password` sets \
                 new ones: {roles}"
            );
            tracing::warn!(endpoint = endpoint.name, "{notice}");
            process.add_notice(notice);
        }
        Ok(())
    }
}
