//! When a job wakes Postgres.

use std::cell::Cell;
use std::sync::LazyLock;
use std::time::Duration;

use futures::future::join_all;
use lakebed_lake_spec::{State, SyncMode};
use lakebed_lake_sync::Slots;
use lakebed_laketest::TestJob;
use lakebed_pgtest::wait_until;
use tokio::time::{Instant, sleep};

use crate::lab::{Lab, Running};

fn suspend(lab: &Lab) {
    wait_until("the job's session to end", || lab.sessions("true") == "0");
    lab.stock.compute.lock().unwrap().is_running = false;
}

/// Hides the source for a moment, which proves that the job has polled it twice.
async fn assert_polls_without_waking(lab: &Lab, job: &Running) {
    suspend(lab);
    let before = job.test.job.status.borrow().error.clone();
    let (path, hidden) = (
        lab.directory.path().join("live"),
        lab.directory.path().join("hidden"),
    );
    std::fs::rename(&path, &hidden).unwrap();
    job.test
        .until("lost source", |status| status.error != before)
        .await;
    std::fs::rename(&hidden, &path).unwrap();
    job.test
        .until("found source", |status| status.error == before)
        .await;
    assert!(!lab.stock.compute.lock().unwrap().is_running);
}

async fn reaches(job: &Running, version: i64) {
    job.test
        .until("version", |status| {
            status.tables[0].version == Some(version) && status.error.is_none()
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn continuous_mode_wakes_postgres_only_when_it_must() {
    let mut lab = Lab::new(None);
    let spec = lab.table("Delta", "live", "people(range(10))", SyncMode::Continuous);
    let job = lab.start(&spec);
    let rival = lab.again(&job);
    job.loaded().await;
    rival.loaded().await;
    lab.py("for n in range(5): t.upsert(people([n, 10 + n], 'second'))");
    reaches(&job, 5).await;
    reaches(&rival, 5).await;
    lab.assert_equal(&job);
    drop(rival);
    assert_polls_without_waking(&lab, &job).await;

    // A restore takes the rows and the registry back together.
    lab.sql("create table old_rows as table live; create table old_registry as table lakebed.synced_tables");
    lab.py("t.delete('id < 3')");
    reaches(&job, 6).await;
    lab.sql(
        "begin; update lakebed.synced_tables set is_refreshing = true;
        delete from live; insert into live table old_rows;
        delete from lakebed.synced_tables; insert into lakebed.synced_tables table old_registry; commit",
    );
    suspend(&lab);
    lab.stock.compute.lock().unwrap().timeline = "restored".to_owned();
    wait_until("the restored table to catch up", || {
        lab.sql("select version from lakebed.synced_tables") == "6"
    });
    lab.assert_equal(&job);

    lab.py("t.append(people([5]))");
    let status = job
        .test
        .until("failure", |status| status.state == State::Failed)
        .await;
    assert!(status.error.unwrap().contains("duplicate keys") && status.lag_ms.is_some());
    assert_polls_without_waking(&lab, &job).await;
    lab.py("t.delete('id = 5')");
    reaches(&job, 8).await;
    lab.assert_equal(&job);

    lab.sql("drop table live");
    job.refresh().await;
    lab.assert_equal(&job);
    drop(job);
    commit_without_an_answer(&mut lab).await;
}

/// The source returns to the previous version while the job cannot know that its refresh has committed.
async fn commit_without_an_answer(lab: &mut Lab) {
    let spec = lab.table("Iceberg", "undone", "people([1])", SyncMode::Continuous);
    let publish = "Path(t.location, 'metadata/new').write_text(Path(t.table.metadata_location).name)
Path(t.location, 'metadata/new').replace(Path(t.location, 'metadata/version-hint.text'))";
    lab.py(&format!("first = t.version()\n{publish}"));
    let job = lab.start(&spec);
    job.loaded().await;
    let set_standbys = |lab: &Lab, names: &str| {
        lab.sql(&format!("alter system set synchronous_standby_names = '{names}'"));
        lab.sql("select pg_reload_conf()");
        wait_until("the reload", || {
            lab.sql("show synchronous_standby_names") == names
        });
    };
    set_standbys(lab, "absent");
    // The checkpointer announces that setting to the sessions.
    lab.sql("checkpoint");
    lab.py(&format!("t.append(people([2]))\n{publish}"));
    wait_until("the commit to wait", || {
        lab.sessions("wait_event = 'SyncRep'") == "1"
    });
    lab.py(&format!(
        "t.table.manage_snapshots().rollback_to_snapshot(first).commit()\n{publish}"
    ));
    job.test.until("lag", |status| status.lag_ms > Some(0)).await;
    lab.sql("select pg_terminate_backend(pid, 20000) from pg_stat_activity where wait_event = 'SyncRep'");
    set_standbys(lab, "");
    job.test.until("success", |status| status.lag_ms == Some(0)).await;
    assert_eq!(lab.sql("select id from undone"), "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_holds_a_slot_only_while_it_refreshes() {
    static SLOTS: LazyLock<Slots> = LazyLock::new(|| Slots::new(1));
    let taken = SLOTS.work().acquire().await;
    let mut lab = Lab::new(None);
    let spec = lab.table("Delta", "live", "people(range(10))", SyncMode::Continuous);
    let test = TestJob::new(lab.stock.clone());
    tokio::spawn(lakebed_lake_sync::run_sharing(
        test.job.clone(),
        spec,
        Default::default(),
        &SLOTS,
    ));
    test.until("its lag", |status| status.lag_ms >= Some(1000)).await;
    assert_eq!(lab.sql("select to_regclass('live') is null"), "t");
    drop(taken);
    test.until("its rows", |status| status.tables[0].rows == Some(10))
        .await;
    wait_until("the slot's return", || SLOTS.work().available_permits() == 1);
}

#[tokio::test(start_paused = true)]
async fn polls_take_turns_and_hanging_sources_delay_the_others_only_once() {
    let (slots, active, most) = (Slots::new(4), Cell::new(0), Cell::new(0));
    let poll = async |is_slow: &mut bool, seconds| {
        let start = Instant::now();
        let read = async {
            active.set(active.get() + 1);
            most.set(most.get().max(active.get()));
            sleep(Duration::from_secs(seconds)).await;
            active.set(active.get() - 1);
        };
        slots.poll(is_slow, read).await;
        start.elapsed().as_secs()
    };
    let (mut hanging, mut healthy) = ([false; 20], false);
    for (count, limit) in [(5, 6), (20, 300), (20, 1)] {
        let others = join_all(hanging[..count].iter_mut().map(|is_slow| poll(is_slow, 60)));
        let (_, seconds) = tokio::join!(others, poll(&mut healthy, 1));
        assert!(seconds <= limit, "{seconds} s behind {count} sources");
    }
    assert_eq!(most.get(), 6);
    poll(&mut hanging[0], 1).await;
    assert!(!hanging[0]);
}
