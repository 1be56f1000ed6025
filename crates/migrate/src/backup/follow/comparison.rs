//! Finds the difference between a stream of keys and the copy before it, from fingerprints of that copy's keys.

use bytes::BytesMut;
use keypact_backup::Keyspace;
use keypact_data::backup::put_database;
use keypact_node::internal::sorted::CompactSort;
use sha2::{Digest, Sha256};

use crate::backup::copies::RecordSet;
use crate::backup::layout::{Layout, names_without_feed};
use crate::backup::records::{Data, Record, Records};
use crate::backup::session::Error;

/// Bounds the memory, at 24 bytes a key. Further keys are stored with every copy.
const KEYS_MAX: usize = if cfg!(test) { 100 } else { 10_000_000 };
/// A key is held until its end shows whether it has changed. One that is larger than this is not.
const HELD_BYTES_MAX: usize = if cfg!(test) { 1_000 } else { 16 << 20 };

/// Covers a key's keyspace, name, value and deadlines.
type Fingerprint = [u8; 16];

struct Known {
    fingerprint: Fingerprint,
    first_record: u64,
}

/// What the last copy consists of. The default is that of no copy, from which the difference is a whole copy.
#[derive(Default)]
pub(super) struct Index {
    /// Sorted by fingerprint.
    keys: Vec<Known>,
    /// The records that still count.
    live: RecordSet,
    /// The number of records in the base and its differences.
    pub(super) records: u64,
}

impl Index {
    /// Becomes the index of the copy that was compared with it.
    pub(super) fn apply(&mut self, difference: Difference) {
        let Difference { live, mut added, records, .. } = difference;
        self.keys.retain(|key| live.contains(key.first_record));
        added.truncate(KEYS_MAX - self.keys.len());
        if !added.is_empty() {
            if self.keys.is_empty() {
                self.keys = added;
            } else {
                self.keys.reserve_exact(added.len());
                self.keys.extend(added);
            }
            self.keys.compact_sort_by(|a, b| a.fingerprint.cmp(&b.fingerprint));
        }
        self.live = live;
        self.records = records;
    }
}

/// What happens to a key that is too large to hold.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LargeKeys {
    /// It is left out. If it has changed, the comparison has no result.
    Skip,
    /// It is stored, even if it has not changed.
    Store,
}

/// The result of a comparison.
#[derive(Default)]
pub(super) struct Difference {
    live: RecordSet,
    added: Vec<Known>,
    /// Including the added ones.
    records: u64,
    /// The length of the added records.
    pub(super) record_bytes: u64,
    /// The encoded numbers of the earlier records that no longer count.
    pub(super) dropped: Vec<u8>,
}

impl Difference {
    pub(super) fn is_empty(&self) -> bool {
        self.record_bytes == 0 && self.dropped.is_empty()
    }
}

/// The key or token whose records are being read.
#[derive(Default)]
struct Current {
    database: u8,
    key: Vec<u8>,
    is_token: bool,
    hasher: Sha256,
    records: u64,
    held: Vec<u8>,
    is_large: bool,
}

/// Takes the stream of a backup, and looks only at the keyspaces without a feed.
pub(super) struct Comparison<'a> {
    layout: Layout,
    copied: Vec<String>,
    reader: Records,
    sorter: Sorter<'a>,
}

