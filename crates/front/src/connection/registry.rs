//! All client connections, and the queues of those that need attention.

use std::collections::VecDeque;
use std::rc::Rc;

use bytes::Bytes;
use keypact_data::{Command, CommandId};
use keypact_node::internal::scheduler::{Scheduler, Ticket};
use keypact_node::internal::sorted::SortedMap;
use keypact_node::{Node, SessionId};
use keypact_protocol::NodeId;
use keypact_resp::Value;

use super::account::Usage;
use super::large_replies::{LARGE_BYTES, LargeReplies};
use super::number::client_number;
use super::output::{self, Garbage, Output};
use super::pause::Pause;
use super::requests::{Completed, FollowUp, loggable_text};
use super::transport::Transport;
use super::{Connection, Phase, Request};
use crate::platform::Platform;
use crate::statistics::Statistics;
use crate::statistics::command_log::Measures;
use crate::traffic::Observed;
use crate::traffic::hotkeys::{Cost, HotKeys};
use crate::traffic::recorder::Profiler;

const INDEX_BITS: u32 = 16;
/// Upper bound on connections, whatever the settings say.
pub const CONNECTIONS_MAX: usize = 1 << INDEX_BITS;
/// Cheap commands share one reading of the clock.
const REPLIES_PER_CLOCK_READING: u32 = 16;

pub struct Clients {
    pub(crate) platform: Rc<dyn Platform>,
    /// By the low bits of the id.
    table: Vec<Option<Box<Connection>>>,
    free: Vec<usize>,
    /// The high bits of ids count up from the start time, so that they are not reused after a restart either.
    first_serial: u64,
    node: u64,
    pub accepted: u64,
    /// To be read and dispatched. May name closed connections, as may the other lists.
    pub(crate) scheduled: VecDeque<SessionId>,
    /// To be written.
    pub(crate) touched: Vec<SessionId>,
    /// How many of `touched` have had their send in this batch.
    pub(crate) sent: usize,
    /// Replies to awaited commands, which the dispatcher sees before the client does.
    pub(crate) completed: Vec<(SessionId, Completed)>,
    /// Invalidations for other nodes' clients: the tracking connection, the target's `CLIENT ID` and the keys.
    pub(crate) redirected: Vec<(SessionId, i64, Option<Vec<Bytes>>)>,
    /// Large replies that will not be sent, for a worker to free.
    pub(crate) garbage: Garbage,
    pub(crate) monitors: Vec<Monitor>,
    pub(crate) pause: Option<Pause>,
    /// A pause of writes that takes over when a total one ends.
    next_pause: Option<Pause>,
    /// The connections whose held command waits for a lease on the catalog, and since when.
    pub(crate) awaiting_catalog: SortedMap<SessionId, u64>,
    pub(crate) in_flight_bytes: usize,
    /// The memory of all connections, as of each one's last turn.
    pub(crate) usage: Usage,
    pub(crate) large_replies: LargeReplies,
    /// A recent reading of the monotonic clock.
    pub(crate) now_ns: u64,
    replies: u32,
    /// The node is stopping, and the server has answered all commands itself.
    pub(crate) ignores_replies: bool,
    pub statistics: Statistics,
    pub(crate) profiler: Profiler,
    pub(crate) hotkeys: HotKeys,
    /// For the request of the command that is being dispatched.
    pub(crate) observed: Option<Box<Observed>>,
    pub(crate) ticket: Option<Ticket>,
    pub(crate) scheduler: Scheduler,
}

/// Who is shown the commands of this node's clients.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Monitor {
    Client(SessionId),
    /// Another core of the service, for its clients that monitor the host.
    Core(NodeId),
}

/// What the statistics need to know about a command that has been answered. The fields are those of its request.
#[derive(Clone, Copy)]
pub(crate) struct Answered<'a> {
    pub(crate) id: CommandId,
    pub(crate) text: &'a [u8],
    pub(crate) started_ns: u64,
    pub(crate) is_timed: bool,
    pub(crate) observed: Option<&'a Observed>,
    pub(crate) ticket: Option<Ticket>,
}

fn index_of(id: SessionId) -> usize {
    id.0 as usize % CONNECTIONS_MAX
}

#[inline]
fn find(table: &mut [Option<Box<Connection>>], id: SessionId) -> Option<&mut Connection> {
    table.get_mut(index_of(id))?.as_deref_mut().filter(|connection| connection.id == id)
}

