//! Chooses the addresses that `CLUSTER` names in a cluster with own ports (`docs/decisions/0158-scope-of-an-address.md`).
//!
//! Invariant: the addresses of the primaries together list every key, and do so for as long as they answer. Either they include the own
//! port of every holder of a share, or one of them is a configured address, which lists all keys.

use keypact_catalog::{Catalog, Member};
use keypact_protocol::NodeId;
use keypact_support::plant::NodeBug;
use keypact_support::sorted::{SortedMap, SortedSet};

/// The address of each node that is shown. `others` are the nodes without slots, in the order in which they get a host's address.
pub(super) fn choose(
    catalog: &Catalog,
    primaries: &[&Member],
    others: &[&Member],
) -> SortedMap<NodeId, String> {
    let locations = catalog.locations();
    let own_ports: SortedMap<NodeId, String> = primaries
        .iter()
        .filter_map(|member| Some((member.node_id(), locations.listing_address(member)?)))
        .collect();
    let holders = catalog.tables().shares().holders();
    let names_all_holders = holders.iter().all(|holder| own_ports.contains_key(holder));
    let is_complete = own_ports.len() < primaries.len()
        || (!holders.is_empty() && (names_all_holders || NodeBug::AbsentShareUnlisted.is_planted()));
    let mut addresses = own_ports;
    if let Some(first) = primaries.first().filter(|_| !is_complete || primaries.len() == 1) {
        addresses.remove(&first.node_id());
    }
    // A client may scan a replica in place of its primary, so a replica must list all keys. Clients tell nodes apart by their addresses,
    // so only one core of a host can be shown that way.
    let mut taken = SortedSet::new();
    for member in primaries.iter().chain(others) {
        let configured = locations.configured_address(member);
        if !addresses.contains_key(&member.node_id()) && taken.insert(configured) {
            addresses.insert(member.node_id(), configured.to_owned());
        }
    }
    addresses
}
