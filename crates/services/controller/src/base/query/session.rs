//! A Postgres session that runs one query.

use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use bytes::{BufMut, BytesMut};
use lakebed_control_client::endpoint::Login;
use lakebed_pgwire::auth::{self, AuthError};
use lakebed_pgwire::message::Authentication;
use lakebed_pgwire::startup::CancelKey;
use lakebed_pgwire::{Backend, Frames, frontend};
use lakebed_proto::v1;
use tokio::io::AsyncReadExt;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::outcome::{QueryMessage, QueryOutcome, QueryStatus};
use super::reader::{Reader, head, message};
use super::route::{Connection, Route};

pub(crate) const QUERY_CANCELED: &str = "57014";

pub(crate) const INVALID_PASSWORD: &str = "28P01";

const INVALID_AUTHORIZATION: &str = "28000";

const NO_DATABASE: &str = "3D000";

const ADMIN_SHUTDOWN: &str = "57P01";

const CONNECTION_FAILURE: &str = "08006";

const MAX_LOGIN_MESSAGE_BYTES: usize = 16 << 10;

/// After this long, a backend that has ignored a cancel request is terminated.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);

const TERMINATE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
pub(crate) enum LoginError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("{}", .0.message)]
    Refused(Box<QueryMessage>),
    /// The role was authenticated.
    #[error("{}", .0.message)]
    NoDatabase(Box<QueryMessage>),
}

fn refused(code: &str, message: impl Into<String>) -> LoginError {
    LoginError::Refused(Box::new(QueryMessage::error(code, message)))
}

pub(crate) struct Session {
    connection: Connection,
    route: Route,
    key: CancelKey,
}

impl Session {
    /// Logs in. Without `may_be_trusted`, the server must check the password. The caller limits the time.
    pub async fn open(
        route: Route,
        endpoint: &v1::EndpointInfo,
        login: Login<'_>,
        may_be_trusted: bool,
    ) -> Result<Session, LoginError> {
        let mut connection = route.open(endpoint).await?;
        let database = match route {
            Route::Gateway => format!("{}@{}", login.database, endpoint.name),
            Route::Agent => login.database.to_owned(),
        };
        let parameters = [
            ("user", login.role),
            ("database", &database),
            ("application_name", "lakebed-query"),
            ("client_encoding", "UTF8"),
            // Ends the query if this controller dies.
            ("client_connection_check_interval", "1s"),
        ];
        connection.send(|out| frontend::startup(out, &parameters)).await?;
        let mut exchange = auth::Login::new(
            login.role,
            login.password,
            connection.binding,
            connection.end_point.take(),
        );
        let (mut was_challenged, mut is_authenticated, mut key) = (false, false, None);
        loop {
            let (kind, mut body) = message(&mut connection.stream).await?;
            let body = head(&mut body, MAX_LOGIN_MESSAGE_BYTES).await?;
            match kind {
                b'R' => {
                    let (request, mut answer) = (authentication(&body)?, BytesMut::new());
                    was_challenged |= request != Authentication::Ok;
                    if !was_challenged && !may_be_trusted {
                        return Err(refused(
                            INVALID_AUTHORIZATION,
                            "the gateway trusts the controller's host and checks no password; send the query from that host, or turn off `trust_loopback`",
                        ));
                    }
                    is_authenticated =
                        exchange
                            .handle(&request, &mut answer)
                            .map_err(|error| match error {
                                AuthError::NoPassword => refused(
                                    INVALID_PASSWORD,
                                    format!("role \"{}\" needs a password", login.role),
                                ),
                                error => refused(INVALID_AUTHORIZATION, error.to_string()),
                            })?;
                    connection.send(|out| *out = answer).await?;
                }
                b'E' => {
                    let error = Box::new(QueryMessage::parse(&body));
                    return Err(match is_authenticated && error.code == NO_DATABASE {
                        true => LoginError::NoDatabase(error),
                        false => LoginError::Refused(error),
                    });
                }
                b'K' if is_authenticated => key = CancelKey::parse(&body),
                b'Z' => {
                    let key = key.ok_or(io::Error::from(ErrorKind::InvalidData))?;
                    return Ok(Session {
                        connection,
                        route,
                        key,
                    });
                }
                _ => {}
            }
        }
    }

    /// Logs in to a running compute as Lakebed's own components do.
    pub async fn as_admin(endpoint: &v1::EndpointInfo) -> Result<Session, LoginError> {
        let open = |database| {
            let login = Login {
                database,
                ..Login::admin(endpoint)
            };
            Session::open(Route::Agent, endpoint, login, true)
        };
        match open("postgres").await {
            Ok(session) => Ok(session),
            Err(_) => open("template1").await,
        }
    }

    /// Postgres rolls an open transaction back.
    pub async fn close(mut self) {
        let _ = timeout(CANCEL_TIMEOUT, self.connection.send(frontend::terminate)).await;
    }

