//! The stream from one source to one target: numbered commands in a go-back-N window.
//!
//! A target with a log applies the commands in order of number, ignores repeats, and answers `RESTART` at a gap. A gossip target does not
//! recognize repeats, so it has one command in flight.

use std::collections::VecDeque;

use bytes::BytesMut;
use keypact_data::Command;
use keypact_data::relocation::{self, Format};
use keypact_resp::Value;
use keypact_shared::peers::inquiry::Retry;

use crate::commands::reply::has_code;
use crate::controller::MILLISECOND_NS;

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
}

/// Identifies a command in flight.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sent {
    number: u64,
    /// Whether all earlier commands were confirmed when it was sent. Only then does a gap mean that the target has lost some.
    is_first: bool,
}

/// The target has lost a part of the stream, or may have.
#[derive(Debug)]
pub(super) struct Broken;

#[derive(Debug)]
pub(super) struct SendWindow {
    source: u64,
    format: Format,
    unsent: BytesMut,
    seal: Option<Seal>,
    /// The commands from number `confirmed` on.
    unconfirmed: VecDeque<Unconfirmed>,
    confirmed: u64,
    /// The number of the next command to send.
    next: u64,
    in_flight: usize,
    /// After an error, when the unconfirmed commands are sent again.
    retry: Option<Retry>,
    /// The epoch of the last confirmed seal, and its reply.
    sealed: Option<(u64, Vec<u8>)>,
}

impl SendWindow {
    pub(super) fn new(source: u64, format: Format) -> SendWindow {
        // An empty import opens the stream.
        let opening = Unconfirmed { command: relocation::import(source, 0, &[]), bytes: 0, seals: None };
        SendWindow {
            source,
            format,
            unsent: BytesMut::new(),
            seal: None,
            unconfirmed: VecDeque::from([opening]),
            confirmed: 0,
            next: 0,
            in_flight: 0,
            retry: None,
            sealed: None,
        }
    }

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

    /// The reply to the seal of this epoch, once nothing is in flight.
    pub(super) fn sealed(&self, epoch: u64) -> Option<&[u8]> {
        let (_, reply) = self.sealed.as_ref().filter(|(sealed, _)| *sealed == epoch)?;
        assert!(
            self.unsent.is_empty() && self.unconfirmed.is_empty(),
            "nothing follows a seal under its fence"
        );
        (self.in_flight == 0).then_some(reply)
    }

    /// A command to send now. An import has at most `max_bytes`, and at most `size` of them are unconfirmed.
    pub(super) fn next(&mut self, max_bytes: usize, size: usize, now_ns: u64) -> Option<(Sent, Command)> {
        if let Some(retry) = self.retry {
            if self.in_flight > 0 || !retry.is_due(now_ns) {
                return None;
            }
            self.retry = None;
            self.next = self.confirmed;
        }
        // `next` moves back only while nothing is in flight, so no reply can confirm a command beyond it.
        assert!(self.confirmed <= self.next, "only commands that were sent are confirmed");
        let position = (self.next - self.confirmed) as usize;
        assert!(position <= self.unconfirmed.len(), "a command that was sent is kept until it is confirmed");
        if position == self.unconfirmed.len() {
            let command = self.take_command(max_bytes, size)?;
            self.unconfirmed.push_back(command);
        }
        debug_assert!(
            self.format == Format::Logged || self.in_flight == 0,
            "a gossip target has one command in flight, because it cannot put commands in order"
        );
        let sent = Sent { number: self.next, is_first: position == 0 };
        self.next += 1;
        self.in_flight += 1;
        Some((sent, self.unconfirmed[position].command.clone()))
    }

    fn take_command(&mut self, max_bytes: usize, size: usize) -> Option<Unconfirmed> {
        let waiting = self.unconfirmed.len();
        debug_assert!(
            self.next == self.confirmed + waiting as u64,
            "a new command gets the number after the last unconfirmed one"
        );
        if waiting > 0 && self.format != Format::Logged {
            return None;
        }
        if self.unsent.is_empty() {
            let Seal { epoch, sources, unix_ms } = self.seal.take_if(|_| waiting <= size)?;
            let command = relocation::seal(self.source, self.next, epoch, sources, unix_ms);
            return Some(Unconfirmed { command, bytes: 0, seals: Some(epoch) });
        }
        // As in Nagle's algorithm, a short import waits for the earlier ones, unless clients wait for it.
        let is_due = waiting == 0 || self.unsent.len() >= max_bytes || self.seal.is_some();
        (is_due && waiting < size).then(|| {
            let part = self.unsent.split_to(self.unsent.len().min(max_bytes));
            Unconfirmed {
                command: relocation::import(self.source, self.next, &part),
                bytes: part.len(),
                seals: None,
            }
        })
    }

