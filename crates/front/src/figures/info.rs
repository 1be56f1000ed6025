//! `INFO`, `ROLE` and `MODULE LIST`.

use keypact_data::Command;
use keypact_node::SessionId;
use keypact_resp::Value;

use super::listings::{self, MODULE_VERSION, MODULES};
use super::readings::Readings;
use super::row::{InfoText, Row, Scope};
use super::{Sources, sections};
use crate::cores::ledger::HostFigures;
use crate::cores::sheet::{Key, Merge, Sheet};
use crate::text::integer;

struct Section {
    title: &'static str,
    is_default: bool,
    rows: &'static [Row],
}

const SECTIONS: [Section; 16] = [
    Section { title: "Server", is_default: true, rows: sections::SERVER },
    Section { title: "Clients", is_default: true, rows: sections::CLIENTS },
    Section { title: "Memory", is_default: true, rows: sections::MEMORY },
    Section { title: "Persistence", is_default: true, rows: sections::PERSISTENCE },
    Section { title: "Stats", is_default: true, rows: sections::STATS },
    Section { title: "Replication", is_default: true, rows: sections::REPLICATION },
    Section { title: "CPU", is_default: true, rows: sections::CPU },
    Section { title: "Modules", is_default: true, rows: &[Row::Listing(listings::modules)] },
    Section { title: "Commandstats", is_default: false, rows: &[Row::Listing(listings::command_stats)] },
    Section { title: "Errorstats", is_default: true, rows: &[Row::Listing(listings::error_stats)] },
    Section { title: "Latencystats", is_default: false, rows: &[Row::Listing(listings::latency_stats)] },
    Section { title: "Cluster", is_default: true, rows: sections::CLUSTER },
    Section { title: "Keyspace", is_default: true, rows: &[Row::Listing(super::key_counts::keyspace)] },
    Section { title: "Keypact", is_default: true, rows: sections::KEYPACT },
    Section { title: "Feeds", is_default: true, rows: sections::FEEDS },
    Section { title: "Search", is_default: true, rows: sections::SEARCH },
];

/// The Sentinel port shows nothing about the data or the other clients. Only it has the section `Sentinel`, because some clients take
/// any server with that section for a Sentinel, and ask it for another address.
const SENTINEL_SECTIONS: [Section; 2] = [
    Section { title: "Server", is_default: true, rows: sections::SERVER },
    Section { title: "Sentinel", is_default: true, rows: &[Row::Listing(listings::sentinel)] },
];

/// Whether an `INFO` command asks for a section.
fn shows(command: &Command, title: &str, is_default: bool) -> bool {
    let names = |name: &str| {
        command.arguments().iter().skip(1).any(|word| word.eq_ignore_ascii_case(name.as_bytes()))
    };
    let wants_default = command.arguments().len() == 1 || names("default");
    names("all") || names("everything") || (is_default && wants_default) || names(title)
}

pub(super) fn shows_keyspace(command: &Command) -> bool {
    shows(command, "Keyspace", true)
}

/// With `host_figures`, the reply covers all cores of this node's service.
pub(crate) fn info(
    sources: &Sources<'_>,
    caller: SessionId,
    command: &Command,
    host_figures: Option<&HostFigures>,
) -> String {
    let mut readings = Readings::new(sources, Some(caller));
    readings.host_figures = host_figures;
    let sections = if readings.is_for_sentinel() { &SENTINEL_SECTIONS[..] } else { &SECTIONS };
    let mut info = InfoText { text: String::new(), scope: host_figures.map_or(Scope::Node, Scope::Host) };
    for section in sections.iter().filter(|section| shows(command, section.title, section.is_default)) {
        let separator = if info.text.is_empty() { "" } else { "\r\n" };
        info.text.extend([separator, "# ", section.title, "\r\n"]);
        for row in section.rows {
            write_row(row, &readings, &mut info);
        }
    }
    info.text
}

fn write_row(row: &Row, readings: &Readings<'_>, info: &mut InfoText<'_>) {
    match row {
        Row::Field { name, merge, read } => info.put_merged(name, *merge, read.value(readings)),
        Row::Listing(write) | Row::MergedListing(write) => write(readings, info),
    }
}

/// This core's contribution to the `INFO` of its host.
pub(crate) fn sheet(sources: &Sources<'_>) -> Sheet {
    let readings = Readings::new(sources, None);
    let mut sheet = Sheet::default();
    let mut info = InfoText { text: String::new(), scope: Scope::Recorded(&mut sheet) };
    let is_merged = |row: &&Row| !matches!(row, Row::Listing(_) | Row::Field { merge: Merge::Same, .. });
    for row in SECTIONS.iter().flat_map(|section| section.rows).filter(is_merged) {
        write_row(row, &readings, &mut info);
    }
    for (spec, counts) in readings.clients.statistics.commands() {
        for (measure, number) in counts.measures() {
            sheet.counters.add(Key::Command(spec.id.0, measure), number);
        }
    }
    for (code, count) in &readings.counters.errors {
        sheet.counters.add(Key::Error(code.clone()), *count);
    }
    sheet
}

pub(crate) fn role(sources: &Sources<'_>, caller: SessionId) -> Value {
    let readings = Readings::new(sources, Some(caller));
    sources.sentinel.role(sources.host, readings.is_for_sentinel(), integer(readings.offset()))
}

/// The reply to `MODULE LIST`.
pub(crate) fn module_list() -> Value {
    let module = |name| {
        let fields = [
            ("name", Value::bulk(name)),
            ("ver", Value::Integer(MODULE_VERSION)),
            ("path", Value::bulk("")),
            ("args", Value::Array(Vec::new())),
        ];
        Value::Map(fields.into_iter().map(|(name, value)| (Value::bulk(name), value)).collect())
    };
    Value::Array(MODULES.into_iter().map(module).collect())
}
