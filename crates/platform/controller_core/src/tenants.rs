//! Decisions on requests that create or change a tenant.

use lakebed_placement::entry::TENANT_UPDATE_FORMAT;
use lakebed_placement::{Condition, Name, Tenant, TenantState};
use lakebed_proto::v1;
use lakebed_types::{NodeId, ShardCount};
use tonic::Status;

use crate::Leader;
use crate::health::{Finding, Process};

/// A number of shards from a request.
pub fn shard_count(shards: u32) -> Result<ShardCount, Status> {
    let count = u8::try_from(shards).ok().and_then(ShardCount::new);
    count.ok_or_else(|| Status::invalid_argument(format!("{shards} shards: a tenant has 1 to 128")))
}

/// Refuses to move a shard to an impaired pageserver.
pub fn check_shard_target(core: &Leader, to: NodeId) -> Result<(), Status> {
    let report = core.nodes.report(to);
    if let (Condition::Impaired, Some(report)) = (core.nodes.condition(to), report) {
        let problem = if report.problem.is_empty() {
            "its last health check failed"
        } else {
            &report.problem
        };
        return Err(Status::failed_precondition(format!(
            "pageserver {to} cannot take a shard: {}",
            core.health
                .finding(&Process::Pageserver(to))
                .map_or(problem, Finding::detail)
        )));
    }
    Ok(())
}

/// Whether a request is the one that created the tenant, as far as it says.
pub fn check_equal(tenant: &Tenant, branch: &Name, request: &v1::CreateTenantRequest) -> Result<(), Status> {
    if request.shards != 0 && request.shards as usize != tenant.shards.len() {
        return Err(Status::already_exists(format!(
            "tenant '{}' already exists, with {} shards",
            tenant.name,
            tenant.shards.len()
        )));
    }
    let key = tenant.encryption.as_ref().map(|known| &known.key.uri);
    let is_leaving = tenant.state == TenantState::Deleting;
    if !request.encryption_key.is_empty() && key != Some(&request.encryption_key) && !is_leaving {
        let (how, command) = match key {
            Some(key) => (format!("under the key {key}"), "rotate-key"),
            None => ("without encryption".to_owned(), "encrypt"),
        };
        return Err(Status::already_exists(format!(
            "tenant '{}' already exists, {how}; see `lakebed tenant {command} --help`",
            tenant.name
        )));
    }
    // A tenant that is being deleted has no branches; its state tells enough.
    if tenant.state == TenantState::Importing && !tenant.branches.contains_key(branch) {
        return Err(Status::already_exists(format!(
            "tenant '{}' already exists, with another first branch",
            tenant.name
        )));
    }
    Ok(())
}

/// A controller stops at a log entry that it cannot read. That is risked only for a minority that is down anyway.
/// `None` if too few have said what they read.
pub fn reads_updates(voters: &[u64], learners: &[u64], format: impl Fn(&u64) -> Option<u32>) -> Option<bool> {
    let mut known = voters.iter().chain(learners).filter_map(&format);
    if known.any(|format| format < TENANT_UPDATE_FORMAT) {
        return Some(false);
    }
    let has_majority = 2 * voters.iter().filter_map(&format).count() > voters.len();
    (has_majority && learners.iter().all(|id| format(id).is_some())).then_some(true)
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_older_controller_or_an_unknown_majority_rules_out_the_new_format() {
        let allows =
            |formats: [Option<u32>; 4]| super::reads_updates(&[0, 1, 2], &[3], |id| formats[*id as usize]);
        assert_eq!(allows([Some(6), Some(7), None, Some(6)]), Some(true));
        assert_eq!(allows([Some(6), Some(6), Some(6), None]), None);
        assert_eq!(allows([Some(6), None, None, Some(6)]), None);
        assert_eq!(allows([Some(6), Some(6), Some(5), None]), Some(false));
        assert_eq!(allows([Some(6), Some(6), Some(6), Some(4)]), Some(false));
    }
}
