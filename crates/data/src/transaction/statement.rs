//! Divides one command among the partitions of its keys.

use std::collections::{BTreeMap, BTreeSet};

use keypact_coordination::two_phase_commit::Lock;
use keypact_protocol::GroupId;
use keypact_resp::{ErrorReply, Value};

use super::program::{Layout, Step};
use super::segments::Segments;
use crate::account::meter;
use crate::arguments::argument;
use crate::commands::blocking;
use crate::commands::reply::{ScoreFormat, array};
use crate::entry::selecting::SelectingCall;
use crate::entry::transaction::locks::{mode_of, needs_partition};
use crate::entry::transaction::steps::{export, probe, put};
use crate::integer::database_index;
use crate::table::across::Across;
use crate::table::keys::Movable;
use crate::values::list::moves::ListMove;
use crate::values::sorted_set::commands::moves::ScoredMove;
use crate::values::string::commands::msetex::MSetEx;
use crate::values::string::commands::options::Condition;
use crate::{Command, EventClasses, Family, Flags, Partition, float};

/// The refusal of what cannot span partitions.
const CROSS_PARTITION: ErrorReply = ErrorReply::fixed(
    "CROSSSLOT",
    "Keys in request don't hash to the same slot; a script, a blocking command, a SORT pattern, or a scan \
     inside MULTI must stay in one partition of one keyspace (use {tags}); nothing was applied",
);
/// Later than any stamp, so that an expiry which is valid at this time is valid at every partition.
const LATEST_STAMP_MS: u64 = 1 << 48;
const SAME_OBJECT: ErrorReply = ErrorReply::fixed("ERR", "source and destination objects are the same");

#[derive(Clone, Debug)]
enum Method {
    /// All keys are in this partition.
    Whole(GroupId),
    /// `FLUSHALL`, `FLUSHDB`, `DBSIZE`.
    Everywhere(Vec<GroupId>),
    Invalid(ErrorReply),
    /// `MGET`, `MSET`, `MSETEX`, `DEL`, `UNLINK`, `EXISTS`, `TOUCH`: each partition gets the command with its own keys.
    ByPartition,
    SetIfAbsent,
    /// `JSON.MSET`.
    SetIfValid,
    /// `MSETEX` with `NX` or `XX`.
    SetIf,
    /// `RENAME`, `RENAMENX`, `COPY`, `MOVE`.
    Transfer {
        replace: bool,
    },
    MoveElement,
    /// `LMOVEM`.
    MoveElements(ListMove),
    MoveMember,
    /// `ZMOVE`, with the arguments of the `ZRANGE` that lists its members.
    MoveScored(Vec<Vec<u8>>),
    /// Pops from the first key that exists, or reads streams: each key is tried alone.
    ByKey,
    /// The values are copied to the client's node, which computes the result.
    Gather,
    /// A script that may call `SELECT`. It needs locks even in one partition, because it can still refuse the whole transaction.
    Segments(Box<Segments>),
}

#[derive(Clone, Debug)]
pub(super) struct Statement {
    command: Command,
    /// The argument index and group of each key. `MOVE` has its key twice.
    keys: Vec<(usize, GroupId)>,
    method: Method,
    /// Whether it [copies](crate::command::copies) data that an earlier statement has copied.
    pub(super) is_repetition: bool,
}

fn build(name: &str, arguments: &[&[u8]]) -> Command {
    Command::from_parts(&[&[name.as_bytes()], arguments].concat()).expect("a step has its command's arity")
}

fn first_error(replies: &[Value]) -> Option<Value> {
    replies.iter().find(|reply| matches!(reply, Value::Error(_))).cloned()
}

fn items(reply: &Value) -> &[Value] {
    if let Value::Array(items) = reply { items } else { &[] }
}

fn total(replies: &[Value]) -> i64 {
    replies.iter().map(|reply| if let Value::Integer(count) = reply { *count } else { 0 }).sum()
}

/// The destination's database, and whether an existing destination is replaced.
fn transfer_options(command: &Command, mut database: u8) -> Result<(u8, bool), ErrorReply> {
    if command.spec().name == "move" {
        return Ok((database_index(argument(command.arguments(), 2))?, false));
    }
    let (mut words, mut replace) = (command.arguments().iter().skip(3), command.spec().name == "rename");
    while let Some(word) = words.next() {
        if word.eq_ignore_ascii_case(b"replace") {
            replace = true;
        } else {
            database = database_index(
                words
                    .next()
                    .filter(|_| word.eq_ignore_ascii_case(b"db"))
                    .ok_or(ErrorReply::err("syntax error"))?,
            )?;
        }
    }
    Ok((database, replace))
}

