//! Answers on their way out of one proposer's stream, in few bytes if the proposer understands that.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lakebed_proto::differences::Answers;
use lakebed_proto::v1;
use lakebed_quorum::message::Body;

use crate::owner::Answer;
use crate::wire;

/// The sending half of a stream.
#[derive(Debug)]
pub(crate) struct Pack {
    node_id: u64,
    may_fold: bool,
    /// Set by [`crate::write::unpack::Unpack`] before the first answer leaves.
    shorten: Arc<AtomicBool>,
    answers: Answers,
}

impl Pack {
    pub(crate) fn new(node_id: u64, may_fold: bool, shorten: Arc<AtomicBool>) -> Pack {
        Pack {
            node_id,
            may_fold,
            shorten,
            answers: Answers::default(),
        }
    }

    pub(crate) fn answer(&mut self, mut answer: Answer) -> v1::AcceptorMessage {
        if let Body::Greeted { may_fold, .. } = &mut answer.response.body {
            *may_fold &= self.may_fold;
        }
        let message = wire::answer(answer, self.node_id);
        if !self.shorten.load(Ordering::Acquire) {
            return message;
        }
        self.answers.shorten(message)
    }
}
