//! What a compute tells its agent about its platform.

use std::collections::BTreeSet;

use lakebed_catalog::Affected;
use lakebed_pghost::platform::{ARCHITECTURE, COLUMN_VERSIONS, Components, Host, Record, is_ordering};
use serde::{Deserialize, Serialize};

use crate::{Transition, Uses};

/// In a compute's directory: the [`Finding`] of a start that has read the catalogs or has suspect indexes, as JSON.
pub const FINDING_FILE: &str = "platform.json";
/// In a compute's directory: what a start without a record has found, if the host suits the branch. Only computes interpret it.
pub const SURVEY_FILE: &str = "survey.json";
/// In the environment of a primary: an LSN, a space, and a [`SURVEY_FILE`] that holds at that LSN.
pub const SURVEY_VARIABLE: &str = "LAKEBED_SURVEY";
const MAX_OBJECTS: usize = 1000;

/// The part of a platform that a running compute has, or that a branch needs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Platform {
    /// Of Postgres.
    pub major: u32,
    /// Their versions.
    pub components: Components,
    /// See [`Record::suspect`].
    pub suspect: BTreeSet<String>,
    /// The compute runs although the branch has no record, and its catalogs gave none.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unrecorded: bool,
}

impl Platform {
    /// The components of a host that decide the order of indexes, and whether it has column versions.
    pub fn running(host: &Host, suspect: BTreeSet<String>) -> Platform {
        let mut components = host.components.clone();
        components.retain(|name, _| is_ordering(name) || name == COLUMN_VERSIONS);
        Platform {
            major: host.major,
            components,
            suspect,
            is_unrecorded: false,
        }
    }

    /// The record of a branch that runs on this platform.
    pub fn record(&self) -> Record {
        let mut record = Record::default();
        (record.components, record.suspect) = (self.components.clone(), self.suspect.clone());
        record
    }

    /// Whether an adoption of `host` would change nothing for a compute that runs on this platform.
    pub fn has_adopted(&self, host: &Components, uses: &Uses) -> bool {
        let record = self.record();
        let transition = Transition::new(Some(&record), host);
        !self.is_unrecorded
            && uses.gap.is_none()
            && !uses.has_closed_database
            && transition.is_harmless()
            && transition.to_rebuild(uses).is_empty()
    }

    /// A warning about suspect indexes.
    pub fn notice(&self) -> Option<String> {
        (!self.suspect.is_empty()).then(|| format!(
            "indexes may miss rows or accept duplicates, because {} changed and they were not rebuilt; run `lakebed platform adopt`",
            Vec::from_iter(self.suspect.iter().cloned()).join(" and ")
        ))
    }
}

/// An affected index, constraint or other object.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Object {
    /// Where it is.
    pub database: String,
    /// Such as `index`.
    pub kind: String,
    /// Qualified and quoted.
    pub name: String,
    /// Of its table.
    pub bytes: u64,
}

/// The comparison of a branch with a host.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Finding {
    /// What the branch needs.
    pub needs: Platform,
    /// For people.
    pub differences: Vec<String>,
    /// The first of the affected objects.
    pub objects: Vec<Object>,
    /// The number of all of them.
    pub object_count: u64,
    /// What their repair reads.
    pub bytes: u64,
}

impl Finding {
    /// What is known of a branch with suspect indexes without reading its catalogs.
    pub fn of_suspect(platform: &Platform) -> Finding {
        let mut needs = platform.clone();
        needs
            .components
            .retain(|name, _| name == ARCHITECTURE || platform.suspect.contains(name));
        Finding {
            needs,
            ..Finding::default()
        }
    }

    /// Before the transition.
    pub fn new(
        major: u32,
        transition: Transition<'_>,
        uses: &Uses,
        affected: &[(String, Affected)],
    ) -> Finding {
        let object = |(database, object): &(String, Affected)| Object {
            database: database.clone(),
            kind: object
                .to_string()
                .strip_suffix(&object.name)
                .unwrap_or_default()
                .trim_end()
                .to_owned(),
            name: object.name.clone(),
            bytes: object.table_bytes,
        };
        let mut differences = transition.differences(uses, &transition.to_rebuild(uses));
        if !differences.is_empty() {
            differences.extend(uses.obstacle.clone());
        }
        Finding {
            needs: Platform {
                major,
                components: transition.needs(uses),
                suspect: &transition.suspect() | &uses.foreign,
                is_unrecorded: false,
            },
            differences,
            objects: affected.iter().take(MAX_OBJECTS).map(object).collect(),
            object_count: affected.len() as u64,
            bytes: affected.iter().map(|(_, object)| object.table_bytes).sum(),
        }
    }
}
