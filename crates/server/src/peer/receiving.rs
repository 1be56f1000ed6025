//! Takes the frames that have arrived from peers.

use std::io;

use bytes::BytesMut;
use keypact_node::Event;

use super::link::Links;
use crate::io_threads::{Reports, Status};
use crate::wire::frame::Frame;
use crate::wire::{Cut, LinkId};

impl Links {
    pub(crate) fn decrypt(
        &mut self,
        id: LinkId,
        records: &mut BytesMut,
        input: &mut BytesMut,
    ) -> io::Result<()> {
        let session = self.link(id).and_then(|link| link.tls.as_mut());
        session.ok_or(io::ErrorKind::NotConnected)?.decrypt(records, input).map(|()| records.clear())
    }

    pub(crate) fn count_input(&mut self, id: LinkId, bytes: usize) {
        self.figures.bytes_in += bytes as u64;
        if let Some(link) = self.link(id) {
            link.silent_ms = 0;
        }
    }

    pub(crate) fn cut_link(&mut self, id: LinkId, cut: Cut, inbox: &mut Vec<Event>) {
        self.cut(&id.peer.to_string(), cut, None);
        self.fail(id, &cut, inbox);
    }

    /// The frames of a connection that was reset are dropped: the node already knows that they are lost.
    #[inline]
    pub(crate) fn on_frame(&mut self, id: LinkId, frame: Frame, inbox: &mut Vec<Event>) {
        let Some(link) = self.link(id) else { return };
        match frame {
            Frame::Probe(synced) if let Some(position) = &link.position => position.announce(synced),
            Frame::Probe(_) => self.cut_link(id, Cut::BadMessage, inbox),
            Frame::DiskFull(refusal) => self.set_peer_refusal(id, refusal),
            Frame::Compressed => {}
            Frame::Message(message) => {
                self.figures.messages_in += message.message_count() as u64;
                inbox.push(Event::Peer { from: id.peer, frame: message });
            }
        }
    }

    /// Drains the peers' share of `reports`.
    pub(crate) fn take_reports(&mut self, reports: &mut Reports, inbox: &mut Vec<Event>) {
        for (id, frame) in reports.frames.drain(..) {
            match frame {
                Ok(frame) => self.on_frame(id, frame, inbox),
                Err(cut) => self.cut_link(id, cut, inbox),
            }
        }
        for (id, status) in reports.peers.drain(..) {
            let Some(channel) = self.link(id).and_then(|link| link.socket.channel()) else {
                continue;
            };
            match status {
                Status::Received { bytes, weight, .. } => {
                    channel.credit(weight);
                    self.count_input(id, bytes);
                }
                Status::Written { bytes, is_blocked } => {
                    channel.on_written(bytes, is_blocked);
                    self.mark_writable(id);
                }
                Status::HungUp => {}
                Status::Ended(reason) | Status::Broken(reason) => self.fail(id, &reason, inbox),
            }
        }
    }
}
