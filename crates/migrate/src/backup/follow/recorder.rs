//! Stores each periodic copy of one full backup as its difference from the one before. It deletes no finished copy.

use std::time::Duration;

use keypact_backup::Keyspace;
use keypact_backup::internal::{CopyInfo, CopyWriter, Reach};
use keypact_node::internal::NodeBug;

use super::comparison::{Comparison, Difference, Index, LargeKeys};
use crate::backup::keyspaces::DEFAULT;
use crate::backup::layout::has_feed;
use crate::backup::session::Error;

/// What reading one more file costs a restore, in bytes.
const FILE_COST_BYTES: u64 = 4 << 10;
/// A whole copy follows once the differences cost a restore more than their base, and more than this.
const CHAIN_BYTES_MIN: u64 = 4 << 20;
/// A copy serves for this long after the next one is due.
const DUE_MARGIN_MS: u64 = 1_000;
/// A copy that is later than that by at most this much leaves no gap.
const LATENESS_MS_MAX: u64 = 5_000;

/// Takes the pages of a backup's stream.
pub(super) type Pages<'a> = dyn FnMut(&[u8]) -> Result<(), Error> + 'a;

/// When a copy was taken.
#[derive(Clone, Copy)]
pub(super) struct Times {
    /// The first moment that it restores.
    pub(super) time_ms: u64,
    /// It has the writes that were acknowledged before this.
    pub(super) complete_ms: u64,
    /// After this the next one is due. It is zero if there are no periodic copies.
    pub(super) interval: Duration,
}

impl Times {
    fn reach(self) -> Reach {
        if self.interval.is_zero() {
            return Reach { complete_ms: self.complete_ms, until_ms: u64::MAX };
        }
        let interval_ms = u64::try_from(self.interval.as_millis()).unwrap_or(u64::MAX);
        let until_ms = self.time_ms.saturating_add(interval_ms).saturating_add(DUE_MARGIN_MS);
        Reach { complete_ms: self.complete_ms, until_ms }
    }
}

/// A base and its differences, which this process has written.
#[derive(Default)]
struct Chain {
    base: u64,
    index: Index,
    /// Those of the last copy.
    keyspaces: Vec<Keyspace>,
    base_bytes: u64,
    difference_bytes: u64,
}

/// A copy whose records are written, and which [`Recorder::finish`] completes.
pub(super) struct Compared {
    difference: Difference,
    keyspaces: Vec<Keyspace>,
}

pub(super) struct Recorder {
    writer: CopyWriter,
    /// Whether the writer knows which copy is the last.
    has_end: bool,
    /// `None` if the next copy is whole. The stored ones may be encrypted, so an earlier process's chain is never continued.
    chain: Option<Chain>,
    /// That of the last copy, unless its own file has it.
    reach: Option<Reach>,
    /// Whether this process has taken the last copy, and so has been running since.
    has_taken_last: bool,
}

/// What the readers of a copy need: the copied keyspaces, and the one that shows which others own a prefix.
fn describe(keyspaces: &[Keyspace]) -> Vec<Keyspace> {
    let needed = keyspaces.iter().filter(|each| !has_feed(each) || each.name == DEFAULT);
    needed.map(|each| Keyspace::new(each.name.clone(), each.database, each.policy.clone(), 0)).collect()
}

impl Recorder {
    /// For a full backup of an earlier process.
    pub(super) fn resuming(writer: CopyWriter) -> Recorder {
        Recorder { writer, has_end: false, chain: None, reach: None, has_taken_last: false }
    }

