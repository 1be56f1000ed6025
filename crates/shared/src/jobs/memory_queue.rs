//! Gives jobs their reservations of the node's [account](keypact_data::internal::account), in order of arrival.
//!
//! A job that needs little starts at once. Any other waits here until what it is known to need is free. If it then needs more than it can
//! get, it is undone, returns all of its memory, and waits again in its old place for a larger reservation. It ends after a few attempts,
//! because the largest reservation is all that one request may have.
//!
//! A query takes many jobs, so it keeps its reservation itself. It waits here with a job that does nothing, and whose result is that memory.

use std::sync::{Arc, Weak};

use keypact_catalog::KeyspaceId;
use keypact_data::internal::account::{Account, Purpose, Reservation, Shortage, meter};
use keypact_data::internal::spill::unless_read_fails;
use keypact_search::QueryMemory;
use keypact_support::plant::NodeBug;
use keypact_support::sorted::SortedMap;
use keypact_support::units::MS;

use super::{Lane, Output};
use crate::api::job::{Job, JobId};
use crate::ids::SessionId;

/// A job that was undone asks for this multiple of the memory that it lacked.
const RETRY_FACTOR: usize = 4;
/// How long the oldest job waits for memory that no job holds. Logs, replies and values on their way to disk usually leave
/// sooner, but some of them may be waiting for that very job.
const PATIENCE_NS: u64 = 3_000 * MS;
/// Large spills are sure to free memory, so that time counts from the last of them. But the job waits for no longer than this.
const SPILL_PATIENCE_NS: u64 = 12_000 * MS;

/// What a job is known to need when it starts.
#[derive(Clone, Copy)]
pub struct Claim {
    pub purpose: Purpose,
    pub bytes: usize,
}

/// Runs a job's work once. It returns false if that has [lacked memory](meter::is_contended), and so has had no effect.
pub(super) type Attempt = Box<dyn FnMut() -> bool + Send>;

/// The output of a job that must run again.
struct Undone {
    attempt: Attempt,
    needed_bytes: usize,
}

/// Who ends an attempt of a query.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum QueryOwner {
    /// The connection that has sent the query.
    Session(SessionId),
    /// A job that answers one of its parts, or that delivers its memory.
    Job(JobId),
}

struct Query {
    memory: Weak<QueryMemory>,
    keyspace: Option<KeyspaceId>,
}

/// A job that has or awaits a reservation.
struct Member {
    reservation: Arc<Reservation>,
    lane: Lane,
    cost_ns: u64,
    output: Output,
}

struct Waiter {
    /// A query has none.
    attempt: Option<Attempt>,
    /// It is set at the end of the batch.
    since_ns: Option<u64>,
    /// It cannot succeed with less than the first, and is given the second if that is free.
    needed_bytes: usize,
    wanted_bytes: usize,
}

/// A job in [`AccountReport`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Holder {
    pub purpose: Purpose,
    pub keyspace: Option<KeyspaceId>,
    /// What it holds, or what it waits for.
    pub bytes: usize,
    /// Since when it waits.
    pub since_ns: Option<u64>,
}

/// What has happened to jobs since the node started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counts {
    /// Times that a job could not start at once.
    pub waits: u64,
    /// Times that a job was undone.
    pub retries: u64,
}

/// The jobs that hold memory or wait for it.
#[derive(Clone, Debug, Default)]
pub struct AccountReport {
    pub holders: Vec<Holder>,
    /// The oldest is first.
    pub waiters: Vec<Holder>,
    pub counts: Counts,
}

#[derive(Default)]
pub(super) struct MemoryQueue {
    pub(super) account: Account,
    /// What a job may take beyond the account's capacity while no other holds memory.
    pub(super) margin_bytes: usize,
    members: SortedMap<JobId, Member>,
    waiters: SortedMap<JobId, Waiter>,
    has_new_waiters: bool,
    queries: SortedMap<QueryOwner, Query>,
    /// Since when the oldest waiter has lacked memory although no job held any.
    stalled_since_ns: Option<u64>,
    /// When a large spill was last seen during such a time.
    spilling_ns: u64,
    /// A job has waited in vain since the queue was last empty. The memory may depend on any other waiter, so those need not wait again.
    has_waited_in_vain: bool,
    counts: Counts,
}

