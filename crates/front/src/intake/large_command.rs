//! Receives a large command without stalling the main thread. That only reads it in chunks; workers join and parse the chunks as they
//! arrive, and check the user's permissions for its keys.

use std::sync::Arc;

use keypact_data::Command;
use keypact_data::acl::DatabaseSet;
use keypact_node::SessionId;
use keypact_resp::Arguments;

use super::claims::{Admission, Claims};
use crate::connection::work::{Parsed, Verdict, WorkResult};
use crate::host::Host;
use crate::host::world::World;
use crate::users::Account;
use crate::users::permissions::check_permissions;

/// With fewer arguments, the main thread checks the permissions.
const CHECKED_ARGUMENTS_MIN: usize = 1_024;

fn check(account: Arc<Account>, database: u8, arguments: &Arguments) -> Option<Verdict> {
    let command = Command::parse(arguments.clone()).ok()?;
    // Commands without keys have exceptions that only the main thread knows.
    let has_keys = command.keys().next().is_some();
    if !has_keys || arguments.len() < CHECKED_ARGUMENTS_MIN {
        return None;
    }
    let result = check_permissions(&account, DatabaseSet::of(database), &command, b"");
    Some(Verdict { account, database, result })
}

/// Gives a worker the new chunks of the connection's [announced](Input::announced) command, once there is memory for it.
#[cold]
pub(crate) fn parse(host: &mut Host, claims: &mut Claims, id: SessionId) {
    let admission = claims.admit(host, id);
    let World { clients, driver, .. } = &mut host.world;
    let connection = clients.current(id);
    let reserved_bytes = match admission {
        Admission::Unclaimed => 0,
        Admission::Granted(bytes) => bytes,
        Admission::Wait => return connection.input.set_awaits_claim(true),
        Admission::Refused(error) => {
            connection.input.skip();
            clients.reject(&mut host.node, id, error, false);
            return clients.schedule(id);
        }
    };
    connection.input.set_awaits_claim(false);
    let Some(mut input) = connection.input.lend() else { return };
    let account = if connection.profile.is_restricted { connection.profile.account.clone() } else { None };
    let database = connection.next_database();
    driver.run(Box::new(move || {
        input.reserve(reserved_bytes);
        let result = input.finish_command().transpose();
        let verdict = match (account, &result) {
            (Some(account), Some(Ok(arguments))) => check(account, database, arguments),
            _ => None,
        };
        WorkResult::Parsed(Box::new(Parsed { id, input, result, verdict }))
    }));
}
