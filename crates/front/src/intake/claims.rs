//! Reserves memory for a large write before it is read, so that the others wait in their sockets.
//!
//! A write exists several times before it is stored: as received, as evaluated, and in the log. Its *claim* covers those copies until it is
//! answered, or until its transaction is. Claims are granted in order while they fit half of the budget, and a larger one runs alone. A write
//! that does not fit beside the data even then is refused. A claim also waits for a while if logs and requests have taken its memory.
//!
//! Every replica holds copies too. So a claim is *announced* if it takes much of the budget, or if its write is *huge* and takes several log
//! entries. Such claims have one order in the whole cluster. That is the mutual exclusion of Lamport (1978), with timeouts. It only paces:
//! a lost message may cost memory, but changes no result.

use keypact_data::internal::{PLAIN_VALUE_BYTES, has_sole_key, takes_large_values};
use keypact_node::internal::Feature;
use keypact_node::internal::sorted::{CompactSort, SortedMap};
use keypact_node::{Node, NodeOptions, SessionId};
use keypact_protocol::NodeId;
use keypact_resp::ErrorReply;
use serde::{Deserialize, Serialize};

use crate::connection::input::OFFLOAD_BYTES;
use crate::connection::registry::Clients;
use crate::connection::{Connection, Phase};
use crate::host::Host;
use crate::host::messages::MessageKind;

const SECOND_NS: u64 = 1_000_000_000;
/// Claims are announced again at this interval, and no peer's answer is awaited for longer.
const RENEWAL_NS: u64 = SECOND_NS;
/// A peer's announcement is forgotten after this long.
const EXPIRY_NS: u64 = 5 * SECOND_NS;
/// While others wait, a write that is not huge keeps its claim for this long without being completed.
const TURN_NS: u64 = SECOND_NS;
/// While others wait, the sender of a huge write may be silent for this long.
const SILENCE_NS: u64 = 5 * SECOND_NS;
/// How long the next claim waits for logs and requests to leave it its memory.
const PATIENCE_NS: u64 = 3 * SECOND_NS;
/// The same while the logs are so long that checkpoints are shortening them.
const CHECKPOINT_PATIENCE_NS: u64 = 15 * SECOND_NS;
/// An announcement lists at most this many claims, which are the first.
const ANNOUNCED_MAX: usize = 256;
/// What the program, the other clients and the newest log entries need beside the data and a huge write.
const RESERVE_BYTES: u64 = 96 << 20;
/// One log entry takes a command of this length.
const ENTRY_BYTES: usize = PLAIN_VALUE_BYTES + (64 << 10);

/// How many times a node may hold a write at once. `tests/e2e/test_large_traffic.py` sends the largest that each number admits.
fn copies(name: &[u8], connection: &Connection, node: &Node) -> u64 {
    const TRANSACTION_COPIES: u64 = 1;
    const FEED_COPIES: u64 = 3;
    let is_any = |names: &[&str]| names.iter().any(|other| name.eq_ignore_ascii_case(other.as_bytes()));
    let own = if is_any(&["set"]) {
        3
    } else if is_any(&["eval", "evalsha", "fcall", "once", "restore", "mset", "msetnx", "msetex"]) {
        6
    } else if is_any(&["zadd", "zincrby", "geoadd"]) {
        // A sorted set stores each member twice.
        8
    } else {
        5
    };
    let is_in_transaction = connection.transaction.is_some();
    // Only the key of a plain write is known this early. For the others, any feed counts.
    let key = connection.input.upcoming_key().filter(|_| !is_in_transaction && has_sole_key(name));
    let catalog = node.catalog();
    let group = key.and_then(|key| catalog.resolve(connection.next_database(), key));
    let has_feed = match group.and_then(|group| catalog.group(group)) {
        Some(group) => group.policy.feed_bytes() > 0,
        None => catalog.topology().has_feed(),
    };
    let for_transaction = if is_in_transaction { TRANSACTION_COPIES } else { 0 };
    let for_feed = if has_feed { FEED_COPIES } else { 0 };
    own + for_transaction + for_feed
}

