//! One command: its row of the table and its arguments; and its bytes in the log and on the wire.
//!
//! ```text
//! offset 0  id     u16            of the table, in 12 bits; bit 15 asks for RESP3, 14 marks a revised command,
//!                                 13 marks `CLIENT NO-TOUCH` in a read or an extended write, and 12 announces a trailer
//!        2  count  u32            arguments, the name not included, in 28 bits; the other 4 are the version 5 mark
//!        6  ends   u32 x count    where each argument ends, counted from the first argument's first byte
//!           the arguments, one after the other
//!           the trailer, which gives a command its place in a stream
//! ```
//! All numbers are little-endian. The name itself is not sent: after decoding, argument 0 is empty.

pub(crate) mod allowance;
pub(crate) mod bookkeeping;
pub(crate) mod context;
pub(crate) mod copies;
pub(crate) mod cost;
pub(crate) mod large;
pub(crate) mod parts;
pub(crate) mod reach;
pub mod refusal;
pub(crate) mod replies;
pub(crate) mod revision;

use core::fmt;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use keypact_resp::{Arguments, ErrorReply, Span};
use smallvec::SmallVec;

use self::parts::{Attachments, Mark, Marks};
use crate::arguments::{printed, wrong_arity};
use crate::entry::sequence::Sequence;
use crate::table::keys::{Movable, has_sort_pattern, sort_prefixes};
use crate::table::{self, CommandId, Flags, Spec};

const HEADER_BYTES: usize = 6;
const RESP3_BIT: u16 = 1 << 15;
const REVISED_BIT: u16 = 1 << 14;
const LAST_MARK_BIT: u16 = 1 << 13;
const TRAILER_BIT: u16 = 1 << 12;
const ID_MASK: u16 = !(RESP3_BIT | REVISED_BIT | LAST_MARK_BIT | TRAILER_BIT);
const COUNT_BITS: u32 = 28;
const COUNT_MASK: u32 = (1 << COUNT_BITS) - 1;
/// As much of the arguments as an error about an unknown command repeats.
const MAX_ECHO_BYTES: usize = 128;

/// A command whose name is known and whose number of arguments is right.
pub struct Command {
    spec: &'static Spec,
    arguments: Arguments,
    marks: Marks,
    /// In a read, `CLIENT NO-TOUCH` is on. A write is [extended](revision).
    pub(crate) last_mark: bool,
    pub(crate) sequence: Option<Sequence>,
    attachments: Option<Box<Attachments>>,
}

// A command is moved many times on its way, and the compiler calls `memcpy` for anything larger.
const _: () = assert!(size_of::<Command>() <= 128);

/// The `MIGRATE` of a Redis Cluster node sends `RESTORE-ASKING`.
#[cold]
fn find_alias(name: &[u8]) -> Option<&'static Spec> {
    table::find(b"restore")
        .filter(|_| name.eq_ignore_ascii_case(b"restore-asking"))
        .or_else(|| crate::commands::panics::find(name))
}

impl Command {
    /// Whether it is `SESSION SET LATEST`. That needs no permission, since it only keeps the connection's own reads from being stale.
    #[doc(hidden)]
    pub fn asks_for_latest(&self) -> bool {
        self.spec.name == "session|set"
            && self.argument(2).is_some_and(|word| word.eq_ignore_ascii_case(b"latest"))
    }

