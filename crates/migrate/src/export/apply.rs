//! Turns the source's changes into commands of the target.

use std::io;

use keypact_client::feed::{Cause, Change};
use keypact_node::internal::sorted::SortedSet;
use keypact_resp::{Arguments, Value};

use super::Stop;
use super::standby::Standby;
use super::state::ExportState;
use crate::link::{Link, Pipeline, error_in, items, number};
use crate::output::note;
use crate::seen::Seen;
use crate::target::quoted;
use crate::unsupported::Unsupported;
use crate::writer::{can_name, fits};

const NO_FIELD_EXPIRY: &str = "the target has no expiry times of hash fields (it needs Redis 7.4 or Valkey 9), \
                               so fields expire there only while it follows";

/// The operations that some targets lack, and what that means for the user.
const OPTIONAL: [(&str, &str); 4] = [
    ("hpexpireat", NO_FIELD_EXPIRY),
    ("hpersist", NO_FIELD_EXPIRY),
    ("xnack", "the target has no XNACK, so released entries are given to a consumer with an empty name"),
    ("xcfgset", "the target has no XCFGSET, so the idempotence settings of streams are left out"),
];

/// What a target lacks.
#[derive(Default)]
pub(super) struct Missing {
    /// Rows of [`OPTIONAL`].
    operations: Vec<(&'static str, &'static str)>,
    types: Vec<Unsupported>,
}

impl Missing {
    pub(super) fn read(target: &mut Link) -> io::Result<Missing> {
        let mut missing = Missing::default();
        for operation in OPTIONAL {
            if lacks(target, operation.0)? {
                missing.operations.push(operation);
            }
        }
        // Redis has `BF.LOADCHUNK` too, for chunks of its own format.
        if lacks(target, "keyspace")? || lacks(target, "bf.loadchunk")? {
            missing.types.push(Unsupported::Bloom);
        }
        let [lacks_json, lacks_suggestions] = lacks_each(target, ["json.set", "ft.sugadd"])?;
        missing.types.extend(lacks_json.then_some(Unsupported::Json));
        missing.types.extend(lacks_suggestions.then_some(Unsupported::Suggestions));
        Ok(missing)
    }
}

fn lacks(target: &mut Link, name: &str) -> io::Result<bool> {
    lacks_each(target, [name]).map(|[is_lacked]| is_lacked)
}

fn lacks_each<const N: usize>(target: &mut Link, names: [&str; N]) -> io::Result<[bool; N]> {
    let words: Vec<&[u8]> = ["COMMAND", "INFO"].into_iter().chain(names).map(str::as_bytes).collect();
    let reply = target.call(&words)?;
    let mut lacked = [false; N];
    for (at, name) in names.into_iter().enumerate() {
        lacked[at] = match &reply {
            // Without its arguments, the command itself does nothing.
            Value::Error(_) => error_in(&target.call(&[name.as_bytes()])?)
                .is_some_and(|error| error.starts_with("ERR unknown command")),
            info => items(info).get(at).is_some_and(Value::is_null),
        };
    }
    Ok(lacked)
}

/// Repeats the warnings about the operations and values that were left out or replaced.
pub(super) fn warn_of(state: &ExportState) {
    let used = OPTIONAL.iter().filter(|(name, _)| state.missing_operations.contains(*name));
    let skipped = state.skipped.causes().into_iter().map(Unsupported::reason);
    for warning in used.map(|(_, warning)| *warning).chain(skipped).collect::<SortedSet<_>>() {
        note(format!("warning: {warning}"));
    }
}

impl Standby {
    /// Adds the changes to the batch. Their keyspaces must be where the state has them, or new.
    pub(super) fn add(&mut self, changes: &[Change], missing: &Missing) -> Result<(), Stop> {
        for run in changes.chunk_by(|first, second| first.keyspace == second.keyspace) {
            if self.state.keyspaces.get(&run[0].keyspace).is_none() {
                self.state.keyspaces.join(&run[0].keyspace, run[0].database.into());
            }
        }
        for run in changes.chunk_by(|first, second| first.key.is_none() && second.key.is_none()) {
            match run[0].command() {
                Some(command) => self.add_command(&run[0], &command, missing)?,
                // The scan starts over. Whatever it does not show again is deleted at its end.
                None if run[0].cause == Cause::Scan && self.seen.is_some() => {
                    self.seen = Some(Seen::default())
                }
                None => self.add_flushes(run)?,
            }
        }
        Ok(())
    }

