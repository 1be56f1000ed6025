//! Streams and their entries.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Bound, RangeBounds};

use super::groups::{self, Group};
use super::*;

pub(super) const RULES: &[Rule] = &[
    fill,
    add,
    add,
    add,
    add,
    add_now,
    trim,
    delete,
    range,
    read_after,
    set_id,
    summarize,
    groups::position,
    groups::manage,
    groups::deliver,
    groups::deliver,
    groups::deliver,
    groups::acknowledge,
    groups::release,
    groups::pending,
    groups::claim,
    groups::claim,
    groups::claim_next,
    groups::summarize,
];

/// A stream of this length fills several runs.
pub(super) const LARGE_LENGTH: usize = 40;
const POLICIES: &[&str] = &["", "", "KEEPREF", "DELREF", "ACKED"];

/// Milliseconds, and a sequence number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) struct Id(u64, u64);

impl fmt::Display for Id {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}-{}", self.0, self.1)
    }
}

impl Id {
    pub(super) const ZERO: Id = Id(0, 0);

    pub(super) fn reply(self) -> Reply {
        text(self.to_string())
    }

    /// The id that `ms-*` stands for after this one.
    fn next_in(self, ms: u64) -> Id {
        Id(ms, if ms == self.0 { self.1 + 1 } else { 0 })
    }
}

#[derive(Clone, Debug, Default)]
pub(in super::super) struct Stream {
    pub(super) entries: BTreeMap<Id, Vec<String>>,
    pub(super) groups: BTreeMap<&'static str, Group>,
    pub(super) last: Id,
    pub(super) max_deleted: Id,
    pub(super) added: usize,
}

impl Stream {
    pub(super) fn first(&self) -> Id {
        self.entries.keys().next().copied().unwrap_or_default()
    }

    pub(super) fn after(&self, start: Id) -> impl Iterator<Item = Id> {
        self.entries.keys().copied().filter(move |id| *id > start)
    }

    pub(super) fn entry(&self, id: Id) -> Reply {
        array([
            id.reply(),
            self.entries.get(&id).map_or(Reply::Null, |fields| array(fields.iter().map(text))),
        ])
    }

    fn append(&mut self, id: Id, fields: Vec<String>) {
        self.entries.insert(id, fields);
        self.last = id;
        self.added += 1;
    }

    /// Applies one of the [`POLICIES`] to the groups, and returns whether the entry may be removed.
    fn unlink(&mut self, id: Id, policy: &str) -> bool {
        match policy {
            "DELREF" => {
                for group in self.groups.values_mut() {
                    group.pending.remove(&id);
                }
                true
            }
            "ACKED" => self.groups.values().all(|group| group.last >= id && !group.pending.contains_key(&id)),
            _ => true,
        }
    }

    /// Returns the code of `XDELEX`.
    pub(super) fn delete(&mut self, id: Id, policy: &str) -> i64 {
        if !self.unlink(id, policy) {
            return 2;
        }
        if self.entries.remove(&id).is_none() {
            return -1;
        }
        self.max_deleted = self.max_deleted.max(id);
        1
    }

    fn header(&self) -> Vec<(&'static str, Reply)> {
        vec![
            ("length", number(self.entries.len())),
            ("last-generated-id", self.last.reply()),
            ("max-deleted-entry-id", self.max_deleted.reply()),
            ("entries-added", number(self.added)),
            ("recorded-first-entry-id", self.first().reply()),
        ]
    }

    /// The reply to `XINFO STREAM FULL`.
    pub(super) fn describe(&self) -> Reply {
        let mut fields = self.header();
        fields.push(("entries", array(self.entries.keys().map(|id| self.entry(*id)))));
        fields.push(("groups", array(self.groups.iter().map(|(name, group)| group.describe(name, self)))));
        Reply::Fields(fields)
    }
}

/// An id that the stream has, had or could have next. It is not appended.
fn pick_id(model: &mut Model, key: Key) -> Id {
    let mut ids = vec![Id(0, 1)];
    if let Some(Content::Stream(stream)) = model.store.content(key) {
        ids.push(Id(stream.last.0 + 1, 1));
        ids.extend(stream.entries.keys());
        ids.extend(stream.groups.values().flat_map(|group| group.pending.keys()));
    }
    model.random.pick(&ids)
}

pub(super) fn id(model: &mut Model, key: Key) -> Id {
    let id = pick_id(model, key);
    model.word(id)
}

/// One end of a range. `extreme` is `-` for the lower one, and `+` for the upper one.
pub(super) fn bound(model: &mut Model, key: Key, extreme: &'static str) -> Bound<Id> {
    if model.flag(extreme) {
        return Bound::Unbounded;
    }
    let id = pick_id(model, key);
    match model.random.below(3) {
        0 => Bound::Included(model.word(id)),
        1 => {
            // Without a sequence number, the bound includes the whole millisecond.
            let ms = model.word(id.0);
            let sequence = if extreme == "-" { 0 } else { u64::MAX };
            Bound::Included(Id(ms, sequence))
        }
        _ => {
            model.word(format!("({id}"));
            Bound::Excluded(id)
        }
    }
}

