//! The limits of a connection's query at the client's node: its `TIMEOUT`, and the memory of the answers that wait to be merged.

use keypact_data::entry;
use keypact_protocol::Bug;
use keypact_resp::{ErrorReply, Value};
use keypact_search::{Account, CancelGuard, TIMED_OUT, answer_bytes};

use crate::env::{Env, Shared};
use crate::units::MS;

#[derive(Debug)]
enum State {
    /// Dropping the guard ends a job that parses or merges for the query.
    Running {
        _guard: CancelGuard,
    },
    Failed(ErrorReply),
}

#[derive(Debug)]
pub(super) struct Supervision {
    state: State,
    /// It holds the answers of the current round.
    answers: Account,
    began_ns: u64,
    deadline_ns: Option<u64>,
}

impl Supervision {
    pub(super) fn new(env: &Env<'_>) -> Supervision {
        let answers = env.shared.queries.memory(env.shared.memory.budget()).account();
        let state = State::Running { _guard: answers.cancel_guard() };
        Supervision { state, answers, began_ns: env.now_ns(), deadline_ns: None }
    }

    /// Opens an account for work that must end with the query.
    pub(super) fn open_account(&self) -> Account {
        self.answers.sibling()
    }

    /// The answers of the previous round have been merged.
    pub(super) fn begin_round(&mut self, timeout_ms: Option<u64>) {
        self.answers = self.open_account();
        self.deadline_ns = timeout_ms.map(|ms| self.began_ns.saturating_add(ms.saturating_mul(MS)));
    }

    /// Returns a partition's answer, or an error in its place if the query has failed or cannot keep it.
    pub(super) fn admit(&mut self, answer: Value, shared: &mut Shared) -> Value {
        let error = match (&self.state, &answer) {
            (State::Failed(error), _) => error.clone(),
            _ if entry::is_wrong_partition(&answer) => return answer,
            (_, Value::Error(_)) if Bug::QueryOmitsPartition.is_planted() => return answer,
            (_, Value::Error(error)) => error.clone(),
            _ => match self.answers.add(answer_bytes(&answer)) {
                Ok(()) => return answer,
                Err(error) => error,
            },
        };
        shared.discard_reply(answer);
        self.state = State::Failed(error.clone());
        error.into()
    }

    /// Enforces the deadline. Returns the time that the query has left, or why it has failed.
    pub(super) fn check(&mut self, now_ns: u64) -> Result<u64, ErrorReply> {
        match (&self.state, self.deadline_ns.unwrap_or(u64::MAX).saturating_sub(now_ns)) {
            (State::Failed(error), _) => Err(error.clone()),
            (State::Running { .. }, 0) => {
                self.state = State::Failed(TIMED_OUT);
                Err(TIMED_OUT)
            }
            (State::Running { .. }, left_ns) => Ok(left_ns),
        }
    }
}
