//! A connection's received bytes and their parser.

use std::collections::VecDeque;

use bytes::BytesMut;
use keypact_data::Command;
use keypact_resp::{Arguments, CommandParser, Limits, ProtocolError};

/// The read buffer grows by this much.
const READ_BYTES: usize = 16 << 10;
/// Less spare capacity than this is not worth a read.
const READ_BYTES_MIN: usize = 4 << 10;
/// Largest chunk of the backlog.
const CHUNK_BYTES: usize = 256 << 10;
/// After a command of this size the read buffer is replaced, so that its memory is freed with the command.
const LARGE_COMMAND_BYTES: usize = 64 << 10;

pub(super) struct Input {
    parser: CommandParser,
    buffer: BytesMut,
    /// What arrived while no command could run. In chunks, so that it is never moved as a whole and shrinks as it is parsed.
    backlog: VecDeque<BytesMut>,
    backlog_bytes: usize,
}

/// A buffer on loan for one read.
pub(super) struct ReadBuffer {
    pub(super) bytes: BytesMut,
    /// Where the new bytes start.
    pub(super) start: usize,
    is_backlog: bool,
}

/// The command of a request that was accepted before.
pub(super) fn reparse(text: &[u8]) -> Option<Command> {
    let limits = Limits { max_bulk_bytes: text.len(), ..Limits::default() };
    Command::parse(CommandParser::new(limits).next(&mut text.into()).ok()??).ok()
}

/// Splits a complete `GET` off the start of `bytes`. Returns its key and the rest.
#[inline]
fn split_get(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    const HEADER: &[u8] = b"*2\r\n$3\r\nGET\r\n$";
    let (_, rest) =
        bytes.split_at_checked(HEADER.len()).filter(|(header, _)| header.eq_ignore_ascii_case(HEADER))?;
    let digits = rest.iter().take(4).take_while(|byte| byte.is_ascii_digit()).count();
    let length = rest[..digits].iter().fold(0, |sum, digit| sum * 10 + usize::from(digit - b'0'));
    let (key, rest) = rest[digits..].strip_prefix(b"\r\n")?.split_at_checked(length)?;
    Some((key, rest.strip_prefix(b"\r\n")?))
}

impl Input {
    pub(super) fn new(limits: Limits) -> Input {
        let parser = CommandParser::new(limits);
        Input { parser, buffer: BytesMut::new(), backlog: VecDeque::new(), backlog_bytes: 0 }
    }

    pub(super) fn set_limits(&mut self, limits: Limits) {
        self.parser.set_limits(limits);
    }

    /// Bytes received and not yet returned as commands.
    pub(super) fn len(&self) -> usize {
        self.buffer.len() + self.backlog_bytes
    }

    pub(super) fn spare_bytes(&self) -> usize {
        self.buffer.capacity() - self.buffer.len()
    }

    /// Lends a buffer with spare capacity, until [`Input::end_read`]. `is_deferred`: the bytes cannot be parsed right away.
    pub(super) fn begin_read(&mut self, is_deferred: bool) -> ReadBuffer {
        if !is_deferred && self.backlog.is_empty() {
            if self.spare_bytes() < READ_BYTES_MIN {
                self.buffer.reserve(READ_BYTES);
            }
            return ReadBuffer {
                start: self.buffer.len(),
                bytes: std::mem::take(&mut self.buffer),
                is_backlog: false,
            };
        }
        let last = self.backlog.pop_back_if(|last| last.capacity() - last.len() >= READ_BYTES_MIN);
        let bytes =
            last.unwrap_or_else(|| BytesMut::with_capacity(self.len().clamp(READ_BYTES, CHUNK_BYTES)));
        self.backlog_bytes -= bytes.len();
        ReadBuffer { start: bytes.len(), bytes, is_backlog: true }
    }

    pub(super) fn end_read(&mut self, ReadBuffer { bytes, is_backlog, .. }: ReadBuffer) {
        if !is_backlog {
            self.buffer = bytes;
        } else if !bytes.is_empty() {
            self.backlog_bytes += bytes.len();
            self.backlog.push_back(bytes);
        }
    }

    /// The next complete command.
    #[inline]
    pub(super) fn next(&mut self) -> Result<Option<Arguments>, ProtocolError> {
        loop {
            if let Some(arguments) = self.parser.next(&mut self.buffer)? {
                if arguments.buffer.len() >= LARGE_COMMAND_BYTES && self.buffer.len() < LARGE_COMMAND_BYTES {
                    self.buffer = BytesMut::from(&self.buffer[..]);
                }
                return Ok(Some(arguments));
            }
            let Some(chunk) = self.backlog.pop_front() else { return Ok(None) };
            self.backlog_bytes -= chunk.len();
            self.buffer.unsplit(chunk);
        }
    }

    /// The keys of the `GET` commands that come next, without consuming them. Only for prefetching: the parser decides what the commands are.
    #[inline]
    pub(super) fn upcoming_gets(&self) -> impl Iterator<Item = &[u8]> {
        std::iter::successors(split_get(&self.buffer), |(_, rest)| split_get(rest)).map(|(key, _)| key)
    }

    /// Frees the memory of an idle connection.
    pub(super) fn shrink(&mut self) {
        if self.len() == 0 {
            (self.buffer, self.backlog) = (BytesMut::new(), VecDeque::new());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upcoming_gets_end_at_another_or_an_incomplete_command() {
        let mut stream = BytesMut::new();
        for command in [[&b"GET"[..], b"a"], [b"get", b"line\r\nbreak"], [b"DEL", b"c"], [b"GET", b"d"]] {
            keypact_resp::encode_command(&command, &mut stream);
        }
        for length in 0..=stream.len() {
            let input = Input { buffer: stream[..length].into(), ..Input::new(Limits::default()) };
            let complete = usize::from(length >= 20) + usize::from(length >= 51);
            let keys: Vec<_> = input.upcoming_gets().collect();
            assert_eq!(keys, [&b"a"[..], b"line\r\nbreak"][..complete], "{length} bytes");
        }
    }

    #[test]
    fn commands_keep_their_order_through_the_backlog() {
        let lengths: Vec<usize> = (0..200).map(|n| n * n * 5).collect();
        let mut stream = BytesMut::new();
        for &length in &lengths {
            keypact_resp::encode_command(&[b"ECHO", &vec![b'x'; length]], &mut stream);
        }
        let (mut input, mut seen, mut reads) = (Input::new(Limits::default()), Vec::new(), 0);
        while !stream.is_empty() {
            reads += 1;
            let is_deferred = reads % 20 > 8;
            let mut read = input.begin_read(is_deferred);
            let room = (read.bytes.capacity() - read.bytes.len()).min(stream.len()).min(reads * 97);
            read.bytes.extend_from_slice(&stream.split_to(room));
            input.end_read(read);
            while (!is_deferred || stream.is_empty())
                && let Some(arguments) = input.next().unwrap()
            {
                seen.push(arguments.get(1).unwrap().len());
            }
        }
        assert_eq!(seen, lengths);
        assert_eq!((input.len(), input.spare_bytes()), (0, 0), "a large command leaves no buffer behind");
    }
}
