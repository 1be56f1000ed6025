//! Sends a [relayed command](crate::commands::relay), and runs one for the client of another member.
//!
//! The command gets a connection of its own, which lasts only for this call and which the driver never sees. So the code that checks,
//! filters and logs a client's command does the same for a relayed one.

use std::net::{Ipv4Addr, SocketAddr};

use keypact_data::Command;
use keypact_node::SessionId;
use keypact_protocol::NodeId;
use keypact_resp::{ErrorReply, Value, Version};

use super::Front;
use super::parts::Part;
use crate::access::describes_node;
use crate::commands::Outcome;
use crate::commands::host_wide::{Destination, Pending, Topic};
use crate::commands::relay::{self, Relay};
use crate::commands::tasks::Caller;
use crate::connection::classes::is_server_command;
use crate::connection::input::Input;
use crate::connection::login::resp_limits;
use crate::connection::output::Output;
use crate::connection::registry::CONNECTIONS_MAX;
use crate::connection::transport::{Sent, Transport};
use crate::connection::{Connection, Port};
use crate::cores::{Message, RelayedRequest, Visitor};
use crate::text::unsupported;

/// The transport of a connection whose reply is taken before it is encoded.
struct NoTransport;

impl Transport for NoTransport {
    fn send(&mut self, _: &mut Output) -> Sent {
        Sent::Nothing
    }

    fn descriptor(&self) -> i32 {
        -1
    }
}

impl Front {
    pub(super) fn start_relay(&mut self, Relay { to, command, request }: Relay, caller: Caller) {
        let Front { host, tasks, cores, .. } = self;
        let surveys = &mut tasks.host_commands.surveys;
        let destination = Destination::Reply(caller);
        let pending = Pending { command, topic: Topic::Relay, destination, period: cores.period() };
        // A host's shared port leads to any of its cores, so a client can name the very node that it has reached.
        let is_local = to == host.node.id();
        let peers = if is_local { Vec::new() } else { vec![to] };
        let patience_ns = relay::patience_ns(host);
        let message = |id| Message::Relay { id, request: request.clone() };
        let survey = surveys.start(host, peers, message, patience_ns, pending);
        if is_local {
            surveys.expect(survey, to);
            self.answer_relayed(to, survey, &request);
        }
    }

    pub(super) fn answer_relayed(&mut self, from: NodeId, survey: u64, request: &RelayedRequest) {
        let reply = match self.run_relayed((from, survey), request) {
            Ok(Some(reply)) => relay::limit_reply(reply),
            Ok(None) => return,
            Err(error) => Err(error),
        };
        self.send_part(from, survey, &Part::of_reply(&reply.unwrap_or_else(Value::Error)));
    }

    /// Returns no reply if the node runs the command, and answers later.
    fn run_relayed(
        &mut self,
        asker: (NodeId, u64),
        request: &RelayedRequest,
    ) -> Result<Option<Value>, ErrorReply> {
        let words: Vec<&[u8]> = request.words.iter().map(Vec::as_slice).collect();
        let mut command = Command::from_parts(&words)?;
        command.set_resp3(request.is_resp3);
        relay::require_relayable(&command)?;
        // An earlier event of this batch may have changed the user.
        self.follow_users();
        if !describes_node(&command) {
            self.access.require_users()?;
        }
        let id = self.open_for_relay(request)?;
        let result = self.execute_relayed(id, asker, request, command);
        self.host.world.clients.close(id);
        result
    }

    fn open_for_relay(&mut self, request: &RelayedRequest) -> Result<SessionId, ErrorReply> {
        let account = self.access.users.accept_delegation(&request.user)?;
        let host = &mut self.host;
        // A node that refuses its own clients must not pass for a healthy one.
        if host.world.clients.len() >= self.setup.max_clients(host).min(CONNECTIONS_MAX) {
            return Err(ErrorReply::err("max number of clients reached"));
        }
        let port = self.setup.options.me.resp.rsplit(':').next().and_then(|port| port.parse().ok());
        let local = SocketAddr::from((Ipv4Addr::UNSPECIFIED, port.unwrap_or(0)));
        let client: Option<SocketAddr> = request.client.as_ref().and_then(|address| address.parse().ok());
        let input = Input::new(resp_limits(&host.node, false));
        let addresses = (client.unwrap_or(local), local);
        let mut connection = Connection::new(Box::new(NoTransport), addresses, input, host.context.now_ns);
        connection.port = Port::Own;
        connection.profile.database = request.database;
        connection.profile.version = if request.is_resp3 { Version::Resp3 } else { Version::Resp2 };
        let id = host.world.clients.insert(connection);
        self.access.set_account(host, id, Some(account));
        Ok(id)
    }

    fn execute_relayed(
        &mut self,
        id: SessionId,
        asker: (NodeId, u64),
        request: &RelayedRequest,
        mut command: Command,
    ) -> Result<Option<Value>, ErrorReply> {
        self.access.admit(&mut self.host, id, &mut command)?;
        if !is_server_command(command.spec()) {
            // It has been admitted, and is no query, whose results a user's keys would restrict.
            let visitor =
                Visitor { database: request.database, is_resp3: request.is_resp3, restricted_user: None };
            let visits = &mut self.tasks.host_commands.visits;
            return visits.start(&mut self.host, &self.access, asker, &visitor, command).map(|()| None);
        }
        match self.execute_at_core(id, &command) {
            Outcome::Reply(reply) => Ok(Some(reply)),
            // As in a transaction, the reply covers this node, and waits for no other.
            Outcome::Later(task) => Ok(Some(self.run_task_in_transaction(task, id))),
            Outcome::Delegate(_) => Err(unsupported(&command)),
        }
    }
}
