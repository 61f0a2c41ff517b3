//! Lake jobs between the schema and the domain.

use lakebed_lake_spec::{Definition, Spec};
use lakebed_placement::lake::{Claim, Job, LakeRejection};
use lakebed_placement::{Name, State};
use lakebed_policy::Policy;
use lakebed_proto::reason::Reason;
use lakebed_proto::v1;
use sha2::{Digest, Sha256};
use tonic::Status;

pub fn refused(rejection: LakeRejection) -> Status {
    super::rejected(&rejection.into())
}

/// The job that a request names.
pub fn find<'a>(state: &'a State, name: &str) -> Result<(&'a Name, &'a Job), Status> {
    state.find_job(name).ok_or_else(|| {
        let shown = name.chars().take(64).flat_map(char::escape_debug).collect();
        refused(LakeRejection::NoJob(shown))
    })
}

pub fn claim(wire: Option<&v1::LakeClaim>) -> Result<Claim, Status> {
    let wire = wire.ok_or_else(|| Status::invalid_argument("the message lacks its field 'claim'"))?;
    Ok(Claim {
        job: wire.job,
        generation: wire.generation,
    })
}

/// The settings of a new job, if they are valid.
pub fn definition(json: &str) -> Result<Definition, Status> {
    let invalid = |error: &dyn std::fmt::Display| Status::invalid_argument(error.to_string());
    let definition = Definition::decode(json).map_err(|_| {
        // Serde's message may quote a value.
        Reason::UnsupportedSpec.status(
            tonic::Code::InvalidArgument,
            "`spec` is not the JSON of a job, or has an option of a later release",
        )
    })?;
    let spec = &definition.spec;
    definition.validate().map_err(|error| invalid(&error))?;
    if let Spec::Copy(copy) = spec {
        super::name(&copy.tenant)?;
    }
    if let Some(text) = spec.policy() {
        let policy = Policy::parse(text).map_err(|error| invalid(&error))?;
        if let Spec::Export(export) = spec
            && let Some(table) = export
                .tables
                .iter()
                .find(|table| !policy.covers(&export.database, table))
        {
            return Err(invalid(&format!(
                "the policy has no rules for table {table}; classify its columns, or leave it out of the export"
            )));
        }
    }
    Ok(definition)
}

pub fn json(value: &impl serde::Serialize) -> String {
    serde_json::to_string(value).expect("a spec and a status are JSON")
}

/// In hexadecimal, as `sha256sum` prints it for the file.
pub fn policy_sha256(spec: &Spec) -> Option<String> {
    let digest = Sha256::digest(spec.policy()?.as_bytes());
    Some(digest.iter().map(|byte| format!("{byte:02x}")).collect())
}

/// The names of a job's tenant and branch, also while they are deleted.
pub fn branch_of(state: &State, job: &Job) -> (String, String) {
    let Some(tenant) = state.tenants.get(&job.tenant) else {
        return Default::default();
    };
    let former = || Some(&tenant.timelines.get(&job.timeline)?.deleted.as_ref()?.name);
    let branch = tenant.name_of(job.timeline).or_else(former);
    (
        tenant.name.to_string(),
        branch.map(Name::to_string).unwrap_or_default(),
    )
}

/// A job for the audit log, which cuts the end of a long text. `branch` is `TENANT/BRANCH`.
pub fn audit_details(name: &Name, spec: &Spec, branch: &str) -> String {
    let policy = policy_sha256(spec).map(|hash| format!(" policy_sha256={hash}"));
    format!(
        "job={name} kind={}{} branch={branch} target={:?} source={:?}",
        spec.kind(),
        policy.unwrap_or_default(),
        spec.target(branch),
        spec.source(branch)
    )
}
