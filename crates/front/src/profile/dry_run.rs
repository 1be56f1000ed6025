//! Completes the node's reply to `DRYRUN` with the commands in use that the change would break.

use std::sync::Arc;

use keypact_data::Command;
use keypact_node::SessionId;
use keypact_node::internal::traffic::{DryRun, Traffic};
use keypact_resp::Value;

use super::{Asker, Gathering, Query};
use crate::host::Host;
use crate::text::json::from_reply;
use crate::users::Account;
use crate::users::permissions::check;

/// A reply that waits for profiles.
pub struct Check {
    /// The connection, and the number of its command.
    caller: (SessionId, u64),
    plan: Value,
    change: DryRun,
    /// Those that have not been sent yet.
    queries: std::vec::IntoIter<Query>,
    profiles: Vec<Traffic>,
}

/// Whether a `KEYSPACE` command may be a dry run. The word can also be a name or a split point.
pub(crate) fn is_requested(command: &Command) -> bool {
    command.arguments().iter().any(|word| word.eq_ignore_ascii_case(b"DRYRUN"))
}

/// A dry run shows no more of a profile than its user may ask for.
fn query(host: &mut Host, account: &Arc<Account>, name: &str) -> Result<Query, String> {
    let command =
        Command::from_parts(&[b"KEYSPACE", b"PROFILE", name.as_bytes()]).expect("it is in the table");
    if check(&host.node, account, 0, &command).is_err() {
        return Err("this user may not run KEYSPACE PROFILE".to_owned());
    }
    super::parse(host, &command, Arc::clone(account)).map_err(|error| {
        if error.code == "NOPERM" {
            "this user may not read the profile of these keys".to_owned()
        } else {
            error.message.into_owned()
        }
    })
}

fn completed(mut plan: Value, change: &DryRun, profiles: Result<&[Traffic], &str>) -> Value {
    if let Value::Map(fields) = &mut plan {
        fields.extend(change.fields(profiles));
    }
    plan
}

/// Takes the node's reply, and returns the client's. Without one, that follows once the nodes have sent their profiles.
pub(crate) fn complete(
    host: &mut Host,
    gathering: &mut Gathering,
    caller: (SessionId, u64),
    plan: Value,
) -> Option<Value> {
    let Some(change) = DryRun::of(&plan, host.node.catalog(), host.node.options()) else { return Some(plan) };
    let account = host.world.clients.current(caller.0).profile.viewer();
    let queries: Result<Vec<Query>, String> =
        change.profile_names().iter().map(|name| query(host, &account, name)).collect();
    match queries {
        Ok(queries) => {
            let check = Check { caller, plan, change, queries: queries.into_iter(), profiles: Vec::new() };
            check.advance(host, gathering);
            None
        }
        Err(cause) => Some(completed(plan, &change, Err(&cause))),
    }
}

impl Check {
    fn advance(mut self, host: &mut Host, gathering: &mut Gathering) {
        match self.queries.next() {
            Some(query) => super::start(host, gathering, Asker::DryRun(Box::new(self)), query),
            None => {
                let (id, seq) = self.caller;
                let reply = completed(self.plan, &self.change, Ok(&self.profiles));
                host.world.clients.reply(id, seq, reply);
            }
        }
    }

    /// `profile` is the reply of `KEYSPACE PROFILE`.
    pub(super) fn take_profile(mut self, host: &mut Host, gathering: &mut Gathering, profile: &Value) {
        self.profiles.push(serde_json::from_value(from_reply(profile)).expect("this node wrote the profile"));
        self.advance(host, gathering);
    }
}
