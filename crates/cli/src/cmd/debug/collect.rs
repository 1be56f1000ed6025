//! Asks all nodes at the same time, so that those that are down cost one timeout together.

use std::thread::{self, ScopedJoinHandle};
use std::time::Duration;

use keypact_client::Value;
use keypact_migrate::host::Stream;
use keypact_migrate::secrets::conceal;
use serde_json::Value as Json;

use super::history::{self, Console};
use super::redact;
use crate::cmd::keyspace::render::to_json;
use crate::connect::explain;
use crate::output::note;
use crate::probe::{Answer, Asking, Channel, Member};

/// One file of the bundle.
pub(super) struct Part {
    /// `None` for the cluster as a whole.
    node: Option<u64>,
    file: &'static str,
    pub(super) description: &'static str,
    /// The redacted text, or why there is none.
    pub(super) contents: Result<String, String>,
}

impl Part {
    pub(super) fn path(&self) -> String {
        match self.node {
            Some(node) => format!("node-{node}/{}", self.file),
            None => format!("cluster/{}", self.file),
        }
    }
}

/// A read-only command, and the file that is made of its reply.
struct Source {
    file: &'static str,
    description: &'static str,
    command: &'static str,
    redact: fn(&Json) -> String,
}

const STATUS: Source = Source {
    file: "status.json",
    description: "The node's view of the members, its replicas and the cluster's health",
    // Earlier releases ignore the option.
    command: "KEYPACT STATUS REDACTED",
    redact: redact::document,
};

#[rustfmt::skip]
const OF_NODE: [Source; 5] = [
    Source { file: "info.txt", description: "The reply to INFO", command: "INFO everything", redact: redact::info },
    Source { file: "settings.json", description: "The settings that CONFIG GET shows", command: "CONFIG GET *", redact: redact::settings },
    Source { file: "metrics.txt", description: "The metrics, as OpenMetrics text", command: "METRICS", redact: redact::metrics },
    Source { file: "slowlog.json", description: "Slow commands, without arguments", command: "SLOWLOG GET 128", redact: redact::slow_log },
    Source { file: "transactions.json", description: "Counts of transactions across partitions", command: "TXN INFO", redact: redact::document },
];

#[rustfmt::skip]
const OF_CLUSTER: [Source; 3] = [
    Source { file: "keyspaces.json", description: "The keyspaces and their policies", command: "KEYSPACE LIST", redact: redact::document },
    Source { file: "nodes.json", description: "The nodes, as the catalog's leader sees them", command: "KEYSPACE NODES", redact: redact::document },
    Source { file: "moves.json", description: "Running moves and changes of keyspaces", command: "KEYSPACE MOVES", redact: redact::document },
];

impl Source {
    fn part(&self, node: Option<u64>, reply: Result<Json, String>) -> Part {
        let contents = reply
            .map(|reply| (self.redact)(&reply))
            .map_err(|reason| conceal(Stream::Error, &reason).into_owned());
        Part { node, file: self.file, description: self.description, contents }
    }
}

/// A connection, or why it has ended. After a timeout, a late reply would be taken for the next command's.
struct Session<'a> {
    address: &'a str,
    connection: Result<Channel, String>,
}

impl<'a> Session<'a> {
    /// A failure to connect shows in the first call.
    fn new(address: &'a str, opened: Result<Channel, String>) -> Session<'a> {
        let greeted = opened.and_then(|mut channel| {
            channel.use_resp3().map_err(|error| error.to_string())?;
            Ok(channel)
        });
        Session { address, connection: greeted.map_err(|error| explain(address, &error)) }
    }

    fn call(&mut self, command: &str) -> Result<Json, String> {
        let words: Vec<&[u8]> = command.split(' ').map(str::as_bytes).collect();
        match self.connection.as_mut().map_err(|reason| reason.clone())?.call(&words) {
            // Only the code is kept where the text could name the user.
            Ok(Value::Error(error)) if error.code == "NOPERM" => {
                Err(format!("NOPERM this user may not run {command}"))
            }
            Ok(Value::Error(error)) => Err(format!("{command} failed: {error}")),
            Ok(Value::Verbatim { text, .. }) => Ok(String::from_utf8_lossy(&text).into()),
            Ok(reply) => Ok(to_json(&reply)),
            Err(error) => {
                let reason = format!("{} does not answer: {error}", self.address);
                self.connection = Err(reason.clone());
                Err(reason)
            }
        }
    }

    /// Ends the session if the address belongs to another node by now.
    fn status(&mut self, cluster: &str, node: u64) -> Result<Json, String> {
        let reply = self.call(STATUS.command)?;
        let status: Json = serde_json::from_str(reply.as_str().unwrap_or_default()).unwrap_or_default();
        if status["cluster"] == cluster && status["node"] == node {
            return Ok(status);
        }
        let reason = format!("something other than node {node} answers at {}", self.address);
        self.connection = Err(reason.clone());
        Err(reason)
    }
}

fn node_parts(asking: &Asking, first: &Answer, member: &Member) -> Vec<Part> {
    let node = Some(member.id);
    let mut session = Session::new(first.address_of(member), asking.open_member(first, member));
    let mut parts = vec![STATUS.part(node, session.status(&first.cluster, member.id))];
    parts.extend(OF_NODE.iter().map(|source| source.part(node, session.call(source.command))));
    let outcome = if session.connection.is_ok() { "collected" } else { "does not answer" };
    note(format!("node {}: {outcome}", member.id));
    parts
}

fn history_parts(node: u64, history: Result<Json, String>) -> [Part; 2] {
    let part = |file, description, redact: fn(&Json) -> String| {
        let contents = history.as_ref().map(redact).map_err(String::clone);
        Part { node: Some(node), file, description, contents }
    };
    [
        part("events.json", "Recent events, such as elections", |history| redact::events(&history["events"])),
        part("samples.json", "Recent load, latency, memory and disk space", |history| {
            redact::document(&history["samples"])
        }),
    ]
}

fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Every part of the bundle, also those that could not be read.
pub(super) fn cluster(asking: &Asking, first: &Answer, timeout: Duration) -> Vec<Part> {
    thread::scope(|scope| {
        // Each has its own connection, because without a quorum each may wait for the catalog.
        let of_cluster = OF_CLUSTER.each_ref().map(|source| {
            scope.spawn(|| {
                let mut session =
                    Session::new(&first.address, asking.open(&first.address).map(Channel::from));
                source.part(None, session.call(source.command))
            })
        });
        let of_nodes: Vec<_> =
            first.nodes.iter().map(|member| scope.spawn(|| node_parts(asking, first, member))).collect();
        let histories = match Console::new(asking, timeout) {
            Ok(console) => history::of_all(&console, asking, first),
            Err(reason) => vec![Err(reason); first.nodes.len()],
        };
        let mut parts = Vec::from(of_cluster.map(join));
        for ((member, thread), history) in first.nodes.iter().zip(of_nodes).zip(histories) {
            parts.extend(join(thread));
            parts.extend(history_parts(member.id, history));
        }
        parts
    })
}
