//! The order and states of a chain's members: the catalog's state, as a value without clocks or I/O.
//!
//! The catalog keeps one [`Layout`] per group. It turns messages and timeouts into [`Event`]s for single
//! members, and [`transition`] gives the resulting state. Every change starts a new epoch. The catalog tracks
//! the leases itself, and calls [`Layout::missed`] only for members that cannot hold one.
//!
//! ```text
//!                 Synced                  Missed, others serve
//!   ┌─────────┐ ─────────▶ ┌─────────┐ ─────────────────────────▶ ┌─────────┐
//!   │ syncing │            │ serving │                            │ offline │
//!   └─────────┘            └─────────┘ ──┐ Missed, nobody else    └─────────┘
//!     ▲     │ Restarted      │    ▲      ▼        serves              │   ▲
//!     │Turn ▼ Orphaned       │    │  ┌─────────────┐  Overtaken        │   │ Missed
//!   ┌─────────┐ ◀────────────┘    └──│ last server │ ──────────────────│───┤ (syncing,
//!   │ waiting │   Restarted  Returned└─────────────┘                   │   │  waiting)
//!   └─────────┘ ◀───────────────────────────────────────────────────────┘
//!                                  Returned, Restarted, Replaced
//! ```
//! 3FS's chain table has the same five states. Here, several members can be last servers at once: every
//! member that served in the last epoch has all acknowledged writes, so any of them may restart the chain.

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_protocol::{DecodeError, GroupId, NodeId, Plant, Wire, planted};

use super::{Body, MEMBERS_MAX, Message};

/// A member's state in the catalog's [`Layout`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum MemberState {
    /// In the chain: it has every acknowledged write, and every commit waits for its disk.
    Serving,
    /// Catching up: it receives missing and new entries from the tail, but does not serve yet.
    Syncing,
    /// Reachable, and waiting for its turn to sync.
    Waiting,
    /// Unreachable, and one of the last members that served. The chain restarts when a member in this state
    /// returns.
    LastServer,
    /// Unreachable or newly added. It must sync before it serves.
    Offline,
}

impl MemberState {
    /// All states, in the order in which a layout sorts its members.
    pub const ALL: [MemberState; 5] = [
        MemberState::Serving,
        MemberState::Syncing,
        MemberState::Waiting,
        MemberState::LastServer,
        MemberState::Offline,
    ];
}

/// Identifies one process lifetime of a member. A restart increases `start`; a new data directory changes
/// `copy`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Life {
    /// Identifies the data directory, and is chosen when its log is created. 0 means unknown.
    pub copy: u64,
    /// How many times the member has started from that data directory, counting from 1.
    pub start: u64,
}

/// One member in a layout.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Member {
    /// The member's node ID.
    pub node: NodeId,
    /// The process lifetime that `state` applies to. Any other process on that node takes no part in the
    /// epoch.
    pub life: Life,
    /// The member's state in this epoch.
    pub state: MemberState,
}

/// An event that can change one member's [`MemberState`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Event {
    /// The member's lease expired on the catalog's clock, or the member otherwise cannot hold one.
    Missed,
    /// A message arrived from the process lifetime that the layout names.
    Returned,
    /// A message arrived from a later process lifetime with the same data directory.
    Restarted,
    /// A message arrived from a process with a different data directory: the member lost its disk.
    Replaced,
    /// The tail reported that the member has every committed entry, and that commits now wait for it.
    Synced,
    /// The member may start to sync: some member serves, none syncs, and it is the first waiting member.
    Turn,
    /// No member serves any longer.
    Orphaned,
    /// Some member serves, so last servers may no longer have every acknowledged write.
    Overtaken,
}

impl Event {
    /// All events.
    pub const ALL: [Event; 8] = [
        Event::Missed,
        Event::Returned,
        Event::Restarted,
        Event::Replaced,
        Event::Synced,
        Event::Turn,
        Event::Orphaned,
        Event::Overtaken,
    ];
}

