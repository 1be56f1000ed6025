//! The queues of blocked clients at a partition's leader.
//!
//! They only decide whom to wake, and are neither logged nor replicated: the clients' nodes renew their
//! registrations, and repeat them at a new leader.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use keypact_data::{Command, Partition, blocking};
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::Value;

use super::blocking::{RENEW_NS, TICK_NS};
use super::message::{Message, Position, Ticket};
use super::tag;
use crate::services::Services;

/// A silent node holds up the waiters behind its own for at most this long, plus one tick.
const EXPIRY_NS: u64 = 2 * RENEW_NS;
/// A new leader wakes no waiter for this long, so that all have registered again and the oldest comes first.
const RECOVERY_NS: u64 = 3 * TICK_NS / 2;

struct Waiter {
    position: Position,
    command: Command,
    renewed_ns: u64,
    is_woken: bool,
    /// There was no element for it. New commands queue only behind such waiters: if they queued behind all, a busy key's
    /// queue would never empty, and its consumers would take turns for ever.
    is_starved: bool,
}

#[derive(Default)]
struct Queues {
    waiters: BTreeMap<Ticket, Waiter>,
    /// Two leaders may have assigned the same position.
    by_key: BTreeMap<Bytes, BTreeSet<(Position, Ticket)>>,
    /// No waiter's position has a later time.
    last_ms: u64,
    /// Waiters of the previous leader may still be missing.
    is_recovering: bool,
}

impl Queues {
    /// Returns the keys that it waited for.
    fn remove(&mut self, ticket: Ticket) -> Vec<Bytes> {
        let Some(Waiter { position, command, .. }) = self.waiters.remove(&ticket) else { return Vec::new() };
        let keys = blocking::wait_keys(&command);
        for key in &keys {
            if self
                .by_key
                .get_mut(key)
                .is_some_and(|queue| queue.remove(&(position, ticket)) && queue.is_empty())
            {
                self.by_key.remove(key);
            }
        }
        keys
    }

    /// Wakes every reader that has something to read, and the oldest takers. Attempts from different nodes could
    /// overtake each other, so the takers that are awake at one time all belong to one node.
    fn serve(&mut self, cx: &mut Services<'_>, group: GroupId, key: &[u8]) {
        let (Some(queue), Some(partition)) = (self.by_key.get(key), cx.partition(group)) else { return };
        if self.is_recovering {
            return;
        }
        let (is_stream, mut elements) = inspect(partition, key);
        let (mut turn, mut woken, mut unclaimed) = (None, Vec::new(), elements);
        for &(_, ticket) in queue {
            let waiter = self.waiters.get_mut(&ticket).expect("a queued ticket has a waiter");
            let spec = waiter.command.spec();
            let takes = spec.is_write() && (is_stream || spec.name != "xreadgroup");
            unclaimed -= i64::from(takes && !is_stream);
            waiter.is_starved |= takes && unclaimed < 0;
            if (takes && elements == 0) || !(waiter.is_woken || partition.can_serve(&waiter.command)) {
                continue;
            }
            if takes && *turn.get_or_insert(ticket.node) != ticket.node {
                elements = 0;
                continue;
            }
            elements -= i64::from(takes);
            if !std::mem::replace(&mut waiter.is_woken, true) {
                woken.push(ticket);
            }
        }
        for ticket in woken {
            Message::Wake { ticket, key_is_gone: !is_stream }.send(cx, &[ticket.node], None);
        }
    }
}

/// Whether the key is a stream, and how many takers it can serve at once.
fn inspect(partition: &Partition, key: &[u8]) -> (bool, i64) {
    let read = |name: &[u8]| {
        Command::from_parts(&[name, key]).map_or_else(Value::Error, |read| partition.read(0, &read))
    };
    let length = match read(b"type").as_bytes() {
        Some(b"stream") => return (true, 1),
        Some(b"list") => read(b"llen"),
        Some(b"zset") => read(b"zcard"),
        Some(_) => Value::Integer(0),
        None => Value::Null,
    };
    (false, if let Value::Integer(length) = length { length } else { 1 })
}

#[derive(Default)]
pub(super) struct Waiters {
    groups: BTreeMap<GroupId, Queues>,
    /// The groups that this node has just taken over, and when their waiters may be woken.
    recovering: BTreeMap<GroupId, u64>,
    /// The highest sequence number of a position that this node has assigned or seen.
    sequence: u64,
}

impl Waiters {
    fn next_position(&mut self, since_ms: u64) -> Position {
        self.sequence += 1;
        Position { since_ms, sequence: self.sequence }
    }

    /// Queues a new command if an older one waits, or may be about to register, for one of its keys.
    pub(super) fn arrive(&mut self, cx: &mut Services<'_>, group: GroupId, ticket: Ticket, command: Command) {
        let is_behind = self.groups.get(&group).is_some_and(|queues| {
            let keys = blocking::wait_keys(&command);
            keys.iter()
                .filter_map(|key| queues.by_key.get(key))
                .flatten()
                .any(|(_, older)| queues.waiters[older].is_starved)
        });
        let is_behind = is_behind || (self.recovering.contains_key(&group) && super::leads(cx, group));
        let is_queued =
            is_behind && cx.partition_mut(group).is_some_and(|partition| partition.can_defer(&command));
        // It is the youngest, even if its node's clock is behind.
        let last_ms = self.groups.get(&group).map_or(0, |queues| queues.last_ms);
        let position = self.next_position(ticket.since_ms.max(last_ms));
        Message::Arrived { ticket, position, is_queued }.send(cx, &[ticket.node], None);
        if is_queued {
            self.wait(cx, group, ticket, Some(position), command);
        }
    }