/// The reply of `XREAD` and `XREADGROUP`, from pairs of a key and its entries.
pub(super) fn by_stream(model: &Model, streams: Vec<Reply>) -> Reply {
    match streams {
        _ if streams.is_empty() => Reply::Null,
        _ if model.dialect.is_resp3 => Reply::Map(streams),
        _ => Reply::Array(streams),
    }
}

struct Trim {
    max_length: usize,
    min_id: Id,
    policy: &'static str,
}

impl Trim {
    fn draw(model: &mut Model, key: Key) -> Trim {
        let (max_length, min_id) = match model.keyword(&["MAXLEN", "MAXLEN =", "MINID"]) {
            "MINID" => (usize::MAX, id(model, key)),
            _ if model.is_large() => (model.one_of(&[3, 15, 25, 32, 38]), Id::ZERO),
            _ => (model.one_of(&[0, 2, 3, 5, 8, 101]), Id::ZERO),
        };
        Trim { max_length, min_id, policy: model.keyword(POLICIES) }
    }

    fn apply(&self, stream: &mut Stream) {
        for id in stream.after(Id::ZERO).collect::<Vec<_>>() {
            let is_due = stream.entries.len() > self.max_length || id < self.min_id;
            if !is_due {
                continue;
            }
            let may_remove = stream.unlink(id, self.policy);
            if may_remove {
                stream.entries.remove(&id);
            }
        }
    }
}

fn fields(model: &mut Model) -> Vec<String> {
    model.several(|model| [model.one_of(&["f", "f", "g"]).to_owned(), model.element()]).concat()
}

/// Adds several entries, and a group. In a script, where commands are cheap, they may fill more than one block of a dump.
fn fill(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["XADD"]);
    let mut stream: Stream = model.store.read(key).map_err(|_| Failure::Unsuitable)?;
    let usual_count = if model.is_large() && model.is_refilling { LARGE_LENGTH } else { 3 };
    let count = if model.mode == Mode::Script && model.chance(10) { 110 } else { usual_count };
    for left in (0..count).rev() {
        let id = stream.last.next_in(stream.last.0 + model.random.below(2));
        model.word(id);
        let fields = fields(model);
        stream.append(id, fields);
        model.expect(id.reply());
        if left > 0 {
            model.begin("XADD", key);
        }
    }
    let has_group = stream.groups.contains_key("g");
    stream.groups.entry("g").or_default();
    model.store.write(key, stream, Expiry::Keep);
    only_if(!has_group)?;
    Ok(read(model, "XGROUP CREATE", key, "g 0", OK))
}

fn add(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["XADD"]);
    let must_exist = model.flag("NOMKSTREAM");
    let trim = model.chance(20).then(|| Trim::draw(model, key));
    let last = model.store.read::<Stream>(key).unwrap_or_default().last;
    let ms = last.0.saturating_add_signed(model.random.pick(&[-1, 0, 0, 0, 1, 1, 300]));
    let id = if model.chance(50) {
        model.word(format!("{ms}-*"));
        last.next_in(ms)
    } else {
        model.one_of(&[Id(ms, last.1), Id(ms, last.1 + 2)])
    };
    let fields = fields(model);
    ensure(id > Id::ZERO)?;
    if must_exist && !model.store.has(key) {
        return Ok(Reply::Null);
    }
    model.store.edit(key, |stream: &mut Stream| {
        ensure(id > last)?;
        stream.append(id, fields);
        if let Some(trim) = trim {
            trim.apply(stream);
        }
        Ok(id.reply())
    })
}

/// Adds an entry whose id the server chooses. If it has a producer, it is sent twice.
fn add_now(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["XADD"]);
    let producer = if model.chance(50) { format!("IDMP p {}", model.random.bits()) } else { String::new() };
    model.phrase(&format!("{producer} *"));
    let fields = fields(model);
    let mut stream: Stream = model.store.read(key)?;
    let [earliest, latest] = [-TIME_ERROR_MS, TIME_ERROR_MS]
        .map(|error_ms| stream.last.0.max((model.now_ms + error_ms).cast_unsigned()));
    model.then(move |model, reply| {
        let ms: u64 = reply.string().split('-').next().and_then(|ms| ms.parse().ok()).unwrap_or(0);
        let id = stream.last.next_in(ms.clamp(earliest, latest));
        model.mismatch =
            (id.reply() != *reply).then(|| format!("XADD chose {reply:?} after {}", stream.last));
        stream.append(id, fields);
        model.store.write(key, stream, Expiry::Keep);
        only_if(!producer.is_empty())?;
        Ok(read(model, "XADD", key, &format!("{producer} * f v"), id.reply()))
    });
    Ok(Reply::Any)
}

