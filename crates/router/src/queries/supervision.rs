//! The limits of a connection's query at the client's node: its `TIMEOUT`, and its memory.
//!
//! The parts at local replicas, the answers that wait and the merging share one [`QueryMemory`]. If others hold what that lacks, the query
//! drops everything, waits in the node's queue for a larger reservation, and starts over.

use std::sync::Arc;

use keypact_catalog::KeyspaceId;
use keypact_data::entry;
use keypact_protocol::Bug;
use keypact_resp::{ErrorReply, Value};
use keypact_search::{Account, CONTENDED, CancelGuard, QueryMemory, TIMED_OUT, answer_bytes};
use keypact_shared::api::job::JobId;
use keypact_shared::env::{Env, Shared};
use keypact_shared::ids::SessionId;
use keypact_shared::jobs::{Jobs, Owner, QueryOwner};
use keypact_support::units::MS;

#[derive(Debug)]
enum QueryPhase {
    /// Dropping the guard ends a job that parses or merges for the query.
    Running {
        _guard: CancelGuard,
    },
    AwaitsMemory,
    Failed(ErrorReply),
}

#[derive(Debug)]
pub(crate) struct Supervision {
    session: SessionId,
    state: QueryPhase,
    /// It holds the answers of the current round.
    answers: Account,
    keyspace: Option<KeyspaceId>,
    /// Its place in the queue for memory, once it has waited.
    place: Option<JobId>,
    began_ns: u64,
    deadline_ns: Option<u64>,
}

impl Supervision {
    pub(crate) fn new(session: SessionId, env: &Env<'_>) -> Supervision {
        let answers = env.shared.jobs.open_query().account();
        let state = QueryPhase::Running { _guard: answers.cancel_guard() };
        Supervision {
            session,
            state,
            answers,
            keyspace: None,
            place: None,
            began_ns: env.now_ns(),
            deadline_ns: None,
        }
    }

    /// Lets the local replicas find the query's memory.
    pub(crate) fn register(&mut self, keyspace: Option<KeyspaceId>, jobs: &mut Jobs) {
        self.keyspace = keyspace;
        if let Some(memory) = self.answers.memory() {
            jobs.register_query(QueryOwner::Session(self.session), memory, keyspace);
        }
    }

    /// Gives up an attempt that was contended. Returns the job whose result is the memory for the next one.
    pub(crate) fn await_memory(&mut self, jobs: &mut Jobs) -> JobId {
        let memory = self.answers.memory().expect("a running query has memory");
        let needed_bytes = memory.needed_bytes();
        // Another node has refused a part, so that this query lets those behind it go first.
        if needed_bytes.is_none() {
            self.place = None;
        }
        let is_growing = needed_bytes.is_some();
        let needed_bytes = needed_bytes.unwrap_or(memory.bytes());
        memory.contend(needed_bytes);
        memory.release_grant();
        self.answers = Account::private(0);
        self.state = QueryPhase::AwaitsMemory;
        let owner = Owner::Connection(self.session);
        let job = jobs.await_memory(owner, self.keyspace, self.place, needed_bytes, is_growing);
        self.place = Some(job);
        job
    }

    /// The job that waits for its memory.
    pub(crate) fn awaited_job(&self) -> Option<JobId> {
        self.place.filter(|_| matches!(self.state, QueryPhase::AwaitsMemory))
    }

    pub(crate) fn resume(&mut self, memory: &Arc<QueryMemory>) {
        self.answers = memory.account();
        self.state = QueryPhase::Running { _guard: self.answers.cancel_guard() };
    }

    /// Opens an account for work that must end with the query.
    pub(crate) fn open_account(&self) -> Account {
        self.answers.sibling()
    }

    /// The answers of the previous round have been merged.
    pub(crate) fn begin_round(&mut self, timeout_ms: Option<u64>) {
        self.answers = self.open_account();
        self.deadline_ns = timeout_ms.map(|ms| self.began_ns.saturating_add(ms.saturating_mul(MS)));
    }

    /// Returns a partition's answer, or an error in its place if the query has failed or cannot keep it.
    pub(crate) fn admit(&mut self, answer: Value, shared: &mut Shared) -> Value {
        let error = match (&self.state, &answer) {
            (QueryPhase::Failed(error), _) => error.clone(),
            _ if entry::is_wrong_partition(&answer) => return answer,
            (_, Value::Error(_)) if Bug::QueryOmitsPartition.is_planted() => return answer,
            (_, Value::Error(error)) => error.clone(),
            _ => match self.answers.add(answer_bytes(&answer)) {
                Ok(()) => return answer,
                Err(error) => error,
            },
        };
        shared.discard_reply(answer);
        self.state = QueryPhase::Failed(error.clone());
        error.into()
    }

    /// Enforces the deadline. Returns the time that the query has left, or why it has failed.
    pub(crate) fn check(&mut self, now_ns: u64) -> Result<u64, ErrorReply> {
        let is_contended = self.answers.memory().is_some_and(|memory| memory.needed_bytes().is_some());
        if is_contended && matches!(self.state, QueryPhase::Running { .. }) {
            self.state = QueryPhase::Failed(CONTENDED);
        }
        match (&self.state, self.deadline_ns.unwrap_or(u64::MAX).saturating_sub(now_ns)) {
            (QueryPhase::Failed(error), _) => Err(error.clone()),
            (QueryPhase::AwaitsMemory, 0) => Err(TIMED_OUT),
            (QueryPhase::Running { .. }, 0) => {
                self.state = QueryPhase::Failed(TIMED_OUT);
                Err(TIMED_OUT)
            }
            (QueryPhase::Running { .. } | QueryPhase::AwaitsMemory, left_ns) => Ok(left_ns),
        }
    }
}
