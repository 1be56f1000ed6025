//! Builds a backup from the data directories of nodes that have lost their majority.
//!
//! Of each group, the most advanced log is applied to its end. A survivor cannot tell which of its last entries were
//! acknowledged, and applying one that was not is a legal outcome of an uncertain write. Gossip copies are merged.

mod suppliers;
#[cfg(test)]
mod tests;
pub(crate) mod transactions;

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use keypact_catalog::{
    CATALOG, Catalog, Change, Durability, EntryId, Feature, GroupDescriptor, Member, PlacementState,
    Refusals, Replication, Update,
};
use keypact_crdt::clock::DotContext;
use keypact_data::backup::put_database;
use keypact_data::internal::spill::catch_damage;
use keypact_data::{Command, Partition, Place, convergent};
use keypact_log::{Entry, Kind};
use keypact_protocol::{GroupId, Incarnation, NodeId};
use keypact_support::plant::NodeBug;
use keypact_support::sorted::{SortedMap, SortedSet};
use keypact_support::unknown_variant;
use serde::Serialize;
pub(crate) use transactions::TransactionReport;

use super::{KeyspaceSummary, PAGE_BYTES, layout};
use crate::feed::consumers::{self, FeedReader};

/// What a partition may have lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Loss {
    /// Every acknowledgement needed one of the survivors, as far as they know the partition's members.
    Nothing,
    /// Writes that were acknowledged without the survivors.
    RecentWrites,
    /// No survivor holds a copy, or none has received all keys that a split, a merge or another change has moved there.
    Everything,
}

/// What the survivors hold of one partition.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct PartitionReport {
    /// Its keyspace.
    pub keyspace: String,
    /// Its number there.
    pub partition: usize,
    /// The name of its replication.
    pub replication: &'static str,
    /// How many replicas it had.
    pub replicas: usize,
    /// The surviving nodes among them.
    pub survivors: Vec<u64>,
    /// The keys found.
    pub keys: u64,
    /// When its last surviving entry was logged, in Unix milliseconds. `None` for gossip.
    pub last_entry_ms: Option<u64>,
    /// Entries left out at the end, because another partition lost its half of a transaction.
    pub discarded_entries: usize,
    /// What may be lost.
    pub loss: Loss,
}

/// A checkpoint and the entries after it.
struct Log {
    /// The term and index of the last entry.
    last: (u64, u64),
    /// Unused for the catalog.
    partition: Partition,
    entries: Vec<Entry>,
    discarded: usize,
}

/// Collects the best copy of each group.
#[derive(Default)]
pub struct BestCopies {
    catalog: Catalog,
    logs: SortedMap<GroupId, Log>,
    stores: SortedMap<GroupId, convergent::Store>,
    replicas: SortedSet<(GroupId, NodeId, Incarnation)>,
    /// The version of each group in each survivor's own catalog.
    versions: SortedMap<(GroupId, NodeId), u64>,
}

/// The survivors' data, ready to be read as a backup's stream.
pub struct Salvaged {
    /// The old cluster's nodes.
    pub members: Vec<Member>,
    /// Whether the survivors include a majority of its catalog's voters.
    pub has_catalog_majority: bool,
    /// Whether a restore into it was unfinished, so that it holds only part of a backup.
    pub has_unfinished_restore: bool,
    /// Its keyspaces.
    pub keyspaces: Vec<KeyspaceSummary>,
    /// Their partitions.
    pub partitions: Vec<PartitionReport>,
    /// The transactions that were in doubt, or remain incomplete.
    pub transactions: Vec<TransactionReport>,
    catalog: Catalog,
    /// Pairs of a group, and a partition whose keys its copy supplies.
    suppliers: SortedSet<(GroupId, GroupId)>,
    unread: VecDeque<(GroupId, Source)>,
    unsent: BytesMut,
    finished_keys: u64,
}

enum Source {
    Log(Box<Partition>),
    Gossip(Box<convergent::Export>),
}