    /// Finds the command of these arguments. Allocates nothing unless it fails.
    ///
    /// # Errors
    /// As Redis says it: no such command or subcommand, or a wrong number of arguments.
    #[inline(always)]
    pub fn parse(arguments: Arguments) -> Result<Command, ErrorReply> {
        let name = arguments.get(0).unwrap_or_default();
        let Some(mut spec) = table::find(name).or_else(|| find_alias(name)) else {
            return Err(unknown(name, &arguments));
        };
        if !spec.takes(arguments.len()) {
            return Err(wrong_arity(spec.name));
        }
        if let Some(sub) = arguments.get(1)
            && spec.flags.contains(Flags::CONTAINER)
        {
            spec = table::find_subcommand(spec.name, sub).ok_or_else(|| unknown_sub(spec, sub))?;
            if !spec.takes(arguments.len()) {
                return Err(wrong_arity(spec.name));
            }
        }
        let revised = match spec.has_newer_option {
            Some(_) if spec.first_option.is_some_and(|first| arguments.len() <= first.into()) => false,
            Some(test) => crate::containment::contain(|| test(&arguments))?,
            None => false,
        };
        let last_mark = revised && spec.is_extensible;
        Ok(Command {
            spec,
            arguments,
            marks: Marks::default().with(Mark::Revised, revised),
            last_mark,
            sequence: None,
            attachments: None,
        })
    }

    /// Copies `parts` and parses them.
    ///
    /// # Errors
    /// As [`Command::parse`].
    pub fn from_parts(parts: &[&[u8]]) -> Result<Command, ErrorReply> {
        Command::parse(Arguments::from_parts(parts))
    }

    /// Asks for the reply in its RESP3 shape, such as pairs for `WITHSCORES`. Version 1 commands have one shape and
    /// keep their encoding.
    #[inline]
    pub fn set_resp3(&mut self, resp3: bool) {
        let has_two_shapes = self.spec.min_cluster_version() > 1 || self.spec.name == "once";
        self.marks = self.marks.with(Mark::Resp3, resp3 && has_two_shapes);
    }

    /// Keeps a read other than `TOUCH` from counting as a use of its keys. Only nodes of cluster version 3 can decode such a command.
    #[doc(hidden)]
    pub fn set_no_touch(&mut self) {
        self.last_mark |= matches!(self.spec.handler, table::Handler::Read(_)) && self.spec.name != "touch";
        // A monitor should not keep a temporary index alive either.
        self.last_mark |= self.spec.name == "ft.info";
    }

    /// Whether [`Command::set_no_touch`] has marked it.
    #[doc(hidden)]
    pub fn is_no_touch(&self) -> bool {
        self.last_mark && !self.spec.is_write()
    }

    /// Notes the name of the next command, which the client has sent without waiting for this one's reply.
    #[doc(hidden)]
    pub fn set_successor(&mut self, name: &[u8]) {
        let is_plain_write = table::find(name)
            .is_some_and(|spec| spec.is_write() && !crate::entry::once::takes_elements(spec));
        self.marks = self.marks.with(Mark::PrecedesPlainWrite, is_plain_write);
    }

    /// Whether its successor is a write that the router would not resend.
    #[doc(hidden)]
    #[inline]
    pub fn precedes_plain_write(&self) -> bool {
        self.marks.has(Mark::PrecedesPlainWrite)
    }

    /// Copies a short command out of the buffer in which it arrived, so that keeping the command does not keep all of that.
    #[doc(hidden)]
    pub fn unshare(&mut self) {
        const SHORT_BYTES: usize = 64 << 10;
        if self.arguments.buffer.len() < SHORT_BYTES {
            self.arguments.buffer = Bytes::copy_from_slice(&self.arguments.buffer);
        }
    }

    /// A command of the internal family. `parts` does not include a name.
    pub(crate) fn internal(id: CommandId, parts: &[&[u8]]) -> Command {
        let mut arguments = Arguments::from_parts(parts);
        arguments.spans.insert(0, (0, 0));
        Command::internal_with(id, arguments)
    }

    pub(crate) fn internal_with(id: CommandId, arguments: Arguments) -> Command {
        let spec =
            table::by_id(id).filter(|spec| spec.takes(arguments.len())).expect("a row with this arity");
        Command::unmarked(spec, arguments)
    }

    #[inline(always)]
    fn unmarked(spec: &'static Spec, arguments: Arguments) -> Command {
        Command {
            spec,
            arguments,
            marks: Marks::default(),
            last_mark: false,
            sequence: None,
            attachments: None,
        }
    }

