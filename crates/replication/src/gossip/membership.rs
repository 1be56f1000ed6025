//! A replica's side of membership: entering views, catching up, and reporting to the catalog.

use alloc::vec::Vec;

use keypact_ordering::clock::{DotContext, ReplicaId};
use keypact_protocol::{NodeId, Sink};

use super::change::{Change, Replicated};
use super::config::{FORGETS_MAX, ns};
use super::{Ask, Body, CATALOG, Gossip, Member, Progress, Record, Timer, View};

/// A cached list of the retired replica IDs that have no live dots here.
#[derive(Debug, Default)]
pub(super) struct Spent {
    /// The cache key: the view number and the replica's version when `replicas` was computed.
    of: Option<(u64, DotContext)>,
    replicas: Vec<ReplicaId>,
}

impl<L: Replicated> Gossip<L> {
    /// This replica's entry in the view, if the view lists this node with its current data directory.
    pub(super) fn row(&self) -> Option<&Member> {
        self.view.row(self.config.id).filter(|row| row.folder == self.folder)
    }

    /// Enters a newer view. Any sender is accepted, because only the catalog creates views.
    pub(super) fn on_view(&mut self, view: View, out: &mut impl Sink<Self>) {
        if view.number <= self.view.number {
            let contradicts = view.number == self.view.number && view != self.view;
            self.counters.refused_views += u64::from(contradicts);
            return;
        }
        let due = view.forgets.iter().filter(|forget| forget.view > self.view.number).count();
        if !self.held.is_empty() && self.held.len() + due > self.config.held_max {
            // The view's changes would not fit behind the held ones. It will be sent again.
            self.counters.refused_full += 1;
            return;
        }
        let bytes = 16 * (view.members.len() + view.forgets.len());
        self.append(Record::View { index: self.index, view: view.clone() }, bytes, out);
        let previous_id = self.replica;
        let changes = self.enter(view);
        self.counters.views += 1;
        if self.replica != previous_id {
            self.fail_held(out);
        }
        self.keep_confirmations_of_members();
        for change in changes {
            self.index += 1;
            self.deliver_or_hold(self.index, change, None, None, out);
        }
        self.pace.reset_backoff();
        assert!(!self.serving || self.row().is_some(), "a serving replica is in its view");
    }

    /// Applies a view to the state, and returns the changes for the host. Recovery replays views through this
    /// too.
    pub(super) fn enter(&mut self, view: View) -> Vec<Change> {
        assert!(view.number > self.view.number, "views are entered in order");
        let before = core::mem::replace(&mut self.view, view).number;
        // Pending deltas and transfers were made for versions in the previous view.
        self.fresh.clear();
        self.incoming = None;
        self.outgoing.clear();
        self.relay.enter_view();
        self.streams.abort(&mut self.state, |_, _| true);
        self.target = None;
        assert!(before < self.view.number, "views are entered in order");
        let mut changes = Vec::new();
        let own = self.row().map(|row| row.replica);
        match own {
            // Not a member. The state is no longer served, but is kept to count the lost events if a new ID
            // is assigned.
            None => self.serving = false,
            Some(replica) if self.replica != Some(replica) => {
                changes.push(Change::Reset);
                self.rejoin_as(replica);
            }
            Some(_) => {
                let due = self.view.forgets.iter().filter(|forget| forget.view > before);
                let mut due: Vec<ReplicaId> = due.map(|forget| forget.events.replica).collect();
                due.dedup();
                for replica in due {
                    self.state.forget(replica);
                    self.counters.forgotten += 1;
                    changes.push(Change::Forget(replica));
                }
            }
        }
        if !changes.is_empty() {
            self.recent.clear();
            self.version = self.state.version();
        }
        self.progress = Progress::new(&self.version);
        assert!(own.is_none() || self.replica == own, "a member uses its assigned ID");
        assert!(own.is_some() || !self.serving, "only a member serves");
        changes
    }