fn payload(entry: &Entry) -> Bytes {
    if entry.header().kind == Kind::Command { entry.command() } else { Bytes::new() }
}

fn undecodable(group: GroupId, entry: &Entry) -> String {
    format!("entry {} of group {} cannot be decoded; use the release that wrote it", entry.index(), group.0)
}

impl BestCopies {
    /// Notes what the node knows of each group, and keeps the newer catalog.
    pub fn add_catalog(&mut self, node: NodeId, catalog: Catalog) {
        self.versions.extend(catalog.groups().map(|group| ((group.id, node), group.version)));
        self.catalog.adopt(catalog);
    }

    /// Records a surviving replica, and merges its data if it is a gossip replica. A replica that has left the group may still
    /// hold what the `forgotten` events wrote, and the version of this one no longer shows that it was removed.
    pub fn add_replica(
        &mut self,
        group: GroupId,
        node: NodeId,
        generation: Incarnation,
        store: Option<&convergent::Store>,
        forgotten: DotContext,
    ) {
        self.replicas.insert((group, node, generation));
        if let Some(store) = store {
            let merged = self.stores.entry(group).or_insert_with(|| store.clone());
            merged.apply(&store.repair_part(merged.version(), None, usize::MAX).0);
            merged.apply(&convergent::Delta::burying(forgotten));
        }
    }

    /// Whether a log that ends at this term and index is the group's most advanced so far.
    pub fn prefers(&self, group: GroupId, last: (u64, u64)) -> bool {
        self.logs
            .get(&group)
            .is_none_or(|best| best.last < last && !NodeBug::RecoveryTakesFirstLog.is_planted())
    }

    pub fn set_log(&mut self, group: GroupId, last: (u64, u64), partition: Partition, entries: Vec<Entry>) {
        self.logs.insert(group, Log { last, partition, entries, discarded: 0 });
    }

    /// Applies the logs and settles the transactions. `now_ms` is the Unix time.
    ///
    /// # Errors
    /// An entry cannot be decoded, or no node knows the catalog.
    pub fn finish(mut self, now_ms: u64) -> Result<Salvaged, String> {
        self.apply_catalog()?;
        self.logs.retain(|group, _| self.catalog.group(*group).is_some());
        let lossy = self.catalog.groups().filter(|group| self.loss(group) != Loss::Nothing);
        let lossy = lossy.map(|group| group.id).collect();
        let relocations = self.catalog.topology().relocations();
        let is_replaced = |group| self.catalog.group(group).is_none() || relocations.has_retired(group);
        let evidence = transactions::cut(&mut self.logs, &lossy, &is_replaced);
        self.logs
            .iter_mut()
            .try_for_each(|(group, log)| log.apply(*group, &Refusals::of(self.catalog.tables(), *group)))?;
        let transactions = evidence.settle(&mut self.logs, &self.catalog);
        if let Some(split) = self.catalog.topology().split().filter(|split| self.has_copy(split.target)) {
            self.update(&Update::Topology(Change::SwitchSplit(split.target)));
        }
        self.complete_switches();
        self.complete_handovers();
        let suppliers = self.suppliers();
        let partitions = self.reports();
        let keyspaces = layout::summaries(&self.catalog, &|group| self.keys(group));
        let BestCopies { catalog, logs, stores, replicas, .. } = self;
        let voters = || catalog.nodes().iter().filter(|member| catalog.is_voter(member.node_id()));
        let has_survived = |member: &&Member| {
            replicas.contains(&(CATALOG, member.node_id(), Incarnation(member.incarnation)))
        };
        let logs = logs.into_iter().map(|(group, mut log)| {
            log.partition.begin_export(0);
            (group, Source::Log(Box::new(log.partition)))
        });
        let stores = stores
            .iter()
            .map(|(group, store)| (*group, Source::Gossip(Box::new(convergent::Export::new(store, now_ms)))));
        let is_supplier =
            |group: GroupId| suppliers.range((group, GroupId(0))..).next().is_some_and(|it| it.0 == group);
        let mut salvaged = Salvaged {
            members: catalog.data_nodes().cloned().collect(),
            has_catalog_majority: 2 * voters().filter(has_survived).count() > voters().count(),
            has_unfinished_restore: super::marker::is_restore_unfinished(&catalog),
            keyspaces,
            partitions,
            transactions,
            unread: logs.chain(stores).filter(|(group, _)| is_supplier(*group)).collect(),
            unsent: layout::rows(&catalog),
            finished_keys: 0,
            suppliers,
            catalog,
        };
        salvaged.announce_database();
        Ok(salvaged)
    }