/// The largest claim that fits beside a node's data.
fn free_bytes(node: &Node) -> u64 {
    ceiling_bytes(node.options()).saturating_sub(node.used_memory() + RESERVE_BYTES)
}

/// Whether claims of this size fit the quarter of the budget that neither logs nor requests may take.
fn always_fits(node: &Node, bytes: u64) -> bool {
    bytes <= node.memory_report().budget.total / 8
}

/// Whether claims of `bytes` should go on waiting for the budget. Earlier writes stay in their logs, and pacing does not stop the first
/// write of another partition.
fn awaits_budget(node: &Node, bytes: u64, waited_ns: u64) -> bool {
    if always_fits(node, bytes) {
        return false;
    }
    let report = node.memory_report();
    let limit_bytes = report.budget.total / 4 * 3;
    let used_bytes = report.log_bytes + report.snapshot_bytes + node.account_bytes();
    // A leader also holds a message for each follower.
    let bytes = if node.members().live_peers().next().is_some() { bytes.saturating_mul(2) } else { bytes };
    // Checkpoints leave some of the logs, so a larger claim would wait in vain.
    let fits = used_bytes + bytes.min(limit_bytes / 2) <= limit_bytes;
    let is_checkpointing = report.log_bytes + report.snapshot_bytes > report.budget.logs / 3;
    let patience_ns = if is_checkpointing { CHECKPOINT_PATIENCE_NS } else { PATIENCE_NS };
    !fits && waited_ns < patience_ns
}

/// What a server tells its peers.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Announcement {
    /// The sender's later claims will have higher tickets.
    clock: u64,
    /// The tickets and sizes of its announced claims.
    claims: Vec<(u64, u64)>,
    /// Its [`free_bytes`]; `None` without any replica of a partition.
    free_bytes: Option<u64>,
    wants_answer: bool,
}

struct Claim {
    session: SessionId,
    /// The number of the connection's last command that it covers.
    seq: u64,
    is_for_transaction: bool,
    bytes: u64,
    created_ns: u64,
    is_huge: bool,
    /// When it joined the order of the whole cluster.
    announced_ns: Option<u64>,
    granted_ns: Option<u64>,
}

impl Claim {
    /// Whether it already grants `bytes` to the connection's next command.
    fn covers(&self, connection: &Connection, bytes: u64) -> bool {
        self.granted_ns.is_some() && bytes <= self.bytes && self.seq == connection.next_seq()
    }

    /// Whether its client has yet to send the rest of the command or transaction.
    fn is_open(&self, connection: &Connection) -> bool {
        self.seq == connection.next_seq() || (self.is_for_transaction && connection.transaction.is_some())
    }
}

/// What happens to a large command that is arriving.
pub(super) enum Admission {
    Unclaimed,
    /// This much of it may be read.
    Granted(usize),
    /// Its connection is scheduled when it should ask again.
    Wait,
    Refused(ErrorReply),
}

#[derive(Default)]
pub(crate) struct Claims {
    /// By ticket.
    own: SortedMap<u64, Claim>,
    /// Each peer's last announcement, and when it came.
    peers: SortedMap<NodeId, (Announcement, u64)>,
    clock: u64,
    last_granted_ns: u64,
    /// The claims of the last announcement to all peers, and when the next is due.
    announced: Vec<(u64, u64)>,
    renewal_ns: u64,
}

