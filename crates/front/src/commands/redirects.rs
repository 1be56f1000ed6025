//! `CLIENT TRACKING ON REDIRECT` to a connection at another node, as happens behind a load balancer.
//!
//! The tracking connection's node sends the invalidations on a numbered stream, with heartbeats.
//!
//! Invariant: after a gap or a silence, the receiving node closes the target connections. Their clients then drop their caches, as they
//! must after any disconnection.

use bytes::Bytes;
use keypact_data::Command;
use keypact_node::internal::sorted::{SortedMap, SortedSet};
use keypact_node::internal::{Blob, Invalidation, InvalidationCause, NO_SUCH_TARGET, TrackingOptions};
use keypact_node::{Event, SessionId};
use keypact_protocol::NodeId;
use keypact_resp::Value;
use serde::{Deserialize, Serialize};

use super::tasks::Caller;
use super::tracking;
use crate::connection::number::is_client_of;
use crate::host::messages::MessageKind;
use crate::host::{Host, description};

const HEARTBEAT_NS: u64 = 250_000_000;
/// Either side gives up a stream on which it receives nothing for this long.
const SILENCE_NS: u64 = 2_000_000_000;
/// A message takes no further invalidation once it has this size.
const MESSAGE_BYTES: usize = 256 << 10;

/// A `CLIENT ID`.
type Target = i64;
type Invalidations = Vec<(Target, Option<Vec<Blob>>)>;

/// Variants are encoded by position: only append.
#[derive(Serialize, Deserialize)]
pub(crate) enum Message {
    Data {
        stream: u64,
        sequence: u64,
        content: Content,
    },
    /// Answers `Add` and `Keep`, and lists those of their targets that are not connected.
    Ack {
        stream: u64,
        sequence: u64,
        missing: SortedSet<Target>,
    },
    Broken {
        stream: u64,
    },
}

/// Variants are encoded by position: only append.
#[derive(Serialize, Deserialize)]
pub(crate) enum Content {
    Add(Target),
    /// The heartbeat, with the targets that are still in use. The stream ends if there is none.
    Keep(SortedSet<Target>),
    Invalidate(Invalidations),
}

/// A `CLIENT TRACKING ON` whose target has to be found first.
pub(crate) struct Request {
    pub(super) node: NodeId,
    pub(super) target: Target,
    pub(super) options: TrackingOptions,
    pub(super) command: Command,
}

struct Outbound {
    stream: u64,
    next_sequence: u64,
    received_ns: u64,
    /// The tracking connections.
    sessions: SortedMap<SessionId, Target>,
    /// By the sequence number of their `Add`.
    requests: SortedMap<u64, (Caller, Request)>,
}

struct Inbound {
    stream: u64,
    next_sequence: u64,
    received_ns: u64,
    targets: SortedMap<Target, SessionId>,
}

#[derive(Default)]
pub(crate) struct Redirects {
    outbound: SortedMap<NodeId, Outbound>,
    inbound: SortedMap<NodeId, Inbound>,
    /// Set while there is a stream.
    tick_at_ns: Option<u64>,
}

impl Redirects {
    pub(crate) fn wake_at_ns(&self) -> u64 {
        self.tick_at_ns.unwrap_or(u64::MAX)
    }

    /// Sends the batch's invalidations and any heartbeats that are due. Runs once a batch, before its output is sent.
    #[inline]
    pub(crate) fn relay(&mut self, host: &mut Host) {
        if !host.world.clients.redirected.is_empty() {
            self.forward(host);
        }
        if self.wake_at_ns() <= host.context.now_ns {
            self.tick(host);
        }
    }

    pub(crate) fn start(&mut self, host: &mut Host, caller: Caller, request: Request) {
        let node = request.node;
        let target = request.target;
        let now_ns = host.context.now_ns;
        let outbound = self.outbound.entry(node).or_insert_with(|| Outbound {
            stream: host.platform.random_number(),
            next_sequence: 0,
            received_ns: now_ns,
            sessions: SortedMap::new(),
            requests: SortedMap::new(),
        });
        outbound.requests.insert(outbound.next_sequence, (caller, request));
        self.tick_at_ns.get_or_insert(now_ns + HEARTBEAT_NS);
        self.send(host, node, Content::Add(target));
    }