impl MemoryQueue {
    /// Returns the job if it need not wait.
    pub(super) fn add(
        &mut self,
        id: JobId,
        (lane, cost_ns): (Lane, u64),
        claim: Claim,
        output: Output,
        attempt: Attempt,
    ) -> Option<Job> {
        let reservation = Arc::new(self.account.open(claim.purpose));
        let is_small = claim.bytes <= self.account.small_bytes();
        let is_first = self.waiters.is_empty();
        let may_start = is_small || (is_first && reservation.grow_to(claim.bytes).is_ok());
        self.members.insert(id, Member { reservation, lane, cost_ns, output });
        if may_start {
            return Some(self.job(id, attempt, is_first));
        }
        self.enqueue(
            id,
            Waiter {
                attempt: Some(attempt),
                since_ns: None,
                needed_bytes: claim.bytes,
                wanted_bytes: claim.bytes,
            },
        );
        None
    }

    /// The memory for a query's first attempt, which must not overtake the waiters.
    pub(super) fn open_query(&self) -> Arc<QueryMemory> {
        QueryMemory::new(self.account.open(Purpose::Queries), self.waiters.is_empty())
    }

    pub(super) fn register_query(
        &mut self,
        owner: QueryOwner,
        memory: &Arc<QueryMemory>,
        keyspace: Option<KeyspaceId>,
    ) {
        self.queries.insert(owner, Query { memory: Arc::downgrade(memory), keyspace });
    }

    pub(super) fn forget_query(&mut self, owner: QueryOwner) {
        self.queries.remove(&owner);
    }

    pub(super) fn query_of(&self, owner: QueryOwner) -> Option<Arc<QueryMemory>> {
        self.queries.get(&owner)?.memory.upgrade()
    }

    /// The attempts that are not small. One can have several owners.
    pub(super) fn large_queries(&self) -> impl Iterator<Item = (QueryOwner, Arc<QueryMemory>)> {
        let live = self.queries.iter().filter_map(|(owner, query)| Some((*owner, query.memory.upgrade()?)));
        live.filter(|(_, memory)| memory.bytes() > self.account.small_bytes())
    }

    /// Queues a query that was undone. With `is_growing`, it has lacked `needed_bytes`, and may need far more.
    pub(super) fn add_query(
        &mut self,
        id: JobId,
        lane: Lane,
        output: Output,
        needed_bytes: usize,
        is_growing: bool,
    ) {
        let reservation = Arc::new(self.account.open(Purpose::Queries));
        self.members.insert(id, Member { reservation, lane, cost_ns: 0, output });
        self.counts.retries += 1;
        let wanted_bytes = if is_growing { needed_bytes.saturating_mul(RETRY_FACTOR) } else { needed_bytes };
        self.enqueue(id, Waiter { attempt: None, since_ns: None, needed_bytes, wanted_bytes });
    }

    /// Returns whether the job was still waiting.
    pub(super) fn cancel(&mut self, id: JobId) -> bool {
        if self.waiters.first_key_value().is_some_and(|(first, _)| *first == id) {
            self.stalled_since_ns = None;
        }
        if self.waiters.remove(&id).is_none() {
            return false;
        }
        self.members.remove(&id).is_some()
    }

    /// Returns the job whose result is the query's memory.
    fn admit_query(&mut self, id: JobId, bytes: usize) -> Option<(Lane, Job)> {
        let Member { lane, output, .. } = self.members.remove(&id)?;
        let memory = QueryMemory::new(self.account.occupy(Purpose::Queries, bytes), true);
        self.register_query(QueryOwner::Job(id), &memory, lane.keyspace());
        output.put(memory);
        Some((lane, Job { id, cost_ns: 0, work: Box::new(|| {}) }))
    }

