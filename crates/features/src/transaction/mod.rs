//! Transactions across partitions: two-phase locking, then two-phase commit (`docs/decisions/0036`).
//!
//! ```text
//! at the client's node      driver.rs        retries and the deadline      plan.rs     partitions, locks, refusals
//!                           attempt.rs       lock, evaluate, commit        shares.rs   ATOMICITY partition
//!                           barriers.rs      the commit's log positions    computation.rs  between two rounds
//!                           marker.rs        an unreported outcome
//! at a group's leader       reservations.rs  locks and evaluation          site/       participant or coordinator
//!                           round.rs         one round                     runs.rs     inline or in a job
//!                           site/early.rs    commits in two rounds         orphans.rs  their recovery
//! ```
//! The lock queue is the replica's (`requests::locks` in `keypact_replica`), because ordinary commands wait in it too.

mod attempt;
mod barriers;
mod computation;
mod driver;
pub(crate) mod inspect;
mod link;
mod marker;
mod message;
mod orphans;
mod plan;
mod planning;
mod proposals;
mod reservations;
mod round;
mod runs;
mod shares;
mod site;

use std::collections::BTreeMap;

use computation::Computed;
use driver::Driver;
pub(crate) use inspect::TransactionStats;
use inspect::{Survey, Tables};
use keypact_catalog::{Feature, Member, PlacementState, Replication, System};
use keypact_data::transaction::Request;
use keypact_data::{Command, Partition};
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::Value;
use keypact_router::Services;
use keypact_shared::env::notices::{Notice, Outcome};
use keypact_shared::errors;
use keypact_shared::ids::SessionId;
use keypact_shared::peers::inquiry::Ids;
use keypact_support::sorted::{SortedMap, SortedSet};
use keypact_support::units::MS;
use link::Link;
use message::{AttemptId, Call, Message, Response};
use site::Site;

use crate::command::Caller;

/// The distinct keys of one transaction.
const LOCKS_MAX: usize = 131_072;
/// Each round repeats the writes of the earlier ones, so their cost is quadratic.
const DEPENDENT_COMMANDS_MAX: usize = 1_024;
const PARTITIONS_MAX: usize = 4_096;
/// One partition's keys and the writes that are not staged, unless the limit for a command is lower.
const WORK_BYTES_MAX: usize = 64 << 20;
/// The period of renewals, resends and timeouts, while any transaction is unfinished.
const TICK_NS: u64 = 100 * MS;

mod tag {
    pub(super) const TICK: u64 = 0;
    pub(super) const RETRY: u64 = 1;
    /// The request that creates the coordinator's group. No share has this tag, since drivers count from 1.
    pub(super) const CREATE: u64 = 0;
    /// A job that plans a large request.
    pub(super) const PLANNING: u64 = 4;
    /// A job that delivers a driver's memory.
    pub(super) const MEMORY: u64 = 5;
    /// A job that evaluates a round.
    pub(super) const ROUND: u64 = 0;
    /// A job between two rounds.
    pub(super) const COMPUTATION: u64 = 1;
    /// Jobs for large frames.
    pub(super) const ENCODING: u64 = 2;
    pub(super) const DECODING: u64 = 3;
}

/// What all drivers share.
#[derive(Default)]
struct Common {
    link: Link,
    stats: TransactionStats,
    is_creating_coordinator: bool,
    /// Shares that need drivers of their own.
    remainders: Vec<shares::Remainder>,
    slots: marker::Slots,
}

#[derive(Default)]
pub struct Transactions {
    common: Common,
    drivers: BTreeMap<u64, Driver>,
    last_driver: u64,
    sites: SortedMap<GroupId, Site>,
    /// Sites that have had input since their last flush.
    active: SortedSet<GroupId>,
    /// Groups whose log refused an entry. They are not flushed before the next tick.
    suspended: SortedSet<GroupId>,
    surveys: SortedMap<u64, Survey>,
    tags: Ids,
    is_ticking: bool,
}

impl Common {
    fn create_coordinator(&mut self, cx: &mut Services<'_>) {
        if !self.is_creating_coordinator {
            self.is_creating_coordinator = true;
            cx.change_catalog(tag::CREATE, System::Transactions.request());
        }
    }
}

/// Whether a relocation is about to spread keys over more partitions. Transactions on them should not then wait for a coordinator's election.
fn is_dividing_keys(cx: &Services<'_>) -> bool {
    cx.catalog().topology().relocations().iter().any(|relocation| {
        !relocation.is_switched()
            && relocation.policy.supports_transactions()
            && (relocation.targets.len() > 1 || relocation.purpose.keeps_sources())
    })
}