    fn send(&mut self, host: &mut Host, to: NodeId, content: Content) {
        let outbound = self.outbound.get_mut(&to).expect("the stream is open");
        let message = Message::Data { stream: outbound.stream, sequence: outbound.next_sequence, content };
        outbound.next_sequence += 1;
        host.send(to, MessageKind::Redirects, &message);
    }

    pub(crate) fn receive(&mut self, host: &mut Host, from: NodeId, message: Message) {
        let own = self.outbound.get(&from).map(|outbound| outbound.stream);
        match message {
            Message::Data { stream, sequence, content } => {
                if let Some(reply) = self.on_data(host, from, stream, sequence, content) {
                    host.send(from, MessageKind::Redirects, &reply);
                }
            }
            Message::Ack { stream, sequence, missing } if own == Some(stream) => {
                self.on_ack(host, from, sequence, &missing)
            }
            Message::Broken { stream } if own == Some(stream) => self.break_outbound(host, from),
            Message::Ack { .. } | Message::Broken { .. } => {}
        }
    }

    /// Returns the reply.
    fn on_data(
        &mut self,
        host: &mut Host,
        from: NodeId,
        stream: u64,
        sequence: u64,
        content: Content,
    ) -> Option<Message> {
        let now_ns = host.context.now_ns;
        let known = self.inbound.get(&from).filter(|inbound| inbound.stream == stream);
        match known.map(|inbound| inbound.next_sequence) {
            Some(next) if sequence == next => {}
            Some(next) if sequence < next => return None,
            Some(_) => {
                self.break_inbound(host, from);
                return Some(Message::Broken { stream });
            }
            None if sequence > 0 => return Some(Message::Broken { stream }),
            None => {
                self.break_inbound(host, from);
                let inbound =
                    Inbound { stream, next_sequence: 0, received_ns: now_ns, targets: SortedMap::new() };
                self.inbound.insert(from, inbound);
                self.tick_at_ns.get_or_insert(now_ns + HEARTBEAT_NS);
            }
        }
        let inbound = self.inbound.get_mut(&from).expect("the stream is open");
        inbound.next_sequence = sequence + 1;
        inbound.received_ns = now_ns;
        let limit_bytes = host.world.subscriber_output_bytes;
        let clients = &mut host.world.clients;
        let mut missing = match content {
            Content::Add(target) => {
                if let Some(session) = tracking::find(clients, target) {
                    inbound.targets.insert(target, session);
                } else {
                    inbound.targets.remove(&target);
                }
                SortedSet::from([target])
            }
            Content::Keep(targets) if targets.is_empty() => {
                self.inbound.remove(&from);
                return None;
            }
            Content::Keep(targets) => {
                inbound.targets.retain(|target, id| targets.contains(target) && clients.get(*id).is_some());
                targets
            }
            Content::Invalidate(invalidations) => {
                for (target, keys) in invalidations {
                    let Some(&session) = inbound.targets.get(&target) else { continue };
                    let keys = keys.map(|keys| keys.into_iter().map(|Blob(key)| key).collect());
                    // The tracking connection's node has acted on the cause.
                    let cause = InvalidationCause::Change;
                    let invalidation = Invalidation { keys, cause, redirect: None, is_broadcast: false };
                    clients.push_redirected(session, invalidation, limit_bytes);
                }
                return None;
            }
        };
        missing.retain(|target| !inbound.targets.contains_key(target));
        Some(Message::Ack { stream, sequence, missing })
    }

    fn on_ack(&mut self, host: &mut Host, from: NodeId, sequence: u64, missing: &SortedSet<Target>) {
        let outbound = self.outbound.get_mut(&from).expect("the stream is open");
        outbound.received_ns = host.context.now_ns;
        let mut broken = Vec::new();
        if !missing.is_empty() {
            broken.extend(outbound.sessions.extract_if(.., |_, target| missing.contains(target)));
        }
        // If the answer to an `Add` is lost, that to the next heartbeat covers its target. The answer to another `Add` does not, but a
        // target that is wrongly accepted then is reported as broken after that heartbeat.
        let answered: Vec<_> = outbound.requests.extract_if(..=sequence, |_, _| true).collect();
        for (session, target) in broken {
            report_broken(host, session, target);
        }
        for (_, ((session, seq), Request { target, options, command, .. })) in answered {
            if host.world.clients.get(session).is_none() {
                continue;
            }
            if missing.contains(&target) {
                host.world.clients.reply(session, seq, NO_SUCH_TARGET.into());
                continue;
            }
            let needs_node = match tracking::apply(host, session, Some(options)) {
                Ok(needs_node) => needs_node,
                Err(error) => {
                    host.world.clients.reply(session, seq, error.into());
                    continue;
                }
            };
            if let Some(outbound) = self.outbound.get_mut(&from) {
                outbound.sessions.insert(session, target);
            }
            if needs_node {
                host.step(Event::Command { session, seq, command });
            } else {
                host.world.clients.reply(session, seq, Value::ok());
            }
        }
    }

