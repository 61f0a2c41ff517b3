//! An endpoint while its compute runs: its pools, its activity and its status.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use lakebed_control_client::endpoint::PASSWORDS_FROM;
use lakebed_proto::resources::is_minimum;
use lakebed_proto::v1::{self, EndpointMode, EndpointState};
use lakebed_transport::stream::network_id;
use lakebed_types::Lsn;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::idle::Observation;
use super::lake;
use super::monitor::{Monitor, Roles};
use super::passwords::timeline_of;
use super::pool::Pools;
use super::samples::{self, Samples, metric};
use super::suspend::Gateways;
use super::usage;
use crate::cgroup::Limits;
use crate::computes::Process;
use crate::lock;
use crate::size::Size;

/// Activity is checked this many times in an idle timeout, within these bounds.
const CHECKS: u32 = 10;
const CHECK_INTERVAL: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(30));
/// How often the pools and a replica's lag are looked after.
const UPKEEP: Duration = Duration::from_secs(1);

/// What the agent last saw.
struct Activity {
    last: Instant,
    sessions: Option<i64>,
    connections: u32,
    /// Seen from outside the sessions.
    blockers: Vec<String>,
    /// Why the last attempt to suspend failed, and when that ended.
    refusal: Option<(Instant, Vec<String>)>,
    worker_notices: Vec<String>,
    /// The `replica` object in the compute's status.
    replica: serde_json::Value,
}

pub(super) struct Run {
    pub process: Arc<Process>,
    pub started: Instant,
    /// What gateways are told.
    pub awake: watch::Sender<v1::Awake>,
    pub gateways: Gateways,
    pub policy: watch::Sender<v1::EndpointPolicy>,
    /// Cancelled when the compute is no longer the endpoint's.
    pub over: CancellationToken,
    pub pools: Mutex<Pools>,
    /// `None` if the compute's shim is too old.
    pool_capacity: tokio::sync::OnceCell<Option<u64>>,
    pub monitor: Monitor,
    pub limits: super::limits::Usage,
    pub usage: Mutex<usage::History>,
    pub sizing: super::sizing::Sizing,
    started_unix_micros: i64,
    activity: Mutex<Activity>,
    pub samples: Mutex<Samples>,
}

impl Run {
    pub async fn start(
        mut endpoint: v1::EndpointInfo,
        policy: v1::EndpointPolicy,
        process: Arc<Process>,
    ) -> Result<Arc<Run>, tonic::Status> {
        (endpoint.status, endpoint.gateway) = (None, None);
        let awake = v1::Awake {
            endpoint: Some(endpoint),
            // It only tells one start from another.
            ticket: lakebed_control_client::random::number().unwrap_or_default(),
            port: process.port.into(),
            // Without it, gateways use tunnels and do not apply `trust_loopback`.
            network: network_id()
                .filter(|_| !process.access.is_isolated)
                .unwrap_or_default(),
            ..Default::default()
        };
        let started = Instant::now();
        let run = Arc::new(Run {
            monitor: Monitor::new(process.access.clone()),
            process,
            started,
            started_unix_micros: SystemTime::UNIX_EPOCH
                .elapsed()
                .map_or(0, |since| since.as_micros() as i64),
            awake: watch::Sender::new(awake),
            gateways: Gateways::default(),
            policy: watch::Sender::new(policy),
            over: CancellationToken::new(),
            pools: Mutex::default(),
            pool_capacity: Default::default(),
            samples: Mutex::default(),
            limits: Default::default(),
            usage: Mutex::default(),
            sizing: Default::default(),
            activity: Mutex::new(Activity {
                last: started,
                sessions: None,
                connections: 0,
                blockers: Vec::new(),
                refusal: None,
                worker_notices: Vec::new(),
                replica: serde_json::Value::Null,
            }),
        });
        super::limits::enforce(&run).await?;
        run.tend_pooler().await;
        let kept = run.clone();
        run.spawn(async move {
            loop {
                kept.read_lag().await;
                tokio::time::sleep(UPKEEP).await;
                super::pool::count_others(&kept).await;
                kept.tend_pooler().await;
            }
        });
        run.spawn(super::pool::watch_locks(run.clone()));
        run.spawn(usage::record(run.clone()));
        let sampled = run.clone();
        run.spawn(async move {
            let mut work = None;
            loop {
                tokio::time::sleep(samples::INTERVAL).await;
                let with_statistics = lock(&sampled.samples).take_login();
                let unchanged = lock(&sampled.samples).unchanged(&mut work);
                if let Some(last) = unchanged.filter(|_| !with_statistics) {
                    sampled.add_sample(last);
                } else if !sampled.sample(with_statistics).await.error.is_empty() {
                    work = None;
                }
            }
        });
        run.spawn(lake::limit_slots(run.clone()));
        run.spawn(super::standbys::save_lists(run.clone()));
        Ok(run)
    }

