//! The keys of the modelled Redis. Keypact's own data types hold them, at a frozen time, so that the model decides when a key expires.
//! Fields never do.

use std::collections::BTreeMap;

use keypact_data::rdb::crc64_update;
use keypact_data::{Command, Family, Partition};
use keypact_resp::Value;

use crate::cluster::feeds::change::parse;
use crate::cluster::swarm::followers::contents::{keys, read};
use crate::cluster::swarm::snapshot::FROZEN_MS;

const DATABASES: usize = 16;
/// The version and checksum at the end of a `DUMP` payload.
const PAYLOAD_FOOTER_BYTES: usize = 10;

struct Database {
    partition: Partition,
    deadlines_ms: BTreeMap<Vec<u8>, u64>,
}

impl Database {
    fn new() -> Database {
        Database { partition: Partition::new([0; 16]), deadlines_ms: BTreeMap::new() }
    }

    /// The key's `DUMP` and deadline.
    fn state(&self, key: &[u8]) -> (Value, Option<u64>) {
        (read(&self.partition, &[b"DUMP", key]), parse(&read(&self.partition, &[b"PEXPIRETIME", key])))
    }
}

/// A database is made at its first use.
#[derive(Default)]
pub(super) struct Databases(BTreeMap<u8, Database>);

impl Databases {
    pub(super) fn exists(number: u8) -> bool {
        usize::from(number) < DATABASES
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u8, &Partition)> {
        self.0.iter().map(|(number, database)| (*number, &database.partition))
    }

    /// Returns the reply, and the keys that have changed.
    pub(super) fn execute(&mut self, number: u8, mut command: Command) -> (Value, Vec<Vec<u8>>) {
        let database = self.0.entry(number).or_insert_with(Database::new);
        command.revise();
        command.mark_version_5((command.spec().family() == Family::Json).then_some(usize::MAX));
        if !command.spec().is_write() {
            return (database.partition.read(FROZEN_MS, &command), Vec::new());
        }
        let before: BTreeMap<&[u8], _> = command.keys().map(|key| (key, database.state(key))).collect();
        let index = database.partition.applied_index() + 1;
        let reply = database.partition.apply(index, FROZEN_MS, 0, &command);
        let mut changed = Vec::new();
        for (key, before) in before {
            let after = database.state(key);
            if let (_, Some(at_ms)) = after {
                database.deadlines_ms.insert(key.to_vec(), at_ms);
            } else {
                database.deadlines_ms.remove(key);
            }
            if after != before {
                changed.push(key.to_vec());
            }
        }
        (reply, changed)
    }

    /// Empties one database, or all.
    pub(super) fn flush(&mut self, only: Option<u8>) {
        if let Some(number) = only {
            self.0.remove(&number);
        } else {
            self.0.clear();
        }
    }

    pub(super) fn swap(&mut self, first: u8, second: u8) {
        let from_first = self.0.remove(&first);
        let from_second = self.0.remove(&second);
        if let Some(database) = from_first {
            self.0.insert(second, database);
        }
        if let Some(database) = from_second {
            self.0.insert(first, database);
        }
    }

    /// The keys whose deadlines have passed, with their databases.
    pub(super) fn expired(&self, wall_ms: u64) -> Vec<(u8, Vec<u8>)> {
        let mut expired = Vec::new();
        for (number, database) in &self.0 {
            for (key, at_ms) in &database.deadlines_ms {
                if *at_ms < wall_ms {
                    expired.push((*number, key.clone()));
                }
            }
        }
        expired
    }

    /// All keys, these function libraries and the records of modules as an RDB file.
    pub(super) fn save<'a>(
        &self,
        libraries: impl Iterator<Item = &'a Vec<u8>>,
        module_data: &[u8],
    ) -> Vec<u8> {
        const LONG_LENGTH: u8 = 0x80;
        const LIBRARY: u8 = 0xf5;
        const EXPIRY_MS: u8 = 0xfc;
        const SELECT: u8 = 0xfe;
        const END: u8 = 0xff;
        let mut file = [b"REDIS0012", module_data].concat();
        for code in libraries {
            file.extend([LIBRARY, LONG_LENGTH]);
            file.extend((code.len() as u32).to_be_bytes());
            file.extend(code);
        }
        for (number, database) in &self.0 {
            file.extend([SELECT, *number]);
            for key in keys(&database.partition) {
                let (payload, deadline_ms) = database.state(&key);
                let payload = payload.as_bytes().expect("a listed key has a value");
                if let Some(deadline_ms) = deadline_ms {
                    file.push(EXPIRY_MS);
                    file.extend(deadline_ms.to_le_bytes());
                }
                file.extend([payload[0], LONG_LENGTH]);
                file.extend((key.len() as u32).to_be_bytes());
                file.extend(key);
                file.extend(&payload[1..payload.len() - PAYLOAD_FOOTER_BYTES]);
            }
        }
        file.push(END);
        let checksum = crc64_update(0, &file);
        file.extend(checksum.to_le_bytes());
        file
    }
}
