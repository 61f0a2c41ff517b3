//! Between the schema and the domain: checked on the way in, plain on the way out.

pub(crate) mod endpoints;
pub(crate) mod fields;
pub(crate) mod followers;
pub(crate) mod lake;
pub(crate) mod values;

use lakebed_control_client::controller::DELETED;
use lakebed_placement::choose::CannotPlace;
use lakebed_placement::encryption::Encryption;
use lakebed_placement::name::InvalidName;
use lakebed_placement::recovery::aftermath;
use lakebed_placement::{
    ClusterIdentity, Joining, Name, NodeRole, Rejection, RejectionKind, Retention, ShardPlacement, State,
    Tenant, TenantState, Timeline, TimelineState,
};
use lakebed_placement::{limits, owners};
use lakebed_proto::{convert, v1};
use lakebed_types::{PgVersion, ShardIdentity, TenantId, TimelineId};
use tonic::Status;
use tonic::metadata::MetadataValue;

use crate::base::raft_node::Applied;
use crate::base::raft_node::ProposeError;
pub use lakebed_control_client::controller::retention_to_wire;
pub use lakebed_controller_core::status::nodes::location;

/// Name of a tenant's first branch, and of the branch that is meant when none is named.
pub const MAIN: &str = "main";

/// Longer text in an audit record or a report is cut.
const MAX_TEXT_BYTES: usize = 512;

/// Callers choose the text, and people read it on a terminal.
pub(crate) fn bounded(text: &str) -> String {
    let cut = &text[..text.floor_char_boundary(MAX_TEXT_BYTES)];
    cut.replace(char::is_control, " ") + if cut.len() < text.len() { "…" } else { "" }
}

/// A name from a request.
pub fn name(text: &str) -> Result<Name, Status> {
    text.parse()
        .map_err(|error: InvalidName| Status::invalid_argument(error.to_string()))
}

/// A branch name from a request; an empty one means [`MAIN`].
pub fn branch_name(text: &str) -> Result<Name, Status> {
    name(if text.is_empty() { MAIN } else { text })
}

/// The tenant that a request names, by name or by id.
pub fn tenant<'a>(state: &'a Applied<'_>, text: &str) -> Result<(TenantId, &'a Tenant), Status> {
    // Checked first, so that whatever is echoed is short and printable.
    if text.parse::<TenantId>().is_err() {
        name(text)?;
    }
    let found = state
        .find_tenant(text)
        .filter(|(_, tenant)| tenant.purge_unix_micros.is_none());
    found.ok_or_else(|| {
        let mut left_out = aftermath::left_out(state);
        if let Some((_, name)) = left_out.find(|(id, name)| *name == text || id.to_string() == text) {
            return Status::not_found(aftermath::not_recovered(name));
        }
        let hint = state
            .find_deleted_tenant(text)
            .map(|_| format!("lakebed tenant undelete {text}"));
        missing(&Rejection::NoTenant(text.to_owned()), hint)
    })
}

/// `NOT_FOUND`. For something that was deleted and can be restored by the command `undo`, it says so, which stops its compute.
fn missing(rejection: &Rejection, undo: Option<String>) -> Status {
    let Some(undo) = undo else {
        return rejected(rejection);
    };
    deleted(format!("{rejection}; it was deleted, and `{undo}` restores it"))
}

/// Stops the compute of a retained timeline, which the safekeepers keep.
fn purged(rejection: &Rejection) -> Status {
    deleted(format!("{rejection}; it was purged"))
}

fn deleted(message: String) -> Status {
    let mut status = Status::not_found(message);
    status
        .metadata_mut()
        .insert(DELETED, MetadataValue::from_static("1"));
    status
}

/// A zone from a request: empty, or as plain as a name.
pub fn zone(text: &str) -> Result<String, Status> {
    match text.len() <= 63
        && text
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b))
    {
        true => Ok(text.to_owned()),
        false => Err(Status::invalid_argument(
            "a zone has up to 63 letters, digits, dots, underscores and hyphens",
        )),
    }
}

/// The timeline of a branch.
pub fn branch<'a>(tenant: &'a Tenant, branch: &Name) -> Result<(TimelineId, &'a Timeline), Status> {
    let found = tenant.branches.get(branch);
    let found = found.and_then(|id| tenant.timelines.get(id).map(|timeline| (*id, timeline)));
    found.ok_or_else(|| {
        let hint = tenant
            .find_deleted_branch(branch.as_str())
            .map(|_| format!("lakebed branch undelete {}/{branch}", tenant.name));
        let rejection = Rejection::NoBranch {
            tenant: tenant.name.clone(),
            branch: branch.to_string(),
        };
        let had_name = |found: &Timeline| {
            found.is_retained() && found.deleted.as_ref().is_some_and(|was| was.name == *branch)
        };
        match hint {
            None if tenant.timelines.values().any(had_name) => purged(&rejection),
            hint => missing(&rejection, hint),
        }
    })
}

