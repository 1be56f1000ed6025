//! A `sentinel.conf`. It changes nothing, because its password and users are those of the Sentinel and not of the data.

use keypact_node::internal::sorted::SortedMap;

use super::files::{Directive, last};
use super::report::{Outcome, Report};

const DEFAULT_PORT: u16 = 26_379;

/// The name in `sentinel monitor NAME HOST PORT QUORUM`.
fn monitored(directive: &Directive) -> Option<String> {
    match &directive.arguments[..] {
        [option, name, ..] if directive.name == "sentinel" && option.eq_ignore_ascii_case(b"monitor") => {
            Some(name.escape_ascii().to_string())
        }
        _ => None,
    }
}

pub(super) fn is_of_a_sentinel(directives: &[Directive]) -> bool {
    directives.iter().any(|directive| monitored(directive).is_some())
}

/// Leaves out a name that would keep a node from starting.
fn add_name(names: &mut Vec<String>, name: String) -> (Outcome, &'static str) {
    let mut options = keypact_server::SentinelOptions::default();
    options.names = names.iter().cloned().chain([name]).collect();
    if !options.has_valid_names() {
        return (
            Outcome::Ignored,
            "`sentinel_names` takes 64 different names of 256 bytes, without spaces or commas",
        );
    }
    *names = options.names;
    (Outcome::Manual, "add the name to `sentinel_names` on each node")
}

/// Lists the node settings that take the Sentinel's place.
pub(super) fn list(directives: &[Directive], report: &mut Report) {
    let (mut names, mut others) = (Vec::new(), SortedMap::new());
    for directive in directives {
        if let Some(name) = monitored(directive) {
            let title = format!("sentinel monitor {name}");
            let (outcome, detail) = add_name(&mut names, name);
            report.add(directive, &title, outcome, detail);
        } else {
            others.insert(directive.title(), directive);
        }
    }
    for (title, directive) in others {
        let (outcome, detail) = match title {
            "bind" | "port" | "tls-port" => (Outcome::Manual, "set `sentinel` on each node"),
            "requirepass" => (Outcome::Manual, "set `sentinel_password` on each node"),
            "user" | "aclfile" => {
                (Outcome::Manual, "the `sentinel` address has no users, only `sentinel_password`")
            }
            _ => (Outcome::Ignored, "the nodes answer as Sentinels, and fail over by themselves"),
        };
        report.add(directive, title, outcome, detail);
    }
    let port_of = |name| last(directives, name)?.value().parse::<u16>().ok().filter(|port| *port != 0);
    let port = port_of("tls-port").or_else(|| port_of("port")).unwrap_or(DEFAULT_PORT);
    report.add_node_setting(format!("sentinel_names = {names:?}"));
    report.add_node_setting(format!("sentinel = \"[::]:{port}\""));
}
