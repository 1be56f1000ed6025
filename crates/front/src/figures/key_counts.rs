//! `INFO keyspace`: the keys of the whole cluster, or at a node's own port those of its share.
//!
//! Invariant: a database that may have keys is shown with at least one. Copying tools scan only the databases that they find here, and a
//! scan of a partition that is down fails, whereas a missing line would lose its keys silently.

use keypact_node::SessionId;
use keypact_node::internal::sorted::SortedMap;
use keypact_node::internal::{CatalogCheck, Feature, NodeBug, ServedPartition, Share};
use serde::{Deserialize, Serialize};

use super::DATABASES;
use super::readings::Readings;
use super::row::InfoText;
use crate::connection::Port;
use crate::host::Host;
use crate::regions::longest_round_trip;

/// How far a count can be relied on, in rising order. Variants are encoded by position.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Source {
    /// It may lack any write.
    Copy,
    /// It has what a read at that replica would find.
    Gossip,
    Leader,
}

/// The keys of one replica.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Count {
    pub(super) source: Source,
    pub(super) keys: u64,
    pub(super) expires: u64,
    pub(super) average_ttl_ms: u64,
    pub(super) expiring_hashes: u64,
}

/// By group.
pub(crate) type Counts = SortedMap<u64, Count>;

impl Count {
    pub(super) fn better_of(self, other: Count) -> Count {
        if (other.source, other.keys) > (self.source, self.keys) { other } else { self }
    }
}

/// Whether the node's catalog has every database whose first write was acknowledged.
pub(super) fn knows_all_databases(host: &Host) -> bool {
    let check = CatalogCheck(&host.node);
    !check.is_unfounded() && check.passes_all(check.arrival_ns(host.context))
}

/// Whether a local follower that has keys counts in place of its leader, which is too old to be asked or may be far away.
pub(super) fn trusts_followers(host: &Host) -> bool {
    !host.node.supports(Feature::Shares) || !longest_round_trip(&host.node).is_zero()
}

/// The counts of this node's replicas. O(groups).
pub(super) fn local(host: &Host) -> Counts {
    let node = &host.node;
    let statistics: SortedMap<_, _> =
        node.replicas().partition_statistics().map(|(group, it)| (group.0, it)).collect();
    // A node that is cut off may not know yet that it has been replaced.
    let is_in_touch = knows_all_databases(host);
    let mut counts = Counts::new();
    for replica in node.replica_reports(host.context).into_iter().filter(|replica| replica.copy.is_none()) {
        // A new leader may have yet to apply the very write that filled its partition.
        let is_current = replica.keys > 0 || replica.applied >= replica.last;
        let source = if replica.replication == "gossip" {
            Source::Gossip
        } else if replica.leader == Some(node.id().0) && is_current && is_in_touch {
            Source::Leader
        } else {
            Source::Copy
        };
        let figures = statistics.get(&replica.group).copied().unwrap_or_default();
        let count = Count {
            source,
            keys: replica.keys,
            expires: replica.expires,
            average_ttl_ms: figures.average_ttl_ms,
            expiring_hashes: figures.expiring_hashes,
        };
        counts.insert(replica.group, count);
    }
    counts
}

/// The local counts that make those of the peers needless.
struct LocalCounts {
    counts: Counts,
    trusts_followers: bool,
}

impl LocalCounts {
    fn of(host: &Host) -> LocalCounts {
        LocalCounts { counts: local(host), trusts_followers: trusts_followers(host) }
    }

    fn sufficient(&self, partition: &ServedPartition) -> Option<Count> {
        let count = self.counts.get(&partition.group.0).copied();
        count.filter(|count| count.source != Source::Copy || (self.trusts_followers && count.keys > 0))
    }

    fn best(&self, partition: &ServedPartition, remote: &Counts) -> Option<Count> {
        let known = [&self.counts, remote].into_iter().filter_map(|counts| counts.get(&partition.group.0));
        self.sufficient(partition).or_else(|| known.copied().reduce(Count::better_of))
    }
}

