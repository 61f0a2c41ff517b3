//! Multixacts: sets of transactions that lock one row together (`access/transam/multixact.c`).
//!
//! Creating one stores where its members begin, where the next one's begin (which tells its own length), and the
//! members themselves, each with a status. Page zero records come before a page is used. A server of an older minor
//! version does not store the next one's offset and zeroes the next page only later; its records give the same
//! deltas in the order of its WAL, and the one offset that the late zeroing wipes is stored again by the next
//! multixact's own record, or by Postgres when it starts.

use lakebed_types::{PageKey, PgVersion, SlruKind};
use lakebed_wal::record::DecodedRecord;

use crate::delta::{MAX_MEMBER_STATUS, SlruDelta};
use crate::effects::{CatalogueChange, Effects};
use crate::error::Rule;
use crate::reader::Reader;
use crate::slru::{MEMBERS_PER_PAGE, PAGES_PER_SEGMENT, SlruCut, entries_per_page_in};

pub(crate) const ZERO_OFFSETS_PAGE: u8 = 0x00;
pub(crate) const ZERO_MEMBERS_PAGE: u8 = 0x10;
pub(crate) const CREATE_ID: u8 = 0x20;
pub(crate) const TRUNCATE_ID: u8 = 0x30;

const FIRST_MULTI: u32 = 1;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Created {
    pub(crate) multi: u32,
    /// Where its members begin.
    pub(crate) offset: u64,
    /// Transaction id and status.
    pub(crate) members: Vec<(u32, u8)>,
}

impl Created {
    /// Where the next one's members may begin.
    pub(crate) fn end_offset(&self, version: PgVersion) -> u64 {
        self.offset.wrapping_add(self.members.len() as u64) & last_offset(version)
    }
}

/// Before Postgres 19, offsets wrap around after this one.
fn last_offset(version: PgVersion) -> u64 {
    if version > PgVersion::V18 {
        u64::MAX
    } else {
        u32::MAX.into()
    }
}

