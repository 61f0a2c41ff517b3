//! Reads the response to a simple query in limited memory. A message can have a gigabyte, so none is buffered whole.
//!
//! What exceeds a limit is read and discarded, so that a limit on the output never changes what a statement does.

use std::io::{self, ErrorKind};

use lakebed_pgwire::raw::split_text;
use tokio::io::{AsyncBufRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, Take, copy_buf, sink};
use tokio_postgres::types::Type;

use super::outcome::{QueryColumn, QueryMessage, QueryOutcome, QueryStatus, StatementResult, TruncatedValue};

const MAX_VALUE_BYTES: usize = 64 << 10;

const MAX_RESULT_BYTES: usize = 8 << 20;

const MAX_NOTICES: usize = 100;

const MAX_NOTICE_BYTES: usize = 16 << 10;

/// Enough to describe 1,664 columns.
const MAX_MESSAGE_BYTES: usize = 256 << 10;

/// More than fit into a request.
const MAX_STATEMENTS: usize = 32 << 10;

const MAX_TAG_BYTES: usize = 64;

const COPY_FAIL: &[u8] = b"f\0\0\0\x15use psql's \\copy\0";

/// The type and body of the next message.
pub(super) async fn message<S: AsyncBufRead + Unpin>(stream: &mut S) -> io::Result<(u8, Take<&mut S>)> {
    let (kind, length) = (stream.read_u8().await?, stream.read_u32().await?);
    let length = length.checked_sub(4).ok_or(ErrorKind::InvalidData)?;
    Ok((kind, stream.take(length.into())))
}

/// Consumes `part`, and returns at most its first `limit` bytes.
pub(super) async fn head(part: &mut Take<impl AsyncBufRead + Unpin>, limit: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; limit.min(part.limit() as usize)];
    part.read_exact(&mut bytes).await?;
    copy_buf(part, &mut sink()).await?;
    match part.limit() {
        0 => Ok(bytes),
        _ => Err(ErrorKind::UnexpectedEof.into()),
    }
}

pub(super) struct Reader {
    pub outcome: QueryOutcome,
    max_rows: usize,
    used_bytes: usize,
    /// The present statement's values are not text.
    is_binary: bool,
}

impl Reader {
    pub fn new(max_rows: usize) -> Reader {
        Reader {
            outcome: QueryOutcome::default(),
            max_rows,
            used_bytes: 0,
            is_binary: false,
        }
    }

    /// Reads up to ReadyForQuery.
    pub async fn read(&mut self, stream: &mut (impl AsyncBufRead + AsyncWrite + Unpin)) -> io::Result<()> {
        while self.outcome.results.len() <= MAX_STATEMENTS {
            let (kind, mut body) = message(stream).await?;
            match kind {
                b'D' | b'd' => self.row(kind == b'd', &mut body).await?,
                b'T' => self
                    .describe(&head(&mut body, MAX_MESSAGE_BYTES).await?)
                    .ok_or(ErrorKind::InvalidData)?,
                b'H' => {
                    self.is_binary = body.read_u8().await? != 0;
                    self.statement().columns = vec![column(b"line", Type::TEXT.oid())];
                }
                b'C' => {
                    let tag = head(&mut body, MAX_TAG_BYTES).await?;
                    self.statement().command = Some(String::from_utf8_lossy(&tag).replace('\0', ""));
                }
                b'N' if self.outcome.notices.len() == MAX_NOTICES => self.outcome.truncated = true,
                b'N' | b'E' => {
                    self.outcome.truncated |= body.limit() > MAX_NOTICE_BYTES as u64;
                    let message = QueryMessage::parse(&head(&mut body, MAX_NOTICE_BYTES).await?);
                    match kind {
                        b'N' => self.outcome.notices.push(message),
                        _ => (self.outcome.status, self.outcome.error) = (QueryStatus::Error, Some(message)),
                    }
                }
                b'G' => {
                    body.get_mut().write_all(COPY_FAIL).await?;
                    body.get_mut().flush().await?;
                }
                b'Z' => {
                    self.outcome.rolled_back = body.read_u8().await? != b'I' || self.has_undone_statements();
                    return Ok(());
                }
                _ => {}
            }
            head(&mut body, 0).await?;
        }
        Err(ErrorKind::InvalidData.into())
    }

