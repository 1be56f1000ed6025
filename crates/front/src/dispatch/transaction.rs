//! Passes the commands after `MULTI` to the session's queue, and answers the front end's own commands once the node has run the others.

use keypact_data::Command;
use keypact_node::SessionId;
use keypact_node::internal::{AbortReason, EXEC_ABORTED, FrontEnd, FrontStep};
use keypact_resp::{ErrorReply, Value};

use super::Front;
use super::commands::{database_of, finish_select, refresh_subscribed};
use crate::commands::host_wide::Topic;
use crate::commands::{Outcome, is_allowed_in_transaction};
use crate::connection::classes::Class;
use crate::connection::requests::FollowUp;

const MULTI_REFUSED: &str = "MULTI failed, so no command runs until EXEC or DISCARD";

/// Takes an admitted command of a connection that is inside `MULTI`.
pub(super) fn dispatch(front: &mut Front, id: SessionId, mut command: Command, class: Class) {
    command.unshare();
    let connection = front.host.world.clients.current(id);
    let transaction = connection.transaction.as_mut().expect("the caller has checked");
    let is_select = class == Class::Select;
    match class {
        Class::Exec if transaction.is_refused => return end_refused(front, id, EXEC_ABORTED.into()),
        Class::Discard if transaction.is_refused => return end_refused(front, id, Value::ok()),
        _ if transaction.is_refused => return front.reject(id, ErrorReply::err(MULTI_REFUSED), is_select),
        // The queued commands were checked against the old permissions, and nothing checks them again.
        Class::Exec if transaction.has_stale_permissions => {
            return abort(front, id, command, AbortReason::StalePermissions);
        }
        Class::Exec if front.host.node.open_transaction(id).is_some_and(|open| open.is_aborted()) => {
            return submit_aborted(front, id, command);
        }
        Class::Exec if transaction.has_steps() => {
            return front.submit(id, command, true, Some(FollowUp::Exec));
        }
        Class::Exec | Class::Discard => connection.transaction = None,
        // The node answers these with an error and keeps the transaction.
        Class::Multi | Class::Watch => {}
        Class::Immediate | Class::Server | Class::Select | Class::Subscription | Class::Sync => {
            if !is_allowed_in_transaction(&command) {
                return front.reject(id, ErrorReply::err("Command not allowed inside a transaction"), false);
            }
            let fits = transaction.add_step(&command, class);
            if !fits {
                return front.reject(id, ErrorReply::err("the transaction is too large"), is_select);
            }
            if matches!(class, Class::Immediate | Class::Server) {
                measure_report(front, id, &command);
                queue(front, id, FrontStep::Answer(command));
                return front.host.world.clients.reply_now(id, Value::Simple("QUEUED"));
            }
            queue(front, id, FrontStep::Observe(command.clone()));
        }
        _ => transaction.add(&command, &front.host.node),
    }
    front.submit(id, command, false, None);
}

fn queue(front: &mut Front, id: SessionId, step: FrontStep) {
    if let Some(open) = front.host.node.open_transaction(id) {
        open.queue(step);
    }
}

/// Tells the session how large a reply is to be expected. After the commit it would be too late to refuse the transaction.
fn measure_report(front: &mut Front, id: SessionId, command: &Command) {
    if !front.host.node.open_transaction(id).is_some_and(|open| open.asks_for_trial(command)) {
        return;
    }
    let reply = match front.execute_at_core(id, command) {
        Outcome::Reply(value) => value,
        Outcome::Later(task) => front.run_task_in_transaction(task, id),
        Outcome::Delegate(_) => unreachable!("the front end answers its reports itself"),
    };
    // Each of the other cores may add as much.
    let covers_host = Topic::of_client(&front.host, &front.setup, id, command).is_some();
    let parts = if covers_host { front.cores.count() } else { 1 };
    for _ in 0..parts {
        if let Some(open) = front.host.node.open_transaction(id) {
            open.expect_reply(command, &reply);
        }
    }
}

/// Ends a transaction that the session never opened.
fn end_refused(front: &mut Front, id: SessionId, reply: Value) {
    front.host.world.clients.current(id).transaction = None;
    front.host.world.clients.reply_now(id, reply);
}

/// Submits an `EXEC` together with a reason why it must fail.
#[cold]
pub(super) fn abort(front: &mut Front, id: SessionId, exec: Command, reason: AbortReason) {
    let Some(open) = front.host.node.open_transaction(id) else {
        return end_refused(front, id, reason.into_error().into());
    };
    open.abort(reason);
    submit_aborted(front, id, exec);
}

/// The statistics and the slow log record the reply to such an `EXEC` under `DISCARD`.
#[cold]
fn submit_aborted(front: &mut Front, id: SessionId, exec: Command) {
    let host = &mut front.host;
    host.world.clients.current(id).profile.trail.end_transaction();
    let discard = Command::from_parts(&[b"DISCARD"]).expect("it is in the table");
    let seq = host.world.clients.begin(id, &discard, false, Some(FollowUp::Exec));
    host.node.step_command(id, seq, exec, host.context, &mut host.world);
    front.complete_awaited();
}

/// Runs the front end's steps of one connection's transaction.
pub(super) struct Steps<'a> {
    front: &'a mut Front,
    id: SessionId,
}

impl Steps<'_> {
    pub(super) fn new(front: &mut Front, id: SessionId) -> Steps<'_> {
        Steps { front, id }
    }
}

impl FrontEnd for Steps<'_> {
    fn answer(&mut self, command: &Command, was_overtaken: bool) -> Value {
        let is_tracking = command.spec().name == "client|tracking";
        let reply = match self.front.execute_timed(self.id, command) {
            Outcome::Reply(value) => value,
            Outcome::Later(task) => self.front.run_task_in_transaction(task, self.id),
            // A transaction does not wait until the leaders have started to track.
            Outcome::Delegate(_) if is_tracking => Value::ok(),
            Outcome::Delegate(_) => unreachable!("such commands are not allowed in a transaction"),
        };
        if is_tracking && was_overtaken {
            // The client expects that its later reads were tracked, but they have run already.
            let host = &mut self.front.host;
            host.node.invalidate_cache(self.id, host.context, &mut host.world);
        }
        reply
    }

    fn observe(&mut self, command: &Command, reply: &Value) {
        let host = &mut self.front.host;
        if self.front.classes.of(command) == Class::Select {
            let profile = &mut host.world.clients.current(self.id).profile;
            finish_select(profile, database_of(command), reply);
        } else {
            refresh_subscribed(host, self.id);
        }
    }
}
