//! Framing after the handshake: a little-endian `u32` length, then a node's message or a probe.

use bytes::{Buf, BytesMut};
use keypact_front::disk::Refusal;
use keypact_node::PeerFrame;
use keypact_protocol::{Lsn, Wire};

use super::Cut;

const LENGTH_BYTES: usize = 4;
/// First byte of a probe. No message of a node begins with it.
const PROBE: u8 = 0xf0;
/// First byte of [`Frame::DiskFull`].
const DISK_FULL: u8 = 0xf1;
/// The only byte of [`Frame::Compressed`].
const COMPRESSED: u8 = 0xf2;
/// For an incomplete frame, up to this multiple of what has arrived is reserved. A length alone allocates nothing.
const RESERVE_FACTOR: usize = 8;
/// After a frame of this size the read buffer is replaced, so that its memory is freed with the message.
const LARGE_FRAME_BYTES: usize = 1 << 20;

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "nearly all frames are the large variant")]
pub(crate) enum Frame {
    Message(PeerFrame),
    /// Shows that the connection works, and announces how far the sender's log is synced.
    Probe(Lsn),
    /// Whether the sender is short of disk space. Holds until the next one, or the end of the connection.
    DiskFull(Refusal),
    /// All that follows on this connection is [compressed](super::compression).
    Compressed,
}

pub(crate) fn encode_compressed(out: &mut Vec<u8>) {
    out.extend_from_slice(&1u32.to_le_bytes());
    out.push(COMPRESSED);
}

pub(crate) fn encode_disk_full(refusal: Refusal, out: &mut Vec<u8>) {
    out.extend_from_slice(&2u32.to_le_bytes());
    out.extend_from_slice(&[DISK_FULL, refusal as u8]);
}

pub(crate) fn encode_probe(synced: Lsn, out: &mut Vec<u8>) {
    out.extend_from_slice(&9u32.to_le_bytes());
    out.push(PROBE);
    out.extend_from_slice(&synced.0.to_le_bytes());
}

/// Appends a message and returns the frame's size; appends nothing if the message is longer than `limit_bytes`.
pub(crate) fn encode_message(message: &PeerFrame, limit_bytes: usize, out: &mut Vec<u8>) -> Option<usize> {
    let at = out.len();
    out.extend_from_slice(&[0; LENGTH_BYTES]);
    message.encode(out);
    let length = out.len() - at - LENGTH_BYTES;
    let Some(length) = u32::try_from(length).ok().filter(|_| length <= limit_bytes) else {
        out.truncate(at);
        return None;
    };
    out[at..at + LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
    Some(out.len() - at)
}

/// Takes the next complete frame off the front of `input`.
pub(super) fn next(input: &mut BytesMut, limit_bytes: usize) -> Result<Option<Frame>, Cut> {
    let Some(length) = input.first_chunk::<LENGTH_BYTES>() else { return Ok(None) };
    let length = u32::from_le_bytes(*length) as usize;
    if length > limit_bytes {
        return Err(Cut::FrameTooLong);
    }
    if input.len() < LENGTH_BYTES + length {
        let missing = LENGTH_BYTES + length - input.len();
        input.reserve(missing.min(input.len() * RESERVE_FACTOR));
        return Ok(None);
    }
    input.advance(LENGTH_BYTES);
    let content = input.split_to(length).freeze();
    if length >= LARGE_FRAME_BYTES && input.len() < LARGE_FRAME_BYTES {
        *input = BytesMut::from(&input[..]);
    }
    if let [PROBE, lsn @ ..] = &content[..] {
        let lsn = lsn.try_into().map_err(|_| Cut::BadMessage)?;
        return Ok(Some(Frame::Probe(Lsn(u64::from_le_bytes(lsn)))));
    }
    if let [DISK_FULL, number] = content[..] {
        let known = [Refusal::Nothing, Refusal::Writes, Refusal::Appends].get(usize::from(number));
        return Ok(Some(Frame::DiskFull(*known.ok_or(Cut::BadMessage)?)));
    }
    if content[..] == [COMPRESSED] {
        return Ok(Some(Frame::Compressed));
    }
    PeerFrame::decode(content).map(|message| Some(Frame::Message(message))).map_err(|error| {
        tracing::warn!(%error, "cannot decode a peer's message");
        Cut::BadMessage
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::message;

    #[test]
    fn frames_survive_any_split() {
        let mut bytes = Vec::new();
        for number in 0..3 {
            encode_disk_full(Refusal::Appends, &mut bytes);
            encode_compressed(&mut bytes);
            encode_probe(Lsn(number), &mut bytes);
            encode_message(&message(number), 1_000, &mut bytes).unwrap();
        }
        for split in 0..bytes.len() {
            let (mut input, mut again) = (BytesMut::new(), Vec::new());
            for part in [&bytes[..split], &bytes[split..]] {
                input.extend_from_slice(part);
                while let Some(frame) = next(&mut input, 1_000).unwrap() {
                    match frame {
                        Frame::DiskFull(refusal) => encode_disk_full(refusal, &mut again),
                        Frame::Compressed => encode_compressed(&mut again),
                        Frame::Probe(lsn) => encode_probe(lsn, &mut again),
                        Frame::Message(message) => {
                            assert!(encode_message(&message, 1_000, &mut again).is_some())
                        }
                    }
                }
            }
            assert_eq!(again, bytes, "split at {split}");
        }
    }

    #[test]
    fn malformed_frames_are_refused() {
        let rows: [(&[u8], Cut); 4] = [
            (&1001u32.to_le_bytes(), Cut::FrameTooLong),
            (&[1, 0, 0, 0, 0xff], Cut::BadMessage),
            (&[2, 0, 0, 0, PROBE, 1], Cut::BadMessage),
            (&[0, 0, 0, 0], Cut::BadMessage),
        ];
        for (bytes, cut) in rows {
            assert_eq!(next(&mut BytesMut::from(bytes), 1_000).err(), Some(cut));
        }
    }

    #[test]
    fn an_announced_length_is_not_allocated() {
        let mut input = BytesMut::from(&(60u32 << 20).to_le_bytes()[..]);
        input.extend_from_slice(&[0; 100]);
        assert!(next(&mut input, 64 << 20).unwrap().is_none());
        assert!(input.capacity() < 1024, "{}", input.capacity());
    }
}
