//! How many subscribers the distant nodes have, so that `PUBLISH` and `PUBSUB` can count them without asking.
//!
//! Each node sends each distant peer a numbered stream of updates: its whole table in pages, and every change. Counts are absolute, so pages
//! and changes can interleave. A peer that sees a gap asks for a new stream. Delivery never depends on these counts.

use std::collections::BTreeMap;

use bytes::Bytes;
use keypact_data::internal::glob::Budget;
use keypact_protocol::NodeId;
use keypact_router::Services;
use keypact_shared::api::io::Traffic;
use keypact_shared::env::notices::Notice;
use keypact_shared::interpreters::SubscriptionKind as Kind;
use keypact_support::repr;
use keypact_support::sorted::SortedMap;
use keypact_support::units::MS;
use serde::{Deserialize, Serialize};

use super::distance::shares_census;
use super::subscriptions::{KINDS, Subscriptions, weight};
use crate::command::tag;

/// The first byte of every message. No other message of the session module begins with it.
const MARK: u8 = 0x7e;
/// The period of empty updates, which expose the loss of the last one.
const HEARTBEAT_NS: u64 = 500 * MS;
const PAGE_INTERVAL_NS: u64 = 5 * MS;
/// An update is full at this weight.
const UPDATE_BYTES: usize = 128 << 10;
/// Longer channels and patterns are not counted.
const NAME_BYTES_MAX: usize = 16 << 10;
/// The weight of the names that are kept of one peer. Further ones are not counted.
const MIRROR_BYTES_MAX: usize = 128 << 20;

#[derive(Clone, Serialize, Deserialize)]
struct Count {
    kind: usize,
    #[serde(with = "repr")]
    name: Bytes,
    subscribers: u32,
}

/// These need `Feature::RegionalWork`. New variants go at the end.
#[derive(Serialize, Deserialize)]
enum Message {
    /// Number 0 begins a stream.
    Update {
        stream: u64,
        number: u64,
        counts: Vec<Count>,
    },
    Restart {
        stream: u64,
    },
}

impl Message {
    fn send(&self, cx: &mut Services<'_>, to: NodeId) {
        let bytes = postcard::to_vec(&(MARK, self)).expect("encoding into memory cannot fail");
        cx.send(to, Traffic::Bulk, bytes.into());
    }
}

/// The updates for one peer.
struct Stream {
    id: u64,
    sent: u64,
    /// Where the next page begins; `None` after the last.
    cursor: Option<(Kind, Bytes)>,
}

impl Stream {
    fn send(&mut self, cx: &mut Services<'_>, to: NodeId, counts: Vec<Count>) {
        Message::Update { stream: self.id, number: self.sent, counts }.send(cx, to);
        self.sent += 1;
    }

    fn next_page(&mut self, subscriptions: &Subscriptions) -> Vec<Count> {
        let Some((kind, first)) = self.cursor.take() else { return Vec::new() };
        let mut names = subscriptions.names_from(kind, &first);
        let page = take_counts(subscriptions, &mut names);
        self.cursor = names.next();
        page
    }
}

/// Takes as many names as fit one update.
fn take_counts(subscriptions: &Subscriptions, names: &mut impl Iterator<Item = (Kind, Bytes)>) -> Vec<Count> {
    let mut counts = Vec::new();
    let mut bytes = 0;
    while bytes < UPDATE_BYTES
        && let Some((kind, name)) = names.next()
    {
        bytes += weight(&name);
        if name.len() <= NAME_BYTES_MAX {
            counts.push(Count {
                kind: kind as usize,
                subscribers: subscriptions.subscribers(kind, &name) as u32,
                name,
            });
        }
    }
    counts
}

/// One peer's numbers of subscribers, by [`Kind`] and name.
#[derive(Default)]
pub(super) struct Mirror {
    /// The stream and number of the next update.
    expected: (u64, u64),
    counts: [BTreeMap<Bytes, u32>; KINDS.len()],
    bytes: usize,
}

impl Mirror {
    fn set(&mut self, Count { kind, name, subscribers }: Count) {
        let Some(counts) = self.counts.get_mut(kind) else { return };
        self.bytes -= counts.remove(&name).map_or(0, |_| weight(&name));
        if subscribers > 0 && self.bytes < MIRROR_BYTES_MAX {
            self.bytes += weight(&name);
            counts.insert(name, subscribers);
        }
    }

    pub(super) fn names(&self, kind: Kind) -> impl Iterator<Item = &[u8]> {
        self.counts[kind as usize].keys().map(|name| &name[..])
    }

    pub(super) fn subscribers(&self, kind: Kind, name: &[u8]) -> u32 {
        self.counts[kind as usize].get(name).copied().unwrap_or(0)
    }

