//! What a partition does about its [damaged](crate::disk::damage) values: it names them, lists them, and in the last resort gives keys up.
//!
//! No replica may refuse an entry, so one that cannot apply it stops, and its peers rebuild it. The only member of a group has no peers.
//! It skips the write, and *gives up* the keys that the write may change: each gets a value that can never be read. The old stub would
//! not do, because its file may come back, and would then show a value without that write.
//!
//! Invariant: a key that was given up exists and has no deadline, so it stays an error until a client sets or deletes it.

use bytes::Bytes;
use keypact_resp::{ErrorReply, Value};

use super::write::CHECKSUM_BYTES;
use super::{Spiller, Storage};
use crate::Command;
use crate::command::context::{WRONG_PARTITION, Write};
use crate::commands::internal::WATCH;
use crate::containers::tree::Tree;
use crate::containment::Panic;
use crate::disk::damage::{self, Certainty, DAMAGED, Damage, Note, Place};
use crate::entry::is_client_command;
use crate::store::Store;
use crate::store::slot::{Paged, Slot};
use crate::store::stub::Position;
use crate::table::Family;
use crate::table::across::Across;
use crate::table::keys::key_flags;
use crate::values::Kind;

/// A review ends once it has found so many values, or has looked at so many notes.
const LISTED_MAX: usize = 16;
const REVIEWED_MAX: usize = 256;
/// A checksum and an image, which do not match.
const LOST_VALUE: [u8; CHECKSUM_BYTES + 1] = [0; CHECKSUM_BYTES + 1];

/// A value that the partition has, and cannot read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DamagedValue {
    /// It is unknown for a run that only a compaction has met.
    pub key: Option<Bytes>,
    /// The file, the place and the error. It has no user's text.
    pub cause: String,
}

/// The result of `Spiller::review_damage`.
#[derive(Default, Debug)]
pub struct DamageReview {
    /// Some of the damaged values. It is empty only if none is known.
    pub values: Vec<DamagedValue>,
    /// Some damaged bytes no longer belong to a key. The checkpoint may still refer to them, and a new one would not.
    pub has_unused: bool,
}

impl Slot {
    fn has_run_at(&self, place: Place) -> bool {
        let Some(Paged::Collection(collection)) = self.paged() else { return false };
        collection.trees().into_iter().flatten().any(|tree| tree.has_run_at(place))
    }
}

/// The type of the values that a command works on, unless it takes any.
fn kind_of(command: &Command) -> Option<Kind> {
    match command.spec().family() {
        Family::Hash => Some(Kind::Hash),
        Family::List => Some(Kind::List),
        Family::Set => Some(Kind::Set),
        Family::SortedSet | Family::Geo => Some(Kind::SortedSet),
        Family::Stream => Some(Kind::Stream),
        Family::Json => Some(Kind::Json),
        _ => None,
    }
}

impl Store {
    /// Names the key in which a command has met a damaged run.
    fn attribute(&self, damage: Damage, command: &Command) -> Damage {
        if damage.has_key() {
            return damage;
        }
        let named = || command.keys().filter_map(|key| self.find(key));
        let has_run = |slot: &&Slot| slot.has_run_at(damage.place);
        let find_undeclared =
            || command.reads_undeclared_keys().then(|| self.contents.iter().find(has_run))?;
        // An interrupted edit leaves a string in place of its collection.
        let find_edited = || named().find(|slot| slot.is_string());
        let find_key = || Some(named().find(has_run).or_else(find_undeclared).or_else(find_edited)?.key());
        match command.sole_key().or_else(find_key) {
            Some(key) => damage.of_key(key),
            None => damage,
        }
    }

    /// The reply to a read that has panicked or has met damage.
    #[cold]
    pub(crate) fn reply_to_failed_read(&self, panic: Panic, command: &Command) -> ErrorReply {
        let Some(damage) = panic.into_damage() else { return Panic::REPLY };
        let damage = self.attribute(damage, command);
        let reply = damage.reply();
        self.local.read_damage.store(Some(Box::new(damage)));
        reply
    }

    /// A `RENAME` or `COPY` shares the runs of its source, but a feed describes them. So its evaluation must meet their damage.
    pub(crate) fn check_copied_runs(&self, command: &Command) {
        let copies = command.spec().is_write()
            && command.spec().family() == Family::Generic
            && command.keys().nth(1).is_some()
            && key_flags(command, 0).contains(&"access");
        if self.storage().may_have_damage()
            && copies
            && let Some(source) = command.keys().next().and_then(|key| self.find(key))
            && let Some(Paged::Collection(collection)) = source.paged()
        {
            collection.trees().into_iter().flatten().for_each(Tree::read_damaged_runs);
        }
    }

    /// Whether a command must read its values although it only asks whether they exist. A key that was given up exists, even if the
    /// skipped write has deleted it, and that must not silently decide a write to other keys.
    pub(super) fn must_meet_damage(&self, command: &Command) -> bool {
        self.local.is_only_member
            && command.spec().across == Across::SetIfAbsent
            && self.storage().may_have_damage()
    }

    /// Whether the entry in progress may continue without a damaged value.
    fn may_continue_without(&self) -> bool {
        self.local.is_only_member && !self.is_evaluating() && !self.is_in_doubt
    }

