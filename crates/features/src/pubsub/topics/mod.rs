//! Ordered topics. All topics of one order share one instance of its protocol, which starts with the first of them.
//!
//! ```text
//! PUBLISH ─▶ publishes ─▶ broadcast (FIFO, causal) or total ─▶ delivery, on every node ─▶ receipts ─▶ reply
//! ```

mod admin;
mod broadcast;
mod definitions;
mod delivery;
mod publishes;
mod tokens;
mod total;
mod wire;

use admin::Admin;
use broadcast::Broadcaster;
use bytes::Bytes;
pub(super) use definitions::order_of;
use delivery::Deliveries;
use keypact_catalog::{Catalog, Member};
use keypact_data::{Command, describe};
use keypact_ordering::broadcast::Body;
use keypact_ordering::clock::ReplicaId;
use keypact_protocol::{Bug, NodeId, Wire};
use keypact_resp::{ErrorReply, Value};
use keypact_router::Services;
use keypact_router::replica::Order;
use keypact_shared::api::io::LogLevel;
use keypact_shared::env::notices::Notice;
use keypact_shared::ids::SessionId;
use keypact_support::sorted::SortedMap;
use keypact_support::units::MS;
use publishes::Publishes;
use tokens::Tokens;
use total::TotalOrder;
use wire::{Batch, Frame};

use super::census::Census;
use super::distance;
use super::subscriptions::Subscriptions;
use crate::command::{Caller, Completion, Started};

/// How often deadlines and retries are checked while anything waits.
const TICK_NS: u64 = 20 * MS;
/// For this long after its start, a node holds commands until it knows the current definitions.
const STARTUP_NS: u64 = 2_000 * MS;
const MESSAGE_BYTES_MAX: usize = 4 << 20;
const UNSUPPORTED_NODE: ErrorReply =
    ErrorReply::fixed("UNSUPPORTED", "topics need node ids below 2^48 and incarnations below 2^16");

/// Far above the tags that the rest of the session module allocates.
mod tag {
    pub(super) const TIMER: u64 = u64::MAX;
    pub(super) const APPEND: u64 = u64::MAX - 1;
    pub(super) const CATALOG: u64 = u64::MAX - 2;
}

/// What a protocol reports, in order. The numbers are ids of this node's batches.
enum Output {
    Deliver(Order, Bytes),
    Gap(Order),
    Committed(u64),
    Refused(u64),
}

/// Why a command cannot start yet.
pub(super) enum Delay {
    /// The node has just started. At its deadline the command runs anyway.
    CatchingUp,
    /// At its deadline the command fails with this error.
    Blocked(ErrorReply),
}

/// Arrays are indexed by [`Order`].
#[derive(Default)]
pub(super) struct Topics {
    broadcasters: [Option<Box<Broadcaster>>; 2],
    total: Option<Box<TotalOrder>>,
    publishes: Publishes,
    deliveries: Deliveries,
    tokens: Tokens,
    admin: Admin,
    outputs: Vec<Output>,
    done: Vec<Completion>,
    /// Of the local definitions, and the highest that any node has named.
    revision: u64,
    highest_revision: u64,
    /// `highest_revision` at each order's last gap. Topics up to it may have been affected without being known here.
    gap_revisions: [u64; 3],
    starting_until_ns: u64,
    timer_ns: Option<u64>,
    has_input: bool,
}

