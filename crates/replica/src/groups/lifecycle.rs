//! Creates and drops replicas so that they match the catalog.
//!
//! ```text
//! create   previous generation fully gone -> manifest lists it, with the durable LSN -> protocol starts
//! drop     protocol stops -> manifest omits it -> checkpoint deleted, log records released
//! ```
//! After a crash at any step, recovery finds either a complete replica or one that it ignores.

use keypact_catalog::{CATALOG, CatalogWriter, Feature, MANIFEST, Member, Refusal, Replication};
use keypact_data::Partition;
use keypact_protocol::{GroupId, Incarnation, Lsn};
use keypact_shared::env::Env;
use keypact_shared::env::notices::Notice;
use keypact_support::sorted::SortedMap;

use super::Groups;
use super::manifest::{Entry, Manifest};
use super::purge::Purge;
use crate::checkpoints::marks::Marks;
use crate::protocols::adapter::{Setup, Step};
use crate::replica::{self, Replica};

/// Checkpoint deletions in flight at once.
const DELETIONS_MAX: usize = 16;
/// How often the manifest records the time while keys can expire without an entry in a log.
const TIME_PERIOD_MS: u64 = 10_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum DropStep {
    /// The durable manifest may still list it, so recovery needs its records from this one on.
    Stopped(Lsn),
    Unlisted,
    Deleting,
    Deleted,
}

#[derive(Debug)]
struct Dropped {
    step: DropStep,
    last_lsn: Lsn,
}

/// A manifest on its way to disk.
struct Write {
    manifest: Manifest,
    revision: u64,
    chunks: CatalogWriter,
    refusals: Vec<(GroupId, Refusal)>,
}

pub struct Lifecycle {
    /// What the next manifest will list.
    manifest: Manifest,
    is_dirty: bool,
    write: Option<Write>,
    /// The catalog revision that the replicas were last matched to; `None` forces another pass.
    reconciled_revision: Option<u64>,
    persisted_revision: u64,
    /// The time at which the need to record it was last examined.
    time_examined_ms: u64,
    dropped: SortedMap<GroupId, Dropped>,
    purge: Purge,
    /// Stands for the partition of a group that has none here.
    empty: Partition,
}

/// Each group has its own seed, or all would time out together.
pub fn group_seed(boot_id: u64, group: GroupId) -> u64 {
    boot_id ^ group.0.wrapping_mul(0x9E37_79B9_7F4A_7C15)
}

impl Lifecycle {
    /// `orphans` are dropped groups whose checkpoints still exist.
    pub fn new(manifest: Manifest, persisted_revision: u64, orphans: &[GroupId]) -> Lifecycle {
        let orphan = |group: &GroupId| (*group, Dropped { step: DropStep::Unlisted, last_lsn: Lsn::ZERO });
        Lifecycle {
            manifest,
            is_dirty: false,
            write: None,
            reconciled_revision: None,
            persisted_revision,
            time_examined_ms: 0,
            dropped: orphans.iter().map(orphan).collect(),
            purge: Purge::default(),
            empty: Partition::new([0; 16]),
        }
    }

    /// The catalog revision of the durable manifest.
    pub fn persisted_revision(&self) -> u64 {
        self.persisted_revision
    }

    pub fn recorded_time_ms(&self) -> u64 {
        self.manifest.time_ms
    }

    /// Keeps the recorded time recent, or a node that restarts alone would show keys again that expired long ago.
    pub fn record_time_if_due(&mut self, groups: &Groups, env: &Env<'_>) {
        let time_ms = env.shared.peers.clock.passed_ms();
        if time_ms.abs_diff(self.time_examined_ms) < TIME_PERIOD_MS || self.manifest.time_ms == 0 {
            return;
        }
        self.time_examined_ms = time_ms;
        let is_needed = groups.iter().any(|replica| replica.core.expires_without_log());
        let was_set_back = time_ms < self.manifest.time_ms;
        self.is_dirty |= (is_needed || was_set_back) && !env.shared.disks.is_own_exhausted();
    }

    pub fn empty_partition(&self) -> &Partition {
        &self.empty
    }

    /// Whether the manifest is being written. Changes to users and keyspaces are answered only after that.
    pub fn is_writing_manifest(&self) -> bool {
        self.write.is_some()
    }

    /// The oldest record needed by a replica that has stopped but could still be recovered.
    pub fn oldest_needed_lsn(&self) -> Option<Lsn> {
        let needed =
            |dropped: &Dropped| if let DropStep::Stopped(lsn) = dropped.step { Some(lsn) } else { None };
        self.dropped.values().filter_map(needed).min()
    }

