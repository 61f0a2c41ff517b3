//! Lets a promoted follower reuse what its rehearsal has read from the catalogs, which would otherwise be most of the outage.
//!
//! The controller passes the result on only if no table, index or database was created in between.

use std::hash::{DefaultHasher, Hash, Hasher};

use lakebed_pghost::platform::Record;
use lakebed_survey::{Finding, SURVEY_FILE, SURVEY_VARIABLE};
use lakebed_types::Lsn;
use serde::{Deserialize, Serialize};

use crate::lifecycle::data_dir::write_file;
use crate::lifecycle::instance::Instance;

/// A start without a record has found that its host suits the branch.
#[derive(Serialize, Deserialize)]
pub(super) struct Survey {
    /// Of the host's record. Another release may hash differently, and then reads the catalogs itself.
    digest: u64,
    pub(super) finding: Finding,
    pub(super) notices: Vec<String>,
}

fn digest(record: &Record) -> u64 {
    let mut hasher = DefaultHasher::new();
    record.encode().hash(&mut hasher);
    hasher.finish()
}

impl Survey {
    /// Leaves one for the agent.
    pub(super) fn publish(instance: &Instance, record: &Record, finding: Finding, notices: Vec<String>) {
        let survey = Survey {
            digest: digest(record),
            finding,
            notices,
        };
        let json = serde_json::to_vec(&survey).expect("all keys are strings");
        if let Err(error) = write_file(
            &instance.config.dir.join(SURVEY_FILE),
            &json,
            0o600,
            instance.owner(),
        ) {
            tracing::warn!(%error, "cannot write {SURVEY_FILE}");
        }
    }

    /// The one from the agent, if it is for this host and this LSN.
    pub(super) fn given(host: &Record, start: Lsn) -> Option<Survey> {
        let variable = std::env::var(SURVEY_VARIABLE).ok()?;
        let survey: Survey = serde_json::from_str(variable.strip_prefix(&format!("{start} "))?).ok()?;
        (survey.digest == digest(host)).then_some(survey)
    }
}
