//! The repairs that a major upgrade leaves to the first compute of its result, because it cannot read tables itself.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::Change;

/// While a data directory has this file, no client may use it.
pub const PENDING_FILE: &str = "lakebed.rebuild";

/// The content of [`PENDING_FILE`], as JSON. A later format has another key.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Pending {
    /// What has changed, by the name of the database.
    #[serde(rename = "format_1")]
    pub databases: BTreeMap<String, Change>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_frozen_and_others_are_refused() {
        let golden = r#"{"format_1":{"shop":{"collations":[100],"character_classes":[811],"unicode":true,"case_folding":false,"stemmers":true,"char_signedness":false}}}"#;
        let pending: Pending = serde_json::from_str(golden).unwrap();
        assert_eq!(pending.databases["shop"].collations, [100]);
        assert_eq!(serde_json::to_string(&pending).unwrap(), golden);
        assert!(serde_json::from_str::<Pending>(&golden.replace("_1", "_2")).is_err());
    }
}
