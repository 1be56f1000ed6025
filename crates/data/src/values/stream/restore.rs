//! This module builds a stream from the parts of an RDB value: first its entries, and then its header, groups and producers.

use std::collections::BTreeMap;

use super::value::producers::{Deduplication, Message};
use super::value::{Group, Header, Id, Pending};
use crate::containers::tree::Pages;
use crate::store::slot::Slot;
use crate::values::Kind;
use crate::values::collection::Collection;
use crate::values::rdb::decode::{Idempotence, Part, StreamGroup, StreamState};
use crate::values::rdb::{Edition, Restore, Target};

#[derive(Default)]
struct Builder {
    entries: Pages,
    last_id: Option<Id>,
    /// The whole value, once the state has followed the entries.
    stream: Option<Collection<'static>>,
}

pub(super) fn begin(part: &Part<'_>) -> Option<Box<dyn Restore>> {
    matches!(part, Part::Entry { .. } | Part::StreamState(_)).then(|| Box::new(Builder::default()) as _)
}

impl Restore for Builder {
    fn add(&mut self, part: &Part<'_>, target: &Target<'_>) -> Option<()> {
        match part {
            Part::Entry { id, fields } => self.push_entry(*id, fields.packed.0, target),
            Part::StreamState(state) => self.set_state(state, target),
            _ => None,
        }
    }

    fn finish(self: Box<Self>, target: &Target<'_>) -> Option<Option<Slot>> {
        target.slot(self.stream?)
    }
}

impl Builder {
    fn push_entry(&mut self, id: Id, bytes: &[u8], target: &Target<'_>) -> Option<()> {
        let fits = (1..=target.store.limits.max_value_bytes as usize).contains(&bytes.len());
        (fits && self.last_id.replace(id).is_none_or(|last| last < id)).then_some(())?;
        self.entries.push((&id.to_be_bytes(), bytes));
        (self.entries.min_memory_bytes() <= target.max_bytes).then_some(())
    }

    #[inline(never)]
    fn set_state(&mut self, state: &StreamState, target: &Target<'_>) -> Option<()> {
        let stream =
            self.stream.insert(Collection::of_pages(Kind::Stream, core::mem::take(&mut self.entries)));
        // Some streams of Redis 5.0 store a wrong length, and Valkey loads them.
        let has_length = state.length == stream.len() as u64 || target.edition != Edition::Original;
        (has_length && self.last_id <= Some(state.last)).then_some(())?;
        stream.set_header(Header { last: state.last, max_deleted: state.max_deleted, added: state.added });
        for group in &state.groups {
            add_group(stream, group, target.store.clock_offset_ms, target.edition, target.max_bytes)?;
        }
        add_producers(stream, &state.idempotence, target.max_bytes)
    }
}

/// Each pending entry must be released, or belong to exactly one consumer.
fn add_group(
    stream: &mut Collection<'_>,
    from: &StreamGroup,
    clock_offset_ms: u64,
    edition: Edition,
    max_bytes: usize,
) -> Option<()> {
    let stamp = |unix_ms: u64| unix_ms.saturating_add(clock_offset_ms);
    let fits = |stream: &Collection<'_>| (stream.memory_bytes() <= max_bytes).then_some(());
    stream.group(&from.name).is_none().then_some(())?;
    let group = Group { number: stream.next_number(), last: from.last, read: from.read };
    stream.set_group(&from.name, group);
    let mut unowned = BTreeMap::new();
    unowned.extend(from.pending.iter().map(|&(id, at_ms, deliveries)| (id, (stamp(at_ms), deliveries))));
    let mut owned = Vec::with_capacity(unowned.len());
    for each in &from.consumers {
        let consumer = match edition {
            Edition::Original => stream.see_consumer(group, &each.name, stamp(each.seen_ms)),
            _ => {
                if let Some(active_ms) = each.active_ms {
                    stream.touch_consumer(group, &each.name, stamp(active_ms), true);
                }
                stream.touch_consumer(group, &each.name, stamp(each.seen_ms), false)
            }
        };
        for id in &each.pending {
            let (id, (delivered_ms, deliveries)) = unowned.remove_entry(id)?;
            owned.push(Pending { id, delivered_ms, deliveries, consumer });
        }
        fits(stream)?;
    }
    owned.sort_unstable_by_key(|pending| pending.id);
    stream.set_all_pending(group, &owned);
    for id in &from.released {
        let (id, (_, deliveries)) = unowned.remove_entry(id)?;
        stream.release(group, id, deliveries);
        fits(stream)?;
    }
    fits(stream).filter(|()| unowned.is_empty())
}

fn add_producers(stream: &mut Collection<'_>, from: &Idempotence, max_bytes: usize) -> Option<()> {
    if *from == Idempotence::UNUSED {
        return Some(());
    }
    let (duration_s, max_size) = (from.duration_seconds, from.max_size);
    // These are the ranges that `XCFGSET` accepts.
    ((1..=86_400).contains(&duration_s) && (1..=10_000).contains(&max_size)).then_some(())?;
    stream.update_deduplication(|state| (state.duration_s, state.max_size) = (duration_s, max_size));
    for producer in &from.producers {
        for (name, id) in &producer.messages {
            // At time 0, no record has expired.
            stream.record_message(Message::restored(&producer.name, name), *id, 0);
            (stream.memory_bytes() <= max_bytes).then_some(())?;
        }
    }
    let [added, duplicates] = [from.added, from.duplicates].map(|count| count.min(i64::MAX as u64));
    stream.update_deduplication(|state| *state = Deduplication { duration_s, max_size, added, duplicates });
    Some(())
}
