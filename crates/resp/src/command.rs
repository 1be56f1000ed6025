//! What clients send: arrays of bulk strings, and inline commands.

use bytes::{Buf, BytesMut};
use core::mem;
use memchr::memchr;
use smallvec::SmallVec;

#[cfg(test)]
use crate::number::MAX_EXAMINED_BYTES;
use crate::number::{LengthError, length_line};
use crate::{Arguments, Limits, ProtocolError, Span, inline};

/// Bytes of the shortest argument, `$0\r\n\r\n`: what has arrived bounds the arguments in it.
const MIN_ARGUMENT_BYTES: usize = 6;
/// The payload of `RESTORE` follows the name, the key and the time to live.
const PAYLOAD_ARGUMENT: usize = 3;

/// Below this the connection's own growth is good enough.
const RESERVE_FROM_BYTES: usize = 4096;

/// Finds commands in a growing buffer.
///
/// On an incomplete command it keeps the arguments found so far, relative to the start of the buffer; only the line
/// with a length, at most 34 bytes, is read again. So any split of a stream costs time linear in its bytes.
///
/// Limits take effect at the next length read: a server that raises them after `AUTH` has to do so before it asks
/// for the next command.
#[derive(Debug)]
pub struct CommandParser {
    limits: Limits,
    state: ParsePhase,
    /// Bytes at the start of the input that are dealt with; 0 between commands.
    position: usize,
    /// Arguments still to come.
    missing: usize,
    spans: SmallVec<[Span; 6]>,
    /// See [`CommandParser::allow_payloads`].
    max_payload_bytes: u32,
    /// See [`CommandParser::allow_values`].
    max_value_bytes: u32,
    takes_values: fn(&[u8]) -> bool,
    #[cfg(test)]
    examined: usize,
}

#[derive(Clone, Copy, Debug)]
enum ParsePhase {
    Start,
    /// At the `$` of an argument.
    Header,
    /// At the first byte of an argument of this length.
    Bulk(usize),
    Failed(ProtocolError),
}

impl CommandParser {
    /// A parser at the start of a stream.
    ///
    /// # Panics
    /// If the limits contradict each other (see [`Limits`]).
    pub fn new(limits: Limits) -> Self {
        limits.assert_valid();
        Self {
            limits,
            state: ParsePhase::Start,
            position: 0,
            missing: 0,
            spans: SmallVec::new(),
            max_payload_bytes: 0,
            max_value_bytes: 0,
            takes_values: |_| false,
            #[cfg(test)]
            examined: 0,
        }
    }

    /// Replaces the limits.
    ///
    /// # Panics
    /// If the limits contradict each other (see [`Limits`]).
    pub fn set_limits(&mut self, limits: Limits) {
        limits.assert_valid();
        self.limits = limits;
    }

    /// Lets an authenticated client send a `RESTORE` with a payload of this length, whatever the limits. The payload holds a whole
    /// collection, and `MIGRATE` cannot divide it.
    #[doc(hidden)]
    pub fn allow_payloads(&mut self, max_bytes: u32) {
        self.max_payload_bytes = max_bytes;
    }

    /// Lets an authenticated client send arguments of this length after the first, and so much more in all, with the commands whose names
    /// `takes_values` accepts.
    #[doc(hidden)]
    pub fn allow_values(&mut self, max_bytes: u32, takes_values: fn(&[u8]) -> bool) {
        (self.max_value_bytes, self.takes_values) = (max_bytes, takes_values);
    }

    /// The next command, taken off the front of `input`; `None` if more bytes are needed.
    ///
    /// Between calls bytes may be added to `input`, but none removed. A command in an array shares the memory of
    /// `input`; an inline command is copied. Room for a large argument that is on its way is reserved in `input`,
    /// at most as much as has arrived. Empty lines and empty arrays are skipped.
    ///
    /// # Errors
    /// [`ProtocolError`]: final, and returned again by each later call.
    #[inline(always)]
    pub fn next(&mut self, input: &mut BytesMut) -> Result<Option<Arguments>, ProtocolError> {
        if self.is_between_commands()
            && let Some((length, spans)) = scan_short_command(input)
            && self.limits.certainly_allow(spans.len(), length)
        {
            return Ok(Some(Arguments { buffer: input.split_to(length).freeze(), spans }));
        }
        self.resume(input)
    }

