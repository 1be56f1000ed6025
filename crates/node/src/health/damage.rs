//! The conditions of replicas that cannot read some of their values.

use keypact_data::internal::spill::shown_key;

use super::{Case, Fields, Report};
use crate::Node;

/// So many keys of one replica are named at a time. The node's log has more.
const KEYS_MAX: usize = 4;

pub(super) fn observe(node: &Node) -> Vec<Report> {
    let mut reports = Vec::new();
    for replica in node.shared.spills.groups.iter().filter_map(|group| node.plane.groups.get(*group)) {
        let group = replica.group();
        let has_peers = node.catalog().group(group).is_some_and(|descriptor| descriptor.replicas.len() > 1);
        let case = if has_peers { Case::ValueDamaged } else { Case::OnlyValueDamaged };
        for value in replica.damage.values().iter().take(KEYS_MAX) {
            let fields = Fields { key: value.key.as_deref().map(shown_key), ..Fields::detail(&value.cause) };
            reports.push(Report::of_partition(case, group.0, fields));
        }
    }
    reports
}
