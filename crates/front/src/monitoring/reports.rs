//! What one node reports to the node that serves the console. Reports are unfiltered; the routes apply the viewer's permissions.

use std::cmp::Reverse;

use keypact_data::Command;
use keypact_node::internal::Feature;
use serde::{Deserialize, Serialize};

use super::Monitoring;
use super::counts::Details;
use crate::connection::Connection;
use crate::host::{Host, description};
use crate::statistics::command_log;
use crate::text::json;

/// The most clients that a node lists: those that have sent the most commands.
const CLIENTS_MAX: usize = 200;
/// The newest entries of the slow log are reported, up to this many and this much text.
const SLOW_COMMANDS_MAX: &[u8] = b"128";
const SLOW_BYTES_MAX: usize = 256 << 10;
/// Of a client's name or library.
const LABEL_BYTES_MAX: usize = 128;

/// Variants are encoded by position: only append.
#[derive(Clone, Serialize, Deserialize)]
pub enum Question {
    Counts,
    SlowLog,
    /// Those with this text in their name, user, address or library.
    Clients(String),
    Past {
        minutes: u64,
    },
    /// Who holds the memory account, and who waits.
    Account,
}

impl Question {
    /// What the cluster must support before peers are asked.
    pub(super) fn feature(&self) -> Feature {
        if matches!(self, Question::Account) { Feature::AccountReports } else { Feature::ConsoleReports }
    }
}

#[derive(Serialize, Deserialize)]
pub struct CountsReport {
    pub recent: Details,
    pub lifetime: Details,
}

#[derive(Serialize, Deserialize)]
pub struct SlowLog {
    pub now_ms: u64,
    /// Negative if the log is off.
    pub threshold_us: i64,
    /// Newest first.
    pub entries: Vec<SlowEntry>,
}

/// As in `SLOWLOG GET`: id, Unix seconds, microseconds, arguments, and the client's address and name.
pub(super) type SlowEntry = (u64, u64, u64, Vec<String>, String, String);

#[derive(Serialize)]
struct ClientList {
    connected: usize,
    matching: usize,
    clients: Vec<Client>,
}

/// Part of what `CLIENT LIST` shows.
#[derive(Serialize)]
struct Client {
    /// JavaScript would round a number.
    id: String,
    address: String,
    name: String,
    user: String,
    library: String,
    flags: String,
    database: u8,
    age_s: u64,
    idle_s: u64,
    last_command: &'static str,
    commands: u64,
    output_bytes: usize,
}

/// In JSON.
pub(super) fn answer(host: &mut Host, monitoring: &Monitoring, question: &Question) -> String {
    match question {
        Question::Counts => serde_json::to_string(&CountsReport {
            recent: monitoring.sampler.recent(),
            lifetime: monitoring.sampler.lifetime(),
        }),
        Question::Account => serde_json::to_string(&host.node.account_figures(host.platform.now_ns())),
        Question::SlowLog => serde_json::to_string(&slow_log(host)),
        Question::Clients(text) => serde_json::to_string(&client_list(host, text)),
        Question::Past { minutes } => {
            serde_json::to_string(&monitoring.day.past(*minutes, host.platform.now_ns()))
        }
    }
    .expect("all map keys are strings")
}

fn slow_log(host: &mut Host) -> SlowLog {
    let logs = &mut host.world.clients.statistics.command_logs;
    let get = Command::from_parts(&[b"SLOWLOG", b"GET", SLOW_COMMANDS_MAX]).expect("it is in the table");
    let reply = logs.execute("get", &get).expect("its arguments are valid");
    let mut bytes = 0;
    let mut entries = Vec::new();
    for item in json::items(reply) {
        let Ok(entry) = serde_json::from_value::<SlowEntry>(json::from_reply(&item)) else { continue };
        let (.., words, _, name) = &entry;
        bytes += name.len() + words.iter().map(String::len).sum::<usize>();
        if bytes > SLOW_BYTES_MAX {
            break;
        }
        entries.push(entry);
    }
    SlowLog { now_ms: host.platform.wall_ms(), threshold_us: logs.0[command_log::SLOW].threshold, entries }
}

/// O(connections).
fn client_list(host: &Host, text: &str) -> ClientList {
    let wanted = json::parse_name(text);
    let has = |field: &[u8]| memchr::memmem::find(field, &wanted).is_some();
    let matches = |it: &&Connection| {
        has(&it.profile.name)
            || has(it.profile.user_name())
            || has(&it.library_name)
            || has(it.address.to_string().as_bytes())
    };
    let mut found: Vec<&Connection> = host.world.clients.iter().filter(matches).collect();
    let matching = found.len();
    if matching > CLIENTS_MAX {
        found.select_nth_unstable_by_key(CLIENTS_MAX, |it| (Reverse(it.answered()), it.number));
        found.truncate(CLIENTS_MAX);
    }
    let seconds_since = |ns: u64| host.platform.now_ns().saturating_sub(ns) / 1_000_000_000;
    let label = |bytes: &[u8]| json::shortened_name(bytes, LABEL_BYTES_MAX);
    let describe = |it: &Connection| Client {
        id: it.number.to_string(),
        address: it.address.to_string(),
        name: label(&it.profile.name),
        user: label(it.profile.user_name()),
        library: format!("{} {}", label(&it.library_name), label(&it.library_version)).trim().to_owned(),
        flags: description::flags(host, it),
        database: it.profile.database,
        age_s: seconds_since(it.created_ns),
        idle_s: seconds_since(it.active_ns),
        last_command: it.last_command,
        commands: it.answered(),
        output_bytes: it.output_bytes(),
    };
    ClientList {
        connected: host.world.clients.len(),
        matching,
        clients: found.into_iter().map(describe).collect(),
    }
}
