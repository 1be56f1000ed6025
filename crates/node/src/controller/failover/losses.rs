//! The rows of `KEYSPACE LOSSES`.

use bytes::Bytes;
use keypact_data::Command;
use keypact_replication::leader_follower::{Extent, Loss, Succession};
use keypact_resp::Value;

/// One map for each log suffix that a failover discarded and whose writes may have been acknowledged, oldest first.
pub(super) fn describe(group: &Succession) -> Vec<Value> {
    group.losses().iter().filter(|loss| loss.answered && !loss.withdrawn).map(row).collect()
}

fn row(loss: &Loss) -> Value {
    let number = |number: u64| Value::Integer(i64::try_from(number).unwrap_or(i64::MAX));
    let (count, commands) = match &loss.extent {
        Extent::Known { listed, .. } => {
            ("exact", listed.iter().filter_map(|entry| words(entry.command())).collect())
        }
        Extent::Unknown { .. } => ("at most", Vec::new()),
    };
    let fields = [
        ("epoch", number(loss.epoch)),
        ("node", number(loss.member.0)),
        ("after", number(loss.after)),
        ("count", Value::bulk(count)),
        ("entries", number(loss.at_most())),
        ("commands", Value::Array(commands)),
    ];
    Value::Map(fields.into_iter().map(|(name, value)| (Value::bulk(name), value)).collect())
}

/// A logged command as its name and arguments. `None` for the protocol's own empty entries.
fn words(entry: Bytes) -> Option<Value> {
    let command = Command::decode(entry).ok()?;
    let arguments =
        (1..).map_while(|index| command.argument(index)).map(|argument| Value::bulk(argument.to_vec()));
    Some(Value::Array([Value::bulk(command.spec().name)].into_iter().chain(arguments).collect()))
}
