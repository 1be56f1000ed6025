//! The bytes of a connection between nodes, which the main thread or an I/O thread decodes.

pub(crate) mod compression;
pub(crate) mod frame;
pub(crate) mod frame_reader;

use std::fmt;

use keypact_node::Traffic;
use keypact_protocol::NodeId;

/// Names one connection; a later one to the same peer has another number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LinkId {
    pub(super) peer: NodeId,
    pub(super) traffic: Traffic,
    pub(crate) number: u64,
}

/// Why a peer was cut off.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Cut {
    /// Not our protocol at all.
    NotAPeer,
    /// No version in common.
    Version,
    /// Another cluster.
    Cluster,
    /// Not among the members, or not the one that was dialled.
    Stranger,
    /// An incarnation that has ended, or was not admitted.
    Incarnation,
    /// It does not know the secret.
    Secret,
    /// It took too long, or hung up.
    Silent,
    /// Too many handshakes are in flight.
    Busy,
    /// A frame over the limit.
    FrameTooLong,
    /// A message that can't be decoded.
    BadMessage,
    /// The peer refused us; it says why in its own log.
    Refused,
    /// Its directory has lost records that it had synced.
    Fenced,
    /// The TLS handshake failed.
    Tls,
}

impl Cut {
    pub(crate) const ALL: [Cut; 13] = [
        Cut::NotAPeer,
        Cut::Version,
        Cut::Cluster,
        Cut::Stranger,
        Cut::Incarnation,
        Cut::Secret,
        Cut::Silent,
        Cut::Busy,
        Cut::FrameTooLong,
        Cut::BadMessage,
        Cut::Refused,
        Cut::Fenced,
        Cut::Tls,
    ];

    /// Its name in metrics.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Cut::NotAPeer => "not-a-peer",
            Cut::Version => "version",
            Cut::Cluster => "cluster",
            Cut::Stranger => "stranger",
            Cut::Incarnation => "incarnation",
            Cut::Secret => "secret",
            Cut::Silent => "silent",
            Cut::Busy => "busy",
            Cut::FrameTooLong => "frame-too-long",
            Cut::BadMessage => "bad-message",
            Cut::Refused => "refused",
            Cut::Fenced => "fenced",
            Cut::Tls => "tls",
        }
    }
}

impl fmt::Display for Cut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Cut::NotAPeer => "it does not use the peer protocol, or uses TLS while this node does not",
            Cut::Version => {
                "its release and this node's have no cluster version in common; upgrade the older of the two"
            }
            Cut::Cluster => "it belongs to another cluster",
            Cut::Stranger => "it is not the expected member",
            Cut::Incarnation => "its incarnation was removed or replaced",
            Cut::Secret => "it does not know the cluster's secret",
            Cut::Silent => "it did not finish the handshake in time",
            Cut::Busy => "too many handshakes are in progress",
            Cut::FrameTooLong => "it sent a frame over the limit",
            Cut::BadMessage => "it sent a message that can't be decoded",
            Cut::Refused => "it refused this node; see its log",
            Cut::Tls => "the TLS handshake failed; all nodes need certificates from a trusted CA",
            Cut::Fenced => "it is fenced, because its directory has lost records that it had synced",
        })
    }
}
