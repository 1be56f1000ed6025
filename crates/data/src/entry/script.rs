//! The internal command that carries a script to the partition's leader.
//!
//! ```text
//! numkeys key... "rw"|"ro" digest source user function argument...    a script (function is empty) or a function
//! numkeys key... "multi"   watch  command...                          a transaction; watch is empty or 16 bytes
//! ```
//!
//! In a transaction, only the first call with a given digest needs the source. The others may leave it empty. A script that may call
//! `SELECT` has a [third form](super::selecting), which [`Request::parse`] does not accept.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use keypact_resp::{Arguments, ErrorReply, Span};

use super::selecting::SelectingCall;
use crate::integer::{integer, integer_or_error};
use crate::{Command, CommandId};

pub(super) const SCRIPT_CALL: CommandId = CommandId(639);
/// The most that [`restore_sources`] adds to a transaction.
const MAX_RESTORED_BYTES: usize = 32 << 20;

/// Whether the command must be evaluated by an [`Engine`](crate::script::Engine) instead of being logged.
#[inline]
pub fn is_call(command: &Command) -> bool {
    matches!(command.id(), SCRIPT_CALL | crate::commands::internal::ONCE_CALL)
}

/// What a call runs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Program {
    /// `EVAL` or a variant.
    Script,
    /// `FCALL` of the function with this name.
    Function(Bytes),
    /// A transaction, which may have both.
    Transaction,
}

/// `None` if the command is not a call.
pub fn program(command: &Command) -> Option<Program> {
    if let Some((_, call)) = crate::entry::once::unwrap(command) {
        return program(&call);
    }
    let mode = (command.id() == SCRIPT_CALL).then(|| command.key_indices().count() + 2)?;
    Some(match (command.argument(mode)?, command.argument(mode + 4)) {
        (b"multi", _) => Program::Transaction,
        (_, Some([])) => Program::Script,
        (_, Some(name)) => Program::Function(Bytes::copy_from_slice(name)),
        (_, None) => return program(&SelectingCall::parse(command)?.call),
    })
}

/// The digest, the function's name, and whether the call is read-only; `None` unless the command is a single call.
#[inline]
pub(crate) fn target(command: &Command) -> Option<(&Digest, &[u8], bool)> {
    let count = integer(command.argument(1).filter(|_| command.id() == SCRIPT_CALL)?)?;
    let at = usize::try_from(count).ok()?.checked_add(2)?;
    let mode = command.argument(at).filter(|mode| *mode != b"multi")?;
    Some((command.argument(at + 1)?.try_into().ok()?, command.argument(at + 4)?, mode == b"ro"))
}

/// Whether the command is the call of an `EVAL_RO`, `EVALSHA_RO` or `FCALL_RO`.
pub fn is_read_only_call(command: &Command) -> bool {
    match target(command) {
        Some((_, _, is_read_only)) => is_read_only,
        None => SelectingCall::parse(command).is_some_and(|selecting| is_read_only_call(&selecting.call)),
    }
}

/// The source and the user of a call, which do not distinguish it from another. Empty for other commands.
pub(crate) fn incidental_arguments(command: &Command) -> core::ops::Range<usize> {
    let mode = (command.id() == SCRIPT_CALL).then(|| command.key_indices().count() + 2);
    mode.filter(|&at| command.argument(at) != Some(b"multi")).map_or(0..0, |at| at + 2..at + 4)
}

/// The `numkeys` argument of `EVAL`, `FCALL` and their variants.
///
/// # Errors
/// Redis's error if it is not a number, negative, or too large.
pub fn key_count(request: &Command) -> Result<usize, ErrorReply> {
    let text = request.argument(2).unwrap_or_default();
    let count = match request.spec().name {
        "fcall" | "fcall_ro" => integer(text).ok_or(ErrorReply::err("Bad number of keys provided"))?,
        _ => integer_or_error(text)?,
    };
    let count = usize::try_from(count).map_err(|_| ErrorReply::err("Number of keys can't be negative"))?;
    if count > request.arguments().len() - 3 {
        return Err(ErrorReply::err("Number of keys can't be greater than number of args"));
    }
    Ok(count)
}

/// Consecutive arguments of a command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Texts<'a> {
    buffer: &'a [u8],
    spans: &'a [Span],
}

impl<'a> Texts<'a> {
    fn of(arguments: &'a Arguments) -> Texts<'a> {
        Texts { buffer: &arguments.buffer, spans: &arguments.spans }
    }

    /// Removes the first `count` arguments; `None` if there are fewer.
    fn take(&mut self, count: usize) -> Option<Texts<'a>> {
        Some(Texts { buffer: self.buffer, spans: self.spans.split_off(..count)? })
    }

    fn take_first(&mut self) -> Option<&'a [u8]> {
        self.take(1)?.iter().next()
    }

    #[inline]
    pub(crate) fn iter(self) -> impl ExactSizeIterator<Item = &'a [u8]> + Clone {
        self.spans.iter().map(move |&(offset, length)| &self.buffer[offset as usize..][..length as usize])
    }
}

/// One run of a script or function.
#[derive(Debug)]
pub struct Call<'a> {
    pub(crate) digest: &'a Digest,
    pub(crate) source: &'a [u8],
    pub(crate) user: &'a [u8],
    /// Empty for a script.
    pub(crate) function: &'a [u8],
    pub(crate) read_only: bool,
    pub(crate) keys: Texts<'a>,
    pub(crate) arguments: Texts<'a>,
}

