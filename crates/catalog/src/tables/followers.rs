//! The followers that write to the cluster, such as imports, and their epochs (`docs/decisions/0128`).
//!
//! A database has one row once a follower has fenced it. The row's *epoch* is the catalog revision that the last fence has led to, so a
//! command of an earlier epoch was routed by an earlier revision, and replicas can refuse it without knowing who sent it.
//!
//! A group has a row while it awaits a [`LateFence`].

use std::ops::RangeInclusive;

use bytes::Bytes;
use keypact_protocol::GroupId;
use keypact_support::plant::NodeBug;
use keypact_support::sorted::SortedMap;
use serde::{Deserialize, Serialize};

use super::{RecordChange, Table, Tables};
use crate::catalog::{Catalog, DATABASES};
use crate::log::update::Update;

/// The databases that a follower writes to.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Destination {
    All,
    Database(u8),
}

impl Destination {
    pub fn databases(self) -> RangeInclusive<u8> {
        match self {
            Destination::All => 0..=DATABASES as u8 - 1,
            Destination::Database(database) => database..=database,
        }
    }
}

/// One process of a follower. A higher number takes over from a lower one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct FollowerRun {
    pub number: u64,
    /// It is random, and distinguishes a repeated request from another process that has chosen the same number.
    pub ticket: u64,
}

/// The change that begins an epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewEpoch {
    pub destination: Destination,
    /// With `None`, the registered runs stay.
    pub run: Option<FollowerRun>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct Row {
    epoch: u64,
    run: FollowerRun,
}

/// A partition that was unavailable during a fence. No attached connection writes to it until it refuses the earlier epochs too.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LateFence {
    pub group: GroupId,
    pub epoch: u64,
}

impl LateFence {
    /// The length of its key tells it from the row of a database.
    fn row(self) -> (Bytes, Bytes) {
        let key = self.group.0.to_be_bytes().to_vec();
        let value = self.epoch.to_be_bytes().to_vec();
        (key.into(), value.into())
    }

    fn from_row(key: &[u8], value: &[u8]) -> Option<LateFence> {
        let group = GroupId(u64::from_be_bytes(key.try_into().ok()?));
        let epoch = u64::from_be_bytes(value.try_into().ok()?);
        Some(LateFence { group, epoch })
    }

    /// The entry that removes it, unless a later fence has listed the group again.
    pub fn completion(self) -> Bytes {
        let table = Table::Followers;
        let (key, value) = self.row();
        let is_unchanged = RecordChange::ExpectValue { table, key: key.clone(), value: Some(value) };
        Update::Records(vec![is_unchanged, RecordChange::Delete { table, key }]).encode()
    }
}

/// The epoch to which a connection is bound.
#[derive(Clone, Copy, Debug)]
pub struct Attachment {
    pub destination: Destination,
    pub epoch: u64,
}

impl Attachment {
    /// Whether a later epoch has begun.
    pub fn is_fenced(self, catalog: &Catalog) -> bool {
        catalog.followers().epoch(self.destination) > self.epoch
            && !NodeBug::FencedConnectionWrites.is_planted()
    }
}

/// The decoded rows of [`Table::Followers`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Followers {
    databases: SortedMap<u8, Row>,
    /// The epoch that each group has yet to be fenced for.
    late_fences: SortedMap<GroupId, u64>,
}

impl Followers {
    /// For this long after a node has asked to confirm its catalog, it may start a tool's commands that no log can fence.
    pub const TOOL_LEASE_NS: u64 = 2_000_000_000;

    /// How long another node waits for such a lease to end. The holder's clock may be slow, and its own fast.
    pub fn tool_lease_wait_ns(drift_ppm: u64) -> u64 {
        const MILLION: u64 = 1_000_000;
        (Followers::TOOL_LEASE_NS * (MILLION + drift_ppm)).div_ceil(MILLION - drift_ppm)
    }

    pub(crate) fn stored_in(tables: &Tables) -> Followers {
        let mut followers = Followers::default();
        for (key, value) in tables.rows(Table::Followers) {
            if let [database] = key {
                let row = postcard::from_bytes(value).unwrap_or_default();
                followers.databases.insert(*database, row);
            } else if let Some(fence) = LateFence::from_row(key, value) {
                followers.late_fences.insert(fence.group, fence.epoch);
            }
        }
        followers
    }

    fn row(&self, database: u8) -> Row {
        self.databases.get(&database).copied().unwrap_or_default()
    }

    /// The latest epoch of these databases, or 0.
    pub fn epoch(&self, destination: Destination) -> u64 {
        destination.databases().map(|database| self.row(database).epoch).max().unwrap_or(0)
    }

    /// The highest number of a run that is registered for these databases, or 0.
    pub fn last_run(&self, destination: Destination) -> u64 {
        destination.databases().map(|database| self.row(database).run.number).max().unwrap_or(0)
    }

    #[cold]
    pub fn awaits_late_fence(&self, group: GroupId) -> bool {
        self.late_fences.contains_key(&group)
    }

    /// By group.
    pub fn late_fences(&self) -> impl Iterator<Item = LateFence> {
        self.late_fences.iter().map(|(&group, &epoch)| LateFence { group, epoch })
    }

    /// The rows that list these groups as awaiting the fence of the destination's latest epoch.
    pub(crate) fn late_fence_rows(&self, destination: Destination, groups: &[GroupId]) -> Vec<RecordChange> {
        let epoch = self.epoch(destination);
        let rows = groups.iter().map(|&group| LateFence { group, epoch }.row());
        rows.map(|(key, value)| RecordChange::Put { table: Table::Followers, key, value }).collect()
    }

    /// The rows that begin an epoch, or the reason why it is refused.
    pub(crate) fn epoch_rows(&self, change: NewEpoch, epoch: u64) -> Result<Vec<RecordChange>, String> {
        // A client that could skip numbers could leave none for its successors.
        let next = self.last_run(change.destination) + 1;
        if change.run.is_some_and(|run| run.number > next) {
            return Err(format!("the next run has the number {next}"));
        }
        let mut rows = Vec::new();
        for database in change.destination.databases() {
            let registered = self.row(database).run;
            let run = change.run.unwrap_or(registered);
            if run != registered && run.number <= registered.number {
                return Err(format!("run {} has taken over database {database}", registered.number));
            }
            let value = postcard::to_vec(&Row { epoch, run }).expect("a vector takes any length");
            rows.push(RecordChange::put(Table::Followers, &[database], &value));
        }
        Ok(rows)
    }
}
