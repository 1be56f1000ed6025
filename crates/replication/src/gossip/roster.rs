//! The catalog's side of gossip: the group's membership, as a value without clocks or I/O.
//!
//! The roster issues a sequence of views. It admits new nodes, and nodes that lost their disks, under replica
//! IDs that were never used before. It removes a draining member once others have its events, and a member
//! that stays silent beyond the retention limit. It also tells members to forget the dots of a retired
//! replica ID once none of them can reappear.
//!
//! Forgetting is safe for the following reason. Let R be a replica ID that no member has. Suppose that every
//! member has reported, *in the current view*, the same events of R and no live dot of R. A member with any
//! further event of R would have had it when it entered the view, and would have reported it, and messages
//! from older views are rejected. So no member can hold a live dot of R again, and none needs to learn that
//! these dots were removed. An absent member delays this until the retention limit; if it returns later, it
//! starts empty under a new ID.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use bytes::Bytes;
use keypact_ordering::clock::{DotContext, ReplicaId, Span, varint};
use keypact_protocol::{DecodeError, GroupId, Incarnation, NodeId, Plant, Wire, planted};

use super::config::{FORGETS_KEPT, FORGETS_MAX, MEMBERS_MAX};
use super::view::{end, take_bool};
use super::{Body, Forget, Member, Message, View};

/// The membership policy of a [`Roster`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RosterConfig {
    /// The group's ID. Reports for other groups are ignored.
    pub group: GroupId,
    /// How long a member may go without reporting before it is removed, in nanoseconds.
    pub retention_ns: u64,
    /// A silent member is removed only if at least this many other members, and at least one, are serving. A
    /// draining member also waits for this many, unless fewer are wanted.
    pub serving_min: usize,
    /// The replicas' [`Config::acks`](super::Config::acks). A draining member leaves only when `acks + 1`
    /// serving members, or all of them, have its events.
    pub acks: usize,
    /// The maximum number of replica IDs known in the group, including retired ones that are not yet
    /// forgotten. At this limit no node is admitted.
    pub replicas_max: usize,
}

/// The durable state of a [`Roster`]. Save it before announcing a new view.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RosterRecord {
    /// The current view.
    pub view: View,
    /// Every node that was ever admitted or asked to join.
    pub nodes: Vec<(NodeId, NodeRecord)>,
}

/// What the roster remembers about a node, even after it leaves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NodeRecord {
    /// The last replica ID assigned to the node. The next one is derived from it.
    pub replica: ReplicaId,
    /// The incarnation of the node's data directory when that ID was assigned.
    pub folder: Incarnation,
    /// Whether the node should be a member, and so is admitted when it reports.
    pub wanted: bool,
}

/// A member's latest report.
#[derive(Clone, Debug)]
struct Report {
    view: u64,
    serving: bool,
    version: DotContext,
    spent: Vec<ReplicaId>,
}

/// The catalog's record of one gossip group. It issues the views that admit, drain and remove members.
///
/// Pass it the replicas' reports with [`Roster::hear`], and call [`Roster::tick`] regularly. Whenever the
/// view changes, save [`Roster::record`] and then send [`Roster::message`] to the members.
///
/// Invariant: a replica ID that leaves the view never returns.
#[derive(Clone, Debug)]
pub struct Roster {
    config: RosterConfig,
    /// The incarnation in the founders' replica IDs. Later members count on from it.
    first_life: u64,
    view: View,
    nodes: BTreeMap<NodeId, NodeRecord>,
    heard: BTreeMap<NodeId, Report>,
    /// When each member last reported from its current data directory.
    reported_ns: BTreeMap<NodeId, u64>,
    /// The number of retired replica IDs that members were told to forget.
    pub forgotten: u64,
    /// The number of members removed for exceeding the retention limit.
    pub expelled: u64,
    /// The number of members that left after draining.
    pub left: u64,
    /// The number of admissions, not counting the initial members.
    pub admitted: u64,
}

impl Roster {
    /// The roster of a new group that starts with `first_view`.
    ///
    /// # Panics
    /// If the view lists a node twice, or has more than `replicas_max` members.
    #[must_use]
    pub fn new(config: RosterConfig, first_view: View) -> Roster {
        let known =
            |row: &Member| (row.node, NodeRecord { replica: row.replica, folder: row.folder, wanted: true });
        let nodes: BTreeMap<NodeId, NodeRecord> = first_view.members.iter().map(known).collect();
        assert!(nodes.len() == first_view.members.len(), "each founder is listed once");
        assert!(config.replicas_max >= nodes.len(), "replicas_max covers the founders");
        Roster {
            config,
            first_life: first_view.members.iter().map(|row| row.replica.life().1.0).min().unwrap_or(0),
            view: first_view,
            nodes,
            heard: BTreeMap::new(),
            reported_ns: BTreeMap::new(),
            forgotten: 0,
            expelled: 0,
            left: 0,
            admitted: 0,
        }
    }

