//! Taking elements out of lists and sorted sets. A blocking form makes one attempt; the node does the waiting.

use keypact_resp::{ErrorReply, Value};

use super::super::item::Section::{self, List, SortedSet};
use super::super::items::Entry;
use super::{Call, Reply, count};
use crate::Command;
use crate::arguments::{SYNTAX, non_negative, wrong_arity};
use crate::commands::pop::MultiPop;
use crate::commands::reply::{array, copied};
use crate::convergent::Store;
use crate::integer::integer;
use crate::values::list::commands::ENDS;
use crate::values::sorted_set::gossip as sorted_sets;

pub(crate) fn event(section: Section, from_tail: bool) -> &'static str {
    let names = if section == List { ["lpop", "rpop"] } else { ["zpopmin", "zpopmax"] };
    names[usize::from(from_tail)]
}

/// Removes elements of one key, and returns their number.
pub(crate) fn remove(call: &mut Call<'_, '_>, elements: &[Entry], event: &'static str) -> Reply {
    if let Some(Entry { item, .. }) = elements.first() {
        call.edit.check_removals(elements.len())?;
        call.edit.change(item.key(), item.section, event, |edit| edit.delete_elements(elements));
    }
    count(elements.len())
}

/// The elements, or the members each followed by its score, in pairs if `nested`.
fn take(
    call: &mut Call<'_, '_>,
    key: &[u8],
    section: Section,
    (from_tail, wanted): (bool, usize),
    nested: bool,
) -> Result<Vec<Value>, ErrorReply> {
    let ranking = call.edit.items().ranking(key, section);
    let taken: Vec<Entry> = ranking.range(ranking.end(wanted, from_tail), from_tail).cloned().collect();
    let values = match section {
        List => taken.iter().map(|entry| call.bulk(entry.item.value())).collect(),
        _ => sorted_sets::members(call, taken.iter(), true, nested),
    }?;
    remove(call, &taken, event(section, from_tail)).map(|_| values)
}

pub(crate) fn pop(call: &mut Call<'_, '_>, section: Section, from_tail: bool) -> Reply {
    if call.command.argument(3).is_some() {
        return Err(if section == List { wrong_arity(call.name()) } else { SYNTAX });
    }
    let (key, wanted) = (call.argument(1), call.command.argument(2).map(non_negative).transpose()?);
    let (exists, nested) = (call.has(key, section)?, wanted.is_some() && call.command.is_resp3());
    let mut taken = take(call, key, section, (from_tail, wanted.unwrap_or(1)), nested)?;
    Ok(match (section, wanted) {
        (List, None) => taken.pop().unwrap_or(Value::Null),
        (List, _) if !exists => Value::NullArray,
        _ => Value::Array(taken),
    })
}

/// Takes from the first key that exists.
fn pop_first(call: &mut Call<'_, '_>, section: Section, pop: &MultiPop, nested: bool) -> Reply {
    for key in call.command.keys() {
        if call.has(key, section)? {
            let taken = take(call, key, section, (pop.from_tail, pop.count), nested)?;
            return Ok(array([copied(key)].into_iter().chain(if nested {
                vec![array(taken)]
            } else {
                taken
            })));
        }
    }
    Ok(Value::NullArray)
}

pub(crate) fn blocking_pop(call: &mut Call<'_, '_>, section: Section, from_tail: bool) -> Reply {
    pop_first(call, section, &MultiPop::single(call.command.arguments(), from_tail, true)?, false)
}

/// The arguments of `LMPOP`, `ZMPOP` or their blocking forms.
pub(in super::super) fn parse_multi_pop(command: &Command, section: Section) -> Result<MultiPop, ErrorReply> {
    let numkeys_at = 1 + usize::from(command.spec().flags.contains(crate::Flags::BLOCKING));
    MultiPop::counted(
        command.arguments(),
        numkeys_at,
        if section == SortedSet { ["min", "max"] } else { ENDS },
        true,
    )
}

pub(crate) fn multi_pop(call: &mut Call<'_, '_>, section: Section) -> Reply {
    pop_first(call, section, &parse_multi_pop(call.command, section)?, true)
}

/// The number of elements that a pop with a count takes.
pub(crate) fn counted(_: &Store, command: &Command) -> Option<usize> {
    integer(command.argument(2)?)?.try_into().ok()
}

/// The number of elements that an `LMPOP` or `ZMPOP` takes.
pub(crate) fn multi_counted(command: &Command, section: Section) -> Option<usize> {
    Some(parse_multi_pop(command, section).ok()?.count)
}
