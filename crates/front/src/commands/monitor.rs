//! `MONITOR`.

use keypact_data::{Command, Flags};
use keypact_node::SessionId;
use keypact_resp::Value;

use crate::connection::registry::Clients;
use crate::host::world::World;
use crate::text::redaction::redacted;

/// Bytes of one command's arguments that are shown.
const SHOWN_BYTES: usize = 1 << 20;

pub(crate) fn start(clients: &mut Clients, id: SessionId) -> Value {
    let profile = &mut clients.current(id).profile;
    if !profile.is_monitor {
        profile.is_monitor = true;
        clients.monitors.push(id);
    }
    Value::ok()
}

/// Shows a client's command to all monitors.
pub(crate) fn show_to_monitors(world: &mut World, id: SessionId, command: &Command) {
    if command.spec().flags.contains(Flags::ADMIN) {
        return;
    }
    let connection = world.clients.current(id);
    let source = format!("{} {}", connection.profile.database, connection.address.for_monitors());
    show(world, Some(id), &source, command);
}

/// Counts the commands that scripts ran on this node, and shows them to all monitors.
pub(crate) fn report_script_commands(world: &mut World, called: Vec<keypact_data::script::Called>) {
    for call in called {
        if world.clients.profiler.is_on {
            world.clients.profiler.record_called(&call);
        }
        if call.usage.is_tentative {
            continue;
        }
        world.clients.statistics.count_calls_by_script(call.id, call.has_failed, 1 + u64::from(call.repeats));
        if let Some(command) = &call.command {
            show(world, None, &format!("{} lua", call.database), command);
        }
    }
}

fn show(world: &mut World, sender: Option<SessionId>, source: &str, command: &Command) {
    let now = world.clients.platform.wall();
    let mut line = format!("{}.{:06} [{source}]", now.as_secs(), now.subsec_micros()).into_bytes();
    for word in redacted(command).iter() {
        let left_bytes = SHOWN_BYTES.saturating_sub(line.len());
        quote(&word[..word.len().min(left_bytes)], &mut line);
        if word.len() > left_bytes {
            quote(b"(truncated)", &mut line);
            break;
        }
    }
    let line = Value::Status(line.into());
    for monitor in world.clients.monitors.clone() {
        // A monitor that sends commands would take the line for its reply.
        if Some(monitor) != sender {
            world.push_to_client(monitor, line.clone());
        }
    }
}

fn quote(word: &[u8], line: &mut Vec<u8>) {
    line.extend_from_slice(b" \"");
    for &byte in word {
        match byte {
            b'\'' => line.push(byte),
            0x07 => line.extend_from_slice(b"\\a"),
            0x08 => line.extend_from_slice(b"\\b"),
            _ => line.extend(byte.escape_ascii()),
        }
    }
    line.push(b'"');
}
