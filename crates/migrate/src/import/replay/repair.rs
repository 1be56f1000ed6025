//! Brings over what replaying does not: dirty keys, function libraries, indexes and the read counters of consumer groups.

use std::io;
use std::time::Duration;

use keypact_data::Command;
use keypact_node::internal::sorted::SortedMap;
use keypact_partitioning::hash::Slot;

use super::{Committed, Replay, Stop};
use crate::host::Instant;
use crate::import::batch::{Entry, Size};
use crate::import::copier::{Copier, REST_PER_DUMP, Urgency};
use crate::import::recopy::{self, Copies, Dump, KEYS_PER_PIPELINE, Refusal};
use crate::import::task::Key;
use crate::libraries;
use crate::link::{Link, Pipeline, bytes, field, integer, items, permanent};

const KEYS_PER_TRANSACTION: usize = 4 * KEYS_PER_PIPELINE;
/// How many keys are read before their copies are written.
const KEYS_PER_ROUND: usize = 4 * KEYS_PER_TRANSACTION;
/// A transaction that takes the source longer than this is followed by a rest.
const SLOW_READ: Duration = Duration::from_millis(50);

impl Replay<'_> {
    /// The batch must be empty. Does as much as the source allows now.
    pub(super) fn repair(&mut self) -> Result<(), Stop> {
        if self.are_libraries_stale
            && let Some(wanted) = self.complaints.tolerate(libraries::list(&mut self.source))?
        {
            match wanted {
                Ok(wanted) => self.task.retry(|| {
                    libraries::mirror(&wanted, &mut self.journal.link, &mut self.state.libraries)
                })?,
                // Before Redis 7.0.
                Err(error) if error.starts_with("ERR unknown") && self.state.libraries.is_empty() => {}
                Err(error) => {
                    return Err(permanent(format!("cannot list the source's functions: {error}")).into());
                }
            }
            self.are_libraries_stale = false;
        }
        self.complaints.tolerate(self.indexes.copy_if_stale(self.task, self.journal, self.state))?;
        self.copy_unordered(Urgency::Paced)?;
        if self.copies.is_empty() && Instant::now() >= self.rests_until {
            self.read_copies()?;
        }
        self.write_due_copies()
    }

    fn copy_unordered(&mut self, urgency: Urgency) -> io::Result<()> {
        let keys: Vec<Key> = self.dirty.unordered().cloned().collect();
        for keys in recopy::parts(&keys) {
            let Some(waiting) = self.complaints.tolerate(self.copier.copy(keys, urgency))? else { break };
            keys.iter()
                .filter(|key| !waiting.contains(key))
                .for_each(|key| self.dirty.mark_unordered_copied(key));
        }
        Ok(())
    }

    fn read_copies(&mut self) -> io::Result<()> {
        // A transaction at a cluster node is limited to one slot.
        let slot = |key: &[u8]| self.task.shard.first_slot().map(|_| Slot::of(key).number());
        let mut groups = SortedMap::<_, Vec<Key>>::new();
        for key in self.dirty.ordered().take(KEYS_PER_ROUND) {
            groups.entry((key.0, slot(&key.1))).or_default().push(key.clone());
        }
        // The time that a command spends on the network costs the source nothing.
        let pinged = Instant::now();
        if groups.is_empty() || self.complaints.tolerate(self.source.call(&[b"PING"]))?.is_none() {
            return Ok(());
        }
        let round_trip = pinged.elapsed();
        for keys in groups.values().flat_map(|keys| keys.chunks(KEYS_PER_TRANSACTION)) {
            let started = Instant::now();
            match self.complaints.tolerate(recopy::read_atomically(&mut self.source, keys))? {
                Some((id, offset, dumps))
                    if self.position.as_ref().is_some_and(|position| position.id == id) =>
                {
                    self.copies.push_back((offset, dumps));
                }
                _ => break,
            }
            let busy = started.elapsed().saturating_sub(round_trip);
            if busy > SLOW_READ {
                self.rests_until = Instant::now() + busy * REST_PER_DUMP;
                break;
            }
        }
        Ok(())
    }

    /// Writes the copies that were read at the current position.
    pub(super) fn write_due_copies(&mut self) -> Result<(), Stop> {
        let current = self.position.as_ref().map_or(0, |position| position.offset);
        while let Some((offset, dumps)) = self.copies.pop_front_if(|(offset, _)| *offset <= current) {
            if offset == current {
                self.write_copies(&dumps)?;
            }
        }
        Ok(())
    }

    fn write_copies(&mut self, dumps: &[Dump]) -> Result<(), Stop> {
        if !self.batch.entries.is_empty() {
            self.commit()?;
        }
        let limit = self.layout.max_argument_bytes;
        let mut copies = recopy::commands(dumps, limit, Some(&mut self.state.postponed))?;
        let (committed, is_divided) = self.commit_copies(dumps, &mut copies)?;
        let failures = match (committed, dumps) {
            (Committed::Confirmed(failures), _) => failures,
            (Committed::RepliesLost, _) => return Ok(()),
            (Committed::Refused(reason), [only]) => vec![(only.key.clone(), reason)],
            // The refusal does not say which key it concerns.
            (Committed::Refused(_), _) => {
                return dumps.chunks(dumps.len().div_ceil(2)).try_for_each(|half| self.write_copies(half));
            }
        };
        for (key, error) in failures {
            if let Some(index) = dumps.iter().position(|dump| dump.key == key) {
                copies.refusals.entry(index).or_insert_with(|| Refusal::new(&key, &error));
            }
        }
        let partial = match is_divided {
            true => recopy::partial(self.task, &mut self.journal.link, dumps, &copies)?,
            false => Vec::new(),
        };
        recopy::settle(self.task, &mut self.journal.link, dumps, &copies.refusals, limit)?;
        let settled = dumps.iter().enumerate().filter(|(index, _)| !partial.contains(index));
        settled.for_each(|(_, dump)| self.dirty.mark_copied(&dump.key));
        self.task.progress().recopied_keys += dumps.len() as u64;
        Ok(())
    }

    /// Takes the commands out of `copies`. Also returns whether they needed several transactions.
    fn commit_copies(&mut self, dumps: &[Dump], copies: &mut Copies) -> Result<(Committed, bool), Stop> {
        let mut parts = Vec::new();
        for (index, arguments) in std::mem::take(&mut copies.commands) {
            let key = &dumps[index].key;
            match Command::parse(arguments) {
                Err(error) => _ = copies.refusals.insert(index, Refusal::new(key, &error.to_string())),
                Ok(command) if matches!(command.spec().name, "multi" | "exec") => {}
                Ok(command) => {
                    let size = Size::of(key.0, &command, &self.layout);
                    if self.batch.size.plus(size).is_too_large(&self.layout) {
                        parts.push(self.commit()?);
                    }
                    self.batch.push(Entry::Copy(key.0, command), size);
                }
            }
        }
        parts.push(self.commit()?);
        let is_divided = parts.len() > 1;
        let mut failures = Vec::new();
        for part in parts {
            match part {
                Committed::Confirmed(own) => failures.extend(own),
                unconfirmed => return Ok((unconfirmed, is_divided)),
            }
        }
        Ok((Committed::Confirmed(failures), is_divided))
    }

    /// Copies the last dirty keys without waiting for the stream. Returns `false` if the source must be asked again.
    pub(super) fn finish(&mut self) -> Result<bool, Stop> {
        self.check_evictable()?;
        // No write says that the target has become able to hold them.
        self.task.retried_keys().into_iter().for_each(|key| _ = self.dirty.mark(&self.layout, key));
        self.copy_unordered(Urgency::Now)?;
        // They stay dirty, since the copies may be ahead of the position.
        let keys: Vec<Key> = self.dirty.ordered().cloned().collect();
        // Replayed commands have changed them since any earlier copy, so this needs a copier that remembers none.
        let mut copier = Copier::new(self.task, self.layout.max_argument_bytes);
        if self.complaints.tolerate(copier.copy(&keys, Urgency::Now))?.is_none() {
            return Ok(false);
        }
        if self.state.has_uncounted_reads {
            let copied =
                copy_read_counters(&mut self.source, &mut self.journal.link, self.task.options.database);
            self.state.has_uncounted_reads = self.complaints.tolerate(copied)?.is_none();
        }
        Ok(!self.state.has_uncounted_reads
            && !self.are_libraries_stale
            && !self.indexes.is_stale()
            && self.dirty.unordered().next().is_none())
    }
}