    pub(crate) fn replace_argument(&mut self, index: usize, value: &[u8]) {
        let mut parts: Vec<&[u8]> = self.arguments.iter().collect();
        parts[index] = value;
        self.arguments = Arguments::from_parts(&parts);
    }

    /// The database that a `SELECT` names.
    #[doc(hidden)]
    pub fn selected_database(&self) -> Result<u8, ErrorReply> {
        crate::integer::database_index(self.argument(1).unwrap_or_default())
    }

    /// Its encoding, in a buffer of its own.
    #[doc(hidden)]
    pub fn to_bytes(&self) -> Bytes {
        let length = self.encoded_len();
        let mut out = Vec::with_capacity(length);
        self.append_to(&mut out);
        assert!(out.len() == length, "the encoding has the computed length");
        out.into()
    }

    /// Whether [`Command::set_resp3`] has asked for the RESP3 shape.
    #[inline]
    pub fn is_resp3(&self) -> bool {
        self.marks.has(Mark::Resp3)
    }

    /// Whether the command reads keys that [`Command::keys`] cannot list: `SORT` with a `BY` or `GET` pattern.
    pub fn reads_undeclared_keys(&self) -> bool {
        self.any_part(|part| part.spec.has_patterns && has_sort_pattern(&part.arguments))
    }

    /// The text before the `*` of each pattern of a `SORT`, which may be in a `ONCE` envelope. Empty for other commands.
    pub fn sort_prefixes(&self) -> Vec<Vec<u8>> {
        match self.spec.has_patterns {
            true => sort_prefixes(&self.arguments).map(<[u8]>::to_vec).collect(),
            false => {
                crate::entry::once::unwrap(self).map_or_else(Vec::new, |(_, inner)| inner.sort_prefixes())
            }
        }
    }

    /// Whether the command, or one inside its batch, concerns every partition of the keyspace.
    #[inline]
    pub fn covers_keyspace(&self) -> bool {
        self.any_part(|part| part.spec.is_keyspace_wide())
    }

    /// Whether `test` holds for the command, or for one inside its batch or `ONCE` envelope.
    #[inline]
    pub fn any_part(&self, test: fn(&Command) -> bool) -> bool {
        match self.spec.family {
            table::Family::Internal if crate::entry::once::is_wrapped(self) => {
                crate::entry::once::unwrap(self).is_some_and(|(_, inner)| inner.any_part(test))
            }
            table::Family::Internal => {
                crate::entry::unpack_batch(self).is_some_and(|(_, parts)| parts.iter().any(test))
            }
            _ => test(self),
        }
    }

    /// The argument indices of its keys. A malformed `numkeys` or `STREAMS` list contributes none.
    #[inline]
    pub fn key_indices(&self) -> impl Iterator<Item = usize> + use<> {
        let movable = match self.spec.movable {
            Movable::None => (0..0).step_by(1),
            movable => movable.indices(&self.arguments).step_by(movable.step()),
        };
        self.spec.key_indices(self.arguments.len()).chain(movable)
    }

    /// Its number in the table.
    #[inline]
    pub fn id(&self) -> CommandId {
        self.spec.id
    }

