//! `CLIENT`. It concerns the connections of this node only.

use std::os::fd::AsRawFd;

use bytes::Bytes;
use keypact_data::Command;
use keypact_node::SessionId;
use keypact_resp::{ErrorReply, Value, Version};

use super::{
    NOT_AN_INTEGER, Reply, SYNTAX, argument, integer, keyword, number, quotable, unsupported, verbatim,
};
use crate::client::{Connection, Pause, ReplyMode};
use crate::runtime::Core;

/// Longest connection name, library name or library version.
const LABEL_BYTES_MAX: usize = 4_096;

pub(super) fn execute(core: &mut Core, id: SessionId, subcommand: &str, command: &Command) -> Reply {
    let connection = core.world.clients.current(id);
    match (subcommand, keyword(command, 2).as_str()) {
        ("id", _) => return Ok(integer(connection.number)),
        ("getname", _) if connection.profile.name.is_empty() => return Ok(Value::Null),
        ("getname", _) => return Ok(Value::Bulk(connection.profile.name.clone())),
        ("info", _) => return Ok(describe_all(core, &mut core.world.clients.get(id).into_iter())),
        ("list", _) => return list(core, command),
        ("kill", _) => return kill(core, id, command),
        ("unblock", _) => return unblock(core, command),
        ("pause", _) => pause(core, command)?,
        ("unpause", _) => core.world.clients.unpause(),
        ("setname", _) => connection.profile.name = label("Client names", argument(command, 2))?,
        ("setinfo", "lib-name") => connection.library.0 = label("lib-name", argument(command, 3))?,
        ("setinfo", "lib-ver") => connection.library.1 = label("lib-ver", argument(command, 3))?,
        ("setinfo", _) => {
            return Err(ErrorReply::err(format!("Unrecognized option '{}'", quotable(argument(command, 2)))));
        }
        ("reply", "on") => connection.profile.reply_mode = ReplyMode::On,
        ("reply", "skip") if connection.profile.reply_mode != ReplyMode::Off => {
            connection.profile.reply_mode = ReplyMode::SkipTwo;
        }
        ("reply", "off" | "skip") => connection.profile.reply_mode = ReplyMode::Off,
        ("no-evict", switch @ ("on" | "off")) => connection.profile.no_evict = switch == "on",
        ("reply" | "no-evict", _) => return Err(SYNTAX),
        _ => return Err(unsupported(command)),
    }
    Ok(Value::ok())
}

/// Checks text that `CLIENT LIST` shows unquoted.
pub(super) fn label(what: &str, text: &[u8]) -> Result<Bytes, ErrorReply> {
    if text.len() > LABEL_BYTES_MAX {
        return Err(ErrorReply::err(format!("{what} cannot be longer than {LABEL_BYTES_MAX} bytes.")));
    }
    match text.iter().all(u8::is_ascii_graphic) {
        true => Ok(Bytes::copy_from_slice(text)),
        false => {
            Err(ErrorReply::err(format!("{what} cannot contain spaces, newlines or special characters.")))
        }
    }
}

fn describe_all(core: &Core, connections: &mut dyn Iterator<Item = &Connection>) -> Value {
    let mut connections: Vec<_> = connections.collect();
    connections.sort_unstable_by_key(|connection| connection.number);
    verbatim(connections.into_iter().map(|connection| describe(core, connection)).collect())
}