    /// Restores the saved state after a restart, and discards all reports. Call [`Roster::start`] afterwards.
    ///
    /// # Panics
    /// If the record's view is older than the current one, or has a member that `nodes` lacks.
    pub fn resume(&mut self, record: RosterRecord) {
        assert!(record.view.number >= self.view.number, "view numbers never decrease");
        self.view = record.view;
        self.nodes = record.nodes.into_iter().collect();
        self.heard.clear();
        self.reported_ns.clear();
        assert!(self.view.members.iter().all(|row| self.nodes.contains_key(&row.node)), "members are known");
    }

    /// The state to save durably.
    #[must_use]
    pub fn record(&self) -> RosterRecord {
        RosterRecord { view: self.view.clone(), nodes: self.nodes.iter().map(|(n, r)| (*n, *r)).collect() }
    }

    /// The current view.
    #[must_use]
    pub fn view(&self) -> &View {
        &self.view
    }

    /// The message that announces the current view to a replica.
    #[must_use]
    pub fn message(&self) -> Message {
        Message { group: self.config.group, view: self.view.number, body: Body::View(self.view.clone()) }
    }

    /// Starts the retention timeout of every member at `now_ns`.
    pub fn start(&mut self, now_ns: u64) {
        self.reported_ns = self.view.members.iter().map(|row| (row.node, now_ns)).collect();
    }

    /// Marks `node` as wanted, so that it is admitted when it next reports. The view does not change yet.
    pub fn join(&mut self, node: NodeId) {
        let unknown = || NodeRecord {
            replica: ReplicaId(node.0 << 16 | self.first_life),
            folder: Incarnation(0),
            wanted: true,
        };
        self.nodes.entry(node).or_insert_with(unknown).wanted = true;
    }

    /// Starts removing a member: it refuses writes, and leaves once other members have its events. Returns
    /// whether the view changed.
    pub fn drain(&mut self, node: NodeId) -> bool {
        let Some(known) = self.nodes.get_mut(&node) else { return false };
        known.wanted = false;
        if self.view.row(node).is_none_or(|row| row.draining) {
            return false;
        }
        let members = self.view.members.iter().map(|row| match row.node == node {
            true => Member { draining: true, ..*row },
            false => *row,
        });
        let members = members.collect();
        self.next_view(members);
        assert!(self.view.row(node).is_some_and(|row| row.draining), "the member is now draining");
        true
    }

    /// Lets a draining member take writes again. Returns whether the view changed.
    pub fn cancel_drain(&mut self, node: NodeId) -> bool {
        let is_draining = self.view.row(node).is_some_and(|row| row.draining);
        if is_draining {
            self.join(node);
            let resumed = |row: &Member| Member { draining: row.draining && row.node != node, ..*row };
            self.next_view(self.view.members.iter().map(resumed).collect());
        }
        is_draining
    }

    /// Removes a member without draining it, because its node is gone. Writes that only it had are lost. Returns whether the view changed.
    pub fn evict(&mut self, node: NodeId) -> bool {
        if let Some(known) = self.nodes.get_mut(&node) {
            known.wanted = false;
        }
        let is_member = self.view.row(node).is_some();
        if is_member {
            self.remove(node);
        }
        is_member
    }

    /// Whether a member has reported that it holds a full copy.
    #[must_use]
    pub fn is_serving(&self, node: NodeId) -> bool {
        self.heard.get(&node).is_some_and(|heard| heard.serving)
    }

    /// Changes [`RosterConfig::acks`].
    pub fn set_acks(&mut self, acks: usize) {
        self.config.acks = acks;
    }

    /// Handles a [`Body::Report`] from a replica, which may lead to admissions, removals or forgotten dots.
    /// Other messages are ignored. Returns whether the view changed.
    #[doc(alias = "handle_report")]
    pub fn hear(&mut self, from: NodeId, message: &Message, now_ns: u64) -> bool {
        let Body::Report { folder, replica, serving, version, spent } = &message.body else { return false };
        if message.group != self.config.group || message.view > self.view.number {
            return false;
        }
        let known = self.nodes.get(&from).copied();
        if known.is_some_and(|known| *folder < known.folder) && !planted(Plant::GossipOldFolderHeard) {
            // A delayed report from an earlier data directory.
            return false;
        }
        let before = self.view.number;
        match self.view.row(from) {
            Some(row) if row.folder == *folder => {
                self.reported_ns.insert(from, now_ns);
                if *replica == Some(row.replica) {
                    let (serving, version, spent) = (*serving, version.clone(), spent.clone());
                    self.heard.insert(from, Report { view: message.view, serving, version, spent });
                }
            }
            // The node is new, has lost its disk, or was removed from the view.
            _ if known.is_some_and(|known| known.wanted) => self.admit(from, *folder, now_ns),
            Some(_) => self.remove(from),
            None => {}
        }
        self.settle(now_ns);
        assert!(self.view.number >= before, "view numbers never decrease");
        self.view.number > before
    }