    /// Returns the bytes that the reply confirms, which include those of all earlier commands.
    pub(super) fn on_reply(&mut self, sent: Sent, reply: &Value, now_ns: u64) -> Result<usize, Broken> {
        self.in_flight = self.in_flight.checked_sub(1).expect("a reply belongs to a command in flight");
        // A later reply may have confirmed this command already. Then even an error means nothing.
        let Some(position) = sent.number.checked_sub(self.confirmed) else { return Ok(0) };
        if matches!(reply, Value::Error(_)) {
            self.retry = Some(Retry::at(now_ns + RETRY_NS));
            let is_repeatable = self.format == Format::Logged || sent.number == 0;
            let is_broken = (has_code(reply, "RESTART") && sent.is_first)
                || (has_code(reply, "UNCERTAIN") && !is_repeatable);
            return if is_broken { Err(Broken) } else { Ok(0) };
        }
        let version = if let Value::Bulk(version) = reply { &version[..] } else { &[] };
        self.sealed = self.unconfirmed[position as usize].seals.map(|epoch| (epoch, version.to_vec()));
        self.confirmed = sent.number + 1;
        Ok(self.unconfirmed.drain(..=position as usize).map(|each| each.bytes).sum())
    }
}

#[cfg(test)]
mod tests {
    use keypact_resp::ErrorReply;

    use super::*;

    const SEAL: Seal = Seal { epoch: 7, sources: 1, unix_ms: 0 };

    fn error(code: &'static str) -> Value {
        Value::Error(ErrorReply::fixed(code, "in a test"))
    }

    /// Expects exactly these commands to be due, with imports of 10 bytes and a window of 3.
    fn send<const N: usize>(window: &mut SendWindow, now_ns: u64, numbers: [u64; N]) -> [Sent; N] {
        let sent: Vec<Sent> = core::iter::from_fn(|| Some(window.next(10, 3, now_ns)?.0)).collect();
        assert_eq!(sent.iter().map(|each| each.number).collect::<Vec<_>>(), numbers);
        sent.try_into().unwrap()
    }

    fn opened(format: Format, bytes: usize) -> SendWindow {
        let mut window = SendWindow::new(1, format);
        let [opening] = send(&mut window, 0, [0]);
        window.on_reply(opening, &Value::ok(), 0).unwrap();
        window.push(&vec![0; bytes]);
        window
    }

    #[test]
    fn a_reply_confirms_all_earlier_commands_and_a_seal_follows_at_once() {
        let mut window = opened(Format::Logged, 45);
        let [first, second, third] = send(&mut window, 0, [1, 2, 3]);
        assert_eq!(window.on_reply(second, &Value::ok(), 0).unwrap(), 20);
        let [fourth] = send(&mut window, 0, [4]);
        window.seal(SEAL);
        let [short, seal] = send(&mut window, 0, [5, 6]);
        assert_eq!(window.on_reply(seal, &Value::ok(), 0).unwrap(), 25);
        for late in [first, third, fourth, short] {
            assert_eq!(window.sealed(SEAL.epoch), None);
            assert_eq!(window.on_reply(late, &error("UNCERTAIN"), 0).unwrap(), 0);
        }
        assert!(window.sealed(SEAL.epoch).is_some());
    }

    #[test]
    fn a_gap_is_a_loss_only_behind_confirmed_commands() {
        let mut window = opened(Format::Logged, 20);
        let [first, second] = send(&mut window, 0, [1, 2]);
        window.on_reply(first, &error("TRYAGAIN"), 0).unwrap();
        send(&mut window, RETRY_NS, []);
        window.on_reply(second, &error("RESTART"), RETRY_NS).unwrap();
        send(&mut window, RETRY_NS, []);
        let [first, _] = send(&mut window, 2 * RETRY_NS, [1, 2]);
        assert!(window.on_reply(first, &error("RESTART"), 2 * RETRY_NS).is_err());
    }

    #[test]
    fn a_gossip_target_gets_one_command_at_a_time_and_no_repeat() {
        let mut window = opened(Format::Convergent, 30);
        let [first] = send(&mut window, 0, [1]);
        assert!(window.on_reply(first, &error("UNCERTAIN"), 0).is_err());
    }
}
