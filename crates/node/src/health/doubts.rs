//! Notices transactions that stay prepared. They keep their keys locked, unless they have committed early.

use keypact_features::Doubt;
use keypact_protocol::Context;
use keypact_support::sorted::CompactSort;

use super::{Case, Fields, Report};
use crate::Node;

/// A failover resolves its transactions well within this time.
const AGE_MAX_MS: u64 = 10_000;
/// One lost coordinator can leave a transaction in every partition.
const REPORTS_MAX: usize = 16;
/// Shorter than the part of a key that a [`Doubt`] has, so a key that was cut short there is marked as such.
const KEY_BYTES_MAX: usize = 80;

/// Describes one such transaction of each partition that no other node leads. O(local replicas).
pub(super) fn observe(node: &Node, context: Context) -> Vec<Report> {
    let now_ms = node.shared.peers.clock.base().unix_ms(context);
    let partitions = node.plane.groups.partitions_not_led_elsewhere();
    let mut doubts = node.transactions.oldest_doubts(partitions, now_ms, AGE_MAX_MS);
    doubts.compact_sort_by_key(|doubt| core::cmp::Reverse(doubt.age_ms));
    doubts.into_iter().take(REPORTS_MAX).map(report).collect()
}

fn report(doubt: Doubt) -> Report {
    let fields = Fields {
        key: doubt.key.as_deref().map(escaped),
        detail: Some(doubt.id),
        ..Fields::measured(doubt.age_ms, AGE_MAX_MS)
    };
    Report::of_partition(Case::TransactionInDoubt, doubt.group.0, fields)
}

fn escaped(key: &[u8]) -> String {
    let shown = &key[..key.len().min(KEY_BYTES_MAX)];
    let ellipsis = if shown.len() < key.len() { "..." } else { "" };
    format!("{}{ellipsis}", shown.escape_ascii())
}
