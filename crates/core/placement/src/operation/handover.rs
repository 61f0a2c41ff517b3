//! The record of a handover: an endpoint's compute is replaced, and its sessions are kept.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Failure, Phase};
use crate::Name;
use crate::endpoint::{EndpointName, Located};

pub(super) const PHASES: &[Phase] = &[Phase::Replacing, Phase::Moving, Phase::Resuming];

/// What a handover was asked for, and what its rollback needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Handover {
    /// The endpoint.
    pub endpoint: EndpointName,
    /// Tells it from a later endpoint of the same name.
    pub endpoint_id: u64,
    /// Its agent when the handover began.
    pub from: Option<Name>,
    /// The agent on which it is to run, if the request names one.
    pub to: Option<Name>,
    /// Sessions that cannot be carried over are ended.
    pub force: bool,
    /// For open transactions, in each attempt; 0 for the default.
    pub wait_ms: u32,
    /// No attempt begins later; 0 for the default.
    pub timeout_ms: u32,
    /// The Raft term in which an agent last confirmed the stop.
    pub stopped_term: u64,
    /// The endpoint's generation at that stop.
    pub stopped_generation: u64,
    /// How the stopped compute ran. Kept only while a rollback may need it.
    pub previous: Option<Previous>,
    /// The sessions and jobs that were not carried over.
    pub ended: Vec<String>,
    /// Why the new compute did not start.
    pub cause: Option<Failure>,
    /// The options that were rolled back.
    pub reverted: Vec<String>,
    /// The load on its host, if the controllers began the move for that reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pressure: Option<String>,
}

impl Handover {
    /// One that ends no session and has the default timeouts.
    pub fn new(found: Located<'_>, to: Option<Name>) -> Handover {
        Handover {
            endpoint: found.name.clone(),
            endpoint_id: found.endpoint.id,
            from: found.endpoint.agent.clone(),
            to,
            force: false,
            wait_ms: 0,
            timeout_ms: 0,
            stopped_term: 0,
            stopped_generation: 0,
            previous: None,
            ended: Vec::new(),
            cause: None,
            reverted: Vec::new(),
            pressure: None,
        }
    }

    /// The agent to which it moves, unless it only restarts.
    pub fn destination(&self) -> Option<&Name> {
        self.to.as_ref().filter(|_| self.to != self.from)
    }

    /// Notes a session that was ended, unless an earlier reply has named it.
    pub fn note_ended(&mut self, session: &str) {
        if !self.ended.contains(&super::line(session)) {
            super::append(&mut self.ended, session);
        }
    }
}

/// The options that apply when a compute starts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Previous {
    /// Postgres settings.
    pub settings: BTreeMap<String, String>,
    /// Memory limit; 0 for none.
    pub memory_bytes: u64,
}