    /// Runs `work` until the compute is no longer the endpoint's.
    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(self.over.clone().run_until_cancelled_owned(work));
    }

    /// Ends the gateways' streams.
    pub fn end(&self) {
        self.over.cancel();
        if self.process.ended.is_cancelled() {
            self.process.cgroup.remove();
        }
    }

    pub fn endpoint(&self) -> v1::EndpointInfo {
        self.awake.borrow().endpoint.clone().unwrap_or_default()
    }

    pub fn policy(&self) -> v1::EndpointPolicy {
        *self.policy.borrow()
    }

    pub fn options(&self) -> v1::EndpointOptions {
        self.endpoint().options.unwrap_or_default()
    }

    /// With a range, the minimum is the present size.
    pub fn cgroup_limits(&self) -> Limits {
        let mut limits = Limits::of(&self.options());
        if let Some(size) = self.sizing.granted() {
            limits.minimum = size
                .combine(limits.maximum, u64::min)
                .combine(limits.minimum, u64::max);
        }
        limits
    }

    /// Begins to put them in force, unless they are.
    pub fn apply_limits(&self) {
        let (process, limits) = (self.process.clone(), self.cgroup_limits());
        if !process.cgroup.has(limits) {
            tokio::task::spawn_blocking(move || process.cgroup.resize(limits));
        }
    }

    /// Whether this compute is of the endpoint as it is now, and not of a namesake or an earlier timeline.
    pub fn serves(&self, endpoint: &v1::EndpointInfo) -> bool {
        let own = self.endpoint();
        (own.id, &own.timeline) == (endpoint.id, &endpoint.timeline)
    }

    pub fn update(&self, endpoint: &v1::EndpointInfo) {
        let endpoint = Some(v1::EndpointInfo {
            status: None,
            gateway: None,
            ..endpoint.clone()
        });
        self.awake
            .send_if_modified(|awake| std::mem::replace(&mut awake.endpoint, endpoint) != awake.endpoint);
    }

    /// Applies the pool size, and tells gateways whether to pool. Older ones give each pooled session its own backend.
    pub async fn tend_pooler(&self) {
        let (options, port) = (self.options(), u32::from(self.process.port));
        let check = || self.monitor.pool_capacity(&options.admin_role);
        let (port, error) = match options.pool_size {
            0 => (0, String::new()),
            _ => match self.pool_capacity.get_or_try_init(check).await {
                Ok(Some(_)) => (port, String::new()),
                Ok(None) => (
                    port,
                    "the compute's shim is too old, so each pooled session has its own backend; \
                     remove the `shim` setting or replace its file"
                        .to_owned(),
                ),
                Err(error) if error.is::<super::monitor::TimedOut>() => (0, String::new()),
                Err(error) => (0, format!("{error:#}")),
            },
        };
        let capacity = self.pool_capacity.get().copied().flatten();
        lock(&self.pools).resize(self.options().pool_size, capacity.unwrap_or(0));
        self.awake.send_if_modified(|awake| {
            let differs = (awake.pooler_port, &awake.pooler_error) != (port, &error);
            (awake.pooler_port, awake.pooler_error) = (port, error);
            differs
        });
    }

    /// The password of one role, or of all if `role` is empty.
    pub async fn roles(&self, role: &str) -> anyhow::Result<Roles> {
        self.monitor.roles(&self.options().admin_role, role).await
    }

    pub async fn set_password(&self, role: &str, verifier: &str) -> anyhow::Result<()> {
        self.touch();
        let endpoint = self.endpoint();
        let timeline = timeline_of(&endpoint)?;
        self.monitor
            .set_password(&self.options().admin_role, endpoint.id, &timeline, role, verifier)
            .await
            .map_err(|error| match endpoint.mode() {
                v1::EndpointMode::Primary => error,
                _ => error.context("the endpoint is read-only, so use its primary, the server that it follows, or a child branch"),
            })
    }

    /// Notes activity that Postgres does not show yet.
    pub fn touch(&self) {
        lock(&self.activity).last = Instant::now();
    }

    pub fn touched(self: Arc<Self>) -> Arc<Run> {
        self.touch();
        self
    }

    /// Looks at the compute and records what it shows. An error is itself a reason to stay awake.
    pub async fn observe(&self) -> Result<Observation, String> {
        let seen = self.monitor.observe(&self.options().admin_role).await;
        let (mut activity, now) = (lock(&self.activity), Instant::now());
        let seen = seen.map_err(|error| format!("sessions that cannot be checked ({error:#})"));
        activity.blockers = seen
            .as_ref()
            .map_or_else(|reason| vec![reason.clone()], Observation::reasons_to_run);
        let seen = seen?;
        // Sessions before the first look came through a gateway, which counts as activity, or came at the start.
        let has_new_sessions = activity
            .sessions
            .replace(seen.sessions)
            .is_some_and(|before| before != seen.sessions);
        let quiet = if has_new_sessions {
            Some(Duration::ZERO)
        } else {
            seen.quiet()
        };
        if let Some(at) = quiet.and_then(|quiet| now.checked_sub(quiet)) {
            // What a refused attempt's own probes did is no activity.
            let slack = Duration::from_millis(50);
            if activity
                .refusal
                .as_ref()
                .is_none_or(|(ended, _)| at > *ended + slack)
            {
                (activity.last, activity.refusal) = (activity.last.max(at), None);
            }
        }
        activity.connections = seen.clients().count() as u32;
        activity.worker_notices = seen
            .workers
            .notices()
            .chain(super::pins::notice(&seen.pins))
            .collect();
        Ok(seen)
    }

    pub fn refused(&self, reasons: Vec<String>) {
        lock(&self.activity).refusal = Some((Instant::now(), reasons));
    }

    /// None if it is never suspended.
    fn idle_timeout(&self) -> Option<Duration> {
        let timeout = self.options().idle_timeout_ms;
        (timeout != 0 && !self.process.is_pinned()).then(|| Duration::from_millis(timeout))
    }

    /// When it was last seen in use. None if it is never suspended.
    pub fn last_activity(&self) -> Option<Instant> {
        self.idle_timeout().map(|_| lock(&self.activity).last)
    }

    /// Whether the last look showed nothing against a suspension.
    pub fn is_idle(&self) -> bool {
        let (timeout, activity) = (self.idle_timeout(), lock(&self.activity));
        !self.over.is_cancelled()
            && activity.blockers.is_empty()
            && timeout.is_some_and(|timeout| activity.last.elapsed() >= timeout)
    }

    /// Returns false once the compute has exited or is no longer the endpoint's.
    pub async fn wait_until_idle(&self) -> bool {
        let idle = async {
            let mut changes = self.awake.subscribe();
            loop {
                let Some(timeout) = self.idle_timeout() else {
                    let _ = changes.changed().await;
                    continue;
                };
                let interval = (timeout / CHECKS).clamp(CHECK_INTERVAL.0, CHECK_INTERVAL.1);
                let _ = tokio::time::timeout(interval, changes.changed()).await;
                if self.idle_timeout().is_some() && self.observe().await.is_ok() && self.is_idle() {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            () = self.process.ended.cancelled() => false,
            () = self.over.cancelled() => false,
            () = idle => true,
        }
    }

    /// A path of the compute's admin service.
    pub async fn admin(&self, path: &str) -> anyhow::Result<String> {
        let (status, body) = self.process.admin_get(path, UPKEEP).await?;
        anyhow::ensure!(status.is_success(), "{path} returned {status}");
        Ok(String::from_utf8(body)?)
    }

    /// Records the compute's counters, and returns its LSNs.
    async fn sample(&self, with_statistics: bool) -> v1::ComputeInspection {
        let (mut seen, mut blocks_used) = (v1::ComputeInspection::default(), None);
        if with_statistics {
            match self.monitor.statistics(&self.options().admin_role).await {
                Ok((blocks, lsn)) => (blocks_used, seen.insert_lsn) = (Some(blocks), lsn),
                Err(error) => seen.error = format!("{error:#}"),
            }
        }
        match self.admin("/metrics").await {
            Ok(text) => {
                seen.commit_lsn = metric(&text, "commit_lsn");
                self.add_sample(v1::ComputeSample {
                    unix_micros: 0,
                    flushes: metric(&text, "flush_waits_total"),
                    flush_micros: metric(&text, "flush_wait_us_total"),
                    blocks_fetched: metric(&text, "blocks_waited_for_total"),
                    blocks_used,
                });
            }
            Err(error) => seen.error = format!("cannot read the compute's metrics: {error:#}"),
        }
        seen
    }

    /// Dates the sample too.
    fn add_sample(&self, mut sample: v1::ComputeSample) {
        let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        sample.unix_micros = since_1970.map_or(0, |since| since.as_micros() as i64);
        lock(&self.samples).add(sample);
    }

    /// Changes when the compute flushes or replays WAL.
    pub fn wal_progress(&self) -> (Option<u64>, serde_json::Value) {
        let flushes = lock(&self.samples).list().last().map(|sample| sample.flushes);
        (flushes, lock(&self.activity).replica["replay_lsn"].clone())
    }

    /// The names of `relations`, or without any, the compute's LSNs and recent counters.
    pub async fn inspect(&self, relations: &[v1::Relation]) -> v1::ComputeInspection {
        if relations.is_empty() {
            let seen = self.sample(true).await;
            let samples = lock(&self.samples).list();
            return v1::ComputeInspection { samples, ..seen };
        }
        let mut seen = v1::ComputeInspection::default();
        match self.monitor.names(&self.options().admin_role, relations).await {
            Ok(names) => seen.names = names,
            Err(error) => seen.error = format!("{error:#}"),
        }
        seen
    }

    pub async fn read_lag(&self) {
        if self.endpoint().mode() == EndpointMode::Primary {
            return;
        }
        let read = async {
            let mut status: serde_json::Value = serde_json::from_str(&self.admin("/v1/status").await?)?;
            anyhow::Ok(status["replica"].take())
        };
        let replica = read.await.unwrap_or_default();
        lock(&self.activity).replica = replica;
    }

    /// Whether its next start applies other options or another size.
    pub fn has_changed_settings(&self) -> bool {
        let mut options = self.options();
        let size = Size::of(self.policy(), &options);
        options
            .settings
            .retain(|name, _| name != PASSWORDS_FROM && !is_minimum(name));
        options.settings != self.process.options.settings || self.process.size.is_outdated_by(size)
    }

    pub fn status(&self) -> v1::EndpointStatus {
        let (info, options) = (self.process.info(), self.options());
        let mut notices = info.notices;
        notices.extend(self.limits.notices());
        notices.extend(self.process.cgroup.notices(self.cgroup_limits()));
        notices.extend(self.sizing.notice());
        if self.has_changed_settings() {
            notices.push(format!(
                "changed settings apply at the next start: `lakebed endpoint restart {}`, with --handover to keep the connections",
                self.endpoint().name
            ));
        }
        let pooler_error = self.awake.borrow().pooler_error.clone();
        notices
            .extend((!pooler_error.is_empty()).then(|| format!("the pooler is not running: {pooler_error}")));
        let activity = lock(&self.activity);
        notices.extend_from_slice(&activity.worker_notices);
        let awake_because = match &activity.refusal {
            _ if self.process.is_pinned() => {
                vec!["it was started by `lakebed up` or `lakebed compute start`".to_owned()]
            }
            _ if options.idle_timeout_ms == 0 => vec!["it is always on".to_owned()],
            _ if !activity.blockers.is_empty() => activity.blockers.clone(),
            Some((_, reasons)) => reasons.clone(),
            None => vec![format!("activity {} s ago", activity.last.elapsed().as_secs())],
        };
        v1::EndpointStatus {
            state: EndpointState::Running.into(),
            awake_because,
            notices,
            connections: activity.connections,
            started_unix_micros: self.started_unix_micros,
            admin: info.admin,
            replay_lsn: activity.replica["replay_lsn"]
                .as_str()
                .and_then(|lsn| lsn.parse::<Lsn>().ok())
                .map_or(0, |lsn| lsn.0),
            lag_bytes: activity.replica["lag_bytes"].as_u64(),
            lag_seconds: activity.replica["lag_seconds"].as_f64(),
            ..Default::default()
        }
    }
}
