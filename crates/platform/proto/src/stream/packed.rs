//! Packed responses: each page has its own checksum, and may be in the form in which a layer stores it.
//!
//! A reader requests them with a field that older pageservers ignore. The response is a [frame with a payload](crate::frame): a table with an
//! entry for each key, then the bytes of all pages.

use bytes::Bytes;
use prost::Message;
use twox_hash::XxHash3_64;

use crate::v1;

/// [`v1::GetPagesRequest`] as it is sent, with a field that the released type lacks.
#[derive(Message)]
pub struct PageRequest {
    #[prost(uint64, tag = "1")]
    request_id: u64,
    #[prost(message, optional, tag = "2")]
    shard: Option<v1::ShardRef>,
    #[prost(bytes = "bytes", tag = "3")]
    timeline: Bytes,
    #[prost(message, optional, tag = "4")]
    at: Option<v1::ReadPoint>,
    #[prost(bytes = "bytes", repeated, tag = "5")]
    keys: Vec<Bytes>,
    #[prost(bool, tag = "6")]
    accepts_packed: bool,
}

impl PageRequest {
    pub(super) fn packed(request: v1::GetPagesRequest) -> PageRequest {
        let v1::GetPagesRequest {
            request_id,
            shard,
            timeline,
            at,
            keys,
        } = request;
        PageRequest {
            request_id,
            shard,
            timeline,
            at,
            keys,
            accepts_packed: true,
        }
    }

    /// The request, and whether its sender accepts a packed response.
    pub fn into_parts(self) -> (v1::GetPagesRequest, bool) {
        let PageRequest {
            request_id,
            shard,
            timeline,
            at,
            keys,
            accepts_packed,
        } = self;
        (
            v1::GetPagesRequest {
                request_id,
                shard,
                timeline,
                at,
                keys,
            },
            accepts_packed,
        )
    }
}

/// What the bytes of a [`PackedPage`] are. A further form needs a further field in the request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Form {
    /// The page.
    #[default]
    Page = 0,
    /// [`BLOCK_PREFIX_BYTES`] that begin with the encoded key, then the page.
    Block = 1,
    /// The same as one LZ4 block.
    Lz4Block = 2,
}

/// The bytes before the page in [`Form::Block`].
pub const BLOCK_PREFIX_BYTES: usize = 39;

/// The result for one key.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct PackedPage {
    /// The status, and the bytes in their `form`.
    pub result: v1::PageResult,
    /// How to decode the bytes.
    pub form: Form,
    /// Of the bytes; the receiver must verify it. It is `None` before sending if it is yet to be computed, and afterwards if the frame's
    /// checksum covered the bytes.
    pub xxh3: Option<u64>,
    /// The receiver must set Postgres's data checksum in the decoded block.
    pub needs_data_checksum: bool,
}

impl From<v1::PageResult> for PackedPage {
    fn from(result: v1::PageResult) -> PackedPage {
        PackedPage {
            result,
            ..PackedPage::default()
        }
    }
}

/// As [`v1::GetPagesResponse`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PackedResponse {
    /// That of the request.
    pub request_id: u64,
    /// The LSN at which the pages were read.
    pub served_lsn: u64,
    /// In the order of the keys.
    pub pages: Vec<PackedPage>,
}

#[derive(Message)]
pub(crate) struct Table {
    #[prost(uint64, tag = "1")]
    request_id: u64,
    #[prost(uint64, tag = "2")]
    served_lsn: u64,
    #[prost(message, repeated, tag = "3")]
    entries: Vec<Entry>,
}

#[derive(Message)]
struct Entry {
    #[prost(int32, tag = "1")]
    status: i32,
    #[prost(uint32, tag = "2")]
    length: u32,
    #[prost(string, tag = "3")]
    message: String,
    #[prost(uint32, tag = "4")]
    form: u32,
    #[prost(fixed64, tag = "5")]
    xxh3: u64,
    #[prost(bool, tag = "6")]
    needs_data_checksum: bool,
}

impl PackedResponse {
    /// See the fields.
    pub fn new(request_id: u64, served_lsn: u64, pages: Vec<PackedPage>) -> PackedResponse {
        PackedResponse {
            request_id,
            served_lsn,
            pages,
        }
    }

    /// For a reader that accepts no packed response. `None` unless every form is [`Form::Page`].
    pub fn into_plain(self) -> Option<v1::GetPagesResponse> {
        let plain = |page: PackedPage| (page.form == Form::Page).then_some(page.result);
        Some(v1::GetPagesResponse {
            request_id: self.request_id,
            served_lsn: self.served_lsn,
            pages: self.pages.into_iter().map(plain).collect::<Option<_>>()?,
        })
    }

    pub(crate) fn table(&self) -> Table {
        let entry = |page: &PackedPage| Entry {
            status: page.result.status,
            length: page.result.page.len() as u32,
            message: page.result.message.clone(),
            form: page.form as u32,
            xxh3: page
                .xxh3
                .unwrap_or_else(|| XxHash3_64::oneshot(&page.result.page)),
            needs_data_checksum: page.needs_data_checksum,
        };
        Table {
            request_id: self.request_id,
            served_lsn: self.served_lsn,
            entries: self.pages.iter().map(entry).collect(),
        }
    }

    /// `None` if the table does not describe the payload.
    pub(super) fn of_table(table: Table, mut payload: Bytes) -> Option<PackedResponse> {
        let mut pages = Vec::with_capacity(table.entries.len());
        for entry in table.entries {
            let length = Some(entry.length as usize).filter(|length| *length <= payload.len())?;
            pages.push(PackedPage {
                result: v1::PageResult {
                    status: entry.status,
                    page: payload.split_to(length),
                    message: entry.message,
                },
                form: *[Form::Page, Form::Block, Form::Lz4Block].get(entry.form as usize)?,
                xxh3: Some(entry.xxh3),
                needs_data_checksum: entry.needs_data_checksum,
            });
        }
        payload
            .is_empty()
            .then(|| PackedResponse::new(table.request_id, table.served_lsn, pages))
    }
}

impl From<v1::GetPagesResponse> for PackedResponse {
    fn from(response: v1::GetPagesResponse) -> PackedResponse {
        let pages = response.pages.into_iter().map(PackedPage::from).collect();
        PackedResponse::new(response.request_id, response.served_lsn, pages)
    }
}
