//! Resolving the name of a branch.

use std::time::Duration;

use lakebed_auth::Role;
use lakebed_placement::takeovers::Assignment;
use lakebed_proto::metadata::ASSIGNMENT;
use lakebed_proto::reason::Reason;
use lakebed_proto::v1;
use lakebed_proto::v1::branch_histories_client::BranchHistoriesClient;
use lakebed_transport::Security;
use tonic::metadata::MetadataMap;
use tonic::{Code, Extensions, Request, Status};

use crate::branch::Branch;
use crate::controller::{Client, DELETED, told};
use crate::controllers::{Controllers, responsive_first};
use crate::unanswered::Unanswered;

/// How long controllers may take at the start.
const RESOLVE: Duration = Duration::from_secs(60);
/// How long one controller may take.
pub const ONE_CONTROLLER: Duration = Duration::from_secs(5);
/// Pause between two rounds of requests.
pub const RETRY: Duration = Duration::from_millis(200);

/// Context of an error: the branch or its tenant was deleted. A controller that merely lacks it does not say so.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the branch was deleted")]
pub struct Deleted;

/// Context of an error: the controllers do not accept this process's credential for the branch.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the credential is not accepted")]
pub struct Denied;

/// Checks that a branch's token, if this process has one, opens `branch`. The controllers resolve its name even after a restore, and
/// the nodes' refusals would be retried.
///
/// # Errors
/// [`Denied`].
pub fn check_token(branch: &Branch, read_only: bool) -> anyhow::Result<()> {
    let claims = Security::installed().and_then(|security| security.own_claims());
    let Some(grant) = claims.as_ref().and_then(|claims| claims.grants.first()) else {
        return Ok(());
    };
    let why = match &grant.branch {
        Some((timeline, _)) if *timeline != branch.timeline => {
            "was made before it was restored, reset or created again; create a new one"
        }
        _ if grant.role == Role::Replica && !read_only => "is a replica's, and cannot write",
        _ if matches!(grant.role, Role::TenantAdmin | Role::Viewer) => {
            "must have the role compute or replica"
        }
        _ => return Ok(()),
    };
    Err(anyhow::anyhow!("the token for branch {} {why}", branch.name).context(Denied))
}

/// A branch by name.
#[derive(Clone, Debug)]
pub struct Named {
    /// Controllers, `host:port`.
    pub controllers: Vec<String>,
    /// Name of the tenant.
    pub tenant: String,
    /// Name of the branch.
    pub name: String,
}

impl Named {
    /// A new client of the controllers, which begins with one that has recently responded.
    pub fn client(&self) -> Controllers {
        Controllers::new(responsive_first(self.controllers.clone()))
    }

    /// The branch, when controllers may just be starting.
    ///
    /// # Errors
    /// There is none of this name, or no controller answers for a minute ([`Unanswered`]).
    pub async fn first_answer(&self) -> anyhow::Result<Branch> {
        Ok(self.first_answer_as(false).await?.0)
    }

    /// As [`first_answer`](Self::first_answer), with the controller's whole response. Background maintenance of the
    /// branch does not yield to a `read_only` caller.
    ///
    /// # Errors
    /// There is none of this name, or no controller answers for a minute ([`Unanswered`]).
    pub async fn first_answer_as(&self, read_only: bool) -> anyhow::Result<(Branch, v1::BranchInfo)> {
        self.retry(read_only, &MetadataMap::new()).await
    }

    /// As [`first_answer`](Self::first_answer), for a compute that an agent may have started.
    ///
    /// # Errors
    /// Also [`Reason::EndpointMoved`] if the assignment has ended. Controllers of release 0.2.0 ignore it.
    pub async fn first_answer_under(&self, assignment: Option<&Assignment>) -> anyhow::Result<Branch> {
        let mut metadata = MetadataMap::new();
        if let Some(assignment) = assignment {
            metadata.insert(ASSIGNMENT, assignment.to_string().parse()?);
        }
        Ok(self.retry(false, &metadata).await?.0)
    }

