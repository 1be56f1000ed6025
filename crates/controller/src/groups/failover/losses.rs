//! The rows of `KEYSPACE LOSSES`.

use keypact_data::{Command, entry};
use keypact_replication::leader_follower::{Extent, Loss, Succession};
use keypact_resp::Value;

const UNKNOWN_NOTE: &str = "The number of lost entries is unknown, and may be 0. The field entries is only the most that the node was allowed to write.";

/// One map for each log suffix that a failover discarded and whose writes may have been acknowledged, oldest first.
pub(super) fn describe(group: &Succession) -> Vec<Value> {
    group.losses().iter().filter(|loss| loss.answered && !loss.withdrawn).map(row).collect()
}

fn row(loss: &Loss) -> Value {
    let number = |number: u64| Value::Integer(i64::try_from(number).unwrap_or(i64::MAX));
    let (count, commands) = match &loss.extent {
        Extent::Known { listed, .. } => {
            // The protocol's own entries are empty.
            let commands = listed.iter().filter_map(|entry| Command::decode(entry.command()).ok());
            ("exact", commands.flat_map(entry::client_writes).map(words).collect())
        }
        Extent::Unknown { .. } => ("at most", Vec::new()),
    };
    let mut fields = vec![
        ("epoch", number(loss.epoch)),
        ("node", number(loss.member.0)),
        ("after", number(loss.after)),
        ("count", Value::bulk(count)),
        ("entries", number(loss.at_most())),
        ("commands", Value::Array(commands)),
    ];
    // Programs rely on `entries` as a bound, but it has nothing to do with the traffic, so people need to be told.
    if matches!(loss.extent, Extent::Unknown { .. }) {
        fields.push(("note", Value::bulk(UNKNOWN_NOTE)));
    }
    Value::Map(fields.into_iter().map(|(name, value)| (Value::bulk(name), value)).collect())
}

fn words(command: Command) -> Value {
    let arguments = command.arguments().iter().skip(1).map(|argument| Value::bulk(argument.to_vec()));
    Value::Array([Value::bulk(command.spec().name)].into_iter().chain(arguments).collect())
}
