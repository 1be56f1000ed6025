//! Requests on their way from this node to the catalog's leader.

use keypact_catalog::{DEFAULT_KEYSPACE, Feature, KeyspaceState};
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::Value;
use keypact_router::Services;
use keypact_shared::env::notices::{Module, Notice};
use keypact_shared::ids::SessionId;
use keypact_shared::peers::inquiry::{Ids, Retry};

use super::CatalogLeader;
use crate::commands::reply::has_code;
use crate::controller::MILLISECOND_NS;
use crate::message::{Message, Request};

/// The most requests that wait at one node.
const REQUESTS_MAX: usize = 4_096;
/// The pause before a rejected request is sent again.
const RETRY_NS: u64 = 20 * MILLISECOND_NS;

/// Who gets the result.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Origin {
    Client(SessionId, u64),
    /// The session module, under this tag.
    Module(Module, u64),
    /// The router, which waits for this database to appear in the catalog.
    Database(u8),
    /// The router, which waits to know that a database or group does not exist.
    Confirmation,
    /// The renewal of the lease on the catalog.
    Lease,
    /// The stranded replica of this group, which repeats its request until it is dropped.
    Rebuild(GroupId),
}

impl Origin {
    fn answer(self, cx: &mut Services<'_>, value: Value) {
        match self {
            Origin::Client(session, seq) => cx.reply(session, seq, value),
            Origin::Module(module, tag) => cx.notify(module, Notice::Reply { tag, value }),
            Origin::Database(_) | Origin::Confirmation | Origin::Lease | Origin::Rebuild(_) => {}
        }
    }
}

#[derive(Debug)]
enum Stage {
    Unsent(Retry),
    Sent {
        id: u64,
        leader: CatalogLeader,
        /// The request or its response may have been lost, and it is safe to repeat.
        needs_resend: bool,
    },
    /// Held until the local catalog has reached `index`, so that the client's next command sees the change.
    Answered {
        index: u64,
        value: Value,
    },
}

#[derive(Debug)]
struct Pending {
    origin: Origin,
    request: Request,
    /// Executing it twice does no harm.
    is_idempotent: bool,
    /// It is a client's write, and an earlier copy got no response. No failure of a later copy shows that nothing was applied.
    may_be_applied: bool,
    began_ns: u64,
    /// The same in [lease time](keypact_shared::env::lease_clock).
    began_lease_time_ns: u64,
    /// When the work that it waits for last showed progress.
    progress_ns: u64,
    extra_ms: u64,
    stage: Stage,
}

#[derive(Debug)]
pub(crate) struct Requests {
    pending: Vec<Pending>,
    /// They start at a random number, so that a response to an earlier process matches nothing.
    ids: Ids,
}

impl Requests {
    pub(crate) fn new(seed: u64) -> Requests {
        Requests { pending: Vec::new(), ids: Ids::after(seed) }
    }

    pub(crate) fn contains(&self, origin: Origin) -> bool {
        self.pending.iter().any(|pending| pending.origin == origin)
    }

    pub(crate) fn push(
        &mut self,
        cx: &mut Services<'_>,
        origin: Origin,
        request: Request,
        is_idempotent: bool,
    ) {
        if self.pending.len() >= REQUESTS_MAX {
            let error = Value::error(
                "TRYAGAIN",
                "OVERLOADED too many requests wait for the catalog; nothing was applied",
            );
            return origin.answer(cx, error);
        }
        let stage = Stage::Unsent(Retry::default());
        self.pending.push(Pending {
            origin,
            extra_ms: request.extra_ms(),
            request,
            is_idempotent,
            may_be_applied: false,
            began_ns: cx.now_ns(),
            began_lease_time_ns: cx.lease_time_ns(),
            progress_ns: 0,
            stage,
        });
    }

    pub(crate) fn rejected(&mut self, cx: &Services<'_>, id: u64) {
        self.resolve(id, Stage::Unsent(Retry::at(cx.now_ns() + RETRY_NS)));
    }

    pub(crate) fn answered(&mut self, id: u64, index: u64, value: Value) {
        self.resolve(id, Stage::Answered { index, value });
    }

    /// Has the idempotent requests to `peer` sent again, because frames to or from it may have been lost.
    ///
    /// The others keep waiting, since their responses may still arrive.
    pub(crate) fn on_frames_lost(&mut self, peer: NodeId) {
        for pending in self.pending.iter_mut().filter(|pending| pending.is_idempotent) {
            if let Stage::Sent { leader, needs_resend, .. } = &mut pending.stage {
                *needs_resend |= leader.node == peer;
            }
        }
    }

    fn resolve(&mut self, answered: u64, stage: Stage) {
        let mut all = self.pending.iter_mut();
        if let Some(pending) =
            all.find(|pending| matches!(pending.stage, Stage::Sent { id, .. } if id == answered))
        {
            pending.stage = stage;
        }
    }