    /// Takes the next steps. O(1) unless the catalog changed or replicas are being dropped.
    pub fn advance(&mut self, groups: &mut Groups, env: &mut Env<'_>) {
        if !self.dropped.is_empty() {
            self.advance_drops(groups.durable(), env);
        }
        let revision = env.shared.catalog.revision();
        if revision == 0 {
            return;
        }
        if self.reconciled_revision.replace(revision) != Some(revision) {
            self.reconcile(groups, env);
        }
        let is_outdated = self.is_dirty || revision != self.persisted_revision;
        if self.write.is_none() && is_outdated {
            self.is_dirty = false;
            if env.shared.catalog.supports(Feature::ClusterTime) {
                self.manifest.time_ms = env.shared.peers.clock.passed_ms();
            }
            let chunks = CatalogWriter::new(&env.shared.catalog);
            let refusals = Refusal::all(env.shared.catalog.tables()).collect();
            self.write = Some(Write { manifest: self.manifest.clone(), revision, chunks, refusals });
            env.io.checkpoint_begin(MANIFEST, self.manifest.encode());
        }
    }

    fn reconcile(&mut self, groups: &mut Groups, env: &mut Env<'_>) {
        let version = env.shared.catalog.version();
        let highest = env.shared.options.highest_version;
        if version > highest {
            env.shared.fatal = Some(format!(
                "the cluster is at version {version}, but this node is limited to version {highest}"
            ));
            return;
        }
        let node = env.id();
        let incarnation = env.config().incarnation;
        let is_listed =
            env.shared.catalog.roster().node(node).is_some_and(|own| own.incarnation == incarnation.0);
        if is_listed && env.shared.options.gateway != env.shared.catalog.topology().is_gateway(node) {
            env.shared.fatal = Some("the setting `gateway` differs from how this node has joined".to_owned());
            return;
        }
        let entries: Vec<(GroupId, Entry)> =
            self.manifest.entries().filter(|(group, _)| *group != CATALOG).collect();
        for (group, entry) in entries {
            if env.shared.catalog.topology().is_retired(group, node, Incarnation(entry.generation)) {
                self.stop(group, groups, env);
            } else if let Some(replica) = groups.activate(group, env.shared) {
                replica.reconfigure(env);
            }
        }
        let catalog = &env.shared.catalog;
        for (descriptor, placement) in catalog.topology().placed_on(node, incarnation) {
            if self.manifest.entry(descriptor.id).is_none() && !self.dropped.contains_key(&descriptor.id) {
                self.manifest.add(descriptor.id, placement.generation, groups.durable());
                self.is_dirty = true;
            }
        }
        let members =
            catalog.topology().placed_on(node, incarnation).flat_map(|(descriptor, _)| &descriptor.replicas);
        // A gateway must notice a leader's silence as soon as the leader's followers do.
        let leaders = catalog.data_nodes().filter(|_| env.shared.options.gateway).map(Member::node_id);
        // Any voter may come to lead the catalog, where only pings reveal a failure in a group that has stopped renewing its leases.
        let watches_quiet_groups = catalog.is_voter(node)
            && env.shared.options.quiesce_after_ms > 0
            && catalog.groups().nth(env.shared.options.quiesce_all_above_groups).is_some();
        let watched = catalog
            .groups()
            .filter(|group| {
                watches_quiet_groups
                    && matches!(group.policy.replication, Replication::Chain | Replication::LeaderFollower)
            })
            .flat_map(|group| &group.replicas);
        let neighbors = members
            .chain(watched)
            .map(|placement| placement.node)
            .chain(leaders)
            .filter(|id| *id != node)
            .collect();
        env.shared.peers.set_neighbors(neighbors, env.context.now_ns);
        env.shared.routes_changed = true;
        self.is_dirty |= self.purge.follow_catalog(&mut self.manifest, env);
    }

    pub fn continue_purge(&mut self, groups: &mut Groups, env: &mut Env<'_>) {
        // A replica that is being dropped may have records that are not yet in a file.
        let may_begin = self.dropped.is_empty() && !groups.holds.may_have_excluded_feed;
        self.purge.advance(may_begin, groups, env);
    }

    pub fn on_log_damaged(&mut self, groups: &mut Groups, env: &mut Env<'_>) {
        for group in &env.shared.stopped {
            groups.get_mut(*group).into_iter().for_each(|replica| replica.quarantine.on_log_damaged());
        }
        self.purge.on_log_damaged(env);
    }

    pub fn on_manifest_damaged(&mut self) {
        self.is_dirty |= self.write.is_none();
    }

    pub fn on_purge_begun(&mut self, last: Option<Lsn>, env: &mut Env<'_>) {
        self.purge.on_begun(last, env);
    }

    pub fn on_purge_finished(&mut self, env: &mut Env<'_>) {
        self.purge.on_finished(&mut self.manifest, env);
        self.is_dirty = true;
    }

