//! The requests in flight at one replica, and their order within each stream.
//!
//! The commands of a stream take effect in order. Writes follow each other in the log. A read waits for the stream's previous write, and
//! still needs its own confirmation, because the acknowledgements that commit the write may predate the read. A write waits until earlier
//! reads are confirmed. Confirming a read also confirms earlier ones, which could otherwise see a newer state than it does. For the
//! same reason, retrying a read also retries later ones: a deposed leader can still answer those that it has confirmed.

pub(crate) mod coverage;
pub(crate) mod locks;
pub(crate) mod origins;
pub(crate) mod reads;
pub(crate) mod redundant;
pub(crate) mod relocation;
pub(crate) mod short_path;
pub(crate) mod waiters;

use std::collections::VecDeque;

use keypact_data::Command;
use keypact_protocol::{GroupId, NodeId, RequestId};
use keypact_shared::env::Env;
use keypact_shared::env::completion::Resume;
pub(crate) use keypact_shared::env::completion::{Completion, Ending, Origin, Ticket};
use keypact_shared::env::notices::Module;
use keypact_shared::wire::readers::Probe;
use keypact_support::table::Table;

use crate::changes::tracking::Client;
use crate::health::obstruction::Sender;
use crate::replica::Core;
use crate::requests::relocation::Ownership;

pub(crate) type Read = (Ticket, Command);

/// What was checked when a read began, and must be checked again once the entries before it are applied.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Admitted {
    /// Otherwise it must not see a key that a prepared transaction writes.
    pub(crate) is_relaxed: bool,
    /// For a query, the term in which this replica led and knew of no transaction. Any that is prepared in that term began later.
    pub(crate) unlocked_in: Option<u64>,
    /// It was routed by this catalog revision or a later one.
    pub(crate) routed_since: u64,
}

impl Admitted {
    /// Whether a prepare or a swap's entry that concerns the read was applied after the read began.
    #[inline]
    pub(crate) fn is_outdated(&self, read: &Command, core: &Core, ownership: &Ownership) -> bool {
        let may_miss_transaction =
            !self.is_relaxed && core.meets_prepared(read) && self.unlocked_in != Some(core.view.term);
        may_miss_transaction || self.routed_since < ownership.routed_since(core)
    }
}

#[derive(Debug)]
pub(crate) enum Pending {
    /// `reads` are confirmed and follow it in its stream.
    Write { ticket: Ticket, client: Client, term: u64, reads: Vec<Read> },
    /// An empty entry that advances time, so that `reads` do not see an expired key.
    Tick { reads: Vec<Read> },
    /// Waits for confirmation. The box keeps the other variants cheap to move.
    Read { ticket: Ticket, command: Box<Command>, admitted: Admitted },
    /// A proposal or read barrier of another module.
    Module { module: Module, tag: u64 },
    /// The read barrier before the answer to a probe of staleness.
    Probe { from: NodeId, probe: Probe },
    /// The last entry or the read barrier of a batch of scripts.
    Scripts,
    /// An entry that no client waits for: expiry, eviction, clock rebase, state hash, a part of staged effects.
    Maintenance,
}

/// A stream's commands in flight at this replica.
#[derive(Debug, Default)]
struct Lane {
    in_flight: usize,
    /// The last accepted proposal, which may have completed since.
    last_write: Option<RequestId>,
    unconfirmed: VecDeque<RequestId>,
    /// A write was not admitted, so the stream must be resumed.
    is_blocked: bool,
}

#[derive(Debug)]
pub struct Requests {
    group: GroupId,
    /// Ids increase and most requests end in order, so they are kept in a sliding window that starts at `first_id`.
    window: VecDeque<Option<Pending>>,
    first_id: u64,
    len: usize,
    lanes: Table<Origin, Lane>,
    /// A read has begun since `lanes` was last empty. Otherwise no lane holds back a write.
    has_had_read: bool,
    /// So many requests at the end of the window are writes that their lanes do not count yet. Only a read needs a lane, so
    /// they are added when another kind of request begins, or a lane is asked for its last write.
    without_lane: usize,
}

