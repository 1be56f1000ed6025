//! Assigns a connection's commands to groups, in order.

pub(crate) mod accesses;
pub(crate) mod consistency;
mod epochs;
mod invariants;
mod merging;
pub(crate) mod milestones;
mod offload;
mod queries;
pub(crate) mod queue;
mod shares;
mod stray_writes;
mod swaps;
pub(crate) mod sync_wait;
pub(crate) mod table;
pub(crate) mod temporary;
mod unused_database;

use consistency::Wait;
use keypact_catalog::{CATALOG, Catalog, DEFAULT, Feature, IndexUse, Reads, Table};
use keypact_data::internal::{AccessFigure, Owner, is_read_only_call, transaction_covers_keyspace};
use keypact_data::{Command, Family, Partition, Place, script, transaction};
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::Value;
use keypact_search::Gather;
use keypact_shared::api::job::JobId;
use keypact_shared::env::completion::{Ending, Resume};
use keypact_shared::env::notices::{Call, IndexDrop, Module};
use keypact_shared::env::{Env, Shared};
use keypact_shared::errors;
use keypact_shared::ids::SessionId;
use keypact_shared::jobs::QueryOwner;
use keypact_shared::wire::Token;
use keypact_shared::wire::message::ForwardReply;
use keypact_shared::wire::script_messages::Slice;
use keypact_support::plant::NodeBug;
use keypact_support::sorted::SortedSet;
use queue::{Attempts, Header, Queue, Queued, Recipient, Request};
use sync_wait::SyncWait;

use crate::fan_out::slot_keys::SlotScan;
use crate::fan_out::{self, FanOut, Progress};
use crate::queries::supervision::Supervision;
use crate::queries::{cursor, without_alias};
use crate::router::{Input, Milestone, Routing, SWEEP_NS, Scope};
use crate::stream::Stream;

/// The module that answers a command, if the router does not.
fn module_of(command: &Command) -> Option<Module> {
    if command.spec().family() == Family::Search {
        return Some(Module::Search);
    }
    match command.spec().owner()? {
        Owner::Controller => Some(Module::Controller),
        Owner::Transactions => Some(Module::Transactions),
        Owner::Backup => Some(Module::Backup),
        Owner::Feed => Some(Module::Feed),
        Owner::Acl => Some(Module::Acl),
        Owner::Server => None,
    }
}

/// What to do with a command.
#[derive(Clone, Copy)]
enum Plan {
    Group(GroupId),
    /// The group's replicas must report their accesses to its key first.
    Survey(GroupId),
    /// A job must look at its keys first.
    ManyKeys,
    /// It runs alone: a fan-out, or a command of the node itself.
    Barrier,
    /// A barrier too: it must be atomic across partitions.
    Transaction,
    /// The database does not exist yet.
    NoDatabase,
    /// The local catalog may be out of date. It lacks the database or a group of the session token, or the command needs all indexes.
    Unconfirmed,
    /// The catalog must change first.
    Hold,
    Refuse(fn() -> Value),
}

enum Barrier {
    FanOut(FanOut),
    FanOutInJob,
    Wait(Wait),
    SyncWait(SyncWait),
    /// A worker runs a read-only script for a database that does not exist.
    Script,
    /// A module has the command, and enforces its deadline.
    Admin,
    /// The same, but the deadlines of later commands keep running unless it reports progress.
    /// `has_written` is set for the rest of a flush that has already emptied gossip keyspaces.
    Transaction {
        has_written: bool,
    },
}

/// A connection's streams, ordered by group.
#[derive(Default)]
pub(crate) struct Streams {
    streams: Vec<Stream>,
    /// The same order. Searching these touches fewer cache lines.
    groups: Vec<GroupId>,
}

impl Streams {
    #[inline(always)]
    pub(crate) fn of(&mut self, group: GroupId) -> &mut Stream {
        match self.guess(group) {
            Some(at) => &mut self.streams[at],
            None => self.find_or_add(group),
        }
    }

    #[inline(always)]
    fn get(&self, group: GroupId) -> Option<&Stream> {
        self.streams.get(self.guess(group).or_else(|| self.groups.binary_search(&group).ok())?)
    }

    /// A keyspace's groups have consecutive ids, and a busy connection uses all of them.
    #[inline(always)]
    fn guess(&self, group: GroupId) -> Option<usize> {
        let at = self.groups.first().map_or(0, |first| group.0.wrapping_sub(first.0) as usize);
        (self.groups.get(at) == Some(&group)).then_some(at)
    }

