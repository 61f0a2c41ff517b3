//! Gets the result of a request that begins an operation, even if its response is lost.
//!
//! A controller of an earlier release ignores request IDs, and any controller runs a cancelled request again. So a request is
//! repeated only for its response, after the controllers have shown a stored operation that has succeeded.

use std::time::Duration;

use lakebed_control_client::operations::{self, RequestId};
use lakebed_control_client::random;
use lakebed_proto::v1::{self, OperationState};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::{channel, told};
use crate::cli::ClientArgs;

/// How long the controllers may be unreachable, or the operation blocked.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(250);

/// Sends a request under a new request ID. The outer error means that nothing was sent.
pub async fn until_answered<T>(
    args: &ClientArgs,
    send: impl AsyncFn(Channel, RequestId) -> Result<T, Status>,
) -> anyhow::Result<Result<T, Status>> {
    run(args, send, |_| None).await
}

/// As [`until_answered`], for a request that only returns the ID of its operation.
pub async fn until_begun(
    args: &ClientArgs,
    send: impl AsyncFn(Channel, RequestId) -> Result<String, Status>,
) -> anyhow::Result<Result<String, Status>> {
    run(args, send, |operation| Some(operation.id.clone())).await
}

async fn run<T>(
    args: &ClientArgs,
    send: impl AsyncFn(Channel, RequestId) -> Result<T, Status>,
    response_from: fn(&v1::OperationInfo) -> Option<T>,
) -> anyhow::Result<Result<T, Status>> {
    let id = format!("cli-{:032x}", u128::from_be_bytes(random::id()?));
    let find = async || {
        let channel = channel(args)
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let mut request = v1::ListOperationsRequest::default();
        request.request_id.clone_from(&id);
        let listed = operations::list(channel.clone(), request).await?;
        Ok((
            channel,
            listed.and_then(|list| list.operations.into_iter().next()),
        ))
    };
    let mut replay = RequestId::from(&id);
    replay.is_replay = true;
    Ok(match send(channel(args).await?, RequestId::from(&id)).await {
        Err(lost) if is_outage(&lost) => {
            recover(
                lost,
                find,
                async |channel| send(channel, replay.clone()).await,
                response_from,
            )
            .await
        }
        result => result,
    })
}

/// Follows the operation of a request whose response was `lost`. `find` connects again, and looks it up.
async fn recover<C, T>(
    lost: Status,
    find: impl AsyncFn() -> Result<(C, Option<v1::OperationInfo>), Status>,
    send: impl AsyncFn(C) -> Result<T, Status>,
    response_from: fn(&v1::OperationInfo) -> Option<T>,
) -> Result<T, Status> {
    let (mut deadline, mut known) = (Instant::now() + STALL_TIMEOUT, None);
    while Instant::now() < deadline {
        let (connection, operation) = match timeout_at(deadline, find()).await {
            Ok(Ok((connection, Some(operation)))) if operation.stored => (connection, operation),
            // The leader itself has answered, and has begun nothing. A lost connection shows no such thing.
            Ok(Ok((_, None))) if std::error::Error::source(&lost).is_none() => return Err(lost),
            Ok(Ok((_, Some(unstored)))) if unstored.state() == OperationState::Failed => {
                return Err(Status::new(unstored.error_code.into(), unstored.error));
            }
            Ok(Err(status)) if is_outage(&status) => {
                sleep(POLL).await;
                continue;
            }
            _ => break,
        };
        if let Some(response) = response_from(&operation) {
            return Ok(response);
        }
        known = Some(operation.id.clone());
        match operation.state() {
            OperationState::Running if operation.obstacle.is_empty() => {
                deadline = Instant::now() + STALL_TIMEOUT
            }
            OperationState::Running => {}
            OperationState::Done => match send(connection).await {
                Err(status) if is_outage(&status) => {}
                result => return result,
            },
            OperationState::Aborted => return Err(Status::aborted(operation.error)),
            _ => return Err(Status::new(operation.error_code.into(), operation.error)),
        }
        sleep(POLL).await;
    }
    let advice = match known {
        Some(id) => format!("the request was accepted; check `lakebed operation show {id}`"),
        None => "the request may still complete; check `lakebed operation list`".to_owned(),
    };
    Err(Status::unavailable(format!("{}; {advice}", told(lost))))
}

fn is_outage(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal
    )
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_request_is_repeated_only_if_its_stored_operation_has_succeeded() {
        // What the lookups find, each for 20 s and the last for ever; the repeats, and the result.
        for (script, expected) in [
            ("down running running running blocked done", (1, Ok(()))),
            ("running cancelled", (0, Err(Code::Aborted))),
            ("failed", (0, Err(Code::NotFound))),
            ("down unknown", (0, Err(Code::Unknown))),
            ("unstored", (0, Err(Code::Unavailable))),
            ("down", (0, Err(Code::Unavailable))),
            ("blocked", (0, Err(Code::Unavailable))),
        ] {
            let (began, repeats) = (Instant::now(), Cell::new(0));
            let find = async || {
                let step = script
                    .split(' ')
                    .take(began.elapsed().as_secs() as usize / 20 + 1)
                    .last()
                    .unwrap();
                let mut operation = v1::OperationInfo::default();
                operation.set_state(match step {
                    "down" => return Err(Status::unavailable("")),
                    "unknown" => return Ok(((), None)),
                    "running" | "blocked" => OperationState::Running,
                    "failed" => OperationState::Failed,
                    "cancelled" => OperationState::Aborted,
                    _ => OperationState::Done,
                });
                (operation.stored, operation.error_code) = (step != "unstored", Code::NotFound as i32);
                operation
                    .obstacle
                    .extend((step == "blocked").then_some("no quorum"));
                Ok(((), Some(operation)))
            };
            let send = async |()| {
                repeats.set(repeats.get() + 1);
                Ok(())
            };
            let result = recover(Status::unknown(""), find, send, |_| None).await;
            assert_eq!(
                (repeats.get(), result.map_err(|status| status.code())),
                expected,
                "{script}"
            );
        }
    }
}
