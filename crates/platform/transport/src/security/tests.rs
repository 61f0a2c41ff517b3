use std::fs;

use lakebed_auth::Grant;
use lakebed_auth::pki::Ca;
use lakebed_auth::token::{Claims, Signer, Trust};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tonic::Code;

use super::*;
use crate::Listener;

const DAY: Duration = Duration::from_secs(86_400);

fn write(directory: &Path, trusted: &[&Ca], issuer: &Ca, role: Option<Role>) {
    let bundle: String = trusted
        .iter()
        .map(|ca| ca.export(DAY).unwrap().certificate)
        .collect();
    fs::write(directory.join(CA_FILE), bundle).unwrap();
    if let Some(role) = role {
        let issued = issuer.issue(role, None, &["127.0.0.1".to_owned()], DAY).unwrap();
        fs::write(directory.join(CERTIFICATE_FILE), issued.certificate).unwrap();
        fs::write(directory.join(KEY_FILE), issued.key).unwrap();
    }
}

fn directory(ca: &Ca, role: Option<Role>) -> TempDir {
    let directory = TempDir::new().unwrap();
    write(directory.path(), &[ca], ca, role);
    directory
}

struct Server {
    files: TempDir,
    security: Arc<Security>,
    listener: Listener,
    address: String,
}

impl Server {
    async fn start(ca: &Ca, mode: Mode) -> Server {
        let files = directory(ca, Some(Role::Pageserver));
        let security = Security::node(files.path(), Role::Pageserver, mode).unwrap();
        let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = tcp.local_addr().unwrap().to_string();
        let listener = Listener::with_security(tcp, Protocol::Node, Some(security.clone()));
        Server {
            files,
            security,
            listener,
            address,
        }
    }

    /// The client's end and the server's; an error if either side ends the handshake.
    async fn pair(
        &mut self,
        client: &Security,
        on_behalf_of: Option<Caller>,
    ) -> io::Result<(Socket, Socket)> {
        let mut accepted = std::pin::pin!(self.listener.accept());
        let mut opened = tokio::select! {
            biased;
            opened = client.open(&self.address, on_behalf_of) => opened?,
            _ = &mut accepted => panic!("accepted before the hello"),
        };
        tokio::select! {
            accepted = accepted => Ok((opened, accepted)),
            read = opened.read_u8() => Err(read.unwrap_err()),
        }
    }
}

#[tokio::test]
async fn a_session_moves_between_runtimes_with_its_unread_bytes() {
    let ca = Ca::generate().unwrap();
    let (mut server, files) = (
        Server::start(&ca, Mode::Require).await,
        directory(&ca, Some(Role::Agent)),
    );
    let (mut near, mut far) = server
        .pair(&Security::client(files.path(), None).unwrap(), None)
        .await
        .unwrap();
    assert_eq!(far.peer().caller().unwrap().principal.name, "certificate:agent");
    let sent: Vec<u8> = (0..3_000_000u32).map(|number| (number % 251) as u8).collect();
    let expected = sent.clone();
    let sending = tokio::spawn(async move {
        near.write_all(&sent).await.unwrap();
        near.shutdown().await.unwrap();
        near
    });
    assert_eq!(far.peek().await.unwrap(), Some(0));
    let detached = far.detach().unwrap();
    let received = tokio::task::spawn_blocking(move || {
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let mut received = Vec::new();
            detached
                .attach()
                .unwrap()
                .read_to_end(&mut received)
                .await
                .unwrap();
            received
        })
    });
    assert!(received.await.unwrap() == expected);
    sending.await.unwrap();
}

#[tokio::test]
async fn strangers_are_refused_on_both_sides_until_their_ca_is_added() {
    let (ca, other) = (Ca::generate().unwrap(), Ca::generate().unwrap());
    let (mut server, files) = (
        Server::start(&ca, Mode::Require).await,
        directory(&other, Some(Role::Admin)),
    );
    let error = server
        .pair(&Security::client(files.path(), None).unwrap(), None)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("check ca.crt"), "{error}");
    write(files.path(), &[&ca, &other], &other, None);
    let client = Security::client(files.path(), None).unwrap();
    assert!(server.pair(&client, None).await.is_err());
    write(server.files.path(), &[&ca, &other], &ca, None);
    let reloaded = async { while server.pair(&client, None).await.is_err() {} };
    tokio::time::timeout(Duration::from_secs(60), reloaded)
        .await
        .unwrap();
}

