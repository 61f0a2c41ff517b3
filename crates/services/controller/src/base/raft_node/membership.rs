//! Changes of the group's members.
//!
//! A change is read from three fields at the end of its entry's context: the proposal's 16 bytes, a kind and the member's ID.
//! The entry's data is in raft-rs's own encoding, which must not be decoded once it has crossed the network.

use raft::eraftpb::{ConfChange, ConfChangeType};

/// One change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds a member that does not vote.
    AddLearner(u64),
    /// Makes a learner a voter.
    Promote(u64),
    /// Removes a member.
    Remove(u64),
}

impl MemberChange {
    fn parts(self) -> (u8, ConfChangeType, u64) {
        match self {
            MemberChange::AddLearner(id) => (1, ConfChangeType::AddLearnerNode, id),
            MemberChange::Promote(id) => (2, ConfChangeType::AddNode, id),
            MemberChange::Remove(id) => (3, ConfChangeType::RemoveNode, id),
        }
    }

    pub(super) fn for_raft(self) -> ConfChange {
        let (_, change_type, node_id) = self.parts();
        ConfChange {
            change_type,
            node_id,
            ..ConfChange::default()
        }
    }

    pub(super) fn append_to(self, context: &mut Vec<u8>) {
        let (kind, _, id) = self.parts();
        context.push(kind);
        context.extend(id.to_le_bytes());
    }

    /// The proposal's part of a context, and the change.
    pub(super) fn split(context: &[u8]) -> Option<(&[u8], MemberChange)> {
        let (rest, id) = context.split_last_chunk()?;
        let (kind, proposal) = rest.split_last()?;
        let id = u64::from_le_bytes(*id);
        let all = [
            MemberChange::AddLearner(id),
            MemberChange::Promote(id),
            MemberChange::Remove(id),
        ];
        Some((
            proposal,
            all.into_iter().find(|change| change.parts().0 == *kind)?,
        ))
    }
}