    /// Runs a step of an entry that may change one hash. Returns `None` if that is damaged, and was given up.
    pub(crate) fn or_give_up<T>(&mut self, key: &[u8], step: impl FnOnce(&mut Store) -> T) -> Option<T> {
        let damage = match damage::catch(|| step(self)) {
            Ok(result) => return Some(result),
            Err(damage) => damage.of_key(key),
        };
        self.give_up(damage, &[(key, Kind::Hash)]);
        None
    }

    /// Replaces the values of keys that an entry cannot compute. If that is not allowed or not possible, the damage ends the entry.
    #[cold]
    fn give_up(&mut self, damage: Damage, keys: &[(&[u8], Kind)]) {
        // After an error that may go away, it is better to wait than to lose the keys.
        if !damage.is_definite() || !self.may_continue_without() {
            damage.raise();
        }
        for &(key, kind) in keys {
            let Some(at) = self.write_lost_value(key) else { damage.raise() };
            self.replace_undescribed(self.locate(key), key, Some(Slot::lost(key, kind, at)));
        }
        self.break_feed();
    }

    fn write_lost_value(&mut self, key: &[u8]) -> Option<Position> {
        let files = self.spill.as_mut()?;
        let at = files.append_lost(&LOST_VALUE)?;
        let note = Note {
            length: at.length.into(),
            certainty: Certainty::Definite,
            reason: String::from("a logged write has needed a damaged value"),
            key: Some(Bytes::copy_from_slice(key)),
        };
        files.area.findings().add(at.place(), note);
        Some(at)
    }

    fn is_in_use(&self, place: Place, note: &Note) -> bool {
        let position = note.key.as_ref().and_then(|key| self.find(key)?.position());
        position.is_some_and(|at| at.place() == place)
            || self.spill.as_ref().is_some_and(|files| files.runs.has_run_at(place))
    }
}

impl Write<'_> {
    /// Runs a command that may read the disk. Damage ends the whole evaluation or entry, unless this replica may continue without the value.
    #[inline]
    pub(crate) fn minding_damage(
        &mut self,
        command: &Command,
        run: impl FnOnce(&mut Self) -> Value,
    ) -> Value {
        let damage = match damage::catch(|| run(self)) {
            Ok(Value::Error(error)) if error.code == DAMAGED => match self.store.local.read_damage.take() {
                Some(damage) if !self.store.may_continue_without() => *damage,
                _ => return Value::Error(error),
            },
            Ok(reply) => return reply,
            Err(damage) => self.store.attribute(damage, command),
        };
        self.continue_without(damage, command)
    }

    #[cold]
    fn continue_without(&mut self, damage: Damage, command: &Command) -> Value {
        if !self.store.may_continue_without() {
            damage.raise();
        }
        if command.id() == WATCH {
            // A watch needs only the deadlines of fields, and a key that was given up has none.
            let Some(key) = damage.key() else { damage.raise() };
            self.store.give_up(damage, &[(&key, Kind::Hash)]);
            return self.execute(command);
        }
        if !is_client_command(command) {
            damage.raise();
        }
        if !self.view().owns(command) {
            return WRONG_PARTITION.into();
        }
        if !command.spec().is_write() {
            return damage.reply().into();
        }
        let kind_at = |key: &[u8]| self.store.find(key).filter(|slot| slot.may_need_disk()).map(Slot::kind);
        let usual_kind = kind_of(command).or_else(|| kind_at(&damage.key()?)).unwrap_or(Kind::String);
        let changed = command.keys().enumerate().filter(|(nth, _)| !key_flags(command, *nth).contains(&"RO"));
        let keys: Vec<_> = changed.map(|(_, key)| (key, kind_at(key).unwrap_or(usual_kind))).collect();
        let text = format!("{damage}, so the keys that this write changes are lost; set or delete them");
        self.store.give_up(damage, &keys);
        Value::error(DAMAGED, text)
    }
}

impl Storage<'_> {
    /// Whether some value of any partition of the node is known to be damaged.
    #[inline]
    pub fn may_have_damage(&self) -> bool {
        self.store.spill.as_ref().is_some_and(|files| files.area.has_damage())
    }
}

impl Spiller<'_> {
    /// Says whether the group has no other member, from which this replica could be rebuilt.
    pub fn set_only_member(&mut self, is_only_member: bool) {
        self.store.local.is_only_member = is_only_member;
    }

    /// Lists the values whose damage has lasted, and forgets the damaged bytes that no key needs. It takes time in proportion to the
    /// number of files.
    pub fn review_damage(&mut self) -> DamageReview {
        let store = &*self.store;
        let mut review = DamageReview::default();
        let Some(files) = store.spill.as_ref().filter(|files| files.area.has_damage()) else { return review };
        let findings = files.area.findings();
        let others = files.runs.files().chain(files.runs.retired().existing());
        let ids = files.all().map(|file| file.id).chain(others.map(|file| file.id));
        for (place, note) in ids.flat_map(|id| findings.notes_of(id)).take(REVIEWED_MAX) {
            if !store.is_in_use(place, &note) {
                findings.forget(place);
                review.has_unused = true;
            } else if note.certainty > Certainty::Suspected {
                let cause = format!("spill file {:x} at byte {}: {}", place.file, place.offset, note.reason);
                review.values.push(DamagedValue { key: note.key, cause });
            }
            if review.values.len() == LISTED_MAX {
                break;
            }
        }
        review
    }
}
