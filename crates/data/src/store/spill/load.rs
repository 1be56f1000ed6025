//! Reads values from spill files, and puts them back into the key table.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use keypact_protocol::Bug;
use keypact_resp::{ErrorReply, Value};

use super::rehearsal::Rehearsal;
use super::write::{CHECKSUM_BYTES, checksum};
use crate::Command;
use crate::account::meter;
use crate::command::refusal::{TOO_LARGE, TOO_MANY_RUNS};
use crate::containers::tree::runs::{HeldRun, Run};
use crate::disk::damage::{self, Damage};
use crate::disk::file::{File, ReadFailed};
use crate::store::eviction::age_ms;
use crate::store::slot::Slot;
use crate::store::spill::Spiller;
use crate::store::stub::Position;
use crate::store::{Store, image};
use crate::values::Kind;

/// Values that are at most this far apart are read together, up to [`READ_BYTES_MAX`].
const GAP_BYTES_MAX: u32 = 32 << 10;
const READ_BYTES_MAX: u32 = 1 << 20;
/// A string of this length is not copied after it has been read alone.
const LONG_STRING_BYTES: u32 = 16 << 10;
/// The estimated time of one read.
const READ_NS: u64 = 100_000;
/// Once the commands of one job have read this much, their further reads leave the values on disk.
const KEPT_BYTES_MAX: u64 = 16 << 20;

/// What a command that has missed a run is assumed to read.
pub(super) const MISSED_RUN_BYTES: u64 = 32 << 10;

pub(crate) const UNREADABLE: ErrorReply = ErrorReply::fixed("ERR", "a value cannot be read from disk");

impl From<ReadFailed> for ErrorReply {
    fn from(failure: ReadFailed) -> ErrorReply {
        match failure {
            ReadFailed::Rebuildable => UNREADABLE,
            ReadFailed::Damaged(damage) => damage.reply(),
        }
    }
}

/// A stub, with where its value is.
type Located = (Position, Slot, Arc<File>);

/// Values and runs to be read by a job. It keeps their files.
#[derive(Default)]
pub struct Load {
    stubs: Vec<Located>,
    /// The runs that a walk needs.
    pub(super) runs: Vec<Arc<Run>>,
    /// They read the runs that commands need into the cache.
    pub(super) rehearsals: Vec<Rehearsal>,
    /// It is set if the values are for a walk, and not for the table.
    pub(super) id: Option<u64>,
}

/// The result of a [`Load`]. It lacks whatever could not be read.
#[derive(Default)]
pub struct Loaded {
    pub(crate) values: Vec<(Position, Slot)>,
    pub(super) runs: Vec<HeldRun>,
    /// The first damage that it has met.
    pub(super) damage: Option<Damage>,
    id: Option<u64>,
}