    /// Whether a query that holds memory can be expected to end by itself.
    fn has_progressing_query(&self) -> bool {
        // One that waits for a partition may be waiting for a job in this queue.
        let may_block_queries = |id: &JobId| {
            let Member { reservation, lane, .. } = &self.members[id];
            matches!(lane, Lane::Loans(_))
                || !matches!(reservation.purpose(), Purpose::Queries | Purpose::Reads)
        };
        let may_be_blocked = self.waiters.keys().any(may_block_queries);
        self.large_queries().any(|(_, memory)| !may_be_blocked || memory.is_working())
    }

    fn enqueue(&mut self, id: JobId, waiter: Waiter) {
        let holds_nothing = self.members[&id].reservation.bytes() == 0;
        assert!(
            holds_nothing || NodeBug::WaiterKeepsReservation.is_planted(),
            "nobody waits for memory while holding some"
        );
        self.counts.waits += 1;
        self.has_new_waiters = true;
        if self.waiters.is_empty() {
            self.has_waited_in_vain = false;
        }
        self.waiters.insert(id, waiter);
    }

    fn job(&self, id: JobId, mut attempt: Attempt, may_grow: bool) -> Job {
        let Member { reservation, cost_ns, output, .. } = &self.members[&id];
        let reservation = Arc::clone(reservation);
        let output = output.clone();
        let work = move || {
            // After a failed read of a spill file, the node takes no job's result.
            let (has_ended, shortage) =
                meter::run(&reservation, may_grow, || unless_read_fails(&mut attempt));
            if shortage == Some(Shortage::TooLarge) {
                reservation.account().count_refusal();
            }
            if has_ended == Some(false) {
                let Some(Shortage::Contended { needed_bytes }) = shortage else {
                    unreachable!("a job is undone only if others hold its memory");
                };
                output.put(Undone { attempt, needed_bytes });
            }
        };
        Job { id, cost_ns: *cost_ns, work: Box::new(work) }
    }

    /// Gives the oldest waiter its reservation, if that is possible now.
    #[inline]
    pub(super) fn admit_next(&mut self, now_ns: u64) -> Option<(Lane, Job)> {
        if core::mem::take(&mut self.has_new_waiters) {
            for waiter in self.waiters.values_mut() {
                waiter.since_ns.get_or_insert(now_ns);
            }
        }
        let (&id, waiter) = self.waiters.first_key_value()?;
        let needed_bytes = waiter.needed_bytes;
        let wanted_bytes = waiter.wanted_bytes;
        let bytes = self.grant(needed_bytes, wanted_bytes, now_ns)?;
        self.stalled_since_ns = None;
        let waiter = self.waiters.remove(&id).expect("a grant leaves the waiters as they are");
        let Some(attempt) = waiter.attempt else { return self.admit_query(id, bytes) };
        let member = &self.members[&id];
        member.reservation.set(bytes);
        Some((member.lane, self.job(id, attempt, true)))
    }

