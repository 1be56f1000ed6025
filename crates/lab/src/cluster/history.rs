//! What clients asked and were told.
//!
//! Every write adds a unique element to a collection, or increments a counter. A read therefore shows exactly which writes it has seen,
//! and a history can be judged without a search.

use keypact_resp::Value;

use crate::clients::Client;

/// Runs its arguments as a command. It has no spaces, which separate the words of a command here.
pub(super) const SCRIPT: &str = "return(redis.call(unpack(ARGV)))";

/// The data type of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Set,
    Hash,
    Counter,
    List,
    Text,
    SortedSet,
}

impl Kind {
    pub(super) const ALL: [Kind; 6] =
        [Kind::List, Kind::Set, Kind::Hash, Kind::Counter, Kind::Text, Kind::SortedSet];
    /// The types whose concurrent writes gossip merges.
    pub(super) const CONVERGENT: [Kind; 3] = [Kind::Set, Kind::Hash, Kind::Counter];
}

/// An element as it is stored has this many bytes.
const ELEMENT_BYTES: usize = 6;

pub(super) fn parse_element(bytes: &[u8]) -> Option<u64> {
    str::from_utf8(bytes.strip_prefix(b"e")?).ok()?.parse().ok()
}

/// The items of an array or set reply.
pub(super) fn items(value: &Value) -> Option<&[Value]> {
    match value {
        Value::Array(items) | Value::Set(items) => Some(items),
        _ => None,
    }
}

/// A field of a map reply.
pub(super) fn field<'a>(map: &'a Value, name: &str) -> Option<&'a Value> {
    let Value::Map(fields) = map else { return None };
    fields.iter().find(|(key, _)| key.as_bytes() == Some(name.as_bytes())).map(|(_, value)| value)
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    /// No reply, or `UNCERTAIN`.
    Unknown,
    /// An error which promises that nothing was applied.
    Refused,
    /// An acknowledged write, with the key's size after it if the reply tells.
    Written(Option<u64>),
    /// The size of a collection or the value of a counter, and the elements.
    Read(u64, Vec<u64>),
}

#[derive(Clone, Debug)]
pub(super) struct Operation {
    pub(super) client: u32,
    pub(super) connection: u64,
    /// What a write adds; `None` for a read.
    pub(super) element: Option<u64>,
    pub(super) invoked_ns: u64,
    /// `u64::MAX` while the outcome is unknown.
    pub(super) returned_ns: u64,
    pub(super) outcome: Outcome,
}

impl Operation {
    /// An operation that this client sends now.
    pub(super) fn begin<T>(client: &Client<'_, T>, element: Option<u64>) -> Operation {
        Operation {
            client: client.index as u32,
            connection: client.connection(),
            element,
            invoked_ns: client.now_ns,
            returned_ns: u64::MAX,
            outcome: Outcome::Unknown,
        }
    }

    pub(super) fn is_acknowledged(&self) -> bool {
        matches!(self.outcome, Outcome::Written(_))
    }
}

/// One key and its operations, in the order of their invocation.
#[derive(Clone, Debug)]
pub(super) struct Key {
    pub(super) name: String,
    pub(super) kind: Kind,
    pub(super) operations: Vec<Operation>,
}

impl Key {
    pub(super) fn write_command(&self, element: u64) -> String {
        let key = &self.name;
        let stored = format!("e{element:05}");
        assert_eq!(stored.len(), ELEMENT_BYTES, "a run has fewer than 100,000 writes");
        match self.kind {
            Kind::Set => format!("SADD {key} {stored}"),
            Kind::Hash => format!("HSET {key} {stored} 1"),
            Kind::Counter => format!("INCR {key}"),
            Kind::List => format!("RPUSH {key} {stored}"),
            Kind::Text => format!("APPEND {key} {stored}"),
            Kind::SortedSet => format!("ZADD {key} {} {stored}", element % 7),
        }
    }

    pub(super) fn read_command(&self) -> String {
        let key = &self.name;
        match self.kind {
            Kind::Set => format!("SMEMBERS {key}"),
            Kind::Hash => format!("HKEYS {key}"),
            Kind::Counter | Kind::Text => format!("GET {key}"),
            Kind::List => format!("LRANGE {key} 0 -1"),
            Kind::SortedSet => format!("ZRANGE {key} 0 -1"),
        }
    }

