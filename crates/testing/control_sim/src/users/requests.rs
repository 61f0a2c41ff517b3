//! Requests for restores, resets, renames, upgrades, switches and handovers.

use futures::FutureExt;
use futures::future::BoxFuture;
use lakebed_controller::restored::Target;
use lakebed_placement::Name;
use lakebed_placement::operation::Phase;
use lakebed_proto::metadata::REQUEST_ID;
use lakebed_proto::v1;
use rand::Rng;
use rand::seq::IteratorRandom;

use crate::agents::starts::BAD_SETTING;
use crate::agents::{self, AGENTS};
use crate::grpc;
use crate::site::{Site, site};
use crate::users::{Aim, TENANT};

/// Sends the same request each time.
pub type Attempt = Box<dyn Fn() -> BoxFuture<'static, ()>>;

/// Every phase of every kind.
#[rustfmt::skip]
pub fn aims() -> impl Iterator<Item = Aim> + Clone {
    use Phase::*;
    let kinds: [(_, &[Phase]); 6] = [
        ("restore", &[Pausing, Stopping, Fencing, Preparing, Changing, Inheriting, Creating, Activating, CopyingPasswords, Undoing, Starting]),
        ("reset", &[Pausing, Stopping, Fencing, Preparing, Changing, Inheriting, Creating, CopyingPasswords, Discarding, Undoing, Starting]),
        ("rename", &[Pausing, Stopping, Preparing, Changing, Activating, Undoing, Starting]),
        ("upgrade", &[Rehearsing, Pausing, Stopping, Fencing, Upgrading, Preparing, Changing, Inheriting, Undoing, Starting, Analyzing]),
        ("switch", &[Pausing, Stopping, Fencing, Preparing, Changing, Inheriting, Undoing, Starting]),
        ("handover", &[Replacing, Moving, Resuming, Recalling, Returning, Retrying, Reverting, Restarting, Undoing]),
    ];
    kinds.into_iter().flat_map(|(kind, phases)| phases.iter().map(move |phase| (kind, *phase)))
}

/// Sends a new request, or repeats an earlier one.
pub async fn send(branch: Option<Name>) {
    site(|s| {
        let count = s.users.requests.len();
        if count > 0 && s.one_in(5) {
            let (attempt, client) = &mut s.users.requests[s.random.random_range(0..count)];
            *client = tokio::spawn(attempt()).abort_handle();
        } else if let Some(attempt) = new(s, count, branch) {
            let client = tokio::spawn(attempt()).abort_handle();
            s.users.requests.push((attempt, client));
        }
    });
}

/// Mostly one that a user has named, and never the pending import of an upgrade.
fn any_branch(s: &mut Site) -> Option<Name> {
    let is_broad = s.one_in(5);
    let all = s.log.state.tenants.get(&s.oracle.tenant?)?.branches.keys();
    let own = all.filter(|name| {
        super::NAMES.contains(&name.as_str()) || is_broad && !name.as_str().starts_with("upgrade-")
    });
    own.choose(&mut s.random).cloned()
}

fn new(s: &mut Site, id: usize, branch: Option<Name>) -> Option<Attempt> {
    macro_rules! attempt {
        ($method:ident, $message:expr) => {{
            let message = $message;
            Box::new(move || {
                rpc!($method, grpc::with(REQUEST_ID, id, message.clone()))
                    .map(drop)
                    .boxed()
            })
        }};
    }
    let (name, tenant) = (branch.or_else(|| any_branch(s))?, s.oracle.tenant?);
    let timeline = *s.log.state.tenants.get(&tenant)?.branches.get(&name)?;
    let (branch, fresh, is_usual) = (name.to_string(), format!("new-{id}"), !s.one_in(4));
    let unusual_name = if is_usual { "" } else { &fresh };
    let (kind, _) = if s.one_in(3) {
        aims().choose(&mut s.random)?
    } else {
        s.users.aim?
    };
    Some(match kind {
        "restore" => attempt!(
            restore_branch,
            message!(RestoreBranchRequest {
                tenant: TENANT,
                branch: Target::encode(&branch, None, is_usual).ok()?,
                at: v1::restore_branch_request::At::AtUnixMicros(s.log.unix_micros()),
                request_id: id.to_string(),
            })
        ),
        "reset" => {
            let from = (0..4).find_map(|_| any_branch(s).filter(|other| *other != name))?;
            attempt!(
                reset_branch,
                message!(ResetBranchRequest {
                    tenant: TENANT,
                    branch: branch,
                    from: from.as_str(),
                    keep_as: unusual_name
                })
            )
        }
        "rename" => attempt!(
            update_branch,
            message!(UpdateBranchRequest {
                tenant: TENANT,
                branch: branch,
                name: super::NAMES.iter().choose(&mut s.random)?.to_string()
            })
        ),
        "upgrade" => attempt!(
            upgrade_branch,
            message!(UpgradeBranchRequest {
                tenant: TENANT,
                branch: branch,
                version: s.log.state.cluster_of(tenant, timeline)?.postgres_major.major() + 1,
                name: unusual_name,
                in_place: is_usual,
                check: s.one_in(8),
            })
        ),
        "switch" => {
            let switch = attempt!(
                switch_branch,
                message!(SwitchBranchRequest {
                    tenant: TENANT,
                    branch: &branch,
                    to: &fresh
                })
            );
            Box::new(move || {
                let (branch, fresh, switch) = (branch.clone(), fresh.clone(), switch());
                async move { super::branch_off(&branch, &fresh).then(|_| switch).await }.boxed()
            })
        }
        _ => {
            let hosted = s
                .log
                .state
                .endpoints()
                .filter(|it| it.timeline.0 == timeline && it.endpoint.agent.is_some());
            let (endpoint, to) = (
                hosted.choose(&mut s.random)?.name.to_string(),
                AGENTS.into_iter().choose(&mut s.random)?,
            );
            let hand_over = attempt!(
                hand_over_endpoint,
                message!(HandOverRequest {
                    endpoint: &endpoint,
                    to_agent: agents::name(to).as_str()
                })
            );
            let bad = if is_usual {
                id.to_string()
            } else {
                "none".to_owned()
            };
            // A repetition must not break the endpoint again after its rollback.
            let set = super::set(&endpoint, BAD_SETTING, &bad).map(drop).shared();
            Box::new(move || {
                let hand_over = hand_over();
                set.clone().then(|()| hand_over).boxed()
            })
        }
    })
}
