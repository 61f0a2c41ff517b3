//! Whether the source's clients will work on a promoted follower, physical or logical. The trial runs on a child branch.

use std::collections::BTreeMap;
use std::io;

use anyhow::Context as _;
use bytes::BytesMut;
use lakebed_pgwire::message::Authentication;
use lakebed_pgwire::raw::RawMessage;
use lakebed_pgwire::startup::Request;
use lakebed_pgwire::{Backend, frontend};
use postgres_protocol::escape::escape_literal;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::configuration::Configuration;
use crate::destination::Destination;
use crate::finding::Severity::{Error, Warning};
use crate::finding::{Finding, list, statements};
use crate::lockouts;
use crate::session::{Session, array};
use crate::source::Source;

/// Combinations of role, database, address and TLS. Each costs a backend's start.
const MAX_LOGINS: usize = 500;
const MAX_MESSAGE_BYTES: usize = 64 << 10;
const RULES: &str = "access-rules";

/// The promotion that is tried.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Trial {
    /// The follower uses subscriptions.
    pub is_logical: bool,
    /// The old source is to follow the branch.
    pub has_way_back: bool,
    /// The gateways have a certificate.
    pub has_tls: bool,
    /// Of the endpoint; empty for all.
    pub allowed_networks: Vec<String>,
}

/// A role, a database that is empty for physical replication, an address, and `t` for TLS.
type Login = [String; 4];

impl Trial {
    /// Returns the findings, and the argument for [`end_lockouts`]. `connect` reaches the child as a gateway does.
    ///
    /// # Errors
    /// The child cannot be queried.
    pub async fn run<S, F>(
        &self,
        source: &Source,
        child: &Destination,
        connect: impl Fn() -> F,
    ) -> anyhow::Result<(Vec<Finding>, Vec<String>)>
    where
        S: AsyncRead + AsyncWrite + Unpin,
        F: Future<Output = io::Result<S>>,
    {
        let own = child.open("postgres").await?;
        let mut findings = Vec::from_iter(lockouts::suspects(&own).await?);
        let slot = "select pg_create_physical_replication_slot('lakebed_trial', true, true)";
        if self.has_way_back
            && !self.is_logical
            && let Err(error) = own.execute(slot).await
        {
            let message = format!("the branch cannot create a slot for the way back: {error:#}");
            findings.push(Error.finding("way_back", message, "correct that, or use --no-way-back"));
        }
        let (mut ours, mut theirs) = (Configuration::default(), Configuration::default());
        ours.read(child.open_with("postgres", "").await?).await?;
        let read = async {
            theirs
                .read(source.open_plain(source.first_database()).await?)
                .await?;
            self.logins(source).await
        };
        match read.await {
            Ok(logins) => {
                findings.extend(self.differences(&theirs, &ours));
                // Nothing but the source's own rules can change those of a running logical follower.
                let is_fixable = !self.is_logical || theirs.rules.is_some() && theirs.rules != ours.rules;
                findings.extend(self.try_logins(&logins, &own, is_fixable, &connect).await?);
            }
            Err(error) => {
                let message =
                    format!("pg_hba.conf, logins and settings were not tested against the source: {error:#}");
                findings.push(Warning.finding(RULES, message, ""));
            }
        }
        Ok((findings, lockouts::access(&own, "true").await?))
    }