impl Load {
    pub(crate) fn new<'a>(
        stubs: impl IntoIterator<Item = Slot>,
        find: impl Fn(u32) -> Option<&'a Arc<File>>,
    ) -> Load {
        let locate = |stub: Slot| {
            let at = stub.position().expect("only a value on disk is loaded");
            (at, stub, Arc::clone(find(at.file).expect("a file is kept while a stub refers to it")))
        };
        let mut stubs: Vec<_> = stubs.into_iter().map(locate).collect();
        stubs.sort_unstable_by_key(|(at, ..)| *at);
        stubs.dedup_by_key(|(at, ..)| *at);
        Load { stubs, ..Load::default() }
    }

    /// Whether it reads nothing.
    pub fn is_empty(&self) -> bool {
        self.stubs.is_empty() && self.runs.is_empty() && self.rehearsals.is_empty()
    }

    /// About the size of what it reads.
    pub fn bytes(&self) -> u64 {
        self.stubs.iter().map(|(at, ..)| u64::from(at.length)).sum::<u64>()
            + self.runs.iter().map(|run| run.memory_bytes()).sum::<u64>()
            + self.rehearsals.len() as u64 * MISSED_RUN_BYTES
    }

    pub(super) fn value_bytes(&self) -> u64 {
        self.stubs.iter().map(|(_, stub, _)| stub.value_bytes()).sum()
    }

    /// The estimated time.
    pub fn cost_ns(&self) -> u64 {
        (self.stubs.len() + self.rehearsals.len()) as u64 * READ_NS + 2 * self.bytes()
    }

    /// Divides it into at most `count` loads, which can wait for the disk at the same time.
    pub fn split(mut self, count: usize) -> impl Iterator<Item = Load> {
        assert!(self.id.is_none(), "a walk has one load at a time");
        let each = self.stubs.len().div_ceil(count);
        let rehearsals_each = self.rehearsals.len().div_ceil(count);
        core::iter::from_fn(move || {
            let stubs = self.stubs.split_off(self.stubs.len().saturating_sub(each));
            let rehearsals = self.rehearsals.split_off(self.rehearsals.len().saturating_sub(rehearsals_each));
            Some(Load { stubs, rehearsals, ..Load::default() }).filter(|part| !part.is_empty())
        })
    }

    /// Reads the values and the runs. It blocks.
    pub fn run(mut self) -> Loaded {
        let mut loaded = Loaded { id: self.id, ..Loaded::default() };
        for run in &self.runs {
            match damage::catch(|| run.hold()) {
                Ok(held) => loaded.runs.push(held),
                Err(damage) => {
                    // A walk needs only the first run for certain.
                    loaded.damage = loaded.runs.is_empty().then_some(damage);
                    break;
                }
            }
        }
        self.rehearsals.drain(..).for_each(Rehearsal::run);
        let result = self.read_each(|value| {
            match value {
                Ok(value) => loaded.values.push(value),
                Err(ReadFailed::Damaged(damage)) => _ = loaded.damage.get_or_insert(*damage),
                Err(failure) => return Err(failure),
            }
            Ok(())
        });
        result.map_or_else(|_| Loaded::default(), |()| loaded)
    }

    /// Reads all of the values, and charges the running command for them. It blocks.
    pub(crate) fn read(&self) -> Result<Loaded, ReadFailed> {
        let mut values = Vec::with_capacity(self.stubs.len());
        self.read_each(|value| value.map(|value| values.push(value)))?;
        Ok(Loaded { values, id: self.id, ..Loaded::default() })
    }

    /// Checks the values without decoding them, and returns how much it has read. It blocks.
    pub(crate) fn verify(&self) -> u64 {
        let mut buffer = Vec::new();
        let mut read_bytes = 0;
        for neighbours in self.neighbours() {
            _ = read_images(neighbours, &mut buffer, |_, _, _| Ok(()));
            read_bytes += buffer.len() as u64;
        }
        read_bytes
    }

    /// Divides the values into those that are read together.
    fn neighbours(&self) -> impl Iterator<Item = &[Located]> {
        self.stubs.chunk_by(|(a, ..), (b, ..)| {
            (a.file, a.offset / READ_BYTES_MAX) == (b.file, b.offset / READ_BYTES_MAX)
                && b.offset - a.offset - a.length <= GAP_BYTES_MAX
        })
    }

    /// Passes each value, or the failure of its read, to `take`, until that fails.
    fn read_each(
        &self,
        mut take: impl FnMut(Result<(Position, Slot), ReadFailed>) -> Result<(), ReadFailed>,
    ) -> Result<(), ReadFailed> {
        meter::charge(self.value_bytes() as usize);
        // The image of a value may exist beside it while it is decoded.
        meter::require_up_to(self.stubs.iter().map(|(at, ..)| at.length as usize).max().unwrap_or(0));
        let mut buffer = Vec::new();
        for neighbours in self.neighbours() {
            if let [(at, stub, file)] = neighbours
                && stub.kind() == Kind::String
                && at.length >= LONG_STRING_BYTES
            {
                let value = read_long_string(*at, stub, file).map_err(|failure| failure.of_key(stub.key()));
                take(value.map(|value| (*at, value)))?;
                continue;
            }
            read_images(neighbours, &mut buffer, |at, stub, image| {
                take(image.map(|image| (at, decode(stub, image))))
            })?;
        }
        Ok(())
    }
}

fn decode(stub: &Slot, image: &[u8]) -> Slot {
    let mut value = image::decode(stub.key(), stub.kind(), image).in_place_of(stub);
    assert!(value.value_bytes() == stub.value_bytes(), "a value returns from disk with its size");
    value.compact();
    value
}

