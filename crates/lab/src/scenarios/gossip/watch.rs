//! The watch over all of it: the ledger, the copies, the invariants.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use keypact_ordering::clock::{Dot, DotContext, ReplicaId};
use keypact_protocol::NodeId;
use keypact_replication::gossip::{Body, GossipInvariants, Member, Message, View};
use keypact_simulator::{ClientId, Counters, MachineOutcome, MachineReply, Observer, RecordDisk, Violation};

use super::copies::Copies;
use super::roll::Roll;
use super::shelf::Shelf;
use super::{Process, Seat};
use crate::scenarios::crdt::ledger::Ledger;

/// What was done, where it is, and what of it was acknowledged.
#[derive(Debug, Default)]
pub(crate) struct Book {
    pub(super) ledger: Ledger,
    pub(super) copies: Copies,
    /// The event of each write, by its token.
    events: BTreeMap<u64, Dot>,
    acknowledged: BTreeMap<u64, Dot>,
}

impl Book {
    /// Judges what a replica shows, against the events that it has applied: those too whose names were dropped.
    fn check_map(&mut self, node: NodeId, process: &Process) -> Result<(), Violation> {
        let member = process.protocol().member();
        let view = member.view();
        if !member.serves() && !self.copies.has_dropped_itself(member.replica(), view) {
            // A newcomer has them once it has what a member had.
            return Ok(());
        }
        let applied = member.version().union(&self.copies.forgotten_by(view.number));
        self.ledger.check_applied(node, member.state().map(), &applied)
    }

    /// Judges the end: all replicas show this.
    ///
    /// # Errors
    /// Something acknowledged is not there, or something shows that no event says.
    pub(crate) fn check_end(&mut self, node: NodeId, process: &Process) -> Result<(), Violation> {
        let member = process.protocol().member();
        self.check_map(node, process)?;
        for (token, dot) in &self.acknowledged {
            // A session that has seen it reads everywhere in the end, also if its name was dropped.
            if !member.has_seen(&[*dot].into_iter().collect()) && !self.copies.is_lost(*dot) {
                let detail = format!("{node} is missing event {dot} of the acknowledged write {token}");
                return Err(Violation::new("acknowledged-survives", detail));
            }
        }
        Ok(())
    }
}

/// What should be reached over many seeds.
pub(crate) const SOMETIMES: [&str; 33] = [
    "deltas-sent",
    "deltas-joined",
    "delta-known-already",
    "cut-to-budget",
    "idle-round",
    "transfer-in-parts",
    "transfer-joined",
    "transfer-ended",
    "transfer-given-up",
    "acknowledged-by-peers",
    "uncertain",
    "view-entered",
    "re-entered",
    "unspread-dropped",
    "caught-up",
    "identity-forgotten",
    "checkpoint-asked",
    "stamp-refused",
    "stale-view-refused",
    "stranger-refused",
    "not-serving-refused",
    "no-room-refused",
    "expelled",
    "left-after-draining",
    "admitted",
    "roster-forgot",
    "acknowledged-lost",
    "name-dropped",
    "add-won",
    "values-side-by-side",
    "states-evaluated",
    "forgotten-unheard",
    "writes",
];

/// What has been observed of one node.
#[derive(Debug, Default)]
struct Seen {
    /// How many of the writes of its incarnation are in the ledger.
    writes: usize,
    view: u64,
    applied: DotContext,
}

/// The catalog's state when it was last observed.
#[derive(Debug)]
struct SeenCatalog {
    /// How many members had left after draining.
    left: u64,
    expelled: u64,
    view: View,
}

/// What a node has told others that it has on disk.
#[derive(Debug, Default)]
struct Advertised {
    view: u64,
    version: DotContext,
}

/// Feeds the book, and has it judge.
#[derive(Debug)]
pub(crate) struct GossipWatch {
    acks: usize,
    serving_min: usize,
    every: u64,
    book: Rc<RefCell<Book>>,
    invariants: GossipInvariants,
    /// Identities under which somebody has served.
    served: BTreeSet<ReplicaId>,
    seen: BTreeMap<NodeId, Seen>,
    /// `None` until the catalog's current incarnation has been observed.
    catalog: Option<SeenCatalog>,
    /// By node, for its current incarnation and its last view.
    advertised: BTreeMap<NodeId, Advertised>,
    changes: u64,
    reached: Counters,
}

impl GossipWatch {
    /// Watches a group that keeps so many who serve; every so many changes a state is evaluated.
    #[must_use]
    pub(crate) fn new(acks: usize, serving_min: usize, every: u64, book: Rc<RefCell<Book>>) -> GossipWatch {
        GossipWatch {
            acks,
            serving_min,
            every,
            book,
            invariants: GossipInvariants::default(),
            served: BTreeSet::new(),
            seen: BTreeMap::new(),
            catalog: None,
            advertised: BTreeMap::new(),
            changes: 0,
            reached: Counters::default(),
        }
    }

