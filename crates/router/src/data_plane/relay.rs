//! Connects the [overlay](keypact_shared::peers::overlay) to the rest of the node.

use bytes::Bytes;
use keypact_catalog::Feature;
use keypact_protocol::{NodeId, Wire};
use keypact_shared::api::io::{LogLevel, Traffic};
use keypact_shared::env::Env;
use keypact_shared::env::notices::Notice;
use keypact_shared::peers::overlay::Change;
use keypact_shared::wire::overlay::{Envelope, OverlayFrame};
use keypact_shared::wire::{Frame, PeerFrame, Signal};

use super::DataPlane;

const CONSEQUENCE_OF_LOSS: &str = "commands in flight are resent or answered with UNCERTAIN";

impl DataPlane {
    /// Takes a frame that has arrived on the direct link to `from`.
    #[inline]
    pub fn receive_from_link(&mut self, from: NodeId, frame: Frame, env: &mut Env<'_>) {
        let overlay = env.shared.peers.overlay_mut();
        if matches!(
            frame,
            Frame::Signal(Signal::Ping { .. } | Signal::TimedPing { .. })
                | Frame::Overlay(OverlayFrame::Table(_))
        ) {
            overlay.heard_directly(from, env.context.now_ns);
        }
        match frame {
            Frame::Timed(time, frame) => {
                env.shared.peers.clock.observe(from, time, env.context);
                self.receive_from_link(from, frame.0, env)
            }
            Frame::Overlay(_) if !Feature::Relaying.is_in(env.shared.options.highest_version) => {}
            Frame::Overlay(OverlayFrame::Table(table)) => {
                env.shared.peers.overlay_mut().receive_table(from, table, false, env.context.now_ns)
            }
            Frame::Overlay(OverlayFrame::Relayed(envelope, bytes)) => {
                self.receive_relayed(envelope, bytes, env)
            }
            Frame::Forward { .. } | Frame::Part(_) if env.shared.peers.overlay().ignores(from) => {
                env.shared.peers.overlay_mut().note_dropped_command(from)
            }
            Frame::EncodedBatch(batch) => {
                self.receive_from_link(from, Frame::Batch(batch.into_frames()), env)
            }
            Frame::Batch(frames) if env.shared.peers.overlay().ignores(from) => {
                frames.into_iter().for_each(|frame| self.receive_from_link(from, frame.0, env))
            }
            _ if env.shared.peers.overlay().ignores(from) => {}
            frame => self.receive(from, frame, env),
        }
    }

    #[cold]
    fn receive_relayed(&mut self, mut envelope: Envelope, bytes: Bytes, env: &mut Env<'_>) {
        if !envelope.remaining.is_empty() {
            let next = NodeId(envelope.remaining.remove(0));
            let traffic = if envelope.is_bulk { Traffic::Bulk } else { Traffic::Control };
            env.shared.peers.count_relayed_frame();
            return env.io.send(
                next,
                traffic,
                PeerFrame(Frame::Overlay(OverlayFrame::Relayed(envelope, bytes))),
            );
        }
        let origin = NodeId(envelope.origin);
        // The relay's roster may be behind, and admit a node that was removed or replaced.
        let member = env.shared.peers.roster().node(origin);
        if origin == env.id() || member.is_none_or(|member| member.incarnation != envelope.incarnation) {
            return;
        }
        match PeerFrame::decode(bytes) {
            Ok(PeerFrame(Frame::Overlay(OverlayFrame::Table(table)))) => {
                env.shared.peers.overlay_mut().receive_table(origin, table, true, env.context.now_ns)
            }
            Ok(PeerFrame(Frame::Timed(time, frame))) => {
                env.shared.peers.clock.observe(origin, time, env.context);
                self.receive(origin, frame.0, env)
            }
            Ok(PeerFrame(frame)) => self.receive(origin, frame, env),
            Err(error) => env.log(
                LogLevel::Warn,
                "peer",
                None,
                format!("a relayed frame of node {}: {error}", origin.0),
            ),
        }
    }

    /// The driver reports that a connection was made.
    pub fn on_link_opened(&mut self, peer: NodeId, env: &mut Env<'_>) {
        env.shared.peers.overlay_mut().heard_directly(peer, env.context.now_ns);
        self.on_peer_heard(peer, env);
    }

    /// The driver reports that the connections closed. That says nothing about a peer that is reached through a relay.
    pub fn on_link_closed(&mut self, peer: NodeId, env: &mut Env<'_>) {
        env.shared.peers.overlay_mut().closed(peer);
        if !env.shared.peers.overlay().relayed().contains_key(&peer) {
            self.on_peer_disconnected(peer, env);
        }
    }

    /// Chooses paths anew. `timeout_ns` is the longest silence of a peer that pings in every round.
    pub(super) fn update_routes(&mut self, timeout_ns: u64, env: &mut Env<'_>) {
        // A new node may need a relay to receive the catalog that states the version.
        let version = if env.shared.awaits_catalog() {
            env.shared.options.format
        } else {
            env.shared.catalog.version()
        };
        if !Feature::Relaying.is_in(version) {
            return;
        }
        for (peer, change) in env.shared.peers.update_routes(env.context.now_ns, timeout_ns) {
            log_change(peer, &change, env);
            if change != Change::Direct {
                env.send(peer, Traffic::Bulk, Frame::Overlay(OverlayFrame::PathChanged));
                env.shared.peers.ping(peer, env.context.wall_ms, env.io);
                self.on_frames_lost(peer, env);
            }
        }
        // The link may have healed just before the command came. Its sender would wait for the forwarding timeout.
        for peer in env.shared.peers.overlay_mut().take_owed_notices() {
            env.send(peer, Traffic::Bulk, Frame::Overlay(OverlayFrame::PathChanged));
        }
        // No connection is left whose closing would report these.
        for peer in env.shared.peers.lost_behind_relay() {
            self.on_peer_disconnected(peer, env);
        }
    }

    /// The peer reports a loss, of which this node may have seen no sign.
    pub(super) fn on_path_changed(&mut self, peer: NodeId, env: &mut Env<'_>) {
        let message =
            format!("node {} reports that messages may have been lost; {CONSEQUENCE_OF_LOSS}", peer.0);
        env.log(LogLevel::Warn, "peer", None, message);
        self.on_frames_lost(peer, env);
    }

    /// Stops waiting for what was in flight to or from a peer, instead of letting it time out. The protocols resend by themselves.
    pub(super) fn on_frames_lost(&mut self, peer: NodeId, env: &mut Env<'_>) {
        self.router.on_peer_lost(peer, &mut self.groups, env);
        env.notify_all(Notice::Unreachable(peer));
    }
}

fn log_change(peer: NodeId, change: &Change, env: &mut Env<'_>) {
    let peer = peer.0;
    let list = |relays: &[u64]| relays.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
    let (level, message) = match change {
        Change::Relayed(relays) => {
            let relays = list(relays);
            (LogLevel::Warn, format!("the link to node {peer} has failed; relaying through node {relays}"))
        }
        Change::Direct => (LogLevel::Info, format!("the link to node {peer} works again")),
        Change::FormerPathFailed(relays) => {
            let path = format!("the former path to node {peer} through node {}", list(relays));
            (LogLevel::Warn, format!("{path} has failed or changed; {CONSEQUENCE_OF_LOSS}"))
        }
    };
    env.log(level, "peer", None, message);
}
