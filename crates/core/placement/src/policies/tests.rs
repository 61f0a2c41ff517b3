use lakebed_types::Lsn;

use super::*;
use crate::endpoint::Options;
use crate::entry::LogEntry;
use crate::fixture::*;
use crate::operation::Effect;
use crate::replicated::{TableChange, Tables};
use crate::{Change, Command};

/// Tenant `acme`, with the branches `main` and `dev`.
struct Cluster(State, Tables);

impl Cluster {
    fn new() -> Cluster {
        let mut state = initialized(active());
        apply(&mut state, branch("dev", 2, 1, 1500)).unwrap();
        make_ready(&mut state, 2);
        Cluster(state, Tables::default())
    }

    fn log(&mut self, entry: LogEntry) -> Result<Outcome, Rejection> {
        let outcome = self.1.apply(&mut self.0, &entry);
        let (_, tables) = Tables::decode_beside::<State>(&self.1.encode(&self.0).unwrap()).unwrap();
        assert_eq!(tables, self.1);
        outcome
    }

    fn run(&mut self, command: impl Into<Command>) -> Result<Outcome, Rejection> {
        self.log(Effect::Command(Box::new(command.into())).into_entry(10))
    }

    fn change(&mut self, change: PolicyChange) -> Result<Outcome, Rejection> {
        self.log(LogEntry::Tables {
            at_unix_micros: 10,
            change: TableChange::Policy(change.into()),
        })
    }

    fn find(&self, name: &str) -> Located<'_> {
        self.0.find_endpoint(name).expect(name)
    }

    fn set_readers(&mut self, name: &str, readers: u32) -> Result<Outcome, Rejection> {
        self.change(PolicyChange::of(
            self.find(name),
            Policy {
                readers,
                sized: true,
                ..Policy::default()
            },
        ))
    }

    fn configure(&mut self, name: &str, edit: impl FnOnce(&mut Options)) {
        let before = Box::new(self.find(name).endpoint.options());
        let mut options = before.clone();
        edit(&mut options);
        self.run(EndpointChange::Configure {
            name: name.parse().unwrap(),
            before,
            options,
        })
        .unwrap();
    }

    fn readers(&self, read_only_name: &str) -> Vec<&str> {
        let primary = self.find(self.1.policies().primary_of(read_only_name).unwrap().as_str());
        let readers = self.1.policies().readers(primary.timeline.0);
        let readers = readers.inspect(|(name, id)| {
            let found = self.find(name.as_str());
            assert_eq!(
                (found.timeline.0, found.endpoint.id, found.endpoint.mode),
                (primary.timeline.0, *id, Mode::Replica)
            );
        });
        readers.map(|(name, _)| name.as_str()).collect()
    }
}

#[test]
fn readers_follow_the_count_and_end_with_their_primary() {
    let mut cluster = Cluster::new();
    cluster.set_readers("acme-dev", 12).unwrap();
    let removed = cluster.find("acme-dev-ro-3").endpoint.id;
    cluster.set_readers("acme-dev", 2).unwrap();
    assert_eq!(cluster.readers("acme-dev-ro"), ["acme-dev-ro-1", "acme-dev-ro-2"]);
    cluster.set_readers("acme-dev", 3).unwrap();
    assert_ne!(cluster.find("acme-dev-ro-3").endpoint.id, removed);
    assert!(cluster.set_readers("acme-dev", 17).is_err());
    assert!(cluster.set_readers("acme-dev-ro-1", 1).is_err());
    let mut stale = PolicyChange::of(cluster.find("acme-dev"), Policy::default());
    stale.before = Some((cluster.find("acme-dev").endpoint.id, Policy::default()));
    assert!(matches!(
        cluster.change(stale),
        Err(Rejection::EndpointChanged(_))
    ));
    cluster
        .run(EndpointChange::Delete {
            name: "acme-dev".parse().unwrap(),
        })
        .unwrap();
    assert_eq!(cluster.0.endpoints().count(), 1);
    assert_eq!(*cluster.1.policies(), Policies::default());
}