    /// Makes a full backup the base of its copies. `read` passes on its stream.
    pub(super) fn with_full(
        writer: CopyWriter,
        keyspaces: &[Keyspace],
        times: Times,
        read: impl FnOnce(&mut Pages<'_>) -> Result<(), Error>,
    ) -> Result<Recorder, Error> {
        let mut chain = Chain { keyspaces: describe(keyspaces), ..Chain::default() };
        let mut comparison = Comparison::new(&chain.index, keyspaces, LargeKeys::Store);
        read(&mut |page| comparison.read(page).map(drop))?;
        let (difference, _) = comparison.finish().expect("no key was skipped");
        chain.base_bytes = difference.record_bytes;
        chain.index.apply(difference);
        writer.extend(times.reach())?;
        Ok(Recorder {
            writer,
            has_end: true,
            chain: Some(chain),
            reach: Some(times.reach()),
            has_taken_last: true,
        })
    }

    /// Writes the keys that have changed. `None` if one was skipped, so that the copy must be repeated with [`LargeKeys::Store`].
    pub(super) fn compare(
        &mut self,
        keyspaces: &[Keyspace],
        large_keys: LargeKeys,
        read: impl FnOnce(&mut Pages<'_>) -> Result<(), Error>,
    ) -> Result<Option<Compared>, Error> {
        if !self.has_end {
            self.reach = self.writer.find_end()?;
            self.has_end = true;
        }
        let is_long = |chain: &mut Chain| chain.difference_bytes > chain.base_bytes.max(CHAIN_BYTES_MIN);
        self.chain.take_if(|chain| is_long(chain) || NodeBug::BackupThinsCopies.is_planted());
        let nothing = Index::default();
        let mut comparison = match &self.chain {
            Some(chain) => Comparison::new(&chain.index, keyspaces, large_keys),
            None => Comparison::new(&nothing, keyspaces, LargeKeys::Store),
        };
        let writer = &mut self.writer;
        let outcome = read(&mut |page| Ok(writer.write(&comparison.read(page)?)?));
        let outcome = outcome.and_then(|()| {
            let Some((difference, rest)) = comparison.finish() else { return Ok(None) };
            writer.write(&rest)?;
            writer.write(&difference.dropped)?;
            Ok(Some(Compared { difference, keyspaces: describe(keyspaces) }))
        });
        if !matches!(outcome, Ok(Some(_))) {
            writer.discard();
        }
        outcome
    }

    /// Corrects the interval of the last copy. The time that its last file took to write also postpones the next copy.
    pub(super) fn reschedule(&mut self, times: Times) {
        self.reach = Some(times.reach());
    }

    /// Makes the copy durable. One without any change adds no file, unless it follows a gap or `needs_own_time`.
    pub(super) fn finish(
        &mut self,
        compared: Compared,
        times: Times,
        needs_own_time: bool,
    ) -> Result<(), Error> {
        let Compared { difference, keyspaces } = compared;
        let is_punctual = |last: &Reach| times.time_ms <= last.until_ms.saturating_add(LATENESS_MS_MAX);
        let continued = self.reach.filter(|last| self.has_taken_last && is_punctual(last));
        let is_unchanged =
            difference.is_empty() && self.chain.as_ref().is_some_and(|chain| chain.keyspaces == keyspaces);
        if is_unchanged && continued.is_some() && !needs_own_time {
            self.writer.extend(times.reach())?;
            self.reach = Some(times.reach());
            return Ok(());
        }
        let number = self.writer.next_number();
        let mut chain = self.chain.take().unwrap_or_else(|| Chain { base: number, ..Chain::default() });
        let until_ms = times.time_ms.saturating_sub(1).max(1);
        let info = CopyInfo {
            base: chain.base,
            time_ms: times.time_ms,
            reach: times.reach(),
            previous: continued.map(|last| Reach { until_ms, ..last }).or(self.reach),
            keyspaces: keyspaces.clone(),
            earlier_records: chain.index.records,
            record_bytes: difference.record_bytes,
        };
        if let Err(error) = self.writer.finish(info) {
            self.has_end = false;
            self.has_taken_last = false;
            return Err(error.into());
        }
        if chain.base == number {
            chain.base_bytes = difference.record_bytes;
        } else {
            chain.difference_bytes +=
                FILE_COST_BYTES + difference.record_bytes + difference.dropped.len() as u64;
        }
        chain.index.apply(difference);
        chain.keyspaces = keyspaces;
        self.chain = Some(chain);
        self.reach = Some(times.reach());
        self.has_taken_last = true;
        if NodeBug::BackupThinsCopies.is_planted() && number > 4 && number % 2 == 1 {
            self.writer.delete(number - 4)?;
        }
        Ok(())
    }
}
