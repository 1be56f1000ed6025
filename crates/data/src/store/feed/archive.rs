//! The logs of retired groups, which one of their successors keeps for the readers that have not finished them.
//!
//! ```text
//! cursor   group, position
//! page     whether it is a log's first u8, group, position, newer bytes, [the log's header] | records, cut anywhere
//! ```
//! A retired group's logs no longer change, so each step of the copy may be repeated.

use std::collections::BTreeMap;

use keypact_protocol::GroupId;
use keypact_resp::{Arguments, ErrorReply, Value};

use super::FeedState;
use super::log::Log;
use crate::Command;
use crate::arguments::{Reply, argument};
use crate::command::context::{View, Write};
use crate::command::cost::weights::BYTE;
use crate::command::cost::{Estimate, Meter};
use crate::commands::feed::{EXPORT, IMPORT};
use crate::containers::u64_at;
use crate::disk::ReadFailed;
use crate::entry::MALFORMED;
use crate::integer::{put_number, take_number};
use crate::store::garbage::Garbage;

/// Empty logs never reach the limit in bytes.
const ARCHIVES_MAX: usize = 8_192;

const GAP: ErrorReply = ErrorReply::fixed("RESTART", "a failover lost a part of the copied feed");

pub(super) struct Archive {
    pub(super) log: Log,
    /// The size of the logs between this one and its keeper's own.
    pub(super) newer_bytes: u64,
    /// The start of a record that the next page continues.
    pub(super) incomplete: Vec<u8>,
}

#[derive(Default)]
pub(super) struct Archives {
    pub(super) by_group: BTreeMap<GroupId, Archive>,
    /// The total size, and the highest `newer_bytes`.
    totals: (u64, u64),
}

impl Archives {
    pub(super) fn log(&self, group: GroupId) -> Option<&Log> {
        self.by_group.get(&group).map(|archive| &archive.log)
    }

    pub(super) fn logs(&self) -> impl Iterator<Item = &Log> {
        self.by_group.values().map(|archive| &archive.log)
    }

    #[inline]
    pub(super) fn len_bytes(&self) -> u64 {
        self.totals.0
    }

    /// Call after a change of `by_group`.
    pub(super) fn recount(&mut self) {
        let newest = self.by_group.values().map(|archive| archive.newer_bytes).max();
        self.totals = (self.logs().map(Log::len_bytes).sum(), newest.unwrap_or(0));
    }

    /// Drops each log after which more than `limit_bytes` have been recorded.
    #[inline]
    pub(super) fn trim(&mut self, own: &Log, limit_bytes: u64, garbage: &mut Garbage) {
        let count = self.by_group.len();
        let own_bytes = own.end_position();
        if count == 0 || (count <= ARCHIVES_MAX && self.totals.1 + own_bytes <= limit_bytes) {
            return;
        }
        let mut surplus = 0..count.saturating_sub(ARCHIVES_MAX);
        self.by_group.retain(|_, Archive { log, newer_bytes, .. }| {
            let is_kept = surplus.next().is_none() && *newer_bytes + own_bytes <= limit_bytes;
            if !is_kept {
                garbage.add_buffers(log.blocks());
            }
            is_kept
        });
        self.recount();
    }
}

/// A read of the retired `group`. Replies with a page for [`import`], and the next cursor or null. The first cursor is empty.
pub fn export(group: GroupId, cursor: &[u8], max_bytes: usize) -> Command {
    Command::internal(EXPORT, &[[group.0, max_bytes as u64].map(u64::to_be_bytes).as_flattened(), cursor])
}

pub(crate) fn read_export(view: &View<'_>, arguments: &Arguments) -> Reply {
    let [own, max_bytes] = [0, 8].map(|offset| u64_at(argument(arguments, 1), offset));
    let [from, position] = [0, 8].map(|offset| u64_at(argument(arguments, 2), offset));
    let Some(FeedState { log: own_log, archives, .. }) = view.store.feed.state.as_deref() else {
        return Ok(Value::Array(vec![Value::bulk(""), Value::Null]));
    };
    // A group's predecessors have lower ids, so its own log comes last.
    let (group, log, newer_bytes) = match archives.by_group.range(GroupId(from)..).next() {
        Some((group, archive)) => (group.0, &archive.log, archive.newer_bytes + own_log.end_position()),
        None => (own, own_log, 0),
    };
    let position = if group == from { position } else { 0 }.clamp(log.first().position, log.end_position());
    let is_first = position == log.first().position;
    let mut page = vec![is_first.into()];
    [group, position, newer_bytes].into_iter().for_each(|number| put_number(&mut page, number));
    if is_first {
        log.encode_header(&mut page);
    }
    let header_bytes = page.len();
    log.copy_into(position, max_bytes, &mut page).ok_or(ReadFailed::Rebuildable)?;
    let next = match position + (page.len() - header_bytes) as u64 {
        next if next < log.end_position() => Some([group, next]),
        _ => (group != own).then_some([group + 1, 0]),
    };
    let next = next.map_or(Value::Null, |next| Value::bulk(next.map(u64::to_be_bytes).concat()));
    Ok(Value::Array(vec![Value::bulk(page), next]))
}

pub(crate) fn export_cost(meter: &Meter<'_>) -> Estimate {
    Ok(u64_at(meter.argument(1), 8) as f64 * BYTE)
}

/// Adds a page from [`export`]. A repeat changes nothing. Fails with `RESTART` if an earlier page is missing.
pub fn import(page: &[u8]) -> Command {
    Command::internal(IMPORT, &[page])
}

pub(crate) fn apply_import(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let store = &mut *write.store;
    let mut page = argument(arguments, 1);
    let Some(&is_first) = page.split_off_first() else { return Ok(Value::ok()) };
    let mut number = || take_number(&mut page).ok_or(MALFORMED);
    let group = GroupId(number()?);
    let position = number()?;
    let newer_bytes = number()?;
    let header = (is_first == 1).then(|| Log::decode_header(&mut page).ok_or(MALFORMED)).transpose()?;
    let limit_bytes = store.feed.setting.limit_bytes;
    let stream = store.feed.stream.clone();
    let Some(FeedState { log: own, archives, .. }) = store.feed.active() else {
        // The feed was turned off while the page was on its way.
        return Ok(Value::ok());
    };
    if let Some(log) = header {
        archives.by_group.entry(group).or_insert(Archive { log, newer_bytes, incomplete: Vec::new() });
    }
    match archives.by_group.get_mut(&group) {
        Some(Archive { log, incomplete, .. }) => {
            let received = log.end_position() + incomplete.len() as u64;
            let repeated = received.checked_sub(position).ok_or(GAP)?;
            incomplete.extend_from_slice(page.get(repeated as usize..).unwrap_or_default());
            let length = log.append_encoded(incomplete, true, &stream);
            if length > 0 {
                *incomplete = incomplete.split_off(length);
            }
        }
        // It would be dropped again.
        None if newer_bytes + own.end_position() > limit_bytes => {}
        None => return Err(GAP),
    }
    archives.recount();
    archives.trim(own, limit_bytes, &mut store.garbage);
    Ok(Value::ok())
}

/// Completing a record copies it.
pub(crate) fn import_cost(meter: &Meter<'_>) -> Estimate {
    let archives = meter.store.feed.state.iter().flat_map(|state| state.archives.by_group.values());
    Ok((archives.map(|archive| archive.incomplete.len()).sum::<usize>() + meter.argument(1).len()) as f64
        * BYTE)
}
