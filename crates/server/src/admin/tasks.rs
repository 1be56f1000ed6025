//! Server commands that take longer than one batch.

use std::os::fd::OwnedFd;

use keypact_data::Command;
use keypact_node::SessionId;
use keypact_resp::Value;

use super::cluster_clients::{self, Queries};
use super::redirects;
use super::save::{self, Saves};
use super::shutdown::{self, Stop};
use crate::profile::{self, Asker};
use crate::runtime::Core;

/// The time between two looks at unfinished tasks.
const POLL_NS: u64 = 5_000_000;

/// A connection, and the number of its command that awaits a reply.
pub(super) type Caller = (SessionId, u64);

/// A command whose arguments are valid.
pub(crate) enum Task {
    Save,
    Shutdown(Stop),
    /// A subcommand of `CLIENT`, for all nodes.
    Clients(Command),
    Redirect(Box<redirects::Request>),
    Profile(Box<profile::Query>),
}

#[derive(Default)]
pub(crate) struct Tasks {
    pub(super) saves: Saves,
    pub(super) queries: Queries,
    pub(crate) profiles: profile::Gathering,
    /// A `SHUTDOWN` that waits for its save.
    pub(super) stopping: Option<(Caller, Stop)>,
    /// The last checkpoints are left out.
    pub(crate) stops_unsaved: bool,
    /// The sockets of the clients that have sent `SHUTDOWN`.
    pub(crate) awaiting_exit: Vec<OwnedFd>,
    poll_at_ns: Option<u64>,
}

impl Tasks {
    pub(crate) fn wake_at_ns(&self) -> u64 {
        self.poll_at_ns.unwrap_or(u64::MAX)
    }

    pub(crate) fn poll_soon(&mut self) {
        self.poll_at_ns = Some(0);
    }
}

impl Task {
    /// Whether success closes the connection instead of giving a reply.
    pub(crate) fn ends_connection(&self) -> bool {
        matches!(self, Task::Shutdown(_))
    }

    pub(crate) fn start(self, core: &mut Core, caller: Caller) {
        match self {
            Task::Save => save::start_for(core, caller),
            Task::Shutdown(stop) => shutdown::start(core, caller, stop),
            Task::Redirect(request) => redirects::start(core, caller, *request),
            Task::Clients(command) => cluster_clients::start(core, caller, &command),
            Task::Profile(query) => profile::start(core, Asker::Client(caller), *query),
        }
        core.tasks.poll_soon();
    }

    /// `EXEC` cannot wait, so it covers only this node.
    pub(crate) fn run_in_transaction(self, core: &mut Core, id: SessionId) -> Value {
        match self {
            Task::Clients(command) => {
                cluster_clients::run_here(core, id, &command).unwrap_or_else(Value::Error)
            }
            Task::Redirect(_) => {
                Value::error("ERR", "inside MULTI, REDIRECT needs a client of the same node")
            }
            _ => unreachable!("the others are not allowed in a transaction"),
        }
    }
}

impl Core {
    /// Runs once a batch.
    #[inline]
    pub(crate) fn poll_tasks(&mut self) {
        if self.tasks.poll_at_ns.is_some_and(|at_ns| at_ns <= self.context.now_ns) {
            if let Some(has_saved) = save::poll(self) {
                shutdown::on_saved(self, has_saved);
            }
            cluster_clients::poll(self);
            profile::poll(self);
            let tasks = &self.tasks;
            let is_busy = tasks.saves.is_running() || !tasks.queries.is_empty() || !tasks.profiles.is_empty();
            self.tasks.poll_at_ns = is_busy.then_some(self.context.now_ns + POLL_NS);
        }
    }
}
