//! Carries out a primary's [`Decision`] before its postmaster starts.

use std::io::Write;
use std::time::Duration;

use anyhow::{Context, anyhow};
use lakebed_catalog::{Affected, REFRESH_VERSIONS, mark_as_mixed};
use lakebed_page_client::catalogue::CatalogueClient;
use lakebed_pghost::platform::{RECORD_FILE, Record};
use lakebed_proposer::election::lost;
use lakebed_proposer::quorum::Standing;
use lakebed_proto::reason::Reason;
use lakebed_survey::{Decision, Finding, Mode, Origin, Platform, Server, Transition, Uses};
use lakebed_types::{Lsn, Term};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::rehearsal::Survey;
use super::single_user::SingleUser;
use super::{MARKER, publish, refusal};
use crate::configuration::settings::Settings;
use crate::lifecycle::instance::{Instance, STOP_TIMEOUT};

/// A wake must not wait for object storage without need.
const NOTE_TIMEOUT: Duration = Duration::from_secs(2);
const STORE_TIMEOUT: Duration = Duration::from_secs(600);
const KEEPALIVE: Duration = Duration::from_secs(60);
/// Single-user mode removes WAL files only at an explicit checkpoint.
const CHECKPOINT_BYTES: u64 = 256 << 20;
const REPAIR_REMEDY: &str = "Start the branch with `lakebed platform adopt \
                 --no-rebuild`, correct the cause, and run `lakebed platform adopt` again";
const REMEDY: &str = "move the branch with `lakebed platform adopt`, which rebuilds the affected indexes";

pub(crate) struct Check<'a> {
    pub(crate) instance: &'a Instance,
    pub(crate) settings: &'a Settings,
    pub(crate) term: Term,
    pub(crate) start: Lsn,
    pub(crate) standing: &'a watch::Receiver<Standing>,
    pub(crate) shutdown: &'a CancellationToken,
    pub(crate) mode: Mode,
    /// An upgrade's rebuild follows, which also updates the versions that Postgres has recorded.
    pub(crate) is_upgraded: bool,
}

impl Check<'_> {
    /// Returns the platform on which clients may write. On an unchanged host it only compares the record.
    pub(crate) async fn run(
        &self,
        record: Option<Record>,
        notices: &mut Vec<String>,
    ) -> anyhow::Result<Platform> {
        let host = self.instance.host();
        let transition = Transition::new(record.as_ref(), &host.components);
        if self.mode == Mode::Refuse && transition.is_harmless() {
            let mut current = Record::of(host);
            current.suspect = transition.suspect();
            if record.as_ref() != Some(&current) {
                self.note(&current).await;
            }
            let platform = Platform::running(host, current.suspect);
            if !platform.suspect.is_empty() {
                publish(self.instance, &Finding::of_suspect(&platform));
            }
            return Ok(platform);
        }
        let current = Record::of(host);
        if record.is_none()
            && self.mode == Mode::Refuse
            && let Some(survey) = Survey::given(&current, self.start)
        {
            publish(self.instance, &survey.finding);
            notices.extend(survey.notices);
            self.note(&current).await;
            return Ok(Platform::running(host, current.suspect));
        }
        let (mut server, mut standing) = (
            SingleUser::new(self.instance, self.settings),
            self.standing.clone(),
        );
        let settled = tokio::select! {
            settled = keep_alive(self.settle(&mut server, transition, notices)) => settled,
            lost = lost(&mut standing) => {
                server.interrupt(Duration::ZERO).await;
                return Err(lost);
            }
        };
        let closed = server.close().await;
        let platform = settled?;
        closed.map(|_| platform)
    }

    async fn settle(
        &self,
        server: &mut SingleUser<'_>,
        transition: Transition<'_>,
        notices: &mut Vec<String>,
    ) -> anyhow::Result<Platform> {
        let (instance, host) = (self.instance, self.instance.host());
        tracing::info!("reading the catalogs, to compare the branch's platform with this host's");
        let mut uses = Uses::read(server).await;
        // On an unchanged host the record has accepted them, and only column versions are in question.
        if self.is_upgraded || self.mode == Mode::Refuse && transition.is_harmless_to_read() {
            uses.stale.clear();
        }
        if !transition.is_recorded() {
            let origin = Box::pin(Origin::read(server, &uses, host)).await;
            uses.foreign = origin.differing;
            notices.extend(origin.notices);
        }
        if let Some(obstacle) = &uses.obstacle
            && self.mode == Mode::Rebuild
            && !transition.to_rebuild(&uses).is_empty()
        {
            publish(instance, &Finding::new(host.major, transition, &uses, &[]));
            let message = format!(
                "{obstacle}. The branch is unchanged; if no host suits it, start it with `lakebed platform adopt --no-rebuild`"
            );
            return Err(Reason::HostOrBranch.error(message).into());
        }
        let affected = match uses.affected(server, &transition.to_rebuild(&uses)).await {
            Err(error) if self.mode == Mode::Rebuild => return Err(error),
            affected => affected.unwrap_or_default(),
        };
        let mut finding = Finding::new(host.major, transition, &uses, &affected);
        let (during, after) = match transition.decide(&uses, self.mode) {
            Decision::Refuse(components) => {
                publish(instance, &finding);
                return Err(refusal(instance, (transition, &components), &uses, REMEDY));
            }
            Decision::Unknown => {
                notices.extend(
                    uses.gap
                        .map(|gap| format!("the branch's collation versions are not recorded yet: {gap}")),
                );
                let mut platform = Platform::running(host, Default::default());
                platform.is_unrecorded = true;
                return Ok(platform);
            }
            Decision::Note(record) => {
                publish(instance, &finding);
                if !transition.is_recorded() {
                    Survey::publish(instance, &record, finding, notices.clone());
                }
                match transition.gains_column_versions() {
                    true => self.store(server, &record).await?,
                    false => self.note(&record).await,
                }
                return Ok(Platform::running(host, record.suspect));
            }
            Decision::Change { during, after } => (during, after),
        };
        self.store(server, &during).await?;
        uses.stale.clear();
        finding.needs.components = Transition::new(Some(&during), &host.components).needs(&uses);
        finding.needs.suspect = during.suspect;
        publish(instance, &finding);
        mark_versions(server, &uses).await?;
        let database = uses.collations.keys().next().map_or("template1", String::as_str);
        server
            .run(database, &format!("select pg_create_restore_point('{MARKER}')"))
            .await?;
        if self.mode == Mode::Rebuild {
            let Some(rebuilt) = self
                .shutdown
                .run_until_cancelled(rebuild(server, &affected, REPAIR_REMEDY))
                .await
            else {
                server.interrupt(STOP_TIMEOUT).await;
                anyhow::bail!("the rebuild was interrupted; run it again");
            };
            rebuilt?;
        }
        // Postgres's own warnings stay for as long as anything is suspect.
        if after.suspect.is_empty() {
            refresh_versions(server, &uses).await?;
        }
        self.store(server, &after).await?;
        finding.needs.suspect.clone_from(&after.suspect);
        publish(instance, &finding);
        Ok(Platform::running(host, after.suspect))
    }

    fn catalogue(&self) -> CatalogueClient {
        CatalogueClient::new(
            &self.instance.branch,
            self.standing.borrow().commit,
            &self.instance.placement,
        )
    }

    async fn note(&self, record: &Record) {
        let catalogue = self.catalogue();
        let put = catalogue.put_file(self.term, RECORD_FILE, Some(record.encode().into_bytes()));
        if !matches!(tokio::time::timeout(NOTE_TIMEOUT, put).await, Ok(Ok(()))) {
            tracing::warn!("cannot store the branch's platform; the next start tries again");
        }
    }

    async fn store(&self, server: &mut SingleUser<'_>, record: &Record) -> anyhow::Result<()> {
        self.store_file(server, RECORD_FILE, Some(record.encode().into_bytes()))
            .await
    }

    /// Ends the session, and stores or removes a file after all its WAL. A pageserver dates a file by the WAL that it has ingested.
    pub(crate) async fn store_file(
        &self,
        server: &mut SingleUser<'_>,
        path: &str,
        content: Option<Vec<u8>>,
    ) -> anyhow::Result<()> {
        let (checkpoint, mut standing) = (server.close().await?, self.standing.clone());
        let store = async {
            standing.wait_for(|standing| standing.commit > checkpoint).await?;
            let failed = |status: tonic::Status| anyhow!("{}", status.message());
            self.catalogue().lsn_by_time(0).await.map_err(failed)?;
            self.catalogue()
                .put_file(self.term, path, content)
                .await
                .map_err(failed)
        };
        let stored = tokio::time::timeout(STORE_TIMEOUT, store).await;
        stored
            .context("the pageserver or object storage did not respond")
            .flatten()
            .with_context(|| format!("cannot store {path}"))
    }
}