    #[inline(always)]
    fn is_between_commands(&self) -> bool {
        matches!((self.state, self.position), (ParsePhase::Start, 0))
    }

    /// [`CommandParser::next`] for any input.
    fn resume(&mut self, input: &mut BytesMut) -> Result<Option<Arguments>, ProtocolError> {
        if self.is_between_commands()
            && let Some((length, spans)) = scan_longer_command(input)
            && self.limits.certainly_allow(spans.len(), length)
        {
            return Ok(Some(Arguments { buffer: input.split_to(length).freeze(), spans }));
        }
        let result = self.advance(input);
        if let Err(error) = result {
            self.state = ParsePhase::Failed(error);
            self.spans = SmallVec::new();
        }
        result
    }

    fn advance(&mut self, input: &mut BytesMut) -> Result<Option<Arguments>, ProtocolError> {
        if let ParsePhase::Failed(error) = self.state {
            return Err(error);
        }
        assert!(self.position <= input.len(), "bytes of a command in progress were removed from the input");
        while let ParsePhase::Start = self.state {
            match input.first() {
                None => return Ok(None),
                Some(b'*') => {
                    if !self.array_header(input)? {
                        return Ok(None);
                    }
                }
                Some(_) => match self.inline(input)? {
                    Line::Incomplete => return Ok(None),
                    Line::Blank => {}
                    Line::Command(arguments) => return Ok(Some(arguments)),
                },
            }
        }
        if !self.bulks(input)? {
            self.reserve(input);
            return Ok(None);
        }
        Ok(Some(self.finish(input)))
    }

    /// Reads `*<count>\r\n`; false if it is not whole.
    fn array_header(&mut self, input: &mut BytesMut) -> Result<bool, ProtocolError> {
        assert!(self.position == 0 && self.spans.is_empty(), "a command starts afresh");
        self.examine(input.len());
        let Some((count, used)) = length_line(&input[1..]).map_err(LengthError::of_count)? else {
            return Ok(false);
        };
        if count <= 0 {
            input.advance(1 + used);
            return Ok(true);
        }
        self.missing = match usize::try_from(count) {
            Ok(count) if count <= self.limits.max_arguments => count,
            _ => return Err(self.limits.too_many_arguments()),
        };
        assert!(self.missing > 0, "a command without arguments is skipped");
        self.position = 1 + used;
        assert!(self.position <= input.len(), "the header lies in the input");
        self.spans.reserve(self.missing.min((input.len() - self.position) / MIN_ARGUMENT_BYTES));
        self.state = ParsePhase::Header;
        Ok(true)
    }

    /// Reads arguments until none is missing; false if the input ends before that.
    fn bulks(&mut self, input: &[u8]) -> Result<bool, ProtocolError> {
        while self.missing > 0 {
            let length = match self.state {
                ParsePhase::Bulk(length) => length,
                _ => {
                    self.examine(input.len() - self.position);
                    match self.bulk_header(input)? {
                        None => return Ok(false),
                        Some(length) => length,
                    }
                }
            };
            let end = self.position + length;
            match input.get(end..end + 2) {
                Some(b"\r\n") => {}
                Some(_) => return Err(ProtocolError::ExpectedLineEnd),
                None => {
                    self.state = ParsePhase::Bulk(length);
                    return Ok(false);
                }
            }
            self.spans.push((self.position as u32, length as u32));
            self.position = end + 2;
            self.missing -= 1;
            self.state = ParsePhase::Header;
        }
        Ok(true)
    }