/// The page that holds an entry, and the entry's slot in it.
fn locate(version: PgVersion, kind: SlruKind, entry: u64) -> (PageKey, u16) {
    let per_page = entries_per_page_in(version, kind);
    let page = entry / per_page;
    (PageKey::Slru { kind, page }, (entry % per_page) as u16)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Truncated {
    pub(crate) oldest_multi_db: u32,
    /// The oldest multixact that stays.
    pub(crate) oldest_multi: u32,
    first_member: u64,
    end_member: u64,
}

pub(crate) fn parse_create(record: &DecodedRecord) -> Result<Created, Rule> {
    let mut data = Reader::new(&record.main_data);
    let multi = data.u32()?;
    let offset = if record.version > PgVersion::V18 {
        data.skip(4)?; // padding of the C structure
        data.u64()?
    } else {
        data.u32()?.into()
    };
    if multi < FIRST_MULTI {
        return Err("a multixact id is zero");
    }
    let count = data.count(8)?;
    let mut members = Vec::with_capacity(count);
    for _ in 0..count {
        let (xid, status) = (data.u32()?, data.u32()?);
        let status = u8::try_from(status)
            .ok()
            .filter(|&status| status <= MAX_MEMBER_STATUS);
        members.push((
            xid,
            status.ok_or("a multixact member has a status that does not exist")?,
        ));
    }
    data.end()?;
    Ok(Created {
        multi,
        offset,
        members,
    })
}

pub(crate) fn parse_truncate(record: &DecodedRecord) -> Result<Truncated, Rule> {
    let mut data = Reader::new(&record.main_data);
    let oldest_multi_db = data.u32()?;
    let (oldest_multi, first_member, end_member) = if record.version > PgVersion::V18 {
        (data.u32()?, 0, data.u64()?)
    } else {
        data.u32()?; // where the range of offsets begins: nobody needs it
        (data.u32()?, data.u32()?.into(), data.u32()?.into())
    };
    let truncated = Truncated {
        oldest_multi_db,
        oldest_multi,
        first_member,
        end_member,
    };
    data.end()?;
    if truncated.oldest_multi < FIRST_MULTI {
        return Err("a multixact id is zero");
    }
    Ok(truncated)
}

pub(crate) fn effects(record: &DecodedRecord, record_type: u8, effects: &mut Effects) -> Result<(), Rule> {
    match record_type {
        ZERO_OFFSETS_PAGE | ZERO_MEMBERS_PAGE => {
            let kind = if record_type == ZERO_OFFSETS_PAGE {
                SlruKind::MultiXactOffsets
            } else {
                SlruKind::MultiXactMembers
            };
            let page = crate::slru_records::zeroed_page(record, kind)?;
            effects.slru.push((page, SlruDelta::ZeroPage));
        }
        CREATE_ID => {
            let created = parse_create(record)?;
            store_offsets(record.version, &created, effects);
            store_members(record.version, &created, effects);
        }
        _ => {
            let truncated = parse_truncate(record)?;
            let segment = |member: u64| member / u64::from(MEMBERS_PER_PAGE) / PAGES_PER_SEGMENT;
            effects.catalogue.push(CatalogueChange::SlruTruncated {
                kind: SlruKind::MultiXactMembers,
                cut: SlruCut::Segments {
                    first: segment(truncated.first_member),
                    end: segment(truncated.end_member),
                },
            });
            // One back, since the page of the oldest one may not exist yet; before the first comes the last.
            let before = match truncated.oldest_multi {
                FIRST_MULTI => u32::MAX,
                multi => multi - 1,
            };
            effects.catalogue.push(CatalogueChange::SlruTruncated {
                kind: SlruKind::MultiXactOffsets,
                cut: offsets_before(record.version, before),
            });
        }
    }
    Ok(())
}

/// The segments of offsets whose pages are all less than half the circle of IDs behind that of `multi`.
fn offsets_before(version: PgVersion, multi: u32) -> SlruCut {
    let per_page = entries_per_page_in(version, SlruKind::MultiXactOffsets);
    let page = u64::from(multi) / per_page;
    if version <= PgVersion::V18 {
        return SlruCut::Before { page };
    }
    // That variant assumes the pages of the earlier versions.
    let (segments, end) = ((1 << 32) / per_page / PAGES_PER_SEGMENT, page / PAGES_PER_SEGMENT);
    SlruCut::Segments {
        first: (end + segments / 2 + 1) % segments,
        end,
    }
}

/// The offset of this multixact and of the next: the one after the last is the first, and offset 0 is never used.
fn store_offsets(version: PgVersion, created: &Created, effects: &mut Effects) {
    let place = |multi: u32, offset: u64| {
        let (page, slot) = locate(version, SlruKind::MultiXactOffsets, multi.into());
        // An offset of eight bytes is stored as its two halves.
        let entries = match version > PgVersion::V18 {
            true => vec![(2 * slot, offset as u32), (2 * slot + 1, (offset >> 32) as u32)],
            false => vec![(slot, offset as u32)],
        };
        (page, entries)
    };
    let next = created.multi.wrapping_add(1).max(FIRST_MULTI);
    let (page, mut entries) = place(created.multi, created.offset);
    let (next_page, mut next) = place(next, created.end_offset(version).max(1));
    if page == next_page {
        entries.append(&mut next);
    }
    for (page, entries) in [(page, entries), (next_page, next)] {
        if !entries.is_empty() {
            effects.slru.push((page, SlruDelta::MultiOffsetsSet { entries }));
        }
    }
}

/// Members in runs of neighbours on one page.
fn store_members(version: PgVersion, created: &Created, effects: &mut Effects) {
    let (mut offset, mut rest) = (created.offset, created.members.as_slice());
    while !rest.is_empty() {
        let (page, first_slot) = locate(version, SlruKind::MultiXactMembers, offset);
        // The last page ends early, where the offsets begin anew.
        let room_on_page = MEMBERS_PER_PAGE - u32::from(first_slot);
        let room = u64::from(room_on_page).min((last_offset(version) - offset).saturating_add(1));
        let (run, later) = rest.split_at(rest.len().min(room as usize));
        let members = run.to_vec();
        effects
            .slru
            .push((page, SlruDelta::MembersSet { first_slot, members }));
        offset = offset.wrapping_add(run.len() as u64) & last_offset(version);
        rest = later;
    }
}

#[cfg(test)]
#[path = "multixact_tests.rs"]
mod tests;
