use std::cell::Cell;

use futures::StreamExt;
use tokio::sync::watch;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

use super::*;

const LONG: Duration = Duration::from_secs(60);

/// A gRPC server without services, and the number of connections that it has accepted.
fn server() -> (String, watch::Receiver<usize>) {
    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = incoming.local_addr().unwrap().to_string();
    let (count, accepted) = watch::channel(0);
    let incoming = incoming.inspect(move |_| count.send_modify(|count| *count += 1));
    tokio::spawn(
        Server::builder()
            .add_routes(Routes::default())
            .serve_with_incoming(incoming),
    );
    (address, accepted)
}

/// Makes a round trip, and then ends with `code`.
async fn respond(mut client: Client, code: Code) -> Result<Response<()>, Status> {
    let status = client.get_member(v1::GetMemberRequest {}).await.unwrap_err();
    assert_eq!(status.code(), Code::Unimplemented);
    match code {
        Code::Ok => Ok(Response::new(())),
        _ => Err(Status::new(code, "scripted")),
    }
}

#[tokio::test]
async fn a_connection_is_shared_until_it_may_be_the_cause_of_a_failure() {
    for (code, connections) in [
        (Code::Ok, 1),
        (Code::NotFound, 1),
        (Code::Unavailable, 1),
        (Code::Unauthenticated, 2),
    ] {
        let (address, accepted) = server();
        let (single, hedged) = (
            Controllers::new(vec![address.clone()]),
            Controllers::new(vec![address]),
        );
        for _ in 0..2 {
            let result = single.call(LONG, |client| respond(client, code)).await;
            assert_eq!(result.err().map_or(Code::Ok, |status| status.code()), code);
        }
        assert_eq!(*accepted.borrow(), connections, "{code:?}");
        for _ in 0..2 {
            let call = |_| hedged.call_idempotent(LONG, |client| respond(client, code), |_| false);
            futures::future::join_all((0..5).map(call)).await;
        }
        assert_eq!(*accepted.borrow(), 2 * connections, "{code:?}");
    }
}

#[tokio::test]
async fn an_idempotent_call_fails_over_and_stays_with_the_controller_that_responded() {
    let good = server().0;
    let controllers = Controllers::new(vec!["not an address".to_owned(), server().0, good.clone()]);
    let sent = &Cell::new(0);
    let first_hangs = |_| async move {
        if sent.replace(sent.get() + 1) == 0 {
            std::future::pending::<()>().await;
        }
        Ok(Response::new(()))
    };
    let (address, result) = controllers.call_idempotent(LONG, first_hangs, |_| false).await;
    assert_eq!((&address, result.is_ok(), sent.get()), (&good, true, 2));

    let refused = |_| async { Err::<Response<()>, _>(Status::not_found("")) };
    let (address, result) = controllers.call_idempotent(LONG, refused, |_| true).await;
    assert_eq!((address, result.unwrap_err().code()), (good, Code::NotFound));
}

#[tokio::test]
async fn a_frozen_controller_times_out() {
    let (controllers, short) = (Controllers::new(vec![server().0]), Duration::from_millis(20));
    let frozen = |_| std::future::pending::<Result<Response<()>, Status>>();
    let hedged = controllers.call_idempotent(short, frozen, |_| false).await.1;
    for result in [hedged, controllers.call(short, frozen).await] {
        assert_eq!(result.unwrap_err().code(), Code::Unavailable);
    }
}

#[tokio::test]
async fn a_hedged_call_leaves_a_silent_controller_but_not_one_that_refuses() {
    let controllers = Controllers::new(vec![server().0, server().0]);
    let chosen = || lock(&controllers.chosen).clone().unwrap().0;
    let refused = controllers.call_hedged(LONG, |client| respond(client, Code::NotFound));
    assert_eq!(refused.await.unwrap_err().code(), Code::NotFound);
    let (first, sent) = (chosen(), &Cell::new(0));
    let first_hangs = |_| async move {
        if sent.replace(sent.get() + 1) == 0 {
            std::future::pending::<()>().await;
        }
        Ok(Response::new(()))
    };
    controllers.call_hedged(LONG, first_hangs).await.unwrap();
    assert_eq!(sent.get(), 2);
    assert_ne!(chosen(), first);
}

#[tokio::test]
async fn slow_controllers_get_no_further_connections() {
    let (addresses, accepted): (Vec<_>, Vec<_>) = (0..2).map(|_| server()).unzip();
    let controllers = Controllers::new(addresses);
    for _ in 0..3 {
        let sent = &Cell::new(0);
        let first_is_slow = |client| async move {
            let response = respond(client, Code::Ok).await;
            if sent.replace(sent.get() + 1) == 0 {
                std::future::pending::<()>().await;
            }
            response
        };
        controllers
            .call_idempotent(LONG, first_is_slow, |_| false)
            .await
            .1
            .unwrap();
    }
    assert_eq!(Vec::from_iter(accepted.iter().map(|it| *it.borrow())), [1, 1]);
}
