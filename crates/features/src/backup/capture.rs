//! Coordinates one backup: starts a snapshot of every partition, then relays their pages to the client.
//!
//! ```text
//! Survey ─▶ Open ─▶ Check ─▶ Read
//!    ▲        ▲───────┤ a transaction was prepared
//!    └── Pause ◀──────┘ a leader or the partition map changed
//! ```
//! No transaction is cut in half. If one is in the snapshot of partition A, it was prepared in B before that snapshot, and so
//! before B's check. The check found no prepare since B's snapshot, and that was taken with none pending.

use bytes::{Bytes, BytesMut};
use keypact_catalog::Member;
use keypact_data::backup::put_database;
use keypact_data::internal::feed::Point;
use keypact_data::internal::spill::DAMAGED;
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::Value;
use keypact_router::Services;
use keypact_shared::peers::inquiry::Retry;
use keypact_shared::resources::budgets::Work;
use keypact_support::sorted::{SortedMap, SortedSet};

use super::layout::{self, Extent};
use super::marker::is_restore_unfinished;
use super::message::{Answer, Cut, Hold, Message, Question, Subject};
use super::round::{Questions, Round, Versions, to_replicas};
use super::{PAGE_BYTES, SECOND_NS, wake_at};

const BEGIN_NS: u64 = 20 * SECOND_NS;
const ATTEMPT_NS: u64 = 5 * SECOND_NS;
const PAUSE_NS: u64 = SECOND_NS / 4;
const READ_NS: u64 = 10 * SECOND_NS;
/// A client that reads nothing for this long loses its backup.
const IDLE_NS: u64 = 120 * SECOND_NS;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Pause,
    Survey,
    Open,
    Check,
    /// Between two reads.
    Idle,
    Read,
}

struct Part {
    node: NodeId,
    database: u8,
    keys: u64,
    cut: Option<Cut>,
}

pub(super) struct Capture {
    pub(super) job: u64,
    extent: Extent,
    /// Whether any of the groups takes part in transactions.
    has_transactions: bool,
    phase: Phase,
    round: Round,
    /// When the pause, the attempt, the read or the wait for the client ends.
    deadline_ns: u64,
    give_up_ns: u64,
    renewal: Retry,
    groups: Vec<GroupId>,
    /// The catalog's at the survey.
    swap_revision: u64,
    /// The newest catalog that any node reported. An older one might lack a keyspace.
    catalog_index: u64,
    versions: Versions,
    /// The gossip replicas that have not answered the survey. The snapshots may lack writes that only those have.
    skipped: SortedSet<(GroupId, NodeId)>,
    /// The partitions that are not read to their end.
    parts: SortedMap<GroupId, Part>,
    /// How many attempts each replica has made fail. A deposed leader may go on claiming its role, but passes no read barrier.
    failures: SortedMap<(GroupId, NodeId), u32>,
    /// Catalog rows and database records that precede the next page.
    unsent: BytesMut,
    finished_keys: u64,
    /// The reply to `BACKUP CURSOR`.
    pub(super) cursor: Value,
    /// For the client's pending command. An error ends the backup.
    reply: Option<Value>,
    /// A page is held until the allowance for background work admits the next, which the client asks for at once.
    resume_ns: u64,
}

impl Capture {
    pub(super) fn new(job: u64, extent: Extent, now_ns: u64) -> Capture {
        Capture {
            job,
            extent,
            has_transactions: true,
            phase: Phase::Pause,
            round: Round::default(),
            deadline_ns: now_ns,
            give_up_ns: now_ns + BEGIN_NS,
            renewal: Retry::at(now_ns),
            groups: Vec::new(),
            swap_revision: 0,
            catalog_index: 0,
            versions: Versions::default(),
            skipped: SortedSet::new(),
            parts: SortedMap::new(),
            failures: SortedMap::new(),
            unsent: BytesMut::new(),
            finished_keys: 0,
            cursor: Value::Null,
            reply: None,
            resume_ns: 0,
        }
    }

    fn hold(&self) -> Hold {
        match self.phase {
            Phase::Pause | Phase::Survey => Hold::Splits,
            Phase::Open | Phase::Check if self.has_transactions => Hold::Transactions,
            Phase::Open | Phase::Check => Hold::Splits,
            Phase::Idle | Phase::Read => Hold::Moves,
        }
    }

