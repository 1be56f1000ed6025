//! Keeps a transaction whole if one of its commands exceeds the [limits of its mark](crate::command::allowance).
//!
//! A leader evaluates a transaction that looks large, and refuses it before the log. It logs any other as it is. That estimate can be
//! wrong, because the writes in flight may change the values. So from cluster version 6 on, a flag after the watch in the entry's header
//! has each replica try the commands first, and apply none if one is refused for resources.

use keypact_resp::ErrorReply;

use super::{batch, batch_with_header, is_batch};
use crate::Command;
use crate::account::meter::{self, Limits};
use crate::command::allowance::{Tally, find};
use crate::command::context::{View, Write};
use crate::command::refusal;
use crate::command::replies::whole_reply_bytes;
use crate::containers::join;
use crate::disk::damage;

const FLAG: &[u8] = &[1];
/// A reply counts at most this many bytes for one byte that a command has written.
const REPLY_BYTES_PER_WRITTEN_BYTE: u64 = 32;

/// [`batch`] for a cluster of version 6.
pub fn whole_batch(watch: Option<u128>, commands: &[Command]) -> Command {
    let may_split = commands.len() > 1
        && commands.iter().any(Command::is_version_5)
        && commands.iter().any(|command| command.spec().is_write());
    if !may_split {
        return batch(watch, commands);
    }
    batch_with_header(&join(&[watch.map(u128::to_be_bytes).as_slice().as_flattened(), FLAG]), commands)
}

#[inline]
pub(super) fn is_flagged(header: &[u8]) -> bool {
    header.len() % size_of::<u128>() == FLAG.len()
}

/// Whether the command is a transaction with the flag.
pub(crate) fn is_whole_batch(command: &Command) -> bool {
    is_batch(command) && command.argument(1).is_some_and(is_flagged)
}

/// Fails with the first refusal for resources that the commands would meet. It changes nothing.
pub(super) fn check(write: &mut Write<'_>, commands: &[Command]) -> Result<(), ErrorReply> {
    // The caller of an evaluation undoes it after such a refusal.
    let is_checked_elsewhere = write.store.is_evaluating() || meter::limits() == Limits::Accepted;
    if is_checked_elsewhere || is_far_from_limits(&write.view(), commands) {
        return Ok(());
    }
    let had_changed = write.store.changed;
    let local = &write.store.local;
    let counts = [&local.random, &local.reply_bytes, &local.hits, &local.misses].map(|counter| counter.get());
    let depth = write.store.push_frame(None);
    let mut tally = Tally::default();
    let find = |command| refusal::find(command, &write.execute_part(command, &mut tally));
    let refusal = match damage::catch(|| commands.iter().find_map(find)) {
        Ok(refusal) => refusal,
        // The commands meet it again when they run, and can then give their keys up.
        Err(_) if write.store.local.is_only_member => None,
        Err(damage) => damage.raise(),
    };
    write.store.undo(depth);
    write.store.changed = had_changed;
    let local = &write.store.local;
    let counters = [&local.random, &local.reply_bytes, &local.hits, &local.misses];
    counters.iter().zip(counts).for_each(|(counter, count)| counter.set(count));
    refusal.map_or(Ok(()), Err)
}

/// Whether no command multiplies its input, and the replies would be small even if each held all values that the transaction names.
fn is_far_from_limits(view: &View<'_>, commands: &[Command]) -> bool {
    if commands.iter().any(|command| command.is_changed_in_version_5() || command.spec().is_keyspace_wide()) {
        return false;
    }
    let named = commands.iter().flat_map(Command::keys).filter_map(|key| find(view, key));
    let written_bytes: usize = commands.iter().map(Command::encoded_len).sum();
    let reply_bytes =
        named.map(whole_reply_bytes).sum::<u64>() + REPLY_BYTES_PER_WRITTEN_BYTE * written_bytes as u64;
    let marked = || commands.iter().filter(|command| command.is_version_5());
    let limit_bytes = marked().map(crate::command::replies::repetition_bytes).min().unwrap_or(u64::MAX);
    reply_bytes.saturating_mul(marked().count() as u64)
        <= limit_bytes.min(crate::command::context::MAX_REPLY_BYTES)
}
