//! Builds a node from its settings, checkpoints and log.

pub(crate) mod loading;
mod logs;
pub(crate) mod reload;
mod spilling;

use core::fmt;

use bytes::Bytes;
use keypact_catalog::CATALOG;
use keypact_catalog::CLUSTER_NODES_MAX;
use keypact_catalog::Catalog;
use keypact_catalog::Feature;
use keypact_catalog::MANIFEST;
use keypact_catalog::Member;
use keypact_catalog::NODES_MAX;
use keypact_catalog::Refusal;
use keypact_catalog::Roster;
use keypact_coordination::raft;
use keypact_data::internal::spill::{Damage, LinkedFiles};
use keypact_data::{Loader, Partition};
use keypact_log::Kind;
use keypact_protocol::{GroupId, Incarnation, Lsn, Recover, RecoveryError, Wire};
use keypact_replica::{
    Adapter, CheckpointLinks, ExternalCatalog, Groups, HINTS, JOURNAL, Journal, Label, Lifecycle, Loaded,
    MARKS, Manifest, Marks, Recovering, Replica, Setup, StateLoader, begin_founding_raft, begin_recovery,
    empty_partition, group_seed,
};
use keypact_shared::api::config::ConfigError;
use keypact_shared::api::options::NodeOptions;
use keypact_shared::env::Shared;
use keypact_support::sorted::SortedMap;

use crate::Node;

/// Why a node can't start. Nothing was written.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StartError {
    /// The settings don't fit together.
    Config(ConfigError),
    /// A checkpoint does not say what it should.
    Checkpoint {
        /// Whose.
        group: GroupId,
        /// What is wrong with it.
        what: String,
    },
    /// A log record does not say what it should.
    Record {
        /// Its place.
        lsn: Lsn,
        /// What is wrong with it.
        what: String,
    },
    /// The log and the checkpoint contradict each other.
    Recovery(RecoveryError),
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StartError::Config(error) => write!(f, "configuration: {error}"),
            StartError::Checkpoint { group, what } => write!(f, "checkpoint of {group}: {what}"),
            StartError::Record { lsn, what } => write!(f, "log record {lsn}: {what}"),
            StartError::Recovery(error) => error.fmt(f),
        }
    }
}

impl core::error::Error for StartError {}

const UNKNOWN_GROUP: &str =
    "the group is not known to this version, or the manifest (the checkpoint of group 0) is missing";

enum Protocol {
    /// Group 1 or 2, configured by the node's settings.
    Founding(Box<raft::Recovering>),
    Described(Box<dyn Recovering>),
}

#[derive(Default)]
struct GroupRecovery {
    meta: Option<Bytes>,
    loader: Option<StateLoader>,
    partition: Option<Box<Partition>>,
    /// The size of the data in the checkpoint.
    stored_bytes: u64,
    protocol: Option<Protocol>,
    /// Present if marks can follow the checkpoint.
    marks: Option<Marks>,
    /// The memory of the protocol's entries.
    tail_bytes: u64,
    /// Whether entries were applied for a hint that no mark has confirmed, and whether such a hint has turned out wrong.
    relies_on_hint: bool,
    is_spoiled: bool,
    /// An entry has needed a damaged value. The partition is then only a placeholder, and its replica begins in quarantine.
    damage: Option<Damage>,
}

impl Protocol {
    fn recovering(&self) -> &dyn Recovering {
        match self {
            Protocol::Founding(raft) => &**raft,
            Protocol::Described(protocol) => &**protocol,
        }
    }

    fn recovering_mut(&mut self) -> &mut dyn Recovering {
        match self {
            Protocol::Founding(raft) => &mut **raft,
            Protocol::Described(protocol) => &mut **protocol,
        }
    }

    fn replay(&mut self, lsn: Lsn, body: Bytes) -> Result<(), StartError> {
        let bad = |what: String| StartError::Record { lsn, what };
        match self {
            Protocol::Described(protocol) => protocol.replay(lsn, body).map_err(bad),
            Protocol::Founding(raft) => {
                let record = raft::Record::decode(body).map_err(|error| bad(error.to_string()))?;
                Recover::replay(&mut **raft, lsn, record).map_err(StartError::Recovery)
            }
        }
    }

    fn finish(self, durable: Lsn) -> Result<Box<dyn Adapter>, String> {
        match self {
            Protocol::Founding(raft) => Recovering::finish(raft, durable),
            Protocol::Described(protocol) => protocol.finish(durable),
        }
    }
}

