//! Defaults and validation rules for the settings that both protocols have.

use keypact_protocol::NodeId;

/// The maximum number of members in a group.
pub const MEMBERS_MAX: usize = 16;

pub(crate) const DEFAULT_HEARTBEAT_MS: u64 = 50;
pub(crate) const DEFAULT_RENEW_MS: u64 = 100;
pub(crate) const DEFAULT_RESEND_MS: u64 = 300;
pub(crate) const DEFAULT_DRIFT_BOUND_PPM: u64 = 20_000;
pub(crate) const DEFAULT_MAX_APPEND_BYTES: usize = 256 * 1024;
pub(crate) const DEFAULT_MAX_INFLIGHT_ENTRIES: u64 = 4_096;
pub(crate) const DEFAULT_TAIL_LIMIT_BYTES: usize = 64 * 1024 * 1024;
pub(crate) const DEFAULT_CHECKPOINT_AFTER_BYTES: usize = 16 * 1024 * 1024;
pub(crate) const DEFAULT_MAX_COMMAND_BYTES: usize = 17 * 1024 * 1024;

/// A drift bound must be below this, so that more than half of each lease remains usable.
pub(crate) const DRIFT_LIMIT_PPM: u64 = 500_000;

/// Whether there are 1 to [`MEMBERS_MAX`] members, none of which has the catalog's ID.
pub(crate) fn members_allowed(members: &[NodeId], catalog: NodeId) -> bool {
    (1..=MEMBERS_MAX).contains(&members.len()) && !members.contains(&catalog)
}

/// Whether a node is listed twice.
pub(crate) fn has_duplicate(members: &[NodeId]) -> bool {
    (1..members.len()).any(|at| members[..at].contains(&members[at]))
}

/// The smallest valid `tail_limit_bytes`: twice the larger of the two arguments.
pub(crate) fn min_tail_bytes(max_command_bytes: usize, checkpoint_after_bytes: usize) -> usize {
    max_command_bytes.max(checkpoint_after_bytes).saturating_mul(2)
}

/// Converts a validated, nonzero interval from milliseconds to nanoseconds.
pub(crate) const fn ns(ms: u64) -> u64 {
    assert!(ms > 0, "the configuration was validated");
    ms.saturating_mul(1_000_000)
}

/// How long a record may take to become durable: it waits for the sync that is running, and then for its own.
pub(crate) const fn sync_wait_ns(sync_ms: u64) -> u64 {
    2 * sync_ms * 1_000_000
}

/// The round trip to a group's farthest member, by which its timeouts and windows grow; 0 within one data centre.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Distance {
    pub(crate) round_trip_ms: u64,
}

impl Distance {
    /// A timeout with room for an exchange and the retransmission of lost packets.
    pub(crate) fn timeout_ns(self, configured_ns: u64) -> u64 {
        const ROUND_TRIPS: u64 = 4;
        configured_ns.saturating_add(self.round_trip_ms.saturating_mul(ROUND_TRIPS * 1_000_000))
    }

    /// How many chunks of a snapshot may be in flight.
    pub(crate) fn chunks(self) -> u32 {
        if self.round_trip_ms == 0 { 1 } else { super::snapshot::WINDOW_CHUNKS }
    }

    /// A limit on entries in flight that allows the same throughput at any distance.
    pub(crate) fn window(self, configured: u64) -> u64 {
        const WINDOW_MS: u64 = 50;
        configured.saturating_mul(1 + self.round_trip_ms / WINDOW_MS)
    }
}
