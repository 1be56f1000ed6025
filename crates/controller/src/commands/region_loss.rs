//! The part of `KEYSPACE CONTRACT` that says what losing each region does, given where the replicas are now.

use keypact_catalog::{Catalog, GroupDescriptor, KeyspaceDescriptor, PlacementState, Policy, Replication};
use keypact_resp::Value;
use keypact_router::Services;
use keypact_support::sorted::SortedSet;

use super::reply::text;

/// From the mildest to the gravest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Effect {
    Nothing,
    Readers,
    Replicas,
    Leases,
    Quorum,
    Everything,
}

/// One sentence for each region; `None` in a cluster without regions.
pub(crate) fn clause(cx: &Services<'_>, keyspace: &KeyspaceDescriptor) -> Option<Value> {
    let catalog = cx.catalog();
    let nodes = || catalog.nodes().iter().map(|member| member.node_id());
    let regions: SortedSet<&str> =
        nodes().map(|node| catalog.locations().region_of(node)).filter(|it| !it.is_empty()).collect();
    let sentence = |region: &&str| {
        let voters = || nodes().filter(|node| catalog.is_voter(*node));
        let remaining = voters().filter(|node| catalog.locations().region_of(*node) != *region).count();
        let has_catalog = cx.options().external_catalog || 2 * remaining > voters().count();
        let groups = keyspace.groups.iter().filter_map(|group| catalog.group(*group));
        let worst = groups.map(|group| effect(catalog, group, region, has_catalog)).max();
        format!("Losing {region}: {}.", describe(worst.unwrap_or(Effect::Nothing), &keyspace.policy, region))
    };
    (!regions.is_empty()).then(|| text(regions.iter().map(sentence).collect::<Vec<_>>().join(" ")))
}

fn effect(catalog: &Catalog, group: &GroupDescriptor, region: &str, has_catalog: bool) -> Effect {
    let holders = || group.replicas.iter().filter(|placement| placement.state != PlacementState::Joining);
    let lost = holders().filter(|placement| catalog.locations().region_of(placement.node) == region).count();
    let is_leased = matches!(group.policy.replication, Replication::Chain | Replication::LeaderFollower);
    if lost == holders().count() {
        Effect::Everything
    } else if lost > 0 && !group.policy.continues_without(lost, holders().count()) {
        Effect::Quorum
    } else if is_leased && !has_catalog {
        Effect::Leases
    } else if lost > 0 {
        Effect::Replicas
    } else if group.readers.iter().any(|reader| catalog.locations().region_of(reader.node) == region) {
        Effect::Readers
    } else {
        Effect::Nothing
    }
}

fn describe(effect: Effect, policy: &Policy, region: &str) -> String {
    let may_lead = policy.home().is_none_or(|home| home == region);
    let sentence = match effect {
        Effect::Nothing => "no effect",
        Effect::Readers => "only its readers stop",
        Effect::Replicas if policy.replication == Replication::Gossip => {
            "the other regions keep serving, without the writes that had not left it"
        }
        Effect::Replicas if may_lead && !policy.is_synchronous() => {
            "writes resume elsewhere after a failover, which can lose the latest acknowledged writes"
        }
        Effect::Replicas if may_lead => {
            "writes resume elsewhere after a failover, and no acknowledged write is lost"
        }
        Effect::Replicas if policy.replication == Replication::Chain => {
            "writes resume once the chain is shortened, and no acknowledged write is lost"
        }
        Effect::Replicas => "writes continue, and no acknowledged write is lost",
        Effect::Leases => {
            "writes and strong reads are unavailable until it returns, because the catalog loses its quorum"
        }
        Effect::Quorum => {
            "writes are unavailable until it returns, and it may have the only copies of the latest"
        }
        Effect::Everything if policy.readers().iter().any(|reader| reader != region) => {
            "writes and strong reads are unavailable until it returns, and only the readers' copies remain"
        }
        Effect::Everything => "the keyspace is unavailable until it returns, and is lost if it does not",
    };
    sentence.to_owned()
}

/// What `READERS` and `MAXSTALENESS` add to the promise about reads.
pub(crate) fn stale_reads(policy: &Policy) -> String {
    let mut sentences = String::new();
    if let Some(ms) = policy.max_staleness_ms() {
        sentences += &format!(
            " A stale read sees every write acknowledged {ms} ms before it began; a replica that cannot prove that asks \
             the leader."
        );
    }
    if !policy.readers().is_empty() && policy.replication != Replication::Gossip {
        sentences += &format!(" The readers in {} answer stale reads only.", policy.readers().join(", "));
    }
    sentences
}
