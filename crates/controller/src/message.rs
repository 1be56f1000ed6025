//! What the controllers of two nodes send each other. Variants are encoded by position: only append.

use bytes::Bytes;
use keypact_catalog::CatalogWriter;
use keypact_catalog::EntryId;
use keypact_catalog::Feature;
use keypact_catalog::Followers;
use keypact_catalog::Location;
use keypact_catalog::Member;
use keypact_catalog::NewEpoch;
use keypact_catalog::Options;
use keypact_catalog::RecordChange;
use keypact_catalog::Swap;
use keypact_catalog::System;
use keypact_catalog::Update;
use keypact_protocol::{GroupId, Incarnation, NodeId};
use keypact_resp::Value;
use keypact_router::Services;
use keypact_router::replica::StoppedEntry;
use keypact_shared::api::io::Traffic;
use keypact_shared::peers::builds::BuildReport;
use keypact_shared::resources::budgets::LatencyReport;
use keypact_shared::resources::capacity::spills::ResidencyFigures;
use keypact_support::repr;
use keypact_support::sorted::SortedMap;
use serde::{Deserialize, Serialize};

use crate::relocation::headroom::Headroom;
use crate::relocation::report::Report;

/// Longer messages take the bulk connection, so that they delay no vote.
const CONTROL_BYTES_MAX: usize = 48 << 10;
/// Reports and orders are batched up to this size.
const BATCH_BYTES: usize = 32 << 10;
/// `KEYSPACE CREATE` gets more time for each partition beyond this number.
const NARROW_PARTITIONS_MAX: u32 = 32;
const EXTRA_MS_PER_PARTITION: u64 = 125;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Message {
    /// From each node to the catalog's leader.
    Heartbeat(Heartbeat),
    /// From the catalog's leader to nodes without a vote, which do not hear its Raft heartbeats.
    Leader {
        term: u64,
    },
    /// Committed catalog entries, for a node without a vote or one that has asked for them.
    Entries {
        first_index: u64,
        #[serde(with = "repr")]
        entries: Vec<Bytes>,
    },
    /// One of `count` chunks of the catalog at `index`.
    Snapshot {
        index: u64,
        chunk: u32,
        count: u32,
        #[serde(with = "repr")]
        bytes: Bytes,
    },
    /// From replicas to their group controllers.
    Reports(Vec<Envelope>),
    /// From group controllers to replicas.
    Orders(Vec<Envelope>),
    /// Asks the leader of a Raft group to hand over.
    Transfer(#[serde(with = "repr")] GroupId, #[serde(with = "repr")] NodeId),
    /// For the catalog's leader of `term`.
    Request {
        id: u64,
        term: u64,
        request: Request,
    },
    /// The request was not started and may be sent again.
    Rejected {
        id: u64,
    },
    /// The result, to be passed on once the local catalog has reached `index`.
    Response {
        id: u64,
        index: u64,
        #[serde(with = "repr")]
        value: Value,
    },
    /// Asks for the status of the receiver's replicas of these groups.
    Survey {
        id: u64,
        #[serde(with = "repr")]
        groups: Vec<GroupId>,
    },
    SurveyReply {
        id: u64,
        replicas: Vec<ReplicaStatus>,
    },
    /// Asks the catalog's leader to admit a node that has shown the join token.
    Join {
        member: Member,
        ticket: u128,
    },
    /// To the catalog's leader: the sender holds new commands for this swap's databases, and has none in flight.
    Drained(Swap),
    Relocating(Vec<Report>),
    /// From the reader of a relocation's source to its replicas: writes are to wait for this long.
    SlowWrites {
        #[serde(with = "repr")]
        group: GroupId,
        pause_ns: u64,
    },
    /// From the catalog's leader, before a relocation.
    AskHeadroom {
        asked_ns: u64,
    },
    Headroom {
        asked_ns: u64,
        headroom: Headroom,
    },
    /// To the catalog's leader, after a heartbeat: the sender's round trips in milliseconds, by node id.
    RoundTrips(SortedMap<u64, u64>),
    /// From a [former voter](crate::membership::former_voter) to the catalog's leader.
    AskSnapshotHead,
    SnapshotHead(crate::membership::former_voter::SnapshotHead),
    /// From a node with [background work](crate::reports::background) to all nodes.
    AskLatency,
    Latency(LatencyReport),
    /// [`Message::Join`] for a gateway.
    JoinGateway {
        member: Member,
        ticket: u128,
    },
    /// From a voter to the catalog's leader of `term`: it last recognized an earlier leader `age_ns` ago, and its promises to those
    /// ended within `duration_ns` after that.
    EarlierPromise {
        term: u64,
        age_ns: u64,
        duration_ns: u64,
    },
    /// [`Message::SurveyReply`] from a node with replicas of disk keyspaces, whose figures it lists by group.
    SurveyReplyWithResidency {
        id: u64,
        replicas: Vec<ReplicaStatus>,
        residency: Vec<(u64, ResidencyFigures)>,
    },
    /// [`Message::SurveyReplyWithResidency`] from a node with replicas that have stopped.
    SurveyReplyWithStops {
        id: u64,
        replicas: Vec<ReplicaStatus>,
        residency: Vec<(u64, ResidencyFigures)>,
        stops: Vec<StoppedEntry>,
    },
    /// From a [stopped](crate::stops) replica to the members of its group.
    StoppedAt {
        group: u64,
        entry: EntryId,
    },
    /// The answer of a member that has applied that entry.
    Applied {
        group: u64,
        index: u64,
    },
    /// Between a node whose lease on the catalog is running out and its witnesses.
    Comparison(crate::leases::renewal::Comparison),
    /// From a node with search indexes to all nodes.
    Builds(BuildReport),
    /// [`Message::SurveyReplyWithStops`] if the expiry of a key has stopped a replica. Each entry comes with the number of its key.
    SurveyReplyWithExpiries {
        id: u64,
        replicas: Vec<ReplicaStatus>,
        residency: Vec<(u64, ResidencyFigures)>,
        stops: Vec<(StoppedEntry, Option<u64>)>,
    },
    /// [`Message::StoppedAt`] from a replica that cannot reload. It is answered even if the entry was refused.
    StrandedAt {
        group: u64,
        index: u64,
    },
    /// From a replica with damaged values, which exist from cluster version 6 on.
    Damaged(Inquiry),
    /// The answer of a member.
    Soundness(Inquiry, keypact_router::replica::Soundness),
    /// [`Message::AskLatency`] from a node whose last reports all came from nodes under a light load.
    AskLatencyUnderLightLoad,
    /// [`Message::Latency`] from a node under a light load.
    LatencyUnderLightLoad(LatencyReport),
    /// From the catalog's leader to a node whose replicas of these groups are joining.
    AskHeldBytes(Vec<u64>),
    /// The answer: each group with the size of the data that its replica has so far.
    HeldBytes(Vec<(u64, u64)>),
}

/// From a damaged replica to the other members of this version of its group. Only one that has applied `index` answers.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Inquiry {
    pub(crate) group: u64,
    pub(crate) version: u64,
    pub(crate) index: u64,
    /// Nothing but an inspection is missing for the rebuild.
    pub(crate) needs_proof: bool,
}

