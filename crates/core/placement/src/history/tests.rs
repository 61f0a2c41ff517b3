use super::*;
use crate::entry::LogEntry;
use crate::fixture::{self, tenant_id, timeline_id};
use crate::operation::Effect;
use crate::records::succession::NewBranch;
use crate::records::{BranchRef, RecordChange};
use crate::replicated::{Replicated, TableChange};
use crate::{Change, Command, RequestTag};
use lakebed_types::NodeId;

/// Tenant 1, whose `main` has had timeline 1 since before time 100.
struct Cluster(Replicated);

impl Cluster {
    fn of_format(format: u32) -> Cluster {
        let mut cluster = Cluster(fixture::initialized(fixture::active()).into());
        match format {
            8 => drop(
                cluster
                    .0
                    .apply(&Effect::Records(Box::new(RecordChange::Begin)).into_entry(50)),
            ),
            9 => cluster.enable(),
            _ => {}
        }
        cluster
    }

    fn enable(&mut self) {
        let at_unix_micros = self.0.state().clock_unix_micros + 1;
        self.0
            .apply(&LogEntry::Tables {
                at_unix_micros,
                change: TableChange::Begin,
            })
            .unwrap();
    }

    fn apply(&mut self, time: i64, command: impl Into<Command>) {
        self.0.apply(&Effect::of(command).into_entry(time)).unwrap();
    }

    fn create(&mut self, time: i64, timeline: TimelineId, command: impl Into<Command>) {
        self.apply(time, command);
        self.apply(
            time,
            Command::TimelineReady {
                tenant: tenant_id(1),
                timeline,
                created_on: [1, 2].map(NodeId).into(),
            },
        );
    }

    fn timeline(&self, name: &str) -> TimelineId {
        self.0.state().tenants[&tenant_id(1)].branches[&name.parse().unwrap()]
    }

    /// Continues a branch from timeline 1, and keeps its state as `old-TIME`.
    fn restore(&mut self, time: i64, name: &str, timeline: TimelineId, wrap: fn(Command) -> Command) {
        let restore = Command::RestoreBranch {
            tenant: tenant_id(1),
            name: name.parse().unwrap(),
            of: self.timeline(name),
            keep_as: format!("old-{time}").parse().unwrap(),
            timeline,
            parent: timeline_id(1),
            lsn: Lsn(2000),
            last_record: Lsn(1900),
            safekeepers: None,
        };
        self.create(time, timeline, wrap(restore));
    }

    fn purge(&mut self, name: &str) {
        let (tenant, timeline, name) = (tenant_id(1), self.timeline(name), name.parse().unwrap());
        self.apply(0, Command::DeleteBranch { tenant, name });
        self.apply(0, Command::TimelineDeleted { tenant, timeline });
    }

    fn history(&self, name: &str) -> History {
        self.0
            .tables()
            .history(self.0.state(), tenant_id(1), self.timeline(name))
    }

    fn at(&self, name: &str, time: i64) -> Result<u8, Unavailable> {
        self.history(name)
            .resolve(time)
            .map(|period| period.timeline.0[0])
    }
}

fn plain(restore: Command) -> Command {
    restore
}

fn reset(restore: Command) -> Command {
    Change::ResetBranch {
        restore: Box::new(restore),
        discard: false,
        purge_unix_micros: None,
    }
    .into()
}

#[test]
fn a_purged_state_leaves_a_gap_and_older_times_still_resolve() {
    let mut cluster = Cluster::of_format(9);
    let start = cluster.history("main").since().unwrap();
    cluster.restore(200, "main", timeline_id(2), plain);
    cluster.restore(300, "main", timeline_id(3), plain);
    assert_eq!(
        [199, 200, 299, 300].map(|time| cluster.at("main", time)),
        [1, 2, 2, 3].map(Ok)
    );
    assert_eq!(cluster.history("main").since(), Some(start));
    cluster.purge("old-300");
    assert_eq!(
        [0, 199, 200].map(|time| cluster.at("main", time)),
        [Err(Unavailable::BeforeStart), Ok(1), Err(Unavailable::Purged)]
    );
    assert_eq!(cluster.history("main").spans(), [(300, None), (start, Some(200))]);
}