impl Requests {
    pub(crate) fn new(group: GroupId) -> Requests {
        Requests {
            group,
            window: VecDeque::new(),
            first_id: 0,
            len: 0,
            lanes: Table::default(),
            has_had_read: false,
            without_lane: 0,
        }
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = RequestId> + use<> {
        (self.first_id..self.first_id + self.window.len() as u64).map(RequestId)
    }

    /// The id that the next request will get.
    #[inline]
    pub(crate) fn next_id(&self) -> RequestId {
        RequestId(self.first_id + self.window.len() as u64)
    }

    /// [`Requests::begin_write`] for a [`Pending::Write`] that the protocol has accepted.
    #[inline(always)]
    pub(crate) fn push_without_lane(&mut self, write: Pending) {
        debug_assert!(matches!(write, Pending::Write { .. }), "only a write has no lane");
        self.window.push_back(Some(write));
        self.len += 1;
        self.without_lane += 1;
    }

    /// Removes the oldest request if it has this id and no lane, and returns its ticket, client and term. Nothing waits for such a write.
    #[inline(always)]
    pub(crate) fn pop_without_lane(&mut self, id: RequestId) -> Option<(Ticket, Client, u64)> {
        if id.0 != self.first_id || self.without_lane != self.window.len() {
            return None;
        }
        let Some(Pending::Write { ticket, client, term, .. }) = self.window.pop_front()? else {
            unreachable!("only a write has no lane");
        };
        self.first_id = id.0 + 1;
        self.len -= 1;
        self.without_lane -= 1;
        Some((ticket, client, term))
    }

    #[inline(always)]
    fn complete_lanes(&mut self) {
        if self.without_lane > 0 {
            self.add_to_lanes();
        }
    }

    #[inline(never)]
    fn add_to_lanes(&mut self) {
        let first = self.window.len() - self.without_lane;
        self.without_lane = 0;
        for (id, pending) in (self.first_id + first as u64..).zip(self.window.range(first..)) {
            let Some(Pending::Write { ticket, .. }) = pending else {
                unreachable!("only a write has no lane")
            };
            let lane = self.lanes.entry(ticket.origin).or_default();
            assert!(lane.unconfirmed.is_empty(), "a write waits for the reads before it");
            lane.in_flight += 1;
            lane.last_write = Some(RequestId(id));
        }
    }

    #[inline]
    pub(crate) fn insert(&mut self, pending: Pending) -> RequestId {
        self.complete_lanes();
        self.window.push_back(Some(pending));
        self.len += 1;
        RequestId(self.first_id + self.window.len() as u64 - 1)
    }

    fn slot(&mut self, id: RequestId) -> Option<&mut Option<Pending>> {
        self.window.get_mut(usize::try_from(id.0.checked_sub(self.first_id)?).ok()?)
    }

    pub(crate) fn get(&self, id: RequestId) -> Option<&Pending> {
        self.window.get(usize::try_from(id.0.checked_sub(self.first_id)?).ok()?)?.as_ref()
    }

    #[inline]
    pub(crate) fn contains(&self, id: RequestId) -> bool {
        self.get(id).is_some()
    }

    /// The client whose write this is.
    pub(crate) fn client_of(&self, id: RequestId) -> Option<Client> {
        if let Pending::Write { client, .. } = self.get(id)? { Some(*client) } else { None }
    }

    pub(crate) fn sender_of(&self, id: RequestId) -> Option<Sender> {
        self.client_of(id).map(|(node, session)| Sender::Client(node, session))
    }

    pub(crate) fn at(&mut self, id: RequestId) -> Option<&mut Pending> {
        self.slot(id)?.as_mut()
    }

    #[inline]
    pub(crate) fn remove(&mut self, id: RequestId) -> Option<Pending> {
        // Older requests leave the later writes as they are, or under a steady load one read would give lanes to all that follow.
        if id.0 + self.without_lane as u64 >= self.next_id().0 {
            self.complete_lanes();
        }
        let pending = self.slot(id)?.take()?;
        self.len -= 1;
        while self.window.front().is_some_and(Option::is_none) {
            self.window.pop_front();
            self.first_id += 1;
        }
        if let Pending::Read { ticket, .. } = &pending {
            self.remove_unconfirmed(ticket.origin, id);
        }
        Some(pending)
    }

    #[inline(never)]
    fn remove_unconfirmed(&mut self, origin: Origin, id: RequestId) {
        let unconfirmed = &mut self.lanes.get_mut(&origin).expect("a read has a lane").unconfirmed;
        let at = unconfirmed.iter().position(|other| *other == id).expect("a read is confirmed once");
        unconfirmed.remove(at);
    }

    /// Registers a stream's proposal. Returns its id and the stream's previous proposal.
    #[inline]
    pub(crate) fn begin_write(&mut self, origin: Origin, pending: Pending) -> (RequestId, Option<RequestId>) {
        let is_tick = matches!(pending, Pending::Tick { .. });
        let id = self.insert(pending);
        let lane = self.lanes.entry(origin).or_default();
        assert!(is_tick || lane.unconfirmed.is_empty(), "a write waits for the reads before it");
        lane.in_flight += 1;
        (id, lane.last_write.replace(id))
    }

    /// After a refused proposal, the next read must wait for the proposal before it.
    pub(crate) fn restore_last_write(&mut self, origin: Origin, previous: Option<RequestId>) {
        if let Some(lane) = self.lanes.get_mut(&origin) {
            lane.last_write = previous;
        }
    }

    pub(crate) fn begin_read(&mut self, ticket: Ticket, command: Command, admitted: Admitted) -> RequestId {
        let id = self.insert(Pending::Read { ticket, command: Box::new(command), admitted });
        let lane = self.lanes.entry(ticket.origin).or_default();
        lane.in_flight += 1;
        lane.unconfirmed.push_back(id);
        self.has_had_read = true;
        id
    }

    /// Removes the stream's first unconfirmed read, if its id is at most `up_to`.
    pub(crate) fn pop_unconfirmed(&mut self, origin: Origin, up_to: RequestId) -> Option<Read> {
        self.pop_admitted(origin, up_to).map(|(_, read, _)| read)
    }

    /// Removes such a read together with its id and the conditions under which it began.
    pub(crate) fn pop_admitted(
        &mut self,
        origin: Origin,
        up_to: RequestId,
    ) -> Option<(RequestId, Read, Admitted)> {
        let first = self.lanes.get(&origin)?.unconfirmed.front().copied().filter(|first| *first <= up_to)?;
        match self.remove(first) {
            Some(Pending::Read { ticket, command, admitted }) => Some((first, (ticket, *command), admitted)),
            _ => unreachable!("a read is pending until it is confirmed or refused"),
        }
    }

    /// Whether the stream has nothing in flight.
    pub(crate) fn is_idle(&mut self, origin: Origin) -> bool {
        self.complete_lanes();
        !self.lanes.contains_key(&origin)
    }

    fn last_write(&mut self, origin: Origin) -> Option<RequestId> {
        self.complete_lanes();
        self.lanes.get(&origin)?.last_write
    }

    /// Whether reads must see the state right after this proposal.
    pub(crate) fn has_reads_behind(&self, id: RequestId) -> bool {
        matches!(self.get(id), Some(Pending::Write { reads, .. } | Pending::Tick { reads }) if !reads.is_empty())
    }

    /// The reads that wait for this write.
    pub(crate) fn reads_behind(&self, id: RequestId) -> &[Read] {
        if let Some(Pending::Write { reads, .. }) = self.get(id) { reads } else { &[] }
    }

    /// Removes those reads. The caller must end each.
    pub(crate) fn take_reads_behind(&mut self, id: RequestId) -> Vec<Read> {
        if let Some(Pending::Write { reads, .. }) = self.at(id) { core::mem::take(reads) } else { Vec::new() }
    }

    /// The reads that wait for the stream's last proposal, if that is in flight.
    pub(crate) fn reads_behind_write(&mut self, origin: Origin) -> Option<&mut Vec<Read>> {
        let last = self.last_write(origin)?;
        match self.at(last)? {
            Pending::Write { reads, .. } | Pending::Tick { reads } => Some(reads),
            _ => None,
        }
    }

    /// Whether the stream's next write may start. If not, the stream is resumed when that may have changed.
    #[inline]
    pub(crate) fn admits_write(&mut self, origin: Origin) -> bool {
        if !self.has_had_read {
            return true;
        }
        let Some(lane) = self.lanes.get_mut(&origin) else { return true };
        lane.is_blocked = !lane.unconfirmed.is_empty();
        !lane.is_blocked
    }

    /// Resumes a blocked stream once its reads are confirmed.
    pub(crate) fn unblock(&mut self, origin: Origin, env: &mut Env<'_>) {
        if self.lanes.get_mut(&origin).is_some_and(Lane::unblock) {
            self.resume_stream(origin, env);
        }
    }

    /// Tells the router how a command has ended, and resumes its stream if that has waited for it.
    #[inline]
    pub(crate) fn complete(&mut self, ticket: Ticket, ending: Ending, env: &mut Env<'_>) {
        env.shared.completions.push_back(Completion { group: self.group, ticket, ending });
        if self.end(ticket.origin) {
            self.resume_stream(ticket.origin, env);
        }
    }

    /// Ends a read that cannot be answered. Later commands of its stream may have been executed, so only its router knows whether to retry.
    pub(crate) fn lose_read(&mut self, ticket: Ticket, env: &mut Env<'_>) {
        self.complete(ticket, Ending::Uncertain, env);
    }

    /// Returns a read to its router, and with it the later reads of its stream. It was the request `id`, or has waited for that one.
    pub(crate) fn retry_read(&mut self, id: RequestId, (ticket, command): Read, env: &mut Env<'_>) {
        self.complete(ticket, Ending::Retry(Box::new(command)), env);
        self.retry_reads_after(ticket.origin, id, env);
    }

    /// Returns to their router the stream's reads that began after the request `id`, and wait for a confirmation or a tick.
    pub(crate) fn retry_reads_after(&mut self, origin: Origin, id: RequestId, env: &mut Env<'_>) {
        let Some(lane) = self.lanes.get(&origin) else { return };
        let unconfirmed = lane.unconfirmed.range(lane.unconfirmed.partition_point(|other| *other <= id)..);
        let later: Vec<_> = unconfirmed.copied().chain(lane.last_write.filter(|last| *last > id)).collect();
        for id in later {
            // The caller decides on a later write, and on the reads behind that.
            if matches!(self.get(id), Some(Pending::Write { .. })) {
                continue;
            }
            let reads = match self.remove(id) {
                Some(Pending::Read { ticket, command, .. }) => vec![(ticket, *command)],
                Some(Pending::Tick { reads }) => reads,
                _ => continue,
            };
            for (ticket, command) in reads {
                self.complete(ticket, Ending::Retry(Box::new(command)), env);
            }
        }
    }

    /// Ends the reads that have waited for the proposal `id`, which has failed.
    pub(crate) fn fail_reads_behind(&mut self, id: RequestId, reads: Vec<Read>, env: &mut Env<'_>) {
        for read in reads {
            // If a later write of the stream entered the log, a retry might see it, and a redirect would send it again.
            match self.last_write(read.0.origin) == Some(id) {
                true => self.retry_read(id, read, env),
                false => self.lose_read(read.0, env),
            }
        }
    }

    fn resume_stream(&self, origin: Origin, env: &mut Env<'_>) {
        env.shared.counters.writes_after_own_read += 1;
        env.shared.resumes.push_back(Resume::Stream(self.group, origin));
    }

    /// One of the stream's commands ended. Returns whether the stream should be resumed.
    fn end(&mut self, origin: Origin) -> bool {
        let hashbrown::hash_map::Entry::Occupied(mut entry) = self.lanes.entry(origin) else {
            unreachable!("each command ends once");
        };
        let lane = entry.get_mut();
        lane.in_flight -= 1;
        assert!(lane.unconfirmed.len() <= lane.in_flight, "an unconfirmed read is in flight");
        let resumes = lane.unblock();
        if lane.in_flight == 0 {
            entry.remove();
            self.has_had_read &= !self.lanes.is_empty();
        }
        resumes
    }

    /// `running` are the confirmed reads that have left this table and not yet ended.
    pub(crate) fn assert_invariants(&self, running: impl Iterator<Item = Ticket>) {
        assert!(self.len == self.window.iter().flatten().count(), "the pending requests are counted");
        assert!(self.window.front().is_none_or(Option::is_some), "the window starts at a pending request");
        let mut expected: Table<Origin, Lane> = Table::default();
        let mut count = |ticket: Ticket, unconfirmed: Option<RequestId>| {
            let lane = expected.entry(ticket.origin).or_default();
            lane.in_flight += 1;
            lane.unconfirmed.extend(unconfirmed);
        };
        running.for_each(|ticket| count(ticket, None));
        let with_lane = self.window.len() - self.without_lane;
        for pending in self.window.range(with_lane..) {
            let Some(Pending::Write { ticket, reads, .. }) = pending else {
                panic!("only a write has no lane")
            };
            assert!(reads.is_empty(), "a read gives the write before it a lane");
            let lane = self.lanes.get(&ticket.origin);
            assert!(
                lane.is_none_or(|lane| lane.unconfirmed.is_empty()),
                "a write waits for the reads before it"
            );
        }
        for (id, pending) in self.ids().zip(&self.window).take(with_lane) {
            match pending {
                Some(Pending::Read { ticket, .. }) => count(*ticket, Some(id)),
                Some(Pending::Write { ticket, reads, .. }) => {
                    count(*ticket, None);
                    reads.iter().for_each(|(ticket, _)| count(*ticket, None));
                }
                Some(Pending::Tick { reads }) => reads.iter().for_each(|(ticket, _)| count(*ticket, None)),
                _ => {}
            }
        }
        assert!(self.lanes.len() == expected.len(), "only a stream with commands in flight has a lane");
        for (origin, expected) in &expected {
            let lane = self.lanes.get(origin).expect("a stream with commands in flight has a lane");
            assert!(lane.in_flight == expected.in_flight, "a lane counts the commands of its stream");
            assert!(lane.unconfirmed == expected.unconfirmed, "a lane lists its unconfirmed reads in order");
            assert!(
                self.has_had_read || (lane.unconfirmed.is_empty() && !lane.is_blocked),
                "only a read makes a lane hold back writes"
            );
        }
    }
}

impl Lane {
    fn unblock(&mut self) -> bool {
        self.unconfirmed.is_empty() && core::mem::take(&mut self.is_blocked)
    }
}
