//! Which copy serves which moments, for one full backup.

use keypact_backup::internal::{Differences, Reach, Series};
use keypact_backup::{Error, Manifest, Reader};
use keypact_node::backup::FORMAT;
use keypact_node::internal::sorted::CompactSort;

use crate::backup::layout::has_feed;
use crate::backup::ranges::{self, Range, cluster_of, start_ms};

/// How long the last copy of a release serves once differences follow it: the default of `--copy-every`, and a second.
const RELEASED_REACH_MS: u64 = 11_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    /// The full backup itself.
    Full,
    /// A whole copy that a release has stored like a backup, with its number.
    Released(u64),
    /// It needs the copies from `base` up to its own number.
    Difference { number: u64, base: u64 },
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Listed {
    pub(super) kind: Kind,
    pub(super) time_ms: u64,
    pub(super) reach: Reach,
}

impl Listed {
    /// Releases state no reach.
    fn without_reach(kind: Kind, time_ms: u64, complete_ms: u64) -> Listed {
        Listed { kind, time_ms, reach: Reach { complete_ms, until_ms: UNSTATED } }
    }

    /// The latest time up to the moment at which the keyspaces are known to have been as in this copy.
    pub(super) fn current_ms(&self, at_ms: u64) -> u64 {
        self.time_ms.max(self.reach.complete_ms.min(at_ms))
    }

    pub(super) fn needs(&self, other: u64) -> bool {
        matches!(self.kind, Kind::Difference { number, base } if (base..=number).contains(&other))
    }
}

/// Stands for the end of a reach until [`infer_reaches`] has run.
const UNSTATED: u64 = 0;

/// The copies of one full backup, as far as their descriptions tell. Reading it needs no key.
pub struct History {
    /// In the order in which they were taken, starting with the full backup.
    pub(super) copies: Vec<Listed>,
    /// Describes the files that cannot be read. The copies that need them are left out.
    pub damage: Vec<String>,
    /// The names and databases of the copied keyspaces.
    subject: Vec<(String, u8)>,
    /// The id of their cluster.
    cluster: String,
}

fn subject(full: &Manifest) -> Vec<(String, u8)> {
    let copied = full.keyspaces.iter().filter(|each| !has_feed(each));
    let mut subject: Vec<_> = copied.map(|each| (each.name.clone(), each.database)).collect();
    subject.compact_sort();
    subject
}

