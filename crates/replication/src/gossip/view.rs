//! Views: the members of a group and their replica IDs.

use alloc::sync::Arc;
use alloc::vec::Vec;

use bytes::Bytes;
use keypact_ordering::clock::{COUNTER_MAX, Dot, DotContext, ReplicaId, Span, varint};
use keypact_protocol::{DecodeError, Incarnation, NodeId};

use super::config::{FORGETS_MAX, MEMBERS_MAX};

/// One member of a view.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Member {
    /// The member's node ID.
    pub node: NodeId,
    /// The incarnation of the data directory that was admitted. The same node with another directory is not
    /// this member.
    pub folder: Incarnation,
    /// The replica ID that the member uses in its dots. It is never assigned again.
    pub replica: ReplicaId,
    /// Whether the member is draining: it refuses writes, and leaves once other members have its events.
    pub draining: bool,
}

/// Events of a retired replica ID that are dropped from causal contexts. Every member had applied them, and
/// none of that ID's dots was live.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Forget {
    /// The view that ordered this. A replica that comes from an older view drops all dots of the replica ID.
    pub view: u64,
    /// The forgotten events. A replica ID has several spans if events between them were lost.
    pub events: Span,
}

/// The membership of a group. The catalog issues views with increasing numbers, and a replica accepts a newer
/// view from any sender.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct View {
    /// The view's number, from 1. [`View::none`] has number 0.
    pub number: u64,
    /// The members, sorted by node ID. The list is shared, so that replicas in one process need only one
    /// copy.
    pub members: Arc<[Member]>,
    /// The events to forget, oldest first. Spans that every member has processed are pruned, except for the
    /// latest [`super::FORGETS_KEPT`].
    pub forgets: Vec<Forget>,
}

impl View {
    /// The empty view with number 0, held by a replica that has not received a view yet.
    #[must_use]
    pub fn none() -> View {
        View { number: 0, members: Arc::from([]), forgets: Vec::new() }
    }

    /// The first view of a group of `nodes`, each with data directory incarnation 0.
    ///
    /// # Panics
    /// If a node ID needs more than 48 bits.
    #[must_use]
    pub fn of_founders(nodes: &[NodeId]) -> View {
        let founder = |node: &NodeId| {
            let (node, folder) = (*node, Incarnation(0));
            let replica = ReplicaId::of_life(node, Incarnation(0)).expect("node IDs are below 2^48");
            Member { node, folder, replica, draining: false }
        };
        let mut members: Vec<Member> = nodes.iter().map(founder).collect();
        members.sort_by_key(|member| member.node);
        members.dedup_by_key(|member| member.node);
        assert!(members.len() <= nodes.len(), "each node is a founder once");
        assert!(
            members.iter().all(|member| member.replica.life().0 == member.node),
            "a replica ID contains its node ID"
        );
        View { number: 1, members: Arc::from(members), forgets: Vec::new() }
    }

    /// The index of `node` in `members`, if it is a member. O(log n).
    #[must_use]
    #[doc(alias = "index_of")]
    pub fn place(&self, node: NodeId) -> Option<usize> {
        self.members.binary_search_by_key(&node, |member| member.node).ok()
    }

    /// The member on `node`, if there is one. O(log n).
    #[must_use]
    #[doc(alias = "member")]
    pub fn row(&self, node: NodeId) -> Option<&Member> {
        let row = self.place(node).map(|at| &self.members[at]);
        assert!(row.is_none_or(|row| row.node == node), "the member has this node ID");
        row
    }

    /// Whether a member of this view has the replica ID `replica`. O(log n).
    #[must_use]
    pub fn has_replica(&self, replica: ReplicaId) -> bool {
        self.row(replica.life().0).is_some_and(|row| row.replica == replica)
    }

