//! What a node knows about the age of its catalog (`docs/decisions/0127-catalog-leases.md`).
//!
//! Invariant: while a node holds a lease, its catalog has every change that has been acknowledged to a client.

use keypact_protocol::NodeId;
use keypact_support::units::MS;

use crate::catalog::Catalog;
use crate::version::Feature;

/// It outlasts most elections of the catalog's leader.
const LEASE_NS: u64 = 1_000 * MS;
/// Gateways leave often, and each departure can delay a change for one lease.
const GATEWAY_LEASE_NS: u64 = 500 * MS;
/// Cluster versions 3 and 4 use this length too, for reads of unused databases.
const REGIONAL_LEASE_NS: u64 = 2_000 * MS;

/// This node's lease, and what takes its place while the catalog is out of reach. The controller keeps it up to date.
#[derive(Debug, Default)]
pub struct CatalogLease {
    /// When the latest request that the catalog's leader has confirmed was made, in lease time.
    pub requested_ns: Option<u64>,
    /// The catalog has every change that was acknowledged before this time.
    pub until_ns: u64,
    /// Until then, the node has tried for long enough to renew its lease, and knows of no newer catalog.
    pub fallback_until_ns: u64,
    /// Until then, it has tried for so long that commands no longer wait for a lease.
    pub refusing_until_ns: u64,
    /// The nodes that were asked how far their catalog is, and have not answered lately.
    pub silent: Vec<NodeId>,
    /// Whether the lease ended so long ago that the node could have reached its peers again, had an unnoticed pause been the cause.
    pub is_long_over: bool,
    /// The answers of all nodes have shown that the catalog has every change that was acknowledged before this time.
    pub compared_ns: Option<u64>,
    /// Whether `read-index` makes any command wait for a round trip to the catalog's leader, although the node holds a lease.
    pub has_round_trips: bool,
}

impl CatalogLease {
    /// This long after a change was committed, every lease includes it. The margin is for drift.
    pub const SPREAD_NS_MAX: u64 = REGIONAL_LEASE_NS + REGIONAL_LEASE_NS / 4;

    /// The length of a node's leases, if it takes any. An edge takes none, because changes would have to wait for it.
    pub fn length_ns(catalog: &Catalog, node: NodeId) -> Option<u64> {
        let is_regional = catalog.has_regional_work();
        let is_holder = catalog.supports(Feature::CatalogLeases)
            || (is_regional && !catalog.locations().region_of(node).is_empty());
        if !is_holder || catalog.locations().is_edge(node) {
            None
        } else if is_regional {
            Some(REGIONAL_LEASE_NS)
        } else if catalog.topology().is_gateway(node) {
            Some(GATEWAY_LEASE_NS)
        } else {
            Some(LEASE_NS)
        }
    }

    /// Counts time that the monotonic clock has missed.
    pub fn shorten(&mut self, missed_ns: u64) {
        for until_ns in [&mut self.until_ns, &mut self.fallback_until_ns, &mut self.refusing_until_ns] {
            *until_ns = until_ns.saturating_sub(missed_ns);
        }
    }
}
