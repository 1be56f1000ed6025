//! Sets.

use super::*;

pub(super) const RULES: &[Rule] =
    &[add, add, remove, contains, transfer, random, combine, combine, combine, sort::sort, scans::elements];

fn add(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["SADD"]);
    let members = model.batch();
    model.store.edit(key, |set: &mut Set| {
        let before = set.len();
        set.extend(members);
        Ok(number(set.len() - before))
    })
}

fn remove(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["SREM"]);
    let members = model.batch();
    model.store.edit(key, |set: &mut Set| {
        let before = set.len();
        for member in &members {
            set.remove(member);
        }
        Ok(number(before - set.len()))
    })
}

fn contains(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["SCARD", "SISMEMBER", "SMISMEMBER"]);
    let members = match command {
        "SCARD" => return Ok(number(model.store.read::<Set>(key)?.len())),
        "SISMEMBER" => vec![model.element()],
        _ => model.batch(),
    };
    let set: Set = model.store.read(key)?;
    let has = |member: &String| number(set.contains(member));
    Ok(if command == "SISMEMBER" { has(&members[0]) } else { array(members.iter().map(has)) })
}

fn transfer(model: &mut Model) -> Outcome {
    let (_, source) = model.command(&["SMOVE"]);
    let target = model.key();
    let member = model.element();
    let is_member =
        model.store.has(source) && model.store.read_all::<Set>(&[source, target])?[0].contains(&member);
    if is_member && source != target {
        model.store.edit(source, |set: &mut Set| Ok(set.remove(&member)))?;
        model.store.edit(target, |set: &mut Set| Ok(set.insert(member)))?;
    }
    Ok(number(is_member))
}

fn random(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["SRANDMEMBER", "SPOP"]);
    let counts = model.counts(SAMPLE_COUNTS);
    let count = model.option("", &counts);
    ensure(command != "SPOP" || count.is_none_or(|count| count >= 0))?;
    let mut set: Set = model.store.read(key)?;
    let expected = sample(set.iter().map(text).collect(), count);
    if command == "SPOP" {
        model.then(move |model, reply| {
            let popped = if count.is_some() { reply.items() } else { std::slice::from_ref(reply) };
            for member in popped {
                set.remove(&member.string());
            }
            model.store.write(key, set, Expiry::Keep);
            inspect(model, key)
        });
    }
    Ok(expected)
}

fn combine(model: &mut Model) -> Outcome {
    let operation = model.random.pick(&["SINTER", "SUNION", "SDIFF"]);
    let form = model.random.pick(&["", "STORE", "CARD"]);
    model.word(format!("{operation}{form}"));
    let target = (form == "STORE").then(|| model.key());
    let (keys, limit) = match form {
        "CARD" => (model.counted(Model::key), model.option("LIMIT", &[0, 1, 2, 5])),
        _ => (model.several(Model::key), None),
    };
    let sets = model.store.read_all::<Set>(&keys)?;
    let result = sets[1..].iter().fold(sets[0].clone(), |result, set| match operation {
        "SINTER" => &result & set,
        "SUNION" => &result | set,
        _ => &result - set,
    });
    Ok(match target {
        Some(target) => model.store.write_result(target, result),
        None if form == "CARD" => number(result.len().min(at_most(limit))),
        None => Reply::Set(result.iter().map(text).collect()),
    })
}
