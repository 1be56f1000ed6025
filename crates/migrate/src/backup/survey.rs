//! The first pass over a backup's changes: checks their files, and finds what they touch up to a moment.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};

use keypact_backup::Keyspace;
use keypact_backup::internal::Keys;
use keypact_node::internal::NodeBug;
use keypact_node::internal::sorted::SortedMap;

use super::copies::{self, Choice, PeriodicCopy};
use super::entries::{self, Entry};
use super::layout::{find, has_feed, names_without_feed};
use super::progress::Progress;
use super::ranges::Candidate;
use super::session::Error;
use super::time;
use crate::failure::Failure;

/// A transaction has its time before it is committed, so it can be in a file that is complete well beyond that time.
pub const COMMIT_DELAY_MS_MAX: u64 = 60_000;

pub struct Survey {
    /// Later changes are left out.
    pub until_ms: u64,
    /// So are those of other keyspaces.
    pub only: Option<String>,
    /// The files up to the last that has a change to apply.
    pub files: u64,
    pub changes: u64,
    /// How often each keyspace was flushed. Only what follows its last flush counts.
    pub flushes: SortedMap<String, u64>,
    /// As they were at the moment.
    pub keyspaces: Vec<Keyspace>,
    /// The catalog rows at the moment, unless they are those of the full backup.
    pub rows: Option<Vec<u8>>,
    /// Has the keyspaces without a feed, unless they are as in the full backup.
    pub(super) copy: Option<PeriodicCopy>,
    pub warnings: Vec<String>,
    /// Hashes of the changed keys. A collision only makes one more key pass through memory.
    touched: HashSet<u64>,
    hasher: RandomState,
    /// Keyspaces that were noticed after the moment. One may have been created just before it.
    later: Vec<Keyspace>,
}

pub fn describe_copy(keyspace: &str, time_ms: u64) -> String {
    format!("keyspace '{keyspace}' has no feed, so it is restored as it was at {}", time::show(time_ms))
}

/// Refuses a moment that no copy serves, unless `allows_stale`. Returns the warnings about the choice.
fn judge_choice(
    choice: &Choice,
    names: &[String],
    at_ms: u64,
    allows_stale: bool,
) -> Result<Vec<String>, Failure> {
    let mut warnings = choice.damage.clone();
    let Some(moments) = &choice.other_moments else { return Ok(warnings) };
    let asked = time::show(at_ms);
    let names = names.join(", ");
    let copied = time::show(choice.time_ms);
    if allows_stale || NodeBug::BackupThinsCopies.is_planted() {
        warnings.push(format!(
            "the backup has no copy of {names} for {asked}, so the writes since {copied} are missing"
        ));
        return Ok(warnings);
    }
    let moments: Vec<String> = moments.iter().map(|range| format!("\n  {range}")).collect();
    let refusal = format!(
        "the backup cannot restore {asked} for these keyspaces without a feed: {names}. Nothing was restored. \
         Pass --allow-stale to use their copy of {copied}, or choose a moment near it that has a copy:{}",
        moments.concat()
    );
    Err(match warnings.is_empty() {
        true => Failure::cannot(refusal),
        false => Failure::wrong(format!("{}\n{refusal}", warnings.join("\n"))),
    })
}

impl Survey {
    /// Plans the restore of a moment or of all changes, and of one keyspace or all. `None` if the full backup is restored as it is.
    /// With `allows_stale`, a moment without a periodic copy gets the last one before it.
    pub fn plan(
        candidate: &Candidate,
        at_ms: Option<u64>,
        only: Option<&str>,
        allows_stale: bool,
        keys: &Keys,
    ) -> Result<Option<Survey>, Failure> {
        let manifest = candidate.backup.manifest();
        let mut copied = names_without_feed(&manifest.keyspaces);
        copied.retain(|name| only.is_none_or(|only| only == name));
        let mut copy = None;
        let mut copied_ms = candidate.range.from_ms;
        let mut warnings = Vec::new();
        if manifest.feed().is_some() && !copied.is_empty() {
            let choice = copies::choose(candidate, at_ms, keys)?;
            let wanted_ms = at_ms.unwrap_or(candidate.range.to_ms);
            // The latest state is the best that there is.
            warnings = judge_choice(&choice, &copied, wanted_ms, allows_stale || at_ms.is_none())?;
            copy = choice.copy;
            copied_ms = choice.time_ms;
        }
        if matches!(candidate.files, Ok(0)) && only.is_none() && copy.is_none() && warnings.is_empty() {
            return Ok(None);
        }
        let mut survey = Survey::new(candidate, at_ms, only, copy, copied_ms)?;
        survey.warnings.extend(warnings);
        if let Some(name) = only.filter(|name| find(&survey.keyspaces, name).is_none()) {
            let names: Vec<&str> = survey.keyspaces.iter().map(|keyspace| keyspace.name.as_str()).collect();
            let time = time::show(at_ms.unwrap_or(candidate.range.to_ms));
            let names = names.join(", ");
            return Err(Failure::cannot(format!(
                "at {time} the backup has no keyspace {name:?}, only: {names}"
            )));
        }
        Ok(Some(survey))
    }

