//! The envelopes and records of [idempotent execution](crate::once).

pub(crate) mod streams;
pub(crate) mod table;
pub(crate) mod token;

use keypact_resp::{Arguments, ErrorReply, Value, binary};
use smallvec::SmallVec;

use self::table::Record;
use self::token::Kind;
pub use self::token::{Token, inner, parse};
use crate::arguments::{Reply, argument};
use crate::command::context::{View, Write};
use crate::command::refusal;
use crate::commands::internal::{EXPIRE_REPLIES, GROWING_ONCE, ONCE, ONCE_CALL, ONCE_RECORD, WATCH};
use crate::containers::u64_at;
use crate::entry::{self, MALFORMED, script};
use crate::{Command, Family, Flags};

const MISMATCH: ErrorReply =
    ErrorReply::fixed("ONCEMISMATCH", "the token was used with a different command; nothing was applied");
const FULL: ErrorReply = ErrorReply::fixed(
    "ONCEFULL",
    "the partition's token table is full; nothing was applied; use shorter expiries, or raise once_max_bytes",
);
const REPLY_NOT_STORED: ErrorReply =
    ErrorReply::fixed("ONCEAPPLIED", "the command was already applied, but its reply was too large to store");

/// Puts a partition command, a batch or a script call in an envelope with the same keys.
pub fn wrap(token: &Token, command: &Command) -> Command {
    let id = match command.spec().flags.contains(Flags::DENYOOM) {
        _ if script::is_call(command) => ONCE_CALL,
        true => GROWING_ONCE,
        false => ONCE,
    };
    let keys: SmallVec<[&[u8]; 1]> = match command.sole_key() {
        Some(key) => SmallVec::from_buf([key]),
        None => command.keys().collect(),
    };
    let key_bytes: usize = keys.iter().map(|key| key.len()).sum();
    let mut digits = itoa::Buffer::new();
    let head = [&[], token.as_bytes(), digits.format(keys.len()).as_bytes()];
    let mut buffer = Vec::with_capacity(head[1].len() + head[2].len() + key_bytes + command.encoded_len());
    let mut spans = SmallVec::new();
    for part in head.into_iter().chain(keys.iter().copied()) {
        spans.push((buffer.len() as u32, part.len() as u32));
        buffer.extend_from_slice(part);
    }
    let start = buffer.len();
    command.append_to(&mut buffer);
    spans.push((start as u32, (buffer.len() - start) as u32));
    Command::internal_with(id, Arguments { buffer: buffer.into(), spans })
}

/// Whether [`wrap`] made the command.
#[inline]
pub fn is_wrapped(command: &Command) -> bool {
    matches!(command.id(), ONCE | GROWING_ONCE | ONCE_CALL)
}

/// The inverse of [`wrap`]; `None` for any other command.
#[inline]
pub fn unwrap(command: &Command) -> Option<(Token, Command)> {
    if is_wrapped(command) { open(command.arguments()) } else { None }
}

/// Whether an earlier copy of the command may have been applied, according to its trailer or envelope.
#[inline]
pub fn is_resend(command: &Command) -> bool {
    let token = || Token::from_bytes(argument(command.arguments(), 1));
    match command.sequence() {
        Some(sequence) => sequence.is_resend(),
        None => is_wrapped(command) && token().is_some_and(|token| token.kind() == Kind::Resend),
    }
}

/// The client's token and the first key of an encoded envelope, read from its bytes alone. O(1).
#[inline]
pub(crate) fn peek(encoded: &[u8]) -> Option<(&[u8], &[u8])> {
    if !matches!(Command::encoded_id(encoded)?, ONCE | GROWING_ONCE) {
        return None;
    }
    // A client's envelope has at least one key.
    Some((
        Token::encoded_name(Command::encoded_argument(encoded, 1)?)?,
        Command::encoded_argument(encoded, 3)?,
    ))
}

#[inline]
fn open(arguments: &Arguments) -> Option<(Token, Command)> {
    let command = Command::decode(arguments.slice(arguments.len() - 1)).ok()?;
    let is_valid = !is_wrapped(&command) && (entry::can_evaluate(&command) || script::is_call(&command));
    Some((Token::from_bytes(argument(arguments, 1)).filter(|_| is_valid)?, command))
}