/// Redis 7.0 replicates `XREADGROUP` without the group's `entries-read`, from which `XINFO` computes its lag.
fn copy_read_counters(source: &mut Link, target: &mut Link, only: Option<u64>) -> io::Result<()> {
    for database in source.databases(only)? {
        source.scan(database, &[b"TYPE", b"stream"], |source, streams| {
            let (mut reads, mut writes) = <(Pipeline, Pipeline)>::default();
            streams.iter().for_each(|key| reads.push(&[b"XINFO", b"GROUPS", key]));
            target.select(database)?;
            let sides = source.exchange(&reads)?.into_iter().zip(target.exchange(&reads)?);
            for (key, (theirs, ours)) in streams.iter().zip(sides) {
                for (theirs, ours) in items(&theirs).iter().zip(items(&ours)) {
                    let is_same = |name| field(theirs, name) == field(ours, name);
                    if is_same("name") && is_same("last-delivered-id") && !is_same("entries-read") {
                        let [group, id] =
                            ["name", "last-delivered-id"].map(|name| bytes(field(theirs, name)));
                        let read = integer(field(theirs, "entries-read")).unwrap_or(-1).to_string();
                        writes.push(&[b"XGROUP", b"SETID", key, group, id, b"ENTRIESREAD", read.as_bytes()]);
                    }
                }
            }
            target.require_all(database, &writes).map(drop)
        })?;
    }
    Ok(())
}
