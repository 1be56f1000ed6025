//! Keeps the server commands that take longer than one batch, such as `SAVE`. Their connections wait, and a timer polls them.

use std::time::Duration;

use keypact_data::Command;
use keypact_node::SessionId;

use super::cluster_clients::{Audience, Queries};
use super::host_wide::{HostCommands, Topic};
use super::redirects;
use super::relay::Relay;
use super::save::Saves;
use super::shutdown::{Stop, Stopping};
use crate::host::Host;
use crate::profile;

/// The time between two looks at unfinished tasks.
const POLL_NS: u64 = 5_000_000;

/// A connection, and the number of its command that awaits a reply.
pub(crate) type Caller = (SessionId, u64);

/// A command whose arguments are valid.
pub(crate) enum Task {
    Save,
    Shutdown(Stop),
    /// A subcommand of `CLIENT`, for this node and those of the audience.
    Clients(Command, Audience),
    /// A command that has succeeded here, and that the other cores of the service repeat.
    Repeat(Command),
    /// A command whose reply covers all cores of the service. Its arguments have not been checked yet.
    HostWide(Command, Topic),
    Relay(Box<Relay>),
    Redirect(Box<redirects::Request>),
    Profile(Box<profile::Query>),
}

pub struct Tasks {
    pub(crate) saves: Saves,
    pub(crate) queries: Queries,
    pub(crate) host_commands: HostCommands,
    pub profiles: profile::Gathering,
}

impl Task {
    /// Whether success closes the connection instead of giving a reply.
    pub(crate) fn ends_connection(&self) -> bool {
        matches!(self, Task::Shutdown(_))
    }
}

impl Tasks {
    pub(crate) fn new(wall: Duration) -> Tasks {
        Tasks {
            saves: Saves::new(wall),
            queries: Queries::default(),
            host_commands: HostCommands::default(),
            profiles: profile::Gathering::default(),
        }
    }

    /// Continues the tasks if that is due, and answers those that have finished. Runs once a batch, and returns whether it was due.
    #[inline]
    pub(crate) fn poll(&mut self, host: &mut Host, stopping: &mut Stopping) -> bool {
        let is_due = host.poll_timer.wake_at_ns() <= host.context.now_ns;
        if is_due {
            if let Some(has_saved) = self.saves.poll(host) {
                stopping.on_saved(&mut host.world.clients, has_saved);
            }
            self.queries.poll(host);
            profile::poll(host, &mut self.profiles);
            let is_busy = self.saves.is_running()
                || !self.queries.is_empty()
                || !self.profiles.is_empty()
                || !self.host_commands.is_empty();
            host.poll_timer.0 = is_busy.then_some(host.context.now_ns + POLL_NS);
        }
        is_due
    }
}