    /// Removes members that have finished draining or exceeded the retention limit, and forgets spent replica
    /// IDs. Returns whether the view changed.
    pub fn tick(&mut self, now_ns: u64) -> bool {
        let before = self.view.number;
        self.settle(now_ns);
        self.view.number > before
    }

    /// Adds `node` to the view under a new replica ID, unless a limit prevents it.
    fn admit(&mut self, node: NodeId, folder: Incarnation, now_ns: u64) {
        let known = self.nodes[&node];
        let last = known.replica.life().1;
        let number = if planted(Plant::GossipIdentityReused) { last } else { Incarnation(last.0 + 1) };
        let others = self.view.members.iter().filter(|row| row.node != node);
        let mut members: Vec<Member> = others.copied().collect();
        let full = self.replicas_known() >= self.config.replicas_max || members.len() >= MEMBERS_MAX;
        let Some(replica) = ReplicaId::of_life(node, number).filter(|_| !full) else { return };
        members.push(Member { node, folder, replica, draining: false });
        members.sort_by_key(|row| row.node);
        self.nodes.insert(node, NodeRecord { replica, folder, wanted: true });
        self.heard.remove(&node);
        self.reported_ns.insert(node, now_ns);
        self.admitted += 1;
        self.next_view(members);
        assert!(self.view.has_replica(replica), "the admitted replica is in the view");
        assert!(self.view.members.len() <= MEMBERS_MAX, "members are bounded");
    }

    /// The number of replica IDs that belong to a member or appear in a member's version.
    fn replicas_known(&self) -> usize {
        let mut replicas: Vec<ReplicaId> =
            self.heard.values().flat_map(|heard| heard.version.spans()).map(|span| span.replica).collect();
        replicas.extend(self.view.members.iter().map(|row| row.replica));
        replicas.sort_unstable();
        replicas.dedup();
        replicas.len()
    }

    fn remove(&mut self, node: NodeId) {
        let others = self.view.members.iter().filter(|row| row.node != node);
        let members: Vec<Member> = others.copied().collect();
        assert!(members.len() < self.view.members.len(), "only a member is removed");
        self.heard.remove(&node);
        self.reported_ns.remove(&node);
        self.next_view(members);
        assert!(self.view.row(node).is_none(), "the removed node left the view");
    }

    fn next_view(&mut self, members: Vec<Member>) {
        assert!(members.is_sorted_by(|a, b| a.node < b.node), "members are sorted and distinct");
        let mut forgets = core::mem::take(&mut self.view.forgets);
        // A member that has entered a view has forgotten what the view lists. The most recent spans are kept
        // for sessions that saw those events.
        let entered = |row: &Member| self.heard.get(&row.node).map_or(0, |heard| heard.view);
        let all_entered = self.view.members.iter().map(entered).min().unwrap_or(0);
        assert!(all_entered <= self.view.number, "no member is ahead of the catalog");
        let spare = forgets.len().saturating_sub(FORGETS_KEPT);
        let done = forgets[..spare].partition_point(|forget| forget.view <= all_entered);
        forgets.drain(..done);
        self.view = View { number: self.view.number + 1, members: members.into(), forgets };
    }

    /// Makes every view change that the latest reports allow.
    fn settle(&mut self, now_ns: u64) {
        while let Some(node) = self.drained() {
            self.left += 1;
            self.remove(node);
        }
        while let Some(node) = self.silent(now_ns) {
            self.expelled += 1;
            self.remove(node);
        }
        self.forget_spent();
    }

    /// A draining member that may leave, because `acks + 1` serving members, or all of them, have its events.
    fn drained(&self) -> Option<NodeId> {
        let drained = self.view.members.iter().filter(|row| row.draining).find(|row| {
            let present = |own: &&Report| own.view == self.view.number || planted(Plant::GossipOldViewCounts);
            let Some(own) = self.heard.get(&row.node).filter(present) else { return false };
            let others = self.view.members.iter().filter(|other| !other.draining);
            let others: Vec<&Report> = others.filter_map(|other| self.heard.get(&other.node)).collect();
            let serving = others.iter().filter(|other| other.serving).count();
            let covers = |other: &&&Report| {
                other.serving && other.view == own.view && other.version.contains_all(&own.version)
            };
            let uncovered = planted(Plant::GossipDrainedUncovered);
            let covering = others.iter().filter(|other| uncovered || covers(other)).count();
            // A wanted node that does not serve yet may still be joining. If the others were lost meanwhile,
            // no member would be left to catch it up.
            let drains = |node: NodeId| self.view.row(node).is_some_and(|row| row.draining);
            let wanted = self.nodes.iter().filter(|(node, known)| known.wanted && !drains(**node)).count();
            let enough = serving >= self.config.serving_min.min(wanted);
            enough && covering > 0 && covering >= serving.min(self.config.acks + 1)
        });
        drained.map(|row| row.node)
    }