/// Commands.
impl Topics {
    pub(super) fn delay(
        &mut self,
        cx: &mut Services<'_>,
        session: SessionId,
        command: &Command,
    ) -> Option<Delay> {
        self.follow_catalog(cx);
        if cx.now_ns() < self.starting_until_ns {
            if !self.admin.has_heard_majority(cx) || self.revision < self.highest_revision {
                self.admin.probe(cx);
                return Some(Delay::CatchingUp);
            }
            self.starting_until_ns = 0;
        }
        if let name @ ("subscribe" | "psubscribe") = command.spec().name {
            let is_involved = |order| {
                let mut channels = command.arguments().iter().skip(1);
                channels
                    .any(|channel| definitions::involves(cx.catalog(), order, channel, name == "psubscribe"))
            };
            let mut behind = Order::ALL.into_iter().filter(|order| self.is_behind(*order));
            // An isolated site may be unable to catch up for weeks.
            return (behind.any(is_involved) && !distance::is_isolated(cx)).then_some(Delay::CatchingUp);
        }
        let order = order_of(cx.catalog(), command)?;
        let token = self
            .tokens
            .required(session)
            .filter(|_| order == Order::Causal && !Bug::TopicTokenIgnored.is_planted());
        let reason =
            if token.zip(self.broadcaster(order)).is_some_and(|(token, causal)| !causal.covers(token)) {
                "this node lacks messages that the session token covers; nothing was published"
            } else if !self.publishes.has_room(order) {
                "OVERLOADED too many messages are in flight; nothing was published"
            } else {
                return None;
            };
        Some(Delay::Blocked(ErrorReply::fixed("TRYAGAIN", reason)))
    }

    fn broadcaster(&self, order: Order) -> Option<&Broadcaster> {
        self.broadcasters.get(order as usize)?.as_deref()
    }

    /// A subscriber admitted now would get old messages, or be disconnected when the node skips them.
    fn is_behind(&self, order: Order) -> bool {
        let is_starting = match order {
            Order::Total => self.total.as_ref().is_some_and(|total| total.position().is_none()),
            _ => self.broadcaster(order).is_some_and(|broadcaster| !broadcaster.has_caught_up()),
        };
        // The last gap is reported again when the missing definitions arrive.
        is_starting
            || self.revision < self.gap_revisions[order as usize]
            || self.outputs.iter().any(|output| matches!(output, Output::Gap(gap) if *gap == order))
    }

    pub(super) fn publish(
        &mut self,
        cx: &Services<'_>,
        census: &Census,
        order: Order,
        caller: Caller,
        publish: &Command,
    ) -> Result<Started, ErrorReply> {
        let bytes: usize = publish.arguments().iter().skip(1).map(<[u8]>::len).sum();
        if bytes > MESSAGE_BYTES_MAX.min(cx.options().config.value_limit_bytes) {
            return Err(ErrorReply::err(
                "a topic message is limited to 4 MiB and to value_limit_bytes, its channel included",
            ));
        }
        if !is_supported(cx) {
            return Err(UNSUPPORTED_NODE);
        }
        if is_removed(cx) {
            return Err(ErrorReply::fixed("CLUSTERDOWN", "this node was removed; nothing was published"));
        }
        self.publishes.add(cx, census, order, caller, publish);
        self.has_input = true;
        Ok(Started::Pending)
    }

    /// A subcommand of `TOPIC`.
    pub(super) fn command(
        &mut self,
        cx: &Services<'_>,
        subscriptions: &Subscriptions,
        caller: Caller,
        command: &Command,
    ) -> Result<Started, ErrorReply> {
        Ok(Started::Answered(match command.spec().name {
            "topic|create" | "topic|drop" => {
                self.has_input = true;
                return self.admin.begin(cx, caller, command).map(|()| Started::Pending);
            }
            "topic|list" => Value::Array(
                definitions::all(cx.catalog()).map(|(name, _)| Value::bulk(name.to_vec())).collect(),
            ),
            "topic|info" => self.info(cx, subscriptions, admin::topic_name(command)?)?,
            _ => describe::help("topic"),
        }))
    }

