//! Hashes, and the deadlines of their fields.

use super::strings::{FRACTIONS, INCREMENTS, add_float, add_integer};
use super::*;

pub(super) const RULES: &[Rule] = &[
    set,
    set,
    set_new,
    set_expiring,
    get,
    get_many,
    get_all,
    delete,
    increment,
    increment,
    random,
    expire,
    expire,
    deadlines,
    let_expire,
    scans::elements,
];

fn value<'a>(hash: &'a Hash, field: &str) -> Option<&'a [u8]> {
    hash.get(field).map(|(value, _)| value.as_bytes())
}

fn entries(hash: &Hash) -> Vec<Reply> {
    hash.iter().map(|(field, (value, _))| array([text(field), text(value)])).collect()
}

fn expire_field(hash: &mut Hash, field: &str, expiry: Expiry) {
    let Some((_, deadline)) = hash.get_mut(field) else { return };
    *deadline = expiry.apply(*deadline);
    if deadline.is_some_and(Deadline::is_past) {
        hash.remove(field);
    }
}

/// Draws `FIELDS`, which gossip has in no command.
fn fields(model: &mut Model) -> Result<Vec<String>, Failure> {
    only_if(!model.may_use_gossip())?;
    model.word("FIELDS");
    Ok(model.counted(Model::element))
}

fn deadline_reply(hash: &Hash, field: &str, command: &str, now_ms: i64) -> Reply {
    match hash.get(field) {
        None => Reply::Integer(-2),
        Some((_, None)) => Reply::Integer(-1),
        Some(_) if command == "HPERSIST" => Reply::Integer(1),
        Some((_, Some(deadline))) => deadline.reply(command, now_ms),
    }
}

pub(super) fn inspect(model: &mut Model, key: Key, hash: &Hash) -> Reply {
    if !model.may_use_gossip() {
        model.begin("HPEXPIRETIME", key);
        model.phrase(&format!("FIELDS {}", hash.len()));
        let mut deadlines = Vec::new();
        for field in hash.keys() {
            model.word(field);
            deadlines.push(deadline_reply(hash, field, "HPEXPIRETIME", 0));
        }
        model.expect(Reply::Array(deadlines));
    }
    model.begin("HGETALL", key);
    Reply::Map(entries(hash))
}

fn set(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["HSET", "HSET", "HMSET"]);
    let mut added = Hash::new();
    for field in model.pick_batch() {
        model.word(&field);
        let value = model.element();
        added.insert(field, (value, None));
    }
    model.store.edit(key, |hash: &mut Hash| {
        let before = hash.len();
        hash.extend(added);
        Ok(if command == "HSET" { number(hash.len() - before) } else { OK })
    })
}

fn set_new(model: &mut Model) -> Outcome {
    only_if(!model.may_use_gossip())?;
    let (_, key) = model.command(&["HSETNX"]);
    let field = model.element();
    let value = model.element();
    model.store.edit(key, |hash: &mut Hash| {
        let is_new = !hash.contains_key(&field);
        hash.entry(field).or_insert((value, None));
        Ok(number(is_new))
    })
}

fn set_expiring(model: &mut Model) -> Outcome {
    only_if(!model.may_use_gossip())?;
    let (_, key) = model.command(&["HSETEX"]);
    let condition = model.keyword(&["", "", "FNX", "FXX", "NX", "XX"]);
    let expiry = model.expiry(Expiry::Clear);
    model.word("FIELDS");
    let pairs = model.counted(|model| (model.element(), model.element()));
    model.store.edit(key, |hash: &mut Hash| {
        let applies = match condition {
            "" => true,
            "NX" | "XX" => hash.is_empty() == (condition == "NX"),
            _ => pairs.iter().all(|(field, _)| hash.contains_key(field) == (condition == "FXX")),
        };
        if !applies {
            return Ok(number(false));
        }
        for (field, value) in pairs {
            hash.entry(field.clone()).or_default().0 = value;
            expire_field(hash, &field, expiry);
        }
        Ok(number(true))
    })
}

fn get(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["HGET", "HEXISTS", "HSTRLEN"]);
    let field = model.element();
    let hash = model.store.read(key)?;
    let value = value(&hash, &field);
    Ok(match command {
        "HGET" => text_or_null(value),
        "HEXISTS" => number(value.is_some()),
        _ => number(value.unwrap_or_default().len()),
    })
}