impl<'a> Comparison<'a> {
    pub(super) fn new(index: &'a Index, keyspaces: &[Keyspace], large_keys: LargeKeys) -> Comparison<'a> {
        Comparison {
            layout: Layout::new(keyspaces),
            copied: names_without_feed(keyspaces),
            reader: Records::default(),
            sorter: Sorter {
                index,
                large_keys,
                current: Current::default(),
                difference: Difference { records: index.records, ..Difference::default() },
                output: BytesMut::new(),
                database: None,
                lacks_key: false,
            },
        }
    }

    /// Takes the next bytes, and returns further records of the difference.
    pub(super) fn read(&mut self, bytes: &[u8]) -> Result<BytesMut, Error> {
        if !self.copied.is_empty() {
            self.reader.read(bytes, &mut |record| {
                if let Record::Data(data) = record
                    && let Some(keyspace) = self.layout.owner_among(&self.copied, data.database, data.key)
                {
                    self.sorter.add(keyspace, &data);
                }
                Ok(())
            })?;
        }
        Ok(self.sorter.take_output())
    }

    /// Also returns the last records. `None` if a key that was skipped has changed.
    pub(super) fn finish(self) -> Option<(Difference, BytesMut)> {
        let mut sorter = self.sorter;
        sorter.end_key();
        let output = sorter.take_output();
        sorter.difference.dropped = sorter.index.live.encode_without(&sorter.difference.live);
        (!sorter.lacks_key).then_some((sorter.difference, output))
    }
}

/// Tells the keys that the index has from those that must be stored.
struct Sorter<'a> {
    index: &'a Index,
    large_keys: LargeKeys,
    current: Current,
    difference: Difference,
    output: BytesMut,
    /// The one that the output has selected.
    database: Option<u8>,
    lacks_key: bool,
}

impl Sorter<'_> {
    fn add(&mut self, keyspace: &str, data: &Data<'_>) {
        let current = &self.current;
        let continues = current.records > 0
            && !(current.is_token || data.is_token)
            && current.database == data.database
            && current.key == data.key;
        if !continues {
            self.end_key();
            self.current.database = data.database;
            self.current.is_token = data.is_token;
            data.key.clone_into(&mut self.current.key);
            self.current.hasher.update((keyspace.len() as u64).to_le_bytes());
            self.current.hasher.update(keyspace.as_bytes());
        }
        self.current.hasher.update(data.bytes);
        self.current.records += 1;
        self.current.is_large |= self.current.held.len() + data.bytes.len() > HELD_BYTES_MAX;
        if !self.current.is_large {
            self.current.held.extend_from_slice(data.bytes);
        } else if self.large_keys == LargeKeys::Store {
            self.store_held();
            self.output.extend_from_slice(data.bytes);
        }
    }

    fn store_held(&mut self) {
        let database = self.current.database;
        if self.database.replace(database) != Some(database) {
            put_database(database, &mut self.output);
        }
        self.output.extend_from_slice(&self.current.held);
        self.current.held.clear();
    }

    fn end_key(&mut self) {
        let records = std::mem::take(&mut self.current.records);
        if records == 0 {
            return;
        }
        let is_large = std::mem::take(&mut self.current.is_large);
        let is_stored = is_large && self.large_keys == LargeKeys::Store;
        let mut fingerprint = Fingerprint::default();
        let digest = std::mem::take(&mut self.current.hasher).finalize();
        fingerprint.copy_from_slice(&digest[..size_of::<Fingerprint>()]);
        match self.index.keys.binary_search_by(|key| key.fingerprint.cmp(&fingerprint)) {
            Ok(found) if !is_stored => {
                let first_record = self.index.keys[found].first_record;
                self.difference.live.insert(first_record..first_record + records);
            }
            _ if is_large && !is_stored => self.lacks_key = true,
            _ => {
                self.store_held();
                let first_record = self.difference.records;
                self.difference.records += records;
                self.difference.live.insert(first_record..first_record + records);
                if self.difference.added.len() < KEYS_MAX {
                    self.difference.added.push(Known { fingerprint, first_record });
                }
            }
        }
        self.current.held.clear();
    }

    fn take_output(&mut self) -> BytesMut {
        self.difference.record_bytes += self.output.len() as u64;
        self.output.split()
    }
}

#[cfg(test)]
mod tests {
    use bytes::BufMut;

    use super::*;

    /// A key with one record for each value.
    type Key = (String, Vec<String>);

    fn key(name: &str, values: &[&str]) -> Key {
        (name.to_owned(), values.iter().map(|value| (*value).to_owned()).collect())
    }

    fn encode(keys: &[Key]) -> Vec<Vec<u8>> {
        let record = |name: &String, value: &String| {
            let mut bytes = vec![1];
            bytes.put_u32_le(name.len() as u32);
            bytes.put_u32_le(value.len() as u32);
            bytes.put_u64_le(0);
            [&bytes[..], name.as_bytes(), value.as_bytes()].concat()
        };
        keys.iter().flat_map(|(name, values)| values.iter().map(move |value| record(name, value))).collect()
    }