    /// Sends what can be sent, and answers what is complete or overdue.
    pub(crate) fn advance(&mut self, cx: &mut Services<'_>, leader: Option<CatalogLeader>) {
        self.pending.retain_mut(|pending| {
            let Some(value) = pending.advance(cx, leader, &mut self.ids) else { return true };
            let is_reached =
                matches!(pending.stage, Stage::Answered { index, .. } if cx.catalog().applied_index() >= index);
            if matches!(pending.request, Request::Confirm) && is_reached {
                cx.leases_mut().record_confirmation(pending.began_ns, pending.began_lease_time_ns);
                // No command waits for a routine renewal.
                if pending.origin != Origin::Lease {
                    cx.resume_routing();
                }
            }
            pending.origin.answer(cx, value);
            false
        });
    }
}

impl Pending {
    fn advance(
        &mut self,
        cx: &mut Services<'_>,
        current: Option<CatalogLeader>,
        ids: &mut Ids,
    ) -> Option<Value> {
        let waited_ms = (cx.now_ns() - self.began_ns) / MILLISECOND_NS;
        if matches!(
            (&self.stage, &self.request),
            (Stage::Sent { .. }, Request::Command(_) | Request::ResumeCreate(_))
        ) {
            self.progress_ns = self.progress_ns.max(awaited_progress_ns(cx));
        }
        let idle_ms = (cx.now_ns() - self.began_ns.max(self.progress_ns)) / MILLISECOND_NS;
        let is_overdue = idle_ms >= cx.options().command_timeout_ms + self.extra_ms;
        // The load of starting many groups can itself cost the catalog its leader.
        if self.extra_ms > 0
            && matches!(self.stage, Stage::Sent { leader, .. } if current != Some(leader))
            && let Request::Command(words) = &self.request
        {
            self.request = Request::ResumeCreate(words.clone());
            self.is_idempotent = true;
        }
        let hold_ms = cx.options().config.hold_ms + cx.peers().delays.patience_ms();
        match &self.stage {
            Stage::Answered { index, value } => {
                (is_overdue || cx.catalog().applied_index() >= *index).then(|| self.reply_for(value))
            }
            Stage::Sent { leader, needs_resend: false, .. } if !is_overdue && current == Some(*leader) => {
                None
            }
            Stage::Sent { .. } if is_overdue => Some(uncertain("the request did not finish in time")),
            Stage::Sent { .. } if !self.is_idempotent => Some(uncertain("the catalog lost its leader")),
            Stage::Unsent(_) if self.may_be_applied && is_overdue => {
                Some(uncertain("the catalog lost its leader"))
            }
            Stage::Unsent(_) if !self.may_be_applied && (is_overdue || waited_ms >= hold_ms) => {
                Some(unavailable(cx))
            }
            Stage::Unsent(retry) if !retry.is_due(cx.now_ns()) => None,
            Stage::Unsent(_) | Stage::Sent { .. } => {
                let leader = current.filter(|_| cx.catalog().supports(Feature::Keyspaces))?;
                let is_unanswered = matches!(self.stage, Stage::Sent { .. });
                self.may_be_applied |= is_unanswered && self.request.is_client_write();
                let id = ids.allocate();
                self.stage = Stage::Sent { id, leader, needs_resend: false };
                Message::Request { id, term: leader.term, request: self.request.clone() }
                    .send(cx, leader.node);
                None
            }
        }
    }

    /// The reply to pass on, given the leader's response to the latest copy.
    fn reply_for(&self, response: &Value) -> Value {
        let is_refusal = matches!(response, Value::Error(_)) && !has_code(response, "UNCERTAIN");
        // `ResumeCreate` changes nothing itself, and reports the outcome of the first copy.
        let covers_all_copies = !self.may_be_applied || matches!(self.request, Request::ResumeCreate(_));
        if is_refusal && !covers_all_copies {
            return uncertain(
                "the request was sent again and refused, but its first copy may have been applied",
            );
        }
        response.clone()
    }
}

pub(crate) fn uncertain(cause: &str) -> Value {
    Value::error("UNCERTAIN", format!("{cause}; a change that has begun continues by itself"))
}

/// Why the catalog cannot serve a request at all.
pub(crate) fn unavailable(cx: &Services<'_>) -> Value {
    if cx.catalog().is_founded() && !cx.catalog().supports(Feature::Keyspaces) {
        return Value::error(
            "UNSUPPORTED",
            "this needs cluster version 2, which begins once every node is upgraded and running",
        );
    }
    if cx.is_removed() {
        return keypact_shared::errors::removed();
    }
    Value::error(
        "CLUSTERDOWN",
        "NOQUORUM the catalog has no leader that this node can reach; nothing was applied",
    )
}

/// When a data group that the controller is waiting for last had jobs: `default` while it must change its fences, or a half of a split.
pub(crate) fn awaited_progress_ns(cx: &Services<'_>) -> u64 {
    let catalog = cx.catalog();
    let topology = cx.catalog().topology();
    let is_changing = topology
        .keyspaces()
        .any(|keyspace| matches!(keyspace.state, KeyspaceState::Creating | KeyspaceState::Dropping));
    let fenced = catalog.keyspace(DEFAULT_KEYSPACE).filter(|_| is_changing).into_iter();
    let halves = topology.split().into_iter().flat_map(|split| [split.source, split.target]);
    let groups = fenced.flat_map(|default| default.groups.iter().copied()).chain(halves);
    groups.map(|group| cx.progress(group).leader_jobs_ns).max().unwrap_or(0)
}
