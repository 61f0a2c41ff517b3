//! What requests, scrapes and the background task share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use lakebed_blobstore::{BlobStore, PAGE_OBJECTS};
use lakebed_proto::v1;
use lakebed_types::{TenantId, TimelineId};
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

use super::activity::Source;
use super::series::Series;
use crate::lock;

const CONCURRENT_SURVEYS: usize = 4;

/// The sizes of a tenant at one time. By default, all are unknown.
#[derive(Default)]
pub(crate) struct Survey {
    pub began: Option<Instant>,
    pub unix_micros: i64,
    /// How many objects were listed.
    pub objects: u64,
    pub total: v1::UsageFigures,
    pub branches: BTreeMap<TimelineId, v1::UsageFigures>,
    pub retainers: Vec<v1::Retainer>,
    pub gaps: Vec<String>,
}

impl Survey {
    /// The requests of its listing, beyond the first.
    pub fn further_pages(&self) -> u32 {
        (self.objects / PAGE_OBJECTS as u64) as u32
    }
}

#[derive(Default)]
pub(crate) struct Surveyed {
    /// Held during a survey. The last one serves the requests that were made before this time.
    pub good_until: Arc<tokio::sync::Mutex<Option<Instant>>>,
    pub last: Arc<Survey>,
}

/// The nodes that have a meter, and the last of each kind that has taken its counts out of the cluster.
#[derive(Default)]
pub(crate) struct Roster {
    pub present: BTreeSet<(Source, String)>,
    pub departed: BTreeMap<Source, (String, i64)>,
}

pub(crate) struct Accounting {
    pub(crate) tenants: Mutex<BTreeMap<TenantId, Surveyed>>,
    pub(crate) turns: Semaphore,
    pub(crate) store: Mutex<Option<(String, BlobStore)>>,
    pub(crate) roster: Mutex<Roster>,
    pub(crate) scraped: Notify,
    pub(crate) series: Mutex<Option<(Instant, Vec<Series>)>>,
}

impl Default for Accounting {
    fn default() -> Accounting {
        Accounting {
            tenants: Mutex::default(),
            turns: Semaphore::new(CONCURRENT_SURVEYS),
            store: Mutex::default(),
            roster: Mutex::default(),
            scraped: Notify::new(),
            series: Mutex::default(),
        }
    }
}

impl Accounting {
    pub(crate) fn survey(&self, tenant: TenantId) -> Arc<Survey> {
        lock(&self.tenants)
            .get(&tenant)
            .map(|found| found.last.clone())
            .unwrap_or_default()
    }
}
