//! The policies and readers of endpoints, as clients, agents and gateways read them.

use lakebed_auth::Principal;
use lakebed_controller_core::balance::sizes;
use lakebed_controller_core::standby;
use lakebed_placement::State;
use lakebed_placement::endpoint::{Located, Options};
use lakebed_placement::policies::{Policies, Policy, with_access_of};
use lakebed_placement::replicated::Tables;
use lakebed_proto::endpoint_policy::MAX_NAMES;
use lakebed_proto::resources::{MIN_CPU_MILLIS, MIN_MEMORY_BYTES, Resources};
use lakebed_proto::v1;
use lakebed_types::TimelineId;
use tonic::{Response, Status};

use crate::base::Result;
use crate::base::controller::Controller;
use crate::base::wire::endpoints::policy::to_wire;
use crate::base::wire::endpoints::size::SMALLEST;
use crate::handlers::owners::Owner;
use crate::work::Log;
use crate::work::endpoints::policy_of;

pub async fn list(
    controller: &Controller,
    caller: &Principal,
    request: v1::ListEndpointPoliciesRequest,
) -> Result<v1::EndpointPolicyList> {
    if request.names.len() > MAX_NAMES {
        return Err(Status::invalid_argument(format!(
            "a request names at most {MAX_NAMES} endpoints"
        )));
    }
    let listed = Log::of(controller).look(|state| {
        let found = request
            .names
            .iter()
            .filter_map(|name| controller.find_endpoint(state, name).ok());
        let visible = found.filter(|found| caller.sees(Some(found.tenant.0)));
        let mut list = v1::EndpointPolicyList::default();
        let owner = Owner::of(controller, caller);
        for found in visible {
            let mut info = describe(state, &controller.raft.tables(), found);
            info.is_callers = owner
                .as_ref()
                .is_some_and(|it| it.check(controller, found.timeline.0).is_ok());
            if info.policy.is_some_and(|it| it.standby) {
                let known = controller.core().standbys.all().get(&info.name).cloned();
                info.standby = known.or_else(|| Some(standby::status(v1::StandbyState::Warming, "", "")));
            }
            if info.policy.is_some_and(|it| it.autosize) {
                let (size, notice) = sizes::status(&controller.core(), found);
                (info.size, info.size_notice) = (size, notice.unwrap_or_default());
            }
            list.endpoints.push(info);
        }
        Ok(list)
    });
    listed.await
}

/// With what an agent must know of branch tokens.
fn policy_for_agent(state: &State, tables: &Tables, found: Located<'_>) -> v1::EndpointPolicy {
    let (tenant, timeline) = (found.tenant.0, found.timeline.0);
    let mut policy = policy_of(tables, found);
    let terms = tables.owners().of(tenant, timeline).map(|(_, terms)| terms);
    policy.is_tokens = terms.is_some();
    let inherited = terms.map_or(timeline, |terms| terms.parent);
    policy.was_tokens = tables.exposure(state, tenant, inherited).is_some();
    policy
}

fn describe(state: &State, tables: &Tables, found: Located<'_>) -> v1::EndpointPolicyInfo {
    let policies = tables.policies();
    let mut info = v1::EndpointPolicyInfo::default();
    (info.name, info.id) = (found.name.to_string(), found.endpoint.id);
    info.policy = Some(policy_for_agent(state, tables, found));
    info.group = group(policies, found);
    info.reader_of = policies
        .reader_of(found)
        .map(ToString::to_string)
        .unwrap_or_default();
    info
}

fn group(policies: &Policies, primary: Located<'_>) -> Option<v1::ReaderGroup> {
    let mut group = v1::ReaderGroup::default();
    group.name = policies.read_only_name(primary)?.to_string();
    (group.primary, group.primary_id) = (primary.name.to_string(), primary.endpoint.id);
    let readers = policies.readers(primary.timeline.0);
    group.readers = readers.map(|(name, id)| (name.to_string(), id)).collect();
    group.max_lag_ms = to_wire(policies.of(primary))
        .max_lag()
        .map_or(0, |lag| lag.as_millis() as u64);
    Some(group)
}

