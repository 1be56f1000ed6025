//! Predicts which values on disk a command or an entry will use.

use bytes::Bytes;

use super::load::Load;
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

/// Collects the values on disk that some commands will use.
pub struct Needs<'a> {
    store: &'a Store,
    stubs: Vec<&'a Slot>,
    bytes: u64,
    /// The commands may use further values.
    is_incomplete: bool,
    arguments: usize,
}

impl Store {
    /// The values on disk that a command uses, apart from those of the commands that it carries.
    pub(crate) fn cold_values_of<'s, 'c>(
        &'s self,
        command: &'c Command,
    ) -> impl Iterator<Item = &'s Slot> + use<'s, 'c> {
        let uses_values = self.has_cold()
            && (command.spec().uses_values)(command.arguments())
            && command.carried().is_none();
        // A watch ends at the next deadline of a field.
        let is_needed = move |slot: &&Slot| {
            slot.is_cold() && (command.id() != WATCH || slot.first_field_deadline().is_some())
        };
        uses_values
            .then(|| command.keys())
            .into_iter()
            .flatten()
            .filter_map(|key| self.find(key))
            .filter(is_needed)
    }
}

impl<'a> Needs<'a> {
    /// Begins with no command.
    pub fn new(storage: &Storage<'a>) -> Needs<'a> {
        Needs { store: storage.store, stubs: Vec::new(), bytes: 0, is_incomplete: false, arguments: 0 }
    }

    /// Whether the commands can run without the disk.
    pub fn is_empty(&self) -> bool {
        self.stubs.is_empty() && !self.is_incomplete
    }

    /// The size of the values that are known to be needed.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The load of those values.
    pub fn into_load(self) -> Load {
        self.store.load_of_misses(self.stubs.into_iter().cloned())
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
            let expires =
                |slot: &&Slot| slot.is_cold() && slot.deadline().or(slot.first_field_deadline()).is_some();
            self.extend(self.store.find(key).filter(expires));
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
            self.extend(hashes.filter(|slot| slot.is_cold() && slot.is_visible(stamp_ms)));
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
        let store = self.store;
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
                self.extend(store.cold_values_of(command));
                command
                    .carried()
                    .into_iter()
                    .flatten()
                    .for_each(|index| self.add_encoded(arguments.slice(index), depth + 1));
            }
        }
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
