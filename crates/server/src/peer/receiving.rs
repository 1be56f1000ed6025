//! Turns the frames that peers send into events for the node, whether a task of the main thread or an I/O thread has read them.

use std::io;

use bytes::BytesMut;
use keypact_node::Event;
use tokio::net::tcp::OwnedReadHalf;

use super::Cut;
use super::delay::{Delayed, simulated_delay};
use super::frame::Frame;
use super::frame_reader::{FrameReader, READ_BYTES, READ_TURN_BYTES};
use super::link::{LinkId, Links};
use crate::io_threads::{Reports, Status};
use crate::runtime::{Engine, Parts};

impl Engine {
    /// Reads frames until the connection ends, and returns why it did.
    pub(super) async fn read_link(&self, id: LinkId, read: OwnedReadHalf, is_encrypted: bool) -> String {
        let mut reader = FrameReader::new(self.core.borrow().setup.limits.frame_bytes);
        let (mut read, mut turn_bytes) = (Delayed::new(read), 0);
        let mut records = BytesMut::with_capacity(if is_encrypted { READ_BYTES } else { 0 });
        // Frames come first, because some may have arrived with the TLS handshake.
        loop {
            if is_encrypted
                && let Err(error) =
                    self.core.borrow_mut().io_mut().links.decrypt(id, &mut records, reader.plaintext())
            {
                return error.to_string();
            }
            turn_bytes += match reader.decode(|frame| self.deliver_frame(id, frame)) {
                Ok(weight_bytes) => weight_bytes,
                Err(cut) => {
                    let core = &mut *self.core.borrow_mut();
                    let Parts { io, inbox, .. } = core.parts();
                    io.links.cut_link(id, cut, inbox);
                    return cut.to_string();
                }
            };
            if !self.core.borrow().front.host.inbox.is_empty() {
                self.touch();
            }
            if turn_bytes >= READ_TURN_BYTES {
                turn_bytes = 0;
                tokio::task::yield_now().await;
            }
            if reader.has_block() {
                continue;
            }
            reader.make_room();
            let delay = simulated_delay(
                &self.core.borrow().front.host.node,
                &self.core.borrow().setup.options,
                id.peer,
            );
            let bytes =
                match read.read(if is_encrypted { &mut records } else { reader.plaintext() }, delay).await {
                    Ok(0) => return "closed by the peer".to_owned(),
                    Ok(bytes) => bytes,
                    Err(error) => return error.to_string(),
                };
            turn_bytes += bytes;
            self.core.borrow_mut().io_mut().links.count_input(id, bytes);
        }
    }

    #[inline]
    fn deliver_frame(&self, id: LinkId, frame: Frame) {
        let core = &mut *self.core.borrow_mut();
        let Parts { io, inbox, .. } = core.parts();
        io.links.on_frame(id, frame, inbox);
    }
}

impl Links {
    fn decrypt(&mut self, id: LinkId, records: &mut BytesMut, input: &mut BytesMut) -> io::Result<()> {
        let session = self.link(id).and_then(|link| link.tls.as_mut());
        session.ok_or(io::ErrorKind::NotConnected)?.decrypt(records, input).map(|()| records.clear())
    }

    fn count_input(&mut self, id: LinkId, bytes: usize) {
        self.figures.bytes_in += bytes as u64;
        if let Some(link) = self.link(id) {
            link.silent_ms = 0;
        }
    }

    fn cut_link(&mut self, id: LinkId, cut: Cut, inbox: &mut Vec<Event>) {
        self.cut(&id.peer.to_string(), cut, None);
        self.fail(id, &cut, inbox);
    }

    /// The frames of a connection that was reset are dropped: the node already knows that they are lost.
    #[inline]
    fn on_frame(&mut self, id: LinkId, frame: Frame, inbox: &mut Vec<Event>) {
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
