//! Whether a server can be followed without harm to it.

use anyhow::Context;
use lakebed_catalog::{Query, literal};
use lakebed_pgtls::connection::ConnectionError;
use lakebed_proto::v1;
use lakebed_proto::v1::follower_finding::Severity::Note;
use serde::Deserialize;

use super::host::{Host, Needs};
use super::{APPLICATION_NAME, Findings, Sql};
use crate::server::{WrongServer, identifier, is_lakebed};
use crate::source::{Address, Source};

/// For the estimate of a copy's duration.
const ASSUMED_MIB_PER_SECOND: f64 = 100.0;
/// The backup, and the connection that reads its checkpoint.
const SENDERS_NEEDED: i64 = 2;
/// The follower's, and the lock while that is created.
const SLOTS_NEEDED: i64 = 2;
const RELOAD: &str = "SELECT pg_reload_conf();";

#[derive(Deserialize)]
struct Facts {
    data_bytes: u64,
    /// Negative without a limit.
    slot_limit_mib: i64,
    wal_keep_mib: i64,
    wal_mib_per_second: Option<f64>,
    max_slots: i64,
    slots: i64,
    has_slot: bool,
    max_senders: i64,
    /// Those of other clients.
    senders: i64,
    full_page_writes: bool,
    synchronous_standbys: String,
    admin_role: Option<String>,
    has_postgres_database: bool,
    omitted_tablespaces: Option<String>,
    /// The rest needs `pg_read_all_settings`.
    data_directory: Option<String>,
    config_file: Option<String>,
    hba_file: Option<String>,
    preloaded: Option<String>,
}

impl Facts {
    fn query(options: &v1::FollowerOptions) -> Query<Facts> {
        let (slot, role) = (literal(&options.slot), literal(&options.admin_role));
        let select = format!(
            "select
               (select sum(pg_database_size(oid)) from pg_database where has_database_privilege(oid, 'connect')) as data_bytes,
               (s->>'max_slot_wal_keep_size')::int8 as slot_limit_mib, (s->>'wal_keep_size')::int8 as wal_keep_mib,
               (select wal_bytes / 2 ^ 20 / extract(epoch from now() - stats_reset) from pg_stat_wal
                where now() - stats_reset > '1 hour') as wal_mib_per_second,
               (s->>'max_replication_slots')::int as max_slots, (select count(*) from pg_replication_slots) as slots,
               exists(select from pg_replication_slots where slot_name = {slot}) as has_slot,
               (s->>'max_wal_senders')::int as max_senders,
               (select count(*) from pg_stat_replication where application_name <> '{APPLICATION_NAME}') as senders,
               (s->>'full_page_writes')::bool as full_page_writes, s->'synchronous_standby_names' as synchronous_standbys,
               (select rolname from pg_roles where rolsuper and rolcanlogin and {role} in ('', rolname::text)
                order by oid limit 1) as admin_role,
               exists(select from pg_database where datname = 'postgres' and datallowconn) as has_postgres_database,
               (select string_agg(spcname, ', ') from pg_tablespace where (s->>'server_version_num')::int < 160000
                and pg_tablespace_location(oid) like 'pg_tblspc/%') as omitted_tablespaces,
               s->'data_directory' as data_directory, s->'config_file' as config_file, s->'hba_file' as hba_file,
               concat_ws(',', s->>'shared_preload_libraries', s->>'session_preload_libraries') as preloaded
             from (select jsonb_object_agg(name, setting) as s from pg_settings) settings"
        );
        Query::value("facts", &format!("select to_json(facts) from ({select}) facts"))
    }

    /// Whether a base backup lacks this file.
    fn is_outside(&self, file: &Option<String>) -> bool {
        let paths = file.as_ref().zip(self.data_directory.as_ref());
        paths.is_some_and(|(file, data)| !std::path::Path::new(file).starts_with(data))
    }
}

/// Checks the source of a new follower. An error among the findings is a refusal.
pub async fn source(source: &Source, feed: &v1::Feed, host: &Host) -> v1::FeedStepResponse {
    let (mut response, mut out) = (v1::FeedStepResponse::default(), Findings::default());
    match inspect(source, &feed.options.clone().unwrap_or_default(), host, &mut out).await {
        Ok(facts) => {
            (response.admin_role, response.data_bytes) =
                (facts.admin_role.unwrap_or_default(), facts.data_bytes)
        }
        Err(error) => {
            let (check, fix) = remedy(&error, &source.addresses()[0].target.user);
            out.error(check, format!("{error:#}"), fix);
        }
    }
    response.findings = out.worst_first();
    response
}