/// As [`branch`], and also by a name that the branch had before a rename.
pub(crate) fn branch_by_any_name<'a>(
    state: &State,
    tenant: &'a Tenant,
    name: &Name,
) -> Result<(TimelineId, &'a Timeline), Status> {
    branch(tenant, name).or_else(|unknown| {
        let id = state.formerly_named(tenant, name).ok_or(unknown)?;
        let found = &tenant.timelines[&id];
        match tenant.name_of(id) {
            Some(_) => Ok((id, found)),
            None => {
                let undo = found
                    .is_restorable()
                    .then(|| format!("lakebed branch undelete {}/{id}", tenant.name));
                let rejection = Rejection::NoBranch {
                    tenant: tenant.name.clone(),
                    branch: name.to_string(),
                };
                Err(match found.is_retained() {
                    true => purged(&rejection),
                    false => missing(&rejection, undo),
                })
            }
        }
    })
}

/// The filter of a list. An empty name selects everything.
pub(crate) fn scope(state: &Applied<'_>, tenant_name: &str, branch_name: &str) -> Result<Scope, Status> {
    let (only_tenant, only_timeline) = match (tenant_name, branch_name) {
        ("", "") => (None, None),
        ("", _) => return Err(Status::invalid_argument("a branch needs a tenant")),
        (_, "") => (Some(tenant(state, tenant_name)?.0), None),
        _ => {
            let (id, found) = tenant(state, tenant_name)?;
            (Some(id), Some(branch(found, &name(branch_name)?)?.0))
        }
    };
    Ok(Scope(only_tenant, only_timeline))
}

/// What a list is limited to.
pub(crate) struct Scope(pub Option<TenantId>, Option<TimelineId>);

impl Scope {
    pub fn has(&self, tenant: TenantId, timeline: TimelineId) -> bool {
        self.0.is_none_or(|id| id == tenant) && self.1.is_none_or(|id| id == timeline)
    }
}

/// Refuses a snapshot.
pub(crate) fn check_writable(state: &State, timeline: TimelineId) -> Result<(), Status> {
    state
        .check_writable(timeline)
        .map_err(|rejection| rejected(&rejection))
}

/// A role from a request.
pub fn role(wire: i32) -> Result<NodeRole, Status> {
    match v1::NodeRole::try_from(wire) {
        Ok(v1::NodeRole::Safekeeper) => Ok(NodeRole::Safekeeper),
        Ok(v1::NodeRole::Pageserver) => Ok(NodeRole::Pageserver),
        _ => Err(Status::invalid_argument(format!(
            "role {wire} is neither safekeeper nor pageserver"
        ))),
    }
}

/// An address that others can connect to: `host:port`, as text that needs no escaping.
pub fn address(text: &str) -> Result<String, Status> {
    let valid = |(host, port): (&str, &str)| {
        let host_is_plain = host
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"._-:[]".contains(&b));
        let port: u16 = port.parse().unwrap_or(0);
        !host.is_empty() && host_is_plain && port != 0
    };
    if text.len() <= 255 && text.rsplit_once(':').is_some_and(valid) {
        return Ok(text.to_owned());
    }
    let shown: String = text.chars().take(64).collect();
    Err(Status::invalid_argument(format!(
        "'{}' is not the address of a node: expected host:port",
        shown.escape_debug()
    )))
}

/// The answer to a refused command.
pub fn rejected(rejection: &Rejection) -> Status {
    let text = rejection.to_string();
    match rejection.kind() {
        _ if [limits::TOO_MANY_BRANCHES, owners::TOO_MANY_BRANCHES].contains(rejection) => {
            Status::failed_precondition(text)
        }
        // To agents and gateways, a failed precondition means that the endpoint has moved.
        _ if [limits::TOO_MANY_COMPUTES, owners::TOO_MANY_COMPUTES].contains(rejection) => {
            Status::resource_exhausted(text)
        }
        RejectionKind::NotFound => Status::not_found(text),
        RejectionKind::AlreadyExists => Status::already_exists(text),
        RejectionKind::Precondition => Status::failed_precondition(text),
        RejectionKind::Invalid => Status::invalid_argument(text),
    }
}

/// The answer to a command that did not get through.
pub fn not_proposed(error: ProposeError) -> Status {
    let text = error.to_string();
    match error {
        ProposeError::Rejected(rejection) => rejected(&rejection),
        ProposeError::NoLeader | ProposeError::Busy | ProposeError::Stopped => Status::unavailable(text),
        ProposeError::Unknown(_) => Status::deadline_exceeded(text),
        ProposeError::Unstorable(_) => Status::invalid_argument(text),
    }
}

