//! Computes start, write and stop on two hosts, between faults of the hosts and the tier. The real [`rules`] decide.
//!
//! An adopted file must equal the tier's. It must also stay with its timeline and site, and respect the compute's configuration.

mod standby;

use std::collections::BTreeMap;

use lakebed_types::ForkNumber;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::record::{Entry, Point, Record, Stamp, StopId};
use super::rules::{self, Ending, Objection, Role, Start};

const SEEDS: u64 = 300;
const STEPS: usize = 300;
/// The fork, whether it is unlogged, and the blocks of two tables, a map, an unlogged table and a sequence.
const FILES: [(ForkNumber, bool, u32); 5] = [
    (ForkNumber::Main, false, 9),
    (ForkNumber::Main, false, 9),
    (ForkNumber::Vm, false, 2),
    (ForkNumber::Main, true, 9),
    (ForkNumber::Main, false, 1),
];
/// The content of a file that has lost writes.
const GARBAGE: u64 = u64::MAX;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Mutant {
    Ignores(Objection),
    LeavesRecord,
    KeepsHeldBlocks,
    CarriesReplacedFiles,
}

#[derive(Clone, Default)]
struct Branch {
    timeline: u64,
    epoch: u64,
    lsn: u64,
    last_stop: StopId,
    contents: [u64; FILES.len()],
}

#[derive(Clone)]
struct KeptFile {
    entry: Entry,
    stamp: Stamp,
    content: u64,
}

#[derive(Default)]
struct Host {
    boot: u64,
    mount: u64,
    record: Option<Record>,
    files: BTreeMap<usize, KeptFile>,
}

struct World {
    random: StdRng,
    mutant: Option<Mutant>,
    branch: Branch,
    /// The branch before its last compute.
    earlier: Branch,
    hosts: [Host; 2],
    adoptions: u64,
}

