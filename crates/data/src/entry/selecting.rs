//! The internal command for a script that may call `SELECT`, and the replies that say where it must run instead. They need cluster
//! version 6, and never enter a log.
//!
//! ```text
//! numkeys [key] "select" header transcript call
//! ```
//! The only key is the one by which the command is routed. The script's `KEYS` stay inside `call`, since it may use them in any database.

use bytes::Bytes;
use keypact_resp::{ErrorReply, Value};

use super::script::{self, SCRIPT_CALL};
use crate::Command;
use crate::containers::packed;

const MODE: &[u8] = b"select";
pub(crate) const REDIRECT_CODE: &str = "SCRIPTMOVED";

/// The partition that a script uses in one database.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Location {
    /// The database's number.
    pub database: u8,
    /// A key of the partition. Without one, it is the partition of the empty key.
    pub key: Option<Bytes>,
}

/// A script call with the partitions that it may use.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SelectingCall {
    /// The result of [`Call::to_command`](script::Call::to_command), with its source.
    pub(crate) call: Command,
    /// Its position in its transaction, by which a [`Redirect`] names it.
    pub(crate) position: u32,
    /// The database that is selected when the script begins.
    pub(crate) selected: u8,
    /// There is at least one, and at most one for each database. Several need a transaction across partitions.
    pub(crate) locations: Vec<Location>,
    /// The index of the location at which it runs next.
    pub(crate) current: usize,
    /// What its earlier segments have recorded.
    pub(crate) transcript: Bytes,
}

impl SelectingCall {
    /// A call that is expected in the partition of its first declared key, in the `selected` database.
    pub fn new(call: Command, position: u32, selected: u8) -> SelectingCall {
        let key = call.keys().next().map(Bytes::copy_from_slice);
        let locations = vec![Location { database: selected, key }];
        SelectingCall { call, position, selected, locations, current: 0, transcript: Bytes::new() }
    }

    /// Its position in its transaction.
    pub fn position(&self) -> u32 {
        self.position
    }

    /// Where it runs next.
    pub fn location(&self) -> &Location {
        &self.locations[self.current]
    }

    /// Whether it uses several databases.
    pub fn is_across(&self) -> bool {
        self.locations.len() > 1
    }

    /// Adds the location that an attempt has lacked. With `keeps_first`, the first one stays even if the script does not use it.
    ///
    /// # Errors
    /// `CROSSSLOT` if that first location would have to change.
    pub fn follow(&mut self, redirect: Redirect, keeps_first: bool) -> Result<(), ErrorReply> {
        let Redirect { location, has_used_data, .. } = redirect;
        match self.index_of(location.database) {
            Some(0) if keeps_first => return Err(OTHER_PARTITION),
            Some(index) => self.locations[index] = location,
            None if has_used_data || keeps_first || self.is_across() => self.locations.push(location),
            None => self.locations[0] = location,
        }
        Ok(())
    }

    /// If this is a call of the same script as `other` and has not been redirected, it is expected at the same locations. A wrong guess
    /// costs a redirect.
    pub fn imitate(&mut self, other: &SelectingCall) {
        let code = |call| script::target(call).map(|(digest, function, _)| (digest, function));
        let declared = self.call.keys().next();
        let is_untried = matches!(&self.locations[..], [only] if only.database == self.selected && only.key.as_deref() == declared);
        if !is_untried || self.selected != other.selected || code(&self.call) != code(&other.call) {
            return;
        }
        let mut locations = other.locations.clone();
        for location in locations.iter_mut().filter(|it| it.key.as_deref() == other.call.keys().next()) {
            location.key = declared.map(Bytes::copy_from_slice);
        }
        self.locations = locations;
    }

    pub(crate) fn index_of(&self, database: u8) -> Option<usize> {
        self.locations.iter().position(|location| location.database == database)
    }

    /// The command to route to [`SelectingCall::location`]. It copies the call.
    pub fn to_command(&self) -> Command {
        let mut header = vec![self.selected, self.current as u8];
        header.extend_from_slice(&self.position.to_le_bytes());
        for Location { database, key } in &self.locations {
            packed::push(
                &mut header,
                (&[*database, key.is_some().into()], key.as_deref().unwrap_or_default()),
            );
        }
        let call = self.call.to_bytes();
        let rest = [&header[..], &self.transcript, &call];
        script::build(self.location().key.as_deref().into_iter(), &[MODE], rest.into_iter())
    }

    /// The inverse of [`SelectingCall::to_command`]; `None` for any other command.
    pub(crate) fn parse(command: &Command) -> Option<SelectingCall> {
        let mode = (command.id() == SCRIPT_CALL).then(|| command.key_indices().count() + 2)?;
        let arguments = command.arguments();
        if arguments.len() != mode + 4 || command.argument(mode) != Some(MODE) {
            return None;
        }
        let (&[selected, current], rest) = command.argument(mode + 1)?.split_first_chunk()?;
        let (position, rest) = rest.split_first_chunk()?;
        let locations = packed::Reader(rest).map(|(head, key)| {
            let &[database, has_key] = head else { return None };
            Some(Location { database, key: (has_key != 0).then(|| Bytes::copy_from_slice(key)) })
        });
        let parsed = SelectingCall {
            call: Command::decode(arguments.slice(mode + 3)).ok()?,
            position: u32::from_le_bytes(*position),
            selected,
            locations: locations.collect::<Option<_>>()?,
            current: current.into(),
            transcript: arguments.slice(mode + 2),
        };
        (parsed.current < parsed.locations.len()).then_some(parsed)
    }
}