    fn note_view(&mut self, node: NodeId, process: &Process) {
        let view = process.protocol().member().view();
        let seen = &mut self.seen.entry(node).or_default().view;
        if *seen != view.number {
            *seen = view.number;
            self.book.borrow_mut().copies.view(view);
        }
    }

    fn note_made(&mut self, node: NodeId, process: &Process) -> Result<(), Violation> {
        let member = process.protocol().member();
        let made = member.state().made();
        let noted = &mut self.seen.entry(node).or_default().writes;
        let mut book = self.book.borrow_mut();
        for made in &made[*noted..] {
            let mut made = made.clone();
            made.seen.merge(&book.copies.forgotten_by(member.view().number));
            book.ledger.made(&made)?;
            if made.counter > 0 {
                book.events.insert(made.token, Dot::new(made.replica, made.counter));
            }
        }
        *noted = made.len();
        Ok(())
    }

    /// Who leaves after draining leaves nothing that nobody else has had; and nobody else loses its place, unless its disk was lost or it was silent
    /// for too long.
    fn check_left(&mut self, process: &Process) -> Result<(), Violation> {
        let Some(roll) = process.protocol().catalog() else { return Ok(()) };
        let left = roll.roster.left;
        let expelled = roll.roster.expelled;
        let view = roll.roster.view();
        let previous = self.catalog.replace(SeenCatalog { left, expelled, view: view.clone() });
        let Some(SeenCatalog { left: left_before, expelled: expelled_before, view: before }) = previous
        else {
            return Ok(());
        };
        let has_its_disk = |row: &&Member| self.book.borrow().copies.losses_of(row.node) == row.folder.0;
        let lost = before.members.iter().filter(|row| !view.has_replica(row.replica)).filter(has_its_disk);
        if lost.clone().count() as u64 > left - left_before + expelled - expelled_before {
            let detail = format!("{:?}", lost.collect::<Vec<_>>());
            return Err(Violation::new("places-are-kept", detail));
        }
        if left == left_before && expelled > expelled_before {
            self.check_served(&before, view)?;
        }
        let gone = before.members.iter().filter(|row| row.draining && !view.has_replica(row.replica));
        if left - left_before != gone.clone().count() as u64 {
            // One that drained was silent for too long.
            return Ok(());
        }
        for row in gone {
            let only = self.book.borrow().copies.only_at(row.node, row.replica);
            // What the catalog's own node reports is no message: what it has applied counts.
            let missing = only.difference(process.protocol().member().version());
            if !missing.is_empty() {
                let detail =
                    format!("{} left the group with events that no other replica has: {missing:?}", row.node);
                return Err(Violation::new("drained-is-covered", detail));
            }
        }
        Ok(())
    }

    /// Nobody loses its place for being silent unless enough others have what a member must have: who is on its way in has nothing yet.
    fn check_served(&self, before: &View, view: &View) -> Result<(), Violation> {
        let stays = before.members.iter().filter(|row| view.row(row.node).is_some());
        let served = stays.filter(|row| self.served.contains(&row.replica)).count();
        if served < self.serving_min.max(1) {
            let detail =
                format!("only {served} of the remaining members have ever served: {:?}", view.members);
            return Err(Violation::new("enough-serve-on", detail));
        }
        Ok(())
    }

    /// What a replica said that it has, it still has after a crash: others count on it. If the disk was lost, it is in no view.
    fn check_advertised(&mut self, node: NodeId, process: &Process) -> Result<(), Violation> {
        let member = process.protocol().member();
        let Some(Advertised { view, version }) = self.advertised.remove(&node) else { return Ok(()) };
        if member.view().number == view && !member.version().contains_all(&version) {
            let detail =
                format!("{node} advertised version {version}, but recovered only {}", member.version());
            return Err(Violation::new("said-is-durable", detail));
        }
        Ok(())
    }

    fn observe(&mut self, node: NodeId, process: &Process) -> Result<(), Violation> {
        self.check_left(process)?;
        self.note_view(node, process);
        self.note_made(node, process)?;
        let member = process.protocol().member();
        if member.serves() {
            self.served.extend(member.replica());
        }
        let settled = process.gate().is_open();
        self.invariants
            .check(node, member, settled)
            .map_err(|violation| Violation::new(violation.property, violation.detail))?;
        let seen = self.seen.entry(node).or_default();
        let mut book = self.book.borrow_mut();
        book.copies.drains(node, member.drains());
        if settled {
            book.copies.replica(node, member.replica());
            if member.replica().is_some() {
                book.copies.durable(node, member.version());
            }
            if member.held_len() == 0 && process.machine() != member.state() {
                let detail = format!(
                    "{node}'s host has the state {:?}, but its gossip instance has {:?}",
                    process.machine().map(),
                    member.state().map()
                );
                return Err(Violation::new("the-parent-has-the-same", detail));
            }
        }
        if seen.applied == *member.version() {
            return Ok(());
        }
        seen.applied.clone_from(member.version());
        self.changes += 1;
        if self.changes.is_multiple_of(self.every) { book.check_map(node, process) } else { Ok(()) }
    }
}

