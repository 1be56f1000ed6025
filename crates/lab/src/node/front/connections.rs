//! The clients' ends of one node's connections, and what must hold when one of them closes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;

use keypact_data::Command;
use keypact_front::dispatch::{Front, Port};
use keypact_node::{NodeIo, SessionId};
use keypact_resp::Value;
use keypact_simulator::{Counters, Random};

use super::FrontModel;
use super::library::{Handover, Library, Mode, greets_own_port, is_verbatim, terminal_port};
use super::socket::{Socket, SocketState, Stream};
use crate::node::driver::RESET;
use crate::node::process::NodeRequest;

/// The share of connections that ask to be handed over.
const HANDOVER_PPM: u32 = 300_000;

struct Connection {
    /// The front end's name for it.
    id: SessionId,
    stream: Rc<RefCell<Stream>>,
    library: Library,
}

/// The maps' keys are the clients' names for their connections.
pub(super) struct Connections {
    model: FrontModel,
    /// Those that the front end still has.
    open: BTreeMap<SessionId, Connection>,
    /// Those that take no further request, each with the value of its [`RESET`].
    ended: BTreeMap<SessionId, Value>,
    /// Those that the front end has closed since the last check of its memory.
    unchecked: Vec<SessionId>,
    random: Random,
    pub(super) is_listening: bool,
    pub(super) coverage: Counters,
}

impl Connections {
    pub(super) fn new(model: FrontModel, random: Random) -> Connections {
        Connections {
            model,
            open: BTreeMap::new(),
            ended: BTreeMap::new(),
            unchecked: Vec::new(),
            random,
            is_listening: true,
            coverage: Counters::default(),
        }
    }

    /// Writes a request to its connection, or returns the value of a [`RESET`].
    pub(super) fn send(
        &mut self,
        front: &mut Front,
        name: SessionId,
        request: &NodeRequest,
    ) -> Option<Value> {
        if let Some(reset) = self.ended.get(&name) {
            return Some(reset.clone());
        }
        if request.place == 0 && self.is_listening {
            self.connect(front, name, &request.command);
        }
        if let Some(Connection { stream, library, .. }) = self.open.get_mut(&name) {
            if library.sent == request.place {
                library.send(&request.command, &mut stream.borrow_mut().requests);
                return None;
            }
            // A client leaves by skipping a place.
            stream.borrow_mut().has_hung_up = true;
        }
        self.ended.insert(name, Value::Null);
        Some(Value::Null)
    }

    fn connect(&mut self, front: &mut Front, name: SessionId, first: &Command) {
        let mut stream = Stream::new(self.random.fork());
        let mut library = Library::new(self.model.expects_full_disk);
        if !is_verbatim(first) {
            let wants_handover = self.random.chance(HANDOVER_PPM) && !greets_own_port(first);
            library.greet(wants_handover, &mut stream.requests);
        }
        let stream = Rc::new(RefCell::new(stream));
        let client = SocketAddr::from(([192, 0, 2, 2], 50_000));
        let local = SocketAddr::from(([192, 0, 2, 1], 7_001));
        let port =
            if greets_own_port(first) { Port::Own } else { terminal_port(first).unwrap_or(Port::Client) };
        let id = front.connect(Box::new(Socket(stream.clone())), (client, local), port);
        self.open.insert(name, Connection { id, stream, library });
    }

    /// Lets bytes arrive at the front end, and leave its full sockets.
    pub(super) fn advance(&mut self, front: &mut Front) {
        for Connection { id, stream, .. } in self.open.values() {
            stream.borrow_mut().advance(*id, &mut front.host.world.clients, &mut self.coverage);
        }
    }

    /// From now on, each connection that has asked for it and is outside a transaction must get `MOVING` before it is closed.
    pub(super) fn expect_handover(&mut self) {
        for Connection { library, .. } in self.open.values_mut() {
            if library.handover == Handover::Requested && library.is_outside_transaction() {
                library.handover = Handover::Due;
            }
        }
    }

    /// The process ends as planned. Only a client that is behind with reading may lose replies by that.
    pub(super) fn close_all(&mut self) {
        for connection in self.open.values() {
            let state = &mut connection.stream.borrow_mut().state;
            *state = match *state {
                SocketState::Open | SocketState::Finished => SocketState::Finished,
                SocketState::Full | SocketState::Dropped => SocketState::Dropped,
            };
        }
    }

    /// Passes on what the front end has written or closed. Returns whether [`Connections::advance`] has something to do.
    pub(super) fn receive(&mut self, front: &mut Front) -> bool {
        let out: &mut dyn NodeIo = &mut *front.host.world.driver;
        let mut is_busy = false;
        self.open.retain(|name, Connection { id, stream, library }| {
            let stream = &mut *stream.borrow_mut();
            while !stream.replies.is_empty()
                && let Some((place, value)) = library.receive(&mut stream.replies)
            {
                assert!(
                    front.stopping.is_requested || !crate::clients::is_cut_short(&value),
                    "only a node that stops says so"
                );
                out.reply(*name, place, value);
            }
            let is_idle = library.answered == library.sent;
            let first_unanswered = || Value::Integer(library.answered.cast_signed());
            let is_open = matches!(stream.state, SocketState::Open | SocketState::Full);
            if !stream.has_hung_up && is_idle && library.handover == Handover::Notified {
                stream.has_hung_up = true;
                self.ended.insert(*name, first_unanswered());
                self.coverage.add("client-handed-over", 1);
            } else if !stream.has_hung_up && !is_open {
                let is_drained = stream.state == SocketState::Finished && front.stopping.is_requested;
                assert!(
                    !is_drained || library.handover != Handover::Due,
                    "a client gets MOVING before its node stops"
                );
                // A node that stops answers all that it has run. So the workloads' checks may count the rest as refused.
                let reset = if is_drained { first_unanswered() } else { Value::Null };
                self.coverage.add("connection-drained", is_drained.into());
                if library.mode == Mode::Terminal {
                    let place = library.next_push();
                    out.reply(*name, place, Value::Null);
                } else if !is_idle {
                    // An idle client notices the end only with its next request.
                    out.reply(*name, RESET, reset.clone());
                }
                self.ended.insert(*name, reset);
            }
            if is_open {
                is_busy |= stream.is_busy();
            } else {
                self.unchecked.push(*id);
            }
            is_open
        });
        is_busy
    }

    /// Asserts that closed connections hold no memory. The node must have taken all its events.
    pub(super) fn check_memory(&mut self, front: &Front) {
        for id in self.unchecked.drain(..) {
            front.host.world.clients.assert_invariants();
            assert_eq!(
                front.host.node.session_bytes(id),
                0,
                "a closed connection holds no memory in its node"
            );
        }
    }
}
