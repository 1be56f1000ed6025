//! Carries a follower's connections to the nodes, each as one simulated client, and does the server's part.
//!
//! The simulator's nodes lack the server, which answers `PING`, `INFO` and the like. Such a command travels as a `READWRITE`, so that it
//! fails with its node, and then gets the server's reply. A connection on which a reply is overdue is reset.

use std::sync::Arc;

use bytes::BytesMut;
use keypact_data::Command;
use keypact_data::internal::Owner;
use keypact_migrate::server::{Credentials, Server};
use keypact_protocol::NodeId;
use keypact_resp::{CommandParser, Limits, Value, Version};
use keypact_simulator::Random;

use super::socket::Pipe;
use crate::clients::{Answer, Client, parse_command};
use crate::cluster::swarm::workloads::COMMAND_TIMEOUT_MS;
use crate::scenarios::members;

/// Further connections are refused.
pub(super) const CONNECTIONS: usize = 16;
const TIMEOUT_SETTING: &str = "keypact-command-timeout-ms";
const INFO: &str = "# Server\r\nredis_version:8.8.0\r\nkeypact_version:simulated\r\nkeypact_cluster_id:simulated\r\n\
                    cluster_enabled:0\r\nmaxmemory_policy:noeviction\r\n";

/// The cluster as a command line names it: by all nodes, in any order.
pub(super) fn cluster(nodes: u64, random: &mut Random) -> Server {
    let mut addresses: Vec<String> = members(nodes as usize).into_iter().map(|member| member.resp).collect();
    random.shuffle(&mut addresses);
    Server::new(addresses, Credentials::default(), None)
}

/// `None` for a command that the node answers. `clients` is the node's list of connections, and `own_name` the caller's name.
fn server_reply(command: &Command, clients: &str, own_name: &mut String) -> Option<Value> {
    (command.spec().owner() == Some(Owner::Server)).then(|| match command.spec().name {
        "ping" => Value::Simple("PONG"),
        "info" => Value::bulk(INFO),
        "client|list" => Value::bulk(clients.to_owned()),
        "client|setname" => {
            *own_name = String::from_utf8_lossy(command.argument(2).unwrap_or_default()).into_owned();
            Value::ok()
        }
        "config|get" if command.argument(2) == Some(TIMEOUT_SETTING.as_bytes()) => {
            Value::Array(vec![Value::bulk(TIMEOUT_SETTING), Value::bulk(COMMAND_TIMEOUT_MS.to_string())])
        }
        "config|get" => Value::Array(Vec::new()),
        "command|info" => Value::Array(vec![Value::Array(vec![Value::bulk("known")])]),
        name => panic!("a follower has sent {name}, whose server is not simulated"),
    })
}

struct Connection {
    pipe: Arc<Pipe>,
    node: NodeId,
    name: String,
    input: BytesMut,
    parser: CommandParser,
    is_open: bool,
    /// Its client is about to act, or has a call in flight.
    is_busy: bool,
    /// For each command in flight, the reply that replaces the node's.
    own_replies: Vec<Option<Value>>,
}

#[derive(Default)]
pub(super) struct Gateway([Option<Connection>; CONNECTIONS]);

impl Gateway {
    pub(super) fn accept(&mut self, pipe: Arc<Pipe>, nodes: u64) {
        let member = members(nodes as usize).into_iter().find(|member| member.resp == pipe.address);
        let node = member.expect("a follower connects only to the addresses that it was given").node_id();
        let Some(slot) = self.0.iter_mut().find(|slot| slot.is_none()) else { return pipe.reset() };
        let (input, parser) = (BytesMut::new(), CommandParser::new(Limits::default()));
        *slot = Some(Connection {
            pipe,
            node,
            name: String::new(),
            input,
            parser,
            is_open: false,
            is_busy: false,
            own_replies: Vec::new(),
        });
    }

    /// The connections whose clients must now [`act`](Gateway::act).
    pub(super) fn take_ready(&mut self) -> impl Iterator<Item = usize> {
        self.0.iter_mut().enumerate().filter_map(|(slot, connection)| {
            let connection = connection.as_mut().filter(|connection| !connection.is_busy)?;
            connection.is_busy = connection.pipe.has_requests() || connection.pipe.is_closed();
            connection.is_busy.then_some(slot)
        })
    }

    /// Whether the connection is about to replace or delete keys outside a transaction.
    pub(super) fn is_copying(&self, slot: usize) -> bool {
        let pipe = self.0[slot].as_ref().map(|connection| &connection.pipe);
        pipe.is_some_and(|pipe| pipe.requests_contain(b"UNLINK") && !pipe.requests_contain(b"MULTI"))
    }

    /// The named connections at the node of this one. As in a server, a closed connection stays until its commands have ended.
    fn list_clients(&self, slot: usize) -> String {
        let node = self.0[slot].as_ref().map(|connection| connection.node);
        let named =
            self.0.iter().flatten().filter(|other| Some(other.node) == node && !other.name.is_empty());
        named.flat_map(|other| ["id=0 name=", &other.name, " db=0\n"]).collect()
    }

    /// Sends what the follower has written, or closes the connection.
    pub(super) fn act(&mut self, slot: usize, client: &mut Client<'_, ()>, timeout_ns: u64) {
        let clients = self.list_clients(slot);
        let connection = self.0[slot].as_mut().expect("only a connection that is ready acts");
        connection.input.unsplit(connection.pipe.take_requests());
        let mut commands = Vec::new();
        while let Some(arguments) =
            connection.parser.next(&mut connection.input).expect("followers send RESP")
        {
            let parsed = Command::parse(arguments);
            let own_reply = parsed.as_ref().map_or_else(
                |error| Some(error.clone().into()),
                |command| server_reply(command, &clients, &mut connection.name),
            );
            commands.push(
                parsed.ok().filter(|_| own_reply.is_none()).unwrap_or_else(|| parse_command("READWRITE")),
            );
            connection.own_replies.push(own_reply);
        }
        connection.is_busy = !commands.is_empty();
        if connection.is_busy {
            if !std::mem::replace(&mut connection.is_open, true) {
                client.connect(connection.node);
            }
            client.call_in(0, (), commands, timeout_ns);
        } else if connection.pipe.is_closed() {
            client.disconnect();
            self.0[slot] = None;
        }
    }

    /// With `is_lost`, the connection breaks before the replies arrive.
    pub(super) fn answered(
        &mut self,
        slot: usize,
        client: &mut Client<'_, ()>,
        answer: Answer,
        is_lost: bool,
    ) {
        let connection = self.0[slot].as_mut().expect("a connection outlasts its call");
        if answer.is_broken || is_lost {
            client.disconnect();
            connection.pipe.reset();
            self.0[slot] = None;
            return;
        }
        let mut bytes = BytesMut::new();
        for (own_reply, reply) in connection.own_replies.drain(..).zip(answer.replies) {
            own_reply.unwrap_or(reply).encode(Version::Resp2, &mut bytes);
        }
        connection.pipe.reply(&bytes);
        connection.is_busy = false;
    }
}
