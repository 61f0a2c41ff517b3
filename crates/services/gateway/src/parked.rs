//! The branches on which sessions are parked. They have no compute, so only the gateway can report that they are in use.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};

use lakebed_proto::v1;

use crate::lock;

/// Keeps a report far below the limit on messages.
const TIMELINES_PER_REPORT: usize = 1024;

#[derive(Default)]
pub struct Parked(Mutex<HashMap<v1::TimelineRef, Weak<()>>>);

impl Parked {
    /// The timeline is reported until the result is dropped.
    pub fn add(&self, timeline: v1::TimelineRef) -> Arc<()> {
        let mut timelines = lock(&self.0);
        let sessions = timelines.entry(timeline).or_default();
        let session = sessions.upgrade().unwrap_or_default();
        *sessions = Arc::downgrade(&session);
        session
    }

    pub fn reports(&self) -> Vec<v1::ParkedSessions> {
        let mut timelines = lock(&self.0);
        timelines.retain(|_, sessions| sessions.strong_count() > 0);
        let timelines: Vec<_> = timelines.keys().cloned().collect();
        let report = |timelines: &[v1::TimelineRef]| {
            let mut report = v1::ParkedSessions::default();
            report.timelines = timelines.to_vec();
            report
        };
        timelines.chunks(TIMELINES_PER_REPORT).map(report).collect()
    }
}
