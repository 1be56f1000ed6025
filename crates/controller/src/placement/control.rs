//! Places what all keyspaces share: the catalog's voters, `$transactions` and `$topics`.
//!
//! While any keyspace is to survive a region, so do they. Two regions cannot provide that, so there the one that needs them most gets
//! their majority. An even split would stop with either.

use core::cmp::Reverse;

use keypact_catalog::{Feature, GroupDescriptor, Policy, Replication, Survive, System, voters_wanted};
use keypact_protocol::NodeId;

use super::regions::MAJORITY_REGIONS;
use super::{DEFAULT_REPLICAS, Planner, target_nodes};

fn is_shared(keyspace: &str) -> bool {
    System::ALL.iter().any(|system| system.name() == keyspace)
}

impl Planner<'_> {
    /// The regional options of the shared groups. They follow from the other keyspaces, and are not stored.
    fn control_policy(&self) -> Policy {
        let mut policy = Policy::default();
        if !self.catalog.supports(Feature::Regions) {
            return policy;
        }
        let regions = self.eligible_regions(&policy);
        let mut keyspaces = self.catalog.topology().user_keyspaces();
        if regions.len() == 2 {
            // A majority on one node would be a single voter.
            let able = regions.into_iter().filter(|region| self.voting_in(region).count() > 1);
            policy.geography_mut().home = able.max_by_key(|region| self.claim(region)).map(str::to_owned);
        } else if regions.len() >= MAJORITY_REGIONS
            && keyspaces.any(|keyspace| keyspace.policy.survive() == Some(Survive::Region))
        {
            policy.geography_mut().survive = Some(Survive::Region);
        }
        policy
    }

    fn voting_in(&self, region: &str) -> impl Iterator<Item = NodeId> {
        let local = self.candidates.iter().filter(move |each| each.location.region() == region);
        local.filter(|each| each.is_counted && !each.location.is_edge()).map(|each| each.id)
    }

    /// A region's claim to the majority: the keyspaces at home there that need leases, then all of those, then its nodes.
    fn claim(&self, region: &str) -> impl Ord + use<> {
        let policies = self.catalog.topology().user_keyspaces().map(|keyspace| &keyspace.policy);
        let local: Vec<&Policy> =
            policies.filter(|policy| policy.home() == Some(region) || policy.regions() == [region]).collect();
        let leased = local
            .iter()
            .filter(|policy| matches!(policy.replication, Replication::Chain | Replication::LeaderFollower));
        (leased.count(), local.len(), self.voting_in(region).count(), Reverse(self.voting_in(region).min()))
    }

    /// The most voters, up to `most`, with which a shared group meets its options.
    fn control_voters(&self, policy: &Policy, most: usize) -> usize {
        let Some(home) = policy.home() else {
            let spread = (MAJORITY_REGIONS..=most).rev().find(|count| self.can_spread(policy, *count));
            return spread.filter(|_| policy.survive().is_some()).unwrap_or(most);
        };
        let count = most.min(2 * self.voting_in(home).count() - 1);
        let nodes = self.eligible(policy).count();
        // Where there is a choice of nodes, the home gets the majority only of an odd number.
        if count >= nodes { nodes } else { count - usize::from(count.is_multiple_of(2)) }
    }

    /// The catalog's voters, if they must change.
    pub(crate) fn place_voters(&self, current: &[NodeId]) -> Option<Vec<NodeId>> {
        let policy = self.control_policy();
        let most = voters_wanted(self.catalog.voting_nodes()).max(current.len());
        let most = self.members_for_hosts(&policy, most, current);
        self.separate(current, self.control_voters(&policy, most), policy)
            .filter(|next| self.may_change(current, next))
    }

    /// The options ignore failures, or the majority would follow each restart. So a change waits while it would give a vote to a
    /// node that is down, or leave the live nodes without a majority.
    fn may_change(&self, current: &[NodeId], next: &[NodeId]) -> bool {
        let is_down = |node: &&NodeId| self.index(**node).is_none_or(|at| !self.candidates[at].is_alive);
        let down = || next.iter().filter(is_down);
        let loses_member = self.members(&Policy::default(), current.to_vec()).len() < current.len();
        !(self.has_regions || self.votes_by_hosts)
            || loses_member
            || (down().all(|node| current.contains(node)) && 2 * down().count() < next.len())
    }

    /// Whether the group may move to these nodes now.
    pub(super) fn may_move(&self, group: &GroupDescriptor, next: &[NodeId]) -> bool {
        self.catalog.keyspace(group.keyspace).is_none_or(|keyspace| !is_shared(&keyspace.name))
            || self.may_change(&target_nodes(self.catalog, group), next)
    }

    /// The policy by which a keyspace is placed, and the replicas of a partition on the nodes `current` if that names no number.
    pub(super) fn placed_by(&self, keyspace: &str, policy: &Policy, current: &[NodeId]) -> (Policy, usize) {
        let mut replicas = DEFAULT_REPLICAS;
        if !is_shared(keyspace) {
            return (policy.clone(), replicas);
        }
        if keyspace == System::Transactions.name() && self.catalog.supports(Feature::CoordinatorGrowth) {
            // Prepared keys in any keyspace stay locked without the coordinator, so it survives as many failures as the catalog.
            let failures = voters_wanted(self.catalog.voting_nodes()).saturating_sub(1) / 2;
            replicas = replicas.max(2 * failures + 1);
        }
        let mut policy = policy.clone();
        *policy.geography_mut() = self.control_policy().geography().clone();
        let replicas = self.control_voters(&policy, self.members_for_hosts(&policy, replicas, current));
        (policy, replicas)
    }
}
