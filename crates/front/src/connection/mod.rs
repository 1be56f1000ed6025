//! One client connection: its settings, its commands in flight, and its buffers.

pub(crate) mod abandonment;
mod account;
pub(crate) mod classes;
mod extent;
pub mod input;
mod invalidations;
mod large_replies;
pub(crate) mod library;
pub mod limits;
pub mod login;
pub(crate) mod number;
pub mod output;
pub mod parse_ahead;
pub(crate) mod pause;
pub(crate) mod postponed;
pub(crate) mod profile;
pub mod rdb_transfer;
mod read_window;
pub mod registry;
pub(crate) mod requests;
pub(crate) mod rounds;
mod sending;
mod sentinel_port;
pub(crate) mod shares;
pub(crate) mod transaction;
pub mod transport;
pub mod work;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use keypact_data::acl::Denial;
use keypact_data::{Command, CommandId, table};
use keypact_node::SessionId;
use keypact_node::internal::NodeBug;
use keypact_node::internal::scheduler::Ticket;
use keypact_resp::{Value, Version};

use self::abandonment::Presence;
use self::account::Usage;
use self::input::{Input, ReadBuffer, reparse};
use self::invalidations::Held;
use self::large_replies::Reservations;
use self::limits::Limits;
use self::output::{Garbage, Output, reply_bytes};
use self::postponed::Postponed;
use self::profile::{Profile, ReplyMode};
use self::rdb_transfer::RdbTransfer;
use self::read_window::ReadWindow;
use self::requests::FollowUp;
use self::rounds::Membership;
use self::shares::Standing;
use self::transaction::Transaction;
use self::transport::Transport;
use crate::address::Address;
use crate::disk::Refusal;
use crate::traffic::Observed;
use crate::users::Account;

/// Where a client has connected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Port {
    /// An address that users configure. It stands for the whole host, whichever core has accepted the connection.
    Client,
    /// The port of one node or core alone, which `CLUSTER` names.
    Own,
    Sentinel,
}

/// What a connection has done since it was accepted.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Totals {
    pub(crate) input_bytes: u64,
    pub(crate) output_bytes: u64,
}

/// The first `bytes` of a connection's input had arrived by `at_ns`.
#[derive(Clone, Copy)]
pub(crate) struct ArrivedInput {
    pub(crate) bytes: u64,
    pub(crate) at_ns: u64,
}

/// A command that the node is executing.
pub(crate) struct Request {
    pub(super) id: CommandId,
    /// The command in RESP, for the slow log.
    pub(super) text: Bytes,
    pub(super) started_ns: u64,
    /// The clock is read for its reply, because it may take long.
    pub(super) is_timed: bool,
    pub(super) is_read: bool,
    pub(super) observed: Option<Box<Observed>>,
    pub(super) ticket: Option<Ticket>,
}

/// A position in the order of replies.
struct Slot {
    state: SlotState,
    /// `None`: the client wants no reply.
    version: Option<Version>,
}

enum SlotState {
    Running(Request),
    /// With its [`reply_bytes`].
    Answered(Value, usize),
}

/// Whether commands are taken.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Phase {
    Open,
    /// The node is stopping; the pipeline that is partly executed may finish.
    Draining,
    /// No more commands run. The connection closes once its replies are sent.
    Closing,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Written {
    /// Nothing more can be written now.
    Done,
    /// More can be written in the next batch.
    Partly,
    /// The socket has just become full.
    Full,
}