/// Reads neighbouring values, at once if that succeeds. Passes each image, or the failure of its read, to `take`, until that fails.
fn read_images(
    neighbours: &[Located],
    buffer: &mut Vec<u8>,
    mut take: impl FnMut(Position, &Slot, Result<&[u8], ReadFailed>) -> Result<(), ReadFailed>,
) -> Result<(), ReadFailed> {
    let ((first, _, file), (last, ..)) = (&neighbours[0], &neighbours[neighbours.len() - 1]);
    buffer.resize((last.offset + last.length - first.offset) as usize, 0);
    let has_all = file.try_read(first.offset.into(), buffer).is_ok();
    for (at, stub, _) in neighbours {
        let stored = &mut buffer[(at.offset - first.offset) as usize..][..at.length as usize];
        let result = if has_all { Ok(()) } else { file.read(at.offset.into(), stored) };
        let image = result.and_then(|()| checked_image(stored, *at, file));
        take(*at, stub, image.map_err(|failure| failure.of_key(stub.key())))?;
    }
    Ok(())
}

/// The image that follows its checksum.
fn checked_image<'a>(stored: &'a [u8], at: Position, file: &File) -> Result<&'a [u8], ReadFailed> {
    let (sum, image) = stored.split_at(CHECKSUM_BYTES);
    file.confirm(at.range(), sum == checksum(at, image))?;
    Ok(image)
}

/// Reads a string into the buffer that then holds it, so that it never exists twice.
fn read_long_string(at: Position, stub: &Slot, file: &File) -> Result<Slot, ReadFailed> {
    let key = stub.key();
    let mut buffer = vec![0; key.len() + at.length as usize];
    let stored = &mut buffer[key.len()..];
    file.read(at.offset.into(), stored)?;
    let string_bytes = image::string_in(checked_image(stored, at, file)?).len();
    // An entry has its key directly before its value.
    let key_offset = buffer.len() - string_bytes - key.len();
    buffer[key_offset..][..key.len()].copy_from_slice(key);
    let value = Slot::of_buffer(Bytes::from(buffer).slice(key_offset..), key.len()).in_place_of(stub);
    assert!(value.value_bytes() == stub.value_bytes(), "a value returns from disk with its size");
    Ok(value)
}

/// A partition's files at one moment, by id. They keep the stubs of that moment readable without the partition.
#[derive(Default)]
pub struct PinnedFiles(Vec<Arc<File>>);

impl PinnedFiles {
    /// An entry with its value. It blocks if that is on disk.
    pub fn read<'a>(&self, slot: &'a Slot) -> Result<Cow<'a, Slot>, ErrorReply> {
        let find = |id| self.0.binary_search_by_key(&id, |file| file.id).ok().map(|at| &self.0[at]);
        match slot.is_cold() {
            true => Ok(Cow::Owned(Load::new([slot.clone()], find).read()?.values.remove(0).1)),
            false => Ok(Cow::Borrowed(slot)),
        }
    }
}

impl Store {
    pub(crate) fn pin_files(&self) -> PinnedFiles {
        PinnedFiles(self.spill.iter().flat_map(|files| files.all()).cloned().collect())
    }

    /// The load of these entries of the table.
    pub(super) fn load_of(&self, stubs: impl IntoIterator<Item = Slot>) -> Load {
        Load::new(stubs, |id| self.spill.as_ref()?.get(id))
    }

    /// The same for values that commands wait for.
    pub(super) fn load_of_misses(&self, stubs: impl IntoIterator<Item = Slot>) -> Load {
        let load = self.load_of(stubs);
        self.spill.iter().for_each(|files| files.area.count_misses(load.stubs.len()));
        load
    }

    pub(crate) fn install(&mut self, values: impl IntoIterator<Item = (Position, Slot)>) {
        for (at, value) in values {
            self.change_form(value, |current| {
                current.position() == Some(at) || Bug::StaleLoadInstalled.is_planted()
            });
        }
    }

