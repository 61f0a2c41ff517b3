//! The scenario of restores, resets, renames, upgrades, switches and handovers.
//!
//! Storage nodes are left out, which makes a seed cheap. Each seed aims at one phase of one kind, and ends the leader or the client
//! there, besides doing so at random. It begins with stored records or in a rolling upgrade, which may finish meanwhile.

mod driver;
mod hosts;
mod oracle;
mod users;

use std::time::Duration;

use lakebed_controller_core::inheritance::edit_primary;
use lakebed_placement::operation::Phase;
use lakebed_placement::records::RecordChange;
use lakebed_placement::replicated::TableChange;
use lakebed_placement::{Command, Name, Retention, Tenant, TimelineState};
use lakebed_types::{TenantId, TimelineId};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::log::Log;
use crate::nodes::{Nodes, PAGESERVERS, SAFEKEEPERS};
use crate::rules::{Checked, Rule};
use crate::{Mutant, clients};
use driver::Driver;
use hosts::Hosts;
use oracle::Oracle;
use users::Users;

const TENANT: TenantId = TenantId([1; 16]);
const FAULT_SECONDS: u32 = 60;
const SETTLE_SECONDS: u32 = 400;
const GRACE_MICROS: i64 = 20_000_000;

/// Every phase of every kind that a user can request. The test fails if it meets another.
#[rustfmt::skip]
fn aims() -> impl Iterator<Item = (&'static str, Phase)> + Clone {
    use Phase::*;
    let kinds: [(_, &[Phase]); 8] = [
        ("restore", &[Pausing, Stopping, Fencing, Preparing, Changing, Inheriting, Creating, Activating, CopyingPasswords, Undoing, Starting]),
        ("reset", &[Pausing, Stopping, Fencing, Preparing, Changing, Inheriting, Creating, CopyingPasswords, Discarding, Undoing, Starting]),
        ("rename", &[Pausing, Stopping, Preparing, Changing, Activating, Undoing, Starting]),
        ("upgrade", &[Rehearsing, Pausing, Stopping, Fencing, Upgrading, Preparing, Changing, Undoing, Starting, Analyzing]),
        ("switch", &[Pausing, Stopping, Fencing, Preparing, Changing, Undoing, Starting]),
        ("handover", &[Replacing, Moving, Resuming, Recalling, Returning, Retrying, Reverting, Restarting, Undoing]),
        // Further aims go last, so that recorded seeds keep theirs.
        ("upgrade", &[Inheriting]),
        ("switch", &[Inheriting]),
    ];
    kinds.into_iter().flat_map(|(kind, phases)| phases.iter().map(move |phase| (kind, *phase)))
}

fn name(text: &str) -> Name {
    text.parse().expect("a name")
}

/// What all parts of the scenario share.
struct Site {
    random: StdRng,
    /// The probability of each fault of a message.
    trouble: f64,
    log: Log,
    oracle: Oracle,
}

impl Site {
    fn one_in(&mut self, count: u32) -> bool {
        self.random.random_ratio(1, count)
    }

    fn has_trouble(&mut self) -> bool {
        self.random.random_bool(self.trouble)
    }

    fn is(&self, mutant: Mutant) -> bool {
        self.log.mutant == Some(mutant)
    }

    fn tenant(&self) -> &Tenant {
        &self.log.state.tenants[&TENANT]
    }

    fn is_live(&self, timeline: TimelineId) -> bool {
        self.tenant().name_of(timeline).is_some() && self.tenant().purge_unix_micros.is_none()
    }

    fn is_ready(&self, timeline: TimelineId) -> bool {
        self.is_live(timeline) && self.tenant().timelines[&timeline].state == TimelineState::Active
    }

    fn trace(&self, event: std::fmt::Arguments<'_>) {
        if self.log.trace {
            println!("{:?} {event}", self.log.now);
        }
    }

