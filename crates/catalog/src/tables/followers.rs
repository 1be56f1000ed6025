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
use serde::{Deserialize, Serialize};

use super::{RecordChange, Table};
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

#[derive(Default, Serialize, Deserialize)]
struct Row {
    epoch: u64,
    run: FollowerRun,
}

impl Row {
    fn of(catalog: &Catalog, database: u8) -> Row {
        let stored = catalog.record(Table::Followers, &[database]);
        stored.and_then(|bytes| postcard::from_bytes(bytes).ok()).unwrap_or_default()
    }
}

/// A partition that was unavailable during a fence. No attached connection writes to it until it refuses the earlier epochs too.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LateFence {
    pub group: GroupId,
    pub epoch: u64,
}

impl LateFence {
    /// Its length tells it from the key of a database.
    fn key(group: GroupId) -> [u8; 8] {
        group.0.to_be_bytes()
    }

    fn row(self) -> (Bytes, Bytes) {
        (LateFence::key(self.group).to_vec().into(), self.epoch.to_be_bytes().to_vec().into())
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
        catalog.follower_epoch(self.destination) > self.epoch && !NodeBug::FencedConnectionWrites.is_planted()
    }
}

impl Catalog {
    /// For this long after a node has asked to confirm its catalog, it may start a tool's commands that no log can fence.
    #[doc(hidden)]
    pub const TOOL_LEASE_NS: u64 = 2_000_000_000;

    /// How long another node waits for such a lease to end. The holder's clock may be slow, and its own fast.
    #[doc(hidden)]
    pub fn tool_lease_wait_ns(drift_ppm: u64) -> u64 {
        const MILLION: u64 = 1_000_000;
        (Catalog::TOOL_LEASE_NS * (MILLION + drift_ppm)).div_ceil(MILLION - drift_ppm)
    }

    /// The latest epoch of these databases, or 0.
    #[doc(hidden)]
    pub fn follower_epoch(&self, destination: Destination) -> u64 {
        destination.databases().map(|database| Row::of(self, database).epoch).max().unwrap_or(0)
    }

    /// The same for a group's database.
    #[doc(hidden)]
    pub fn follower_epoch_of(&self, group: GroupId) -> u64 {
        let keyspace = self.group(group).and_then(|group| self.keyspace(group.keyspace));
        keyspace.map_or(0, |keyspace| Row::of(self, self.database_of(keyspace)).epoch)
    }

    /// The highest number of a run that is registered for these databases, or 0.
    #[doc(hidden)]
    pub fn follower_run(&self, destination: Destination) -> u64 {
        destination.databases().map(|database| Row::of(self, database).run.number).max().unwrap_or(0)
    }

    #[cold]
    #[doc(hidden)]
    pub fn awaits_late_fence(&self, group: GroupId) -> bool {
        self.record(Table::Followers, &LateFence::key(group)).is_some()
    }

    #[doc(hidden)]
    pub fn late_fences(&self) -> impl Iterator<Item = LateFence> {
        let number = |bytes: &[u8]| bytes.try_into().ok().map(u64::from_be_bytes);
        self.records(Table::Followers).filter_map(move |(key, value)| {
            Some(LateFence { group: GroupId(number(key)?), epoch: number(value)? })
        })
    }

    /// It begins an epoch, by which a tool knows whether a node has the list. The caller raises the revision next.
    pub(crate) fn defer_fences(
        &mut self,
        destination: Destination,
        groups: &[GroupId],
    ) -> Result<(), String> {
        self.begin_epoch(NewEpoch { destination, run: None })?;
        let epoch = self.follower_epoch(destination);
        let rows = groups.iter().map(|&group| LateFence { group, epoch }.row());
        let changes = rows.map(|(key, value)| RecordChange::Put { table: Table::Followers, key, value });
        self.records.apply(changes.collect());
        Ok(())
    }

    /// The caller raises the revision next.
    pub(crate) fn begin_epoch(&mut self, NewEpoch { destination, run }: NewEpoch) -> Result<(), String> {
        // A client that could skip numbers could leave none for its successors.
        let next = self.follower_run(destination) + 1;
        if run.is_some_and(|run| run.number > next) {
            return Err(format!("the next run has the number {next}"));
        }
        let mut changes = Vec::new();
        for database in destination.databases() {
            let registered = Row::of(self, database).run;
            let run = run.unwrap_or(registered);
            if run != registered && run.number <= registered.number {
                return Err(format!("run {} has taken over database {database}", registered.number));
            }
            let row = Row { epoch: self.revision() + 1, run };
            changes.push(RecordChange::Put {
                table: Table::Followers,
                key: Bytes::copy_from_slice(&[database]),
                value: postcard::to_allocvec(&row).expect("a vector takes any length").into(),
            });
        }
        self.records.apply(changes);
        Ok(())
    }
}
