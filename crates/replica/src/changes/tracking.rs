//! Reports a replica's changed keys to the nodes with tracking clients ([`keypact_shared::transport::tracking`]).
//!
//! A leader reports to all of them. A follower or reader reports to each node from which it has answered a stale read, because the
//! leader's report may arrive before it has the write.

use keypact_catalog::CATALOG;
use keypact_data::internal::{Extent, KeyLog};
use keypact_protocol::{Bug, GroupId, NodeId, RequestId};
use keypact_shared::api::io::Traffic;
use keypact_shared::env::Env;
use keypact_shared::env::notices::{Module, Notice};
use keypact_shared::ids::SessionId;
use keypact_shared::timers::{ReplicaTimer, TimerKey};
use keypact_shared::transport::tracking::Reporter;
use keypact_shared::wire::Frame;
use keypact_shared::wire::session::Message;
use keypact_shared::wire::tracking::{Event, Report, StreamId};
use keypact_support::blob::Blob;
use keypact_support::sorted::SortedMap;
use keypact_support::units::MS;

use crate::protocols::readers::staleness::Staleness;
use crate::replica::{Core, Freshness};
use crate::requests::Requests;
use crate::requests::relocation::Ownership;

/// How often a gossip replica looks for expired keys while it has deadlines. The upper limit covers jumps of the wall clock.
const EXPIRY_CHECK_MS: (u64, u64) = (10, 1_000);

/// A client's node and connection.
pub(crate) type Client = (NodeId, SessionId);

#[derive(Default)]
pub struct Tracking {
    is_logging: bool,
    /// Clients of this node may have cached this replica's state, which may be behind the leader's.
    is_read_here: bool,
    /// Who wrote the entries that were applied since the last report, by ascending index.
    writers: Vec<(u64, Client)>,
    /// In a gossip group, the time up to which expired keys were reported.
    expired_until_ms: u64,
}

impl Tracking {
    #[inline]
    pub(crate) fn is_logging(&self) -> bool {
        self.is_logging
    }

    #[inline]
    pub(crate) fn note_writer(&mut self, index: u64, client: Client) {
        if self.is_logging {
            self.writers.push((index, client));
        }
    }

    /// Prepares for a read of a local client. It is called only while this node has tracking clients.
    pub fn prepare_cached_read(
        &mut self,
        freshness: Freshness,
        core: &mut Core,
        staleness: &Staleness,
        env: &Env<'_>,
    ) {
        if may_be_behind(freshness, core, staleness) && !Bug::FollowerReadUntracked.is_planted() {
            self.is_read_here = true;
            self.set_logging(true, core, env);
        }
    }

    /// Prepares for a read that another node has forwarded. It is called only while some node has tracking clients.
    pub fn prepare_forwarded_read(
        &mut self,
        from: NodeId,
        freshness: Freshness,
        core: &mut Core,
        staleness: &Staleness,
        env: &mut Env<'_>,
    ) {
        if !core.leads() && staleness.is_relaxed(freshness, core) && env.shared.tracking.has_subscriber(from)
        {
            self.set_logging(true, core, env);
            set_audience(core.group, env, |node, role| role.or((node == from).then_some(Reporter::Copy)));
        }
    }

    fn set_logging(&mut self, is_logging: bool, core: &mut Core, env: &Env<'_>) {
        if core::mem::replace(&mut self.is_logging, is_logging) == is_logging {
            return;
        }
        self.writers = Vec::new();
        self.expired_until_ms = core.context(env.context).wall_ms;
        core.partition.adjust(move |partition| partition.changed_keys().set_enabled(is_logging));
        if let Some(state) = core.adapter.own_state_mut() {
            state.with_store(&mut |store| store.changed_keys().set_enabled(is_logging));
        }
    }

    /// Reports the remaining changes, and follows the leadership and the subscriptions.
    #[inline]
    pub(crate) fn flush(
        &mut self,
        core: &mut Core,
        requests: &Requests,
        staleness: &Staleness,
        ownership: &Ownership,
        env: &mut Env<'_>,
    ) {
        if self.is_logging || env.shared.tracking.has_subscribers() {
            self.follow_subscribers(core, requests, staleness, ownership, env);
        }
    }

