//! Writes of a branch's activation that arrive out of order.

use lakebed_pageserver::service::PageService;
use lakebed_proto::v1::pageserver_server::Pageserver;
use lakebed_proto::{convert, v1};
use tonic::metadata::MetadataMap;
use tonic::{Code, Request};

use crate::daemon::deletion::Family;
use crate::daemon::node::{TENANT, TIMELINE};

#[tokio::test]
async fn a_late_activation_does_not_undo_a_later_one() {
    let family = Family::new().await;
    let service = PageService::new(family.node.clone());
    let timeline = || Some(convert::timeline_ref(TENANT, TIMELINE));
    let read = async || {
        let request = v1::GetConfigurationRequest {
            timeline: timeline(),
            with_files: false,
        };
        service.get_configuration(Request::new(request)).await.unwrap()
    };
    let write = async |token: &MetadataMap, name: &str| {
        let change = v1::ChangeConfigurationRequest {
            timeline: timeline(),
            activated_as: Some(name.to_owned()),
            ..Default::default()
        };
        let request = Request::from_parts(token.clone(), Default::default(), change);
        service
            .change_configuration(request)
            .await
            .map_err(|status| status.code())
    };
    // An earlier release sends no token.
    write(&MetadataMap::new(), "a").await.unwrap();
    let first = read().await;
    write(first.metadata(), "b").await.unwrap();
    let retried = write(first.metadata(), "b").await.unwrap();
    write(retried.metadata(), "a").await.unwrap();
    assert_eq!(write(first.metadata(), "b").await.err(), Some(Code::Aborted));
    assert_eq!(read().await.get_ref().activated_as(), "a");
}
