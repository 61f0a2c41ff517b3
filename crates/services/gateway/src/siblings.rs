//! The other processes of this gateway, which exist after a [reload](crate::reload).
//!
//! Each listens on `PID.sock` in the runtime directory. A connection carries one request and its response, as lines of JSON.
//! The processes may be of different releases, so a message may gain optional fields but must not change.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{Stream, StreamExt};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::time::timeout;

pub const TIMEOUT: Duration = Duration::from_secs(5);
const MAX_MESSAGE_BYTES: u64 = 4096;

#[derive(Serialize, Deserialize)]
#[serde(tag = "request", rename_all = "snake_case")]
pub enum Request {
    /// The process that accepts connections responds with one byte, which carries its listening sockets.
    Sockets,
    /// Accept no more connections. The response is `null`.
    Retire,
    /// The response says whether the process has the session.
    Cancel {
        client: IpAddr,
        process: u32,
        secret: Vec<u8>,
    },
    /// The response is the number of its sessions.
    Count,
}

/// The runtime directory.
#[derive(Clone)]
pub struct Siblings(pub PathBuf);

impl Siblings {
    pub fn socket(&self, pid: u32) -> PathBuf {
        self.0.join(format!("{pid}.sock"))
    }

    /// Includes processes that were killed.
    pub fn pids(&self) -> Vec<u32> {
        let entries = self.0.read_dir().into_iter().flatten().flatten();
        entries
            .filter_map(|entry| entry.file_name().to_str()?.strip_suffix(".sock")?.parse().ok())
            .filter(|pid| *pid != std::process::id())
            .collect()
    }

    pub async fn send(&self, pid: u32, request: &Request) -> io::Result<UnixStream> {
        let mut stream = UnixStream::connect(self.socket(pid)).await?;
        write(&mut stream, request).await?;
        Ok(stream)
    }

    /// The responses that arrive in time, with the process IDs.
    pub fn ask<T: DeserializeOwned>(&self, request: &Request) -> impl Stream<Item = (u32, T)> {
        let ask = move |pid| async move {
            let response = async { read(&mut self.send(pid, request).await?).await };
            Some((pid, timeout(TIMEOUT, response).await.ok()?.ok()?))
        };
        let asking: FuturesUnordered<_> = self.pids().into_iter().map(ask).collect();
        asking.filter_map(std::future::ready)
    }
}

pub async fn write(stream: &mut UnixStream, message: &impl Serialize) -> io::Result<()> {
    let line = serde_json::to_string(message)? + "\n";
    stream.write_all(line.as_bytes()).await
}

pub async fn read<T: DeserializeOwned>(stream: &mut UnixStream) -> io::Result<T> {
    let mut line = String::new();
    BufReader::new(stream.take(MAX_MESSAGE_BYTES))
        .read_line(&mut line)
        .await?;
    Ok(serde_json::from_str(&line)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_keep_their_form() {
        let text = r#"[{"request":"sockets"},{"request":"retire"},{"request":"count"},{"request":"cancel","client":"::1","process":7,"secret":[1]}]"#;
        let requests: Vec<Request> = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&requests).unwrap(), text);
    }
}
