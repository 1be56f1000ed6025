//! `ONCE` at the client's node. The partition decides whether the command is a repeat.

use keypact_data::Command;
use keypact_data::once::{self, Token};
use keypact_resp::ErrorReply;
use keypact_router::Services;
use keypact_shared::env::burst::{fits_any_entry, is_plain};

use super::scripts::{self, Resolved, Scripts};

const NO_COMMAND: ErrorReply =
    ErrorReply::fixed("ERR", "ONCE needs a command, unless it is the first command of a transaction");

/// The unbound token of a `ONCE`, and its command if it has one.
pub(super) fn parse(cx: &Services<'_>, command: &Command) -> Result<(Token, Option<Command>), ErrorReply> {
    crate::command::require_upgrade(cx)?;
    let (token, inner) = once::parse(command)?;
    Ok((token.with_table_limit(cx.memory().token_table_bytes(cx.options())), inner))
}

/// The envelope of a `ONCE` that may be part of a burst, because it has a plain write. The `ONCE` must have its behaviour selected.
pub fn plain_envelope(command: &Command, table_limit_bytes: u64) -> Option<Command> {
    let Ok((token, Some(write))) = once::parse(command) else { return None };
    // The short path finds a write that may need a meter by its version 5 mark, which an envelope does not show.
    if !is_plain(&write) || !write.spec().is_write() || write.is_version_5() {
        return None;
    }
    let token = token.with_table_limit(table_limit_bytes);
    let envelope = once::wrap(&token.bind(std::slice::from_ref(&write)), &write);
    fits_any_entry(&envelope).then_some(envelope)
}

/// The bound token and the command of a `ONCE` outside a transaction.
pub(super) fn resolve(
    cx: &mut Services<'_>,
    scripts: &mut Scripts,
    command: &Command,
) -> Result<(Token, Resolved), ErrorReply> {
    let (token, inner) = parse(cx, command)?;
    let inner = inner.ok_or(NO_COMMAND)?;
    let resolved = match scripts::is_invocation(&inner) {
        true => scripts.resolve(cx, &inner)?,
        false => Resolved { command: inner, may_select: false },
    };
    Ok((token.bind(std::slice::from_ref(&resolved.command)), resolved))
}