impl Claims {
    /// Decides whether more of a connection's large command is read.
    pub(super) fn admit(&mut self, host: &mut Host, id: SessionId) -> Admission {
        let clients = &mut host.world.clients;
        let pause = clients.pause;
        let Some(connection) = clients.get_mut(id) else { return Admission::Unclaimed };
        let Some((name, length)) = connection.input.announced() else { return Admission::Unclaimed };
        if length < OFFLOAD_BYTES || !takes_large_values(name) {
            return Admission::Unclaimed;
        }
        let copies = copies(name, connection, &host.node);
        let is_paused = pause.is_some_and(|pause| pause.will_hold(connection));
        let admission = self.request(connection, length, copies, is_paused, &host.node, host.context.now_ns);
        if matches!(admission, Admission::Granted(_)) {
            connection.pause_above_bytes = None;
            connection.paused_since_ns = None;
        }
        admission
    }

    /// Releases and announces claims, and lets the next writers proceed. It runs once a batch.
    #[inline]
    pub(crate) fn review(&mut self, host: &mut Host, stall_ms: u64) {
        if !self.is_empty() {
            self.review_all(host, stall_ms.saturating_mul(1_000_000));
        }
    }

    /// O(claims).
    #[cold]
    fn review_all(&mut self, host: &mut Host, stall_ns: u64) {
        self.forget_silent_peers(host.context.now_ns);
        self.release(&host.world.clients);
        self.end_long_turns(host, stall_ns);
        self.wake(&mut host.world.clients, &host.node, host.context.now_ns);
        self.announce(host);
    }

    /// Takes a peer's announcement.
    pub(crate) fn receive(&mut self, host: &mut Host, from: NodeId, announcement: Announcement) {
        self.clock = self.clock.max(announcement.clock);
        let answer = announcement.wants_answer.then(|| self.announcement(&host.node, false));
        self.peers.insert(from, (announcement, host.context.now_ns));
        if let Some(answer) = answer {
            host.send(from, MessageKind::Claims, &answer);
        }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.own.is_empty()
    }

    /// The connections that have memory for what they are sending, in ascending order.
    pub(super) fn holders(&self) -> Vec<SessionId> {
        let granted = self.own.values().filter(|claim| claim.granted_ns.is_some());
        let mut holders: Vec<SessionId> = granted.map(|claim| claim.session).collect();
        holders.compact_sort();
        holders
    }

    /// The peers' claims, each with its place in the order.
    fn remote(&self) -> impl Iterator<Item = ((u64, NodeId), u64)> {
        self.peers.iter().flat_map(|(peer, (announcement, _))| {
            announcement.claims.iter().map(|(ticket, bytes)| ((*ticket, *peer), *bytes))
        })
    }

    /// Whether a claim fits behind all earlier ones, of which this node's have `local_bytes`.
    fn has_turn(&self, ticket: u64, local_bytes: u64, node: &Node, now_ns: u64) -> bool {
        let claim = &self.own[&ticket];
        let has_answered = |peer| self.peers.get(&peer).is_some_and(|(last, _)| last.clock >= ticket);
        let awaits_answers = claim.announced_ns.is_some_and(|since_ns| now_ns < since_ns + RENEWAL_NS)
            && node.supports(Feature::FlowControl)
            && !node.members().live_peers().all(has_answered);
        let earlier = self.remote().filter(|(place, _)| *place < (ticket, node.id()));
        let earlier_bytes = earlier.fold(local_bytes, |sum, (_, bytes)| sum.saturating_add(bytes));
        let total_bytes = earlier_bytes.saturating_add(claim.bytes);
        let waited_ns = now_ns.saturating_sub(claim.created_ns.max(self.last_granted_ns));
        !awaits_answers
            && (earlier_bytes == 0 || total_bytes <= self.shared_bytes(node))
            && !awaits_budget(node, total_bytes, waited_ns)
    }

    /// The largest claim that fits. A node without replicas only forwards, so what counts there is the freest node that has some.
    fn limit_bytes(&self, node: &Node) -> u64 {
        if has_replicas(node) {
            return free_bytes(node);
        }
        let stores = self.peers.values().filter_map(|(announcement, _)| announcement.free_bytes);
        stores.max().unwrap_or(u64::MAX).min(free_bytes(node))
    }

