//! A connection that is opened on demand, and whose replies are values.
//!
//! An error is either [`permanent`] or worth another try. After an I/O error, the next call connects to the next address.

use std::fmt::{Display, Write};
use std::io;
use std::time::Duration;

use bytes::BytesMut;
use keypact_node::internal::sorted::SortedMap;
use keypact_resp::{Limits, Value, ValueParser, encode_bulk, encode_command};

use super::peer::Peer;
use super::topology::Topology;
use crate::clock::Clock;
use crate::server::Server;

const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// The server's clock is read again after this long.
const CLOCK_LIFETIME: Duration = Duration::from_secs(60);
pub(super) const TRANSIENT: [&str; 11] = [
    "UNCERTAIN",
    "TRYAGAIN",
    "CLUSTERDOWN",
    "LOADING",
    "BUSY",
    "MASTERDOWN",
    "MOVED",
    "ASK",
    "LOST",
    "READONLY",
    "NOREPLICAS",
];

/// Whatever Redis can send.
pub(super) const LIMITS: Limits = Limits {
    max_arguments: u32::MAX as usize,
    max_bulk_bytes: u32::MAX as usize,
    max_inline_bytes: 64 << 10,
    max_command_bytes: u32::MAX as usize,
    authenticated: true,
};

pub(super) fn permanent(reason: impl Display) -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, reason.to_string())
}

pub(crate) fn is_permanent(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::Unsupported
}

pub(super) fn is_transient(reply: &Value) -> bool {
    matches!(reply, Value::Error(error) if TRANSIENT.contains(&&*error.code))
}

/// The error in a reply, or in one element of it.
pub(super) fn error_in(reply: &Value) -> Option<String> {
    match reply {
        Value::Error(error) => Some(error.to_string().replace(char::is_control, " ")),
        reply => items(reply).iter().find_map(error_in),
    }
}

/// Empty unless the value is an array.
pub(crate) fn items(value: &Value) -> &[Value] {
    if let Value::Array(items) = value { items } else { &[] }
}

/// Empty unless the value is a string.
pub(crate) fn bytes(value: &Value) -> &[u8] {
    value.as_bytes().unwrap_or_default()
}

pub(crate) fn text(value: &Value) -> String {
    String::from_utf8_lossy(bytes(value)).into_owned()
}

pub(crate) fn integer(value: &Value) -> Option<i64> {
    if let Value::Integer(number) = value { Some(*number) } else { None }
}

pub(super) fn number<T: std::str::FromStr>(digits: &[u8]) -> Option<T> {
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// Null if the array has no such element.
pub(super) fn item(value: &Value, index: usize) -> &Value {
    items(value).get(index).unwrap_or(&Value::Null)
}

/// Looks up a name in a flat array of names and values. Null if it is missing.
pub(crate) fn field<'a>(map: &'a Value, name: &str) -> &'a Value {
    let pair = items(map).as_chunks::<2>().0.iter().find(|pair| bytes(&pair[0]) == name.as_bytes());
    pair.map_or(&Value::Null, |pair| &pair[1])
}

/// Looks up a name in the reply to `INFO`.
pub(crate) fn info_field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

/// Empty if the server is not Keypact, or has refused `INFO`.
pub(super) fn cluster_id_in(info: &str) -> &str {
    info_field(info, "keypact_cluster_id").unwrap_or_default()
}

/// What Keypact tells a user who may not read `proto-max-bulk-len`.
pub(super) fn value_limit_in(info: &str) -> Option<usize> {
    info_field(info, "keypact_value_limit_bytes")?.parse().ok()
}

/// Encoded commands.
#[derive(Default)]
pub(super) struct Pipeline {
    pub(super) bytes: BytesMut,
    pub(super) count: usize,
}

impl Pipeline {
    pub(super) fn push(&mut self, command: &[&[u8]]) {
        encode_command(command, &mut self.bytes);
        self.count += 1;
    }

    pub(super) fn push_all<'a>(&mut self, command: impl ExactSizeIterator<Item = &'a [u8]>) {
        write!(self.bytes, "*{}\r\n", command.len()).expect("the buffer grows");
        command.for_each(|argument| encode_bulk(argument, &mut self.bytes));
        self.count += 1;
    }
}

/// One connection, which must be dropped after an error.
pub(crate) struct Connection {
    peer: Peer,
    input: BytesMut,
    parser: ValueParser,
    database: u64,
}

impl Connection {
    /// A server that is silent for `timeout` counts as failed.
    pub(crate) fn new(peer: Peer, timeout: Duration) -> io::Result<Connection> {
        peer.set_timeout(timeout)?;
        Ok(Connection { peer, input: BytesMut::new(), parser: ValueParser::new(LIMITS), database: 0 })
    }