/// Whether this node, as the group's leader, has too few live followers to commit an entry. Transactions do not wait for such a group,
/// because they would keep their locks in healthy partitions meanwhile.
///
/// Only a leader-follower group stays in that state. A Raft leader steps down, and a chain drops its failed members.
fn lacks_followers(cx: &Services<'_>, group: GroupId) -> bool {
    let group = cx.catalog().group(group);
    let Some(group) = group.filter(|group| group.policy.replication == Replication::LeaderFollower) else {
        return false;
    };
    // During a move, the group may have its old or its new members. These counts favour it in either case.
    let settled = group.replicas.iter().filter(|replica| replica.state == PlacementState::Active).count();
    let alive = group.replicas.iter().filter(|it| it.node == cx.id() || cx.peers().is_alive(it.node)).count();
    alive < settled.min(usize::from(group.policy.acks) + 1)
}

/// Writes above this size are staged in parts of this size: 1 MiB with the default value limit.
fn part_bytes(cx: &Services<'_>) -> usize {
    (cx.options().config.value_limit_bytes / 16).clamp(1, 1 << 20)
}

fn wake_by(cx: &mut Services<'_>, tag: u64, at_ns: u64) {
    cx.set_timer_no_later(tag, at_ns);
}

impl Transactions {
    /// Takes a `TXN` command, or one that the router found to span partitions.
    pub fn command(&mut self, cx: &mut Services<'_>, caller: Caller, database: u8, command: Command) {
        let reply = match (command.spec().name, command.arguments().len()) {
            ("txn|info", 2) => self.stats(cx.partitions_not_led_elsewhere(), cx.wall_ms()).to_value(),
            ("txn|info", 4..) => Value::error("ERR", "wrong number of arguments for 'txn|info' command"),
            _ if !cx.catalog().supports(Feature::Transactions) => errors::needs_upgrade(),
            ("txn|list" | "txn|info", _) => return self.survey(cx, caller, command.argument(2)),
            _ => match Request::of(command, database) {
                Some(request) => return self.start_driver(cx, caller, None, request),
                None => Value::NullArray,
            },
        };
        cx.reply(caller.session, caller.seq, reply);
    }

    fn start_driver(&mut self, cx: &mut Services<'_>, caller: Caller, parent: Option<u64>, request: Request) {
        self.last_driver += 1;
        let numbers = (self.last_driver, self.common.slots.take());
        self.drivers.insert(self.last_driver, Driver::new(cx, numbers, caller, parent, request));
        self.keep_ticking(cx);
        self.with_driver(self.last_driver, |driver, common| driver.wake(cx, common));
    }

    /// Takes the reply to a share or a barrier.
    fn replied(&mut self, cx: &mut Services<'_>, tag: u64, value: Value) {
        let number = tag >> shares::POSITION_BITS;
        let Some(caller) = self.drivers.get(&number).map(Driver::caller) else { return };
        self.with_driver(number, |driver, common| driver.replied(cx, common, tag, value));
        for (tag, request) in core::mem::take(&mut self.common.remainders) {
            self.start_driver(cx, caller, Some(tag), request);
        }
    }

    /// The connection whose transaction the driver with this number runs.
    pub fn session_of(&self, driver: u64) -> Option<SessionId> {
        self.drivers.get(&driver).map(|driver| driver.caller().session)
    }

    pub fn stats<'a>(
        &'a self,
        partitions: impl Iterator<Item = (GroupId, &'a Partition)>,
        wall_ms: u64,
    ) -> TransactionStats {
        TransactionStats { active: self.drivers.len() as u64, ..self.common.stats }
            .with_doubts(self.tables(partitions), wall_ms)
    }

    /// For each of these partitions that has a prepared transaction older than `age_max_ms`. One that locks a key comes first.
    pub fn oldest_doubts<'a>(
        &'a self,
        partitions: impl Iterator<Item = (GroupId, &'a Partition)>,
        wall_ms: u64,
        age_max_ms: u64,
    ) -> Vec<inspect::Doubt> {
        let tables = self.tables(partitions).into_iter();
        tables.filter_map(|(group, tables)| tables.oldest_doubt(group, wall_ms, age_max_ms)).collect()
    }

