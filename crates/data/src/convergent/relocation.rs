//! The commands of a [relocation](crate::entry::relocation) at one gossip replica.
//!
//! Their state is local and in memory. An import that continues at another replica, after a restart, or under a new identity
//! finds a gap and fails with `RESTART`; a trim starts again.

use std::collections::BTreeMap;

use keypact_crdt::protocol::Wire;
use keypact_ordering::clock::ReplicaId;
use keypact_resp::{ErrorReply, Value};

pub use super::copy::Copier;
use super::edit::{Edit, REMOVAL_BYTES, SWEEP_ITEMS};
use super::import::Import;
use super::{Delta, Origin, Store};
use crate::Command;
use crate::commands::relocation::{ACTIVATE, IMPORT, SEAL, TRIM};
use crate::entry::relocation::Selection;
use crate::entry::relocation::command::Request;
use crate::entry::relocation::stream::{ACTIVATED, GAP, MALFORMED};

/// The keys that one `trim` examines.
const TRIM_KEYS: usize = if cfg!(test) { 8 } else { 8_192 };
/// The time for one byte of an import, and for one `trim`.
const IMPORT_BYTE_NS: u64 = 100;
const TRIM_NS: u64 = 5_000_000;

/// The imports from one source.
#[derive(Debug)]
struct Source {
    /// The identity that wrote them. A replica that gets another loses the writes that it has not spread.
    writer: ReplicaId,
    next: u64,
    import: Import,
}

/// A walk over the store that deletes the selected keys.
#[derive(Debug)]
struct Trim {
    epoch: u64,
    selection: Selection,
    /// When its first command arrived.
    since_ms: u64,
    /// The hash of the next key; `None` between passes.
    cursor: Option<u64>,
    /// Whether the pass began with all that the peers had at `since_ms`. Otherwise keys may still arrive behind the cursor.
    is_last_pass: bool,
}

impl Trim {
    fn advance(&mut self, edit: &mut Edit<'_>) {
        let mut previous = self.cursor.unwrap_or(0);
        let mut rank = edit.items().by_key().rank(|entry| entry.order.0 < previous);
        for visited in 0.. {
            let Some(entry) = edit.items().by_key().get(rank).cloned() else { break };
            let is_full = visited >= TRIM_KEYS || edit.delta_bytes() >= SWEEP_ITEMS * REMOVAL_BYTES;
            if is_full && entry.order.0 != previous {
                self.cursor = Some(entry.order.0);
                return;
            }
            if self.selection.contains(None, entry.item.key()) {
                edit.delete_key(entry.item.key());
            }
            (previous, rank) = (entry.order.0, edit.items().rank_after_key(rank, &entry));
        }
        self.cursor = None;
    }
}

#[derive(Debug)]
enum Work {
    Import { id: u64, source: Box<Source>, unread: Option<Command>, result: Result<(), ErrorReply> },
    Trim(Trim),
}

/// The next delta of a command. It may take long, and can be made on another thread.
#[derive(Debug)]
pub struct Change(Work);

impl Change {
    /// A rough estimate of the time of [`Change::run`].
    #[must_use]
    pub fn cost_ns(&self) -> u64 {
        match &self.0 {
            Work::Import { unread: Some(command), .. } => command.encoded_len() as u64 * IMPORT_BYTE_NS,
            _ => TRIM_NS,
        }
    }

    /// Changes the store. [`Relocation::resume`] must follow.
    pub fn run(&mut self, store: &mut Store, origin: Origin) -> Delta {
        let mut edit = Edit::new(store, origin);
        match &mut self.0 {
            Work::Import { source, unread, result, .. } => {
                let command = unread.take();
                let bytes = command.as_ref().and_then(|command| command.argument(2)).unwrap_or_default();
                *result = source.import.read(bytes).and_then(|()| source.import.apply(&mut edit));
            }
            Work::Trim(trim) => trim.advance(&mut edit),
        }
        let mut delta = edit.finish();
        if let Work::Import { source, .. } = &mut self.0 {
            source.import.inherited.apply(store, origin.replica, &mut delta);
        }
        delta
    }
}

/// What a command needs next.
#[derive(Debug)]
pub enum Next {
    /// It is complete. The reply must wait until its deltas are durable.
    Reply(Value),
    /// It changes the store. No other command may start meanwhile.
    Change(Box<Change>),
}

/// What the replica knows when a command starts.
#[derive(Clone, Copy, Debug)]
pub struct Context {
    /// The identity under which it writes.
    pub writer: ReplicaId,
    /// Unix time.
    pub now_ms: u64,
    /// The time up to which it has the writes of all connected peers.
    pub synced_ms: u64,
}