    /// A write whose cost grows with the key, and which leaves it as it is.
    pub(super) fn rewrite_command(&self) -> Option<String> {
        let key = &self.name;
        match self.kind {
            Kind::Set => Some(format!("SUNIONSTORE {key} {key} {key}")),
            Kind::SortedSet => Some(format!("ZUNIONSTORE {key} 2 {key} {key} AGGREGATE MAX")),
            Kind::List => Some(format!("SORT {key} BY nosort STORE {key}")),
            Kind::Hash | Kind::Counter | Kind::Text => None,
        }
    }

    /// Records the reply to the operation with this index. Returns `None` for a reply that its command must not get.
    pub(super) fn finish(&mut self, index: usize, reply: &Value, now_ns: u64) -> Option<&Outcome> {
        let outcome = self.outcome(self.operations[index].element.is_some(), reply)?;
        let operation = &mut self.operations[index];
        operation.returned_ns = if outcome == Outcome::Unknown { u64::MAX } else { now_ns };
        operation.outcome = outcome;
        Some(&operation.outcome)
    }

    /// `None` for a reply that the command must not get.
    pub(super) fn outcome(&self, is_write: bool, reply: &Value) -> Option<Outcome> {
        match reply {
            Value::Error(error) => match &*error.code {
                "CLUSTERDOWN" | "TRYAGAIN" => Some(Outcome::Refused),
                "UNCERTAIN" => Some(Outcome::Unknown),
                _ => None,
            },
            // The reply of EXEC.
            Value::Array(replies) if is_write && replies.len() == 1 => self.outcome(true, &replies[0]),
            Value::Integer(number) if is_write => match (self.kind, u64::try_from(*number).ok()?) {
                (Kind::Counter | Kind::List, size) => Some(Outcome::Written(Some(size))),
                (Kind::Text, bytes) => Some(Outcome::Written(Some(bytes / ELEMENT_BYTES as u64))),
                (_, added) => (added == 1).then_some(Outcome::Written(None)),
            },
            _ if is_write => None,
            _ => self.read_outcome(reply),
        }
    }

    fn read_outcome(&self, reply: &Value) -> Option<Outcome> {
        let elements: Option<Vec<u64>> = match (self.kind, reply) {
            (Kind::Counter | Kind::Text, Value::Null) => Some(Vec::new()),
            (Kind::Counter, _) => {
                let value = str::from_utf8(reply.as_bytes()?).ok()?.parse().ok()?;
                return Some(Outcome::Read(value, Vec::new()));
            }
            (Kind::Text, _) => reply.as_bytes()?.chunks(ELEMENT_BYTES).map(parse_element).collect(),
            (_, Value::Bulks(bulks)) => {
                let lines = bulks.text().split(u8::is_ascii_whitespace);
                let elements: Vec<u64> = lines.filter_map(parse_element).collect();
                (elements.len() == bulks.len()).then_some(elements)
            }
            _ => items(reply)?.iter().map(|item| parse_element(item.as_bytes()?)).collect(),
        };
        elements.map(|elements| Outcome::Read(elements.len() as u64, elements))
    }

    /// Each answered read with its size and elements.
    pub(super) fn reads(&self) -> impl DoubleEndedIterator<Item = (&Operation, u64, &[u64])> {
        self.operations.iter().filter_map(|operation| match &operation.outcome {
            Outcome::Read(size, elements) => Some((operation, *size, &elements[..])),
            _ => None,
        })
    }

    /// The history as it was known at `end_ns`.
    pub(super) fn until(&self, end_ns: u64) -> Key {
        self.without(|operation| operation.returned_ns >= end_ns)
    }

    /// The history in which nothing is known of the operations that were sent before `start_ns`.
    pub(super) fn since(&self, start_ns: u64) -> Key {
        self.without(|operation| operation.invoked_ns < start_ns)
    }

    /// The history without the replies to some operations.
    pub(super) fn without(&self, is_unanswered: impl Fn(&Operation) -> bool) -> Key {
        let mut key = self.clone();
        for operation in key.operations.iter_mut().filter(|operation| is_unanswered(operation)) {
            operation.outcome = Outcome::Unknown;
            operation.returned_ns = u64::MAX;
        }
        key
    }

    /// The acknowledged writes that the last read lacks. Of a counter only their number is meaningful.
    pub(super) fn missing(&self) -> Vec<u64> {
        let acknowledged =
            self.operations.iter().filter(|op| op.is_acknowledged()).filter_map(|op| op.element);
        match self.reads().next_back() {
            Some((_, size, _)) if self.kind == Kind::Counter => acknowledged.skip(size as usize).collect(),
            Some((_, _, elements)) => acknowledged.filter(|element| !elements.contains(element)).collect(),
            None => acknowledged.collect(),
        }
    }
}
