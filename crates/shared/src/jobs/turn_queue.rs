//! Limits the work that cannot wait in the [`MemoryQueue`](super::memory_queue::MemoryQueue).
//!
//! Spills and checkpoints cannot queue behind requests, because they free the memory that those need. A transaction across partitions holds
//! values while its next job waits. So such work takes turns only with that of the same [`Purpose`], in order of arrival. Together it may
//! hold a small part of the account, and anything larger runs alone.
//!
//! Work whose turn has come gets its reservation even if the account lacks the memory, so no further request starts. A large spill or
//! read then gives the running ones a moment to end.

use keypact_data::internal::account::{Account, Purpose, Reservation};
use keypact_support::sorted::SortedMap;
use keypact_support::units::MS;

use super::{Claim, Holder, Lane};
use crate::api::job::{Job, JobId};

/// The work of one purpose shares this fraction of what one request may take.
const SHARE_DIVISOR: usize = 8;
/// How long large work waits for others to return its memory.
const PATIENCE_NS: u64 = 2_000 * MS;

/// A job's work, which may keep its reservation after the job has ended.
pub(super) type Work = Box<dyn FnOnce(Reservation) + Send>;

struct Waiter {
    lane: Lane,
    cost_ns: u64,
    bytes: usize,
    work: Work,
    /// It is set at the end of the batch.
    since_ns: Option<u64>,
    turn: Option<Turn>,
}

/// What a waiter has once its turn has come.
struct Turn {
    reservation: Reservation,
    /// When it starts at the latest.
    latest_ns: u64,
}

#[derive(Default)]
pub(super) struct TurnQueue {
    waiters: SortedMap<(Purpose, JobId), Waiter>,
    /// The sum of the waiters' reservations.
    unused_bytes: usize,
}

fn share_bytes(account: &Account) -> usize {
    account.request_bytes_max() / SHARE_DIVISOR
}

/// Whether a reservation that has `own_bytes` may grow to the claim.
fn fits(account: &Account, claim: Claim, own_bytes: usize) -> bool {
    let other_bytes = account.used_bytes_for(claim.purpose).saturating_sub(own_bytes);
    other_bytes == 0 || other_bytes + claim.bytes <= share_bytes(account)
}

impl TurnQueue {
    pub(super) fn add(&mut self, id: JobId, lane: Lane, cost_ns: u64, claim: Claim, work: Work) {
        let waiter = Waiter { lane, cost_ns, bytes: claim.bytes, work, since_ns: None, turn: None };
        self.waiters.insert((claim.purpose, id), waiter);
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }

    fn first(&self, purpose: Purpose) -> Option<(Purpose, JobId)> {
        let (key, _) = self.waiters.range((purpose, JobId(0))..).next()?;
        (key.0 == purpose).then_some(*key)
    }

    /// Raises a reservation to `bytes` without waiting, if that is possible. An empty one does not overtake the waiters.
    pub(super) fn try_grow(&self, reservation: &Reservation, bytes: usize) -> bool {
        let purpose = reservation.purpose();
        let own_bytes = reservation.bytes();
        if bytes <= own_bytes {
            return true;
        }
        let has_turn = own_bytes > 0 || self.first(purpose).is_none();
        let may_grow = has_turn && fits(reservation.account(), Claim { purpose, bytes }, own_bytes);
        if may_grow {
            reservation.set(bytes);
        }
        may_grow
    }

    /// A job of this purpose that may start now.
    pub(super) fn admit_next(
        &mut self,
        purpose: Purpose,
        account: &Account,
        now_ns: u64,
    ) -> Option<(Lane, Job)> {
        let key @ (_, id) = self.first(purpose)?;
        let waiter = self.waiters.get_mut(&key)?;
        let bytes = waiter.bytes;
        if waiter.turn.is_none() && fits(account, Claim { purpose, bytes }, 0) {
            let reservation = account.occupy(purpose, bytes);
            waiter.turn = Some(Turn { reservation, latest_ns: now_ns + PATIENCE_NS });
            self.unused_bytes += bytes;
        }
        let latest_ns = waiter.turn.as_ref()?.latest_ns;
        assert!(bytes <= self.unused_bytes, "a waiter's reservation counts as unused until it starts");
        let other_bytes = account.used_bytes().saturating_sub(self.unused_bytes);
        let has_memory = other_bytes == 0 || other_bytes + bytes <= account.capacity_bytes();
        // The jobs of a transaction wait for their memory by themselves.
        let is_large_job = purpose != Purpose::Transactions && bytes > share_bytes(account);
        if is_large_job && !has_memory && now_ns < latest_ns {
            return None;
        }
        let Waiter { lane, cost_ns, work, turn, .. } = self.waiters.remove(&key).expect("it was just found");
        let reservation = turn.expect("its turn has come").reservation;
        self.unused_bytes -= bytes;
        Some((lane, Job { id, cost_ns, work: Box::new(move || work(reservation)) }))
    }

    /// Notes the time for the waiters that have just arrived, and returns their number.
    pub(super) fn stamp_arrivals(&mut self, now_ns: u64) -> u64 {
        let mut count = 0;
        for waiter in self.waiters.values_mut().filter(|waiter| waiter.since_ns.is_none()) {
            waiter.since_ns = Some(now_ns);
            count += 1;
        }
        count
    }

    pub(super) fn waiters(&self) -> impl Iterator<Item = Holder> {
        self.waiters.iter().map(|(&(purpose, _), waiter)| Holder {
            purpose,
            keyspace: waiter.lane.keyspace(),
            bytes: waiter.bytes,
            since_ns: waiter.since_ns,
        })
    }
}