    /// Whether this view lists all of `events` as forgotten. O(forgets).
    #[must_use]
    pub fn has_forgotten(&self, events: &DotContext) -> bool {
        let forgotten: DotContext = self.forgets.iter().map(|forget| forget.events).collect();
        assert!(forgotten.span_count() <= self.forgets.len(), "merging never adds spans");
        forgotten.contains_all(events)
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        assert!(self.members.is_sorted_by(|a, b| a.node < b.node), "members are sorted and distinct");
        assert!(
            self.members.len() <= MEMBERS_MAX && self.forgets.len() <= FORGETS_MAX,
            "the view is bounded"
        );
        varint::put(self.number, out);
        varint::put(self.members.len() as u64, out);
        for member in self.members.iter() {
            varint::put(member.node.0, out);
            varint::put(member.folder.0, out);
            varint::put(member.replica.0, out);
            out.push(u8::from(member.draining));
        }
        varint::put(self.forgets.len() as u64, out);
        for forget in &self.forgets {
            varint::put(forget.view, out);
            Dot::new(forget.events.replica, forget.events.first).put(out);
            varint::put(forget.events.last - forget.events.first, out);
        }
    }

    pub(super) fn take(bytes: &mut Bytes) -> Result<View, DecodeError> {
        let number = varint::take(bytes)?;
        let count = varint::take_count(bytes, 4)?;
        if count > MEMBERS_MAX {
            return Err(DecodeError::new("a view of at most 16,384 members"));
        }
        let mut members: Vec<Member> = Vec::with_capacity(count);
        for _ in 0..count {
            let node = NodeId(varint::take(bytes)?);
            let folder = Incarnation(varint::take(bytes)?);
            let replica = ReplicaId(varint::take(bytes)?);
            let draining = take_bool(bytes)?;
            if members.last().is_some_and(|before| before.node >= node) || replica.life().0 != node {
                return Err(DecodeError::new("sorted members whose replica IDs match their nodes"));
            }
            members.push(Member { node, folder, replica, draining });
        }
        assert!(members.len() == count, "every element was decoded");
        let count = varint::take_count(bytes, 4)?;
        if count > FORGETS_MAX {
            return Err(DecodeError::new("at most 4,096 spans to forget"));
        }
        let mut forgets = Vec::with_capacity(count);
        for _ in 0..count {
            let (view, first, more) = (varint::take(bytes)?, Dot::take(bytes)?, varint::take(bytes)?);
            let last = first.counter.checked_add(more).filter(|last| *last <= COUNTER_MAX);
            let last = last.ok_or(DecodeError::new("forgotten events below 2^63"))?;
            forgets.push(Forget { view, events: Span { last, ..Span::of(first) } });
        }
        assert!(members.len() <= MEMBERS_MAX && forgets.len() <= FORGETS_MAX, "the view is bounded");
        Ok(View { number, members: Arc::from(members), forgets })
    }
}

pub(super) fn take_bool(bytes: &mut Bytes) -> Result<bool, DecodeError> {
    match take_byte(bytes)? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(DecodeError::new("a boolean")),
    }
}

pub(super) fn take_byte(bytes: &mut Bytes) -> Result<u8, DecodeError> {
    if bytes.is_empty() {
        return Err(DecodeError::new("one more byte"));
    }
    Ok(bytes.split_to(1)[0])
}

/// Appends `content` with a varint length prefix.
pub(super) fn put_bytes(content: &Bytes, out: &mut Vec<u8>) {
    let before = out.len();
    varint::put(content.len() as u64, out);
    out.extend_from_slice(content);
    assert!(out.len() > before + content.len(), "a length prefix was written");
}

pub(super) fn take_bytes(bytes: &mut Bytes) -> Result<Bytes, DecodeError> {
    let len = varint::take_count(bytes, 1)?;
    assert!(len <= bytes.len(), "the length is within the input");
    Ok(bytes.split_to(len))
}

/// Checks that no bytes remain.
pub(super) fn end(bytes: &Bytes) -> Result<(), DecodeError> {
    if bytes.is_empty() { Ok(()) } else { Err(DecodeError::new("the end of the input")) }
}
