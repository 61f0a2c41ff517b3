//! Everything outside the controllers. A run has one thread, and all its tasks share that thread's site.
#![allow(unexpected_cfgs, reason = "tokio_unstable is set in .cargo/config.toml")]

use std::cell::RefCell;
use std::fmt;
use std::time::Duration;

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use lakebed_controller_core::operations::View;
use lakebed_placement::entry::LogEntry;
use lakebed_placement::operation::Operation;
use lakebed_placement::{Command, Outcome, Rejection};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use crate::agents::Agents;
use crate::environment::{Bucket, Simulated};
use crate::followers::{self, Source};
use crate::group::Group;
use crate::log::{self, Log};
use crate::network::Network;
use crate::nodes::Nodes;
use crate::oracle::{self, Oracle};
use crate::rules::{Checked, Violation};
use crate::scale::lean::Lean;
use crate::sickness::Sickness;
use crate::timelines::Timelines;
use crate::users::Users;
use crate::{Mutant, checks, grpc, mutants};

thread_local! {
    static SITE: RefCell<Option<Site>> = const { RefCell::new(None) };
}

pub struct Site {
    pub random: StdRng,
    pub log: Log,
    pub group: Group,
    pub network: Network,
    pub bucket: Bucket,
    pub nodes: Nodes,
    pub timelines: Timelines,
    pub agents: Agents,
    pub sickness: Sickness,
    pub source: Source,
    pub users: Users,
    pub oracle: Oracle,
    /// Replaces the models of nodes and agents, and turns the checks off.
    pub lean: Option<Lean>,
    /// The log was lost, so users may miss their changes, and nodes may keep what the state does not know.
    pub has_lost_changes: bool,
    stored: checks::Stored,
    began: Instant,
    violation: Option<oneshot::Sender<Violation>>,
}

pub fn site<T>(visit: impl FnOnce(&mut Site) -> T) -> T {
    SITE.with_borrow_mut(|site| {
        let site = site.as_mut().expect("a running simulation");
        site.log.now = site.began.elapsed();
        visit(site)
    })
}

pub async fn wait(seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
}

/// Runs a scenario on a paused clock, until it ends or breaks a rule. Returns its events.
pub fn simulate(
    seed: u64,
    mutant: Option<Mutant>,
    trace: bool,
    scenario: LocalBoxFuture<'_, ()>,
) -> Checked<Vec<String>> {
    let (sender, violation) = oneshot::channel();
    let runtime = runtime(seed);
    lakebed_transport::simulate(Some(grpc::connect));
    lakebed_controller::simulation::simulate(Some(&Simulated));
    let result = runtime.block_on(async {
        SITE.set(Some(Site {
            random: StdRng::seed_from_u64(seed),
            log: Log {
                mutant,
                trace,
                is_quick: !seed.is_multiple_of(9),
                ..Log::default()
            },
            group: Group::default(),
            network: Network::default(),
            bucket: Bucket::default(),
            nodes: Nodes::default(),
            timelines: Timelines::default(),
            agents: Agents::default(),
            sickness: Sickness::default(),
            source: Source::default(),
            users: Users::default(),
            oracle: Oracle::default(),
            lean: None,
            has_lost_changes: false,
            stored: checks::Stored::new(),
            began: Instant::now(),
            violation: Some(sender),
        }));
        // The last step of the scenario may break a rule too.
        let scenario = scenario.then(|()| tokio::task::yield_now());
        tokio::select! {
            biased;
            Ok(violation) = violation => Err(violation),
            () = scenario => Ok(site(|s| std::mem::take(&mut s.log.events))),
        }
    });
    drop((runtime, SITE.take()));
    lakebed_transport::simulate(None);
    lakebed_controller::simulation::simulate(None);
    result
}

#[cfg(tokio_unstable)]
fn runtime(seed: u64) -> tokio::runtime::Runtime {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    builder.unhandled_panic(tokio::runtime::UnhandledPanic::ShutdownRuntime);
    builder
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime")
}

#[cfg(not(tokio_unstable))]
fn runtime(_: u64) -> tokio::runtime::Runtime {
    panic!("RUSTFLAGS has replaced the flags of .cargo/config.toml; add `--cfg tokio_unstable` to it")
}

impl Site {
    pub fn one_in(&mut self, count: u32) -> bool {
        self.random.random_ratio(1, count)
    }

    /// A random time of at most this many milliseconds.
    pub fn up_to(&mut self, millis: u64) -> Duration {
        Duration::from_millis(self.random.random_range(0..=millis))
    }

    pub fn is(&self, mutant: Mutant) -> bool {
        self.log.mutant == Some(mutant)
    }

    pub fn note(&mut self, event: &str) {
        self.trace(format_args!("{event}"));
        self.log.events.push(event.to_owned());
    }

    pub fn trace(&self, event: fmt::Arguments<'_>) {
        if self.log.trace {
            println!("{:?} {event}", self.log.now);
        }
    }

    /// Ends the run at a violation. With a mutant, only the rule that it aims at counts.
    pub fn check(&mut self, checked: Checked) {
        if let Err(violation) = checked
            && self
                .log
                .mutant
                .is_none_or(|mutant| mutant.rule() == violation.rule)
            && let Some(sender) = self.violation.take()
        {
            self.trace(format_args!("violation of {violation}"));
            let _ = sender.send(violation);
        }
    }

    pub fn check_storage(&mut self) {
        let checked = checks::safety(self.log.truth(), &self.nodes, &self.timelines, &mut self.stored);
        self.check(checked);
    }

    /// Looks at the leader's operations, stored or not.
    pub fn operations<T>(&self, look: impl FnOnce(View<'_>) -> T) -> T {
        look(View::new(
            self.log.state.0.tables().operations(),
            &self.group.leader().core().operations,
        ))
    }

    pub fn running(&self, selects: impl Fn(&Operation) -> bool) -> Option<Operation> {
        self.operations(|view| view.running().find(|it| selects(it)).cloned())
    }

    /// Commits an entry, and checks every rule that it could break.
    pub fn append(&mut self, mut entry: LogEntry) -> Result<Outcome, Rejection> {
        if self.lean.is_some() {
            return self.append_unchecked(&entry);
        }
        let before = oracle::before(self, &entry);
        let checked = checks::assignment(self, &entry).and(checks::shard_moves(self, &entry));
        let is_change = log::operation(&entry).is_some_and(|new| {
            new.is_changed && self.operations(|view| view.get(new.id).is_some_and(|old| !old.is_changed))
        });
        if !mutants::alter(self, &mut entry) {
            return Ok(Outcome::Applied);
        }
        let outcome = self.log.commit(&entry).unwrap_or_else(|violation| {
            self.check(Err(violation));
            Ok(Outcome::Applied)
        });
        self.group.leader().log.apply(&entry);
        if outcome == Ok(Outcome::Applied) {
            self.check(checked);
            self.timelines.create(self.log.truth());
            self.agents.note_takeover(&self.log, &entry);
            self.check_storage();
            oracle::after(self, &entry, before);
            if let Some(operation) = log::operation(&entry).filter(|_| is_change) {
                self.users.last_change = self.log.state.clock_unix_micros;
                followers::changed(self, operation);
            }
        }
        outcome
    }

    pub fn apply(&mut self, command: impl Into<Command>) -> bool {
        self.append(self.log.stamp(command.into())).is_ok()
    }
}