    /// The change's own number comes from one node's catalog, which may be outdated.
    fn database_of(&self, change: &Change) -> u64 {
        self.state.keyspaces.get(&change.keyspace).map_or(change.database.into(), |known| known.database)
    }

    fn add_command(&mut self, change: &Change, command: &[&[u8]], missing: &Missing) -> Result<(), Stop> {
        let (database, key) = (self.database_of(change), change.key.clone().unwrap_or_default());
        // The source has that key too if it was once the target of an export.
        if self.is_state_key(database, &key) {
            return Ok(());
        }
        let name = std::str::from_utf8(&change.operation).unwrap_or_default();
        let has_old_value = self.seen.as_mut().is_some_and(|seen| seen.insert(database, &key));
        if has_old_value && (name, change.cause) != ("set", Cause::Scan) {
            self.push_deletion(database, &key)?;
        }
        if matches!(name, "del" | "set") {
            self.state.skipped.remove(database, &key);
        } else if self.state.skipped.has(database, &key) {
            return Ok(());
        }
        if name == "del" && !self.can_name(&key) {
            return Ok(());
        }
        let lacked_type = Unsupported::of_operation(name).filter(|kind| missing.types.contains(kind));
        if let Some(cause) =
            lacked_type.or_else(|| self.is_too_large(command).then_some(Unsupported::TooLarge))
        {
            return self.skip(database, &key, cause, cause.reason());
        }
        if let Some((_, warning)) = missing.operations.iter().find(|(lacked, _)| *lacked == name) {
            if self.state.missing_operations.insert(name.to_owned()) {
                note(format!("warning: key {} of database {database}: {warning}", quoted(&key)));
            }
            if let [b"xnack", key, group, _, b"IDS", b"1", id, options @ ..] = command {
                let claim: [&[u8]; 9] = [b"XCLAIM", key, group, b"", b"0", id, b"TIME", b"0", b"JUSTID"];
                return self.push(database, &[&claim[..], options].concat());
            }
            return Ok(());
        }
        let may_expire = matches!((name, command.len()), ("pexpireat" | "hpexpireat", _) | ("set", 4..));
        match may_expire
            .then(|| self.state.postponed.rewrite(name, &Arguments::from_parts(command)))
            .flatten()
        {
            Some(postponed) => self.push(database, &postponed.iter().collect::<Vec<_>>())?,
            None => self.push(database, command)?,
        }
        self.batch.keys.push((database, key));
        Ok(())
    }

    fn is_too_large(&self, command: &[&[u8]]) -> bool {
        let string_bytes = match command {
            [b"setrange", _, offset, bytes] => number::<usize>(offset).unwrap_or(0) + bytes.len(),
            _ => 0,
        };
        let mut sizes = command.iter().map(|argument| argument.len());
        let limit = self.layout.max_argument_bytes;
        // Only Keypact limits the whole command.
        let is_taken = if self.server.cluster_id.is_some() {
            fits(sizes, limit)
        } else {
            sizes.all(|size| size <= limit)
        };
        !is_taken || self.layout.max_string_bytes.is_some_and(|limit| string_bytes > limit)
    }

    fn can_name(&self, key: &[u8]) -> bool {
        can_name(key, self.layout.max_argument_bytes)
    }

    fn push_deletion(&mut self, database: u64, key: &[u8]) -> Result<(), Stop> {
        if self.can_name(key) { self.push(database, &[b"UNLINK", key]) } else { Ok(()) }
    }

    /// Leaves a key out, with its later changes, until the source deletes or replaces it.
    pub(super) fn skip(
        &mut self,
        database: u64,
        key: &[u8],
        cause: Unsupported,
        reason: &str,
    ) -> Result<(), Stop> {
        self.list_as_skipped(database, key, cause, reason);
        if cause.needs_name() { self.push_deletion(database, key) } else { Ok(()) }
    }

