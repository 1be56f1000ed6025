//! How the main thread waits while group commit or a round gathers the writes of clients that do not pipeline.
//!
//! Those arrive one by one, and a turn for each costs more than the write. So while many are missing, the thread pauses without
//! watching its sockets, and then reads what has come in one turn. For the last few it polls, which adds no delay to the commit.

use std::time::Duration;

/// The system's timer slack about doubles it.
pub(super) const PAUSE: Duration = Duration::from_micros(40);
/// Fewer writes than this could all arrive during a pause.
const PAUSE_FROM_WRITES: u64 = 18;

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(super) enum Wait {
    /// Until the next event.
    #[default]
    Sleep,
    Poll,
    /// For [`PAUSE`], and then poll.
    Pause,
}

#[derive(Default)]
pub(super) struct Gathering {
    awaited_writes: u64,
    pub(super) wait: Wait,
}

impl Gathering {
    /// Follows a turn with this many inputs. `awaited_writes` is `None` unless something waits for more writes.
    pub(super) fn update(&mut self, inputs: u64, awaited_writes: Option<u64>) {
        let before = std::mem::replace(&mut self.awaited_writes, awaited_writes.unwrap_or(0));
        self.wait = match awaited_writes {
            None => Wait::Sleep,
            // Any other input, such as a read, shows that a pause would delay someone.
            Some(left @ PAUSE_FROM_WRITES..) if inputs > 0 && left + inputs == before => Wait::Pause,
            Some(_) => Wait::Poll,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_thread_pauses_only_while_nothing_but_awaited_writes_arrive_and_many_are_missing() {
        let mut gathering = Gathering::default();
        for (inputs, awaited_writes, wait) in [
            (1, Some(49), Wait::Poll),
            (2, Some(47), Wait::Pause),
            (0, Some(47), Wait::Poll),
            (9, Some(39), Wait::Poll),
            (20, Some(19), Wait::Pause),
            (10, Some(9), Wait::Poll),
            (9, None, Wait::Sleep),
        ] {
            gathering.update(inputs, awaited_writes);
            assert_eq!(gathering.wait, wait, "{inputs} inputs, {awaited_writes:?} awaited");
        }
    }
}