/// Invariant: the first slot is not answered.
pub struct Connection {
    pub(crate) id: SessionId,
    /// `CLIENT ID`.
    pub(crate) number: u64,
    pub(crate) address: Address,
    /// For a client of the Unix socket, this is the TCP address that leads to the same server.
    pub(crate) local_address: SocketAddr,
    pub(crate) port: Port,
    pub profile: Profile,
    /// From `CLIENT SETINFO`.
    pub(crate) library_name: Bytes,
    pub(crate) library_version: Bytes,
    pub(crate) created_ns: u64,
    /// When bytes were last received or sent.
    pub active_ns: u64,
    /// The commands in this input share one confirmation of the catalog.
    pub(crate) arrived_input: Option<ArrivedInput>,
    pub(crate) last_command: &'static str,
    pub(crate) totals: Totals,
    pub transport: Box<dyn Transport>,
    /// Sent after the connection has left the registry.
    last_output: BytesMut,
    pub(super) input: Input,
    pub output: Output,
    pub(super) invalidations: Held,
    pub(super) postponed: Postponed,
    pub(super) garbage: Garbage,
    pub(super) phase: Phase,
    /// A parsed command that waits for earlier replies or for the end of a pause.
    pub(super) held: Option<Command>,
    pub(super) standing: Standing,
    membership: Membership,
    /// No further command runs until the one with this number is answered.
    pub(super) awaited: Option<(u64, FollowUp)>,
    pub(super) transaction: Option<Box<Transaction>>,
    pub(super) rdb_transfer: Option<Box<RdbTransfer>>,
    /// The awaited command of [`FollowUp::NewCursor`].
    pub(super) cursor_request: Option<Box<Command>>,
    /// Dispatch stopped with input possibly left, and resumes when [`Connection::can_dispatch`].
    pub(super) is_waiting: bool,
    /// The socket may hold bytes of which the system will not notify again.
    pub(super) is_readable: bool,
    /// The client has closed its side; reading goes on until the end of input.
    pub(super) has_hung_up: bool,
    pub is_at_eof: bool,
    pub(super) presence: Presence,
    /// In the queue of connections to be served.
    pub(super) is_scheduled: bool,
    /// In the list of connections to be written.
    pub(super) is_touched: bool,
    /// The socket is full, and the driver waits for it.
    pub(crate) is_full: bool,
    /// Replies are discarded. What the client sent before it left still runs.
    is_broken: bool,
    /// Its part of the memory of all clients.
    pub(super) usage: Usage,
    /// What the node holds for it, as of its last reply.
    pub(super) session_bytes: usize,
    /// While memory is short, it is not read if it retains more than this.
    pub(super) pause_above_bytes: Option<usize>,
    /// Since when it has had input that is not read for that reason.
    pub(super) paused_since_ns: Option<u64>,
    pub(super) reservations: Reservations,
    /// Number of the first slot.
    first: u64,
    slots: VecDeque<Slot>,
    running_bytes: usize,
    answered_bytes: usize,
    /// Size of the last reply, as an estimate for those to come.
    pub(super) last_reply_bytes: usize,
    reads: ReadWindow,
}

impl Connection {
    /// The server's end of the connection.
    pub(crate) fn server_address(&self) -> Address {
        if self.address.is_unix() { self.address.clone() } else { self.local_address.into() }
    }

    pub(super) fn new(
        transport: Box<dyn Transport>,
        (address, local_address): (impl Into<Address>, SocketAddr),
        input: Input,
        now_ns: u64,
    ) -> Connection {
        Connection {
            id: SessionId(0),
            number: 0,
            address: address.into(),
            local_address,
            port: Port::Client,
            profile: Profile::default(),
            library_name: Bytes::new(),
            library_version: Bytes::new(),
            created_ns: now_ns,
            active_ns: now_ns,
            arrived_input: None,
            last_command: "NULL",
            totals: Totals::default(),
            transport,
            last_output: BytesMut::new(),
            input,
            output: Output::default(),
            invalidations: Held::default(),
            postponed: Postponed::default(),
            garbage: Garbage::new(),
            phase: Phase::Open,
            held: None,
            standing: Standing::default(),
            membership: Membership::default(),
            awaited: None,
            cursor_request: None,
            transaction: None,
            rdb_transfer: None,
            is_waiting: false,
            is_readable: false,
            has_hung_up: false,
            is_at_eof: false,
            presence: Presence::Connected,
            is_scheduled: false,
            is_touched: false,
            is_full: false,
            is_broken: false,

            usage: Usage::default(),
            session_bytes: 0,
            pause_above_bytes: None,
            paused_since_ns: None,
            reservations: Reservations::default(),
            first: 0,
            slots: VecDeque::new(),
            running_bytes: 0,
            answered_bytes: 0,
            last_reply_bytes: 0,
            reads: ReadWindow::default(),
        }
    }

