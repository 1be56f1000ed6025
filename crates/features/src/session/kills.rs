//! `SCRIPT KILL` and `FUNCTION KILL`, across all nodes.
//!
//! A kill concerns the scripts that are on workers when it arrives. It stops those that have run for [`GRACE_NS`], and waits that long if
//! none has yet, so that it does not hit an ordinary script that happens to be running.

use keypact_catalog::{Feature, Member};
use keypact_data::internal::Program;
use keypact_protocol::NodeId;
use keypact_resp::{ErrorReply, Value};
use keypact_router::Services;
use keypact_shared::interpreters::RunId;
use keypact_shared::peers::inquiry::{Inquiry, Outstanding};
use keypact_shared::wire::session::Message;
use keypact_support::units::MS;

use crate::command::{Caller, Completion, tag};
use crate::session::message::send_message;

const GRACE_NS: u64 = 1_000 * MS;
/// How long the other nodes' answers are awaited.
const ANSWER_NS: u64 = 3 * GRACE_NS;
/// How often a waiting kill looks at its scripts.
const POLL_NS: u64 = 20 * MS;
const NOT_BUSY: ErrorReply = ErrorReply::fixed("NOTBUSY", "No scripts in execution right now.");

/// A client's command, at its node.
struct Query {
    caller: Caller,
    inquiry: Inquiry,
}

/// One node's part of a query.
struct Order {
    from: NodeId,
    id: u64,
    targets: Vec<RunId>,
}

pub(super) struct Kills {
    queries: Outstanding<Query>,
    orders: Vec<Order>,
}

impl Kills {
    pub(super) fn new(boot_id: u64) -> Kills {
        Kills { queries: Outstanding::after(boot_id), orders: Vec::new() }
    }

    pub(super) fn begin(&mut self, cx: &mut Services<'_>, caller: Caller, is_function: bool) {
        let id = self.queries.reserve();
        let asks_others = cx.catalog().supports(Feature::ScriptKill);
        let nodes = cx.peers().roster().nodes().iter().map(Member::node_id);
        let awaited: Vec<NodeId> =
            nodes.filter(|node| asks_others && cx.peers().is_reachable(*node)).chain([cx.id()]).collect();
        send_message(cx, &Message::Kill { id, is_function }, &awaited, None);
        self.queries.insert(id, Query { caller, inquiry: Inquiry::new(awaited, cx.now_ns() + ANSWER_NS) });
    }

    pub(super) fn ordered(&mut self, cx: &mut Services<'_>, from: NodeId, id: u64, is_function: bool) {
        let concerned = cx.interpreters().running().filter(|(_, running)| match running.program {
            Program::Script => !is_function,
            Program::Function(_) => is_function,
            Program::Transaction => true,
        });
        self.orders.push(Order { from, id, targets: concerned.map(|(run, _)| run).collect() });
        self.execute_orders(cx);
    }

    pub(super) fn answered(&mut self, from: NodeId, id: u64, has_killed: bool) -> Option<Completion> {
        let query = self.queries.get_mut(id)?;
        query.inquiry.accept(from);
        let reply =
            if has_killed { Value::ok() } else { query.inquiry.is_complete().then_some(NOT_BUSY)?.into() };
        Some((self.queries.end(id)?.caller, reply))
    }

    pub(super) fn tick(&mut self, cx: &mut Services<'_>) -> Vec<Completion> {
        let late = self.queries.end_if(|query| query.inquiry.is_overdue(cx.now_ns()));
        let done = late.map(|query| (query.caller, NOT_BUSY.into())).collect();
        self.execute_orders(cx);
        done
    }

    fn execute_orders(&mut self, cx: &mut Services<'_>) {
        self.orders.retain_mut(|order| {
            let running = cx.interpreters().running().filter(|(run, _)| order.targets.contains(run));
            let (old, young): (Vec<_>, Vec<_>) = running
                .map(|(run, running)| (run, running.since_ns))
                .partition(|(_, since_ns)| cx.now_ns() >= since_ns + GRACE_NS);
            let has_killed =
                old.into_iter().fold(false, |any, (run, _)| cx.interpreters_mut().kill(run) || any);
            let is_waiting = !has_killed && !young.is_empty();
            if !is_waiting {
                send_message(cx, &Message::Killed { id: order.id, has_killed }, &[order.from], None);
            }
            is_waiting
        });
        if !self.orders.is_empty() || !self.queries.is_empty() {
            cx.set_timer(tag::KILLS, cx.now_ns() + POLL_NS);
        }
    }
}