/// The line of `CLIENT LIST`.
pub(crate) fn describe(core: &Core, connection: &Connection) -> String {
    let (profile, state) = (&connection.profile, core.node.client_state(connection.id));
    let tracking = core.node.tracking(connection.id);
    let flags = [
        ('O', profile.is_monitor),
        ('P', profile.is_subscribed),
        ('x', connection.queued().is_some()),
        ('b', state.blocked || core.world.clients.is_paused(connection)),
        ('t', tracking.is_some()),
        ('R', profile.is_redirect_broken),
        ('B', tracking.is_some_and(|(options, _)| options.is_broadcast)),
        ('e', profile.no_evict),
    ];
    let flags: String = flags.into_iter().filter_map(|(flag, is_set)| is_set.then_some(flag)).collect();
    let seconds_since = |ns: u64| core.context.now_ns.saturating_sub(ns) / 1_000_000_000;
    let (multi, multi_mem) = connection.queued().map_or((-1, 0), |(count, bytes)| (count as i64, bytes));
    let redirect = super::tracking::redirect(core, connection.id);
    let (qbuf, qbuf_free) = connection.input_bytes();
    let (obl, rbs, oll) = connection.output_layout();
    let (argv_mem, omem) = (connection.in_flight_bytes(), connection.output_bytes() - obl);
    let total = size_of::<Connection>() + qbuf + qbuf_free + argv_mem + multi_mem + rbs + omem;
    format!(
        "id={} addr={} laddr={} fd={} name={} age={} idle={} flags={} db={} sub={} psub={} ssub={} multi={multi} qbuf={qbuf} \
         qbuf-free={qbuf_free} argv-mem={argv_mem} multi-mem={multi_mem} rbs={rbs} rbp={rbs} obl={obl} oll={oll} omem={omem} \
         tot-mem={total} events={} cmd={} user={} redir={redirect} resp={} lib-name={} lib-ver={} in-flight={}\n",
        connection.number,
        connection.address,
        connection.local_address,
        connection.socket.as_raw_fd(),
        String::from_utf8_lossy(&profile.name),
        seconds_since(connection.created_ns),
        seconds_since(connection.active_ns),
        if flags.is_empty() { "N" } else { &flags },
        profile.database,
        state.channels,
        state.patterns,
        state.shard_channels,
        if connection.is_full { "rw" } else { "r" },
        connection.last_command,
        String::from_utf8_lossy(profile.user_name()),
        if profile.version == Version::Resp3 { 3 } else { 2 },
        String::from_utf8_lossy(&connection.library.0),
        String::from_utf8_lossy(&connection.library.1),
        connection.in_flight(),
    )
}

/// The filter for a `TYPE` argument. Peers are not clients, so no connection is a master or a replica.
fn type_filter(command: &Command, index: usize) -> Result<fn(&Connection) -> bool, ErrorReply> {
    match keyword(command, index).as_str() {
        "normal" => Ok(|connection| !connection.profile.is_subscribed),
        "pubsub" => Ok(|connection| connection.profile.is_subscribed),
        "master" | "replica" | "slave" => Ok(|_| false),
        _ => Err(ErrorReply::err(format!("Unknown client type '{}'", quotable(argument(command, index))))),
    }
}

fn list(core: &Core, command: &Command) -> Reply {
    let mut all = core.world.clients.iter();
    match (keyword(command, 2).as_str(), command.arguments().len()) {
        (_, 2) => Ok(describe_all(core, &mut all)),
        ("type", 4) => {
            let filter = type_filter(command, 3)?;
            Ok(describe_all(core, &mut all.filter(|connection| filter(connection))))
        }
        ("id", 4..) => {
            let ids: Option<Vec<i64>> = command.arguments().iter().skip(3).map(number).collect();
            let mut ids = ids.ok_or(ErrorReply::fixed("ERR", "Invalid client ID"))?;
            ids.sort_unstable();
            Ok(describe_all(core, &mut all.filter(|c| ids.binary_search(&c.number.cast_signed()).is_ok())))
        }
        _ => Err(SYNTAX),
    }
}

/// The conditions of `CLIENT KILL`.
#[derive(Default)]
struct KillFilter<'a> {
    number: Option<u64>,
    kind: Option<fn(&Connection) -> bool>,
    address: Option<&'a [u8]>,
    local_address: Option<&'a [u8]>,
    user: Option<&'a [u8]>,
    skips_caller: bool,
}

