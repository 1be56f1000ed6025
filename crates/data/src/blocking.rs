//! Support for blocking commands. A partition never waits: executing one is a single attempt, whose reply is null if
//! the client would block. The node keeps the waiting clients.

use keypact_resp::Value;

use crate::command::context::View;
use crate::commands::blocking::{read_options, sources};
pub use crate::commands::blocking::{timeout_ms, wait_keys};
use crate::partition::evaluation::evaluate_alone;
use crate::values::Kind;
use crate::values::stream::commands::parse::ReadOptions;
use crate::{Command, Family, Partition};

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
        if self.is_in_doubt() {
            return false;
        }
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
                    let has_after = |id| stream.has_entry_after(id);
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