    /// Reads `$<length>\r\n` at the current position and moves past it.
    #[inline]
    fn bulk_header(&mut self, input: &[u8]) -> Result<Option<usize>, ProtocolError> {
        let rest = &input[self.position..];
        match rest.first() {
            None => return Ok(None),
            Some(b'$') => {}
            Some(&other) => return Err(ProtocolError::ExpectedBulk(other)),
        }
        let Some((length, used)) = length_line(&rest[1..]).map_err(LengthError::of_bulk)? else {
            return Ok(None);
        };
        let length = usize::try_from(length).map_err(|_| ProtocolError::InvalidBulkLength)?;
        if length > self.limits.max_bulk_bytes
            && (self.spans.len() < 2
                || length > self.raised_limit(input, self.spans.len() == PAYLOAD_ARGUMENT))
        {
            return Err(self.limits.too_long_bulk());
        }
        self.position += 1 + used;
        let (end, limit) = (self.position + length + 2, self.limits.max_command_bytes);
        if end > limit && end > (limit + self.raised_limit(input, true)).min(u32::MAX as usize) {
            return Err(ProtocolError::TooBig);
        }
        assert!(length <= u32::MAX as usize, "argument lengths have 32 bits");
        Ok(Some(length))
    }

    /// The longest value, or payload, that the command in progress may have; 0 if the ordinary limit applies.
    #[cold]
    fn raised_limit(&self, input: &[u8], is_payload: bool) -> usize {
        let name =
            self.spans.first().map_or(&[][..], |&(at, length)| &input[at as usize..][..length as usize]);
        let is_restore =
            name.eq_ignore_ascii_case(b"restore") || name.eq_ignore_ascii_case(b"restore-asking");
        let payload_bytes = if is_restore && is_payload { self.max_payload_bytes } else { 0 };
        let value_bytes = if (self.takes_values)(name) { self.max_value_bytes } else { 0 };
        if self.limits.authenticated { payload_bytes.max(value_bytes) as usize } else { 0 }
    }

    fn finish(&mut self, input: &mut BytesMut) -> Arguments {
        assert!(self.position <= u32::MAX as usize, "argument offsets have 32 bits");
        assert!(self.missing == 0 && !self.spans.is_empty(), "only a whole command is taken off the input");
        let buffer = input.split_to(self.position).freeze();
        self.position = 0;
        self.state = ParsePhase::Start;
        let arguments = Arguments { buffer, spans: mem::take(&mut self.spans) };
        arguments.assert_invariants();
        arguments
    }

    /// Makes room for the rest of a large argument, at most doubling the input: who announces much and sends
    /// nothing gets nothing.
    fn reserve(&self, input: &mut BytesMut) {
        if let ParsePhase::Bulk(length) = self.state {
            let needed = self.position + length + 2 - input.len();
            if needed > RESERVE_FROM_BYTES {
                input.reserve(needed.min(input.len()));
            }
        }
    }

    fn inline(&mut self, input: &mut BytesMut) -> Result<Line, ProtocolError> {
        assert!(self.missing == 0 && self.spans.is_empty(), "a line is no part of an array");
        let max = self.limits.max_inline_bytes;
        // The limits may have been lowered while the line was arriving.
        let seen = &input[self.position..input.len().min(max + 2).max(self.position)];
        let found = memchr(b'\n', seen);
        #[cfg(test)]
        {
            self.examined += found.map_or(seen.len(), |found| found + 1);
        }
        let Some(end) = found.map(|found| self.position + found) else {
            if input.len() >= max + 2 {
                return Err(ProtocolError::TooBigInlineRequest);
            }
            self.position = input.len();
            return Ok(Line::Incomplete);
        };
        let line = input[..end].strip_suffix(b"\r").unwrap_or(&input[..end]);
        if line.len() > max {
            return Err(ProtocolError::TooBigInlineRequest);
        }
        let arguments = inline::split(line)?;
        self.position = 0;
        input.advance(end + 1);
        let Some(arguments) = arguments else {
            return Ok(Line::Blank);
        };
        if inline::is_http(&arguments) {
            return Err(ProtocolError::HttpRequest);
        }
        if arguments.len() > self.limits.max_arguments {
            return Err(self.limits.too_many_arguments());
        }
        arguments.assert_invariants();
        Ok(Line::Command(arguments))
    }

