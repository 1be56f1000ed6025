//! Assigns the hash slots that each node lists at its own port. They do not follow later moves, because clients keep their maps.

use keypact_catalog::{Catalog, Feature, OwnPort, PlacementState, Shares, Update};
use keypact_protocol::NodeId;
use keypact_router::Services;

use super::calls::{Call, Calls};
use crate::commands::cluster::default_groups;
use crate::controller::MILLISECOND_NS;

/// The placement must stay the same for this long, since the moves that follow a new node are planned a few ticks after its report.
const SETTLED_NS: u64 = 300 * MILLISECOND_NS;

#[derive(Debug, Default)]
pub(super) struct ShareAssignment {
    /// This leader has founded a cluster of services with several cores, whose own ports are open anyway.
    is_default: bool,
    /// The preferred leaders of `default`, and since when they have been the same.
    candidates: Option<(Vec<NodeId>, u64)>,
    /// The catalog index at which nothing was to do.
    checked_index: u64,
    calls: Vec<Call>,
}

impl ShareAssignment {
    pub(super) fn cluster_founded(&mut self, cx: &Services<'_>) {
        let options = cx.options();
        self.is_default = Feature::Shares.is_in(options.format)
            && options.location.core().is_some()
            && options.location.own_port() != OwnPort::Refused;
        self.checked_index = 0;
    }

    pub(super) fn tick(&mut self, cx: &mut Services<'_>, calls: &mut Calls) {
        let index = cx.catalog().applied_index();
        if calls.any_running(&mut self.calls)
            || self.checked_index == index
            || !cx.catalog().supports(Feature::Shares)
        {
            return;
        }
        match self.next_shares(cx) {
            Some(shares) => {
                let update = Update::Records(shares.replace(cx.catalog().tables()));
                self.calls.push(calls.propose(cx, &update.encode()));
            }
            None if self.candidates.is_none() => self.checked_index = index,
            None => {}
        }
    }

    fn next_shares(&mut self, cx: &Services<'_>) -> Option<Shares> {
        let catalog = cx.catalog();
        let earlier = self.candidates.take();
        if !catalog.tables().has_own_ports() {
            let is_asked_for = catalog.data_nodes().any(|member| {
                catalog.locations().get(member.node_id()).is_some_and(|it| it.own_port().is_wanted())
            });
            return (self.is_default || is_asked_for).then(Shares::default);
        }
        let mut shares = catalog.tables().shares();
        let (remaining, removed): (Vec<NodeId>, Vec<NodeId>) =
            shares.holders().into_iter().partition(|holder| catalog.roster().node(*holder).is_some());
        // Every map that a client holds names the remaining holders, but perhaps no other node.
        if let Some(target) = remaining.first() {
            for holder in &removed {
                shares.transfer(*holder, *target);
            }
            return (!removed.is_empty()).then_some(shares);
        }
        let leaders = settled_leaders(cx)?;
        let since_ns =
            earlier.filter(|(same, _)| *same == leaders).map_or(cx.now_ns(), |(_, since_ns)| since_ns);
        let shares = (cx.now_ns() >= since_ns + SETTLED_NS).then(|| Shares::among(&leaders));
        self.candidates = Some((leaders, since_ns));
        shares
    }
}

/// The preferred leader of each partition of `default`, once they are several, all have their own ports, and none is about to move.
fn settled_leaders(cx: &Services<'_>) -> Option<Vec<NodeId>> {
    let catalog = cx.catalog();
    let leader = |id| {
        let group = catalog.group(id)?;
        let preferred = group.replicas.first()?.node;
        let is_settled = group.replicas.iter().all(|replica| replica.state == PlacementState::Active)
            && !catalog.topology().plan().contains_key(&id);
        let has_port = catalog.locations().listing_address(catalog.roster().node(preferred)?).is_some();
        (is_settled && has_port).then_some(preferred)
    };
    let leaders: Vec<NodeId> = default_groups(cx).into_iter().map(leader).collect::<Option<_>>()?;
    let are_several = leaders.iter().any(|leader| *leader != leaders[0]);
    (are_several && have_all_cores_joined(catalog)).then_some(leaders)
}

/// Until then, the partitions are not in their lanes.
fn have_all_cores_joined(catalog: &Catalog) -> bool {
    let rows = catalog.locations().core_rows();
    let firsts = rows.iter().filter(|row| row.core.is_first());
    rows.len() >= firsts.map(|row| usize::from(row.core.count)).sum()
}