    /// What several claims may take together.
    fn shared_bytes(&self, node: &Node) -> u64 {
        node.memory_report().budget.total.min(self.limit_bytes(node)) / 2
    }

    fn announcement(&self, node: &Node, wants_answer: bool) -> Announcement {
        let announced = self.own.iter().filter(|(_, claim)| claim.announced_ns.is_some());
        Announcement {
            clock: self.clock,
            claims: announced.take(ANNOUNCED_MAX).map(|(ticket, claim)| (*ticket, claim.bytes)).collect(),
            free_bytes: has_replicas(node).then(|| free_bytes(node)),
            wants_answer,
        }
    }

    fn forget_silent_peers(&mut self, now_ns: u64) {
        self.peers.retain(|_, (_, received_ns)| now_ns < *received_ns + EXPIRY_NS);
    }

    /// Creates or enlarges the claim of a connection's next command, which has at least `length` bytes.
    fn request(
        &mut self,
        connection: &Connection,
        length: usize,
        copies: u64,
        is_paused: bool,
        node: &Node,
        now_ns: u64,
    ) -> Admission {
        self.forget_silent_peers(now_ns);
        let total = length + connection.queued().map_or(0, |(_, bytes)| bytes);
        let bytes = total as u64 * copies;
        let latest = self.own.iter().rfind(|(_, claim)| claim.session == connection.id);
        let ticket = match latest.filter(|(_, claim)| claim.is_open(connection)) {
            Some((_, claim)) if claim.covers(connection, bytes) => return Admission::Granted(length),
            // A claim that grows keeps its place in the order.
            Some((ticket, _)) => *ticket,
            None => self.clock + 1,
        };
        let limit_bytes = self.limit_bytes(node);
        let is_huge = total > ENTRY_BYTES;
        if is_huge && bytes > limit_bytes {
            return Admission::Refused(too_large(total, limit_bytes / copies));
        }
        // It would keep its turn for the whole pause, so it waits without one. The end of the pause schedules it.
        let has_begun =
            self.own.get(&ticket).is_some_and(|claim| claim.is_huge && claim.granted_ns.is_some());
        if is_huge && is_paused && !has_begun {
            return Admission::Wait;
        }
        self.clock = self.clock.max(ticket);
        let old = self.own.remove(&ticket);
        let is_announced = is_huge || !always_fits(node, bytes);
        let mut claim = Claim {
            session: connection.id,
            seq: connection.next_seq(),
            is_for_transaction: connection.transaction.is_some(),
            bytes,
            created_ns: now_ns,
            is_huge,
            announced_ns: is_announced.then_some(now_ns),
            granted_ns: None,
        };
        if let Some(old) = &old {
            claim.bytes = bytes.max(old.bytes);
            claim.created_ns = old.created_ns;
            claim.is_huge |= old.is_huge;
            claim.announced_ns = old.announced_ns.or(claim.announced_ns);
        }
        self.own.insert(ticket, claim);
        let local_bytes = self.own.range(..ticket).map(|(_, claim)| claim.bytes).sum();
        if !self.has_turn(ticket, local_bytes, node, now_ns) {
            return Admission::Wait;
        }
        let granted_ns = old.and_then(|old| old.granted_ns).unwrap_or(now_ns);
        self.last_granted_ns = self.last_granted_ns.max(granted_ns);
        self.own.entry(ticket).and_modify(|claim| claim.granted_ns = Some(granted_ns));
        Admission::Granted(length)
    }

    /// Drops the claims whose writes are answered, or will never run.
    fn release(&mut self, clients: &Clients) {
        self.own.retain(|_, claim| {
            let Some(connection) = clients.get(claim.session) else { return false };
            // Its write was refused, or it cannot take its turn now. In that case it asks again when its dispatch resumes.
            let can_ask = connection.input.awaits_claim()
                && !(connection.is_waiting && connection.is_full)
                && !(claim.is_huge && clients.will_pause(connection))
                && connection.phase != Phase::Closing;
            if claim.granted_ns.is_none() && !can_ask {
                return false;
            }
            if claim.is_for_transaction && connection.transaction.is_none() {
                claim.is_for_transaction = false;
                claim.seq = connection.next_seq() - 1;
            }
            claim.is_for_transaction || connection.answered() <= claim.seq
        });
    }

