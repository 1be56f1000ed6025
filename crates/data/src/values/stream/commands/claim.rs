//! This module implements `XCLAIM` and `XAUTOCLAIM`. Each first decides what to do, so that an oversize reply changes nothing.

use std::collections::BTreeMap;

use super::*;
use crate::command::reach::Target;

/// `XAUTOCLAIM` inspects at most this many pending entries for each one that it may claim.
const INSPECTED_PER_CLAIM: usize = 10;

#[derive(Default)]
struct Claim {
    min_idle_ms: u64,
    delivered_ms: u64,
    deliveries: Option<u64>,
    force: bool,
    just_id: bool,
    last: Id,
    revised: bool,
    /// The entries to claim, in reply order.
    claimed: Vec<Id>,
    /// Their delivery counts afterwards.
    counts: BTreeMap<Id, u64>,
    /// Pending entries that are no longer in the stream.
    deleted: Vec<Id>,
}

fn claim_integer(text: &[u8], what: &str, command: &str) -> Result<i64, ErrorReply> {
    integer(text).ok_or_else(|| ErrorReply::err(format!("Invalid {what} argument for {command}")))
}

impl Claim {
    fn new(view: &View<'_>, arguments: &Arguments, command: &str) -> Result<Claim, ErrorReply> {
        let min_idle_ms = claim_integer(argument(arguments, 4), "min-idle-time", command)?.max(0) as u64;
        Ok(Claim { min_idle_ms, delivered_ms: view.now_ms, revised: view.revised, ..Claim::default() })
    }

    fn parse_options(&mut self, view: &View<'_>, mut words: Words<'_>) -> Result<(), ErrorReply> {
        let value = |text, what| claim_integer(text, what, "XCLAIM").map(|number| u64::try_from(number).ok());
        let not_after_now = |time: Option<u64>| time.map_or(view.now_ms, |time| time.min(view.now_ms));
        while !words.is_empty() {
            if words.flag("force") {
                self.force = true;
            } else if words.flag("justid") {
                self.just_id = true;
            } else if let Some(text) = words.option("idle") {
                self.delivered_ms =
                    not_after_now(value(text, "IDLE option")?.and_then(|idle| view.now_ms.checked_sub(idle)));
            } else if let Some(text) = words.option("time") {
                self.delivered_ms = not_after_now(
                    value(text, "TIME option")?.and_then(|time| time.checked_add(view.store.clock_offset_ms)),
                );
            } else if let Some(text) = words.option("retrycount") {
                self.deliveries = value(text, "RETRYCOUNT option")?;
            } else if let Some(text) = words.option("lastid") {
                self.last = strict_id(text)?;
            } else {
                return Err(ErrorReply::err(format!(
                    "Unrecognized XCLAIM option '{}'",
                    quoted(words.value()?)
                )));
            }
        }
        Ok(())
    }

    /// `exists` is true if the entry is in the stream.
    fn consider(&mut self, id: Id, exists: bool, old: Option<Pending>, now_ms: u64) {
        if !exists {
            return self.deleted.push(id);
        }
        // Ids mostly ascend, and one above all earlier ones is no repeat.
        let may_repeat = self.counts.last_key_value().is_some_and(|(last, _)| id <= *last);
        let repeated =
            may_repeat.then(|| self.counts.get(&id)).flatten().map(|count| (self.delivered_ms, *count));
        let is_released = repeated.is_none() && old.is_some_and(|old| old.consumer == NO_CONSUMER);
        let is_idle = |delivered_ms| is_released || now_ms.saturating_sub(delivered_ms) >= self.min_idle_ms;
        let count = match repeated.or(old.map(|old| (old.delivered_ms, old.deliveries))) {
            Some((delivered_ms, count)) if is_idle(delivered_ms) => count,
            None if self.force => 1,
            _ => return,
        };
        let count = if self.just_id { count } else { delivered_again(count, self.revised) };
        self.counts.insert(id, self.deliveries.unwrap_or(count));
        self.claimed.push(id);
    }

    fn reply(&self, view: &View<'_>, stream: &Collection<'_>) -> Reply {
        view.check_reply_size(self.claimed.iter().chain(&self.deleted).map(|_| 0))?;
        if self.just_id {
            return Ok(array(self.claimed.iter().copied().map(id_reply)));
        }
        let mut find = stream.entry_finder();
        let entries: Vec<_> = self.claimed.iter().filter_map(|id| Some((*id, find(*id)?))).collect();
        view.check_reply_size(reply_lengths(entries.iter().map(|(_, fields)| *fields)))?;
        Ok(array(entries.into_iter().map(|entry| entry_reply(view, entry))))
    }

    fn execute(&self, write: &mut Write<'_>, arguments: &Arguments, group: Group) -> Result<(), ErrorReply> {
        let (key, name) = (argument(arguments, 1), argument(arguments, 2));
        let consumer = if self.claimed.is_empty() && !self.revised {
            NO_CONSUMER
        } else {
            see_consumer(write, key, (name, group), argument(arguments, 3), !self.claimed.is_empty())?
        };
        write.edit_stream(key, Some(name), "", |stream| {
            if self.last > group.last {
                stream.set_group(name, Group { last: self.last, ..group });
            }
            stream.acknowledge_all(group, self.deleted.clone());
            let pending =
                |(&id, &deliveries)| Pending { id, delivered_ms: self.delivered_ms, deliveries, consumer };
            stream.set_all_pending(group, &self.counts.iter().map(pending).collect::<Vec<_>>());
            Ok(())
        })
    }
}

