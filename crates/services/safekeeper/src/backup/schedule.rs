//! Which timelines need the uploader, and when.
//!
//! A timeline is *active* from any change ([`crate::activity`]) until its WAL is uploaded and what can be removed locally
//! is removed. Only active timelines are visited. Of the others, those with an object that will expire are in a queue
//! ordered by time; the rest cost nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use lakebed_types::Lsn;

use super::objects::WalObject;
use super::plan::Report;
use super::turns::Turns;
use super::uploader::Backup;
use crate::server::Safekeeper;
use crate::storage::data_dir::Name;
use crate::view::View;

/// When nothing has come to object storage for so many upload intervals, though there is something, another member uploads.
const FAILED_AFTER: u32 = 3;
/// A segment may take so long, however short the interval is.
const FAILED_AFTER_AT_LEAST: Duration = Duration::from_secs(30);

/// Old segments serve readers that lag. They are removed once no segment was completed for this long, or for `retention_s`.
const OLD_SEGMENTS_KEPT: Duration = Duration::from_secs(600);

/// After a pause of this many upload intervals, the end of the archive is listed again. A listing costs as much as an upload.
const TAIL_INTERVALS: u32 = 60;

/// When this node has to delete the next object of a timeline's archive, if the timeline does not change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Expiry {
    /// It is checked periodically.
    #[default]
    Unknown,
    At(Instant),
    Never,
}

/// What is kept about a timeline between two looks.
#[derive(Default)]
pub(super) struct Known {
    pub(super) looked: Option<Instant>,
    /// As listed, and changed since by this node; only while it is the uploader.
    pub(super) tail: Option<Tail>,
    /// The archive is known to agree with the local WAL up to here.
    pub(super) compared: Lsn,
    /// When expiry was last checked; `None` if it is due.
    pub(super) expiry_checked: Option<Instant>,
    /// Up to here this node was seen to be free to remove its WAL, and the record boundary there.
    pub(super) allowed: (Lsn, Lsn),
    /// The object of a timeline without WAL was seen to, by this node or the elected one, since this process started.
    pub(super) founded: bool,
    /// Up to where object storage has WAL, as long as there is more, and since when this has been so.
    stands: Option<(Lsn, Instant)>,
    /// The acceptor may remove all the WAL that it ever could at this commit LSN. Reset by any change.
    pub(super) removal_done: bool,
    /// Reset by any change.
    pub(super) expiry: Expiry,
    /// Its entry in [`Schedule::expiries`].
    scheduled: Option<Instant>,
    /// While there are old local segments: the segment of the commit LSN, and until when they are kept.
    old_segments: Option<(u64, Instant)>,
    /// That time is over.
    removes_old_segments: bool,
}

/// The end of a timeline's archive.
pub(super) struct Tail {
    /// Local WAL before this record boundary is archived in whole segments.
    pub(super) from: Lsn,
    /// The objects from there on.
    pub(super) objects: Vec<WalObject>,
}

impl Known {
    /// How many old segments stay on local disk.
    pub(super) fn local_segments(&self, backup: &Backup) -> u64 {
        if self.removes_old_segments {
            0
        } else {
            backup.config.local_segments
        }
    }

    fn track_old_segments(&mut self, view: &View, backup: &Backup) {
        let Some(state) = &view.state else { return };
        let (segment, now) = (view.commit.segment_number(state.segment_bytes), Instant::now());
        let kept = OLD_SEGMENTS_KEPT.min(Duration::from_secs(backup.config.retention_s));
        let same = self.old_segments.filter(|(known, _)| *known == segment);
        // The previous segment stays in any case, because the first record of this one begins there.
        let has_old = state.truncate.segment_number(state.segment_bytes) + 1 < segment;
        self.old_segments = has_old.then(|| same.unwrap_or((segment, now + kept)));
        let removes = self.old_segments.is_some_and(|(_, until)| until <= now);
        if std::mem::replace(&mut self.removes_old_segments, removes) != removes {
            (self.removal_done, self.expiry) = (false, Expiry::Unknown);
        }
    }

    pub(super) fn expiry_is_due(&self, backup: &Backup) -> bool {
        self.expiry_checked
            .is_none_or(|checked| checked.elapsed() >= backup.expiry_interval())
    }

    /// How many times the time is over in which something should have come to object storage.
    pub(super) fn failures(&mut self, reports: &[Report], interval: Duration) -> u32 {
        let backup = reports.iter().map(|report| report.backup).max();
        let commit = reports.iter().map(|report| report.commit).max();
        let Some(backup) = backup.filter(|backup| Some(*backup) < commit) else {
            self.stands = None;
            return 0;
        };
        let since = match self.stands {
            Some((at, since)) if at == backup => since,
            _ => Instant::now(),
        };
        self.stands = Some((backup, since));
        let failed_after = interval.saturating_mul(FAILED_AFTER).max(FAILED_AFTER_AT_LEAST);
        let times = since.elapsed().as_millis() / failed_after.as_millis();
        u32::try_from(times).unwrap_or(u32::MAX)
    }
}

/// See the module header.
#[derive(Default)]
pub(super) struct Schedule {
    /// Without the timelines that are having a look. Boxed, because the map's nodes are often half empty.
    known: BTreeMap<Name, Box<Known>>,
    /// The active timelines, each with whether it has changed since its last visit.
    active: BTreeMap<Name, bool>,
    expiries: BTreeSet<(Instant, Name)>,
    /// The timelines with WAL to upload: where their archive ends, and since when.
    waiting: BTreeMap<Name, (u64, Instant)>,
}