    fn follow_subscribers(
        &mut self,
        core: &mut Core,
        requests: &Requests,
        staleness: &Staleness,
        ownership: &Ownership,
        env: &mut Env<'_>,
    ) {
        self.report_changes(core, requests, env);
        if !env.shared.tracking.is_subscribed || !may_be_behind(Freshness::Stale, core, staleness) {
            self.end_local_reads(core, env);
        }
        let keyspace = core.descriptor.as_ref().and_then(|own| env.shared.catalog.keyspace(own.keyspace));
        let is_source = core.leads()
            && core.group != CATALOG
            && ownership.is_in_service()
            && env.shared.tracking.has_subscribers()
            && keyspace.is_some_and(|keyspace| !keyspace.is_system());
        let is_copy = !core.leads()
            && staleness.is_relaxed(Freshness::Stale, core)
            && env.shared.tracking.reports_copy(core.group);
        let was_logging = self.is_logging;
        self.set_logging(is_source || is_copy || self.is_read_here, core, env);
        if !was_logging {
            // This sets the timer for expiry.
            self.report_changes(core, requests, env);
        }
        // Every gossip replica leads. A node that has its own reads from that.
        let members = core.descriptor.as_ref().filter(|_| core.adapter.own_state().is_some());
        let has_own =
            |node| node != core.node && members.is_some_and(|group| group.placement(node).is_some());
        set_audience(core.group, env, |node, role| match role {
            Some(Reporter::Copy) if is_copy => role,
            _ => (is_source && !has_own(node)).then_some(Reporter::Leader),
        });
    }

    fn end_local_reads(&mut self, core: &Core, env: &mut Env<'_>) {
        if core::mem::take(&mut self.is_read_here) {
            report_to(core.node, core.group, Event::Unknown, env);
        }
    }

    /// Ends all reports, because the replica is being dropped.
    pub(crate) fn stop(&mut self, core: &Core, env: &mut Env<'_>) {
        self.end_local_reads(core, env);
        set_audience(core.group, env, |_, _| None);
    }

    /// Reports the keys that have changed. It must run after entries are applied and before their replies leave.
    #[inline]
    pub(crate) fn report_changes(&mut self, core: &mut Core, requests: &Requests, env: &mut Env<'_>) {
        if self.is_logging
            && let Some(log) = self.take_changes(core, env)
        {
            self.send_changes(log, core, requests, env);
        }
    }

    /// Returns `None` while the partition is lent.
    fn take_changes(&mut self, core: &mut Core, env: &mut Env<'_>) -> Option<KeyLog> {
        let wall_ms = core.context(env.context).wall_ms;
        let Some(state) = core.adapter.own_state_mut() else {
            return Some(core.partition.here_mut()?.changed_keys().take());
        };
        // In a gossip store a key expires by the clock, long before it is deleted.
        let since_ms = core::mem::replace(&mut self.expired_until_ms, wall_ms);
        let mut log = None;
        let mut wait_ms = None;
        state.with_store(&mut |store| {
            wait_ms = store.record_expired(since_ms, wall_ms);
            log = Some(store.changed_keys().take());
        });
        if let Some(wait_ms) = wait_ms {
            let at_ns = env.now_ns() + wait_ms.clamp(EXPIRY_CHECK_MS.0, EXPIRY_CHECK_MS.1) * MS;
            env.shared.timers.set_no_later(TimerKey::Replica(core.group, ReplicaTimer::Expiry), at_ns);
        }
        log
    }

