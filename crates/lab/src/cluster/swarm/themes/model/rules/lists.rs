//! Lists.

use super::*;

pub(super) const RULES: &[Rule] = &[
    push,
    push,
    pop,
    pop_first,
    at_index,
    range,
    range,
    insert,
    remove,
    position,
    transfer,
    transfer,
    sort::sort,
];

fn is_left(model: &mut Model) -> bool {
    model.keyword(&["LEFT", "RIGHT"]) == "LEFT"
}

fn give(list: &mut List, is_left: bool, elements: &[String]) {
    for element in elements {
        let at = if is_left { 0 } else { list.len() };
        list.insert(at, element.clone());
    }
}

fn take(list: &mut List, is_left: bool, count: usize) -> List {
    let count = count.min(list.len());
    if is_left { list.drain(..count).collect() } else { list.drain(list.len() - count..).rev().collect() }
}

/// The positions of an element among the first or last `searched` ones, in the order of the search.
fn search(list: &List, element: &str, is_backward: bool, searched: usize) -> Vec<usize> {
    let positions = (0..list.len()).map(|at| if is_backward { list.len() - 1 - at } else { at });
    positions.take(searched).filter(|at| list[*at] == element).collect()
}

fn push(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["LPUSH", "RPUSH", "LPUSH", "RPUSH", "LPUSHX", "RPUSHX"]);
    let elements = model.batch();
    model.store.edit(key, |list: &mut List| {
        let needs_list = command.ends_with('X');
        let is_left = command.starts_with('L');
        if !needs_list || !list.is_empty() {
            give(list, is_left, &elements);
        }
        Ok(number(list.len()))
    })
}

fn pop(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["LPOP", "RPOP"]);
    let counts = model.counts(&[-1, 0, 1, 2, 3, 70]);
    let count = model.option("", &counts).map(non_negative).transpose()?;
    model.store.edit(key, |list: &mut List| {
        let is_left = command == "LPOP";
        let returns_array = count.is_some() && !list.is_empty();
        let taken = take(list, is_left, count.unwrap_or(1));
        Ok(if returns_array { array(taken.iter().map(text)) } else { text_or_null(taken.first()) })
    })
}

fn pop_first(model: &mut Model) -> Outcome {
    let command = model.keyword(&["LMPOP", "LMPOP", "BLMPOP", "BLPOP", "BRPOP"]);
    let Pop { keys, is_from_start, count } = Pop::draw(model, command, ["LEFT", "RIGHT"])?;
    let Some(key) = keys.into_iter().find(|key| model.store.has(*key)) else { return Ok(Reply::Null) };
    let taken = model.store.edit(key, |list| Ok(take(list, is_from_start, count.unwrap_or(1))))?;
    let elements = if count.is_some() { array(taken.iter().map(text)) } else { text(&taken[0]) };
    Ok(array([text(&model.names[key]), elements]))
}

/// The arguments of a pop from the first of several lists or sorted sets.
pub(super) struct Pop {
    pub(super) keys: Vec<Key>,
    pub(super) is_from_start: bool,
    /// It is `None` for the commands that return a single element.
    pub(super) count: Option<usize>,
}

impl Pop {
    pub(super) fn draw(model: &mut Model, command: &str, ends: [&'static str; 2]) -> Result<Pop, Failure> {
        if !command.ends_with("MPOP") {
            let keys = model.several(Model::key);
            model.timeout(command)?;
            return Ok(Pop { keys, is_from_start: matches!(command, "BLPOP" | "BZPOPMIN"), count: None });
        }
        model.timeout(command)?;
        let keys = model.counted(Model::key);
        let is_from_start = model.keyword(&ends) == ends[0];
        let counts = model.counts(&[0, 1, 2, 3, 9]);
        let count = model.option("COUNT", &counts).unwrap_or(1);
        ensure(count > 0)?;
        Ok(Pop { keys, is_from_start, count: Some(count) })
    }
}

fn at_index(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["LINDEX", "LSET"]);
    let index = model.index();
    let new = (command == "LSET").then(|| model.element());
    model.store.edit(key, |list: &mut List| {
        let element = usize::try_from(from_start(index, list.len())).ok().and_then(|at| list.get_mut(at));
        let Some(new) = new else { return Ok(text_or_null(element)) };
        let element = element.ok_or(ERR)?;
        *element = new;
        Ok(OK)
    })
}