fn trim(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["XTRIM"]);
    let trim = Trim::draw(model, key);
    if !model.store.has(key) {
        return Ok(Reply::Integer(0));
    }
    model.store.edit(key, |stream: &mut Stream| {
        let before = stream.entries.len();
        trim.apply(stream);
        Ok(number(before - stream.entries.len()))
    })
}

/// Draws the ids of `XDEL` or `XACK`, or the policy and ids of their extended forms.
fn policy_and_ids(model: &mut Model, key: Key, is_extended: bool) -> (&'static str, Vec<Id>) {
    if !is_extended {
        return ("", model.several(|model| id(model, key)));
    }
    let policy = model.keyword(POLICIES);
    model.word("IDS");
    (policy, model.counted(|model| id(model, key)))
}

/// Applies such a command to each id. The extended forms return the codes, and the others count the code 1.
pub(super) fn for_each_id(
    model: &mut Model,
    key: Key,
    is_extended: bool,
    apply: impl Fn(&mut Stream, Id, &str) -> i64,
) -> Outcome {
    let (policy, ids) = policy_and_ids(model, key, is_extended);
    let mut stream: Stream = model.store.read(key)?;
    let codes = ids.into_iter().map(|id| apply(&mut stream, id, policy));
    let reply = if is_extended {
        array(codes.map(Reply::Integer))
    } else {
        number(codes.filter(|code| *code == 1).count())
    };
    if model.store.has(key) {
        model.store.write(key, stream, Expiry::Keep);
    }
    Ok(reply)
}

fn delete(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["XDEL", "XDELEX"]);
    for_each_id(model, key, command == "XDELEX", Stream::delete)
}

fn range(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["XRANGE", "XREVRANGE"]);
    let is_reversed = command == "XREVRANGE";
    let extremes = if is_reversed { ["+", "-"] } else { ["-", "+"] };
    let [from, to] = extremes.map(|extreme| bound(model, key, extreme));
    let bounds = if is_reversed { (to, from) } else { (from, to) };
    let count = at_most(model.option("COUNT", &[1, 2, 3]));
    let stream: Stream = model.store.read(key)?;
    let mut ids: Vec<Id> = stream.after(Id::ZERO).filter(|id| bounds.contains(id)).collect();
    if is_reversed {
        ids.reverse();
    }
    Ok(array(ids.into_iter().take(count).map(|id| stream.entry(id))))
}

fn read_after(model: &mut Model) -> Outcome {
    model.word("XREAD");
    let count = at_most(model.option("COUNT", &[0, 1, 2]));
    model.word("STREAMS");
    let keys = model.several(Model::key);
    let are_distinct = (1..keys.len()).all(|at| !keys[..at].contains(&keys[at]));
    only_if(are_distinct)?;
    let mut found = Vec::new();
    for &key in &keys {
        let stream: Stream = model.store.read(key).unwrap_or_default();
        let ids: Vec<Id> = match model.keyword(&["", "", "", "$", "+"]) {
            "$" => Vec::new(),
            "+" => stream.entries.keys().rev().take(1).copied().collect(),
            _ => stream.after(id(model, key)).take(count).collect(),
        };
        if !ids.is_empty() {
            found.push(array([text(&model.names[key]), array(ids.into_iter().map(|id| stream.entry(id)))]));
        }
    }
    // A key of another type fails the command, but only after all its ids are drawn.
    model.store.read_all::<Stream>(&keys)?;
    Ok(by_stream(model, found))
}

fn set_id(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["XSETID"]);
    let last = id(model, key);
    let old: Stream = model.store.read(key).unwrap_or_default();
    let added = model.option("ENTRIESADDED", &[old.added + 2]).unwrap_or(old.added);
    let max_deleted = model.flag("MAXDELETEDID").then(|| id(model, key));
    ensure(max_deleted <= Some(last) && model.store.has(key))?;
    model.store.edit(key, |stream: &mut Stream| {
        ensure(last >= old.max_deleted && old.after(last).next().is_none())?;
        *stream = Stream { last, added, max_deleted: max_deleted.unwrap_or(old.max_deleted), ..old };
        Ok(OK)
    })
}

fn summarize(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["XLEN", "XINFO STREAM"]);
    let stream: Stream = model.store.read(key)?;
    if command == "XLEN" {
        return Ok(number(stream.entries.len()));
    }
    ensure(model.store.has(key))?;
    let entry = |id: Option<&Id>| id.map_or(Reply::Null, |id| stream.entry(*id));
    let mut fields = stream.header();
    fields.push(("groups", number(stream.groups.len())));
    fields.push(("first-entry", entry(stream.entries.keys().next())));
    fields.push(("last-entry", entry(stream.entries.keys().next_back())));
    Ok(Reply::Fields(fields))
}