impl Schedule {
    /// Visits the active timelines and queues those that need a look. Returns the total and the largest upload lag.
    pub(super) fn walk(&mut self, safekeeper: &Safekeeper, backup: &Backup, turns: &mut Turns) -> (u64, u64) {
        let changed = safekeeper.activities().take_changed();
        self.active.extend(changed.into_iter().map(|name| (name, true)));
        let (mut total, mut largest, waited) = (0, 0, std::mem::take(&mut self.waiting));
        for (name, changed) in std::mem::take(&mut self.active) {
            let view = safekeeper.view(name);
            total += lag(&view);
            largest = largest.max(lag(&view));
            if lag(&view) > 0 {
                let end = view.commit.0 - lag(&view);
                let unchanged = waited.get(&name).copied().filter(|(before, _)| *before == end);
                self.waiting
                    .insert(name, unchanged.unwrap_or_else(|| (end, Instant::now())));
            }
            if turns.has(name) {
                self.active.insert(name, changed);
                continue;
            }
            let mut known = self.take(name);
            if changed {
                (known.removal_done, known.expiry) = (false, Expiry::Unknown);
            }
            let max_pause = backup.interval().saturating_mul(TAIL_INTERVALS);
            if known.looked.is_none_or(|looked| looked.elapsed() > max_pause) {
                known.tail = None;
            }
            known.track_old_segments(&view, backup);
            let kept = known
                .old_segments
                .filter(|_| !known.removes_old_segments && view.stopped.is_none());
            let wants = match (wants(&view, &known, backup), kept) {
                (Wants::Rest(Some(expiry)), Some((_, until))) => Wants::Rest(Some(expiry.min(until))),
                (Wants::Rest(None) | Wants::Nothing, Some((_, until))) => Wants::Rest(Some(until)),
                (wants, _) => wants,
            };
            // A stopped timeline stays for the sake of the gauges.
            if matches!(wants, Wants::Later | Wants::Look) || lag(&view) > 0 {
                self.active.insert(name, false);
            }
            match wants {
                Wants::Nothing => continue,
                Wants::Later => {}
                Wants::Look => turns.want(name),
                Wants::Rest(expiry) => {
                    (known.stands, known.scheduled) = (None, expiry);
                    self.expiries.extend(expiry.map(|at| (at, name)));
                }
            }
            self.known.insert(name, Box::new(known));
        }
        (total, largest)
    }

    /// The longest time for which a timeline has had WAL to upload and its archive has not grown.
    pub(super) fn longest_wait(&self) -> Duration {
        self.waiting
            .values()
            .map(|(_, since)| since.elapsed())
            .max()
            .unwrap_or_default()
    }

    /// The idle timeline whose expiry check is most overdue.
    pub(super) fn next_expiry(&mut self) -> Option<Name> {
        self.expiries.first().filter(|(at, _)| *at <= Instant::now())?;
        self.expiries.pop_first().map(|(_, name)| name)
    }

    /// Takes a timeline's state out, for a look.
    pub(super) fn take(&mut self, name: Name) -> Known {
        let mut known = *self.known.remove(&name).unwrap_or_default();
        if let Some(at) = known.scheduled.take() {
            self.expiries.remove(&(at, name));
        }
        known
    }

    /// A look has ended. The next walk decides what follows.
    pub(super) fn put_back(&mut self, name: Name, known: Option<Known>) {
        self.known.extend(known.map(|known| (name, Box::new(known))));
        self.active.entry(name).or_insert(false);
    }
}

fn lag(view: &View) -> u64 {
    let backup = view.state.as_ref().map_or(view.commit, |state| state.backup);
    view.commit.0.saturating_sub(backup.0)
}

/// Whether the timeline has no WAL of its own.
pub(super) fn is_new(view: &View) -> bool {
    let state = view.state.as_ref();
    state.is_some_and(|state| view.commit == state.timeline_start)
}

#[derive(Clone, Copy)]
enum Wants {
    /// Nothing until it changes, and nothing about it is worth remembering.
    Nothing,
    /// Nothing until it changes, except an expiry check at this time.
    Rest(Option<Instant>),
    Later,
    Look,
}

/// Whether it is time for a look. Half of the interval is for what a look takes, and for the next one to come.
fn wants(view: &View, known: &Known, backup: &Backup) -> Wants {
    let Some(state) = view.state.as_ref().filter(|_| view.stopped.is_none()) else {
        return Wants::Nothing;
    };
    let full = state.truncate.segment_number(state.segment_bytes) + known.local_segments(backup)
        < view.commit.segment_number(state.segment_bytes);
    let is_new = is_new(view);
    let wait = match lag(view) {
        0 if is_new && known.founded => return Wants::Rest(None),
        0 if is_new => backup.interval() / 2,
        0 if full && !known.removal_done => backup.interval(),
        0 if state.truncate > state.timeline_start => return Wants::Rest(next_expiry_check(known, backup)),
        0 if known.tail.is_some() => return Wants::Rest(None),
        0 => return Wants::Nothing,
        lag if lag >= state.segment_bytes => backup.interval() / 8,
        _ => backup.interval() / 2,
    };
    match known.looked.is_none_or(|looked| looked.elapsed() >= wait) {
        true => Wants::Look,
        false => Wants::Later,
    }
}

fn next_expiry_check(known: &Known, backup: &Backup) -> Option<Instant> {
    let due = match known.expiry {
        Expiry::Never => return None,
        Expiry::At(at) => at,
        Expiry::Unknown => Instant::now(),
    };
    let after_check = known.expiry_checked.map(|at| at + backup.expiry_interval());
    let after_look = known.looked.map(|at| at + backup.interval());
    Some(due).max(after_check).max(after_look)
}