/// The answer when no nodes can be chosen, or not those.
pub fn cannot_place(error: CannotPlace) -> Status {
    let text = error.to_string();
    match error {
        CannotPlace::TooFewSafekeepers { .. } | CannotPlace::NoPageserver => {
            Status::failed_precondition(format!("{text}; start more nodes, or lower the number requested"))
        }
        CannotPlace::NoReplacement(node) => Status::failed_precondition(format!(
            "{text}; start another one, or if it is draining and not lost, run `lakebed node drain {node} --undo`"
        )),
        CannotPlace::NoMember(_) => Status::failed_precondition(text),
    }
}

/// A cluster identity from a request; its values are checked when the command is applied.
pub fn cluster(wire: Option<&v1::ClusterIdentity>) -> Result<ClusterIdentity, Status> {
    let wire = wire.ok_or_else(|| Status::invalid_argument("the message lacks its field 'cluster'"))?;
    if wire.system_identifier == 0 {
        return Err(Status::invalid_argument("cluster.system_identifier is 0"));
    }
    Ok(ClusterIdentity {
        system_identifier: wire.system_identifier,
        postgres_major: PgVersion::try_from(wire.postgres_major)
            .map_err(|error| Status::invalid_argument(format!("cluster.postgres_major: {error}")))?,
        wal_segment_bytes: wire.wal_segment_bytes,
        data_checksums: wire.data_checksums,
    })
}

/// A cluster identity for an answer or a node.
pub fn cluster_to_wire(cluster: ClusterIdentity) -> v1::ClusterIdentity {
    v1::ClusterIdentity {
        system_identifier: cluster.system_identifier,
        postgres_major: cluster.postgres_major.major(),
        wal_segment_bytes: cluster.wal_segment_bytes,
        data_checksums: cluster.data_checksums,
    }
}

/// How long history is kept, from a request; a window of nothing would give up what is read right now.
pub fn retention(wire: &v1::Retention) -> Result<Retention, Status> {
    if wire.window_seconds == Some(0) || wire.window_bytes == Some(0) {
        return Err(Status::invalid_argument(
            "retention must be at least one second and one byte",
        ));
    }
    Ok(Retention {
        seconds: wire.window_seconds,
        bytes: wire.window_bytes,
    })
}

/// A set of safekeepers for an answer or a node.
pub fn membership_to_wire(set: &lakebed_placement::SafekeeperSet) -> v1::Membership {
    v1::Membership {
        generation: set.generation.0,
        current: set.current.iter().map(|node| node.0).collect(),
        next: set.next.iter().flatten().map(|node| node.0).collect(),
    }
}

/// Who is to join, for an answer.
pub fn joining_to_wire(state: &State, timeline: &Timeline, joining: &Joining) -> v1::Joining {
    let learners = &joining.safekeepers - &timeline.safekeepers.members();
    v1::Joining {
        attempt: joining.attempt,
        safekeepers: joining.safekeepers.iter().map(|node| node.0).collect(),
        learners: learners.into_iter().map(|node| location(state, node)).collect(),
        within_bytes: joining.within_bytes,
        until_unix_micros: joining.until_unix_micros,
    }
}

type Placed = (ShardIdentity, ShardPlacement);

fn shards(state: &State, tenant: &Tenant, shards: impl Iterator<Item = Placed>) -> Vec<v1::ShardLocation> {
    let location = |(shard, placed): Placed| v1::ShardLocation {
        index: shard.index().into(),
        count: shard.count().get().into(),
        generation: placed.generation.0,
        node: Some(location(state, placed.node)),
        secondary: tenant
            .secondary(shard.index())
            .filter(|_| tenant.shard_count() == Some(shard.count()))
            .map_or(0, |node| node.0),
        attached: false,
    };
    shards.map(location).collect()
}

/// A tenant for an answer.
pub fn tenant_info(state: &State, id: TenantId, tenant: &Tenant) -> v1::TenantInfo {
    let wire_state = match tenant.state {
        TenantState::Importing => v1::TenantState::Importing,
        TenantState::Active => v1::TenantState::Active,
        TenantState::Deleting => v1::TenantState::Deleting,
    };
    let main = branch_name("").ok().and_then(|name| tenant.branches.get(&name));
    let cluster = main
        .and_then(|main| state.cluster_of(id, *main))
        .or(tenant.cluster);
    v1::TenantInfo {
        tenant: id.0.to_vec().into(),
        name: tenant.name.to_string(),
        state: wire_state.into(),
        cluster: cluster.map(cluster_to_wire),
        shards: shards(state, tenant, tenant.shards_in_force()),
        retention: Some(retention_to_wire(tenant.retention)),
        split: shards(state, tenant, tenant.shards_to_be()),
        former_shards: u32::try_from(tenant.former.len()).unwrap_or(u32::MAX),
        images: Some(convert::image_bounds_to_wire(tenant.images)),
        protected: tenant.protected,
        purge_unix_micros: tenant.purge_unix_micros.unwrap_or(0),
        secondaries: tenant.secondaries.is_some(),
        encryption: tenant.encryption.as_ref().map(encryption_to_wire),
    }
}

