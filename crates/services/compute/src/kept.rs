//! Relation files that outlast a clean stop, so that the next compute need not fetch their pages.
//!
//! ```text
//!           one rename             first open              clean stop             one rename
//! kept/ ───────────────► claimed/ ────────────► data/ ───────────────► claimed/ ───────────► kept/
//! ```
//!
//! A start claims the directory before it reads the [`record`], so a record is used at most once. It then only applies the
//! [`rules`]: each file stays in the [`pool`] until Postgres opens it. The block states are the business of `files/keep.rs`.
//! Every failure here costs only fetches.

pub(crate) mod pool;
pub(crate) mod record;
pub(crate) mod rules;
pub(crate) mod sample;
#[cfg(test)]
mod simulation;

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::Context;
use lakebed_control_client::branch::Branch;
use lakebed_fs::owner::as_owner;
use lakebed_scratch::kept::{SAME_MOUNT_VARIABLE, boot_id, mount_id};
use lakebed_types::{Epoch, Lsn};
use lakebed_wal::page::WAL_PAGE_BYTES;

use crate::files::keep;
use crate::lifecycle::instance::Instance;
use crate::lifecycle::running::Running;
use pool::Pool;
use record::{Point, Record, StopId};
use rules::{Ending, Objection, Role, Start};

fn role(instance: &Instance) -> Role {
    Role {
        is_enabled: instance.kept_limit > 0,
        is_replica: instance
            .region()
            .control()
            .replica
            .load(std::sync::atomic::Ordering::SeqCst),
        encrypts_scratch: instance.config.encrypt_scratch,
    }
}

pub(crate) fn point(branch: &Branch, home: &Path, lsn: Lsn) -> anyhow::Result<Point> {
    Ok(Point {
        timeline: [branch.tenant.0, branch.timeline.0].concat(),
        epoch: Epoch::of(branch.membership.generation).get(),
        lsn: lsn.0,
        boot_id: boot_id().context("reading the host's boot ID")?,
        mount_id: mount_id(home),
    })
}

pub(crate) fn start<'a>(instance: &Instance, lsn: Lsn, wal: &'a [u8]) -> anyhow::Result<Start<'a>> {
    Ok(Start {
        role: role(instance),
        point: point(&instance.branch, &instance.config.dir, lsn)?,
        is_same_mount: std::env::var_os(SAME_MOUNT_VARIABLE).is_some(),
        wal,
    })
}

pub(crate) fn refuse(mut objections: impl Iterator<Item = Objection>) -> Result<(), Objection> {
    objections.next().map_or(Ok(()), Err)
}

/// The WAL from the start of its page up to `lsn`, which a primary has fetched from the safekeepers.
fn wal_before(Instance { branch, config, .. }: &Instance, lsn: Lsn) -> std::io::Result<Vec<u8>> {
    let (size, length) = (u64::from(branch.segment_bytes), lsn.0 % WAL_PAGE_BYTES);
    let name = branch.format().segment_file_name(lsn.0 / size);
    let mut bytes = vec![0; length as usize];
    File::open(config.data_dir().join("pg_wal").join(name))?
        .read_exact_at(&mut bytes, lsn.0 % size - length)?;
    Ok(bytes)
}

/// Adopts or discards the files of the previous stop, for a compute that starts at `lsn`.
pub(crate) fn adopt(instance: &Instance, lsn: Lsn) -> Pool {
    Pool::claim(&instance.config.dir, instance.owner(), |record| {
        let wal = wal_before(instance, lsn).unwrap_or_default();
        Ok(refuse(rules::against_adopting(
            record,
            &start(instance, lsn, &wal)?,
        ))?)
    })
}

/// An ID for this stop, if the compute may keep files.
pub(crate) fn stop_id(instance: &Instance) -> Option<StopId> {
    refuse(role(instance).objections()).ok()?;
    lakebed_control_client::random::id().ok()
}

/// Keeps the files of a Postgres that has exited. `end` is that of the stop's WAL, if a quorum has all of it.
pub(crate) async fn keep(instance: &Instance, running: &Running, id: StopId, end: Option<Lsn>) {
    let (files, owner, limit) = (
        running.storage.files.clone(),
        instance.owner(),
        instance.kept_limit,
    );
    let ending = Ending {
        role: role(instance),
        is_clean: end.is_some() && running.postgres.has_succeeded(),
    };
    let began = std::time::Instant::now();
    let kept = async {
        refuse(rules::against_keeping(&ending))?;
        let record = Record {
            point: point(&instance.branch, &instance.config.dir, end.unwrap_or_default())?,
            stop_id: id.to_vec(),
            files: Vec::new(),
        };
        tokio::task::spawn_blocking(move || as_owner(owner, || keep::keep(&files, record, limit))?).await?
    };
    match kept.await {
        Ok((files, bytes)) => tracing::info!(files, bytes, took = ?began.elapsed(), "kept the local files"),
        Err(error) => tracing::warn!(reason = format!("{error:#}"), "cannot keep the local files"),
    }
}
