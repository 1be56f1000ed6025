//! Answers scripts that write nothing as lease reads. They neither wait for the log nor hold back other clients' writes.

use keypact_catalog::ReadPolicy;
use keypact_data::{Command, entry};
use keypact_protocol::ReadLevel;
use keypact_shared::env::Env;
use keypact_shared::env::completion::Ending;

use super::{Scripts, borrow_runner};
use crate::changes::tracking::Tracking;
use crate::memory::eviction::Evictions;
use crate::replica::Core;

impl Scripts {
    /// Evaluates a call that is free of locks, and whose stream has nothing in flight. Returns `None` if it must join a batch; this
    /// attempt is then discarded.
    ///
    /// Other streams' unapplied entries are unacknowledged, so the script may be ordered before them.
    pub(crate) fn evaluate_under_lease(
        &mut self,
        call: &Command,
        core: &mut Core,
        tracking: &Tracking,
        evictions: &Evictions,
        env: &mut Env<'_>,
    ) -> Option<Ending> {
        let is_eligible = env.shared.interpreters.expects_no_writes(call)
            && core.read_policy == ReadPolicy::Lease
            && core.adapter.can_read_now(ReadLevel::Lease, env.now_ns())
            && core.delivered_state().is_some()
            && env.shared.catalog.is_routed(core.group)
            // Only a batch reports the keys that a script reads to tracking clients.
            && !tracking.is_logging()
            && !self.is_slow
            && env.shared.jobs.has_time_left();
        if !is_eligible {
            return None;
        }
        let seed = env.shared.interpreters.draw_seed(env.shared.boot_id);
        let mut runner = borrow_runner(core, evictions, env);
        let partition = core.partition.here_mut().expect("its state was just checked");
        let mut evaluation = runner.evaluate(partition, seed, &mut core::iter::once(call));
        self.is_slow = evaluation.has_timed_out;
        // A script that has met an expired key has an entry too.
        let is_read = evaluation.entry.is_none() && evaluation.messages.is_empty();
        let reply = evaluation.replies.pop_if(|reply| is_read && !entry::is_wrong_partition(reply));
        match reply {
            Some(_) => env.shared.interpreters.record_called(&mut evaluation.called),
            None => (evaluation.log, evaluation.denials) = Default::default(),
        }
        env.return_runner(runner, &mut evaluation);
        env.shared.counters.reads_answered += u64::from(reply.is_some());
        Some(Ending::Reply(reply?, Some(core.position())))
    }
}
