//! The encoding of forwarded commands and their replies.
//!
//! ```text
//! command   kind u8 | [term] | [group, revision, optional token] | boot id, session, receiver, generation, place | the command
//! reply     kind u8 | [group, optional token] | boot id, session, generation, place | resolution u8 | the value, or an optional leader
//! ```
//! Cluster version 1 lacks the parts in brackets, and the term needs version 4. Numbers are [varints](super::varint), and a byte of 0 or 1
//! precedes whatever is optional. The encoders take references, so that a sender need not build a [`Frame`].

use bytes::{Buf, Bytes};
use keypact_data::{Command, Place};
use keypact_protocol::{DecodeError, GroupId, NodeId};
use keypact_resp::Value;

use super::message::{Forward, ForwardReply, Resolution};
use super::varint::{Writer, take};
use super::{Conditions, FORWARD, FORWARD_IN_TERM, Frame, REPLY, Token, value};

const VALUE: u8 = 0;
const REDIRECT: u8 = 1;
const OVERLOADED: u8 = 2;
const UNCERTAIN: u8 = 3;
const FORGOTTEN: u8 = 4;

const MALFORMED: DecodeError = DecodeError::new("a peer message's head");

/// Identifies a forwarded command. The fields are those of [`Forward`].
#[derive(Clone, Copy, Debug)]
pub struct ForwardId {
    pub boot_id: u64,
    pub session: u64,
    pub generation: u64,
    pub place: u64,
}

impl Forward {
    #[inline]
    pub(crate) fn id(&self) -> ForwardId {
        ForwardId {
            boot_id: self.life,
            session: self.session,
            generation: self.generation,
            place: self.place,
        }
    }
}

impl ForwardReply {
    #[inline]
    pub(crate) fn id(&self) -> ForwardId {
        ForwardId {
            boot_id: self.life,
            session: self.session,
            generation: self.generation,
            place: self.place,
        }
    }
}

/// Appends a [`Frame::Forward`] for the process with the boot id `receiver`.
pub fn encode_command(
    group: GroupId,
    conditions: &Conditions,
    receiver: u64,
    id: ForwardId,
    command: &Command,
    out: &mut Vec<u8>,
) {
    let mut head = Writer::new(if conditions.term.is_some() { FORWARD_IN_TERM } else { FORWARD });
    if let Some(term) = conditions.term {
        head.number(term);
    }
    head.number(group.0);
    head.number(conditions.revision);
    put_token(&mut head, conditions.after);
    finish_command(&mut head, receiver, id, command, out);
}

/// Appends `head`, and then the part of a command that all versions share.
#[inline(always)]
pub(super) fn finish_command(
    head: &mut Writer,
    receiver: u64,
    id: ForwardId,
    command: &Command,
    out: &mut Vec<u8>,
) {
    head.number(id.boot_id);
    head.number(id.session);
    head.number(receiver);
    head.number(id.generation);
    head.number(id.place);
    head.append_to(out);
    command.append_to(out);
}

/// Appends a [`Frame::Reply`] up to its value, which must follow.
pub fn encode_before_value(group: GroupId, token: Option<Token>, id: ForwardId, out: &mut Vec<u8>) {
    let mut head = begin_reply(group, token);
    put_id(&mut head, id);
    head.byte(VALUE);
    head.append_to(out);
}

#[inline(always)]
pub(super) fn begin_reply(group: GroupId, token: Option<Token>) -> Writer {
    let mut head = Writer::new(REPLY);
    head.number(group.0);
    put_token(&mut head, token);
    head
}

/// Appends `head`, and then the part of a reply that all versions share.
pub(super) fn finish_reply(
    head: &mut Writer,
    reply: &ForwardReply,
    encode_value: fn(&Value, &mut Vec<u8>),
    out: &mut Vec<u8>,
) {
    put_id(head, reply.id());
    match &reply.resolution {
        Resolution::Value(_) => head.byte(VALUE),
        Resolution::Redirect { leader } => {
            head.byte(REDIRECT);
            head.byte(leader.is_some().into());
            leader.iter().for_each(|leader| head.number(leader.0));
        }
        Resolution::Overloaded => head.byte(OVERLOADED),
        Resolution::Uncertain => head.byte(UNCERTAIN),
        Resolution::Forgotten => head.byte(FORGOTTEN),
    }
    head.append_to(out);
    if let Resolution::Value(value) = &reply.resolution {
        encode_value(value, out);
    }
}

#[inline(always)]
fn put_id(head: &mut Writer, id: ForwardId) {
    head.number(id.boot_id);
    head.number(id.session);
    head.number(id.generation);
    head.number(id.place);
}

#[inline(always)]
fn put_token(head: &mut Writer, token: Option<Token>) {
    head.byte(token.is_some().into());
    if let Some(token) = token {
        head.number(token.term);
        head.number(token.index);
    }
}

/// Decodes a [`Frame::Forward`] after its kind.
#[inline(always)]
pub(super) fn decode_command_frame(kind: u8, mut bytes: Bytes) -> Result<Frame, DecodeError> {
    let (group, conditions) = take_head(&mut bytes, |rest| {
        let term = if kind == FORWARD_IN_TERM { Some(take(rest)?) } else { None };
        Some((GroupId(take(rest)?), Conditions { revision: take(rest)?, after: take_token(rest)?, term }))
    })?;
    Ok(Frame::Forward { group, conditions, forward: decode_command(bytes)? })
}

