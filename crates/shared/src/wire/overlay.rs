//! The frames of the [overlay](crate::peers::overlay).

use bytes::Bytes;
use keypact_catalog::CLUSTER_NODES_MAX;
use keypact_protocol::DecodeError;
use serde::{Deserialize, Serialize};

use super::message::{encode_head, take_head};

/// The most nodes between two others. Seven voters in a line need five.
pub const RELAYS_MAX: usize = 5;

/// Why a node does not use its direct link to a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LinkState {
    /// Nothing arrives from the peer, or nothing on its bulk connection.
    Silent,
    /// Frames arrive from the peer, but it reports that none reach it.
    OneWay,
    /// The link works again, but not yet for long enough.
    Recovering,
}

/// A peer that the sender does not reach directly.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Route {
    pub(crate) peer: u64,
    pub link: LinkState,
    /// The nodes that carry the sender's frames to the peer, in order. Empty if there is no path.
    pub(crate) relays: Vec<u64>,
}

/// A node's routing table. It reaches every member that is not listed directly.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Table {
    pub(crate) boot_id: u64,
    /// Increases within one boot, so that a delayed table does not replace a newer one.
    pub(crate) sequence: u64,
    pub(crate) routes: Vec<Route>,
}

impl Table {
    pub fn route(&self, peer: u64) -> Option<&Route> {
        self.routes.iter().find(|route| route.peer == peer)
    }
}

/// The source route of a relayed frame.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Envelope {
    pub origin: u64,
    /// The origin's incarnation, which the handshake would have checked on a direct link.
    pub incarnation: u64,
    /// The nodes after the receiver, ending with the destination. Empty at the destination.
    pub remaining: Vec<u64>,
    pub is_bulk: bool,
    /// See [`PeerFrame::is_reply`](super::PeerFrame::is_reply).
    pub is_reply: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum OverlayFrame {
    /// Also serves as the probe of a link or path.
    Table(Table),
    /// The sender has left a failed path to the receiver, and the frames that were on it are lost.
    PathChanged,
    /// An encoded frame for another node, or from one.
    Relayed(Envelope, #[serde(skip)] Bytes),
}

impl OverlayFrame {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        encode_head(self, out);
        if let OverlayFrame::Relayed(_, bytes) = self {
            out.extend_from_slice(bytes);
        }
    }

    pub(super) fn decode(mut bytes: Bytes) -> Result<OverlayFrame, DecodeError> {
        let is_bounded = |table: &Table| {
            table.routes.len() <= CLUSTER_NODES_MAX
                && table.routes.iter().all(|route| route.relays.len() <= RELAYS_MAX)
        };
        match take_head(&mut bytes)? {
            OverlayFrame::Relayed(envelope, _) if envelope.remaining.len() <= RELAYS_MAX => {
                Ok(OverlayFrame::Relayed(envelope, bytes))
            }
            OverlayFrame::Table(table) if is_bounded(&table) => Ok(OverlayFrame::Table(table)),
            OverlayFrame::PathChanged => Ok(OverlayFrame::PathChanged),
            _ => Err(DecodeError::new("routes within their limits")),
        }
    }
}