    #[inline(never)]
    fn find_or_add(&mut self, group: GroupId) -> &mut Stream {
        let at = self.groups.binary_search(&group).unwrap_or_else(|at| {
            self.groups.insert(at, group);
            self.streams.insert(at, Stream::new(group));
            at
        });
        &mut self.streams[at]
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Stream> {
        self.streams.iter()
    }

    /// The connection's writes to a group that was replaced count as writes to its heirs.
    fn forget_dropped(&mut self, catalog: &Catalog) {
        self.groups.retain(|group| catalog.group(*group).is_some());
        let dropped = self.streams.extract_if(.., |stream| catalog.group(stream.group()).is_none());
        let written = dropped.filter_map(|stream| stream.token.and(stream.keyspace));
        for keyspace in written.collect::<SortedSet<_>>() {
            for heir in consistency::heirs(catalog, keyspace) {
                let stream = self.of(heir);
                stream.set_token(stream.token.or(Some(Token::default())), catalog);
            }
        }
    }

    fn busy(&mut self) -> impl Iterator<Item = &mut Stream> {
        self.streams.iter_mut().filter(|stream| stream.len() > 0)
    }
}

pub(crate) struct Connection {
    queue: Queue,
    streams: Streams,
    barrier: Option<Box<(Header, Barrier)>>,
    next_order: u64,
    /// Whether the router lists it as busy.
    pub(crate) is_listed: bool,
    /// No queued command is routed while it runs.
    job: Option<JobId>,
    key_plan: Option<offload::KeyPlan>,
    /// The barrier has had to wait, so its further jobs only repeat work.
    has_stalled: bool,
    merger: merging::Merger,
    survey: Option<Box<accesses::Survey>>,
    /// What is left of the barrier once it has deleted its keys.
    index_drop: Option<Box<IndexDrop>>,
    /// The barrier keeps its temporary index from expiring.
    index_use: Option<IndexUse>,
}

impl Connection {
    pub(crate) fn new(session: SessionId) -> Connection {
        Connection {
            queue: Queue::new(session),
            streams: Streams::default(),
            barrier: None,
            next_order: 0,
            is_listed: false,
            job: None,
            key_plan: None,
            has_stalled: false,
            merger: merging::Merger::default(),
            survey: None,
            index_drop: None,
            index_use: None,
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.queue.routed == 0 && self.queue.unrouted.is_empty() && self.barrier.is_none()
    }

    #[inline]
    pub(crate) fn is_plain(&self) -> bool {
        let Queue { is_stalled, is_read_only, has_session, .. } = self.queue;
        (self.is_idle() || NodeBug::DirectReadPassesWrite.is_planted())
            && !(is_stalled || is_read_only || has_session)
    }

    pub(crate) fn allows_stale_reads(&self) -> bool {
        self.queue.is_read_only || (self.queue.has_session && !self.queue.reads_latest)
    }

    pub(crate) fn has_uncertain_write(&self) -> bool {
        self.queue.has_uncertain_write
    }

    pub(crate) fn last_writes(&self) -> impl Iterator<Item = (GroupId, Token)> {
        consistency::tokens(&self.streams)
    }

    /// Whether it may still have to resend a command to one of these groups.
    pub(crate) fn may_resend_to(&self, groups: &[GroupId]) -> bool {
        self.streams.iter().any(|it| it.len() > 0 && it.is_sequenced() && groups.contains(&it.group()))
    }

    pub(crate) fn waiting_since_ns(&self) -> u64 {
        self.streams.iter().filter_map(Stream::waiting_since_ns).min().unwrap_or(0)
    }

    pub(crate) fn add_milestone(&mut self) -> Milestone {
        self.queue.milestones.add(self.next_order)
    }

    pub(crate) fn has_reached(&self, milestone: Milestone) -> bool {
        self.queue.milestones.is_reached(milestone)
    }

    pub(crate) fn take_messages(&mut self, env: &mut Env<'_>) -> Option<(Slice, bool)> {
        self.queue.take_messages(env)
    }

    pub(crate) fn reset(&mut self) {
        self.queue.is_read_only = false;
        self.queue.has_session = false;
        self.queue.attachment = None;
        self.queue.reads_latest = false;
        self.streams.streams.iter_mut().for_each(|stream| stream.token = None);
    }

    pub(crate) fn stream(&mut self, group: GroupId) -> &mut Stream {
        self.streams.of(group)
    }

    pub(crate) fn note_progress(&mut self, at_ns: u64) {
        self.queue.progress_ns = self.queue.progress_ns.max(at_ns);
    }

    fn take_order(&mut self) -> u64 {
        self.next_order += 1;
        self.next_order
    }

    /// Adds itself to the connections that sweeps visit, if it has an unanswered command.
    #[inline(always)]
    pub(crate) fn join_if_busy(&mut self, busy: &mut Vec<SessionId>) {
        if !self.is_listed && !self.is_idle() {
            self.is_listed = true;
            busy.push(self.queue.session);
        }
    }

    #[inline(always)]
    fn next_header(
        &mut self,
        seq: u64,
        command: &Command,
        routing: Routing,
        recipient: Recipient,
        now_ns: u64,
    ) -> Header {
        Header {
            order: self.take_order(),
            seq,
            arrived_ns: now_ns,
            routed_ns: now_ns,
            recipient,
            database: routing.database,
            is_pinned: routing.group.is_some() && matches!(recipient, Recipient::Module(_)),
            is_write: command.spec().is_write(),
            needs_leader: false,
            attempts: Attempts::default(),
        }
    }

    /// [`Connection::accept`] for a command of a burst, which needs no plan.
    #[inline(always)]
    pub(crate) fn accept_in_burst(
        &mut self,
        seq: u64,
        command: Command,
        (database, group): (u8, GroupId),
        scope: &mut Scope<'_, '_>,
    ) {
        let queue = &self.queue;
        let routing = Routing { database, ..Routing::default() };
        if !self.routes_at_once(scope.env.shared)
            || queue.routed >= scope.env.config().session_limit
            || queue.is_read_only
            || (queue.has_session && !command.spec().is_write())
            || (queue.attachment.is_some() && scope.env.shared.catalog.followers().awaits_late_fence(group))
        {
            scope.env.shared.burst.end();
            return self.accept(seq, command, routing, Recipient::Client, scope);
        }
        let header = self.next_header(seq, &command, routing, Recipient::Client, scope.env.now_ns());
        self.queue.milestones.on_accepted();
        self.streams.of(group).push_in_burst(header, command, &mut self.queue, scope);
    }

    /// Whether a new command for one group can go to its stream, because no earlier one waits for a route.
    #[inline(always)]
    fn routes_at_once(&self, shared: &Shared) -> bool {
        self.queue.unrouted.is_empty()
            && self.barrier.is_none()
            && self.queue.revision == shared.catalog.revision()
    }

    #[inline]
    pub(crate) fn accept(
        &mut self,
        seq: u64,
        command: Command,
        routing: Routing,
        recipient: Recipient,
        scope: &mut Scope<'_, '_>,
    ) {
        let mut header = self.next_header(seq, &command, routing, recipient, scope.env.now_ns());
        let is_client = recipient.is_client();
        if is_client {
            if script::is_call(&command) {
                self.queue.milestones.prepare(header.order - 1);
                if recipient == Recipient::Client {
                    header.recipient = Recipient::ScriptClient;
                }
            }
            self.queue.milestones.on_accepted();
        }
        let in_flight =
            self.queue.unrouted.len() + if self.barrier.is_some() { 1 } else { self.queue.routed };
        if is_client && in_flight >= scope.env.config().session_limit {
            return self.queue.reply(&header, errors::overloaded(scope.env.shared), scope.env);
        }
        if !is_client {
            // A module's commands are independent of the partition map, and of each other across groups.
            self.queue.revision = scope.env.shared.catalog.revision();
        }
        let mut unstarted = Some(Request { header, command });
        if let Some(request) = &unstarted
            && self.routes_at_once(scope.env.shared)
            && let Plan::Group(group) = plan(request, routing.group, scope.env.shared)
        {
            return self.streams.of(group).push_from(&mut unstarted, &mut self.queue, scope);
        }
        let Some(request) = unstarted else { return };
        self.queue.unrouted.push_back(Queued {
            request,
            pinned_to: routing.group,
            rejected_by: None,
            is_overtaken: false,
        });
        if self.queue.unrouted.len() == 1 && self.barrier.is_none() {
            match self.mergeable(&self.queue.unrouted[0], scope.env.shared) {
                Some(_) => scope.common.gathering.push(self.queue.session),
                None => self.advance(scope),
            }
        }
        scope.sweep_within(SWEEP_NS);
    }

    /// A command ended at the local replica of `group`.
    #[inline]
    pub(crate) fn on_completed(
        &mut self,
        group: GroupId,
        order: u64,
        ending: Ending,
        scope: &mut Scope<'_, '_>,
    ) {
        self.streams.of(group).on_completed(order, ending, &mut self.queue, scope);
    }

    #[inline(always)]
    pub(crate) fn on_reply(
        &mut self,
        from: NodeId,
        group: GroupId,
        token: Option<Token>,
        reply: ForwardReply,
        scope: &mut Scope<'_, '_>,
    ) {
        self.streams.of(group).on_reply(from, reply, token, &mut self.queue, scope);
    }

    #[inline]
    pub(crate) fn step(&mut self, input: Input, scope: &mut Scope<'_, '_>) {
        let queue = &mut self.queue;
        match input {
            Input::Status { from, inquiry, status } => {
                let mut busy = self.streams.busy();
                if let Some(stream) = busy.find(|stream| stream.group().0 == inquiry.group) {
                    stream.on_status(from, inquiry, status, queue);
                }
            }
            Input::ResumeStream(group) => self.streams.of(group).dispatch(queue, scope),
            Input::Resume => self.advance(scope),
            Input::AccessFigures { from, survey, figures } => {
                self.survey.iter_mut().for_each(|running| running.record(from, survey, &figures));
                self.advance(scope);
            }
            Input::Synced { from, group, token, leads } => {
                if let Some((_, Barrier::SyncWait(wait))) = self.barrier.as_deref_mut() {
                    wait.record(from, group, token, leads);
                    self.advance(scope);
                }
            }
            Input::Copies { group, token, count } => {
                if let Some((_, Barrier::Wait(wait))) = self.barrier.as_deref_mut() {
                    wait.record(group, token, count);
                    self.advance(scope);
                }
            }
        }
    }

    /// Continues the barrier, if there is one, and then routes what can be routed.
    fn advance(&mut self, scope: &mut Scope<'_, '_>) {
        if self.queue.is_fenced(&scope.env.shared.catalog) {
            return self.refuse_fenced(scope.env);
        }
        while self.job.is_none()
            && self.follow_catalog(scope.env.shared)
            && self.advance_barrier(scope)
            && self.route_next(scope)
        {}
        if self.queue.unrouted.is_empty() {
            self.queue.unrouted.shrink_to(4);
        }
    }

    /// Whether commands may be routed now. Those routed by an older partition map may still come back, and must keep their place.
    fn follow_catalog(&mut self, shared: &Shared) -> bool {
        let queue = &mut self.queue;
        let catalog = &shared.catalog;
        if queue.revision != catalog.revision() && queue.routed == 0 {
            queue.revision = catalog.revision();
            queue.is_stalled = false;
            self.streams.forget_dropped(catalog);
            if catalog.supports(Feature::RevisedCommands) {
                queue.revise_unrouted();
            }
        }
        queue.revision == catalog.revision() && !queue.is_stalled
    }

    /// Returns whether a command left the queue.
    fn route_next(&mut self, scope: &mut Scope<'_, '_>) -> bool {
        let Some(next) = self.queue.unrouted.front() else { return false };
        let plan = match plan(&next.request, next.pinned_to, scope.env.shared) {
            Plan::Barrier if self.doubts_share(&next.request, scope.env.shared) => Plan::Unconfirmed,
            Plan::ManyKeys => self.plan_many_keys(scope).unwrap_or(Plan::ManyKeys),
            Plan::Survey(group) if self.advance_survey(scope) => Plan::Group(group),
            plan => plan,
        };
        let next = &self.queue.unrouted[0];
        let header = next.request.header;
        let plan = revise_plan(plan, next, self.queue.is_read_only, scope.env.shared);
        let must_wait = match plan {
            Plan::Group(group) => next.is_overtaken && next.rejected_by == Some(group),
            Plan::Barrier | Plan::Transaction => {
                temporary::must_wait(&next.request, scope.env)
                    || self.queue.routed > 0
                    || self.lacks_lease(scope.env)
                    || self.queue.is_publishing_before(header.order)
                    || self.fence_stray_writes(plan, scope)
            }
            Plan::NoDatabase if header.is_write => {
                scope.env.shared.calls.push_back(Call::EnsureDatabase(header.database));
                true
            }
            Plan::Unconfirmed => {
                scope.env.shared.calls.push_back(Call::ConfirmCatalog);
                true
            }
            Plan::Hold | Plan::ManyKeys | Plan::Survey(_) => true,
            Plan::NoDatabase | Plan::Refuse(_) => false,
        };
        let Some(next) = self.queue.unrouted.pop_front_if(|_| !must_wait) else { return false };
        let mut request = match plan {
            Plan::Transaction => self.merge(next, scope.env.shared),
            _ => next.request,
        };
        request.header.routed_ns = scope.env.now_ns();
        request.header.postpone_deadline(self.queue.progress_ns);
        self.start(request, plan, scope);
        true
    }

    fn start(&mut self, mut request: Request, plan: Plan, scope: &mut Scope<'_, '_>) {
        let header = request.header;
        match plan {
            Plan::Group(group) => self.streams.of(group).push(request, &mut self.queue, scope),
            Plan::Refuse(error) => self.queue.reply(&header, error(), scope.env),
            Plan::Transaction => {
                let barrier = self.hand_to(Module::Transactions, request, scope);
                self.barrier = Some(Box::new((header, barrier)));
            }
            Plan::Barrier => {
                let index_use = temporary::begin_use(&mut request, scope.env);
                match self.begin_barrier(request, scope) {
                    Ok(barrier) => {
                        self.barrier = Some(Box::new((header, barrier)));
                        self.index_use = index_use;
                    }
                    Err(reply) => self.queue.reply(&header, reply, scope.env),
                }
            }
            Plan::NoDatabase | Plan::Unconfirmed | Plan::Hold | Plan::ManyKeys | Plan::Survey(_) => {
                let reply = Partition::new([0; 16]).read(scope.env.context.wall_ms, &request.command);
                self.queue.reply(&header, reply, scope.env);
            }
        }
    }

    /// `Err` is the reply of a command that needs no waiting.
    fn begin_barrier(
        &mut self,
        Request { header, command }: Request,
        scope: &mut Scope<'_, '_>,
    ) -> Result<Barrier, Value> {
        if swaps::is_swap(&command) {
            return Ok(self.hand_to(Module::Controller, Request { header, command }, scope));
        }
        if is_read_only_call(&command) {
            return Ok(self.begin_script(command, header.database, scope));
        }
        if command.spec().place() == Place::Partition
            || SlotScan::answers(&command)
            || Gather::answers(&command)
        {
            let drops_indexes = fan_out::drops_indexes(&command, header.database, &scope.env.shared.catalog);
            self.index_drop = drops_indexes.then(|| {
                let command = without_alias(&command, header.database, scope.env.shared);
                Box::new(IndexDrop {
                    command,
                    revision: scope.env.shared.catalog.tables().revision(Table::Indexes),
                })
            });
            let is_query = Gather::answers(&command) && !header.is_write;
            self.queue.query = is_query.then(|| Box::new(Supervision::new(self.queue.session, scope.env)));
            let share = self.share_for(&command, scope.env.shared);
            return FanOut::new(command, header.database, share).map(Barrier::FanOut);
        }
        if command.spec().container() == Some("ft.cursor") {
            return Err(cursor::answer(&command, header.database, scope.env).unwrap_or_else(Value::Error));
        }
        if let Some(module) = module_of(&command) {
            return Ok(self.hand_to(module, Request { header, command }, scope));
        }
        match command.spec().name {
            "wait" => Wait::new(&command, header.database, &self.streams, scope.env).map(Barrier::Wait),
            "waitaof" => {
                SyncWait::new(&command, header.database, &self.streams, scope.env).map(Barrier::SyncWait)
            }
            _ => Err(consistency::answer(
                &command,
                &mut self.streams,
                &mut self.queue,
                &scope.env.shared.catalog,
            )),
        }
    }

    fn hand_to(
        &self,
        module: Module,
        Request { header, command }: Request,
        scope: &mut Scope<'_, '_>,
    ) -> Barrier {
        let session = self.queue.session;
        let Header { seq, database, .. } = header;
        scope.env.shared.calls.push_back(Call::AdminCommand { module, session, seq, database, command });
        if module == Module::Transactions {
            Barrier::Transaction { has_written: false }
        } else {
            Barrier::Admin
        }
    }

    /// Returns whether the connection is free of barriers now.
    fn advance_barrier(&mut self, scope: &mut Scope<'_, '_>) -> bool {
        while let Some((header, barrier)) = self.barrier.as_deref_mut().filter(|_| self.queue.routed == 0) {
            header.postpone_deadline(self.queue.progress_ns);
            let header = *header;
            let progress = match barrier {
                Barrier::Admin | Barrier::Transaction { .. } | Barrier::FanOutInJob | Barrier::Script => {
                    return false;
                }
                Barrier::Wait(wait) => match wait.poll(self.queue.session, scope) {
                    Some(reply) => Progress::Done(reply),
                    None => return false,
                },
                Barrier::SyncWait(wait) => match wait.poll(self.queue.session, scope) {
                    Some(reply) => Progress::Done(reply),
                    None => return false,
                },
                Barrier::FanOut(_) => match self.advance_fan_out(scope) {
                    Some(progress) => progress,
                    None => return false,
                },
            };
            self.follow_progress(header, progress, scope);
            if self.queue.is_stalled || self.job.is_some() {
                return false;
            }
        }
        self.barrier.is_none()
    }

    fn follow_progress(&mut self, header: Header, progress: Progress, scope: &mut Scope<'_, '_>) {
        match progress {
            Progress::Done(reply) => {
                let rest = match self.barrier.as_deref() {
                    Some((_, Barrier::FanOut(fan_out))) if reply.is_ok() => {
                        fan_out.atomic_rest().map(|rest| (rest, fan_out.has_written()))
                    }
                    _ => None,
                };
                let Some((command, has_written)) = rest else { return self.end_barrier(reply, scope.env) };
                self.hand_to(Module::Transactions, Request { header, command }, scope);
                self.barrier = Some(Box::new((header, Barrier::Transaction { has_written })));
            }
            Progress::Page(page) => {
                let reply = cursor::commit(*page, header.database, scope.env);
                self.end_barrier(reply, scope.env);
            }
            Progress::Stalled => {
                self.queue.is_stalled = true;
                self.has_stalled = true;
            }
            Progress::Contended => self.await_memory(scope),
            Progress::Send(parts) => {
                if let Some((_, Barrier::FanOut(fan_out))) = self.barrier.as_deref_mut() {
                    if fan_out.take_progress() {
                        self.queue.progress_ns = scope.env.now_ns();
                    }
                    if let Some(query) = &mut self.queue.query {
                        query.begin_round(fan_out.timeout_ms());
                    }
                }
                let mut header = Header {
                    routed_ns: scope.env.now_ns(),
                    recipient: Recipient::FanOut,
                    is_pinned: true,
                    ..header
                };
                // The job that planned these parts may have taken longer than the command's timeout.
                header.postpone_deadline(self.queue.progress_ns);
                for (seq, (group, command)) in (0..).zip(parts) {
                    let order = self.take_order();
                    let header = Header { order, seq, is_write: command.spec().is_write(), ..header };
                    self.streams.of(group).push(Request { header, command }, &mut self.queue, scope);
                }
                self.supervise_query(scope);
            }
        }
    }

    fn end_barrier(&mut self, reply: Value, env: &mut Env<'_>) {
        let (header, barrier) = *self.barrier.take().expect("a barrier ends once");
        self.queue.end_gathering();
        self.has_stalled = false;
        if self.queue.query.take().is_some() {
            env.shared.jobs.forget_query(QueryOwner::Session(self.queue.session));
        }
        if let Some(drop) = self.index_drop.take().filter(|_| reply.is_ok()) {
            let Header { seq, database, .. } = header;
            env.shared.calls.push_back(Call::DropIndexes {
                session: self.queue.session,
                seq,
                database,
                drop,
            });
            self.barrier = Some(Box::new((header, Barrier::Admin)));
            return;
        }
        self.index_use = None;
        // Time spent behind a blocking command, or behind transactions that make progress, does not count against a deadline.
        let restarts_deadlines = match barrier {
            Barrier::FanOut(_) | Barrier::FanOutInJob => false,
            Barrier::Transaction { .. } => !matches!(reply, Value::Error(_)),
            Barrier::Wait(_) | Barrier::SyncWait(_) | Barrier::Script | Barrier::Admin => true,
        };
        match (barrier, reply) {
            (Barrier::Transaction { has_written: true }, Value::Error(_)) => {
                self.queue.answer_transaction(&header, fan_out::partly_applied(), env)
            }
            (Barrier::Transaction { .. }, reply) => self.queue.answer_transaction(&header, reply, env),
            (_, reply) => self.queue.reply(&header, reply, env),
        }
        if restarts_deadlines {
            self.restart_deadlines(env);
        }
    }

    fn restart_deadlines(&mut self, env: &Env<'_>) {
        self.queue.unrouted.iter_mut().for_each(|queued| queued.request.header.arrived_ns = env.now_ns());
    }

    pub(crate) fn admin_reply(&mut self, seq: u64, value: Value, env: &mut Env<'_>) {
        let Some((header, Barrier::Admin | Barrier::Transaction { .. })) = self.barrier.as_deref() else {
            return;
        };
        if header.seq == seq {
            if self.merger.is_running() {
                self.end_merged(value, env)
            } else {
                self.end_barrier(value, env)
            }
            env.shared.resumes.push_back(Resume::Connection(self.queue.session));
        }
    }

    pub(crate) fn sweep(&mut self, scope: &mut Scope<'_, '_>) {
        assert!(
            self.streams.iter().map(Stream::len).sum::<usize>() == self.queue.routed,
            "routed commands are counted"
        );
        self.supervise_query(scope);
        self.streams.busy().for_each(|stream| stream.sweep(&mut self.queue, scope));
        let progress_ns = self.queue.progress_ns;
        let is_late = |queued: &mut Queued, scope: &Scope<'_, '_>| {
            let arrived_ns = queued.request.header.arrived_ns.max(progress_ns);
            scope.is_past_deadline(arrived_ns)
                || (scope.env.shared.awaits_catalog()
                    && scope.has_passed(arrived_ns, scope.env.config().hold_ms))
        };
        let is_blocked = matches!(
            self.barrier.as_deref(),
            Some((_, Barrier::Wait(_) | Barrier::SyncWait(_) | Barrier::Script | Barrier::Admin))
        );
        while let Some(queued) =
            self.queue.unrouted.pop_front_if(|queued| !is_blocked && is_late(queued, scope))
        {
            let error = match plan(&queued.request, queued.pinned_to, scope.env.shared) {
                Plan::Hold | Plan::NoDatabase | Plan::Unconfirmed => {
                    errors::no_leader(scope.env.shared, CATALOG)
                }
                _ if self.doubts_share(&queued.request, scope.env.shared) => {
                    errors::no_leader(scope.env.shared, CATALOG)
                }
                _ if queued.rejected_by.is_some() => errors::repartitioning(),
                _ => errors::overloaded(scope.env.shared),
            };
            self.queue.reply(&queued.request.header, error, scope.env);
        }
        self.queue.is_stalled &= self.queue.routed > 0;
        scope.env.shared.resumes.push_back(Resume::Connection(self.queue.session));
    }

    pub(crate) fn on_routes_changed(&mut self, scope: &mut Scope<'_, '_>) {
        self.streams.busy().for_each(|stream| stream.on_routes_changed(&self.queue, scope));
        scope.env.shared.resumes.push_back(Resume::Connection(self.queue.session));
    }

    pub(crate) fn on_peer_lost(&mut self, peer: NodeId, scope: &mut Scope<'_, '_>) {
        self.streams.busy().for_each(|stream| stream.on_peer_lost(peer, &mut self.queue, scope));
    }
}

/// Adjusts a plan to the connection's mode, and to the later commands that have overtaken this one.
#[inline]
fn revise_plan(plan: Plan, next: &Queued, is_read_only: bool, shared: &Shared) -> Plan {
    match plan {
        // The fan-out would include the group that has already executed a later command.
        Plan::Barrier | Plan::Transaction if next.is_overtaken => Plan::Refuse(errors::repartitioning),
        Plan::Transaction if FanOut::reads_near_copies(&next.request, is_read_only, &shared.catalog) => {
            Plan::Barrier
        }
        // A switch rejects all keys alike. So a fence rejected this one and was lifted, and the later command may have the same key.
        Plan::Group(group)
            if next.is_overtaken
                && next.rejected_by != Some(group)
                && is_relocation_target(group, shared) =>
        {
            Plan::Refuse(errors::repartitioning)
        }
        plan => plan,
    }
}

fn is_relocation_target(group: GroupId, shared: &Shared) -> bool {
    let catalog = &shared.catalog;
    catalog.supports(Feature::Relocations) && catalog.group(group).is_some_and(|group| group.is_split_off)
}

#[inline]
fn plan(request: &Request, pinned_to: Option<GroupId>, shared: &Shared) -> Plan {
    let plan = plan_by_catalog(request, pinned_to, shared);
    match shared.catalog.databases().pending_swap() {
        Some(swap) if swaps::must_wait(request, plan, swap) => Plan::Hold,
        _ => plan,
    }
}

#[inline]
fn plan_by_catalog(request: &Request, pinned_to: Option<GroupId>, shared: &Shared) -> Plan {
    let Request { header, command } = request;
    let spec = command.spec();
    let catalog = &shared.catalog;
    let is_unconfirmed = || shared.leases.catalog_confirmed_ns() < Some(header.arrived_ns);
    if shared.awaits_catalog() {
        return Plan::Hold;
    }
    if let Some(needed) = catalog.cluster_version().awaited_by(command) {
        return await_version(shared, needed);
    }
    if spec.place() != Place::Partition || swaps::is_swap(command) {
        return plan_barrier(command, header, is_unconfirmed(), shared);
    }
    if !catalog.supports(Feature::Keyspaces) {
        return match header.database {
            0 => Plan::Group(DEFAULT),
            _ => await_version(shared, Feature::Keyspaces.version()),
        };
    }
    if let Some(group) = pinned_to.filter(|_| matches!(header.recipient, Recipient::Module(_))) {
        return Plan::Group(group);
    }
    if catalog.routes().restoring().is_cluster {
        return Plan::Refuse(errors::loading);
    }
    // Checked here too, so that it is never forwarded.
    let limit = shared.options.config.command_limit_bytes();
    let is_large =
        header.is_write && command.arguments().buffer.len() > limit && command.encoded_len() > limit;
    if is_large && !may_stage(command, header.database, shared) {
        return Plan::Refuse(errors::too_large);
    }
    // The group may have been chosen before a swap.
    let pinned_to = pinned_to.filter(|group| {
        catalog.databases().swap_revision() == 0 || catalog.routes().groups(header.database).contains(group)
    });
    // None of the cases below applies to a command with one key that has a route.
    if let Some(group) = command.sole_key().and_then(|key| catalog.resolve(header.database, key))
        && !transaction::names_database(command)
    {
        return Plan::Group(pinned_to.unwrap_or(group));
    }
    if may_miss_keyspace(header, command, shared) && is_unconfirmed() {
        return Plan::Unconfirmed;
    }
    if transaction::names_database(command) {
        return Plan::Transaction;
    }
    let is_ahead = FanOut::is_ahead_of(command, catalog);
    if is_ahead || FanOut::is_needed(command, header.database, shared) {
        let is_in_doubt = is_ahead || may_miss_index(header, command, shared);
        return if is_in_doubt && is_unconfirmed() { Plan::Unconfirmed } else { Plan::Barrier };
    }
    if AccessFigure::asked_by(command).is_some()
        && let Some(group) = accesses::group_to_survey(request, shared)
    {
        return Plan::Survey(group);
    }
    match catalog.routes().sole_group(header.database) {
        Some(group) => Plan::Group(pinned_to.unwrap_or(group)),
        None if offload::has_many_keys(command) => Plan::ManyKeys,
        None => plan_by_keys(command, header.database, pinned_to, catalog),
    }
}

/// Whether a leader can log a write that does not fit one entry.
#[cold]
fn may_stage(command: &Command, database: u8, shared: &Shared) -> bool {
    let catalog = &shared.catalog;
    let config = &shared.options.config;
    let group = command.keys().next().and_then(|key| catalog.group(catalog.resolve(database, key)?));
    command.is_revised_restore()
        || (shared.options.allows_large_values(catalog)
            && !group.is_some_and(|group| group.keeps_own_state())
            && (command.needs_staging(config.command_limit_bytes()) || script::is_call(command))
            && command.keys().all(|key| key.len() <= config.value_limit_bytes))
}

/// The plan for a command that no partition executes.
fn plan_barrier(command: &Command, header: &Header, is_unconfirmed: bool, shared: &Shared) -> Plan {
    if Gather::answers(command) {
        let is_in_doubt =
            may_miss_keyspace(header, command, shared) || may_miss_index(header, command, shared);
        return match is_unconfirmed && is_in_doubt {
            _ if shared.catalog.routes().restoring().is_cluster => Plan::Refuse(errors::loading),
            true => Plan::Unconfirmed,
            false => Plan::Barrier,
        };
    }
    let needed = match command.spec().name {
        "swapdb" => Some(Feature::DatabaseSwaps),
        "waitaof" => Some(Feature::SyncReports),
        _ => None,
    };
    if let Some(feature) = needed.filter(|feature| !shared.catalog.supports(*feature)) {
        return await_version(shared, feature.version());
    }
    // A tool lists the indexes once it has heard of a change, which a lease covers only from its acknowledgement on.
    let lists_indexes = matches!(command.spec().name, "ft._list" | "ft._definitions");
    let must_confirm =
        is_unconfirmed && (lists_indexes || consistency::is_ahead_of(command, &shared.catalog));
    if must_confirm { Plan::Unconfirmed } else { Plan::Barrier }
}

/// Whether the command may concern a keyspace that is in use at other nodes, but has no route in the local catalog.
#[inline]
fn may_miss_keyspace(header: &Header, command: &Command, shared: &Shared) -> bool {
    let covers_database = || command.covers_keyspace() || Gather::answers(command);
    if shared.catalog.routes().groups(header.database).is_empty() {
        // Other writes create the database, and so learn of one that exists.
        let is_write = header.is_write && !is_read_only_call(command);
        let is_in_doubt = if is_write { covers_database() } else { !is_leased(header, shared) };
        if is_in_doubt {
            return true;
        }
    }
    // The creation may have ended. An edge may stay offline, so its reads do not wait.
    shared.catalog.routes().is_creating_keyspace()
        && (covers_database() || transaction_covers_keyspace(command))
        && (header.is_write || !shared.options.location.is_edge())
}

/// Whether the command drops the indexes that exist when it begins, and the local catalog may lack one of those.
fn may_miss_index(header: &Header, command: &Command, shared: &Shared) -> bool {
    fan_out::drops_indexes(command, header.database, &shared.catalog) && !holds_lease(header, shared)
}

/// Whether a lease proves that the command's database is empty.
fn is_leased(header: &Header, shared: &Shared) -> bool {
    holds_lease(header, shared) && shared.catalog.is_unused(header.database)
}

fn holds_lease(header: &Header, shared: &Shared) -> bool {
    shared.options.config.reads != Reads::ReadIndex && header.arrived_ns < shared.leases.catalog.until_ns
}

/// The plan for a command that needs a later cluster version.
fn await_version(shared: &Shared, needed: u32) -> Plan {
    let is_imminent = needed <= shared.peers.common_version();
    if is_imminent { Plan::Hold } else { Plan::Refuse(errors::needs_upgrade) }
}

fn plan_by_keys(command: &Command, database: u8, pinned_to: Option<GroupId>, catalog: &Catalog) -> Plan {
    let mut keys = command.keys();
    let first_key = keys.next().unwrap_or_default();
    let Some(group) = catalog.resolve(database, first_key) else {
        return if is_read_only_call(command) { Plan::Barrier } else { Plan::NoDatabase };
    };
    if keys.any(|key| catalog.resolve(database, key) != Some(group)) {
        let is_divisible = FanOut::may_go_key_by_key(command, database, catalog);
        return if is_divisible { Plan::Barrier } else { Plan::Transaction };
    }
    let is_partitioned =
        || catalog.keyspace_of(database, first_key).is_some_and(|keyspace| keyspace.groups.len() > 1);
    let leaves_keyspace =
        || command.sort_prefixes().iter().any(|prefix| catalog.resolve(database, prefix) != Some(group));
    if command.covers_keyspace()
        || transaction_covers_keyspace(command)
        || (command.reads_undeclared_keys() && (is_partitioned() || leaves_keyspace()))
    {
        return Plan::Transaction;
    }
    Plan::Group(pinned_to.unwrap_or(group))
}
