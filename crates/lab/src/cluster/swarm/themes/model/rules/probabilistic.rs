//! Bloom filters and HyperLogLogs, as exact sets. Their few items, [`ITEMS`], do not collide.

use std::collections::BTreeSet;

use super::*;

pub(super) const FILTER_RULES: &[Rule] = &[reserve, insert, insert, contains];
pub(super) const SKETCH_RULES: &[Rule] = &[observe, unite];

const ITEMS: &[usize] = &[0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11];
/// So many items make a sketch dense.
const DENSE_ITEMS: usize = 2_000;

fn items(model: &mut Model) -> Vec<usize> {
    model.several(|model| model.one_of(ITEMS))
}

#[derive(Clone, Debug)]
pub(in super::super) struct Filter {
    items: BTreeSet<usize>,
    /// The capacity of each layer.
    layers: Vec<usize>,
    expansion: Option<usize>,
}

impl Default for Filter {
    fn default() -> Filter {
        Filter { items: BTreeSet::new(), layers: vec![100], expansion: Some(2) }
    }
}

impl Filter {
    /// Draws a capacity and the options that follow it.
    fn draw(model: &mut Model) -> Filter {
        let layers = vec![model.one_of(&[1, 2, 4])];
        let expansion =
            if model.flag("NONSCALING") { None } else { model.option("EXPANSION", &[1, 3]).or(Some(2)) };
        Filter { items: BTreeSet::new(), layers, expansion }
    }

    fn capacity(&self) -> usize {
        self.layers.iter().sum()
    }

    fn add(&mut self, item: usize) -> Outcome {
        if !self.items.contains(&item) && self.items.len() == self.capacity() {
            let expansion = self.expansion.ok_or(ERR)?;
            let last_capacity = self.layers[self.layers.len() - 1];
            self.layers.push(last_capacity * expansion);
        }
        let is_new = self.items.insert(item);
        Ok(Reply::Boolean(is_new))
    }

    pub(super) fn describe(&self) -> Reply {
        Reply::Fields(vec![
            ("Capacity", number(self.capacity())),
            ("Number of filters", number(self.layers.len())),
            ("Number of items inserted", number(self.items.len())),
            ("Expansion rate", self.expansion.map_or(Reply::Null, number)),
        ])
    }
}

fn reserve(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["BF.RESERVE"]);
    model.word("1e-9");
    let filter = Filter::draw(model);
    ensure(!model.store.has(key))?;
    model.store.write(key, filter, Expiry::Clear);
    Ok(OK)
}

fn insert(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["BF.ADD", "BF.MADD", "BF.INSERT"]);
    if command == "BF.ADD" {
        let item = model.one_of(ITEMS);
        return model.store.edit(key, |filter: &mut Filter| filter.add(item));
    }
    let mut fresh = Some(Filter::default());
    if command == "BF.INSERT" {
        let may_create = model.keyword(&["NOCREATE", "ERROR 1e-9 CAPACITY"]) != "NOCREATE";
        fresh = may_create.then(|| Filter::draw(model));
        model.word("ITEMS");
    }
    let items = items(model);
    let mut filter = model.store.find(key)?.or(fresh).ok_or(ERR)?;
    let mut replies = Vec::new();
    for item in items {
        let Ok(reply) = filter.add(item) else {
            // A full filter ends the command, and keeps the earlier items.
            replies.push(Reply::Error("ERR".to_owned()));
            break;
        };
        replies.push(reply);
    }
    model.store.write(key, filter, Expiry::Keep);
    Ok(array(replies))
}

fn contains(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["BF.EXISTS", "BF.MEXISTS", "BF.CARD"]);
    let filter: Filter = model.store.read(key)?;
    let has = |item| Reply::Boolean(filter.items.contains(&item));
    Ok(match command {
        "BF.EXISTS" => has(model.one_of(ITEMS)),
        "BF.MEXISTS" => array(ITEMS.iter().map(|item| has(model.word(*item)))),
        _ => number(filter.items.len()),
    })
}

#[derive(Clone, Debug, Default)]
pub(in super::super) struct Sketch(BTreeSet<usize>);

impl Sketch {
    /// The estimate is exact for a few items, and otherwise within 2 %.
    pub(super) fn estimate(&self) -> Reply {
        let count = self.0.len() as i64;
        Reply::Between(count - count / 50, count + count / 50)
    }
}

fn observe(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["PFADD"]);
    let items = match model.random.below(40) {
        0 => (0..DENSE_ITEMS).map(|item| model.word(item)).collect(),
        1..=4 => Vec::new(),
        _ => items(model),
    };
    let is_new = !model.store.has(key);
    model.store.edit(key, |Sketch(seen): &mut Sketch| {
        let before = seen.len();
        seen.extend(items);
        Ok(number(is_new || seen.len() > before))
    })
}

fn unite(model: &mut Model) -> Outcome {
    let command = model.keyword(&["PFCOUNT", "PFMERGE"]);
    let keys = model.several(Model::key);
    let sketches = model.store.read_all::<Sketch>(&keys)?;
    let union = Sketch(sketches.into_iter().flat_map(|sketch| sketch.0).collect());
    if command == "PFCOUNT" {
        return Ok(union.estimate());
    }
    model.store.write(keys[0], union, Expiry::Keep);
    Ok(OK)
}
