//! A connection's received bytes and their parser.

use std::collections::VecDeque;

use bytes::{Buf, BytesMut};
use keypact_data::Command;
use keypact_data::internal::{PLAIN_VALUE_BYTES, takes_large_values};
use keypact_resp::{Arguments, CommandParser, Limits, ProtocolError};

use super::extent::Extent;
use super::parse_ahead::Pieces;
use super::work::Verdict;

/// The read buffer grows by this much.
const READ_BYTES: usize = 16 << 10;
/// Less spare capacity than this is not worth a read.
const READ_BYTES_MIN: usize = 4 << 10;
/// Largest chunk of the backlog.
const CHUNK_BYTES: usize = 256 << 10;
/// After a command of this size the read buffer is replaced, so that its memory is freed with the command.
const LARGE_COMMAND_BYTES: usize = 64 << 10;
/// An incomplete command up to this size is moved to a smaller buffer when memory is freed.
const MOVED_BYTES: usize = 256 << 10;
/// Workers parse the rest of a command that has at least this length, or 10,000 arguments,
pub(crate) const OFFLOAD_BYTES: usize = 2 << 20;
/// once this much of it has arrived.
const OFFLOAD_ARGUMENTS_BYTES: usize = 128 << 10;
/// No more is read while this much waits for a worker.
const OFFLOAD_BACKLOG_BYTES: usize = 4 << 20;

/// The state of a command that workers parse.
enum Large {
    Incomplete,
    /// No more of it is read before its [claim](super::claims) is granted.
    Waiting,
    /// It has been refused, and the rest of it is dropped as it arrives.
    Skipped,
    /// A worker has the parser and this many bytes.
    Lent(usize),
    Parsed(Result<Arguments, ProtocolError>),
}

pub struct Input {
    limits: Limits,
    parser: CommandParser,
    buffer: BytesMut,
    /// The size of the buffer's allocation. Its capacity does not show the part that parsed commands had.
    allocated_bytes: usize,
    /// What arrived while no command could run. In chunks, so that it is never moved as a whole and shrinks as it is parsed.
    backlog: VecDeque<BytesMut>,
    backlog_bytes: usize,
    /// What an I/O thread has read. It follows `buffer`, and is empty while there is a backlog or a large command.
    ahead: Pieces,
    large: Option<Box<Large>>,
    /// That of the large command, as far as it is in `buffer`.
    extent: Extent,
    /// For the large command that [`Input::next`] has just returned. Removed by the next call.
    pub(super) verdict: Option<Box<Verdict>>,
}

/// A buffer on loan for one read.
pub struct ReadBuffer {
    pub bytes: BytesMut,
    /// Where the new bytes start.
    pub start: usize,
    is_backlog: bool,
}

/// The command of a request that was accepted before.
pub(crate) fn reparse(text: &[u8]) -> Option<Command> {
    let limits =
        Limits { max_bulk_bytes: text.len(), max_command_bytes: u32::MAX as usize, ..Limits::default() };
    let arguments = CommandParser::new(limits).next(&mut text.into()).ok()??;
    Command::parse(arguments).ok()
}

