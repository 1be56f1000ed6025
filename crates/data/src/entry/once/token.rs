//! Tokens, and the syntax of `ONCE`.

use keypact_resp::{Arguments, ErrorReply};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::arguments::{SYNTAX, argument, integer_at, is, require};
use crate::commands::blocking;
use crate::containers::{Joined, join, u64_at};
use crate::entry::script;
use crate::{Command, Family, Flags, Place};

const MAX_NAME_BYTES: usize = 256;
const DEFAULT_TTL_MS: u64 = 3_600_000;
const MAX_TTL_MS: u64 = 30 * 86_400_000;

/// Offsets in a token, which starts with its kind.
const EXPIRY: usize = 1;
const IDENTITY: usize = 9;
const BOUND: usize = 17;
const NAME: usize = 25;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A client's token with a time to live.
    Relative,
    /// A client's token with a Unix deadline, from a backup.
    Absolute,
    /// A position in a router's stream.
    FirstSend,
    /// The same, after an earlier copy of the command may have reached a leader.
    Resend,
}

const KINDS: [Kind; 4] = [Kind::Relative, Kind::Absolute, Kind::FirstSend, Kind::Resend];

/// Identifies one execution of a command. It carries the table's limit, so that all replicas decide alike.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Token(Joined);

impl Token {
    #[inline]
    pub(super) fn new(kind: Kind, numbers: [u64; 3], name: &[u8]) -> Token {
        Token(join(&[&[kind as u8], numbers.map(u64::to_be_bytes).as_flattened(), name]))
    }

    /// The token of the command at `position` in a stream whose id is unique in the cluster. The sender will not
    /// resend any command before `first_unanswered`, nor this one after `ttl_ms`.
    pub fn in_stream(
        stream: [u64; 3],
        position: u64,
        first_unanswered: u64,
        ttl_ms: u64,
        is_resend: bool,
    ) -> Token {
        let kind = if is_resend { Kind::Resend } else { Kind::FirstSend };
        Token::new(kind, [ttl_ms, position, first_unanswered], stream.map(u64::to_be_bytes).as_flattened())
    }

    /// Ties a client's token to its commands. Scripts must be resolved into calls.
    #[must_use]
    pub fn bind(self, commands: &[Command]) -> Token {
        let mut hash = 0u64;
        for command in commands {
            let ignored = script::incidental_arguments(command);
            hash ^= u64::from(command.id().0) << 32 | command.arguments().len() as u64;
            hash = hash.rotate_left(23).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            for (index, part) in command.arguments().iter().enumerate().skip(1) {
                if !ignored.contains(&index) {
                    hash = xxh3_64_with_seed(part, hash);
                }
            }
        }
        self.with(IDENTITY, hash)
    }

    /// Sets the table size from which a client's token is refused if it is new.
    #[must_use]
    #[inline]
    pub fn with_table_limit(self, bytes: u64) -> Token {
        self.with(BOUND, bytes)
    }

    #[inline]
    fn with(mut self, offset: usize, number: u64) -> Token {
        self.0[offset..][..8].copy_from_slice(&number.to_be_bytes());
        self
    }

    /// The client's string in an encoded token, which is not checked. It is `None` for the token of a stream.
    #[inline]
    pub(super) fn encoded_name(bytes: &[u8]) -> Option<&[u8]> {
        let kind = KINDS.get(usize::from(*bytes.first()?))?;
        bytes.get(NAME..).filter(|_| matches!(kind, Kind::Relative | Kind::Absolute))
    }

    /// Reads [`Token::to_bytes`].
    #[inline]
    pub fn from_bytes(bytes: &[u8]) -> Option<Token> {
        let is_valid =
            (NAME + 1..=NAME + MAX_NAME_BYTES).contains(&bytes.len()) && usize::from(bytes[0]) < KINDS.len();
        is_valid.then(|| Token(Joined::from_slice(bytes)))
    }