    /// Its row of the table.
    #[inline]
    pub fn spec(&self) -> &'static Spec {
        self.spec
    }

    /// Its arguments. Argument 0 is the name as the client wrote it, or empty after [`Command::decode`].
    #[inline]
    pub fn arguments(&self) -> &Arguments {
        &self.arguments
    }

    /// Argument `index`, counted from the name.
    #[inline]
    pub fn argument(&self, index: usize) -> Option<&[u8]> {
        self.arguments.get(index)
    }

    /// Its keys, in order, one named twice comes twice.
    #[inline]
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.key_indices().map(|index| self.arguments.get(index).expect("key indices are below the count"))
    }

    /// The first fixed-position key of an encoded command, read from its bytes alone; `None` if it has none, or is none. O(1).
    pub fn first_key(encoded: &[u8]) -> Option<&[u8]> {
        let spec = table::by_id(Command::encoded_id(encoded)?)?;
        Command::encoded_argument(encoded, usize::try_from(spec.first_key).ok()?)
    }

    #[inline(always)]
    pub(crate) fn encoded_id(encoded: &[u8]) -> Option<CommandId> {
        Some(CommandId(encoded.get(..HEADER_BYTES)?.get_u16_le() & ID_MASK))
    }

    /// An argument of an encoded command, other than its name. O(1).
    #[inline(always)]
    pub(crate) fn encoded_argument(encoded: &[u8], index: usize) -> Option<&[u8]> {
        let count = (encoded.get(2..HEADER_BYTES)?.get_u32_le() & COUNT_MASK) as usize;
        if !(1..=count).contains(&index) {
            return None;
        }
        let start = HEADER_BYTES.checked_add(count.checked_mul(4)?)?;
        let ends = encoded.get(HEADER_BYTES..start)?;
        let end_of = |argument: usize| match argument {
            0 => Some(start),
            _ => start.checked_add(ends.get(4 * (argument - 1)..)?.get_u32_le() as usize),
        };
        encoded.get(end_of(index - 1)?..end_of(index)?)
    }

    /// The number of arguments of an encoded command, without the name. O(1).
    #[doc(hidden)]
    pub fn argument_count(encoded: &[u8]) -> usize {
        let count = encoded.get(2..HEADER_BYTES).map_or(0, |mut field| field.get_u32_le() & COUNT_MASK);
        (count as usize).min(encoded.len() / 4)
    }

    /// [`Command::is_version_5`] for an encoded command. O(1).
    pub(crate) fn is_encoded_version_5(encoded: &[u8]) -> bool {
        encoded.get(2..HEADER_BYTES).is_some_and(|mut field| field.get_u32_le() > COUNT_MASK)
    }

    /// How many bytes [`Command::encode`] adds. O(arguments).
    #[inline]
    pub fn encoded_len(&self) -> usize {
        let spans = self.encoded_spans().iter();
        spans.fold(HEADER_BYTES + self.trailer_bytes(), |bytes, &(_, length)| bytes + 4 + length as usize)
    }

    /// The arguments after the name.
    #[inline]
    fn encoded_spans(&self) -> &[Span] {
        self.arguments.spans.get(1..).unwrap_or_default()
    }

    /// Appends its bytes to `out`.
    ///
    /// # Panics
    /// If all arguments together have 4 GiB or more; the parser's limits are far below.
    pub fn encode(&self, out: &mut BytesMut) {
        let length = self.encoded_len();
        let before = out.len();
        out.reserve(length);
        self.append_to(out);
        assert!(out.len() - before == length, "the encoding has the computed length");
    }

    /// [`Command::encode`] for any buffer.
    #[doc(hidden)]
    #[inline]
    pub fn append_to(&self, out: &mut impl BufMut) {
        self.emit(
            #[inline(always)]
            |piece| out.put_slice(piece),
        );
    }

    /// Passes the pieces of its encoding to `put`, in order.
    #[inline(always)]
    pub(crate) fn emit(&self, mut put: impl FnMut(&[u8])) {
        let marks = (u16::from(self.is_resp3()) * RESP3_BIT)
            | (u16::from(self.marks.has(Mark::Revised)) * REVISED_BIT)
            | (u16::from(self.last_mark) * LAST_MARK_BIT)
            | (u16::from(self.sequence.is_some()) * TRAILER_BIT);
        let (spans, buffer) = (self.encoded_spans(), &self.arguments.buffer[..]);
        assert!(spans.len() <= COUNT_MASK as usize, "the parser bounds the number of arguments");
        let count = spans.len() as u32 | (u32::from(self.marks.headroom_class()) << COUNT_BITS);
        let header = u64::from(self.spec.id.0 | marks) | u64::from(count) << 16;
        put(&header.to_le_bytes()[..HEADER_BYTES]);
        let mut end = 0u32;
        for &(_, length) in spans {
            end = end.checked_add(length).expect("a command has less than 4 GiB");
            put(&end.to_le_bytes());
        }
        for &(offset, length) in spans {
            put(&buffer[offset as usize..][..length as usize]);
        }
        if let Some(sequence) = &self.sequence {
            if let Some(reads) = self.reads() {
                put(reads);
            }
            put(&sequence.encode());
        }
    }

    /// Reads a whole command, sharing `bytes`. O(arguments).
    ///
    /// # Errors
    /// [`DecodeError`] on anything that [`Command::encode`] can't have written.
    #[inline]
    pub fn decode(bytes: Bytes) -> Result<Command, DecodeError> {
        let mut command = Command::blank();
        command.overwrite(bytes).map(|()| command)
    }

    /// [`Command::decode`] into a variable of the caller, which saves moving the command. After an error, that is `None`.
    #[doc(hidden)]
    #[inline]
    pub fn decode_into(bytes: Bytes, place: &mut Option<Command>) -> Result<(), DecodeError> {
        place.get_or_insert_with(Command::blank).overwrite(bytes).inspect_err(|_| *place = None)
    }

    /// The stream that an encoded command's trailer names, if it has one. O(1).
    #[inline(always)]
    pub(crate) fn encoded_stream(encoded: &[u8]) -> Option<u64> {
        let number = u16::from_le_bytes(*encoded.first_chunk()?);
        let trailer = encoded.last_chunk::<{ Sequence::BYTES }>().filter(|_| number & TRAILER_BIT != 0)?;
        Some(Sequence::decode(trailer)?.stream)
    }

    /// A command for [`Command::overwrite`].
    #[inline(always)]
    fn blank() -> Command {
        Command::unmarked(table::by_id(CommandId(1)).expect("GET is in the table"), Arguments::default())
    }

    /// Decodes into this command. After an error, it must not be used.
    fn overwrite(&mut self, bytes: Bytes) -> Result<(), DecodeError> {
        let &[low, high, count @ ..] = bytes.first_chunk::<HEADER_BYTES>().ok_or(DecodeError::CutOff)?;
        let number = u16::from_le_bytes([low, high]);
        let marks = Marks::default().with_headroom_class((u32::from_le_bytes(count) >> COUNT_BITS) as u8);
        let count = (u32::from_le_bytes(count) & COUNT_MASK) as usize;
        let (id, resp3, revised) =
            (CommandId(number & ID_MASK), number & RESP3_BIT != 0, number & REVISED_BIT != 0);
        let spec = table::by_id(id).ok_or(DecodeError::UnknownCommand(id.0))?;
        if bytes.len() > u32::MAX as usize {
            return Err(DecodeError::TooBig);
        }
        // Checked before anything is allocated by it.
        let max_count = (bytes.len() - HEADER_BYTES) / 4;
        if count > max_count {
            return Err(DecodeError::CutOff);
        }
        if !spec.takes(count + 1) {
            return Err(DecodeError::WrongArity(id.0));
        }
        let start = HEADER_BYTES + 4 * count;
        let spans = &mut self.arguments.spans;
        if spans.len() != count + 1 {
            *spans = match count {
                ..6 => SmallVec::from_buf_and_len([(0, 0); 6], count + 1),
                _ => SmallVec::from_vec(vec![(0, 0); count + 1]),
            };
        }
        let (name, spans) = spans.split_first_mut().expect("a command has a name");
        *name = (0, 0);
        let mut from = start;
        for (span, end) in spans.iter_mut().zip(bytes[HEADER_BYTES..start].as_chunks::<4>().0) {
            let to = start + u32::from_le_bytes(*end) as usize;
            if to < from || to > bytes.len() {
                return Err(DecodeError::BadOffset);
            }
            *span = (from as u32, (to - from) as u32);
            from = to;
        }
        let (sequence, reads_end) = match number & TRAILER_BIT {
            0 if from == bytes.len() => (None, from),
            0 => return Err(DecodeError::BadOffset),
            _ => {
                let end = bytes.len().checked_sub(Sequence::BYTES).filter(|end| from <= *end);
                let end = end.ok_or(DecodeError::CutOff)?;
                let sequence = Sequence::decode(&bytes[end..]).ok_or(DecodeError::BadOffset)?;
                (Some(sequence), end)
            }
        };
        (self.spec, self.sequence, self.last_mark) = (spec, sequence, number & LAST_MARK_BIT != 0);
        self.marks = marks.with(Mark::Resp3, resp3).with(Mark::Revised, revised);
        // The test saves a call of the destructor.
        if self.attachments.is_some() {
            self.attachments = None;
        }
        if from < reads_end {
            self.set_reads(Some(bytes.slice(from..reads_end)));
        }
        self.arguments.buffer = bytes;
        Ok(())
    }
}