    fn info(
        &self,
        cx: &Services<'_>,
        subscriptions: &Subscriptions,
        name: &str,
    ) -> Result<Value, ErrorReply> {
        let topic = name.as_bytes();
        let order = definitions::named(cx.catalog(), topic).ok_or_else(|| admin::no_such_topic(name))?;
        let number = |number: u64| Value::Integer(number.cast_signed());
        let subscribers =
            subscriptions.select(|name, is_pattern| definitions::may_receive(topic, name, is_pattern));
        let mut fields = vec![
            ("name", Value::bulk(topic.to_vec())),
            ("order", Value::bulk(order.name())),
            ("node", number(cx.id().0)),
            ("subscribers", number(subscribers.len() as u64)),
            ("delivered", number(self.deliveries.messages(topic))),
            ("pending", number(self.publishes.unanswered(order) as u64)),
            ("disconnected", number(self.deliveries.disconnected(order))),
        ];
        if let Some((kept_bytes, held_back)) = self.broadcaster(order).map(Broadcaster::backlog) {
            fields.extend([
                ("retained-bytes", number(kept_bytes as u64)),
                ("held-back", number(held_back as u64)),
            ]);
        } else if let Some(total) = &self.total {
            let replicas = cx.catalog().group(total.group()).into_iter().flat_map(|group| &group.replicas);
            fields.extend([
                ("position", total.position().map_or(Value::Null, number)),
                ("leader", total.leader(cx).map_or(Value::Null, |node| number(node.0))),
                ("replicas", Value::Array(replicas.map(|replica| number(replica.node.0)).collect())),
            ]);
        }
        Ok(Value::Map(fields.into_iter().map(|(name, value)| (Value::bulk(name), value)).collect()))
    }

    pub(super) fn captures(&mut self, session: SessionId, command: &Command) -> bool {
        self.tokens.capture(session, command, self.broadcaster(Order::Causal).is_some())
    }

    pub(super) fn close(&mut self, session: SessionId) {
        self.tokens.close(session);
    }
}

/// Events.
impl Topics {
    /// Returns whether the notice was meant for topics alone.
    pub(super) fn notice(&mut self, cx: &mut Services<'_>, notice: &mut Notice) -> bool {
        match notice {
            Notice::Timer(tag::TIMER) => {
                self.timer_ns = None;
                self.publishes.sweep(cx);
            }
            Notice::Reply { tag: tag::APPEND, value } => {
                self.total.as_mut().expect("it made the request").replied(cx, value, &mut self.outputs);
            }
            Notice::Reply { tag: tag::CATALOG, value } => {
                self.done.extend(self.admin.replied(cx, value.clone()))
            }
            Notice::Message { from, bytes } if bytes.first() == Some(&wire::MARK) => {
                if self.receive(cx, *from, bytes).is_none() {
                    cx.log(
                        LogLevel::Warn,
                        "peer",
                        None,
                        format!("ignored a malformed topic message from node {}", from.0),
                    );
                }
            }
            _ => {
                self.observe(cx, notice);
                return false;
            }
        }
        self.has_input = true;
        true
    }

    fn observe(&mut self, cx: &mut Services<'_>, notice: &mut Notice) {
        match notice {
            Notice::Start => {
                self.starting_until_ns = deadline_ns(cx).min(cx.now_ns() + STARTUP_NS);
                for order in [Order::Fifo, Order::Causal] {
                    if cx.journal().is_used(order) {
                        self.start(cx, order);
                    }
                }
            }
            Notice::Unreachable(_) => self.publishes.sweep(cx),
            Notice::CatalogChanged | Notice::Leadership { .. } => {}
            Notice::ClientReply { session, value, .. } => {
                let causal = self.broadcasters[Order::Causal as usize].as_deref();
                return self
                    .tokens
                    .replied(*session, value, || causal.map(Broadcaster::delivered).unwrap_or_default());
            }
            _ => return,
        }
        self.has_input = true;
    }

    fn receive(&mut self, cx: &mut Services<'_>, from: NodeId, bytes: &[u8]) -> Option<()> {
        let (revision, frame, payload) = Frame::decode(bytes)?;
        self.highest_revision = self.highest_revision.max(revision);
        self.follow_catalog(cx);
        match frame {
            Frame::Broadcast(order) => {
                let message = Body::decode(payload).ok()?;
                if let Some(broadcaster) = self.start(cx, order) {
                    broadcaster.receive(cx, from, message);
                }
            }
            Frame::Receipts(receipts) => {
                for (order, id, counts) in receipts {
                    self.publishes.receipt(from, order, id, &counts, cx.now_ns());
                }
            }
            Frame::Probe => Frame::State { is_ready: self.is_ready(cx) }.send(cx, from),
            Frame::State { is_ready } => self.admin.record_state(from, revision, is_ready),
            frame => {
                if let Some(total) = &mut self.total {
                    total.receive(cx, from, &frame, payload, &mut self.outputs);
                }
            }
        }
        Some(())
    }

