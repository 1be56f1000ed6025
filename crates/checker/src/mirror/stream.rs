//! Streams and their consumer groups.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use super::values::{ChangeError, Text, Values};

/// Milliseconds and a sequence number, written as `5-1`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct StreamId(u64, u64);

impl FromStr for StreamId {
    type Err = ChangeError;

    fn from_str(text: &str) -> Result<StreamId, ChangeError> {
        let parse = |(time, number): (&str, &str)| Some(StreamId(time.parse().ok()?, number.parse().ok()?));
        text.split_once('-').and_then(parse).ok_or(ChangeError::Syntax)
    }
}

/// An entry that was delivered and not acknowledged.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct PendingEntry {
    /// Empty after `XNACK`.
    pub consumer: Text,
    /// In Unix milliseconds; 0 after `XNACK`.
    pub delivered_ms: u64,
    /// How often it was delivered.
    pub deliveries: u64,
}

/// A consumer group.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct ConsumerGroup {
    /// The last entry that was delivered.
    pub last: StreamId,
    /// The number of entries up to `last`, if it is known.
    pub entries_read: Option<u64>,
    /// The names of its consumers.
    pub consumers: BTreeSet<Text>,
    /// By the id of the entry, which may have been deleted.
    pub pending: BTreeMap<StreamId, PendingEntry>,
}

/// A stream.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Stream {
    /// Each entry's fields and values, alternating.
    pub entries: BTreeMap<StreamId, Vec<Text>>,
    /// New entries must have a higher id.
    pub last: StreamId,
    /// The number of entries that were ever added.
    pub added: u64,
    /// The highest id that `XDEL` has removed.
    pub max_deleted: StreamId,
    /// The settings of `XCFGSET`: a duration in seconds, and a number of messages.
    pub deduplication: (u64, u64),
    /// By name.
    pub groups: BTreeMap<Text, ConsumerGroup>,
}

impl Default for Stream {
    fn default() -> Stream {
        Stream {
            entries: BTreeMap::new(),
            last: StreamId::default(),
            added: 0,
            max_deleted: StreamId::default(),
            deduplication: (100, 100),
            groups: BTreeMap::new(),
        }
    }
}

fn require(holds: bool) -> Result<(), ChangeError> {
    if holds { Ok(()) } else { Err(ChangeError::Conflict) }
}

impl Stream {
    pub(super) fn apply(&mut self, operation: &str, values: &mut Values<'_>) -> Result<(), ChangeError> {
        match operation {
            "xadd" => {
                let id = values.parse()?;
                require(id > self.last)?;
                self.entries.insert(id, values.repeated(|pair| Ok([pair.text()?, pair.text()?]))?.concat());
                (self.last, self.added) = (id, self.added + 1);
            }
            "xtrim" => {
                let length: usize = values.after("MAXLEN")?.parse()?;
                (length..self.entries.len()).for_each(|_| _ = self.entries.pop_first());
            }
            "xdel" => {
                for id in values.repeated(Values::parse)? {
                    if self.entries.remove(&id).is_some() {
                        self.max_deleted = self.max_deleted.max(id);
                    }
                }
            }
            "xsetid" => self.set_id(values)?,
            "xcfgset" => {
                self.deduplication =
                    (values.after("IDMP-DURATION")?.parse()?, values.after("IDMP-MAXSIZE")?.parse()?);
            }
            "xgroup create" => {
                let (name, last) = (values.text()?, values.parse()?);
                let entries_read = entries_read(values.after("MKSTREAM")?)?;
                let group = ConsumerGroup { last, entries_read, ..ConsumerGroup::default() };
                require(self.groups.insert(name, group).is_none())?;
            }
            "xgroup destroy" => require(self.groups.remove(&values.text()?).is_some())?,
            _ => {
                let group = self.groups.get_mut(&values.text()?).ok_or(ChangeError::Conflict)?;
                group.apply(operation, values, |id| self.entries.contains_key(id))?;
            }
        }
        Ok(())
    }

    fn set_id(&mut self, values: &mut Values<'_>) -> Result<(), ChangeError> {
        (self.last, self.added) = (values.parse()?, values.after("ENTRIESADDED")?.parse()?);
        let max_deleted = values.after("MAXDELETEDID")?.parse()?;
        require(self.last >= self.max_deleted.max(max_deleted) && self.added >= self.entries.len() as u64)?;
        // Redis takes 0-0 to mean that the option is absent.
        if max_deleted != StreamId::default() {
            self.max_deleted = max_deleted;
        }
        require(self.entries.last_key_value().is_none_or(|(newest, _)| *newest <= self.last))
    }
}

fn entries_read(values: &mut Values<'_>) -> Result<Option<u64>, ChangeError> {
    Ok(u64::try_from(values.after("ENTRIESREAD")?.parse::<i64>()?).ok())
}

impl ConsumerGroup {
    fn apply(
        &mut self,
        operation: &str,
        values: &mut Values<'_>,
        is_in_stream: impl Fn(&StreamId) -> bool,
    ) -> Result<(), ChangeError> {
        match operation {
            "xgroup setid" => (self.last, self.entries_read) = (values.parse()?, entries_read(values)?),
            "xgroup createconsumer" => _ = self.consumers.insert(values.text()?),
            "xgroup delconsumer" => {
                let consumer = values.text()?;
                self.consumers.remove(&consumer);
                self.pending.retain(|_, entry| entry.consumer != consumer);
            }
            "xack" => values.repeated(Values::parse)?.iter().for_each(|id| _ = self.pending.remove(id)),
            "xclaim" => {
                let consumer = values.text()?;
                let mut ids = vec![values.after("0")?.parse()?];
                while !values.flag("TIME") {
                    ids.push(values.parse()?);
                }
                let (delivered_ms, deliveries) = (values.parse()?, values.after("RETRYCOUNT")?.parse()?);
                values.after("FORCE")?.after("JUSTID")?;
                // A claim of a deleted entry acknowledges it.
                for id in ids {
                    let entry = PendingEntry { consumer: consumer.clone(), delivered_ms, deliveries };
                    self.pending.remove(&id);
                    self.pending.extend(is_in_stream(&id).then_some((id, entry)));
                }
                self.consumers.insert(consumer);
            }
            "xnack" => {
                let id = values.after("FAIL")?.after("IDS")?.after("1")?.parse()?;
                let deliveries = values.after("RETRYCOUNT")?.parse()?;
                values.after("FORCE")?;
                if is_in_stream(&id) || self.pending.contains_key(&id) {
                    self.pending.insert(id, PendingEntry { deliveries, ..PendingEntry::default() });
                }
            }
            _ => return Err(ChangeError::WrongType),
        }
        Ok(())
    }
}
