//! Runs the console's commands in the node, each batch in a session of its own, as a connection's would run.

use std::collections::BTreeMap;
use std::sync::Arc;

use keypact_data::Command;
use keypact_front::access::Access;
use keypact_front::host::world::DRIVER_SESSION_BIT;
use keypact_front::users::Account;
use keypact_node::internal::Feature;
use keypact_node::{Event, Node, SessionId};
use keypact_resp::Value;
use tokio::sync::oneshot;

/// The most batches in flight.
const SESSIONS_MAX: usize = 256;

pub struct Batch {
    /// Whose permissions apply. `None` for the console's own commands, which show no data.
    pub(super) account: Option<Arc<Account>>,
    pub(super) commands: Vec<Command>,
}

struct Session {
    /// By the command's position.
    replies: BTreeMap<u64, Value>,
    commands: usize,
    answer: Option<oneshot::Sender<Vec<Value>>>,
}

pub(crate) struct Sessions {
    open: BTreeMap<SessionId, Session>,
    last: u64,
}

impl Sessions {
    /// `start` must exceed the numbers that this node's previous process used.
    pub(super) fn starting_at(start: u64) -> Sessions {
        Sessions { open: BTreeMap::new(), last: DRIVER_SESSION_BIT | start }
    }

    pub(super) fn reply(&mut self, id: SessionId, seq: u64, value: Value) {
        let Some(session) = self.open.get_mut(&id) else { return };
        session.replies.insert(seq, value);
        if let Some(answer) = session.answer.take_if(|_| session.replies.len() == session.commands) {
            // The browser may have left.
            _ = answer.send(std::mem::take(&mut session.replies).into_values().collect());
        }
    }

    /// Opens a session for the batch, and queues those of its commands that the user may run.
    pub(super) fn submit(
        &mut self,
        Batch { account, commands }: Batch,
        answer: oneshot::Sender<Vec<Value>>,
        node: &Node,
        access: &Access,
        inbox: &mut Vec<Event>,
    ) {
        if commands.is_empty() {
            _ = answer.send(Vec::new());
            return;
        }
        if self.open.len() >= SESSIONS_MAX {
            return;
        }
        self.last += 1;
        let session = SessionId(self.last);
        let state = Session { replies: BTreeMap::new(), commands: commands.len(), answer: Some(answer) };
        let previous = self.open.insert(session, state);
        assert!(
            previous.is_none() && session.0 & DRIVER_SESSION_BIT != 0,
            "each batch has a session of its own"
        );
        let mut database = 0;
        for (seq, mut command) in (0..).zip(commands) {
            let verdict = match &account {
                Some(account) => access.admit_console(node, account, database, &command),
                None => access.require_users(),
            };
            if let Err(error) = verdict {
                self.reply(session, seq, error.into());
                continue;
            }
            if command.spec().name == "select" {
                database = command.selected_database().unwrap_or(database);
            }
            if let Some(account) = &account {
                Access::restrict_query(node, session, account, database, &mut command);
            }
            // Looking at a key must not save it from eviction, nor a temporary index from expiry.
            if account.is_some() && node.supports(Feature::ClientControls) {
                command.set_no_touch();
            }
            inbox.push(Event::Command { session, seq, command });
        }
    }

    /// Closes the sessions that were answered, or whose answer nobody awaits.
    pub(super) fn close_finished(&mut self, inbox: &mut Vec<Event>) {
        let finished = self
            .open
            .extract_if(.., |_, session| session.answer.as_ref().is_none_or(oneshot::Sender::is_closed));
        inbox.extend(finished.map(|(session, _)| Event::SessionClosed(session)));
    }
}
