//! Settings of a proposer.

use serde::{Deserialize, Serialize};

/// How WAL goes to safekeepers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WireWal {
    /// Compressed where the link is slow.
    #[default]
    Auto,
    /// In as few bytes as possible.
    Compact,
    /// As Postgres writes it.
    Plain,
}

impl std::fmt::Display for WireWal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            WireWal::Auto => "auto",
            WireWal::Compact => "compact",
            WireWal::Plain => "plain",
        })
    }
}

impl std::str::FromStr for WireWal {
    type Err = String;

    fn from_str(name: &str) -> Result<WireWal, String> {
        match name {
            "auto" => Ok(WireWal::Auto),
            "compact" => Ok(WireWal::Compact),
            "plain" => Ok(WireWal::Plain),
            _ => Err("expected auto, compact or plain".to_owned()),
        }
    }
}

/// What the proposer of a branch is told, whoever writes the WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProposerConfig {
    /// Without a quorum for this long the term is given up, in milliseconds.
    pub lease_ms: u64,
    /// A safekeeper hears from the proposer this often, in milliseconds. An idle proposer may pause for up to 1.25 s.
    pub heartbeat_ms: u64,
    /// How WAL goes to safekeepers that understand more than plain bytes.
    pub wire_wal: WireWal,
    /// Whether a safekeeper that a quorum does without may get WAL some milliseconds later, under load.
    pub spare_safekeeper: bool,
}
