//! Finds out whether a command needs the disk for a collection that has runs, without reading any and without an effect.
//!
//! A short read is simply tried. A write is represented by its [reach](crate::command::reach).

use crate::Command;
use crate::command::allowance::{Allowance, Balance};
use crate::command::context::View;
use crate::command::cost::Estimates;
use crate::command::reach::Target;
use crate::commands::internal::WATCH;
use crate::containers::tree::runs::access::{self, Miss};
use crate::containment::contain;
use crate::entry::script::is_call;
use crate::store::Store;
use crate::store::slot::Slot;
use crate::table::Handler;

/// A read that is estimated to take longer is not tried.
const TRIED_NS_MAX: u64 = 100_000;

/// What a command will find, from the best case to the worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Outlook {
    InMemory,
    /// It needs the run with this id, and perhaps others.
    Missing(u64),
    /// It may need any number of runs.
    Unknown,
}

/// `slot` is one of the command's keys.
pub(super) fn probe(store: &Store, command: &Command, slot: &Slot) -> Outlook {
    // A watch needs only deadlines, and each command of a script is probed when the script calls it.
    if command.id() == WATCH || is_call(command) {
        return Outlook::InMemory;
    }
    let is_known = match command.spec().handler {
        Handler::Read(_) => try_read(store, command, slot).map_err(|miss| miss.first_id()),
        Handler::Mutate(_) | Handler::Node => {
            let collection = &slot.collection();
            let target = Target { command, key: slot.key(), collection, has_feed: store.has_feed() };
            access::note_miss(|| contain(|| target.touch()).unwrap_or(false))
        }
    };
    match is_known {
        Ok(true) => Outlook::InMemory,
        Ok(false) => Outlook::Unknown,
        Err(run) => Outlook::Missing(run),
    }
}

/// Returns whether the read will use the same runs when it runs for real.
fn try_read(store: &Store, command: &Command, slot: &Slot) -> Result<bool, Miss> {
    let Handler::Read(handler) = command.spec().handler else { return Ok(false) };
    // By then, fields or other keys may have expired.
    let depends_on_time = slot.first_field_deadline().is_some() || command.keys().nth(1).is_some();
    if depends_on_time
        || command.reads_undeclared_keys()
        || (Estimates { store }).cost_ns(command) > TRIED_NS_MAX
    {
        return Ok(false);
    }
    let balance = Balance::new(command.headroom_bytes(), usize::MAX);
    let view = View {
        resp3: command.is_resp3(),
        revised: command.is_revised(),
        allowance: if command.is_version_5() { balance.allowance() } else { Allowance::UNLIMITED },
        ..store.view(0)
    };
    let local = &store.local;
    let counters = [&local.random, &local.reply_bytes, &local.no_touch];
    let saved = counters.map(|counter| counter.get());
    local.reply_bytes.set(0);
    local.no_touch.set(1);
    let result = access::probe(|| _ = contain(|| handler(&view, command.arguments())));
    let is_random = local.random.get() != saved[0];
    counters.iter().zip(saved).for_each(|(counter, value)| counter.set(value));
    if is_random { Ok(false) } else { result.map(|()| true) }
}
