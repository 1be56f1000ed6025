//! The part of a client library: it greets the node, encodes a workload's commands, and matches replies to them only by their order.

use std::collections::VecDeque;

use bytes::BytesMut;
use keypact_data::Command;
use keypact_front::access::login::UNDECIDED;
use keypact_front::dispatch::Port;
use keypact_node::internal::CatalogCheck;
use keypact_resp::{ErrorReply, Limits, Value, ValueParser, encode_command};

use crate::exemptions::Exemption;
use crate::node::driver::PUSH;

/// The commands that the manual promises on a full disk. The checker has its own list, so that a wrong row of the command table shows.
const DRAINING: &str = "del unlink getdel expire pexpire expireat pexpireat hdel hgetdel hexpire hpexpire lpop rpop lmpop blpop brpop blmpop \
    lrem ltrim lmove blmove rpoplpush brpoplpush spop srem smove zrem zpopmin zpopmax zmpop bzpopmin bzpopmax bzmpop zremrangebyrank \
    zremrangebyscore xreadgroup xack xclaim xautoclaim xdel xtrim";

const CLIENT_TERMINAL: &[u8] = b"a terminal on the client port";
const OWN_TERMINAL: &[u8] = b"a terminal on the node's own port";
const SENTINEL_TERMINAL: &[u8] = b"a terminal on the Sentinel port";

/// A connection is at the node's own port if its first command is `PING` with this argument.
pub(crate) const OWN_PORT_GREETING: &str = "own-port";

pub(super) fn greets_own_port(command: &Command) -> bool {
    command.spec().name == "ping" && command.argument(1) == Some(OWN_PORT_GREETING.as_bytes())
}

/// Wraps the bytes of a real client's command, which may be invalid. The simulator's requests hold only valid commands.
pub(crate) fn verbatim(bytes: &[u8]) -> Command {
    Command::from_parts(&[b"ECHO", bytes]).expect("it has its argument")
}

pub(super) fn is_verbatim(command: &Command) -> bool {
    command.spec().name == "echo"
}

/// The first request of a *terminal*, a connection whose workload parses the replies itself. Its further requests are [`verbatim`]. It
/// receives only pushes: the node's bytes as they come, and a null when the node closes the connection.
pub(crate) fn open_terminal(port: Port) -> Command {
    verbatim(match port {
        Port::Client => CLIENT_TERMINAL,
        Port::Own => OWN_TERMINAL,
        Port::Sentinel => SENTINEL_TERMINAL,
    })
}

/// The port that a request from [`open_terminal`] names.
pub(super) fn terminal_port(command: &Command) -> Option<Port> {
    match command.argument(1)? {
        CLIENT_TERMINAL => Some(Port::Client),
        OWN_TERMINAL => Some(Port::Own),
        SENTINEL_TERMINAL => Some(Port::Sentinel),
        _ => None,
    }
}

/// How far a connection is on its way to another node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Handover {
    NotRequested,
    /// The node has acknowledged `CLIENT MAINT_NOTIFICATIONS ON`.
    Requested,
    /// It was outside a transaction while its stopping node knew of another that takes clients.
    Due,
    /// `MOVING` has arrived.
    Notified,
}

/// The commands that can open a [`Transaction`], and those that can end one.
const OPENING: [&str; 2] = ["watch", "multi"];
const ENDING: [&str; 4] = ["exec", "discard", "unwatch", "reset"];

/// Whether the replies so far leave a `WATCH` or `MULTI` in effect.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Transaction {
    Closed,
    Open,
    /// An error does not tell whether its command has opened or ended one.
    Unknown,
}

impl Transaction {
    fn after(self, name: &str, reply: &Value) -> Transaction {
        match reply {
            _ if !OPENING.contains(&name) && !ENDING.contains(&name) => self,
            Value::Error(_) => Transaction::Unknown,
            _ if OPENING.contains(&name) => Transaction::Open,
            // Inside `MULTI`, it is only queued.
            _ if name == "unwatch" && !reply.is_ok() => self,
            _ => Transaction::Closed,
        }
    }
}

/// How much of a client library's work the workload leaves to this one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Full,
    /// The workload has a real client of its own, whose commands are [`verbatim`] and which gets errors as they are.
    Verbatim,
    /// See [`open_terminal`].
    Terminal,
}

/// What the next reply belongs to.
enum Awaited {
    Hello,
    Notifications,
    /// A workload's command of this name.
    Command(&'static str),
}

pub(super) struct Library {
    parser: ValueParser,
    awaited: VecDeque<Awaited>,
    /// The numbers of the workload's commands, replies and pushes so far.
    pub(super) sent: u64,
    pub(super) answered: u64,
    pushes: u64,
    pub(super) handover: Handover,
    pub(super) mode: Mode,
    /// Whether some node's disk is full during this run.
    expects_full_disk: bool,
    transaction: Transaction,
    is_queueing: bool,
    /// The first error since `MULTI`.
    queueing_error: Option<ErrorReply>,
}

impl Library {
    pub(super) fn new(expects_full_disk: bool) -> Library {
        Library {
            parser: ValueParser::new(Limits::default()),
            awaited: VecDeque::new(),
            sent: 0,
            answered: 0,
            pushes: 0,
            handover: Handover::NotRequested,
            mode: Mode::Verbatim,
            expects_full_disk,
            transaction: Transaction::Closed,
            is_queueing: false,
            queueing_error: None,
        }
    }

