//! `AUTH` and `HELLO`.

use keypact_data::Command;
use keypact_node::SessionId;
use keypact_resp::{ErrorReply, Value, Version};
use sha2::{Digest, Sha256};

use super::clients::label;
use super::{REDIS_VERSION, Reply, SYNTAX, argument, integer, number, quotable};
use crate::runtime::Core;

const NO_PASSWORD_SET: &str = "AUTH <password> called without any password configured for the default user. Are you sure your configuration is correct?";
const HELLO_NEEDS_AUTH: &str = "HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol version at the same time";

/// Compares digests, so that the time it takes tells nothing of the password.
pub(super) fn is_password(expected: &str, given: &[u8]) -> bool {
    let (a, b) = (Sha256::digest(expected.as_bytes()), Sha256::digest(given));
    a.iter().zip(b.iter()).fold(0, |differences, (a, b)| differences | (a ^ b)) == 0
}

fn authenticate(expected: Option<&str>, user: &[u8], given: &[u8]) -> Result<(), ErrorReply> {
    let is_right = match expected {
        // As Redis' `nopass`: any password will do.
        None => true,
        Some(expected) => is_password(expected, given),
    };
    match is_right && user == b"default" {
        true => Ok(()),
        false => Err(ErrorReply::fixed("WRONGPASS", "invalid username-password pair or user is disabled.")),
    }
}

pub(super) fn auth(core: &mut Core, id: SessionId, command: &Command) -> Reply {
    let (user, password) = match command.arguments().len() {
        2 if core.password.is_none() => return Err(ErrorReply::err(NO_PASSWORD_SET)),
        2 => (&b"default"[..], argument(command, 1)),
        3 => (argument(command, 1), argument(command, 2)),
        _ => return Err(SYNTAX),
    };
    authenticate(core.password.as_deref(), user, password)?;
    core.set_authenticated(id, true);
    Ok(Value::ok())
}

/// `HELLO [version [AUTH user password] [SETNAME name]]`. Changes nothing unless all of it is valid.
pub(super) fn hello(core: &mut Core, id: SessionId, command: &Command) -> Reply {
    let connection = core.world.clients.current(id);
    let profile = &mut connection.profile;
    let (mut is_authenticated, mut name) = (profile.is_authenticated, profile.name.clone());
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
                authenticate(core.password.as_deref(), user, given)?;
                is_authenticated = true;
                at += 3;
            }
            (Some(text), _) if option.eq_ignore_ascii_case(b"SETNAME") => {
                name = label("Client names", text)?;
                at += 2;
            }
            _ => return Err(ErrorReply::err(format!("Syntax error in HELLO option '{}'", quotable(option)))),
        }
    }
    if !is_authenticated {
        return Err(ErrorReply::fixed("NOAUTH", HELLO_NEEDS_AUTH));
    }
    (profile.version, profile.name) = (version, name);
    let fields = [
        ("server", Value::bulk("keypact")),
        ("version", Value::bulk(REDIS_VERSION)),
        ("proto", Value::Integer(if version == Version::Resp3 { 3 } else { 2 })),
        ("id", integer(connection.number)),
        ("mode", Value::bulk("standalone")),
        ("role", Value::bulk("master")),
        ("modules", Value::Array(Vec::new())),
    ];
    core.set_authenticated(id, true);
    Ok(Value::Map(fields.map(|(name, value)| (Value::bulk(name), value)).into()))
}
