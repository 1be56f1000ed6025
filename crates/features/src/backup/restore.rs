//! Coordinates one restore.
//!
//! A marker in the catalog makes every node refuse the data commands of its [`Scope`] until the restore finishes or is aborted:
//!
//! ```text
//! none ─▶ `closed` ─▶ `loading` ─▶ none
//!            └─ a client wrote a key just before ─▶ none
//! ```
//! Invariant: keys are deleted only under `loading`, which is set only after the closed scope was found empty, or is to be replaced.
//! That check starts once the nodes of all running replicas have the marker, so it sees every write that they accepted.
//! Each change of the marker is conditional on the table's revision, so a new attempt displaces the one before.
//!
//! A node that was down, or crashed before it had stored the marker, may return without it. So before its keys are checked or deleted, each partition
//! with a log is told to refuse commands that were routed by a catalog without the marker.
//!
//! Entries name their attempt, but gossip's commands cannot. So those are sent only under a lease on the catalog, which the next attempt waits out.

use std::collections::VecDeque;

use bytes::Bytes;
use keypact_catalog::{CATALOG, Feature, Followers, RecordChange, System, Table, Update};
use keypact_data::backup::{self, Operation};
use keypact_data::{Command, entry, relocation};
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::{ErrorReply, Value};
use keypact_router::Services;
use keypact_shared::peers::inquiry::Ids;
use keypact_support::plant::NodeBug;
use keypact_support::sorted::SortedMap;

use super::marker::Scope;
use super::message::{Answer, Question, Subject};
use super::round::{Round, Versions, to_replicas};
use super::routing::{Router, batches};
use super::{SECOND_NS, layout, wake_at};

const CLOSED: &[u8] = b"closed";
const LOADING: &[u8] = b"loading";

const TAKEN_OVER: &str = "another restore has taken over";

const ENTRY_BYTES: usize = 256 << 10;
/// A restore fails after this long without progress.
const STALL_NS: u64 = 30 * SECOND_NS;
/// A replica that fell behind may need a whole snapshot.
const CATCH_UP_NS: u64 = 120 * SECOND_NS;
const RETRY_NS: u64 = SECOND_NS / 10;
const LEASE_POLL_NS: u64 = SECOND_NS / 100;

