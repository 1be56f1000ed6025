//! Proposals and commands that the catalog's leader has in flight. Its tasks poll for their results.

use keypact_catalog::{CATALOG, Change, Update};
use keypact_data::Command;
use keypact_protocol::{Draft, GroupId};
use keypact_resp::Value;
use keypact_router::Services;
use keypact_shared::peers::inquiry::Outstanding;

use crate::controller::SECOND_NS;

/// A result that nobody collects in this time belongs to an abandoned task.
const RESULT_KEPT_NS: u64 = 30 * SECOND_NS;

#[derive(Clone, Copy, Debug)]
pub(super) struct Call(u64);

#[derive(Debug)]
pub(super) struct Calls {
    /// The result of each call and when it came; `None` while it is in flight.
    results: Outstanding<Option<(Value, u64)>>,
}

impl Calls {
    /// Tags begin with the term, so a late result from an earlier term matches nothing.
    pub(super) fn new(term: u64) -> Calls {
        Calls { results: Outstanding::after(term << 36) }
    }

    fn begin(&mut self) -> Call {
        Call(self.results.begin(None))
    }

    pub(super) fn propose(&mut self, cx: &mut Services<'_>, entry: &[u8]) -> Call {
        let call = self.begin();
        cx.request(CATALOG, call.0, Some(Draft::copy_of(entry)));
        call
    }

    pub(super) fn change(&mut self, cx: &mut Services<'_>, change: Change) -> Call {
        self.propose(cx, &Update::Topology(change).encode())
    }

    /// Runs a command in a data group, wherever that is.
    pub(super) fn submit(&mut self, cx: &mut Services<'_>, group: GroupId, command: Command) -> Call {
        let call = self.begin();
        cx.submit(group, call.0, command);
        call
    }

    /// Confirms with a quorum that this node still leads the catalog.
    pub(super) fn confirm_leadership(&mut self, cx: &mut Services<'_>) -> Call {
        let call = self.begin();
        cx.read_barrier(CATALOG, call.0);
        call
    }

    pub(super) fn complete(&mut self, tag: u64, value: Value, now_ns: u64) {
        if let Some(result) = self.results.get_mut(tag) {
            *result = Some((value, now_ns));
        }
    }

    /// Takes a call's result; `None` while it is in flight.
    pub(super) fn poll(&mut self, call: Call) -> Option<Value> {
        if let Some(None) = self.results.get_mut(call.0) {
            return None;
        }
        let result = self.results.end(call.0).flatten().map(|(value, _)| value);
        Some(result.unwrap_or_else(|| Value::error("UNCERTAIN", "the result is no longer known")))
    }

    /// Discards the results of finished calls, and tells whether any is still in flight.
    pub(super) fn any_running(&mut self, calls: &mut Vec<Call>) -> bool {
        calls.retain(|call| self.poll(*call).is_none());
        !calls.is_empty()
    }

    pub(super) fn expire(&mut self, now_ns: u64) {
        self.results
            .end_if(|result| result.as_ref().is_some_and(|(_, at_ns)| now_ns >= at_ns + RESULT_KEPT_NS))
            .for_each(drop);
    }
}