/// Turns damage into a line of `damage`, and passes other errors on.
pub(super) fn tolerate<T>(result: Result<T, Error>, damage: &mut Vec<String>) -> Result<Option<T>, Error> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error @ (Error::Damaged { .. } | Error::Location(_))) => {
            damage.push(error.to_string());
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// `None` if the copy is unfinished.
pub(super) fn open_released(series: &Series, number: u64) -> Result<Option<Reader>, Error> {
    match series.open(number)? {
        Some(copy) if copy.manifest().format != format!("{FORMAT}-without-feeds") => {
            Err(Error::Location(format!("{} has a format that this release does not know", copy.name())))
        }
        copy => Ok(copy),
    }
}

/// A release's copy serves until the next one, unless the numbers show that the release has deleted one between them.
fn infer_reaches(copies: &mut [Listed]) {
    for index in 0..copies.len() {
        let next = copies.get(index + 1).map(|next| (next.kind, next.time_ms));
        let copy = &mut copies[index];
        if copy.reach.until_ms != UNSTATED {
            continue;
        }
        let number = if let Kind::Released(number) = copy.kind { number } else { 0 };
        copy.reach.until_ms = match next {
            None => u64::MAX,
            Some((Kind::Released(next), time_ms)) if next == number + 1 => time_ms.saturating_sub(1),
            Some((Kind::Released(_), _)) => copy.time_ms,
            Some(_) => copy.time_ms + RELEASED_REACH_MS,
        };
    }
}

/// Joins two lists by time, and keeps the order within each.
fn interleave(first: Vec<Listed>, second: Vec<Listed>) -> Vec<Listed> {
    let mut all = Vec::new();
    let mut second = second.into_iter().peekable();
    for copy in first {
        all.extend(std::iter::from_fn(|| second.next_if(|other| other.time_ms < copy.time_ms)));
        all.push(copy);
    }
    all.extend(second);
    all
}

impl History {
    pub fn read(full: &Reader) -> Result<History, Error> {
        let manifest = full.manifest();
        let from_ms = start_ms(manifest);
        let mut history = History {
            copies: vec![Listed::without_reach(Kind::Full, from_ms, from_ms)],
            damage: Vec::new(),
            subject: subject(manifest),
            cluster: cluster_of(manifest).to_owned(),
        };
        // Reading an ordinary backup needs no permission to list.
        if manifest.feed().is_some() && !history.subject.is_empty() {
            if let Some(differences) = Differences::of(full)? {
                history.add_differences(&differences)?;
            }
            let released = history.read_released(full)?;
            let differences = history.copies.split_off(1);
            history.copies.extend(interleave(released, differences));
        }
        infer_reaches(&mut history.copies);
        Ok(history)
    }

    fn read_released(&mut self, full: &Reader) -> Result<Vec<Listed>, Error> {
        let mut copies = Vec::new();
        let Some(series) = Series::copies_of(full)? else { return Ok(copies) };
        for number in series.numbers()? {
            if let Some(copy) = tolerate(open_released(&series, number), &mut self.damage)?.flatten() {
                let manifest = copy.manifest();
                copies.push(Listed::without_reach(
                    Kind::Released(number),
                    start_ms(manifest),
                    manifest.created_ms,
                ));
            }
        }
        Ok(copies)
    }

    fn add_differences(&mut self, differences: &Differences) -> Result<(), Error> {
        let unchanged = tolerate(differences.unchanged(), &mut self.damage)?.flatten();
        let last = differences.last_number()?.max(unchanged.map_or(0, |(number, _)| number));
        let mut damaged = None;
        for (number, copy) in (1..).zip(differences.read(1..=last)) {
            let Some(copy) = tolerate(copy, &mut self.damage)? else {
                damaged = Some(number);
                continue;
            };
            let info = copy.info();
            if let Some(reach) = info.previous {
                self.set_reach(number - 1, reach);
            }
            if damaged.is_none_or(|damaged| damaged < info.base) {
                let kind = Kind::Difference { number, base: info.base };
                self.copies.push(Listed { kind, time_ms: info.time_ms, reach: info.reach });
            }
        }
        // Otherwise the next copy states the final reach.
        if let Some((number, reach)) =
            unchanged.filter(|(number, _)| *number == last || damaged == Some(number + 1))
        {
            self.set_reach(number, reach);
        }
        // The full backup must not pass for one of a release that took no copy at all.
        let full = &mut self.copies[0];
        if full.reach.until_ms == UNSTATED && !self.damage.is_empty() {
            full.reach.until_ms = full.time_ms;
        }
        Ok(())
    }

    fn set_reach(&mut self, wanted: u64, reach: Reach) {
        let is_wanted = |copy: &&mut Listed| match copy.kind {
            Kind::Full => wanted == 0,
            Kind::Released(_) => false,
            Kind::Difference { number, .. } => number == wanted,
        };
        if let Some(copy) = self.copies.iter_mut().rev().find(is_wanted) {
            copy.reach = reach;
        }
    }

    /// The last copy that was taken up to the moment, or else the full backup.
    pub(super) fn at(&self, at_ms: u64) -> Listed {
        *self.copies.iter().rev().find(|copy| copy.time_ms <= at_ms).unwrap_or(&self.copies[0])
    }

    /// The moments in `within` that a copy serves.
    pub fn ranges(&self, within: Range) -> Vec<Range> {
        let mut served = Vec::new();
        let mut last_ms = within.to_ms;
        for copy in self.copies.iter().rev() {
            let from_ms = copy.time_ms.max(within.from_ms);
            let to_ms = copy.reach.until_ms.min(last_ms);
            served.extend((from_ms <= to_ms).then_some(Range { from_ms, to_ms }));
            last_ms = last_ms.min(copy.time_ms.saturating_sub(1));
        }
        ranges::merge(served)
    }

    /// Copies go on while the next full backup is taken, and they serve that one's first moments too. Returns the last such moment.
    pub fn lends_until_ms(&self, next: &Manifest) -> Option<u64> {
        let last = self.at(u64::MAX);
        // That nothing follows a release's copy here says nothing about the time of the next full backup.
        let until_ms = if last.reach.until_ms == u64::MAX { last.time_ms } else { last.reach.until_ms };
        let has_same_source = self.subject == subject(next) && self.cluster == cluster_of(next);
        (until_ms >= start_ms(next) && has_same_source).then_some(until_ms)
    }

    /// The moments in `within` of the next full backup that a copy of this one serves.
    pub fn lent_ranges(&self, next: &Manifest, within: Range) -> Vec<Range> {
        let Some(until_ms) = self.lends_until_ms(next) else { return Vec::new() };
        self.ranges(Range { to_ms: within.to_ms.min(until_ms), ..within })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn served(mut copies: Vec<Listed>) -> Vec<(u64, u64)> {
        infer_reaches(&mut copies);
        let history = History { copies, damage: Vec::new(), subject: Vec::new(), cluster: String::new() };
        let ranges = history.ranges(Range { from_ms: 100, to_ms: 90_000 });
        ranges.iter().map(|range| (range.from_ms, range.to_ms)).collect()
    }

    fn released(number: u64, time_ms: u64) -> Listed {
        let kind = if number == 0 { Kind::Full } else { Kind::Released(number) };
        Listed::without_reach(kind, time_ms, time_ms)
    }

    fn difference(number: u64, time_ms: u64, until_ms: u64) -> Listed {
        let reach = Reach { complete_ms: time_ms, until_ms };
        Listed { kind: Kind::Difference { number, base: 1 }, time_ms, reach }
    }

    #[test]
    fn a_copy_that_a_release_has_deleted_leaves_a_gap() {
        assert_eq!(served(vec![released(0, 100)]), [(100, 90_000)]);
        let thinned = vec![released(0, 100), released(1, 200), released(3, 400), released(4, 500)];
        assert_eq!(served(thinned), [(100, 200), (400, 90_000)]);
    }

    #[test]
    fn the_time_while_the_command_did_not_run_is_a_gap() {
        let differences =
            vec![difference(1, 20_000, 20_999), difference(2, 21_000, 23_000), difference(3, 80_000, 99_000)];
        let copies = interleave(vec![released(0, 100), released(1, 200)], differences);
        assert_eq!(served(copies), [(100, 11_200), (20_000, 23_000), (80_000, 90_000)]);
    }
}
