//! One healthy cluster, and one row for each way to spoil it.

use lakebed_proto::v1::{self, Inventory, ProcessInfo, Vitals};

use super::checks::{self, Facts, StoreProbe};
use super::report::Report;
use super::report::Status::{self, Failed, Skipped, Unknown, Warning};
use super::report::Topic::{
    self, Backups, Certificates, Clocks, Cluster, Disks, Followers, Lake, SharedMemory, Store, Versions,
    Zones,
};

const DAY: u64 = 86_400;
const NOW: u64 = 20_000 * DAY;
const GIB: u64 = 1 << 30;

fn healthy() -> Facts {
    let mut processes = Vec::new();
    for role in ["controller", "safekeeper", "pageserver", "agent"] {
        for (id, zone) in [(1, "a"), (2, "b"), (3, "c")] {
            let filesystem = |purpose: &str| v1::Filesystem {
                purpose: purpose.to_owned(),
                size_bytes: 100 * GIB,
                available_bytes: 50 * GIB,
                ..Default::default()
            };
            let vitals = Vitals {
                host: format!("host-{id}"),
                filesystems: vec![filesystem("data"), filesystem("shared_memory")],
                certificates: vec![v1::Certificate {
                    purpose: "node".to_owned(),
                    start_unix_s: NOW - 300 * DAY,
                    end_unix_s: NOW + 65 * DAY,
                    ..Default::default()
                }],
                store: Some(v1::StoreHealth {
                    address: format!("s3://bucket?endpoint={id}"),
                    problem: String::new(),
                }),
                wal_upload: Some(v1::WalUpload {
                    interval_ms: 10_000,
                    wait_ms: 20_000,
                }),
                ..Default::default()
            };
            processes.push(ProcessInfo {
                role: role.to_owned(),
                name: format!("{role}-{id}"),
                address: format!("host-{id}:7000"),
                zone: zone.to_owned(),
                up: Some(true),
                version: "1.0".to_owned(),
                vitals: Some(vitals),
                clock_offset_micros: Some(id * 1000),
                computes: Vec::new(),
            });
        }
    }
    let inventory = Inventory {
        processes,
        safekeeper_groups: vec![v1::SafekeeperGroup {
            safekeepers: [1, 2, 3].map(|id| format!("safekeeper-{id}")).into(),
            branches: 4,
            example: "acme/main".to_owned(),
        }],
        clock_unix_micros: NOW as i64 * 1_000_000,
        backup_age_ms: Some(4000),
        complete: true,
        ..Default::default()
    };
    Facts {
        followers: Ok(vec![v1::FollowerInfo::default().into()]),
        platforms: Ok(Default::default()),
        limits: Ok(Vec::new()),
        operations: Ok(vec![v1::OperationInfo::default()]),
        own_clock_micros: inventory.clock_unix_micros,
        status: Ok(v1::ControllerStatus {
            inventory: Some(inventory),
            lake_jobs: 2,
            ..Default::default()
        }),
        own_version: "1.0".to_owned(),
        probe: None,
        layers: None,
        lake_advice: Vec::new(),
        without_secondaries: Ok(Vec::new()),
        refused_hosts: Vec::new(),
    }
}

impl Facts {
    fn inventory(&mut self) -> &mut Inventory {
        self.status.as_mut().unwrap().inventory.as_mut().unwrap()
    }

    fn process(&mut self, name: &str) -> &mut ProcessInfo {
        self.inventory()
            .processes
            .iter_mut()
            .find(|process| process.name == name)
            .unwrap()
    }

    fn vitals(&mut self, name: &str) -> &mut Vitals {
        self.process(name).vitals.as_mut().unwrap()
    }

    fn each(&mut self, change: fn(&mut ProcessInfo, &mut Vitals)) {
        for process in &mut self.inventory().processes {
            let mut vitals = process.vitals.take().unwrap();
            change(process, &mut vitals);
            process.vitals = Some(vitals);
        }
    }

    fn report(&self) -> Report {
        Report::new(checks::run(self, &[]))
    }
}

type Fault = fn(&mut Facts);