fn require(holds: bool, violation: &'static str) -> Result<(), &'static str> {
    holds.then_some(()).ok_or(violation)
}

impl World {
    fn allows(&self, mut objections: impl Iterator<Item = Objection>) -> bool {
        objections.all(|objection| self.mutant == Some(Mutant::Ignores(objection)))
    }

    fn rarely(&mut self) -> bool {
        self.random.random_ratio(1, 12)
    }

    fn point(&self, host: &Host) -> Point {
        Point {
            timeline: self.branch.timeline.to_le_bytes().into(),
            epoch: self.branch.epoch,
            lsn: self.branch.lsn,
            boot_id: host.boot.to_string(),
            // Some boots are of an old kernel.
            mount_id: (host.boot % 4 != 3).then_some(host.mount),
        }
    }

    fn step(&mut self, host: &mut Host) -> Result<(), &'static str> {
        let lose_writes = |host: &mut Host| host.files.values_mut().for_each(|file| file.content = GARBAGE);
        let number = self.random.random_range(0..FILES.len());
        match self.random.random_range(0..24) {
            0 => {
                host.boot += 1;
                lose_writes(host);
            }
            1 => {
                host.mount += 1;
                lose_writes(host);
            }
            // A restore, reset, upgrade or namesake; a disaster recovery; safekeepers on old disks.
            2 => self.branch.timeline = self.random.random(),
            3 => self.branch.epoch = self.random.random(),
            4 => self.branch = self.earlier.clone(),
            5 => drop(host.files.remove(&number)),
            6 => {
                if let Some(file) = host.files.get_mut(&number) {
                    (file.content, file.stamp.modified_ns) = (GARBAGE, 1);
                }
            }
            _ => return self.compute(host),
        }
        Ok(())
    }

    fn start(&self, host: &mut Host, role: Role) -> Result<(), &'static str> {
        let start = Start {
            role,
            point: self.point(host),
            is_same_mount: false,
            wal: &self.branch.last_stop,
        };
        match host
            .record
            .take()
            .filter(|record| self.allows(rules::against_adopting(record, &start)))
        {
            None => host.files.clear(),
            Some(record) => {
                require(
                    record.point.timeline == start.point.timeline,
                    "another branch got the files",
                )?;
                require(
                    record.point.epoch == start.point.epoch,
                    "files of an earlier site were used",
                )?;
                require(
                    role.is_enabled && !role.encrypts_scratch,
                    "the configuration was ignored",
                )?;
                host.record = (self.mutant == Some(Mutant::LeavesRecord)).then_some(record);
            }
        }
        Ok(())
    }

    fn compute(&mut self, host: &mut Host) -> Result<(), &'static str> {
        let role = Role {
            is_enabled: !self.rarely(),
            is_replica: self.rarely(),
            encrypts_scratch: self.rarely(),
        };
        self.start(host, role)?;
        self.earlier = self.branch.clone();
        let mut local = BTreeMap::new();
        for (number, (.., blocks)) in FILES.into_iter().enumerate() {
            if self.rarely() {
                // It is dropped unopened, and its name is reused.
                self.branch.contents[number] = self.random.random();
                if self.mutant != Some(Mutant::CarriesReplacedFiles) {
                    host.files.remove(&number);
                }
            } else if self.random.random() {
                if let Some(file) = host.files.get_mut(&number)
                    && self.allows(rules::against_adopting_file(&file.entry, file.stamp, blocks))
                {
                    require(
                        file.content == self.branch.contents[number],
                        "a wrong page was read",
                    )?;
                    self.adoptions += 1;
                    // It is changed in place, within the resolution of its timestamp.
                    file.content = GARBAGE;
                }
                self.branch.contents[number] = self.random.random();
                local.insert(number, self.branch.contents[number]);
            }
        }
        self.branch.lsn += 1;
        let is_killed = self.rarely();
        if !is_killed {
            let ending = Ending {
                role,
                is_clean: !self.rarely(),
            };
            self.stop(host, &ending, local);
        }
        Ok(())
    }

    fn stop(&mut self, host: &mut Host, ending: &Ending, local: BTreeMap<usize, u64>) {
        self.branch.last_stop = self.random.random();
        if !self.allows(rules::against_keeping(ending)) {
            return;
        }
        for (number, content) in local {
            host.files.remove(&number);
            let (fork, is_unlogged, blocks) = FILES[number];
            let (is_held, is_cut) = (self.rarely(), self.rarely());
            let is_determined_by_wal = number < 2;
            let is_right =
                is_determined_by_wal && ending.is_clean && !ending.role.is_replica && !is_held && !is_cut;
            let entry = Entry {
                blocks: blocks - u32::from(is_cut),
                ..Entry::default()
            };
            if self.allows(rules::against_keeping_file(fork, is_unlogged, entry.blocks))
                && (!is_held || self.mutant == Some(Mutant::KeepsHeldBlocks))
            {
                let content = if is_right { content } else { GARBAGE };
                host.files.insert(
                    number,
                    KeptFile {
                        stamp: entry.stamp,
                        entry,
                        content,
                    },
                );
            }
        }
        host.record = Some(Record {
            point: self.point(host),
            stop_id: self.branch.last_stop.into(),
            files: Vec::new(),
        });
    }
}

/// Returns the number of adopted files.
fn run(seed: u64, mutant: Option<Mutant>) -> Result<u64, String> {
    let mut world = World {
        random: StdRng::seed_from_u64(seed),
        mutant,
        branch: Branch::default(),
        earlier: Branch::default(),
        hosts: Default::default(),
        adoptions: 0,
    };
    for step in 0..STEPS {
        let index = usize::from(world.random.random_ratio(1, 4));
        let mut host = std::mem::take(&mut world.hosts[index]);
        world
            .step(&mut host)
            .map_err(|violation| format!("seed {seed}, step {step}: {violation}"))?;
        world.hosts[index] = host;
    }
    Ok(world.adoptions)
}

#[test]
fn adopted_files_equal_the_tier() {
    let adoptions: u64 = (0..SEEDS).map(|seed| run(seed, None).unwrap()).sum();
    assert!(adoptions > 5 * SEEDS, "{adoptions}");
}

#[test]
fn every_mutant_is_caught() {
    use Objection::*;
    let ignored = [
        Off,
        Replica,
        Encrypted,
        Unclean,
        Timeline,
        Epoch,
        Lsn,
        History,
        Boot,
        Mount,
        UnknownMount,
        Fork,
        Unlogged,
        Sequence,
        Changed,
        Short,
    ];
    let others = [
        Mutant::LeavesRecord,
        Mutant::KeepsHeldBlocks,
        Mutant::CarriesReplacedFiles,
    ];
    for mutant in ignored.map(Mutant::Ignores).into_iter().chain(others) {
        assert!(
            (0..SEEDS).any(|seed| run(seed, Some(mutant)).is_err()),
            "{mutant:?} survives"
        );
    }
}
