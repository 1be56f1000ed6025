//! The commands for keys of any type, and for their deadlines.

use super::*;

pub(in super::super) const GENERIC: &[Rule] = &[
    count,
    describe,
    describe,
    expire,
    expire,
    expire,
    persist,
    rename,
    rename,
    copy,
    copy,
    dump,
    let_expire,
    visit_database,
    scans::keys,
];

fn count(model: &mut Model) -> Outcome {
    let deletes = matches!(model.keyword(&["DEL", "UNLINK", "EXISTS", "TOUCH"]), "DEL" | "UNLINK");
    let mut found = 0_usize;
    for key in model.several(Model::key) {
        if model.store.has(key) {
            found += 1;
        }
        if deletes {
            model.store.remove(key);
        }
    }
    Ok(number(found))
}

pub(super) fn deadline_reply(model: &Model, command: &str, key: Key) -> Reply {
    match model.store.deadline(key) {
        Some(deadline) => deadline.reply(command, model.now_ms),
        None => Reply::Integer(if model.store.has(key) { -1 } else { -2 }),
    }
}

fn describe(model: &mut Model) -> Outcome {
    Ok(match model.command(&["TYPE", "TTL", "PTTL", "EXPIRETIME"]) {
        ("TYPE", key) => status(model.store.type_name(key)),
        (command, key) => deadline_reply(model, command, key),
    })
}

pub(super) fn expire(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["EXPIRE", "PEXPIRE", "EXPIREAT", "PEXPIREAT", "PEXPIREAT"]);
    let deadline = model.deadline_for(command);
    let conditions = model.keyword(&["", "", "", "NX", "XX", "GT", "GT", "LT", "LT", "XX LT", "NX GT"]);
    ensure(conditions != "NX GT")?;
    let old = model.store.deadline(key);
    let applies =
        model.store.has(key) && conditions.split(' ').all(|condition| deadline.may_replace(old, condition));
    if applies {
        model.store.expire(key, Expiry::At(deadline));
    }
    Ok(number(applies))
}

fn persist(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["PERSIST"]);
    let had_deadline = model.store.deadline(key).is_some();
    model.store.expire(key, Expiry::Clear);
    Ok(number(had_deadline))
}

/// Lets a key expire, so that the next command may meet it before it is removed.
fn let_expire(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["PEXPIRE"]);
    model.word(2);
    only_if(model.store.has(key))?;
    model.store.remove(key);
    model.then(move |model, _| await_expiry(model, key, None));
    Ok(number(true))
}

/// Asks until a key or field has expired, because the model does not know the partition's time.
pub(super) fn await_expiry(model: &mut Model, key: Key, field: Option<String>) -> Outcome {
    model.begin(if field.is_some() { "HEXISTS" } else { "EXISTS" }, key);
    if let Some(field) = &field {
        model.word(field);
    }
    model.then(move |model, exists| {
        if *exists == number(true) {
            return await_expiry(model, key, field);
        }
        model.next_key = Some(key);
        only_if(model.chance(25))?;
        inspect(model, key)
    });
    Ok(Reply::Between(0, 1))
}

fn rename(model: &mut Model) -> Outcome {
    let (command, source) = model.command(&["RENAME", "RENAMENX"]);
    let target = model.key();
    only_if(command == "RENAME" || !model.may_use_gossip())?;
    let content = model.store.content(source).cloned().ok_or(ERR)?;
    if command == "RENAMENX" && model.store.has(target) {
        return Ok(number(false));
    }
    let deadline = model.store.deadline(source);
    model.store.remove(source);
    model.store.insert(target, content, deadline);
    Ok(if command == "RENAME" { OK } else { number(true) })
}

fn copy(model: &mut Model) -> Outcome {
    let (_, source) = model.command(&["COPY"]);
    let target = model.key();
    let may_write = model.flag("REPLACE") || !model.store.has(target);
    ensure(source != target)?;
    let Some(content) = model.store.content(source) else { return Ok(number(false)) };
    if !may_write {
        return Ok(number(false));
    }
    model.store.insert(target, content.clone(), model.store.deadline(source));
    Ok(number(true))
}

/// Takes a key to database 1 and back.
fn visit_database(model: &mut Model) -> Outcome {
    only_if(model.has_second_database && model.mode != Mode::Script && !model.may_use_gossip())?;
    let (command, key) = model.command(&["MOVE", "COPY"]);
    let exists = model.store.has(key);
    if command == "COPY" {
        model.phrase(&format!("{} DB", model.names[key]));
    }
    model.word(1);
    model.expect(number(exists));
    model.phrase("SELECT 1");
    model.expect(OK);
    model.run(|model| inspect(model, key));
    model.phrase(&format!("MOVE {} 0", model.names[key]));
    model.expect(number(exists && command == "MOVE"));
    model.begin("DEL", key);
    model.expect(number(exists && command == "COPY"));
    model.phrase("SELECT 0");
    Ok(OK)
}

fn dump(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["DUMP"]);
    let Some(content) = model.store.content(key).cloned() else { return Ok(Reply::Null) };
    model.then(|model, payload| restore(model, payload, content));
    Ok(Reply::Any)
}

fn restore(model: &mut Model, payload: &Reply, mut content: Content) -> Outcome {
    let (_, key) = model.command(&["RESTORE"]);
    let is_unix = model.chance(50);
    let deadline = if model.flag("0") {
        None
    } else if is_unix {
        Some(model.unix_deadline(Unit::Milliseconds))
    } else {
        Some(model.relative_deadline(Unit::Milliseconds))
    };
    model.bytes(payload.bytes());
    model.phrase(if is_unix { "ABSTTL" } else { "" });
    let replaces = model.keyword(&["REPLACE", "REPLACE", "REPLACE", ""]) == "REPLACE";
    if !replaces && model.store.has(key) {
        return Err(Failure::Error("BUSYKEY"));
    }
    if let Content::Stream(stream) = &mut content {
        stream.groups.values_mut().for_each(groups::Group::pass_through_dump);
    }
    model.store.insert(key, content, deadline);
    model.expect(OK);
    inspect(model, key)
}
