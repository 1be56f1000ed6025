//! `MONITOR`. At the address of a host with several cores, the others send their lines to the monitor's core.

use bytes::Bytes;
use keypact_data::{Command, Flags};
use keypact_node::SessionId;
use keypact_protocol::NodeId;
use keypact_resp::Value;

use crate::connection::Port;
use crate::connection::registry::{Clients, Monitor};
use crate::cores::Message;
use crate::host::Host;
use crate::host::messages::MessageKind;
use crate::host::world::World;
use crate::text::redaction::redacted;

/// Bytes of one command's arguments that are shown.
const SHOWN_BYTES: usize = 1 << 20;
/// A sibling gets no lines while this much waits to be sent to it.
const QUEUED_BYTES_MAX: usize = 8 << 20;

pub(crate) fn start(clients: &mut Clients, id: SessionId) -> Value {
    let profile = &mut clients.current(id).profile;
    if !profile.is_monitor {
        profile.is_monitor = true;
        clients.monitors.push(Monitor::Client(id));
    }
    Value::ok()
}

/// This core's clients that monitor the whole host.
pub(crate) fn of_host(clients: &Clients) -> Vec<SessionId> {
    let at_host = |monitor: &Monitor| match *monitor {
        Monitor::Client(id) => clients.get(id).filter(|it| it.port == Port::Client).map(|it| it.id),
        Monitor::Core(_) => None,
    };
    clients.monitors.iter().filter_map(at_host).collect()
}

/// Begins or ends to send the lines to a sibling.
pub(crate) fn serve_core(clients: &mut Clients, core: NodeId, is_wanted: bool) {
    clients.monitors.retain(|monitor| *monitor != Monitor::Core(core));
    if is_wanted {
        clients.monitors.push(Monitor::Core(core));
    }
}

/// A sibling that has ended cannot report that its monitors are gone.
pub(crate) fn forget_dead_cores(host: &mut Host) {
    let members = host.node.members();
    let is_dead = |monitor: &Monitor| matches!(monitor, Monitor::Core(core) if !members.is_alive(*core));
    host.world.clients.monitors.retain(|monitor| !is_dead(monitor));
}

/// Shows a line that a sibling has sent.
pub(crate) fn relay(world: &mut World, line: Vec<u8>) {
    let line = Value::Status(line.into());
    for id in of_host(&world.clients) {
        world.push_to_client(id, line.clone());
    }
}

/// Shows a client's command to all monitors.
pub(crate) fn show_to_monitors(host: &mut Host, id: SessionId, command: &Command) {
    if command.spec().flags.contains(Flags::ADMIN) {
        return;
    }
    let connection = host.world.clients.current(id);
    let source = format!("{} {}", connection.profile.database, connection.address.for_monitors());
    show(host, Some(id), &source, command);
}

/// Counts the commands that scripts ran on this node, and shows them to all monitors.
pub(crate) fn report_script_commands(host: &mut Host, called: Vec<keypact_data::script::Called>) {
    for call in called {
        let clients = &mut host.world.clients;
        if clients.profiler.is_on {
            clients.profiler.record_called(&call);
        }
        if call.usage.is_tentative {
            continue;
        }
        clients.statistics.count_calls_by_script(call.id, call.has_failed, 1 + u64::from(call.repeats));
        if let Some(command) = &call.command {
            show(host, None, &format!("{} lua", call.database), command);
        }
    }
}

fn show(host: &mut Host, sender: Option<SessionId>, source: &str, command: &Command) {
    let now = host.platform.wall();
    let mut line = format!("{}.{:06} [{source}]", now.as_secs(), now.subsec_micros()).into_bytes();
    for word in redacted(command).iter() {
        let left_bytes = SHOWN_BYTES.saturating_sub(line.len());
        quote(&word[..word.len().min(left_bytes)], &mut line);
        if word.len() > left_bytes {
            quote(b"(truncated)", &mut line);
            break;
        }
    }
    let line = Bytes::from(line);
    for monitor in host.world.clients.monitors.clone() {
        match monitor {
            // A monitor that sends commands would take the line for its reply.
            Monitor::Client(id) if Some(id) == sender => {}
            Monitor::Client(id) => host.world.push_to_client(id, Value::Status(line.clone())),
            // Lines for a core that hangs must not fill the queues that all peers share.
            Monitor::Core(core) if host.world.driver.queued_bytes(core) > QUEUED_BYTES_MAX => {}
            Monitor::Core(core) => host.send(core, MessageKind::Cores, &Message::Monitored(line.to_vec())),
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