    /// Commands from the first unanswered one on.
    pub(crate) fn in_flight(&self) -> usize {
        self.slots.len()
    }

    /// Commands that were answered.
    pub(crate) fn answered(&self) -> u64 {
        self.first
    }

    pub(crate) fn in_flight_bytes(&self) -> usize {
        self.running_bytes
    }

    /// The memory that keeps the order of its replies.
    #[inline]
    pub(super) fn slots_bytes(&self) -> usize {
        self.slots.capacity() * size_of::<Slot>()
    }

    /// Unparsed input, and the spare capacity behind it.
    pub(crate) fn input_bytes(&self) -> (usize, usize) {
        (self.input.len(), self.input.spare_bytes())
    }

    pub(crate) fn output_bytes(&self) -> usize {
        self.output.len() + self.answered_bytes + self.postponed.bytes()
    }

    /// Length and capacity of the send buffer, and the number of buffers and large replies behind it.
    pub(crate) fn output_layout(&self) -> (usize, usize, usize) {
        self.output.layout()
    }

    /// Number and bytes of the commands queued since `MULTI`.
    pub(crate) fn queued(&self) -> Option<(usize, usize)> {
        self.transaction.as_ref().map(|transaction| transaction.size())
    }

    /// The database in which the next command will run. Inside `MULTI`, a queued `SELECT` decides that.
    pub(crate) fn next_database(&self) -> u8 {
        self.transaction
            .as_ref()
            .and_then(|transaction| transaction.database)
            .unwrap_or(self.profile.database)
    }

    /// Inside `MULTI`, records what a queued command's disks refuse. `EXEC` has no keys by which to tell.
    pub(crate) fn note_refusal(&mut self, refusal: Refusal) {
        if let Some(transaction) = &mut self.transaction {
            transaction.refusal = transaction.refusal.max(refusal);
        }
    }

    pub(crate) fn queued_refusal(&self) -> Option<Refusal> {
        self.transaction.as_ref().map(|transaction| transaction.refusal)
    }

    /// Runs no further command, and closes once the replies are sent.
    pub(crate) fn close_after_replies(&mut self) {
        self.phase = Phase::Closing;
        self.held = None;
        self.standing = Standing::default();
    }

    pub(super) fn is_finished(&mut self) -> bool {
        self.phase == Phase::Closing
            && self.slots.is_empty()
            && !self.has_output()
            && (self.is_broken || self.transport.flush())
    }

    #[inline]
    fn has_output(&self) -> bool {
        !self.output.is_empty() || (!self.is_broken && self.transport.has_unsent())
    }

    /// The blocking command that the connection waits in.
    pub(crate) fn blocking_command(&self) -> Option<Command> {
        if !self.is_in_blocking_command() {
            return None;
        }
        // No command is dispatched behind a blocking one.
        match &self.slots.back()?.state {
            SlotState::Running(request) => reparse(&request.text),
            SlotState::Answered(..) => None,
        }
    }

    /// Takes the buffer of a read back, decrypted.
    #[inline]
    pub(super) fn end_read(&mut self, mut buffer: ReadBuffer) {
        let continues = self.transport.decode(&mut buffer);
        self.is_at_eof |= !continues;
        self.input.end_read(buffer);
    }

    /// Adds what the node needs to know about the connection to the command that is being dispatched.
    #[inline(always)]
    pub(super) fn annotate(&self, command: &mut Command) {
        if self.profile.version == Version::Resp3 {
            command.set_resp3(true);
        }
        if self.slots.is_empty()
            && command.spec().is_write()
            && let Some(name) = self.input.upcoming_name()
        {
            command.set_successor(name);
        }
    }

    /// Whether the account may run the command that is being dispatched, if a worker has checked that.
    pub(crate) fn take_verdict(
        &mut self,
        account: &Arc<Account>,
        database: u8,
    ) -> Option<Result<(), Denial>> {
        let verdict = self.input.verdict.take()?;
        (Arc::ptr_eq(&verdict.account, account) && verdict.database == database).then_some(verdict.result)
    }

    /// Whether its next command waits for its share of the node, or for memory.
    pub(crate) fn awaits_turn(&self) -> bool {
        self.standing.is_queued || self.reservations.is_waiting || self.input.awaits_claim()
    }

