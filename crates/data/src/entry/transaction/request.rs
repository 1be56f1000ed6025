//! A transaction as the client asked for it.

use bytes::Bytes;

use crate::commands::txn::REQUEST;
use crate::containers::{packed, tail, u128_at};
use crate::entry::once::{self, Token};
use crate::entry::{self, script};
use crate::{Command, CommandId};

const COPY: CommandId = CommandId(232);
const MOVE: CommandId = CommandId(244);
/// Ends the carrier of a request that is one command.
const SINGLE: &[u8] = b"single";

/// Whether it is a `MOVE`, or a `COPY` with `DB`, with or without a token. No partition can execute those.
#[inline(always)]
pub fn names_database(command: &Command) -> bool {
    match command.id() {
        MOVE => true,
        COPY => command.arguments().iter().skip(3).any(|word| word.eq_ignore_ascii_case(b"db")),
        _ => once::is_wrapped(command) && wraps_database(command),
    }
}

fn wraps_database(envelope: &Command) -> bool {
    // The low byte of the inner command's id rules out most without decoding.
    let low = envelope.argument(envelope.arguments().len() - 1).and_then(<[u8]>::first);
    low.is_some_and(|low| matches!(CommandId((*low).into()), COPY | MOVE))
        && once::unwrap(envelope).is_some_and(|(_, inner)| names_database(&inner))
}

/// One `WATCH` registration.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Watch {
    /// As given to [`entry::watch`].
    pub id: u128,
    /// The database of the keys.
    pub database: u8,
    /// The watched keys.
    pub keys: Vec<Bytes>,
}

/// The commands of an `EXEC`, or one command.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Request {
    /// Partition commands and script calls, each with its database.
    pub commands: Vec<(u8, Command)>,
    /// Registrations that must be intact.
    pub watches: Vec<Watch>,
    /// The idempotency token, which belongs to the partition of the first key.
    pub token: Option<Token>,
    /// The reply is that of the only command, not an array.
    pub is_single: bool,
}

impl Request {
    /// The internal command that carries an `EXEC` through the router of the client's node.
    pub fn to_command(&self) -> Command {
        let mut commands = Vec::new();
        let mut watches = Vec::new();
        for (database, command) in &self.commands {
            packed::push(&mut commands, (&[*database], &command.to_bytes()));
        }
        for watch in &self.watches {
            let mut keys = Vec::new();
            watch.keys.iter().for_each(|key| packed::push(&mut keys, (key, &[])));
            packed::push(&mut watches, (&[&[watch.database][..], &watch.id.to_be_bytes()].concat(), &keys));
        }
        let token = self.token.as_ref().map(Token::to_bytes).unwrap_or_default();
        let mut parts = vec![&token[..], &commands, &watches];
        if self.is_single {
            parts.push(SINGLE);
        }
        Command::internal(REQUEST, &parts)
    }

    /// Whether [`Request::to_command`] made the command.
    pub fn is_carried_by(command: &Command) -> bool {
        command.id() == REQUEST
    }

    /// The request that a routed command stands for. `None` for a single-partition transaction with a watch: its keys
    /// were together when it was planned, so it must abort. Likewise if its scripts are too long to be repeated for each call.
    pub fn of(command: Command, database: u8) -> Option<Request> {
        let mut request = Request::unpack(command, database)?;
        script::restore_sources(request.commands.iter_mut().map(|(_, command)| command))?;
        Some(request)
    }

    /// The commands inside the result of [`Request::to_command`]; `None` for any other command.
    pub(crate) fn carried_commands(command: &Command) -> Option<Vec<Command>> {
        let request = Request::is_carried_by(command).then(|| Request::decode(command))??;
        Some(request.commands.into_iter().map(|(_, command)| command).collect())
    }

    fn unpack(command: Command, database: u8) -> Option<Request> {
        if Request::is_carried_by(&command) {
            return Request::decode(&command);
        }
        let (token, command) = match once::unwrap(&command) {
            Some((token, inner)) => (Some(token).filter(|token| !token.is_stream()), inner),
            None => (None, command),
        };
        let (commands, is_single) =
            match entry::unpack_batch(&command).or_else(|| script::unpack_transaction(&command)) {
                Some((Some(_), _)) => return None,
                Some((None, commands)) => (commands, false),
                None => (vec![command], true),
            };
        let commands = commands.into_iter().map(|command| (database, command)).collect();
        Some(Request { commands, watches: Vec::new(), token, is_single })
    }

    fn decode(carrier: &Command) -> Option<Request> {
        let share = |bytes: &[u8]| carrier.arguments().buffer.slice_ref(bytes);
        let commands = packed::Reader(carrier.argument(2)?)
            .map(|(database, command)| Some((*database.first()?, Command::decode(share(command)).ok()?)));
        let watches = packed::Reader(carrier.argument(3)?).map(|(header, keys)| {
            let keys = packed::Reader(keys).map(|(key, _)| share(key)).collect();
            Some(Watch { id: u128_at(tail(header, 1), 0), database: *header.first()?, keys })
        });
        Some(Request {
            commands: commands.collect::<Option<_>>()?,
            watches: watches.collect::<Option<_>>()?,
            token: Token::from_bytes(carrier.argument(1)?),
            is_single: carrier.argument(4) == Some(SINGLE),
        })
    }

    /// The first key, with its database.
    pub fn first_key(&self) -> Option<(u8, &[u8])> {
        self.commands.iter().find_map(|(database, command)| Some((*database, command.keys().next()?)))
    }
}
