//! Images for each page, against a pageserver that has only those of full page writes.
//!
//! Half of the updates go to an eighth of a table. They pass five checkpoints, and end halfway to the next. Pages are then read at the
//! head, before a flush: first uniformly, as a compute's misses are, and then as often as they are updated.

use std::path::Path;

use anyhow::Context;
use lakebed_types::PageKey;
use serde_json::json;
use tokio::task::block_in_place;

use super::{ImagesArgs, connect, read_with, relation, stored_bytes, thresholds, user_pages, with};
use crate::Report;
use crate::pgbench::Pgbench;
use crate::replayed::{Replayed, Workload};
use crate::stats::round;
use crate::tier::PrivateTier;

/// A row's position in the table is a uniform number to this power.
const SKEW: i32 = 3;
const HALF_INTERVALS: u64 = 11;

fn workload(
    tier: &PrivateTier,
    directory: &Path,
    updates: u64,
    full_pages: bool,
) -> anyhow::Result<Workload> {
    // About 20 updates of the average page between two checkpoints.
    let rows = updates.div_ceil(2);
    let load = |pgbench: &Pgbench| {
        let mut client = connect(pgbench)?;
        client.batch_execute(&format!(
            "create table skewed (id int, n int, t char(84)) with (fillfactor = 90);
             insert into skewed select i, 0, md5(i::text) from generate_series(0, {rows}) i;
             alter table skewed add primary key (id)"
        ))?;
        Ok(client.batch_execute("vacuum freeze")?)
    };
    let work = |pgbench: &Pgbench| {
        let (mut client, count) = (connect(pgbench)?, updates.div_ceil(HALF_INTERVALS));
        client.batch_execute("select setseed(0)")?;
        for half in 0..HALF_INTERVALS {
            client.batch_execute(&format!(
                "do $$ declare key int; begin for i in 1..{count} loop
                   key = {rows} * random() ^ {SKEW}; update skewed set n = n + 1 where id = key; commit;
                 end loop; end $$"
            ))?;
            if half % 2 == 1 {
                pgbench.checkpoint()?;
            }
        }
        Ok(())
    };
    let setting = format!("full_page_writes={full_pages}");
    Workload::make(
        tier,
        directory.join(format!("skewed-{full_pages}")),
        &[&setting],
        load,
        work,
    )
}

/// `deltas` is the threshold for images; without one, the WAL has full page writes.
pub(super) async fn run(
    args: &ImagesArgs,
    tier: &PrivateTier,
    directory: &Path,
    deltas: Option<u32>,
    report: &Report,
) -> anyhow::Result<()> {
    let workload = block_in_place(|| workload(tier, directory, args.transactions, deltas.is_none()))?;
    let home = tier.home().join("skewed");
    let replayed = Replayed::prepare(&workload, &home, 1, &thresholds(deltas.unwrap_or(u32::MAX))).await?;
    let timeline = replayed.timelines.first().context("a timeline")?.clone();
    let stored_before = stored_bytes(&home.join("objects"))?;
    replayed.take_in().await?;
    replayed.compacted().await?;
    let mut pages = user_pages(&timeline);
    let table = pages.first().and_then(relation);
    pages.retain(|key| relation(key) == table);
    let mut fields = json!({
        "kind": "skewed",
        "full_page_writes": deltas.is_none(),
        "image_deltas": deltas,
        "pages": pages.len(),
        "wal_mb": round(replayed.megabytes()),
    });
    // As after a request. About one read for each page, because repeats would find those images.
    let add_image = |key: &PageKey| Ok(timeline.obtaining_here(|| timeline.add_image(key)).map(drop)?);
    for (name, skew) in [("uniform_", 1), ("skewed_", SKEW)] {
        let reads = args.reads.min(pages.len());
        let read = block_in_place(|| read_with(&timeline, &pages, reads, skew, add_image))?;
        fields = with(fields, read.fields(name));
    }
    replayed.flush().await?;
    replayed.compacted().await?;
    fields["stored_mb"] = json!(round(
        (stored_bytes(&home.join("objects"))? - stored_before) as f64 / 1e6
    ));
    report.result(fields);
    replayed.stop().await;
    Ok(std::fs::remove_dir_all(home)?)
}
