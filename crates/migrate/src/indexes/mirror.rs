//! Makes a target's definitions equal to those of a source.
//!
//! Invariant: only a name in [`Copied`] is changed or dropped, and a follower stores a name there before it creates it. So a run may be
//! killed at any time, and the target's own indexes stay. Dropping one of those could even delete keys, if it is temporary.

use std::io;

use keypact_node::internal::NodeBug;
use keypact_node::internal::sorted::{SortedMap, SortedSet};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::listing::Listing;
use super::{Definition, Definitions, Name, PossibleAliases};
use crate::import::layout::DATABASES;
use crate::link::{Link, error_in, is_permanent, number};
use crate::output::note;

const AFTER_FIELD_NAME: [&str; 7] = ["AS", "TEXT", "TAG", "NUMERIC", "GEO", "GEOSHAPE", "VECTOR"];

/// Identifies the arguments that an index was given, which a target's `FT.INFO` does not return exactly.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
struct Fingerprint {
    words: usize,
    hash: u64,
}

impl Fingerprint {
    fn of(words: &[Vec<u8>]) -> Fingerprint {
        let mut hasher = Sha256::new();
        for word in words {
            hasher.update((word.len() as u64).to_le_bytes());
            hasher.update(word);
        }
        let hash = hasher.finalize().iter().take(8).fold(0, |hash, byte| hash << 8 | u64::from(*byte));
        Fingerprint { words: words.len(), hash }
    }

    /// Whether these are its words, apart from further fields.
    fn is_start_of(self, words: &[Vec<u8>]) -> bool {
        let Some((start, added)) = words.split_at_checked(self.words) else { return false };
        let follows_name =
            |word: &Vec<u8>| AFTER_FIELD_NAME.iter().any(|known| word.eq_ignore_ascii_case(known.as_bytes()));
        Fingerprint::of(start) == self && (added.is_empty() || added.get(1).is_some_and(follows_name))
    }
}

/// The names that a tool manages at the target. An alias has no fingerprint, and neither has an index that is being changed.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(from = "Rows", into = "Rows")]
pub(crate) struct Copied(SortedMap<Name, Option<Fingerprint>>);

/// The keys of a map in JSON must be strings.
type Rows = Vec<(Name, Option<Fingerprint>)>;

impl From<Rows> for Copied {
    fn from(rows: Rows) -> Copied {
        Copied(rows.into_iter().collect())
    }
}

impl From<Copied> for Rows {
    fn from(copied: Copied) -> Rows {
        copied.0.into_iter().collect()
    }
}

impl Copied {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// What [`Mirror::apply`] does, in this order.
#[derive(Default)]
pub(crate) struct Plan {
    removals: Vec<Name>,
    indexes: Vec<NewIndex>,
    /// Each with the name of its index.
    aliases: Vec<(Name, Vec<u8>)>,
}

struct NewIndex {
    name: Name,
    words: Vec<Vec<u8>>,
    /// How many of them the target's index has, if it only lacks fields.
    present_words: Option<usize>,
}

impl Plan {
    fn names(&self) -> impl Iterator<Item = &Name> {
        let indexes = self.indexes.iter().map(|index| &index.name);
        self.removals.iter().chain(indexes).chain(self.aliases.iter().map(|(name, _)| name))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.names().next().is_none()
    }
}

/// Each of its steps can be repeated after an error.
pub(crate) struct Mirror {
    /// `None` for all.
    database: Option<u64>,
    warnings: SortedSet<String>,
}

impl Mirror {
    pub(crate) fn new(database: Option<u64>) -> Mirror {
        Mirror { database, warnings: SortedSet::new() }
    }

    /// Prints each warning once.
    pub(crate) fn warn(&mut self, text: String) {
        if !self.warnings.contains(&text) {
            note(format!("warning: {text}"));
            self.warnings.insert(text);
        }
    }

    fn omit(&mut self, name: &Name, definition: &Definition, reason: &str) {
        self.warn(format!("{} is not copied: {reason}", definition.label(name)));
    }