impl Message {
    pub(crate) fn send(&self, cx: &mut Services<'_>, to: NodeId) {
        let bytes = postcard::to_vec(self).expect("a vector takes any length");
        let is_bulk = bytes.len() > CONTROL_BYTES_MAX
            || matches!(self, Message::Entries { .. } | Message::Snapshot { .. });
        cx.send(to, if is_bulk { Traffic::Bulk } else { Traffic::Control }, Bytes::from(bytes));
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Message> {
        postcard::from_bytes(bytes).ok()
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Heartbeat {
    pub(crate) incarnation: u64,
    pub(crate) location: Location,
    /// The node is shutting down, and is to get no new replica or leadership.
    pub(crate) is_leaving: bool,
    pub(crate) catalog_index: u64,
    /// The catalog revision whose replicas this node has started.
    pub(crate) started_revision: u64,
    /// The target of the running split, once this node's replicas have applied all of the copy.
    #[serde(with = "repr")]
    pub(crate) copied_split: Option<GroupId>,
    /// Some or all of the groups that this node leads.
    pub(crate) led: Vec<LedGroup>,
}

/// A group as its leader sees it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct LedGroup {
    #[serde(with = "repr")]
    pub(crate) group: GroupId,
    pub(crate) term: u64,
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
    /// Requests since the replica started.
    pub(crate) operations: u64,
    /// Raft: the descriptor version whose staying replicas are exactly the committed voters.
    pub(crate) settled_version: Option<u64>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ReplicaStatus {
    #[serde(with = "repr")]
    pub(crate) group: GroupId,
    pub(crate) role: String,
    /// Whether it accepts writes.
    pub(crate) leads: bool,
    pub(crate) term: u64,
    pub(crate) applied: u64,
    pub(crate) staleness_ms: Option<u64>,
    pub(crate) chain_position: Option<u64>,
    /// Gossip: the number of events held of each writer.
    pub(crate) events: SortedMap<u64, u64>,
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
}

/// A report from, or an order for, one generation of a replica.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Envelope {
    #[serde(with = "repr")]
    pub(crate) group: GroupId,
    #[serde(with = "repr")]
    pub(crate) generation: Incarnation,
    #[serde(with = "repr")]
    pub(crate) bytes: Bytes,
}

/// Reports this node's round trips to the catalog's leader, unless it has no region and only close peers.
pub(crate) fn send_round_trips(cx: &mut Services<'_>, leader: NodeId) {
    let peers = cx.peers();
    let has_region = !cx.options().location.region().is_empty();
    if cx.catalog().supports(Feature::Distances) && (has_region || peers.farthest_ms(peers.others()) > 0) {
        Message::RoundTrips(peers.settled_round_trips_ms().collect()).send(cx, leader);
    }
}

/// Sends what a node lacks that has applied the catalog up to `known_index`, and returns the number of messages. `snapshot` keeps the
/// encoded catalog for further receivers.
pub(crate) fn send_catalog(
    cx: &mut Services<'_>,
    to: NodeId,
    known_index: u64,
    snapshot: &mut Option<Vec<Bytes>>,
) -> u32 {
    if let Some(entries) = cx.catalog().history().after(known_index) {
        Message::Entries { first_index: known_index + 1, entries }.send(cx, to);
        return 1;
    }
    let index = cx.catalog().applied_index();
    let chunks = snapshot.get_or_insert_with(|| CatalogWriter::new(cx.catalog()).collect());
    let count = chunks.len() as u32;
    for (chunk, bytes) in (0..).zip(chunks.iter().cloned()) {
        Message::Snapshot { index, chunk, count, bytes }.send(cx, to);
    }
    count
}

/// Sends envelopes in as few messages as fit the control connection.
pub(crate) fn send_batched(
    cx: &mut Services<'_>,
    to: NodeId,
    envelopes: Vec<Envelope>,
    wrap: fn(Vec<Envelope>) -> Message,
) {
    let mut batch = Vec::new();
    let mut bytes = 0;
    for envelope in envelopes {
        let size = envelope.bytes.len() + size_of::<Envelope>();
        if bytes + size > BATCH_BYTES && !batch.is_empty() {
            wrap(core::mem::take(&mut batch)).send(cx, to);
            bytes = 0;
        }
        bytes += size;
        batch.push(envelope);
    }
    if !batch.is_empty() {
        wrap(batch).send(cx, to);
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// The arguments of a `KEYSPACE` command, from the subcommand on.
    Command(Vec<Vec<u8>>),
    /// Creates this database with the default policy, unless it exists.
    Database(u8),
    /// An encoded change of the catalog's records.
    Records(#[serde(with = "repr")] Bytes),
    /// Creates this keyspace, unless it exists.
    System(System),
    /// Waits for the end of this `KEYSPACE CREATE`, which was sent to an earlier leader.
    ResumeCreate(Vec<Vec<u8>>),
    /// Changes nothing. The response's index covers every change that was committed before the request.
    Confirm,
    /// `SWAPDB`.
    Swap([u8; 2]),
    /// `FOLLOWER FENCE`.
    Fence(NewEpoch),
    /// Replaces the sender's copy of a group by an empty one, if the group's descriptor still has this version.
    Rebuild { group: u64, version: u64 },
}

impl Request {
    /// Whether it makes a change that a client has asked for. The others read, or do the nodes' own work.
    pub(crate) fn is_client_write(&self) -> bool {
        match self {
            Request::Command(words) => {
                let subcommand = words.first().map(|word| word.to_ascii_lowercase());
                !matches!(subcommand.as_deref(), Some(b"losses" | b"moves" | b"nodes"))
            }
            Request::Records(entry) => {
                let is_condition = |change: &RecordChange| {
                    matches!(change, RecordChange::Expect { .. } | RecordChange::ExpectValue { .. })
                };
                Update::decode_records(entry).is_some_and(|changes| !changes.iter().all(is_condition))
            }
            Request::ResumeCreate(_) | Request::Swap(_) | Request::Fence(_) => true,
            Request::Confirm | Request::Database(_) | Request::System(_) | Request::Rebuild { .. } => false,
        }
    }

    /// Time beyond the command timeout. A fence may wait for a lease, and each group of a wide new keyspace must start and elect a leader.
    pub(crate) fn extra_ms(&self) -> u64 {
        if matches!(self, Request::Fence(_)) {
            return Followers::TOOL_LEASE_NS / crate::controller::MILLISECOND_NS;
        }
        let (Request::Command(words) | Request::ResumeCreate(words)) = self else { return 0 };
        if !words.first().is_some_and(|word| word.eq_ignore_ascii_case(b"create")) {
            return 0;
        }
        let options: Vec<&[u8]> = words.iter().skip(2).map(Vec::as_slice).collect();
        let options = Options::parse(&options).ok().filter(|options| !options.has("ADOPT"));
        options.and_then(|options| options.create().ok()).map_or(0, |policy| {
            u64::from(policy.partitions.saturating_sub(NARROW_PARTITIONS_MAX)) * EXTRA_MS_PER_PARTITION
        })
    }
}