    fn new(
        candidate: &Candidate,
        at_ms: Option<u64>,
        only: Option<&str>,
        copy: Option<PeriodicCopy>,
        copied_ms: u64,
    ) -> Result<Survey, Failure> {
        let base = &candidate.backup.manifest().keyspaces;
        let mut survey = Survey {
            until_ms: at_ms.unwrap_or(u64::MAX),
            only: only.map(str::to_owned),
            files: 0,
            changes: 0,
            flushes: SortedMap::new(),
            keyspaces: base.clone(),
            rows: None,
            copy: None,
            warnings: Vec::new(),
            touched: HashSet::new(),
            hasher: RandomState::new(),
            later: Vec::new(),
        };
        survey.read(candidate)?;
        let is_followed = copy.is_some() || !matches!(candidate.files, Ok(0));
        let copied = copy.as_ref().map_or(&base[..], PeriodicCopy::keyspaces);
        for old in copied.iter().filter(|old| is_followed && !has_feed(old)) {
            // Its keys may not fit a later policy.
            survey
                .keyspaces
                .iter_mut()
                .filter(|new| new.name == old.name)
                .for_each(|new| new.clone_from(old));
            if survey.includes(&old.name) {
                survey.warnings.push(describe_copy(&old.name, copied_ms));
            }
        }
        survey.copy = copy;
        Ok(survey)
    }

    pub fn includes(&self, keyspace: &str) -> bool {
        self.only.as_ref().is_none_or(|only| only == keyspace)
    }

    /// The key's hash, if a change touches it.
    pub fn touched(&self, key: &[u8]) -> Option<u64> {
        Some(self.hash(key)).filter(|hash| self.touched.contains(hash))
    }

    pub fn hash(&self, key: &[u8]) -> u64 {
        self.hasher.hash_one(key)
    }

    fn read(&mut self, Candidate { backup, range, files, .. }: &Candidate) -> Result<(), Failure> {
        let (count, mut covered_ms) = (files.as_ref().ok().copied(), range.from_ms);
        let mut progress =
            count.filter(|count| *count > 0).map(|count| Progress::files("verifying changes", count));
        for file in backup.changes(count.unwrap_or(u64::MAX)) {
            let (position, bytes) = match file {
                Err(damage @ keypact_backup::Error::Damaged { .. }) => {
                    let damage = files.as_ref().err().unwrap_or(&damage);
                    if covered_ms >= self.until_ms {
                        self.warnings.push(format!("{damage}; the moment to restore is before that"));
                        return Ok(());
                    }
                    let limit = time::show(covered_ms);
                    return Err(Failure::wrong(format!(
                        "{damage}\nWith --at, it can be restored up to {limit}."
                    )));
                }
                file => file?,
            };
            let changes = self.changes;
            entries::visit(&bytes, |time_ms, entry| self.note(time_ms, entry))?;
            if self.changes > changes {
                self.files = position.files;
            }
            progress.iter_mut().for_each(|progress| progress.set(position.files));
            covered_ms = covered_ms.max(position.complete_ms.saturating_sub(1));
            if covered_ms > self.until_ms.saturating_add(COMMIT_DELAY_MS_MAX) {
                break;
            }
        }
        Ok(())
    }

    fn note(&mut self, time_ms: u64, entry: Entry<'_>) -> Result<(), Error> {
        let is_due = time_ms <= self.until_ms;
        match entry {
            Entry::Keyspaces(keyspaces) if is_due => self.keyspaces = self.with_created(keyspaces),
            Entry::Keyspaces(keyspaces) => self.later = keyspaces,
            Entry::Rows(rows) if is_due => self.rows = Some(rows.to_vec()),
            Entry::Change { keyspace, key, .. } if is_due && self.includes(keyspace) => {
                self.touched.insert(self.hash(key));
                self.count_change(keyspace)?;
            }
            Entry::Flush { keyspace } if is_due && self.includes(keyspace) => {
                *self.flushes.entry(keyspace.to_owned()).or_default() += 1;
                self.count_change(keyspace)?;
            }
            Entry::Rows(_) | Entry::Change { .. } | Entry::Flush { .. } => {}
        }
        Ok(())
    }

    /// Keyspaces are only added during one full backup's changes, but a node with an outdated catalog may have left one out.
    fn with_created(&self, mut keyspaces: Vec<Keyspace>) -> Vec<Keyspace> {
        let missing: Vec<&Keyspace> =
            self.keyspaces.iter().filter(|old| find(&keyspaces, &old.name).is_none()).collect();
        keyspaces.extend(missing.into_iter().cloned());
        keyspaces
    }

    fn count_change(&mut self, name: &str) -> Result<(), Error> {
        self.changes += 1;
        if !self.later.is_empty() && find(&self.keyspaces, name).is_none() {
            let unknown =
                || Error::Invalid(format!("the backup has changes of keyspace {name:?}, but not its policy"));
            self.keyspaces.push(find(&self.later, name).ok_or_else(unknown)?.clone());
        }
        Ok(())
    }
}