/// How far the encryption of a tenant is.
pub fn encryption_phase(encryption: &Encryption) -> v1::EncryptionPhase {
    if !encryption.required {
        v1::EncryptionPhase::Encrypting
    } else if encryption.settled_version < encryption.version {
        v1::EncryptionPhase::Rotating
    } else {
        v1::EncryptionPhase::Encrypted
    }
}

/// What the state says about the encryption of a tenant.
pub fn encryption_to_wire(encryption: &Encryption) -> v1::TenantEncryption {
    v1::TenantEncryption {
        key: encryption.key.uri.clone(),
        version: encryption.version,
        phase: encryption_phase(encryption).into(),
        ..Default::default()
    }
}

/// A branch for an answer: all that a compute needs to start.
pub fn branch_info(
    state: &State,
    tenant: (TenantId, &Tenant),
    timeline: (TimelineId, &Timeline),
) -> v1::BranchInfo {
    let former = |id| Some(&tenant.1.timelines.get(&id)?.deleted.as_ref()?.name);
    named_branch_info(state, tenant, timeline, |id| {
        former(id).or_else(|| tenant.1.name_of(id))
    })
}

/// As [`branch_info`], with a quicker way to find names.
pub fn named_branch_info<'a>(
    state: &State,
    (tenant_id, tenant): (TenantId, &Tenant),
    (id, timeline): (TimelineId, &Timeline),
    name_of: impl Fn(TimelineId) -> Option<&'a Name>,
) -> v1::BranchInfo {
    let wire_state = match timeline.state {
        TimelineState::Importing => v1::BranchState::Importing,
        TimelineState::Creating => v1::BranchState::Creating,
        TimelineState::Active => v1::BranchState::Active,
        // Its name is gone, so nobody can ask for it.
        TimelineState::Deleting => v1::BranchState::Unspecified,
    };
    let text = |name: Option<&Name>| name.map(Name::to_string).unwrap_or_default();
    v1::BranchInfo {
        encrypted: tenant.encryption.is_some(),
        timeline: Some(convert::timeline_ref(tenant_id, id)),
        tenant_name: tenant.name.to_string(),
        name: text(name_of(id)),
        state: wire_state.into(),
        parent: timeline.parent.map(|id| id.0.to_vec()).unwrap_or_default().into(),
        parent_name: text(timeline.parent.and_then(&name_of)),
        start_lsn: timeline.start_lsn.0,
        last_record_start: timeline.start_last_record.0,
        cluster: state
            .cluster_of(tenant_id, id)
            .or(tenant.cluster)
            .map(cluster_to_wire),
        membership: Some(membership_to_wire(&timeline.safekeepers)),
        safekeepers: timeline
            .safekeepers
            .members()
            .into_iter()
            .map(|node| location(state, node))
            .collect(),
        shards: shards(state, tenant, tenant.shards_in_force()),
        created_unix_micros: timeline.created_unix_micros,
        consistent_lsn: timeline.consistent_lsn.0,
        joining: timeline
            .joining
            .as_ref()
            .map(|joining| joining_to_wire(state, timeline, joining)),
        horizon_lsn: timeline.horizon.lsn.0,
        horizon_unix_micros: timeline.horizon.unix_micros,
        expires_unix_micros: timeline.expires_unix_micros.unwrap_or_default(),
        retention: Some(retention_to_wire(tenant.retention)),
        detaching: timeline.detaching,
        endpoint: timeline.primary().map(ToString::to_string).unwrap_or_default(),
        logical_bytes: None,
        protected: timeline.protected,
        purge_unix_micros: timeline
            .deleted
            .as_ref()
            .map_or(0, |deleted| deleted.purge_unix_micros),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_that_need_no_escaping_are_accepted() {
        for good in ["127.0.0.1:7001", "[::1]:1", "sk-1.lakebed_net:65535"] {
            assert_eq!(address(good).unwrap(), good);
        }
        let long = format!("{}:1", "h".repeat(255));
        for bad in [
            "",
            ":1",
            "host",
            "host:0",
            "host:65536",
            "a@b:1",
            "a/b:1",
            "a b:1",
            "a\n:1",
            &long,
        ] {
            assert!(address(bad).is_err(), "{bad:?} must be refused");
        }
    }
}
