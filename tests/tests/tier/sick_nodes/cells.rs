//! The matrix of roles and faults, and how each fault is injected.

use std::time::Duration;
use std::{fmt, thread};

use lakebed_tests::deployment::Deployment;
use rustix::process::Signal;

use super::computes::{Load, Part};
use Fault::*;
use Role::*;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Role {
    Controller,
    Safekeeper,
    Pageserver,
    Agent,
    Gateway,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    DiskFull,
    DiskFailed,
    DiskHung,
    Incoming,
    /// Only the agents' hosts cannot reach it.
    FromComputes,
    /// Its heartbeats still get out.
    ToPeers,
    ToControllers,
    ToStore,
    Resolver,
    ClockAhead,
    ClockBehind,
    Frozen,
    Starved,
    /// Of an agent's compute.
    Hung(Part),
    /// Likewise, but it must keep running.
    Busy(Load),
}

#[derive(Clone, Copy, PartialEq)]
pub struct Cell(pub Role, pub Fault);

impl fmt::Display for Cell {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(&format!("{:?}/{:?}", self.0, self.1))
    }
}

impl Cell {
    /// Each role with each fault of something that it uses.
    pub fn all() -> impl Iterator<Item = Cell> {
        let faults = [
            DiskFull,
            DiskFailed,
            DiskHung,
            Incoming,
            FromComputes,
            ToPeers,
            ToControllers,
            ToStore,
            Resolver,
            ClockAhead,
            ClockBehind,
            Frozen,
            Starved,
        ];
        [Controller, Safekeeper, Pageserver, Agent, Gateway]
            .into_iter()
            .flat_map(move |role| faults.map(|fault| Cell(role, fault)))
            .filter(|cell| {
                !matches!(
                    cell,
                    Cell(Gateway, DiskFull | DiskFailed | DiskHung)
                        | Cell(Agent | Gateway, FromComputes | ToStore)
                )
            })
            .chain([Part::Postmaster, Part::Sidecar, Part::WalFlush].map(|part| Cell(Agent, Hung(part))))
            .chain(
                [Load::Slots, Load::Checkpoint, Load::NoPages, Load::NoQuorum]
                    .map(|load| Cell(Agent, Busy(load))),
            )
    }

    /// Whether the work must leave the node even if a light load does not suffer yet.
    pub fn must_move(self) -> bool {
        matches!(
            self,
            Cell(
                Pageserver | Agent,
                DiskFull | DiskFailed | DiskHung | Incoming | FromComputes | Frozen
            )
        )
    }

    /// Text that `lakebed status` must list as a problem.
    pub fn problem(self, victim: &str) -> Option<String> {
        match self {
            Cell(Pageserver, DiskFull | FromComputes) => {
                Some(format!("pageserver {} is unhealthy", &victim[1..]))
            }
            Cell(Agent, Incoming) => Some(format!("agent {victim} is unhealthy")),
            Cell(_, Hung(_)) => Some(format!("hung on agent {victim}")),
            _ => None,
        }
    }

    pub fn inject(self, cluster: &Deployment, victim: &str, store_port: u16, url: &str) {
        match self.1 {
            Hung(part) => part.freeze(cluster, url),
            Busy(load) => load.apply(cluster, url),
            DiskFull => cluster.fill_disk(victim),
            DiskFailed => cluster.fail_disk(victim),
            DiskHung => cluster.faults(victim).hang_disk(),
            Incoming => cluster.drop_incoming(victim),
            FromComputes => {
                for agent in cluster.names("a") {
                    cluster.drop_outgoing(&agent, &[victim.to_owned()]);
                }
            }
            ToPeers => cluster.drop_outgoing(
                victim,
                &["s", "p", "a", "g"].map(|role| cluster.names(role)).concat(),
            ),
            ToControllers => cluster.drop_outgoing(victim, &cluster.controllers()),
            ToStore => cluster.drop_outgoing_to_port(victim, store_port),
            Resolver => cluster.break_resolver(victim),
            ClockAhead => cluster.faults(victim).set_clock_wrong(3600),
            ClockBehind => cluster.faults(victim).set_clock_wrong(-3600),
            Frozen | Starved => cluster.process(victim).signal_host(Signal::STOP),
        }
    }

    /// Keeps the fault in force; called after each pause of `interval`.
    pub fn sustain(self, cluster: &Deployment, victim: &str, interval: Duration) {
        match self.1 {
            // Takes what the node has freed.
            DiskFull => cluster.fill_disk(victim),
            Starved => {
                cluster.process(victim).signal_host(Signal::CONT);
                thread::sleep(interval / 9);
                cluster.process(victim).signal_host(Signal::STOP);
            }
            _ => {}
        }
    }
}
