//! Numbers the bursts of commands that take the short path.
//!
//! A *burst* is the plain commands between two other inputs, at one reading of the clocks. They only read, extend a log or leave for another
//! node, so they turn no feature on. A component that finds all features off stores the burst's number, and skips that check.

use keypact_catalog::{Feature, Restoring};
use keypact_data::{Command, Flags, Place, transaction};
use keypact_protocol::Context;

use super::Shared;

/// A write of this size fits any log entry, however many arguments it has.
const PLAIN_BYTES_MAX: usize = 20 << 10;

#[derive(Default)]
pub struct Burst {
    number: u64,
    /// Its monotonic and wall time. `None` once it has ended.
    clocks: Option<(u64, u64)>,
}

impl Burst {
    /// The first burst has the number 1.
    #[inline]
    pub fn number(&self) -> u64 {
        self.number
    }

    #[inline]
    pub fn has_ended(&self) -> bool {
        self.clocks.is_none()
    }

    /// Something other than a plain command has happened.
    #[inline]
    pub fn end(&mut self) {
        self.clocks = None;
    }
}

impl Shared {
    /// Continues the burst or begins one. Returns `false` if something concerns the commands of all connections.
    #[inline(always)]
    pub fn enter_burst(&mut self, context: Context) -> bool {
        self.burst.clocks == Some((context.now_ns, context.wall_ms)) || self.begin_burst(context)
    }

    #[inline(never)]
    fn begin_burst(&mut self, context: Context) -> bool {
        let is_clear = self.fatal.is_none()
            && self.leases.clock.uncounted_ns(context) == 0
            && self.catalog.supports(Feature::RevisedCommands)
            && !self.awaits_catalog()
            && self.catalog.databases().pending_swap().is_none()
            && self.catalog.routes().restoring() == Restoring::default()
            && !self.tracking.is_subscribed
            && self.completions.is_empty();
        self.burst = Burst {
            number: self.burst.number + 1,
            clocks: is_clear.then_some((context.now_ns, context.wall_ms)),
        };
        is_clear
    }
}

/// Whether a command may be part of a burst: it is short, never blocks, and concerns only the key in its first argument.
#[inline(always)]
pub fn is_plain(command: &Command) -> bool {
    let spec = command.spec();
    command.sole_key().is_some()
        && spec.place() == Place::Partition
        && !spec.flags.contains(Flags::BLOCKING)
        && (!spec.is_write() || (fits_any_entry(command) && !transaction::names_database(command)))
}

/// Whether a write is short enough for a burst.
#[inline(always)]
pub fn fits_any_entry(write: &Command) -> bool {
    write.arguments().buffer.len() <= PLAIN_BYTES_MAX
}