/// Builds a node. Give it each group's checkpoint in order of group id, then all log records in order, then call [`NodeRecovery::finish`].
pub struct NodeRecovery {
    options: NodeOptions,
    seed: u64,
    manifest: Manifest,
    /// The catalog stored with the manifest, which describes every listed group.
    described: Catalog,
    /// The catalog in the checkpoint of its own group.
    checkpointed: Catalog,
    groups: SortedMap<GroupId, GroupRecovery>,
    /// The spill files that the linked checkpoints refer to.
    linked_files: Vec<(GroupId, LinkedFiles)>,
    journal: Journal,
    limits: spilling::Limits,
    follows_hints: bool,
    /// The size of all records so far.
    replayed_bytes: u64,
    /// The memory of all protocols' entries.
    tail_bytes: u64,
    /// For each group with a wrong hint, the last record that has contradicted one.
    refuted: SortedMap<GroupId, Lsn>,
    /// The oldest record that the log still has.
    first_lsn: Option<Lsn>,
    /// Dropped groups that still have a checkpoint.
    orphans: Vec<GroupId>,
    /// Nodes named in the catalog's log, committed or not. One of them may be the leader by now.
    mentioned: SortedMap<u64, Member>,
}

// Recovery owns its protocols and shares no state with its caller.
impl core::panic::UnwindSafe for NodeRecovery {}

impl fmt::Debug for NodeRecovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeRecovery of {}", self.options.config.id)
    }
}

impl NodeRecovery {
    /// Begins recovery. All of the node's randomness comes from `seed`, which must differ in every boot.
    ///
    /// # Errors
    /// [`StartError::Config`] if the settings are inconsistent.
    pub fn begin_with(mut options: NodeOptions, seed: u64) -> Result<NodeRecovery, StartError> {
        options.validate().map_err(StartError::Config)?;
        options.format = options.directory_version();
        Ok(NodeRecovery::new(options, seed))
    }

    fn new(options: NodeOptions, seed: u64) -> NodeRecovery {
        NodeRecovery {
            limits: spilling::Limits::new(&options),
            manifest: Manifest::founding(options.config.incarnation),
            options,
            seed,
            described: Catalog::default(),
            checkpointed: Catalog::default(),
            groups: SortedMap::new(),
            linked_files: Vec::new(),
            journal: Journal::default(),
            follows_hints: false,
            replayed_bytes: 0,
            tail_bytes: 0,
            refuted: SortedMap::new(),
            first_lsn: None,
            orphans: Vec::new(),
            mentioned: SortedMap::new(),
        }
    }

    /// Begins a group's newest checkpoint, whose chunks follow.
    ///
    /// # Errors
    /// [`StartError::Checkpoint`] for an unknown group, or a checkpoint out of order.
    pub fn checkpoint(&mut self, group: GroupId, meta: Bytes) -> Result<(), StartError> {
        let bad = |what: &str| StartError::Checkpoint { group, what: what.to_owned() };
        if self.groups.contains_key(&group) || (group == MANIFEST && !self.groups.is_empty()) {
            return Err(bad("it comes twice, or after records"));
        }
        let loader = if group == MANIFEST && Feature::Keyspaces.is_in(self.options.highest_version) {
            self.manifest = Manifest::decode(&meta).ok_or_else(|| bad("the manifest cannot be decoded"))?;
            Some(StateLoader::new(CATALOG))
        } else if self.manifest.was_dropped(group) {
            self.orphans.push(group);
            return Ok(());
        } else {
            self.manifest.entry(group).ok_or_else(|| bad(UNKNOWN_GROUP))?;
            (!self.keeps_own_state(group)).then(|| match group {
                CATALOG => StateLoader::new(CATALOG),
                _ => {
                    let loader = self.spilling(group).map_or_else(Loader::new, spilling::Spilling::loader);
                    let area = &self.options.spill_area;
                    StateLoader::Data(Box::new(
                        loader.with_feed_spills(area.clone()).with_links(area.clone()),
                    ))
                }
            })
        };
        let holds_partition = group > CATALOG && loader.is_some();
        let (label, meta) = if holds_partition { Label::split(meta) } else { (None, meta) };
        let marks = label.map(Marks::after);
        self.groups
            .insert(group, GroupRecovery { meta: Some(meta), loader, marks, ..GroupRecovery::default() });
        Ok(())
    }

    fn spilling(&self, group: GroupId) -> Option<spilling::Spilling> {
        spilling::Spilling::of(group, &self.manifest, &self.described, &self.options)
    }

    fn keeps_own_state(&self, group: GroupId) -> bool {
        self.described.group(group).is_some_and(|group| group.keeps_own_state())
    }