    /// An error also undoes the earlier statements of an implicit transaction.
    fn has_undone_statements(&self) -> bool {
        let last = self
            .outcome
            .results
            .iter()
            .rev()
            .find_map(|result| result.command.as_deref());
        self.outcome.error.is_some()
            && last.is_some_and(|tag| !matches!(tag, "COMMIT" | "ROLLBACK" | "PREPARE TRANSACTION"))
    }

    /// The result of the statement that is running.
    fn statement(&mut self) -> &mut StatementResult {
        let results = &mut self.outcome.results;
        if results.last().is_none_or(|last| last.command.is_some()) {
            results.push(StatementResult::default());
        }
        results.last_mut().expect("it is not empty")
    }

    /// Whether the result has room for this much more.
    fn charge(&mut self, bytes: usize) -> bool {
        self.used_bytes = self.used_bytes.saturating_add(bytes);
        self.used_bytes <= MAX_RESULT_BYTES
    }

    fn truncate(&mut self) {
        self.statement().truncated = true;
        self.outcome.truncated = true;
    }

    fn describe(&mut self, body: &[u8]) -> Option<()> {
        let (mut rest, mut columns) = (body.get(2..)?, Vec::new());
        while !rest.is_empty() {
            let (name, after) = split_text(rest)?;
            let (fields, after) = after.split_first_chunk::<18>()?;
            columns.push(column(name, u32::from_be_bytes(*fields[6..].first_chunk()?)));
            (self.is_binary, rest) = (fields[17] != 0, after);
        }
        match self.charge(body.len() + size_of_val(&columns[..])) {
            true => self.statement().columns = columns,
            false => self.truncate(),
        }
        Some(())
    }

    /// A line of `COPY` is a row with one value.
    async fn row(&mut self, is_copy: bool, body: &mut Take<impl AsyncBufRead + Unpin>) -> io::Result<()> {
        self.statement().row_count += 1;
        let row = self.statement().rows.len();
        if row == self.max_rows || !self.charge(size_of::<Vec<()>>()) {
            self.truncate();
            return Ok(());
        }
        let count = if is_copy { 1 } else { body.read_u16().await?.into() };
        let (mut values, mut cut) = (Vec::with_capacity(count), Vec::new());
        for column in 0..count {
            let length = match is_copy {
                true => Some(body.limit() as usize),
                false => usize::try_from(body.read_i32().await?).ok(),
            };
            let mut value = None;
            if let Some(bytes) = length {
                let start = head(&mut (&mut *body).take(bytes as u64), MAX_VALUE_BYTES).await?;
                let is_cut = start.len() < bytes;
                cut.extend(is_cut.then_some(TruncatedValue { row, column, bytes }));
                value = Some(text(&start, is_cut, self.is_binary));
            }
            if !self.charge(size_of_val(&value) + value.as_ref().map_or(0, String::len)) {
                self.truncate();
                return Ok(());
            }
            values.push(value);
        }
        self.outcome.truncated |= !cut.is_empty();
        self.statement().truncated_values.extend(cut);
        self.statement().rows.push(values);
        Ok(())
    }
}

fn column(name: &[u8], type_oid: u32) -> QueryColumn {
    QueryColumn {
        name: String::from_utf8_lossy(name).into_owned(),
        type_oid,
        type_name: Type::from_oid(type_oid).map(|known| known.name().to_owned()),
    }
}

/// Binary values, and those in another `client_encoding`, are written like a `bytea`.
fn text(bytes: &[u8], is_cut: bool, is_binary: bool) -> String {
    match str::from_utf8(bytes) {
        Ok(text) if !is_binary => text.to_owned(),
        Err(error) if !is_binary && is_cut && error.error_len().is_none() => {
            text(&bytes[..error.valid_up_to()], false, false)
        }
        _ => format!("\\x{:x}", bytes::Bytes::copy_from_slice(bytes)),
    }
}