fn get_many(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["HMGET", "HGETEX", "HGETEX", "HGETDEL"]);
    let (expiry, fields) = match command {
        "HMGET" => (Expiry::Keep, model.several(Model::element)),
        "HGETEX" => (model.expiry(Expiry::Keep), fields(model)?),
        _ => (Expiry::At(Deadline::PAST), fields(model)?),
    };
    model.store.edit(key, |hash: &mut Hash| {
        let mut replies = Vec::new();
        for field in &fields {
            replies.push(text_or_null(value(hash, field)));
            expire_field(hash, field, expiry);
        }
        Ok(Reply::Array(replies))
    })
}

fn get_all(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["HLEN", "HKEYS", "HVALS", "HGETALL"]);
    let hash: Hash = model.store.read(key)?;
    Ok(match command {
        "HLEN" => number(hash.len()),
        "HKEYS" => Reply::Unordered(hash.keys().map(text).collect()),
        "HVALS" => Reply::Unordered(hash.values().map(|(value, _)| text(value)).collect()),
        _ => Reply::Map(entries(&hash)),
    })
}

fn delete(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["HDEL"]);
    let fields = model.batch();
    model.store.edit(key, |hash: &mut Hash| {
        let before = hash.len();
        for field in &fields {
            hash.remove(field);
        }
        Ok(number(before - hash.len()))
    })
}

fn increment(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["HINCRBY", "HINCRBYFLOAT"]);
    let field = model.element();
    let hash = model.store.read(key).unwrap_or_default();
    let result = match command {
        "HINCRBY" => add_integer(value(&hash, &field), model.one_of(INCREMENTS)),
        _ => add_float(value(&hash, &field), model.one_of(FRACTIONS)),
    };
    model.store.edit(key, |hash: &mut Hash| {
        let (sum, reply) = result?;
        hash.entry(field).or_default().0 = sum;
        Ok(reply)
    })
}

fn random(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["HRANDFIELD"]);
    let count = model.option("", SAMPLE_COUNTS);
    let has_values = count.is_some() && model.flag("WITHVALUES");
    let hash: Hash = model.store.read(key)?;
    let items = if has_values { entries(&hash) } else { hash.keys().map(text).collect() };
    Ok(pairs_if(has_values, sample(items, count)))
}

fn expire(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["HEXPIRE", "HPEXPIRE", "HEXPIREAT", "HPEXPIREAT"]);
    let deadline = model.deadline_for(command);
    let condition = model.keyword(&["", "", "NX", "XX", "GT", "LT"]);
    let fields = fields(model)?;
    model.store.edit(key, |hash: &mut Hash| {
        let mut codes = Vec::new();
        for field in &fields {
            let code = match hash.get(field) {
                None => -2,
                Some((_, old)) if !deadline.may_replace(*old, condition) => 0,
                Some(_) => {
                    expire_field(hash, field, Expiry::At(deadline));
                    if deadline.is_past() { 2 } else { 1 }
                }
            };
            codes.push(Reply::Integer(code));
        }
        Ok(Reply::Array(codes))
    })
}

fn deadlines(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["HTTL", "HPTTL", "HEXPIRETIME", "HPERSIST", "HPERSIST"]);
    let fields = fields(model)?;
    model.store.edit(key, |hash: &mut Hash| {
        let mut replies = Vec::new();
        for field in &fields {
            replies.push(deadline_reply(hash, field, command, model.now_ms));
            if command == "HPERSIST" {
                expire_field(hash, field, Expiry::Clear);
            }
        }
        Ok(Reply::Array(replies))
    })
}

/// Lets some or all fields expire, so that the next command may meet them before they are removed.
fn let_expire(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["HPEXPIRE"]);
    let hash: Hash = model.store.read(key).unwrap_or_default();
    let (expiring, kept): (Hash, Hash) = hash.into_iter().partition(|_| model.chance(50));
    only_if(!expiring.is_empty() && !model.may_use_gossip())?;
    model.phrase(&format!("2 FIELDS {}", expiring.len()));
    let mut fields: Vec<String> = expiring.into_keys().map(|field| model.word(field)).collect();
    let reply = array(vec![number(true); fields.len()]);
    model.store.write(key, kept, Expiry::Keep);
    // All of them have the same deadline, so one tells when it has passed.
    let awaited = fields.pop();
    model.then(move |model, _| keys::await_expiry(model, key, awaited));
    Ok(reply)
}