#[rustfmt::skip]
const FAULTS: &[(Topic, Status, &str, Fault)] = &[
    (Cluster, Failed, "agent-2 is unhealthy: no contact", |f| f.vitals("agent-2").problem = "no\ncontact".to_owned()),
    (Cluster, Failed, "no pageserver", |f| f.inventory().processes.retain(|process| process.role != "pageserver")),
    (Cluster, Failed, "is blocked: no quorum", |f| f.operations.as_mut().unwrap()[0].obstacle = "no quorum".to_owned()),
    (Cluster, Unknown, "operations were not checked", |f| f.operations = Err("refused".to_owned())),
    (Versions, Warning, "Postgres 17.99, and this Lakebed was tested up to 17.", |f| {
        let mut host = v1::PlatformOfHost::default();
        (host.postgres_major, host.postgres_minor) = (17, 99);
        f.platforms.as_mut().unwrap().hosts.push(host);
    }),
    (Cluster, Unknown, "the leader is new", |f| f.inventory().complete = false),
    (Store, Failed, "pageserver-1: refused", |f| f.vitals("pageserver-1").store.as_mut().unwrap().problem = "refused".to_owned()),
    (Store, Failed, "s3://other on safekeeper-2", |f| f.vitals("safekeeper-2").store.as_mut().unwrap().address = "s3://other".to_owned()),
    (Store, Unknown, "not completed a request", |f| f.inventory().backup_age_ms = Some(30_000)),
    (Store, Warning, "3 hosts", |f| f.each(|_, vitals| vitals.store.as_mut().unwrap().address = "file:///objects".to_owned())),
    (Store, Failed, "cannot use --store", |f| f.probe = Some(StoreProbe { access: Err(String::new()), backup: Some(Ok(())) })),
    (Store, Warning, "partial uploads", |f| f.probe = Some(StoreProbe { access: Ok(vec!["partial uploads"]), backup: Some(Ok(())) })),
    (Clocks, Warning, "agent-1 is 2.0 s behind", |f| f.process("agent-1").clock_offset_micros = Some(-2_000_000)),
    (Clocks, Failed, "controller-1 is 60.0 s ahead", |f| f.each(|process, _| process.clock_offset_micros = Some(if process.name == "controller-1" { 0 } else { -60_000_000 }))),
    (Clocks, Warning, "this host is 600.0 s ahead", |f| f.own_clock_micros += 600_000_000),
    (Disks, Warning, "safekeeper-1 has 9.00 GiB of 100.00 GiB", |f| f.vitals("safekeeper-1").filesystems[0].available_bytes = 9 * GIB),
    (Disks, Failed, "controller-3 has 1.00 GiB", |f| f.vitals("controller-3").filesystems[0].available_bytes = GIB),
    (Disks, Failed, "read-only", |f| f.vitals("agent-1").filesystems[0].read_only = true),
    (Disks, Unknown, "cannot examine", |f| f.vitals("agent-1").filesystems[0].error = "gone".to_owned()),
    (Disks, Status::Ok, "at least 1.00 GiB free", |f| {
        let cache = &mut f.vitals("pageserver-1").filesystems[0];
        (cache.available_bytes, cache.reserve_bytes) = (GIB, GIB);
    }),
    (SharedMemory, Warning, "agent-3 has 64.00 MiB", |f| f.vitals("agent-3").filesystems[1].available_bytes = 64 << 20),
    (SharedMemory, Unknown, "there is no agent", |f| f.inventory().processes.retain(|process| process.role != "agent")),
    (Versions, Warning, "0.9 on pageserver-2", |f| f.process("pageserver-2").version = "0.9".to_owned()),
    (Versions, Warning, "this command is 2.0", |f| f.own_version = "2.0".to_owned()),
    (Cluster, Warning, "192.0.2.1 is being refused: expired", |f| f.refused_hosts.push(("192.0.2.1".to_owned(), "expired".to_owned()))),
    (Certificates, Warning, "offers Postgres clients no TLS", |f| {
        let gateway = ProcessInfo { role: "gateway".to_owned(), name: "gateway".to_owned(), ..f.process("agent-1").clone() };
        f.inventory().processes.push(gateway);
    }),
    (Certificates, Warning, "expires in 20 days", |f| f.vitals("agent-1").certificates[0].end_unix_s = NOW + 20 * DAY),
    (Certificates, Failed, "expires in 3 days", |f| f.vitals("agent-1").certificates[0].end_unix_s = NOW + 3 * DAY),
    (Certificates, Failed, "expired 5 s ago", |f| f.vitals("agent-1").certificates[0].end_unix_s = NOW - 5),
    (Certificates, Status::Ok, "expires in 8 hours", |f| {
        let daily = &mut f.vitals("agent-1").certificates[0];
        (daily.start_unix_s, daily.end_unix_s) = (NOW - 16 * 3600, NOW + 8 * 3600);
    }),
    (Certificates, Warning, "no authentication on agent-1", |f| f.vitals("agent-1").certificates.clear()),
    (Certificates, Skipped, "loopback", |f| f.each(|process, vitals| (process.address, vitals.certificates) = ("[::1]:1".to_owned(), Vec::new()))),
    (Zones, Warning, "zone a would stop commits on branch acme/main and 3 more", |f| f.process("safekeeper-2").zone = "a".to_owned()),
    (Zones, Warning, "host host-1 would leave the cluster without a majority", |f| f.vitals("controller-2").host = "host-1".to_owned()),
    (Zones, Warning, "without any pageserver", |f| f.each(|process, _| if process.role == "pageserver" { process.zone = "b".to_owned() })),
    (Zones, Warning, "tenant acme would wait for object storage", |f| f.without_secondaries = Ok(vec!["acme".to_owned()])),
    (Zones, Warning, "no zone is set on agent-2", |f| f.process("agent-2").zone.clear()),
    (Zones, Warning, "all nodes run on the host one", |f| f.each(|_, vitals| vitals.host = "one".to_owned())),
    (Backups, Failed, "last current 10 minutes ago", |f| f.inventory().backup_age_ms = Some(600_000)),
    (Backups, Unknown, "not backed up", |f| f.inventory().backup_age_ms = None),
    (Backups, Failed, "safekeeper-1 does not upload", |f| f.vitals("safekeeper-1").wal_upload = None),
    (Backups, Warning, "awaited upload for 40 s", |f| f.vitals("safekeeper-1").wal_upload.as_mut().unwrap().wait_ms = 40_000),
    (Backups, Failed, "awaited upload for 5 minutes", |f| f.vitals("safekeeper-1").wal_upload.as_mut().unwrap().wait_ms = 300_000),
    (Backups, Failed, "corrupt", |f| f.probe = Some(StoreProbe { access: Ok(Vec::new()), backup: Some(Err("corrupt".to_owned())) })),
    (Lake, Failed, "lake job shop: stopped", |f| f.status.as_mut().unwrap().lake_problems.push(v1::Problem { what: "lake job shop: stopped".to_owned(), action: String::new() })),
    (Followers, Failed, "has run as a primary", |f| f.followers = Ok(vec![v1::FollowerInfo { source_wrote_again: true, ..Default::default() }.into()])),
    (Followers, Unknown, "refused", |f| f.followers = Err("refused".to_owned())),
    (Lake, Skipped, "no lake jobs", |f| f.status.as_mut().unwrap().lake_jobs = 0),
];