pub async fn resolve_readers(controller: &Controller, name: &str) -> Result<v1::ReaderGroup> {
    let resolved = Log::of(controller).look(|state| {
        let group_of = |primary: &str| {
            let found = controller.find_endpoint(state, primary).ok()?;
            group(controller.raft.tables().policies(), found).filter(|group| group.name == name)
        };
        // The usual name needs no scan.
        let usual = name.rsplit_once('-').and_then(|(primary, _)| group_of(primary));
        Ok(usual.or_else(|| {
            let primary = controller.raft.tables().policies().primary_of(name)?.clone();
            group_of(primary.as_str())
        }))
    });
    resolved
        .await?
        .ok_or_else(|| Status::not_found("no branch has this read-only name"))
}

/// Adds the policy to the response to a claim, so that a start needs no further request.
pub fn attach(controller: &Controller, info: v1::EndpointInfo) -> Result<Response<v1::EndpointInfo>> {
    let state = controller.raft.state();
    let found = controller.find_endpoint(&state, &info.name)?;
    let mut policy = policy_for_agent(&state, &controller.raft.tables(), found);
    if policy.autosize {
        policy.buffers_for_bytes = sizes::buffers_for(&controller.core(), found);
    }
    let mut response = Response::new(info);
    policy.write(response.metadata_mut());
    Ok(response)
}

/// Refuses what the state machine would undo at once: the deletion of a reader (no `options`), or a change of its access rules.
pub(super) fn check_reader(
    controller: &Controller,
    found: Located<'_>,
    options: Option<&Options>,
) -> Result<()> {
    let Some(primary) = controller.raft.tables().policies().reader_of(found) else {
        return Ok(());
    };
    let advice = match options {
        None => "lower the number of readers",
        Some(new) if *new != with_access_of(&found.endpoint.options(), new.clone()) => {
            "change the allowed networks, admin role and pool size"
        }
        Some(_) => return Ok(()),
    };
    Err(Status::failed_precondition(format!(
        "endpoint {} is a reader of {primary}; {advice} with `lakebed endpoint update {primary}`",
        found.name
    )))
}

/// A change of options that keeps an endpoint always on if its `policy` has a standby.
pub(super) fn with_standby(
    controller: &Controller,
    timeline: TimelineId,
    policy: Policy,
    change: Option<v1::EndpointChange>,
) -> Result<v1::EndpointChange> {
    let mut change = change.unwrap_or_default();
    if policy.standby && *change.idle_timeout_ms.get_or_insert(0) != 0 {
        return Err(Status::failed_precondition(
            "an endpoint with a standby is always on; an idle timeout needs --standby off",
        ));
    }
    if policy.standby && controller.raft.tables().followers().reserving(timeline).is_some() {
        return Err(Status::failed_precondition(
            "a follower can have no standby before its promotion; use --standby off",
        ));
    }
    Ok(change)
}

/// Has a change that ends a range remove its bottom too.
pub(super) fn leave_range(before: Policy, policy: Policy, change: &mut v1::EndpointChange) {
    if before.autosize && !policy.autosize {
        change
            .unset
            .extend([MIN_CPU_MILLIS, MIN_MEMORY_BYTES].map(str::to_owned));
    }
}

/// Refuses a range that lacks an end, or whose new top no agent can hold. `before` has the options of the present range.
pub(super) fn check_range(
    controller: &Controller,
    policy: Policy,
    before: Option<&Options>,
    options: &Options,
) -> Result<()> {
    let ends_of = |options: &Options| {
        [
            Resources::minimum(|name| options.settings.get(name)),
            Resources::new(options.cpu_millis.into(), options.memory_bytes),
        ]
    };
    let (before, ends @ [_, top]) = (before.map(ends_of), ends_of(options));
    // A rollback may have removed the memory limit, which must not block other changes.
    if !policy.autosize || before == Some(ends) {
        return Ok(());
    }
    if !policy.sized
        || ends
            .iter()
            .any(|end| end.cpu_millis < SMALLEST[0] || end.memory_bytes < SMALLEST[1])
    {
        return Err(Status::failed_precondition(
            "a range of sizes needs both minimums and both limits, of at least 0.1 CPUs and 256MiB; end it with --size none, or give another size",
        ));
    }
    match before.is_some_and(|[_, before]| top.fits(before)) {
        true => Ok(()),
        false => sizes::check_top(&controller.core(), top),
    }
}
