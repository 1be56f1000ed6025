//! Streams of commands that other nodes forward to this one.
//!
//! The network may lose, repeat and reorder frames. Each command is executed at most once, in the order of its stream. Once a command of
//! a generation is refused, so is the rest, and the sender continues elsewhere with a new generation.
//!
//! A write that arrives late must not follow later writes of its connection. If this node executed those, it has seen their generation and
//! ignores the older one. If another leader did, the term has changed since the write was sent, and the write is refused.

use std::collections::{BTreeMap, VecDeque};

use keypact_catalog::CATALOG;
use keypact_data::internal::{ReadReply, prefetch};
use keypact_data::{Command, once};
use keypact_protocol::{GroupId, NodeId};
use keypact_replica::{Admission, Candidate, Freshness, Groups, Replica, StreamHead, Turn, restore_refuses};
use keypact_shared::api::io::Traffic;
use keypact_shared::env::Env;
use keypact_shared::env::burst::is_plain;
use keypact_shared::env::completion::{Ending, Origin, Resume, Ticket};
use keypact_shared::env::notices::Module;
use keypact_shared::errors;
use keypact_shared::ids::SessionId;
use keypact_shared::timers::TimerKey;
use keypact_shared::wire::batch::SHORT_BYTES_MAX;
use keypact_shared::wire::forwarding::{ForwardId, encode_before_value};
use keypact_shared::wire::message::{Forward, ForwardReply, PeerMessage, Resolution};
use keypact_shared::wire::{Conditions, Frame, Inquiry, Signal, StreamStatus, Token, value};
use keypact_support::table::Table;
use keypact_support::units::MS;
use smallvec::SmallVec;

use crate::router::{FAST_SWEEP_NS, discard_ending};
use crate::stream::{RETENTION_MARGIN_MS, ROOM_WAIT_NS};

const STREAMS_MAX: usize = 65_536;
/// Commands of one stream that wait for their turn. More are refused, and the sender tries again once these are answered.
const PARKED_MAX: usize = 4_096;
/// The stored reply to a resend's first copy is kept for at least this long after the resend arrives.
const RESEND_WAIT_NS: u64 = RETENTION_MARGIN_MS / 2 * MS;
const IDLE_NS: u64 = 60_000 * MS;
const SWEEP_NS: u64 = 10_000 * MS;
/// Peer processes for which the highest forgotten generation is kept.
const FORGOTTEN_MAX: usize = 1_024;

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Key {
    node: NodeId,
    boot_id: u64,
    session: u64,
    group: GroupId,
}

/// Where replies go.
#[derive(Clone, Copy, Debug)]
struct Sender {
    key: Key,
    generation: u64,
    is_version_1: bool,
}

impl Sender {
    /// Sends a command's result.
    #[inline]
    fn answer(&self, place: u64, result: ReadReply<'_>, token: Option<Token>, env: &mut Env<'_>) {
        let Key { node, boot_id, session, group } = self.key;
        let is_short = match &result {
            ReadReply::Value(value) => {
                value::measure(value).is_some_and(|(_, bytes)| bytes <= SHORT_BYTES_MAX)
            }
            _ => true,
        };
        let Some(batch) = env.open_batch(node, true).filter(|_| is_short && !self.is_version_1) else {
            return self.reply(place, Resolution::Value(result.into_value()), token, env);
        };
        batch.push_with(true, |out| {
            encode_before_value(
                group,
                token,
                ForwardId { boot_id, session, generation: self.generation, place },
                out,
            );
            result.encode(out);
        });
    }

    #[inline(never)]
    fn reply(&self, place: u64, resolution: Resolution, token: Option<Token>, env: &mut Env<'_>) {
        let Key { node, boot_id, session, group } = self.key;
        env.shared.counters.redirects +=
            u64::from(matches!(resolution, Resolution::Redirect { .. } | Resolution::Forgotten));
        let reply = ForwardReply { life: boot_id, session, generation: self.generation, place, resolution };
        if self.is_version_1 {
            env.send(node, Traffic::Bulk, Frame::Message(PeerMessage::ForwardReply(reply)));
        } else {
            env.send_large(node, Frame::Reply { group, token, reply });
        }
    }

    fn redirect(self, place: u64, groups: &Groups, env: &mut Env<'_>) {
        let view = groups.get(self.key.group).map(|replica| replica.core.view());
        let leader = view.filter(|view| !view.paused).and_then(|view| view.leader);
        let term = view.filter(|_| leader.is_some()).map(|view| Token { term: view.term, index: 0 });
        self.reply(place, Resolution::Redirect { leader }, term, env);
    }
}

