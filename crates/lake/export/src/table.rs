//! The state of one table of a job.

use std::time::{Duration, Instant};

use lakebed_lake_spec::TableName;
use lakebed_lake_table::Mirror;

use crate::copy::Progress;
use crate::fault::Fault;
use crate::follower::{Follower, check_names};
use crate::leaks;
use crate::ledger::{self, Bookmark, Halt, Ledger};
use crate::plan::Plan;
use crate::shape::Shape;
use crate::shared::Shared;
use crate::upkeep::{Erased, Resting};

/// The pause after an attempt to copy doubles within this range.
const COPY_PAUSE: std::ops::Range<Duration> = Duration::from_millis(200)..Duration::from_secs(10);

pub(crate) enum Phase {
    Following(Box<Follower>),
    /// With the reason, unless it is the first copy.
    Copying(Option<String>, Progress),
    Halted(Halt),
}

/// What readers of the lake see.
#[derive(Clone, Default)]
pub(crate) struct Visible {
    pub location: Option<String>,
    pub rows: Option<u64>,
    pub lsn: Option<u64>,
    pub committed_unix_ms: Option<i64>,
}

impl Visible {
    fn of(mirror: &Mirror) -> Visible {
        Visible {
            location: Some(mirror.location()),
            rows: mirror.stamp().map(|_| mirror.rows()),
            lsn: mirror.stamp().map(|stamp| stamp.lsn),
            committed_unix_ms: mirror.committed_unix_ms(),
        }
    }
}

pub(crate) struct Table {
    pub name: TableName,
    pub phase: Phase,
    pub visible: Visible,
    /// Its definition when it last followed, while it does not.
    pub last_shape: Option<Shape>,
    /// Why the last attempt to copy it was put off.
    pub obstacle: Option<String>,
    /// The earliest time for the next attempt.
    pub next_copy: Instant,
    copy_pause: Duration,
    /// Whether a table got its name since the last attempt began.
    pub has_appeared: bool,
    pub resting: Resting,
    pub erased: Erased,
    /// The tags and branches that keep expired snapshots.
    pub holders: Vec<String>,
    /// The last warning of an expiry.
    pub warning: Option<String>,
}

impl Table {
    pub fn new(name: TableName, halt: Halt) -> Table {
        Table {
            name,
            phase: Phase::Halted(halt),
            visible: Visible::default(),
            last_shape: None,
            obstacle: None,
            next_copy: Instant::now(),
            copy_pause: COPY_PAUSE.start,
            has_appeared: false,
            resting: Resting::Closed,
            erased: Erased::Nothing,
            holders: Vec::new(),
            warning: None,
        }
    }

    /// Continues from the last commit in the lake if the stream still has everything after it. `halt` says that changes
    /// before the ledger's LSN may have been skipped.
    pub async fn load(&mut self, shared: &Shared, ledger: &Ledger, halt: Option<Halt>) -> anyhow::Result<()> {
        self.phase = Phase::Halted(halt.clone().unwrap_or(Halt::Copy(None)));
        let mirror = match Mirror::open(&shared.lake, &self.name).await {
            Ok(mirror) => mirror,
            Err(error) => return self.settle(shared, Err(error.into())),
        };
        self.visible = Visible::of(&mirror);
        let Some(stamp) = mirror.stamp() else {
            return self.settle(shared, leaks::check_adoption(shared, &mirror));
        };
        let (bookmark, lsn) = (ledger::decode::<Bookmark>(stamp.state.as_bytes())?, stamp.lsn);
        self.last_shape.get_or_insert_with(|| bookmark.shape.clone());
        if bookmark.epoch == ledger.epoch && (halt.is_none() || lsn >= ledger.confirmed) {
            let plan = Plan::new(shared, &bookmark.shape);
            match plan.and_then(|plan| check_names(&mirror, &plan).map(|()| plan)) {
                Ok(plan) => self.follow(Follower::new(shared, mirror, bookmark, plan, lsn)),
                Err(fault) => return self.settle(shared, Err(fault)),
            }
            self.reach(ledger.confirmed);
        }
        Ok(())
    }

