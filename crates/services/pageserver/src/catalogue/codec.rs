//! Entries of the catalogue as bytes, and as sections of layers.

use bytes::{Buf, BufMut, Bytes};
use lakebed_types::{ForkNumber, Lsn, RelTag, SlruKind};

use super::size_history::{Size, put_step, take_step};
use super::{CatalogueError, DatabasePlace, Entry};

const FORMAT: u8 = 1;

/// Entries as bytes: a format byte, then per entry LSN (8), kind (1) and fields, little-endian; texts and contents with
/// their length (4) before them. Sizes that a fork had one after another are one entry: see [`Encoded::add_sizes`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Encoded(Vec<u8>);

impl Default for Encoded {
    fn default() -> Encoded {
        Encoded(vec![FORMAT])
    }
}

impl Encoded {
    /// Of these entries.
    pub fn of(entries: &[(Lsn, Entry)]) -> Encoded {
        let mut encoded = Encoded::default();
        for (lsn, entry) in entries {
            encoded.add(*lsn, entry);
        }
        encoded
    }

    /// Whether there is no entry.
    pub fn is_empty(&self) -> bool {
        self.0.len() == 1
    }

    /// Bytes of the entries.
    pub(crate) fn bytes(&self) -> usize {
        self.0.len() - 1
    }

    /// Adds an entry.
    pub fn add(&mut self, lsn: Lsn, entry: &Entry) {
        let out = &mut self.0;
        out.put_u64_le(lsn.0);
        match entry {
            Entry::Size(rel, blocks) => {
                out.put_u8(1);
                put_rel(out, rel);
                out.put_u32_le(*blocks);
            }
            Entry::Dropped(rel) => {
                out.put_u8(2);
                put_rel(out, rel);
            }
            Entry::Reset(rel, from) => {
                out.put_u8(3);
                put_rel(out, rel);
                out.put_u32_le(*from);
            }
            Entry::DatabaseCopied { to, from } => {
                out.put_u8(4);
                [to.0, to.1, from.0, from.1]
                    .into_iter()
                    .for_each(|field| out.put_u32_le(field));
            }
            Entry::DatabaseGone(place) => {
                out.put_u8(5);
                [place.0, place.1]
                    .into_iter()
                    .for_each(|field| out.put_u32_le(field));
            }
            Entry::File(path, content) => {
                out.put_u8(if content.is_some() { 6 } else { 7 });
                put_bytes(out, path.as_bytes());
                content.iter().for_each(|content| put_bytes(out, content));
            }
            Entry::SlruPage(kind, page, exists) => {
                out.put_u8(8);
                out.put_u8(*kind as u8);
                out.put_u64_le(*page);
                out.put_u8(u8::from(*exists));
            }
            Entry::Time(micros) => {
                out.put_u8(9);
                out.put_i64_le(*micros);
            }
        }
    }

    /// Adds versions of a fork's size: an entry with the LSN of the first, the fork, and then [steps](put_step) from "it does not
    /// exist" at that LSN on, as bytes.
    pub fn add_sizes(&mut self, rel: RelTag, versions: impl Iterator<Item = Size>) {
        let mut versions = versions.peekable();
        while let Some(first) = versions.next() {
            if versions.peek().is_none() {
                return self.add(first.0, &size_entry(rel, first.1));
            }
            let (mut steps, mut last) = (Vec::new(), first);
            put_step(&mut steps, (first.0, None), first);
            for version in versions.by_ref().take(SIZES_AT_MOST) {
                put_step(&mut steps, last, version);
                last = version;
            }
            let out = &mut self.0;
            out.put_u64_le(first.0.0);
            out.put_u8(10);
            put_rel(out, &rel);
            put_bytes(out, &steps);
        }
    }

    /// As sections of a layer: a byte that says whether the next section goes on with these (1) or not (0), then a part of the
    /// bytes. Sections of several layers may follow each other.
    pub fn to_sections(&self) -> Vec<Bytes> {
        let mut parts = self.0.chunks(SECTION_BYTES).peekable();
        let mut sections = Vec::new();
        while let Some(part) = parts.next() {
            let mut section = Vec::with_capacity(1 + part.len());
            section.push(u8::from(parts.peek().is_some()));
            section.extend_from_slice(part);
            sections.push(section.into());
        }
        sections
    }
}

/// Bytes of a section, but for the last of a run. A layer takes no section of any size.
const SECTION_BYTES: usize = 8 << 20;

/// Sizes in one entry, which keeps its length within its field.
const SIZES_AT_MOST: usize = 1 << 20;

fn size_entry(rel: RelTag, size: Option<u32>) -> Entry {
    size.map_or(Entry::Dropped(rel), |blocks| Entry::Size(rel, blocks))
}

/// Reads what [`Encoded::to_sections`] gave, of one layer or several: entries about the same thing are in LSN order.
///
/// # Errors
/// See [`CatalogueError`]; `take` got some entries then.
pub fn read(sections: Vec<Bytes>, mut take: impl FnMut(Lsn, Entry)) -> Result<(), CatalogueError> {
    let mut open = Vec::new();
    for mut section in sections {
        let more = section.try_get_u8();
        let more = more.map_err(|_| CatalogueError("a section is empty"))?;
        open.extend_from_slice(&section);
        match more {
            0 => decode(std::mem::take(&mut open).into(), &mut take)?,
            1 => {}
            _ => return Err(CatalogueError("a section is of unknown kind")),
        }
    }
    match open.is_empty() {
        true => Ok(()),
        false => Err(CatalogueError("the last section is missing")),
    }
}