#[test]
fn a_change_under_an_earlier_format_is_never_taken_for_a_new_branch() {
    for format in [4, 8] {
        let mut cluster = Cluster::of_format(format);
        cluster.create(200, timeline_id(2), fixture::branch("dev", 2, 1, 1500));
        cluster.create(200, timeline_id(3), fixture::branch("ci", 3, 1, 1500));
        cluster.restore(300, "ci", timeline_id(4), reset);
        cluster.purge("old-300");
        let check = |cluster: &Cluster| {
            assert_eq!(cluster.at("dev", 150), Ok(1), "format {format}");
            assert_eq!(
                cluster.at("ci", 250),
                Err(Unavailable::Unknown),
                "format {format}"
            );
            assert_eq!(cluster.history("ci").since(), Some(300));
        };
        check(&cluster);

        let mut recovered = Cluster(fixture::active().into());
        recovered.apply(
            10,
            Command::Initialize {
                cluster: "other".to_owned(),
            },
        );
        recovered.enable();
        recovered.apply(400, Change::install_recovered(cluster.0.clone()).unwrap());
        check(&recovered);

        cluster.enable();
        check(&cluster);
    }
}

#[test]
fn the_request_of_an_earlier_restore_tells_what_it_replaced() {
    let mut cluster = Cluster::of_format(4);
    cluster.restore(200, "main", timeline_id(2), |restore| {
        let tag = RequestTag {
            id: "r".to_owned(),
            arguments: 0,
            replaced: Some(timeline_id(1)),
        };
        Change::Tagged {
            tag,
            command: Box::new(restore),
        }
        .into()
    });
    cluster.enable();
    assert_eq!(
        cluster.history("main").resolve(150).unwrap().point(Lsn(5000)),
        Ok(Lsn(5000))
    );
}

#[test]
fn a_branch_for_reading_the_past_never_has_a_writable_endpoint() {
    for omits_endpoint in [false, true] {
        let mut cluster = Cluster::of_format(9);
        let source = BranchRef {
            tenant: tenant_id(1),
            name: "main".parse().unwrap(),
            timeline: timeline_id(1),
        };
        let mut new = NewBranch::new(fixture::branch("past", 2, 1, 1500), source);
        new.omits_endpoint = omits_endpoint;
        let entry = LogEntry::Tables {
            at_unix_micros: 200,
            change: TableChange::Branch(new.into()),
        };
        cluster.0.apply(&entry).unwrap();
        let created = &cluster.0.state().tenants[&tenant_id(1)].timelines[&timeline_id(2)];
        assert_eq!(created.primary().is_none(), omits_endpoint);
    }
}

#[test]
fn wrong_clocks_do_not_reorder_a_history() {
    let mut cluster = Cluster::of_format(9);
    cluster.restore(9000, "main", timeline_id(2), plain);
    cluster.restore(300, "main", timeline_id(3), plain);
    cluster.restore(400, "main", timeline_id(4), plain);
    assert_eq!(
        [299, 300, 400].map(|time| cluster.at("main", time)),
        [1, 3, 4].map(Ok)
    );
    let history = cluster.history("main");
    let contenders = |time| Vec::from_iter(history.contenders(time).map(|period| period.timeline.0[0]));
    assert_eq!([299, 399, 400].map(contenders), [vec![4, 2], vec![4], vec![]]);
}

#[test]
fn the_table_does_not_grow_with_the_number_of_purged_states() {
    let mut cluster = Cluster::of_format(9);
    cluster.restore(200, "main", timeline_id(2), plain);
    let id = |time: i64| TimelineId(i128::from(time).to_le_bytes());
    let times = 300..310 + table::MAX_PURGED as i64;
    for time in times.clone() {
        cluster.restore(time, "main", id(time), plain);
        cluster.purge(&format!("old-{time}"));
    }
    let events = cluster.0.tables().events();
    assert_eq!(
        times.flat_map(|time| events.of(tenant_id(1), id(time))).count(),
        1
    );
    assert_eq!(cluster.at("main", 150), Err(Unavailable::Purged));
}

#[test]
fn an_lsn_before_a_reset_may_belong_to_the_previous_state() {
    let mut cluster = Cluster::of_format(9);
    cluster.create(200, timeline_id(2), fixture::branch("dev", 2, 1, 1500));
    cluster.restore(300, "dev", timeline_id(3), reset);
    let rival = |(holder, lsn)| cluster.history("dev").rival(timeline_id(holder), Lsn(lsn));
    assert_eq!(
        [(1, 1500), (1, 1800), (3, 2100)].map(rival),
        [None, Some(timeline_id(2)), None]
    );
}
