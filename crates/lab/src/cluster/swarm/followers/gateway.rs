//! Carries a follower's connections to the nodes, each as one simulated client. A connection on which a reply is overdue is reset.

use std::sync::Arc;

use bytes::BytesMut;
use keypact_migrate::server::{Credentials, Server};
use keypact_protocol::NodeId;
use keypact_resp::{CommandParser, Limits, Version};
use keypact_simulator::Random;

use super::socket::Pipe;
use crate::clients::{Answer, Client};
use crate::node::front::verbatim;
use crate::scenarios::members;

/// Further connections are refused.
pub(super) const CONNECTIONS: usize = 16;

/// The cluster as a command line names it: by all nodes, in any order.
pub(super) fn cluster(nodes: u64, random: &mut Random) -> Server {
    let mut addresses: Vec<String> = members(nodes as usize).into_iter().map(|member| member.resp).collect();
    random.shuffle(&mut addresses);
    Server::new(addresses, Credentials::default(), None)
}

struct Connection {
    pipe: Arc<Pipe>,
    node: NodeId,
    input: BytesMut,
    parser: CommandParser,
    is_open: bool,
    /// It has asked for an epoch, so nothing limits how late its commands may arrive.
    is_attached: bool,
    /// Its client is about to act, or has a call in flight.
    is_busy: bool,
}

#[derive(Default)]
pub(super) struct Gateway([Option<Connection>; CONNECTIONS]);

impl Gateway {
    pub(super) fn accept(&mut self, pipe: Arc<Pipe>, nodes: u64) {
        let member = members(nodes as usize).into_iter().find(|member| member.resp == pipe.address);
        let node = member.expect("a follower connects only to the addresses that it was given").node_id();
        let Some(slot) = self.0.iter_mut().find(|slot| slot.is_none()) else { return pipe.reset() };
        *slot = Some(Connection {
            pipe,
            node,
            input: BytesMut::new(),
            parser: CommandParser::new(Limits::default()),
            is_open: false,
            is_attached: false,
            is_busy: false,
        });
    }

    /// The connections whose clients must now [`act`](Gateway::act).
    pub(super) fn take_ready(&mut self) -> Vec<usize> {
        let mut ready = Vec::new();
        for (slot, connection) in self.0.iter_mut().enumerate() {
            if let Some(connection) = connection
                && !connection.is_busy
                && (connection.pipe.has_requests() || connection.pipe.is_closed())
            {
                connection.is_busy = true;
                ready.push(slot);
            }
        }
        ready
    }

    /// Whether the connection is about to replace or delete keys outside a transaction.
    pub(super) fn is_copying(&self, slot: usize) -> bool {
        let pipe = self.0[slot].as_ref().map(|connection| &connection.pipe);
        pipe.is_some_and(|pipe| pipe.requests_contain(b"UNLINK") && !pipe.requests_contain(b"MULTI"))
    }

    pub(super) fn is_attached(&self, slot: usize) -> bool {
        self.0[slot].as_ref().is_some_and(|connection| connection.is_attached)
    }

    /// Breaks the connection for the follower only. The node still gets what was sent.
    pub(super) fn reset(&self, slot: usize) {
        if let Some(connection) = &self.0[slot] {
            connection.pipe.reset();
        }
    }

    /// Sends what the follower has written, or closes the connection.
    pub(super) fn act(&mut self, slot: usize, client: &mut Client<'_, ()>, timeout_ns: u64) {
        let connection = self.0[slot].as_mut().expect("only a connection that is ready acts");
        // The node may have closed it while its commands were held.
        if connection.is_open && client.node().is_none() {
            connection.pipe.reset();
            self.0[slot] = None;
            return;
        }
        connection.is_attached |= connection.pipe.requests_contain(b"ATTACH");
        connection.input.unsplit(connection.pipe.take_requests());
        let mut commands = Vec::new();
        while let Some(arguments) =
            connection.parser.next(&mut connection.input).expect("followers send RESP")
        {
            commands.push(verbatim(&arguments.buffer));
        }
        connection.is_busy = !commands.is_empty();
        if connection.is_busy {
            if !connection.is_open {
                connection.is_open = true;
                client.connect(connection.node);
            }
            client.call_in(0, (), commands, timeout_ns);
        } else if connection.pipe.is_closed() {
            client.disconnect();
            self.0[slot] = None;
        }
    }

    /// Breaks the connection after its call, so that the follower gets none of the replies.
    pub(super) fn lose_replies(&mut self, slot: usize, client: &mut Client<'_, ()>) {
        let connection = self.0[slot].take().expect("a connection outlasts its call");
        client.disconnect();
        connection.pipe.reset();
    }

    pub(super) fn answered(&mut self, slot: usize, client: &mut Client<'_, ()>, answer: Answer) {
        if answer.is_broken {
            return self.lose_replies(slot, client);
        }
        let connection = self.0[slot].as_mut().expect("a connection outlasts its call");
        let mut bytes = BytesMut::new();
        for reply in answer.replies {
            reply.encode(Version::Resp2, &mut bytes);
        }
        connection.pipe.reply(&bytes);
        connection.is_busy = false;
    }
}
