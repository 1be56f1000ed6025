//! Finds out, before a relocation begins, how much it copies and whether that fits.
//!
//! The leaders' samples are seconds old, so the sources and nodes are asked. Only what does not answer in time is judged by its sample.

use keypact_catalog::{Blueprint, Eviction, Member, Partitioning, Policy, Purpose, Replication, Span};
use keypact_data::relocation;
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::Value;
use keypact_router::Services;
use keypact_shared::peers::inquiry::Retry;
use keypact_support::sorted::SortedMap;

use super::dry_run;
use super::round::Round;
use crate::commands::reply::{has_code, refusal};
use crate::controller::MILLISECOND_NS;
use crate::leader::Shared;
use crate::message::Message;
use crate::relocation::headroom::{Headroom, size};

/// How often a node is asked for its headroom.
const ASK_NS: u64 = 200 * MILLISECOND_NS;
/// What a key, and each of its further elements, takes in gossip beyond its size in a logged partition.
const GOSSIP_KEY_BYTES: u64 = 64;
const GOSSIP_ELEMENT_BYTES: u64 = 160;
/// What a key takes in the index of a range partition.
const ORDERED_KEY_BYTES: u64 = 16;
/// What a key of ordinary length takes while its value is on disk.
const COLD_KEY_BYTES: u64 = 96;

/// The latest headroom that each node has reported, with the time of the question.
#[derive(Debug, Default)]
pub(in crate::leader) struct Headrooms(SortedMap<NodeId, (u64, Headroom)>);

impl Headrooms {
    pub(in crate::leader) fn record(&mut self, node: NodeId, asked_ns: u64, headroom: Headroom) {
        self.0.insert(node, (asked_ns, headroom));
    }

    fn since(&self, node: NodeId, since_ns: u64) -> Option<Headroom> {
        self.0.get(&node).filter(|(asked_ns, _)| *asked_ns >= since_ns).map(|(_, headroom)| *headroom)
    }
}

/// One node's part in the copy.
#[derive(Debug)]
pub(super) struct Need {
    pub(super) node: NodeId,
    /// The memory that it takes, and its whole size.
    pub(super) bytes: u64,
    stored_bytes: u64,
    /// `None` if it did not answer.
    pub(super) headroom: Option<Headroom>,
}

impl Need {
    pub(super) fn shortage(&self) -> Option<String> {
        self.headroom?.shortage(self.node.0, self.bytes, self.stored_bytes)
    }
}

#[derive(Debug, Default)]
pub(super) struct Estimate {
    pub(super) sources: usize,
    pub(super) keys: u64,
    /// Of one copy, in the sources' form.
    pub(super) bytes: u64,
    pub(super) needs: Vec<Need>,
    /// Why the relocation would be refused.
    pub(super) refusal: Option<String>,
    pub(super) notes: Vec<String>,
}

pub(in crate::leader) enum Verdict {
    Proceed,
    Reply(Value),
}

#[derive(Debug)]
pub(in crate::leader) struct Assessment {
    blueprint: Blueprint,
    subject: String,
    sources: Vec<GroupId>,
    is_dry_run: bool,
    began_ns: u64,
    retry: Retry,
    estimates: Round,
    /// The moving keys, their bytes and their items.
    sizes: SortedMap<GroupId, [u64; 3]>,
    /// A relocation makes these checks itself, so only a dry run has any.
    checks: Round,
    unsupported: Option<String>,
}

impl Assessment {
    pub(super) fn new(
        cx: &Services<'_>,
        (blueprint, sources): (Blueprint, Vec<GroupId>),
        subject: String,
        is_dry_run: bool,
    ) -> Assessment {
        let mut estimates = Round::default();
        let mut checks = Round::default();
        let selector = blueprint.purpose.selector();
        for source in sources.iter().filter_map(|id| cx.catalog().group(*id)) {
            estimates.push(source.id, relocation::estimate(&selector));
            if is_dry_run
                && blueprint.layout.policy.replication == Replication::Gossip
                && !source.keeps_own_state()
            {
                checks.push(source.id, relocation::check(&selector));
            }
        }
        Assessment {
            blueprint,
            subject,
            sources,
            is_dry_run,
            began_ns: cx.now_ns(),
            retry: Retry::default(),
            estimates,
            sizes: SortedMap::new(),
            checks,
            unsupported: None,
        }
    }

    /// `None` while it waits for answers.
    pub(in crate::leader) fn advance(
        &mut self,
        cx: &mut Services<'_>,
        shared: &mut Shared,
    ) -> Option<Verdict> {
        self.estimates.advance(cx, &mut shared.calls, &mut |source, reply| {
            let Value::Array(figures) = reply else { return false };
            let [Value::Integer(keys), Value::Integer(bytes), Value::Integer(items)] = figures[..] else {
                return false;
            };
            self.sizes.insert(source, [keys, bytes, items].map(i64::unsigned_abs));
            true
        });
        self.checks.advance(cx, &mut shared.calls, &mut |_, reply| match reply {
            Value::Error(error) if has_code(reply, "UNSUPPORTED") => {
                self.unsupported = Some(error.message.to_string());
                true
            }
            _ => !matches!(reply, Value::Error(_)),
        });
        let members = cx.catalog().data_nodes().map(Member::node_id);
        let is_awaited = |node: &NodeId| {
            shared.nodes.is_alive(*node) && shared.headrooms.since(*node, self.began_ns).is_none()
        };
        let awaited: Vec<NodeId> = members.filter(is_awaited).collect();
        if self.retry.poll(cx.now_ns(), ASK_NS) {
            awaited.iter().for_each(|node| Message::AskHeadroom { asked_ns: cx.now_ns() }.send(cx, *node));
        }
        // The rest of the request's time is for the relocation's start.
        let patience_ms = cx.options().command_timeout_ms / if self.is_dry_run { 2 } else { 4 };
        let is_complete = awaited.is_empty() && self.estimates.len() + self.checks.len() == 0;
        if !is_complete && cx.now_ns() < self.began_ns + patience_ms * MILLISECOND_NS {
            return None;
        }
        let estimate = self.estimate(cx, shared);
        Some(match estimate.refusal {
            _ if self.is_dry_run => {
                Verdict::Reply(dry_run::of_relocation(cx, &self.blueprint, &self.subject, estimate))
            }
            Some(reason) => {
                Verdict::Reply(refusal(format!("keyspace '{}' was not changed: {reason}", self.subject)))
            }
            None => Verdict::Proceed,
        })
    }