    /// The tables of these partitions. For one that is lent, and so not among them, its site's copy stands in.
    fn tables<'a>(
        &'a self,
        partitions: impl Iterator<Item = (GroupId, &'a Partition)>,
    ) -> SortedMap<GroupId, Tables<'a>> {
        let mut tables: SortedMap<_, _> =
            self.sites.iter().filter_map(|(group, site)| Some((*group, site.tables()?))).collect();
        tables.extend(partitions.map(|(group, partition)| (group, Tables::of(partition))));
        tables
    }

    fn survey(&mut self, cx: &mut Services<'_>, caller: Caller, wanted: Option<&[u8]>) {
        let members = cx.peers().roster().nodes().iter().map(Member::node_id);
        let nodes: Vec<NodeId> =
            members.filter(|node| *node == cx.id() || cx.peers().is_alive(*node)).collect();
        let tag = self.tags.allocate();
        nodes.iter().for_each(|node| self.common.link.send(cx, *node, Message::Survey(tag)));
        self.surveys.insert(tag, Survey::new(caller, wanted, nodes));
        self.keep_ticking(cx);
    }

    fn with_driver(&mut self, number: u64, act: impl FnOnce(&mut Driver, &mut Common)) {
        let Some(driver) = self.drivers.get_mut(&number) else { return };
        act(driver, &mut self.common);
        if driver.is_done() {
            self.common.slots.release(driver.slot);
            self.drivers.remove(&number);
        }
    }

    fn for_each_driver(&mut self, act: &mut dyn FnMut(&mut Driver, &mut Common)) {
        self.drivers.retain(|_, driver| {
            act(driver, &mut self.common);
            if driver.is_done() {
                self.common.slots.release(driver.slot);
            }
            !driver.is_done()
        });
    }

    /// Drops the group's site if it is out of date. Returns the generation of the current one, if this node leads.
    fn check_site(&mut self, cx: &mut Services<'_>, group: GroupId) -> Option<u64> {
        let generation = cx.replica_mut(group).and_then(|replica| replica.locks.generation(replica.core));
        if self.sites.get(&group).is_some_and(|site| Some(site.generation) != generation) {
            self.sites.remove(&group)?.stop(cx, &mut self.common.link);
        }
        generation
    }

    /// The site of a group that this node leads, which is flushed later in the batch.
    fn site(&mut self, cx: &mut Services<'_>, group: GroupId) -> Option<(&mut Site, &mut Link)> {
        let generation = self.check_site(cx, group)?;
        self.active.insert(group);
        self.keep_ticking(cx);
        Some((self.sites.entry(group).or_insert_with(|| Site::new(group, generation)), &mut self.common.link))
    }

    fn keep_ticking(&mut self, cx: &mut Services<'_>) {
        if !self.is_ticking {
            self.is_ticking = true;
            cx.set_timer(tag::TICK, cx.now_ns() + TICK_NS);
        }
    }

    pub fn notice(&mut self, cx: &mut Services<'_>, notice: Notice) {
        match notice {
            Notice::Message { from, bytes } => self.common.link.receive(cx, from, bytes),
            Notice::JobDone { tag: tag::ENCODING, output } => self.common.link.encoded(cx, output.take()),
            Notice::JobDone { tag: tag::DECODING, output } => self.common.link.decoded(cx, output.take()),
            Notice::LocksReady { group }
                if self.sites.contains_key(&group) || site::has_unfinished(cx, group) =>
            {
                _ = self.site(cx, group)
            }
            Notice::Returned { group }
                if self.sites.contains_key(&group) || site::has_unfinished(cx, group) =>
            {
                if let Some((site, link)) = self.site(cx, group) {
                    site.reservations.returned(cx, link);
                }
            }
            Notice::JobDone { tag: tag::PLANNING, output } => {
                let planned: planning::Planned = output.take();
                match self.drivers.contains_key(&planned.driver) {
                    true => {
                        self.with_driver(planned.driver, |driver, common| driver.planned(cx, common, planned))
                    }
                    false => cx.jobs_mut().discard(planned),
                }
            }
            Notice::JobDone { tag: tag::MEMORY, output } => {
                let (number, memory) = output.take();
                self.with_driver(number, |driver, common| driver.on_memory(cx, common, memory));
            }
            Notice::JobDone { tag: tag::ROUND, output } => {
                let finished = runs::finish(cx, output);
                match self.site(cx, finished.group) {
                    Some((site, link)) => site.reservations.finish(cx, link, finished),
                    None => cx.jobs_mut().discard(finished),
                }
            }
            Notice::JobDone { tag: tag::COMPUTATION, output } => {
                let (id, mut result): (AttemptId, Option<Computed>) = output.take();
                self.with_driver(id.driver, |driver, common| driver.computed(cx, common, id, &mut result));
                result.into_iter().for_each(|unwanted| cx.jobs_mut().discard(unwanted));
            }
            Notice::Leadership { group } => _ = self.check_site(cx, group),
            Notice::Done { group, tag, outcome } => self.done(cx, group, tag, &outcome),
            Notice::Reply { tag: tag::CREATE, .. } => self.common.is_creating_coordinator = false,
            Notice::Reply { tag, value } => self.replied(cx, tag, value),
            Notice::CatalogChanged => {
                if is_dividing_keys(cx)
                    && cx.catalog().topology().system_groups(System::Transactions).is_empty()
                {
                    self.common.create_coordinator(cx);
                }
                self.for_each_driver(&mut |driver, common| driver.follow_catalog(cx, common));
            }
            Notice::Timer(tag::RETRY) => self.for_each_driver(&mut |driver, common| driver.wake(cx, common)),
            Notice::Timer(tag::TICK) => self.tick(cx),
            Notice::Unreachable(peer) => {
                self.deliver(cx);
                self.sites.values_mut().for_each(|site| site.reservations.end_all_of(cx, peer));
                self.for_each_driver(&mut |driver, _| driver.frames_lost(peer, cx.now_ns()));
            }
            _ => {}
        }
    }

    fn done(&mut self, cx: &mut Services<'_>, group: GroupId, tag: u64, outcome: &Outcome) {
        if self.site(cx, group).is_some_and(|(site, link)| !site.done(cx, link, tag, outcome)) {
            if let Some(replica) = cx.activate(group) {
                replica.locks.drop_reservations(replica.core);
            }
            self.suspended.insert(group);
            self.check_site(cx, group);
        }
    }

    fn tick(&mut self, cx: &mut Services<'_>) {
        self.is_ticking = false;
        self.deliver(cx);
        self.suspended.clear();
        self.common.link.report_progress(cx);
        self.for_each_driver(&mut |driver, common| driver.tick(cx, common));
        self.surveys.retain(|_, survey| !survey.tick(cx));
        let busy: Vec<GroupId> =
            self.sites.iter().filter(|(_, site)| site.is_busy(cx)).map(|(group, _)| *group).collect();
        for group in busy {
            if let Some((site, link)) = self.site(cx, group) {
                site.tick(cx, link);
            }
        }
        if !self.drivers.is_empty() || !self.surveys.is_empty() {
            self.keep_ticking(cx);
        }
    }

    fn deliver(&mut self, cx: &mut Services<'_>) {
        while let Some((from, message)) = self.common.link.next_message() {
            self.receive(cx, from, message);
        }
    }

    fn receive(&mut self, cx: &mut Services<'_>, peer: NodeId, message: Message) {
        match message {
            Message::Call(group, id, call) => match self.site(cx, group) {
                Some((site, link)) => site.call(cx, link, id, call),
                None if matches!(call, Call::Release | Call::Working) => {}
                None => {
                    self.redirect(cx, peer, group);
                    self.common.link.respond(cx, group, id, Response::Failed);
                }
            },
            Message::Response(group, id, response) => {
                self.with_driver(id.driver, |driver, common| driver.respond(cx, common, group, id, response));
            }
            Message::Protocol { from, to, message } => {
                cx.learn_leader(from, peer, Some(peer));
                match self.site(cx, to) {
                    Some((site, _)) => site.receive(cx, from, message),
                    None => self.redirect(cx, peer, to),
                }
            }
            Message::Early { from, to, attempt, body } => {
                cx.learn_leader(from, peer, Some(peer));
                match self.site(cx, to) {
                    Some((site, _)) => site.receive_early(from, attempt, body),
                    None => self.redirect(cx, peer, to),
                }
            }
            Message::NotLeader(group, leader) => cx.learn_leader(group, peer, leader),
            Message::Survey(tag) => {
                let ended = self.sites.values().flat_map(Site::ended).collect();
                let rows = inspect::local_rows(cx, self.tables(cx.partitions_not_led_elsewhere()), &ended);
                self.common.link.send(cx, peer, Message::Rows(tag, rows));
            }
            Message::Rows(tag, rows) => {
                if self.surveys.get_mut(&tag).is_some_and(|survey| survey.add(cx, peer, rows)) {
                    self.surveys.remove(&tag);
                }
            }
        }
    }

    fn redirect(&mut self, cx: &Services<'_>, peer: NodeId, group: GroupId) {
        self.common.link.send(
            cx,
            peer,
            Message::NotLeader(group, cx.view(group).and_then(|view| view.leader)),
        );
    }

    #[inline]
    pub fn has_input(&self) -> bool {
        !self.active.is_empty() || self.common.link.has_input()
    }

    pub fn flush(&mut self, cx: &mut Services<'_>) {
        self.deliver(cx);
        while let Some(group) = self.active.pop_first() {
            self.check_site(cx, group);
            if let Some(site) = self.sites.get_mut(&group).filter(|_| !self.suspended.contains(&group)) {
                site.flush(cx, &mut self.common.link, &mut self.tags);
            }
        }
    }

    /// Sends the batch's messages.
    #[inline]
    pub fn end_batch(&mut self, cx: &mut Services<'_>) {
        self.common.link.flush(cx);
    }
}