    /// How many subscriptions match a message. O(patterns).
    fn receivers(&self, kind: Kind, channel: &[u8]) -> u32 {
        let patterns =
            self.counts[Kind::Pattern as usize].iter().take_while(|_| !matches!(kind, Kind::Shard));
        let matching =
            patterns.filter(|(pattern, _)| Budget::default().matches(pattern, channel) == Ok(true));
        matching.map(|(_, count)| *count).fold(self.subscribers(kind, channel), u32::saturating_add)
    }
}

#[derive(Default)]
pub(super) struct Census {
    streams: SortedMap<NodeId, Stream>,
    mirrors: SortedMap<NodeId, Mirror>,
    streams_begun: u64,
}

impl Census {
    /// What is known of these peers. Nothing is kept of one that is down.
    pub(super) fn of(&self, peers: &[NodeId]) -> impl Iterator<Item = &Mirror> {
        peers.iter().filter_map(|peer| self.mirrors.get(peer))
    }

    /// The receivers that a message is expected to have at these peers.
    pub(super) fn receivers(&self, peers: &[NodeId], kind: Kind, channel: &[u8]) -> u32 {
        self.of(peers).map(|mirror| mirror.receivers(kind, channel)).fold(0, u32::saturating_add)
    }

    /// Returns whether the notice was meant for the census alone.
    pub(super) fn notice(
        &mut self,
        cx: &mut Services<'_>,
        subscriptions: &Subscriptions,
        notice: &Notice,
    ) -> bool {
        match notice {
            Notice::Timer(tag::CENSUS) => self.tick(cx, subscriptions),
            Notice::Message { from, bytes } if bytes.first() == Some(&MARK) => {
                if let Ok(message) = postcard::from_bytes(&bytes[1..]) {
                    self.receive(cx, *from, message);
                }
            }
            Notice::Unreachable(peer) => {
                self.mirrors.remove(peer);
                return false;
            }
            Notice::Start | Notice::CatalogChanged => {
                self.tick(cx, subscriptions);
                return false;
            }
            _ => return false,
        }
        true
    }

    /// Tells the distant peers of the subscriptions that have changed in this batch.
    pub(super) fn send_changes(&mut self, cx: &mut Services<'_>, subscriptions: &Subscriptions) {
        let mut names = subscriptions.changed().iter().cloned();
        while names.len() > 0 && !self.streams.is_empty() {
            let counts = take_counts(subscriptions, &mut names);
            self.streams.iter_mut().for_each(|(peer, stream)| stream.send(cx, *peer, counts.clone()));
        }
    }

    fn tick(&mut self, cx: &mut Services<'_>, subscriptions: &Subscriptions) {
        let mut peers: Vec<NodeId> = cx.peers().others().filter(|peer| shares_census(cx, *peer)).collect();
        if !peers.is_empty() {
            cx.set_timer(tag::CENSUS, cx.now_ns() + HEARTBEAT_NS);
        }
        peers.retain(|peer| cx.peers().is_alive(*peer));
        self.streams.retain(|peer, _| peers.contains(peer));
        self.mirrors.retain(|peer, _| peers.contains(peer));
        for peer in peers {
            let stream = self.streams.entry(peer).or_insert_with(|| {
                self.streams_begun += 1;
                Stream {
                    id: cx.boot_id().wrapping_add(self.streams_begun),
                    sent: 0,
                    cursor: Some((Kind::Channel, Bytes::new())),
                }
            });
            if cx.queued_bytes(peer) < UPDATE_BYTES {
                let page = stream.next_page(subscriptions);
                stream.send(cx, peer, page);
            }
            if stream.cursor.is_some() {
                cx.set_timer(tag::CENSUS, cx.now_ns() + PAGE_INTERVAL_NS);
            }
        }
    }

    fn receive(&mut self, cx: &mut Services<'_>, from: NodeId, message: Message) {
        match message {
            Message::Update { stream, number, counts } => {
                let mirror = self.mirrors.entry(from).or_default();
                if number == 0 {
                    *mirror = Mirror::default();
                } else if mirror.expected != (stream, number) {
                    return Message::Restart { stream }.send(cx, from);
                }
                mirror.expected = (stream, number + 1);
                counts.into_iter().for_each(|count| mirror.set(count));
            }
            Message::Restart { stream } => self.streams.retain(|peer, it| (*peer, it.id) != (from, stream)),
        }
        if !self.streams.contains_key(&from) {
            cx.set_timer_no_later(tag::CENSUS, cx.now_ns() + PAGE_INTERVAL_NS);
        }
    }
}