    /// Sends the commands and returns all their replies.
    pub(crate) fn exchange(&mut self, commands: &Pipeline) -> io::Result<Vec<Value>> {
        self.peer.send_encoded(&commands.bytes)?;
        let mut replies = Vec::with_capacity(commands.count);
        while replies.len() < commands.count {
            match self.parser.next(&mut self.input).map_err(io::Error::other)? {
                Some(reply) => replies.push(reply),
                None if self.peer.read_into(&mut self.input)? => {}
                None => return Err(io::Error::other("the server does not answer")),
            }
        }
        Ok(replies)
    }
}

pub(crate) struct Link {
    server: Server,
    /// In a Redis Cluster, the link leads to the current primary of this slot.
    slot: Option<u16>,
    timeout: Duration,
    connection: Option<Connection>,
    has_absolute_deadlines: Option<bool>,
    clock: Option<Clock>,
    /// The ids of the discovered nodes, by their advertised addresses.
    nodes: SortedMap<String, u64>,
}

impl Link {
    pub(crate) fn new(server: &Server, slot: Option<u16>) -> Link {
        Link {
            server: server.clone(),
            slot,
            timeout: REPLY_TIMEOUT,
            connection: None,
            has_absolute_deadlines: None,
            clock: None,
            nodes: SortedMap::new(),
        }
    }

    pub(crate) fn with_timeout(self, timeout: Duration) -> Link {
        Link { timeout, ..self }
    }

    /// A new connection to the same server.
    pub(super) fn dial(&self) -> io::Result<Peer> {
        let Some(slot) = self.slot else { return self.server.connect() };
        let topology = Topology::of_cluster(&mut Link::new(&self.server, None))?;
        let shard = topology.shards.iter().find(|shard| shard.has_slot(slot));
        let shard = shard.ok_or_else(|| io::Error::other(format!("no node serves slot {slot}")))?;
        self.server.at(&shard.primary).connect()
    }

    pub(super) fn address(&self) -> &str {
        &self.server.addresses[0]
    }

    pub(crate) fn server(&self) -> &Server {
        &self.server
    }

    /// Adds the other nodes of a Keypact cluster to the addresses. Returns whether the user may list them.
    ///
    /// From then on the link connects only to that cluster. An address that a node advertises may lead elsewhere from here, and
    /// a cluster may be reinstalled at its old address.
    pub(crate) fn discover_nodes(&mut self) -> io::Result<bool> {
        if self.server.cluster_id.is_none() {
            let info = text(&self.call(&[b"INFO", b"server"])?);
            self.server.cluster_id = Some(cluster_id_in(&info).to_owned());
        }
        let nodes = self.call(&[b"CLUSTER", b"NODES"])?;
        for line in text(&nodes).lines() {
            let mut fields = line.split([' ', '@']);
            let (Some(name), Some(endpoint)) = (fields.next(), fields.next()) else { continue };
            let address = match endpoint.rsplit_once(':') {
                Some((host, port)) if host.contains(':') => format!("[{host}]:{port}"),
                _ => endpoint.to_owned(),
            };
            if let Ok(node) = u64::from_str_radix(name, 16) {
                self.nodes.insert(address.clone(), node);
            }
            if !self.server.addresses.contains(&address) {
                self.server.probe(&address);
                self.server.addresses.push(address);
            }
        }
        Ok(!matches!(nodes, Value::Error(error) if error.code == "NOPERM"))
    }

    /// Has the node that advertises this address run a command, by way of the node at which this link ends.
    ///
    /// Returns `None` unless that address is known to be of no use from here, and the node has answered without an error.
    pub(crate) fn relay(&mut self, address: &str, command: &[&[u8]]) -> Option<Value> {
        if !self.server.reachability.has_failed(&self.server.destination(address)) {
            return None;
        }
        let node = self.nodes.get(address)?.to_string();
        let prefix: [&[u8]; 3] = [b"KEYPACT", b"RELAY", node.as_bytes()];
        self.call(&[&prefix, command].concat()).ok().filter(|reply| error_in(reply).is_none())
    }

    pub(super) fn disconnect(&mut self) {
        self.connection = None;
    }

    /// The next call tries the current address last.
    pub(crate) fn move_to_next_address(&mut self) {
        self.connection = None;
        self.server.addresses.rotate_left(1);
    }