/// The state of a member after `event`, defined for every state and event. `alone` is whether no other member
/// continues to serve.
#[must_use]
pub fn transition(state: MemberState, event: Event, alone: bool) -> MemberState {
    use MemberState::{LastServer, Offline, Serving, Syncing, Waiting};
    match (state, event) {
        (Serving, Event::Missed) if alone && !planted(Plant::LastServerDropped) => LastServer,
        (Serving | Syncing | Waiting, Event::Missed) => Offline,
        // It lost its unsynced entries, but none of them was acknowledged, and its log is still the most
        // complete.
        (Serving, Event::Restarted) if alone => Serving,
        (Serving | Syncing, Event::Restarted) => Waiting,
        // A restart ends the previous process and its lease. A different data directory proves nothing:
        // directories are unordered, so this may be a delayed message from an abandoned one while the current
        // one serves under its lease. If the current one is really gone, its lease expires and the new one
        // joins then.
        (Serving | Syncing, Event::Replaced) => state,
        (LastServer, Event::Returned | Event::Restarted) => Serving,
        (LastServer, Event::Overtaken) => Offline,
        (Offline, Event::Returned | Event::Restarted | Event::Replaced) => Waiting,
        (Syncing, Event::Synced) => Serving,
        (Syncing, Event::Orphaned) => Waiting,
        (Waiting, Event::Turn) => Syncing,
        (Serving, Event::Returned | Event::Synced | Event::Turn | Event::Orphaned | Event::Overtaken)
        | (Syncing, Event::Returned | Event::Turn | Event::Overtaken)
        | (
            Waiting,
            Event::Returned
            | Event::Restarted
            | Event::Replaced
            | Event::Synced
            | Event::Orphaned
            | Event::Overtaken,
        )
        | (LastServer, Event::Missed | Event::Replaced | Event::Synced | Event::Turn | Event::Orphaned)
        | (Offline, Event::Missed | Event::Synced | Event::Turn | Event::Orphaned | Event::Overtaken) => {
            state
        }
    }
}

/// A chain's configuration in one epoch: its members, their order and their states.
///
/// Invariants: members are sorted by [`MemberState`], with the serving members first and in chain order;
/// there is no last server while a member serves; at most one member syncs, and only while another serves.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Layout {
    /// The epoch, which increases with every change.
    pub epoch: u64,
    /// Every member exactly once, starting with the head if there is one.
    pub members: Vec<Member>,
}

/// Encoded as the assignment that announces it.
impl Wire for Layout {
    fn encode(&self, out: &mut Vec<u8>) {
        let body = Body::Assign { members: self.members.clone() };
        Message { group: GroupId(0), epoch: self.epoch, body }.encode(out);
    }

    fn decode(bytes: Bytes) -> Result<Layout, DecodeError> {
        match Message::decode(bytes)? {
            Message { epoch, body: Body::Assign { members }, .. } => Ok(Layout { epoch, members }),
            _ => Err(DecodeError::new("a chain layout")),
        }
    }
}

impl Layout {
    /// The layout of a new group, in epoch 1. All logs are empty, so every member is a last server and any of
    /// them may start the chain.
    ///
    /// # Panics
    /// If `nodes` is empty or longer than [`MEMBERS_MAX`].
    #[must_use]
    pub fn new(nodes: &[NodeId]) -> Layout {
        assert!(!nodes.is_empty(), "a group has at least one member");
        assert!(nodes.len() <= MEMBERS_MAX, "a group has at most 16 members");
        let member =
            |node: &NodeId| Member { node: *node, life: Life::default(), state: MemberState::LastServer };
        Layout { epoch: 1, members: nodes.iter().map(member).collect() }
    }