impl Clients {
    pub(crate) fn new(node: NodeId, platform: Rc<dyn Platform>) -> Clients {
        Clients {
            table: Vec::new(),
            free: Vec::new(),
            first_serial: platform.wall_ms(),
            node: node.0,
            accepted: 0,
            scheduled: VecDeque::new(),
            touched: Vec::new(),
            sent: 0,
            completed: Vec::new(),
            redirected: Vec::new(),
            garbage: Garbage::new(),
            monitors: Vec::new(),
            pause: None,
            next_pause: None,
            awaiting_catalog: SortedMap::new(),
            in_flight_bytes: 0,
            usage: Usage::default(),
            large_replies: LargeReplies::default(),
            now_ns: 0,
            replies: 0,
            ignores_replies: false,
            statistics: Statistics::new(platform.clone()),
            profiler: Profiler::new(platform.random_number(), platform.now_ns()),
            hotkeys: HotKeys::new(platform.clone()),
            observed: None,
            ticket: None,
            scheduler: Scheduler::default(),
            platform,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn len(&self) -> usize {
        self.table.len() - self.free.len()
    }

    /// Whether another batch is needed without any new event.
    pub fn has_work(&self) -> bool {
        !self.scheduled.is_empty()
            || !self.touched.is_empty()
            || !self.completed.is_empty()
            || !self.redirected.is_empty()
            || self.scheduler.next_turn_ns() <= self.now_ns
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Connection> {
        self.table.iter().filter_map(Option::as_deref)
    }

    pub fn ids(&self) -> Vec<SessionId> {
        self.iter().map(|connection| connection.id).collect()
    }

    pub(crate) fn insert(&mut self, mut connection: Connection) -> SessionId {
        let index = self.free.pop().unwrap_or(self.table.len());
        assert!(index < CONNECTIONS_MAX, "the limit on connections is validated");
        if index == self.table.len() {
            self.table.push(None);
        }
        self.accepted += 1;
        let id = SessionId((self.first_serial + self.accepted) << INDEX_BITS | index as u64);
        connection.id = id;
        connection.number = client_number(NodeId(self.node), self.accepted);
        self.table[index] = Some(Box::new(connection));
        id
    }

    #[inline]
    pub fn get(&self, id: SessionId) -> Option<&Connection> {
        self.table.get(index_of(id))?.as_deref().filter(|connection| connection.id == id)
    }

    #[inline]
    pub fn get_mut(&mut self, id: SessionId) -> Option<&mut Connection> {
        find(&mut self.table, id)
    }

    /// The connection whose command is being dispatched.
    #[inline]
    pub fn current(&mut self, id: SessionId) -> &mut Connection {
        self.get_mut(id).expect("a connection outlives the dispatch of its command")
    }

    pub(crate) fn is_on_sentinel_port(&self, id: SessionId) -> bool {
        self.get(id).is_some_and(|connection| connection.profile.sentinel.is_some())
    }

    /// Drops a connection with its unsent replies. Returns whether it was open, in which case the node must learn of it.
    pub(crate) fn close(&mut self, id: SessionId) -> bool {
        let Some(mut connection) = self.remove(id) else { return false };
        self.garbage.append(&mut connection.take_all_garbage());
        true
    }

    pub(super) fn remove(&mut self, id: SessionId) -> Option<Box<Connection>> {
        let connection = self.table.get_mut(index_of(id))?.take_if(|connection| connection.id == id)?;
        self.in_flight_bytes -= connection.in_flight_bytes();
        self.usage.replace(&connection.usage, &Usage::default());
        self.monitors.retain(|monitor| *monitor != Monitor::Client(id));
        self.free.push(index_of(id));
        Some(connection)
    }

    /// Counts a connection's memory again.
    #[inline]
    pub(crate) fn account(&mut self, id: SessionId) {
        if let Some(connection) = find(&mut self.table, id) {
            connection.account(&mut self.usage);
            if !connection.garbage.is_empty() {
                self.garbage.append(&mut connection.garbage);
            }
        }
    }

    /// Frees a connection's spare buffers.
    pub(crate) fn shrink(&mut self, id: SessionId) {
        if let Some(connection) = self.get_mut(id) {
            connection.shrink();
        }
        self.account(id);
    }

    /// Has a connection read and dispatched by the next batch.
    pub(crate) fn schedule(&mut self, id: SessionId) {
        if let Some(connection) = self.get_mut(id).filter(|connection| !connection.is_scheduled) {
            connection.is_scheduled = true;
            self.scheduled.push_back(id);
        }
    }

    /// Has a connection written at the end of the batch.
    #[inline]
    pub(crate) fn touch(&mut self, id: SessionId) {
        if let Some(connection) = self.get_mut(id).filter(|connection| !connection.is_touched) {
            connection.is_touched = true;
            self.touched.push(id);
        }
    }

    /// Shows a command that is about to run to the profile and to `HOTKEYS`.
    #[inline(always)]
    pub(crate) fn observe(&mut self, id: SessionId, command: &Command) {
        let sample = match find(&mut self.table, id) {
            Some(connection) if self.profiler.is_on => {
                let is_queued = connection.transaction.is_some();
                let settings = &mut connection.profile;
                self.profiler.record(command, settings.database, is_queued, &mut settings.trail)
            }
            _ => None,
        };
        let tracked = if self.hotkeys.is_active() { self.hotkeys.begin(command) } else { None };
        self.observed = match (sample, tracked) {
            // This saves a call of the destructor.
            (None, None) if self.observed.is_none() => return,
            (None, None) => None,
            (sample, tracked) => Some(Box::new(Observed { sample, tracked })),
        };
    }

    /// Takes the node's reply to a command.
    #[inline(always)]
    pub(crate) fn reply(&mut self, id: SessionId, seq: u64, value: Value) {
        match self.get(id).map(|connection| connection.awaited) {
            Some(Some((awaited, _))) if awaited == seq => self.completed.push((id, Completed::Reply(value))),
            Some(_) if !self.ignores_replies => self.deliver(id, seq, value, None),
            _ => output::discard(value, &mut self.garbage),
        }
    }

    #[inline(always)]
    pub(crate) fn deliver(&mut self, id: SessionId, seq: u64, value: Value, follow_up: Option<FollowUp>) {
        let Some(connection) = find(&mut self.table, id) else { return };
        let has_failed = self.statistics.count_reply(&value);
        let request = connection.answer(seq, value);
        self.in_flight_bytes -= request.text.len();
        let Request { id: command, started_ns, is_timed, ticket, .. } = request;
        let text = &request.text[..];
        let observed = request.observed.as_deref();
        let answered = Answered { id: command, text, started_ns, is_timed, observed, ticket };
        self.finish(id, answered, has_failed, follow_up);
    }

    /// Counts the command that the connection has just answered, and has the reply sent.
    #[inline(always)]
    pub(crate) fn finish(
        &mut self,
        id: SessionId,
        request: Answered<'_>,
        has_failed: bool,
        follow_up: Option<FollowUp>,
    ) {
        let Some(connection) = find(&mut self.table, id) else { return };
        if connection.last_reply_bytes >= LARGE_BYTES {
            self.large_replies.learn(request.text, connection.last_reply_bytes, self.now_ns);
        }
        self.replies = self.replies.wrapping_add(1);
        if request.is_timed || self.replies.is_multiple_of(REPLIES_PER_CLOCK_READING) {
            self.now_ns = self.platform.now_ns();
        }
        // The wait of a blocking command is not latency.
        let elapsed_ns = match follow_up {
            Some(FollowUp::Blocking | FollowUp::Cancelled) => 0,
            _ => self.now_ns.saturating_sub(request.started_ns),
        };
        self.statistics.count_completion(request.id, elapsed_ns, has_failed);
        if let Some(ticket) = request.ticket {
            self.scheduler.complete(ticket, (!has_failed).then_some(elapsed_ns));
        }
        let request_bytes = request.text.len() as u64;
        let reply_bytes = connection.last_reply_bytes as u64;
        let measures = [elapsed_ns / 1_000, request_bytes, reply_bytes];
        if self.statistics.command_logs.wants(measures) {
            self.statistics.command_logs.record(
                &loggable_text(request.id, request.text),
                measures,
                &connection.address,
                &connection.profile.name,
                self.platform.wall(),
            );
        }
        if let Some(sample) = request.observed.and_then(|observed| observed.sample) {
            let value_bytes = connection.last_reply_bytes.saturating_sub(output::FRAMING_BYTES);
            self.profiler.record_size(sample, value_bytes);
        }
        if self.hotkeys.is_active() {
            let tracked = request.observed.and_then(|observed| observed.tracked.as_ref());
            self.hotkeys.finish(tracked, Cost { ns: elapsed_ns, bytes: request_bytes + reply_bytes });
        }
        let has_invalidations = !connection.invalidations.is_empty();
        let is_touched = connection.is_touched;
        // A blocking command that was queued behind this one could not be cancelled until now.
        if connection.is_in_blocking_command() {
            self.schedule(id);
        }
        if has_invalidations {
            self.release_invalidations(id);
        }
        if !is_touched {
            self.touch(id);
        }
    }

    pub(crate) fn log_command(&mut self, id: SessionId, text: &[u8], measures: Measures) {
        if let Some(connection) = find(&mut self.table, id) {
            self.statistics.command_logs.record(
                text,
                measures,
                &connection.address,
                &connection.profile.name,
                self.platform.wall(),
            );
        }
    }

    /// Answers a command that did not go to the node.
    pub(crate) fn reply_now(&mut self, id: SessionId, value: Value) {
        self.statistics.count_reply(&value);
        self.current(id).answer_now(value);
        self.touch(id);
    }

    /// Sends a message to a subscriber or monitor, or disconnects it if `limit_bytes` are unread.
    pub(crate) fn push(&mut self, id: SessionId, value: Value, limit_bytes: usize) {
        // The confirmation of a subscription precedes its first message.
        if self.completed.iter().any(|(other, _)| *other == id) {
            return self.completed.push((id, Completed::Message(value)));
        }
        let Some(connection) = self.get_mut(id) else { return };
        if connection.output.len() + connection.postponed.bytes() > limit_bytes {
            tracing::warn!(client = %connection.address, limit_bytes, "closing a client: unread messages exceed subscriber_output_bytes");
            connection.evict(&Value::error(
                "ERR",
                format!("disconnected: more than {limit_bytes} bytes of messages were unread"),
            ));
            self.statistics.counters.output_limit_disconnections += 1;
        } else if connection.phase != Phase::Closing || connection.in_flight() > 0 {
            connection.push(value);
        }
        self.touch(id);
    }

    /// Sends an error after what is queued, and closes the connection.
    pub(crate) fn disconnect(&mut self, id: SessionId, reason: Value) {
        let Some(connection) = self.get_mut(id) else { return };
        connection.push(reason);
        connection.close_after_replies();
        self.schedule(id);
    }

    pub(crate) fn is_touched(&self, id: SessionId) -> bool {
        self.get(id).is_some_and(|connection| connection.is_touched)
    }

    /// Connections with new output that have not had their send in this batch.
    pub fn unsent_count(&self) -> usize {
        self.touched.len() - self.sent
    }

    /// The connections with new output that can be sent. `again` includes those that have had a send in this batch.
    #[inline]
    pub fn unsent(&self, again: bool) -> impl Iterator<Item = &Connection> {
        let ids = &self.touched[if again { 0 } else { self.sent }..];
        ids.iter().filter_map(|id| self.get(*id)).filter(|connection| !connection.is_full)
    }

    /// Visits the connections of [`Clients::unsent`] in the same order. `send` returns how many bytes it has sent, if it has tried.
    #[inline]
    pub fn visit_unsent(
        &mut self,
        again: bool,
        mut send: impl FnMut(&mut dyn Transport, &mut Output) -> Option<usize>,
    ) {
        for id in &self.touched[if again { 0 } else { self.sent }..] {
            if let Some(connection) = find(&mut self.table, *id).filter(|connection| !connection.is_full)
                && let Some(bytes) = send(&mut *connection.transport, &mut connection.output)
            {
                connection.active_ns = self.now_ns;
                connection.totals.output_bytes += bytes as u64;
                self.statistics.counters.output_bytes += bytes as u64;
            }
        }
    }

    pub(crate) fn pause(&mut self, pause: Pause) {
        self.pause = Some(pause.merge(self.pause).merge(self.next_pause.take()));
    }

    /// Takes another core's pause. A total one ends a little earlier there, so a pause of writes that has waited for that end may still
    /// meet it here, and must not prolong it.
    pub(crate) fn repeat_pause(&mut self, pause: Pause) {
        if !pause.is_total && self.pause.is_some_and(|current| current.is_total) {
            self.next_pause = Some(pause.merge(self.next_pause));
        } else {
            self.pause(pause);
        }
    }

    /// Ends the pause because its time is over.
    pub(crate) fn expire_pause(&mut self, now_ns: u64) {
        let next = self.next_pause.filter(|next| next.until_ns > now_ns);
        self.unpause();
        self.pause = next;
    }

    pub(crate) fn paused_until_ns(&self) -> Option<u64> {
        self.pause.map(|pause| pause.until_ns)
    }

    pub(crate) fn unpause(&mut self) {
        self.next_pause = None;
        if self.pause.take().is_some() {
            for id in self.ids() {
                self.schedule(id);
            }
        }
    }

    /// Has the commands that were held back dispatched again. O(connections).
    pub(crate) fn resume_held(&mut self) {
        let held: Vec<SessionId> = self.iter().filter(|c| c.held.is_some()).map(|c| c.id).collect();
        for id in held {
            self.schedule(id);
        }
    }

    /// Whether `CLIENT PAUSE` holds this connection's next command.
    pub(crate) fn is_paused(&self, connection: &Connection, node: &Node) -> bool {
        let (Some(pause), Some(command)) = (self.pause, &connection.held) else { return false };
        pause.holds(connection, command, node)
    }

    /// Whether it will hold the large write that the connection is sending.
    pub(crate) fn will_pause(&self, connection: &Connection) -> bool {
        self.pause.is_some_and(|pause| pause.will_hold(connection))
    }

    /// Whether the connection is scheduled again when a pause or a wait for the catalog ends, and need not be before.
    pub(crate) fn is_held_back(&self, connection: &Connection, node: &Node) -> bool {
        self.is_paused(connection, node) || self.awaiting_catalog.contains_key(&connection.id)
    }
}
