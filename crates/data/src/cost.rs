//! Estimates of how long commands take.

use crate::{Command, Flags, Partition};

impl Partition {
    /// The estimated time that executing the command and building its reply takes, in nanoseconds.
    #[doc(hidden)]
    #[inline]
    pub fn cost_ns(&self, command: &Command) -> u64 {
        let own_ns = 100 * command.arguments().len() as u64;
        if command.spec().flags.contains(Flags::FAST) || matches!(command.spec().name, "set" | "del") {
            return own_ns;
        }
        let bytes = command.keys().filter_map(|key| self.store.find(key)).map(|slot| slot.payload_bytes());
        own_ns + bytes.sum::<u64>()
    }

    /// A partition with clones of the values that a read names, on which the read gives the same reply. `None` if the read needs more.
    #[doc(hidden)]
    pub fn detach(&self, _wall_ms: u64, _command: &Command) -> Option<Partition> {
        None
    }
}
