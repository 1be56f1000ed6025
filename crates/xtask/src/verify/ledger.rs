//! The results of earlier runs, one JSON line each. Lines are only appended, so shards can share a file or concatenate theirs.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::coverage::Coverage;
use crate::process::Failure;
use crate::repository::Repository;

/// One run of one unit.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) unit: String,
    /// The fingerprint of the unit's inputs.
    pub(super) inputs: u64,
    /// The seed that the unit was given. Older records have none.
    pub(super) seed: Option<u64>,
    /// Unix time.
    pub(super) finished_ms: u64,
    pub(super) seconds: f64,
    pub(super) passed: bool,
    /// For a failure, its whole message.
    pub(super) summary: String,
    pub(super) coverage: Option<Coverage>,
}

/// The records of one file, by unit.
pub(super) struct Ledger {
    pub(super) path: PathBuf,
    records: BTreeMap<String, Vec<Record>>,
}

impl Ledger {
    /// Reads `target/verify/NAME.jsonl`. A damaged line is ignored, so its unit runs again.
    pub(super) fn open(repository: &Repository, name: &str) -> Result<Ledger, Failure> {
        let path = repository.target.join(format!("verify/{name}.jsonl"));
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            result => result.map_err(|source| Failure::File { path: path.clone(), source })?,
        };
        let mut ledger = Ledger { path, records: BTreeMap::new() };
        for line in bytes.split(|byte| *byte == b'\n') {
            if let Ok(record) = serde_json::from_slice(line) {
                ledger.insert(record);
            }
        }
        Ok(ledger)
    }

    pub(super) fn append(&mut self, record: Record) -> Result<(), Failure> {
        let json = serde_json::to_string(&record).expect("a record is JSON");
        let append = || -> io::Result<()> {
            fs::create_dir_all(self.path.parent().expect("the file is in a directory"))?;
            let mut file = fs::OpenOptions::new().create(true).append(true).open(&self.path)?;
            // The leading line break ends a line that an interrupted run left incomplete.
            file.write_all(format!("\n{json}").as_bytes())
        };
        append().map_err(|source| Failure::File { path: self.path.clone(), source })?;
        self.insert(record);
        Ok(())
    }

    fn insert(&mut self, record: Record) {
        self.records.entry(record.unit.clone()).or_default().push(record);
    }

    fn of(&self, unit: &str) -> impl Iterator<Item = &Record> {
        self.records.get(unit).into_iter().flatten()
    }

    /// The unit's latest result on exactly these inputs.
    pub(super) fn current(&self, unit: &str, inputs: u64) -> Option<&Record> {
        self.of(unit).filter(|record| record.inputs == inputs).max_by_key(|record| record.finished_ms)
    }

    pub(super) fn has_passed(&self, unit: &str, inputs: u64) -> bool {
        self.current(unit, inputs).is_some_and(|record| record.passed)
    }

    pub(super) fn has_ever_failed(&self, unit: &str, inputs: u64) -> bool {
        self.of(unit).any(|record| record.inputs == inputs && !record.passed)
    }

    /// The seed of the unit's latest run, if that failed.
    pub(super) fn failed_seed(&self, unit: &str) -> Option<u64> {
        self.latest(unit).filter(|record| !record.passed)?.seed
    }

    /// The unit's latest result, on any inputs.
    pub(super) fn latest(&self, unit: &str) -> Option<&Record> {
        self.of(unit).max_by_key(|record| record.finished_ms)
    }
}
