//! Checks one command against an account's permissions.

use keypact_data::acl::{DatabaseSet, Denial};
use keypact_data::table::Spec;
use keypact_data::{Command, once};
use keypact_node::Node;
use keypact_resp::ErrorReply;

use super::Account;
use super::databases::used_by;

/// Checks a command, and the one inside `ONCE`, against a user's permissions. `database` is the selected one.
pub(crate) fn check(node: &Node, account: &Account, database: u8, command: &Command) -> Result<(), Denial> {
    // Relaying needs no permission of its own, and gives none.
    let relayed = relayed_command(command).and_then(Result::ok);
    let command = relayed.as_ref().unwrap_or(command);
    let is_report = is_keypact(command, "status") || is_keypact(command, "history");
    // `JOIN` is authenticated by its token.
    if is_keypact(command, "join") || (is_report && account.may_read_metrics()) {
        return Ok(());
    }
    check_permissions(account, used_by(node, command, database), command, &range_prefix(node, command))
}

/// The command inside `KEYPACT RELAY node`, if this is one.
pub(crate) fn relayed_command(command: &Command) -> Option<Result<Command, ErrorReply>> {
    if !is_keypact(command, "relay") || command.arguments().len() < 4 {
        return None;
    }
    let words: Vec<&[u8]> = command.arguments().iter().skip(3).collect();
    Some(Command::from_parts(&words))
}

/// The part of `check` that needs nothing of the node. O(keys).
pub fn check_permissions(
    account: &Account,
    used: DatabaseSet,
    command: &Command,
    range_prefix: &[u8],
) -> Result<(), Denial> {
    let permissions = account.user.permissions();
    permissions.check_in(used, command, range_prefix)?;
    let Some(inner) = once::inner(command) else { return Ok(()) };
    // `used` covers only the keyspaces that the outer command names.
    let used_inside = if inner.named_keyspaces().is_some() { DatabaseSet::ALL } else { used };
    permissions.check_in(used_inside, &inner, b"")
}

/// What all keys start with that a `KEYRANGE` or `KEYSPACE LOSSES` can show. A keyspace that is a whole database has no prefix.
fn range_prefix(node: &Node, command: &Command) -> Vec<u8> {
    let name = match command.spec().name {
        "keyrange" => command.argument(1),
        "keyspace|losses" => command.argument(2),
        _ => None,
    };
    name.filter(|name| node.is_prefix_keyspace(name)).map_or_else(Vec::new, |name| [name, b":"].concat())
}

/// Whether this is `KEYPACT` with this subcommand.
pub(crate) fn is_keypact(command: &Command, subcommand: &str) -> bool {
    command.spec().name == "keypact"
        && command.argument(1).is_some_and(|word| word.eq_ignore_ascii_case(subcommand.as_bytes()))
}

/// Whether the node needs the user's name for the command, so that even that of an unrestricted user passes [`Access::admit`].
pub(crate) fn changes_named_reader(spec: &Spec) -> bool {
    matches!(spec.name, "feed|save" | "feed|forget")
}
