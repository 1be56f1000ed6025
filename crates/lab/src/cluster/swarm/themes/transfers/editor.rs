//! A client that is the only writer of some large values, and of some fields in a hash that all such clients share.

use std::collections::BTreeMap;

use keypact_protocol::NodeId;
use keypact_simulator::Random;

use super::KEYSPACE;
use super::exchange::Exchange;
use super::values::{Kind, LargeValue};

/// What the editors may send.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Mode {
    Idle,
    /// Any command at any node, also in transactions across partitions.
    Linearizable,
    /// Only what gossip serves, and each editor stays at its home node.
    Convergent,
}

pub(super) struct Editor {
    pub(super) home: NodeId,
    values: Vec<LargeValue>,
    /// Its fields in the shared hash.
    fields: BTreeMap<String, u64>,
    /// What it has added to the shared counter.
    increments: u64,
    has_begun: bool,
}

impl Editor {
    /// No two editors have the same home.
    pub(super) fn new(home: NodeId, elements: usize, random: &mut Random) -> Editor {
        let value = |kind| {
            let keys =
                ["a", "b"].map(|name| format!("{KEYSPACE}:k{}-{kind:?}-{}{name}", random.below(4), home.0));
            LargeValue::new(kind, keys, elements)
        };
        let values = Kind::ALL.map(value).into();
        Editor { home, values, fields: BTreeMap::new(), increments: 0, has_begun: false }
    }

    /// Draws a pipeline, and applies it to the model.
    pub(super) fn draw(&mut self, mode: Mode, random: &mut Random) -> Vec<Exchange> {
        if !self.has_begun {
            self.has_begun = true;
            return self.values.iter_mut().map(|value| value.create(random)).collect();
        }
        let mut exchanges = Vec::new();
        for _ in 0..random.between(1, 3) {
            let at = random.index(self.values.len());
            let value = &mut self.values[at];
            exchanges.push(value.edit(mode == Mode::Convergent, random));
            exchanges.push(value.read_length());
            if random.chance(30_000) {
                exchanges.extend(value.read_all());
            }
        }
        if mode == Mode::Linearizable && random.chance(300_000) {
            return Exchange::in_transaction(exchanges);
        }
        exchanges.push(self.edit_shared(random));
        exchanges
    }

    /// These writes commute with those of the other editors, so gossip must merge them exactly.
    fn edit_shared(&mut self, random: &mut Random) -> Exchange {
        let field = format!("{}.{}", self.home.0, random.below(8));
        let number = random.between(1, 1_000);
        match random.below(3) {
            0 => {
                self.increments += number;
                Exchange::with_any_integer(format!("INCRBY {KEYSPACE}:counter {number}"))
            }
            1 => {
                let existed = self.fields.remove(&field).is_some();
                Exchange::new(format!("HDEL {KEYSPACE}:shared {field}"), [u8::from(existed)])
            }
            _ => {
                let is_new = self.fields.insert(field.clone(), number).is_none();
                Exchange::new(format!("HSET {KEYSPACE}:shared {field} {number}"), [u8::from(is_new)])
            }
        }
    }
}

/// Reads all keys, and counts them.
pub(super) fn read_everything(editors: &[Editor]) -> Vec<Exchange> {
    let values = || editors.iter().flat_map(|editor| &editor.values);
    let fields: BTreeMap<_, _> = editors.iter().flat_map(|editor| &editor.fields).collect();
    let total: u64 = editors.iter().map(|editor| editor.increments).sum();
    let shared_keys = usize::from(!fields.is_empty()) + usize::from(total > 0);
    let pairs = fields.into_iter().flat_map(|(field, number)| [field.clone(), number.to_string()]);
    let mut exchanges: Vec<Exchange> = values().flat_map(LargeValue::read_all).collect();
    exchanges.extend([
        Exchange::new(format!("HGETALL {KEYSPACE}:shared"), pairs),
        Exchange::new(format!("GET {KEYSPACE}:counter"), (total > 0).then_some(total)),
        Exchange::new("DBSIZE".to_owned(), [values().filter(|value| value.exists()).count() + shared_keys]),
    ]);
    exchanges
}