/// Whether the router should make a client's command safe to resend: scripts, transactions and their watches, and
/// commands that take elements, whose lost reply would lose a job.
#[inline]
pub fn is_worth_resending(command: &Command) -> bool {
    let spec = command.spec();
    match spec.family() {
        Family::Internal => {
            entry::is_batch(command)
                || command.id() == WATCH
                || (script::is_call(command) && !is_wrapped(command))
        }
        _ => takes_elements(spec),
    }
}

#[inline]
pub(crate) fn takes_elements(spec: &crate::table::Spec) -> bool {
    match spec.family() {
        Family::List | Family::Set | Family::SortedSet => spec.key_flags.ends_with(&["access", "delete"]),
        Family::Stream => spec.name == "xreadgroup",
        _ => false,
    }
}

pub(crate) fn apply(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let (token, command) = open(arguments).ok_or(MALFORMED)?;
    if let Some(reply) = check(&write.view(), &token) {
        return Ok(reply);
    }
    let had_changed = core::mem::take(&mut write.store.changed);
    let reply = write.execute(&command);
    // Such a transaction has applied nothing, although it may have ended its watch.
    let is_refused_whole = refusal::is_refusal(&reply) && entry::whole::is_whole_batch(&command);
    if !is_refused_whole && is_final(&command, &reply, write.store.changed) {
        let key = command.sole_key().or_else(|| command.keys().next());
        store(write, &token, key.unwrap_or_default(), &reply);
    }
    write.store.changed |= had_changed;
    Ok(reply)
}

/// Whether a reply consumes the token. An aborted transaction and a temporary refusal do not.
pub(crate) fn is_final(command: &Command, reply: &Value, has_written: bool) -> bool {
    match reply {
        Value::NullArray => command.spec().family() != Family::Internal,
        Value::Error(error) => has_written || !matches!(&*error.code, "WRONGPARTITION" | "TRYAGAIN" | "OOM"),
        _ => true,
    }
}

fn find<'a>(view: &View<'a>, token: &Token) -> Option<Record<'a>> {
    // After a split, the records of the keys that left stay here until they expire.
    view.store.tokens.find(token.name(), view.at_ms, &view.store.scope)
}

/// The reply if the token's command must not run: the first reply, or a refusal.
pub(crate) fn check(view: &View<'_>, token: &Token) -> Option<Value> {
    if token.is_stream() {
        return view.store.streams.check(token);
    }
    match find(view, token) {
        Some(record) if record.fingerprint != token.identity() => Some(MISMATCH.into()),
        Some(record) => Some(decode(record.reply).unwrap_or(REPLY_NOT_STORED.into())),
        None => view.store.tokens.is_full(token.bound(), view.at_ms).then(|| FULL.into()),
    }
}

/// The size of the reply that a repeat with this encoded token would decode. It is 0 if there is none, and may be 0 up to `negligible_bytes`.
pub(crate) fn stored_reply_bytes(
    store: &crate::store::Store,
    at_ms: u64,
    token: &[u8],
    negligible_bytes: usize,
) -> usize {
    match Token::from_bytes(token).filter(|token| !token.is_first_send()) {
        Some(token) if token.is_stream() => store.streams.record_bytes(&token),
        Some(token) => store.tokens.reply_bytes(token.name(), at_ms, &store.scope, negligible_bytes),
        None => 0,
    }
}

fn decode(reply: &[u8]) -> Option<Value> {
    binary::decode(bytes::Bytes::copy_from_slice(reply))
}

/// Appends nothing if the reply would not fit a log entry, in which a split must be able to carry it.
fn encode(room_bytes: usize, key: &[u8], reply: &Value, out: &mut Vec<u8>) {
    if key.len() + binary::size(reply) <= room_bytes {
        binary::encode(reply, out);
    }
}

/// Stores a reply, even in a full table. It replaces an earlier one under the same token.
pub(crate) fn store(write: &mut Write<'_>, token: &Token, key: &[u8], reply: &Value) {
    let mut encoded = core::mem::take(&mut write.store.local.scratch);
    encode(write.store.limits.max_entry_bytes(), key, reply, &mut encoded);
    store_encoded(write, token, key, &encoded);
    encoded.clear();
    encoded.shrink_to(1024);
    write.store.local.scratch = encoded;
}