    /// An entry of the table with its value. It blocks if that is on disk, where it stays. Damage unwinds.
    #[inline]
    pub(crate) fn read_through<'a>(&self, slot: &'a Slot) -> Result<Cow<'a, Slot>, ReadFailed> {
        match slot.is_cold() {
            true => {
                let (_, value) =
                    self.load_of([slot.clone()]).read().map_err(ReadFailed::unless_damage)?.values.remove(0);
                // Callers keep only one such value at a time.
                meter::refund(value.value_bytes() as usize);
                Ok(Cow::Owned(value))
            }
            false => Ok(Cow::Borrowed(slot)),
        }
    }

    /// Brings a key's value into memory. It blocks if that is on disk. Damage unwinds.
    #[inline]
    pub(crate) fn load_key(&mut self, key: &[u8]) -> Result<(), ReadFailed> {
        match self.has_cold().then(|| self.find(key)).flatten().filter(|slot| slot.is_cold()).cloned() {
            Some(stub) => self.load_now(&[stub]).map_err(ReadFailed::unless_damage),
            None => Ok(()),
        }
    }

    fn load_now(&mut self, stubs: &[Slot]) -> Result<(), ReadFailed> {
        let load = self.load_of_misses(stubs.iter().cloned());
        if let Some(files) = &mut self.spill {
            files.blocking_reads.0 += load.stubs.len() as u64;
            files.blocking_reads.1 += load.bytes();
        }
        self.install(load.read()?.values);
        Ok(())
    }

    /// Brings the values into memory that a command uses, apart from those of the commands that it carries. It blocks.
    ///
    /// Returns the stubs that the caller must pass to [`Store::unload`] after the command. A script can read more than fits in memory.
    pub(crate) fn load_for(&mut self, command: &Command) -> Result<Vec<Slot>, ReadFailed> {
        let mut stubs: Vec<Slot> = self.cold_values_of(command).cloned().collect();
        if !stubs.is_empty() {
            self.load_now(&stubs)?;
        }
        if meter::is_in_command() && self.is_evaluating() {
            return Ok(self.keep_loaded(stubs, command.spec().is_write()));
        }
        if command.spec().is_write()
            || self.spill.as_ref().is_some_and(|files| files.blocking_reads.1 <= KEPT_BYTES_MAX)
        {
            stubs.clear();
        }
        Ok(stubs)
    }

    /// [`Store::read`] as a [command of the job's meter](meter::command). It blocks if it meets runs on disk.
    pub(crate) fn read_within_memory(&self, wall_ms: u64, command: &Command) -> Value {
        let reply = meter::command(|| self.read(wall_ms, command));
        reply.unwrap_or_else(|_| self.refuse(self.names_runs(command)))
    }

    /// Whether one of the command's keys is a collection with runs on disk.
    pub(crate) fn names_runs(&self, command: &Command) -> bool {
        self.storage().has_cold_values()
            && command.keys().filter_map(|key| self.find(key)).any(Slot::has_runs)
    }

    /// Returns the reply to a command that its meter has ended.
    pub(crate) fn refuse(&self, names_runs: bool) -> Value {
        self.local.no_touch.set(0);
        Value::Error(if names_runs { TOO_MANY_RUNS } else { TOO_LARGE })
    }

    pub(crate) fn unload(&mut self, stubs: Vec<Slot>) {
        for stub in stubs {
            self.change_form(stub, |_| true);
            self.garbage.free(usize::MAX);
        }
    }
}

impl Spiller<'_> {
    /// Gives the values to the walk that asked for them, or else to the keys that have not changed since.
    pub fn install(&mut self, mut loaded: Loaded) {
        match loaded.id {
            None => self.store.install(loaded.values),
            Some(id) => {
                self.store.for_each_read_ahead(|queue| queue.receive(id, &mut loaded));
                // A checkpoint reads only what it stores itself, so a restart gets the value from the last one.
                let snapshot = self.store.walks.snapshot.as_ref();
                snapshot.and_then(|it| it.records.walk.cold.damage()).inspect(|damage| damage.escalate());
            }
        }
    }

    /// Installs only the values that had been used within `idle_ms` before they were read.
    pub fn install_recent(&mut self, loaded: Loaded, idle_ms: u64) {
        let policy = self.store.local.policy;
        let now_ms = self.store.local.access_ms.get();
        for (at, value) in loaded.values {
            match age_ms(value.access(), policy, now_ms) <= idle_ms {
                true => self.store.install([(at, value)]),
                false => self.store.garbage.add_slot(value),
            }
        }
    }

    /// [`crate::Partition::read`] for a command whose values may be on disk. It blocks.
    pub fn load_and_read(&mut self, wall_ms: u64, command: &Command) -> Value {
        let store = &mut *self.store;
        let mut stubs = Vec::new();
        let reply = meter::command(|| {
            stubs = store.load_for(command)?;
            Ok(store.read_within_memory(wall_ms, command))
        });
        store.unload(stubs);
        reply.flatten().unwrap_or_else(Value::Error)
    }

    /// The estimated time for which commands have waited for the disk since the last call.
    #[inline]
    pub fn take_blocked_ns(&mut self) -> u64 {
        let Some(files) = &mut self.store.spill else { return 0 };
        let (count, bytes) = core::mem::take(&mut files.blocking_reads);
        let [runs, run_bytes] = files.runs.take_blocking_reads();
        (count + runs) * READ_NS + 2 * (bytes + run_bytes)
    }
}