    fn apply_catalog(&mut self) -> Result<(), String> {
        for entry in self.logs.remove(&CATALOG).into_iter().flat_map(|log| log.entries) {
            self.catalog
                .apply_entry(entry.index(), &payload(&entry))
                .map_err(|_| undecodable(CATALOG, &entry))?;
        }
        if !self.catalog.is_founded() {
            return Err(String::from(
                "these nodes hold no catalog: their cluster never started, or they never joined it",
            ));
        }
        if !self.catalog.supports(Feature::Keyspaces) {
            self.update(&Update::Upgrade { nodes: self.catalog.nodes().to_vec() });
        }
        Ok(())
    }

    fn update(&mut self, update: &Update) {
        let index = self.catalog.applied_index() + 1;
        self.catalog.apply_entry(index, &update.encode()).expect("it was just encoded");
    }

    fn keys(&self, group: GroupId) -> u64 {
        let of_log = self.logs.get(&group).filter(|_| self.has_copy(group)).map(|log| log.partition.len());
        of_log.or(self.stores.get(&group).map(convergent::Store::key_count)).unwrap_or(0) as u64
    }

    fn survivors(&self, group: &GroupDescriptor) -> Vec<u64> {
        let full = group.replicas.iter().filter(|placement| placement.state != PlacementState::Joining);
        let found = full
            .filter(|placement| self.replicas.contains(&(group.id, placement.node, placement.generation)));
        found.map(|placement| placement.node.0).collect()
    }

    /// Whether a surviving replica's node has missed a change of the group's policy or replicas.
    fn has_missed_change(&self, group: &GroupDescriptor) -> bool {
        let version = |node: u64| self.versions.get(&(group.id, NodeId(node))).copied();
        self.survivors(group).into_iter().any(|node| version(node) != Some(group.version))
    }

    /// Before the logs are applied, this only tells whether anything may be lost.
    #[warn(clippy::wildcard_enum_match_arm)]
    fn loss(&self, group: &GroupDescriptor) -> Loss {
        let policy = &group.policy;
        let replicas = group.replicas.len();
        let survivors = self.survivors(group).len();
        let copies = match policy.replication {
            _ if policy.durability != Durability::Always || group.is_moving() => 0,
            Replication::Raft => replicas / 2 + 1,
            // The chain may have gone on without the survivors.
            Replication::Chain => 1,
            // Earlier writes may have needed fewer ACKS, or have had them from replicas that are gone.
            Replication::LeaderFollower | Replication::Gossip if self.has_missed_change(group) => 1,
            // The removal of a node can leave fewer replicas than ACKS asks for.
            Replication::LeaderFollower | Replication::Gossip => replicas.min(usize::from(policy.acks) + 1),
            _ => unknown_variant(),
        };
        let has_entries = self.logs.get(&group.id).is_some_and(|log| log.last.1 > 0);
        // Such a replica keeps only its last checkpoint, so an empty one may have held any keys.
        let is_unlogged =
            policy.replication == Replication::LeaderFollower && policy.durability == Durability::None;
        if survivors + copies > replicas {
            Loss::Nothing
        } else if self.lacks_moved_keys(group.id) || (is_unlogged && self.keys(group.id) == 0) {
            Loss::Everything
        } else if has_entries || self.keys(group.id) > 0 || survivors > 0 {
            Loss::RecentWrites
        } else {
            Loss::Everything
        }
    }

