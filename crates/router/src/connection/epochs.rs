//! The router's part of a follower's fence.
//!
//! Invariant: a connection never routes by a catalog revision in which its epoch has ended. So replicas refuse the commands that it has
//! routed already, and its later ones cannot take the short path, which needs the current revision.

use keypact_catalog::Attachment;
use keypact_shared::env::Env;
use keypact_shared::errors;

use super::{Barrier, Connection, swaps};
use crate::fan_out::partly_applied;

impl Connection {
    pub(crate) fn attach(&mut self, attachment: Attachment) {
        self.queue.attachment = Some(attachment);
    }

    pub(crate) fn attachment(&self) -> Option<Attachment> {
        self.queue.attachment
    }

    /// Whether the first unrouted command is a follower's `SWAPDB` that must wait. No partition would refuse it.
    pub(super) fn lacks_lease(&self, env: &mut Env<'_>) -> bool {
        self.queue.attachment.is_some()
            && swaps::is_swap(&self.queue.unrouted[0].request.command)
            && !env.shared.use_tool_lease(env.context.now_ns)
    }

    /// Answers all commands of a fenced connection, once those in flight have ended.
    #[cold]
    pub(super) fn refuse_fenced(&mut self, env: &mut Env<'_>) {
        if self.queue.routed > 0 || self.job.is_some() {
            return;
        }
        if let Some((header, barrier)) = self.barrier.as_deref() {
            let error = match barrier {
                Barrier::Admin | Barrier::Transaction { .. } | Barrier::FanOutInJob | Barrier::Script => {
                    return;
                }
                Barrier::FanOut(_) if header.is_write => partly_applied(),
                Barrier::FanOut(_) | Barrier::Wait(_) | Barrier::SyncWait(_) => errors::fenced(),
            };
            self.queue.parts.clear();
            self.end_barrier(error, env);
        }
        while let Some(queued) = self.queue.unrouted.pop_front() {
            self.queue.reply(&queued.request.header, errors::fenced(), env);
        }
    }
}