    /// Sets the connection up for a workload that has no client of its own.
    pub(super) fn greet(&mut self, wants_handover: bool, requests: &mut BytesMut) {
        self.mode = Mode::Full;
        requests.extend_from_slice(b"HELLO 3\r\n");
        self.awaited.push_back(Awaited::Hello);
        if wants_handover {
            requests.extend_from_slice(b"CLIENT MAINT_NOTIFICATIONS ON\r\n");
            self.awaited.push_back(Awaited::Notifications);
        }
    }

    pub(super) fn send(&mut self, command: &Command, requests: &mut BytesMut) {
        if self.mode == Mode::Full {
            encode_command(&command.arguments().iter().collect::<Vec<_>>(), requests);
        } else if terminal_port(command).is_some() {
            self.mode = Mode::Terminal;
        } else {
            requests.extend_from_slice(command.argument(1).expect("it wraps a command"));
        }
        self.awaited.push_back(Awaited::Command(command.spec().name));
        self.sent += 1;
    }

    /// Whether the node certainly has no `WATCH` or `MULTI` of this connection, and none is on its way.
    pub(super) fn is_outside_transaction(&self) -> bool {
        self.transaction == Transaction::Closed && !self.awaits_any(&OPENING)
    }

    fn awaits_any(&self, names: &[&str]) -> bool {
        self.awaited.iter().any(|awaited| matches!(awaited, Awaited::Command(name) if names.contains(name)))
    }

    /// Takes the place of the next push.
    pub(super) fn next_push(&mut self) -> u64 {
        let place = PUSH + self.pushes;
        self.pushes += 1;
        place
    }

    /// The next reply or push for the workload, with its place.
    pub(super) fn receive(&mut self, replies: &mut BytesMut) -> Option<(u64, Value)> {
        if self.mode == Mode::Terminal {
            return Some((self.next_push(), Value::bulk(replies.split())));
        }
        loop {
            let mut value = self.parser.next(replies).expect("a node sends valid RESP")?;
            // The connection closes next, which is how the workload learns of it.
            if self.mode == Mode::Full && matches!(&value, Value::Error(error) if *error == UNDECIDED) {
                continue;
            }
            let is_push = match &mut value {
                Value::Push(parts) => match parts[0].as_bytes().expect("a push begins with its kind") {
                    b"MOVING" => {
                        assert!(
                            self.transaction != Transaction::Open || self.awaits_any(&ENDING),
                            "a client gets no MOVING inside WATCH or MULTI"
                        );
                        self.handover = Handover::Notified;
                        continue;
                    }
                    b"invalidate" => {
                        // The simulator may reorder what follows, so the cache must learn which replies came first.
                        parts[0] = Value::Integer(self.answered.cast_signed());
                        true
                    }
                    kind => !kind.ends_with(b"subscribe"),
                },
                // It precedes the closing of a subscriber that has missed messages.
                Value::Error(error) => error.code == "TOPICGAP",
                _ => false,
            };
            if is_push {
                return Some((self.next_push(), value));
            }
            match self.awaited.pop_front() {
                Some(Awaited::Hello) if matches!(value, Value::Map(_)) => {}
                Some(Awaited::Notifications) if value.is_ok() => self.handover = Handover::Requested,
                Some(Awaited::Command(name)) => {
                    if self.mode == Mode::Full {
                        self.transaction = self.transaction.after(name, &value);
                        self.explain(name, &mut value);
                    }
                    let place = self.answered;
                    self.answered += 1;
                    return Some((place, value));
                }
                _ => panic!("no command awaits the reply {value:?}"),
            }
        }
    }

    /// Reports a transaction that could not be queued by its first error, and a full disk as one more reason to try adding data again.
    fn explain(&mut self, name: &str, reply: &mut Value) {
        self.is_queueing |= name == "multi";
        if let Value::Error(error) = reply {
            let may_be_refused = self.expects_full_disk && !DRAINING.split(' ').any(|it| it == name);
            if Exemption::FullDisk.applies(may_be_refused && error.code == "DISKFULL") {
                error.code = "TRYAGAIN".into();
            }
            if error.code == "EXECABORT" && error.message.ends_with(&*CatalogCheck::REFUSAL.message) {
                *error = CatalogCheck::REFUSAL;
            }
            let is_consequence = error.code == "EXECABORT" || error.message.starts_with("MULTI failed");
            match &self.queueing_error {
                Some(cause) if is_consequence => *error = cause.clone(),
                None if self.is_queueing => self.queueing_error = Some(error.clone()),
                _ => {}
            }
        }
        if matches!(name, "exec" | "discard") {
            self.is_queueing = false;
            self.queueing_error = None;
        }
    }
}