enum Step {
    /// Refuses a scope that holds keys, without disturbing it.
    Count,
    /// Sets or removes the marker, together with other changes.
    Mark(Option<&'static [u8]>, Vec<RecordChange>),
    /// Waits until the nodes of the running replicas have the marker.
    Close,
    /// Waits until a displaced attempt at a stalled node can no longer write to gossip.
    OutlastLease,
    /// An entry in every partition.
    Everywhere(Operation<'static>),
    Survey,
    /// Waits for the running replicas, which may serve stale reads.
    Replicate,
    Change(Bytes),
}

enum Call {
    Data(Command),
    Catalog(Bytes),
    Mark(Bytes),
}

/// The calls to one group, made one at a time.
#[derive(Default)]
struct Lane {
    calls: VecDeque<Call>,
    next_entry: u64,
    /// The replica that takes a gossip group's writes. Another one might lack the earlier ones.
    writer: Option<NodeId>,
}

#[derive(Default)]
pub(super) struct Restore {
    pub(super) job: u64,
    scope: Scope,
    attempt: u64,
    /// The revision of the marker's table after this attempt's latest change.
    revision: u64,
    /// What that change wrote: the job and the state.
    marker: Option<Bytes>,
    steps: VecDeque<Step>,
    lanes: SortedMap<GroupId, Lane>,
    /// Groups whose next call is to be made, and not before when.
    ready: SortedMap<GroupId, u64>,
    /// By tag.
    in_flight: SortedMap<u64, GroupId>,
    round: Round,
    versions: Versions,
    router: Router,
    /// The partitions and the catalog's revision of swaps at the first load.
    groups: Vec<GroupId>,
    swap_revision: u64,
    /// Set while a command of the client is running.
    deadline_ns: Option<u64>,
    /// Reported once the remaining steps are done.
    refusal: Option<ErrorReply>,
    pub(super) is_last_command: bool,
    /// For the client's pending command. An error ends the attempt.
    pub(super) reply: Option<Value>,
}

fn entry_bytes(cx: &Services<'_>) -> usize {
    ENTRY_BYTES.min(cx.options().config.command_limit_bytes() / 2)
}

fn keyless(name: &[u8]) -> Call {
    Call::Data(Command::from_parts(&[name]).expect("the command takes no argument"))
}

fn is_put_in(change: &RecordChange, wanted: Table) -> bool {
    matches!(change, RecordChange::Put { table, .. } if *table == wanted)
}

fn mark(state: Option<&'static [u8]>) -> Step {
    Step::Mark(state, Vec::new())
}

/// Takes an unfinished restore over, and deletes what it has loaded.
fn start_over() -> Vec<Step> {
    // A gossip replica deletes only the writes that have reached it.
    vec![
        mark(Some(LOADING)),
        Step::OutlastLease,
        Step::Survey,
        Step::Replicate,
        Step::Everywhere(Operation::Clear),
    ]
}

impl Restore {
    /// `BACKUP RESTORE`. With `replaces`, the keys in the scope are deleted rather than refused.
    pub(super) fn begin(
        cx: &Services<'_>,
        job: u64,
        scope: Scope,
        replaces: bool,
    ) -> Result<Restore, ErrorReply> {
        if let Some(other) = Scope::unfinished(cx.catalog()).filter(|other| *other != scope) {
            return Err(ErrorReply::new(
                "BUSY",
                format!("a restore of {other} is unfinished; repeat it, or run `keypact restore --abort`"),
            ));
        }
        let steps = match scope.state(cx.catalog()) {
            None if scope.awaits_relocation(cx.catalog()) => {
                return Err(ErrorReply::fixed("TRYAGAIN", "a keyspace is being changed; see KEYSPACE MOVES"));
            }
            Some(LOADING) => start_over(),
            found => {
                let mut steps = if found.is_none() && !replaces { vec![Step::Count] } else { Vec::new() };
                // The check asks one gossip replica, which must first have the writes of the others.
                steps.extend([mark(Some(CLOSED)), Step::Close, Step::Survey, Step::Replicate]);
                steps.extend((!replaces).then_some(Step::Everywhere(Operation::Check)));
                steps.extend([mark(Some(LOADING)), Step::Everywhere(Operation::Clear)]);
                steps
            }
        };
        Ok(Restore::new(cx, job, scope, steps))
    }

    /// `BACKUP ABORT`.
    pub(super) fn abort(cx: &Services<'_>, job: u64) -> Result<Restore, ErrorReply> {
        let scope =
            Scope::unfinished(cx.catalog()).ok_or(ErrorReply::err("there is no unfinished restore"))?;
        let mut steps = Vec::new();
        if scope.state(cx.catalog()) == Some(LOADING) && !NodeBug::AbortKeepsKeys.is_planted() {
            steps.extend(start_over().into_iter().chain([Step::Survey, Step::Replicate]));
        }
        steps.push(mark(None));
        Ok(Restore { is_last_command: true, ..Restore::new(cx, job, scope, steps) })
    }

    fn new(cx: &Services<'_>, job: u64, scope: Scope, steps: Vec<Step>) -> Restore {
        let revision = cx.catalog().tables().revision(Table::Backup);
        Restore {
            job,
            scope,
            attempt: revision + 1,
            revision,
            steps: steps.into(),
            deadline_ns: Some(cx.now_ns() + STALL_NS),
            ..Restore::default()
        }
    }

    fn begin_command(&mut self, cx: &Services<'_>) -> Result<(), ErrorReply> {
        if cx.catalog().tables().revision(Table::Backup) > self.revision {
            return Err(ErrorReply::err(TAKEN_OVER));
        }
        if !self.groups.is_empty()
            && (self.groups != self.scope.groups(cx.catalog())
                || (self.scope == Scope::Cluster
                    && self.swap_revision != cx.catalog().databases().swap_revision()))
        {
            return Err(ErrorReply::err(
                "a keyspace was created, dropped, split or swapped during the restore",
            ));
        }
        self.deadline_ns = Some(cx.now_ns() + STALL_NS);
        Ok(())
    }

    /// `BACKUP LOAD`. Without bytes it only confirms that this attempt is still the current one.
    pub(super) fn load(&mut self, cx: &Services<'_>, bytes: &[u8]) -> Result<(), ErrorReply> {
        self.begin_command(cx)?;
        if self.groups.is_empty() && !bytes.is_empty() {
            self.groups = self.scope.groups(cx.catalog());
            self.swap_revision = cx.catalog().databases().swap_revision();
        }
        let shares = self.router.divide(cx.catalog(), &self.scope, bytes)?;
        for (group, records) in shares.records {
            records.chunks(entry_bytes(cx)).for_each(|bytes| self.push_entry(group, Operation::Load(bytes)));
        }
        for (group, commands) in shares.commands {
            for batch in batches(commands, entry_bytes(cx) / 4) {
                // An envelope would push the largest values over the limit.
                let command = if let [only] = &batch[..] { only.clone() } else { entry::batch(None, &batch) };
                self.push(group, Call::Data(command));
            }
        }
        Ok(())
    }

    /// `BACKUP FINISH`.
    pub(super) fn finish(&mut self, cx: &Services<'_>) -> Result<(), ErrorReply> {
        self.begin_command(cx)?;
        self.is_last_command = true;
        let mut rows = core::mem::take(&mut self.router).finish(cx)?;
        // An empty entry reveals whether a failover lost the last ones.
        self.steps.extend([Step::Everywhere(Operation::Load(&[])), Step::Survey, Step::Replicate]);
        let is_total = |change: &RecordChange| matches!(change, RecordChange::Put { table: Table::Topics, value, .. } if value == "total");
        if rows.iter().any(|(_, change)| is_total(change)) {
            self.steps.push_back(Step::Change(System::Topics.request()));
        }
        // Two libraries must not define the same function.
        if rows.iter().any(|(_, change)| is_put_in(change, Table::Functions)) {
            rows.insert(0, (0, RecordChange::Clear { table: Table::Functions }));
        }
        // Users change together with the marker, so that a rerun works with the credentials of the first run.
        // So do the named readers, since a followed backup takes them as proof that the restore is complete.
        let is_last =
            |change: &RecordChange| is_put_in(change, Table::Users) || is_put_in(change, Table::FeedReaders);
        let users = rows.extract_if(.., |(_, change)| is_last(change)).collect();
        let mut users = batches(users, entry_bytes(cx));
        let last = users.pop().unwrap_or_default();
        for mut changes in batches(rows, entry_bytes(cx)).into_iter().chain(users) {
            changes.push(RecordChange::Expect { table: Table::Backup, revision: self.revision });
            self.steps.push_back(Step::Change(Update::Records(changes).encode()));
        }
        self.steps.push_back(Step::Mark(None, last));
        Ok(())
    }

    fn push(&mut self, group: GroupId, call: Call) {
        self.lanes.entry(group).or_default().calls.push_back(call);
        self.ready.insert(group, 0);
    }

    fn push_entry(&mut self, group: GroupId, operation: Operation<'_>) {
        let lane = self.lanes.entry(group).or_default();
        let mut command = backup::entry(self.attempt, lane.next_entry, operation);
        if self.router.needs_extension() {
            command.extend();
        }
        command.mark_version_5(self.router.needs_version_5().then_some(usize::MAX));
        lane.next_entry += 1;
        self.push(group, Call::Data(command));
    }

    /// Has the partition refuse commands that were routed without the marker. A displaced attempt must not fence its successor.
    fn push_fence(&mut self, cx: &Services<'_>, group: GroupId) {
        let catalog = cx.catalog();
        if catalog.supports(Feature::SwapFences) && catalog.tables().revision(Table::Backup) == self.revision
        {
            self.push(group, Call::Data(relocation::require_revision(catalog.revision())));
        }
    }

    fn start(&mut self, cx: &Services<'_>, step: Step) {
        debug_assert!(
            self.in_flight.is_empty() && self.ready.is_empty() && self.round.awaited().is_none(),
            "a step starts once the one before is complete in every group"
        );
        let groups = self.scope.groups(cx.catalog());
        match step {
            Step::Count => groups.into_iter().for_each(|group| self.push(group, keyless(b"DBSIZE"))),
            Step::Mark(state, mut changes) => {
                let table = Table::Backup;
                let key = self.scope.key();
                self.marker = state.map(|state| [&self.job.to_be_bytes(), state].concat().into());
                changes.push(RecordChange::Expect { table, revision: self.revision });
                changes.push(match self.marker.clone() {
                    Some(value) => RecordChange::Put { table, key, value },
                    None => RecordChange::Delete { table, key },
                });
                self.revision += 1;
                self.push(CATALOG, Call::Mark(Update::Records(changes).encode()));
            }
            Step::Everywhere(operation) => {
                let is_loading = self.marker.as_ref().is_some_and(|marker| marker.ends_with(LOADING));
                assert!(
                    is_loading || matches!(operation, Operation::Check),
                    "keys change only under the marker `loading`"
                );
                for group in groups {
                    match (layout::is_gossip(cx.catalog(), group), operation) {
                        (false, Operation::Check | Operation::Clear) => {
                            self.push_fence(cx, group);
                            self.push_entry(group, operation);
                            // The fence has no number. An asynchronous failover may have lost the first without leaving a gap.
                            self.push_fence(cx, group);
                        }
                        (false, _) => self.push_entry(group, operation),
                        (true, Operation::Check) => self.push(group, keyless(b"DBSIZE")),
                        (true, Operation::Clear) => self.push(group, keyless(b"FLUSHDB")),
                        (true, _) => self.push(group, keyless(b"RANDOMKEY")),
                    }
                }
            }
            Step::OutlastLease => {
                let wait_ns = Followers::tool_lease_wait_ns(cx.options().config.drift_bound_ppm);
                if let Some(group) = groups.into_iter().find(|group| layout::is_gossip(cx.catalog(), *group))
                {
                    self.push(group, keyless(b"RANDOMKEY"));
                    self.ready.insert(group, cx.now_ns() + wait_ns);
                }
            }
            Step::Close => {
                let revision = self.revision;
                self.round.begin(to_replicas(cx, &groups, &|_| Question::Closed { revision }));
            }
            Step::Survey => {
                self.versions = Versions::default();
                self.round.begin(to_replicas(cx, &groups, &|_| Question::Position));
            }
            Step::Replicate => self.round.begin(to_replicas(cx, &groups, &|group| Question::Restored {
                position: self
                    .lanes
                    .get(&group)
                    .filter(|lane| lane.next_entry > 0)
                    .map_or((0, 0), |lane| (self.attempt, lane.next_entry)),
                version: self.versions.encoded(group),
            })),
            Step::Change(bytes) => self.push(CATALOG, Call::Catalog(bytes)),
        }
    }

    fn awaited(&self) -> Option<GroupId> {
        let calling = self.in_flight.values().chain(self.ready.keys()).next().copied();
        calling.or(self.round.awaited().map(|(group, _)| group))
    }

    pub(super) fn advance(&mut self, cx: &mut Services<'_>, tags: &mut Ids) {
        let Some(deadline_ns) = self.deadline_ns.filter(|_| self.reply.is_none()) else { return };
        let now_ns = cx.now_ns();
        self.round.skip_dead_nodes(cx);
        if let Some(group) = self.awaited().filter(|_| now_ns >= deadline_ns) {
            return self.fail(
                cx,
                group,
                &ErrorReply::fixed("CLUSTERDOWN", "timed out waiting for its replicas"),
            );
        }
        while self.awaited().is_none() {
            let Some(step) = self.steps.pop_front() else {
                assert!(
                    self.lanes.values().all(|lane| lane.calls.is_empty()),
                    "a command is answered after all its calls"
                );
                self.deadline_ns = None;
                self.reply = Some(self.refusal.take().map_or(Value::ok(), Value::Error));
                return;
            };
            self.deadline_ns =
                Some(now_ns + if matches!(step, Step::Replicate) { CATCH_UP_NS } else { STALL_NS });
            self.start(cx, step);
        }
        // The lease is checked in the turn that sends the commands, since a gossip replica cannot refuse a displaced attempt.
        for (group, at_ns) in self.ready.iter_mut().filter(|_| self.marker.is_some()) {
            if *at_ns > now_ns || !layout::is_gossip(cx.catalog(), *group) {
                continue;
            }
            if cx.catalog().tables().revision(Table::Backup) > self.revision {
                self.reply = Some(Value::error("ERR", TAKEN_OVER));
                return;
            }
            if !cx.use_tool_lease() {
                *at_ns = now_ns + LEASE_POLL_NS;
            }
        }
        for (group, _) in self.ready.extract_if(.., |_, at_ns| *at_ns <= now_ns) {
            let tag = tags.allocate();
            let earlier = self.in_flight.insert(tag, group);
            assert!(earlier.is_none(), "tags are never reused");
            match self.lanes[&group].calls.front().expect("a ready group has a call") {
                Call::Data(command) => cx.submit(group, tag, command.clone()),
                Call::Catalog(bytes) | Call::Mark(bytes) => cx.change_catalog(tag, bytes.clone()),
            }
        }
        self.round.send_due(cx, self.job);
        wake_at(cx, self.ready.values().copied().fold(deadline_ns, u64::min));
    }

    pub(super) fn on_reply(&mut self, cx: &Services<'_>, tag: u64, value: &Value) {
        let Some(group) = self.in_flight.remove(&tag) else { return };
        let lane = self.lanes.entry(group).or_default();
        let is_gossip = layout::is_gossip(cx.catalog(), group);
        let is_mark = matches!(lane.calls.front(), Some(Call::Mark(_)));
        let revision = cx.catalog().tables().revision(Table::Backup);
        let marker = cx.catalog().tables().get(Table::Backup, &self.scope.key());
        let is_count =
            matches!(lane.calls.front(), Some(Call::Data(command)) if command.spec().name == "dbsize");
        let replies =
            if let Value::Array(replies) = value { &replies[..] } else { core::slice::from_ref(value) };
        let error =
            replies.iter().find_map(|reply| if let Value::Error(error) = reply { Some(error) } else { None });
        let has_keys = match error {
            None => is_count && *value != Value::Integer(0),
            Some(error) if error.code == "NOTEMPTY" => true,
            // A resent change of the marker conflicts with its own first copy, so the catalog has to tell.
            Some(_) if is_mark && (revision, marker) == (self.revision, self.marker.as_ref()) => false,
            Some(_) if revision + u64::from(is_mark) > self.revision => {
                // Before its first change, this attempt may just have read an outdated catalog.
                let code = if self.revision <= self.attempt { "TRYAGAIN" } else { "ERR" };
                self.reply = Some(Value::error(code, TAKEN_OVER));
                return;
            }
            Some(error) if is_retryable(error, is_gossip) => {
                self.ready.insert(group, cx.now_ns() + RETRY_NS);
                return;
            }
            Some(error) => return self.fail(cx, group, error),
        };
        if is_gossip && !self.groups.is_empty() {
            let earlier_writer = lane.writer;
            lane.writer = cx.leader_of(group);
            if earlier_writer.is_some() && earlier_writer != lane.writer {
                let error = ErrorReply::err("the replica that was being loaded is unreachable");
                return self.fail(cx, group, &error);
            }
        }
        let answered = lane.calls.pop_front();
        assert!(answered.is_some(), "a reply answers the first call of its lane");
        if !lane.calls.is_empty() {
            self.ready.insert(group, 0);
        }
        self.deadline_ns = Some(cx.now_ns() + STALL_NS);
        if has_keys {
            let reason = format!("{} holds keys", layout::describe(cx.catalog(), group));
            let has_marked = self.revision >= self.attempt;
            self.refusal = Some(ErrorReply::new("NOTEMPTY", reason));
            self.steps = has_marked.then(|| mark(None)).into_iter().collect();
        }
    }

    pub(super) fn on_answer(&mut self, from: NodeId, subject: Subject, answer: Answer) {
        if self.round.accept(from, subject)
            && let Answer::Position { version, .. } = answer
        {
            self.versions.merge(subject.group, version);
        }
    }

    fn fail(&mut self, cx: &Services<'_>, group: GroupId, error: &ErrorReply) {
        let place =
            if group == CATALOG { "the catalog".to_owned() } else { layout::describe(cx.catalog(), group) };
        self.reply = Some(Value::error("ERR", format!("{place}: {error}")));
    }
}

/// Gossip commands are not numbered, so a late copy of one could undo a later one.
fn is_retryable(error: &ErrorReply, is_gossip: bool) -> bool {
    matches!(&*error.code, "TRYAGAIN" | "CLUSTERDOWN") || (error.code == "UNCERTAIN" && !is_gossip)
}
