//! The rows of [`Table::Refusals`].
//!
//! ```text
//! remedy             key                      value
//! Skip               group, entry             empty
//! SkipWithResends    group, entry             1
//! ExpirePlainly      group, entry, key        empty
//! ```
//! Invariant: a row never changes, because replicas may have skipped its entry already.

use bytes::Bytes;
use keypact_data::internal::quarantine::{expire_plainly, refusal_of, refusal_with_resends};
use keypact_data::{Command, Partition};
use keypact_protocol::{Delivery, GroupId};
use serde::{Deserialize, Serialize};

use super::{RecordChange, Table, Tables};

/// Identifies an entry within its group. The index alone would not, because a failover of a leader-follower group can reuse it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EntryId {
    pub index: u64,
    stamp_ms: u64,
    seed: u64,
}

impl EntryId {
    pub fn of(delivery: &Delivery) -> EntryId {
        EntryId { index: delivery.index, stamp_ms: delivery.stamp_ms, seed: delivery.seed }
    }

    pub fn of_logged(entry: &keypact_log::Entry) -> EntryId {
        let header = entry.header();
        EntryId { index: header.index, stamp_ms: header.stamp_ms, seed: header.seed }
    }

    /// For an entry that is no longer in memory.
    pub fn unknown_at(index: u64) -> EntryId {
        EntryId { index, stamp_ms: 0, seed: 0 }
    }
}

/// How replicas get past an entry. All but the first need [`Feature::Remedies`](crate::version::Feature::Remedies).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Remedy {
    /// They apply an error in its place.
    Skip,
    /// They also keep that error for the resends of its scripts, and under its `ONCE` tokens.
    SkipWithResends,
    /// They apply it, and give the key with this number a plain expiry, now and later.
    ExpirePlainly(u64),
}

/// What an operator has decided about an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Refusal {
    pub entry: EntryId,
    pub remedy: Remedy,
}

impl Refusal {
    /// The refusals of all groups.
    pub fn all(tables: &Tables) -> impl Iterator<Item = (GroupId, Refusal)> {
        tables.rows(Table::Refusals).filter_map(|(key, value)| Refusal::decode(key, value))
    }

    fn key(self, group: GroupId) -> Bytes {
        let key = match self.remedy {
            Remedy::Skip | Remedy::SkipWithResends => postcard::to_vec(&(group.0, self.entry)),
            Remedy::ExpirePlainly(key) => postcard::to_vec(&(group.0, self.entry, key)),
        };
        key.expect("a vector takes any length").into()
    }

    /// The change that stores it.
    pub fn put(self, group: GroupId) -> RecordChange {
        let value: &[u8] = if self.remedy == Remedy::SkipWithResends { &[1] } else { &[] };
        RecordChange::Put { table: Table::Refusals, key: self.key(group), value: Bytes::from_static(value) }
    }

    /// The condition that no other refusal has taken its row.
    pub fn expect_absent(self, group: GroupId) -> RecordChange {
        RecordChange::ExpectValue { table: Table::Refusals, key: self.key(group), value: None }
    }

    fn decode(key: &[u8], value: &[u8]) -> Option<(GroupId, Refusal)> {
        let ((group, entry), rest) = postcard::take_from_bytes(key).ok()?;
        let remedy = match (rest, value) {
            ([], []) => Remedy::Skip,
            ([], _) => Remedy::SkipWithResends,
            _ => Remedy::ExpirePlainly(postcard::from_bytes(rest).ok()?),
        };
        Some((GroupId(group), Refusal { entry, remedy }))
    }

    /// Whether it addresses a panic in this entry, which was in the expiry of the key with that number if there is one.
    pub fn covers(self, entry: EntryId, expiry: Option<u64>) -> bool {
        match self.remedy {
            Remedy::Skip | Remedy::SkipWithResends => self.entry == entry && expiry.is_none(),
            Remedy::ExpirePlainly(key) => expiry == Some(key),
        }
    }
}

/// The refusals of one group.
#[derive(Clone, Debug, Default)]
pub struct Refusals(Vec<Refusal>);

impl Refusals {
    pub fn of(tables: &Tables, group: GroupId) -> Refusals {
        let of_group = Refusal::all(tables).filter(|(other, _)| *other == group);
        Refusals(of_group.map(|(_, refusal)| refusal).collect())
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether it is new.
    pub fn add(&mut self, refusal: Refusal) -> bool {
        let is_new = !self.0.contains(&refusal);
        if is_new {
            self.0.push(refusal);
        }
        is_new
    }

    pub fn has_index(&self, index: u64) -> bool {
        self.0.iter().any(|refusal| refusal.entry.index == index)
    }

    /// See [`Refusal::covers`].
    pub fn covering(&self, entry: EntryId, expiry: Option<u64>) -> Option<Refusal> {
        self.0.iter().copied().find(|refusal| refusal.covers(entry, expiry))
    }

    /// What is applied in place of the entry's command, if that is skipped.
    pub fn substitute(&self, entry: EntryId, command: &Command) -> Option<Command> {
        let has_resends = self.covering(entry, None)?.remedy == Remedy::SkipWithResends;
        Some(if has_resends { refusal_with_resends(command) } else { refusal_of(command) })
    }

    /// Tells a partition which of its keys have a plain expiry.
    pub fn prepare(&self, partition: &mut Partition) {
        for refusal in &self.0 {
            if let Remedy::ExpirePlainly(key) = refusal.remedy {
                expire_plainly(partition, key);
            }
        }
    }
}