    /// Takes the next chunk of the group's checkpoint.
    ///
    /// # Errors
    /// [`StartError::Checkpoint`] if it cannot be decoded.
    pub fn checkpoint_chunk(&mut self, group: GroupId, chunk: Bytes) -> Result<(), StartError> {
        let result =
            if let Some(loader) = self.groups.get_mut(&group).and_then(|recovery| recovery.loader.as_mut()) {
                match loader {
                    StateLoader::Data(loader) => spilling::load_chunk(loader, chunk),
                    StateLoader::Catalog(_) => loader.chunk(chunk),
                }
            } else if self.manifest.was_dropped(group) {
                Ok(())
            } else if self.keeps_own_state(group)
                && let Protocol::Described(protocol) = self.protocol(group)?
            {
                protocol.chunk(chunk)
            } else {
                Err(String::from("a chunk comes outside a checkpoint"))
            };
        spilling::limit_blocks(&self.options, self.limits);
        result.map_err(|what| StartError::Checkpoint { group, what })
    }

    /// Ends the group's checkpoint.
    ///
    /// # Errors
    /// [`StartError::Checkpoint`] if it is incomplete.
    pub fn checkpoint_end(&mut self, group: GroupId) -> Result<(), StartError> {
        if self.manifest.was_dropped(group) || self.keeps_own_state(group) {
            return Ok(());
        }
        let bad = |what: String| StartError::Checkpoint { group, what };
        let loader = self.groups.get_mut(&group).and_then(|recovery| recovery.loader.take());
        let mut loader = loader.ok_or_else(|| bad(String::from("it ends before it begins")))?;
        let linked_files = match &mut loader {
            StateLoader::Data(loader) => loader.take_linked_files(),
            StateLoader::Catalog(_) => None,
        };
        match loader.finish().map_err(bad)? {
            Loaded::Catalog(catalog) if group == MANIFEST => self.described = *catalog,
            Loaded::Catalog(catalog) => self.checkpointed = *catalog,
            Loaded::Data(mut partition) => {
                let members = self.described.group(group).map_or(&[][..], |descriptor| &descriptor.replicas);
                let is_only_member = matches!(members, [member] if member.node == self.options.config.id);
                partition.spiller().set_only_member(is_only_member);
                let recovery = self.groups.entry(group).or_default();
                recovery.stored_bytes = match linked_files {
                    Some(_) => partition.storage().occupancy().resident_bytes,
                    None => partition.memory_bytes(),
                };
                self.linked_files.extend(linked_files.map(|files| (group, files)));
                recovery.partition = Some(partition);
            }
        }
        Ok(())
    }

    /// What the writer of checkpoints must know of those that were loaded. Call it before [`NodeRecovery::finish`], if the node has a
    /// spill area.
    #[doc(hidden)]
    pub fn take_links(&mut self) -> CheckpointLinks {
        CheckpointLinks::new(&self.options, self.linked_files.drain(..))
    }

    /// Takes the next log record.
    ///
    /// # Errors
    /// [`StartError`] if it cannot be decoded or contradicts earlier ones.
    pub fn replay(&mut self, lsn: Lsn, group: GroupId, body: Bytes) -> Result<(), StartError> {
        let bad = |what: String| StartError::Record { lsn, what };
        self.first_lsn.get_or_insert(lsn);
        self.replayed_bytes += body.len() as u64;
        // A frame has records of many groups, and stays in memory as long as any of them.
        let body = if self.replayed_bytes > self.limits.tail_bytes / 2 {
            Bytes::copy_from_slice(&body)
        } else {
            body
        };
        spilling::limit_blocks(&self.options, self.limits);
        match self.manifest.entry(group) {
            Some(entry) if entry.is_founding || lsn.0 > entry.start_lsn => {}
            None if group == JOURNAL => return self.journal.replay(lsn, body).map_err(bad),
            None if group == HINTS => return self.follow_hint(lsn, &body),
            None if group == MARKS => return self.follow_mark(lsn, body),
            None if !self.manifest.was_dropped(group) => {
                return Err(bad(format!("{group}: {UNKNOWN_GROUP}")));
            }
            // The record belongs to a replica that was dropped.
            _ => return Ok(()),
        }
        if group == CATALOG
            && let Ok(raft::Record::Entry(entry)) = raft::Record::decode(body.clone())
            && entry.header().kind == Kind::Command
        {
            keypact_catalog::members_in_entry(&entry.command(), &mut self.mentioned);
        }
        self.replay_in_group(lsn, group, body)
    }