    /// The encoding used in log entries.
    pub fn to_bytes(&self) -> Vec<u8> {
        self.0.to_vec()
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The client's string, or the stream's id.
    pub fn name(&self) -> &[u8] {
        &self.0[NAME..]
    }

    /// Whether [`Token::in_stream`] made it.
    pub fn is_stream(&self) -> bool {
        matches!(self.kind(), Kind::FirstSend | Kind::Resend)
    }

    /// Whether a command that wrote nothing may go unrecorded, because no other copy of it is in flight.
    pub(crate) fn is_first_send(&self) -> bool {
        self.kind() == Kind::FirstSend
    }

    pub(super) fn kind(&self) -> Kind {
        KINDS[usize::from(self.0[0])]
    }

    pub(super) fn expiry_ms(&self) -> u64 {
        u64_at(&self.0, EXPIRY)
    }

    /// The command's fingerprint, or its position in the stream.
    pub(super) fn identity(&self) -> u64 {
        u64_at(&self.0, IDENTITY)
    }

    /// The table's limit, or the stream's first unanswered position.
    pub(super) fn bound(&self) -> u64 {
        u64_at(&self.0, BOUND)
    }
}

/// Splits `ONCE token [EX s | PX ms] [command ...]`. The token is not yet [bound](Token::bind), and has no table limit.
///
/// # Errors
/// A bad token, expiry or command; `UNSUPPORTED` for a command that blocks or has no key.
#[inline]
pub fn parse(once: &Command) -> Result<(Token, Option<Command>), ErrorReply> {
    let arguments = once.arguments();
    let (ttl_ms, start) = parse_header(arguments)?;
    let command = if start < arguments.len() { Some(parse_command(once, start)?) } else { None };
    Ok((Token::new(Kind::Relative, [ttl_ms, 0, u64::MAX], argument(arguments, 1)), command))
}

/// The command inside a well-formed `ONCE`.
#[inline]
pub fn inner(command: &Command) -> Option<Command> {
    if command.spec().name != "once" {
        return None;
    }
    let (_, start) = parse_header(command.arguments()).ok()?;
    if start < command.arguments().len() { parse_command(command, start).ok() } else { None }
}

/// Checks the token. Returns its time to live in milliseconds, and the index of the argument at which the command starts.
#[inline]
fn parse_header(arguments: &Arguments) -> Result<(u64, usize), ErrorReply> {
    let name = arguments.get(1).unwrap_or_default();
    require((1..=MAX_NAME_BYTES).contains(&name.len()), "a ONCE token must have 1 to 256 bytes")?;
    Ok(match arguments.get(2) {
        Some(unit) if is(unit, "px") => (parse_ttl(arguments, 1)?, 4),
        Some(unit) if is(unit, "ex") => (parse_ttl(arguments, 1000)?, 4),
        _ => (DEFAULT_TTL_MS, 2),
    })
}

#[inline(always)]
fn parse_command(once: &Command, start: usize) -> Result<Command, ErrorReply> {
    let arguments = once.arguments();
    let spans = smallvec::SmallVec::from_slice(&arguments.spans[start..]);
    let mut command = Command::parse(Arguments { buffer: arguments.buffer.clone(), spans })?;
    command.inherit_from(once);
    command.inherit_caller(once);
    check_supported(&command)?;
    Ok(command)
}

fn parse_ttl(arguments: &Arguments, unit_ms: u64) -> Result<u64, ErrorReply> {
    arguments.get(3).ok_or(SYNTAX)?;
    let ttl_ms = u64::try_from(integer_at(arguments, 3)?).unwrap_or(0).saturating_mul(unit_ms);
    require(
        (1..=MAX_TTL_MS).contains(&ttl_ms),
        "invalid expire time in 'once' command: use 1 ms to 30 days",
    )?;
    Ok(ttl_ms)
}

fn check_supported(command: &Command) -> Result<(), ErrorReply> {
    let spec = command.spec();
    if command.sole_key().is_some()
        && spec.place() == Place::Partition
        && !spec.flags.contains(Flags::BLOCKING)
    {
        return Ok(());
    }
    let is_script = spec.family() == Family::Scripting && spec.has_keys();
    let reason = if (is_script && script::key_count(command)? == 0) || command.keys().next().is_none() {
        "it names no key"
    } else if spec.place() != Place::Partition && !is_script {
        "it is not a data command"
    } else if blocking::timeout_ms(command)?.is_some() {
        "it blocks"
    } else {
        return Ok(());
    };
    Err(ErrorReply::new(
        "UNSUPPORTED",
        format!("ONCE cannot run '{}': {reason}; nothing was applied", spec.name),
    ))
}