fn range(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["LRANGE", "LRANGE", "LTRIM", "LLEN"]);
    let bounds = if command == "LLEN" { [0, -1] } else { model.range() };
    let list: List = model.store.read(key)?;
    let part = &list[span(bounds, list.len())];
    Ok(match command {
        "LLEN" => number(part.len()),
        "LRANGE" => array(part.iter().map(text)),
        _ => {
            model.store.write(key, part.to_vec(), Expiry::Keep);
            OK
        }
    })
}

fn insert(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["LINSERT"]);
    let is_after = model.keyword(&["BEFORE", "AFTER"]) == "AFTER";
    let pivot = model.element();
    let element = model.element();
    model.store.edit(key, |list: &mut List| {
        match list.iter().position(|each| *each == pivot) {
            Some(at) if is_after => list.insert(at + 1, element),
            Some(at) => list.insert(at, element),
            None if list.is_empty() => {}
            None => return Ok(Reply::Integer(-1)),
        }
        Ok(number(list.len()))
    })
}

fn remove(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["LREM"]);
    let counts: &[isize] = if model.is_large() { &[-70, -1, 0, 0, 2, 70] } else { &[-2, -1, -1, 0, 1, 2] };
    let count = model.one_of(counts);
    let element = model.element();
    model.store.edit(key, |list: &mut List| {
        let mut found = search(list, &element, count < 0, usize::MAX);
        found.truncate(at_most(Some(count.unsigned_abs())));
        *list = (0..list.len()).filter(|at| !found.contains(at)).map(|at| list[at].clone()).collect();
        Ok(number(found.len()))
    })
}

fn position(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["LPOS"]);
    let element = model.element();
    let rank: isize = model.option("RANK", &[-2, -1, -1, 0, 1, 2]).unwrap_or(1);
    let count = model.option("COUNT", &[0, 1, 2]);
    let searched = at_most(model.option("MAXLEN", &[0, 1, 2, 4]));
    ensure(rank != 0)?;
    let found = search(&model.store.read(key)?, &element, rank < 0, searched);
    let mut found = found.into_iter().skip(rank.unsigned_abs() - 1).map(number);
    Ok(if count.is_some() { array(found.take(at_most(count))) } else { found.next().unwrap_or(Reply::Null) })
}

fn transfer(model: &mut Model) -> Outcome {
    let (command, source) =
        model.command(&["LMOVE", "LMOVE", "BLMOVE", "RPOPLPUSH", "BRPOPLPUSH", "LMOVEM", "LMOVEM"]);
    let target = model.key();
    let [from_left, to_left] =
        if command.ends_with("PUSH") { [false, true] } else { [is_left(model), is_left(model)] };
    model.timeout(command)?;
    let counts = model.counts(&[1, 2, 3, 5]);
    let (bound, count, order) = match command {
        "LMOVEM" => {
            (model.keyword(&["COUNT", "EXACTLY"]), model.one_of(&counts), model.keyword(&["OBO", "BULK"]))
        }
        _ => ("COUNT", 1, "OBO"),
    };
    let Some(mut list) = model.store.find::<List>(source)? else { return Ok(Reply::Null) };
    if bound == "EXACTLY" && list.len() < count {
        return Ok(Reply::Null);
    }
    // A target of another type fails the command before anything is taken.
    model.store.read::<List>(target)?;
    let mut moved = take(&mut list, from_left, count);
    if order == "BULK" && from_left == to_left {
        moved.reverse();
    }
    if source != target {
        model.store.write(source, list, Expiry::Keep);
        list = model.store.read(target)?;
    }
    give(&mut list, to_left, &moved);
    model.store.write(target, list, Expiry::Keep);
    if to_left {
        moved.reverse();
    }
    Ok(if command == "LMOVEM" { array(moved.iter().map(text)) } else { text(&moved[0]) })
}
