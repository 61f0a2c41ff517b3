use lakebed_proto::frame::{Frame, Inbound};
use lakebed_proto::outbound::Outbound;
use lakebed_quorum::membership::Membership;
use lakebed_types::{Generation, PgVersion, TenantId, TimelineId};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::*;

fn client(address: String) -> PageClient {
    let shard = ShardIdentity::new(0, ShardCount::new(1).unwrap()).unwrap();
    let branch = Branch {
        tenant: TenantId([1; 16]),
        timeline: TimelineId([2; 16]),
        name: "test/main".to_owned(),
        start: Lsn(8),
        last_record_start: Lsn(8),
        system_id: 1,
        version: PgVersion::V15,
        segment_bytes: 16 << 20,
        membership: Membership {
            generation: Generation(1),
            old: Default::default(),
            new: None,
        },
        safekeepers: Default::default(),
        joining: None,
        shards: vec![ShardAddress { shard, address }],
    };
    let placement = Placement {
        shards: watch::channel(branch.shards.clone()).1,
        stale: Default::default(),
    };
    PageClient::start(&branch, Lsn(8), &placement, &CancellationToken::new()).unwrap()
}

/// Stalls at the first batch, and corrupts the first single page.
async fn serve(mut socket: TcpStream, stalled: Arc<Notify>) {
    let _preamble = socket.read_u64().await.unwrap();
    let (mut inbound, mut out, mut wrong_sum) = (Inbound::default(), Outbound::default(), Some(0));
    while inbound.read(&mut socket).await.unwrap() > 0 {
        let Some(Frame::Message::<v1::GetPagesRequest>(request)) = inbound.next().unwrap() else {
            continue;
        };
        if request.keys.len() > 1 {
            stalled.notify_one();
            return std::future::pending().await;
        }
        let mut page = PackedPage::default();
        page.result.set_status(v1::PageStatus::Ok);
        page.result.page = vec![u8::from(wrong_sum.is_none()); PAGE_SIZE].into();
        page.xxh3 = wrong_sum.take();
        out.put_packed(PackedResponse::new(request.request_id, 8, vec![page]))
            .unwrap();
        socket.write_all_buf(&mut out).await.unwrap();
    }
}

#[tokio::test]
async fn a_single_read_overtakes_a_batch_and_is_repeated_if_corrupt() {
    let (listener, stalled) = (
        TcpListener::bind("127.0.0.1:0").await.unwrap(),
        Arc::new(Notify::new()),
    );
    let client = client(listener.local_addr().unwrap().to_string());
    let accept = async {
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(serve(socket, stalled.clone()));
        }
    };
    let single = async {
        stalled.notified().await;
        client.get(&[PageKey::Control]).await.unwrap()
    };
    tokio::select! {
        pages = single => assert!(pages[0] == [1; PAGE_SIZE][..]),
        _ = client.get(&[PageKey::Control; 64]) => panic!("the batch has ended"),
        _ = tokio::time::timeout(Duration::from_secs(30), accept) => panic!("the single read is blocked"),
    }
}