async fn inspect(
    source: &Source,
    options: &v1::FollowerOptions,
    host: &Host,
    out: &mut Findings,
) -> anyhow::Result<Facts> {
    let (mut connection, server, address) = source.primary(APPLICATION_NAME).await?;
    let is_lakebed = is_lakebed(&mut connection).await?;
    drop(connection);
    let opened = Sql::open(&address, Sql::first_database(&address)).await;
    let mut sql = opened.context("the checks need an SQL connection too")?;
    let facts = sql.get(Facts::query(options)).await?;
    capacity(&facts, options, out);
    retention(&facts, options, out);
    if let Some(names) = &facts.omitted_tablespaces {
        let message = format!("a base backup of Postgres 15 omits these in-place tablespaces: {names}");
        out.error(
            "tablespaces",
            message,
            "move their contents and drop them, or use --logical",
        );
    }
    if !is_lakebed {
        configuration(&facts, &address, source.addresses().len() > 1, &options.slot, out);
        let is_outside = [&facts.config_file, &facts.hba_file].map(|file| facts.is_outside(file));
        super::outside::check(&mut sql, &address.target.user, is_outside, out).await?;
    }
    admin_login(&facts, out);
    let needs = Needs::read(
        &mut sql,
        &address,
        facts.preloaded.clone().unwrap_or_default(),
        out,
    )
    .await?;
    let host = host.clone();
    out.0.extend(
        tokio::task::spawn_blocking(move || host.check(server.format.version, &needs))
            .await?
            .0,
    );
    Ok(facts)
}

/// The check that a failed connection counts as, and its fix.
fn remedy(error: &anyhow::Error, user: &str) -> (&'static str, String) {
    let role = identifier(user);
    let cause = error
        .chain()
        .find_map(|cause| cause.downcast_ref::<ConnectionError>());
    match (cause, cause.and_then(ConnectionError::code)) {
        (Some(ConnectionError::Auth(_)), _) | (_, Some("28P01")) => (
            "login",
            format!("give the password in the URL or in PGPASSWORD; if the role is missing:\nCREATE ROLE {role} LOGIN REPLICATION PASSWORD '...';"),
        ),
        (_, Some("28000")) => (
            "login",
            format!(
                "CREATE ROLE {role} LOGIN REPLICATION PASSWORD '...';  -- if it is missing\n\
                 add to pg_hba.conf, and reload: host replication,all {role} AGENTS_NETWORK scram-sha-256\n\
                 if the source forbids physical replication, use --logical"
            ),
        ),
        (_, Some("42501")) => (
            "rights",
            format!("ALTER ROLE {role} REPLICATION;\nit also needs CONNECT on the URL's database; if the source forbids physical replication, use --logical"),
        ),
        (_, Some("3D000")) => ("connection", "name an existing database in the URL".to_owned()),
        (_, Some("53300")) => ("senders", "raise max_wal_senders or max_connections, and restart the source with wal_level = replica or logical".to_owned()),
        _ if error.chain().any(|cause| cause.is::<WrongServer>()) => ("server", "upgrade the source, or restore a dump of it".to_owned()),
        _ => ("connection", "the URL must name the primary, with the host, port and sslmode by which the agents reach it".to_owned()),
    }
}

fn capacity(facts: &Facts, options: &v1::FollowerOptions, out: &mut Findings) {
    if facts.has_slot {
        let fix = format!(
            "choose another name with --slot, or if nothing uses it:\nSELECT pg_drop_replication_slot('{}');",
            options.slot
        );
        out.error(
            "slot",
            format!("the source already has a slot named {}", options.slot),
            fix,
        );
    }
    for (check, setting, limit, needed) in [
        (
            "slots",
            "max_replication_slots",
            facts.max_slots,
            facts.slots + SLOTS_NEEDED,
        ),
        (
            "senders",
            "max_wal_senders",
            facts.max_senders,
            facts.senders + SENDERS_NEEDED,
        ),
    ] {
        if needed > limit {
            let fix = format!(
                "ALTER SYSTEM SET {setting} = {};  -- then restart the source",
                needed + 4
            );
            out.error(
                check,
                format!("{setting} is {limit}, and must be at least {needed}"),
                fix,
            );
        }
    }
    if facts.synchronous_standbys.contains('*') {
        out.error(
            "synchronous",
            "synchronous_standby_names has `*`, so commits on the source could wait for the follower instead of its standbys",
            format!("ALTER SYSTEM SET synchronous_standby_names = 'NAME, ...'; {RELOAD}"),
        );
    }
}

