//! Limits the memory and the time that a request takes beyond the size of its arguments and its data.
//!
//! A command with the [version 5 mark](crate::command::revision) carries its *headroom*, the memory that the client's node could spare. Its
//! handler gets an [`Allowance`], and asks that before each step that multiplies its input. The commands of one transaction or script
//! share the limits through a [`Tally`].
//!
//! These limits are cautious, because they cannot know the node. They apply on the main thread and to the writes that a leader logs as
//! they are. A request that may be large runs under a [meter] instead, to which its allowance passes the charges.
//!
//! Invariant: a refusal depends only on the request and on the values of its keys, so all replicas agree on it. Time is counted, never
//! measured, and no figure here or in a handler's charge may change after a release.
//!
//! Invariant: a write that succeeds within a request does the same alone, which is how the effects of a script repeat it.

use core::cell::Cell;
use std::collections::BTreeSet;

use keypact_resp::{ErrorReply, Value};
use xxhash_rust::xxh3::xxh3_128;

use super::context::{View, Write};
use super::copies::{Copies, destination, recorded_bytes, repeats_long_key};
use super::replies::Replies;
use crate::account::meter::{self, Limits};
use crate::command::refusal::TOO_LARGE;
use crate::store::slot::Slot;
use crate::values::Kind;
use crate::{Command, Family, Flags};

/// A node holds a new value or a reply up to this many times while it builds, records and sends it.
pub(crate) const COPIES: usize = 4;
/// Two of those exist while it is built. A meter counts the others when they are made.
const BUILT_COPIES: usize = 2;
/// The time that the commands of a request share.
pub(crate) const SHARED_NS: usize = 400_000_000;
/// The same under a meter, where only the request's partition waits for it.
const METERED_NS: usize = 10_000_000_000;
/// What each command may take on its own, so that small ones succeed in any number.
const OWN_NS: usize = 100_000;
const OWN_WORKING_BYTES: usize = 1 << 20;
const OWN_RESULT_BYTES: usize = 1 << 10;
/// Its own time also grows by this for each byte of its arguments and documents.
const NS_PER_BYTE: usize = 32;
/// The same for a document that the request has named before. It covers a path with one match.
const NS_PER_KNOWN_BYTE: usize = 4;
const NS_PER_REPEATED_ITEM: usize = 200;

pub(crate) const TOO_SLOW: ErrorReply =
    ErrorReply::fixed("ERR", "the command would take too long; simplify it, or do less in one request");

/// What is left for one command.
pub(crate) struct Balance {
    bytes: Cell<usize>,
    /// `None` once a charge has failed.
    ns: Cell<Option<usize>>,
    /// What the handler has charged for copies of its arguments.
    copied_bytes: Cell<usize>,
    /// Whether the feed has recorded too many copies for the request.
    refuses_copies: bool,
    /// Whether the job's meter decides about memory.
    is_metered: bool,
}

impl Balance {
    pub(crate) fn new(bytes: usize, ns: usize) -> Balance {
        Balance {
            bytes: bytes.into(),
            ns: Some(ns).into(),
            copied_bytes: 0.into(),
            refuses_copies: false,
            is_metered: false,
        }
    }

    pub(crate) fn ns_left(&self) -> usize {
        self.ns.get().unwrap_or(0)
    }

    pub(crate) fn allowance(&self) -> Allowance<'_> {
        Allowance(Some(self))
    }
}

/// A handler's access to its [`Balance`]. A write must pass each error on before it changes anything.
#[derive(Clone, Copy)]
pub(crate) struct Allowance<'a>(Option<&'a Balance>);