/// The partitions about which the peers must be asked.
pub(super) fn uncounted(host: &Host) -> Vec<ServedPartition> {
    let local = LocalCounts::of(host);
    let mut partitions = host.node.served_partitions();
    partitions.retain(|partition| local.sufficient(partition).is_none());
    partitions
}

#[derive(Clone, Copy, Default)]
struct Database {
    keys: u64,
    expires: u64,
    ttl_sum_ms: u128,
    expiring_hashes: u64,
    /// It may have more keys than were counted.
    is_incomplete: bool,
}

impl Database {
    fn add(&mut self, count: Count, portion: impl Fn(u64) -> u64) {
        let expires = portion(count.expires);
        self.keys += portion(count.keys).max(expires);
        self.expires += expires;
        self.ttl_sum_ms += u128::from(expires) * u128::from(count.average_ttl_ms);
        self.expiring_hashes += portion(count.expiring_hashes);
        // Rounding may have left a share without the keys that it has.
        self.is_incomplete |= count.keys > 0;
    }
}

/// `written` is a database that has had a write since the peers were asked.
fn add_up(
    host: &Host,
    remote: &Counts,
    share: Option<&Share>,
    written: Option<u8>,
) -> [Database; DATABASES as usize] {
    let local = LocalCounts::of(host);
    let is_incomplete = !knows_all_databases(host);
    let mut databases = [Database { is_incomplete, ..Database::default() }; DATABASES as usize];
    for partition in host.node.served_partitions() {
        let divided = share.zip(partition.slots.as_ref());
        if divided.is_some_and(|(share, slots)| !share.overlaps(slots)) {
            continue;
        }
        let is_local = local.sufficient(&partition).is_some();
        if !is_local && NodeBug::InfoCountsOwnReplicas.is_planted() {
            continue;
        }
        let database = &mut databases[usize::from(partition.database)];
        let count = local.best(&partition, remote);
        if let Some(count) = count {
            database.add(count, |all| divided.map_or(all, |(share, slots)| share.portion(all, slots)));
        }
        let is_current = count.is_some_and(|count| count.source != Source::Copy);
        database.is_incomplete |= !is_local && (!is_current || written == Some(partition.database));
    }
    databases
}

/// Whether asking again could show that a database is empty. Peers of an earlier release cannot be asked.
pub(super) fn is_in_doubt(host: &Host, remote: &Counts) -> bool {
    let databases = add_up(host, remote, None, None);
    let may_improve = host.node.supports(Feature::Shares) || !knows_all_databases(host);
    may_improve && databases.iter().any(|database| database.keys == 0 && database.is_incomplete)
}

/// The slots that a connection lists, unless it lists all keys.
fn share_of(host: &Host, id: SessionId) -> Option<Share> {
    let connection = host.world.clients.get(id).filter(|connection| connection.port == Port::Own)?;
    host.node.share_at_own_port(connection.id)
}

/// Whether the caller's listings cover only a part of the keys.
pub(super) fn lists_part(r: &Readings<'_>) -> bool {
    r.node.options().local_scans || r.caller.is_some_and(|id| share_of(r.host, id).is_some())
}

pub(super) fn keyspace(r: &Readings<'_>, info: &mut InfoText<'_>) {
    let census = r.sources.census;
    let share = r.caller.and_then(|id| share_of(r.host, id));
    let writer = r.caller.filter(|id| census.follows_write(*id)).and_then(|id| r.clients.get(id));
    let written = writer.map(|connection| connection.profile.database);
    for (number, database) in add_up(r.host, census.counts(), share.as_ref(), written).into_iter().enumerate()
    {
        let Database { expires, ttl_sum_ms, expiring_hashes, .. } = database;
        let keys = database.keys.max(database.is_incomplete.into());
        if keys > 0 {
            let average = ttl_sum_ms / u128::from(expires.max(1));
            let line = format!("keys={keys},expires={expires},avg_ttl={average},subexpiry={expiring_hashes}");
            info.put(&format!("db{number}"), &line);
        }
    }
}
