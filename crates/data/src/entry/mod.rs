//! Internal log entries. Each is a [`Command`] under an id that no client can name, so it is routed, forwarded and
//! proposed like any other. All need cluster version 2.

pub(crate) mod apply;
pub(crate) mod once;
pub(crate) mod range;
pub(crate) mod refusals;
#[doc(hidden)]
pub mod relocation;
pub(crate) mod restore;
pub(crate) mod script;
pub(crate) mod selecting;
pub(crate) mod sequence;
pub(crate) mod skipped;
pub(crate) mod staged;
pub(crate) mod topic;
pub(crate) mod transaction;
pub(crate) mod whole;

use bytes::Bytes;
use keypact_resp::{Arguments, ErrorReply, Value};

pub(crate) use crate::arguments::MALFORMED;
use crate::arguments::{Reply, argument};
use crate::command::Command;
use crate::command::allowance::Tally;
use crate::command::context::{WRONG_PARTITION, Write};
use crate::commands::internal::*;
use crate::containers::{join, u64_at, u128_at};
use crate::events::Class;
use crate::store::feed::Cause;
use crate::store::scope::{encode_slots, parse_slots, prefix_of};
use crate::store::watches::MAX_WATCH_BYTES;
use crate::store::{PREFETCH, Store};
use crate::table::keys::Movable;
use crate::table::{CommandId, Family, Flags, Place};
pub use range::{export, import, import_part, set_range, split_point, trim};
use refusals::{Replay, Report};

const STALE: ErrorReply = ErrorReply::fixed("STALE", "data changed after the script was evaluated");

/// Whether a reply says that the partition does not own a key. Nothing was executed; route the command again.
#[inline]
pub fn is_wrong_partition(reply: &Value) -> bool {
    matches!(reply, Value::Error(error) if *error == WRONG_PARTITION)
}

/// Whether a reply says that script effects were rejected. Nothing was applied; evaluate again.
pub fn is_stale(reply: &Value) -> bool {
    matches!(reply, Value::Error(error) if *error == STALE)
}

/// Whether [`crate::Partition::evaluate`] accepts a command. Other internal entries cannot be undone.
pub fn can_evaluate(command: &Command) -> bool {
    is_client_command(command)
        || matches!(command.id(), BATCH | GROWING_BATCH | WATCH | UNWATCH | ONCE | GROWING_ONCE | ONCE_RECORD)
        || matches!(command.id(), KEEP_REPLY | KEEP_READS | crate::commands::feed::BOUNDARY)
        || crate::entry::transaction::steps::is_step(command)
}

pub(crate) fn is_client_command(command: &Command) -> bool {
    command.spec().place() == Place::Partition && command.spec().family() != Family::Internal
}

/// Arguments: a header, the number of keys, the keys, encoded commands.
fn envelope(id: CommandId, header: &[u8], keys: &[&[u8]], commands: &[Bytes]) -> Command {
    let mut count = itoa::Buffer::new();
    let mut parts = vec![header, count.format(keys.len()).as_bytes()];
    parts.extend(keys);
    parts.extend(commands.iter().map(|command| &command[..]));
    Command::internal(id, &parts)
}

fn inner_commands(arguments: &Arguments, allowed: fn(&Command) -> bool) -> Result<Vec<Command>, ErrorReply> {
    let indices = Movable::Counted(2).indices(arguments).end..arguments.len();
    let mut commands = Vec::with_capacity(indices.len());
    for index in indices {
        match Command::decode(arguments.slice(index)) {
            Ok(command) if allowed(&command) => commands.push(command),
            _ => return Err(MALFORMED),
        }
    }
    Ok(commands)
}

/// `EXEC`: runs partition commands atomically and replies with an array of their replies. With a `watch`, it ends that
/// registration, and replies with a null array instead if the registration was no longer valid.
pub fn batch(watch: Option<u128>, commands: &[Command]) -> Command {
    batch_with_header(watch.map(u128::to_be_bytes).as_slice().as_flattened(), commands)
}

fn batch_with_header(header: &[u8], commands: &[Command]) -> Command {
    let grows = commands.iter().any(|command| command.spec().flags.contains(Flags::DENYOOM));
    let mut keys: Vec<&[u8]> = commands.iter().flat_map(Command::keys).collect();
    keys.dedup();
    let encoded: Vec<Bytes> = commands.iter().map(Command::to_bytes).collect();
    let id = if grows { GROWING_BATCH } else { BATCH };
    envelope(id, header, &keys, &encoded)
}

/// The inverse of [`batch`]; `None` for any other command.
pub fn unpack_batch(command: &Command) -> Option<(Option<u128>, Vec<Command>)> {
    is_batch(command).then(|| parse_batch(command.arguments()).ok())?
}

/// The client writes in a logged command, which may be a transaction, a `ONCE` call or the effects of scripts.
pub fn client_writes(command: Command) -> Vec<Command> {
    let parts = match command.id() {
        BATCH | GROWING_BATCH | EFFECTS => inner_commands(command.arguments(), can_evaluate).ok(),
        _ if is_client_command(&command) && command.spec().is_write() => return vec![command],
        _ => crate::entry::once::unwrap(&command).map(|(_, inner)| vec![inner]),
    };
    parts.into_iter().flatten().flat_map(client_writes).collect()
}