impl<'a> Call<'a> {
    /// The call that `request` (`EVAL`, `FCALL` or a variant) asks for, given the script or library it names.
    ///
    /// # Errors
    /// As [`key_count`].
    pub fn new(request: &'a Command, digest: &'a Digest, source: &'a [u8]) -> Result<Call<'a>, ErrorReply> {
        let name = request.spec().name;
        let count = key_count(request)?;
        let mut rest = Texts::of(request.arguments());
        let keys = rest.take(3).and_then(|_| rest.take(count)).expect("the number of keys was checked");
        Ok(Call {
            digest,
            source,
            user: request.caller().map_or(&[], |caller| &caller.0),
            function: request.argument(1).filter(|_| name.starts_with("fcall")).unwrap_or_default(),
            read_only: name.ends_with("_ro"),
            keys,
            arguments: rest,
        })
    }

    /// The command to route. Its keys are the declared keys.
    pub fn to_command(&self) -> Command {
        let header = [
            if self.read_only { &b"ro"[..] } else { b"rw" },
            self.digest,
            self.source,
            self.user,
            self.function,
        ];
        build(self.keys.iter(), &header, self.arguments.iter())
    }
}

/// A transaction in which some commands are calls. It answers as [`crate::entry::batch`] does.
pub fn transaction(watch: Option<u128>, commands: &[Command]) -> Command {
    let encode = |command: &Command| {
        let mut bytes = BytesMut::new();
        command.encode(&mut bytes);
        bytes.freeze()
    };
    let encoded: Vec<Bytes> = commands.iter().map(encode).collect();
    let keys: Vec<&[u8]> = commands.iter().flat_map(Command::keys).collect();
    let watch = watch.map_or(Vec::new(), |id| id.to_le_bytes().to_vec());
    build(keys.iter().copied(), &[b"multi", &watch], encoded.iter().map(|bytes| &bytes[..]))
}

/// The inverse of [`transaction`]; `None` for any other command.
pub(crate) fn unpack_transaction(command: &Command) -> Option<(Option<u128>, Vec<Command>)> {
    match (command.id() == SCRIPT_CALL).then(|| Request::parse(command))?? {
        Request::Transaction { watch, commands } => Some((watch, commands)),
        Request::Call(_) => None,
    }
}

/// Whether the command is a transaction with scripts, with or without a token, that also has a flush, a `DBSIZE` or a scan.
#[inline]
pub fn transaction_covers_keyspace(command: &Command) -> bool {
    let covers = |command: &Command| {
        unpack_transaction(command).is_some_and(|(_, commands)| commands.iter().any(Command::covers_keyspace))
    };
    crate::entry::script::is_call(command)
        && crate::entry::once::unwrap(command).map_or_else(|| covers(command), |(_, inner)| covers(&inner))
}

/// Gives every call of a transaction its source, so that the calls can go to different partitions. `None` if that
/// would take too much memory.
pub(crate) fn restore_sources<'a>(commands: impl Iterator<Item = &'a mut Command>) -> Option<()> {
    let mut sources = BTreeMap::new();
    let mut restored_bytes = 0;
    for command in commands.filter(|command| command.id() == SCRIPT_CALL) {
        let Some(Request::Call(call)) = Request::parse(command) else { continue };
        let source: &Vec<u8> = sources.entry(*call.digest).or_insert_with(|| call.source.to_vec());
        if call.source.is_empty() {
            restored_bytes += source.len();
            *command =
                (restored_bytes <= MAX_RESTORED_BYTES).then(|| Call { source, ..call }.to_command())?;
        }
    }
    Some(())
}

pub(super) fn build<'a>(
    keys: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
    header: &[&[u8]],
    rest: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
) -> Command {
    let mut digits = itoa::Buffer::new();
    let count = digits.format(keys.len()).as_bytes();
    let header_bytes: usize = header.iter().map(|part| part.len()).sum();
    let bytes = count.len() + header_bytes + keys.clone().chain(rest.clone()).map(<[u8]>::len).sum::<usize>();
    assert!(u32::try_from(bytes).is_ok(), "argument offsets have 32 bits");
    let mut buffer = Vec::with_capacity(bytes);
    let mut spans = Vec::with_capacity(2 + keys.len() + header.len() + rest.len());
    spans.push((0, 0));
    let mut push = |part: &[u8]| {
        spans.push((buffer.len() as u32, part.len() as u32));
        buffer.extend_from_slice(part);
    };
    push(count);
    keys.for_each(&mut push);
    header.iter().copied().for_each(&mut push);
    rest.for_each(&mut push);
    Command::internal_with(SCRIPT_CALL, Arguments { buffer: buffer.into(), spans: spans.into() })
}

/// A decoded `script-call`.
pub(crate) enum Request<'a> {
    Call(Call<'a>),
    Transaction { watch: Option<u128>, commands: Vec<Command> },
}

impl Request<'_> {
    pub(crate) fn parse(command: &Command) -> Option<Request<'_>> {
        let all = command.arguments();
        let mut rest = Texts::of(all);
        rest.take(1)?;
        let count = usize::try_from(integer(rest.take_first()?)?).ok()?;
        let keys = rest.take(count)?;
        let mode = rest.take_first()?;
        if mode == b"multi" {
            let watch = rest.take_first()?.try_into().ok().map(u128::from_le_bytes);
            let commands = (count + 4..all.len()).map(|at| Command::decode(all.slice(at)).ok());
            return Some(Request::Transaction { watch, commands: commands.collect::<Option<_>>()? });
        }
        Some(Request::Call(Call {
            digest: rest.take_first()?.try_into().ok()?,
            source: rest.take_first()?,
            user: rest.take_first()?,
            function: rest.take_first()?,
            read_only: mode == b"ro",
            keys,
            arguments: rest,
        }))
    }
}

/// A SHA-1 digest in lower-case hexadecimal.
pub type Digest = [u8; 40];
