//! Scripts that may call `SELECT`. Only running one shows which partitions it needs.
//!
//! The request first goes where it would without `SELECT`. A leader that meets a command for another partition undoes the whole request,
//! and answers with a [`Redirect`]. The request is then sent again: to that partition, or as a transaction across all that it needs.
//!
//! Invariant: the connection's later commands wait until the last attempt is answered, so none can overtake it.

use keypact_data::internal::{Redirect, SelectingCall};
use keypact_data::{Command, once};
use keypact_resp::{ErrorReply, Value};
use keypact_router::{Routing, Services};
use keypact_support::plant::NodeBug;

use super::transaction::Draft;
use super::{Sessions, assembly, route};
use crate::command::{Caller, Started};

/// Each database takes one redirect. A script needs more only if its keys depend on data that changes meanwhile.
const REDIRECTS_PER_SCRIPT_MAX: usize = 32;
const UNSETTLED: ErrorReply =
    ErrorReply::fixed("TRYAGAIN", "the script needed other partitions at each attempt; nothing was applied");

/// A request that may have to be sent again.
pub(super) struct Selecting {
    seq: u64,
    draft: Draft,
    redirects: usize,
}

impl Draft {
    /// The request for one call outside `MULTI`.
    fn of_selecting_call(call: Command, token: Option<once::Token>, database: u8) -> Draft {
        Draft {
            bytes: call.encoded_len(),
            selecting: vec![SelectingCall::new(call.clone(), 0, database)],
            commands: vec![call],
            databases: vec![database],
            token,
            is_single: true,
            ..Draft::default()
        }
    }

    /// Gives a script the partition that it has lacked.
    fn follow(&mut self, redirect: Redirect) -> Result<(), ErrorReply> {
        let index = self.selecting.iter().position(|call| call.position() == redirect.position);
        let (call, later_calls) =
            index.and_then(|index| self.selecting[index..].split_first_mut()).ok_or(UNSETTLED)?;
        // A repeat looks for its token at the first declared key, wherever the script would go by then.
        let keeps_first = self.token.is_some();
        call.follow(redirect, keeps_first)?;
        // Otherwise a transaction with many calls of one script would take an attempt for each.
        later_calls.iter_mut().for_each(|later| later.imitate(call));
        for call in &self.selecting {
            self.databases[call.position() as usize] = call.location().database;
            self.is_across |= call.is_across();
        }
        let has_several_databases = self.databases.iter().any(|database| *database != self.databases[0]);
        self.is_across |= has_several_databases || !self.watches.is_empty();
        Ok(())
    }
}

impl Selecting {
    fn send(&self, cx: &mut Services<'_>, caller: Caller, routing: Routing) {
        let routing = Routing { capture: true, ..routing };
        let draft = self.draft.clone();
        if assembly::is_large(cx, draft.bytes) {
            assembly::start(cx, caller, routing, draft.bytes, || Ok(draft.into_entry()));
        } else {
            route(cx, caller, draft.into_entry(), routing);
        }
    }
}

impl Sessions {
    /// Starts a call outside `MULTI`. Its token must be bound already.
    pub(super) fn start_selecting_call(
        &mut self,
        cx: &mut Services<'_>,
        caller: Caller,
        call: Command,
        token: Option<once::Token>,
        routing: Routing,
    ) -> Started {
        let draft = Draft::of_selecting_call(call, token, routing.database);
        self.start_selecting(cx, caller, draft, routing)
    }

    /// Sends the first attempt of a request that has such scripts.
    pub(super) fn start_selecting(
        &mut self,
        cx: &mut Services<'_>,
        caller: Caller,
        draft: Draft,
        routing: Routing,
    ) -> Started {
        let selecting = Selecting { seq: caller.seq, draft, redirects: 0 };
        selecting.send(cx, caller, routing);
        let client = self.clients.get_mut(&caller.session).expect("starting a command creates its client");
        assert!(client.selecting.is_none(), "a connection has one pending command");
        client.selecting = Some(Box::new(selecting));
        Started::Pending
    }

    /// Sees every completion of a connection that has such a request. Returns the reply, unless the request was sent again.
    #[cold]
    pub(super) fn follow_redirect(
        &mut self,
        cx: &mut Services<'_>,
        caller: Caller,
        reply: Value,
    ) -> Option<Value> {
        let client = self.clients.get_mut(&caller.session)?;
        let Some(mut selecting) = client.selecting.take_if(|selecting| selecting.seq == caller.seq) else {
            return Some(reply);
        };
        let Some(redirect) = Redirect::of(&reply) else { return Some(reply) };
        selecting.redirects += 1;
        if selecting.redirects > REDIRECTS_PER_SCRIPT_MAX * selecting.draft.selecting.len() {
            return Some(UNSETTLED.into());
        }
        if let Err(error) = selecting.draft.follow(redirect) {
            return Some(error.into());
        }
        let draft = &selecting.draft;
        let sole_location = (draft.is_single && !draft.is_across).then(|| draft.selecting[0].location());
        self.tracking.observe_redirect(cx, caller.session, sole_location);
        let database = draft.databases[0];
        if NodeBug::RedirectKeepsDatabase.is_planted() && sole_location.is_some() {
            selecting.send(cx, caller, Routing { database: client.database, ..Routing::default() });
        } else {
            selecting.send(cx, caller, Routing { database, ..Routing::default() });
        }
        client.selecting = Some(selecting);
        None
    }
}
