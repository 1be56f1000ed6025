//! Where a policy's replicas would be, and the round trips that its requests would wait for.

use keypact_node::{ReadPolicy, Replication, Survive};

use super::Geography;
use crate::advice::candidate::{Candidate, REPLICAS_USUAL};

/// The most regions that `READERS` takes.
const READERS_MAX: usize = 32;

pub(super) struct Placement<'a> {
    geography: &'a Geography,
    candidate: &'a Candidate,
    /// The regions of the protocol's members, each once: the home, then the others by distance.
    members: Vec<&'a str>,
    readers: Vec<&'a str>,
}

/// The present `READERS`, then by name the busiest regions that need one: they have no member and may hold a copy.
fn readers<'a>(geography: &'a Geography, candidate: &Candidate, members: &[&str]) -> Vec<&'a str> {
    let kept: Vec<&str> = geography.readers.iter().map(String::as_str).collect();
    let mut clients: Vec<_> = geography.clients().filter(|_| candidate.has_stale_reads()).collect();
    clients.sort_by(|a, b| b.weight.total_cmp(&a.weight));
    let names = clients.into_iter().map(|region| &*region.name);
    let needy =
        names.filter(|name| !members.contains(name) && !kept.contains(name) && geography.allows(name));
    let mut added: Vec<&str> = needy.take(READERS_MAX.saturating_sub(kept.len())).collect();
    added.sort_unstable();
    [kept, added].concat()
}

/// The regions of three voters, as the nodes choose them: each of the nearest gets as many as the group can lose.
fn members<'a>(geography: &'a Geography, candidate: &Candidate, home: &'a str) -> Vec<&'a str> {
    let policy = &candidate.policy;
    let needs_one = policy.replication == Replication::Chain
        || (policy.replication == Replication::LeaderFollower && policy.acks == 0);
    let limit = match geography.survival() {
        Survive::Region if needs_one => 2,
        Survive::Region => 1,
        _ => REPLICAS_USUAL,
    };
    let mut nearest = geography.nearest(home);
    // The home stays first, and the regions that have a reader come last.
    nearest[1..].sort_by_key(|name| geography.readers.iter().any(|reader| reader == name));
    let mut members = Vec::new();
    let mut unplaced = REPLICAS_USUAL;
    for name in nearest {
        let voters = geography.voting().find(|region| region.name == name).map_or(0, |region| region.voters);
        let placed = unplaced.min(limit).min(voters);
        if placed > 0 {
            members.push(name);
            unplaced -= placed;
        }
    }
    members[1..].sort_by(|a, b| geography.rtt_ms(home, a).total_cmp(&geography.rtt_ms(home, b)));
    members
}

impl<'a> Placement<'a> {
    /// One for each possible home. Gossip has no home, and a replica in every region.
    pub(super) fn all(geography: &'a Geography, candidate: &'a Candidate) -> Vec<Placement<'a>> {
        if candidate.is_gossip() {
            let members: Vec<&str> = geography.voting().map(|region| &*region.name).collect();
            let is_enough =
                members.len() > 1 + usize::from(candidate.policy.acks) || !geography.homes().is_empty();
            if !is_enough {
                return Vec::new();
            }
            let readers = if candidate.is_present {
                geography.readers.iter().map(String::as_str).collect()
            } else {
                Vec::new()
            };
            return vec![Placement { geography, candidate, members, readers }];
        }
        let place = |home| {
            let members = members(geography, candidate, home);
            Placement { geography, candidate, readers: readers(geography, candidate, &members), members }
        };
        geography.homes().into_iter().map(place).collect()
    }

    pub(super) fn home(&self) -> Option<&'a str> {
        (!self.candidate.is_gossip()).then(|| self.members[0])
    }

    /// An empty value stands for `none`.
    pub(super) fn options(&self) -> [(&'static str, String); 5] {
        let geography = self.geography;
        let survive = match self.home() {
            Some(_) => Some(geography.survival()),
            // `SURVIVE zone` would confine gossip to one region.
            None => geography.survive.filter(|survive| *survive == Survive::Region),
        };
        [
            ("HOME", self.home().unwrap_or(&geography.home).to_owned()),
            ("REGIONS", geography.allowed.join(",")),
            ("SURVIVE", survive.map_or("", Survive::name).to_owned()),
            ("READERS", self.readers.join(",")),
            ("MAXSTALENESS", geography.max_staleness_ms.map(|ms| ms.to_string()).unwrap_or_default()),
        ]
    }

    fn nearest_member(&self, from: &str) -> &'a str {
        let distance = |to: &&str| self.geography.rtt_ms(from, to);
        self.members
            .iter()
            .copied()
            .min_by(|a, b| distance(a).total_cmp(&distance(b)))
            .expect("a group has members")
    }

    /// From the leader's receipt of a write to its reply.
    fn commit_ms(&self) -> f64 {
        let mut hops = self.members.windows(2).map(|pair| self.geography.rtt_ms(pair[0], pair[1]));
        match self.candidate.policy.replication {
            Replication::Chain => hops.fold(0.0, |sum, ms| sum + ms),
            Replication::LeaderFollower if self.candidate.policy.acks == 0 => 0.0,
            _ => hops.next().unwrap_or(0.0),
        }
    }

    /// A read and a write of one key, by a client of a node in this region.
    pub(super) fn latency_ms(&self, from: &str) -> (f64, f64) {
        let geography = self.geography;
        let policy = &self.candidate.policy;
        let to = |region| geography.rtt_ms(from, region);
        let Some(home) = self.home() else {
            let replica = if geography.allows(from) { from } else { self.nearest_member(from) };
            let others = geography.nearest(replica).into_iter().filter(|other| *other != replica);
            let last_ack = others.take(policy.acks.into()).last();
            let ack_ms = last_ack.map_or(0.0, |other| geography.rtt_ms(replica, other));
            return (to(replica), to(replica) + ack_ms);
        };
        let copy = if self.readers.contains(&from) { from } else { self.nearest_member(from) };
        // A replica cannot show that it is fresher than its round trip to the leader, and asks five times within the bound.
        let is_fresh =
            geography.max_staleness_ms.is_none_or(|ms| 0.8 * ms as f64 > geography.rtt_ms(copy, home));
        let read_ms = match policy.reads {
            _ if self.candidate.has_stale_reads() && is_fresh => to(copy),
            // The head chooses the keys to evict, so it must see the reads.
            ReadPolicy::Any | ReadPolicy::Tail if policy.eviction.ranks_by_use() => to(home),
            ReadPolicy::Any => to(self.nearest_member(from)),
            // A node without a replica asks the head.
            ReadPolicy::Tail if self.members.contains(&from) => to(self.members[self.members.len() - 1]),
            ReadPolicy::ReadIndex => to(home) + self.commit_ms(),
            _ => to(home),
        };
        (read_ms, to(home) + self.commit_ms())
    }

    /// What the loss of a region does.
    pub(super) fn note(&self) -> String {
        match self.home() {
            None => "Each region serves its own replica, also while another region is lost.".to_owned(),
            Some(home) if self.members.len() == 1 => format!(
                "All voters are in {home}; give its nodes three different zones. While {home} is lost, the keyspace takes no writes."
            ),
            Some(_) => format!("The voters are in {}. Any one region can be lost.", self.members.join(", ")),
        }
    }
}
