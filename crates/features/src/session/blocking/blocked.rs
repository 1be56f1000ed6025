//! One blocking command: its attempts, and its registration at the leader.

use keypact_catalog::Feature;
use keypact_data::{Command, Family};
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::Value;
use keypact_router::{Routing, Services};
use keypact_shared::wire::session::{Message, Position, Ticket};
use keypact_support::units::MS;

use crate::command::Caller;
use crate::session::message::send_message;
use crate::session::route;

/// A group and its leader, as far as they are known.
pub(super) type Target = Option<(GroupId, Option<NodeId>)>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// Waiting for the answer to [`Message::Arrive`] or [`Message::Enter`].
    Arriving {
        since_ns: u64,
    },
    /// Reading the last id of the stream whose id argument, at this index, is `$`.
    Resolving(usize),
    Attempting {
        since_ns: u64,
    },
    Waiting,
}

/// What shows that there was nothing to take, which a null reply needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Evidence {
    None,
    /// The leader said so at this time. It may have been deposed already.
    Reported {
        at_ns: u64,
    },
    Attempt,
}

pub(super) struct Blocked {
    pub(super) caller: Caller,
    pub(super) ticket: Ticket,
    pub(super) position: Option<Position>,
    pub(super) command: Command,
    pub(super) routing: Routing,
    pub(super) phase: Phase,
    pub(super) evidence: Evidence,
    /// None of the connection's earlier commands was in flight when it began.
    pub(super) began_alone: bool,
    pub(super) has_waited: bool,
    pub(super) registered: Option<(GroupId, NodeId)>,
    /// The leader may not have the registration.
    pub(super) is_unknown: bool,
    /// The registration is one of [`Feature::WaiterTurns`].
    pub(super) has_turns: bool,
    pub(super) key_is_gone: bool,
    /// The reply if the attempt in flight finds nothing.
    pub(super) cancelled: Option<Value>,
    /// Its time has run out, but nothing has shown yet that its keys are empty.
    pub(super) needs_last_attempt: bool,
}

impl Blocked {
    pub(super) fn start(
        cx: &mut Services<'_>,
        id: u64,
        caller: Caller,
        command: Command,
        routing: Routing,
    ) -> Blocked {
        let ticket = Ticket { since_ms: cx.wall_ms(), node: cx.id(), id };
        let mut blocked = Blocked {
            caller,
            ticket,
            position: None,
            command,
            routing,
            phase: Phase::Arriving { since_ns: cx.now_ns() },
            evidence: Evidence::None,
            began_alone: cx.connections().is_idle(caller.session),
            has_waited: false,
            registered: None,
            is_unknown: false,
            has_turns: cx.catalog().supports(Feature::WaiterTurns),
            key_is_gone: false,
            cancelled: None,
            needs_last_attempt: false,
        };
        // The router refuses a command whose keys are in several partitions.
        let is_within = |group| {
            blocked
                .command
                .keys()
                .skip(1)
                .all(|key| cx.catalog().resolve(routing.database, key) == Some(group))
        };
        // It also refuses a newer command or option, which a leader of an earlier release could not decode.
        let is_supported = cx.catalog().cluster_version().awaited_by(&blocked.command).is_none();
        // A leader would queue the command during a restore too, and report that the incomplete data has nothing for it.
        let is_served = |group| is_supported && !cx.catalog().restores(group);
        match blocked.target(cx).filter(|(group, _)| is_served(*group)) {
            Some((group, Some(leader))) if blocked.command.spec().is_write() && is_within(group) => {
                blocked.position = cx.waiters().arrive_alone(group, ticket);
                if blocked.position.is_some() {
                    blocked.attempt(cx);
                    return blocked;
                }
                let message = match blocked.has_turns {
                    true => Message::Enter { group, ticket, session: caller.session.0 },
                    false => Message::Arrive { group, ticket },
                };
                send_message(cx, &message, &[leader], Some(&blocked.command));
                blocked.registered = Some((group, leader));
            }
            _ => blocked.attempt(cx),
        }
        blocked
    }

    pub(super) fn attempt(&mut self, cx: &mut Services<'_>) {
        // The node may have learned the cluster's version since the command arrived.
        if cx.catalog().supports(Feature::RevisedCommands) {
            self.command.revise();
        }
        let command = match unresolved_stream(&self.command) {
            Some((index, query)) => {
                self.phase = Phase::Resolving(index);
                query
            }
            None => {
                self.phase = Phase::Attempting { since_ns: cx.now_ns() };
                self.command.clone()
            }
        };
        route(cx, self.caller, command, self.routing);
    }

    /// Continues after [`Phase::Resolving`].
    pub(super) fn resolve(&mut self, cx: &mut Services<'_>, index: usize, stream_info: &Value) {
        self.command = with_argument(&self.command, index, last_stream_id(stream_info));
        self.attempt(cx);
    }

    pub(super) fn target(&self, cx: &Services<'_>) -> Target {
        let group = cx.catalog().resolve(self.routing.database, self.command.keys().next()?)?;
        Some((group, cx.leader_of(group)))
    }

    pub(super) fn is_registered_at(&self, target: Target) -> bool {
        self.registered == target.and_then(|(group, leader)| Some((group, leader?)))
    }

