//! Creates the regional coordinators of transactions together with the keyspaces that need them. A region that is cut off could not create
//! one at its first transaction.

use keypact_catalog::{
    Catalog, Change, KeyspaceDescriptor, KeyspaceState, RegionalCoordinator, SYSTEM_DATABASE,
};
use keypact_data::transaction::TABLE_LIMITS;
use keypact_router::Services;
use keypact_shared::peers::inquiry::Retry;

use super::Shared;
use super::calls::Call;
use crate::controller::SECOND_NS;

/// A partition admits a limited number of coordinators in its lifetime, and one of them is the cluster's.
const COORDINATORS_MAX: usize = TABLE_LIMITS.coordinators - 1;
/// A coordinator has as many replicas as its participants ask for, if that is more than this.
const AUTOMATIC_REPLICAS: u8 = 3;

#[derive(Debug, Default)]
pub(super) struct Coordinators {
    calls: Vec<Call>,
    /// The catalog revision of the last check.
    revision: u64,
    /// The next check at that revision, because the nodes for a coordinator may have been down.
    retry: Retry,
}

impl Coordinators {
    pub(super) fn advance(&mut self, cx: &mut Services<'_>, shared: &mut Shared) {
        let catalog = cx.catalog();
        if shared.calls.any_running(&mut self.calls)
            || (self.revision == catalog.revision() && !self.retry.is_due(cx.now_ns()))
        {
            return;
        }
        self.revision = catalog.revision();
        self.retry = Retry::at(cx.now_ns() + SECOND_NS);
        if catalog.has_regional_work() {
            let change = RegionalCoordinator::needed(catalog)
                .into_iter()
                .find_map(|(coordinator, replicas)| reconcile(catalog, shared, coordinator, replicas));
            self.calls.extend(change.map(|change| shared.calls.change(cx, change)));
        }
    }
}

/// The change that creates or resizes a coordinator, if one is needed and possible.
fn reconcile(
    catalog: &Catalog,
    shared: &Shared,
    coordinator: RegionalCoordinator<'_>,
    replicas: Option<u8>,
) -> Option<Change> {
    let name = coordinator.name();
    let mut policy = coordinator.policy();
    policy.replicas = replicas.filter(|replicas| *replicas > AUTOMATIC_REPLICAS);
    if let Some(keyspace) = catalog.topology().keyspace_named(&name) {
        let is_outdated =
            keyspace.state == KeyspaceState::Active && keyspace.policy.replicas != policy.replicas;
        return is_outdated.then_some(Change::Alter { keyspace: keyspace.id, policy, sets_reads: false });
    }
    if RegionalCoordinator::count(catalog) >= COORDINATORS_MAX {
        return None;
    }
    catalog.topology().check_create(&name, SYSTEM_DATABASE, policy.partitions).ok()?;
    let layout = shared.planner(catalog).layout(&name, policy);
    shared.check_layout(&layout).ok()?;
    Some(Change::Create { name, database: SYSTEM_DATABASE, layout })
}

/// An operator may drop a coordinator whose region is gone. One that works may still owe a partition the outcome of a transaction.
pub(super) fn check_drop(
    catalog: &Catalog,
    shared: &Shared,
    keyspace: &KeyspaceDescriptor,
) -> Result<(), String> {
    let name = &keyspace.name;
    if RegionalCoordinator::needed(catalog).keys().any(|needed| needed.name() == *name) {
        return Err(format!(
            "'{name}' coordinates the transactions of keyspaces with that home; drop those first"
        ));
    }
    let mut groups = keyspace.groups.iter().filter_map(|group| catalog.group(*group));
    let has_quorum = groups.any(|group| {
        2 * group.staying().filter(|replica| shared.nodes.is_alive(replica.node)).count()
            > group.staying().count()
    });
    match has_quorum {
        true => Err(format!("'{name}' can be dropped only after it has lost a majority of its replicas")),
        false => Ok(()),
    }
}
