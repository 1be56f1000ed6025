//! Preference lists: the replica set of a point on the ring.

use alloc::vec::Vec;

use keypact_protocol::{NodeId, Plant, planted};

use crate::member::Domain;
use crate::ring::{Point, Ring};

/// A preference list: the nodes that store a key, from [`Ring::preference`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Preference {
    /// The replicas, owner first. Fewer than requested if the ring has too few hosts.
    pub nodes: Vec<NodeId>,
    /// The number of distinct zones among `nodes`.
    pub zones: usize,
}

impl Ring {
    /// Returns the preference list of `point`: up to `replicas` nodes on distinct hosts, found by walking the
    /// ring from that point. A zone gets a second replica only after every zone has one.
    ///
    /// Visits about `replicas` times the number of zones tokens in a well-mixed ring, and all tokens at
    /// worst.
    #[must_use]
    pub fn preference(&self, point: Point, replicas: usize) -> Preference {
        let mut chosen: Vec<(NodeId, Domain)> = Vec::with_capacity(replicas);
        let mut zones: Vec<u32> = self.members.iter().map(|member| member.domain.zone).collect();
        zones.sort_unstable();
        zones.dedup();
        // Each round allows one more replica per zone.
        for round in 1..=replicas {
            if chosen.len() >= replicas {
                break;
            }
            let before = chosen.len();
            self.collect(point, replicas, round, zones.len(), &mut chosen);
            // Every zone could take another replica, so all remaining nodes are on hosts already used.
            if chosen.len() == before {
                break;
            }
        }
        assert!(chosen.len() <= replicas, "the replication factor is not exceeded");
        let mut used: Vec<u32> = chosen.iter().map(|(_, domain)| domain.zone).collect();
        used.sort_unstable();
        used.dedup();
        Preference { nodes: chosen.into_iter().map(|(node, _)| node).collect(), zones: used.len() }
    }

    /// Walks the ring once from `point`, adding nodes on unused hosts whose zone has fewer than `round`
    /// replicas. Stops early when no more can be added.
    fn collect(
        &self,
        point: Point,
        replicas: usize,
        round: usize,
        zones: usize,
        chosen: &mut Vec<(NodeId, Domain)>,
    ) {
        let from_point = self.tokens.range(point.0..).chain(self.tokens.range(..point.0));
        for (_, index) in from_point {
            if chosen.len() >= replicas || chosen.len() >= round * zones {
                return;
            }
            let member = &self.members[*index as usize];
            let in_zone = chosen.iter().filter(|(_, domain)| domain.zone == member.domain.zone).count();
            let on_host = chosen.iter().any(|(node, domain)| {
                *node == member.node || (*domain == member.domain && !planted(Plant::ReplicaSetOnOneHost))
            });
            if in_zone < round && !on_host {
                chosen.push((member.node, member.domain));
            }
        }
    }
}