    /// Whether a timeout may be answered without a further attempt, which would cost a log entry.
    pub(super) fn has_found_nothing(&self, cx: &Services<'_>) -> bool {
        match self.evidence {
            Evidence::None => false,
            // Only an attempt marks the consumer as seen.
            Evidence::Reported { .. } if self.is_group_read() && self.command.is_revised() => false,
            // By now a deposed leader has stepped down, and the waiter has registered at the next, which discards the report.
            Evidence::Reported { at_ns } => {
                cx.now_ns() >= at_ns + 2 * cx.options().config.election_timeout_ms * MS
                    && self.registered.is_some_and(|(_, leader)| is_within_reach(cx, leader))
            }
            Evidence::Attempt => true,
        }
    }

    pub(super) fn register(&mut self, cx: &mut Services<'_>, target: Target) {
        if !self.is_registered_at(target) {
            self.leave(cx);
        }
        let Some((group, Some(leader))) = target else { return };
        // The report may have come from a deposed leader, and the next wakes nobody until it has applied its log.
        if matches!(self.evidence, Evidence::Reported { .. }) {
            self.evidence = Evidence::None;
        }
        let ticket = self.ticket;
        let position = self.position;
        self.registered = Some((group, leader));
        self.is_unknown = false;
        self.has_turns = cx.catalog().supports(Feature::WaiterTurns);
        let message = match self.has_turns {
            true => Message::Register { group, ticket, position, session: self.caller.session.0 },
            false => Message::Wait { group, ticket, position },
        };
        send_message(cx, &message, &[leader], Some(&self.command));
    }

    pub(super) fn leave(&mut self, cx: &mut Services<'_>) {
        if let Some((group, node)) = self.registered.take() {
            send_message(cx, &Message::Leave { group, ticket: self.ticket }, &[node], None);
        }
    }

    /// Asks the leader not to start the attempt in flight, which may be waiting for its turn or for the partition.
    pub(super) fn withdraw(&self, cx: &mut Services<'_>) {
        if let Some((group, node)) = self.registered.filter(|_| self.has_turns) {
            send_message(cx, &Message::Withdraw { group, ticket: self.ticket }, &[node], None);
        }
    }

    /// Whether no leader will wake it, so that only an attempt can tell it why: its consumer group is gone, or its streams use gossip now.
    pub(super) fn is_stranded(&self, cx: &Services<'_>, target: Target) -> bool {
        match target {
            Some((group, _)) => {
                self.command.spec().family() == Family::Stream
                    && cx.catalog().group(group).is_some_and(|group| group.keeps_own_state())
            }
            None => self.is_group_read() && self.is_swapped_out(cx),
        }
    }

    /// Whether it is registered at a group that `SWAPDB` has given to another database.
    fn is_swapped_out(&self, cx: &Services<'_>) -> bool {
        let catalog = cx.catalog();
        let keyspace =
            self.registered.and_then(|(group, _)| catalog.keyspace(catalog.group(group)?.keyspace));
        keyspace.is_some_and(|keyspace| catalog.databases().number_of(keyspace) != self.routing.database)
    }

    pub(super) fn is_group_read(&self) -> bool {
        self.command.spec().name == "xreadgroup"
    }

    /// Redis 7.0's errors for a consumer whose stream or group was removed while it waited. Later versions give the attempt's.
    pub(super) fn translate(&self, reply: Value) -> Value {
        match error_code(&reply)
            .filter(|_| self.has_waited && self.is_group_read() && !self.command.is_revised())
        {
            Some("NOGROUP" | "WRONGTYPE") if self.key_is_gone => {
                Value::error("UNBLOCKED", "the stream key no longer exists")
            }
            Some("NOGROUP") => {
                Value::error("NOGROUP", "the consumer group this client was blocked on no longer exists")
            }
            _ => reply,
        }
    }
}

pub(super) fn is_within_reach(cx: &Services<'_>, node: NodeId) -> bool {
    node == cx.id() || cx.peers().is_reachable(node)
}

pub(super) fn error_code(reply: &Value) -> Option<&str> {
    if let Value::Error(error) = reply { Some(&error.code) } else { None }
}

/// The index of the first `$` of an `XREAD`, and the command that finds the id it stands for.
fn unresolved_stream(command: &Command) -> Option<(usize, Command)> {
    let streams = (command.spec().name == "xread").then(|| command.key_indices().count())?;
    let key = command.key_indices().find(|key| command.argument(key + streams) == Some(b"$"))?;
    Some((key + streams, Command::from_parts(&[b"xinfo", b"stream", command.argument(key)?]).ok()?))
}

fn last_stream_id(info: &Value) -> &[u8] {
    let fields = if let Value::Map(fields) = info { &fields[..] } else { &[] };
    let field = fields.iter().find(|(name, _)| name.as_bytes() == Some(b"last-generated-id"));
    field.and_then(|(_, id)| id.as_bytes()).unwrap_or(b"0-0")
}

fn with_argument(command: &Command, index: usize, argument: &[u8]) -> Command {
    let mut parts: Vec<&[u8]> = command.arguments().iter().collect();
    parts[0] = command.spec().name.as_bytes();
    parts[index] = argument;
    let mut changed =
        Command::from_parts(&parts).expect("the name and the number of arguments are unchanged");
    changed.inherit_from(command);
    changed
}
