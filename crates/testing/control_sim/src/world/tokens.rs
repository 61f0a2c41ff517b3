//! A branch token and an admin change branches at once, among faults. Both authenticate, and pass the real access rules.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::FutureExt;
use lakebed_auth::{Principal, Role};
use lakebed_placement::state::FORMAT;
use lakebed_proto::v1;
use lakebed_proto::v1::branch_imports_client::BranchImportsClient;
use lakebed_proto::v1::branch_tokens_client::BranchTokensClient;
use lakebed_proto::v1::branches_client::BranchesClient;
use lakebed_proto::v1::controller_client::ControllerClient;
use lakebed_transport::Caller;
use lakebed_types::TimelineId;
use rand::Rng;
use rand::seq::IndexedRandom;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::{Code, Status};
use tower::util::MapRequest;

use crate::Mutant;
use crate::agents::starts;
use crate::rules::{Checked, Rule};
use crate::site::{Site, simulate, site, wait};
use crate::tests::explore;
use crate::token_passwords::{GRANTED, is_open};
use crate::users::{self, TENANT};

/// Few, so that they are reused. The token creates only the first two.
const BRANCHES: [&str; 6] = ["pr1", "pr2", "child", "copy", "saved", "main"];

type Request = hyper::Request<Body>;

/// The leader's port, as this caller reaches it.
fn port(principal: &Arc<Principal>) -> MapRequest<Routes, impl Fn(Request) -> Request + use<>> {
    let caller = Caller {
        principal: principal.clone(),
        address: ([127, 0, 0, 1], 1).into(),
    };
    MapRequest::new(
        site(|s| s.group.leader().routes()),
        move |mut request: Request| {
            request.extensions_mut().insert(caller.clone());
            request
        },
    )
}

macro_rules! call {
    ($caller:expr, $client:ident.$method:ident, $name:ident { $($fields:tt)* }) => {
        $client::new(port($caller)).$method(message!($name { $($fields)* })).await?.into_inner()
    };
}

mod limits;

fn timeline_of(s: &Site, branch: &str) -> Option<TimelineId> {
    let (_, tenant) = s.log.state.find_tenant(TENANT)?;
    tenant.branches.get(&branch.parse().ok()?).copied()
}

