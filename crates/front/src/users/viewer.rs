//! What a user sees of keys, range boundaries, commands and clients in the reports about the cluster.
//!
//! The node builds a report once for all users. Every route and command then filters it for a [`Viewer`], which is the account of
//! its request, or `Nobody`.

use keypact_data::Command;
use keypact_data::acl::{DatabaseSet, Selector};
use keypact_node::internal::health::{HIDDEN, Quoted};
pub use keypact_node::internal::health::{Nobody, Viewer};
use keypact_resp::Value;

use super::Account;

/// These take or return range boundaries, so their users must be able to look them up.
const BOUNDARY_COMMANDS: [&str; 5] = [
    "KEYSPACE ALTER name PARTITIONING range",
    "KEYSPACE SPLIT name point",
    "KEYSPACE MERGE name point",
    "BACKUP BEGIN format",
    "BACKUP RESTORE format",
];
/// It precedes each split point. They come last in a policy's text.
const SPLIT: &str = " SPLIT ";
/// The reason of a cancelled change has its key between these two.
const BEFORE_KEY: &str = "the key ";
const AFTER_KEY: &str = "which a gossip keyspace cannot hold";
/// `TXN INFO` cuts a key at this length.
const TRANSACTION_KEY_BYTES_MAX: usize = 128;

impl Viewer for Account {
    fn sees_key(&self, key: &[u8]) -> bool {
        self.may_read(key)
    }

    fn sees_keys_under(&self, prefix: &[u8]) -> bool {
        let permissions = self.user.permissions();
        permissions.is_unrestricted()
            || permissions.within(DatabaseSet::ALL).selectors().any(|selector| reads_under(selector, prefix))
    }

    fn sees_commands(&self) -> bool {
        self.may_run("SLOWLOG GET", DatabaseSet::ALL)
    }

    fn sees_clients(&self) -> bool {
        self.may_run("CLIENT LIST", DatabaseSet::NONE)
    }
}

/// Whether one of the selector's patterns for reading is a beginning of `prefix`, followed by `*`.
fn reads_under(selector: &Selector, prefix: &[u8]) -> bool {
    let [_, key_rules, _] = selector.rules();
    let rules = key_rules.split(|byte| *byte == b' ');
    let patterns = rules.filter_map(|rule| rule.strip_prefix(b"~").or_else(|| rule.strip_prefix(b"%R~")));
    let is_literal = |start: &[u8]| !start.iter().any(|byte| b"[\\".contains(byte));
    let mut starts = patterns.filter_map(|pattern| pattern.strip_suffix(b"*"));
    starts.any(|start| is_literal(start) && prefix.starts_with(start))
}

impl Account {
    fn may_run(&self, line: &str, databases: DatabaseSet) -> bool {
        let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let command = Command::from_parts(&words).expect("it is in the table");
        self.user.permissions().check_in(databases, &command, b"").is_ok()
    }

    fn administers_ranges(&self, databases: DatabaseSet) -> bool {
        BOUNDARY_COMMANDS.iter().any(|line| self.may_run(line, databases))
    }

    /// Hides the split points of a policy's text. A point may lack its keyspace's prefix, so they are all shown or all hidden.
    fn filter_policy(&self, policy: &str) -> String {
        let Some((options, points)) = policy.split_once(SPLIT) else { return policy.to_owned() };
        if self.administers_ranges(DatabaseSet::ALL) || self.sees_keys_under(b"") {
            return policy.to_owned();
        }
        options.to_owned() + &format!("{SPLIT}{HIDDEN}").repeat(points.split(SPLIT).count())
    }

    /// Filters the reply of a `KEYSPACE` command, `TXN INFO` or `BACKUP INFO`. Every field keeps its place.
    pub fn filter_reply(&self, reply: &mut Value) {
        match reply {
            Value::Error(error) => {
                if let Some(text) = reason_without_key(&error.message, self) {
                    error.message = text.into();
                }
            }
            Value::Bulk(_) => rewrite(reply, &|text| reason_without_key(text, self)),
            Value::Array(items) => items.iter_mut().for_each(|item| self.filter_reply(item)),
            Value::Map(fields) => self.filter_fields(fields),
            _ => {}
        }
    }

    fn filter_fields(&self, fields: &mut [(Value, Value)]) {
        let ranges = Ranges::of(fields);
        for (name, value) in fields {
            match (name.as_bytes().unwrap_or_default(), &ranges) {
                (b"layout", Some(ranges)) => ranges.filter(value, self),
                // The catalog's own policies have no split points, but `BACKUP INFO` adds them.
                (b"keyspaces", _) => rewrite(value, &|policy| Some(self.filter_policy(policy))),
                (b"key_names", _) => self.filter_key_names(value),
                _ => self.filter_reply(value),
            }
        }
    }

    fn filter_key_names(&self, names: &mut Value) {
        for name in items(names) {
            let key = name.as_bytes().unwrap_or_default();
            if !sees_cut_key(self, key, TRANSACTION_KEY_BYTES_MAX) {
                *name = Value::bulk(HIDDEN);
            }
        }
    }
}

/// Whether the viewer sees a key of which at most `bytes_max` were kept.
pub(crate) fn sees_cut_key(viewer: &dyn Viewer, key: &[u8], bytes_max: usize) -> bool {
    if key.len() < bytes_max { viewer.sees_key(key) } else { viewer.sees_keys_under(key) }
}

