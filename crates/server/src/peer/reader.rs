//! The receiving half of a peer connection: socket, TLS, decompression, frames.

use std::io;

use bytes::BytesMut;
use keypact_node::Event;
use keypact_storage::PeerPosition;
use tokio::net::tcp::OwnedReadHalf;

use super::Cut;
use super::compression::{self, Decompressor};
use super::delay::Delayed;
use super::frame::{self, Frame};
use super::link::LinkId;
use crate::runtime::{Core, Engine};

/// The read buffer grows by this much.
const READ_BYTES: usize = 64 << 10;
/// Less spare capacity than this is not worth a read.
const READ_BYTES_MIN: usize = 8 << 10;
/// A reader lets other tasks run after this many bytes.
const READ_TURN_BYTES: usize = 2 << 20;
/// A frame counts as this many bytes more, for the time that the node takes to handle it.
const FRAME_WEIGHT_BYTES: usize = 1 << 10;
/// A decompressed byte counts as this many.
const EXPANSION_WEIGHT: usize = READ_TURN_BYTES / compression::TURN_BYTES;

#[derive(Default)]
struct Input {
    frames: BytesMut,
    decompressor: Option<Decompressor>,
}

impl Input {
    /// Where received bytes go, once they are decrypted.
    fn plaintext(&mut self) -> &mut BytesMut {
        self.decompressor.as_mut().map_or(&mut self.frames, |decompressor| &mut decompressor.blocks)
    }
}

impl Engine {
    /// Reads frames until the connection ends, and returns why it did.
    pub(super) async fn read_link(
        &self,
        id: LinkId,
        read: OwnedReadHalf,
        is_encrypted: bool,
        position: Option<PeerPosition>,
    ) -> String {
        let (mut read, mut input, mut turn_bytes) = (Delayed::new(read), Input::default(), 0);
        let mut records = BytesMut::with_capacity(if is_encrypted { READ_BYTES } else { 0 });
        // Frames come first, because some may have arrived with the TLS handshake.
        loop {
            if is_encrypted
                && let Err(error) = self.core.borrow_mut().decrypt(id, &mut records, input.plaintext())
            {
                return error.to_string();
            }
            let taken = self.core.borrow_mut().take_frames(id, &mut input, position.as_ref());
            turn_bytes += match taken {
                Ok(weight_bytes) => weight_bytes,
                Err(cut) => {
                    self.core.borrow_mut().world.links.cut(&id.peer.to_string(), cut, None);
                    return cut.to_string();
                }
            };
            if !self.core.borrow().inbox.is_empty() {
                self.touch();
            }
            if turn_bytes >= READ_TURN_BYTES {
                turn_bytes = 0;
                tokio::task::yield_now().await;
            }
            if input.decompressor.as_ref().is_some_and(Decompressor::has_block) {
                continue;
            }
            let plaintext = input.plaintext();
            // Growing would move a large frame whose last bytes still fit.
            let spare = plaintext.capacity() - plaintext.len();
            if spare == 0 || (spare < READ_BYTES_MIN && plaintext.len() < READ_BYTES) {
                plaintext.reserve(READ_BYTES);
            }
            let delay = self.core.borrow().simulated_delay(id.peer);
            let bytes = match read.read(if is_encrypted { &mut records } else { plaintext }, delay).await {
                Ok(0) => return "closed by the peer".to_owned(),
                Ok(bytes) => bytes,
                Err(error) => return error.to_string(),
            };
            turn_bytes += bytes;
            self.core.borrow_mut().world.links.figures.bytes_in += bytes as u64;
        }
    }
}

impl Core {
    fn decrypt(&mut self, id: LinkId, records: &mut BytesMut, input: &mut BytesMut) -> io::Result<()> {
        let session = self.world.links.link(id).and_then(|link| link.tls.as_mut());
        session.ok_or(io::ErrorKind::NotConnected)?.decrypt(records, input).map(|()| records.clear())
    }

    /// Expands at most one block. Returns what the work counts toward [`READ_TURN_BYTES`].
    fn take_frames(
        &mut self,
        id: LinkId,
        input: &mut Input,
        position: Option<&PeerPosition>,
    ) -> Result<usize, Cut> {
        let (links, Input { frames, decompressor }) = (&mut self.world.links, input);
        if let Some(link) = links.link(id) {
            link.silent_ms = 0;
        }
        let expanded = decompressor.as_mut().map_or(Ok(0), |decompressor| decompressor.expand(frames))?;
        let mut weight_bytes = EXPANSION_WEIGHT * expanded;
        while let Some(frame) = frame::next(frames, self.limits.frame_bytes)? {
            match frame {
                Frame::Probe(synced) => position.ok_or(Cut::BadMessage)?.announce(synced),
                Frame::DiskFull(refusal) => links.set_peer_refusal(id, refusal),
                Frame::Compressed if decompressor.is_some() => return Err(Cut::BadMessage),
                Frame::Compressed => *decompressor = Some(Decompressor::new(std::mem::take(frames))),
                Frame::Message(message) => {
                    links.figures.messages_in += 1;
                    weight_bytes += FRAME_WEIGHT_BYTES;
                    self.inbox.push(Event::Peer { from: id.peer, frame: message });
                }
            }
        }
        Ok(weight_bytes)
    }
}