impl Clone for Command {
    /// Copies the spans as one block. `SmallVec::clone` would collect them one by one.
    #[inline]
    fn clone(&self) -> Command {
        let Arguments { buffer, spans } = &self.arguments;
        Command {
            arguments: Arguments { buffer: buffer.clone(), spans: SmallVec::from_slice(spans) },
            attachments: self.attachments.clone(),
            ..*self
        }
    }
}

impl PartialEq for Command {
    /// Without the name as it was written, which is not kept.
    fn eq(&self, other: &Command) -> bool {
        self.spec.id == other.spec.id
            && self.arguments.len() == other.arguments.len()
            && self.arguments.iter().skip(1).eq(other.arguments.iter().skip(1))
    }
}

impl Eq for Command {}

impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.spec.name)?;
        for argument in self.arguments.iter().skip(1) {
            write!(f, " \"{}\"", argument[..argument.len().min(64)].escape_ascii())?;
        }
        Ok(())
    }
}

/// Bytes that are no command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DecodeError {
    /// They end too early.
    CutOff,
    /// They have 4 GiB or more.
    TooBig,
    /// No command has this number; a newer version may know it.
    UnknownCommand(u16),
    /// This command takes another number of arguments.
    WrongArity(u16),
    /// The arguments overlap or do not fill the bytes.
    BadOffset,
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DecodeError::CutOff => f.write_str("the command is truncated"),
            DecodeError::TooBig => f.write_str("command has 4 GiB or more"),
            DecodeError::UnknownCommand(id) => write!(f, "no command has number {id}"),
            DecodeError::WrongArity(id) => write!(f, "command {id} takes another number of arguments"),
            DecodeError::BadOffset => f.write_str("arguments overlap or do not fill the command"),
        }
    }
}

impl core::error::Error for DecodeError {}

#[cold]
fn unknown(name: &[u8], arguments: &Arguments) -> ErrorReply {
    let mut text = format!("unknown command '{}', with args beginning with: ", printed(name, MAX_ECHO_BYTES));
    let mut echoed = 0;
    for argument in arguments.iter().skip(1) {
        if echoed >= MAX_ECHO_BYTES {
            break;
        }
        let shown = printed(argument, MAX_ECHO_BYTES - echoed);
        // Quotes and space count, as they do in Redis.
        echoed += shown.len() + 3;
        text.push('\'');
        text.push_str(&shown);
        text.push_str("' ");
    }
    ErrorReply::err(text)
}

#[cold]
fn unknown_sub(spec: &Spec, sub: &[u8]) -> ErrorReply {
    let container = spec.name.to_ascii_uppercase();
    ErrorReply::err(format!("unknown subcommand '{}'. Try {container} HELP.", printed(sub, MAX_ECHO_BYTES)))
}

#[cfg(test)]
mod tests;
