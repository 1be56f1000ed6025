//! Splits a backup's stream into records.

use keypact_data::backup::{Reader, Sink};
use keypact_data::{Command, Family};
use keypact_resp::ErrorReply;

use super::session::Error;

pub(super) enum Record<'a> {
    Row { table: u64, key: &'a [u8], value: &'a [u8] },
    Data(Data<'a>),
}

/// A key or a part of one, or a `ONCE` token.
pub(super) struct Data<'a> {
    pub(super) database: u8,
    pub(super) key: &'a [u8],
    /// The encoded record.
    pub(super) bytes: &'a [u8],
    /// True for tokens and gossip keys, which are in no feed.
    pub(super) is_command: bool,
    pub(super) is_token: bool,
}

type Visit<'a> = dyn FnMut(Record<'_>) -> Result<(), Error> + 'a;

pub(super) fn invalid(error: &ErrorReply) -> Error {
    Error::Invalid(format!("the backup is inconsistent: {}", error.message))
}

/// Takes a stream in order, in pieces that are cut anywhere.
#[derive(Default)]
pub(super) struct Records {
    reader: Reader,
    database: u8,
}

struct Visitor<'a, 'b> {
    database: &'a mut u8,
    visit: &'a mut Visit<'b>,
    /// A sink can only fail with a reply.
    error: Option<Error>,
}

impl Records {
    /// Passes on the records that `bytes` completes.
    pub(super) fn read(&mut self, bytes: &[u8], visit: &mut Visit<'_>) -> Result<(), Error> {
        let mut visitor = Visitor { database: &mut self.database, visit, error: None };
        let result = self.reader.read(bytes, &mut visitor);
        result.map_err(|reply| visitor.error.unwrap_or_else(|| invalid(&reply)))
    }
}

impl Visitor<'_, '_> {
    fn pass(&mut self, record: Record<'_>) -> Result<(), ErrorReply> {
        self.error = (self.visit)(record).err();
        if self.error.is_some() { Err(ErrorReply::err("interrupted")) } else { Ok(()) }
    }
}

impl Sink for Visitor<'_, '_> {
    fn database(&mut self, database: u64) -> Result<(), ErrorReply> {
        *self.database = database.try_into().map_err(|_| ErrorReply::err("it names an unknown database"))?;
        Ok(())
    }

    fn row(&mut self, table: u64, key: &[u8], value: &[u8]) -> Result<(), ErrorReply> {
        self.pass(Record::Row { table, key, value })
    }

    fn data(&mut self, key: &[u8], bytes: &[u8], command: Option<&Command>) -> Result<(), ErrorReply> {
        let is_token = command.is_some_and(|command| command.spec().family() == Family::Internal);
        let (database, is_command) = (*self.database, command.is_some());
        self.pass(Record::Data(Data { database, key, bytes, is_command, is_token }))
    }
}