/// `remedy` ends the error about an object that cannot be repaired.
pub(super) async fn rebuild(
    server: &mut SingleUser<'_>,
    affected: &[(String, Affected)],
    remedy: &str,
) -> anyhow::Result<()> {
    server.close().await?;
    server.preloads = true;
    let mut bytes = 0;
    for (database, object) in affected {
        let Some(repair) = &object.repair else { continue };
        tracing::info!(database, "repairing {object}");
        server.run(database, repair).await.map_err(|error| {
            Reason::BranchNeedsRepair.error(format!(
                "cannot repair {object} in database {database}: {error:#}\n{remedy}"
            ))
        })?;
        bytes += object.table_bytes;
        if bytes > CHECKPOINT_BYTES {
            server.run(database, "checkpoint").await?;
            bytes = 0;
        }
    }
    server.preloads = false;
    Ok(())
}

/// Followers and base backups lack the record, so only the catalogs can tell them that the old library no longer suits.
async fn mark_versions(server: &mut SingleUser<'_>, uses: &Uses) -> anyhow::Result<()> {
    for (database, collations) in &uses.collations {
        let stale = Vec::from_iter(collations.iter().filter(|one| one.is_stale()).map(|one| one.oid));
        if !stale.is_empty() {
            server.run(database, &mark_as_mixed(&stale)).await?;
        }
    }
    Ok(())
}

/// Includes unused collations, or their first use would look like a mismatch.
async fn refresh_versions(server: &mut SingleUser<'_>, uses: &Uses) -> anyhow::Result<()> {
    for database in uses.collations.keys() {
        server.run(database, REFRESH_VERSIONS).await?;
    }
    if let Err(error) = server.run("template0", REFRESH_VERSIONS).await {
        tracing::warn!(%error, "cannot refresh the collation versions of template0");
    }
    Ok(())
}

/// Prints empty lines meanwhile, so that an agent does not take long work for a hung start.
pub(crate) async fn keep_alive<T>(work: impl Future<Output = T>) -> T {
    let mut work = Box::pin(work);
    loop {
        match tokio::time::timeout(KEEPALIVE, &mut work).await {
            Ok(result) => return result,
            Err(_) => drop(writeln!(std::io::stdout())),
        }
    }
}
