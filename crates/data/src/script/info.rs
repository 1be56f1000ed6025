//! `INFO` inside a script: the fields that scripts test, for the script's partition.

use keypact_resp::Value;

use crate::arguments::is;
use crate::{Command, Partition};

pub(super) fn info(command: &Command, partition: &Partition, database: u8) -> Value {
    let figures = partition.statistics();
    let keyspace = match figures.keys {
        0 => String::new(),
        keys => format!(
            "db{database}:keys={keys},expires={},avg_ttl={},subexpiry={}\r\n",
            figures.expires, figures.average_ttl_ms, figures.expiring_hashes
        ),
    };
    let sections = [
        ("Server", format!("redis_version:{}\r\n", crate::describe::REDIS_VERSION)),
        ("Memory", format!("used_memory:{}\r\n", partition.memory_bytes())),
        ("Replication", "role:master\r\n".to_owned()),
        ("Keyspace", keyspace),
    ];
    let is_named = |name| command.arguments().iter().skip(1).any(|word| is(word, name));
    let wants_all =
        command.arguments().len() == 1 || ["all", "default", "everything"].into_iter().any(is_named);
    let wanted = sections.iter().filter(|(title, _)| wants_all || is_named(title));
    Value::bulk(
        wanted.map(|(title, fields)| format!("# {title}\r\n{fields}")).collect::<Vec<_>>().join("\r\n"),
    )
}
