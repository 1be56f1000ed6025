//! One connection's commands for one group: executed here, forwarded, or waiting.
//!
//! Invariant: a stream has commands in flight at one node only.
//!
//! Invariant: a write that may have entered a log is sent again only with a trailer ([`resend`]) or in an [`envelope`], which make it idempotent.

mod deadlines;
mod direct;
mod envelope;
mod invariants;
pub(crate) mod leaders;
mod replies;
pub(crate) mod resend;
mod target;
mod tracking;

use std::collections::VecDeque;

pub(crate) use deadlines::ROOM_WAIT_NS;
use keypact_catalog::{Catalog, Feature, KeyspaceId, ReadPolicy};
use keypact_data::Command;
use keypact_data::internal::prefetch;
use keypact_protocol::{GroupId, NodeId};
use keypact_replica::{Admission, Candidate, Freshness, Replica, StreamHead, Turn, restore_refuses};
use keypact_resp::Value;
use keypact_shared::api::io::Traffic;
use keypact_shared::env::Env;
use keypact_shared::env::completion::{Origin, Resume, Ticket};
use keypact_shared::errors;
use keypact_shared::wire::batch::SHORT_BYTES_MAX;
use keypact_shared::wire::forwarding::{ForwardId, encode_command};
use keypact_shared::wire::message::{Forward, PeerMessage};
use keypact_shared::wire::{Conditions, Frame, Token};
use keypact_support::units::MS;
use leaders::Target;
pub(crate) use resend::RETENTION_MARGIN_MS;

use crate::connection::queue::{Attempts, Header, Queue, Recipient, Request};
use crate::router::{FAST_SWEEP_NS, SWEEP_NS, Scope};

/// The pause before a node that refused commands is asked again in the same term.
const BACKOFF_NS: u64 = 20 * MS;
/// How long a deposed leader may take to report on the commands that it was sent.
const DEPOSED_GRACE_NS: u64 = 200 * MS;

/// The commands for which an idle stream keeps memory.
const IDLE_CAPACITY: usize = 128;

#[derive(Debug)]
struct Sent {
    request: Request,
    place: u64,
    sent_ns: u64,
    /// A later command was answered first. If retried, a read might see that command's effects.
    is_overtaken: bool,
    /// It is a write with a trailer or an envelope.
    is_resendable: bool,
}

impl Sent {
    fn is_plain_write(&self) -> bool {
        self.request.header.is_write && !self.is_resendable
    }
}

/// One generation of forwarding. The receiver executes its commands in order of place, without gaps.
#[derive(Clone, Copy, Debug)]
struct Route {
    target: Target,
    /// The only term in which the receiver may start its writes.
    term: Option<u64>,
    generation: u64,
    next_place: u64,
    /// Further commands need a new generation.
    is_closed: bool,
    /// Another node leads now; when to stop waiting for this one.
    give_up_at_ns: Option<u64>,
}

impl Route {
    fn new(target: Target, term: Option<u64>, generation: u64) -> Route {
        Route { target, term, generation, next_place: 0, is_closed: false, give_up_at_ns: None }
    }

    #[inline]
    fn leads_to(&self, target: Target, term: Option<u64>) -> bool {
        (self.target, self.term) == (target, term) && !self.is_closed
    }
}

#[derive(Clone, Copy, Debug)]
struct Refusal {
    node: NodeId,
    term: u64,
    at_ns: u64,
    /// Another node had refused just before, so they may be naming each other.
    is_repeated: bool,
    /// The node says that it leads, so it is busy rather than deposed.
    is_busy: bool,
}