#[derive(Debug)]
struct Received {
    command: Command,
    conditions: Conditions,
    at_ns: u64,
    /// The term that the sender named, or else the replica's on arrival. In a later one, the sender may have sent further writes to
    /// another leader.
    term: Option<u64>,
    /// Its wait for room has been counted.
    has_lacked_room: bool,
}

/// The current generation of one forwarded stream.
#[derive(Debug)]
struct Stream {
    sender: Sender,
    next_place: u64,
    is_refused: bool,
    /// The first place that found no room. No command from there on is executed.
    end_place: u64,
    /// The places of the commands at the replica, in ascending order.
    in_flight: VecDeque<u64>,
    /// The place after the last command that ended at the replica.
    unapplied_from: u64,
    /// Its writes have trailers, so the sender resends those whose outcome is unknown.
    is_sequenced: bool,
    /// The first such place. A later read could miss that write, so it gets no result.
    in_doubt_from: u64,
    parked: BTreeMap<u64, Received>,
    used_ns: u64,
    /// The sender has said that it no longer waits for its query.
    is_abandoned: bool,
}

impl Stream {
    /// Whether it is this command's turn, and no other waits.
    #[inline]
    fn is_next(&self, forward: &Forward) -> bool {
        (forward.generation, forward.place) == (self.sender.generation, self.next_place)
            && forward.place < self.end_place
            && !self.is_refused
            && self.parked.is_empty()
    }

    fn refuse(&mut self, groups: &Groups, env: &mut Env<'_>) {
        self.is_refused = true;
        let parked = core::mem::take(&mut self.parked);
        for place in parked.into_keys() {
            self.sender.redirect(place, groups, env);
        }
    }

    /// Reports that a command's outcome is unknown.
    fn doubt(&mut self, place: u64, groups: &Groups, env: &mut Env<'_>) {
        self.sender.reply(place, Resolution::Uncertain, None, env);
        if self.is_sequenced {
            self.in_doubt_from = self.in_doubt_from.min(place);
            self.refuse(groups, env);
        }
    }

    /// Takes a command of this generation that has not started. It may have overtaken earlier ones, or be a copy of a parked one.
    #[inline]
    fn receive(&mut self, id: u64, place: u64, received: Received, groups: &mut Groups, env: &mut Env<'_>) {
        debug_assert!(place >= self.next_place, "a command starts at most once");
        let is_beyond_window = place >= self.end_place || place - self.next_place >= PARKED_MAX as u64;
        if is_beyond_window {
            // The sender will send it again, so no later command may run before it.
            self.end_place = self.end_place.min(place);
            self.parked.split_off(&place);
            self.sender.redirect(place, groups, env);
            return;
        }
        if place == self.next_place && self.parked.is_empty() {
            self.start(id, received, groups, env);
            return;
        }
        self.parked.entry(place).or_insert(received);
        if self.is_refused {
            self.refuse(groups, env);
        } else {
            self.resume(id, groups, env);
        }
    }

    /// Starts the command whose turn it is, or parks it. Returns whether it started.
    fn start(&mut self, id: u64, received: Received, groups: &mut Groups, env: &mut Env<'_>) -> bool {
        let Received { command, conditions, at_ns, term, has_lacked_room } = received;
        let group = self.sender.key.group;
        let place = self.next_place;
        let origin = Origin::Remote(id);
        let is_write = command.spec().is_write();
        let freshness = Freshness::of_forwarded(conditions.after);
        let replica = groups.activate(group, env.shared).filter(|_| group != CATALOG && !self.is_refused);
        let mut replica =
            replica.filter(|replica| !is_write || term.is_none_or(|term| term == replica.core.view().term));
        let session = SessionId(self.sender.key.session);
        let candidate = Candidate::new(session, &command, env);
        let admission = replica.as_mut().map(|replica| replica.admit(candidate, freshness, env));
        let Some(replica) = replica.filter(|_| admission == Some(Admission::Now)) else {
            let lacks_room = admission == Some(Admission::Backpressured);
            env.shared.counters.waits_for_room += u64::from(lacks_room && !has_lacked_room);
            let has_lacked_room = has_lacked_room || lacks_room;
            self.parked.insert(place, Received { command, conditions, at_ns, term, has_lacked_room });
            let now_ns = env.now_ns();
            if lacks_room && now_ns < at_ns + ROOM_WAIT_NS {
                env.shared.timers.set_no_later(TimerKey::ResumeInbound(id), now_ns + FAST_SWEEP_NS);
            } else {
                self.refuse(groups, env);
            }
            return false;
        };
        let client = (self.sender.key.node, session);
        let head = StreamHead { origin, client, command: &command, freshness, is_write, is_resent: false };
        let turn = replica.turn_of(head, env);
        if turn == Turn::Later {
            self.parked.insert(place, Received { command, conditions, at_ns, term, has_lacked_room });
            return false;
        }
        self.next_place += 1;
        self.is_sequenced |= command.sequence().is_some();
        let kept_until_ns = at_ns + RESEND_WAIT_NS;
        if env.now_ns() > kept_until_ns
            && once::is_resend(&command)
            && !replica.maintenance.has_kept_replies_since(kept_until_ns, &replica.core)
        {
            self.doubt(place, groups, env);
            return true;
        }
        if turn == Turn::Withdrawn {
            self.sender.reply(place, Resolution::Value(errors::attempt_withdrawn()), None, env);
            return true;
        }
        self.execute(Ticket { origin, number: place }, command, conditions, replica, env);
        true
    }