/// The imports and the trim in progress at one replica.
#[derive(Debug, Default)]
pub struct Relocation {
    sources: BTreeMap<u64, Source>,
    is_activated: bool,
    trim: Option<Trim>,
}

impl Relocation {
    /// Whether the command is for [`Relocation::start`]. [`Store::execute`] takes the others, which have no state.
    #[inline]
    #[must_use]
    pub fn takes(command: &Command) -> bool {
        matches!(command.id(), IMPORT | SEAL | ACTIVATE | TRIM)
    }

    /// Ends all imports for good.
    pub fn activate(&mut self) {
        self.is_activated = true;
        self.sources.clear();
    }

    /// Begins a command.
    pub fn start(&mut self, command: &Command, store: &Store, context: Context) -> Next {
        let next = match Request::parse(command) {
            Some(Request::Import { source, number, bytes }) => {
                self.import(source, number, (!bytes.is_empty()).then_some(command), context.writer)
            }
            Some(Request::Seal { source, number, .. }) => self.seal(source, number, store, context.writer),
            Some(Request::Activate { .. }) => {
                self.activate();
                Ok(Next::Reply(Value::ok()))
            }
            Some(Request::Trim { epoch, selection, .. }) => Ok(self.trim(epoch, selection, context)),
            _ => Err(MALFORMED),
        };
        next.unwrap_or_else(|error| Next::Reply(Value::Error(error)))
    }

    /// Continues a command after [`Change::run`].
    pub fn resume(&mut self, change: Box<Change>) -> Next {
        if matches!(&change.0, Work::Import { source, result: Ok(()), .. } if source.import.has_records()) {
            return Next::Change(change);
        }
        Next::Reply(match change.0 {
            Work::Import { result: Err(error), .. } => Value::Error(error),
            Work::Import { id, source, .. } => {
                self.sources.insert(id, *source);
                Value::ok()
            }
            Work::Trim(trim) if trim.cursor.is_none() && trim.is_last_pass => Value::Integer(0),
            Work::Trim(trim) => {
                self.trim = Some(trim);
                Value::Integer(1)
            }
        })
    }

    /// Counts a numbered command. Returns its source, unless it is a repeat.
    fn admit(&mut self, id: u64, number: u64, writer: ReplicaId) -> Result<Option<&mut Source>, ErrorReply> {
        if self.is_activated {
            return Err(ACTIVATED);
        } else if number == 0 {
            self.sources.entry(id).or_insert_with(|| Source { writer, next: 0, import: Import::default() });
        }
        let source =
            self.sources.get_mut(&id).filter(|it| it.writer == writer && number <= it.next).ok_or(GAP)?;
        let is_new = number == source.next;
        source.next += u64::from(is_new);
        Ok(is_new.then_some(source))
    }

    fn import(
        &mut self,
        id: u64,
        number: u64,
        command: Option<&Command>,
        writer: ReplicaId,
    ) -> Result<Next, ErrorReply> {
        if self.admit(id, number, writer)?.is_none() || command.is_none() {
            return Ok(Next::Reply(Value::ok()));
        }
        let source = self.sources.remove(&id).expect("the import was admitted");
        let work = Work::Import { id, source: Box::new(source), unread: command.cloned(), result: Ok(()) };
        Ok(Next::Change(Box::new(Change(work))))
    }

    fn seal(&mut self, id: u64, number: u64, store: &Store, writer: ReplicaId) -> Result<Next, ErrorReply> {
        if self.admit(id, number, writer)?.is_some_and(|source| !source.import.is_at_boundary()) {
            self.sources.remove(&id);
            return Err(MALFORMED);
        }
        let mut version = Vec::new();
        store.version().encode(&mut version);
        Ok(Next::Reply(Value::bulk(version)))
    }

    fn trim(&mut self, epoch: u64, selection: Selection, context: Context) -> Next {
        let known = self.trim.take().filter(|trim| trim.epoch == epoch && trim.selection == selection);
        let mut trim =
            known.unwrap_or(Trim { epoch, selection, since_ms: u64::MAX, cursor: None, is_last_pass: false });
        // The wall clock may step back.
        trim.since_ms = trim.since_ms.min(context.now_ms);
        if trim.cursor.is_none() {
            trim.is_last_pass = context.synced_ms >= trim.since_ms;
        }
        Next::Change(Box::new(Change(Work::Trim(trim))))
    }
}