impl Allowance<'_> {
    /// That of a command without the mark.
    pub(crate) const UNLIMITED: Allowance<'static> = Allowance(None);

    pub(crate) fn is_limited(self) -> bool {
        self.0.is_some()
    }

    fn is_metered(self) -> bool {
        self.0.is_some_and(|balance| balance.is_metered)
    }

    pub(crate) fn bytes_left(self) -> usize {
        if self.is_metered() {
            return meter::left_bytes();
        }
        self.0.map_or(usize::MAX, |balance| balance.bytes.get())
    }

    /// Fails unless this much memory is left.
    pub(crate) fn require_bytes(self, bytes: usize) -> Result<(), ErrorReply> {
        meter::require(bytes);
        if !self.is_metered() && bytes > self.bytes_left() { Err(TOO_LARGE) } else { Ok(()) }
    }

    /// The same for memory that stays in use until the command ends.
    pub(crate) fn spend_bytes(self, bytes: usize) -> Result<(), ErrorReply> {
        self.require_bytes(bytes)?;
        meter::charge(bytes);
        if let Some(balance) = self.0 {
            balance.bytes.update(|left| left - bytes);
        }
        Ok(())
    }

    /// Charges for further copies of an argument, which the command stores.
    pub(crate) fn spend_on_copies(self, bytes: usize) -> Result<(), ErrorReply> {
        let Some(balance) = self.0 else { return Ok(()) };
        if balance.refuses_copies && bytes > OWN_RESULT_BYTES {
            return Err(TOO_LARGE);
        }
        self.spend_bytes(bytes * if balance.is_metered { BUILT_COPIES } else { COPIES })?;
        balance.copied_bytes.update(|copied| copied + bytes);
        Ok(())
    }

    /// Charges for work that is about to be done. A read may ignore the error and skip the work, because the error replaces its reply.
    #[inline]
    pub(crate) fn spend_ns(self, ns: usize) -> Result<(), ErrorReply> {
        let Some(balance) = self.0 else { return Ok(()) };
        balance.ns.update(|left| left?.checked_sub(ns));
        if balance.ns.get().is_some() { Ok(()) } else { Err(TOO_SLOW) }
    }
}

/// What the earlier commands of a transaction or script have used.
#[derive(Default)]
pub(crate) struct Tally {
    /// Of the limit on all their replies.
    pub(super) reply_bytes: u64,
    /// The memory of the replies that the request keeps, if it is metered. The limit also counts what `SORT` only looks at.
    pub(crate) kept_bytes: usize,
    marked: Option<Box<Usage>>,
}

impl Tally {
    /// Runs a command that a script calls. Its reply is not sent, so that has limits of its own. So has a read, which no replica repeats.
    #[inline]
    pub(crate) fn for_call(&mut self, command: &Command, run: impl FnOnce(&mut Tally) -> Value) -> Value {
        if !command.is_version_5() || !command.spec().is_write() {
            return run(&mut Tally::default());
        }
        let replies = core::mem::take(&mut self.marked.get_or_insert_default().replies);
        let reply_bytes = core::mem::take(&mut self.reply_bytes);
        let kept_bytes = self.kept_bytes;
        let reply = run(self);
        self.kept_bytes = kept_bytes;
        self.marked.get_or_insert_default().replies = replies;
        self.reply_bytes = reply_bytes;
        reply
    }

    /// Executes a command that has the mark.
    pub(super) fn execute(&mut self, write: &mut Write<'_>, command: &Command) -> Value {
        self.marked.get_or_insert_default().execute(write, command)
    }
}

/// Executes a command that has the mark, and is a request of its own.
#[inline(never)]
pub(super) fn execute_alone(context: &mut dyn Context, command: &Command) -> Value {
    Usage { is_alone: true, ..Usage::default() }.execute(context, command)
}

/// The same for a write that an evaluation has accepted. A feed that was turned on since then must not refuse it.
#[inline(never)]
pub(super) fn repeat(write: &mut Write<'_>, command: &Command) -> Value {
    Usage { is_alone: true, ignores_feed: true, ..Usage::default() }.execute(write, command)
}

/// A [`View`] or a [`Write`].
pub(super) trait Context {
    fn state(&self) -> View<'_>;

