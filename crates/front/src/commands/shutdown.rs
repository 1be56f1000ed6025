//! `SHUTDOWN` checks its options, waits for a save if it asks for one, and then requests the same stop as a signal does.

use keypact_data::Command;
use keypact_resp::{ErrorReply, Value};

use super::Outcome;
use super::tasks::{Caller, Task, Tasks};
use crate::connection::registry::Clients;
use crate::host::Host;
use crate::text::{SYNTAX, keyword};

const FAILED: ErrorReply = ErrorReply::fixed("ERR", "Errors trying to SHUTDOWN. Check logs.");

/// The options that matter once the command is accepted.
#[derive(Clone, Copy)]
pub(crate) struct Stop {
    saves: bool,
    skips_checkpoints: bool,
    is_forced: bool,
}

/// How far the node is on its way to stopping.
#[derive(Default)]
pub struct Stopping {
    /// A `SHUTDOWN` that waits for its save.
    pending: Option<(Caller, Stop)>,
    /// A client's `SHUTDOWN` has been accepted.
    pub is_requested: bool,
    /// Whether the last checkpoints are left out.
    pub(crate) skips_checkpoints: bool,
    /// Whether the node has begun to send its clients away.
    pub has_begun: bool,
}

impl Stopping {
    pub(crate) fn awaits_save(&self) -> bool {
        self.pending.is_some()
    }

    /// Stops like the core of the same service that has accepted `SHUTDOWN`.
    pub(crate) fn follow_sibling(&mut self, skips_checkpoints: bool) {
        self.skips_checkpoints = skips_checkpoints;
        self.is_requested = true;
    }

    /// Checks the command. `obstacle` returns why the other nodes cannot do without this one, and is called only for `SAFE`.
    pub(crate) fn execute(
        &mut self,
        clients: &mut Clients,
        command: &Command,
        obstacle: impl FnOnce() -> Option<String>,
    ) -> Result<Outcome, ErrorReply> {
        // Leadership is always transferred, and that never waits for a lagging replica: `failover` and `now` change nothing.
        const OPTIONS: [&str; 7] = ["save", "nosave", "force", "safe", "abort", "now", "failover"];
        let mut given = [false; OPTIONS.len()];
        for word in (1..command.arguments().len()).map(|at| keyword(command, at)) {
            let index = OPTIONS.iter().position(|option| *option == word).ok_or(SYNTAX)?;
            given[index] = true;
        }
        let [saves, skips_checkpoints, is_forced, is_safe, aborts, ..] = given;
        let given_count = given.into_iter().filter(|is_given| *is_given).count();
        if (saves && skips_checkpoints) || (aborts && given_count > 1) {
            return Err(SYNTAX);
        }
        if aborts {
            let ((id, seq), _) = self.pending.take().ok_or(ErrorReply::err("No shutdown in progress."))?;
            tracing::info!("SHUTDOWN was aborted");
            clients.reply(id, seq, FAILED.into());
            return Ok(Outcome::Reply(Value::ok()));
        }
        if is_safe
            && !is_forced
            && let Some(obstacle) = obstacle()
        {
            tracing::warn!("SHUTDOWN SAFE is refused: {obstacle}");
            return Err(FAILED);
        }
        Ok(Outcome::Later(Task::Shutdown(Stop { saves, skips_checkpoints, is_forced })))
    }

    pub(crate) fn start(&mut self, host: &mut Host, tasks: &mut Tasks, caller: Caller, stop: Stop) {
        let clients = &mut host.world.clients;
        let client = &clients.current(caller.0).address;
        tracing::info!(%client, "SHUTDOWN");
        // The later command decides.
        let superseded = self.pending.replace((caller, stop));
        if let Some(((id, seq), _)) = superseded {
            clients.reply(id, seq, Value::Null);
        }
        if stop.saves { tasks.saves.begin_save(host) } else { self.on_saved(clients, true) }
    }

    pub(super) fn on_saved(&mut self, clients: &mut Clients, has_saved: bool) {
        let Some(((id, seq), stop)) = self.pending.take() else { return };
        if !has_saved && !stop.is_forced {
            return clients.reply(id, seq, FAILED.into());
        }
        self.skips_checkpoints = stop.skips_checkpoints;
        self.is_requested = true;
        if let Some(connection) = clients.get_mut(id) {
            connection.profile.awaits_exit = true;
        }
        // It ends the connection without a reply.
        clients.reply(id, seq, Value::Null);
    }
}