    /// The source's definitions as a target should have them, unless it refuses to list them. If all `aliases` are among the given
    /// names, the other names are removed from those.
    pub(crate) fn read(
        &mut self,
        source: &mut Link,
        aliases: Option<&mut PossibleAliases>,
    ) -> io::Result<Option<Definitions>> {
        let databases = self.database.map_or(0..DATABASES, |only| only..only.saturating_add(1));
        let listing = list(source, databases, aliases.as_deref().unwrap_or(&PossibleAliases::new()))?;
        if let Some(refusal) = listing.refusal {
            if !is_unknown_command(&refusal) {
                self.warn(format!(
                    "search indexes are not copied, since the source does not list them: {refusal}"
                ));
            }
            return Ok(None);
        }
        let mut definitions = listing.definitions;
        if listing.is_rebuilt {
            let hidden = if aliases.is_some() { "synonyms" } else { "aliases, synonyms" };
            self.warn(format!(
                "indexes are copied as FT.INFO shows them, so without any {hidden}, PHONETIC or TEMPORARY"
            ));
        }
        let is_complete = !definitions.values().any(|found| matches!(found, Definition::Unreadable(_)));
        if let Some(aliases) = aliases.filter(|_| is_complete) {
            let found = definitions.iter().filter(|(_, found)| matches!(found, Definition::Alias(_)));
            *aliases = found.map(|(name, _)| name.bytes.clone()).collect();
        }
        for (name, definition) in &mut definitions {
            if let Definition::Index(words) = definition
                && make_permanent(words)
            {
                self.warn(format!("{} is temporary, but its copy is not", definition.label(name)));
            }
        }
        Ok(Some(definitions))
    }

    /// Changes nothing at the target. A follower must store `copied` before it applies the plan.
    pub(crate) fn plan(
        &mut self,
        wanted: &Definitions,
        target: &mut Link,
        copied: &mut Copied,
    ) -> io::Result<Plan> {
        let mut plan = Plan::default();
        let present = list_names(target, wanted.keys().chain(copied.0.keys()))?;
        if let Some(refusal) = &present.refusal {
            let reason = if is_unknown_command(refusal) { "the target has no search" } else { refusal };
            wanted.iter().for_each(|(name, definition)| self.omit(name, definition, reason));
            return Ok(plan);
        }
        let is_followed = |name: &&Name| self.database.is_none_or(|only| only == name.database);
        plan.removals =
            copied.0.keys().filter(is_followed).filter(|name| !wanted.contains_key(name)).cloned().collect();
        for (name, definition) in wanted {
            let existing = present.definitions.get(name);
            if let Some(existing) = existing.filter(|_| !present.is_rebuilt) {
                adopt(name, existing, definition, copied);
            }
            match (definition, existing) {
                (Definition::Unreadable(reason), _) => self.omit(name, definition, reason),
                (_, Some(_)) if !copied.0.contains_key(name) => {
                    self.omit(
                        name,
                        definition,
                        "the target has its own of that name; drop that to get the source's",
                    );
                }
                (Definition::Alias(index), _) => plan.aliases.push((name.clone(), index.clone())),
                (Definition::Index(_), Some(_)) if NodeBug::FollowerKeepsOldIndex.is_planted() => {}
                (Definition::Index(words), _) => {
                    let known = existing.and(copied.0.get(name).copied().flatten());
                    let present_words =
                        known.filter(|known| known.is_start_of(words)).map(|known| known.words);
                    if present_words != Some(words.len()) {
                        plan.indexes.push(NewIndex {
                            name: name.clone(),
                            words: words.clone(),
                            present_words,
                        });
                    }
                }
            }
        }
        // An index that is created again loses its aliases.
        plan.aliases.retain(|(name, index)| {
            present.definitions.get(name) != wanted.get(name)
                || plan.indexes.iter().any(|new| new.name.bytes == *index)
        });
        copied.0.extend(plan.names().map(|name| (name.clone(), None)));
        Ok(plan)
    }

    pub(crate) fn apply(&mut self, plan: &Plan, target: &mut Link, copied: &mut Copied) -> io::Result<()> {
        let present = list_names(target, plan.names())?;
        if let Some(refusal) = present.refusal {
            self.warn(format!(
                "search indexes are not copied, since the target does not list them: {refusal}"
            ));
            return Ok(());
        }
        let present = present.definitions;
        for name in &plan.removals {
            if self.remove(target, name, present.get(name))? {
                copied.0.remove(name);
            }
        }
        for index in &plan.indexes {
            // An earlier attempt may have dealt with it.
            if copied.0.get(&index.name) == Some(&None) {
                self.define(target, index, present.get(&index.name), copied)?;
            }
        }
        for (name, index) in &plan.aliases {
            let alias = Definition::Alias(index.clone());
            self.remove(target, name, present.get(name).filter(|old| !matches!(old, Definition::Alias(_))))?;
            let index_name = Name { database: name.database, bytes: index.clone() };
            let refusal = match present.contains_key(&index_name) || copied.0.contains_key(&index_name) {
                true => send(target, "FT.ALIASUPDATE", name, std::slice::from_ref(index))?,
                false => Some("the target lacks its index".to_owned()),
            };
            if refusal.is_some() && !present.contains_key(name) {
                copied.0.remove(name);
            }
            match refusal {
                Some(refusal) => self.omit(name, &alias, &refusal),
                None => note(format!("copied {}", alias.label(name))),
            }
        }
        Ok(())
    }

