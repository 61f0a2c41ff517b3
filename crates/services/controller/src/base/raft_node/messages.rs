//! Raft messages to and from their form on the network, field by field.

use lakebed_proto::v1;
use raft::eraftpb::{ConfState, Entry, EntryType, Message, MessageType, Snapshot};

/// What members send each other. Proposals are not among it: the request itself is passed to the leader.
const KINDS: [MessageType; 12] = [
    MessageType::MsgAppend,
    MessageType::MsgAppendResponse,
    MessageType::MsgRequestVote,
    MessageType::MsgRequestVoteResponse,
    MessageType::MsgRequestPreVote,
    MessageType::MsgRequestPreVoteResponse,
    MessageType::MsgSnapshot,
    MessageType::MsgHeartbeat,
    MessageType::MsgHeartbeatResponse,
    MessageType::MsgTimeoutNow,
    MessageType::MsgReadIndex,
    MessageType::MsgReadIndexResp,
];

pub(crate) fn to_wire(message: Message) -> v1::RaftMessage {
    let snapshot = message.snapshot.as_ref().map(|snapshot| {
        let metadata = snapshot.get_metadata();
        v1::RaftSnapshot {
            index: metadata.index,
            term: metadata.term,
            voters: metadata.get_conf_state().voters.clone(),
            learners: metadata.get_conf_state().learners.clone(),
            data: snapshot.data.clone(),
        }
    });
    let entry = |entry: Entry| v1::RaftEntry {
        changes_members: entry.entry_type != EntryType::EntryNormal,
        term: entry.term,
        index: entry.index,
        data: entry.data,
        context: entry.context,
    };
    v1::RaftMessage {
        kind: message.msg_type as i32,
        to: message.to,
        from: message.from,
        term: message.term,
        log_term: message.log_term,
        index: message.index,
        entries: message.entries.into_iter().map(entry).collect(),
        commit: message.commit,
        commit_term: message.commit_term,
        snapshot,
        request_snapshot: message.request_snapshot,
        reject: message.reject,
        reject_hint: message.reject_hint,
        context: message.context,
    }
}

/// None for a message that no member sends.
pub(crate) fn from_wire(wire: v1::RaftMessage) -> Option<Message> {
    let msg_type = KINDS.into_iter().find(|kind| *kind as i32 == wire.kind)?;
    let consecutive = (1..)
        .zip(&wire.entries)
        .all(|(offset, entry)| wire.index.checked_add(offset) == Some(entry.index));
    if wire.from == 0 || msg_type == MessageType::MsgAppend && !consecutive {
        return None;
    }
    let snapshot = wire.snapshot.map(|wire| {
        let mut snapshot = Snapshot {
            data: wire.data,
            ..Snapshot::default()
        };
        let metadata = snapshot.mut_metadata();
        (metadata.index, metadata.term) = (wire.index, wire.term);
        metadata.set_conf_state(ConfState::from((wire.voters, wire.learners)));
        snapshot
    });
    let entry = |entry: v1::RaftEntry| Entry {
        entry_type: if entry.changes_members {
            EntryType::EntryConfChange
        } else {
            EntryType::EntryNormal
        },
        term: entry.term,
        index: entry.index,
        data: entry.data,
        context: entry.context,
        ..Entry::default()
    };
    Some(Message {
        msg_type,
        to: wire.to,
        from: wire.from,
        term: wire.term,
        log_term: wire.log_term,
        index: wire.index,
        entries: wire.entries.into_iter().map(entry).collect(),
        commit: wire.commit,
        commit_term: wire.commit_term,
        snapshot: snapshot.into(),
        request_snapshot: wire.request_snapshot,
        reject: wire.reject,
        reject_hint: wire.reject_hint,
        context: wire.context,
        ..Message::default()
    })
}