    /// Restarts with an empty state under a new replica ID. The old state could resurrect data whose deletion
    /// the group has already forgotten.
    fn rejoin_as(&mut self, replica: ReplicaId) {
        if let Some(former) = self.replica {
            self.counters.reentered += 1;
            self.counters.unspread += self.version.max(former).saturating_sub(self.spread);
        }
        self.state.reset();
        self.replica = Some(replica);
        self.serving = false;
        self.spread = 0;
        assert!(self.state.version().is_empty(), "a new ID starts with an empty state");
    }

    /// Handles a message from another view, so that the replica with the older view learns the newer one.
    pub(super) fn compare_views(
        &mut self,
        from: NodeId,
        theirs: u64,
        body: &Body,
        out: &mut impl Sink<Self>,
    ) {
        assert!(theirs != self.view.number, "the views differ");
        self.counters.refused_stale += 1;
        if from == CATALOG || from == self.config.id {
            return;
        }
        if theirs < self.view.number {
            // Reply only to digests, because other messages can arrive in large numbers.
            if matches!(body, Body::Digest { .. }) {
                out.send(from, self.message(Body::View(self.view.clone())));
            }
        } else if self.view.place(from).is_some() || self.view.number == 0 {
            // Early: this empty digest only reveals a view number, to which the peer replies with its view.
            let body = Body::Digest { version: DotContext::new(), serving: false, ask: Ask::No };
            out.send_early(from, self.message(body));
        }
    }

    /// Starts serving once this replica has all events of its target version.
    pub(super) fn serve_if_caught_up(&mut self, out: &mut impl Sink<Self>) {
        let caught_up = self.target.as_ref().is_some_and(|target| self.version.contains_all(target));
        let Some(replica) = self.row().map(|row| row.replica) else { return };
        if self.serving || !caught_up {
            return;
        }
        assert!(self.replica == Some(replica), "a member uses its assigned ID");
        self.serving = true;
        self.target = None;
        self.counters.caught_up += 1;
        self.append(Record::Serving { replica }, 8, out);
    }

    /// Makes a joining replica serve with what it has. For a group in which every full copy was lost.
    pub fn serve_without_copy(&mut self, out: &mut impl Sink<Self>) {
        if !self.serving && self.row().is_some() {
            self.target = Some(DotContext::new());
            self.serve_if_caught_up(out);
        }
    }

    pub(super) fn on_report_timer(&mut self, now_ns: u64, out: &mut impl Sink<Self>) {
        out.set_timer(Timer::Report, now_ns.saturating_add(ns(self.config.report_ms)));
        let replica = self.row().map(|row| row.replica);
        self.find_spent();
        assert!(replica.is_some() || !self.serving, "a serving replica has an ID");
        let body = Body::Report {
            folder: self.folder,
            replica,
            serving: self.serving,
            version: if replica.is_some() { self.version.clone() } else { DotContext::new() },
            spent: if replica.is_some() { self.spent.replicas.clone() } else { Vec::new() },
        };
        // The gate holds this until everything that it reports is durable.
        out.send(CATALOG, self.message(body));
    }

    /// Finds the retired replica IDs that have no live dots here. O(state) if the view or version changed
    /// since the last call.
    fn find_spent(&mut self) {
        let retired = |replica: &ReplicaId| !self.view.has_replica(*replica);
        let mut replicas: Vec<ReplicaId> = self.version.spans().map(|span| span.replica).collect();
        replicas.dedup();
        replicas.retain(retired);
        if replicas.is_empty() || self.streams.is_irrevocable() {
            self.spent.replicas.clear();
            return;
        }
        let known = self.spent.of.as_ref();
        if known.is_some_and(|(view, version)| *view == self.view.number && *version == self.version) {
            return;
        }
        let living = self.state.living();
        replicas.retain(|replica| !living.contains(replica));
        replicas.truncate(FORGETS_MAX);
        assert!(replicas.iter().all(retired), "only retired IDs are spent");
        self.spent = Spent { of: Some((self.view.number, self.version.clone())), replicas };
    }
}
