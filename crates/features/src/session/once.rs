//! `ONCE` at the client's node. The partition decides whether the command is a repeat.

use keypact_data::Command;
use keypact_data::once::{self, Token};
use keypact_resp::ErrorReply;
use keypact_router::Services;

use super::scripts::{self, Scripts};

const NO_COMMAND: ErrorReply =
    ErrorReply::fixed("ERR", "ONCE needs a command, unless it is the first command of a transaction");

/// The unbound token of a `ONCE`, and its command if it has one.
pub(super) fn parse(cx: &Services<'_>, command: &Command) -> Result<(Token, Option<Command>), ErrorReply> {
    crate::command::require_upgrade(cx)?;
    let (token, inner) = once::parse(command)?;
    Ok((token.with_table_limit(cx.memory().token_table_bytes(cx.options())), inner))
}

/// The entry for a `ONCE` outside a transaction.
pub(super) fn resolve(
    cx: &mut Services<'_>,
    scripts: &mut Scripts,
    command: &Command,
) -> Result<Command, ErrorReply> {
    let (token, inner) = parse(cx, command)?;
    let mut inner = inner.ok_or(NO_COMMAND)?;
    if scripts::is_invocation(&inner) {
        inner = scripts.resolve(cx, &inner)?;
    }
    Ok(once::wrap(&token.bind(std::slice::from_ref(&inner)), &inner))
}
