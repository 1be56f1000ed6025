//! A batch of scripts, from its evaluation to its replies.

use std::collections::VecDeque;

use keypact_data::Command;
use keypact_data::internal::account::Reservation;
use keypact_data::script::Evaluation;
use keypact_protocol::RequestId;
use keypact_resp::Value;
use keypact_shared::env::notices::Outcome;

use super::{refused, uncertain};
use crate::replica::is_resent_write;

/// What a batch has for one held request.
pub(crate) struct Answer {
    pub(crate) reply: Value,
    /// For the first reads behind it.
    pub(crate) read_replies: Vec<Value>,
}

pub(super) struct Batch {
    /// Its messages are reversed, since they are taken from the end.
    pub(super) evaluation: Evaluation,
    /// For each reply, the index of a request within the batch. The first place with an index has that request, and the others have the
    /// reads behind it.
    pub(super) places: Vec<usize>,
    /// It was evaluated while earlier batches were in flight.
    pub(super) overlaps: bool,
    /// The memory for applying its entry, if that is much.
    pub(super) reservation: Option<Reservation>,
}

impl Batch {
    /// `places` may go beyond what the evaluation has taken.
    pub(super) fn new(mut evaluation: Evaluation, mut places: Vec<usize>, overlaps: bool) -> Batch {
        evaluation.messages.reverse();
        places.truncate(evaluation.replies.len());
        Batch { evaluation, places, overlaps, reservation: None }
    }

    /// The number of held requests that it covers.
    pub(super) fn request_count(&self) -> usize {
        self.places.last().map_or(0, |last| last + 1)
    }

    /// Divides its replies among the first held requests. If it has failed, each gets the error, and no read gets a reply.
    pub(super) fn divide(self, error: Option<Value>, held: &VecDeque<(RequestId, Command)>) -> Vec<Answer> {
        let mut answers: Vec<Answer> = Vec::with_capacity(self.request_count());
        for (index, reply) in self.places.into_iter().zip(self.evaluation.replies) {
            match answers.get_mut(index) {
                // A further reply at the same index is that of a read behind the request.
                Some(answer) if error.is_none() => answer.read_replies.push(reply),
                Some(_) => {}
                None => {
                    debug_assert!(
                        index == answers.len(),
                        "a batch covers the held requests in order, without gaps"
                    );
                    let reply = match &error {
                        // The refusal of the batch proves nothing about the first copy of a resent write.
                        Some(_) if is_resent_write(&held[index].1) => uncertain(),
                        Some(error) => error.clone(),
                        None => reply,
                    };
                    answers.push(Answer { reply, read_replies: Vec::new() })
                }
            }
        }
        answers
    }
}

/// A batch that is in flight, or that has ended and is not answered yet.
pub(super) struct Commit {
    pub(super) batch: Batch,
    /// The request for its last entry or its read barrier.
    pub(super) id: Option<RequestId>,
    /// The index of its only entry, if that directly follows the log that it was evaluated for. Such an entry cannot be stale.
    pub(super) index: Option<u64>,
    /// The end of the log after that request. Later entries may be from another term.
    pub(super) log_end: u64,
    pub(super) outcome: Option<Outcome>,
    /// It must be evaluated again, whatever its outcome.
    pub(super) is_void: bool,
}

impl Commit {
    pub(super) fn new(batch: Batch, id: RequestId) -> Commit {
        Commit { batch, id: Some(id), index: None, log_end: u64::MAX, outcome: None, is_void: false }
    }

    /// For a batch whose parts the log did not take.
    pub(super) fn refused(batch: Batch) -> Commit {
        Commit {
            batch,
            id: None,
            index: None,
            log_end: u64::MAX,
            outcome: Some(Outcome::Applied(refused())),
            is_void: false,
        }
    }

    pub(super) fn is_committed(&self) -> bool {
        !self.is_void && matches!(&self.outcome, Some(Outcome::Applied(reply)) if reply.is_ok())
    }

    /// An entry is applied only after those before it, but a read barrier proves nothing about them. The failed requests may run again
    /// and then write other keys, so the later requests of their connections must not be answered first.
    pub(super) fn on_predecessor_failed(&mut self) {
        self.is_void = self.batch.evaluation.entry.is_none();
    }
}