    /// Whether closing it would lose only the results of queries, which the node then cancels.
    pub(super) fn awaits_only_queries(&self) -> bool {
        let is_query = |id| {
            table::by_id(id).is_some_and(|spec| {
                matches!(spec.name, "ft.search" | "ft.aggregate" | "ft.hybrid" | "ft.cursor|read")
            })
        };
        let is_awaited =
            |slot: &Slot| matches!(&slot.state, SlotState::Running(request) if !is_query(request.id));
        !self.slots.is_empty() && !self.has_output() && !self.slots.iter().any(is_awaited)
    }

    pub(super) fn is_in_blocking_command(&self) -> bool {
        matches!(self.awaited, Some((_, FollowUp::Blocking)))
    }

    pub(super) fn mark_wait_cancelled(&mut self) {
        if let Some((_, follow_up)) = &mut self.awaited {
            *follow_up = FollowUp::Cancelled;
        }
    }

    /// Called before commands are dispatched, to notice the start of a pipeline.
    #[inline]
    pub(super) fn prepare_dispatch(&mut self, limits: &Limits) {
        if !self.is_waiting && self.slots.is_empty() {
            self.reads.restart(limits.output_bytes);
        }
    }

    /// Whether the next command may be dispatched. A connection with nothing in flight is exempt from the limits on that.
    #[inline]
    pub(super) fn can_dispatch(&self, limits: &Limits, all_in_flight_bytes: usize) -> bool {
        let expected_bytes = (self.slots.len() * self.last_reply_bytes).max(self.reads.expected_bytes());
        // A reservation must be used, or a client that does not read would keep it.
        let has_output_capacity = self.output_bytes().saturating_add(expected_bytes) < limits.output_bytes
            || self.has_reservation();
        if !has_output_capacity || self.reservations.is_waiting || self.standing.is_queued {
            return false;
        }
        if self.slots.is_empty() {
            return true;
        }
        self.held.is_none()
            && self.awaited.is_none()
            && self.slots.len() < limits.in_flight
            && self.running_bytes < limits.in_flight_bytes
            && all_in_flight_bytes < limits.all_in_flight_bytes
    }

    /// Whether to read the socket. While the connection waits for the node or the scheduler, TCP slows the client down. While it
    /// waits for the client or without a deadline, it must be read: the client may send everything before it reads, or may have left.
    pub(super) fn wants_input(&self) -> bool {
        // More input would take the memory that it waits for. With unread replies, it may wait for the client instead.
        let awaits_memory = self.reservations.is_waiting && self.output.is_empty();
        !self.is_at_eof
            && !self.input.is_congested(self.is_waiting && self.is_full)
            && !self.is_paused_for_memory()
            && !self.standing.is_queued
            && !awaits_memory
            && (!self.is_waiting || self.slots.is_empty() || self.is_in_blocking_command())
    }

    /// Advances `CLIENT REPLY` by one command. Returns `None` if that command gets no reply.
    #[inline]
    fn next_reply_version(&mut self) -> Option<Version> {
        self.profile.reply_mode = match self.profile.reply_mode {
            ReplyMode::On => return Some(self.profile.version),
            ReplyMode::Off => ReplyMode::Off,
            ReplyMode::SkipTwo => ReplyMode::SkipOne,
            ReplyMode::SkipOne => ReplyMode::On,
        };
        None
    }

    /// Reserves the next position in the order of replies, and returns its number.
    #[inline(always)]
    pub(super) fn begin(&mut self, request: Request) -> u64 {
        self.running_bytes += request.text.len();
        if request.is_read {
            self.reads.begin();
        }
        let version = self.next_reply_version();
        self.slots.push_back(Slot { state: SlotState::Running(request), version });
        self.first + self.slots.len() as u64 - 1
    }

