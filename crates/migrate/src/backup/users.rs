//! The users in a backup's stream: their names, which of them need no password, and the stream without them.

use bytes::{Bytes, BytesMut};
use keypact_data::Command;
use keypact_data::acl::User;
use keypact_data::backup::{Reader, Sink, put_database, put_row};
use keypact_resp::ErrorReply;

/// The number of the catalog's table of users in the backup format.
const USERS_TABLE: u64 = 4;

/// Names of users, escaped for printing.
#[derive(Default)]
pub(super) struct Users {
    pub(super) all: Vec<String>,
    /// Those that anyone can log in as, even at a node with a configured password.
    pub(super) open: Vec<String>,
}

/// Takes a backup's files in order.
#[derive(Default)]
pub struct UserFilter {
    reader: Reader,
    sink: Sorted,
}

#[derive(Default)]
struct Sorted {
    users: Users,
    other_records: BytesMut,
}

impl UserFilter {
    /// Returns the records that `bytes` completes, except the users.
    pub fn pass(&mut self, bytes: &[u8]) -> Result<Bytes, ErrorReply> {
        self.reader.read(bytes, &mut self.sink)?;
        Ok(self.sink.other_records.split().freeze())
    }

    /// The users so far.
    pub(super) fn into_users(self) -> Users {
        self.sink.users
    }
}

impl Sink for Sorted {
    fn database(&mut self, database: u64) -> Result<(), ErrorReply> {
        let database =
            database.try_into().map_err(|_| ErrorReply::err("the backup names an unknown database"))?;
        put_database(database, &mut self.other_records);
        Ok(())
    }

    fn row(&mut self, table: u64, key: &[u8], value: &[u8]) -> Result<(), ErrorReply> {
        let any_password = Some([b'0'; 64]);
        if table != USERS_TABLE {
            put_row(table, key, value, &mut self.other_records);
            return Ok(());
        }
        let name = key.escape_ascii().to_string();
        if User::decode(value).is_some_and(|user| user.at_node(any_password).is_open()) {
            self.users.open.push(name.clone());
        }
        self.users.all.push(name);
        Ok(())
    }

    fn data(&mut self, _: &[u8], record: &[u8], _: Option<&Command>) -> Result<(), ErrorReply> {
        self.other_records.extend_from_slice(record);
        Ok(())
    }
}