    /// Runs `sql` until it ends, `limit` has passed or `cancel` is cancelled. `endpoint` must name its present agent.
    pub async fn run(
        mut self,
        endpoint: &v1::EndpointInfo,
        sql: &str,
        max_rows: usize,
        limit: Duration,
        cancel: &CancellationToken,
    ) -> QueryOutcome {
        let (mut reader, began, mut stopped) = (Reader::new(max_rows), Instant::now(), None);
        let stop = async {
            stopped = Some(match timeout(limit, cancel.cancelled()).await {
                Ok(()) => (QueryStatus::Cancelled, "the query was cancelled".to_owned()),
                Err(_) => (
                    QueryStatus::TimedOut,
                    format!("the query exceeded its time limit of {limit:?}"),
                ),
            });
            let request = timeout(CANCEL_TIMEOUT, request_cancel(self.route, endpoint, &self.key));
            let _ = tokio::join!(request, sleep(CANCEL_TIMEOUT));
            // PL/pgSQL can catch a cancellation.
            let end = async {
                if let Err(error) = terminate(endpoint, self.key.process).await {
                    tracing::warn!(endpoint = endpoint.name, %error, "cannot terminate the backend of a query");
                }
            };
            let _ = tokio::join!(timeout(TERMINATE_TIMEOUT, end), sleep(TERMINATE_TIMEOUT));
        };
        // In this order, because endless rows use up the task's budget and would starve the timers.
        let ended = tokio::select! {
            biased;
            () = stop => Err(io::Error::other("Postgres did not stop the query, which may still be running")),
            ended = query(&mut self.connection, sql, &mut reader) => ended,
        };
        let mut outcome = reader.outcome;
        outcome.duration_ms = began.elapsed().as_secs_f64() * 1e3;
        match (&mut outcome.error, stopped, ended) {
            (Some(error), Some((status, reason)), ended)
                if [QUERY_CANCELED, ADMIN_SHUTDOWN].contains(&&*error.code) =>
            {
                (outcome.status, error.message) = (status, reason);
                error.detail = ended.is_err().then(|| {
                    "Its session was terminated. A commit in progress may have taken effect.".to_owned()
                });
            }
            (error, _, Err(cause)) => {
                outcome.status = QueryStatus::Unknown;
                error.get_or_insert_with(|| {
                    QueryMessage::error(
                        CONNECTION_FAILURE,
                        format!("the query's result is unknown: {cause}"),
                    )
                });
            }
            (_, _, Ok(())) => {}
        }
        self.close().await;
        outcome
    }
}

fn authentication(body: &[u8]) -> io::Result<Authentication> {
    let mut frames = Frames::default();
    frames.buffer().put_u8(b'R');
    frames.buffer().put_u32(body.len() as u32 + 4);
    frames.buffer().put_slice(body);
    match frames.next_message() {
        Ok(Some(Backend::Authentication(request))) => Ok(request),
        _ => Err(ErrorKind::InvalidData.into()),
    }
}

async fn query(connection: &mut Connection, sql: &str, reader: &mut Reader) -> io::Result<()> {
    connection.send(|out| frontend::query(out, sql)).await?;
    reader.read(&mut connection.stream).await
}

async fn request_cancel(route: Route, endpoint: &v1::EndpointInfo, key: &CancelKey) -> io::Result<()> {
    let mut connection = route.open(endpoint).await?;
    connection.send(|out| key.request(out)).await?;
    // The server closes the connection once it has acted.
    connection.stream.read_u8().await.map(drop)
}

/// As the admin role, because a query can lock its own role out.
async fn terminate(endpoint: &v1::EndpointInfo, pid: u32) -> Result<(), LoginError> {
    let mut session = Session::as_admin(endpoint).await?;
    let (sql, mut reader) = (
        format!("select pg_catalog.pg_terminate_backend({pid})"),
        Reader::new(0),
    );
    query(&mut session.connection, &sql, &mut reader).await?;
    session.close().await;
    reader
        .outcome
        .error
        .map_or(Ok(()), |error| Err(LoginError::Refused(Box::new(error))))
}

#[cfg(test)]
mod tests {
    use lakebed_pgwire::reply;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn trust_in_the_controller_does_not_extend_to_remote_callers() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut endpoint = v1::EndpointInfo::default();
        endpoint.gateway.get_or_insert_default().address = listener.local_addr().unwrap().to_string();
        for is_local in [true, false] {
            let trust = async {
                let (mut socket, mut out) = (listener.accept().await.unwrap().0, BytesMut::new());
                reply::authentication_ok(&mut out);
                reply::key_data(&mut out, 1, &[0; 4]);
                reply::ready(&mut out);
                socket.write_all(&out).await.unwrap();
                socket
            };
            let login = Login {
                password: Some("wrong"),
                ..Login::admin(&endpoint)
            };
            let (opened, _socket) =
                tokio::join!(Session::open(Route::Gateway, &endpoint, login, is_local), trust);
            assert_eq!(opened.is_ok(), is_local);
        }
    }
}
