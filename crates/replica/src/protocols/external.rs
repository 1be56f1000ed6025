//! The adapter for a catalog whose log is in an external store. See `docs/decisions/0040-the-catalog-in-etcd.md`.
//!
//! Invariant: a node leads only in a term that began during its present connection to the store. So no append of unknown outcome
//! precedes its own, and it knows the index that each proposal gets.

use std::collections::VecDeque;

use bytes::Bytes;
use keypact_catalog::{Catalog, LeaseHolder, StoreEvent, StoreRequest};
use keypact_protocol::{Delivery, Incarnation, Lsn, NodeId, Refusal, Reply, Request, RequestId};
use keypact_shared::env::Shared;
use keypact_support::units::MS;
use keypact_support::unknown_variant;

use super::adapter::{Adapter, Effects, Recovering, Step, StorageRequest, View};

/// After this long without news from the store, the leader stops judging replicas. After twice as long, no leader is known.
const SILENCE_NS: u64 = 1_000 * MS;
/// A leader resigns when it has been unfit for this long.
const UNFIT_NS: u64 = 1_000 * MS;
/// The log is compacted at every multiple of this index, and after this many bytes.
const COMPACT_ENTRIES: u64 = 512;
const COMPACT_BYTES: usize = 16 << 20;
/// Above this size of uncommitted proposals, more are refused.
const PROPOSED_BYTES_MAX: usize = 32 << 20;

#[derive(Debug, Default)]
pub struct ExternalCatalog {
    applied: u64,
    /// The latest term seen.
    term: u64,
    leader: Option<NodeId>,
    leads: bool,
    /// The last term in which this node may not lead; `None` until the store is read again.
    barred_term: Option<u64>,
    live: Vec<LeaseHolder>,
    heard_ns: u64,
    is_silent: bool,
    fit_ns: u64,
    /// Uncommitted proposals with their sizes. The last of them are `unsent`.
    proposals: VecDeque<(RequestId, usize)>,
    unsent: Vec<Bytes>,
    /// Read barriers, each with the number of its confirmation.
    barriers: VecDeque<(u64, RequestId)>,
    last_barrier: u64,
    log_bytes: usize,
    is_compaction_due: bool,
}

fn own(shared: &Shared) -> LeaseHolder {
    (shared.options.config.id, shared.options.config.incarnation)
}

/// A gateway follows the store, but neither leads nor counts.
fn is_member(shared: &Shared, (node, incarnation): LeaseHolder) -> bool {
    !shared.catalog.topology().is_gateway(node)
        && shared
            .catalog
            .roster()
            .node(node)
            .is_some_and(|member| Incarnation(member.incarnation) == incarnation)
}

impl ExternalCatalog {
    #[warn(clippy::wildcard_enum_match_arm)]
    fn on_event(&mut self, event: StoreEvent, fx: &mut Effects<'_>) {
        match event {
            StoreEvent::Entry { index, entry, appended_in } => self.on_entry(index, entry, appended_in, fx),
            StoreEvent::Snapshot(bytes) => {
                self.step_down(fx);
                match Catalog::from_chunk(&bytes) {
                    Ok(catalog) => {
                        // The node's catalog may be further, with entries from a peer.
                        self.applied = self.applied.max(catalog.applied_index());
                        fx.shared.catalog.adopt(catalog);
                    }
                    Err(error) => fx.fatal(format!("the snapshot in the store cannot be decoded: {error}")),
                }
                self.log_bytes = 0;
            }
            StoreEvent::State { leader, term, live, confirmed } => {
                self.live = live.into_iter().filter(|holder| is_member(fx.shared, *holder)).collect();
                self.on_state(leader, term, fx);
                while let Some((_, id)) = self.barriers.pop_front_if(|(number, _)| *number <= confirmed) {
                    fx.output.replies.push(Reply::ReadFrom { id, index: self.applied });
                }
            }
            StoreEvent::Disconnected => {
                self.step_down(fx);
                self.barred_term = None;
            }
            _ => unknown_variant(),
        }
    }

    fn on_entry(&mut self, index: u64, command: Bytes, appended_in: Option<u64>, fx: &mut Effects<'_>) {
        if index != self.applied + 1 {
            return fx.fatal(format!("in the store, entry {index} follows entry {}", self.applied));
        }
        if appended_in != Some(self.term) {
            self.step_down(fx);
        }
        self.applied = index;
        self.log_bytes += command.len();
        if index.is_multiple_of(COMPACT_ENTRIES) || self.log_bytes > COMPACT_BYTES {
            self.is_compaction_due = true;
            self.log_bytes = 0;
        }
        let request = self.proposals.pop_front().map(|(id, _)| id);
        fx.output.deliveries.push_back(Delivery { index, stamp_ms: 0, seed: 0, command, request });
    }

    fn on_state(&mut self, leader: Option<LeaseHolder>, term: u64, fx: &mut Effects<'_>) {
        let own = own(fx.shared);
        let now_ns = fx.context.now_ns;
        let is_fit = self.is_fit(fx.shared);
        self.heard_ns = now_ns;
        self.is_silent = false;
        fx.wake_at(now_ns + SILENCE_NS);
        if is_fit {
            self.fit_ns = now_ns;
        }
        if term != self.term || now_ns >= self.fit_ns + UNFIT_NS {
            self.step_down(fx);
        }
        self.term = self.term.max(term);
        let is_named = leader == Some(own);
        self.leads = term > *self.barred_term.get_or_insert(term) && is_named;
        self.leader = leader.map(|(node, _)| node).filter(|node| self.leads || *node != own.0);
        if self.leads {
            return;
        }
        if is_fit && (is_named || leader.is_none()) {
            fx.io.catalog_store(term, StoreRequest::Elect(own));
        } else if is_named {
            fx.io.catalog_store(term, StoreRequest::Resign);
        }
    }

