//! Receives a large command without stalling the main thread. That only reads it in chunks; workers join and parse the chunks as they
//! arrive, and check the user's permissions for its keys.

use std::sync::Arc;

use keypact_data::Command;
use keypact_data::acl::{DatabaseSet, Denial};
use keypact_node::SessionId;
use keypact_resp::{Arguments, ProtocolError};

use super::Clients;
use super::claims::{self, Admission};
use super::input::Input;
use crate::access::{Account, check_permissions};
use crate::runtime::{Done, Host, World};

/// With fewer arguments, the main thread checks the permissions.
const CHECKED_ARGUMENTS_MIN: usize = 1_024;

/// Whether this account may run a command in this database.
pub(crate) struct Verdict {
    pub(crate) account: Arc<Account>,
    pub(crate) database: u8,
    pub(crate) result: Result<(), Denial>,
}

/// What a worker has made of the chunks so far.
pub(crate) struct Parsed {
    id: SessionId,
    input: Input,
    /// `None` while the command is incomplete.
    result: Option<Result<Arguments, ProtocolError>>,
    verdict: Option<Verdict>,
}

fn check(account: Arc<Account>, database: u8, arguments: &Arguments) -> Option<Verdict> {
    let command = Command::parse(arguments.clone()).ok()?;
    // Commands without keys have exceptions that only the main thread knows.
    let has_keys = command.keys().next().is_some();
    (has_keys && arguments.len() >= CHECKED_ARGUMENTS_MIN).then(|| Verdict {
        result: check_permissions(&account, DatabaseSet::of(database), &command, b""),
        account,
        database,
    })
}

/// Gives a worker the new chunks of the connection's [announced](Input::announced) command, once there is memory for it.
#[cold]
pub(super) fn parse(host: &mut Host, id: SessionId) {
    let admission = claims::admit(host, id);
    let World { clients, workers, .. } = &mut host.world;
    let connection = clients.current(id);
    let reserved_bytes = match admission {
        Admission::Unclaimed => 0,
        Admission::Granted(bytes) => bytes,
        Admission::Wait => return connection.input.set_awaits_claim(true),
        Admission::Refused(error) => {
            connection.input.skip();
            clients.reject(id, error, false);
            return clients.schedule(id);
        }
    };
    connection.input.set_awaits_claim(false);
    let Some(mut input) = connection.input.lend() else { return };
    let account = connection.profile.account.clone().filter(|_| connection.profile.is_restricted);
    let database = connection.next_database();
    workers.run(move || {
        input.reserve(reserved_bytes);
        let result = input.finish_command().transpose();
        let arguments = result.as_ref().and_then(|result| result.as_ref().ok());
        let verdict =
            account.zip(arguments).and_then(|(account, arguments)| check(account, database, arguments));
        Done::Parsed(Box::new(Parsed { id, input, result, verdict }))
    });
}

impl Parsed {
    /// Returns the input to its connection, unless that has been closed.
    pub(crate) fn deliver(self, clients: &mut Clients) {
        let Parsed { id, input, result, verdict } = self;
        if let Some(connection) = clients.get_mut(id) {
            connection.input.take_back(input, result, verdict);
            clients.schedule(id);
        }
    }
}
