//! Hours of changing load against the real balancers. Does the cluster become even, and do the moves end?
//!
//! Other scenarios check that a move is safe, so here each takes effect at once.

mod hosts;
mod shards;

use lakebed_placement::{Command, NodeRole, Retention, Stamped, State};
use lakebed_types::{NodeId, TenantId, TimelineId};

const SAFEKEEPER: NodeId = NodeId(9999);

fn seeds() -> std::ops::Range<u64> {
    // Odd seeds have a silent pageserver.
    let usual = if crate::tests::is_full_run() {
        "0..2"
    } else {
        "1..2"
    };
    let range = std::env::var("LAKEBED_BALANCE_SEEDS").unwrap_or(usual.to_owned());
    let (first, end) = range.split_once("..").expect("a range such as 0..100");
    first.parse().unwrap()..end.parse().unwrap()
}

fn apply(state: &mut State, command: impl Into<Command>) {
    let stamped = Stamped {
        at_unix_micros: 0,
        command: command.into(),
    };
    state.apply(&stamped).unwrap();
}

/// With pageservers from 1, and no tenant.
fn cluster(pageservers: u64) -> State {
    let mut state = State::default();
    apply(
        &mut state,
        Command::Initialize {
            cluster: "balance".to_owned(),
        },
    );
    let nodes = (1..=pageservers).map(|id| (NodeId(id), NodeRole::Pageserver));
    for (node, role) in nodes.chain([(SAFEKEEPER, NodeRole::Safekeeper)]) {
        apply(
            &mut state,
            Command::RegisterNode {
                node,
                role,
                address: format!("n{node}:1"),
                incarnation: 1,
            },
        );
    }
    state
}

/// Tenants are named `t0`, `t1` and so on.
fn add_tenant(state: &mut State, shards: Vec<NodeId>) -> TenantId {
    let number = state.tenants.len();
    let tenant = TenantId((number as u128 + 1).to_le_bytes());
    let create = Command::CreateTenant {
        tenant,
        name: format!("t{number}").parse().unwrap(),
        branch: "main".parse().unwrap(),
        timeline: TimelineId(tenant.0),
        shards,
        safekeepers: [SAFEKEEPER].into(),
        retention: Retention::USUAL,
    };
    apply(state, create);
    let import = crate::clients::import(tenant, &state.tenants[&tenant], &mut Default::default());
    apply(state, import);
    let (timeline, created_on) = (TimelineId(tenant.0), [SAFEKEEPER].into());
    apply(
        state,
        Command::TimelineReady {
            tenant,
            timeline,
            created_on,
        },
    );
    tenant
}