    fn execute_within(&mut self, allowance: Allowance<'_>, command: &Command) -> Value;
}

impl Context for View<'_> {
    fn state(&self) -> View<'_> {
        *self
    }

    fn execute_within(&mut self, allowance: Allowance<'_>, command: &Command) -> Value {
        View { allowance, ..*self }.execute(command)
    }
}

impl Context for Write<'_> {
    fn state(&self) -> View<'_> {
        self.view()
    }

    fn execute_within(&mut self, allowance: Allowance<'_>, command: &Command) -> Value {
        Write { store: &mut *self.store, allowance, ..*self }.dispatch(command)
    }
}

/// It counts as no access. The value may be on disk, so only its type and sizes may be used.
pub(crate) fn find<'a>(view: &View<'a>, key: &[u8]) -> Option<&'a Slot> {
    view.store.visible(view.store.locate(key), key, view.at_ms)
}

/// The same on all replicas, unlike the size of the buffer in which the command arrived.
pub(crate) fn argument_bytes(command: &Command) -> usize {
    command.arguments().spans.iter().skip(1).map(|(_, length)| 4 + *length as usize).sum()
}

/// What a command may return, add or copy without using the headroom.
pub(super) fn own_result_bytes(command: &Command) -> usize {
    OWN_RESULT_BYTES + 16 * argument_bytes(command)
}

#[derive(Default)]
struct Usage {
    /// No command follows, so nothing has to be recorded.
    is_alone: bool,
    ignores_feed: bool,
    shared_ns: usize,
    /// Before cluster version 6, a request meters only its reads. Those must not change the limits of its writes.
    metered_ns: usize,
    /// The hashes of the keys of the documents that were named.
    documents: BTreeSet<u128>,
    /// What writes have added beyond their arguments.
    added_bytes: usize,
    first_memory_bytes: Option<usize>,
    replies: Replies,
    /// The copies that the feed records.
    recorded: Copies,
}

impl Usage {
    fn execute(&mut self, context: &mut dyn Context, command: &Command) -> Value {
        match meter::limits() {
            Limits::Marked => self.execute_within_headroom(context, command),
            Limits::Metered => self.execute_metered(context, command),
            Limits::Accepted => {
                context.execute_within(Balance::new(usize::MAX, usize::MAX).allowance(), command)
            }
        }
    }

    #[inline(never)]
    fn execute_metered(&mut self, context: &mut dyn Context, command: &Command) -> Value {
        let argument_ns = argument_bytes(command) * NS_PER_BYTE;
        let own_ns = OWN_NS + argument_ns + self.documents_ns(&context.state(), command);
        let all_ns = own_ns + (METERED_NS - self.metered_ns);
        let Some(ns) = all_ns.checked_sub(repeated_sources_ns(&context.state(), command)) else {
            return TOO_SLOW.into();
        };
        let balance = Balance { is_metered: true, ..Balance::new(usize::MAX, ns) };
        let reply = context.execute_within(balance.allowance(), command);
        let left_ns = balance.ns.get();
        self.metered_ns += (all_ns - left_ns.unwrap_or(0)).saturating_sub(own_ns);
        if command.spec().is_write() && context.state().store.has_feed() {
            // An evaluation records nothing, but its entry will.
            meter::retain(balance.copied_bytes.get() + recorded_bytes(&context.state(), command));
            meter::require(0);
        }
        if left_ns.is_none() && !command.spec().is_write() { TOO_SLOW.into() } else { reply }
    }