    fn send_changes(&mut self, log: KeyLog, core: &Core, requests: &Requests, env: &mut Env<'_>) {
        match log.extent {
            Extent::Listed => {}
            Extent::Flushed => report(core.group, self.is_read_here, Event::Flushed, env),
            Extent::Unknown => report(core.group, self.is_read_here, Event::Unknown, env),
        }
        if !log.keys.is_empty() {
            let writer =
                |cause| self.writer_of(cause, core, requests).map(|(node, session)| (node.0, session.0));
            let keys = log.keys.into_iter().map(|(cause, key)| (Blob(key.into()), cause.and_then(writer)));
            let event = Event::Changed(keys.collect());
            report(core.group, self.is_read_here, event, env);
        }
        self.writers.clear();
    }

    /// The cause of a change is the index of an entry or, in a gossip group, the id of a request.
    fn writer_of(&self, cause: u64, core: &Core, requests: &Requests) -> Option<Client> {
        if core.adapter.own_state().is_some() {
            return requests.client_of(RequestId(cause));
        }
        let at = self.writers.binary_search_by_key(&cause, |(index, _)| *index).ok()?;
        Some(self.writers[at].1)
    }
}

/// Whether the replica answers such a read without knowing that it is up to date.
fn may_be_behind(freshness: Freshness, core: &Core, staleness: &Staleness) -> bool {
    staleness.is_relaxed(freshness, core) || (core.leads() && core.adapter.own_state().is_some())
}

/// Tells each client's node which keys its scripts have read. The cause of a read is its place in the batch, which `client_at` resolves.
pub(crate) fn report_script_reads(
    reads: KeyLog,
    client_at: impl Fn(usize) -> Option<Client>,
    group: GroupId,
    env: &mut Env<'_>,
) {
    if reads.extent != Extent::Listed {
        return report(group, false, Event::Unknown, env);
    }
    let mut by_client: SortedMap<Client, Vec<Blob>> = SortedMap::new();
    for (place, key) in reads.keys {
        if let Some(client) = place.and_then(|place| client_at(place as usize)) {
            by_client.entry(client).or_default().push(Blob(key.into()));
        }
    }
    for ((node, session), keys) in by_client {
        report_to(node, group, Event::Read { session: session.0, keys }, env);
    }
}

/// Starts or renews a node's subscription, and sends it a heartbeat. Returns whether a stream began.
pub fn renew_subscription(node: NodeId, subscription: u64, env: &mut Env<'_>) -> bool {
    let is_new = env.shared.tracking.renew(node, subscription, env.shared.boot_id, env.context.now_ns);
    report_to(node, GroupId(0), Event::Heartbeat, env);
    is_new
}

/// Begins and ends the reports of a group. `role` maps a subscriber and the current role towards it to the next one.
fn set_audience(
    group: GroupId,
    env: &mut Env<'_>,
    role: impl Fn(NodeId, Option<Reporter>) -> Option<Reporter>,
) {
    for (node, event) in env.shared.tracking.set_audience(group, role) {
        report_to(node, group, event, env);
    }
}

/// Sends an event to the group's audience and, if `is_read_here`, to this node in any case.
fn report(group: GroupId, is_read_here: bool, event: Event, env: &mut Env<'_>) {
    let mut message = message(group, event);
    for node in env.shared.tracking.audience(group, is_read_here.then_some(env.id())) {
        send(node, &mut message, env);
    }
}

/// Sends an event to one node, if that is subscribed.
fn report_to(node: NodeId, group: GroupId, event: Event, env: &mut Env<'_>) {
    send(node, &mut message(group, event), env);
}

fn message(group: GroupId, event: Event) -> Message {
    Message::Report(Report { stream: StreamId::default(), sequence: 0, group: group.0, event })
}

fn send(to: NodeId, message: &mut Message, env: &mut Env<'_>) {
    let Message::Report(report) = &mut *message else { return };
    if !env.shared.tracking.number(to, report) {
        return;
    }
    let bytes = message.encode(None);
    // The bulk connection also carries the replies to forwarded writes, which therefore follow their invalidations.
    match to == env.id() {
        true => env.notify(Module::Session, Notice::Message { from: to, bytes }),
        false => env.send(to, Traffic::Bulk, Frame::Module { module: Module::Session, bytes }),
    }
}