    /// A member that has been silent beyond the retention limit, provided that enough others serve.
    fn silent(&self, now_ns: u64) -> Option<NodeId> {
        let is_silent = |node: &NodeId| {
            let reported_ns = self.reported_ns.get(node).copied().unwrap_or(now_ns);
            now_ns.saturating_sub(reported_ns) > self.config.retention_ns
        };
        let serves =
            |node: NodeId| !is_silent(&node) && self.heard.get(&node).is_some_and(|heard| heard.serving);
        let members = || self.view.members.iter().map(|row| row.node);
        let silent = members().find(is_silent)?;
        assert!(self.reported_ns.contains_key(&silent), "a silent member has a last report time");
        let left = members().filter(|node| *node != silent && serves(*node)).count();
        assert!(left < self.view.members.len(), "the silent member is not counted");
        (left >= self.config.serving_min.max(1)).then_some(silent)
    }

    /// Issues a view that forgets the retired replica IDs whose dots cannot reappear. The module
    /// documentation gives the argument.
    fn forget_spent(&mut self) {
        let present =
            |heard: &&Report| heard.view == self.view.number || planted(Plant::GossipOldViewForgets);
        let reports = self.view.members.iter().filter_map(|row| self.heard.get(&row.node));
        let reports: Vec<&Report> = reports.filter(present).collect();
        let missing = reports.len() < self.view.members.len();
        if reports.is_empty() || (missing && !planted(Plant::GossipContextDroppedEarly)) {
            return;
        }
        let events_of = |heard: &Report, replica: ReplicaId| -> DotContext {
            heard.version.spans().filter(|span| span.replica == replica).collect()
        };
        let everywhere = |replica: &ReplicaId| {
            let first = events_of(reports[0], *replica);
            let agrees = |heard: &&Report| {
                let known = events_of(heard, *replica);
                known == first && (known.is_empty() || heard.spent.contains(replica))
            };
            reports.iter().all(agrees) || planted(Plant::GossipContextDroppedEarly)
        };
        let mut spent: Vec<ReplicaId> =
            reports.iter().flat_map(|heard| heard.spent.iter().copied()).collect();
        spent.sort_unstable();
        spent.dedup();
        spent.retain(|replica| !self.view.has_replica(*replica) && everywhere(replica));
        // All members report the same events for these IDs.
        let known = reports.iter().fold(DotContext::new(), |known, heard| known.union(&heard.version));
        let spans = known.spans().filter(|span| spent.binary_search(&span.replica).is_ok());
        let capacity = FORGETS_MAX.saturating_sub(self.view.forgets.len());
        let spans: Vec<Span> = spans.take(capacity).collect();
        if spans.is_empty() {
            return;
        }
        assert!(
            spans.iter().all(|span| !self.view.has_replica(span.replica)),
            "a member's events are never forgotten"
        );
        self.forgotten += spans.chunk_by(|a, b| a.replica == b.replica).count() as u64;
        let members = self.view.members.to_vec();
        self.next_view(members);
        let view = self.view.number;
        self.view.forgets.extend(spans.into_iter().map(|events| Forget { view, events }));
        assert!(self.view.forgets.len() <= FORGETS_MAX, "forgotten spans are bounded");
    }
}

impl Wire for RosterRecord {
    fn encode(&self, out: &mut Vec<u8>) {
        self.view.put(out);
        varint::put(self.nodes.len() as u64, out);
        for (node, known) in &self.nodes {
            varint::put(node.0, out);
            varint::put(known.replica.0, out);
            varint::put(known.folder.0, out);
            out.push(u8::from(known.wanted));
        }
    }

    fn decode(mut bytes: Bytes) -> Result<RosterRecord, DecodeError> {
        let bytes = &mut bytes;
        let view = View::take(bytes)?;
        let count = varint::take_count(bytes, 4)?;
        let mut nodes = Vec::with_capacity(count);
        for _ in 0..count {
            let node = NodeId(varint::take(bytes)?);
            let replica = ReplicaId(varint::take(bytes)?);
            let folder = Incarnation(varint::take(bytes)?);
            nodes.push((node, NodeRecord { replica, folder, wanted: take_bool(bytes)? }));
        }
        end(bytes)?;
        Ok(RosterRecord { view, nodes })
    }
}
