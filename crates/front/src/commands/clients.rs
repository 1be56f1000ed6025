//! The subcommands of `CLIENT` that concern the caller's connection or its node.

use bytes::Bytes;
use keypact_data::Command;
use keypact_node::SessionId;
use keypact_resp::{ErrorReply, Value, Version};

use crate::connection::Connection;
use crate::connection::pause::Pause;
use crate::connection::profile::{Endpoint, HandoverRequest, ReplyMode};
use crate::host::{Host, description};
use crate::text::{Reply, SYNTAX, argument, integer, keyword, number, quotable, unsupported, verbatim};

/// Longest connection name, library name or library version.
const LABEL_BYTES_MAX: usize = 4_096;

pub(crate) fn execute(host: &mut Host, id: SessionId, subcommand: &str, command: &Command) -> Reply {
    let connection = host.world.clients.current(id);
    match (subcommand, keyword(command, 2).as_str()) {
        ("id", _) => return Ok(integer(connection.number)),
        ("getname", _) if connection.profile.name.is_empty() => return Ok(Value::Null),
        ("getname", _) => return Ok(Value::Bulk(connection.profile.name.clone())),
        ("info", _) => {
            let line = host.world.clients.get(id).map(|own| description::describe(host, own));
            return Ok(verbatim(line.unwrap_or_default()));
        }
        ("setname", _) => connection.profile.name = label("Client names", argument(command, 2))?,
        ("setinfo", "lib-name") => connection.library_name = label("lib-name", argument(command, 3))?,
        ("setinfo", "lib-ver") => connection.library_version = label("lib-ver", argument(command, 3))?,
        ("setinfo", _) => {
            return Err(ErrorReply::err(format!("Unrecognized option '{}'", quotable(argument(command, 2)))));
        }
        ("reply", "on") => connection.profile.reply_mode = ReplyMode::On,
        ("reply", "skip") if connection.profile.reply_mode != ReplyMode::Off => {
            connection.profile.reply_mode = ReplyMode::SkipTwo;
        }
        ("reply", "off" | "skip") => connection.profile.reply_mode = ReplyMode::Off,
        ("no-evict", switch @ ("on" | "off")) => connection.profile.no_evict = switch == "on",
        ("no-touch", switch @ ("on" | "off")) => connection.profile.no_touch = switch == "on",
        ("capa", _) => {
            connection.profile.takes_redirects |=
                command.arguments().iter().any(|word| word.eq_ignore_ascii_case(b"redirect"));
        }
        ("maint_notifications", _) => connection.profile.handover = parse_handover(connection, command)?,
        ("reply" | "no-evict" | "no-touch", _) => return Err(SYNTAX),
        _ => return Err(unsupported(command)),
    }
    Ok(Value::ok())
}

/// `CLIENT MAINT_NOTIFICATIONS`. `None` stands for `OFF`.
fn parse_handover(connection: &Connection, command: &Command) -> Result<Option<HandoverRequest>, ErrorReply> {
    let endpoint = match (command.arguments().len(), keyword(command, 3).as_str()) {
        (3, _) => Endpoint::Internal,
        (5, "moving-endpoint-type") => match keyword(command, 4).as_str() {
            "internal-ip" | "internal-fqdn" => Endpoint::Internal,
            "external-ip" | "external-fqdn" => Endpoint::External,
            "none" => Endpoint::Configured,
            _ => {
                return Err(ErrorReply::err(
                    "moving-endpoint-type must be internal-ip, internal-fqdn, external-ip, external-fqdn or none",
                ));
            }
        },
        _ => return Err(SYNTAX),
    };
    match (keyword(command, 2).as_str(), connection.profile.version) {
        ("on", Version::Resp3) => {
            Ok(Some(HandoverRequest { endpoint, database: connection.profile.database }))
        }
        ("on", _) => Err(ErrorReply::err("maintenance notifications need RESP3; send HELLO 3 first")),
        ("off", _) => Ok(None),
        _ => Err(SYNTAX),
    }
}

/// Checks text that `CLIENT LIST` shows unquoted.
pub(super) fn label(what: &str, text: &[u8]) -> Result<Bytes, ErrorReply> {
    if text.len() > LABEL_BYTES_MAX {
        return Err(ErrorReply::err(format!("{what} cannot be longer than {LABEL_BYTES_MAX} bytes.")));
    }
    if !text.iter().all(u8::is_ascii_graphic) {
        return Err(ErrorReply::err(format!(
            "{what} cannot contain spaces, newlines or special characters."
        )));
    }
    Ok(Bytes::copy_from_slice(text))
}

pub(crate) fn pause(host: &mut Host, command: &Command, is_from_sibling: bool) -> Result<(), ErrorReply> {
    let is_total = match (keyword(command, 3).as_str(), command.arguments().len()) {
        (_, 3) | ("all", 4) => true,
        ("write", 4) => false,
        (_, 4) => return Err(ErrorReply::err("CLIENT PAUSE mode must be WRITE or ALL")),
        _ => return Err(SYNTAX),
    };
    let ms: i64 = number(argument(command, 2))
        .ok_or(ErrorReply::fixed("ERR", "timeout is not an integer or out of range"))?;
    let ms = u64::try_from(ms).map_err(|_| ErrorReply::err("timeout is negative"))?;
    let until_ns = host.context.now_ns.saturating_add(ms.saturating_mul(1_000_000));
    let pause = Pause { until_ns, is_total };
    if is_from_sibling {
        host.world.clients.repeat_pause(pause);
    } else {
        host.world.clients.pause(pause);
    }
    Ok(())
}
