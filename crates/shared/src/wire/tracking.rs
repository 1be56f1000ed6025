//! The messages by which a node with tracking clients learns of changed keys. They need `Feature::Tracking`.

use keypact_support::blob::Blob;
use serde::{Deserialize, Serialize};

/// The ids of a client's node and session.
pub type Writer = (u64, u64);

/// Identifies a stream of reports. Each side draws its number, so a restart of either begins another stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StreamId {
    pub subscription: u64,
    pub serial: u64,
}

/// What a replica tells a subscribed node about its group. New variants go at the end.
#[derive(Debug, Serialize, Deserialize)]
pub enum Event {
    /// Concerns no group.
    Heartbeat,
    /// From now on the sender reports every change of the group.
    Begin,
    End,
    /// Each key with the client that changed it, if that is known.
    Changed(Vec<(Blob, Option<Writer>)>),
    /// Any key of the group may have changed.
    Unknown,
    /// `FLUSHDB` or `FLUSHALL` removed its keys.
    Flushed,
    /// A script of one of the subscriber's clients has read these keys.
    Read {
        session: u64,
        keys: Vec<Blob>,
    },
    /// From now on the sender, which does not lead the group, reports every change of its own replica.
    BeginCopy,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Report {
    pub stream: StreamId,
    /// Counts the stream's reports from 0, so that a lost one is noticed.
    pub sequence: u64,
    pub group: u64,
    pub event: Event,
}
