//! Holds `INFO` back while this node asks its peers how many keys their partitions have. Concurrent commands share a round.
//!
//! Invariant: a command is answered from a round that began after it arrived, so it sees every write that was acknowledged before.
//! [`key_counts`](super::key_counts) adds the answers up.

use keypact_data::Command;
use keypact_node::SessionId;
use keypact_node::internal::Feature;
use keypact_node::internal::sorted::{SortedMap, SortedSet};
use keypact_protocol::NodeId;
use serde::{Deserialize, Serialize};

use super::info::shows_keyspace;
use super::key_counts::{self, Count, Counts, Source};
use crate::host::Host;
use crate::host::messages::MessageKind;
use crate::regions::longest_round_trip;

/// `INFO` must also work at a node that lags or is cut off. So it waits only this long for the local replicas or for an election.
const WAIT_MAX_NS: u64 = 1_000_000_000;
/// A round ends without the peers that have not answered within this time and two round trips.
const SILENCE_NS: u64 = 500_000_000;
/// The pause before a round that is repeated because a partition had no leader.
const REPEAT_NS: u64 = 20_000_000;

/// Variants are encoded by position: only append.
#[derive(Serialize, Deserialize)]
pub(crate) enum Message {
    Ask { id: u64 },
    Answer { id: u64, counts: Counts },
}

#[derive(Default)]
pub(crate) struct Census {
    /// The connections whose `INFO` is held.
    waits: SortedMap<SessionId, Wait>,
    running: Option<Round>,
    /// The number of rounds that have ended.
    rounds: u64,
    repeat_at_ns: u64,
    /// The answers of the last round, and earlier ones for the partitions that it lacks.
    counts: Counts,
    /// The peers that have missed a round. They are asked, but not awaited, until they answer again.
    silent: SortedSet<NodeId>,
    /// Since when some database has had no key that is known, and a partition that could not be counted.
    doubt_since_ns: Option<u64>,
    /// The connections whose last `INFO` was queued behind a write, which no round can have seen.
    writers: SortedSet<SessionId>,
}

enum Wait {
    /// It lasts until this many rounds have ended.
    Round { number: u64, until_ns: u64 },
    /// The connection has been scheduled, and its `INFO` must not wait again. That may be refused instead, so the mark expires.
    Over { until_ns: u64 },
}

struct Round {
    id: u64,
    until_ns: u64,
    awaited: SortedSet<NodeId>,
    /// The groups whose leaders have not answered.
    missing: SortedSet<u64>,
    counts: Counts,
}

impl Round {
    fn begin(host: &mut Host, silent: &SortedSet<NodeId>) -> Round {
        let uncounted = key_counts::uncounted(host);
        let holders: SortedSet<NodeId> = uncounted.iter().flat_map(|it| &it.holders).copied().collect();
        let mut awaited = host.peers_supporting(Feature::Shares);
        awaited.retain(|peer| holders.contains(peer));
        // The id is random, so that an answer to an earlier process matches nothing.
        let id = host.platform.random_number();
        for &peer in &awaited {
            host.send(peer, MessageKind::Census, &Message::Ask { id });
        }
        awaited.retain(|peer| !silent.contains(peer));
        let until_ns =
            host.context.now_ns + SILENCE_NS + 2 * longest_round_trip(&host.node).as_nanos() as u64;
        let missing = uncounted.iter().map(|partition| partition.group.0).collect();
        Round { id, until_ns, awaited, missing, counts: Counts::new() }
    }

    fn is_over(&self, host: &Host) -> bool {
        let is_hopeless = !self.awaited.iter().any(|peer| host.node.members().is_alive(*peer));
        self.missing.is_empty() || is_hopeless || host.context.now_ns >= self.until_ns
    }
}

impl Census {
    /// What the peers have reported.
    pub(super) fn counts(&self) -> &Counts {
        &self.counts
    }

    pub(super) fn follows_write(&self, id: SessionId) -> bool {
        self.writers.contains(&id)
    }