    /// The size of the oldest waiter's reservation, unless it must go on waiting.
    fn grant(&mut self, needed_bytes: usize, wanted_bytes: usize, now_ns: u64) -> Option<usize> {
        let request_bytes_max = self.account.request_bytes_max();
        let wanted_bytes = wanted_bytes.min(request_bytes_max);
        let free_bytes = self.account.free_bytes();
        // A job that wants nearly everything should not have to outwait each long script that holds a little.
        let sufficient_bytes =
            needed_bytes.max(wanted_bytes.min(request_bytes_max / 8 * 7)).min(wanted_bytes);
        if sufficient_bytes <= free_bytes {
            return Some(wanted_bytes.min(free_bytes));
        }
        let has_holder = self.members.values().any(|member| member.reservation.bytes() > 0);
        // A transaction may need the waiter's partition, or have a job behind it. So what it holds must not keep a lone job waiting.
        let awaited_bytes =
            self.account.used_bytes().saturating_sub(self.account.used_bytes_for(Purpose::Transactions));
        let lone_bytes = (self.account.capacity_bytes() + self.margin_bytes).saturating_sub(awaited_bytes);
        if !has_holder && self.large_queries().next().is_none() && needed_bytes <= lone_bytes {
            return Some(lone_bytes.min(request_bytes_max));
        }
        if has_holder || self.has_progressing_query() {
            self.stalled_since_ns = None;
            return None;
        }
        let since_ns = *self.stalled_since_ns.get_or_insert(now_ns);
        if self.account.used_bytes_for(Purpose::Spills) > request_bytes_max / 16 {
            self.spilling_ns = now_ns;
        }
        let patient_from_ns =
            if self.has_waited_in_vain { self.spilling_ns } else { since_ns.max(self.spilling_ns) };
        let deadline_ns = (patient_from_ns + PATIENCE_NS).min(since_ns + SPILL_PATIENCE_NS);
        if now_ns < deadline_ns {
            return None;
        }
        self.has_waited_in_vain = true;
        Some(request_bytes_max)
    }

    /// Whether the job has been given memory. Nothing but a worker may hold it back then.
    pub(super) fn has_reserved(&self, id: JobId) -> bool {
        self.members.get(&id).is_some_and(|member| member.reservation.bytes() > 0)
    }

    /// Counts waits for memory in another queue.
    pub(super) fn count_waits(&mut self, count: u64) {
        self.counts.waits += count;
    }

    pub(super) fn has_waiters(&self) -> bool {
        !self.waiters.is_empty()
    }

    /// Releases the reservation of a job that has run. Returns whether the job has ended, and does not wait for another attempt.
    pub(super) fn on_finished(&mut self, id: JobId) -> bool {
        self.forget_query(QueryOwner::Job(id));
        let Some(member) = self.members.get(&id) else { return true };
        let Some(Undone { attempt, needed_bytes }) = member.output.take_if() else {
            member.reservation.set(0);
            self.members.remove(&id);
            return true;
        };
        if NodeBug::ReservationLeaks.is_planted() {
            core::mem::forget(self.account.occupy(member.reservation.purpose(), member.reservation.bytes()));
        }
        if !NodeBug::WaiterKeepsReservation.is_planted() {
            member.reservation.set(0);
        }
        self.counts.retries += 1;
        let wanted_bytes = needed_bytes.saturating_mul(RETRY_FACTOR);
        self.enqueue(id, Waiter { attempt: Some(attempt), since_ns: None, needed_bytes, wanted_bytes });
        false
    }

    pub(super) fn waiters(&self) -> impl Iterator<Item = JobId> {
        self.waiters.keys().copied()
    }

    pub(super) fn report(&self) -> AccountReport {
        let holder = |member: &Member, bytes, since_ns| Holder {
            purpose: member.reservation.purpose(),
            keyspace: member.lane.keyspace(),
            bytes,
            since_ns,
        };
        let jobs = self.members.values().map(|member| holder(member, member.reservation.bytes(), None));
        let mut holders: Vec<_> = jobs.filter(|holder| holder.bytes > 0).collect();
        let mut listed = Vec::new();
        for (owner, memory) in self.large_queries() {
            if !listed.iter().any(|other| Arc::ptr_eq(other, &memory)) {
                let keyspace = self.queries[&owner].keyspace;
                holders.push(Holder {
                    purpose: Purpose::Queries,
                    keyspace,
                    bytes: memory.bytes(),
                    since_ns: None,
                });
                listed.push(memory);
            }
        }
        let waiters = self.waiters.iter().map(|(id, waiter)| {
            let wanted_bytes = waiter.wanted_bytes.min(self.account.request_bytes_max());
            holder(&self.members[id], wanted_bytes, waiter.since_ns)
        });
        AccountReport { holders, waiters: waiters.collect(), counts: self.counts }
    }
}