/// Ends a script that needs two partitions of one database.
pub(crate) const OTHER_PARTITION: ErrorReply = ErrorReply::fixed(
    "CROSSSLOT",
    "Script attempted to access keys outside its partition (use {tags} and one keyspace); none of its writes were applied",
);

/// The reply to a whole request, one of whose scripts needs a partition that is not among its locations. Nothing was applied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Redirect {
    /// The script's position in its transaction.
    pub position: u32,
    pub(crate) location: Location,
    /// Whether the script had run a data command by then.
    pub(crate) has_used_data: bool,
}

impl Redirect {
    pub(crate) fn to_error(&self) -> ErrorReply {
        let Location { database, key } = &self.location;
        let mut text = format!("{} {} {database}", self.position, self.has_used_data);
        if let Some(key) = key {
            // A message is text, so each byte of the key becomes the character with that number.
            text.push(' ');
            text.extend(key.iter().copied().map(char::from));
        }
        ErrorReply::new(REDIRECT_CODE, text)
    }

    /// Whether the reply is a redirect.
    #[inline]
    pub(crate) fn is_in(reply: &Value) -> bool {
        matches!(reply, Value::Error(error) if error.code == REDIRECT_CODE)
    }

    /// `None` for any other reply.
    pub fn of(reply: &Value) -> Option<Redirect> {
        let Value::Error(error) = reply else { return None };
        let mut words = Redirect::is_in(reply).then_some(&error.message)?.splitn(4, ' ');
        let position = words.next()?.parse().ok()?;
        let has_used_data = words.next()?.parse().ok()?;
        let database = words.next()?.parse().ok()?;
        let key = words.next().map(|key| key.chars().map(|character| character as u8).collect());
        Some(Redirect { position, location: Location { database, key }, has_used_data })
    }
}

/// How one segment of a script with several locations has ended. Its writes stay in the partition's part of the transaction.
pub(crate) enum SegmentEnd {
    /// The script has returned this reply.
    Returned(Value),
    /// Its next command belongs to this database. `recorded` continues the transcript.
    Suspended { database: u8, recorded: Bytes },
}

impl SegmentEnd {
    pub(crate) fn into_reply(self) -> Value {
        Value::Array(match self {
            SegmentEnd::Returned(reply) => vec![reply],
            SegmentEnd::Suspended { database, recorded } => {
                vec![Value::Integer(database.into()), Value::Bulk(recorded)]
            }
        })
    }

    /// The inverse of [`SegmentEnd::into_reply`].
    pub(crate) fn of(reply: Value) -> Option<SegmentEnd> {
        let Value::Array(mut items) = reply else { return None };
        match (items.pop()?, items.pop()) {
            (reply, None) => Some(SegmentEnd::Returned(reply)),
            (Value::Bulk(recorded), Some(Value::Integer(database))) => {
                Some(SegmentEnd::Suspended { database: database.try_into().ok()?, recorded })
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::script::{Call, digest};

    fn redirect(database: u8, key: Option<&'static [u8]>, has_used_data: bool) -> Redirect {
        Redirect { position: 7, location: Location { database, key: key.map(Bytes::from) }, has_used_data }
    }

    fn call() -> SelectingCall {
        let eval = Command::from_parts(&[b"eval_ro", b"return 1", b"2", b"a", b"b"]).unwrap();
        SelectingCall::new(Call::new(&eval, &digest(b"return 1"), b"return 1").unwrap().to_command(), 7, 0)
    }

    #[test]
    fn a_redirect_keeps_any_key() {
        for key in [None, Some(&b""[..]), Some(b" a b\r\n\0\xff ")] {
            let sent = redirect(15, key, true);
            let mut bytes = Vec::new();
            keypact_resp::binary::encode(&sent.to_error().into(), &mut bytes);
            assert_eq!(Redirect::of(&keypact_resp::binary::decode(bytes.into()).unwrap()), Some(sent));
        }
    }

    #[test]
    fn a_call_keeps_the_locations_that_it_or_its_token_needs() {
        for (has_used_data, keeps_first, expected) in
            [(false, false, &[1][..]), (true, false, &[0, 1]), (false, true, &[0, 1])]
        {
            let mut call = call();
            call.follow(redirect(1, Some(b"k"), has_used_data), keeps_first).unwrap();
            let databases: Vec<u8> = call.locations.iter().map(|location| location.database).collect();
            assert_eq!(databases, expected);
            let command = call.to_command();
            assert!(script::is_read_only_call(&command));
            assert_eq!(SelectingCall::parse(&command), Some(call));
        }
        assert_eq!(call().follow(redirect(0, Some(b"k"), false), true), Err(OTHER_PARTITION));
    }
}
