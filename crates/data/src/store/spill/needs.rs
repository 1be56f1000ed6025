//! Predicts which values on disk a command or an entry will use, and whether it will [miss runs](super::probe).

use bytes::Bytes;
use smallvec::SmallVec;

use super::load::{Load, MISSED_RUN_BYTES};
use super::probe::{Outlook, probe};
use super::rehearsal::Rehearsal;
use crate::Command;
use crate::command::cost::entries::{MAX_DEPTH, visit_work};
use crate::commands::internal::{EXPORT, IMPORT, KEEP_READS, STAGED_EFFECTS, WATCH};
use crate::commands::{backup, feed, relocation, txn};
use crate::entry::apply::EXPIRED_PER_SKIP;
use crate::entry::sequence::{self, Sequence};
use crate::entry::transaction;
use crate::store::Store;
use crate::store::slot::Slot;
use crate::store::spill::Storage;

/// Looking at more arguments would hold up the main thread.
const ARGUMENTS_MAX: usize = 8_192;
/// So would probing more collections.
const PROBED_MAX: usize = 64;

/// Collects the values on disk that some commands will use.
pub struct Needs<'a> {
    store: &'a Store,
    stubs: Vec<&'a Slot>,
    bytes: u64,
    /// The keys with runs that the commands use, each with whether it is written.
    probed: SmallVec<[(&'a Slot, bool); 2]>,
    /// The commands that miss a run, each with the id of that run.
    missing: Vec<(u64, Command)>,
    /// Some command may use any of its runs.
    is_unbounded: bool,
    /// The commands may use further values.
    is_incomplete: bool,
    arguments: usize,
}

/// Whether the value is on disk whole, and the command needs it.
fn is_loaded_for(command: &Command, slot: &Slot) -> bool {
    // A watch ends at the next deadline of a field.
    slot.is_cold() && (command.id() != WATCH || slot.first_field_deadline().is_some())
}

impl Store {
    /// The values on disk that a command uses, apart from those of the commands that it carries.
    pub(crate) fn cold_values_of<'s, 'c>(
        &'s self,
        command: &'c Command,
    ) -> impl Iterator<Item = &'s Slot> + use<'s, 'c> {
        let uses_values = self.has_cold()
            && ((command.spec().uses_values)(command.arguments()) || self.must_meet_damage(command))
            && command.carried().is_none();
        uses_values
            .then(|| command.keys())
            .into_iter()
            .flatten()
            .filter_map(|key| self.find(key))
            .filter(|slot| is_loaded_for(command, slot))
    }
}