fn put_rel(out: &mut Vec<u8>, rel: &RelTag) {
    [rel.spcnode, rel.dbnode, rel.relnode]
        .into_iter()
        .for_each(|field| out.put_u32_le(field));
    out.put_u8(rel.fork as u8);
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_u32_le(bytes.len() as u32);
    out.extend_from_slice(bytes);
}

/// Reads the bytes of [`Encoded`].
///
/// # Errors
/// See [`CatalogueError`].
fn decode(mut input: Bytes, take: &mut impl FnMut(Lsn, Entry)) -> Result<(), CatalogueError> {
    let cut = |_| CatalogueError("an entry is truncated");
    if input.try_get_u8().map_err(cut)? != FORMAT {
        return Err(CatalogueError("unknown version"));
    }
    while input.has_remaining() {
        let lsn = Lsn(input.try_get_u64_le().map_err(cut)?);
        let kind = input.try_get_u8().map_err(cut)?;
        let input = &mut input;
        let entry = match kind {
            1 => Entry::Size(get_rel(input)?, input.try_get_u32_le().map_err(cut)?),
            2 => Entry::Dropped(get_rel(input)?),
            3 => Entry::Reset(get_rel(input)?, input.try_get_u32_le().map_err(cut)?),
            4 => Entry::DatabaseCopied {
                to: get_place(input)?,
                from: get_place(input)?,
            },
            5 => Entry::DatabaseGone(get_place(input)?),
            6 | 7 => {
                let path = String::from_utf8(get_bytes(input)?.to_vec());
                let path = path.map_err(|_| CatalogueError("a path is not UTF-8"))?;
                let content = if kind == 6 { Some(get_bytes(input)?) } else { None };
                // A slice would keep the whole layer in memory.
                Entry::File(path, content.map(|content| Bytes::copy_from_slice(&content)))
            }
            8 => {
                let number = usize::from(input.try_get_u8().map_err(cut)?);
                let kind = *SlruKind::ALL.get(number).ok_or(CatalogueError("unknown SLRU"))?;
                let page = input.try_get_u64_le().map_err(cut)?;
                Entry::SlruPage(kind, page, input.try_get_u8().map_err(cut)? != 0)
            }
            9 => Entry::Time(input.try_get_i64_le().map_err(cut)?),
            10 => {
                let (rel, mut steps) = (get_rel(input)?, get_bytes(input)?);
                let mut last = (lsn, None);
                while steps.has_remaining() {
                    last = take_step(&mut steps, last).ok_or(CatalogueError("sizes are corrupt"))?;
                    take(last.0, size_entry(rel, last.1));
                }
                continue;
            }
            _ => return Err(CatalogueError("unknown kind of entry")),
        };
        take(lsn, entry);
    }
    Ok(())
}

fn get_place(input: &mut Bytes) -> Result<DatabasePlace, CatalogueError> {
    let cut = |_| CatalogueError("an entry is truncated");
    Ok((
        input.try_get_u32_le().map_err(cut)?,
        input.try_get_u32_le().map_err(cut)?,
    ))
}

fn get_rel(input: &mut Bytes) -> Result<RelTag, CatalogueError> {
    let cut = |_| CatalogueError("an entry is truncated");
    let (spcnode, dbnode) = get_place(input)?;
    let relnode = input.try_get_u32_le().map_err(cut)?;
    let fork =
        ForkNumber::from_number(input.try_get_u8().map_err(cut)?).ok_or(CatalogueError("unknown fork"))?;
    Ok(RelTag {
        spcnode,
        dbnode,
        relnode,
        fork,
    })
}

fn get_bytes(input: &mut Bytes) -> Result<Bytes, CatalogueError> {
    let length = input
        .try_get_u32_le()
        .map_err(|_| CatalogueError("an entry is truncated"))? as usize;
    if length > input.len() {
        Err(CatalogueError("an entry is truncated"))
    } else {
        Ok(input.split_to(length))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::tests::rel;

    #[test]
    fn entries_round_trip_and_cuts_are_refused() {
        let entries = vec![
            (Lsn(1), Entry::Size(rel(5, 9), 7)),
            (Lsn(2), Entry::Dropped(rel(5, 9))),
            (Lsn(3), Entry::Reset(rel(5, 9), 4)),
            (
                Lsn(4),
                Entry::DatabaseCopied {
                    to: (1663, 7),
                    from: (1663, 1),
                },
            ),
            (Lsn(5), Entry::DatabaseGone((1663, 7))),
            (
                Lsn(6),
                Entry::File("a/b".to_owned(), Some(Bytes::from_static(b"x"))),
            ),
            (Lsn(7), Entry::File("a/b".to_owned(), None)),
            (Lsn(8), Entry::SlruPage(SlruKind::MultiXactMembers, 12, true)),
            (Lsn(9), Entry::Time(-5)),
        ];
        let mut encoded = Encoded::of(&entries);
        let sizes = [(8, Some(3)), (8, Some(4)), (900, None), (901, Some(0))];
        let sizes = sizes.map(|(lsn, size)| (Lsn(lsn), size));
        encoded.add_sizes(rel(5, 1), sizes.into_iter());
        let all = sizes.map(|(lsn, size)| (lsn, size_entry(rel(5, 1), size)));
        let bytes = Bytes::from(encoded.0);
        let mut found = Vec::new();
        decode(bytes.clone(), &mut |lsn, entry| found.push((lsn, entry))).unwrap();
        assert_eq!(found, [entries, all.to_vec()].concat());
        for cut in 1..3 {
            assert!(decode(bytes.slice(..bytes.len() - cut), &mut |_, _| {}).is_err());
        }
    }
}
