//! A planned stop, in the server's order: answer the commands in flight, transfer the leaderships, and write the last checkpoints.

use keypact_protocol::Context;
use keypact_simulator::{MILLISECOND_NS, SECOND_NS};

use crate::node::driver::NodeDriver;

/// The longest wait for the commands in flight.
const DRAIN_NS: u64 = 500 * MILLISECOND_NS;
/// The longest time for all of it.
const STOP_NS: u64 = 3 * SECOND_NS;

/// The node takes no further command while this exists.
#[derive(Debug)]
pub(super) struct Shutdown {
    began_ns: u64,
}

impl Shutdown {
    pub(super) fn begin(context: Context) -> Shutdown {
        Shutdown { began_ns: context.now_ns }
    }

    /// Call before the end of each batch. Returns whether the process ends now.
    pub(super) fn advance(&self, NodeDriver { node, world, .. }: &mut NodeDriver, context: Context) -> bool {
        let elapsed_ns = context.now_ns - self.began_ns;
        if node.in_flight() > 0 && elapsed_ns < DRAIN_NS {
            return false;
        }
        let is_done =
            !node.transfer_leadership(context, world) && node.checkpoint_before_stop(context, world).0 == 0;
        is_done || elapsed_ns >= STOP_NS
    }
}
