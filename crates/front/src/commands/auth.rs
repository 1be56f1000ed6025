//! `AUTH` and `HELLO`.

use std::sync::Arc;

use keypact_data::Command;
use keypact_data::acl::DEFAULT_USER;
use keypact_data::describe::REDIS_VERSION;
use keypact_node::SessionId;
use keypact_node::internal::CatalogCheck;
use keypact_resp::{ErrorReply, Value, Version};

use super::clients::label;
use crate::access::Access;
use crate::access::login::UNDECIDED;
use crate::host::Host;
use crate::sentinel::Sentinel;
use crate::text::{Reply, SYNTAX, argument, integer, number, quotable};
use crate::users::{Account, OPERATOR};

const NO_PASSWORD_SET: &str = "AUTH <password> called without any password configured for the default user. Are you sure your configuration is correct?";
const HELLO_NEEDS_AUTH: &str = "HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol version at the same time";
const WRONG_PASSWORD: ErrorReply =
    ErrorReply::fixed("WRONGPASS", "invalid username-password pair or user is disabled.");

/// The reply to a failed login. An edge takes no lease, so its logins get here even if it is offline and may lack the user.
fn denial(host: &mut Host, id: SessionId, user: &[u8], error: ErrorReply) -> ErrorReply {
    let depends_on_catalog = user != OPERATOR.as_bytes() && !host.world.clients.is_on_sentinel_port(id);
    if depends_on_catalog && CatalogCheck(&host.node).is_offline_edge() {
        host.world.clients.current(id).close_after_replies();
        return UNDECIDED;
    }
    error
}

fn authenticate(
    host: &mut Host,
    access: &mut Access,
    id: SessionId,
    command: &Command,
    user: &[u8],
    password: &[u8],
) -> Result<Arc<Account>, ErrorReply> {
    if let Some(account) = access.users_for(&host.world.clients, id).authenticate(user, password) {
        return Ok(account);
    }
    access.log_failed_login(host, id, command, user);
    Err(denial(host, id, user, WRONG_PASSWORD))
}

pub(crate) fn auth(host: &mut Host, access: &mut Access, id: SessionId, command: &Command) -> Reply {
    let (user, password) = match command.arguments().len() {
        2 if access.users_for(&host.world.clients, id).anonymous().is_some() => {
            return Err(denial(host, id, DEFAULT_USER, ErrorReply::err(NO_PASSWORD_SET)));
        }
        2 => (DEFAULT_USER, argument(command, 1)),
        3 => (argument(command, 1), argument(command, 2)),
        _ => return Err(SYNTAX),
    };
    let account = authenticate(host, access, id, command, user, password)?;
    host.world.clients.current(id).profile.has_logged_in = true;
    access.set_account(host, id, Some(account));
    Ok(Value::ok())
}

/// `HELLO [version [AUTH user password] [SETNAME name]]`. Changes nothing unless all of it is valid.
pub(crate) fn hello(
    host: &mut Host,
    access: &mut Access,
    sentinel: &Sentinel,
    id: SessionId,
    command: &Command,
) -> Reply {
    let profile = &host.world.clients.current(id).profile;
    let mut account = profile.account.clone();
    let mut has_logged_in = profile.has_logged_in;
    let mut name = profile.name.clone();
    let version = match command.argument(1).map(number::<i64>) {
        None => profile.version,
        Some(Some(2)) => Version::Resp2,
        Some(Some(3)) => Version::Resp3,
        Some(Some(_)) => return Err(ErrorReply::fixed("NOPROTO", "unsupported protocol version")),
        Some(None) => return Err(ErrorReply::err("Protocol version is not an integer or out of range")),
    };
    let mut at = 2;
    while let Some(option) = command.argument(at) {
        match (command.argument(at + 1), command.argument(at + 2)) {
            (Some(user), Some(given)) if option.eq_ignore_ascii_case(b"AUTH") => {
                account = Some(authenticate(host, access, id, command, user, given)?);
                has_logged_in = true;
                at += 3;
            }
            (Some(text), _) if option.eq_ignore_ascii_case(b"SETNAME") => {
                name = label("Client names", text)?;
                at += 2;
            }
            _ => return Err(ErrorReply::err(format!("Syntax error in HELLO option '{}'", quotable(option)))),
        }
    }
    if account.is_none() {
        return Err(ErrorReply::fixed("NOAUTH", HELLO_NEEDS_AUTH));
    }
    let is_on_sentinel_port = host.world.clients.is_on_sentinel_port(id);
    let mode = if is_on_sentinel_port { "sentinel" } else { "standalone" };
    let role = if sentinel.is_replica() { "replica" } else { "master" };
    let connection = host.world.clients.current(id);
    connection.profile.version = version;
    connection.profile.name = name;
    connection.profile.has_logged_in = has_logged_in;
    // redis-py's client-side cache, which needs RESP3, refuses a server with any other name.
    let server = if version == Version::Resp3 { "redis" } else { "keypact" };
    let mut fields = vec![
        ("server", Value::bulk(server)),
        ("version", Value::bulk(REDIS_VERSION)),
        ("proto", Value::Integer(if version == Version::Resp3 { 3 } else { 2 })),
        ("id", integer(connection.number)),
        ("mode", Value::bulk(mode)),
    ];
    if !is_on_sentinel_port {
        fields.push(("role", Value::bulk(role)));
    }
    fields.push(("modules", Value::Array(Vec::new())));
    access.set_account(host, id, account);
    Ok(Value::Map(fields.into_iter().map(|(name, value)| (Value::bulk(name), value)).collect()))
}
