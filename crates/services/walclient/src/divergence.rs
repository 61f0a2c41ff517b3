//! Whether a server's WAL continues a branch's, and where the two fork.
//!
//! Equal LSNs prove nothing, and all of Lakebed's WAL is on timeline 1, so the bytes are compared. Each record has a checksum and
//! the position of its predecessor. Either side may have removed old WAL, and a source that is itself a branch sends zeros for
//! what precedes its branch point.

use anyhow::ensure;
use lakebed_control_client::Branch;
use lakebed_pgtls::connection::Connection;
use lakebed_pgwire::Backend;
use lakebed_pgwire::replication::{self, Walsender};
use lakebed_types::Lsn;
use lakebed_wal::page::{WAL_PAGE_BYTES, header_bytes};

use crate::branch_wal::{Reader, is_removed};
use crate::server::{Server, UNDEFINED_FILE};
use crate::wal_timeline::{History, Relabel};

/// How much is compared before a record, and of it. Two idle servers can write some identical records after their fork.
const WINDOW_BYTES: u64 = 64 << 10;

/// What the server has in place of the branch's WAL up to a record's end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Same,
    Different,
    /// It precedes the server's branch point, or the server switched segments before it.
    Zeros,
    /// One side does not have that WAL.
    Removed,
}

/// Compares the last record of a branch that ends at or before an LSN, and returns its end too.
pub trait Probe {
    async fn probe(&mut self, at: Lsn) -> anyhow::Result<(Lsn, Verdict)>;
}

/// A branch with its ancestors, and a server that was identified after the branch's end was read.
pub struct Comparison<'a> {
    pub lineage: &'a [Branch],
    pub connection: &'a mut Connection,
    pub server: Server,
    pub history: &'a History,
}

impl Probe for Comparison<'_> {
    async fn probe(&mut self, mut at: Lsn) -> anyhow::Result<(Lsn, Verdict)> {
        let (reader, start, end) = loop {
            let Some(mut reader) = Reader::open(self.lineage, at).await? else {
                return Ok((at, Verdict::Removed));
            };
            match reader.record(at).await? {
                (start, end) if start.is_valid() => break (reader, start, end),
                _ => at = reader.branch.start,
            }
        };
        if end > self.server.flush {
            return Ok((end, Verdict::Different));
        }
        let segment_bytes = reader.branch.segment_bytes;
        let segment = |lsn: Lsn| Lsn(lsn.0 - lsn.segment_offset(segment_bytes.into()));
        // The slot need not retain the segment in which the record starts.
        let continued = Some(segment(end)).filter(|lsn| start < *lsn && *lsn < end);
        for start in [Some(start), continued].into_iter().flatten() {
            let from = Lsn(start.0.saturating_sub(WINDOW_BYTES))
                .max(segment(start))
                .max(reader.branch.start);
            let to = end.min(Lsn(start.0 + WINDOW_BYTES));
            // A new timeline copies the beginning of its first segment from its parent.
            if let Some(theirs) = self.read(self.history.timeline_at(start), from, to).await? {
                let ours = reader.read(from, to).await?;
                return Ok((end, compare(&ours, &theirs, from, start, segment_bytes)));
            }
        }
        Ok((end, Verdict::Removed))
    }
}

impl Comparison<'_> {
    /// The server's WAL, or less if the timeline ends before `to`. `None` if it was removed.
    async fn read(&mut self, timeline: u32, from: Lsn, to: Lsn) -> anyhow::Result<Option<Vec<u8>>> {
        let command = format!("START_REPLICATION PHYSICAL {from} TIMELINE {timeline}");
        self.connection.stream(&command).await?;
        let (mut wal, mut relabel, length) = (Vec::new(), Relabel::new(1), (to.0 - from.0) as usize);
        while wal.len() < length {
            let data = match self.connection.receive_soon("comparing WAL").await {
                Ok(Backend::CopyData(data)) => data,
                Ok(Backend::CopyDone) => break,
                Ok(_) => anyhow::bail!("the server is shutting down"),
                Err(error) if error.code() == Some(UNDEFINED_FILE) => {
                    self.connection.end_stream().await?;
                    return Ok(None);
                }
                Err(error) => return Err(error.into()),
            };
            if let Walsender::Wal { begin, bytes, .. } = replication::parse(data)? {
                ensure!(
                    begin.0 == from.0 + wal.len() as u64,
                    "the server sent WAL at {begin} out of order"
                );
                wal.extend_from_slice(&relabel.apply(begin, bytes));
            }
        }
        self.connection.end_stream().await?;
        wal.truncate(length);
        Ok(Some(wal))
    }
}

