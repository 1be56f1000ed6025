//! Reads the periodic copies of a full backup's keyspaces without a feed. `follow/copies.rs` takes them.
//!
//! A copy is stored as its difference from the one before, back to a *base*: the full backup, or a whole copy. Releases stored each
//! copy like a backup.

mod chain;
mod history;
mod record_set;

use bytes::Bytes;
use keypact_backup::internal::{Differences, Keys, Series};
use keypact_backup::{Error, Keyspace, Reader};

use self::chain::Chain;
pub use self::history::History;
use self::history::{Kind, Listed, open_released, tolerate};
pub(super) use self::record_set::RecordSet;
use super::layout::{Layout, names_without_feed};
use super::ranges::{self, Candidate, Range};
use super::records::{Data, Record, Records};
use super::session;

/// Takes a record, and the name of its keyspace.
type Visit<'a> = dyn FnMut(&str, &Data<'_>) -> Result<(), session::Error> + 'a;

/// Where the records of a copy are, before those of its differences.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Base {
    /// In the full backup that is restored.
    Restored,
    /// In [`PeriodicCopy::backup`].
    Own,
    /// The first copy of the chain is whole.
    None,
}

/// The keyspaces without a feed at one time, in files that are intact.
pub struct PeriodicCopy {
    /// The copy of a release, or the full backup that the chain belongs to.
    backup: Reader,
    base: Base,
    chain: Option<Chain>,
}

/// What a restore uses for the keyspaces without a feed.
pub(super) struct Choice {
    /// `None` for the full backup as it is.
    pub(super) copy: Option<PeriodicCopy>,
    /// The time at which the keyspaces were in that state.
    pub(super) time_ms: u64,
    /// The moments that they can be restored to, if the wanted one is not among them.
    pub(super) other_moments: Option<Vec<Range>>,
    pub(super) damage: Vec<String>,
}

/// The history of the full backup before this one, if its copies serve moments of this one.
fn lender(candidate: &Candidate) -> Result<Option<(&Reader, History)>, Error> {
    let Some(previous) = &candidate.previous else { return Ok(None) };
    let history = History::read(previous)?;
    Ok(history.lends_until_ms(candidate.backup.manifest()).map(|_| (previous, history)))
}

/// Chooses the last intact copy up to the moment, or the last of all. The candidate's backup must be unlocked.
pub(super) fn choose(candidate: &Candidate, at_ms: Option<u64>, keys: &Keys) -> Result<Choice, Error> {
    let latest_ms = at_ms.unwrap_or(u64::MAX);
    let wanted_ms = at_ms.unwrap_or(candidate.range.to_ms);
    let contains = |ranges: &[Range]| ranges.iter().any(|it| (it.from_ms..=it.to_ms).contains(&wanted_ms));
    // Damage can hide the end of the candidate's range.
    let within = Range { to_ms: candidate.range.to_ms.max(wanted_ms), ..candidate.range };
    let mut history = History::read(&candidate.backup)?;
    let (listed, mut copy) = last_intact(&mut history, &candidate.backup, latest_ms, keys, Base::Restored)?;
    let mut time_ms = listed.current_ms(latest_ms);
    let mut moments = history.ranges(within);
    if (listed.kind == Kind::Full || !contains(&moments))
        && let Some((previous, mut lent)) = lender(candidate)?
    {
        let is_newer = |listed: Listed| listed.reach.complete_ms.min(latest_ms) > time_ms;
        if is_newer(lent.at(latest_ms)) {
            match borrow(previous, &mut lent, latest_ms, keys) {
                Ok((listed, borrowed)) if is_newer(listed) => {
                    time_ms = listed.current_ms(latest_ms);
                    copy = borrowed;
                }
                Ok(_) => {}
                // It may be encrypted to other keys.
                Err(error @ (Error::Key(_) | Error::Damaged { .. })) => {
                    lent.damage.push(format!("a later copy in {} cannot be used: {error}", previous.name()));
                    lent.copies.truncate(1);
                }
                Err(error) => return Err(error),
            }
            history.damage.append(&mut lent.damage);
        }
        moments = ranges::merge([moments, lent.lent_ranges(candidate.backup.manifest(), within)].concat());
    }
    let other_moments = (!contains(&moments)).then_some(moments);
    Ok(Choice { copy, time_ms, other_moments, damage: history.damage })
}

/// As [`last_intact`], for a full backup that is not the restored one, and so has not been verified.
fn borrow(
    full: &Reader,
    history: &mut History,
    at_ms: u64,
    keys: &Keys,
) -> Result<(Listed, Option<PeriodicCopy>), Error> {
    let mut backup = full.reopen()?;
    backup.unlock(keys)?;
    let (listed, copy) = last_intact(history, &backup, at_ms, keys, Base::Own)?;
    let copy = copy.unwrap_or(PeriodicCopy { backup, base: Base::Own, chain: None });
    if copy.base == Base::Own {
        copy.backup.files().try_for_each(|file| file.map(drop))?;
    }
    Ok((listed, Some(copy)))
}

