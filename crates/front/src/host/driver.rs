//! What a front end asks of the server or the simulator that runs it.

use std::any::Any;
use std::io;
use std::sync::Arc;

use keypact_node::{Event, Node, NodeIo, SessionId};

use super::driver_figures::DriverFigures;
use crate::connection::Connection;
use crate::connection::input::ReadBuffer;
use crate::connection::registry::Clients;
use crate::connection::work::Workers;
use crate::disk::Refusal;
use crate::users::Users;

/// One connection's part of [`Driver::read`].
pub struct Read {
    pub id: SessionId,
    /// The driver appends to it, within its capacity.
    pub buffer: ReadBuffer,
    /// The number of bytes appended, or 0 at the end of the input.
    pub result: Result<usize, io::ErrorKind>,
}

/// Takes the node's effects on disks and peers, and the front end's on clients. No method waits.
///
/// The first five methods are the driver's part in a batch, in their order. As a [`NodeIo`], it gets only the replies of its own sessions.
pub trait Driver: NodeIo + Workers + Any {
    /// Reads several connections at once.
    fn read(&mut self, clients: &mut Clients, reads: &mut [Read]);

    /// Follows the flush of the node. It can answer the node's requests through `inbox`.
    fn after_flush(&mut self, node: &Node, inbox: &mut Vec<Event>);

    /// Starts to write the appended records, unless earlier ones are still being written.
    fn submit_log(&mut self);

    /// May send to peers and to [`Clients::unsent`] together. What it leaves of a client's output goes through the transport.
    fn send_output(&mut self, clients: &mut Clients, again: bool);

    /// Sends what is still queued for peers, and reports broken links through `inbox`.
    fn write_to_peers(&mut self, inbox: &mut Vec<Event>);

    /// Limits the send queues to all peers together.
    fn set_peer_budget(&mut self, bytes: usize);

    /// Asks for [`Clients::on_writable`] once a full transport has capacity again.
    fn await_writable(&mut self, id: SessionId);

    /// Sees to it that the client of a finished connection gets all its replies, although the transport is dropped next.
    fn close_gracefully(&mut self, connection: &mut Connection);

    /// Whether such a client may still be reading.
    fn is_closing_connections(&self) -> bool;

    /// Makes as much provision for this many clients as the system allows.
    fn reserve_for_clients(&mut self, clients: usize);

    /// How many clients the system allows beside the links to this many members.
    fn clients_max(&self, members: usize) -> usize;

    /// The strictest that this node's disk or a linked peer's calls for.
    fn refusal(&self) -> Refusal;

    fn set_own_refusal(&mut self, refusal: Refusal);

    /// Takes the changed users, before the change is acknowledged.
    fn users_changed(&mut self, users: &Arc<Users>);

    fn figures(&self) -> DriverFigures;

    /// `CONFIG RESETSTAT`.
    fn reset_figures(&mut self);

    /// Starts to write an RDB file of the present data, if the driver writes one for each save.
    fn begin_dump(&mut self) {}

    /// How the latest of those has ended. `None` while it is being written.
    fn dump_result(&self) -> Option<Result<(), String>> {
        Some(Ok(()))
    }
}

impl dyn Driver {
    /// The driver as its own type.
    #[inline]
    pub fn get<D: Driver>(&self) -> &D {
        (self as &dyn Any).downcast_ref().expect("a front end has one driver")
    }

    #[inline]
    pub fn get_mut<D: Driver>(&mut self) -> &mut D {
        (self as &mut dyn Any).downcast_mut().expect("a front end has one driver")
    }
}