#[derive(Debug)]
pub(crate) struct Stream {
    group: GroupId,
    waiting: VecDeque<Request>,
    local: VecDeque<Header>,
    /// Copies of the commands in `local`, if the stream has an id.
    kept: VecDeque<Request>,
    sent: VecDeque<Sent>,
    /// The name of the stream in trailers, which is unique in the cluster.
    id: Option<u64>,
    /// Its group uses gossip, or its sender deals with unknown outcomes itself.
    is_never_sequenced: bool,
    last_position: u64,
    route: Option<Route>,
    refusal: Option<Refusal>,
    /// When a replica last answered. A pipeline that makes progress is bounded only by the command timeout.
    answered_ns: u64,
    /// When the replica that the stream waited for was last known to be working.
    progress_ns: u64,
    inquired_ns: u64,
    /// Distinguishes this stream's envelopes from those of an earlier connection or process.
    epoch: Option<u64>,
    /// The last command that the local replica got in an envelope, until it ends.
    last_local: Option<Box<Request>>,
    /// A forwarded write was given up, and no later one has been applied. Its frame may still be on its way.
    pub(crate) has_stray_write: bool,
    /// The connection's last write to this group.
    pub(crate) token: Option<Token>,
    /// Known once there is a token. The catalog may forget the group.
    pub(crate) keyspace: Option<KeyspaceId>,
}

impl Stream {
    pub(crate) fn new(group: GroupId) -> Stream {
        Stream {
            group,
            waiting: VecDeque::new(),
            local: VecDeque::new(),
            kept: VecDeque::new(),
            sent: VecDeque::new(),
            id: None,
            is_never_sequenced: false,
            last_position: 0,
            route: None,
            refusal: None,
            answered_ns: 0,
            progress_ns: 0,
            inquired_ns: 0,
            epoch: None,
            last_local: None,
            has_stray_write: false,
            token: None,
            keyspace: None,
        }
    }

    pub(crate) fn group(&self) -> GroupId {
        self.group
    }

