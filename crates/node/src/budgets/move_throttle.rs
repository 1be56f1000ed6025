//! Limits the bandwidth of moves, by delaying the reads of snapshot chunks for joining replicas. A protocol sees only a slow disk.

use std::collections::VecDeque;

use keypact_protocol::{GroupId, SnapshotRead};

use super::CHUNK_BYTES;
use crate::catalog::PlacementState;
use crate::env::{Env, MS};
use crate::timers::TimerKey;

/// Unused bandwidth is kept for this long, which makes up for late timers.
const BURST_NS: u64 = 20 * MS;

#[derive(Debug, Default)]
pub(crate) struct MoveThrottle {
    waiting: VecDeque<(GroupId, SnapshotRead)>,
    /// When the chunks read so far are paid for.
    paid_ns: u64,
}

impl MoveThrottle {
    /// The local replica was dropped.
    pub(crate) fn forget(&mut self, group: GroupId) {
        self.waiting.retain(|(other, _)| *other != group);
    }
}

/// Reads a chunk for a peer, at once unless its replica is joining or is a reader.
pub(crate) fn read(group: GroupId, read: SnapshotRead, env: &mut Env<'_>) {
    let is_throttled = env.shared.catalog.group(group).is_some_and(|group| {
        group.placement(read.to).is_some_and(|placement| placement.state == PlacementState::Joining)
            || group.reader(read.to).is_some()
    });
    if !is_throttled {
        return env.io.checkpoint_read(group, read.to, read.chunk);
    }
    env.shared.budgets.moves.waiting.push_back((group, read));
    release(env);
}

/// Starts the reads that are due.
pub(crate) fn release(env: &mut Env<'_>) {
    let cost_ns = CHUNK_BYTES as u64 * 1_000 * MS / env.shared.options.move_bytes_per_second;
    let (now_ns, throttle) = (env.now_ns(), &mut env.shared.budgets.moves);
    while let Some((group, read)) = throttle.waiting.pop_front_if(|_| throttle.paid_ns <= now_ns) {
        throttle.paid_ns = throttle.paid_ns.max(now_ns.saturating_sub(BURST_NS)) + cost_ns;
        env.io.checkpoint_read(group, read.to, read.chunk);
    }
    if !throttle.waiting.is_empty() {
        assert!(throttle.paid_ns > now_ns, "no read waits needlessly");
        env.shared.timers.set(TimerKey::MoveThrottle, throttle.paid_ns);
    }
}