impl Observer<Process> for GossipWatch {
    fn started(
        &mut self,
        _now_ns: u64,
        node: NodeId,
        process: &Process,
        disk: &RecordDisk<Seat<Roll>>,
    ) -> Result<(), Violation> {
        let member = process.protocol().member();
        self.check_advertised(node, process)?;
        self.seen.entry(node).or_default().writes = 0;
        self.invariants.restarted(node);
        if process.protocol().catalog().is_some() {
            self.catalog = None;
        }
        {
            let mut book = self.book.borrow_mut();
            book.copies.losses(node, disk.losses());
            if let Some(replica) = member.replica() {
                book.ledger.kept(replica, member.version().max(replica));
            }
        }
        self.observe(node, process)
    }

    fn stepped(
        &mut self,
        _now_ns: u64,
        node: NodeId,
        process: &Process,
        _disk: &RecordDisk<Seat<Roll>>,
    ) -> Result<(), Violation> {
        self.observe(node, process)
    }

    fn sent(&mut self, _: u64, from: NodeId, _to: NodeId, message: &Message) -> Result<(), Violation> {
        // Both leave once all of it is on the disk.
        if let Body::Digest { version, .. } | Body::Report { version, .. } = &message.body {
            let present = self.seen.get(&from).is_some_and(|seen| seen.view == message.view);
            self.book.borrow_mut().copies.advertised(from, version, present);
            let advertised = self.advertised.entry(from).or_default();
            if advertised.view == message.view {
                advertised.version.merge(version);
            } else {
                *advertised = Advertised { view: message.view, version: version.clone() };
            }
        }
        Ok(())
    }

    fn replied(
        &mut self,
        _: u64,
        node: NodeId,
        _: ClientId,
        reply: &MachineReply<Shelf>,
    ) -> Result<(), Violation> {
        let mut book = self.book.borrow_mut();
        if !matches!(reply.outcome, MachineOutcome::Done(_)) {
            return Ok(());
        }
        let Some(dot) = book.events.get(&reply.token).copied() else { return Ok(()) };
        book.acknowledged.insert(reply.token, dot);
        book.copies.acknowledged(node, dot);
        let copies = book.copies.count(dot);
        if copies <= self.acks {
            let detail = format!("{node} acknowledged event {dot}, which is durable on only {copies} disks");
            return Err(Violation::new("acknowledged-is-copied", detail));
        }
        Ok(())
    }

    fn crashed(
        &mut self,
        _now_ns: u64,
        node: NodeId,
        disk: &RecordDisk<Seat<Roll>>,
    ) -> Result<(), Violation> {
        self.book.borrow_mut().copies.losses(node, disk.losses());
        Ok(())
    }

    fn ended(&mut self, _node: NodeId, process: &Process) {
        let seat = process.protocol();
        let counts = *seat.member().counters();
        self.reached.add("deltas-sent", counts.deltas_sent);
        self.reached.add("deltas-joined", counts.deltas_applied);
        self.reached.add("delta-known-already", counts.redundant);
        self.reached.add("cut-to-budget", counts.cut_to_budget);
        self.reached.add("idle-round", counts.idle_rounds);
        self.reached.add("transfer-in-parts", counts.transfers_in_parts);
        self.reached.add("transfer-joined", counts.transfers_joined);
        self.reached.add("transfer-ended", counts.transfers_ended);
        self.reached.add("transfer-given-up", counts.transfers_given_up);
        self.reached.add("acknowledged-by-peers", counts.acknowledged);
        self.reached.add("uncertain", counts.uncertain);
        self.reached.add("view-entered", counts.views);
        self.reached.add("re-entered", counts.reentered);
        self.reached.add("unspread-dropped", counts.unspread);
        self.reached.add("caught-up", counts.caught_up);
        self.reached.add("identity-forgotten", counts.forgotten);
        self.reached.add("checkpoint-asked", counts.checkpoints);
        self.reached.add("stamp-refused", counts.stamps_refused);
        self.reached.add("stale-view-refused", counts.refused_stale);
        self.reached.add("stranger-refused", counts.refused_strangers);
        self.reached.add("not-serving-refused", counts.refused_not_serving);
        self.reached.add("no-room-refused", counts.refused_full);
        self.reached.add("writes", counts.writes);
        if let Some(roll) = seat.catalog() {
            let roster = &roll.roster;
            self.reached.add("expelled", roster.expelled);
            self.reached.add("left-after-draining", roster.left);
            self.reached.add("admitted", roster.admitted);
            self.reached.add("roster-forgot", roster.forgotten);
        }
    }

    fn count(&self, counters: &mut Counters) {
        counters.merge(&self.reached);
        let book = self.book.borrow();
        let missing = book.acknowledged.values().filter(|dot| book.copies.is_lost(**dot));
        counters.add("acknowledged-lost", missing.count() as u64);
        counters.add("name-dropped", book.copies.forgotten_count());
        book.ledger.reached.add_to(counters);
    }
}
