//! Commands for several groups, each repeated until its reply is the one that is wanted.

use keypact_data::{Command, relocation};
use keypact_protocol::GroupId;
use keypact_resp::Value;
use keypact_router::Services;
use keypact_shared::peers::inquiry::{Backoff, Retry};
use keypact_shared::resources::budgets::Work;

use crate::controller::{MILLISECOND_NS, RESUME_TIMER};
use crate::leader::calls::{Call, Calls};

/// The most commands in flight.
const CALLS_MAX: usize = 256;
/// The pauses after errors. Clients may be waiting, so the first is short.
const BACKOFF: Backoff =
    Backoff { first_ns: MILLISECOND_NS, growth_percent: 100, max_ns: 100 * MILLISECOND_NS };

#[derive(Debug)]
struct Job {
    group: GroupId,
    command: Command,
    call: Option<Call>,
    retry: Retry,
}

#[derive(Debug, Default)]
pub(super) struct Round(Vec<Job>);

impl Round {
    pub(super) fn push(&mut self, group: GroupId, command: Command) {
        self.0.push(Job { group, command, call: None, retry: Retry::default() });
    }

    /// How many commands remain.
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// `is_final` sees each reply. A group that no longer exists is left out.
    pub(super) fn advance(
        &mut self,
        cx: &mut Services<'_>,
        calls: &mut Calls,
        is_final: &mut dyn FnMut(GroupId, &Value) -> bool,
    ) {
        let now_ns = cx.now_ns();
        self.0.retain_mut(|job| {
            let Some(reply) = job.call.and_then(|call| calls.poll(call)) else { return true };
            job.call = None;
            if matches!(reply, Value::Error(_)) {
                job.retry.back_off(now_ns, BACKOFF);
            } else {
                // A gossip replica answers at once while it waits for its peers.
                let mut due_ns = now_ns + BACKOFF.first_ns;
                if relocation::is_trim(&job.command) && reply == Value::Integer(1) {
                    due_ns = due_ns.max(cx.charge_background(Work::Trim));
                }
                job.retry = Retry::at(due_ns);
            }
            !is_final(job.group, &reply) && cx.catalog().group(job.group).is_some()
        });
        debug_assert!(
            self.0.iter().skip(CALLS_MAX).all(|job| job.call.is_none()),
            "the jobs keep their order, so only the first ones have a command in flight"
        );
        for job in self.0.iter_mut().take(CALLS_MAX).filter(|job| job.call.is_none()) {
            if job.retry.is_due(now_ns) {
                job.call = Some(calls.submit(cx, job.group, job.command.clone()));
            } else {
                cx.set_timer_no_later(RESUME_TIMER, job.retry.due_ns());
            }
        }
    }
}
