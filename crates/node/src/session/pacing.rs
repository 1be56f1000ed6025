//! Keeps slow scripts from adding up to an election timeout: after a slow batch, the node runs no Lua for a while.

use keypact_data::Command;
use keypact_data::script::{Attempt, Engine, Limits};

use super::tag;
use crate::catalog::Replication;
use crate::env::MS;
use crate::services::Services;

/// Time in Lua after which a batch of events starts no further script.
const SLICE_NS: u64 = 20_000_000;
/// Slow scripts tend to come in runs. They are announced like a payload of this size, which extends election timeouts by 2 s.
const SLOW_BATCH_BYTES: usize = 20 << 20;
/// Compilation cannot be interrupted, so a longer source is announced before it is compiled.
pub(super) const LONG_SOURCE_BYTES: usize = 32 << 10;
/// Extends election timeouts as far as possible. The longest source takes about a second to compile, and so may a second attempt.
const STALL_BYTES: usize = 40 << 20;
/// The time after an announcement in which it has reached the peers and still holds.
const ANNOUNCED_NS: std::ops::Range<u64> = 5 * MS..1_000 * MS;
/// After a second attempt has exceeded a limit, there is none for this long. Runaway scripts would otherwise keep the node blocked.
const RUNAWAY_PAUSE_NS: u64 = 10_000 * MS;

pub(super) struct PacedEngine {
    engine: Engine,
    /// The clock stands still during a batch, so it identifies the batch.
    batch_ns: u64,
    busy_ns: u64,
    resumes_ns: u64,
    announced_ns: Option<u64>,
    second_attempts_resume_ns: u64,
}

impl PacedEngine {
    pub(super) fn new(limits: Limits) -> PacedEngine {
        PacedEngine {
            engine: Engine::new(limits),
            batch_ns: 0,
            busy_ns: 0,
            resumes_ns: 0,
            announced_ns: None,
            second_attempts_resume_ns: 0,
        }
    }

    /// Whether Lua may run now. If not, timer [`tag::EVALUATOR`] fires when it may.
    pub(super) fn is_ready(&mut self, cx: &mut Services<'_>) -> bool {
        self.busy_ns += self.engine.take_busy_ns();
        let is_slow = self.busy_ns >= SLICE_NS;
        // The pause counts from the next batch, since undoing a script's writes also takes time.
        if std::mem::replace(&mut self.batch_ns, cx.now_ns()) != cx.now_ns() {
            let busy_ns = std::mem::take(&mut self.busy_ns);
            if is_slow {
                self.resumes_ns = cx.now_ns() + busy_ns.min(cx.options().config.election_timeout_ms * MS / 2);
            }
        }
        if is_slow {
            cx.announce_load(SLOW_BATCH_BYTES);
            cx.set_timer(tag::EVALUATOR, self.resumes_ns.max(cx.now_ns() + 1));
        }
        !is_slow && cx.now_ns() >= self.resumes_ns
    }

    /// As [`PacedEngine::is_ready`], for work that compiles this much source.
    pub(super) fn is_ready_to_compile(&mut self, cx: &mut Services<'_>, source_bytes: usize) -> bool {
        if source_bytes < LONG_SOURCE_BYTES { self.is_ready(cx) } else { self.is_ready_to_stall(cx) }
    }

    /// As [`PacedEngine::is_ready`], for work that may take a second. The peers are warned first.
    pub(super) fn is_ready_to_stall(&mut self, cx: &mut Services<'_>) -> bool {
        let (is_ready, now_ns) = (self.is_ready(cx), cx.now_ns());
        if !is_ready {
            return false;
        }
        self.announced_ns.take_if(|at_ns| now_ns >= *at_ns + ANNOUNCED_NS.end);
        let announced_ns = *self.announced_ns.get_or_insert_with(|| {
            cx.announce_load(STALL_BYTES);
            now_ns
        });
        let is_early = now_ns < announced_ns + ANNOUNCED_NS.start;
        if is_early {
            cx.set_timer(tag::EVALUATOR, announced_ns + ANNOUNCED_NS.start);
        }
        !is_early
    }

    /// How to run the next script, given whether it has timed out before.
    pub(super) fn attempt(&self, cx: &Services<'_>, has_timed_out: bool) -> Attempt {
        // A warning extends Raft's timeouts, but no leases.
        let has_leases = || {
            let is_leased =
                |replication| matches!(replication, Replication::Chain | Replication::LeaderFollower);
            cx.options().external_catalog
                || cx.catalog().policies().any(|policy| is_leased(policy.replication))
        };
        let is_allowed = cx.now_ns() >= self.second_attempts_resume_ns
            && cx.options().script_limits.allows_second_attempt()
            && !has_leases();
        match (is_allowed, has_timed_out) {
            (false, _) => Attempt::Only,
            (true, false) => Attempt::First,
            (true, true) => Attempt::Second,
        }
    }

    pub(super) fn note_runaway(&mut self, now_ns: u64) {
        self.second_attempts_resume_ns = now_ns + RUNAWAY_PAUSE_NS;
    }

    /// The longest source that evaluating one of the requests would compile, if it is long.
    pub(super) fn longest_uncompiled<'a>(&self, requests: impl Iterator<Item = &'a Command>) -> usize {
        let long = requests.filter(|request| request.arguments().buffer.len() >= LONG_SOURCE_BYTES);
        long.map(|request| self.engine.uncompiled_bytes(request)).max().unwrap_or(0)
    }

    pub(super) fn engine(&mut self) -> &mut Engine {
        &mut self.engine
    }
}