    fn define(
        &mut self,
        target: &mut Link,
        index: &NewIndex,
        existing: Option<&Definition>,
        copied: &mut Copied,
    ) -> io::Result<()> {
        let NewIndex { name, words, present_words } = index;
        let definition = Definition::Index(Vec::new());
        let mut is_altered = false;
        if let Some(count) = *present_words {
            let arguments = [&["SCHEMA".into(), "ADD".into()], &words[count..]].concat();
            match send(target, "FT.ALTER", name, &arguments)? {
                None => is_altered = true,
                // An earlier attempt has added the fields, or the target is Valkey.
                Some(refusal) if refusal.contains("Duplicate") || is_unknown_command(&refusal) => {}
                Some(refusal) => {
                    self.warn(format!("{} lacks its new fields: {refusal}", definition.label(name)));
                    copied.0.insert(name.clone(), Some(Fingerprint::of(&words[..count])));
                    return Ok(());
                }
            }
        }
        if !is_altered {
            if !self.remove(target, name, existing)? {
                return Ok(());
            }
            if let Some(refusal) = send(target, "FT.CREATE", name, words)? {
                self.omit(name, &definition, &refusal);
                copied.0.remove(name);
                return Ok(());
            }
        }
        note(format!("copied {}", definition.label(name)));
        copied.0.insert(name.clone(), Some(Fingerprint::of(words)));
        Ok(())
    }

    /// Returns whether the name is free afterwards.
    fn remove(&mut self, target: &mut Link, name: &Name, existing: Option<&Definition>) -> io::Result<bool> {
        let Some(existing) = existing else { return Ok(true) };
        let refusal = match existing {
            // It may have gone with its index.
            Definition::Alias(_) => {
                send(target, "FT.ALIASDEL", name, &[])?.filter(|text| text.starts_with("NOPERM"))
            }
            _ => send(target, "FT.DROPINDEX", name, &[])?,
        };
        if let Some(refusal) = &refusal {
            self.warn(format!("{} is outdated, but the target keeps it: {refusal}", existing.label(name)));
        }
        Ok(refusal.is_none())
    }
}

/// Takes over what the target has, if that is exactly what the source has or had before an `FT.ALTER`.
fn adopt(name: &Name, existing: &Definition, wanted: &Definition, copied: &mut Copied) {
    let fingerprint = match (existing, wanted) {
        (Definition::Index(old), Definition::Index(new)) if Fingerprint::of(old).is_start_of(new) => {
            Some(Fingerprint::of(old))
        }
        (Definition::Alias(old), Definition::Alias(new)) if old == new => None,
        _ => return,
    };
    copied.0.insert(name.clone(), fingerprint);
}

/// Removes `TEMPORARY`, and returns whether it was there. Nobody queries a standby, so the index would expire and delete its documents.
fn make_permanent(words: &mut Vec<Vec<u8>>) -> bool {
    let count = words.len();
    let mut at = 0;
    while let [option, value, ..] = words.get(at..).unwrap_or_default() {
        match &option.to_ascii_lowercase()[..] {
            b"schema" => break,
            b"temporary" => drop(words.drain(at..at + 2)),
            b"prefix" | b"stopwords" => at += 2 + number::<usize>(value).unwrap_or(0).min(count),
            b"filter" | b"language_field" | b"score_field" | b"payload_field" => at += 2,
            _ => at += 1,
        }
    }
    words.len() < count
}

fn is_unknown_command(refusal: &str) -> bool {
    refusal.starts_with("ERR unknown command")
}

/// A user who may not select a database gets a refusal too.
fn list(
    link: &mut Link,
    databases: impl IntoIterator<Item = u64>,
    aliases: &PossibleAliases,
) -> io::Result<Listing> {
    match Listing::read(link, databases, aliases) {
        Err(error) if is_permanent(&error) => {
            Ok(Listing { refusal: Some(error.to_string()), ..Listing::default() })
        }
        listing => listing,
    }
}

/// A listing that covers these names.
fn list_names<'a>(target: &mut Link, names: impl Iterator<Item = &'a Name>) -> io::Result<Listing> {
    let (databases, names): (SortedSet<_>, PossibleAliases) =
        names.map(|name| (name.database, name.bytes.clone())).unzip();
    if names.is_empty() { Ok(Listing::default()) } else { list(target, databases, &names) }
}

/// Returns the target's refusal, if there is one.
fn send(target: &mut Link, verb: &str, name: &Name, arguments: &[Vec<u8>]) -> io::Result<Option<String>> {
    match target.select(name.database) {
        Err(error) if is_permanent(&error) => return Ok(Some(error.to_string())),
        selected => selected?,
    }
    let command: Vec<&[u8]> =
        [verb.as_bytes(), &name.bytes].into_iter().chain(arguments.iter().map(Vec::as_slice)).collect();
    Ok(error_in(&target.call(&command)?))
}