    /// Stands in for the reconciler.
    fn reconcile(&mut self) -> Checked {
        let steps = self
            .tenant()
            .timelines
            .iter()
            .filter_map(|(&timeline, found)| match found.state {
                TimelineState::Creating => Some(Command::TimelineReady {
                    tenant: TENANT,
                    timeline,
                    created_on: found.keepers(),
                }),
                TimelineState::Deleting => Some(Command::TimelineDeleted {
                    tenant: TENANT,
                    timeline,
                }),
                _ => None,
            });
        let steps: Vec<_> = steps.collect();
        steps
            .into_iter()
            .try_for_each(|step| self.log.apply(step).map(drop))
    }

    /// Gives a primary a setting that it must never lose.
    fn configure(&mut self, timeline: TimelineId, setting: &str) -> Checked {
        let change = edit_primary(&self.log.state, TENANT, timeline, |options| {
            options.settings.insert(setting.to_owned(), "on".to_owned());
        });
        self.oracle.expected(timeline).settings.insert(setting.to_owned());
        self.log.apply(change.expect("a new setting").into()).map(drop)
    }

    fn finish_rolling_upgrade(&mut self) -> Checked {
        self.log.append(self.log.tables(TableChange::Begin)).map(drop)
    }
}

pub struct Scenario {
    site: Site,
    driver: Driver,
    hosts: Hosts,
    users: Users,
    aim: (&'static str, Phase),
    begins_stored: bool,
}

impl Scenario {
    pub fn new(seed: u64, mutant: Option<Mutant>, trace: bool) -> Scenario {
        let mut random = StdRng::seed_from_u64(seed);
        Scenario {
            site: Site {
                trouble: random.random_range(0.0..0.4_f64).powi(2),
                random,
                log: Log {
                    mutant,
                    trace,
                    is_quick: !seed.is_multiple_of(9),
                    ..Log::default()
                },
                oracle: Oracle::default(),
            },
            driver: Driver::new(1),
            hosts: Hosts::default(),
            users: Users::default(),
            aim: aims().nth(seed as usize / 2 % aims().count()).expect("an aim"),
            begins_stored: seed.is_multiple_of(2),
        }
    }

    fn form(&mut self) -> Checked {
        let (log, timeline) = (&mut self.site.log, TimelineId(TENANT.0));
        log.apply(Command::Initialize {
            cluster: "simulated".to_owned(),
        })?;
        for node in [SAFEKEEPERS[0], PAGESERVERS[0]] {
            log.apply(Nodes::default().registration(node))?;
        }
        log.apply(Command::CreateTenant {
            tenant: TENANT,
            name: name("default"),
            branch: name("main"),
            timeline,
            shards: vec![PAGESERVERS[0]],
            safekeepers: [SAFEKEEPERS[0]].into(),
            retention: Retention::USUAL,
        })?;
        log.apply(clients::import(
            TENANT,
            &log.state.tenants[&TENANT],
            &mut Default::default(),
        ))?;
        log.append(log.records(RecordChange::Begin))?;
        if self.begins_stored {
            self.site.finish_rolling_upgrade()?;
        }
        self.site.reconcile()?;
        self.driver.hear_agents(&self.site);
        users::populate(&mut self.site, &mut self.driver, &mut self.hosts, timeline)
    }

    pub fn run(mut self) -> Checked<Vec<String>> {
        self.form()?;
        for _ in 0..FAULT_SECONDS {
            self.users
                .act(&mut self.site, &mut self.driver, &mut self.hosts, self.aim)?;
            self.interrupt()?;
            if self.site.one_in(3 * FAULT_SECONDS) {
                self.site.finish_rolling_upgrade()?;
            }
            self.second()?;
        }
        self.site.log.check_snapshot()?;
        self.site.trouble = 0.0;
        self.driver.attended.clear();
        for _ in 0..SETTLE_SECONDS {
            self.second()?;
            if self.driver.is_idle(&self.site) && self.hosts.is_idle() {
                self.site.reconcile()?;
                self.hosts.start_all(&mut self.site, &mut self.driver)?;
                return Ok(self.site.log.events);
            }
        }
        let running: Vec<_> = self.driver.view(&self.site.log).running().collect();
        Rule::OperationsEnd.broken(format!("{running:?}"))
    }