    fn execute_within_headroom(&mut self, context: &mut dyn Context, command: &Command) -> Value {
        let spec = command.spec();
        let argument_bytes = argument_bytes(command);
        let before_bytes = context.state().store.contents.memory_bytes() as usize;
        // Any command may have deleted what an earlier one added.
        let net_bytes = before_bytes.saturating_sub(*self.first_memory_bytes.get_or_insert(before_bytes));
        let left_bytes = command.headroom_bytes().saturating_sub(self.added_bytes.min(net_bytes));
        if left_bytes == 0 && spec.flags.contains(Flags::DENYOOM) {
            return TOO_LARGE.into();
        }
        let has_feed = context.state().store.has_feed() && !self.ignores_feed;
        let copies_again = has_feed && destination(command).is_some() && self.recorded.note_keys(command);
        let refuses_copies = has_feed && self.recorded.exceed(command.headroom_bytes());
        if (copies_again && refuses_copies) || (has_feed && repeats_long_key(&context.state(), command)) {
            return TOO_LARGE.into();
        }
        let own_ns = OWN_NS + argument_bytes * NS_PER_BYTE + self.documents_ns(&context.state(), command);
        let all_ns = own_ns + (SHARED_NS - self.shared_ns);
        let Some(ns) = all_ns.checked_sub(repeated_sources_ns(&context.state(), command)) else {
            return TOO_SLOW.into();
        };
        let mut left_ns = None;
        let mut copied_bytes = 0;
        let mut attempt = |context: &mut dyn Context| {
            let balance = Balance { refuses_copies, ..Balance::new(left_bytes.max(OWN_WORKING_BYTES), ns) };
            let reply = context.execute_within(balance.allowance(), command);
            left_ns = balance.ns.get();
            copied_bytes = balance.copied_bytes.get();
            reply
        };
        let own_bytes = own_result_bytes(command);
        let reply = if !spec.is_write() {
            self.replies.limit_read(context, command, own_bytes, self.is_alone, &mut attempt)
        } else if command.returns_values() {
            self.replies.limit_write(context, command, own_bytes, &mut attempt)
        } else {
            attempt(context)
        };
        if copies_again && let Some(slot) = destination(command).and_then(|key| find(&context.state(), key)) {
            copied_bytes += slot.value_bytes() as usize;
        }
        self.recorded.add_repetition(command, copied_bytes);
        let after_bytes = context.state().store.contents.memory_bytes() as usize;
        self.added_bytes += after_bytes.saturating_sub(before_bytes + own_bytes);
        self.shared_ns += (all_ns - left_ns.unwrap_or(0)).saturating_sub(own_ns);
        if left_ns.is_none() && !spec.is_write() { TOO_SLOW.into() } else { reply }
    }

    /// The time that the command may spend on its documents.
    fn documents_ns(&mut self, view: &View<'_>, command: &Command) -> usize {
        let bytes = |key| find(view, key).map_or(0, |slot| slot.value_bytes() as usize);
        let mut rate =
            |key| if self.documents.insert(xxh3_128(key)) { NS_PER_BYTE } else { NS_PER_KNOWN_BYTE };
        match command.sole_key() {
            _ if command.spec().family != Family::Json => 0,
            Some(key) if self.is_alone => bytes(key) * NS_PER_BYTE,
            _ => BTreeSet::from_iter(command.keys()).into_iter().map(|key| bytes(key) * rate(key)).sum(),
        }
    }
}

/// The time to combine the sets or bitmaps that the command names repeatedly.
fn repeated_sources_ns(view: &View<'_>, command: &Command) -> usize {
    /// This many keys multiply the time too little to matter.
    const FEW_KEYS: usize = 4;
    let spec = command.spec();
    let combines = matches!(spec.family, Family::Set | Family::SortedSet | Family::Bitmap);
    if !combines || command.key_indices().nth(FEW_KEYS).is_none() {
        return 0;
    }
    let mut seen = BTreeSet::new();
    let repeated = command.keys().skip(spec.is_write().into()).filter(|key| !seen.insert(*key));
    let items = |slot: &Slot| if slot.kind() == Kind::String { 0 } else { slot.item_count() };
    let ns = |slot: &Slot| items(slot) * NS_PER_REPEATED_ITEM + slot.value_bytes() as usize / 2;
    repeated.filter_map(|key| find(view, key)).map(ns).sum()
}
