//! Puts one copy together from its base and the differences since.
//!
//! A difference holds the records of the keys that are new or changed, and then the numbers of the earlier records that no longer count.

use std::ops::RangeInclusive;

use keypact_backup::internal::{Differences, StoredCopy};
use keypact_backup::{Error, Keyspace, Reader};

use super::record_set::RecordSet;

/// The differences up to one copy, whose files are intact.
pub(super) struct Chain {
    files: Differences,
    numbers: RangeInclusive<u64>,
    /// The records that a later copy has replaced or deleted.
    pub(super) dropped: RecordSet,
    /// Those of the last copy.
    pub(super) keyspaces: Vec<Keyspace>,
}

/// The first copy of a chain that cannot be used.
pub(super) struct Broken {
    pub(super) number: u64,
    pub(super) error: Error,
}

impl Chain {
    /// Reads every file once. `full` has the keys.
    pub(super) fn verify(files: Differences, base: u64, last: u64, full: &Reader) -> Result<Chain, Broken> {
        let numbers = base.max(1)..=last;
        let mut dropped = RecordSet::default();
        let mut previous: Option<StoredCopy> = None;
        for (number, copy) in numbers.clone().zip(files.read(numbers.clone())) {
            let broken = |error| Broken { number, error };
            let copy = copy.map_err(broken)?;
            let mut runs = Vec::new();
            let mut skipped_bytes = copy.info().record_bytes;
            for part in files.contents(&copy, full) {
                let part = part.map_err(broken)?;
                let start = skipped_bytes.min(part.len() as u64);
                runs.extend_from_slice(&part[start as usize..]);
                skipped_bytes -= start;
            }
            let fits = copy.info().base == base
                && previous.as_ref().is_none_or(|previous| previous.has_writer_of(&copy))
                && dropped.insert_encoded(&runs, copy.info().earlier_records).is_some();
            if !fits {
                return Err(broken(files.misfit(number)));
            }
            previous = Some(copy);
        }
        let keyspaces = previous.map(|last| last.info().keyspaces.clone()).unwrap_or_default();
        Ok(Chain { files, numbers, dropped, keyspaces })
    }

    pub(super) fn copies(&self) -> impl Iterator<Item = Result<StoredCopy, Error>> {
        self.files.read(self.numbers.clone())
    }

    /// The records of one of the copies, in pieces that are cut anywhere.
    pub(super) fn records(
        &self,
        copy: &StoredCopy,
        full: &Reader,
    ) -> impl Iterator<Item = Result<bytes::Bytes, Error>> {
        let mut left_bytes = copy.info().record_bytes;
        self.files.contents(copy, full).map(move |part| {
            let mut part = part?;
            part.truncate(left_bytes.min(part.len() as u64) as usize);
            left_bytes -= part.len() as u64;
            Ok(part)
        })
    }
}