/// Verifies the last copy up to the moment, and removes damaged ones from the history until one is intact. `full` is unlocked, and
/// `in_full` is the base of the copies that build on it.
fn last_intact(
    history: &mut History,
    full: &Reader,
    at_ms: u64,
    keys: &Keys,
    in_full: Base,
) -> Result<(Listed, Option<PeriodicCopy>), Error> {
    let gone = || Error::Location(format!("a copy in {} was deleted meanwhile", full.name()));
    loop {
        let listed = history.at(at_ms);
        match listed.kind {
            Kind::Full => return Ok((listed, None)),
            Kind::Released(number) => {
                let series = Series::copies_of(full)?.ok_or_else(gone)?;
                let verified = verify_released(&series, number, Some(keys));
                if let Some(backup) = tolerate(verified, &mut history.damage)?.flatten() {
                    return Ok((listed, Some(PeriodicCopy { backup, base: Base::Own, chain: None })));
                }
                history.copies.retain(|copy| copy.kind != listed.kind);
            }
            Kind::Difference { number, base } => {
                match Chain::verify(Differences::of(full)?.ok_or_else(gone)?, base, number, full) {
                    Ok(chain) => {
                        let base = if base == 0 { in_full } else { Base::None };
                        return Ok((
                            listed,
                            Some(PeriodicCopy { backup: full.reopen()?, base, chain: Some(chain) }),
                        ));
                    }
                    Err(broken) => {
                        tolerate::<()>(Err(broken.error), &mut history.damage)?;
                        history.copies.retain(|copy| !copy.needs(broken.number));
                    }
                }
            }
        }
    }
}

/// Without `keys`, only checksums count.
fn verify_released(series: &Series, number: u64, keys: Option<&Keys>) -> Result<Option<Reader>, Error> {
    let Some(mut copy) = open_released(series, number)? else { return Ok(None) };
    match keys {
        Some(keys) => {
            copy.unlock(keys)?;
            copy.files().try_for_each(|file| file.map(drop))?;
        }
        None => copy.stored_files().try_for_each(|file| file.map(drop))?,
    }
    Ok(Some(copy))
}

/// The time of the state that a restore of the latest changes would use, if all copies are intact.
pub fn latest_ms(history: &History, lender: Option<&History>) -> u64 {
    let latest = |history: &History| history.at(u64::MAX).current_ms(u64::MAX);
    lender.map_or(0, latest).max(latest(history))
}

/// Verifies all copies in the history of `full`. With `keys`, that is unlocked. Without them, only checksums count.
pub fn verify_all(full: &Reader, history: &History, keys: Option<&Keys>) -> Result<(), Error> {
    // A chain is verified through its last copy.
    let mut verified_base = None;
    for listed in history.copies.iter().rev() {
        match listed.kind {
            Kind::Released(number) => {
                let Some(series) = Series::copies_of(full)? else { continue };
                verify_released(&series, number, keys)?;
            }
            Kind::Difference { number, base } if verified_base != Some(base) => {
                verified_base = Some(base);
                let Some(files) = Differences::of(full)? else { continue };
                if keys.is_some() {
                    Chain::verify(files, base, number, full).map_err(|broken| broken.error)?;
                    continue;
                }
                for copy in files.read(base.max(1)..=number) {
                    files.stored_contents(&copy?).try_for_each(|part| part.map(drop))?;
                }
            }
            Kind::Full | Kind::Difference { .. } => {}
        }
    }
    Ok(())
}

impl PeriodicCopy {
    /// The copied keyspaces at its time, and perhaps others.
    pub(super) fn keyspaces(&self) -> &[Keyspace] {
        self.chain.as_ref().map_or(&self.backup.manifest().keyspaces, |chain| &chain.keyspaces)
    }

    fn keeps(&self, record: u64) -> bool {
        self.chain.as_ref().is_none_or(|chain| !chain.dropped.contains(record))
    }

    /// Whether it has this record of the restored full backup. Only the records of keyspaces without a feed are numbered.
    pub(super) fn keeps_of_full(&self, record: u64) -> bool {
        self.base == Base::Restored && self.keeps(record)
    }

    /// Passes on its records, except those in the restored full backup.
    pub(super) fn visit(&self, visit: &mut Visit<'_>) -> Result<(), session::Error> {
        if self.base == Base::Own {
            self.visit_part(&mut self.backup.files(), &self.backup.manifest().keyspaces, 0, visit)?;
        }
        let Some(chain) = &self.chain else { return Ok(()) };
        for copy in chain.copies() {
            let copy = copy?;
            let info = copy.info();
            self.visit_part(
                &mut chain.records(&copy, &self.backup),
                &info.keyspaces,
                info.earlier_records,
                visit,
            )?;
        }
        Ok(())
    }

    /// `number` is that of the stream's first record.
    fn visit_part(
        &self,
        stream: &mut dyn Iterator<Item = Result<Bytes, Error>>,
        keyspaces: &[Keyspace],
        mut number: u64,
        visit: &mut Visit<'_>,
    ) -> Result<(), session::Error> {
        let layout = Layout::new(keyspaces);
        let copied = names_without_feed(keyspaces);
        let mut records = Records::default();
        for bytes in stream {
            records.read(&bytes?, &mut |record| {
                let Record::Data(data) = record else { return Ok(()) };
                let Some(name) = layout.owner_among(&copied, data.database, data.key) else { return Ok(()) };
                number += 1;
                if self.keeps(number - 1) { visit(name, &data) } else { Ok(()) }
            })?;
        }
        Ok(())
    }
}