    /// Ends recovery. The log is durable up to `durable`.
    ///
    /// # Errors
    /// [`StartError`] if a checkpoint is incomplete, or the log is shorter than the manifest says.
    pub fn finish(mut self, durable: Lsn) -> Result<Node, StartError> {
        if let Some((&group, _)) = self.groups.iter().find(|(_, recovery)| recovery.loader.is_some()) {
            return Err(StartError::Checkpoint { group, what: String::from("it is not complete") });
        }
        assert!(
            self.groups.values().all(|it| !it.is_spoiled),
            "the driver has repeated a recovery that a hint spoiled"
        );
        let mut groups =
            Groups::new(self.first_lsn.unwrap_or_default(), durable, self.options.log_segment_bytes);
        for (group, entry) in self.manifest.clone().entries() {
            let start_lsn = Lsn(entry.start_lsn);
            if start_lsn > durable {
                return Err(StartError::Record {
                    lsn: start_lsn,
                    what: String::from("the log ends before this synced record"),
                });
            }
            self.protocol(group)?;
            let GroupRecovery { protocol, partition, marks, stored_bytes, damage, .. } =
                self.groups.remove(&group).unwrap_or_default();
            let protocol = protocol.expect("it was just begun");
            let adapter = protocol.finish(durable).map_err(|what| StartError::Checkpoint { group, what })?;
            let config = &self.options.config;
            let partition = partition.or_else(|| empty_partition(group, self.described.group(group), config));
            let mut replica = Replica::new(
                group,
                Incarnation(entry.generation),
                marks.unwrap_or_else(|| Marks::new(start_lsn)),
                adapter,
                partition,
                config,
            );
            replica.storage.checkpoints.shrinking.on_stored(stored_bytes);
            damage.into_iter().for_each(|damage| replica.stop_at_recovered_damage(&damage));
            groups.insert(replica);
        }
        for (group, refusal) in Refusal::all(self.described.tables()) {
            if let Some(replica) = groups.get_mut(group) {
                replica.quarantine.on_refused(refusal, &mut replica.core);
            }
        }
        groups.journal = self.journal;
        let lifecycle = Lifecycle::new(self.manifest, self.described.revision(), &self.orphans);
        let mut catalog = self.described;
        catalog.adopt(self.checkpointed);
        let roster = initial_roster(&self.options, &catalog, self.mentioned);
        let mut shared = Shared::new(self.options, self.seed, catalog, roster);
        let stopped = groups.iter().filter(|replica| replica.quarantine.entry().is_some());
        shared.stopped.extend(stopped.map(Replica::group));
        Ok(Node::new(shared, groups, lifecycle))
    }

    fn protocol(&mut self, group: GroupId) -> Result<&mut Protocol, StartError> {
        let recovery = self.groups.entry(group).or_default();
        if recovery.protocol.is_none() {
            let bad = |what: String| StartError::Checkpoint { group, what };
            let entry = self.manifest.entry(group).ok_or_else(|| bad(UNKNOWN_GROUP.to_owned()))?;
            let options = &self.options;
            let meta = recovery.meta.clone();
            let seed = group_seed(self.seed, group);
            recovery.protocol = Some(if group == CATALOG && options.external_catalog {
                Protocol::Described(Box::<ExternalCatalog>::default())
            } else if entry.is_founding {
                let raft = begin_founding_raft(&options.config, meta, seed).map_err(StartError::Recovery)?;
                Protocol::Founding(Box::new(raft))
            } else {
                let descriptor = self
                    .described
                    .group(group)
                    .ok_or_else(|| bad(String::from("the manifest does not describe the group")))?;
                let setup =
                    Setup { options, group, descriptor, generation: Incarnation(entry.generation), seed };
                Protocol::Described(begin_recovery(&setup, meta).map_err(bad)?)
            });
        }
        Ok(recovery.protocol.as_mut().expect("it was just begun"))
    }
}

/// The members named by the settings, the catalog and its log. A joining node does not count itself until the catalog does.
fn initial_roster(options: &NodeOptions, catalog: &Catalog, mentioned: SortedMap<u64, Member>) -> Roster {
    let config = &options.config;
    let configured = config.members.iter().filter(|member| config.founder || member.node_id() != config.id);
    let mut roster = Roster::of(configured.cloned().collect());
    roster.merge(catalog.roster());
    let nodes_max = if Feature::Keyspaces.is_in(options.format) { CLUSTER_NODES_MAX } else { NODES_MAX };
    for member in mentioned.into_values().filter(|member| member.node_id() != config.id) {
        if roster.nodes().len() < 2 * nodes_max {
            roster.admit(&member);
        }
    }
    roster
}