/// The reason for which a change was refused or cancelled, without its key. `None` if it names none, or one that the viewer sees.
/// Other words in quotes stay, because an error quotes what its own client has sent.
pub(crate) fn reason_without_key(text: &str, viewer: &dyn Viewer) -> Option<String> {
    let (before, rest) = text.split_once(BEFORE_KEY).filter(|(_, rest)| rest.contains(AFTER_KEY))?;
    let key = Quoted::find(rest).filter(|key| !key.is_visible_to(viewer))?;
    Some(format!("{before}a key{}", key.after))
}

/// Where the keys of a range keyspace are.
struct Ranges {
    databases: DatabaseSet,
    prefix: Vec<u8>,
}

impl Ranges {
    /// Reads the fields of `KEYSPACE INFO`. The bounds of other keyspaces are slots.
    fn of(fields: &[(Value, Value)]) -> Option<Ranges> {
        if field(fields, "partitioning")?.as_bytes()? != b"range" {
            return None;
        }
        let databases = match field(fields, "database") {
            Some(Value::Integer(number)) => u8::try_from(*number).map_or(DatabaseSet::ALL, DatabaseSet::of),
            _ => DatabaseSet::ALL,
        };
        let prefix = field(fields, "prefix").and_then(Value::as_bytes).unwrap_or_default();
        Some(Ranges { databases, prefix: prefix.to_vec() })
    }

    fn filter(&self, layout: &mut Value, account: &Account) {
        if account.administers_ranges(self.databases) {
            return;
        }
        for partition in items(layout) {
            let Value::Map(fields) = partition else { continue };
            for (name, value) in fields {
                let is_bound = matches!(name.as_bytes(), Some(b"start" | b"end"));
                if is_bound && !self.is_visible(value, account) {
                    *value = Value::bulk(HIDDEN);
                }
            }
        }
    }

    fn is_visible(&self, bound: &Value, account: &Account) -> bool {
        let key = match bound {
            Value::Null => return true,
            Value::Integer(number) => [&self.prefix, number.to_string().as_bytes()].concat(),
            _ => bound.as_bytes().unwrap_or_default().to_vec(),
        };
        account.may_read_in(self.databases, &key)
    }
}

fn field<'a>(fields: &'a [(Value, Value)], wanted: &str) -> Option<&'a Value> {
    let (_, value) = fields.iter().find(|(name, _)| name.as_bytes() == Some(wanted.as_bytes()))?;
    Some(value)
}

fn items(list: &mut Value) -> &mut [Value] {
    if let Value::Array(items) = list { items } else { &mut [] }
}

/// Replaces each text in a value or in its lists, unless `change` returns `None`.
fn rewrite(value: &mut Value, change: &dyn Fn(&str) -> Option<String>) {
    if let Value::Bulk(bytes) = value
        && let Some(text) = str::from_utf8(bytes).ok().and_then(change)
    {
        *bytes = text.into();
    }
    for item in items(value) {
        rewrite(item, change);
    }
}

#[cfg(test)]
mod tests {
    use keypact_data::acl::User;

    use super::*;

    fn account(rules: &str) -> Account {
        let user = User::default().with_rules(&mut rules.split(' ').map(str::as_bytes)).unwrap();
        Account::new("viewer".into(), user)
    }

    #[test]
    fn a_reason_keeps_only_a_key_that_the_user_may_read() {
        let reason = |subject: &str| format!("not changed: {subject} is a stream, {AFTER_KEY}");
        for (key, is_hidden) in [
            ("own:1", false),
            ("own:1...", false),
            ("exact", false),
            ("exact...", true),
            ("other:1", true),
            (r"other:\' is secret\\", true),
            ("", true),
        ] {
            let text = reason_without_key(&reason(&format!("the key '{key}'")), &account("~own:* ~exact"));
            assert_eq!(text, is_hidden.then(|| reason("a key")), "{key}");
        }
    }

    #[test]
    fn commands_clients_and_split_points_each_need_their_permission() {
        let policy = "PARTITIONING range SPLITSIZE 0 SPLIT a SPLIT b";
        for (rules, expected) in [
            ("+metrics", [false, false, false]),
            ("+slowlog|get +client|list ~own:*", [true, true, false]),
            ("%R~*", [false, false, true]),
            ("%W~*", [false, false, false]),
            ("+keyspace|merge", [false, false, true]),
        ] {
            let viewer = account(rules);
            let sees_points = viewer.filter_policy(policy) == policy;
            assert_eq!([viewer.sees_commands(), viewer.sees_clients(), sees_points], expected, "{rules}");
        }
        let hidden = "PARTITIONING range SPLITSIZE 0 SPLIT <hidden> SPLIT <hidden>";
        assert_eq!(account("+metrics").filter_policy(policy), hidden);
    }

    #[test]
    fn a_transaction_shows_only_the_keys_that_the_user_may_read() {
        let reply = |names: [&'static str; 2]| {
            Value::Map(vec![(Value::bulk("key_names"), Value::Array(names.map(Value::bulk).into()))])
        };
        let mut filtered = reply(["own:1", "other:1"]);
        account("~own:*").filter_reply(&mut filtered);
        assert_eq!(filtered, reply(["own:1", HIDDEN]));
    }
}