    /// Gives an admitted command to the replica, unless it can be answered at once.
    #[inline]
    fn execute(
        &mut self,
        ticket: Ticket,
        mut command: Command,
        conditions: Conditions,
        replica: &mut Replica,
        env: &mut Env<'_>,
    ) {
        let Key { node, session, group, .. } = self.sender.key;
        let place = ticket.number;
        let client = (node, SessionId(session));
        let is_write = command.spec().is_write();
        let freshness = Freshness::of_forwarded(conditions.after);
        let revision = conditions.revision;
        if env.shared.tracking.has_subscribers() && !is_write {
            let Replica { tracking, core, staleness, .. } = replica;
            tracking.prepare_forwarded_read(client.0, freshness, core, staleness, env);
        }
        // A sender with a newer catalog has seen the restore end.
        if restore_refuses(client.1, &env.shared.catalog, group) && revision <= env.shared.catalog.revision()
        {
            return self.sender.reply(place, Resolution::Value(errors::loading()), None, env);
        }
        if replica.ownership.is_misrouted(client.1, revision, &command, &replica.core, env.shared) {
            let Some(resolution) = replica.core.resolution_of(&command) else {
                return self.sender.reply(place, Resolution::Value(errors::wrong_partition()), None, env);
            };
            command = resolution;
        }
        if !is_write
            && self.in_flight.is_empty()
            && let Some(value) =
                replica.read_directly(Candidate::new(client.1, &command, env), freshness, env)
        {
            return self.sender.answer(place, ReadReply::Value(value), None, env);
        }
        if is_write {
            env.shared.pacing.note_forwarded_write(node);
        }
        debug_assert!(
            self.in_flight.back().is_none_or(|last| *last < place),
            "commands start in the order of their places"
        );
        self.in_flight.push_back(place);
        replica.execute(ticket, client, command, freshness, env);
    }

    fn resume(&mut self, id: u64, groups: &mut Groups, env: &mut Env<'_>) {
        while let Some(entry) = self.parked.first_entry().filter(|entry| *entry.key() == self.next_place) {
            if !env.shared.completions.is_empty() {
                // One of them may refuse this generation.
                let resume = Resume::Stream(self.sender.key.group, Origin::Remote(id));
                return env.shared.resumes.push_back(resume);
            }
            let received = entry.remove();
            if !self.start(id, received, groups, env) {
                return;
            }
        }
    }
}

#[derive(Debug, Default)]
pub struct Inbound {
    ids: Table<Key, u64>,
    streams: Table<u64, Stream>,
    last_id: u64,
    /// The highest generation forgotten of each peer process. An unknown stream up to there may have run in part.
    forgotten: VecDeque<((NodeId, u64), u64)>,
}

impl Inbound {
    /// The number of commands in flight in each stream, for tests.
    pub fn streams_in_flight(&self) -> Vec<usize> {
        self.streams.values().map(|stream| stream.in_flight.len()).collect()
    }