    fn reports(&self) -> Vec<PartitionReport> {
        let mut reports = Vec::new();
        for keyspace in layout::keyspaces(&self.catalog) {
            for (partition, group) in
                keyspace.groups.iter().filter_map(|id| self.catalog.group(*id)).enumerate()
            {
                let log = self.logs.get(&group.id);
                let unix_ms = |log: &Log| {
                    log.partition.applied_stamp_ms().saturating_sub(log.partition.clock_offset_ms())
                };
                reports.push(PartitionReport {
                    keyspace: keyspace.name.clone(),
                    partition,
                    replication: group.policy.replication.name(),
                    replicas: group.replicas.len(),
                    survivors: self.survivors(group),
                    keys: self.keys(group.id),
                    last_entry_ms: log.map(unix_ms).filter(|ms| *ms > 0),
                    discarded_entries: log.map_or(0, |log| log.discarded),
                    loss: self.loss(group),
                });
            }
        }
        reports
    }
}

impl Log {
    fn apply(&mut self, group: GroupId, refused: &Refusals) -> Result<(), String> {
        refused.prepare(&mut self.partition);
        let applied = self.partition.applied_index();
        for entry in core::mem::take(&mut self.entries).into_iter().filter(|entry| entry.index() > applied) {
            let header = entry.header();
            let bytes = payload(&entry);
            if bytes.is_empty() {
                catch_damage(|| self.partition.skip(header.index, header.stamp_ms))
                    .map_err(|it| it.to_string())?;
                continue;
            }
            let command =
                Command::decode(bytes).ok().filter(|command| command.spec().place() == Place::Partition);
            let command = command.ok_or_else(|| undecodable(group, &entry))?;
            let command = refused.substitute(EntryId::of_logged(&entry), &command).unwrap_or(command);
            let apply = || self.partition.apply(header.index, header.stamp_ms, header.seed, &command);
            catch_damage(apply).map_err(|damage| damage.to_string())?;
        }
        Ok(())
    }
}

impl Salvaged {
    /// The number of keys so far and the next bytes of the stream; `None` at its end.
    pub fn read(&mut self) -> Option<(u64, Bytes)> {
        if !self.unsent.is_empty() {
            return Some((self.finished_keys, self.unsent.split().freeze()));
        }
        let (group, source) = self.unread.front_mut()?;
        let database = layout::database(&self.catalog, *group);
        let owns = |key: &[u8]| {
            self.catalog.resolve(database, key).is_some_and(|owner| self.suppliers.contains(&(*group, owner)))
        };
        let page = match source {
            Source::Log(partition) => {
                partition.spiller().read_ahead();
                partition.export_page(0, PAGE_BYTES, &owns).expect("open until its last page")
            }
            Source::Gossip(export) => export.page(PAGE_BYTES, &owns),
        };
        let keys = self.finished_keys + page.keys;
        if page.is_last {
            self.finished_keys = keys;
            self.unread.pop_front();
            self.announce_database();
        }
        Some((keys, page.bytes))
    }

    /// Describes a failed read of a disk keyspace's value in a partition that is still to be read. Check it before each [`Salvaged::read`].
    #[doc(hidden)]
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.unread.iter().find_map(|(_, source)| match source {
            Source::Log(partition) => {
                let damage = partition.walks().export_damage(0).map(ToString::to_string);
                damage.or_else(|| partition.storage().spill_failure().map(str::to_owned))
            }
            Source::Gossip(_) => None,
        })
    }

    /// The old cluster's named readers.
    #[doc(hidden)]
    #[must_use]
    pub fn readers(&self) -> Vec<FeedReader> {
        consumers::stored_in(&self.catalog).collect()
    }

    fn announce_database(&mut self) {
        if let Some((group, _)) = self.unread.front() {
            put_database(layout::database(&self.catalog, *group), &mut self.unsent);
        }
    }
}