/// Streaming begins after the copy, so the slot must hold all WAL that is written meanwhile.
fn retention(facts: &Facts, options: &v1::FollowerOptions, out: &mut Findings) {
    let speed = match options.max_rate_kib {
        0 => ASSUMED_MIB_PER_SECOND,
        kib => ASSUMED_MIB_PER_SECOND.min(f64::from(kib) / 1024.0),
    };
    let (data_mib, limit) = (facts.data_bytes >> 20, facts.slot_limit_mib);
    let seconds = (data_mib as f64 / speed).ceil().max(1.0);
    let expected_mib = (facts.wal_mib_per_second.unwrap_or(0.0) * seconds) as i64;
    let fix = format!(
        "ALTER SYSTEM SET max_slot_wal_keep_size = '{}GB'; {RELOAD}  -- less than the free space of pg_wal",
        (expected_mib * 4 / 1024).max(10)
    );
    if limit < 0 {
        let message =
            "max_slot_wal_keep_size is unlimited, so a stalled follower would fill the source's disk";
        return match options.allow_unlimited_retention {
            true => out.warn("retention", message, fix),
            false => out.error(
                "retention",
                message,
                fix + "\nor accept that with --allow-unlimited-retention",
            ),
        };
    }
    let budget = format!(
        "copying {data_mib} MiB takes about {seconds} s at {speed:.1} MiB/s; the slot retains up to {limit} MiB, which allows {:.1} MiB of WAL a second",
        limit as f64 / seconds
    );
    match expected_mib * 2 >= limit {
        true => out.warn(
            "retention",
            format!("{budget}; the source usually writes {expected_mib} MiB in that time"),
            fix,
        ),
        false => out.add(Note, "retention", budget, ""),
    }
}

fn configuration(facts: &Facts, address: &Address, has_standbys: bool, slot: &str, out: &mut Findings) {
    if facts.data_directory.is_none() {
        out.warn(
            "settings",
            "the role cannot read which libraries the source preloads, or where its configuration is; if pg_hba.conf is outside the data directory, the copy may admit only loopback",
            format!(
                "GRANT pg_read_all_settings TO {};",
                identifier(&address.target.user)
            ),
        );
    }
    if !facts.full_page_writes {
        out.warn(
            "full-page-writes",
            "full_page_writes is off, so indexes of extensions that rely on it, such as RUM, will be unreadable",
            format!("ALTER SYSTEM SET full_page_writes = on; {RELOAD}"),
        );
    }
    if has_standbys || facts.senders > 0 {
        let patroni = format!(
            "Patroni drops unknown slots; once the copy has begun, run: patronictl edit-config -s slots.{slot}.type=physical"
        );
        let message = format!(
            "a promoted standby lacks the slot, so a failover needs a new copy if the follower lags by more than wal_keep_size ({} MiB)",
            facts.wal_keep_mib
        );
        match facts.wal_keep_mib {
            0 => out.warn(
                "failover",
                message,
                format!(
                    "ALTER SYSTEM SET wal_keep_size = '1GB'; {RELOAD}  -- on each standby too\n{patroni}"
                ),
            ),
            _ => out.add(Note, "failover", message, patroni),
        }
    }
}

/// Agents log in to the copy as a superuser.
fn admin_login(facts: &Facts, out: &mut Findings) {
    const CHECK: &str = "admin-login";
    if !facts.has_postgres_database {
        out.error(
            CHECK,
            "agents need the database `postgres`",
            "CREATE DATABASE postgres;",
        );
    }
    if facts.admin_role.is_none() {
        out.error(
            CHECK,
            "the admin role must be a superuser that may log in",
            "name one with --admin-role",
        );
    }
}