/// Fills `keys` with those of the commands that `split` recognizes at the start of `bytes`, and returns their number.
#[inline(always)]
fn collect_keys<'a>(
    mut bytes: &'a [u8],
    split: impl Fn(&'a [u8]) -> Option<(&'a [u8], &'a [u8])>,
    keys: &mut [&'a [u8]],
) -> usize {
    let mut count = 0;
    while count < keys.len()
        && let Some((key, rest)) = split(bytes)
    {
        keys[count] = key;
        bytes = rest;
        count += 1;
    }
    count
}

/// Splits a complete `GET` off the start of `bytes`. Returns its key and the rest. Malformed input may pass for one.
#[inline(always)]
fn split_get(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let ([head @ .., g, e, t, b'\r', b'\n', b'$'], rest) = bytes.split_first_chunk::<14>()? else {
        return None;
    };
    // Setting the bit 0x20 turns a letter into lower case.
    if head != b"*2\r\n$3\r\n" || (g | 0x20, e | 0x20, t | 0x20) != (b'g', b'e', b't') {
        return None;
    }
    split_string(rest)
}

/// Splits a complete command off the start of `bytes`. Returns its first argument and the rest. Only a short one is recognized.
#[inline(always)]
fn split_command(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (count, rest) = split_length(bytes.strip_prefix(b"*")?)?;
    let (_name, rest) = split_string(rest.get(1..)?)?;
    let (key, mut rest) = split_string(rest.get(1..)?)?;
    for _ in 0..count.checked_sub(2)? {
        (_, rest) = split_string(rest.get(1..)?)?;
    }
    Some((key, rest))
}

/// Splits a bulk string off `bytes`, which follow its `$`.
#[inline(always)]
fn split_string(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = split_length(bytes)?;
    let (string, rest) = rest.split_at_checked(length)?;
    Some((string, rest.get(2..)?))
}

/// Splits a line with a number of up to three digits off the start of `bytes`.
#[inline(always)]
fn split_length(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let digit = |byte: &u8| usize::from(byte & 0xf);
    match bytes {
        [a, b'\r', _, rest @ ..] => Some((digit(a), rest)),
        [a, b, b'\r', _, rest @ ..] => Some((10 * digit(a) + digit(b), rest)),
        [a, b, c, b'\r', _, rest @ ..] => Some((100 * digit(a) + 10 * digit(b) + digit(c), rest)),
        _ => None,
    }
}

/// `start` is an incomplete command, of at least [`OFFLOAD_ARGUMENTS_BYTES`].
fn is_worth_offloading(start: &[u8]) -> bool {
    // A count of five digits means at least 10,000 arguments.
    let has_many_arguments = || start[0] == b'*' && start[1..6].iter().all(u8::is_ascii_digit);
    start.len() >= OFFLOAD_BYTES
        || has_many_arguments()
        || Extent::of(start).announced_bytes() >= OFFLOAD_BYTES
}

/// Only the values of writes may use more than 16 MiB of `limits`, and only their commands more than the default size.
fn configure(parser: &mut CommandParser, limits: Limits) {
    let has_large_values = limits.max_bulk_bytes > PLAIN_VALUE_BYTES;
    let plain = Limits {
        max_bulk_bytes: PLAIN_VALUE_BYTES,
        max_command_bytes: Limits::default().max_command_bytes,
        ..limits
    };
    parser.set_limits(if has_large_values { plain } else { limits });
    parser.allow_payloads(keypact_data::rdb::MAX_PAYLOAD_BYTES as u32);
    let large_value_bytes = if has_large_values { limits.max_bulk_bytes as u32 } else { 0 };
    parser.allow_values(large_value_bytes, takes_large_values);
}

impl Input {
    pub(crate) fn new(limits: Limits) -> Input {
        let mut parser = CommandParser::new(limits);
        configure(&mut parser, limits);

        Input {
            limits,
            parser,
            buffer: BytesMut::new(),
            allocated_bytes: 0,
            backlog: VecDeque::new(),
            backlog_bytes: 0,
            ahead: Pieces::default(),
            large: None,
            extent: Extent::default(),
            verdict: None,
        }
    }

    pub(super) fn set_limits(&mut self, limits: Limits) {
        self.limits = limits;
        configure(&mut self.parser, limits);
    }

    /// Bytes received and not yet returned as commands.
    pub(crate) fn len(&self) -> usize {
        let large_bytes = match self.large.as_deref() {
            None | Some(Large::Incomplete | Large::Waiting | Large::Skipped | Large::Parsed(Err(_))) => 0,
            Some(Large::Lent(bytes)) => *bytes,
            Some(Large::Parsed(Ok(arguments))) => arguments.buffer.len(),
        };
        self.buffer.len() + self.backlog_bytes + self.ahead.len_bytes() + large_bytes
    }

    pub(super) fn spare_bytes(&self) -> usize {
        self.buffer.capacity() - self.buffer.len()
    }

    /// The memory of the read buffer, less its contents.
    #[inline]
    pub(super) fn overhead_bytes(&self) -> usize {
        self.allocated_bytes.max(self.buffer.capacity()) - self.buffer.len()
    }

    /// Moves the buffer's contents to an allocation of their own size.
    fn replace_buffer(&mut self) {
        self.buffer = BytesMut::from(&self.buffer[..]);
        self.allocated_bytes = self.buffer.capacity();
    }

    /// Lends a buffer with spare capacity, until [`Input::end_read`]. `is_deferred`: the bytes cannot be parsed right away.
    pub(crate) fn begin_read(&mut self, is_deferred: bool) -> ReadBuffer {
        if !is_deferred && self.backlog.is_empty() && self.large.is_none() {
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
        let expected_bytes = if self.large.is_some() { CHUNK_BYTES } else { self.len() };
        let bytes =
            last.unwrap_or_else(|| BytesMut::with_capacity(expected_bytes.clamp(READ_BYTES, CHUNK_BYTES)));
        self.backlog_bytes -= bytes.len();
        ReadBuffer { start: bytes.len(), bytes, is_backlog: true }
    }

    pub(super) fn end_read(&mut self, ReadBuffer { bytes, is_backlog, .. }: ReadBuffer) {
        if !is_backlog {
            self.allocated_bytes = self.allocated_bytes.max(bytes.capacity());
            self.buffer = bytes;
        } else if !bytes.is_empty() {
            self.backlog_bytes += bytes.len();
            self.backlog.push_back(bytes);
        }
    }

    /// Takes all of `pieces`. `is_deferred` is as for [`Input::begin_read`].
    #[inline]
    pub fn accept(&mut self, pieces: &mut Pieces, is_deferred: bool) {
        self.move_to_backlog();
        std::mem::swap(&mut self.ahead, pieces);
        if is_deferred || !self.backlog.is_empty() || self.large.is_some() {
            self.move_to_backlog();
        }
    }

    /// Parsed commands take several times the memory of their bytes, so a long queue holds only those.
    #[inline]
    fn move_to_backlog(&mut self) {
        while let Some(piece) = self.ahead.pop() {
            let mut rest = piece.bytes();
            while !rest.is_empty() {
                let mut chunk = self.begin_read(true);
                let (first, later) = rest.split_at(rest.len().min(chunk.bytes.capacity() - chunk.start));
                chunk.bytes.extend_from_slice(first);
                self.end_read(chunk);
                rest = later;
            }
        }
    }

    /// The next complete command. After `None`, [`Input::lend`] may have work for a worker.
    #[inline(always)]
    pub(crate) fn next(&mut self) -> Result<Option<Arguments>, ProtocolError> {
        if self.large.is_some() && !self.skip_backlog() {
            let parsed = self.large.take_if(|large| matches!(**large, Large::Parsed(_)));
            return match parsed.map(|large| *large) {
                Some(Large::Parsed(result)) => result.map(Some),
                _ => Ok(None),
            };
        }
        // The test saves a call of its destructor.
        if self.verdict.is_some() {
            self.verdict = None;
        }
        loop {
            if self.buffer.is_empty()
                && let Some(arguments) = self.ahead.pop_command(&self.limits)
            {
                return Ok(Some(arguments));
            }
            if let Some(arguments) = self.parser.next(&mut self.buffer)? {
                if arguments.buffer.len() >= LARGE_COMMAND_BYTES && self.buffer.len() < LARGE_COMMAND_BYTES {
                    self.replace_buffer();
                }
                return Ok(Some(arguments));
            }
            if self.buffer.len() >= OFFLOAD_ARGUMENTS_BYTES && is_worth_offloading(&self.buffer) {
                self.begin_large();
                return Ok(None);
            }
            if !self.append_chunk() {
                return Ok(None);
            }
        }
    }

    #[cold]
    fn begin_large(&mut self) {
        self.large = Some(Box::new(Large::Incomplete));
        self.extent = Extent::of(&self.buffer);
        self.move_to_backlog();
    }

    /// The name and least length of a large command of which there is more to parse.
    #[inline]
    pub(crate) fn announced(&self) -> Option<(&[u8], usize)> {
        let is_unfinished = matches!(self.large.as_deref(), Some(Large::Incomplete | Large::Waiting));
        if !is_unfinished || self.backlog.is_empty() {
            return None;
        }
        Some((self.upcoming_name().unwrap_or_default(), self.extent.announced_bytes()))
    }

    pub(crate) fn awaits_claim(&self) -> bool {
        matches!(self.large.as_deref(), Some(Large::Waiting))
    }

    /// Stops or resumes reading the [announced](Input::announced) command.
    pub(crate) fn set_awaits_claim(&mut self, awaits: bool) {
        self.large = Some(Box::new(if awaits { Large::Waiting } else { Large::Incomplete }));
    }

    /// Drops the [announced](Input::announced) command, including what has yet to arrive.
    pub(crate) fn skip(&mut self) {
        self.large = Some(Box::new(Large::Skipped));
        self.buffer.clear();
        self.replace_buffer();
        self.parser = CommandParser::new(self.limits);
        configure(&mut self.parser, self.limits);
    }

    /// Drops what has arrived of a skipped command. Returns whether that has just ended.
    #[cold]
    fn skip_backlog(&mut self) -> bool {
        while matches!(self.large.as_deref(), Some(Large::Skipped))
            && let Some(chunk) = self.backlog.front_mut()
        {
            let taken = self.extent.advance(chunk);
            chunk.advance(taken);
            self.backlog_bytes -= taken;
            self.backlog.pop_front_if(|chunk| chunk.is_empty());
            if self.extent.is_malformed() {
                self.large = Some(Box::new(Large::Parsed(Err(ProtocolError::InvalidBulkLength))));
            } else if self.extent.is_complete() {
                self.large = None;
            }
        }
        self.large.is_none()
    }

    /// Whether a command may yet be completed without further input.
    pub(crate) fn is_pending(&self) -> bool {
        self.is_lent() || (self.large.is_some() && !self.backlog.is_empty())
    }

    /// Moves the next bytes into the parser's buffer. Returns whether there were any.
    fn append_chunk(&mut self) -> bool {
        if let Some(chunk) = self.backlog.pop_front() {
            self.backlog_bytes -= chunk.len();
            self.buffer.unsplit(chunk);
        } else if let Some(piece) = self.ahead.pop() {
            self.buffer.extend_from_slice(piece.bytes());
        } else {
            return false;
        }
        self.allocated_bytes = self.allocated_bytes.max(self.buffer.capacity());
        true
    }

    /// Whether a worker has the start of the input.
    pub(super) fn is_lent(&self) -> bool {
        matches!(self.large.as_deref(), Some(Large::Lent(_)))
    }

    /// Whether reading must wait for the worker or for a claim. A connection that `awaits_client` to read its replies asks for no claim.
    #[inline]
    pub(super) fn is_congested(&self, awaits_client: bool) -> bool {
        self.large.as_deref().is_some_and(|large| match large {
            Large::Lent(_) => self.backlog_bytes >= OFFLOAD_BACKLOG_BYTES,
            Large::Waiting => !awaits_client,
            Large::Incomplete | Large::Skipped | Large::Parsed(_) => false,
        })
    }

    /// Takes out all that has arrived, if that includes new chunks of a large command.
    #[inline]
    pub(crate) fn lend(&mut self) -> Option<Input> {
        if !matches!(self.large.as_deref(), Some(Large::Incomplete)) || self.backlog.is_empty() {
            return None;
        }
        self.large = None;
        let lent = std::mem::replace(self, Input::new(self.limits));
        self.large = Some(Box::new(Large::Lent(lent.len())));
        Some(lent)
    }

    /// Allocates a command of this length at once. Growing the buffer would copy it several times.
    pub(crate) fn reserve(&mut self, bytes: usize) {
        self.buffer.reserve((bytes + 2 * CHUNK_BYTES).saturating_sub(self.buffer.len()));
    }

    /// Parses lent input up to the end of its first command. O(its length).
    pub(crate) fn finish_command(&mut self) -> Result<Option<Arguments>, ProtocolError> {
        while let Some(chunk) = self.backlog.front() {
            self.extent.advance(chunk);
            self.append_chunk();
            if let Some(arguments) = self.parser.next(&mut self.buffer)? {
                self.replace_buffer();
                return Ok(Some(arguments));
            }
        }
        Ok(None)
    }

    /// Puts lent input back in front of what has arrived since. `result` is that of [`Input::finish_command`].
    pub(super) fn take_back(
        &mut self,
        mut lent: Input,
        result: Option<Result<Arguments, ProtocolError>>,
        verdict: Option<Verdict>,
    ) {
        // A closing connection has dropped its input.
        if self.is_lent() {
            lent.backlog.append(&mut self.backlog);
            lent.backlog_bytes += self.backlog_bytes;
            lent.large = Some(Box::new(result.map_or(Large::Incomplete, Large::Parsed)));
            lent.verdict = verdict.map(Box::new);
            lent.set_limits(self.limits);
            *self = lent;
        }
    }

    /// Fills `keys` with those of the `GET` commands that come next, without consuming them, and returns their number. Only for
    /// prefetching: the parser decides what the commands are.
    #[inline]
    pub(crate) fn upcoming_gets<'a>(&'a self, keys: &mut [&'a [u8]]) -> usize {
        let mut count = collect_keys(&self.buffer, split_get, keys);
        for (place, key) in keys[count..].iter_mut().zip(self.ahead.upcoming_gets()) {
            *place = key;
            count += 1;
        }
        count
    }

    /// The same for any commands. It takes the first argument for the key, which is true of all that take the short path.
    #[inline]
    pub(crate) fn upcoming_keys<'a>(&'a self, keys: &mut [&'a [u8]]) -> usize {
        collect_keys(&self.buffer, split_command, keys)
    }

    /// The name of the next command, if that has arrived. Only a hint, too.
    #[inline]
    pub(super) fn upcoming_name(&self) -> Option<&[u8]> {
        const HEAD_BYTES: usize = 64;
        let next = if self.buffer.is_empty() { self.ahead.first()?.bytes() } else { &self.buffer };
        let head = next[..next.len().min(HEAD_BYTES)].strip_prefix(b"*")?;
        head.split(|byte| *byte == b'\n').nth(2)?.strip_suffix(b"\r")
    }

    /// The first argument of the next command, if that is near its start and has arrived.
    pub(crate) fn upcoming_key(&self) -> Option<&[u8]> {
        const HEAD_BYTES: usize = 4 << 10;
        let next = if self.buffer.is_empty() { self.ahead.first()?.bytes() } else { &self.buffer };
        let head = next[..next.len().min(HEAD_BYTES)].strip_prefix(b"*")?;
        // The count, and the length and text of the name, come first.
        let mut lines = head.splitn(5, |byte| *byte == b'\n').skip(3);
        let digits = lines.next()?.strip_prefix(b"$")?.strip_suffix(b"\r")?;
        let length: usize = str::from_utf8(digits).ok()?.parse().ok()?;
        lines.next()?.get(..length)
    }

    /// Frees the memory that its contents do not need.
    pub(super) fn shrink(&mut self) {
        if self.buffer.len() <= MOVED_BYTES && self.overhead_bytes() > self.buffer.len() {
            self.replace_buffer();
        }
        if self.len() == 0 {
            self.backlog = VecDeque::new();
            self.ahead.shrink();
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
            let mut keys = [&[][..]; 4];
            let count = input.upcoming_gets(&mut keys);
            assert_eq!(keys[..count], [&b"a"[..], b"line\r\nbreak"][..complete], "{length} bytes");
        }
    }

    #[test]
    fn upcoming_keys_end_at_a_command_without_one_or_an_incomplete_command() {
        let commands: [&[&[u8]]; 4] =
            [&[b"SET", b"a", b"*2\r\n"], &[b"INCR", b"b"], &[b"PING"], &[b"GET", b"c"]];
        let mut stream = BytesMut::new();
        let mut ends = Vec::new();
        for command in commands {
            keypact_resp::encode_command(command, &mut stream);
            ends.push(stream.len());
        }
        for length in 0..=stream.len() {
            let input = Input { buffer: stream[..length].into(), ..Input::new(Limits::default()) };
            let complete = ends[..2].iter().filter(|end| **end <= length).count();
            let mut keys = [&[][..]; 4];
            let count = input.upcoming_keys(&mut keys);
            assert_eq!(keys[..count], [b"a", b"b"][..complete], "{length} bytes");
        }
    }

    #[test]
    fn a_large_command_is_parsed_from_lent_input_and_keeps_its_place() {
        let value = vec![b'v'; 3 * OFFLOAD_BYTES];
        let many = vec![&b"member"[..]; 100_000];
        let commands: [&[&[u8]]; 5] = [&[b"PING"], &[b"ECHO", &value], &many, &[b"PING"], &many];
        let mut stream = BytesMut::new();
        commands.iter().for_each(|command| keypact_resp::encode_command(command, &mut stream));
        let mut input = Input::new(Limits::default());
        let mut lent = None::<Input>;
        let mut seen = Vec::new();
        for step in 0..10_000 {
            let mut read = input.begin_read(false);
            let length = (read.bytes.capacity() - read.bytes.len()).min(stream.len());
            read.bytes.extend_from_slice(&stream.split_to(length));
            input.end_read(read);
            if let Some(mut lent) = lent.take_if(|_| step % 3 == 0) {
                let result = lent.finish_command().transpose();
                input.take_back(lent, result, None);
            }
            loop {
                let was_large = input.large.is_some();
                let Some(arguments) = input.next().unwrap() else { break };
                seen.push((arguments, was_large));
            }
            lent = lent.or_else(|| input.lend());
        }
        assert!(seen.iter().map(|(_, was_large)| *was_large).eq([false, true, true, false, true]));
        assert!(seen.iter().zip(commands).all(|((seen, _), sent)| *seen == Arguments::from_parts(sent)));
        assert_eq!(input.len(), 0);
    }

    #[test]
    fn the_buffer_of_parsed_commands_is_counted_until_it_is_freed() {
        let mut input = Input::new(Limits::default());
        let mut stream = BytesMut::new();
        keypact_resp::encode_command(&[b"ECHO", &vec![b'x'; 60_000]], &mut stream);
        for (bytes, arguments) in [(&[&stream[..], b"*1\r\n$4\r\nPI"].concat()[..], 2), (b"NG\r\n", 1)] {
            let mut read = input.begin_read(false);
            read.bytes.extend_from_slice(bytes);
            input.end_read(read);
            assert_eq!(input.next().unwrap().unwrap().len(), arguments);
            assert!(input.next().unwrap().is_none() && input.overhead_bytes() >= bytes.len() - input.len());
            input.shrink();
            assert_eq!(input.overhead_bytes(), 0);
        }
    }

    #[test]
    fn commands_keep_their_order_through_the_backlog() {
        let lengths: Vec<usize> = (0..200).map(|n| n * n * 5).collect();
        let mut stream = BytesMut::new();
        for &length in &lengths {
            keypact_resp::encode_command(&[b"ECHO", &vec![b'x'; length]], &mut stream);
        }
        let mut input = Input::new(Limits::default());
        let mut seen = Vec::new();
        let mut reads = 0;
        while !stream.is_empty() {
            reads += 1;
            let is_deferred = reads % 20 > 8;
            let mut read = input.begin_read(is_deferred);
            let length = (read.bytes.capacity() - read.bytes.len()).min(stream.len()).min(reads * 97);
            read.bytes.extend_from_slice(&stream.split_to(length));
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