    /// Schedules the connections whose turn has come.
    fn wake(&self, clients: &mut Clients, node: &Node, now_ns: u64) {
        let mut local_bytes = 0;
        for (ticket, claim) in &self.own {
            if claim.granted_ns.is_none() {
                if !self.has_turn(*ticket, local_bytes, node, now_ns) {
                    return;
                }
                // One that waits for replies is scheduled when they come.
                if !clients.get(claim.session).is_some_and(|connection| connection.is_waiting) {
                    clients.schedule(claim.session);
                }
            }
            local_bytes += claim.bytes;
        }
    }

    /// Keeps slow senders from holding up the others. One whose write is not huge goes to the back, and the others are disconnected.
    fn end_long_turns(&mut self, host: &mut Host, stall_ns: u64) {
        let sizes =
            || self.own.values().map(|claim| claim.bytes).chain(self.remote().map(|(_, bytes)| bytes));
        let has_several = sizes().nth(1).is_some();
        if !has_several || sizes().fold(0, u64::saturating_add) <= self.shared_bytes(&host.node) {
            return;
        }
        let now_ns = host.context.now_ns;
        self.own.retain(|_, claim| {
            let Some(connection) = host.world.clients.get(claim.session) else { return false };
            let Some(granted_ns) = claim.granted_ns else { return true };
            if !claim.is_open(connection) {
                return true;
            }
            if !claim.is_huge {
                return now_ns < granted_ns + TURN_NS;
            }
            let is_silent = connection.is_dormant(now_ns) && now_ns >= connection.active_ns.max(granted_ns) + SILENCE_NS;
            if !is_silent && now_ns < granted_ns.saturating_add(stall_ns) {
                return true;
            }
            tracing::warn!(client = %connection.address, "closing a client: it does not finish its large write, and keeps others waiting");
            host.world.clients.statistics.counters.evicted_clients += 1;
            host.close(claim.session);
            false
        });
    }

    fn announce(&mut self, host: &mut Host) {
        let announcement = self.announcement(&host.node, true);
        let is_due = !self.announced.is_empty() && host.context.now_ns >= self.renewal_ns;
        if (is_due || announcement.claims != self.announced) && host.node.supports(Feature::FlowControl) {
            self.announced.clone_from(&announcement.claims);
            self.renewal_ns = host.context.now_ns + RENEWAL_NS;
            for peer in host.node.members().live_peers().collect::<Vec<_>>() {
                host.send(peer, MessageKind::Claims, &announcement);
            }
        }
    }
}

fn has_replicas(node: &Node) -> bool {
    node.used_memory() > 0 || node.replicas().partition_statistics().next().is_some()
}

fn too_large(length: usize, limit_bytes: u64) -> ErrorReply {
    let text = format!(
        "a write of {} MiB or more does not fit in memory, which has space for one of {} MiB; nothing was applied; raise maxmemory and the memory limit, or delete keys",
        length >> 20,
        limit_bytes.max(PLAIN_VALUE_BYTES as u64) >> 20
    );
    ErrorReply::new("OOM", text)
}

/// The most memory that the process may take: 1.5 x `maxmemory` + 256 MiB, or the limit of its cgroup or machine if that is lower.
pub fn ceiling_bytes(options: &NodeOptions) -> u64 {
    let or_unlimited = |bytes: u64| if bytes == 0 { u64::MAX } else { bytes };
    let maxmemory = or_unlimited(options.maxmemory_bytes);
    maxmemory.saturating_add(maxmemory / 2 + (256 << 20)).min(or_unlimited(options.memory_limit_bytes))
}
