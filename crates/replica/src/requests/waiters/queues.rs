//! One queue for each key and kind of demand, and the list of queues that must be examined.
//!
//! A write costs O(log queues), plus the queues that it can serve. A stream can have very many queues, one for each consumer group and
//! awaited id, so those are indexed by the id that the stream must pass before they are examined again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use keypact_data::internal::{Supplier, Supply, Wanted};
use keypact_shared::resources::budgets::Allowance;
use keypact_shared::wire::session::{Position, Ticket};
use keypact_support::sorted::{SortedMap, SortedSet};
use keypact_support::units::MS;

/// The order of waiters. Two leaders may have assigned the same position.
pub(super) type Rank = (Position, Ticket);
pub(super) type QueueId = u64;

/// How often the queues that wait for idle entries are examined. No write announces that an entry has become idle.
const POLL_NS: u64 = 25 * MS;

const IS_LIVE: &str = "a queue lasts as long as it has members";

pub(super) struct Queue {
    source: (Bytes, Wanted),
    members: usize,
    pub(super) asleep: SortedSet<Rank>,
    /// Woken members whose write has yet to start, whichever of their queues woke them.
    pub(super) turns: SortedSet<Rank>,
    /// The members that this queue woke and that have not finished, and the elements set aside for them.
    pub(super) awake: usize,
    pub(super) claimed: u64,
    /// Its id in [`Queues::dormant`].
    dormant_at: Option<u128>,
    is_dirty: bool,
}

/// The sizes and counts of a queue, as they follow from its members.
#[derive(PartialEq, Eq, Debug, Default)]
pub(super) struct Tally {
    pub(super) members: usize,
    pub(super) asleep: usize,
    pub(super) turns: usize,
    pub(super) awake: usize,
    pub(super) claimed: u64,
}

#[derive(Default)]
pub(super) struct Queues {
    queues: BTreeMap<QueueId, Queue>,
    ids: BTreeMap<(Bytes, Wanted), QueueId>,
    last_id: QueueId,
    /// Queues of streams, each with the stream's id up to which it gains nothing.
    dormant: BTreeSet<(Bytes, u128, QueueId)>,
    /// Streams whose dormant queues up to an id have yet to be marked dirty.
    grown: VecDeque<(Bytes, u128)>,
    /// All queues from this one on have yet to be marked dirty.
    unmarked: Option<QueueId>,
    dirty: VecDeque<QueueId>,
    /// The queues that wait for idle entries, the next of them to be marked dirty, and when the next round begins.
    polled: BTreeSet<QueueId>,
    unpolled: Option<QueueId>,
    poll_at_ns: u64,
}

impl Queues {
    pub(super) fn get(&self, id: QueueId) -> &Queue {
        self.queues.get(&id).expect(IS_LIVE)
    }

    pub(super) fn get_mut(&mut self, id: QueueId) -> &mut Queue {
        self.queues.get_mut(&id).expect(IS_LIVE)
    }

    pub(super) fn exists(&self, id: QueueId) -> bool {
        self.queues.contains_key(&id)
    }

    pub(super) fn find(&self, source: &(Bytes, Wanted)) -> Option<&Queue> {
        self.ids.get(source).map(|id| self.get(*id))
    }

    /// Adds a sleeping member. Returns `None` if it is one already, because its command repeats a key.
    pub(super) fn join(&mut self, source: (Bytes, Wanted), rank: Rank) -> Option<QueueId> {
        let id = *self.ids.entry(source.clone()).or_insert_with(|| {
            self.last_id += 1;
            self.last_id
        });
        if matches!(source.1, Wanted::Idle(..)) {
            self.polled.insert(id);
        }
        let queue = self.queues.entry(id).or_insert_with(|| Queue {
            source,
            members: 0,
            asleep: SortedSet::new(),
            turns: SortedSet::new(),
            awake: 0,
            claimed: 0,
            dormant_at: None,
            is_dirty: false,
        });
        if !queue.asleep.insert(rank) {
            return None;
        }
        queue.members += 1;
        self.mark(id);
        Some(id)
    }

    /// Removes a sleeping member.
    pub(super) fn leave(&mut self, id: QueueId, rank: &Rank) {
        let queue = self.get_mut(id);
        queue.asleep.remove(rank);
        queue.members -= 1;
        if queue.members == 0 {
            let Queue { source, turns, awake, claimed, dormant_at, .. } =
                self.queues.remove(&id).expect(IS_LIVE);
            assert!(turns.is_empty() && awake == 0 && claimed == 0, "only members are awake");
            self.ids.remove(&source);
            self.polled.remove(&id);
            if let Some(at) = dormant_at {
                self.dormant.remove(&(source.0, at, id));
            }
        }
    }

    /// Has a queue examined, if anyone sleeps in it.
    pub(super) fn mark(&mut self, id: QueueId) {
        let queue = self.queues.get_mut(&id).expect(IS_LIVE);
        if !queue.asleep.is_empty() && !core::mem::replace(&mut queue.is_dirty, true) {
            self.dirty.push_back(id);
        }
    }