    fn enter(&mut self, phase: Phase, questions: Questions) {
        let hold = self.hold();
        self.phase = phase;
        self.round.begin(questions);
        if self.hold() != hold {
            self.renewal = Retry::default();
        }
    }

    pub(super) fn advance(&mut self, cx: &mut Services<'_>) {
        if cx.now_ns() >= self.deadline_ns && self.phase != Phase::Survey {
            self.wait_for_jobs(cx);
        }
        let now_ns = cx.now_ns();
        let is_due = cx.now_ns() >= self.deadline_ns;
        if self.phase == Phase::Survey {
            self.round.skip_dead_nodes(cx);
        }
        match (self.phase, self.round.awaited()) {
            (_, Some((group, node))) if is_due => self.on_lost(cx, group, node),
            (Phase::Pause, _) if is_due => self.survey(cx),
            (Phase::Idle, _) if is_due => {
                self.reply = Some(Value::error("ERR", "the client stopped reading"))
            }
            (Phase::Survey, None) if cx.catalog().applied_index() >= self.catalog_index => self.open(cx),
            (Phase::Survey, None) if is_due => {
                self.retry(cx, String::from("this node's catalog is outdated"))
            }
            (Phase::Open, None) => {
                let checks = self.parts.iter().map(|(group, part)| ((*group, part.node), Question::Check));
                self.enter(Phase::Check, checks.collect());
            }
            (Phase::Check, None) => self.finish_opening(cx),
            _ => {}
        }
        if self.renewal.poll(now_ns, SECOND_NS) {
            Message::Lease { job: self.job, hold: self.hold() }.broadcast(cx);
        }
        self.round.send_due(cx, self.job);
        wake_at(cx, self.renewal.due_ns().min(self.deadline_ns));
    }

    /// The reply to the client's pending command, once that is due.
    pub(super) fn take_reply(&mut self, cx: &mut Services<'_>) -> Option<Value> {
        if cx.now_ns() < self.resume_ns {
            wake_at(cx, self.resume_ns);
            return None;
        }
        self.reply.take()
    }

    /// Extends an overdue attempt or read whose answer may wait for a job that has the partition. Attempts that fail sooner
    /// gain no time, or steady jobs in one partition would keep a backup alive that fails in another.
    fn wait_for_jobs(&mut self, cx: &Services<'_>) {
        let Some((group, _)) = self.round.awaited() else { return };
        let progress_ns = cx.progress(group).leader_jobs_ns;
        self.deadline_ns = self.deadline_ns.max(progress_ns + ATTEMPT_NS);
        self.give_up_ns = self.give_up_ns.max(progress_ns + BEGIN_NS);
    }

    fn survey(&mut self, cx: &Services<'_>) {
        if cx.catalog().topology().split().is_some() {
            return self.retry(cx, String::from("a split is in progress"));
        }
        self.groups = self.extent.groups(cx.catalog());
        self.deadline_ns = cx.now_ns() + ATTEMPT_NS;
        self.has_transactions = self.groups.iter().any(|group| !layout::is_gossip(cx.catalog(), *group));
        self.parts = SortedMap::new();
        self.versions = Versions::default();
        self.swap_revision = cx.catalog().databases().swap_revision();
        let gossip = self.groups.iter().filter(|group| layout::is_gossip(cx.catalog(), **group));
        let gossip = gossip.filter_map(|group| cx.catalog().group(*group));
        self.skipped = gossip.flat_map(|group| group.replicas.iter().map(|it| (group.id, it.node))).collect();
        let mut questions = to_replicas(cx, &self.groups, &|_| Question::Position);
        // An edge may disconnect at any time, or have weeks of writes to send. It is asked only where no other replica runs.
        let is_dependable = |node| node == cx.id() || !cx.catalog().locations().is_edge(node);
        let covered: SortedSet<GroupId> =
            questions.keys().filter(|(_, node)| is_dependable(*node)).map(|(group, _)| *group).collect();
        questions.retain(|(group, node), _| is_dependable(*node) || !covered.contains(group));
        self.enter(Phase::Survey, questions);
    }

    fn open(&mut self, cx: &Services<'_>) {
        let catalog = cx.catalog();
        let mut questions = Questions::new();
        for &group in &self.groups {
            let Some((part, descriptor)) = self.parts.get(&group).zip(catalog.group(group)) else {
                return self
                    .retry(cx, format!("{} has no reachable leader", layout::describe(catalog, group)));
            };
            let span = descriptor.span.clone();
            let version = self.versions.encoded(group);
            questions
                .insert((group, part.node), Question::Open { span, revision: catalog.revision(), version });
        }
        self.enter(Phase::Open, questions);
    }

