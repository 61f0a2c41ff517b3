//! What streams of pages give on this machine if no page has to be built: the ceiling for `getpage`, unless pages travel compressed.
//!
//! The server here answers each request with one page as often as there are keys, always the same one, out of the processor's
//! caches. All the rest is as with a pageserver: the frames and their checksums, vectored writes, a thread for each processor that
//! has its streams to itself, and the client that checks each page.

use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::{Context, bail};
use bytes::{Buf, Bytes};
use futures::future::try_join_all;
use lakebed_proto::frame::{Frame, Inbound};
use lakebed_proto::outbound::Outbound;
use lakebed_proto::stream::packed::PackedResponse;
use lakebed_proto::stream::settle;
use lakebed_proto::v1::{self, PageStatus};
use lakebed_types::PAGE_SIZE;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use twox_hash::XxHash3_64;

use super::{Known, Shape, Target, measure};

/// Pages a second.
///
/// # Errors
/// There is no port, or the loopback device fails.
pub async fn pages_per_second(like: &Target, shape: Shape, time: Duration) -> anyhow::Result<f64> {
    let page = Bytes::from(vec![0x5a; PAGE_SIZE]);
    let hash = XxHash3_64::oneshot(&page);
    let listener = TcpListener::bind(("127.0.0.1", 0))?;
    let target = Target {
        security: None,
        address: listener.local_addr()?.to_string(),
        pages: like.pages.iter().map(|known| Known { hash, ..*known }).collect(),
        ..*like
    };
    let server = tokio::task::spawn_blocking(move || serve(&listener, shape.clients, &page));
    let (samples, wrong, took) = measure(&Arc::new(vec![target]), shape, time).await?;
    server.await??;
    if wrong > 0 {
        bail!("{wrong} pages had the wrong contents");
    }
    Ok((samples.len() * shape.batch) as f64 / took.as_secs_f64())
}

/// Serves so many streams, until their clients close them.
fn serve(listener: &TcpListener, streams: usize, page: &Bytes) -> anyhow::Result<()> {
    let processors = thread::available_parallelism()?.get();
    let mut shares: Vec<Vec<TcpStream>> = Vec::new();
    shares.resize_with(processors, Vec::new);
    for share in (0..processors).cycle().take(streams) {
        shares[share].push(listener.accept()?.0);
    }
    thread::scope(|scope| {
        let threads: Vec<_> = shares
            .into_iter()
            .map(|share| {
                scope.spawn(move || -> anyhow::Result<()> {
                    let runtime = tokio::runtime::Builder::new_current_thread()
                        .enable_all()
                        .build()?;
                    let streams = share.into_iter().map(|socket| answer(socket, page));
                    runtime.block_on(try_join_all(streams))?;
                    Ok(())
                })
            })
            .collect();
        for thread in threads {
            thread.join().ok().context("a thread panicked")??;
        }
        Ok(())
    })
}

async fn answer(socket: TcpStream, page: &Bytes) -> anyhow::Result<()> {
    socket.set_nonblocking(true)?;
    let mut socket = tokio::net::TcpStream::from_std(socket)?;
    settle(&socket)?;
    // What kind of stream it is.
    socket.read_exact(&mut [0; 8]).await?;
    let (mut inbound, mut out) = (Inbound::default(), Outbound::default());
    loop {
        while let Some(frame) = inbound.next()? {
            let Frame::Message::<v1::GetPagesRequest>(request) = frame else {
                bail!("a client ended its stream with a reason");
            };
            let result = v1::PageResult {
                status: PageStatus::Ok.into(),
                page: page.clone(),
                message: String::new(),
            };
            let pages = vec![result.into(); request.keys.len()];
            out.put_packed(PackedResponse::new(request.request_id, 0, pages))?;
        }
        while out.has_remaining() {
            socket.write_buf(&mut out).await?;
        }
        if inbound.read(&mut socket).await? == 0 {
            return Ok(());
        }
    }
}
