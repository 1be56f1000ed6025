//! Connections to the Sentinel port, which may be open to clients that have no access to the data.
//!
//! Invariant: none of their commands reaches the node. Their subscriptions are kept here, so they neither see what applications
//! publish nor can be misled by it.

use bytes::Bytes;
use keypact_data::Command;
use keypact_node::internal::sorted::SortedSet;
use keypact_resp::{ErrorReply, Value};

const SUBSCRIPTIONS_MAX: usize = 128;

const NAME_BYTES_MAX: usize = 256;

#[derive(Default, Debug)]
pub(crate) struct Subscriptions {
    pub(crate) channels: SortedSet<Bytes>,
    pub(crate) patterns: SortedSet<Bytes>,
}

impl Subscriptions {
    pub(crate) fn len(&self) -> usize {
        self.channels.len() + self.patterns.len()
    }

    fn of_kind(&mut self, is_pattern: bool) -> &mut SortedSet<Bytes> {
        if is_pattern { &mut self.patterns } else { &mut self.channels }
    }

    /// Runs one of the four subscribe and unsubscribe commands. Returns at least one confirmation.
    pub(crate) fn change(&mut self, command: &Command) -> Result<Vec<Value>, ErrorReply> {
        let verb = command.spec().name;
        let is_pattern = verb.starts_with('p');
        let adds = !verb.ends_with("unsubscribe");
        let mut names: Vec<Bytes> = command.arguments().iter().skip(1).map(Bytes::copy_from_slice).collect();
        let is_too_long = |name: &Bytes| name.len() > NAME_BYTES_MAX;
        if adds && (self.len() + names.len() > SUBSCRIPTIONS_MAX || names.iter().any(is_too_long)) {
            return Err(ErrorReply::err(format!(
                "a connection to the Sentinel port has at most {SUBSCRIPTIONS_MAX} subscriptions of {NAME_BYTES_MAX} bytes"
            )));
        }
        // Without a name, the command ends all subscriptions of its kind.
        if names.is_empty() {
            names.extend(self.of_kind(is_pattern).iter().cloned());
        }
        let confirmation =
            |name, count: usize| Value::Push(vec![Value::bulk(verb), name, Value::Integer(count as i64)]);
        if names.is_empty() {
            return Ok(vec![confirmation(Value::Null, self.len())]);
        }
        let mut confirmations = Vec::with_capacity(names.len());
        for name in names {
            if adds {
                self.of_kind(is_pattern).insert(name.clone());
            } else {
                self.of_kind(is_pattern).remove(&name);
            }
            confirmations.push(confirmation(Value::Bulk(name), self.len()));
        }
        Ok(confirmations)
    }
}

/// The error for a command that the Sentinel port does not serve.
pub(crate) fn refusal(command: &Command) -> Option<ErrorReply> {
    let spec = command.spec();
    let is_served = match spec.name.split_once('|').unwrap_or((spec.name, "")) {
        ("sentinel", "failover") => {
            return Some(ErrorReply::err(
                "this port serves only discovery; send SENTINEL FAILOVER to the client port",
            ));
        }
        ("sentinel" | "ping" | "auth" | "hello" | "quit" | "info" | "role", _) => true,
        ("subscribe" | "psubscribe" | "unsubscribe" | "punsubscribe", _) => true,
        ("client", "tracking" | "no-touch" | "no-evict" | "capa") => true,
        ("client", subcommand) => matches!(subcommand, "setname" | "getname" | "setinfo" | "id" | "info"),
        _ => false,
    };
    if is_served {
        return None;
    }
    let name = spec.name.replace('|', " ");
    Some(ErrorReply::err(format!("unknown command '{name}': this port serves only Sentinel discovery")))
}