/// Decodes the part of a command that all versions share.
#[inline(always)]
pub(super) fn decode_command(mut bytes: Bytes) -> Result<Forward, DecodeError> {
    let [life, session, term, generation, place] = take_head(&mut bytes, |rest| {
        Some([take(rest)?, take(rest)?, take(rest)?, take(rest)?, take(rest)?])
    })?;
    match Command::decode(bytes) {
        Ok(command) if command.spec().place() == Place::Partition => {
            Ok(Forward { life, session, term, generation, place, command })
        }
        Ok(_) => Err(DecodeError::new("a command that a partition executes")),
        Err(_) => Err(DecodeError::new("a forwarded command")),
    }
}

/// Decodes a [`Frame::Reply`] after its kind.
#[inline(always)]
pub(super) fn decode_reply_frame(mut bytes: Bytes) -> Result<Frame, DecodeError> {
    let (group, token) = take_head(&mut bytes, |rest| Some((GroupId(take(rest)?), take_token(rest)?)))?;
    Ok(Frame::Reply { group, token, reply: decode_reply(bytes, value::decode)? })
}

/// Decodes the part of a reply that all versions share.
#[inline(always)]
pub(super) fn decode_reply(
    mut bytes: Bytes,
    decode_value: fn(Bytes) -> Result<Value, DecodeError>,
) -> Result<ForwardReply, DecodeError> {
    let ([life, session, generation, place], kind) = take_head(&mut bytes, |rest| {
        Some(([take(rest)?, take(rest)?, take(rest)?, take(rest)?], *rest.split_off_first()?))
    })?;
    let resolution = match kind {
        VALUE => Resolution::Value(decode_value(bytes)?),
        REDIRECT => {
            let leader = take_head(&mut bytes, |rest| take_optional(rest, take))?;
            Resolution::Redirect { leader: leader.map(NodeId) }
        }
        OVERLOADED => Resolution::Overloaded,
        UNCERTAIN => Resolution::Uncertain,
        FORGOTTEN => Resolution::Forgotten,
        _ => return Err(MALFORMED),
    };
    Ok(ForwardReply { life, session, generation, place, resolution })
}

/// Removes from `bytes` what `read` consumes.
#[inline(always)]
fn take_head<T>(bytes: &mut Bytes, read: impl FnOnce(&mut &[u8]) -> Option<T>) -> Result<T, DecodeError> {
    let mut rest = &bytes[..];
    let head = read(&mut rest).ok_or(MALFORMED)?;
    bytes.advance(bytes.len() - rest.len());
    Ok(head)
}

#[inline(always)]
fn take_optional<T>(rest: &mut &[u8], read: impl FnOnce(&mut &[u8]) -> Option<T>) -> Option<Option<T>> {
    match rest.split_off_first()? {
        0 => Some(None),
        1 => read(rest).map(Some),
        _ => None,
    }
}

#[inline(always)]
fn take_token(rest: &mut &[u8]) -> Option<Option<Token>> {
    take_optional(rest, |rest| Some(Token { term: take(rest)?, index: take(rest)? }))
}

#[cfg(test)]
mod tests {
    use keypact_protocol::Wire;

    use super::*;
    use crate::wire::PeerFrame;
    use crate::wire::message::PeerMessage;

    /// Checks both directions against a head that postcard encodes, as the releases do.
    fn check(frame: Frame, head: impl serde::Serialize, body: &[u8]) {
        let expected = Bytes::from([&postcard::to_vec(&head).unwrap()[..], body].concat());
        for frame in [PeerFrame(frame), PeerFrame::decode(expected.clone()).unwrap()] {
            assert_eq!(frame.framed()[4..], expected, "{frame:?}");
        }
        assert!((0..expected.len()).all(|end| PeerFrame::decode(expected.slice(..end)).is_err()));
    }

    #[test]
    fn commands_and_replies_keep_their_released_encoding() {
        let command = Command::from_parts(&[b"GET", b"key"]).unwrap();
        let mut body = Vec::new();
        command.append_to(&mut body);
        for (last, has_token) in [(9, false), (300, true), (u64::MAX, true)] {
            let [life, session, term, generation, place, group, revision, named] =
                core::array::from_fn(|at| last - at as u64);
            let token = has_token.then_some(Token { term: last - 8, index: last - 9 });
            let forward = || Forward { life, session, term, generation, place, command: command.clone() };
            let frame = |term| Frame::Forward {
                group: GroupId(group),
                conditions: Conditions { revision, after: token, term },
                forward: forward(),
            };
            let ids = [life, session, term, generation, place];
            check(Frame::Message(PeerMessage::Forward(forward())), (2u8, ids), &body);
            check(frame(None), (8u8, group, revision, token, ids), &body);
            check(frame(Some(named)), (22u8, named, group, revision, token, ids), &body);

            let ids = [life, session, generation, place];
            let reply = |resolution| ForwardReply { life, session, generation, place, resolution };
            check(Frame::Message(PeerMessage::ForwardReply(reply(Resolution::Uncertain))), (3u8, ids), &[3]);
            for (resolution, body) in [
                (Resolution::Value(Value::ok()), &[0, b'k'][..]),
                (Resolution::Redirect { leader: None }, &[1, 0]),
                (Resolution::Redirect { leader: Some(NodeId(5)) }, &[1, 1, 5]),
                (Resolution::Overloaded, &[2]),
                (Resolution::Uncertain, &[3]),
                (Resolution::Forgotten, &[4]),
            ] {
                let frame = Frame::Reply { group: GroupId(group), token, reply: reply(resolution) };
                check(frame, (9u8, group, token, ids), body);
            }
        }
    }
}
