//! The task that reads one connection to a peer on the main thread.

use bytes::BytesMut;
use tokio::net::tcp::OwnedReadHalf;

use crate::peer::delay::{Delayed, simulated_delay};
use crate::runtime::{Engine, Parts};
use crate::wire::LinkId;
use crate::wire::frame::Frame;
use crate::wire::frame_reader::{FrameReader, READ_BYTES, READ_TURN_BYTES};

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
