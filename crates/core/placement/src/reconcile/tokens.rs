//! The leader's side of [fencing](lakebed_types::fence): the token that it holds for each node.

use std::collections::BTreeMap;

use lakebed_types::NodeId;
use lakebed_types::fence::FencingToken;

/// A node's token at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Held {
    pub token: FencingToken,
    /// Rises with each change. The answer to an older call must not bring back a token below one that was abandoned.
    version: u64,
}

#[derive(Debug, Default)]
pub(super) struct Tokens(BTreeMap<NodeId, Held>);

impl Tokens {
    pub fn get(&self, node: NodeId) -> Held {
        self.0.get(&node).copied().unwrap_or_default()
    }

    /// Replaces the token with which a call was made, unless that has happened already.
    pub fn replace(&mut self, node: NodeId, used: Held, token: FencingToken) {
        let held = self.0.entry(node).or_default();
        if held.version == used.version && held.token != token {
            *held = Held {
                token,
                version: used.version + 1,
            };
        }
    }
}