fn store_encoded(write: &mut Write<'_>, token: &Token, key: &[u8], reply: &[u8]) {
    let store = &mut *write.store;
    store.changed = true;
    let deadline_ms = match token.kind() {
        Kind::FirstSend | Kind::Resend => return store.streams.insert(token, reply),
        Kind::Relative => {
            let deadline_ms = write.stamp_ms.saturating_add(token.expiry_ms());
            store.note_relative_deadline(deadline_ms);
            deadline_ms
        }
        Kind::Absolute => store.clock_offset_ms.saturating_add(token.expiry_ms()),
    };
    let record = Record {
        deadline_ms,
        granularity: table::granularity(deadline_ms.saturating_sub(write.stamp_ms)),
        fingerprint: token.identity(),
        name: token.name(),
        key,
        reply,
    };
    store.record_token_for_copy(record);
    if store.is_evaluating() { store.tokens.insert_trial(record) } else { store.tokens.insert(record) }
}

/// An entry that stores `reply` under `token` in the partition of `key`, without executing anything. If the key and
/// the reply exceed `room_bytes`, it stores only that the command ran.
pub fn record(room_bytes: usize, token: &Token, key: &[u8], reply: &Value) -> Command {
    let mut encoded = Vec::new();
    encode(room_bytes, key, reply, &mut encoded);
    record_entry(token, Some(key), &encoded)
}

fn record_entry(token: &Token, key: Option<&[u8]>, reply: &[u8]) -> Command {
    match key {
        Some(key) => Command::internal(ONCE_RECORD, &[token.as_bytes(), b"1", key, reply]),
        None => Command::internal(ONCE_RECORD, &[token.as_bytes(), b"0", reply]),
    }
}

/// The record that marks a transaction's commit. It names no key, because a partition ignores the record of a key that it does not own.
pub(crate) fn record_marker(token: &Token) -> Command {
    let mut encoded = Vec::new();
    binary::encode(&Value::ok(), &mut encoded);
    record_entry(token, None, &encoded)
}

/// The record that accompanies the effects of a script.
pub(crate) fn record_call(room_bytes: usize, token: &Token, call: &Command, reply: &Value) -> Command {
    let key = call.keys().next().filter(|_| !token.is_stream());
    let mut encoded = Vec::new();
    encode(room_bytes, key.unwrap_or_default(), reply, &mut encoded);
    record_entry(token, key, &encoded)
}

pub(crate) fn apply_record(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let token = Token::from_bytes(argument(arguments, 1)).ok_or(MALFORMED)?;
    let key = arguments.get(3).filter(|_| arguments.len() > 4).unwrap_or_default();
    store_encoded(write, &token, key, argument(arguments, arguments.len() - 1));
    Ok(Value::ok())
}

/// An entry that releases the replies kept for resends, up to a serial number from [`crate::Partition::kept_replies`].
pub fn expire_replies(through: u64) -> Command {
    Command::internal(EXPIRE_REPLIES, &[&through.to_be_bytes()])
}

pub(crate) fn apply_expire_replies(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let through = u64_at(argument(arguments, 1), 0);
    write.store.streams.expire(through);
    write.store.sequences.expire(through);
    write.store.changed = true;
    Ok(Value::ok())
}

/// One keyed entry for each token in a segment of the table, which recreates it elsewhere with the same Unix deadline.
pub(crate) fn segment_entries(segment: &[u8], clock_offset_ms: u64) -> impl Iterator<Item = Command> {
    table::records(segment).map(move |(_, record)| {
        let unix_ms = record.deadline_ms.saturating_sub(clock_offset_ms);
        let token = Token::new(Kind::Absolute, [unix_ms, record.fingerprint, 0], record.name);
        record_entry(&token, Some(record.key), record.reply)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command(line: &str) -> Command {
        Command::from_parts(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>()).unwrap()
    }

    #[test]
    fn the_token_and_key_of_a_clients_envelope_are_read_from_its_bytes() {
        let (token, _) = parse(&command("ONCE name")).unwrap();
        for line in ["SET key value", "DEL key other"] {
            let encoded = wrap(&token, &command(line)).to_bytes();
            assert_eq!(peek(&encoded), Some((&b"name"[..], &b"key"[..])), "{line}");
            assert_eq!(peek(&command(line).to_bytes()), None);
            for length in 0..encoded.len() {
                assert!(peek(&encoded[..length]).is_none_or(|found| Some(found) == peek(&encoded)));
            }
        }
        let of_stream = Token::in_stream([1, 2, 3], 1, 1, 1_000, false);
        assert_eq!(peek(&wrap(&of_stream, &command("LPOP key")).to_bytes()), None);
    }
}
