//! What a batch of scripts knows about its node: a snapshot, so that the batch can run on any thread.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use keypact_catalog::{Routes, topic_of};
use keypact_data::internal::glob::Budget;
use keypact_data::internal::{Capacity, DiskCredit, LogEnd};
use keypact_data::script::{Attempt, Environment};
use keypact_data::{Command, Limits};
use keypact_protocol::GroupId;
use keypact_resp::ErrorReply;
use keypact_support::plant::NodeBug;
use keypact_support::sorted::SortedSet;

/// What an entry may have beside the largest value.
const ENTRY_MARGIN_BYTES: usize = 32 << 10;

#[derive(Clone, Copy, Debug)]
pub enum SubscriptionKind {
    Channel,
    Pattern,
    Shard,
}

impl SubscriptionKind {
    pub fn of(publish: &Command) -> SubscriptionKind {
        if publish.spec().name == "spublish" { SubscriptionKind::Shard } else { SubscriptionKind::Channel }
    }
}

/// How many of this node's clients subscribe to each name, by [`SubscriptionKind`].
#[derive(Clone, Default)]
pub struct Audience([BTreeMap<Bytes, usize>; 3]);

impl Audience {
    pub fn set(&mut self, kind: SubscriptionKind, name: Bytes, subscribers: usize) {
        match subscribers {
            0 => self.0[kind as usize].remove(&name),
            _ => self.0[kind as usize].insert(name, subscribers),
        };
    }

    fn count(&self, kind: SubscriptionKind, channel: &[u8]) -> usize {
        let direct = self.0[kind as usize].get(channel).copied().unwrap_or(0);
        let patterns = self.0[SubscriptionKind::Pattern as usize].iter();
        let patterns = patterns.take_while(|_| matches!(kind, SubscriptionKind::Channel));
        direct
            + patterns
                .filter(|(pattern, _)| Budget::default().matches(pattern, channel) == Ok(true))
                .map(|(_, n)| n)
                .sum::<usize>()
    }
}

pub(super) struct Scope {
    pub(super) routes: Arc<Routes>,
    pub(super) topics: Arc<SortedSet<Bytes>>,
    pub(super) audience: Arc<Audience>,
    pub(super) group: GroupId,
    pub(super) database: u8,
    /// The database has no keyspace, so one empty partition stands for all of it.
    pub(super) is_unused: bool,
    /// The name of the group's keyspace, if that has no other partition.
    pub(super) sole_partition_of: Option<String>,
    pub(super) value_limit_bytes: usize,
    pub(super) allows_large_values: bool,
    pub(super) capacity: Capacity,
    pub(super) headroom_bytes: usize,
    pub(super) kept_reply_bytes_max: usize,
    pub(super) is_out_of_memory: bool,
    pub(super) disk_credit: Option<DiskCredit>,
    pub(super) is_monitored: bool,
    pub(super) attempt: Attempt,
    pub(super) cluster_version: u32,
    pub(super) log_end: Option<LogEnd>,
    pub(super) keeps_outcome: bool,
}

impl Scope {
    pub(super) fn limit_to_one_entry(&mut self) {
        self.capacity.write_bytes = self.value_limit_bytes + ENTRY_MARGIN_BYTES;
        self.capacity.part_bytes = usize::MAX;
    }
}

impl Environment for Scope {
    fn is_local(&self, command: &Command) -> bool {
        let spans_keyspace = command.spec().is_keyspace_wide() || command.reads_undeclared_keys();
        let is_here =
            |key: &[u8]| self.is_unused || self.routes.resolve(self.database, key) == Some(self.group);
        if let Some(key) = command.sole_key() {
            return is_here(key);
        }
        let sole_partition_of = self.sole_partition_of.as_deref().map(str::as_bytes);
        (sole_partition_of.is_some() || !spans_keyspace)
            && (command.spec().name != "keyrange" || sole_partition_of == command.argument(1))
            && command.sort_prefixes().iter().all(|prefix| is_here(prefix.as_slice()))
            && command.keys().all(is_here)
    }

    fn database(&self) -> u8 {
        self.database
    }

    fn is_out_of_memory(&self) -> bool {
        self.is_out_of_memory
    }

    fn disk_credit(&self) -> Option<&DiskCredit> {
        self.disk_credit.as_ref()
    }

    fn allows_large_values(&self) -> bool {
        self.allows_large_values
    }

    fn value_limits(&self) -> Limits {
        Limits { max_value_bytes: self.value_limit_bytes as u32 }
    }

    fn cluster_version(&self) -> u32 {
        self.cluster_version
    }

    fn splits_transactions(&self) -> bool {
        NodeBug::RefusalSplitsTransaction.is_planted()
    }

    fn is_monitored(&self) -> bool {
        self.is_monitored
    }

    fn attempt(&self) -> Attempt {
        self.attempt
    }

    fn capacity(&self) -> Option<Capacity> {
        Some(self.capacity)
    }

    fn headroom_bytes(&self) -> usize {
        self.headroom_bytes
    }

    fn kept_reply_bytes_max(&self) -> usize {
        self.kept_reply_bytes_max
    }

    fn log_end(&self) -> Option<LogEnd> {
        self.log_end
    }

    fn keeps_outcome(&self) -> bool {
        self.keeps_outcome
    }

    /// A topic may refuse a message, and by then the script has committed.
    fn check_publish(&self, publish: &Command) -> Result<(), ErrorReply> {
        let reason = "a script cannot publish to a topic; queue the script and the PUBLISH in one MULTI";
        let channel = publish.argument(1).filter(|_| publish.spec().name == "publish");
        match channel.is_some_and(|channel| self.topics.contains(topic_of(channel))) {
            true => Err(ErrorReply::fixed("UNSUPPORTED", reason)),
            false => Ok(()),
        }
    }

    fn receivers(&self, publish: &Command) -> usize {
        self.audience.count(SubscriptionKind::of(publish), publish.argument(1).unwrap_or_default())
    }
}