    /// Whether a command must be held. The connection has nothing in flight. Inside `MULTI` it waits before it is queued.
    pub(crate) fn must_wait(&mut self, host: &Host, id: SessionId, command: &Command) -> bool {
        let clients = &host.world.clients;
        if command.spec().name != "info" || !shows_keyspace(command) || clients.is_on_sentinel_port(id) {
            return false;
        }
        match self.waits.get(&id) {
            Some(Wait::Round { .. }) => return true,
            Some(Wait::Over { .. }) => {
                self.waits.remove(&id);
                return false;
            }
            None => {}
        }
        self.writers.retain(|writer| *writer != id && clients.get(*writer).is_some());
        if clients.get(id).and_then(|it| it.transaction.as_ref()).is_some_and(|it| it.has_writes) {
            self.writers.insert(id);
        }
        if key_counts::knows_all_databases(host)
            && host.node.replicas().has_applied_writes_of(id)
            && key_counts::uncounted(host).is_empty()
        {
            self.doubt_since_ns = None;
            return false;
        }
        let number = self.rounds + 1 + u64::from(self.running.is_some());
        self.waits.insert(id, Wait::Round { number, until_ns: host.context.now_ns + WAIT_MAX_NS });
        self.repeat_at_ns = 0;
        true
    }

    pub(crate) fn receive(&mut self, host: &mut Host, from: NodeId, message: Message) {
        match message {
            Message::Ask { id } => {
                let counts = key_counts::local(host);
                host.send(from, MessageKind::Census, &Message::Answer { id, counts });
            }
            Message::Answer { id, counts } => {
                self.silent.remove(&from);
                let Some(round) = self.running.as_mut().filter(|round| round.id == id) else { return };
                round.awaited.remove(&from);
                for (group, count) in counts {
                    if count.source == Source::Leader {
                        round.missing.remove(&group);
                    }
                    let best = round.counts.entry(group).or_insert(count);
                    *best = best.better_of(count);
                }
            }
        }
    }

    /// Runs once a batch, and the node's timers cause one at least every 50 ms.
    #[inline]
    pub(crate) fn poll(&mut self, host: &mut Host) {
        if !self.waits.is_empty() {
            self.advance(host);
        }
    }

    fn advance(&mut self, host: &mut Host) {
        self.end_round_if_over(host);
        self.release(host);
        let is_wanted = self
            .waits
            .values()
            .any(|wait| matches!(wait, Wait::Round { number, .. } if *number > self.rounds));
        if is_wanted && self.running.is_none() && host.context.now_ns >= self.repeat_at_ns {
            self.running = Some(Round::begin(host, &self.silent));
            // There may be nobody to ask.
            self.end_round_if_over(host);
            self.release(host);
        }
    }

    fn end_round_if_over(&mut self, host: &Host) {
        let Some(round) = self.running.take_if(|round| round.is_over(host)) else { return };
        let now_ns = host.context.now_ns;
        if now_ns >= round.until_ns {
            self.silent.extend(round.awaited);
        }
        self.silent.retain(|peer| host.node.members().is_alive(*peer));
        let earlier = std::mem::replace(&mut self.counts, round.counts);
        for partition in host.node.served_partitions() {
            if let Some(count) = earlier.get(&partition.group.0) {
                self.counts.entry(partition.group.0).or_insert(Count { source: Source::Copy, ..*count });
            }
        }
        self.rounds += 1;
        let is_in_doubt = key_counts::is_in_doubt(host, &self.counts);
        self.doubt_since_ns = is_in_doubt.then(|| self.doubt_since_ns.unwrap_or(now_ns));
    }

    /// Schedules the connections whose wait is over.
    fn release(&mut self, host: &mut Host) {
        let now_ns = host.context.now_ns;
        // An election is worth waiting for, but an outage must not delay every command.
        let is_doubt_new = self.doubt_since_ns.is_some_and(|since_ns| now_ns < since_ns + WAIT_MAX_NS);
        self.waits.retain(|id, wait| {
            let has_expired = matches!(wait, Wait::Over { until_ns } if *until_ns <= now_ns);
            !has_expired && host.world.clients.get(*id).is_some()
        });
        for (id, wait) in &mut self.waits {
            let Wait::Round { number, until_ns } = *wait else { continue };
            if number > self.rounds {
                continue;
            }
            let has_time = now_ns < until_ns;
            if has_time && is_doubt_new {
                *wait = Wait::Round { number: self.rounds + 1, until_ns };
                self.repeat_at_ns = now_ns + REPEAT_NS;
            } else if !has_time || has_own_writes(host, *id) {
                *wait = Wait::Over { until_ns: now_ns + WAIT_MAX_NS };
                host.world.clients.schedule(*id);
            }
        }
    }
}

/// Whether the counts include the connection's writes. A follower learns of a commit after the reply has passed through it.
fn has_own_writes(host: &Host, id: SessionId) -> bool {
    !key_counts::trusts_followers(host) || host.node.replicas().has_applied_writes_of(id)
}