    /// The member on `node`, if there is one.
    #[must_use]
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.node == node)
    }

    /// The serving members, from head to tail.
    pub fn serving(&self) -> impl DoubleEndedIterator<Item = &Member> {
        self.members.iter().filter(|member| member.state == MemberState::Serving)
    }

    /// Applies [`Event::Missed`] to `nodes`, whose leases have ended. Returns whether a new epoch began.
    pub fn missed(&mut self, nodes: &[NodeId]) -> bool {
        let alone = self.serving().all(|member| nodes.contains(&member.node));
        let mut changed = false;
        for member in &mut self.members {
            if nodes.contains(&member.node) {
                let next = transition(member.state, Event::Missed, alone);
                changed |= next != member.state;
                member.state = next;
            }
        }
        self.settle(changed)
    }

    /// Records a message from `node` in process lifetime `life`, as a return, a restart or a replaced disk.
    /// Returns whether a new epoch began.
    pub fn heard(&mut self, node: NodeId, life: Life) -> bool {
        let Some(at) = self.members.iter().position(|member| member.node == node) else { return false };
        let Member { life: known, state, .. } = self.members[at];
        let event = if life == known {
            Event::Returned
        } else if known.copy == 0 || known.copy == life.copy {
            if life.start < known.start {
                // A delayed message from an earlier process.
                return false;
            }
            Event::Restarted
        } else {
            Event::Replaced
        };
        let nobody_serves = self.serving().next().is_none();
        let alone = self.serving().all(|member| member.node == node);
        let mut next = transition(state, event, alone);
        if planted(Plant::LastServerDropped) && nobody_serves {
            next = MemberState::Serving;
        }
        // Keep the recorded process lifetime if it is still in the chain or may hold the only copy of the data.
        let keeps = event == Event::Replaced && next != MemberState::Waiting;
        let new_life = life != known && !keeps;
        if new_life {
            self.members[at].life = life;
        }
        self.members[at].state = next;
        self.settle(new_life || next != state)
    }

    /// Records the report of `by` that the syncing member `node`, in lifetime `life`, has caught up, which
    /// makes it the tail. The report is ignored unless `by` is the tail and `epoch` is current. Returns
    /// whether a new epoch began.
    pub fn synced(&mut self, by: NodeId, epoch: u64, node: NodeId, life: Life) -> bool {
        let is_tail = self.serving().next_back().is_some_and(|member| member.node == by);
        if epoch != self.epoch || !is_tail {
            return false;
        }
        let found = self.members.iter_mut().find(|member| member.node == node && member.life == life);
        let Some(member) = found else { return false };
        let next = transition(member.state, Event::Synced, false);
        let changed = next != member.state;
        member.state = next;
        self.settle(changed)
    }

    /// Adds an offline member, which syncs after it makes contact. Returns false if `node` is already a
    /// member or the chain is full.
    pub fn add(&mut self, node: NodeId) -> bool {
        let added = self.member(node).is_none() && self.members.len() < MEMBERS_MAX;
        if added {
            self.members.push(Member { node, life: Life::default(), state: MemberState::Offline });
        }
        self.settle(added)
    }

    /// Removes a member and returns whether it did. A serving member or last server is not removed, because
    /// it may hold a lease or the only copy of the data.
    pub fn remove(&mut self, node: NodeId) -> bool {
        let before = self.members.len();
        self.members.retain(|member| {
            member.node != node || matches!(member.state, MemberState::Serving | MemberState::LastServer)
        });
        self.settle(self.members.len() < before)
    }

    /// Whether no member has made contact yet, which implies that all logs are empty.
    pub(super) fn is_new(&self) -> bool {
        self.members.iter().all(|member| member.life.copy == 0)
    }

    /// Starts a new chain with every member whose process lifetime is known. Empty logs need no sync.
    pub(super) fn start(&mut self, life_of: impl Fn(NodeId) -> Option<Life>) {
        assert!(self.is_new(), "only empty members serve without syncing");
        for member in &mut self.members {
            if let Some(life) = life_of(member.node) {
                (member.life, member.state) = (life, MemberState::Serving);
            }
        }
        self.settle(true);
    }

    /// If `changed`, applies the events that follow from the change, sorts the members and starts a new
    /// epoch. Returns `changed`.
    fn settle(&mut self, changed: bool) -> bool {
        if !changed {
            return false;
        }
        let served = self.serving().next().is_some();
        let event = if served { Event::Overtaken } else { Event::Orphaned };
        for member in &mut self.members {
            member.state = transition(member.state, event, !served);
        }
        self.members.sort_by_key(|member| member.state);
        let syncs = self.members.iter().any(|member| member.state == MemberState::Syncing);
        if served && !syncs {
            // The first waiting member directly follows the serving members, so the order stays sorted.
            if let Some(first) = self.members.iter_mut().find(|member| member.state == MemberState::Waiting) {
                first.state = transition(first.state, Event::Turn, false);
            }
        }
        self.epoch += 1;
        self.assert_invariants();
        true
    }

    /// Panics if an invariant of the layout is violated. O(members²).
    pub fn assert_invariants(&self) {
        let count = |state| self.members.iter().filter(|member| member.state == state).count();
        assert!(self.members.is_sorted_by_key(|member| member.state), "members are sorted by state");
        assert!(count(MemberState::Syncing) <= 1, "one member syncs at a time");
        let once = |at: usize| self.members[..at].iter().all(|other| other.node != self.members[at].node);
        assert!((1..self.members.len()).all(once), "each member is listed once");
        let has_responded = |member: &Member| member.state > MemberState::Syncing || member.life.copy > 0;
        assert!(self.members.iter().all(has_responded), "a serving or syncing member has a known life");
        let (serving, last) = (count(MemberState::Serving), count(MemberState::LastServer));
        assert!(serving == 0 || last == 0, "there is no last server while a member serves");
        assert!(serving > 0 || count(MemberState::Syncing) == 0, "syncing needs a serving member");
        assert!(
            serving + last > 0 || planted(Plant::LastServerDropped),
            "some member has all acknowledged writes"
        );
    }
}