#[test]
fn each_fault_is_found_by_its_check() {
    let clean = healthy().report();
    assert!(
        clean.checks.iter().all(|check| check.status == Status::Ok),
        "{clean}"
    );
    for (topic, status, text, spoil) in FAULTS {
        let mut facts = healthy();
        spoil(&mut facts);
        let report = Report::new(
            facts
                .report()
                .checks
                .into_iter()
                .filter(|check| check.check == *topic)
                .collect(),
        );
        assert!(
            report.status == *status && report.to_string().contains(text),
            "expected {status:?}, `{text}`:\n{report}"
        );
    }
}

#[test]
fn what_was_not_measured_does_not_pass() {
    let blind: [Fault; 5] = [
        |f| f.status = Err("refused".to_owned()),
        |f| {
            f.status = Ok(v1::ControllerStatus {
                limited: true,
                ..Default::default()
            })
        },
        |f| {
            f.inventory()
                .processes
                .iter_mut()
                .for_each(|process| process.vitals = None)
        },
        |f| f.each(|process, _| process.up = Some(false)),
        |f| f.each(|_, vitals| vitals.age_ms = 31_000),
    ];
    for (row, spoil) in blind.iter().enumerate() {
        let mut facts = healthy();
        spoil(&mut facts);
        let report = facts.report();
        // Versions, the layout and lake jobs stay known.
        let is_known = |topic| row >= 2 && matches!(topic, Versions | Zones | Lake | Followers);
        assert!(
            report
                .checks
                .iter()
                .all(|check| check.status >= Unknown || is_known(check.check)),
            "{row}:\n{report}"
        );
        assert_eq!(report.exit_code(false), if row == 0 { 1 } else { 3 });
    }
}

#[test]
fn warnings_fail_only_a_strict_run_and_can_be_skipped() {
    let mut facts = healthy();
    facts.process("agent-2").zone.clear();
    assert_eq!(
        [false, true].map(|strict| facts.report().exit_code(strict)),
        [0, 1]
    );
    let skipped = Report::new(checks::run(&facts, &[Zones]));
    assert_eq!(skipped.exit_code(true), 0);
    assert!(
        skipped.to_string().ends_with("11 checks: 10 passed, 1 skipped\n"),
        "{skipped}"
    );
}
