//! The status that a job shows.

use std::time::Duration;

use lakebed_lake_spec::{State, Status, TableStatus};

use crate::export::Export;
use crate::feed::unix_micros;
use crate::ledger::{Bookmark, Halt};
use crate::table::{Phase, Table};

/// A longer wait for a snapshot gets a notice.
const USUAL_WAIT: Duration = Duration::from_secs(5);
const MISSING: &str = "the table does not exist; its export starts when a table has this name";

impl Export {
    /// `activity` is `Following` or `Idle`, or `Pending` while there is no connection.
    pub fn report(&self, activity: State) {
        let tables = self.tables.iter().map(|table| table_status(table, activity));
        let mut status = Status {
            state: activity,
            error: self.blocked.clone().or_else(|| self.erasure_error()),
            lag_bytes: None,
            lag_ms: None,
            refreshed: self.served(),
            tables: tables.collect(),
        };
        if status.error.is_none() && self.tables.iter().all(Table::is_stopped) {
            status.error = Some("every table has stopped; see their errors".to_owned());
        }
        if status.error.is_some() {
            status.state = State::Failed;
        } else if activity != State::Pending && self.tables.iter().any(Table::lacks_copy) {
            status.state = State::Copying;
        }
        if activity != State::Pending && self.tables.iter().any(Table::is_following) {
            let age = self
                .oldest_unix_micros
                .map_or(0, |time| unix_micros().saturating_sub(time));
            status.lag_bytes = Some(self.wal_end.saturating_sub(self.committed));
            status.lag_ms = Some(age.max(0).cast_unsigned() / 1000);
        }
        self.shared.job.status.send_if_modified(|shown| {
            let is_new = *shown != status;
            *shown = status;
            is_new
        });
    }
}

fn table_status(table: &Table, activity: State) -> TableStatus {
    let mut status = TableStatus {
        name: table.name.to_string(),
        location: table.visible.location.clone(),
        rows: table.visible.rows,
        lsn: table.visible.lsn,
        committed_unix_ms: table.visible.committed_unix_ms,
        ..TableStatus::default()
    };
    let mut notices = Vec::from_iter(table.warning.clone());
    if !table.holders.is_empty() {
        notices.push(format!(
            "the tags or branches {:?} keep expired snapshots, whose values are not erased",
            table.holders
        ));
    }
    match &table.phase {
        Phase::Following(follower) => {
            status.state = activity;
            notices.extend(notices_of(&follower.bookmark));
            notices.extend_from_slice(&follower.plan.notices);
        }
        Phase::Halted(Halt::Stopped(error)) => {
            (status.state, status.error) = (State::Failed, Some(error.clone()))
        }
        Phase::Halted(Halt::Missing) => {
            (status.state, status.error) = (State::Failed, Some(MISSING.to_owned()))
        }
        Phase::Halted(Halt::Copy(reason)) | Phase::Copying(reason, _) => {
            let rows = match &table.phase {
                Phase::Copying(_, progress) => *progress.lock().expect("not poisoned"),
                _ => None,
            };
            status.state = if activity == State::Pending {
                activity
            } else {
                State::Copying
            };
            status.rows = rows.or(status.rows);
            notices.extend(
                reason
                    .as_ref()
                    .map(|reason| format!("copying again because {reason}")),
            );
            if let Some(obstacle) = table.obstacle.as_ref().filter(|_| rows.is_none()) {
                notices.push(format!("retrying because {obstacle}"));
            } else if rows.is_none() && table.next_copy.elapsed() > USUAL_WAIT && activity != State::Pending {
                notices
                    .push("waiting for other copies, or for open transactions in Postgres to end".to_owned());
            }
        }
    }
    status.notice = Some(notices.join("; ")).filter(|notice| !notice.is_empty());
    status
}

fn notices_of(Bookmark { shape, reason, .. }: &Bookmark) -> Vec<String> {
    let mut notices = Vec::from_iter(
        reason
            .as_ref()
            .map(|reason| format!("copied again because {reason}")),
    );
    for column in shape.columns.iter().filter(|column| column.is_omitted) {
        notices.push(format!(
            "Postgres does not publish the generated column {:?}",
            column.name
        ));
    }
    if shape.has_children {
        notices.push("the rows of tables that inherit from it are not included".to_owned());
    }
    notices
}