    /// Notes which queues the partition's latest entries, or the passing of time, may serve.
    pub(super) fn follow(&mut self, partition: &mut dyn Supplier, now_ns: u64) {
        if self.poll_due_ns().is_some_and(|due_ns| due_ns <= now_ns) {
            self.unpolled = self.unpolled.or(Some(0));
            self.poll_at_ns = now_ns + POLL_NS;
        }
        let changes = partition.take_changes();
        if changes.is_total {
            self.unmarked = Some(0);
        }
        for key in changes.keys {
            let collections = (key.clone(), Wanted::List)..=(key.clone(), Wanted::SortedSet);
            let mut ids = self.ids.range(collections).map(|(_, id)| *id);
            [ids.next(), ids.next()].into_iter().flatten().for_each(|id| self.mark(id));
            let Some((at, _)) = self.first_dormant(&key) else { continue };
            let last_id = partition.supply(&key, &Wanted::After(u128::MAX), 0).last_id;
            match last_id {
                _ if changes.has_stream_reset => self.grown.push_back((key, u128::MAX)),
                Some(last_id) if last_id > at => self.grown.push_back((key, last_id - 1)),
                _ => {}
            }
        }
    }

    fn first_dormant(&self, key: &Bytes) -> Option<(u128, QueueId)> {
        let (first, at, id) = self.dormant.range((key.clone(), 0, 0)..).next()?;
        (first == key).then_some((*at, *id))
    }

    pub(super) fn poll_due_ns(&self) -> Option<u64> {
        (!self.polled.is_empty()).then_some(self.poll_at_ns)
    }

    pub(super) fn has_dirty(&self) -> bool {
        !self.dirty.is_empty() || !self.grown.is_empty() || self.unmarked.is_some() || self.unpolled.is_some()
    }

    /// The next queue to examine and what there is for it, if the allowance reaches that far.
    pub(super) fn next_dirty(
        &mut self,
        partition: &dyn Supplier,
        wall_ms: u64,
        allowance: &mut Allowance,
    ) -> Option<(QueueId, Supply)> {
        while self.has_dirty() && allowance.has_room() {
            allowance.spend(1);
            if let Some((key, through)) = self.grown.front().cloned() {
                match self.first_dormant(&key).filter(|(at, _)| *at <= through) {
                    Some((_, id)) => {
                        self.set_dormant(id, None);
                        self.mark(id);
                    }
                    None => _ = self.grown.pop_front(),
                }
            } else if let Some(from) = self.unmarked {
                let next = self.queues.range(from..).next().map(|(id, _)| *id);
                next.into_iter().for_each(|id| self.mark(id));
                self.unmarked = next.map(|id| id + 1);
            } else if let Some(id) = self.dirty.pop_front()
                && let Some(queue) = self.queues.get_mut(&id)
            {
                queue.is_dirty = false;
                let supply = partition.supply(&queue.source.0, &queue.source.1, wall_ms);
                self.set_dormant(id, supply.grows_after);
                return Some((id, supply));
            } else if let Some(from) = self.unpolled {
                let next = self.polled.range(from..).next().copied();
                next.into_iter().for_each(|id| self.mark(id));
                self.unpolled = next.map(|id| id + 1);
            }
        }
        None
    }

    pub(super) fn assert_invariants(&self, expected: &SortedMap<QueueId, Tally>) {
        assert!(self.queues.keys().eq(expected.keys()), "{IS_LIVE}");
        let mut dormant = 0;
        let mut polled = 0;
        for ((id, queue), expected) in self.queues.iter().zip(expected.values()) {
            let Queue { members, awake, claimed, .. } = *queue;
            let tally =
                Tally { members, asleep: queue.asleep.len(), turns: queue.turns.len(), awake, claimed };
            assert_eq!(tally, *expected, "a queue counts its members and their claims");
            assert!(self.ids.get(&queue.source) == Some(id), "a queue is found by its key and demand");
            assert!(!queue.is_dirty || self.dirty.contains(id), "a dirty queue will be examined");
            if let Some(at) = queue.dormant_at {
                assert!(
                    self.dormant.contains(&(queue.source.0.clone(), at, *id)),
                    "a dormant queue is indexed"
                );
                dormant += 1;
            }
            if matches!(queue.source.1, Wanted::Idle(..)) {
                assert!(self.polled.contains(id), "a queue that waits for idle entries is polled");
                polled += 1;
            }
        }
        assert!(
            (self.ids.len(), self.dormant.len(), self.polled.len()) == (self.queues.len(), dormant, polled),
            "the indexes hold only queues that exist"
        );
    }

    fn set_dormant(&mut self, id: QueueId, at: Option<u128>) {
        let queue = self.queues.get_mut(&id).expect(IS_LIVE);
        let before = core::mem::replace(&mut queue.dormant_at, at);
        if before != at {
            let key = &queue.source.0;
            before.into_iter().for_each(|before| _ = self.dormant.remove(&(key.clone(), before, id)));
            self.dormant.extend(at.map(|at| (key.clone(), at, id)));
        }
    }
}