    async fn retry(
        &self,
        read_only: bool,
        metadata: &MetadataMap,
    ) -> anyhow::Result<(Branch, v1::BranchInfo)> {
        let deadline = tokio::time::Instant::now() + RESOLVE;
        let mut logged = String::new();
        loop {
            match self.describe(&self.client(), read_only, metadata).await {
                Ok(found) => return check_token(&found.0, read_only).map(|()| found),
                Err((error, true)) => return Err(error),
                Err((error, _)) if tokio::time::Instant::now() > deadline => {
                    return Err(error.context(Unanswered));
                }
                Err((error, _)) => {
                    let error = format!("{error:#}");
                    if error != logged {
                        tracing::warn!(error, "cannot resolve the branch yet; retrying");
                        logged = error;
                    }
                }
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Checks that the name still is that of `branch`. A proposer that has won its term asks this before it writes: from
    /// then on the branch cannot be restored under it, and before that it may have been.
    ///
    /// # Errors
    /// It is another timeline's, or no controller answers for a minute.
    pub async fn still_is(&self, branch: &Branch) -> anyhow::Result<()> {
        self.still_is_under(branch, None).await
    }

    /// As [`still_is`](Self::still_is), and confirms the assignment in the same request.
    ///
    /// # Errors
    /// Also as [`first_answer_under`](Self::first_answer_under).
    pub async fn still_is_under(
        &self,
        branch: &Branch,
        assignment: Option<&Assignment>,
    ) -> anyhow::Result<()> {
        let now = self.first_answer_under(assignment).await?;
        if (now.tenant, now.timeline) != (branch.tenant, branch.timeline) {
            anyhow::bail!(
                "branch {} was restored, or deleted and recreated, during startup: start again",
                branch.name
            );
        }
        Ok(())
    }

    /// Asks the controllers once.
    ///
    /// # Errors
    /// The last controller's error, and whether it is permanent.
    pub async fn resolve(&self) -> Result<Branch, (anyhow::Error, bool)> {
        self.resolve_as(false).await
    }

    /// As [`resolve`](Self::resolve). Background maintenance of the branch does not yield to a `read_only` caller.
    ///
    /// # Errors
    /// The last controller's error, and whether it is permanent.
    pub async fn resolve_as(&self, read_only: bool) -> Result<Branch, (anyhow::Error, bool)> {
        self.resolve_with(&self.client(), read_only).await
    }

    /// As [`resolve_as`](Self::resolve_as), over connections that the caller keeps.
    ///
    /// # Errors
    /// The last controller's error, and whether it is permanent.
    pub async fn resolve_with(
        &self,
        controllers: &Controllers,
        read_only: bool,
    ) -> Result<Branch, (anyhow::Error, bool)> {
        Ok(self
            .describe(controllers, read_only, &MetadataMap::new())
            .await?
            .0)
    }

    /// The timeline and LSN that the branch's clients saw at a time. `None` if the controllers are of a release that cannot tell.
    ///
    /// # Errors
    /// That state is gone or unknown, or the tier does not respond ([`Unanswered`]).
    pub async fn resolve_time(&self, unix_micros: i64) -> anyhow::Result<Option<v1::ResolvedTime>> {
        let mut request = v1::ResolveTimeRequest::default();
        (request.tenant, request.branch, request.unix_micros) =
            (self.tenant.clone(), self.name.clone(), unix_micros);
        let request = &request;
        let resolve = |_, channel| async move {
            BranchHistoriesClient::new(channel)
                .resolve_time(request.clone())
                .await
        };
        let controllers = self.client();
        let is_final = |status: &Status| status.code() == Code::OutOfRange;
        match controllers.hedge(RESOLVE, resolve, is_final).await.1 {
            Ok(resolved) => Ok(Some(resolved.into_inner())),
            Err(status) => match status.code() {
                Code::Unimplemented => Ok(None),
                Code::Unavailable | Code::DeadlineExceeded => Err(told(status).context(Unanswered)),
                _ => Err(told(status)),
            },
        }
    }

    async fn describe(
        &self,
        controllers: &Controllers,
        read_only: bool,
        metadata: &MetadataMap,
    ) -> Result<(Branch, v1::BranchInfo), (anyhow::Error, bool)> {
        let mut metadata = metadata.clone();
        metadata.insert(lakebed_proto::metadata::IN_USE, 1.into());
        let metadata = &metadata;
        let request = &v1::ResolveBranchRequest {
            tenant: self.tenant.clone(),
            branch: self.name.clone(),
            read_only,
        };
        let resolve = |mut client: Client| async move {
            let request = Request::from_parts(metadata.clone(), Extensions::default(), request.clone());
            client.resolve_branch(request).await
        };
        let (address, result) = controllers
            .call_idempotent(ONE_CONTROLLER, resolve, |status| {
                is_deleted(status) || has_moved(status)
            })
            .await;
        let (error, permanent) = match result {
            Ok(info) => match Branch::from_wire(&info) {
                Ok(branch) => return Ok((branch, info)),
                Err(error) => (error.into(), false),
            },
            Err(status) => match status.code() {
                Code::PermissionDenied | Code::Unauthenticated => (told(status).context(Denied), true),
                _ if is_deleted(&status) => (told(status).context(Deleted), true),
                _ if has_moved(&status) => (Reason::EndpointMoved.error(status.message()).into(), true),
                code => (
                    told(status),
                    matches!(code, Code::NotFound | Code::InvalidArgument),
                ),
            },
        };
        Err((error.context(format!("controller {address}")), permanent))
    }
}

fn is_deleted(status: &Status) -> bool {
    status.metadata().contains_key(DELETED)
}

fn has_moved(status: &Status) -> bool {
    Reason::received(status) == Reason::EndpointMoved
}