    fn is_ready(&self, cx: &Services<'_>) -> bool {
        cx.persisted_revision() == cx.catalog().revision() && !self.is_behind(Order::Total)
    }

    fn start(&mut self, cx: &mut Services<'_>, order: Order) -> Option<&mut Broadcaster> {
        let slot = self.broadcasters.get_mut(order as usize)?;
        if slot.is_none() && is_supported(cx) {
            match Broadcaster::start(cx, order) {
                Ok(broadcaster) => *slot = Some(Box::new(broadcaster)),
                Err(error) => cx.stop_node(format!("{} topics: {error}", order.name())),
            }
        }
        slot.as_deref_mut()
    }

    fn follow_catalog(&mut self, cx: &mut Services<'_>) {
        let before = std::mem::replace(&mut self.revision, definitions::revision(cx.catalog()));
        if before == self.revision {
            return;
        }
        self.has_input = true;
        self.deliveries.follow_catalog(cx.catalog());
        for order in Order::ALL {
            if definitions::all(cx.catalog()).any(|(_, used)| used == order) {
                self.start(cx, order);
            }
            self.outputs.extend((before < self.gap_revisions[order as usize]).then_some(Output::Gap(order)));
        }
        self.follow_log(cx);
    }

    /// A restore may create the log after the topics.
    fn follow_log(&mut self, cx: &Services<'_>) {
        if self.total.is_none() && self.revision > 0 {
            self.total = admin::log_group(cx.catalog()).map(|group| Box::new(TotalOrder::new(cx, group)));
        }
    }

    pub(super) fn wake(&mut self) {
        self.has_input = true;
    }

    /// `None` if there was nothing to do.
    pub(super) fn flush(
        &mut self,
        cx: &mut Services<'_>,
        subscriptions: &mut Subscriptions,
        has_delayed: bool,
    ) -> Option<Vec<Completion>> {
        let compaction = cx.journal().take_compaction();
        for broadcaster in self.broadcasters.iter_mut().flatten() {
            compaction.into_iter().for_each(|lsn| broadcaster.compact(cx, lsn));
            self.has_input |= broadcaster.is_due(cx.journal().synced());
        }
        if !self.has_input && !self.total.as_ref().is_some_and(|total| total.is_due(cx)) {
            return None;
        }
        self.follow_catalog(cx);
        self.follow_log(cx);
        if is_removed(cx) {
            self.outputs.extend(Order::ALL.map(Output::Gap));
        }
        self.has_input = false;
        self.run_protocols(cx, subscriptions);
        self.apply_outputs(cx, subscriptions);
        let is_ready = self.is_ready(cx);
        self.done.extend(std::iter::from_fn(|| self.admin.advance(cx, is_ready)));
        self.set_timer(cx, has_delayed);
        let mut done = self.publishes.take_completions();
        done.append(&mut self.done);
        Some(done)
    }

    fn run_protocols(&mut self, cx: &mut Services<'_>, subscriptions: &Subscriptions) {
        for (order, broadcaster) in Order::ALL.into_iter().zip(&mut self.broadcasters) {
            let Some(broadcaster) = broadcaster else { continue };
            while let Some((id, batch)) = self.publishes.take_batch(order) {
                broadcaster.publish(cx, id, &batch);
            }
            broadcaster.flush(cx, &mut self.outputs);
        }
        let Some(total) = &mut self.total else { return };
        while total.has_room()
            && let Some((id, batch)) = self.publishes.take_batch(Order::Total)
        {
            if Bug::TopicEchoedEarly.is_planted()
                && let Some(mut batch) = Batch::decode(batch.clone().into())
            {
                self.deliveries.deliver(cx, subscriptions, &mut batch);
            }
            total.publish(id, batch.into());
        }
        total.flush(cx, &mut self.outputs);
    }