pub(crate) fn is_batch(command: &Command) -> bool {
    matches!(command.id(), BATCH | GROWING_BATCH)
}

fn parse_batch(arguments: &Arguments) -> Result<(Option<u128>, Vec<Command>), ErrorReply> {
    let watch = argument(arguments, 1).first_chunk().map(|id| u128::from_be_bytes(*id));
    Ok((watch, inner_commands(arguments, |part| is_client_command(part) || part.id() == ONCE_RECORD)?))
}

pub(crate) fn apply_batch(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let (watch, commands) = parse_batch(arguments)?;
    if !commands.iter().all(|command| write.view().owns(command)) {
        return Err(WRONG_PARTITION);
    }
    if let Some(id) = watch {
        let valid = write.store.watches.is_valid(id, write.stamp_ms);
        write.store.changed |= write.store.watches.remove(id);
        if !valid {
            return Ok(Value::NullArray);
        }
    }
    if whole::is_flagged(argument(arguments, 1)) {
        whole::check(write, &commands)?;
    }
    let mut tally = Tally::default();
    Ok(Value::Array(commands.iter().map(|command| write.execute_part(command, &mut tally)).collect()))
}

/// `WATCH`: registers `keys` under `id` for `ttl_ms`. Unless it is the `first` for this id, it only extends and renews
/// a registration that is still valid.
pub fn watch(id: u128, first: bool, ttl_ms: u64, keys: &[&[u8]]) -> Command {
    envelope(WATCH, &join(&[&id.to_be_bytes(), &ttl_ms.to_be_bytes(), &[first.into()]]), keys, &[])
}

pub(crate) fn apply_watch(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let (header, keys) = (argument(arguments, 1), arguments.iter().skip(3).collect::<Vec<_>>());
    let (id, store) = (u128_at(header, 0), &mut *write.store);
    if header.last() != Some(&1) && !store.watches.is_valid(id, write.stamp_ms) {
        return Ok(Value::ok());
    }
    let needed: usize = keys.iter().map(|key| 3 * key.len() + 160).sum();
    if needed > 0 && store.watches.0.memory_bytes() + needed > MAX_WATCH_BYTES {
        // A client that ignores the error must not run its transaction with some keys unwatched.
        store.changed |= store.watches.remove(id);
        return Err(ErrorReply::err("watched keys exceed the limit of 16 MiB per partition"));
    }
    let mut keys_deadline = u64::MAX;
    for key in &keys {
        let at = store.locate(key);
        match store.visible(at, key, write.stamp_ms) {
            Some(slot) => {
                keys_deadline = keys_deadline.min(slot.deadline_after(write.stamp_ms).unwrap_or(u64::MAX))
            }
            // Removing an already expired key later would look like a change.
            None => _ = store.replace(at, key, None),
        }
    }
    store.watches.register(id, write.stamp_ms.saturating_add(u64_at(header, 16)), &keys, keys_deadline);
    store.changed = true;
    Ok(Value::ok())
}

/// `UNWATCH`: ends a registration.
pub fn unwatch(id: u128) -> Command {
    Command::internal(UNWATCH, &[&id.to_be_bytes()])
}

pub(crate) fn apply_unwatch(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    write.store.changed |= write.store.watches.remove(u128_at(argument(arguments, 1), 0));
    Ok(Value::ok())
}

/// The writes of an evaluation. `id` has the index at which it began, its stamp and its seed.
pub(crate) fn effects(id: [u64; 3], report: Report, writes: &[Bytes]) -> Command {
    let header = join(&[id.map(u64::to_be_bytes).as_flattened(), &report.encode()]);
    envelope(EFFECTS, &header, &[], writes)
}

pub(crate) fn apply_effects(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    if skipped::is_marked(argument(arguments, 1)) {
        return skipped::apply(write, inner_commands(arguments, can_evaluate)?.into_iter());
    }
    let [base_index, stamp_ms, seed] = [0, 8, 16].map(|offset| u64_at(argument(arguments, 1), offset));
    if base_index >= write.index || write.store.changed_index > Some(base_index) {
        return Err(STALE);
    }
    let mut replay = Replay::new(write, argument(arguments, 1), staged::ID_BYTES);
    if let Some(remaining) = write.store.install_outcome([base_index, stamp_ms, seed], write.index) {
        let first = Movable::Counted(2).indices(arguments).end;
        for position in remaining {
            replay.repeat(
                write,
                &Command::decode(arguments.slice(first + position)).expect("this replica encoded it"),
            );
        }
        return Ok(Value::ok());
    }
    let commands = inner_commands(arguments, can_evaluate)?;
    for (number, command) in commands.iter().enumerate() {
        if number.is_multiple_of(PREFETCH) {
            let next = commands[number..].iter().take(PREFETCH);
            Store::prefetch(next.filter_map(Command::sole_key).map(|key| (&*write.store, key)));
        }
        let own_seed = seed.wrapping_add(number as u64);
        replay.repeat(&mut Write::new(write.store, write.index, stamp_ms, own_seed), command);
    }
    Ok(Value::ok())
}

