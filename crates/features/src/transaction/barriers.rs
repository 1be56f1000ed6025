//! Delays the reply to a committed transaction until its position in every partition's log is known.
//!
//! `READONLY` reads, session tokens and `WAIT` rest on those positions. Normally the coordinator or the participants report them. A report
//! is missing after a failover or a lost message, and the repeat of a `ONCE` transaction has none. The driver then logs a *barrier* in the
//! partition: an entry that changes nothing, but needs one of the transaction's locks. Every participant of a committed transaction holds
//! its locks until it has applied the commit, so the barrier follows the commit in the log.

use bytes::Bytes;
use keypact_catalog::{KeyspaceId, KeyspaceState};
use keypact_data::{Command, entry};
use keypact_protocol::GroupId;
use keypact_resp::Value;
use keypact_router::Services;
use keypact_shared::ids::SessionId;
use keypact_support::units::MS;

use super::driver::Ending;
use super::shares::POSITION_BITS;

/// A partition in which the transaction's position is unknown.
pub(super) struct Barrier {
    group: GroupId,
    /// One of the transaction's keys there. Without one, the barrier waits for every transaction in the partition.
    key: Option<Bytes>,
    progress: Progress,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Unsent,
    InFlight,
    Applied,
}

impl Barrier {
    pub(super) fn new(group: GroupId, key: Option<Bytes>) -> Barrier {
        Barrier { group, key, progress: Progress::Unsent }
    }
}

/// An entry that follows every transaction with a lock on the key. A batch is logged and locks its keys exclusively, even if it only reads.
pub(super) fn entry_behind(key: Option<&Bytes>) -> Command {
    let read = match key {
        Some(key) => Command::from_parts(&[b"EXISTS", key]),
        None => Command::from_parts(&[b"DBSIZE"]),
    };
    entry::batch(None, &[read.expect("both are valid commands")])
}

pub(super) struct Barriers {
    driver: u64,
    barriers: Vec<Barrier>,
    /// See [`Attempt::witnesses`](super::attempt::Attempt::witnesses).
    witnesses: Vec<KeyspaceId>,
    /// When the last barrier was applied.
    applied_ns: Option<u64>,
    /// How the transaction ends once all are applied.
    ending: Option<Ending>,
}

impl Barriers {
    pub(super) fn start(
        cx: &mut Services<'_>,
        driver: u64,
        barriers: Vec<Barrier>,
        witnesses: Vec<KeyspaceId>,
        ending: Ending,
    ) -> Barriers {
        debug_assert!(!barriers.is_empty(), "there is a barrier, since only a reply to one ends the wait");
        let mut barriers = Barriers { driver, barriers, witnesses, applied_ns: None, ending: Some(ending) };
        barriers.submit(cx);
        barriers
    }

    /// Submits the barriers that are new or have failed.
    pub(super) fn submit(&mut self, cx: &mut Services<'_>) {
        for (position, barrier) in (0..).zip(&mut self.barriers) {
            if barrier.progress == Progress::Unsent {
                barrier.progress = Progress::InFlight;
                cx.submit(
                    barrier.group,
                    self.driver << POSITION_BITS | position,
                    entry_behind(barrier.key.as_ref()),
                );
            }
        }
    }

    /// When a partition with a barrier in flight last showed progress.
    pub(super) fn progress_ns(&self, cx: &Services<'_>) -> u64 {
        let awaited = self.barriers.iter().filter(|barrier| barrier.progress == Progress::InFlight);
        awaited.map(|barrier| cx.progress(barrier.group).leader_ns).max().unwrap_or(0)
    }

    pub(super) fn replied(
        &mut self,
        cx: &mut Services<'_>,
        session: SessionId,
        tag: u64,
        reply: &Value,
    ) -> Option<Ending> {
        let barrier = &mut self.barriers[(tag % (1 << POSITION_BITS)) as usize];
        assert!(barrier.progress == Progress::InFlight, "each barrier is answered once");
        barrier.progress = if matches!(reply, Value::Array(_)) {
            let position = cx.last_submitted_write(barrier.group);
            cx.client(session).note_write(barrier.group, position);
            Progress::Applied
        } else if cx.catalog().group(barrier.group).is_none()
            || cx.catalog().topology().relocations().has_retired(barrier.group)
        {
            // The keyspace was dropped, or the commit preceded a fence, and so is part of the copy that every read of a target sees.
            Progress::Applied
        } else {
            // A split may have moved the key since.
            barrier.key.take_if(|_| entry::is_wrong_partition(reply));
            Progress::Unsent
        };
        if self.barriers.iter().all(|barrier| barrier.progress == Progress::Applied) {
            self.applied_ns = Some(cx.now_ns());
        }
        self.poll(cx)
    }

    /// The ending, once all barriers are applied and a later catalog has been checked for the witnesses.
    pub(super) fn poll(&mut self, cx: &mut Services<'_>) -> Option<Ending> {
        let applied_ns = self.applied_ns?;
        debug_assert!(
            self.barriers.iter().all(|barrier| barrier.progress == Progress::Applied),
            "a transaction is acknowledged only behind all its barriers"
        );
        if !self.witnesses.is_empty() && cx.leases().catalog_confirmed_ns() < Some(applied_ns) {
            cx.confirm_catalog();
            let pause_ns = ((cx.now_ns() - applied_ns) / 4).max(MS);
            super::wake_by(cx, super::tag::RETRY, cx.now_ns() + pause_ns);
            return None;
        }
        let exists =
            |id: &KeyspaceId| cx.catalog().keyspace(*id).is_some_and(|it| it.state == KeyspaceState::Active);
        if self.witnesses.iter().all(exists) { self.ending.take() } else { Some(Ending::Uncertain) }
    }
}