    fn rules_advice(&self) -> &'static str {
        match self.is_logical {
            true => {
                "`lakebed follow refresh` copies the source's rules, unless `lakebed config hba` has replaced them"
            }
            false => "`lakebed config hba` shows and replaces the branch's rules",
        }
    }

    fn differences(&self, theirs: &Configuration, ours: &Configuration) -> Vec<Finding> {
        // A physical follower's own check covers all that `pg_settings` lists.
        let differing = theirs.settings.iter().filter(|(name, value)| {
            (self.is_logical || name.contains('.'))
                && ours
                    .settings
                    .get(*name)
                    .is_none_or(|own| !own.eq_ignore_ascii_case(value))
        });
        let names = list(differing.map(|(name, _)| name));
        let all = [
            (!names.is_empty(), "configuration", format!("these settings differ from the source's: {names}"),
                "take a new copy with `lakebed follow refresh`, or use `lakebed endpoint update NAME --set`"),
            (!theirs.has_custom_settings, "configuration", "the role cannot list the source's custom settings, so they were not compared".to_owned(), ""),
            (theirs.rules.is_none(), RULES, "the source's pg_hba.conf cannot be read, so the branch may admit clients that the source refuses".to_owned(), ""),
            (theirs.rules.is_some() && theirs.rules != ours.rules, RULES, "pg_hba.conf differs from the source's".to_owned(), self.rules_advice()),
        ];
        all.into_iter()
            .filter(|found| found.0)
            .map(|(_, check, message, fix)| Warning.finding(check, message, fix))
            .collect()
    }

    /// Those of the source's sessions, and that of a physical way back. An address is `local`, or empty if it is hidden.
    async fn logins(&self, source: &Source) -> anyhow::Result<Vec<Login>> {
        let query = format!(
            "select usename, datname::text, case client_port when -1 then 'local' else host(client_addr) end, ssl
            from pg_stat_activity left join pg_stat_ssl using (pid)
            where datid in (select oid from pg_database where {}) and usename is not null and application_name !~ '^lakebed'
                and coalesce(backend_type, 'client backend') = 'client backend'
            union select session_user, '', host(inet_server_addr()), true where {} and inet_server_addr() is not null order by 2, 1",
            source.filter(),
            self.has_way_back && !self.is_logical
        );
        source.open_any().await?.rows(&query).await
    }

    async fn try_logins<S, F>(
        &self,
        logins: &[Login],
        own: &Session,
        is_fixable: bool,
        connect: &impl Fn() -> F,
    ) -> anyhow::Result<Vec<Finding>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
        F: Future<Output = io::Result<S>>,
    {
        // By whether it is an error, its text and its fix.
        let mut problems = BTreeMap::<(bool, &str, &str), Vec<String>>::new();
        let advice = self.rules_advice();
        for (number, login @ [role, database, address, tls]) in logins.iter().enumerate() {
            let (is_way_back, mut who) = (database.is_empty(), role.clone());
            let problem = match address.as_str() {
                "" => (
                    false,
                    "pg_hba.conf is untested for these roles, whose addresses are hidden",
                    "grant pg_read_all_stats to the follower's role",
                ),
                "local" => (
                    false,
                    "pg_hba.conf is untested for these roles, which use the source's Unix socket and will need a `host` rule",
                    advice,
                ),
                _ if number >= MAX_LOGINS => (
                    false,
                    "pg_hba.conf is untested for some addresses of these roles, because there are too many",
                    "",
                ),
                _ => {
                    who = format!(
                        "{role} from {address} to {}",
                        if is_way_back { "replication" } else { database }
                    );
                    let [is_allowed, password] = own.row(&self.facts(login)).await?;
                    let has_tls = tls == "t" && self.has_tls;
                    let is_served = match first_response(connect().await?, login, has_tls).await? {
                        None | Some(Authentication::Other(_)) => false,
                        // The gateway has taken a SCRAM proof by then.
                        Some(Authentication::Cleartext) => password != "SCRAM",
                        Some(_) => true,
                    };
                    match () {
                        () if is_way_back && (!is_served || is_allowed != "t") => (
                            false,
                            "the way back needs a rule in pg_hba.conf, and an allowed network, for",
                            advice,
                        ),
                        () if is_allowed != "t" => (
                            true,
                            "the endpoint's allowed networks exclude these clients of the source",
                            "lakebed endpoint update NAME --allow NETWORKS",
                        ),
                        () if tls == "t" && !has_tls && !is_way_back => (
                            !is_served,
                            "these clients use TLS, which pg_hba.conf or their sslmode may demand, and the gateway has none",
                            "give the gateways a certificate",
                        ),
                        () if !is_served => (
                            is_fixable,
                            "the branch's pg_hba.conf refuses these clients of the source, or names a method that a gateway cannot use",
                            advice,
                        ),
                        () if password.is_empty() => (
                            false,
                            "these clients have no password on the branch, and a gateway needs one",
                            "set it after the promotion, with `lakebed endpoint password`",
                        ),
                        () => continue,
                    }
                }
            };
            let names = problems.entry(problem).or_default();
            names.extend((!names.contains(&who)).then_some(who));
        }
        let connected = array(logins.iter().map(|[role, ..]| role));
        let absent = format!(
            "select rolname from pg_roles where rolcanlogin and oid <> 10 and not rolreplication and rolname <> all({connected}) order by 1"
        );
        problems.insert(
            (
                false,
                "pg_hba.conf is untested for these roles, which have no session on the source now",
                "",
            ),
            own.texts(&absent).await?,
        );
        let found = problems.into_iter().filter(|(_, names)| !names.is_empty());
        Ok(found
            .map(|((is_error, text, fix), names)| {
                if is_error { Error } else { Warning }.finding(RULES, format!("{text}: {}", list(names)), fix)
            })
            .collect())
    }

    /// A query for whether the endpoint allows the address, and for the kind of the role's password.
    fn facts(&self, [role, _, address, _]: &Login) -> String {
        format!(
            "select {} or {}::inet <<= any({}::inet[]), (select left(rolpassword, 5) from pg_authid where rolname = {})",
            self.allowed_networks.is_empty(),
            escape_literal(address),
            array(&self.allowed_networks),
            escape_literal(role)
        )
    }
}