impl Statement {
    /// `may_block`: the command is outside `MULTI`.
    pub(super) fn new(
        command: &Command,
        database: u8,
        may_block: bool,
        layout: &mut dyn Layout,
    ) -> Result<Statement, ErrorReply> {
        let (name, arguments) = (command.spec().name, command.arguments());
        let keys: Vec<_> = command
            .key_indices()
            .map(|index| (index, layout.group_of(database, argument(arguments, index))))
            .collect();
        let first = keys.first().map_or_else(|| layout.group_of(database, b""), |(_, group)| *group);
        let mut statement =
            Statement { command: command.clone(), keys, method: Method::Whole(first), is_repetition: false };
        if let Some(call) = SelectingCall::parse(command) {
            statement.method = Method::Segments(Box::new(Segments::new(call, layout)));
            return Ok(statement);
        }
        if command.spec().is_keyspace_wide() {
            match layout.groups((name != "flushall").then_some(database)) {
                groups if groups.len() <= 1 => {}
                groups if command.spec().across == Across::Everywhere => {
                    statement.method = Method::Everywhere(groups)
                }
                _ => return Err(CROSS_PARTITION),
            }
        }
        if command.reads_undeclared_keys()
            && (layout.is_partitioned(first)
                || command.sort_prefixes().iter().any(|prefix| layout.group_of(database, prefix) != first))
        {
            return Err(CROSS_PARTITION);
        }
        if statement.keys.iter().all(|(_, group)| *group == first) && !super::names_database(command) {
            return Ok(statement);
        }
        let blocks = may_block && matches!(blocking::timeout_ms(command), Ok(Some(_)));
        if blocks || needs_partition(command) || command.spec().family() == Family::Internal {
            return Err(CROSS_PARTITION);
        }
        statement.method = statement.method_across(database, layout);
        Ok(statement)
    }

    /// How the command runs if its keys are in several partitions.
    fn method_across(&mut self, database: u8, layout: &mut dyn Layout) -> Method {
        let (command, name, arguments) = (&self.command, self.command.spec().name, self.command.arguments());
        match command.spec().across {
            Across::SetAll | Across::SetIfAbsent | Across::SetIfValid
                if arguments.len() % command.spec().key_step as usize != 1 =>
            {
                Method::Invalid(crate::arguments::wrong_arity(name))
            }
            Across::ByPartition | Across::SetAll => Method::ByPartition,
            Across::SetIfValid => Method::SetIfValid,
            Across::SetIfAbsent => Method::SetIfAbsent,
            Across::SetWithOptions => match MSetEx::parse(arguments, LATEST_STAMP_MS) {
                Ok(call) if call.options.condition == Condition::Always => Method::ByPartition,
                Ok(_) => Method::SetIf,
                Err(error) => Method::Invalid(error),
            },
            Across::Transfer => self.plan_transfer(database, layout).unwrap_or_else(Method::Invalid),
            Across::MoveElement => Method::MoveElement,
            Across::MoveElements => {
                ListMove::parse(arguments).map_or_else(Method::Invalid, Method::MoveElements)
            }
            Across::MoveMember => Method::MoveMember,
            Across::MoveScored => ScoredMove::parse(arguments)
                .map_or_else(Method::Invalid, |call| Method::MoveScored(call.as_range(arguments))),
            Across::PopFirstCounted if self.keys.last().is_some_and(|(at, _)| at + 1 == arguments.len()) => {
                Method::Invalid(ErrorReply::err("syntax error"))
            }
            Across::PopFirstCounted | Across::PopFirst => Method::ByKey,
            Across::ReadStreams => {
                blocking::timeout_ms(command).map_or_else(Method::Invalid, |_| Method::ByKey)
            }
            Across::Gather | Across::GatherWithDestination | Across::Everywhere | Across::Unstated => {
                Method::Gather
            }
        }
    }

