//! Looks for values in a legacy calendar among the rows of a lenient table, which were loaded without that check.
//!
//! A reload would not correct them, so this only reads the source: the footers, and the dates of files in that calendar.

use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::error::{describe, is_permanent};
use crate::scan::{Purpose, Scan, difference};
use crate::source::{Head, Revision};

/// Before an audit is repeated that has a finding or could not finish.
const PAUSE: Duration = Duration::from_secs(60);

/// Runs beside the refreshes, so that it does not delay them.
#[derive(Default)]
pub(crate) struct Audit {
    task: JoinSet<anyhow::Result<()>>,
    /// Of the last audit that was requested.
    timeline: Option<String>,
    /// When the next one may start, and what the table holds. While it waits, it keeps none of the source's metadata.
    next: Option<(Instant, Revision)>,
    pub finding: Option<String>,
}

impl Audit {
    /// Requests an audit, unless an earlier one has passed. Refreshes check the rows that they add.
    pub fn request(&mut self, timeline: &str, held: Revision) {
        if self.timeline.as_deref() != Some(timeline) {
            (self.timeline, self.task) = (Some(timeline.to_owned()), JoinSet::new());
            self.next = Some((Instant::now(), held));
        } else if let Some((_, revision)) = &mut self.next {
            *revision = held;
        } else if self.finding.is_some() && self.task.is_empty() {
            self.next = Some((Instant::now() + PAUSE, held));
        }
    }

    pub fn is_due(&self) -> bool {
        self.next.as_ref().is_some_and(|(at, _)| *at <= Instant::now())
    }

    /// Starts the audit that is due.
    pub fn start(&mut self, permit: OwnedSemaphorePermit, head: Option<Head>, memory_bytes: u64) {
        let Some((_, held)) = self.next.take() else { return };
        let head =
            head.filter(|head| head.revision.table == held.table && head.revision.columns == held.columns);
        self.task.spawn(async move {
            let _permit = permit;
            let head =
                head.ok_or_else(|| anyhow::anyhow!("the source is unavailable or has other columns"))?;
            let parts = difference(&head.files(held.version).await?, &[]);
            let fields = head
                .fields
                .iter()
                .filter(|field| field.ty.has_dates())
                .cloned()
                .collect();
            Scan::new(&head, Purpose::Audit, parts, fields, memory_bytes)
                .discard()
                .await
        });
    }

    /// Updates the finding, and returns whether an audit has ended.
    pub fn poll(&mut self) -> bool {
        let Some(ended) = self.task.try_join_next() else {
            return false;
        };
        self.finding = ended
            .unwrap_or_else(|error| Err(error.into()))
            .err()
            .map(|error| {
                let verdict = match is_permanent(&error) {
                    true => "may be wrong",
                    false => "could not be checked for a legacy calendar",
                };
                format!(
                    "rows that an earlier release loaded {verdict}: {}",
                    describe(&error)
                )
            });
        true
    }
}
