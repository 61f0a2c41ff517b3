//! Collecting the values that a read must replay.

use bytes::Bytes;
use lakebed_types::Lsn;

use crate::format::ImageBlock;
use crate::{SinceImage, Stored, Value, ValueKind, stored};

/// Room is made for so many values at first: most chains have fewer, in two layers or three.
const USUAL_LENGTH: usize = 16;

/// The values of one page in `(floor, upto]` that are needed to build its version at `upto`: from the newest value that
/// stands alone, onward. Layers are offered from the newest to the oldest.
#[derive(Debug)]
pub struct Chain {
    floor: Lsn,
    upto: Lsn,
    newest_first: Vec<Place>,
    /// What the values lie in: a count of references each would cost more than reading them.
    memory: Vec<Bytes>,
    complete: bool,
    allows_block: bool,
    block: Option<ImageBlock>,
}

/// Where a value is.
#[derive(Clone, Copy, Debug)]
struct Place {
    lsn: Lsn,
    kind: ValueKind,
    /// Number in the chain's memory, and the body's bytes there.
    memory: u32,
    start: u32,
    end: u32,
}

impl Chain {
    /// A chain for the version at `upto`. Values at or below `floor` belong to an earlier life of the page (before a
    /// truncation or drop) and are not seen.
    pub fn new(floor: Lsn, upto: Lsn) -> Chain {
        Chain {
            floor,
            upto,
            newest_first: Vec::new(),
            memory: Vec::new(),
            complete: floor >= upto,
            allows_block: false,
            block: None,
        }
    }

    /// Lets a layer complete the chain with an undecoded block instead of values. The caller must then try [`Chain::take_block`] first.
    pub fn allow_block(&mut self) {
        self.allows_block = true;
    }

    /// The block that is the whole chain, if there is one.
    pub fn take_block(&mut self) -> Option<ImageBlock> {
        self.block.take()
    }

    /// Whether a block is allowed, and an image at this LSN would be the whole chain.
    pub(crate) fn accepts_block(&self, image_lsn: impl FnOnce() -> Option<Lsn>) -> bool {
        self.allows_block
            && self.is_empty()
            && image_lsn().is_some_and(|lsn| self.floor < lsn && lsn <= self.upto)
    }

    pub(crate) fn complete_with(&mut self, block: ImageBlock) {
        (self.block, self.complete) = (Some(block), true);
    }

    /// The LSN that is read; lower once the chain goes on in a parent timeline.
    pub fn upto(&self) -> Lsn {
        self.upto
    }

    /// Whether nothing older can matter.
    pub fn is_complete(&self) -> bool {
        self.complete
    }

    /// Offers the values of the next older layer, oldest first.
    pub fn offer(&mut self, values: impl IntoIterator<IntoIter: DoubleEndedIterator<Item = (Lsn, Value)>>) {
        let mut values = values.into_iter().rev();
        while let Some((lsn, value)) = values.next().filter(|_| !self.complete) {
            if self.wants(lsn, value.kind) {
                self.newest_first.push(Place {
                    lsn,
                    kind: value.kind,
                    memory: self.memory.len() as u32,
                    start: 0,
                    end: value.body.len() as u32,
                });
                self.memory.push(value.body);
            }
        }
    }

    /// As [`Chain::offer`], of values in their [stored form](crate::stored). The number of values.
    ///
    /// # Errors
    /// What is wrong with them; none of them is taken.
    pub(crate) fn offer_stored(&mut self, values: Bytes) -> Result<u32, &'static str> {
        let (first, memory) = (self.newest_first.len(), self.memory.len() as u32);
        if first == 0 {
            self.newest_first.reserve(USUAL_LENGTH);
        }
        // No block is as long as four gigabytes.
        let count = stored::places(&values, |lsn, kind, body| {
            self.newest_first.push(Place {
                lsn,
                kind,
                memory,
                start: body.start as u32,
                end: body.end as u32,
            });
        });
        self.memory.push(values);
        if count.is_err() {
            self.newest_first.truncate(first);
        }
        self.newest_first[first..].reverse();
        let mut wanted = first;
        for at in first..self.newest_first.len() {
            let place = self.newest_first[at];
            if self.wants(place.lsn, place.kind) {
                self.newest_first[wanted] = place;
                wanted += 1;
            }
        }
        self.newest_first.truncate(wanted);
        count
    }

    /// Whether the next older value belongs to the chain, which may end with it.
    fn wants(&mut self, lsn: Lsn, kind: ValueKind) -> bool {
        self.complete |= lsn <= self.floor;
        let wanted = !self.complete && lsn <= self.upto;
        self.complete |= wanted && kind.stands_alone();
        wanted
    }

    /// Tells that every layer down to `lsn` has been offered: below the floor there is nothing to see.
    pub fn reached(&mut self, lsn: Lsn) {
        self.complete |= lsn <= self.floor;
    }

    /// Goes on in the parent timeline, where only versions up to the branch point are seen.
    pub fn limit(&mut self, branch: Lsn) {
        self.upto = self.upto.min(branch);
        self.complete |= self.floor >= self.upto;
    }

    /// LSN of the newest value.
    pub fn newest(&self) -> Option<Lsn> {
        self.newest_first.first().map(|place| place.lsn)
    }

    /// What is replayed on top of the value that stands alone, or of zeros.
    pub fn since_image(&self) -> SinceImage {
        let mut since = SinceImage::default();
        self.values()
            .for_each(|value| since.add(value.kind, value.body.len()));
        since
    }

    /// Number of values so far.
    pub fn len(&self) -> usize {
        self.newest_first.len()
    }

    /// Whether there is no value.
    pub fn is_empty(&self) -> bool {
        self.newest_first.is_empty()
    }

    /// Whether the oldest value stands alone; without it the page begins as zeros.
    pub fn has_base(&self) -> bool {
        self.newest_first
            .last()
            .is_some_and(|place| place.kind.stands_alone())
    }

    /// The image that is all there is, where it lies: whoever keeps it keeps what lies around it as well.
    pub fn image_alone(&self) -> Option<Bytes> {
        let [place] = self.newest_first.as_slice() else {
            return None;
        };
        let memory = self.memory.get(place.memory as usize);
        let memory = memory.filter(|_| place.kind == ValueKind::Image)?;
        Some(memory.slice(place.start as usize..place.end as usize))
    }

    /// The values, oldest first.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = Stored<'_>> + Clone {
        let value = |place: &Place| Stored {
            lsn: place.lsn,
            kind: place.kind,
            body: &self.memory[place.memory as usize][place.start as usize..place.end as usize],
        };
        self.newest_first.iter().rev().map(value)
    }

    /// As [`Chain::values`], with memory of their own.
    pub fn into_values(self) -> impl Iterator<Item = (Lsn, Value)> {
        let Chain {
            newest_first, memory, ..
        } = self;
        newest_first.into_iter().rev().map(move |place| {
            let body = memory[place.memory as usize].slice(place.start as usize..place.end as usize);
            let kind = place.kind;
            (place.lsn, Value { kind, body })
        })
    }
}