    fn plan_transfer(&mut self, database: u8, layout: &mut dyn Layout) -> Result<Method, ErrorReply> {
        let (target, replace) = transfer_options(&self.command, database)?;
        self.keys.resize(2, self.keys[0]);
        if target == database && self.key(0) == self.key(1) {
            return Err(SAME_OBJECT);
        }
        self.keys[1].1 = layout.group_of(target, self.key(1));
        if self.group(0) != self.group(1) {
            return Ok(Method::Transfer { replace });
        }
        let mut copy = build("copy", &[self.key(0), self.key(1), b"replace"][..2 + usize::from(replace)]);
        copy.inherit_from(&self.command);
        self.command = copy;
        Ok(Method::Whole(self.group(0)))
    }

    pub(super) fn command(&self) -> &Command {
        &self.command
    }

    /// Makes the statement fail without a step.
    pub(super) fn refuse(&mut self, error: ErrorReply) {
        self.method = Method::Invalid(error);
    }

    /// Gives a step the command's headroom, so that its reply counts towards the limit of its round.
    fn limited(&self, (group, mut step): Step) -> Step {
        step.mark_version_5(self.command.is_version_5().then(|| self.command.headroom_bytes()));
        (group, step)
    }

    fn name(&self) -> &'static str {
        self.command.spec().name
    }

    fn argument(&self, index: usize) -> &[u8] {
        argument(self.command.arguments(), index)
    }

    fn key(&self, nth: usize) -> &[u8] {
        self.argument(self.keys[nth].0)
    }

    fn group(&self, nth: usize) -> GroupId {
        self.keys[nth].1
    }

    /// The command `name` on one key.
    fn step(&self, name: &str, nth: usize, rest: &[&[u8]]) -> Step {
        (self.group(nth), build(name, &[&[self.key(nth)], rest].concat()))
    }

    pub(super) fn for_each_lock(&self, each: &mut dyn FnMut(GroupId, Option<Lock>, bool)) {
        let grows = self.command.spec().flags.contains(Flags::DENYOOM);
        for (nth, &(index, group)) in self.keys.iter().enumerate() {
            let receives = nth == 1 && matches!(self.method, Method::Transfer { .. } | Method::MoveMember);
            each(
                group,
                Some(Lock { key: self.command.arguments().slice(index), mode: mode_of(&self.command) }),
                grows || receives,
            );
        }
        match &self.method {
            Method::Whole(group) if self.keys.is_empty() || needs_partition(&self.command) => {
                each(*group, None, grows)
            }
            Method::Everywhere(groups) => groups.iter().for_each(|group| each(*group, None, grows)),
            Method::Segments(segments) => segments.groups.iter().for_each(|group| each(*group, None, grows)),
            _ => {}
        }
    }

    /// The partitions that run the command within its headroom.
    pub(super) fn limited_groups(&self) -> impl Iterator<Item = GroupId> {
        let is_limited = self.command.is_version_5() && !self.computes();
        self.keys.iter().take_while(move |_| is_limited).map(|(_, group)| *group)
    }

    pub(super) fn divide_headroom(&mut self, parts: usize) {
        if self.limited_groups().next().is_some() {
            self.command.mark_version_5(Some(self.command.headroom_bytes() / parts));
        }
    }

    pub(super) fn is_independent(&self) -> bool {
        matches!(
            self.method,
            Method::Whole(_) | Method::Everywhere(_) | Method::Invalid(_) | Method::ByPartition
        )
    }

    /// Whether the client's node runs the command on copies of its values.
    pub(super) fn computes(&self) -> bool {
        matches!(self.method, Method::Gather)
    }

    /// The state of a script that may need further rounds.
    pub(super) fn segments_mut(&mut self) -> Option<&mut Segments> {
        if let Method::Segments(segments) = &mut self.method { Some(segments) } else { None }
    }

    /// Whether it may send values from one partition to another.
    pub(super) fn copies_values(&self) -> bool {
        self.has_follow_ups() && !matches!(self.method, Method::Segments(_))
    }

    pub(super) fn has_follow_ups(&self) -> bool {
        !self.is_independent() && self.command.spec().is_write()
    }

    /// Adds the steps whose replies decide the command's.
    pub(super) fn begin(&self, steps: &mut Vec<Step>) {
        let exported = |nth| (self.group(nth), export(self.key(nth)));
        match self.method {
            Method::Invalid(_) => {}
            Method::Segments(ref segments) => steps.push(segments.step()),
            Method::Whole(group) => steps.push((group, self.command.clone())),
            Method::Everywhere(ref groups) => {
                steps.extend(groups.iter().map(|group| (*group, self.command.clone())))
            }
            Method::ByPartition => self.by_partition(self.name(), steps),
            Method::SetIfValid => {
                let first = steps.len();
                self.by_partition(self.name(), steps);
                steps[first..].iter_mut().for_each(|(_, share)| *share = probe(share));
            }
            Method::SetIfAbsent | Method::SetIf => self.by_partition("exists", steps),
            Method::Transfer { .. } => steps.extend([exported(0), self.step("exists", 1, &[])]),
            Method::MoveElement | Method::MoveElements(_) => {
                // Moving within the source checks the arguments and finds the element.
                let rest: Vec<&[u8]> =
                    [self.key(0)].into_iter().chain(self.command.arguments().iter().skip(3)).collect();
                steps.extend([
                    (self.group(0), probe(&self.step(self.name(), 0, &rest).1)),
                    self.step("llen", 1, &[]),
                ]);
            }
            Method::MoveMember => steps.extend([
                self.step("exists", 0, &[]),
                self.step("sismember", 0, &[self.argument(3)]),
                self.step("scard", 1, &[]),
            ]),
            Method::MoveScored(ref range) => steps.extend([
                self.step("zcard", 0, &[]),
                self.step("zrange", 0, &range.iter().map(Vec::as_slice).collect::<Vec<_>>()),
                self.step("zcard", 1, &[]),
            ]),
            Method::ByKey => steps.extend(
                (0..self.keys.len()).map(|nth| self.limited((self.group(nth), probe(&self.for_key(nth))))),
            ),
            Method::Gather if self.has_follow_ups() => steps.extend(self.sources().map(exported)),
            Method::Gather => steps.extend(self.sources().map(|nth| self.limited(exported(nth)))),
        }
    }

    /// Returns the command's reply, and adds the writes that complete it.
    pub(super) fn finish(&self, mut replies: Vec<Value>, steps: &mut Vec<Step>) -> Value {
        match (&self.method, first_error(&replies)) {
            (Method::Invalid(error), _) => error.clone().into(),
            (Method::Whole(_) | Method::Segments(_), _) => replies.swap_remove(0),
            (Method::MoveElement | Method::MoveElements(_), _) if replies[0].is_null() => {
                replies.swap_remove(0)
            }
            (Method::MoveScored(_), _) if replies[0] == Value::Integer(0) => Value::NullArray,
            (Method::MoveMember, _) if total(&replies[..1]) == 0 && first_error(&replies[..1]).is_none() => {
                Value::Integer(0)
            }
            (Method::ByKey, _) if self.command.spec().family() != Family::Stream => {
                self.pop_first(replies, steps)
            }
            (_, Some(error)) => error,
            (Method::ByPartition | Method::Everywhere(_), _) => self.merge(replies),
            (Method::SetIfAbsent, _) if total(&replies) > 0 => Value::Integer(0),
            (Method::SetIfAbsent, _) => {
                self.by_partition("mset", steps);
                Value::Integer(1)
            }
            (Method::SetIfValid, _) => {
                self.by_partition(self.name(), steps);
                replies.into_iter().find(Value::is_null).unwrap_or_else(Value::ok)
            }
            (Method::SetIf, _) => {
                let call = MSetEx::parse(self.command.arguments(), LATEST_STAMP_MS);
                let holds = call.is_ok_and(|call| call.allows(total(&replies) as usize));
                if holds {
                    self.by_partition("msetex", steps);
                }
                Value::Integer(holds.into())
            }
            (Method::Transfer { replace }, _) => {
                self.transfer(&replies[0], *replace || total(&replies) == 0, steps)
            }
            (Method::MoveElement, _) => self.move_element(replies.swap_remove(0), steps),
            (Method::MoveElements(call), _) => self.move_elements(call, replies.swap_remove(0), steps),
            (Method::MoveScored(_), _) => self.move_scored(&replies[1], steps),
            (Method::MoveMember, _) if total(&replies[1..2]) == 0 => Value::Integer(0),
            (Method::MoveMember, _) => {
                steps.extend([
                    self.step("srem", 0, &[self.argument(3)]),
                    self.step("sadd", 1, &[self.argument(3)]),
                ]);
                Value::Integer(1)
            }
            (Method::ByKey, _) => self.read_streams(replies, steps),
            (Method::Gather, _) => self.compute(&replies, steps),
        }
    }

    fn by_partition(&self, name: &str, steps: &mut Vec<Step>) {
        let mut shares: BTreeMap<GroupId, Vec<&[u8]>> = BTreeMap::new();
        let values = if name == "json.mset" { 2 } else { usize::from(name.starts_with("mset")) };
        for &(index, group) in &self.keys {
            shares.entry(group).or_default().extend((index..=index + values).map(|at| self.argument(at)));
        }
        steps.extend(shares.into_iter().map(|(group, mut arguments)| {
            arguments.extend((name == "json.mget").then(|| self.argument(self.keys.len() + 1)));
            let mut share =
                if name == "msetex" { self.msetex_of(&arguments) } else { build(name, &arguments) };
            share.inherit_from(&self.command);
            (group, share)
        }));
    }

    /// The `MSETEX` with only these keys and values.
    fn msetex_of(&self, pairs: &[&[u8]]) -> Command {
        let count = (pairs.len() / 2).to_string();
        let options: Vec<&[u8]> = self.command.arguments().iter().skip(2 + 2 * self.keys.len()).collect();
        build("msetex", &[&[count.as_bytes()], pairs, &options].concat())
    }

    fn merge(&self, replies: Vec<Value>) -> Value {
        match self.name() {
            "mset" | "flushall" | "flushdb" => Value::ok(),
            "msetex" => Value::Integer(1),
            "mget" | "json.mget" => {
                let groups: BTreeSet<GroupId> = self.keys.iter().map(|(_, group)| *group).collect();
                let values = replies
                    .into_iter()
                    .map(|reply| if let Value::Array(values) = reply { values } else { Vec::new() });
                let mut shares: BTreeMap<_, _> = groups.into_iter().zip(values.map(Vec::into_iter)).collect();
                let next = |(_, group): &(usize, GroupId)| {
                    shares.get_mut(group).and_then(Iterator::next).unwrap_or(Value::Null)
                };
                Value::Array(self.keys.iter().map(next).collect())
            }
            _ => Value::Integer(total(&replies)),
        }
    }

    fn transfer(&self, value: &Value, may_write: bool, steps: &mut Vec<Step>) -> Value {
        let verb = self.name().trim_end_matches("nx");
        if value.is_null() && verb == "rename" {
            return Value::error("ERR", "no such key");
        }
        if value.is_null() || !may_write {
            return Value::Integer(0);
        }
        if verb != "copy" {
            steps.push((self.group(0), put(self.key(0), &Value::Null, &format!("{verb}_from"))));
        }
        steps.push((self.group(1), put(self.key(1), value, &format!("{verb}_to"))));
        if self.name() == "rename" { Value::ok() } else { Value::Integer(1) }
    }

    fn move_element(&self, element: Value, steps: &mut Vec<Step>) -> Value {
        let [from_left, to_left] = match self.name() {
            "lmove" | "blmove" => [3, 4].map(|index| self.argument(index).eq_ignore_ascii_case(b"left")),
            _ => [false, true],
        };
        steps.push(self.step(if from_left { "lpop" } else { "rpop" }, 0, &[]));
        steps.push(self.step(
            if to_left { "lpush" } else { "rpush" },
            1,
            &[element.as_bytes().unwrap_or_default()],
        ));
        element
    }

    fn move_elements(&self, call: &ListMove, moved: Value, steps: &mut Vec<Step>) -> Value {
        let elements = call.pushed(items(&moved));
        let count = elements.len().to_string();
        steps.push(self.step(if call.from_tail { "rpop" } else { "lpop" }, 0, &[count.as_bytes()]));
        steps.push(self.step(if call.to_tail { "rpush" } else { "lpush" }, 1, &elements));
        moved
    }

    /// `listed` alternates members and scores, whose text reads back exactly.
    fn move_scored(&self, listed: &Value, steps: &mut Vec<Step>) -> Value {
        let pairs = || items(listed).as_chunks::<2>().0.iter().map(|pair| [&pair[0], &pair[1]]);
        if pairs().len() == 0 {
            return Value::NullArray;
        }
        let members: Vec<&[u8]> = pairs().filter_map(|[member, _]| member.as_bytes()).collect();
        let scored = pairs().flat_map(|[member, score]| [score, member]).filter_map(Value::as_bytes);
        steps.extend([self.step("zrem", 0, &members), self.step("zadd", 1, &scored.collect::<Vec<_>>())]);
        let format = if self.command.is_resp3() { ScoreFormat::Double } else { ScoreFormat::ShortestText };
        let reply = |score: &Value| {
            score.as_bytes().and_then(float::parse).map_or(Value::Null, |it| format.reply(it))
        };
        array(pairs().map(|[member, score]| array([member.clone(), reply(score)])))
    }

    /// The command with only one of its keys.
    fn for_key(&self, nth: usize) -> Command {
        let (first, count) = (self.keys[0].0, self.keys.len());
        let rest = match self.command.spec().family() {
            Family::Stream => first + count + nth..first + count + nth + 1,
            // No valid form has more than three arguments after its keys, so five keep any error.
            _ => first + count..self.command.arguments().len().min(first + count + 5),
        };
        let mut arguments: Vec<&[u8]> =
            (1..first).chain([first + nth]).chain(rest).map(|at| self.argument(at)).collect();
        if self.command.spec().across == Across::PopFirstCounted {
            arguments[first - 2] = b"1";
        }
        let mut command = build(self.name(), &arguments);
        command.inherit_from(&self.command);
        // Only its probe is limited, because the write that follows a probe must not fail.
        command.mark_version_5(None);
        command
    }

    fn pop_first(&self, mut replies: Vec<Value>, steps: &mut Vec<Step>) -> Value {
        let found = replies.iter().position(|reply| !reply.is_null());
        // A probe that was refused must not be followed by its pop.
        let popped = found.filter(|nth| !matches!(replies[*nth], Value::Error(_)));
        steps.extend(popped.map(|nth| (self.group(nth), self.for_key(nth))));
        replies.swap_remove(found.unwrap_or(0))
    }

    fn read_streams(&self, replies: Vec<Value>, steps: &mut Vec<Step>) -> Value {
        let mut seen = BTreeSet::new();
        let mut merged = Value::NullArray;
        let mut deliveries = Vec::new();
        for (nth, reply) in replies.into_iter().enumerate() {
            if self.command.spec().is_write() {
                // Each probe saw the state before the command, so a repeated stream would be reported twice.
                let id = self.argument(self.keys[nth].0 + self.keys.len());
                if !seen.insert((self.key(nth), id)) {
                    continue;
                }
                let list = if id == b">" { &mut deliveries } else { &mut *steps };
                list.push((self.group(nth), self.for_key(nth)));
            }
            match (&mut merged, reply) {
                (Value::Array(all), Value::Array(more)) => all.extend(more),
                (Value::Map(all), Value::Map(more)) => all.extend(more),
                (Value::NullArray, reply) => merged = reply,
                _ => {}
            }
        }
        // New entries are delivered last, so that each history has only the entries that its probe has reported and limited.
        steps.append(&mut deliveries);
        merged
    }

    /// The key that a gathering command writes.
    fn destination(&self) -> Option<usize> {
        let is_option = matches!(self.command.spec().movable, Movable::Store(_));
        self.command.spec().is_write().then_some(is_option.into())
    }

    /// The distinct keys that it reads.
    fn sources(&self) -> impl Iterator<Item = usize> {
        let reads_destination = self.command.spec().across == Across::GatherWithDestination;
        let (mut seen, unread) = (BTreeSet::new(), self.destination().filter(|_| !reads_destination));
        (0..self.keys.len()).filter(move |nth| Some(*nth) != unread && seen.insert(self.key(*nth)))
    }

    fn compute(&self, values: &[Value], steps: &mut Vec<Step>) -> Value {
        // Its time stays at zero, so nothing expires.
        let mut scratch = Partition::new([0; 16]);
        for (nth, value) in self.sources().zip(values) {
            // The value is copied into a command, and then into the partition.
            let bytes = value.as_bytes().map_or(0, <[u8]>::len);
            meter::charge(2 * bytes);
            scratch.initialize(&put(self.key(nth), value, ""));
        }
        scratch.set_notifications(EventClasses::parse(b"EA").unwrap_or_default());
        let reply = scratch.initialize(&self.command);
        let Some(nth) = self.destination().filter(|_| !matches!(reply, Value::Error(_))) else {
            return reply;
        };
        let result = scratch.read(0, &export(self.key(nth)));
        if let Value::Error(_) = result {
            return result;
        }
        let event =
            scratch.take_events().pop().map_or(if result.is_null() { "del" } else { "" }, |event| event.name);
        steps.push((self.group(nth), put(self.key(nth), &result, event)));
        reply
    }
}