/// The ids that an `XCLAIM` names. Its options follow them.
pub(super) fn claimed_ids(arguments: &Arguments) -> Vec<Id> {
    arguments.iter().skip(5).map_while(|text| strict_id(text).ok()).collect()
}

/// Whether an `XCLAIM` has this option without a value. No id or number can be mistaken for it.
pub(super) fn has_flag(arguments: &Arguments, name: &str) -> bool {
    arguments.iter().skip(5).any(|word| is(word, name))
}

pub(super) fn xclaim(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let view = write.view();
    let (group, mut claim) = (named_group(&view, arguments)?, Claim::new(&view, arguments, "XCLAIM")?);
    let ids = claimed_ids(arguments);
    claim.parse_options(&view, Words::new(arguments, 5 + ids.len()))?;
    let stream = view.collection(argument(arguments, 1), Kind::Stream)?;
    let (mut exists, mut pending) = (stream.entry_tester(), stream.pending_finder(group));
    ids.into_iter().for_each(|id| claim.consider(id, exists(id), pending(id), view.now_ms));
    let reply = claim.reply(&view, &stream)?;
    drop((exists, pending));
    drop(stream);
    claim.execute(write, arguments, group).map(|()| reply)
}

/// The `COUNT` of `XAUTOCLAIM`, and whether `JUSTID` was given.
fn parse_automatic(arguments: &Arguments) -> Result<(usize, bool), ErrorReply> {
    const BAD_COUNT: &str = "COUNT must be > 0";
    let (mut words, mut count, mut just_id) = (Words::new(arguments, 6), 100, false);
    while !words.is_empty() {
        if words.flag("justid") {
            just_id = true;
        } else {
            count = at_least(words.option("count").ok_or(SYNTAX)?, 1, BAD_COUNT)?;
            require(count <= isize::MAX as usize / 16, BAD_COUNT)?;
        }
    }
    Ok((count, just_id))
}

pub(super) fn xautoclaim(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let view = write.view();
    let (mut claim, first) = (Claim::new(&view, arguments, "XAUTOCLAIM")?, start_id(argument(arguments, 5))?);
    let count;
    (count, claim.just_id) = parse_automatic(arguments)?;
    let (group, stream) =
        (named_group(&view, arguments)?, view.collection(argument(arguments, 1), Kind::Stream)?);
    let (mut next, mut exists) = (0, stream.entry_tester());
    for (inspected, pending) in stream.pending_between(group, None, first, Id::MAX).enumerate() {
        if inspected == count * INSPECTED_PER_CLAIM || claim.claimed.len() + claim.deleted.len() == count {
            next = pending.id;
            break;
        }
        claim.consider(pending.id, exists(pending.id), Some(pending), view.now_ms);
    }
    let claimed = claim.reply(&view, &stream)?;
    drop(exists);
    drop(stream);
    claim.execute(write, arguments, group)?;
    Ok(array([id_reply(next), claimed, array(claim.deleted.into_iter().map(id_reply))]))
}

/// Without `JUSTID`, the time decides which entries are read.
pub(super) fn xclaim_reach(target: &Target<'_>) -> bool {
    let is_known = target.has_few_arguments() && has_flag(target.arguments(), "justid");
    if is_known {
        reach::touch_ids(target, claimed_ids(target.arguments()));
    }
    is_known
}

/// The same holds here.
pub(super) fn xautoclaim_reach(target: &Target<'_>) -> bool {
    let stream = target.collection;
    let arguments = target.arguments();
    let Ok(first) = start_id(argument(arguments, 5)) else { return true };
    let Ok((count, just_id)) = parse_automatic(arguments) else { return true };
    let Some(group) = stream.group(argument(arguments, 2)) else { return true };
    let mut inspected = stream.pending_ranks(group, None, first, Id::MAX);
    inspected.end = inspected.end.min(inspected.start + count * INSPECTED_PER_CLAIM);
    let is_known = inspected.is_empty() || (just_id && inspected.len() <= reach::VISITED_MAX);
    if is_known {
        reach::touch_ids(target, stream.pending_at(group, None, inspected).map(|pending| pending.id));
    }
    is_known
}

pub(super) fn xclaim_cost(meter: &Meter<'_>) -> Estimate {
    let count = meter.arguments.len() - 5;
    Ok(count as f64 * TREE_READ
        + if meter.is_few(count) { 0.0 } else { scattered_ns(&meter.first(Kind::Stream)?, count) })
}

pub(super) fn xautoclaim_cost(meter: &Meter<'_>) -> Estimate {
    let (stream, first) = (meter.first(Kind::Stream)?, start_id(meter.argument(5))?);
    let Some(group) = stream.group(meter.argument(2)) else { return Ok(0.0) };
    let (count, pending) =
        (parse_automatic(meter.arguments)?.0, stream.pending_ranks(group, None, first, Id::MAX).len());
    let (inspected, claimed) = (pending.min(count * INSPECTED_PER_CLAIM), pending.min(count));
    Ok(inspected as f64 * TREE_READ
        + claimed as f64 * delivery_ns(&stream, group)
        + scattered_ns(&stream, claimed))
}