    fn finish_opening(&mut self, cx: &Services<'_>) {
        // The catalog is compared after the last snapshot, so that a change between any two of them is noticed.
        let is_swapped = cx.catalog().databases().pending_swap().is_some()
            || cx.catalog().databases().swap_revision() != self.swap_revision;
        if is_swapped
            || self.extent.groups(cx.catalog()) != self.groups
            || is_restore_unfinished(cx.catalog())
        {
            return self.retry(cx, String::from("the keyspaces keep changing"));
        }
        assert!(self.parts.len() == self.groups.len(), "every partition has exactly one snapshot");
        if self.extent == Extent::Everything {
            self.unsent = layout::rows(cx.catalog());
        }
        self.cursor = self.describe_cut(cx);
        self.announce_database();
        let summaries =
            layout::summaries(cx.catalog(), &|group| self.parts.get(&group).map_or(0, |it| it.keys));
        self.answer_client(cx, layout::to_value(summaries));
    }

    /// The cursor of `*` after the snapshots, a time that no change in them exceeds, and the revision of the last `SWAPDB`.
    /// The cursor is null without a feed, and while one is starting.
    fn describe_cut(&self, cx: &Services<'_>) -> Value {
        let cuts = || self.parts.iter().filter_map(|(group, part)| Some((*group, part.cut?)));
        let points: SortedMap<GroupId, Point> =
            cuts().map(|(group, cut)| (group, Point { position: cut.position, tag: cut.tag })).collect();
        let cursor = crate::feed::cursor_at(cx, &points).filter(|_| !points.is_empty());
        let time_ms = cuts().map(|(_, cut)| cut.time_ms).max().unwrap_or(0);
        let [time_ms, swaps] = [time_ms, self.swap_revision].map(|number| Value::Integer(number as i64));
        Value::Array(vec![cursor.map_or(Value::Null, Value::bulk), time_ms, swaps])
    }

    /// For each member whose gossip writes may be missing: its id, its address, whether it is an edge, and the keyspaces.
    pub(super) fn describe_skipped(&self, cx: &Services<'_>) -> Value {
        let catalog = cx.catalog();
        let describe = |member: &Member| {
            let groups = self.skipped.iter().filter(|(_, node)| *node == member.node_id());
            let names: SortedSet<&String> = groups
                .filter_map(|(group, _)| Some(&catalog.keyspace(catalog.group(*group)?.keyspace)?.name))
                .collect();
            let fields = [
                ("node", Value::Integer(member.id as i64)),
                ("address", Value::bulk(cx.catalog().locations().own_address(member))),
                ("edge", Value::Integer(catalog.locations().is_edge(member.node_id()).into())),
                ("keyspaces", Value::Array(names.iter().map(|name| Value::bulk((*name).clone())).collect())),
            ];
            (!names.is_empty())
                .then(|| Value::Map(fields.map(|(name, value)| (Value::bulk(name), value)).into()))
        };
        Value::Array(catalog.nodes().iter().filter_map(describe).collect())
    }

    fn retry(&mut self, cx: &Services<'_>, reason: String) {
        self.enter(Phase::Pause, Questions::new());
        self.deadline_ns = cx.now_ns() + PAUSE_NS;
        if cx.now_ns() >= self.give_up_ns {
            let reason = if cx.is_removed() { "this node was removed from the cluster" } else { &reason };
            self.reply = Some(Value::error("CLUSTERDOWN", format!("the backup cannot start: {reason}")));
        }
    }

    fn on_lost(&mut self, cx: &Services<'_>, group: GroupId, node: NodeId) {
        *self.failures.entry((group, node)).or_default() += 1;
        let partition = layout::describe(cx.catalog(), group);
        let NodeId(node) = node;
        if self.phase == Phase::Read {
            let has_left =
                cx.catalog().group(group).is_none_or(|it| it.staying().all(|it| it.node.0 != node));
            let is_draining = |member: &Member| cx.catalog().topology().is_draining(member.node_id());
            let is_drained = has_left && cx.peers().roster().nodes().iter().any(is_draining);
            let cause = if is_drained { super::DRAINED } else { "is no longer available" };
            let reason = format!("the snapshot of {partition} on node {node} {cause}");
            self.reply = Some(Value::error("TRYAGAIN", reason));
        } else {
            let reason = "is unavailable or has transactions in doubt";
            let is_fenced = cx.catalog().topology().relocations().is_fenced(group);
            let reason = if is_fenced { "is switching to new partitions" } else { reason };
            self.retry(cx, format!("{partition} on node {node} {reason}"));
        }
    }

