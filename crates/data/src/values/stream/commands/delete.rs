//! This module implements `XDELEX` and `XACKDEL`, and the policies that decide what deleting an entry means for the groups
//! that refer to it.

use super::references::References;
use super::*;
use crate::command::reach::Target;

const NOT_FOUND: i64 = -1;
const DELETED: i64 = 1;
const STILL_REFERENCED: i64 = 2;

/// What happens to an entry that a group has not read or not acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Policy {
    /// `KEEPREF`: it is deleted, and stays pending.
    #[default]
    KeepReferences,
    /// `DELREF`: it is deleted, and no longer pending.
    DeleteReferences,
    /// `ACKED`: it is not deleted.
    OnlyAcknowledged,
}

impl Policy {
    pub(super) const NAMES: [&str; 3] = ["keepref", "delref", "acked"];

    /// Takes the next word if it names a policy.
    pub(super) fn take(words: &mut Words<'_>) -> Option<Policy> {
        let index = Policy::NAMES.iter().position(|name| words.flag(name))?;
        Some([Policy::KeepReferences, Policy::DeleteReferences, Policy::OnlyAcknowledged][index])
    }

    /// The time to apply the policy to `count` entries.
    pub(super) fn cost_ns(self, stream: &Collection<'_>, count: usize) -> f64 {
        if self == Policy::KeepReferences {
            return 0.0;
        }
        let groups = stream.group_count();
        let removed = count.saturating_mul(groups).min(stream.total_pending());
        (count + 1) as f64 * groups as f64 * TREE_READ + removed as f64 * DELIVERY
    }
}

/// Returns whether the entry existed.
pub(super) fn delete_entry(stream: &mut Collection<'_>, id: Id) -> bool {
    let Some(rank) = stream.entry_rank(id) else { return false };
    let header = stream.header();
    stream.remove(rank..rank + 1);
    stream.set_header(Header { max_deleted: header.max_deleted.max(id), ..header });
    true
}

/// The policy, and the indices of the ids. The options start at `from`.
fn parse(arguments: &Arguments, from: usize) -> Result<(Policy, Range<usize>), ErrorReply> {
    let (mut words, mut policy, mut ids) = (Words::new(arguments, from), None, None);
    while !words.is_empty() {
        if let Some(text) = words.option("ids") {
            let count = at_least(text, 1, "Number of IDs must be a positive integer")?;
            require(count <= words.left(), "The `numids` parameter must match the number of arguments")?;
            ids = Some(words.index..words.index + count);
            words.index += count;
        } else {
            policy = Some(Policy::take(&mut words).filter(|_| policy.is_none()).ok_or(SYNTAX)?);
        }
    }
    Ok((policy.unwrap_or_default(), ids.ok_or(error("IDS option is required"))?))
}

/// Executes `XDELEX`, or `XACKDEL` if `acknowledges` is set.
pub(super) fn delete(write: &mut Write<'_>, arguments: &Arguments, acknowledges: bool) -> Reply {
    let (key, name) = (argument(arguments, 1), acknowledges.then(|| argument(arguments, 2)));
    let (reply, has_deleted) = write.edit_stream(key, name, "", |stream| {
        let (policy, indices) = parse(arguments, 2 + usize::from(acknowledges))?;
        let group = name.and_then(|name| stream.group(name));
        if !stream.exists() || (acknowledges && group.is_none()) {
            return Ok((array(indices.map(|_| Value::Integer(NOT_FOUND))), false));
        }
        let (ids, references) = (parse::ids_at(arguments, indices)?, References::of(stream, policy));
        let before = stream.len();
        let outcomes = ids.into_iter().map(|id| {
            if group.is_some_and(|group| !stream.acknowledge(group, id)) {
                return NOT_FOUND;
            }
            match policy {
                Policy::OnlyAcknowledged if references.include(stream, id) => return STILL_REFERENCED,
                Policy::DeleteReferences => references.remove(stream, &[id]),
                Policy::OnlyAcknowledged | Policy::KeepReferences => {}
            }
            if delete_entry(stream, id) || acknowledges { DELETED } else { NOT_FOUND }
        });
        let reply = array(outcomes.map(Value::Integer));
        Ok((reply, stream.len() < before))
    })?;
    if has_deleted {
        write.store.notify(Class::Stream, "xdel", key);
    }
    Ok(reply)
}

/// The entries that stay in the stream need no run.
pub(super) fn reach(target: &Target<'_>, acknowledges: bool) -> bool {
    let stream = target.collection;
    let arguments = target.arguments();
    let Ok((policy, indices)) = parse(arguments, 2 + usize::from(acknowledges)) else { return true };
    let own = acknowledges.then(|| stream.group(argument(arguments, 2))).flatten();
    if acknowledges && own.is_none() {
        return true;
    }
    let groups = if policy == Policy::OnlyAcknowledged { stream.group_count() } else { 0 };
    if !target.has_few_arguments() || groups * indices.len() > reach::VISITED_MAX {
        return false;
    }
    let others = (groups > 0).then(|| References::of(stream, policy).without(own));
    let is_deleted = |id: &Id| {
        own.is_none_or(|group| stream.pending(group, *id).is_some())
            && others.as_ref().is_none_or(|others| !others.include(stream, *id))
    };
    let ids = parse::ids_at(arguments, indices).unwrap_or_default();
    reach::touch_deleted(target, ids.into_iter().filter(is_deleted))
}

pub(super) fn cost(meter: &Meter<'_>, acknowledges: bool) -> Estimate {
    let (policy, ids) = parse(meter.arguments, 2 + usize::from(acknowledges))?;
    Ok(policy.cost_ns(&meter.first(Kind::Stream)?, ids.len()))
}