    fn estimate(&self, cx: &Services<'_>, shared: &Shared) -> Estimate {
        let mut estimate = Estimate { sources: self.sources.len(), ..Estimate::default() };
        let Blueprint { spans, layout, .. } = &self.blueprint;
        let mut targets = vec![0_u64; spans.len()];
        for source in self.sources.iter().filter_map(|id| cx.catalog().group(*id)) {
            let sampled =
                || shared.nodes.sample(source.id).map(|each| [each.status.keys, each.status.bytes, 0]);
            let [keys, bytes, items] =
                self.sizes.get(&source.id).copied().or_else(sampled).unwrap_or_default();
            estimate.keys += keys;
            estimate.bytes += bytes;
            let bytes = converted_bytes([keys, bytes, items], &source.policy, &layout.policy);
            let fed = fed_targets((&source.policy, &source.span), &layout.policy, spans);
            let share = bytes.div_ceil(fed.len().max(1) as u64);
            targets[fed].iter_mut().for_each(|target| *target += share);
        }
        let mut nodes: SortedMap<NodeId, u64> = SortedMap::new();
        for (bytes, placed) in targets.iter().zip(&layout.nodes) {
            placed.iter().for_each(|node| *nodes.entry(*node).or_default() += bytes);
        }
        let resident_share = match layout.policy.is_on_disk() {
            true => ((estimate.keys * COLD_KEY_BYTES) as f64 / estimate.bytes.max(1) as f64).min(1.0),
            false => 1.0,
        };
        let need = |(node, stored_bytes)| Need {
            node,
            bytes: (stored_bytes as f64 * resident_share) as u64,
            stored_bytes,
            headroom: shared.headrooms.since(node, self.began_ns),
        };
        estimate.needs = nodes.into_iter().map(need).collect();
        if self.estimates.len() + self.checks.len() > 0 {
            estimate
                .notes
                .push("Some partitions did not answer in time, so their part is uncertain.".to_owned());
        }
        let over_limit = self.check_maxmemory(cx, targets.iter().sum(), &mut estimate.notes);
        estimate.refusal = self
            .unsupported
            .clone()
            .or(over_limit)
            .or_else(|| estimate.needs.iter().find_map(Need::shortage));
        estimate
    }

    /// Keys must not get under a limit that they exceed, unless it evicts. A keyspace may be full at the limit that it has.
    fn check_maxmemory(&self, cx: &Services<'_>, bytes: u64, notes: &mut Vec<String>) -> Option<String> {
        let Blueprint { purpose, keyspace, layout, .. } = &self.blueprint;
        let limit = layout.policy.max_memory;
        let current =
            cx.catalog().topology().user_keyspace(keyspace.as_bytes()).map_or(0, |it| it.policy.max_memory);
        let is_new = match purpose {
            Purpose::Alter => current == 0 || limit < current,
            Purpose::Adopt { .. } | Purpose::Return(_) => true,
            Purpose::Split { .. } | Purpose::Merge { .. } => false,
        };
        if !is_new || limit == 0 || bytes <= limit {
            return None;
        }
        let figures =
            format!("the keys take {}, and MAXMEMORY of '{keyspace}' is {}", size(bytes), size(limit));
        let inherited =
            if layout.policy.is_on_disk() { Eviction::NoEviction } else { cx.options().maxmemory_policy };
        if layout.policy.chosen_eviction().unwrap_or(inherited) == Eviction::NoEviction {
            return Some(format!("the change does not fit in memory: {figures}"));
        }
        notes.push(format!("Keys will be evicted after the switch: {figures}."));
        None
    }
}

/// The size of keys under another policy.
fn converted_bytes([keys, bytes, items]: [u64; 3], from: &Policy, to: &Policy) -> u64 {
    let overhead = |policy: &Policy| match (policy.replication, policy.partitioning) {
        (Replication::Gossip, _) => {
            keys * GOSSIP_KEY_BYTES + items.saturating_sub(keys) * GOSSIP_ELEMENT_BYTES
        }
        (_, Partitioning::Range) => keys * ORDERED_KEY_BYTES,
        _ => 0,
    };
    (bytes + overhead(to)).saturating_sub(overhead(from)).max(bytes / 8)
}

/// The positions of the targets over which a source's keys are presumed to spread evenly.
fn fed_targets((from, span): (&Policy, &Span), to: &Policy, targets: &[Span]) -> core::ops::Range<usize> {
    match span {
        Span::Range { start, end } if to.partitioning == Partitioning::Range && from.order == to.order => {
            let ends_before =
                |target: &Span| matches!(target, Span::Range { end: Some(end), .. } if end <= start);
            let begins_before = |target: &Span| matches!(target, Span::Range { start, .. } if end.as_ref().is_none_or(|end| start < end));
            let first = targets.partition_point(ends_before);
            first..targets.partition_point(begins_before).max(first)
        }
        _ => 0..targets.len(),
    }
}
