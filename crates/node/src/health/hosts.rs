//! Partitions that would not survive the loss of one host.

use keypact_catalog::{Hosts, Policy};
use keypact_protocol::NodeId;
use keypact_support::sorted::CompactSort;
use serde::{Deserialize, Serialize};

use super::causes::numbered;
use super::condition::Verdict;
use super::{Case, Fields};

/// The nodes that run on one host.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HostLayout {
    pub name: String,
    /// In ascending order.
    pub nodes: Vec<u64>,
}

impl HostLayout {
    pub(super) fn new(name: &str, nodes: &[NodeId]) -> HostLayout {
        let mut nodes: Vec<u64> = nodes.iter().map(|node| node.0).collect();
        nodes.compact_sort();
        HostLayout { name: name.to_owned(), nodes }
    }

    /// As in `host db1 (nodes 1, 4)`.
    pub fn describe(&self) -> String {
        format!("host {} ({})", self.name, numbered(&self.nodes))
    }
}

/// A host that has too many of a partition's replicas.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CrowdedHost {
    /// With only the nodes that have those replicas.
    pub host: HostLayout,
    /// Whether a running or queued move ends that.
    pub is_being_relieved: bool,
}

impl CrowdedHost {
    /// `holders` have the partition's data now, and `planned` will have it once its moves have ended.
    pub(super) fn find(
        hosts: &Hosts<'_>,
        policy: &Policy,
        holders: &[NodeId],
        planned: &[NodeId],
    ) -> Option<CrowdedHost> {
        if !hosts.are_shared() || hosts.is_one_machine() || hosts.excess(policy, holders) == 0 {
            return None;
        }
        let (host, nodes) = hosts.fullest(holders)?;
        let is_being_relieved = hosts.excess(policy, planned) == 0;
        Some(CrowdedHost { host: HostLayout::new(host.name, &nodes), is_being_relieved })
    }

    /// The same for the catalog's voters. Two of them on two hosts share none, and still depend on both.
    pub(super) fn among_voters(hosts: &Hosts<'_>, voters: &[NodeId]) -> Option<CrowdedHost> {
        match hosts.fullest(voters) {
            Some((host, nodes)) if voters.len() == 2 && nodes.len() == 1 => {
                Some(CrowdedHost { host: HostLayout::new(host.name, &nodes), is_being_relieved: false })
            }
            _ => CrowdedHost::find(hosts, &Policy::default(), voters, voters),
        }
    }

    pub(super) fn verdict(&self) -> Verdict {
        let case = if self.is_being_relieved { Case::HostCrowded } else { Case::TooFewHosts };
        Verdict { case, node: self.host.nodes.first().copied(), fields: Fields::detail(self.host.describe()) }
    }
}