/// Gives up the keys that start with `prefix`, which ends with its only colon. Fails with `NOTEMPTY` if there are any.
/// Fails with `STALE` after a fence or unfence with a higher controller `epoch`.
pub fn fence(prefix: &[u8], epoch: u64) -> Command {
    Command::internal(FENCE, &[prefix, &epoch.to_be_bytes()])
}

pub(crate) fn apply_fence(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    raise_epoch(write, arguments)?;
    let (prefix, store) = (argument(arguments, 1), &mut *write.store);
    if prefix_of(prefix) != Some(prefix) {
        return Err(MALFORMED);
    }
    if !store.scope.fences.contains(prefix) {
        if !store.scope.is_leftover_prefix(prefix) && store.contents.has_prefix(prefix, write.stamp_ms) {
            return Err(ErrorReply::new(
                "NOTEMPTY",
                format!("keys with the prefix '{}' exist", prefix.escape_ascii()),
            ));
        }
        store.scope.fences.insert(prefix.to_vec());
        store.scope_narrowed();
    }
    Ok(Value::ok())
}

/// Reverts a [`fence`].
pub fn unfence(prefix: &[u8], epoch: u64) -> Command {
    Command::internal(UNFENCE, &[prefix, &epoch.to_be_bytes()])
}

pub(crate) fn apply_unfence(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    raise_epoch(write, arguments)?;
    write.store.changed |= write.store.scope.fences.remove(argument(arguments, 1));
    Ok(Value::ok())
}

fn raise_epoch(write: &mut Write<'_>, arguments: &Arguments) -> Result<(), ErrorReply> {
    let epoch = u64_at(argument(arguments, 2), 0);
    if epoch < write.store.scope.fence_epoch {
        return Err(ErrorReply::fixed("STALE", "a later controller has changed the fences"));
    }
    write.store.scope.fence_epoch = epoch;
    Ok(())
}

/// Makes a new partition own the hash slots `start..end`.
pub fn set_slots(start: u16, end: u16) -> Command {
    Command::internal(SET_SLOTS, &[&encode_slots(&(start..end))])
}

pub(crate) fn apply_set_slots(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    write.store.scope.slots = Some(parse_slots(argument(arguments, 1)).ok_or(MALFORMED)?);
    write.store.scope_narrowed();
    Ok(Value::ok())
}

pub(crate) fn evict(target_bytes: u64, only_volatile: bool, victims: &[&[u8]]) -> Command {
    envelope(EVICT, &join(&[&target_bytes.to_be_bytes(), &[only_volatile.into()]]), victims, &[])
}

/// The number of keys that an entry from [`crate::Partition::plan_eviction`] names.
#[doc(hidden)]
pub fn victim_count(eviction: &Command) -> usize {
    eviction.arguments().len().saturating_sub(3)
}

pub(crate) fn apply_evict(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let (header, store) = (argument(arguments, 1), &mut *write.store);
    if store.target.is_importing {
        return Ok(Value::Integer(0));
    }
    // Leftovers count as used memory, so they go before any key that a client could miss.
    if store.scope.source.leftovers.is_some() {
        store.delete_leftovers();
        return Ok(Value::Integer(0));
    }
    let mut evicted = 0;
    for key in arguments.iter().skip(3) {
        if store.contents.memory_bytes() <= u64_at(header, 0) {
            break;
        }
        // The key may have lost its expiry since the leader chose it.
        let spared =
            header.last() == Some(&1) && store.find(key).is_some_and(|slot| slot.deadline().is_none());
        let evict = |store: &mut Store| store.evict_key(key);
        if !spared && store.scope.owns(key) && store.with_cause(Cause::Evicted, evict) {
            store.notify(Class::Evicted, "evicted", key);
            evicted += 1;
        }
    }
    store.local.evicted += evicted;
    Ok(Value::Integer(evicted as i64))
}

/// Declares that this entry's stamp corresponds to the Unix time `wall_ms`, after a clock that ran ahead was corrected.
/// Keys keep their remaining time. See [`crate::Partition::clock_offset_ms`].
pub fn rebase_clock(wall_ms: u64) -> Command {
    Command::internal(REBASE_CLOCK, &[&wall_ms.to_be_bytes()])
}

pub(crate) fn apply_rebase_clock(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    write.store.abort_copy();
    write.store.rebase_import();
    write.store.clock_offset_ms = write.stamp_ms.saturating_sub(u64_at(argument(arguments, 1), 0));
    write.store.changed = true;
    Ok(Value::ok())
}

/// Makes every replica hash its state at this entry's index, which is the reply. See [`crate::Partition::finished_hash`].
pub fn state_hash() -> Command {
    Command::internal(STATE_HASH, &[])
}

pub(crate) fn apply_state_hash(write: &mut Write<'_>, _: &Arguments) -> Reply {
    write.store.begin_hashing(write.index);
    Ok(Value::Integer(write.index as i64))
}