    #[inline]
    pub(crate) fn set_token(&mut self, token: Option<Token>, catalog: &Catalog) {
        self.token = token;
        if token.is_some() && self.keyspace.is_none() {
            self.keyspace = catalog.group(self.group).map(|group| group.keyspace);
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.waiting.len() + self.local.len() + self.sent.len()
    }

    /// Requests the place of its oldest command in flight, or else of its next one, for the processor's cache.
    #[inline]
    pub(crate) fn prefetch_command(&self) {
        prefetch::front(&self.sent);
        prefetch::front(&self.local);
        prefetch::front(&self.kept);
    }

    pub(crate) fn waiting_since_ns(&self) -> Option<u64> {
        self.waiting.front().map(|request| request.header.routed_ns)
    }

    #[inline(never)]
    pub(crate) fn push(&mut self, request: Request, queue: &mut Queue, scope: &mut Scope<'_, '_>) {
        self.push_from(&mut Some(request), queue, scope);
    }

    /// Takes the request out of `unstarted`. A request is large, so it stays there until it has a place in a queue or at the replica.
    #[inline]
    pub(crate) fn push_from(
        &mut self,
        unstarted: &mut Option<Request>,
        queue: &mut Queue,
        scope: &mut Scope<'_, '_>,
    ) {
        let Some(request) = unstarted else { return };
        self.last_position += 1;
        request.header.attempts = Attempts::at(self.last_position);
        queue.routed += 1;
        if self.waiting.is_empty() {
            self.start(unstarted, queue, scope);
        }
        if unstarted.is_some() {
            self.waiting.extend(unstarted.take());
            scope.env.shared.counters.waits_for_room +=
                u64::from(scope.common.backpressured.contains(&self.group));
        }
        // The local replica may have turned the command away, and no catalog may come to resume it.
        if queue.routed > 0 || queue.is_stalled {
            scope.sweep_within(SWEEP_NS);
        }
    }

    /// Starts as many waiting commands as can start.
    pub(crate) fn dispatch(&mut self, queue: &mut Queue, scope: &mut Scope<'_, '_>) {
        assert!(self.sent.is_empty() || self.local.is_empty(), "commands are in flight at one node only");
        while let Some(mut request) = self.waiting.pop_front() {
            request.header.postpone_deadline(self.progress_ns);
            let mut unstarted = Some(request);
            self.start(&mut unstarted, queue, scope);
            if let Some(request) = unstarted {
                return self.waiting.push_front(request);
            }
        }
    }

    fn resume(&self, queue: &Queue, env: &mut Env<'_>) {
        env.shared.resumes.push_back(Resume::Stream(self.group, Origin::Local(queue.session)));
    }

    fn last_write(&self) -> Option<Token> {
        self.token.filter(|token| token.index > 0)
    }

    fn freshness(&self, policy: ReadPolicy, queue: &Queue) -> Freshness {
        let is_relaxed = queue.is_read_only || (queue.has_session && policy == ReadPolicy::Stale);
        if !is_relaxed {
            Freshness::Policy
        } else if queue.reads_latest {
            Freshness::Latest
        } else {
            self.last_write().map_or(Freshness::Stale, Freshness::After)
        }
    }

    /// Whether a follower's command must wait for the catalog. Gossip has no log that would tell a stalled node of a new epoch,
    /// and a partition that awaits a late fence could still apply an earlier epoch's write afterwards.
    #[cold]
    fn awaits_catalog(&self, env: &mut Env<'_>) -> bool {
        match env.shared.catalog.group(self.group).is_some_and(|group| group.keeps_own_state()) {
            true => !env.shared.use_tool_lease(env.context.now_ns),
            false => env.shared.catalog.followers().awaits_late_fence(self.group),
        }
    }

    /// The reply to a command that must not start at any replica. It is checked at each attempt, because the command may have waited.
    #[inline(always)]
    fn error_before_start(&self, header: &Header, queue: &Queue, scope: &mut Scope<'_, '_>) -> Option<Value> {
        if header.is_resent() && self.may_have_lost_reply(header, scope) {
            return Some(unanswered(header, scope.env));
        }
        let catalog = &scope.env.shared.catalog;
        if restore_refuses(queue.session, catalog, self.group) {
            // It was routed before the restore began.
            return Some(errors::loading());
        }
        if queue.is_fenced(catalog) {
            return Some(errors::fenced());
        }
        None
    }

    /// Takes the request out of `unstarted`, unless it must wait.
    #[inline]
    fn start(&mut self, unstarted: &mut Option<Request>, queue: &mut Queue, scope: &mut Scope<'_, '_>) {
        let Some(request) = &*unstarted else { return };
        if let Some(error) = self.error_before_start(&request.header, queue, scope) {
            queue.answer(self.group, &request.header, error, scope.env);
            *unstarted = None;
            return;
        }
        if !scope.env.shared.completions.is_empty() {
            // One of them may hand back an earlier command.
            return self.resume(queue, scope.env);
        }
        if !self.choose_format(&request.header, scope)
            || (queue.attachment.is_some() && self.awaits_catalog(scope.env))
        {
            return;
        }
        let is_involved = |replica: &Replica| queue.is_read_only || !replica.defers_to_leader();
        let Some(replica) = scope.groups.activate_if(self.group, scope.env.shared, is_involved) else {
            return self.forward(unstarted, None, queue, scope);
        };
        let header = request.header;
        let freshness = self.freshness(replica.core.read_policy(), queue);
        let leads = replica.core.leads();
        let candidate = Candidate::new(queue.session, &request.command, scope.env);
        let admission = match replica.admit(candidate, freshness, scope.env) {
            _ if header.needs_leader && !leads => Admission::Elsewhere,
            _ if matches!(header.recipient, Recipient::Module(_)) && replica.core.is_reader() => {
                Admission::Elsewhere
            }
            // The leader can answer it without waiting for the replies to the commands before it.
            Admission::Now
                if !leads
                    && !self.sent.is_empty()
                    && !replica.staleness.is_relaxed(freshness, &replica.core) =>
            {
                Admission::Elsewhere
            }
            Admission::Now if header.is_write && scope.common.backpressured.contains(&self.group) => return,
            admission => admission,
        };
        // A chain's head leaves strong reads to the tail, unless they follow commands in flight here.
        let reader = replica
            .core
            .view()
            .reader
            .filter(|reader| *reader != scope.env.id() && !header.is_write && !header.needs_leader)
            // A replica that has left its chain does not learn that its last tail was replaced.
            .filter(|reader| replica.core.tracks_leader() || scope.env.shared.peers.is_alive(*reader))
            .filter(|reader| !target::would_refuse_query(*reader, self.group, request, scope.env.shared));
        match admission {
            Admission::Now
                if reader.is_none()
                    || !self.local.is_empty()
                    || replica.staleness.is_relaxed(freshness, &replica.core) =>
            {
                self.execute(unstarted, freshness, replica, queue, scope.env)
            }
            Admission::Now | Admission::Elsewhere => self.forward(unstarted, reader, queue, scope),
            Admission::Paused => {}
            Admission::Backpressured => {
                if !scope.common.backpressured.contains(&self.group) {
                    scope.common.backpressured.push(self.group);
                }
                scope.sweep_within(FAST_SWEEP_NS);
            }
        }
    }

    #[inline]
    fn execute(
        &mut self,
        unstarted: &mut Option<Request>,
        freshness: Freshness,
        replica: &mut Replica,
        queue: &mut Queue,
        env: &mut Env<'_>,
    ) {
        let Some(request) = &*unstarted else { return };
        let Request { header, ref command } = *request;
        let origin = Origin::Local(queue.session);
        // The first copies of later commands have yet to end.
        let awaits_first_copies =
            || header.is_resent() && self.local.back().is_some_and(|last| last.order > header.order);
        // These checks come before the turn, because a blocked client that passes has used its turn.
        if !self.sent.is_empty()
            || awaits_first_copies()
            || self.backs_off(env.id(), replica.core.view().term, env)
        {
            return;
        }
        let client = (env.id(), queue.session);
        let is_resent = header.is_resent();
        let head = StreamHead { origin, client, command, freshness, is_write: header.is_write, is_resent };
        match replica.turn_of(head, env) {
            Turn::Now => {}
            Turn::Later => return,
            Turn::Withdrawn => {
                queue.answer(self.group, &header, errors::attempt_withdrawn(), env);
                *unstarted = None;
                return;
            }
        }
        let mut resolution = None;
        let Replica { ownership, core, .. } = &*replica;
        if ownership.is_misrouted(queue.session, queue.revision, command, core, env.shared) {
            resolution = self.id.and_then(|_| core.resolution_of(&self.with_trailer(request, env)));
            if resolution.is_none() {
                return self.reroute(take(unstarted), false, queue, env);
            }
        }
        if env.shared.tracking.is_subscribed && !header.is_write {
            replica.tracking.prepare_cached_read(freshness, &mut replica.core, &replica.staleness, env);
        }
        // A resent write may look redundant because of its own first attempt, and a resent read needs its trailer.
        if self.local.is_empty() && !is_resent {
            let candidate = Candidate::new(queue.session, command, env);
            if !header.is_write
                && let Some(value) = replica.read_directly(candidate, freshness, env)
            {
                queue.answer(self.group, &header, value, env);
                *unstarted = None;
                return;
            }
            if let Some((value, token)) = replica.answer_redundant(command, env) {
                self.answer(&header, value, Some(token), queue, env);
                *unstarted = None;
                return;
            }
        }
        let command = match self.id {
            Some(_) => {
                let command = resolution.unwrap_or_else(|| self.with_trailer(request, env));
                self.kept.push_back(take(unstarted));
                command
            }
            None => self.prepare_local(unstarted, queue, env),
        };
        self.local.push_back(header);
        replica.execute(Ticket { origin, number: header.order }, client, command, freshness, env);
    }

    fn forward(
        &mut self,
        unstarted: &mut Option<Request>,
        reader: Option<NodeId>,
        queue: &mut Queue,
        scope: &mut Scope<'_, '_>,
    ) {
        let Some(request) = &*unstarted else { return };
        let group = self.group;
        let shared = &*scope.env.shared;
        let descriptor = shared.catalog.group(group);
        if descriptor.is_none() && shared.catalog.supports(Feature::Keyspaces) {
            return queue.reroute(group, take(unstarted), false, scope.env);
        }
        let nearest = descriptor.and_then(|descriptor| self.nearest_copy(descriptor, request, queue, scope));
        let Some(target) = self.target(nearest, reader, scope) else { return };
        if !self.local.is_empty() || self.backs_off(target.node, target.term, scope.env) {
            return;
        }
        let freshness = descriptor.map_or(Freshness::Policy, |it| self.freshness(it.policy.reads, queue));
        let is_relaxed = freshness != Freshness::Policy;
        let after = match freshness {
            Freshness::Policy => None,
            Freshness::Latest => Some(Token::LATEST),
            Freshness::After(token) => Some(token),
            Freshness::Stale => nearest.map(|_| Token::default()),
        };
        let term = descriptor.and_then(|it| scope.common.leaders.term_for(it, target, &shared.catalog));
        if !self.route.as_ref().is_some_and(|route| route.leads_to(target, term)) {
            // The receiver orders only the commands of one generation, so the next must wait until those have ended.
            if !self.sent.is_empty() {
                return;
            }
            scope.common.generation += 1;
            self.route = Some(Route::new(target, term, scope.common.generation));
        }
        let marked = match self.id {
            Some(_) => Some(self.with_trailer(request, scope.env)),
            None => self.envelope(request, queue, scope.env),
        };
        let is_resendable = marked.is_some() && request.header.is_write;
        if scope.env.shared.tracking.is_subscribed && !request.header.is_write {
            self.check_source(request, target.node, reader.filter(|_| !is_relaxed), queue, scope);
        }
        let place = self.send(marked.as_ref().unwrap_or(&request.command), after, queue, scope.env);
        let sent_ns = scope.env.now_ns();
        self.sent.push_back(Sent {
            request: take(unstarted),
            place,
            sent_ns,
            is_overtaken: false,
            is_resendable,
        });
    }

    /// Sends a command along the route, and returns its place. `after` is the write that a relaxed read must see.
    #[inline]
    fn send(&mut self, command: &Command, after: Option<Token>, queue: &Queue, env: &mut Env<'_>) -> u64 {
        let route = self.route.as_mut().expect("a command is forwarded along a route");
        let group = self.group;
        let target = route.target;
        let place = route.next_place;
        let id = ForwardId {
            boot_id: env.shared.boot_id,
            session: queue.session.0,
            generation: route.generation,
            place,
        };
        let conditions = Conditions { revision: queue.revision, after, term: route.term };
        route.next_place += 1;
        env.shared.counters.forwarded += 1;
        match target.boot_id.zip(env.open_batch(target.node, false)) {
            Some((receiver, batch)) if command.arguments().buffer.len() <= SHORT_BYTES_MAX => {
                batch.push_with(false, |out| encode_command(group, &conditions, receiver, id, command, out))
            }
            _ => send_frame(target, group, conditions, id, command, env),
        }
        place
    }

    #[inline]
    fn backs_off(&self, node: NodeId, term: u64, env: &Env<'_>) -> bool {
        self.refusal.is_some_and(|refusal| {
            (refusal.node == node || refusal.is_repeated)
                && refusal.term == term
                && env.now_ns() < refusal.at_ns + BACKOFF_NS
        })
    }

    fn note_refusal(&mut self, node: NodeId, is_busy: bool, scope: &Scope<'_, '_>) {
        let leader = scope.common.leaders.leader(self.group, scope.groups, scope.env.shared);
        let term = leader.map_or(0, |(_, term)| term);
        let at_ns = scope.env.now_ns();
        let is_repeated = self
            .refusal
            .is_some_and(|last| at_ns < last.at_ns + BACKOFF_NS && (last.node != node || last.is_repeated));
        self.refusal = Some(Refusal { node, term, at_ns, is_repeated, is_busy });
    }

    fn put_back(&mut self, mut request: Request) {
        request.header.needs_leader = true;
        let at = self.waiting.partition_point(|other| other.header.order < request.header.order);
        self.waiting.insert(at, request);
    }

    #[inline(always)]
    fn answer(
        &mut self,
        header: &Header,
        value: Value,
        token: Option<Token>,
        queue: &mut Queue,
        env: &mut Env<'_>,
    ) {
        self.answered_ns = env.now_ns();
        self.has_stray_write &= !(header.is_write && token.is_some());
        // A loss is reported once; the session then continues from the surviving history.
        let token = if errors::has_code(&value, "LOST") { None } else { token.or(self.token) };
        // Gossip has no log positions, but `WAIT` must know of the write.
        self.set_token(token.or(header.is_write.then(Token::default)), &env.shared.catalog);
        queue.answer(self.group, header, value, env);
        if self.len() == 0 {
            shrink_idle(&mut self.waiting);
            shrink_idle(&mut self.local);
            shrink_idle(&mut self.kept);
            shrink_idle(&mut self.sent);
        }
    }

    pub(crate) fn on_routes_changed(&mut self, queue: &Queue, scope: &mut Scope<'_, '_>) {
        if let Some(route) = self.route.as_mut().filter(|_| !self.sent.is_empty())
            && let Some((leader, term)) =
                scope.common.leaders.leader(self.group, scope.groups, scope.env.shared)
        {
            // Without a local replica, only silence shows that a leader is gone.
            let peers = &scope.env.shared.peers;
            let is_later = term != route.target.term;
            let is_silent = !peers.is_alive(route.target.node);
            let is_deposed = is_later || is_silent;
            let is_replaced = is_deposed && (leader != route.target.node || route.target.boot_id.is_none());
            // A distant leader was silent throughout a long failover, and its successor can answer the resends.
            let is_lost =
                is_later && is_silent && self.id.is_some() && peers.distance_ms(route.target.node) > 0;
            let grace_ns = if is_lost { 0 } else { DEPOSED_GRACE_NS };
            route.give_up_at_ns =
                is_replaced.then(|| route.give_up_at_ns.unwrap_or(scope.env.now_ns() + grace_ns));
            if is_replaced && is_lost {
                scope.sweep_within(0);
            }
        }
        if !self.waiting.is_empty() {
            self.resume(queue, scope.env);
        }
    }

    pub(crate) fn on_peer_lost(&mut self, peer: NodeId, queue: &mut Queue, scope: &mut Scope<'_, '_>) {
        if self.route.take_if(|route| route.target.node == peer).is_some() {
            self.note_refusal(peer, false, scope);
            self.give_up(self.sent.len(), queue, scope);
            self.resume(queue, scope.env);
        }
    }
}

/// Rewinds an empty queue, so that its next entry reuses the same cache lines, and limits its memory.
#[inline(always)]
fn shrink_idle<T>(queue: &mut VecDeque<T>) {
    if queue.is_empty() {
        queue.clear();
    }
    // Without a pipeline, a stream becomes idle after each command, so the test saves a call.
    if queue.capacity() > IDLE_CAPACITY {
        queue.shrink_to(IDLE_CAPACITY);
    }
}

#[inline(always)]
fn take(unstarted: &mut Option<Request>) -> Request {
    unstarted.take().expect("a request starts once")
}

#[inline(never)]
fn send_frame(
    target: Target,
    group: GroupId,
    conditions: Conditions,
    id: ForwardId,
    command: &Command,
    env: &mut Env<'_>,
) {
    let ForwardId { boot_id, session, generation, place } = id;
    let term = target.boot_id.unwrap_or(target.term);
    let forward = Forward { life: boot_id, session, term, generation, place, command: command.clone() };
    let frame = match target.boot_id {
        Some(_) => Frame::Forward { group, conditions, forward },
        None => Frame::Message(PeerMessage::Forward(forward)),
    };
    match target.boot_id.is_some() && env.shared.catalog.supports(Feature::CommandsInParts) {
        true => env.send_large(target.node, frame),
        false => env.send(target.node, Traffic::Bulk, frame),
    }
}

/// The reply to a command whose outcome is unknown.
fn unanswered(header: &Header, env: &mut Env<'_>) -> Value {
    if header.is_write { errors::uncertain(env.shared) } else { errors::lost_read(env.shared) }
}
