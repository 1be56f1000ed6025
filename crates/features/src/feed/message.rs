//! Messages between the node of a feed's consumer and the leaders of its partitions. Any may be lost or repeated.

use bytes::Bytes;
use keypact_catalog::GroupSet;
use keypact_coordination::two_phase_commit::TransactionId;
use keypact_data::internal::feed::{Frontier, Point};
use keypact_protocol::{GroupId, NodeId};
use keypact_support::repr;
use serde::{Deserialize, Serialize};

use super::retention::Anchor;

/// The coordinator, the epoch and the number of a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Id([u64; 3]);

impl From<TransactionId> for Id {
    fn from(id: TransactionId) -> Id {
        Id([id.coordinator.0, id.epoch, id.number])
    }
}

impl From<Id> for TransactionId {
    fn from(Id([coordinator, epoch, number]): Id) -> TransactionId {
        TransactionId { coordinator: GroupId(coordinator), epoch, number }
    }
}

pub(super) fn ids_of(frontier: &Frontier) -> Vec<Id> {
    frontier.ids().map(Id::from).collect()
}

pub(super) fn frontier_of(ids: &[Id]) -> Frontier {
    let mut frontier = Frontier::default();
    frontier.extend(ids.iter().copied().map(TransactionId::from));
    frontier
}

/// Where a consumer goes on in a log, and the furthest point that it has seen there.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Place {
    pub(super) position: u64,
    #[serde(with = "repr")]
    pub(super) seen: Point,
}

impl Place {
    /// The position in a retired log that the consumer treats as empty, even if nodes still have it on disk.
    pub(super) const DROPPED: u64 = u64::MAX;
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Start {
    At(Place),
    /// The first retained record.
    Oldest,
    /// The end, at which the scan with this id begins, if there is one.
    Now {
        scan: Option<u64>,
    },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Question {
    /// About `max_bytes` of records, and the positions of the fences with these epochs.
    Read { start: Start, max_bytes: usize, fences: Vec<u64> },
    /// The share of a transaction that is known to have committed.
    Find { id: Id, from: Place },
    /// Where the shares end of the transactions in `frontier` and of those with a participant in `unreadable`, once none of them is undecided.
    Settle { frontier: Vec<Id>, unreadable: GroupSet, from: Place },
    /// The page with this number, which is the next or the last one of a scan.
    Page { scan: u64, number: u64, count: usize, pattern: Option<Vec<u8>> },
}

impl Question {
    /// The consumer's position, if segments on disk can answer the question. Their headers do not name the participants of shares.
    pub(super) fn retained_position(&self) -> Option<u64> {
        let from = match self {
            Question::Read { start: Start::At(from), .. } | Question::Find { from, .. } => from,
            Question::Settle { from, unreadable, .. } if unreadable.is_empty() => from,
            _ => return None,
        };
        (from.position != Place::DROPPED).then_some(from.position)
    }
}

/// Pairs an answer with its question.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(super) struct Subject {
    /// Unique in the asking process, and with high probability among those of its node.
    pub(super) number: u64,
    pub(super) task: u64,
    #[serde(with = "repr")]
    pub(super) log: GroupId,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Ask {
    pub(super) subject: Subject,
    /// The group that has the log: its own, or a successor.
    #[serde(with = "repr")]
    pub(super) keeper: GroupId,
    /// Of the asker's catalog.
    pub(super) revision: u64,
    /// The start of the keyspace's lineage, and its latest revision.
    pub(super) lineage: [u64; 2],
    /// Whether the answer must cover everything that has committed.
    pub(super) is_strict: bool,
    pub(super) question: Question,
}

/// What comes with the records of a read.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Window {
    /// The point before the records. Its tag is known only if the leader chose it.
    #[serde(with = "repr")]
    pub(super) start: Point,
    pub(super) end: u64,
    /// The time of the record at the start. At the end of a group's own log, from cluster version 4 on, the time of the next one.
    pub(super) time_ms: Option<u64>,
    /// Keys may have left the group since the asker's revision, or are about to.
    pub(super) is_moving: bool,
    pub(super) fences: Vec<Option<u64>>,
    /// If the leader chose the start: the transactions that may have committed before it.
    pub(super) frontier: Vec<Id>,
    /// If it chose the oldest: the records up to here precede the lineage.
    pub(super) floor: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Answer {
    /// This node does not lead the group.
    Elsewhere(#[serde(with = "repr")] Option<NodeId>),
    /// Ask again shortly.
    NotYet,
    /// A job has the partition. The answer follows.
    Working,
    /// The records or the scan were dropped.
    Trimmed,
    /// The log has another history.
    Lost,
    Window(Box<Window>),
    Found {
        position: u64,
    },
    /// The share is prepared, and not yet committed.
    Undecided,
    /// The share is not after the position, and never will be.
    Absent,
    Settled {
        position: u64,
        is_moving: bool,
    },
    Page {
        is_last: bool,
    },
    /// The partition serves as many scans as it can. From cluster version 4 on; before, the answer is `NotYet`.
    TooManyScans,
    /// The scan needs a damaged value, which the text names. Only a node of cluster version 6 can have one.
    Damaged(String),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Message {
    Ask(Box<Ask>),
    /// Its payload is records, or a page of a scan.
    Answer(Subject, Answer),
    /// The group's log has grown, or its leader has changed, since the last answer to the receiver.
    Changed(#[serde(with = "repr")] GroupId),
    /// Renews a scan, which no longer needs the groups before `first`.
    Lease {
        scan: u64,
        #[serde(with = "repr")]
        first: GroupId,
        is_open: bool,
    },
    /// Asks which segments on the receiver's disk lead from `position` to the anchor. This and the next three need cluster version 4.
    ListSegments {
        #[serde(with = "repr")]
        log: GroupId,
        position: u64,
        anchor: Anchor,
    },
    /// Its payload is the headers of the latest of them, from the anchor backwards.
    SegmentList {
        #[serde(with = "repr")]
        log: GroupId,
        anchor: Anchor,
    },
    FetchSegments {
        id: u64,
        #[serde(with = "repr")]
        log: GroupId,
        anchors: Vec<Anchor>,
    },
    /// Its payload is the records of all segments that were asked for, or nothing.
    Segments {
        id: u64,
    },
}

/// A message and its payload.
pub(super) type Envelope = (Message, Vec<Bytes>);

/// One frame: the messages with the sizes of their payloads, and then those.
pub(super) fn encode(envelopes: &[Envelope]) -> Bytes {
    let size = |pieces: &[Bytes]| pieces.iter().map(Bytes::len).sum::<usize>();
    let headers: Vec<_> = envelopes.iter().map(|(message, pieces)| (message, size(pieces))).collect();
    let mut frame = postcard::to_vec(&headers).expect("a vector takes any length");
    frame.reserve(headers.iter().map(|(_, bytes)| bytes).sum());
    envelopes.iter().flat_map(|(_, pieces)| pieces).for_each(|piece| frame.extend_from_slice(piece));
    frame.into()
}

/// The payloads share the frame.
pub(super) fn decode(frame: &Bytes) -> Option<Vec<Envelope>> {
    let (headers, mut rest) = postcard::take_from_bytes::<Vec<(Message, usize)>>(frame).ok()?;
    let with_payload = |(message, bytes): (Message, usize)| {
        let payload = frame.slice_ref(rest.split_off(..bytes)?);
        Some((message, if bytes > 0 { vec![payload] } else { Vec::new() }))
    };
    headers.into_iter().map(with_payload).collect()
}
