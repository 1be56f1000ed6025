//! Words a condition: what is wrong, what to do, on which hosts, and the next command to type.

use core::fmt;

use serde::Serialize;

use super::causes::numbered;
use super::condition::{Subject, Verdict};
use super::table::Next;
use super::template::{self, Value, shell_word};
use super::{Fields, Layout};

/// The most nodes whose places a message gives.
const NAMED_MAX: usize = 3;

/// Where a node runs. A layout from an earlier release may lack the host.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Place {
    pub node: u64,
    pub host: Option<String>,
    /// The address of its client port.
    pub address: Option<String>,
}

impl Place {
    fn of(layout: &Layout, node: u64) -> Place {
        let host = layout.hosts.iter().find(|host| host.nodes.contains(&node));
        let site = layout.sites.iter().find(|site| site.node == node);
        Place {
            node,
            host: host.map(|host| host.name.clone()),
            address: site.map(|site| site.address.clone()).filter(|address| !address.is_empty()),
        }
    }

    /// The host and port of its address.
    fn endpoint(&self) -> Option<(&str, &str)> {
        let (host, port) = self.address.as_ref()?.rsplit_once(':')?;
        Some((host.trim_matches(['[', ']']), port))
    }

    fn host_name(&self) -> Option<&str> {
        self.host.as_deref().or_else(|| Some(self.endpoint()?.0))
    }

    /// As in `on host db3 at 10.0.0.3:7001`.
    fn describe(&self) -> Option<String> {
        let address_host = self.endpoint().map(|(host, _)| host);
        let host = self.host.as_deref().filter(|host| Some(*host) != address_host);
        match (host, &self.address) {
            (Some(host), Some(address)) => Some(format!("on host {host} at {address}")),
            (Some(host), None) => Some(format!("on host {host}")),
            (None, Some(address)) => Some(format!("at {address}")),
            (None, None) => None,
        }
    }
}

/// The parts of a message. Its `Display` joins them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Message {
    /// What is wrong.
    pub problem: String,
    /// What to do. It may be empty.
    pub advice: String,
    /// The nodes that it concerns, beginning with the one at fault.
    pub places: Vec<Place>,
    pub next_command: String,
    /// The host on which to type that command, if it matters.
    pub next_host: Option<String>,
}

impl Message {
    pub(super) fn new(layout: &Layout, subject: &Subject<'_>, verdict: &Verdict) -> Message {
        let others = verdict.fields.nodes.iter().copied().filter(|node| Some(*node) != verdict.node);
        let places: Vec<Place> =
            verdict.node.into_iter().chain(others).map(|node| Place::of(layout, node)).collect();
        let lookup = |name: &str| match name {
            "node" => verdict.node.map(Value::Number),
            "first_node" => places.first().map(|place| Value::Number(place.node)),
            "redis_cli" => places.first().and_then(redis_cli).map(Value::Words),
            // A client's node is the last that a stall concerns.
            "client_redis_cli" => places.last().and_then(redis_cli).map(Value::Words),
            "keyspace" => subject.keyspace().map(|name| Value::Text(name.to_owned())),
            "partition" => subject.partition_name().map(Value::Text),
            _ => field(&verdict.fields, name),
        };
        let wording = verdict.case.wording();
        let runbook = verdict.case.kind().runbook();
        let (command, host) = match wording.next {
            Next::Anywhere(command) => (template::command(command, &lookup), None),
            Next::OnHost(command) => {
                (template::command(command, &lookup), places.first().and_then(Place::host_name))
            }
            Next::Runbook => (None, None),
        };
        // A node of another release may report other fields than this template has.
        let meaning = || runbook.meaning.trim_end_matches('.').to_owned();
        Message {
            problem: template::sentence(wording.problem, &lookup).unwrap_or_else(meaning),
            advice: template::sentence(wording.advice, &lookup).unwrap_or_default(),
            next_host: host.filter(|_| command.is_some()).map(str::to_owned),
            next_command: command.unwrap_or_else(|| format!("keypact runbook {}", runbook.kind)),
            places,
        }
    }

    /// The problem and the advice, without places and the next command.
    pub fn brief(&self) -> String {
        if self.advice.is_empty() {
            return self.problem.clone();
        }
        format!("{}; {}", self.problem, self.advice)
    }

    /// Appends text to the advice, or to the problem if there is none.
    pub(super) fn append(&mut self, text: &str) {
        let last = if self.advice.is_empty() { &mut self.problem } else { &mut self.advice };
        last.push_str(text);
    }
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.brief())?;
        let known: Vec<(u64, String)> =
            self.places.iter().filter_map(|place| Some((place.node, place.describe()?))).collect();
        for (position, (node, place)) in known.iter().take(NAMED_MAX).enumerate() {
            match position {
                0 => write!(f, "; node {node} is {place}")?,
                _ => write!(f, ", node {node} {place}")?,
            }
        }
        if known.len() > NAMED_MAX {
            write!(f, ", and {} more", known.len() - NAMED_MAX)?;
        }
        match &self.next_host {
            Some(host) => write!(f, "; next, on {host}, run `{}`", self.next_command),
            None => write!(f, "; next, run `{}`", self.next_command),
        }
    }
}

fn redis_cli(place: &Place) -> Option<String> {
    let (host, port) = place.endpoint()?;
    Some(format!("redis-cli -h {} -p {}", shell_word(host), shell_word(port)))
}

/// The description of a client that is still connected begins as its line in `CLIENT LIST` does.
fn client_id(client: &str) -> Option<u64> {
    let (id, _) = client.strip_prefix("id=")?.split_once(' ')?;
    id.parse().ok()
}

fn field(fields: &Fields, name: &str) -> Option<Value> {
    let text = match name {
        "value" => return fields.value.map(Value::Number),
        "limit" => return fields.limit.map(Value::Number),
        "via" => return fields.via.map(Value::Number),
        "nodes" => return (!fields.nodes.is_empty()).then(|| Value::Text(numbered(&fields.nodes))),
        "client_id" => return client_id(fields.client.as_ref()?).map(Value::Number),
        "key" => &fields.key,
        "command" => &fields.command,
        "client" => &fields.client,
        "reader" => &fields.reader,
        "entry" => &fields.entry,
        "proposal" => &fields.proposal,
        "detail" => &fields.detail,
        _ => return None,
    };
    text.clone().map(Value::Text)
}
