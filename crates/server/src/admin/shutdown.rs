//! `SHUTDOWN`. The stop itself is the one that a signal causes.

use keypact_data::Command;
use keypact_resp::{ErrorReply, Value};

use super::tasks::{Caller, Task};
use super::{Outcome, SYNTAX, keyword, save};
use crate::runtime::Core;

const FAILED: ErrorReply = ErrorReply::fixed("ERR", "Errors trying to SHUTDOWN. Check logs.");

/// The options that matter once the command is accepted.
#[derive(Clone, Copy)]
pub(crate) struct Stop {
    saves: bool,
    skips_checkpoints: bool,
    is_forced: bool,
}

pub(super) fn execute(core: &mut Core, command: &Command) -> Result<Outcome, ErrorReply> {
    // Leadership is always handed over, and that never waits for a lagging replica: `failover` and `now` change nothing.
    const OPTIONS: [&str; 7] = ["save", "nosave", "force", "safe", "abort", "now", "failover"];
    let mut given = [false; OPTIONS.len()];
    for word in (1..command.arguments().len()).map(|at| keyword(command, at)) {
        given[OPTIONS.iter().position(|option| *option == word).ok_or(SYNTAX)?] = true;
    }
    let [saves, skips_checkpoints, is_forced, is_safe, aborts, ..] = given;
    if (saves && skips_checkpoints) || (aborts && given.into_iter().filter(|is_given| *is_given).count() > 1)
    {
        return Err(SYNTAX);
    }
    if aborts {
        let ((id, seq), _) = core.tasks.stopping.take().ok_or(ErrorReply::err("No shutdown in progress."))?;
        tracing::info!("SHUTDOWN was aborted");
        core.world.clients.reply(id, seq, FAILED.into());
        return Ok(Outcome::Reply(Value::ok()));
    }
    if is_safe
        && !is_forced
        && let Some(obstacle) = core.obstacle_to_stopping()
    {
        tracing::warn!("SHUTDOWN SAFE is refused: {obstacle}");
        return Err(FAILED);
    }
    Ok(Outcome::Later(Task::Shutdown(Stop { saves, skips_checkpoints, is_forced })))
}

pub(super) fn start(core: &mut Core, caller: Caller, stop: Stop) {
    let client = core.world.clients.current(caller.0).address;
    tracing::info!(%client, "SHUTDOWN");
    // The later command decides.
    if let Some(((id, seq), _)) = core.tasks.stopping.replace((caller, stop)) {
        core.world.clients.reply(id, seq, Value::Null);
    }
    if stop.saves { save::begin_save(core) } else { on_saved(core, true) }
}

pub(super) fn on_saved(core: &mut Core, has_saved: bool) {
    let Some(((id, seq), stop)) = core.tasks.stopping.take() else { return };
    if !has_saved && !stop.is_forced {
        return core.world.clients.reply(id, seq, FAILED.into());
    }
    core.tasks.stops_unsaved = stop.skips_checkpoints;
    core.shutdown.stop();
    if let Some(connection) = core.world.clients.get_mut(id) {
        connection.profile.awaits_exit = true;
    }
    // It ends the connection without a reply.
    core.world.clients.reply(id, seq, Value::Null);
}