/// What Postgres asks of this client, or `None` if it refuses it.
async fn first_response(
    mut socket: impl AsyncRead + AsyncWrite + Unpin,
    [role, database, address, _]: &Login,
    has_tls: bool,
) -> anyhow::Result<Option<Authentication>> {
    let mut bytes = BytesMut::new();
    let target = if database.is_empty() {
        ("replication", "true")
    } else {
        ("database", database.as_str())
    };
    frontend::startup(&mut bytes, &[("user", role), target]);
    let Some(Request::Session(mut startup)) = Request::split(&mut bytes, MAX_MESSAGE_BYTES)? else {
        anyhow::bail!("cannot log in as {role}");
    };
    startup.set_origin(Some((address.parse()?, has_tls)));
    startup.encode(&mut bytes);
    socket.write_all_buf(&mut bytes).await?;
    loop {
        match RawMessage::split(&mut bytes, MAX_MESSAGE_BYTES)?.map(|message| message.decode()) {
            Some(Ok(Backend::Authentication(request))) => return Ok(Some(request)),
            Some(Ok(Backend::Error(error))) if error.code.starts_with('5') => anyhow::bail!(error.message),
            Some(Ok(Backend::Error(_))) => return Ok(None),
            Some(_) => {}
            None => anyhow::ensure!(
                socket.read_buf(&mut bytes).await? > 0,
                "the branch closed the connection"
            ),
        }
    }
}

/// Undoes the lockouts that a physical follower has received since the [`Trial`] that returned `before`. Without one, it names the likely ones.
///
/// # Errors
/// The primary cannot be queried.
pub async fn end_lockouts(primary: &Destination, before: &[String]) -> anyhow::Result<Vec<Finding>> {
    let session = primary.open("postgres").await?;
    if before.is_empty() {
        return Ok(Vec::from_iter(lockouts::suspects(&session).await?));
    }
    let (mut findings, mut done) = (Vec::new(), Vec::new());
    for statement in lockouts::undo(before, &lockouts::access(&session, "true").await?) {
        match session
            .execute(&statement)
            .await
            .context("a lockout could not be undone")
        {
            Ok(()) => done.push(statement),
            Err(error) => findings.push(Warning.finding("lockout", format!("{error:#}"), statement)),
        }
    }
    if !done.is_empty() {
        let message = format!(
            "the lockouts since \"ready\" were undone for new sessions, with {} statements",
            done.len()
        );
        findings.push(Warning.finding("lockout", message, statements(done)));
    }
    Ok(findings)
}