impl KillFilter<'_> {
    fn parse(command: &Command) -> Result<KillFilter<'_>, ErrorReply> {
        let mut filter = KillFilter { skips_caller: true, ..KillFilter::default() };
        for at in (2..command.arguments().len()).step_by(2) {
            let value = command.argument(at + 1).ok_or(SYNTAX)?;
            match (keyword(command, at).as_str(), keyword(command, at + 1).as_str()) {
                ("id", _) => {
                    let id = number(value).filter(|id| *id > 0);
                    filter.number =
                        Some(id.ok_or(ErrorReply::fixed("ERR", "client-id should be greater than 0"))?);
                }
                ("type", _) => filter.kind = Some(type_filter(command, at + 1)?),
                ("addr", _) => filter.address = Some(value),
                ("laddr", _) => filter.local_address = Some(value),
                ("user", _) => filter.user = Some(value),
                ("skipme", switch @ ("yes" | "no")) => filter.skips_caller = switch == "yes",
                _ => return Err(SYNTAX),
            }
        }
        Ok(filter)
    }

    fn matches(&self, connection: &Connection, caller: SessionId) -> bool {
        self.number.is_none_or(|number| number == connection.number)
            && self.kind.is_none_or(|is_kind| is_kind(connection))
            && self.address.is_none_or(|address| address == connection.address.to_string().as_bytes())
            && self
                .local_address
                .is_none_or(|address| address == connection.local_address.to_string().as_bytes())
            && self.user.is_none_or(|user| user == connection.profile.user_name())
            && !(self.skips_caller && connection.id == caller)
    }
}

fn kill(core: &mut Core, caller: SessionId, command: &Command) -> Reply {
    let is_short_form = command.arguments().len() == 3;
    let filter = match is_short_form {
        true => KillFilter { address: command.argument(2), ..KillFilter::default() },
        false => KillFilter::parse(command)?,
    };
    if let Some(user) = filter.user.filter(|user| core.access.users.get(user).is_none()) {
        return Err(ErrorReply::err(format!("No such user '{}'", quotable(user))));
    }
    let victims: Vec<SessionId> =
        core.world.clients.iter().filter(|c| filter.matches(c, caller)).map(|c| c.id).collect();
    for &id in &victims {
        match id == caller {
            true => core.world.clients.current(id).close_after_replies(),
            false => core.close(id),
        }
    }
    // At once, so that a blocked victim takes nothing from the caller's next command.
    core.step_inbox();
    match (is_short_form, victims.len()) {
        (true, 0) => Err(ErrorReply::err("No such client")),
        (true, _) => Ok(Value::ok()),
        (false, count) => Ok(integer(count as u64)),
    }
}

fn unblock(core: &mut Core, command: &Command) -> Reply {
    let with_error = match (keyword(command, 3).as_str(), command.arguments().len()) {
        (_, 3) | ("timeout", 4) => false,
        ("error", 4) => true,
        (_, 4) => return Err(ErrorReply::err("CLIENT UNBLOCK reason should be TIMEOUT or ERROR")),
        _ => return Err(SYNTAX),
    };
    let wanted: i64 = number(argument(command, 2)).ok_or(NOT_AN_INTEGER)?;
    let id = core.world.clients.iter().find(|c| c.number.cast_signed() == wanted).map(|c| c.id);
    let was_blocked = id.is_some_and(|id| core.node.unblock(id, with_error, core.context, &mut core.world));
    Ok(Value::Integer(was_blocked.into()))
}

fn pause(core: &mut Core, command: &Command) -> Result<(), ErrorReply> {
    let is_total = match (keyword(command, 3).as_str(), command.arguments().len()) {
        (_, 3) | ("all", 4) => true,
        ("write", 4) => false,
        (_, 4) => return Err(ErrorReply::err("CLIENT PAUSE mode must be WRITE or ALL")),
        _ => return Err(SYNTAX),
    };
    let ms: i64 = number(argument(command, 2))
        .ok_or(ErrorReply::fixed("ERR", "timeout is not an integer or out of range"))?;
    let ms = u64::try_from(ms).map_err(|_| ErrorReply::err("timeout is negative"))?;
    let until_ns = core.context.now_ns.saturating_add(ms.saturating_mul(1_000_000));
    core.world.clients.pause(Pause { until_ns, is_total });
    Ok(())
}