impl<'a> Needs<'a> {
    /// Begins with no command.
    pub fn new(storage: &Storage<'a>) -> Needs<'a> {
        Needs {
            store: storage.store,
            stubs: Vec::new(),
            bytes: 0,
            probed: SmallVec::new(),
            missing: Vec::new(),
            is_unbounded: false,
            is_incomplete: false,
            arguments: 0,
        }
    }

    /// Whether the commands can run without the disk.
    pub fn is_empty(&self) -> bool {
        self.stubs.is_empty() && !self.is_incomplete
    }

    /// About the size of the values and runs that are known to be needed.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The load of those values and runs.
    pub fn into_load(self) -> Load {
        let mut load = self.store.load_of_misses(self.stubs.into_iter().cloned());
        load.rehearsals
            .extend(self.missing.into_iter().filter_map(|(_, command)| Rehearsal::new(self.store, command)));
        load
    }

    /// The same for a read that a job answers, which reads its runs by itself.
    pub fn into_load_of_values(self) -> Load {
        Needs { missing: Vec::new(), ..self }.into_load()
    }

    /// Whether the commands may use any number of runs or values, so that only running them shows how much memory they need.
    pub fn is_unbounded(&self) -> bool {
        self.is_unbounded || self.arguments > ARGUMENTS_MAX
    }

    fn extend(&mut self, stubs: impl IntoIterator<Item = &'a Slot>) {
        self.stubs.extend(stubs.into_iter().inspect(|stub| self.bytes += stub.value_bytes()));
    }

    /// Adds a command, and those that it carries. A script counts as using its declared keys.
    pub fn add(&mut self, command: &Command) {
        if self.store.has_cold() {
            self.add_at(command, 0);
        }
    }

    /// Adds a key that a transaction may have to preserve because it expires.
    pub fn add_if_expiring(&mut self, key: &[u8]) {
        if self.store.has_cold() && self.charge(1) {
            let slot =
                self.store.find(key).filter(|slot| slot.deadline().or(slot.first_field_deadline()).is_some());
            self.is_incomplete |= slot.is_some_and(Slot::has_runs);
            self.extend(slot.filter(|slot| slot.is_cold()));
        }
    }

    /// Adds the hashes from which an entry at `stamp_ms` removes expired fields.
    pub fn add_expiry(&mut self, stamp_ms: u64) {
        let contents = &self.store.contents;
        if self.store.has_cold()
            && self.store.next_field_deadline().is_some_and(|first_ms| first_ms <= stamp_ms)
        {
            let mut due = contents.field_deadlines.iter().take_while(|(deadline, _)| *deadline <= stamp_ms);
            let hashes = due
                .by_ref()
                .take(EXPIRED_PER_SKIP)
                .map(|(deadline, at)| contents.with_first_field_deadline(deadline, at));
            for slot in hashes.filter(|slot| slot.is_visible(stamp_ms)) {
                self.is_incomplete |= slot.has_runs();
                self.extend(Some(slot).filter(|slot| slot.is_cold()));
            }
            self.is_incomplete |= due.next().is_some();
        }
    }

    /// Returns whether so many more arguments may be looked at.
    fn charge(&mut self, count: usize) -> bool {
        self.arguments += count;
        self.is_incomplete |= self.arguments > ARGUMENTS_MAX;
        self.arguments <= ARGUMENTS_MAX
    }

    fn add_at(&mut self, command: &Command, depth: usize) {
        let arguments = command.arguments();
        if let Some((sequence, reads)) = command.sequence.as_ref().zip(command.reads()) {
            self.add_reads(sequence, reads);
        }
        match command.id() {
            STAGED_EFFECTS | IMPORT | EXPORT | backup::RESTORE_LOAD | feed::REBASE_CLOCK => {
                self.is_incomplete = true
            }
            crate::commands::internal::END_PROVISIONAL => self.is_incomplete = true,
            relocation::IMPORT | relocation::ACTIVATE | relocation::CHECK => self.is_incomplete = true,
            KEEP_READS => Sequence::decode(&arguments.slice(1))
                .iter()
                .for_each(|sequence| self.add_reads(sequence, &arguments.slice(2))),
            txn::RECORDS => self.add_records(command),
            _ if !(command.spec().uses_values)(arguments) => {}
            _ if command.sole_key().is_none() && !self.charge(arguments.len()) => {}
            _ => {
                self.is_incomplete |= command.spec().has_patterns && command.reads_undeclared_keys();
                match command.carried() {
                    Some(parts) => {
                        parts.for_each(|index| self.add_encoded(arguments.slice(index), depth + 1))
                    }
                    None => self.add_values(command),
                }
            }
        }
    }

    /// Adds a command that uses the values of its keys, and carries no others.
    fn add_values(&mut self, command: &Command) {
        let store = self.store;
        let mut outlook = Outlook::InMemory;
        for slot in command.keys().filter_map(|key| store.find(key)) {
            if is_loaded_for(command, slot) {
                self.extend([slot]);
            } else if slot.has_runs() && outlook != Outlook::Unknown {
                outlook = outlook.max(self.probe(command, slot));
            }
        }
        self.is_incomplete |= outlook != Outlook::InMemory;
        match outlook {
            Outlook::InMemory => {}
            Outlook::Missing(run) if self.missing.iter().any(|(other, _)| *other == run) => {}
            Outlook::Missing(run) => {
                self.bytes += MISSED_RUN_BYTES;
                self.missing.push((run, command.clone()));
            }
            Outlook::Unknown => self.is_unbounded = true,
        }
    }

    fn probe(&mut self, command: &Command, slot: &'a Slot) -> Outlook {
        if self.probed.len() == PROBED_MAX {
            return Outlook::Unknown;
        }
        // A probe sees the state before all of the commands, so it cannot tell what one of them makes another use.
        let is_write = command.spec().is_write();
        let conflicts = |&(other, is_written): &(&Slot, bool)| core::ptr::eq(other, slot) && is_written;
        self.is_incomplete |= self.probed.iter().any(conflicts);
        self.probed.push((slot, is_write));
        probe(self.store, command, slot)
    }

    fn add_encoded(&mut self, encoded: Bytes, depth: usize) {
        if depth <= MAX_DEPTH
            && self.charge(Command::argument_count(&encoded))
            && let Ok(command) = Command::decode(encoded)
        {
            self.add_at(&command, depth);
        }
    }

    fn add_reads(&mut self, sequence: &Sequence, reads: &Bytes) {
        let store = self.store;
        for (_, read) in
            sequence::reads_of(sequence, reads).filter(|(_, read)| sequence::is_worth_loading(store, read))
        {
            self.extend(store.cold_values_of(&read));
            // Such a read is skipped if it is long, so it is no reason to refuse the write that carries it.
            for slot in read.keys().filter_map(|key| store.find(key)).filter(|slot| slot.has_runs()) {
                self.is_incomplete |= self.probe(&read, slot) != Outlook::InMemory;
            }
        }
    }

    fn add_records(&mut self, command: &Command) {
        let is_decoded = visit_work(self.store, command, &mut |work, is_applied| match is_applied {
            true if transaction::staged::referent(&work.operations).is_some() => self.is_incomplete = true,
            true => transaction::rounds_of(&work.operations).for_each(|effects| self.add_encoded(effects, 1)),
            false => {}
        });
        self.is_incomplete |= !is_decoded;
    }
}

impl<'a> Storage<'a> {
    /// Whether executing the command may read the disk.
    #[inline(always)]
    pub fn needs_disk(&self, command: &Command) -> bool {
        (self.store.has_cold() && !self.needs(command).is_empty())
            || (command.id() == feed::EXPORT && self.store.feed.may_be_on_disk())
    }

    /// The values on disk that the command will use.
    #[inline(never)]
    pub fn needs(&self, command: &Command) -> Needs<'a> {
        let mut needs = Needs::new(self);
        needs.add(command);
        needs
    }
}