    fn stop(&mut self, group: GroupId, groups: &mut Groups, env: &mut Env<'_>) {
        self.manifest.remove(group);
        self.is_dirty = true;
        let mut dropped = Dropped { step: DropStep::Stopped(groups.durable()), last_lsn: Lsn::ZERO };
        if let Some(replica) = groups.remove(group) {
            dropped = Dropped {
                step: DropStep::Stopped(replica.storage.oldest_needed_lsn(&replica.core)),
                last_lsn: replica.core.last_lsn(),
            };
            replica.stop(env);
            env.shared.budgets.moves.forget(group);
            env.shared.budgets.end_checkpoint(group, env.io);
            env.notify_all(Notice::Leadership { group });
            env.log_group("replica", group, format_args!("dropped the local replica"));
        }
        assert!(
            self.dropped.insert(group, dropped).is_none(),
            "a generation starts after the previous one is gone"
        );
    }

    fn advance_drops(&mut self, durable: Lsn, env: &mut Env<'_>) {
        let count = self.dropped.len();
        self.dropped.retain(|_, dropped| dropped.step != DropStep::Deleted || dropped.last_lsn > durable);
        if self.dropped.len() < count {
            // A new generation may have been waiting for this.
            let catalog = &env.shared.catalog;
            let node = env.id();
            if catalog
                .topology()
                .placed_on(node, env.config().incarnation)
                .any(|(group, _)| self.manifest.entry(group.id).is_none())
            {
                self.reconciled_revision = None;
            }
        }
        let deleting = self.dropped.values().filter(|dropped| dropped.step == DropStep::Deleting).count();
        let unlisted = self.dropped.iter_mut().filter(|(_, dropped)| dropped.step == DropStep::Unlisted);
        for (group, dropped) in unlisted.take(DELETIONS_MAX - deleting) {
            dropped.step = DropStep::Deleting;
            env.io.checkpoint_delete(*group);
        }
    }

    pub fn on_checkpoint_deleted(&mut self, group: GroupId) {
        if let Some(dropped) = self.dropped.get_mut(&group) {
            assert!(dropped.step == DropStep::Deleting, "a checkpoint is deleted only on request");
            dropped.step = DropStep::Deleted;
        }
    }

    pub fn write_manifest_chunk(&mut self, env: &mut Env<'_>) {
        match self.write.as_mut().map(|write| write.chunks.next()) {
            Some(Some(chunk)) => env.io.checkpoint_chunk(MANIFEST, chunk),
            Some(None) => env.io.checkpoint_finish(MANIFEST),
            None => {}
        }
    }

    pub fn on_manifest_durable(&mut self, groups: &mut Groups, env: &mut Env<'_>) {
        // The catalog may have retired a listed replica earlier in this batch.
        self.advance(groups, env);
        let Some(Write { manifest, revision, refusals, .. }) = self.write.take() else { return };
        self.persisted_revision = revision;
        for (group, dropped) in &mut self.dropped {
            if matches!(dropped.step, DropStep::Stopped(_)) && manifest.entry(*group).is_none() {
                dropped.step = DropStep::Unlisted;
                env.shared.budgets.note_log_released();
            }
        }
        for (group, entry) in manifest.entries() {
            if groups.get(group).is_none()
                && self.manifest.entry(group) == Some(entry)
                && let Err(reason) = start(group, entry, groups, env)
            {
                let name = env.shared.partition_name(group);
                env.shared.fatal = Some(format!("cannot create a replica of {name}: {reason}"));
            }
        }
        // A replica may skip an entry only now that recovery would skip it too.
        for (group, refusal) in refusals {
            if let Some(replica) = groups.get_mut(group) {
                replica.quarantine.on_refused(refusal, &mut replica.core);
            }
        }
    }
}

fn start(group: GroupId, entry: Entry, groups: &mut Groups, env: &mut Env<'_>) -> Result<(), String> {
    let descriptor = env.shared.catalog.group(group).ok_or("the catalog does not describe it")?;
    let options = &env.shared.options;
    let generation = Incarnation(entry.generation);
    let seed = group_seed(env.shared.boot_id, group).wrapping_add(entry.generation);
    let setup = Setup { options, group, descriptor, generation, seed };
    let adapter = replica::begin_recovery(&setup, None)?.finish(groups.durable())?;
    let partition = replica::empty_partition(group, Some(descriptor), &options.config);
    let marks = Marks::new(groups.durable());
    groups.insert(Replica::new(group, generation, marks, adapter, partition, &options.config));
    let replica = groups.activate(group, env.shared).expect("it was just inserted");
    replica.step(Step::Start, env);
    replica.reconfigure(env);
    env.notify_all(Notice::Leadership { group });
    env.log_group("replica", group, format_args!("created a local replica"));
    Ok(())
}