    fn apply_outputs(&mut self, cx: &mut Services<'_>, subscriptions: &mut Subscriptions) {
        let mut receipts: SortedMap<NodeId, Vec<_>> = SortedMap::new();
        for output in self.outputs.drain(..) {
            match output {
                Output::Deliver(order, bytes) => {
                    let Some(mut batch) = Batch::decode(bytes) else { continue };
                    let is_own = batch.origin == cx.id();
                    if is_own && order == Order::Total && Bug::TopicEchoedEarly.is_planted() {
                        continue;
                    }
                    let counts = self.deliveries.deliver(cx, subscriptions, &mut batch);
                    if is_own {
                        self.publishes.receipt(cx.id(), order, batch.id, &counts, cx.now_ns());
                    } else {
                        receipts.entry(batch.origin).or_default().push((order, batch.id, counts));
                    }
                }
                Output::Gap(order) => {
                    self.gap_revisions[order as usize] = self.highest_revision;
                    self.deliveries.report_gap(cx, subscriptions, order);
                }
                Output::Committed(id) => self.publishes.committed(id, cx.now_ns()),
                Output::Refused(id) => self.publishes.refuse(id),
            }
        }
        receipts.into_iter().for_each(|(origin, receipts)| Frame::Receipts(receipts).send(cx, origin));
    }

    fn set_timer(&mut self, cx: &mut Services<'_>, has_delayed: bool) {
        let is_waiting = has_delayed || !self.publishes.is_empty() || !self.admin.is_idle();
        let timers = self.broadcasters.iter().flatten().map(|broadcaster| broadcaster.timer_ns());
        let timers = timers.chain(self.total.as_ref().map(|total| total.timer_ns(cx.now_ns())));
        if let Some(at_ns) = timers.chain(is_waiting.then(|| cx.now_ns() + TICK_NS)).min()
            && self.timer_ns.is_none_or(|set_ns| at_ns < set_ns)
        {
            self.timer_ns = Some(at_ns);
            cx.set_timer(tag::TIMER, at_ns);
        }
    }
}

fn is_supported(cx: &Services<'_>) -> bool {
    ReplicaId::of_life(cx.id(), cx.options().config.incarnation).is_some()
}

fn is_removed(cx: &Services<'_>) -> bool {
    cx.peers().roster().is_gone(cx.id(), cx.options().config.incarnation)
}

fn is_alive(cx: &Services<'_>, node: NodeId) -> bool {
    node == cx.id() || cx.peers().is_alive(node)
}

/// Whether the node takes FIFO and causal messages now. It logs them, so with a full disk it fetches them later, as if it were down.
fn takes_broadcasts(cx: &Services<'_>, node: NodeId) -> bool {
    node == cx.id() || (is_alive(cx, node) && !cx.has_full_disk(node))
}

pub fn is_totally_ordered(catalog: &Catalog, publish: &Command) -> bool {
    order_of(catalog, publish) == Some(Order::Total)
}

fn live_peers(cx: &Services<'_>) -> Vec<NodeId> {
    let members = cx.peers().roster().nodes().iter().map(Member::node_id);
    members.filter(|node| cx.peers().is_alive(*node)).collect()
}

/// When a command that starts now gives up.
pub(super) fn deadline_ns(cx: &Services<'_>) -> u64 {
    let config = &cx.options().config;
    let usual_ms = config.hold_ms + config.forward_timeout_ms;
    let spare_ms = cx.options().command_timeout_ms.saturating_sub(usual_ms);
    cx.now_ns() + (usual_ms + cx.peers().delays.patience_ms().min(spare_ms)) * MS
}

/// How much is gathered into one batch or frame; a larger message goes alone. Entries and frames are limited by the largest value.
fn batch_bytes(cx: &Services<'_>) -> usize {
    cx.options().config.value_limit_bytes.min(256 << 10)
}

/// How much each order keeps for nodes that are behind: 64 MiB by default.
fn retention_bytes(cx: &Services<'_>) -> usize {
    let memory_bytes = Some(cx.options().maxmemory_bytes / 8).filter(|bytes| *bytes > 0);
    (cx.options().log_limit_bytes / 16).min(memory_bytes.unwrap_or(u64::MAX)).min(64 << 20) as usize
}
