//! A replica whose group continues without it, because its node's disk is full. See [`crate::capacity::disks`].

use keypact_protocol::NodeId;

use super::Replica;
use crate::env::Env;

impl Replica {
    /// Whether the replica is falling behind on purpose. It then serves no reads, stale or not.
    #[inline]
    pub(crate) fn is_bypassed(&self) -> bool {
        self.is_bypassed
    }

    /// Leaves its role to one of `substitutes`. Call it repeatedly. With `wants_data`, the replica still tries to catch up.
    pub(crate) fn bypass(&mut self, substitutes: &[NodeId], wants_data: bool, env: &mut Env<'_>) {
        if !core::mem::replace(&mut self.is_bypassed, true) {
            env.log_group(
                "disk",
                self.group,
                format_args!("continues without this node, whose disk is full"),
            );
            env.shared.routes_changed = true;
        }
        self.drive(env, |adapter, fx| adapter.bypass(substitutes, wants_data, fx));
    }

    /// Ends the bypass. Call it until [`Replica::is_bypassed`] is false.
    pub(crate) fn rejoin(&mut self, env: &mut Env<'_>) {
        if self.drive(env, |adapter, fx| adapter.rejoin(fx)) {
            self.is_bypassed = false;
            env.log_group("disk", self.group, format_args!("replicates to this node again"));
            env.shared.routes_changed = true;
        }
    }
}
