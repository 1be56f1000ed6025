//! The full backups in the source of a restore, and the times that each can restore.

use keypact_backup::internal::Series;
use keypact_backup::{Error, Location, Manifest, Reader};
use keypact_node::internal::sorted::CompactSort;

use super::time;
use crate::failure::Failure;

/// Unix milliseconds, both included.
#[derive(Clone, Copy)]
pub struct Range {
    pub from_ms: u64,
    pub to_ms: u64,
}

impl std::fmt::Display for Range {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&time::show(self.from_ms))?;
        if self.to_ms > self.from_ms { write!(f, " to {}", time::show(self.to_ms)) } else { Ok(()) }
    }
}

/// A full backup with its changes.
pub struct Candidate {
    pub backup: Reader,
    pub range: Range,
    /// The number of files of changes, or the damage that hides it and the end of the range.
    pub files: Result<u64, Error>,
    /// The full backup before it, which may have later copies of the keyspaces without a feed.
    pub(super) previous: Option<Reader>,
}

/// The first moment that a full backup can restore.
pub(super) fn start_ms(full: &Manifest) -> u64 {
    full.feed().map_or(full.created_ms, |feed| feed.time_ms)
}

/// The id of the cluster that a full backup is of; empty if unknown.
pub(super) fn cluster_of(full: &Manifest) -> &str {
    full.feed().map_or("", |feed| &feed.cluster)
}

impl Candidate {
    pub fn new(backup: Reader) -> Result<Candidate, Error> {
        let from_ms = start_ms(backup.manifest());
        let (files, complete_ms) = match backup.position() {
            Ok(end) => (Ok(end.as_ref().map_or(0, |end| end.files)), end.map_or(0, |end| end.complete_ms)),
            Err(damage @ Error::Damaged { .. }) => (Err(damage), 0),
            Err(error) => return Err(error),
        };
        Ok(Candidate {
            backup,
            range: Range { from_ms, to_ms: complete_ms.saturating_sub(1).max(from_ms) },
            files,
            previous: None,
        })
    }

    /// `older` has the full backups before this one, newest first.
    fn after(self, mut older: impl Iterator<Item = Result<Reader, Error>>) -> Candidate {
        Candidate { previous: older.next().and_then(Result::ok), ..self }
    }
}

/// The finished full backups, oldest first, or the damage of their manifests. Never empty.
pub fn open(source: Location) -> Result<Vec<Result<Reader, Error>>, Error> {
    let series = Series::new(source);
    let plain = |number| series.location(number, false).and_then(Reader::open);
    let numbers = match series.numbers() {
        // Reading an ordinary backup needs no permission to list.
        Err(error @ Error::Storage { .. }) => {
            return plain(0).map(|backup| vec![Ok(backup)]).map_err(|_| error);
        }
        numbers => numbers?,
    };
    let mut backups = Vec::new();
    for &number in &numbers {
        match series.open(number) {
            Err(damage @ Error::Damaged { .. }) => backups.push(Err(damage)),
            opened => backups.extend(opened?.map(Ok)),
        }
    }
    if backups.is_empty() {
        backups.push(Ok(plain(numbers.last().copied().unwrap_or(0))?));
    }
    Ok(backups)
}

/// Joins the ranges that overlap.
pub fn merge(mut ranges: Vec<Range>) -> Vec<Range> {
    ranges.compact_sort_by_key(|range| range.from_ms);
    ranges.dedup_by(|later, earlier| {
        let overlaps = later.from_ms <= earlier.to_ms + 1;
        if overlaps {
            earlier.to_ms = earlier.to_ms.max(later.to_ms);
        }
        overlaps
    });
    ranges
}

/// The newest full backup that can restore the moment, or the newest of all.
pub fn choose(backups: Vec<Result<Reader, Error>>, at_ms: Option<u64>) -> Result<Candidate, Failure> {
    let (mut later, mut ranges, mut damage) = (Vec::new(), Vec::new(), None);
    let mut backups = backups.into_iter().rev();
    while let Some(backup) = backups.next() {
        match (backup, at_ms) {
            (backup, None) => return Ok(Candidate::new(backup?)?.after(backups)),
            (Err(error), _) => damage = Some(error),
            (Ok(backup), Some(at_ms)) if start_ms(backup.manifest()) > at_ms => later.push(backup),
            (Ok(backup), Some(at_ms)) => {
                let candidate = Candidate::new(backup)?;
                if at_ms <= candidate.range.to_ms || candidate.files.is_err() {
                    return Ok(candidate.after(backups));
                }
                ranges.push(candidate.range);
            }
        }
    }
    for backup in later {
        ranges.push(Candidate::new(backup)?.range);
    }
    let ranges: Vec<String> = merge(ranges).iter().map(|range| format!("\n  {range}")).collect();
    let (asked, ranges) = (time::show(at_ms.unwrap_or(0)), ranges.concat());
    let refusal = format!("the backup cannot restore {asked}. It can restore:{ranges}");
    Err(damage
        .map_or_else(|| Failure::cannot(&refusal), |damage| Failure::wrong(format!("{damage}\n{refusal}"))))
}
