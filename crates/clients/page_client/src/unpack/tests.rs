use lakebed_proto::frame::{Frame, Inbound};
use lakebed_proto::outbound::Outbound;
use lakebed_proto::stream::packed::PackedResponse;
use lakebed_proto::stream::pages::PageStream;
use lakebed_proto::v1;
use lakebed_types::{ForkNumber, RelTag};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;

const REL: RelTag = RelTag {
    spcnode: 1663,
    dbnode: 5,
    relnode: 9,
    fork: ForkNumber::Main,
};
const KEY: PageKey = PageKey::Rel { rel: REL, block: 3 };
const PAGE: [u8; PAGE_SIZE] = [7; PAGE_SIZE];
const FORMS: [Form; 3] = [Form::Lz4Block, Form::Block, Form::Page];

fn packed(form: Form) -> PackedPage {
    let mut block = KEY.encode().to_vec();
    block.resize(BLOCK_PREFIX_BYTES, 0);
    block.extend(PAGE);
    let bytes = match form {
        Form::Lz4Block => lz4::block::compress(&block, None, false).unwrap(),
        Form::Block => block,
        _ => PAGE.to_vec(),
    };
    let mut page = PackedPage::default();
    (page.form, page.xxh3) = (form, Some(XxHash3_64::oneshot(&bytes)));
    (page.result.status, page.result.page) = (PageStatus::Ok.into(), bytes.into());
    page
}

fn encoded(pages: Vec<PackedPage>) -> Bytes {
    let mut out = Outbound::default();
    out.put_packed(PackedResponse::new(1, 2, pages)).unwrap();
    out.copy_to_bytes(out.remaining())
}

/// How many pages a reader accepts from a server that decodes requests as released ones do, and sends `response`. None may be wrong.
async fn accepted(response: &[u8]) -> usize {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut stream = PageStream::connect(&listener.local_addr().unwrap().to_string())
        .await
        .unwrap();
    let request = v1::GetPagesRequest {
        request_id: 1,
        shard: Some(v1::ShardRef::default()),
        timeline: vec![2; 16].into(),
        at: Some(v1::ReadPoint {
            lsn: 4,
            not_modified_since: 3,
        }),
        keys: vec![KEY.encode().to_vec().into()],
    };
    stream.request_packed(request.clone()).unwrap();
    let serve = async {
        let (mut socket, mut inbound) = (listener.accept().await.unwrap().0, Inbound::default());
        let _preamble = socket.read_u64().await.unwrap();
        let mut received = None;
        while received.is_none() {
            inbound.read(&mut socket).await.unwrap();
            received = inbound.next().unwrap();
        }
        assert_eq!(received, Some(Frame::Message(request)));
        socket.write_all(response).await.unwrap();
    };
    let (Ok(Some(response)), ()) = tokio::join!(stream.packed_response(), serve) else {
        return 0;
    };
    let results = response.pages.into_iter().map(|page| unpack(&KEY, page));
    let accepted = results.filter(|result| result.status() != PageStatus::Retry);
    accepted
        .inspect(|result| assert!(result.page == PAGE[..]))
        .count()
}

#[tokio::test]
async fn a_byte_that_changes_on_the_network_is_noticed() {
    let response = encoded(FORMS.map(packed).into());
    assert_eq!(accepted(&response).await, 3);
    for at in (0..256).chain((256..response.len()).rev().step_by(199)) {
        let mut corrupt = response.to_vec();
        corrupt[at] ^= 2;
        assert!(accepted(&corrupt).await < 3, "byte {at}");
    }
}

#[tokio::test]
async fn a_stored_byte_that_changes_after_the_pageserver_s_check_is_noticed() {
    for mut page in [Form::Block, Form::Lz4Block].map(packed) {
        let mut corrupt = page.result.page.to_vec();
        *corrupt.last_mut().unwrap() ^= 1;
        page.result.page = corrupt.into();
        assert_eq!(accepted(&encoded(vec![page])).await, 0);
    }
}

#[tokio::test]
async fn an_older_pageserver_s_response_is_accepted() {
    let (mut out, response) = (
        Outbound::default(),
        PackedResponse::new(1, 2, vec![packed(Form::Page)]),
    );
    out.put(response.into_plain().unwrap()).unwrap();
    assert_eq!(accepted(&out.copy_to_bytes(out.remaining())).await, 1);
}

#[test]
fn a_block_must_be_complete_and_of_its_key_and_gets_a_data_checksum() {
    let mut expected = PAGE;
    checksum::set(&mut expected, 3);
    for mut page in [Form::Block, Form::Lz4Block].map(packed) {
        page.needs_data_checksum = true;
        assert!(unpack(&KEY, page.clone()).page == expected[..]);
        assert_eq!(
            unpack(&PageKey::Rel { rel: REL, block: 4 }, page.clone()).status(),
            PageStatus::Damaged
        );
        page.result.page.truncate(50);
        page.xxh3 = Some(XxHash3_64::oneshot(&page.result.page));
        assert_eq!(unpack(&KEY, page).status(), PageStatus::Damaged);
    }
}
