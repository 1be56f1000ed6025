//! Support for blocking commands. A partition never waits: executing one is a single attempt, whose reply is null if
//! the client would block. The node keeps the waiting clients.

use bytes::Bytes;
use keypact_resp::{ErrorReply, Value};

use crate::commands::parse::{error, require};
use crate::partition::View;
use crate::partition::argument;
use crate::partition::evaluation::evaluate_alone;
use crate::values::Kind;
use crate::values::stream::commands::parse::ReadOptions;
use crate::{Command, Family, Flags, Partition, float};

/// Parses a timeout in seconds into milliseconds, rounding up.
pub(crate) fn parse_timeout(text: &[u8], revised: bool) -> Result<u64, ErrorReply> {
    let seconds = float::parse(text).ok_or(error("timeout is not a float or out of range"))?;
    let milliseconds = (seconds * 1000.0).ceil();
    require(!revised || milliseconds < i64::MAX as f64, "timeout is out of range")?;
    // Redis 7.0 also calls a timeout negative if it overflows.
    require((0.0..i64::MAX as f64).contains(&milliseconds), "timeout is negative")?;
    Ok(milliseconds as u64)
}

pub(crate) fn read_options(command: &Command) -> Result<ReadOptions<'_>, ErrorReply> {
    ReadOptions::parse(command.arguments(), command.spec().is_write(), command.is_revised())
}

/// How long a command may wait: `None` if it does not block, 0 for no limit.
///
/// # Errors
/// If the timeout, or an option of a stream read, is malformed.
pub fn timeout_ms(command: &Command) -> Result<Option<u64>, ErrorReply> {
    let (spec, arguments) = (command.spec(), command.arguments());
    if !spec.flags.contains(Flags::BLOCKING) || !spec.has_keys() {
        return Ok(None);
    }
    if spec.family() == Family::Stream {
        return Ok(read_options(command)?.block_ms);
    }
    let at = if spec.first_key == 0 { 1 } else { arguments.len() - 1 };
    parse_timeout(argument(arguments, at), command.is_revised()).map(Some)
}

/// The keys that a blocking command waits for.
pub fn wait_keys(command: &Command) -> Vec<Bytes> {
    sources(command).map(Bytes::copy_from_slice).collect()
}

pub(crate) fn sources(command: &Command) -> impl Iterator<Item = &[u8]> {
    command.keys().take(if matches!(command.spec().name, "blmove" | "brpoplpush") { 1 } else { usize::MAX })
}

impl Partition {
    /// Whether a command may wait without a first attempt. It may not if that would fail, or would find nothing but
    /// still have an effect, such as creating a consumer. Changes nothing.
    pub fn can_defer(&mut self, command: &Command) -> bool {
        if command.spec().name == "xreadgroup" && command.is_revised() {
            // The attempt that ends the wait marks the consumer as seen, so that effect can be left out.
            return has_all_consumers(&self.store.view(0), command) && self.can_defer(&command.unrevised());
        }
        if self.storage().needs_disk(command) {
            // A pop fails only by its arguments or by the type of a key.
            let kind = if command.spec().family() == Family::List { Kind::List } else { Kind::SortedSet };
            return command.spec().family() != Family::Stream
                && self.store.scope.serves(command)
                && command
                    .keys()
                    .filter_map(|key| self.store.view(0).peek(key))
                    .all(|slot| slot.kind() == kind)
                && Partition::restored(self.store.empty_copier()(Default::default()), 0, 0)
                    .can_defer(command);
        }
        self.begin_evaluation(0, 0);
        let reply = evaluate_alone(self, command);
        let has_effect = self.end_evaluation().is_some();
        if reply.is_null() { !has_effect } else { !matches!(reply, Value::Error(_)) }
    }

    /// Whether a blocked client should make another attempt: data of the right type is there, its consumer group is
    /// gone, or a key has moved to another partition.
    pub fn can_serve(&self, command: &Command) -> bool {
        let view = self.store.view(0);
        let holds = |kind| sources(command).any(|key| view.peek(key).is_some_and(|slot| slot.kind() == kind));
        match command.spec().family() {
            _ if !view.owns(command) => true,
            Family::List => holds(Kind::List),
            Family::SortedSet => holds(Kind::SortedSet),
            _ => read_options(command).ok().is_none_or(|options| {
                options.streams.iter().any(|&(key, id)| {
                    let Ok(stream) = view.collection(key, Kind::Stream) else {
                        return options.group.is_some();
                    };
                    let has_after = |id| !stream.ranks_after(id).is_empty();
                    match options.group {
                        Some((name, _)) => {
                            id != b">" || stream.group(name).is_none_or(|group| has_after(group.last))
                        }
                        None => options.awaited_id(id).is_ok_and(has_after),
                    }
                })
            }),
        }
    }
}

/// Whether an `XREADGROUP` without `CLAIM` names a consumer that exists in each of its streams.
fn has_all_consumers(view: &View<'_>, command: &Command) -> bool {
    let Ok(options @ ReadOptions { group: Some((group, name)), min_idle_ms: None, .. }) =
        read_options(command)
    else {
        return false;
    };
    options.streams.iter().all(|(key, _)| {
        let stream = view.collection(key, Kind::Stream);
        stream
            .is_ok_and(|stream| stream.group(group).and_then(|group| stream.consumer(group, name)).is_some())
    })
}