    pub(super) fn list_as_skipped(&mut self, database: u64, key: &[u8], cause: Unsupported, reason: &str) {
        if self.named.insert(database, key) {
            note(format!("warning: key {} of database {database}: {reason}", quoted(key)));
        }
        self.state.skipped.insert(database, key, cause);
        if cause == Unsupported::TooLarge {
            self.state.skipped.limit_bytes = self.layout.max_argument_bytes;
        }
    }

    /// Whether the target may since have become able to hold a key that was skipped. No feed would bring that key.
    pub(super) fn can_hold_skipped(&self, missing: &Missing) -> bool {
        self.state.skipped.with_feed().any(|cause| match cause {
            Unsupported::TooLarge => self.layout.max_argument_bytes > self.state.skipped.limit_bytes,
            Unsupported::Refused => true,
            _ => !missing.types.contains(&cause),
        })
    }

    /// `flushes` are consecutive in one transaction.
    fn add_flushes(&mut self, flushes: &[Change]) -> Result<(), Stop> {
        let keyspaces = self.state.keyspaces.clone();
        let names: SortedSet<&[u8]> = flushes.iter().map(|flush| &flush.keyspace[..]).collect();
        for database in flushes.iter().map(|flush| self.database_of(flush)).collect::<SortedSet<_>>() {
            let present =
                keyspaces.iter().filter(|(_, entry)| entry.database == database).map(|(name, _)| name);
            let (flushed, kept): (Vec<&str>, Vec<&str>) =
                present.partition(|name| names.contains(name.as_bytes()));
            if kept.is_empty() {
                self.state.skipped.flush(database, |_| true);
                self.clear(database)?;
                continue;
            }
            let prefix =
                if let [name] = flushed[..] { keyspaces.prefix(name, database) } else { String::new() };
            let is_flushed =
                |key: &[u8]| keyspaces.owner(database, key).is_some_and(|(name, _)| flushed.contains(&name));
            self.state.skipped.flush(database, is_flushed);
            self.delete(database, &prefix, is_flushed)?;
        }
        Ok(())
    }

    /// Adds the deletion of all keys of a database. The commit stores the state again.
    pub(super) fn clear(&mut self, database: u64) -> Result<(), Stop> {
        self.may_lack_indexes = true;
        match self.layout.is_all_transactional {
            true => self.push(database, &[b"FLUSHDB", b"ASYNC"]),
            false => self.delete(database, "", |_| true),
        }
    }

    /// Adds the deletion of the keys that the target has, or that the batch gives it. All wanted keys begin with `prefix`.
    fn delete(&mut self, database: u64, prefix: &str, is_wanted: impl Fn(&[u8]) -> bool) -> Result<(), Stop> {
        let pending = self.batch.keys.iter().filter(|(other, key)| *other == database && is_wanted(key));
        for key in pending.map(|(_, key)| key.clone()).collect::<SortedSet<_>>() {
            self.push(database, &[b"UNLINK", &key])?;
        }
        self.for_each_page(Some(database), prefix, |standby, link, _, mut keys| {
            keys.retain(|key| is_wanted(key));
            let apart = standby.unlink(database, &keys)?;
            Ok(link.require_all(database, &apart).map(drop)?)
        })
    }

    /// Adds the deletion of those of the target's keys that a copy in place has not written.
    pub(super) fn delete_unseen(&mut self, database: u64, mut keys: Vec<Vec<u8>>) -> Result<(), Stop> {
        let seen = self.seen.as_ref().expect("a copy in place is running");
        let is_other =
            |key: &[u8]| self.is_state_key(database, key) || self.state.keyspaces.lacks_feed(database, key);
        keys.retain(|key| !seen.contains(database, key) && !is_other(key));
        let apart = self.unlink(database, &keys)?;
        if apart.count > 0 {
            self.ask(|link| link.require_all(database, &apart))?;
        }
        Ok(())
    }

    /// Adds the deletion of the keys. Returns that of those which the target keeps outside transactions.
    fn unlink(&mut self, database: u64, keys: &[Vec<u8>]) -> Result<Pipeline, Stop> {
        let mut apart = Pipeline::default();
        for key in keys {
            match self.layout.is_transactional(database, key) {
                true => self.push(database, &[b"UNLINK", key])?,
                false => apart.push(&[b"UNLINK", key]),
            }
        }
        Ok(apart)
    }
}