    pub fn follow(&mut self, follower: Follower) {
        self.visible = Visible::of(&follower.mirror);
        self.phase = Phase::Following(Box::new(follower));
        (self.obstacle, self.last_shape, self.copy_pause) = (None, None, COPY_PAUSE.start);
    }

    pub fn follower(&mut self) -> Option<&mut Follower> {
        match &mut self.phase {
            Phase::Following(follower) => Some(follower),
            _ => None,
        }
    }

    /// Its follower, unless that has the transaction with this commit already.
    pub fn follower_before(&mut self, commit_lsn: u64) -> Option<&mut Follower> {
        self.follower().filter(|follower| follower.lsn <= commit_lsn)
    }

    /// Notes that it has committed everything before an LSN.
    pub fn reach(&mut self, lsn: u64) {
        if let Phase::Following(follower) = &self.phase {
            let lsn = self.visible.lsn.max(Some(lsn.max(follower.lsn)));
            self.visible = Visible {
                lsn,
                ..Visible::of(&follower.mirror)
            };
        }
    }

    /// Halts the table on a fault of its own, which discards its uncommitted changes.
    pub fn settle(&mut self, shared: &Shared, result: Result<(), Fault>) -> anyhow::Result<()> {
        let halt = match result {
            Ok(()) => return Ok(()),
            Err(Fault::Job(error)) => return Err(error.context(format!("table {}", self.name))),
            Err(Fault::Copy(reason)) => Halt::Copy(Some(reason)),
            Err(Fault::Stop(error)) => Halt::Stopped(error),
            Err(Fault::Missing) if self.has_appeared => Halt::Copy(Some("it was created again".to_owned())),
            Err(Fault::Missing) => Halt::Missing,
        };
        tracing::info!(job = shared.job.name, table = %self.name, ?halt, "a table no longer follows changes");
        self.set_halt(halt);
        self.obstacle = None;
        self.next_copy = self.next_copy.max(Instant::now());
        Ok(())
    }

    fn set_halt(&mut self, halt: Halt) {
        if let Phase::Following(follower) = std::mem::replace(&mut self.phase, Phase::Halted(halt)) {
            self.last_shape = Some(follower.bookmark.shape);
        }
    }

    /// Asks for a copy at once. The reason is kept only if the lake has an earlier one.
    pub fn copy_again(&mut self, reason: &str) {
        self.set_halt(Halt::Copy(self.visible.lsn.map(|_| reason.to_owned())));
        (self.next_copy, self.copy_pause) = (Instant::now(), COPY_PAUSE.start);
    }

    /// Takes the result of a copy.
    pub fn finish_copy(&mut self, shared: &Shared, outcome: Result<Follower, Fault>) -> anyhow::Result<()> {
        self.next_copy = Instant::now() + self.copy_pause;
        self.copy_pause = (2 * self.copy_pause).min(COPY_PAUSE.end);
        match outcome {
            Ok(follower) => self.follow(follower),
            Err(Fault::Copy(obstacle)) => {
                self.phase = Phase::Halted(self.halt().expect("it was being copied"));
                self.obstacle = Some(obstacle);
            }
            Err(fault) => self.settle(shared, Err(fault))?,
        }
        Ok(())
    }

    pub fn halt(&self) -> Option<Halt> {
        match &self.phase {
            Phase::Following(_) => None,
            Phase::Copying(reason, _) => Some(Halt::Copy(reason.clone())),
            Phase::Halted(halt) => Some(halt.clone()),
        }
    }

    pub fn is_following(&self) -> bool {
        matches!(self.phase, Phase::Following(_))
    }

    pub fn is_stopped(&self) -> bool {
        matches!(self.phase, Phase::Halted(Halt::Stopped(_) | Halt::Missing))
    }

    pub fn lacks_copy(&self) -> bool {
        !self.is_following() && !self.is_stopped()
    }

    pub fn is_due_for_copy(&self) -> bool {
        matches!(self.phase, Phase::Halted(Halt::Copy(_))) && self.next_copy <= Instant::now()
    }
}