    /// Accounts for one reading of a line with a length, so that tests can show that work is linear.
    #[inline]
    fn examine(&mut self, available: usize) {
        #[cfg(test)]
        {
            self.examined += available.min(MAX_EXAMINED_BYTES + 1);
        }
        #[cfg(not(test))]
        let _ = available;
    }
}

/// The length of a command, and its arguments.
type Scanned = (usize, SmallVec<[Span; 6]>);

#[inline(always)]
fn digit(byte: u8) -> usize {
    usize::from(byte - b'0')
}

/// [`scan_command`] for up to six short arguments, as nearly all commands have. It keeps no state. O(1).
#[inline(always)]
fn scan_short_command(input: &[u8]) -> Option<Scanned> {
    let [b'*', count @ b'1'..=b'6', b'\r', b'\n', ..] = *input else { return None };
    let mut spans = [(0, 0); 6];
    let length = scan_short_arguments(input, 4, &mut spans[..digit(count)])?;
    Some((length, SmallVec::from_buf_and_len(spans, digit(count))))
}

/// The same for 7 to 99 short arguments, whose spans need an allocation. Calls of scripts and `ONCE` have that many.
#[inline(always)]
fn scan_longer_command(input: &[u8]) -> Option<Scanned> {
    let (count, position) = match *input {
        [b'*', a @ b'7'..=b'9', b'\r', b'\n', ..] => (digit(a), 4),
        [b'*', a @ b'1'..=b'9', b @ b'0'..=b'9', b'\r', b'\n', ..] => (10 * digit(a) + digit(b), 5),
        _ => return None,
    };
    let mut spans = SmallVec::from_elem((0, 0), count);
    Some((scan_short_arguments(input, position, &mut spans)?, spans))
}

/// Fills `spans` with the arguments from `position` on, if all are complete and have under 10,000 bytes. Returns where they end.
#[inline(always)]
fn scan_short_arguments(input: &[u8], mut position: usize, spans: &mut [Span]) -> Option<usize> {
    for span in spans {
        let (length, header_bytes) = match *input.get(position..)? {
            [b'$', a @ b'0'..=b'9', b'\r', b'\n', _, _, ..] => (digit(a), 4),
            [b'$', a @ b'1'..=b'9', b @ b'0'..=b'9', b'\r', b'\n', _, ..] => (10 * digit(a) + digit(b), 5),
            [b'$', a @ b'1'..=b'9', b @ b'0'..=b'9', c @ b'0'..=b'9', ref rest @ ..] => {
                let length = 100 * digit(a) + 10 * digit(b) + digit(c);
                match *rest {
                    [b'\r', b'\n', ..] => (length, 6),
                    [d @ b'0'..=b'9', b'\r', b'\n', ..] => (10 * length + digit(d), 7),
                    _ => return None,
                }
            }
            _ => return None,
        };
        let start = position + header_bytes;
        position = start + length + 2;
        input.get(position - 2..position).filter(|end| *end == b"\r\n")?;
        *span = (start as u32, length as u32);
    }
    Some(position)
}

/// The length and the arguments of the command at the start of `input`; `None` unless it is a complete, valid and non-empty array.
/// No limits apply.
#[inline]
pub fn scan_command(input: &[u8]) -> Option<(usize, SmallVec<[Span; 6]>)> {
    if let Some(short) = scan_short_command(input) {
        return Some(short);
    }
    let (count, used) = length_line(input.strip_prefix(b"*")?).ok()??;
    let (mut position, mut spans) = (1 + used, SmallVec::new());
    for _ in 0..count {
        let (length, used) = length_line(input[position..].strip_prefix(b"$")?).ok()??;
        let (start, length) = (u32::try_from(position + 1 + used).ok()?, u32::try_from(length).ok()?);
        position = start.checked_add(length)?.checked_add(2)? as usize;
        input.get(..position)?.strip_suffix(b"\r\n")?;
        spans.push((start, length));
    }
    (count > 0).then_some((position, spans))
}

enum Line {
    Incomplete,
    Blank,
    Command(Arguments),
}

#[cfg(test)]
mod tests;