    pub(super) fn on_answer(
        &mut self,
        cx: &mut Services<'_>,
        from: NodeId,
        subject: Subject,
        answer: Answer,
        page: Bytes,
    ) {
        let group = subject.group;
        if !self.round.accept(from, subject) {
            return;
        }
        match answer {
            Answer::Position { leads, catalog_index, version } => {
                self.catalog_index = self.catalog_index.max(catalog_index);
                self.versions.merge(group, version);
                self.skipped.remove(&(group, from));
                if leads {
                    self.on_leader(cx, group, from);
                }
            }
            Answer::Opened { keys } => self.on_opened(group, keys, None),
            Answer::OpenedAt { keys, cut } => self.on_opened(group, keys, Some(cut)),
            Answer::Confirmed => {}
            Answer::Changed => self.open(cx),
            Answer::AwaitsTime => {
                let partition = layout::describe(cx.catalog(), group);
                self.retry(
                    cx,
                    format!("{partition} has expiry times that wait for a majority of clocks to agree"),
                );
            }
            Answer::Lost => self.on_lost(cx, group, from),
            Answer::Damaged(damage) => {
                let partition = layout::describe(cx.catalog(), group);
                let advice = "back up again once it is repaired, set or deleted";
                let text = format!("{partition} on node {}: {damage}; {advice}", from.0);
                self.reply = Some(Value::error(DAMAGED, text));
            }
            Answer::Page { keys, is_last } => {
                self.resume_ns = cx.charge_background(Work::Page(page.len()));
                self.answer_page(cx, keys, page);
                if is_last {
                    self.finished_keys += keys;
                    self.parts.remove(&group);
                    self.announce_database();
                }
            }
        }
    }

    /// Of several replicas that claim to lead, the one that has failed least often is read.
    fn on_leader(&mut self, cx: &Services<'_>, group: GroupId, node: NodeId) {
        let failures = |node| self.failures.get(&(group, node)).copied().unwrap_or(0);
        if self.parts.get(&group).is_none_or(|part| failures(node) < failures(part.node)) {
            let database = layout::database(cx.catalog(), group);
            self.parts.insert(group, Part { node, database, keys: 0, cut: None });
        }
    }

    fn on_opened(&mut self, group: GroupId, keys: u64, cut: Option<Cut>) {
        if let Some(part) = self.parts.get_mut(&group) {
            part.keys = keys;
            part.cut = cut;
        }
    }

    fn announce_database(&mut self) {
        if let Some(part) = self.parts.values().next() {
            put_database(part.database, &mut self.unsent);
        }
    }

    /// `BACKUP READ`: the keys so far and the next bytes, or null at the end.
    pub(super) fn read(&mut self, cx: &Services<'_>) {
        assert!(self.phase == Phase::Idle, "a connection has one command at a time");
        if !self.unsent.is_empty() {
            let bytes = self.unsent.split_to(self.unsent.len().min(PAGE_BYTES));
            self.answer_page(cx, 0, bytes.freeze());
        } else if let Some((&group, part)) = self.parts.first_key_value() {
            self.enter(Phase::Read, Questions::from([((group, part.node), Question::Read)]));
            self.deadline_ns = cx.now_ns() + READ_NS;
        } else {
            assert!(self.round.awaited().is_none(), "no page is outstanding at the end of the stream");
            self.reply = Some(Value::Null);
        }
    }

    fn answer_page(&mut self, cx: &Services<'_>, keys: u64, bytes: Bytes) {
        let keys = Value::Integer((self.finished_keys + keys) as i64);
        self.answer_client(cx, Value::Array(vec![keys, Value::Bulk(bytes)]));
    }

    fn answer_client(&mut self, cx: &Services<'_>, reply: Value) {
        self.enter(Phase::Idle, Questions::new());
        self.reply = Some(reply);
        self.deadline_ns = cx.now_ns() + IDLE_NS;
    }
}
