//! What the commands that set field deadlines add to the [bookkeeping](crate::command::bookkeeping) of a hash whose fields are in runs.

use super::options::Fields;
use super::*;
use crate::Command;
use crate::command::bookkeeping::Addition;
use crate::commands::expire::Clock;

/// About the memory of a deadline, besides two copies of its field's name.
const DEADLINE_BYTES: usize = 56;

/// The deadlines of the fields that have none yet. A time that has passed deletes its fields instead.
fn deadlines(view: &View<'_>, arguments: &Arguments, clock: Clock, time: &[u8]) -> Option<Addition> {
    let slot =
        view.peek(argument(arguments, 1)).filter(|slot| slot.kind() == Kind::Hash && slot.has_runs())?;
    let now_ms = view.unix_ms(view.now_ms);
    clock.milliseconds(integer(time)?, now_ms).filter(|at_ms| *at_ms > now_ms.cast_signed())?;
    let keyword = arguments.iter().skip(2).position(|word| is(word, "fields"))? + 2;
    let fields = Fields::take(&mut Words::new(arguments, keyword + 1), arguments, 1, "").ok()?;
    let hash = slot.collection();
    let is_new =
        |(index, field): &(usize, &[u8])| *index >= cost::PROBED || hash.field_deadline(field).is_none();
    let new = fields.names().enumerate().filter(is_new);
    let bytes = new.map(|(_, field)| DEADLINE_BYTES + 2 * field.len()).sum();
    Some(Addition::new(bytes, hash.index.memory_bytes()))
}

pub(super) fn hexpire(view: &View<'_>, command: &Command, clock: Clock) -> Addition {
    let arguments = command.arguments();
    deadlines(view, arguments, clock, argument(arguments, 2)).unwrap_or_default()
}

pub(super) fn hgetex(view: &View<'_>, command: &Command) -> Addition {
    let arguments = command.arguments();
    let mut words = Words::new(arguments, 2);
    while let Some(word) = words.next() {
        if let Some(clock) = Clock::of_option(word) {
            return deadlines(view, arguments, clock, words.next().unwrap_or_default()).unwrap_or_default();
        }
        if is(word, "fields") && Fields::take(&mut words, arguments, 1, "").is_err() {
            break;
        }
    }
    Addition::default()
}