#[tokio::test]
async fn files_that_do_not_fit_are_named_and_the_previous_ones_stay_in_use() {
    let ca = Ca::generate().unwrap();
    let (mut server, other) = (
        Server::start(&ca, Mode::Require).await,
        directory(&ca, Some(Role::Admin)),
    );
    let error = Security::node(other.path(), Role::Pageserver, Mode::Require)
        .err()
        .unwrap();
    assert!(
        error.to_string().contains("has the role admin, not pageserver"),
        "{error}"
    );
    assert!(server.security.check_address("127.0.0.1:1").is_ok());
    assert!(server.security.check_address("other.example:1").is_err());
    let misnamed = ca
        .issue(Role::Pageserver, None, &["other.example".to_owned()], DAY)
        .unwrap();
    fs::write(server.files.path().join(CERTIFICATE_FILE), misnamed.certificate).unwrap();
    fs::write(server.files.path().join(KEY_FILE), misnamed.key).unwrap();
    server.security.loaded.lock().unwrap().read_at -= RELOAD;
    assert!(
        server
            .security
            .problem()
            .unwrap()
            .contains("authentication for 127.0.0.1")
    );
    fs::copy(other.path().join(KEY_FILE), server.files.path().join(KEY_FILE)).unwrap();
    server.security.loaded.lock().unwrap().read_at -= RELOAD;
    assert!(
        server
            .security
            .problem()
            .unwrap()
            .contains("is not the key of tls.crt")
    );
    server
        .pair(&Security::client(other.path(), None).unwrap(), None)
        .await
        .unwrap();
}

#[tokio::test]
async fn plain_clients_are_admitted_only_during_a_switch() {
    let ca = Ca::generate().unwrap();
    for (mode, admitted) in [(Mode::Accept, true), (Mode::Prefer, true), (Mode::Require, false)] {
        let mut server = Server::start(&ca, mode).await;
        let mut plain = TcpStream::connect(&server.address).await.unwrap();
        plain.write_all(b"PRI").await.unwrap();
        assert_eq!(
            server.listener.accept().await.peer().caller().is_ok(),
            admitted,
            "{mode:?}"
        );
    }
}

#[tokio::test]
async fn only_a_controller_acts_for_others() {
    let ca = Ca::generate().unwrap();
    let mut server = Server::start(&ca, Mode::Require).await;
    let caller = Caller {
        principal: Principal::anonymous(Role::Viewer).into(),
        address: ([192, 0, 2, 1], 1).into(),
    };
    for (role, expected) in [
        (Role::Controller, Ok(caller.principal.clone())),
        (Role::Admin, Err(Code::Unauthenticated)),
    ] {
        let files = directory(&ca, Some(role));
        let (_near, far) = server
            .pair(
                &Security::client(files.path(), None).unwrap(),
                Some(caller.clone()),
            )
            .await
            .unwrap();
        assert_eq!(
            far.peer()
                .caller()
                .map(|caller| caller.principal)
                .map_err(|status| status.code()),
            expected
        );
    }
}

#[tokio::test]
async fn a_revocation_ends_an_open_connection() {
    let (ca, signer) = (Ca::generate().unwrap(), Signer::generate());
    let (mut server, files) = (Server::start(&ca, Mode::Require).await, directory(&ca, None));
    let mut trust = Trust {
        keys: [(signer.id.clone(), signer.public.clone())].into(),
        ..Trust::default()
    };
    server.security.authority().set(&trust);
    let claims = Claims {
        jti: "1".to_owned(),
        sub: "ci".to_owned(),
        exp: u64::MAX,
        grants: vec![Grant::everywhere(Role::Viewer)],
    };
    let (mut near, mut far) = server
        .pair(
            &Security::client(files.path(), Some(signer.sign(&claims))).unwrap(),
            None,
        )
        .await
        .unwrap();
    assert_eq!(far.peer().caller().unwrap().principal.name, "token:ci/1");
    trust.revoked.insert("1".to_owned());
    server.security.authority().set(&trust);
    assert_eq!(far.peer().caller().unwrap_err().code(), Code::Unauthenticated);
    let ended = async {
        loop {
            near.write_all(&[1]).await.unwrap();
            if let Err(error) = far.read_u8().await {
                return error.kind();
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    assert_eq!(
        tokio::time::timeout(Duration::from_secs(60), ended).await,
        Ok(io::ErrorKind::PermissionDenied)
    );
}
