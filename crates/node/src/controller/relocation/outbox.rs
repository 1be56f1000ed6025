//! The stream from one source to one target: numbered commands, one in flight at a time.

use bytes::BytesMut;
use keypact_data::{Command, relocation};
use keypact_resp::Value;

use crate::controller::MILLISECOND_NS;
use crate::controller::reply::has_code;

const RETRY_NS: u64 = 20 * MILLISECOND_NS;

/// What follows the last import under a fence.
#[derive(Clone, Copy, Debug)]
pub(super) struct Seal {
    pub(super) epoch: u64,
    /// How many sources feed the target.
    pub(super) sources: u32,
    pub(super) unix_ms: u64,
}

/// A command that the target has yet to confirm.
#[derive(Debug)]
struct Unconfirmed {
    command: Command,
    bytes: usize,
    seals: Option<u64>,
    /// `None` while it is in flight.
    due_ns: Option<u64>,
}

/// The target has lost a part of the stream, or may have.
#[derive(Debug)]
pub(super) struct Broken;

#[derive(Debug, Default)]
pub(super) struct Outbox {
    unsent: BytesMut,
    seal: Option<Seal>,
    unconfirmed: Option<Unconfirmed>,
    confirmed: u64,
    /// The epoch of the last confirmed seal, and its reply.
    sealed: Option<(u64, Vec<u8>)>,
}

impl Outbox {
    pub(super) fn push(&mut self, bytes: &[u8]) {
        // The fence of a seal that has not left yet was lifted.
        self.seal = None;
        self.unsent.extend_from_slice(bytes);
    }

    pub(super) fn seal(&mut self, seal: Seal) {
        self.seal = Some(seal);
    }

    pub(super) fn unsent_bytes(&self) -> usize {
        self.unsent.len()
    }

    /// The reply to the seal of this epoch.
    pub(super) fn sealed(&self, epoch: u64) -> Option<&[u8]> {
        let (_, reply) = self.sealed.as_ref().filter(|(sealed, _)| *sealed == epoch)?;
        assert!(
            self.unsent.is_empty() && self.unconfirmed.is_none(),
            "nothing follows a seal under its fence"
        );
        Some(reply)
    }

    /// The command to send now. The first is empty, and opens the stream.
    pub(super) fn next(&mut self, source: u64, max_bytes: usize, now_ns: u64) -> Option<Command> {
        if self.unconfirmed.is_none() {
            let number = self.confirmed;
            let (command, bytes, seals) = if number == 0 {
                (relocation::import(source, 0, &[]), 0, None)
            } else if self.unsent.is_empty() {
                let Seal { epoch, sources, unix_ms } = self.seal.take()?;
                (relocation::seal(source, number, epoch, sources, unix_ms), 0, Some(epoch))
            } else {
                let part = self.unsent.split_to(self.unsent.len().min(max_bytes));
                (relocation::import(source, number, &part), part.len(), None)
            };
            self.unconfirmed = Some(Unconfirmed { command, bytes, seals, due_ns: Some(now_ns) });
        }
        let unconfirmed = self.unconfirmed.as_mut()?;
        unconfirmed.due_ns.take_if(|due_ns| now_ns >= *due_ns)?;
        Some(unconfirmed.command.clone())
    }

    /// Returns the bytes that the target has confirmed. A target without a log cannot recognize a repeat.
    pub(super) fn on_reply(&mut self, reply: &Value, has_log: bool, now_ns: u64) -> Result<usize, Broken> {
        let unconfirmed = self.unconfirmed.as_mut().expect("a reply belongs to the command in flight");
        if has_code(reply, "RESTART") || (has_code(reply, "UNCERTAIN") && !has_log && self.confirmed > 0) {
            return Err(Broken);
        }
        if matches!(reply, Value::Error(_)) {
            unconfirmed.due_ns = Some(now_ns + RETRY_NS);
            return Ok(0);
        }
        let (bytes, version) =
            (unconfirmed.bytes, if let Value::Bulk(version) = reply { &version[..] } else { &[] });
        self.sealed = unconfirmed.seals.map(|epoch| (epoch, version.to_vec()));
        (self.unconfirmed, self.confirmed) = (None, self.confirmed + 1);
        Ok(bytes)
    }
}