    fn run<T>(&mut self, action: impl FnOnce(&mut Connection) -> io::Result<T>) -> io::Result<T> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => Connection::new(self.dial()?, self.timeout)?,
        };
        let result = action(&mut connection);
        match result {
            Ok(_) => self.connection = Some(connection),
            Err(_) => self.move_to_next_address(),
        }
        result
    }

    /// Sends the commands and returns all their replies. Fails if one is a transient error.
    pub(super) fn exchange(&mut self, commands: &Pipeline) -> io::Result<Vec<Value>> {
        let mut is_in_doubt = false;
        let result = self.run(|connection| {
            let replies = connection.exchange(commands).inspect_err(|_| is_in_doubt = true)?;
            is_in_doubt =
                replies.iter().any(|reply| matches!(reply, Value::Error(error) if error.code == "UNCERTAIN"));
            match replies.iter().find(|reply| is_transient(reply)).and_then(error_in) {
                Some(error) => Err(io::Error::other(error)),
                None => Ok(replies),
            }
        });
        if is_in_doubt {
            self.server.note_unknown_outcome();
        }
        result
    }

    /// As [`Link::exchange`], in a database. Any other error reply is permanent.
    pub(super) fn require_all(&mut self, database: u64, commands: &Pipeline) -> io::Result<Vec<Value>> {
        self.select(database)?;
        let replies = self.exchange(commands)?;
        let error = replies.iter().find_map(error_in);
        error.map_or(Ok(replies), |error| Err(permanent(format!("{}: {error}", self.address()))))
    }

    pub(crate) fn call(&mut self, command: &[&[u8]]) -> io::Result<Value> {
        let mut commands = Pipeline::default();
        commands.push(command);
        Ok(self.exchange(&commands)?.remove(0))
    }

    /// An error reply that is not transient is permanent.
    pub(super) fn require(&mut self, command: &[&[u8]]) -> io::Result<Value> {
        let (reply, name) = (self.call(command)?, command[0].escape_ascii());
        error_in(&reply).map_or(Ok(reply), |error| {
            Err(permanent(format!("{name} failed at {}: {error}", self.address())))
        })
    }

    pub(super) fn info(&mut self, section: &str) -> io::Result<String> {
        self.require(&[b"INFO", section.as_bytes()]).map(|reply| text(&reply))
    }

    /// Whether the server has `PEXPIRETIME`, which came with Redis 7.0.
    pub(super) fn has_absolute_deadlines(&mut self) -> io::Result<bool> {
        if self.has_absolute_deadlines.is_none() {
            let info = self.info("server")?;
            let major = info_field(&info, "redis_version").and_then(|version| version.split('.').next());
            self.has_absolute_deadlines = Some(!matches!(major, Some("2" | "3" | "4" | "5" | "6")));
        }
        Ok(self.has_absolute_deadlines == Some(true))
    }

    /// The server's Unix time, if it tells it. It is read on another connection, and an earlier reading serves while that fails.
    pub(crate) fn now_ms(&mut self) -> io::Result<Option<i64>> {
        if self.clock.is_none_or(|clock| clock.age() >= CLOCK_LIFETIME) {
            self.clock = match (self.dial().and_then(|mut peer| Clock::read(&mut peer)), self.clock) {
                (Ok(None) | Err(_), Some(earlier)) => Some(earlier.renewed()),
                (read, _) => read?,
            };
        }
        Ok(self.clock.map(Clock::now_ms))
    }

    /// Holds until the next error.
    pub(super) fn select(&mut self, database: u64) -> io::Result<()> {
        if self.run(|connection| Ok(connection.database))? != database {
            self.require(&[b"SELECT", database.to_string().as_bytes()]).inspect_err(|_| self.disconnect())?;
            self.run(|connection| Ok(std::mem::replace(&mut connection.database, database)))?;
        }
        Ok(())
    }

    /// The databases that hold keys, or the only one that is wanted.
    pub(super) fn databases(&mut self, only: Option<u64>) -> io::Result<Vec<u64>> {
        if let Some(database) = only {
            return Ok(vec![database]);
        }
        self.run(|connection| {
            let databases = connection.peer.key_counts(None)?;
            connection.peer.require(&[b"SELECT", connection.database.to_string().as_bytes()])?;
            Ok(databases.into_keys().collect())
        })
    }

    /// Passes the keys of a database to `visit`, a page at a time. `options` are those of `SCAN`.
    pub(super) fn scan(
        &mut self,
        database: u64,
        options: &[&[u8]],
        mut visit: impl FnMut(&mut Link, Vec<Vec<u8>>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut cursor = b"0".to_vec();
        loop {
            self.select(database)?;
            let page = self.require(&[&[b"SCAN", &cursor[..], b"COUNT", b"2000"], options].concat())?;
            visit(self, items(item(&page, 1)).iter().map(|key| bytes(key).to_vec()).collect())?;
            cursor = bytes(item(&page, 0)).to_vec();
            if cursor == b"0" {
                return Ok(());
            }
        }
    }
}
