//! The client's side of a relay, which logs in to a server on behalf of a program such as `pg_dump`.

use anyhow::{bail, ensure};
use bytes::BytesMut;
use lakebed_pgwire::startup::{Request, Startup};
use tokio::io::{AsyncRead, AsyncReadExt};

/// Postgres's own limit.
const MAX_STARTUP_BYTES: usize = 10_000;

/// Reads a client's startup message. The client must wait for the response before it sends more, as libpq does.
///
/// # Errors
/// The client disconnects, or sends anything else.
pub async fn read_startup(client: &mut (impl AsyncRead + Unpin)) -> anyhow::Result<Startup> {
    let mut input = BytesMut::new();
    loop {
        match Request::split(&mut input, MAX_STARTUP_BYTES)? {
            Some(Request::Session(startup)) => return Ok(startup),
            Some(_) => bail!("the relay only opens sessions"),
            None => ensure!(client.read_buf(&mut input).await? > 0, "the client has left"),
        }
    }
}