/// Compares WAL that begins at `from`, and whose last record begins at `record`. Page headers do not count.
fn compare(ours: &[u8], theirs: &[u8], from: Lsn, record: Lsn, segment_bytes: u32) -> Verdict {
    if ours.len() != theirs.len() {
        return Verdict::Different;
    }
    let is_data = |lsn: u64| {
        lsn % WAL_PAGE_BYTES >= header_bytes(Lsn(lsn - lsn % WAL_PAGE_BYTES), segment_bytes) as u64
    };
    let data = (from.0..)
        .zip(ours.iter().zip(theirs))
        .filter(|(lsn, _)| is_data(*lsn));
    if data.clone().all(|(_, (_, theirs))| *theirs == 0) && data.clone().any(|(_, (ours, _))| *ours != 0) {
        return Verdict::Zeros;
    }
    let mut known = data.skip_while(|(lsn, (_, theirs))| *lsn < record.0 && **theirs == 0);
    match known.all(|(_, (ours, theirs))| ours == theirs) {
        true => Verdict::Same,
        false => Verdict::Different,
    }
}

/// The end of the last record between `oldest` and `end` that both sides have, by bisection. The branch's WAL up to `end` must
/// differ from the server's. `promotions` are tried first. `None` if no common record can be shown.
pub async fn find_fork(
    wal: &mut impl Probe,
    oldest: Lsn,
    end: Lsn,
    promotions: &[Lsn],
) -> anyhow::Result<Option<Lsn>> {
    let (mut low, mut high, mut fork) = (oldest.0, end.0, None);
    while low + 1 < high {
        let promotion = promotions.iter().find(|lsn| low < lsn.0 && lsn.0 < high);
        let at = promotion.map_or(low.midpoint(high), |lsn| lsn.0);
        let probed = match wal.probe(Lsn(at)).await {
            Err(error) if fork.is_none() && is_removed(&error) => (Lsn(at), Verdict::Removed),
            probed => probed?,
        };
        match probed {
            (end, Verdict::Same) => (low, fork) = (at, Some(end)),
            // WAL is removed from its beginning.
            (_, Verdict::Removed | Verdict::Zeros) if fork.is_none() => low = at,
            (end, _) => high = end.0.min(at),
        }
    }
    Ok(fork)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records of 80 bytes, of which the server has those after `removed` up to `fork`.
    struct Forked {
        removed: u64,
        fork: u64,
        probes: u32,
    }

    impl Probe for Forked {
        async fn probe(&mut self, at: Lsn) -> anyhow::Result<(Lsn, Verdict)> {
            self.probes += 1;
            let end = at.0 - at.0 % 80;
            let verdict = match end {
                _ if end <= self.removed => Verdict::Removed,
                _ if end <= self.fork => Verdict::Same,
                _ => Verdict::Different,
            };
            Ok((Lsn(end), verdict))
        }
    }

    #[tokio::test]
    async fn a_fork_is_found_in_terabytes_with_a_few_probes_or_not_at_all() {
        const END: u64 = 80 << 36;
        for fork in [80, 8000, END / 2, END - 80] {
            for removed in [0, fork - 80, fork, fork + 80] {
                for promotions in [&[][..], &[Lsn(fork)], &[Lsn(fork + 800), Lsn(fork - 80)]] {
                    let mut wal = Forked {
                        removed,
                        fork,
                        probes: 0,
                    };
                    let found = find_fork(&mut wal, Lsn(0), Lsn(END), promotions).await.unwrap();
                    assert_eq!(found, (removed < fork).then_some(Lsn(fork)));
                    assert!(wal.probes <= 45, "{}", wal.probes);
                }
            }
        }
    }

    #[test]
    fn only_leading_zeros_and_page_headers_may_differ() {
        let ours = [7; 400];
        for (range, value, expected) in [
            (0..0, 0, Verdict::Same),
            (192..216, 9, Verdict::Same),
            (0..320, 0, Verdict::Same),
            (0..321, 0, Verdict::Different),
            (0..400, 0, Verdict::Zeros),
            (8..9, 0, Verdict::Different),
            (399..400, 9, Verdict::Different),
        ] {
            let mut theirs = ours;
            theirs[range.clone()].fill(value);
            assert_eq!(
                compare(&ours, &theirs, Lsn(8000), Lsn(8320), 1 << 24),
                expected,
                "{range:?}"
            );
        }
        assert_eq!(
            compare(&ours, &ours[..392], Lsn(8000), Lsn(8320), 1 << 24),
            Verdict::Different
        );
    }
}