    /// May end the waiting clients, the leader, or both.
    fn interrupt(&mut self) -> Checked {
        let (site, driver) = (&mut self.site, &mut self.driver);
        let view = driver.view(&site.log);
        let running: Vec<_> = view
            .running()
            .map(|found| {
                (
                    found.id,
                    (found.kind.name(), found.phase),
                    view.is_unstored(found.id),
                )
            })
            .collect();
        let is_aim = running.iter().any(|(_, at, _)| *at == self.aim);
        let ends_leader = site.one_in(if is_aim { 2 } else { 50 });
        for (id, at, is_unstored) in running {
            if ends_leader {
                site.log
                    .events
                    .push(interruption(if is_unstored { "unstored" } else { "stored" }, at));
            } else if site.one_in(if is_aim { 1 } else { 20 }) && driver.attended.remove(&id) {
                site.log.events.push(interruption("client", at));
            }
        }
        if ends_leader {
            driver.replace(site, &mut self.hosts)?;
        }
        Ok(())
    }

    fn second(&mut self) -> Checked {
        self.site.log.now += Duration::from_secs(1);
        if self.site.one_in(4) {
            self.site.reconcile()?;
        }
        self.hosts.second(&mut self.site, &mut self.driver)?;
        self.driver.second(&mut self.site, &mut self.hosts)
    }
}

/// The event of a client's end, or of a leader's with a stored or unstored record.
fn interruption(of: &str, (kind, phase): (&str, Phase)) -> String {
    format!("{of}:{kind}:{phase}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{catch, explore};

    #[test]
    fn operations_survive_an_interruption_at_every_phase() {
        let run = |seed, trace| Scenario::new(seed, None, trace).run();
        let Some(seen) = explore("LAKEBED_OPERATION_SEEDS", 8 * aims().count() as u64, run) else {
            return;
        };
        let all = aims().flat_map(|aim| ["client", "stored", "unstored"].map(|of| interruption(of, aim)));
        let missed: Vec<_> = all.filter(|event| !seen.contains(event)).collect();
        assert!(missed.is_empty(), "never interrupted: {missed:?}");
        let unaimed = seen.iter().filter(|event| {
            event.starts_with("stored:") && aims().all(|aim| interruption("stored", aim) != **event)
        });
        assert_eq!(unaimed.collect::<Vec<_>>(), [""; 0]);
        assert_eq!(run(1, false), run(1, false));
    }

    /// Their interleavings are too rare for the quick run.
    #[test]
    fn seeds_that_have_found_faults_pass() {
        for seed in [1349, 2443, 4529, 5052, 10_762, 13_663, 47_327] {
            let mut scenario = Scenario::new(seed, None, false);
            // They were found with the first 55 aims.
            scenario.aim = aims().nth(seed as usize / 2 % 55).unwrap();
            assert_eq!(scenario.run().err(), None, "seed {seed}");
        }
    }

    #[test]
    fn every_mutant_of_operations_is_caught() {
        use Mutant::*;
        use Rule::*;
        let mutants = [
            (LeaderForgetsOperations, OperationsEnd, 0),
            (RequestLosesItsId, RequestsActOnce, 0),
            (AdmissionSeesNoOperations, OperationsExcludeEachOther, 25),
            (ExpirySeesNoOperations, OperationsExcludeExpiry, 1),
            (SwitchSkipsFence, SwitchKeepsCommits, 11),
            (WriterIgnoresSeal, SwitchKeepsCommits, 22),
            (ClaimIgnoresHold, ComputesStopBeforeChange, 0),
            (StartSkipsPasswords, PasswordsPrecedeClients, 2),
            (InheritanceIsDropped, SettingsPrecedeClients, 11),
            (FailedActivationIsDone, IsolationPrecedesClients, 48),
            (PauseReportsSuspended, StoppedComputesResume, 2),
            (RollbackIsDropped, StoppedComputesResume, 6),
            (UndoIsDropped, FailureChangesNothing, 74),
        ];
        catch(&mutants, |seed, mutant| Scenario::new(seed, mutant, false).run());
    }
}