    fn break_outbound(&mut self, host: &mut Host, node: NodeId) {
        let Some(Outbound { sessions, requests, .. }) = self.outbound.remove(&node) else { return };
        for (session, target) in sessions {
            report_broken(host, session, target);
        }
        for ((session, seq), _) in requests.into_values() {
            host.world.clients.reply(session, seq, NO_SUCH_TARGET.into());
        }
    }

    fn break_inbound(&mut self, host: &mut Host, node: NodeId) {
        let targets = self.inbound.remove(&node).map(|inbound| inbound.targets).unwrap_or_default();
        if !targets.is_empty() {
            tracing::warn!(
                peer = node.0,
                clients = targets.len(),
                "closing clients: invalidations that were redirected to them may be lost"
            );
        }
        for session in targets.into_values() {
            host.close(session);
        }
    }

    fn forward(&mut self, host: &mut Host) {
        let mut batches: SortedMap<NodeId, (usize, Invalidations)> = SortedMap::new();
        for (session, target, keys) in std::mem::take(&mut host.world.clients.redirected) {
            let serves = |(node, outbound): &(&NodeId, &Outbound)| {
                is_client_of(**node, target.cast_unsigned())
                    && outbound.sessions.get(&session) == Some(&target)
            };
            let Some((&node, _)) = self.outbound.iter().find(serves) else {
                report_broken(host, session, target);
                continue;
            };
            let (bytes, batch) = batches.entry(node).or_default();
            *bytes += size_of::<Target>() + keys.iter().flatten().map(Bytes::len).sum::<usize>();
            batch.push((target, keys.map(|keys| keys.into_iter().map(Blob).collect())));
            if *bytes >= MESSAGE_BYTES {
                *bytes = 0;
                let full = std::mem::take(batch);
                self.send(host, node, Content::Invalidate(full));
            }
        }
        for (node, (_, batch)) in batches {
            if !batch.is_empty() {
                self.send(host, node, Content::Invalidate(batch));
            }
        }
    }

    fn tick(&mut self, host: &mut Host) {
        let now_ns = host.context.now_ns;
        let silent = self.inbound.iter().filter(|(_, inbound)| now_ns > inbound.received_ns + SILENCE_NS);
        for node in silent.map(|(node, _)| *node).collect::<Vec<_>>() {
            self.break_inbound(host, node);
        }
        for node in self.outbound.keys().copied().collect::<Vec<_>>() {
            let outbound = self.outbound.get_mut(&node).expect("the stream is open");
            if now_ns > outbound.received_ns + SILENCE_NS {
                self.break_outbound(host, node);
                continue;
            }
            outbound.sessions.retain(|session, target| {
                let redirect = host.node.tracking(*session).and_then(|(options, _)| options.redirect);
                redirect.is_some_and(|redirect| redirect.id == *target)
            });
            let requested = outbound.requests.values().map(|(_, request)| request.target);
            let targets: SortedSet<Target> = outbound.sessions.values().copied().chain(requested).collect();
            let has_ended = targets.is_empty();
            self.send(host, node, Content::Keep(targets));
            if has_ended {
                self.outbound.remove(&node);
            }
        }
        let is_idle = self.outbound.is_empty() && self.inbound.is_empty();
        self.tick_at_ns = (!is_idle).then_some(now_ns + HEARTBEAT_NS);
    }
}

fn report_broken(host: &mut Host, session: SessionId, target: Target) {
    if description::redirect(&host.node, session) == target {
        host.world.clients.report_broken_redirect(session, target, host.world.subscriber_output_bytes);
    }
}
