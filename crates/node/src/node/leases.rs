//! Charges the time that the monotonic clock has [missed](keypact_shared::env::lease_clock) to every lease that this node holds.
//!
//! The holders keep the ends of their leases in monotonic time, so a command's check of a lease costs nothing more.

use keypact_protocol::Context;
use keypact_replica::Replica;
use keypact_shared::api::io::NodeIo;
use keypact_shared::env::Env;

use super::Node;

impl Node {
    /// Takes a reading of the clocks. The node does so with each input, so only a driver that first asks it about a lease must call this.
    #[doc(hidden)]
    #[inline]
    pub fn observe_clocks(&mut self, context: Context) {
        let missed_ns = self.shared.leases.clock.observe(context);
        if missed_ns > 0 {
            self.shorten_leases(missed_ns);
        }
    }

    #[cold]
    fn shorten_leases(&mut self, missed_ns: u64) {
        self.shared.burst.end();
        self.shared.leases.catalog.shorten(missed_ns);
        self.controller.note_missed_time(missed_ns);
        for replica in self.plane.groups.unordered_mut() {
            replica.core.adapter.shorten_lease(missed_ns);
        }
    }

    /// Asks for new leases without waiting for the timers, so that a mere step of the wall clock costs only a round trip.
    #[cold]
    pub(super) fn renew_leases(&mut self, context: Context, io: &mut dyn NodeIo) {
        self.controller.renew_lease();
        let env = &mut Env { shared: &mut self.shared, io, context };
        let is_due = |replica: &Replica| replica.needs_renewal(context.now_ns);
        self.plane.groups.for_each(env, &is_due, &mut Replica::renew_leases);
        self.settle(context, io);
    }
}