    /// Registers a waiter, or renews its registration. One without a position is placed by its node's clock.
    pub(super) fn wait(
        &mut self,
        cx: &mut Services<'_>,
        group: GroupId,
        ticket: Ticket,
        position: Option<Position>,
        command: Command,
    ) {
        if !super::leads(cx, group) {
            return Message::NotLeader { ticket }.send(cx, &[ticket.node], None);
        }
        if self.groups.is_empty() && self.recovering.is_empty() {
            cx.set_timer(tag::WAITERS, cx.now_ns() + RENEW_NS);
        }
        track(cx, group, true);
        let known = self.groups.get(&group).and_then(|queues| Some(queues.waiters.get(&ticket)?.position));
        let position = known.or(position).unwrap_or_else(|| self.next_position(ticket.since_ms));
        self.sequence = self.sequence.max(position.sequence);
        let is_recovering = self.recovering.contains_key(&group);
        let queues =
            self.groups.entry(group).or_insert_with(|| Queues { is_recovering, ..Queues::default() });
        let was_woken = queues.waiters.get(&ticket).is_some_and(|waiter| waiter.is_woken);
        let is_ready = cx.partition(group).is_some_and(|partition| partition.can_serve(&command));
        let keys = blocking::wait_keys(&command);
        let is_starved = (!is_ready && command.spec().is_write())
            || queues.waiters.get(&ticket).is_some_and(|waiter| waiter.is_starved);
        queues.last_ms = queues.last_ms.max(position.since_ms);
        queues.remove(ticket);
        let waiter = Waiter { position, command, renewed_ns: cx.now_ns(), is_woken: false, is_starved };
        queues.waiters.insert(ticket, waiter);
        for key in keys {
            queues.by_key.entry(key.clone()).or_default().insert((position, ticket));
            if is_ready || was_woken {
                queues.serve(cx, group, &key);
            }
        }
    }

    pub(super) fn leave(&mut self, cx: &mut Services<'_>, group: GroupId, ticket: Ticket) {
        let Some(queues) = self.groups.get_mut(&group) else { return };
        let was_woken = queues.waiters.get(&ticket).is_some_and(|waiter| waiter.is_woken);
        for key in queues.remove(ticket).iter().filter(|_| was_woken) {
            queues.serve(cx, group, key);
        }
    }

    pub(super) fn applied(&mut self, cx: &mut Services<'_>, group: GroupId) {
        let (Some(queues), Some(partition)) = (self.groups.get_mut(&group), cx.partition_mut(group)) else {
            return;
        };
        let mut keys = partition.take_ready_keys();
        if partition.take_all_ready() {
            keys = queues.by_key.keys().cloned().collect();
        }
        let mut seen = BTreeSet::new();
        for key in &keys {
            if queues.by_key.contains_key(key) && seen.insert(key) {
                queues.serve(cx, group, key);
            }
        }
    }

    pub(super) fn leadership(&mut self, cx: &mut Services<'_>, group: GroupId) {
        if super::leads(cx, group) {
            if cx.view(group).is_some_and(|view| view.term > 1) {
                if self.recovering.is_empty() {
                    cx.set_timer(tag::WAITERS, cx.now_ns() + RECOVERY_NS);
                }
                self.recovering.entry(group).or_insert(cx.now_ns() + RECOVERY_NS);
            }
        } else if let Some(queues) = self.groups.remove(&group) {
            track(cx, group, false);
            for ticket in queues.waiters.into_keys() {
                Message::NotLeader { ticket }.send(cx, &[ticket.node], None);
            }
        }
    }

    pub(super) fn remove_node(&mut self, cx: &mut Services<'_>, node: NodeId) {
        self.remove_if(cx, &|ticket, _| ticket.node == node);
    }

    pub(super) fn tick(&mut self, cx: &mut Services<'_>) {
        let now_ns = cx.now_ns();
        self.remove_if(cx, &|_, waiter| now_ns >= waiter.renewed_ns + EXPIRY_NS);
        for (group, _) in self.recovering.extract_if(.., |_, until_ns| now_ns >= *until_ns) {
            let Some(queues) = self.groups.get_mut(&group) else { continue };
            queues.is_recovering = false;
            for key in queues.by_key.keys().cloned().collect::<Vec<_>>() {
                queues.serve(cx, group, &key);
            }
        }
        let renewal_ns = (!self.groups.is_empty()).then_some(now_ns + RENEW_NS);
        if let Some(at_ns) = self.recovering.values().copied().chain(renewal_ns).min() {
            cx.set_timer(tag::WAITERS, at_ns);
        }
    }

    fn remove_if(&mut self, cx: &mut Services<'_>, is_gone: &dyn Fn(&Ticket, &Waiter) -> bool) {
        self.groups.retain(|&group, queues| {
            let gone = queues.waiters.iter().filter(|(ticket, waiter)| is_gone(ticket, waiter));
            let gone: Vec<Ticket> = gone.map(|(&ticket, _)| ticket).collect();
            for key in gone.into_iter().flat_map(|ticket| queues.remove(ticket)).collect::<BTreeSet<_>>() {
                queues.serve(cx, group, &key);
            }
            track(cx, group, !queues.waiters.is_empty());
            !queues.waiters.is_empty()
        });
    }
}

fn track(cx: &mut Services<'_>, group: GroupId, enabled: bool) {
    if let Some(partition) = cx.partition_mut(group) {
        partition.track_ready_keys(enabled);
        cx.observe(group, enabled);
    }
}
