//! The members' side of readers: every member keeps a backlog, and the leader sends it to the readers that pull.
//!
//! A pull names the end of the reader's log. If the backlog continues from there, the leader sends entries, up to a window. Otherwise it
//! sends its checkpoint, and first writes a new one if the backlog does not continue that either.

use keypact_catalog::GroupDescriptor;
use keypact_log::CheckpointMeta;
use keypact_protocol::{GroupId, NodeId, SnapshotChunk, SnapshotRead};
use keypact_shared::api::io::Traffic;
use keypact_shared::env::Env;
use keypact_shared::resources::budgets::CHUNK_BYTES;
use keypact_shared::wire::Token;
use keypact_shared::wire::readers::{ChunkHead, Pull, ReaderFrame, ReaderMessage, Sent, Status};
use keypact_support::sorted::{SortedMap, SortedSet};
use keypact_support::units::MS;

use super::backlog::Backlog;
use super::{flush_no_later, send};
use crate::checkpoints::Checkpoints;
use crate::checkpoints::snapshots::Snapshots;
use crate::checkpoints::storage::ReplicaStorage;
use crate::memory::Account;
use crate::replica::Core;

/// The most unacknowledged data per reader: 40 MiB a second at a round trip of 400 ms.
const WINDOW_BYTES: u64 = 16 << 20;
/// Chunks wait in the reader's memory until they are on its disk.
pub(super) const WINDOW_CHUNKS: u32 = ((8 << 20) / CHUNK_BYTES) as u32;
/// Nothing is sent to a reader while this much is queued for its node, whose replies share the connection.
const QUEUED_BYTES_MAX: usize = 2 << 20;
/// The pause after a full queue, or while other snapshots have their turn.
const RETRY_NS: u64 = 10 * MS;
/// A reader that has not pulled for this long is forgotten.
const SILENCE_NS: u64 = 10_000 * MS;
/// The pause between checkpoints for one reader doubles within these bounds, in case it can never catch up.
const CHECKPOINT_GAP_NS: (u64, u64) = (250 * MS, 60_000 * MS);

#[derive(Debug)]
struct Subscription {
    pull: Pull,
    pulled_ns: u64,
    owes_status: bool,
    sent: Sent,
    has_last_chunk: bool,
    /// The backlog keeps the entries after this index, as far as memory allows.
    needed_after: u64,
    next_read_ns: u64,
    checkpoint_gap_ns: u64,
}

impl Subscription {
    /// Chooses between entries and a snapshot. Returns whether there may be something to send.
    fn choose_source(&mut self, backlog: &Backlog) -> bool {
        let Pull { last, snapshot, .. } = self.pull;
        let first_kept = backlog.segment_after(0).map_or(backlog.last(), |first| first.previous).index;
        let sent = match self.sent {
            Sent::Entries(index) if index.max(last.index) >= first_kept => {
                Sent::Entries(index.max(last.index))
            }
            _ if backlog.continues(last) => Sent::Entries(last.index),
            Sent::Chunks(position, _) if position > last => self.sent,
            _ => snapshot.map_or(Sent::Nothing, |(position, count)| Sent::Chunks(position, count)),
        };
        self.has_last_chunk &= sent == self.sent;
        self.sent = sent;
        self.needed_after = match sent {
            Sent::Entries(_) => last.index,
            Sent::Chunks(position, _) => position.index,
            Sent::Nothing => self.needed_after,
        };
        // A reader may be ahead of a new leader for a moment, and of a deposed one for good.
        last < backlog.last() && !self.pull.is_paused
    }

