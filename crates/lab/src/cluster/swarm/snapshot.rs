//! The keys in the record stream of a backup, as a restore would load them.

use std::collections::BTreeMap;

use keypact_data::backup::{Operation, Reader, Sink, entry};
use keypact_data::{Command, Partition};
use keypact_resp::{ErrorReply, Value};
use keypact_simulator::Violation;

use super::stage::IMPORTED_DATABASE;
use crate::clients::{parse_command, unexpected};
use crate::cluster::history::items;

/// A time before every deadline, at which keys are loaded and read.
pub(super) const FROZEN_MS: u64 = 1;

struct Record {
    database: u8,
    key: Vec<u8>,
    encoded: Vec<u8>,
}

#[derive(Default)]
struct Records {
    database: u8,
    all: Vec<Record>,
}

impl Sink for Records {
    fn database(&mut self, database: u64) -> Result<(), ErrorReply> {
        self.database = u8::try_from(database).map_err(|_| ErrorReply::err("no such database"))?;
        Ok(())
    }

    fn row(&mut self, _: u64, _: &[u8], _: &[u8]) -> Result<(), ErrorReply> {
        Ok(())
    }

    fn data(&mut self, key: &[u8], record: &[u8], _: Option<&Command>) -> Result<(), ErrorReply> {
        self.all.push(Record { database: self.database, key: key.to_vec(), encoded: record.to_vec() });
        Ok(())
    }
}

fn malformed(error: &ErrorReply) -> Violation {
    Violation::new("backup-is-valid", error.to_string())
}

#[derive(Default)]
pub(super) struct Snapshot {
    reader: Reader,
    records: Records,
    /// Empty until the stream has ended.
    databases: BTreeMap<u8, Partition>,
}

impl Snapshot {
    /// Takes the next bytes of the stream.
    pub(super) fn add(&mut self, bytes: &[u8]) -> Result<(), Violation> {
        self.reader.read(bytes, &mut self.records).map_err(|error| malformed(&error))
    }

    /// Takes a reply to `BACKUP READ`.
    pub(super) fn add_page(&mut self, page: &Value) -> Result<(), Violation> {
        let bytes = items(page).and_then(|parts| parts.get(1)?.as_bytes()).ok_or_else(|| unexpected(page))?;
        self.add(bytes)
    }

    /// Loads the keys, once the stream has ended.
    pub(super) fn finish(&mut self) -> Result<(), Violation> {
        if !self.reader.is_at_boundary() {
            return Err(malformed(&ErrorReply::err("the backup ends inside a record")));
        }
        for database in 0..=IMPORTED_DATABASE {
            let mut partition = Partition::new([0; 16]);
            let records = self.records(database, "");
            for (number, operation) in (0..).zip([Operation::Clear, Operation::Load(&records)]) {
                let mut entry = entry(1, number, operation);
                entry.extend();
                entry.mark_version_5(Some(usize::MAX));
                if let Value::Error(error) = partition.apply(number + 1, FROZEN_MS, 0, &entry) {
                    return Err(malformed(&error));
                }
            }
            self.databases.insert(database, partition);
        }
        Ok(())
    }

    pub(super) fn databases(&self) -> impl Iterator<Item = (u8, &Partition)> {
        self.databases.iter().map(|(database, partition)| (*database, partition))
    }

    /// Runs a read command on the keys of a database.
    pub(super) fn read(&self, database: u8, command: &str) -> Value {
        self.databases[&database].read(FROZEN_MS, &parse_command(command))
    }

    /// The records of a database's keys with this prefix.
    pub(super) fn records(&self, database: u8, prefix: &str) -> Vec<u8> {
        let all = self.records.all.iter();
        let fitting =
            all.filter(|record| record.database == database && record.key.starts_with(prefix.as_bytes()));
        fitting.flat_map(|record| &record.encoded).copied().collect()
    }
}