fn pick(names: &[&'static str]) -> &'static str {
    site(|s| *names.choose(&mut s.random).expect("a name"))
}

/// What a CI job does, and sometimes what it must not.
async fn act_as_token(secret: String) -> Result<(), Status> {
    let verified = site(|s| s.group.leader().authority()).verify(&secret).await;
    let token = &verified.map_err(|it| Status::unauthenticated(it.0))?.principal;
    let (choice, strays) = site(|s| (s.random.random_range(0..8), s.one_in(6)));
    let branch = if strays && choice > 1 {
        "main"
    } else {
        pick(&BRANCHES[..2])
    };
    match choice {
        0 | 1 => drop(call!(
            token,
            ControllerClient.create_branch,
            CreateBranchRequest {
                tenant: TENANT,
                name: branch
            }
        )),
        2 => drop(call!(
            token,
            ControllerClient.reset_branch,
            ResetBranchRequest {
                tenant: TENANT,
                branch: branch
            }
        )),
        3 => drop(call!(
            token,
            ControllerClient.delete_branch,
            DeleteBranchRequest {
                tenant: TENANT,
                name: branch
            }
        )),
        _ => drop(call!(
            token,
            BranchTokensClient.get_branch_login,
            EndpointRef { name: branch }
        )),
    }
    site(|s| s.check(Rule::TokensStayOnTheirBranches.require(branch != "main", &choice)));
    Ok(())
}

/// Moves data between branches in every way.
async fn act_as_admin(admin: Arc<Principal>, protects: bool) -> Result<(), Status> {
    let (admin, branch, from) = (&admin, pick(&BRANCHES), pick(&BRANCHES[..5]));
    match site(|s| s.random.random_range(0..12)) {
        0..3 => drop(call!(
            admin,
            ControllerClient.create_branch,
            CreateBranchRequest {
                tenant: TENANT,
                name: pick(&BRANCHES[2..4]),
                from: from
            }
        )),
        3 => drop(call!(
            admin,
            BranchesClient.create_snapshot,
            CreateSnapshotRequest {
                tenant: TENANT,
                branch: from,
                name: "saved"
            }
        )),
        4 => drop(call!(
            admin,
            ControllerClient.reset_branch,
            ResetBranchRequest {
                tenant: TENANT,
                branch: branch,
                from: from
            }
        )),
        5 => drop(call!(
            admin,
            ControllerClient.reset_branch,
            ResetBranchRequest {
                tenant: TENANT,
                branch: "main",
                from: from
            }
        )),
        6 => {
            let head = site(|s| Some(s.timelines.all.get(&timeline_of(s, branch)?)?.head()));
            let at = head.map(|it| v1::restore_branch_request::At::AtLsn(it.0));
            call!(
                admin,
                ControllerClient.restore_branch,
                RestoreBranchRequest {
                    tenant: TENANT,
                    branch: branch,
                    at: at
                }
            );
        }
        7 => drop(call!(
            admin,
            BranchImportsClient.switch_branch,
            SwitchBranchRequest {
                tenant: TENANT,
                branch: "main",
                to: from
            }
        )),
        8 => drop(call!(
            admin,
            ControllerClient.detach_branch,
            DetachBranchRequest {
                tenant: TENANT,
                branch: from
            }
        )),
        9 => drop(call!(
            admin,
            ControllerClient.delete_branch,
            DeleteBranchRequest {
                tenant: TENANT,
                name: from,
                purge: true
            }
        )),
        _ if protects => {
            for protected in [true, false] {
                call!(
                    admin,
                    ControllerClient.protect_branch,
                    ProtectBranchRequest {
                        tenant: TENANT,
                        branch: from,
                        protected: protected
                    }
                );
            }
        }
        _ => {}
    }
    Ok(())
}

/// The timelines that the token has now.
fn owned(s: &Site) -> BTreeSet<TimelineId> {
    let owners = s.log.state.0.tables().owners();
    let all = s.timelines.all.iter();
    all.filter(|(id, it)| owners.of(it.tenant, **id).is_some())
        .map(|(id, _)| *id)
        .collect()
}

/// Starts an endpoint afresh, and tries the token's password. A timeline that the token had during the start is excused.
async fn try_password(name: &str) -> Result<(), Status> {
    let agent = starts::connect(name.to_owned()).await?;
    let mut excused = site(|s| {
        s.stop_compute(agent, name);
        owned(s)
    });
    let asked = site(|s| s.log.now);
    let agent = starts::connect(name.to_owned()).await?;
    site(|s| {
        excused.extend(owned(s));
        let compute = s.agents.slot(agent, name).compute.as_ref()?;
        let timeline = (compute.since > asked && !compute.policy.is_tokens).then_some(compute.timeline)?;
        let holds = excused.contains(&timeline) || !is_open(s, timeline);
        s.check(Rule::TokenPasswordsOpenOnlyTheirBranches.require(holds, &(name, timeline)));
        Some(())
    });
    Ok(())
}

/// Returns an admin, and the secret of a token for `main`.
async fn set_up() -> (Arc<Principal>, String) {
    super::form(FORMAT).await;
    users::create_tenant(message!(CreateTenantRequest { name: TENANT }))
        .await
        .unwrap();
    let admin = Arc::new(Principal {
        authenticated: true,
        ..Principal::anonymous(Role::Admin)
    });
    let request = message!(CreateBranchTokenRequest {
        name: "ci",
        tenant: TENANT,
        parent: "main",
        ttl_seconds: 86_400_u64
    });
    let created = BranchTokensClient::new(port(&admin))
        .create_branch_token(request)
        .await;
    (admin, created.unwrap().into_inner().token)
}

/// Only in runs with an odd seed does the admin protect branches, which accepts a token's data.
pub fn run(seed: u64, mutant: Option<Mutant>, trace: bool) -> Checked<Vec<String>> {
    let scenario = async move {
        let protects = seed % 2 == 1;
        site(|s| s.group.config.delete_grace_s = 10);
        let (admin, secret) = set_up().await;
        for _ in 0..100 {
            wait(1).await;
            let work = [
                act_as_token(secret.clone()).boxed(),
                act_as_admin(admin.clone(), protects).boxed(),
                try_password(pick(&BRANCHES)).boxed(),
            ];
            tokio::spawn(futures::future::join_all(work).map(|results| {
                for status in results.into_iter().filter_map(Result::err) {
                    let event = match status.code() {
                        Code::PermissionDenied => "denial",
                        _ if status.message().contains("protect the source") => "refused replacement",
                        _ => continue,
                    };
                    site(|s| s.note(event));
                }
            }));
            site(|s| {
                if seed % 4 > 1 && s.one_in(20) {
                    super::inject_fault(s);
                }
                let main = timeline_of(s, "main").and_then(|id| s.timelines.all.get(&id));
                let holds = protects || main.is_none_or(|it| !it.rows.contains(&GRANTED));
                s.check(Rule::TokenDataNeedsConsent.require(holds, &"main"));
            });
        }
    };
    simulate(seed, mutant, trace, Box::pin(scenario))
}

#[test]
fn what_a_token_knows_follows_the_data() {
    let seen = explore("LAKEBED_TOKEN_SEEDS", [4, 4], |seed, trace| {
        run(seed, None, trace)
    });
    for event in ["token's login", "revocation", "denial", "refused replacement"] {
        assert!(seen.as_ref().is_none_or(|seen| seen.contains(event)), "{event}");
    }
}

#[test]
fn no_branch_gets_a_tokens_data_while_an_agent_would_keep_its_passwords() {
    async fn take_over(admin: &Arc<Principal>, token: &Arc<Principal>) -> Result<(), Status> {
        call!(
            token,
            ControllerClient.create_branch,
            CreateBranchRequest {
                tenant: TENANT,
                name: "pr1"
            }
        );
        call!(
            admin,
            ControllerClient.protect_branch,
            ProtectBranchRequest {
                tenant: TENANT,
                branch: "pr1",
                protected: true
            }
        );
        Ok(())
    }
    async fn reset(admin: &Arc<Principal>) -> Result<(), Status> {
        call!(
            admin,
            ControllerClient.reset_branch,
            ResetBranchRequest {
                tenant: TENANT,
                branch: "main",
                from: "pr1"
            }
        );
        Ok(())
    }
    let scenario = async {
        let (admin, secret) = set_up().await;
        let verified = site(|s| s.group.leader().authority()).verify(&secret).await;
        take_over(&admin, &verified.unwrap().principal).await.unwrap();
        site(|s| s.agents.are_outdated = true);
        let refusal = reset(&admin).await.unwrap_err();
        assert!(refusal.message().contains("is too old"), "{refusal}");
        site(|s| s.agents.are_outdated = false);
        reset(&admin).await.unwrap();
    };
    simulate(0, None, false, Box::pin(scenario)).unwrap();
}