    fn next_chunk(&self) -> Option<u32> {
        let Sent::Chunks(position, count) = self.sent else { return Some(0) };
        let written = self.pull.snapshot.filter(|(of, _)| *of == position).map_or(0, |(_, written)| written);
        (!self.has_last_chunk && count < written.saturating_add(WINDOW_CHUNKS)).then_some(count)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Shipping {
    /// Whether this is a member of a group whose policy names readers.
    pub(crate) is_enabled: bool,
    backlog: Option<Backlog>,
    subscriptions: SortedMap<NodeId, Subscription>,
    /// The readers for which a chunk is being read.
    reading: SortedSet<NodeId>,
}

impl Shipping {
    pub(crate) fn follow(&mut self, descriptor: &GroupDescriptor, core: &Core) {
        self.is_enabled =
            !descriptor.policy.readers().is_empty() && !core.is_reader() && core.partition.exists();
        if !self.is_enabled {
            self.reset();
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.backlog.as_ref().map_or(0, Backlog::bytes)
    }

    /// Starts over, because the backlog no longer leads up to the replica's state.
    pub(crate) fn reset(&mut self) {
        self.backlog = None;
        self.subscriptions.clear();
    }

    /// Whether the chunk that was read for this node is for its reader.
    pub(crate) fn take_read(&mut self, to: NodeId) -> bool {
        self.reading.remove(&to)
    }

    /// Adds the deliveries from this place in the queue on to the backlog.
    pub(crate) fn extend_backlog(&mut self, first: usize, core: &Core) {
        let Some(tail) = core.adapter.tail() else { return };
        for delivery in core.output.deliveries.iter().skip(first) {
            let index = delivery.index - 1;
            let previous = tail.term_at(index).map(|term| Token { term, index });
            if self.backlog.as_ref().is_some_and(|backlog| Some(backlog.last()) != previous) {
                self.reset();
            }
            if let Some((previous, slot)) = previous.zip(tail.slot(delivery.index)) {
                self.backlog.get_or_insert_with(|| Backlog::after(previous)).push(&slot.entry);
            }
        }
    }

    pub(crate) fn on_pull(&mut self, from: NodeId, pull: Pull, core: &Core, env: &mut Env<'_>) {
        if !self.ships_to(from, core) {
            return send_status(from, pull.stream, Sent::Nothing, core, env);
        }
        let pulled_ns = env.now_ns();
        let needed_after = core.applied_index();
        let subscription = self.subscriptions.entry(from).or_insert(Subscription {
            pull,
            pulled_ns,
            owes_status: true,
            sent: Sent::Nothing,
            has_last_chunk: false,
            needed_after,
            next_read_ns: 0,
            checkpoint_gap_ns: CHECKPOINT_GAP_NS.0,
        });
        if subscription.pull.stream != pull.stream {
            subscription.sent = Sent::Nothing;
            subscription.has_last_chunk = false;
        }
        subscription.pull = pull;
        subscription.pulled_ns = pulled_ns;
        subscription.owes_status = true;
    }

    /// Only the catalog decides who gets a copy.
    fn ships_to(&self, node: NodeId, core: &Core) -> bool {
        let is_placed = core.descriptor.as_ref().is_some_and(|group| group.reader(node).is_some());
        is_placed && self.is_enabled && core.leads()
    }

    /// Sends what the readers lack, and trims the backlog.
    pub(crate) fn ship(
        &mut self,
        core: &Core,
        storage: &ReplicaStorage,
        account: &Account,
        env: &mut Env<'_>,
    ) {
        let Some(mut backlog) = self.backlog.take().or_else(|| empty_backlog(core, &storage.snapshots))
        else {
            return;
        };
        backlog.seal();
        let mut subscriptions = core::mem::take(&mut self.subscriptions);
        subscriptions.retain(|&to, subscription| {
            if !self.ships_to(to, core) || env.now_ns() > subscription.pulled_ns + SILENCE_NS {
                send_status(to, subscription.pull.stream, Sent::Nothing, core, env);
                return false;
            }
            if subscription.choose_source(&backlog) {
                send_entries(to, subscription, &backlog, core.group, env);
                self.read_chunk(to, subscription, core, &storage.checkpoints, env);
            }
            if core::mem::take(&mut subscription.owes_status) {
                send_status(to, subscription.pull.stream, subscription.sent, core, env);
            }
            true
        });
        let needed = subscriptions.values().map(|each| backlog.bytes_after(each.needed_after)).max();
        backlog.trim(env.shared.memory.backlog_limit(account.backlog_bytes(), needed.unwrap_or(0)));
        self.backlog = Some(backlog);
        self.subscriptions = subscriptions;
    }

    fn read_chunk(
        &mut self,
        to: NodeId,
        subscription: &Subscription,
        core: &Core,
        checkpoints: &Checkpoints,
        env: &mut Env<'_>,
    ) {
        let is_busy = matches!(subscription.sent, Sent::Entries(_)) || self.reading.contains(&to);
        let Some(chunk) = subscription.next_chunk().filter(|_| !is_busy) else { return };
        let now_ns = env.now_ns();
        // The checkpoint in progress would replace the one that the transfer begins with.
        if (chunk == 0 && checkpoints.is_in_progress())
            || now_ns < subscription.next_read_ns
            || env.io.queued_bytes(to) >= QUEUED_BYTES_MAX
            || !env.shared.budgets.may_send_snapshot(core.group, to, now_ns)
        {
            return flush_no_later(core.group, subscription.next_read_ns.max(now_ns + RETRY_NS), env);
        }
        self.reading.insert(to);
        env.read_snapshot_chunk(core.group, SnapshotRead { to, chunk }, core.view.log_bytes);
    }

    /// Sends a chunk, or starts over if the checkpoint is of no use to the reader. Returns whether the reader needs a new one.
    pub(crate) fn ship_chunk(
        &mut self,
        to: NodeId,
        chunk: Option<SnapshotChunk>,
        core: &Core,
        env: &mut Env<'_>,
    ) -> bool {
        let applied = core.applied_index();
        let Shipping { backlog: Some(backlog), subscriptions, .. } = self else { return false };
        let Some(subscription) = subscriptions.get_mut(&to) else { return false };
        let (expected, number) = match subscription.sent {
            Sent::Entries(_) => return false,
            Sent::Chunks(position, count) => (Some(position), count),
            Sent::Nothing => (None, 0),
        };
        if chunk.as_ref().is_some_and(|chunk| chunk.chunk != number) {
            return false;
        }
        backlog.seal();
        let meta = chunk.as_ref().and_then(|chunk| CheckpointMeta::decode(&chunk.meta)).filter(|meta| {
            let position = Token::from(meta.position);
            expected.map_or(backlog.continues(position), |expected| expected == position)
                && position > subscription.pull.last
        });
        let Some((chunk, meta)) = chunk.zip(meta) else {
            subscription.sent = Sent::Nothing;
            subscription.pull.snapshot = None;
            env.shared.budgets.end_snapshot(core.group, to);
            if expected.is_none() {
                let gap_ns = subscription.checkpoint_gap_ns;
                subscription.checkpoint_gap_ns = (2 * gap_ns).min(CHECKPOINT_GAP_NS.1);
                subscription.needed_after = applied;
                subscription.next_read_ns = env.now_ns() + gap_ns;
            }
            return expected.is_none();
        };
        let head = ChunkHead {
            position: meta.position.into(),
            stamp_ms: meta.stamp_ms,
            number,
            is_last: chunk.last,
        };
        subscription.sent = Sent::Chunks(head.position, number + 1);
        subscription.has_last_chunk = chunk.last;
        if number == 0 {
            env.log_group(
                "snapshot",
                core.group,
                format_args!("sending a snapshot to the reader on node {}", to.0),
            );
        }
        if chunk.last {
            env.shared.budgets.end_snapshot(core.group, to);
        }
        let frame = ReaderFrame { message: ReaderMessage::Chunk(head), payload: chunk.bytes };
        send(core.group, to, Traffic::Bulk, frame, env);
        false
    }
}

fn send_status(to: NodeId, stream: u64, sent: Sent, core: &Core, env: &mut Env<'_>) {
    let leader = core.view.leader.map(|node| node.0);
    let term = core.view.term;
    let commit = core.view.commit;
    let term_ends = if core.leads() { core.adapter.term_ends() } else { Vec::new() };
    let status = ReaderMessage::Status(Status { stream, leader, term, commit, sent, term_ends });
    send(core.group, to, Traffic::Bulk, status.into(), env);
}

fn empty_backlog(core: &Core, snapshots: &Snapshots) -> Option<Backlog> {
    let index = core.delivered_state().filter(|_| !snapshots.is_installing())?.applied_index();
    Some(Backlog::after(Token { term: core.adapter.tail()?.term_at(index)?, index }))
}

fn send_entries(
    to: NodeId,
    subscription: &mut Subscription,
    backlog: &Backlog,
    group: GroupId,
    env: &mut Env<'_>,
) {
    let Sent::Entries(sent) = &mut subscription.sent else { return };
    let unacknowledged = backlog.bytes_after(subscription.pull.last.index);
    while let Some(segment) = backlog.segment_after(*sent) {
        if unacknowledged - backlog.bytes_after(*sent) >= WINDOW_BYTES {
            return;
        }
        if env.io.queued_bytes(to) >= QUEUED_BYTES_MAX {
            return flush_no_later(group, env.now_ns() + RETRY_NS, env);
        }
        let message = ReaderMessage::Entries { previous: segment.previous };
        let frame = ReaderFrame { message, payload: segment.bytes.clone() };
        send(group, to, Traffic::Bulk, frame, env);
        *sent = segment.last.index;
    }
    subscription.checkpoint_gap_ns = CHECKPOINT_GAP_NS.0;
}
