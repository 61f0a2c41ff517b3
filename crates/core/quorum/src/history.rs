//! Term history: which term wrote which range of the WAL.
//!
//! Every start of a compute adds an entry, so the winner of an election [folds](TermHistory::folded) old ones. The first
//! entry then has the last folded term and the timeline's start; in a history that was never folded it has term 0:
//!
//! ```text
//! (0, 50) (1, 50) (2, 80) (4, 120) (5, 200)   becomes   (2, 50) (4, 120) (5, 200)
//! ```
//!
//! A fold proves that the WAL before the second entry is a committed prefix of the first term's log, and that a quorum has
//! acknowledged it in a later term. No election can therefore depend on a log that [predates](TermHistory::predates) the
//! fold, and its acceptor may discard whatever it does not know to be committed.
//!
//! The first release compares histories from their first entries. It refuses one that is folded differently from its own,
//! and never truncates WAL for it.

use lakebed_types::{Lsn, Term};

/// Terms and the LSN at which each starts; never empty, terms strictly rising, starts not falling.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TermHistory(Vec<(Term, Lsn)>);

/// Entries that are not a history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("term history is empty or its terms or positions do not rise (entry {0})")]
pub struct BadHistory(pub usize);

impl TermHistory {
    /// A history from entries that came from outside.
    pub fn new(entries: Vec<(Term, Lsn)>) -> Result<Self, BadHistory> {
        if entries.is_empty() {
            return Err(BadHistory(0));
        }
        for (index, pair) in entries.windows(2).enumerate() {
            if let [a, b] = pair
                && (a.0 >= b.0 || a.1 > b.1)
            {
                return Err(BadHistory(index + 1));
            }
        }
        Ok(Self(entries))
    }

    /// The entries, oldest first.
    pub fn entries(&self) -> &[(Term, Lsn)] {
        &self.0
    }

    /// The newest entry's term and start.
    pub fn last(&self) -> (Term, Lsn) {
        self.0.last().copied().unwrap_or((Term(0), Lsn::INVALID))
    }

    /// The term of the last byte below `flush`: the highest entry that starts at or before it.
    pub fn last_log_term(&self, flush: Lsn) -> Term {
        self.0
            .iter()
            .rev()
            .find(|e| e.1 <= flush)
            .map_or(Term(0), |e| e.0)
    }

    /// The terms that wrote what lies below `end`; the first entry stays even if it starts there.
    pub fn below(&self, end: Lsn) -> TermHistory {
        let written = self.0.iter().skip(1).take_while(|e| e.1 < end);
        Self(self.0.iter().take(1).chain(written).copied().collect())
    }

    /// The last folded term, or term 0, and the start of the timeline.
    pub fn first(&self) -> (Term, Lsn) {
        self.0.first().copied().unwrap_or((Term(0), Lsn::INVALID))
    }

    /// This history with at most `keep` entries after the first, or as few as `commit` allows: a term is folded only if
    /// the next one wrote committed WAL. The log must be committed up to `commit`.
    pub fn folded(&self, commit: Lsn, keep: usize) -> TermHistory {
        let committed = self.0.partition_point(|e| e.1 < commit);
        let excess = (self.0.len() - 1).saturating_sub(keep);
        let mut entries = self.0[excess.min(committed.saturating_sub(2))..].to_vec();
        entries[0].1 = self.first().1;
        Self(entries)
    }

    /// Up to where a log that ends at `end` under this history equals the log of `other`, whose owner has all
    /// its WAL. If one [predates](Self::predates) the other, only the timeline's start is certain. `None` for another
    /// timeline.
    pub fn common_point(&self, end: Lsn, other: &TermHistory) -> Option<Lsn> {
        let start = self.first().1;
        if start != other.first().1 {
            return None;
        }
        let Some((mine, theirs)) = self.last_shared(other) else {
            return Some(start.min(end));
        };
        let next = [self.0.get(mine + 1), other.0.get(theirs + 1)];
        Some(next.into_iter().flatten().fold(end, |end, e| end.min(e.1)))
    }

    /// Whether `other` has folded every term that the two histories had in common.
    pub fn predates(&self, other: &TermHistory) -> bool {
        let (mine, theirs) = (self.first(), other.first());
        mine.1 == theirs.1 && mine.0 < theirs.0 && self.last_shared(other).is_none()
    }

    /// The indexes, here and in `other`, of the newest term that both have. A term has one writer, so the logs are equal
    /// up to it.
    pub(crate) fn last_shared(&self, other: &TermHistory) -> Option<(usize, usize)> {
        self.0.iter().enumerate().rev().find_map(|(mine, entry)| {
            let theirs = other.0.binary_search_by_key(&entry.0, |e| e.0).ok()?;
            // A first entry does not say where its term began.
            (mine == 0 || theirs == 0 || other.0[theirs] == *entry).then_some((mine, theirs))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acceptor_tests::history;

    type Entries = &'static [(u64, u64)];

    #[test]
    fn a_term_is_folded_only_if_the_next_one_wrote_committed_wal() {
        const ALL: Entries = &[(0, 50), (1, 50), (2, 80), (4, 120), (5, 200)];
        let table: [(u64, usize, Entries); 7] = [
            (300, 9, ALL),
            (300, 4, ALL),
            (300, 2, &[(2, 50), (4, 120), (5, 200)]),
            (300, 0, &[(4, 50), (5, 200)]),
            (200, 0, &[(2, 50), (4, 120), (5, 200)]),
            (80, 0, ALL),
            (50, 0, ALL),
        ];
        for (commit, keep, expected) in table {
            let folded = history(ALL).folded(Lsn(commit), keep);
            assert_eq!(folded, history(expected), "commit {commit}, keep {keep}");
        }
    }

    #[test]
    fn logs_diverge_after_their_newest_shared_term_however_they_are_folded() {
        let folded = history(&[(4, 50), (6, 200), (9, 260)]);
        let table: [(Entries, u64, Option<u64>, bool); 8] = [
            (&[(0, 50), (1, 50), (4, 120), (6, 200)], 300, Some(260), false),
            (&[(2, 50), (4, 120), (6, 200), (7, 230)], 300, Some(230), false),
            (&[(6, 50), (9, 260)], 300, Some(300), false),
            // The last folded term still counts as shared.
            (&[(0, 50), (1, 50), (4, 120)], 300, Some(200), false),
            (&[(4, 50)], 90, Some(90), false),
            (&[(0, 50), (1, 50), (2, 80)], 300, Some(50), true),
            // Term 5 forked before term 4 and never committed.
            (&[(1, 50), (2, 80), (5, 100)], 300, Some(50), true),
            (&[(0, 58), (4, 120)], 300, None, false),
        ];
        for (entries, end, common, predates) in table {
            let other = history(entries);
            assert_eq!(
                other.common_point(Lsn(end), &folded),
                common.map(Lsn),
                "{entries:?}"
            );
            assert_eq!(
                folded.common_point(Lsn(end), &other),
                common.map(Lsn),
                "{entries:?}"
            );
            assert_eq!(other.predates(&folded), predates, "{entries:?}");
            assert!(!folded.predates(&other), "{entries:?}");
        }
    }
}
