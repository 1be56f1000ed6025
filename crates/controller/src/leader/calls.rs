//! Proposals and commands that the catalog's leader has in flight. Its tasks poll for their results.

use keypact_catalog::{CATALOG, Change, Update};
use keypact_data::Command;
use keypact_protocol::{Draft, GroupId};
use keypact_resp::Value;
use keypact_router::Services;
use keypact_shared::peers::inquiry::Outstanding;

use crate::commands::reply::has_code;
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

/// The catalog entries of one request. Each is applied or refused by itself.
#[derive(Debug)]
pub(super) struct Proposals {
    calls: Vec<Call>,
    /// Those of the first calls, in the same order.
    results: Vec<Value>,
}

impl Proposals {
    pub(super) fn new(calls: Vec<Call>) -> Proposals {
        Proposals { calls, results: Vec::new() }
    }

    /// The result of the whole request; `None` while any entry is in flight.
    ///
    /// It is `OK` if all entries were applied, the first refusal if none was, and otherwise `UNCERTAIN`.
    pub(super) fn poll(&mut self, calls: &mut Calls) -> Option<Value> {
        while let Some(&call) = self.calls.get(self.results.len()) {
            self.results.push(calls.poll(call)?);
        }
        let Some(failure) = self.results.iter().find(|result| !result.is_ok()) else {
            return Some(Value::ok());
        };
        let may_be_applied = |result: &Value| result.is_ok() || has_code(result, "UNCERTAIN");
        Some(match failure {
            Value::Error(error) if !may_be_applied(failure) && self.results.iter().any(may_be_applied) => {
                let text = format!(
                    "a part of the change was refused ({}), but the rest may have been applied",
                    error.message
                );
                Value::error("UNCERTAIN", text)
            }
            _ => failure.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(code: &'static str) -> Value {
        if code == "OK" { Value::ok() } else { Value::error(code, "a reason") }
    }

    #[test]
    fn a_request_is_refused_only_if_none_of_its_entries_may_be_applied() {
        let rows: [(&[&'static str], &str); 12] = [
            (&[], "OK"),
            (&["OK", "OK"], "OK"),
            (&["ERR"], "ERR"),
            (&["UNCERTAIN"], "UNCERTAIN"),
            (&["NOTLEADER", "NOTLEADER"], "NOTLEADER"),
            (&["ERR", "NOTLEADER"], "ERR"),
            (&["OK", "ERR"], "UNCERTAIN"),
            (&["ERR", "OK"], "UNCERTAIN"),
            (&["OK", "NOTLEADER"], "UNCERTAIN"),
            (&["OK", "UNCERTAIN"], "UNCERTAIN"),
            (&["UNCERTAIN", "NOTLEADER"], "UNCERTAIN"),
            (&["ERR", "UNCERTAIN"], "UNCERTAIN"),
        ];
        for (codes, expected) in rows {
            let mut calls = Calls::new(1);
            let begun: Vec<Call> = codes.iter().map(|_| calls.begin()).collect();
            let mut proposals = Proposals::new(begun.clone());
            // An entry that the log does not take is answered before the earlier ones are committed.
            for (call, &code) in begun.iter().zip(codes).rev() {
                assert!(proposals.poll(&mut calls).is_none(), "{codes:?} has an entry in flight");
                calls.complete(call.0, result(code), 0);
            }
            let reply = proposals.poll(&mut calls).expect("every entry has its result");
            let is_expected = if expected == "OK" { reply.is_ok() } else { has_code(&reply, expected) };
            assert!(is_expected, "{codes:?} gave {reply:?}");
        }
    }
}