    /// The stored records of a chain, and the writer's index.
    #[derive(Default)]
    struct Model {
        index: Index,
        stored: Vec<Vec<u8>>,
        dropped: RecordSet,
    }

    impl Model {
        /// Requires that the chain then holds exactly these keys. Returns the number of records that it has added.
        fn copy(&mut self, keys: &[Key], large_keys: LargeKeys) -> Option<usize> {
            let keyspaces = [Keyspace::new("default".to_owned(), 0, "REPLICATION gossip".to_owned(), 0)];
            let mut comparison = Comparison::new(&self.index, &keyspaces, large_keys);
            let mut expected = encode(keys);
            let mut output = Vec::new();
            for page in expected.concat().chunks(37) {
                output.extend_from_slice(&comparison.read(page).ok().unwrap());
            }
            let (difference, rest) = comparison.finish()?;
            output.extend_from_slice(&rest);
            assert_eq!(difference.record_bytes, output.len() as u64);
            self.dropped.insert_encoded(&difference.dropped, self.index.records).unwrap();
            self.index.apply(difference);
            let before = self.stored.len();
            let read = Records::default().read(&output, &mut |record| {
                if let Record::Data(data) = record {
                    self.stored.push(data.bytes.to_vec());
                }
                Ok(())
            });
            assert!(read.is_ok() && self.index.records == self.stored.len() as u64);
            let live = (0..).zip(&self.stored).filter(|(number, _)| !self.dropped.contains(*number));
            let mut restored: Vec<Vec<u8>> = live.map(|(_, record)| record.clone()).collect();
            restored.sort();
            expected.sort();
            assert_eq!(restored, expected);
            Some(self.stored.len() - before)
        }
    }

    #[test]
    fn only_changed_keys_are_stored_and_deleted_ones_are_dropped() {
        let mut model = Model::default();
        let mut keys = vec![key("a", &["1"]), key("list", &["x", "y", "z"]), key("b", &["2"])];
        assert_eq!(model.copy(&keys, LargeKeys::Skip), Some(5));
        keys.reverse();
        assert_eq!(model.copy(&keys, LargeKeys::Skip), Some(0));
        keys[1] = key("list", &["x", "y"]);
        assert_eq!(model.copy(&keys, LargeKeys::Skip), Some(2));
        assert_eq!(model.copy(&keys[1..], LargeKeys::Skip), Some(0));
        assert_eq!(model.copy(&keys, LargeKeys::Skip), Some(1), "a key that returns is stored again");
        assert_eq!(model.copy(&[], LargeKeys::Skip), Some(0));
    }

    #[test]
    fn a_large_key_is_never_held_and_costs_nothing_while_it_is_unchanged() {
        let mut model = Model::default();
        let part = "x".repeat(HELD_BYTES_MAX / 2);
        let mut keys = vec![key("large", &[&part, &part, &part]), key("small", &["1"])];
        assert_eq!(model.copy(&keys, LargeKeys::Store), Some(4));
        keys[1] = key("small", &["2"]);
        assert_eq!(model.copy(&keys, LargeKeys::Skip), Some(1));
        keys[0].1.push("more".to_owned());
        assert_eq!(model.copy(&keys, LargeKeys::Skip), None);
        assert_eq!(model.copy(&keys, LargeKeys::Store), Some(4));
        assert_eq!(model.copy(&keys, LargeKeys::Store), Some(4));
        assert_eq!(model.copy(&keys, LargeKeys::Skip), Some(0));
    }

    #[test]
    fn keys_beyond_the_limit_of_the_index_are_stored_each_time() {
        let mut model = Model::default();
        let keys: Vec<Key> = (0..KEYS_MAX + 30).map(|number| key(&number.to_string(), &["v"])).collect();
        assert_eq!(model.copy(&keys, LargeKeys::Skip), Some(KEYS_MAX + 30));
        assert_eq!(model.copy(&keys, LargeKeys::Skip), Some(30));
        assert_eq!(model.copy(&keys, LargeKeys::Skip), Some(30));
        assert_eq!(model.index.keys.len(), KEYS_MAX);
    }
}