    /// Loads the streams of commands that are about to be received into the processor's cache, so that the misses overlap.
    pub(crate) fn prefetch<'a>(&self, node: NodeId, commands: impl Iterator<Item = (GroupId, &'a Forward)>) {
        let key = |(group, forward): (_, &Forward)| Key {
            node,
            boot_id: forward.life,
            session: forward.session,
            group,
        };
        let ids: SmallVec<[&u64; 16]> = commands.filter_map(|command| self.ids.get(&key(command))).collect();
        self.prefetch_streams(ids.into_iter().copied());
    }

    /// The same for the streams with these ids.
    #[inline]
    pub(crate) fn prefetch_streams(&self, ids: impl Iterator<Item = u64>) {
        let found = ids.filter_map(|id| self.streams.get(&id));
        let streams: SmallVec<[&Stream; 16]> = found.inspect(|stream| prefetch::value(*stream)).collect();
        for stream in streams {
            prefetch::front(&stream.in_flight);
        }
    }

    /// Starts a plain command as part of a [burst](keypact_shared::env::burst), if it is the next of its stream and has nothing to wait for. After
    /// `None`, it must go to [`Inbound::receive`].
    #[inline]
    pub(crate) fn receive_in_burst(
        &mut self,
        (from, group): (NodeId, GroupId),
        forward: &Forward,
        conditions: &Conditions,
        groups: &mut Groups,
        env: &mut Env<'_>,
    ) -> Option<()> {
        let command = &forward.command;
        let session = SessionId(forward.session);
        let place = forward.place;
        let is_candidate = is_plain(command)
            && !once::is_resend(command)
            && forward.term == env.shared.boot_id
            && session != Module::Controller.session()
            && conditions.revision == env.shared.catalog.revision()
            && conditions.after.is_none()
            && !env.shared.tracking.has_subscribers();
        if !is_candidate || !env.shared.enter_burst(env.context) {
            return None;
        }
        let id = *self.ids.get(&Key { node: from, boot_id: forward.life, session: session.0, group })?;
        let stream = self.streams.get_mut(&id).filter(|stream| stream.is_next(forward))?;
        if command.spec().is_write() {
            let origin = Origin::Remote(id);
            let replica = groups.activate(group, env.shared)?;
            if conditions.term != Some(replica.core.view().term)
                || !replica.admits_in_burst(origin, session, command, env)
            {
                return None;
            }
            stream.in_flight.push_back(place);
            env.shared.pacing.note_forwarded_write(from);
            replica.write_in_burst(Ticket { origin, number: place }, (from, session), command, env);
        } else {
            let replica = groups.get_mut(group).filter(|_| stream.in_flight.is_empty())?;
            let result = replica.read_in_burst(Candidate::new(session, command, env), env.shared)?;
            stream.sender.answer(place, result, None, env);
        }
        stream.next_place = place + 1;
        stream.used_ns = env.now_ns();
        stream.is_sequenced |= command.sequence().is_some();
        env.shared.counters.forwards_taken += 1;
        Some(())
    }

    /// `conditions` is `None` for a command in the format of cluster version 1.
    pub(crate) fn receive(
        &mut self,
        from: NodeId,
        group: GroupId,
        forward: Forward,
        conditions: Option<Conditions>,
        groups: &mut Groups,
        env: &mut Env<'_>,
    ) {
        let Forward { life, session, term, generation, place, command } = forward;
        let sender = Sender {
            key: Key { node: from, boot_id: life, session, group },
            generation,
            is_version_1: conditions.is_none(),
        };
        env.shared.counters.forwards_taken += 1;
        let replica = groups.get(group);
        let is_for_this_boot = match conditions {
            Some(_) => term == env.shared.boot_id,
            None => replica
                .and_then(|replica| replica.monitor.first_led_term())
                .is_some_and(|first| term >= first),
        };
        if !is_for_this_boot {
            // An earlier process may have executed it and those after it, so it must not be sent again.
            return sender.reply(place, Resolution::Uncertain, None, env);
        }
        let is_outdated = sender.is_version_1
            && replica.is_none_or(|replica| !replica.core.leads() || replica.core.view().term != term);
        let term =
            conditions.and_then(|it| it.term).or_else(|| replica.map(|replica| replica.core.view().term));
        let known = self.ids.get(&sender.key).copied();
        let known = known.map(|id| (id, self.streams.get_mut(&id).expect("each id has a stream")));
        let (id, stream) = match known.filter(|(_, stream)| stream.sender.generation >= generation) {
            Some(known) => known,
            None => match self.open_stream(sender, env) {
                Ok(id) => (id, self.streams.get_mut(&id).expect("each id has a stream")),
                Err(refusal) => return sender.reply(place, refusal, None, env),
            },
        };
        if generation < stream.sender.generation || place < stream.next_place {
            return;
        }
        stream.used_ns = env.now_ns();
        stream.is_refused |= is_outdated;
        let conditions = conditions.unwrap_or_default();
        let received = Received { command, conditions, at_ns: env.now_ns(), term, has_lacked_room: false };
        stream.receive(id, place, received, groups, env);
    }

    /// Creates the stream of a new generation, in place of the sender's earlier one. Returns its id.
    #[cold]
    fn open_stream(&mut self, sender: Sender, env: &mut Env<'_>) -> Result<u64, Resolution> {
        if let Some(earlier) = self.ids.get(&sender.key) {
            self.streams.remove(earlier);
        } else if self.may_have_forgotten(sender) {
            return Err(Resolution::Forgotten);
        } else if self.streams.len() >= STREAMS_MAX {
            self.forget_idle(u64::MAX, STREAMS_MAX / 2);
        }
        if self.streams.len() >= STREAMS_MAX {
            self.note_forgotten(sender);
            return Err(Resolution::Redirect { leader: None });
        }
        self.last_id += 1;
        self.ids.insert(sender.key, self.last_id);
        let stream = Stream {
            sender,
            next_place: 0,
            is_refused: false,
            end_place: u64::MAX,
            in_flight: VecDeque::new(),
            unapplied_from: 0,
            is_sequenced: false,
            in_doubt_from: u64::MAX,
            parked: BTreeMap::new(),
            used_ns: env.now_ns(),
            is_abandoned: false,
        };
        self.streams.insert(self.last_id, stream);
        assert!(self.ids.len() == self.streams.len(), "each stream has one key");
        env.shared.timers.set_no_later(TimerKey::SweepInbound, env.context.now_ns + SWEEP_NS);
        Ok(self.last_id)
    }

    pub fn resume(&mut self, id: u64, groups: &mut Groups, env: &mut Env<'_>) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.resume(id, groups, env);
        }
    }

    pub(crate) fn on_completed(
        &mut self,
        id: u64,
        place: u64,
        ending: Ending,
        groups: &Groups,
        env: &mut Env<'_>,
    ) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return discard_ending(ending, env);
        };
        if stream.in_flight.pop_front_if(|first| *first == place).is_none() {
            let at = stream.in_flight.iter().position(|other| *other == place);
            stream.in_flight.remove(at.expect("a command ends once"));
        }
        stream.unapplied_from = stream.unapplied_from.max(place + 1);
        let resolution = match ending {
            Ending::Uncertain => return stream.doubt(place, groups, env),
            Ending::Reply(_, None) if place > stream.in_doubt_from => {
                discard_ending(ending, env);
                Resolution::Uncertain
            }
            Ending::Reply(value, token) => {
                return stream.sender.answer(place, ReadReply::Value(value), token, env);
            }
            Ending::WrongPartition(_) => Resolution::Value(errors::wrong_partition()),
            Ending::Overloaded => Resolution::Overloaded,
            Ending::Retry(_) => {
                stream.sender.redirect(place, groups, env);
                return stream.refuse(groups, env);
            }
        };
        stream.sender.reply(place, resolution, None, env);
    }

    /// Tells a sender that waits how its stream is doing. Silence lets its commands time out.
    pub(crate) fn answer_inquiry(
        &mut self,
        from: NodeId,
        inquiry: Inquiry,
        groups: &Groups,
        env: &mut Env<'_>,
    ) {
        let Inquiry { boot_id, session, generation, place, .. } = inquiry;
        let key = Key { node: from, boot_id, session, group: GroupId(inquiry.group) };
        let stream = self.ids.get(&key).and_then(|id| self.streams.get_mut(id));
        let Some(stream) = stream.filter(|stream| stream.sender.generation == generation) else { return };
        stream.used_ns = env.now_ns();
        // Its reply may wait behind the large replies of other sessions.
        let is_replying =
            place < stream.next_place && env.shared.large_frames.holds_reply(from, SessionId(session));
        let progress_ns = if is_replying { env.now_ns() } else { env.shared.progress.of(key.group).local_ns };
        let Some(replica) = groups.get(key.group).filter(|_| progress_ns > 0) else { return };
        let status = StreamStatus {
            has_command: is_replying
                || stream.in_flight.binary_search(&place).is_ok()
                || (place == stream.next_place && stream.parked.contains_key(&place)),
            idle_ns: env.now_ns().saturating_sub(progress_ns),
            unapplied_from: (replica.core.leads() && !replica.core.view().paused)
                .then_some(stream.unapplied_from),
        };
        env.send(from, Traffic::Control, Frame::Signal(Signal::Status(inquiry, status)));
    }

    pub(crate) fn abandon(
        &mut self,
        from: NodeId,
        Inquiry { boot_id, session, group, generation, .. }: Inquiry,
    ) {
        let key = Key { node: from, boot_id, session, group: GroupId(group) };
        if let Some(stream) = self.ids.get(&key).and_then(|id| self.streams.get_mut(id)) {
            stream.is_abandoned |= stream.sender.generation == generation;
        }
    }

    /// Whether the sender may still wait for a stream's query. One that waits keeps inquiring, and gives up without answers. So silence
    /// also reveals a sender that has failed, that runs an earlier release, or whose signal was lost.
    pub(crate) fn is_awaited(&self, id: u64, env: &Env<'_>) -> bool {
        let silence_ns = (env.config().forward_timeout_ms + env.shared.peers.cluster_patience_ms()) * MS;
        self.streams
            .get(&id)
            .is_some_and(|stream| !stream.is_abandoned && env.now_ns() <= stream.used_ns + silence_ns)
    }

    pub fn client_of(&self, id: u64) -> Option<(NodeId, SessionId)> {
        self.streams.get(&id).map(|stream| (stream.sender.key.node, SessionId(stream.sender.key.session)))
    }

    pub fn sweep(&mut self, env: &mut Env<'_>) {
        if let Some(unused_since_ns) = env.now_ns().checked_sub(IDLE_NS) {
            self.forget_idle(unused_since_ns, usize::MAX);
        }
        if !self.streams.is_empty() {
            env.shared.timers.set(TimerKey::SweepInbound, env.context.now_ns + SWEEP_NS);
        }
    }

    /// Forgets up to `most` streams with nothing in flight, the longest idle first. O(streams).
    fn forget_idle(&mut self, unused_since_ns: u64, most: usize) {
        let idle = self
            .streams
            .iter()
            .filter(|(_, stream)| stream.in_flight.is_empty() && stream.used_ns <= unused_since_ns);
        let mut idle: Vec<(u64, u64)> = idle.map(|(id, stream)| (stream.used_ns, *id)).collect();
        idle.sort_unstable();
        for (_, id) in idle.into_iter().take(most) {
            let sender = self.streams.remove(&id).expect("it was just listed").sender;
            self.ids.remove(&sender.key);
            self.note_forgotten(sender);
        }
    }

    /// O(streams + commands in flight).
    pub fn assert_invariants(&self) {
        assert!(self.ids.len() == self.streams.len(), "each stream has one key");
        assert!(
            self.streams.len() <= STREAMS_MAX && self.forgotten.len() <= FORGOTTEN_MAX,
            "the streams, and what is kept of forgotten ones, are bounded"
        );
        for (id, stream) in &self.streams {
            assert!(self.ids.get(&stream.sender.key) == Some(id), "a stream is found by its sender");
            assert!(*id <= self.last_id, "a new stream gets an unused id");
            assert!(
                stream.in_flight.iter().chain([&stream.next_place]).is_sorted_by(|a, b| a < b),
                "commands start in the order of their places"
            );
            assert!(stream.unapplied_from <= stream.next_place, "only a command that has started can end");
            let window = stream.next_place..stream.end_place.min(stream.next_place + PARKED_MAX as u64);
            assert!(
                stream.parked.keys().all(|place| window.contains(place)),
                "a parked command has not started, and lies within the stream's window"
            );
        }
    }

    /// Whether this generation may have run in part before its stream was forgotten.
    fn may_have_forgotten(&self, sender: Sender) -> bool {
        let process = (sender.key.node, sender.key.boot_id);
        self.forgotten.iter().any(|(of, highest)| *of == process && sender.generation <= *highest)
    }

    fn note_forgotten(&mut self, sender: Sender) {
        let process = (sender.key.node, sender.key.boot_id);
        if let Some((_, highest)) = self.forgotten.iter_mut().find(|(of, _)| *of == process) {
            *highest = sender.generation.max(*highest);
            return;
        }
        if self.forgotten.len() == FORGOTTEN_MAX {
            self.forgotten.pop_front();
        }
        self.forgotten.push_back((process, sender.generation));
    }
}
