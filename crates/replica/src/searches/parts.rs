//! Ends the parts of queries, or lets them wait for memory.
//!
//! A part from this node shares the memory of its query, which starts over if that is contended. Any other part is undone by itself. It
//! drops its clone of the index, waits in the node's queue, and is asked again.

use std::sync::Arc;

use keypact_data::Command;
use keypact_resp::Value;
use keypact_search::{Account, CONTENDED};
use keypact_shared::api::job::JobId;
use keypact_shared::env::Env;
use keypact_shared::env::completion::{Ending, Origin, Ticket};
use keypact_shared::jobs::{Owner, QueryOwner};
use keypact_support::sorted::SortedMap;
use keypact_support::units::MS;

use super::watch;
use crate::replica::Core;
use crate::requests::{Read, Requests};

/// A part that may have to yield waits at least this long.
const PATIENCE_NS: u64 = 100 * MS;

/// The outcome of one attempt.
pub(super) struct Answered {
    pub(super) answer: Value,
    pub(super) part: Command,
    pub(super) account: Account,
}

struct Waiter {
    read: Read,
    since_ns: u64,
    /// The part is confirmed for every state from this index on.
    applied: u64,
}

#[derive(Default)]
pub(super) struct Parts {
    /// By the jobs whose results are their memory.
    waiters: SortedMap<JobId, Waiter>,
    /// The places in the queue of the parts that run again, in case they must wait once more.
    places: Vec<(Ticket, JobId)>,
}

impl Parts {
    pub(super) fn tickets(&self) -> impl Iterator<Item = Ticket> {
        self.waiters.values().map(|waiter| waiter.read.0)
    }

    pub(super) fn long_waiting(&self, now_ns: u64) -> impl Iterator<Item = Ticket> {
        self.waiters
            .values()
            .filter(move |waiter| now_ns >= waiter.since_ns + PATIENCE_NS)
            .map(|waiter| waiter.read.0)
    }

    pub(super) fn has_job(&self, job: JobId) -> bool {
        self.waiters.contains_key(&job)
    }

    /// Replies with the answer, unless the part must wait for memory.
    pub(super) fn finish(
        &mut self,
        ticket: Ticket,
        answered: Answered,
        core: &Core,
        requests: &mut Requests,
        env: &mut Env<'_>,
    ) {
        let Answered { mut answer, part, account } = answered;
        let place = self.places.extract_if(.., |(other, _)| *other == ticket).next().map(|(_, job)| job);
        let memory = Arc::clone(account.memory().expect("a part takes from the node's account"));
        let is_shared = match ticket.origin {
            Origin::Local(session) => env.shared.jobs.query_of(QueryOwner::Session(session)).is_some(),
            Origin::Remote(_) => false,
        };
        // An answer for another node exists twice while it is encoded.
        if matches!(ticket.origin, Origin::Remote(_))
            && !matches!(answer, Value::Error(_))
            && let Err(error) = account.add(account.bytes())
        {
            env.shared.discard_reply(core::mem::replace(&mut answer, error.into()));
        }
        if let Some(needed_bytes) = memory.needed_bytes().filter(|_| !is_shared) {
            let owner = Owner::Replica(core.group);
            let job = env.shared.jobs.await_memory(owner, Some(core.keyspace()), place, needed_bytes, true);
            let since_ns = env.now_ns();
            self.waiters.insert(job, Waiter { read: (ticket, part), since_ns, applied: core.view().applied });
            env.shared.schedule_progress_round(since_ns);
            return watch(core, env);
        }
        if let Origin::Remote(stream) = ticket.origin {
            memory.release_grant();
            env.shared.queries.hold_until_sent(stream, account, &mut env.shared.timers, env.context.now_ns);
        } else {
            // The query is about to charge the answer itself.
            drop(account);
        }
        env.shared.counters.reads_answered += 1;
        requests.complete(ticket, Ending::Reply(answer, None), env);
    }

    /// The part that has waited for this job, and whether the replica's state is still late enough for it.
    pub(super) fn take_granted(&mut self, job: JobId, core: &Core) -> Option<(Read, bool)> {
        const PLACES_MAX: usize = 256;
        let Waiter { read, applied, .. } = self.waiters.remove(&job)?;
        // A part that is routed again leaves its place behind.
        if self.places.len() == PLACES_MAX {
            self.places.remove(0);
        }
        self.places.push((read.0, job));
        Some((read, core.view().applied >= applied))
    }

    /// Forgets parts that the caller ends.
    pub(super) fn cancel(&mut self, is_cancelled: impl Fn(&Ticket) -> bool, env: &mut Env<'_>) {
        for (job, _) in self.waiters.extract_if(.., |_, waiter| is_cancelled(&waiter.read.0)) {
            env.shared.jobs.cancel_wait(job);
        }
    }

    pub(super) fn refuse(&mut self, tickets: &[Ticket], requests: &mut Requests, env: &mut Env<'_>) {
        self.cancel(|ticket| tickets.contains(ticket), env);
        for ticket in tickets {
            requests.complete(*ticket, Ending::Reply(CONTENDED.into(), None), env);
        }
    }
}
