//! Prepares a `RESTORE` for replication.
//!
//! Every replica decodes a logged payload itself, also a replica of an earlier release. So the [original](super::Edition) command
//! accepts what it always did. Until the cluster has version 3, the node that receives the command converts what that one would
//! refuse or misread.

use super::codec::{Reader, put_string};
use super::restore::{ORIGINAL_MAX_BYTES, is_original_type};
use super::tag::*;
use super::{MAX_VERSION, listpack, seal, unseal};
use crate::Command;
use crate::entry::once;
use crate::table::CommandId;

pub(crate) const RESTORE: CommandId = CommandId(247);
const PAYLOAD_ARGUMENT: usize = 3;

impl Command {
    /// Converts the payload of a `RESTORE`, also inside `ONCE`, to the form that all releases decode alike. Every command from
    /// a client or a script must pass through here before it is replicated, unless it is revised.
    #[doc(hidden)]
    #[inline]
    pub fn normalize(&mut self) {
        if self.id() == RESTORE || self.spec().name == "once" {
            self.normalize_restore();
        }
    }

    fn normalize_restore(&mut self) {
        let at = match once::inner(self) {
            None if self.id() == RESTORE => PAYLOAD_ARGUMENT,
            Some(inner) if inner.id() == RESTORE => {
                self.arguments().len() - inner.arguments().len() + PAYLOAD_ARGUMENT
            }
            _ => return,
        };
        if let Some(payload) = self.argument(at).and_then(normalize) {
            self.replace_argument(at, &payload);
        }
    }
}

/// `None` if the payload needs no change, or is invalid and will be refused as it is.
fn normalize(payload: &[u8]) -> Option<Vec<u8>> {
    let (body, version) = payload.split_last_chunk::<8>()?.0.split_last_chunk()?;
    // Newer versions add types, and leave the encoding of the earlier ones unchanged.
    let is_newer = u16::from_le_bytes(*version) > MAX_VERSION;
    is_original_type(*body.first()?).then_some(())?;
    let out = widen_listpacks(body).or_else(|| is_newer.then(|| body.to_vec()))?;
    unseal(payload).map(|_| seal(out, MAX_VERSION))
}

/// `None` if no listpack of the value has a narrow back-length.
fn widen_listpacks(body: &[u8]) -> Option<Vec<u8>> {
    let mut reader = Reader::new(body, ORIGINAL_MAX_BYTES);
    let tag = reader.byte()?;
    let nodes = match tag {
        HASH_LISTPACK | SORTED_SET_LISTPACK | SET_LISTPACK => 1,
        QUICKLIST | STREAM_1 | STREAM_2 | STREAM_3 => reader.length()?,
        _ => return None,
    };
    // `out` stands for `body[..copied]`.
    let mut out = Vec::new();
    let mut copied = 0;
    for _ in 0..nodes {
        let is_listpack = match tag {
            QUICKLIST => reader.length()? == 2,
            // The ID of the node's first entry.
            STREAM_1 | STREAM_2 | STREAM_3 => reader.string().map(|_| true)?,
            _ => true,
        };
        let start = body.len() - reader.rest.len();
        let node = reader.string()?;
        if is_listpack && let Some(wide) = listpack::widen(&node) {
            out.extend_from_slice(&body[copied..start]);
            put_string(&mut out, &wide);
            copied = body.len() - reader.rest.len();
        }
    }
    (copied > 0).then(|| [&out, &body[copied..]].concat())
}

#[cfg(test)]
mod tests {
    use keypact_resp::Value;

    use super::*;
    use crate::Partition;

    /// A list of `[element, "ok", "y"]` in one listpack.
    fn payload(element: &[u8], back_length: &[u8], version: u16) -> Vec<u8> {
        let length = (element.len() as u32).to_le_bytes();
        let listpack =
            [&[0; 6][..], &[0xf0], &length, element, back_length, b"\x82ok\x03\x81y\x02\xff"].concat();
        let mut out = vec![QUICKLIST, 1, 2];
        put_string(&mut out, &listpack);
        seal(out, version)
    }

    fn normalized(parts: &[&[u8]]) -> Command {
        let mut command = Command::from_parts(parts).unwrap();
        command.normalize();
        command
    }

    fn restored(command: &Command) -> Value {
        let mut partition = Partition::new([0; 16]);
        partition.apply(1, 1, 0, command);
        partition.read(1, &Command::from_parts(&[b"LRANGE", b"k", b"0", b"-1"]).unwrap())
    }

    #[test]
    fn both_forms_are_restored_at_and_around_each_boundary() {
        let rows: [(usize, &[u8]); 10] = [
            (127, b"\x7f"),
            (128, b"\x01\x80"),
            (16_382, b"\x7f\xfe"),
            (16_383, b"\x7f\xff"),
            (16_383, b"\0\xff\xff"),
            (16_384, b"\x01\x80\x80"),
            (2_097_150, b"\x7f\xff\xfe"),
            (2_097_151, b"\x7f\xff\xff"),
            (2_097_151, b"\0\xff\xff\xff"),
            (2_097_152, b"\x01\x80\x80\x80"),
        ];
        for ((size, back_length), version) in rows.into_iter().zip([10, 11, 80].into_iter().cycle()) {
            let element = vec![b'x'; size - 5];
            let payload = payload(&element, back_length, version);
            let expected = Value::Array(vec![Value::bulk(element), Value::bulk("ok"), Value::bulk("y")]);
            assert!(restored(&normalized(&[b"RESTORE", b"k", b"0", &payload])) == expected, "{size}");
            let once =
                normalized(&[b"ONCE", b"t", b"EX", b"9", b"RESTORE", b"k", b"0", &payload, b"REPLACE"]);
            assert!(restored(&once::inner(&once).unwrap()) == expected, "{size} inside ONCE");
        }
    }

    /// An earlier release may have logged it, and its replicas hold this result.
    #[test]
    fn a_logged_narrow_back_length_is_decoded_as_by_earlier_releases() {
        let element = vec![b'x'; 16_378];
        let logged = Command::from_parts(&[b"RESTORE", b"k", b"0", &payload(&element, b"\x7f\xff", 11)]);
        let expected = [Value::bulk(element), Value::bulk("111"), Value::bulk("3"), Value::bulk("121")];
        assert!(restored(&logged.unwrap()) == Value::Array(expected.into()));
    }

    #[test]
    fn a_wrong_checksum_or_unknown_version_is_left_to_be_refused() {
        let mut damaged = payload(&[b'x'; 16_378], b"\x7f\xff", 80);
        damaged[100] ^= 1;
        assert_eq!(normalize(&damaged), None);
        assert_eq!(normalize(&payload(&[b'x'; 16_378], b"\x7f\xff", 15)), None);
    }
}