    /// A leader that reaches the store but few nodes would let the role leases of all the others expire.
    fn is_fit(&self, shared: &Shared) -> bool {
        let own = own(shared);
        let reached = self.live.iter().filter(|holder| **holder == own || shared.peers.is_alive(holder.0));
        let belongs =
            if shared.catalog.is_founded() { is_member(shared, own) } else { shared.options.config.founder };
        belongs && 2 * reached.count() >= self.live.len()
    }

    fn step_down(&mut self, fx: &mut Effects<'_>) {
        if !self.leads {
            return;
        }
        self.leads = false;
        self.leader = None;
        self.barred_term = Some(self.term);
        self.unsent.clear();
        let why = Refusal::NotLeader { leader: None };
        fx.output.replies.extend(self.proposals.drain(..).map(|(id, _)| Reply::Uncertain { id }));
        fx.output.replies.extend(self.barriers.drain(..).map(|(_, id)| Reply::Refused { id, why }));
    }

    fn on_request(&mut self, request: Request, fx: &mut Effects<'_>) {
        match request {
            Request::Propose { id, .. } | Request::Read { id, .. } | Request::ReadKey { id, .. }
                if !self.leads =>
            {
                fx.output
                    .replies
                    .push(Reply::Refused { id, why: Refusal::NotLeader { leader: self.leader } });
            }
            Request::Propose { id, .. }
                if self.proposals.iter().map(|(_, bytes)| bytes).sum::<usize>() > PROPOSED_BYTES_MAX =>
            {
                fx.output.replies.push(Reply::Refused { id, why: Refusal::Overloaded });
            }
            Request::Propose { id, command } => {
                self.proposals.push_back((id, command.command_len()));
                self.unsent.push(Bytes::copy_from_slice(command.command()));
            }
            Request::Read { id, .. } | Request::ReadKey { id, .. } => {
                self.last_barrier += 1;
                self.barriers.push_back((self.last_barrier, id));
                fx.io.catalog_store(self.term, StoreRequest::Confirm(self.last_barrier));
            }
        }
    }

    fn on_timer(&mut self, fx: &mut Effects<'_>) {
        let deadline_ns = self.heard_ns + 2 * SILENCE_NS;
        self.is_silent = true;
        if fx.context.now_ns < deadline_ns {
            return fx.wake_at(deadline_ns);
        }
        self.step_down(fx);
        self.leader = None;
    }
}

impl Adapter for ExternalCatalog {
    fn on_store_event(&mut self, event: StoreEvent, fx: &mut Effects<'_>) {
        self.on_event(event, fx);
    }

    fn step(&mut self, step: Step, fx: &mut Effects<'_>) {
        match step {
            Step::Start => self.applied = fx.shared.catalog.applied_index(),
            Step::Request(request) => self.on_request(request, fx),
            Step::Timer => self.on_timer(fx),
            // The only order is a transfer of leadership to the node with this id.
            Step::Order(to) => _ = self.transfer_leadership(&|node| node.0.to_le_bytes() == *to, fx),
            // This group needs nothing in the write-ahead log, but must name a durable record to release those before it.
            Step::Compact => fx.output.last_lsn = fx.io.append(fx.group, &|record| record.push(0)),
            Step::Durable(lsn) if lsn >= fx.output.last_lsn => {
                fx.output.storage.push(StorageRequest::DropLogBefore(fx.output.last_lsn))
            }
            _ => {}
        }
    }

    fn flush(&mut self, fx: &mut Effects<'_>) {
        assert!(
            self.leads || (self.proposals.is_empty() && self.barriers.is_empty()),
            "only a leader has requests"
        );
        assert!(self.unsent.len() <= self.proposals.len(), "each unsent entry is a proposal");
        assert!(
            !self.leads || self.barred_term.is_some_and(|barred| barred < self.term),
            "a node leads only in a term of its present connection"
        );
        assert!(
            self.leads == (self.leader == Some(own(fx.shared).0)),
            "a node names itself only while it leads"
        );
        if !self.unsent.is_empty() {
            let first_index = self.applied + 1 + (self.proposals.len() - self.unsent.len()) as u64;
            fx.io.catalog_store(
                self.term,
                StoreRequest::Append { first_index, entries: core::mem::take(&mut self.unsent) },
            );
        }
        if self.leads && core::mem::take(&mut self.is_compaction_due) {
            let index = fx.shared.catalog.applied_index();
            let snapshot = fx.shared.catalog.to_chunk();
            fx.io.catalog_store(self.term, StoreRequest::Compact { index, snapshot });
        }
    }

    fn view(&self) -> View {
        View {
            role: if self.leads { "leader" } else { "follower" },
            term: self.term,
            leader: self.leader,
            paused: self.is_silent,
            last: self.applied + self.proposals.len() as u64,
            commit: self.applied,
            applied: self.applied,
            ..View::default()
        }
    }

    fn transfer_leadership(&mut self, is_wanted: &dyn Fn(NodeId) -> bool, fx: &mut Effects<'_>) -> bool {
        let successor =
            self.live.iter().find(|(node, _)| self.leads && Some(*node) != self.leader && is_wanted(*node));
        successor.map(|successor| fx.io.catalog_store(self.term, StoreRequest::Elect(*successor))).is_some()
    }
}

/// The node starts from the catalog in its manifest, and reads the rest from the store.
impl Recovering for ExternalCatalog {
    fn replay(&mut self, _: Lsn, _: Bytes) -> Result<(), String> {
        Ok(())
    }

    fn finish(self: Box<Self>, _: Lsn) -> Result<Box<dyn Adapter>, String> {
        Ok(self)
    }
}