#[test]
fn a_reader_gets_the_changes_of_its_primary_and_never_wider_access() {
    let mut cluster = Cluster::new();
    let settings = |names: &[&str]| {
        names
            .iter()
            .map(|name| (name.to_string(), "1".to_owned()))
            .collect()
    };
    cluster.configure("acme-dev", |it| it.settings = settings(&["old", "log_directory"]));
    cluster.set_readers("acme-dev", 1).unwrap();
    cluster.configure("acme-dev-ro-1", |it| {
        (it.settings, it.cpu_millis) = (settings(&["old", "own"]), 500)
    });
    cluster.configure("acme-dev", |it| {
        it.settings = settings(&["new", "lakebed.min_cpu_millis"]);
        (it.allowed_networks, it.idle_timeout_ms) = (vec!["10.0.0.0/8".to_owned()], 0);
    });
    cluster.configure("acme-dev-ro-1", |it| it.allowed_networks.clear());
    let expected = Options {
        settings: settings(&["new", "own"]),
        cpu_millis: 500,
        ..cluster.find("acme-dev").endpoint.options()
    };
    assert_eq!(cluster.find("acme-dev-ro-1").endpoint.options(), expected);
    assert!(cluster.1.policies().of(cluster.find("acme-dev-ro-1")).sized);

    for autosize in [true, false] {
        let primary = cluster.find("acme-dev");
        let mut policy = cluster.1.policies().of(primary);
        policy.autosize = autosize;
        let change = PolicyChange::of(primary, policy);
        cluster.change(change).unwrap();
        let settings = cluster.find("acme-dev-ro-1").endpoint.options().settings;
        assert_eq!(settings.contains_key("lakebed.min_cpu_millis"), autosize);
    }
}

#[test]
fn a_policy_follows_a_restore_and_a_reset_and_is_not_inherited() {
    let restore = Command::RestoreBranch {
        tenant: tenant_id(1),
        name: "dev".parse().unwrap(),
        of: timeline_id(2),
        keep_as: "old".parse().unwrap(),
        timeline: timeline_id(3),
        parent: timeline_id(1),
        lsn: Lsn(1600),
        last_record: Lsn(1550),
        safekeepers: None,
    };
    let reset = Change::ResetBranch {
        restore: restore.clone().into(),
        discard: true,
        purge_unix_micros: None,
    };
    for command in [restore, reset.into()] {
        let mut cluster = Cluster::new();
        cluster.set_readers("acme-dev", 1).unwrap();
        cluster.run(command).unwrap();
        make_ready(&mut cluster.0, 3);
        cluster.run(branch("child", 4, 3, 1600)).unwrap();
        assert_eq!(cluster.readers("acme-dev-ro"), ["acme-dev-ro-1"]);
        for found in cluster.0.endpoints() {
            assert_eq!(
                cluster.1.policies().of(found).sized,
                found.timeline.0 == timeline_id(3),
                "{}",
                found.name
            );
        }
    }
}

#[test]
fn a_name_stays_with_its_first_owner() {
    let mut cluster = Cluster::new();
    let (tenant, timeline) = (tenant_id(1), timeline_id(2));
    cluster.run(branch("main-ro", 3, 1, 1500)).unwrap();
    cluster.set_readers("acme-main", 1).unwrap();
    assert_eq!(cluster.find("acme-main-ro").timeline.0, timeline_id(3));
    assert_eq!(cluster.readers("acme-main-01010101-ro").len(), 1);

    cluster.set_readers("acme-dev", 1).unwrap();
    cluster.run(branch("dev-ro", 4, 1, 1500)).unwrap();
    assert_eq!(cluster.find("acme-dev-ro-04040404").timeline.0, timeline_id(4));
    let (name, mode, options) = ("acme-dev-ro".parse().ok(), Mode::Replica, Options::default());
    let created = cluster.run(EndpointChange::Create {
        tenant,
        timeline,
        name,
        id: 7,
        mode,
        options,
    });
    assert!(matches!(created, Err(Rejection::EndpointExists(_))));

    cluster
        .run(Change::SoftDeleteBranch {
            tenant,
            timeline,
            purge_unix_micros: i64::MAX,
        })
        .unwrap();
    assert_eq!(cluster.1.policies().primary_of("acme-dev-ro"), None);
    cluster.run(branch("dev", 5, 1, 1500)).unwrap();
    cluster.set_readers("acme-dev", 2).unwrap();
    cluster
        .run(Change::UndeleteBranch {
            tenant,
            timeline,
            name: "old".parse().unwrap(),
        })
        .unwrap();
    assert_eq!(cluster.readers("acme-dev-ro"), ["acme-dev-ro-1", "acme-dev-ro-2"]);
    assert_eq!(cluster.readers("acme-dev-02020202-ro").len(), 1);
    assert_eq!(cluster.find("acme-dev-02020202").timeline.1.endpoints.len(), 2);
}