    /// Answers the command that [`Connection::begin`] numbered `seq`.
    #[inline(always)]
    pub(super) fn answer(&mut self, seq: u64, value: Value) -> Request {
        let bytes = reply_bytes(&value);
        self.last_reply_bytes = bytes;
        let state = if seq == self.first {
            let slot = self.slots.pop_front().expect("only commands in flight are answered");
            self.release(value, slot.version, bytes);
            // The replies that have waited for this one follow it, so the first slot stays unanswered.
            while let Some(Slot { state: SlotState::Answered(value, bytes), version }) =
                self.slots.pop_front_if(|slot| matches!(slot.state, SlotState::Answered(..)))
            {
                self.answered_bytes -= bytes;
                self.release(value, version, bytes);
            }
            slot.state
        } else {
            let at = seq.checked_sub(self.first).expect("a command is answered once");
            if NodeBug::RepliesOutOfOrder.is_planted() {
                self.send_ahead(at as usize, &value);
            }
            self.answered_bytes += bytes;
            std::mem::replace(&mut self.slots[at as usize].state, SlotState::Answered(value, bytes))
        };
        let SlotState::Running(request) = state else { unreachable!("a command is answered once") };
        self.running_bytes -= request.text.len();
        if request.is_read {
            self.reads.end(bytes);
        }
        request
    }

    /// The injected bug [`NodeBug::RepliesOutOfOrder`], kept out of the path of every reply.
    #[cold]
    fn send_ahead(&mut self, slot: usize, value: &Value) {
        self.slots[slot].version = None;
        self.push(value.clone());
    }

    /// Answers a command that did not go to the node.
    pub(super) fn answer_now(&mut self, value: Value) {
        let version = self.next_reply_version();
        let bytes = reply_bytes(&value);
        if self.slots.is_empty() {
            return self.release(value, version, bytes);
        }
        self.answered_bytes += bytes;
        self.slots.push_back(Slot { state: SlotState::Answered(value, bytes), version });
    }

    /// Sends the reply that is next in order, and then the messages that have waited for it.
    #[inline]
    fn release(&mut self, value: Value, version: Option<Version>, bytes: usize) {
        self.first += 1;
        // `CLIENT REPLY` does not silence the confirmation of a subscription.
        let version = version.or_else(|| matches!(value, Value::Push(_)).then_some(self.profile.version));
        match version {
            Some(version) if !self.is_broken => self.output.push(value, version, bytes),
            _ => output::discard(value, &mut self.garbage),
        }
        while let Some((message, bytes)) = self.postponed.pop(self.first) {
            if !self.is_broken {
                self.output.push(message, self.profile.version, bytes);
            }
        }
    }

    /// Appends a message that answers no command.
    pub(super) fn push(&mut self, value: Value) {
        if !self.is_broken {
            let bytes = reply_bytes(&value);
            if let Some(value) = self.postponed.keep(value, bytes, self.first) {
                self.output.push(value, self.profile.version, bytes);
            }
        }
    }

    /// The number of the last running `EXEC`, if a message can be placed directly after its reply. O(commands in flight).
    pub(crate) fn running_exec(&self) -> Option<u64> {
        let is_exec = |slot: &Slot| match &slot.state {
            SlotState::Running(request) => table::by_id(request.id).is_some_and(|spec| spec.name == "exec"),
            SlotState::Answered(..) => false,
        };
        let seq = self.first + self.slots.iter().rposition(is_exec)? as u64;
        (!self.postponed.waits_beyond(seq)).then_some(seq)
    }

    /// Holds new messages back until this command is answered.
    pub(crate) fn postpone_pushes(&mut self, seq: u64) {
        self.postponed.follow(seq);
    }

    /// Drops the reply to the last command.
    pub(super) fn mute_last(&mut self) {
        if let Some(slot) = self.slots.back_mut() {
            slot.version = None;
        }
    }

    /// The number of the first unanswered command.
    pub(super) fn first_unanswered(&self) -> Option<u64> {
        (!self.slots.is_empty()).then_some(self.first)
    }

    /// Whether the client is known to have sent more than has been dispatched.
    pub(super) fn has_input(&self) -> bool {
        self.is_readable || self.input.len() > 0 || self.transport.has_more_input()
    }

    /// Frees the buffers that it does not need at the moment.
    pub(super) fn shrink(&mut self) {
        self.input.shrink();
        self.transport.shrink();
        if self.slots.is_empty() && self.output.is_empty() {
            self.slots = VecDeque::new();
            self.output = Output::default();
        }
    }
}

#[cfg(test)]
mod tests;
