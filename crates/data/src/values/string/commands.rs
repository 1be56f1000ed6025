//! This module implements the string commands. `SET` checks its options and the value's length before it changes anything,
//! and a deadline that has already passed deletes the key instead of storing the value.

mod compare;
pub(crate) mod increx;
mod lcs;
pub(crate) mod msetex;
mod numbers;
pub(crate) mod options;

use bytes::Bytes;

use super::gossip;
use crate::convergent::commands::scratch;
use crate::table::prelude::*;
use expire::{Clock, Expiry};
use options::{Accepts, Condition, Options};

const COUNTED_PAIRS: Keys = (0, 0, 0, Movable::CountedPairs);

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    row!(1 "get" 2, READ_FAST, ONE LOOK, String "1.0.0" "O(1)",
        "Returns a key's value.", "key", &[], Read(get), Elements(KEY, cost::reads_strings))
        .gossip(gossip::get, Work::Named),
    row!(2 "set" -3, GROW, ONE &["RW", "access", "update", "variable_flags"], String "1.0.0" "O(1)",
        "Sets a key's value, whatever the key held before.",
        "key value [NX | XX | IFEQ value | IFNE value | IFDEQ digest | IFDNE digest] [GET] [EX seconds | PX milliseconds \
         | EXAT unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL]",
        &[], Mutate(set), Elements(KEY, compare::set_cost))
        .newer_options(options::compares).key_flags_by(set_key_flags).options_from(3).gossip(gossip::set, Work::Whole)
        .gossip_differs("The last of concurrent writes wins. Conditions are refused, except NX with the value 0, which starts a counter and may succeed at several replicas.")
        .using_values_if(set_uses_value),
    row!(3 "mget" -2, READ_FAST, REST LOOK, String "1.0.0" "O(N) in keys",
        "Returns the values of several keys.", "key ...", &[MULTI], Read(mget), Elements(KEY, cost::reads_strings))
        .across(Across::ByPartition).gossip(gossip::mget, Work::Named).changed_in_version_5(),
    row!(4 "mset" -3, GROW, PAIRS &["OW", "update"], String "1.0.1" "O(N) in keys",
        "Sets several keys at once.", "key value ...", &[MULTI, ALL_OK], Mutate(mset),
        Elements(KEY, cost::drops_keys)).across(Across::SetAll).gossip(gossip::mset, Work::Whole)
        .gossip_differs(reasons::LAST_WINS).ignoring_values(),
    row!(5 "msetnx" -3, GROW, PAIRS &["OW", "insert"], String "1.0.1" "O(N) in keys",
        "Sets several keys at once if none of them exists.", "key value ...",
        &[MULTI, "response_policy:agg_min"], Mutate(msetnx), Cost::Arguments(KEY)).across(Across::SetIfAbsent)
        .not_in_gossip(reasons::CONDITIONAL).ignoring_values(),
    row!(6 "append" 3, GROW_FAST, ONE &["RW", "insert"], String "2.0.0" "O(N) in the bytes written",
        "Adds to the end of a value; creates the key if there is none.", "key value", &[], Mutate(append),
        Elements(KEY, cost::edits_string))
        .growing_strings(),
    row!(7 "strlen" 2, READ_FAST, ONE META, String "2.2.0" "O(1)",
        "Returns the length of a value in bytes.", "key", &[], Read(strlen), CONSTANT)
        .gossip(gossip::strlen, Work::Named),
    row!(8 "getrange" 4, Flags::READONLY, ONE LOOK, String "2.4.0" "O(1)",
        "Returns a part of a value.", "key start end", &[], Read(getrange), Elements(KEY, getrange_cost))
        .gossip(scratch::read, Work::Strings),
    row!(9 "substr" 4, Flags::READONLY, ONE LOOK, String "1.0.0" "O(1)",
        "The old name of GETRANGE.", "key start end", &[], Read(getrange), Elements(KEY, getrange_cost))
        .gossip(scratch::read, Work::Strings),
    row!(10 "setrange" 4, GROW, ONE CHANGE, String "2.2.0" "O(N) in the bytes written",
        "Overwrites a part of a value, padded with zero bytes up to the offset.", "key offset value",
        &[], Mutate(setrange), Data(KEY, setrange_cost))
        .growing_strings().changed_in_version_5(),
    row!(11 "incr" 2, GROW_FAST, ONE STEP, String "1.0.0" "O(1)",
        "Adds 1 to a whole number; a missing key counts as 0.", "key", &[], Mutate(numbers::incr),
        Elements(KEY, cost::reads_strings)).gossip(|call| gossip::add(call, 1), Work::Whole)
        .gossip_differs(reasons::INCREMENTS_ADD),
    row!(12 "decr" 2, GROW_FAST, ONE STEP, String "1.0.0" "O(1)",
        "Takes 1 from a whole number; a missing key counts as 0.", "key", &[], Mutate(numbers::decr),
        Elements(KEY, cost::reads_strings)).gossip(|call| gossip::add(call, -1), Work::Whole)
        .gossip_differs(reasons::INCREMENTS_ADD),
    row!(13 "incrby" 3, GROW_FAST, ONE STEP, String "1.0.0" "O(1)",
        "Adds to a whole number; a missing key counts as 0.", "key increment", &[], Mutate(numbers::incrby),
        Elements(KEY, cost::reads_strings)).gossip(gossip::incrby, Work::Whole)
        .gossip_differs(reasons::INCREMENTS_ADD),
    row!(14 "decrby" 3, GROW_FAST, ONE STEP, String "1.0.0" "O(1)",
        "Takes from a whole number; a missing key counts as 0.", "key decrement", &[], Mutate(numbers::decrby),
        Elements(KEY, cost::reads_strings)).gossip(gossip::decrby, Work::Whole)
        .gossip_differs(reasons::INCREMENTS_ADD),
    row!(15 "incrbyfloat" 3, GROW_FAST, ONE STEP, String "2.6.0" "O(1)",
        "Adds to a decimal number; a missing key counts as 0.", "key increment", &[], Mutate(numbers::incrbyfloat),
        Elements(10.0 * KEY, cost::reads_strings)).gossip_since_3(gossip::incrbyfloat, Work::Whole)
        .gossip_differs(reasons::INCREMENTS_ADD),
    row!(16 "getdel" 2, WRITE_FAST, ONE &["RW", "access", "delete"], String "6.2.0" "O(1)",
        "Returns a key's value and deletes the key.", "key", &[], Mutate(getdel), Elements(KEY, cost::swaps_string))
        .gossip(gossip::getdel, Work::Whole).gossip_differs(reasons::MAY_REPEAT),
    row!(17 "getex" -2, WRITE_FAST, ONE STEP, String "6.2.0" "O(1)",
        "Returns a key's value and changes when the key expires.",
        "key [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST]",
        &[], Mutate(getex), Elements(KEY, cost::reads_strings)).options_from(2).gossip(gossip::getex, Work::Whole)
        .gossip_differs(reasons::PERSIST_WINS),
    row!(18 "getset" 3, GROW_FAST, ONE STEP, String "1.0.0" "O(1)",
        "Sets a key's value and answers the one before.", "key value", &[], Mutate(getset),
        Elements(KEY, cost::swaps_string)).gossip(gossip::getset, Work::Whole).gossip_differs(reasons::MAY_REPEAT),
    row!(19 "setnx" 3, GROW_FAST, ONE &["OW", "insert"], String "1.0.0" "O(1)",
        "Sets a key's value if the key does not exist.", "key value", &[], Mutate(setnx), Cost::Arguments(KEY))
        .not_in_gossip(reasons::CONDITIONAL).ignoring_values(),
    row!(20 "setex" 4, GROW, ONE &["OW", "update"], String "2.0.0" "O(1)",
        "Sets a key's value, and its expiry in seconds.", "key seconds value", &[], Mutate(setex),
        Elements(KEY, cost::drops_keys)).gossip(|call| gossip::setex(call, expire::Clock::SECONDS), Work::Whole)
        .gossip_differs(reasons::LAST_WINS).ignoring_values(),
    row!(21 "psetex" 4, GROW, ONE &["OW", "update"], String "2.6.0" "O(1)",
        "Sets a key's value, and its expiry in milliseconds.", "key milliseconds value", &[], Mutate(psetex),
        Elements(KEY, cost::drops_keys)).gossip(|call| gossip::setex(call, expire::Clock::MILLISECONDS), Work::Whole)
        .gossip_differs(reasons::LAST_WINS).ignoring_values(),
    row!(229 "lcs" -3, Flags::READONLY, TWO LOOK, String "7.0.0" "O(N * M)",
        "Finds the longest common subsequence of two strings.",
        "key1 key2 [LEN] [IDX] [MINMATCHLEN len] [WITHMATCHLEN]", &[], Read(lcs::lcs), Data(WORD, lcs::cost))
        .across(Across::Gather).gossip(scratch::read, Work::StringProduct),
    row!(1570 "digest" 2, READ_FAST, ONE LOOK, String "8.4.0" "O(N)",
        "Returns the XXH3 hash of a value.", "key", &[], Read(compare::digest), Elements(KEY, compare::read_cost))
        .gossip(scratch::read, Work::Strings),
    row!(1571 "delex" -2, WRITE_FAST, ONE &["RW", "delete", "variable_flags"], String "8.4.0" "O(N)",
        "Deletes a key if its value or digest passes a comparison.",
        "key [IFEQ value | IFNE value | IFDEQ digest | IFDNE digest]", &[], Mutate(compare::delex),
        Elements(KEY, compare::delete_cost)).key_flags_by(delex_key_flags).options_from(2)
        .gossip(gossip::delex, Work::Whole).gossip_differs("Concurrent writes survive. Conditions are refused."),
    row!(1572 "delifeq" 3, WRITE_FAST, ONE &["RM", "delete"], String "9.0.0" "O(N)",
        "Deletes a key if it has this value.", "key value", &[], Mutate(compare::delifeq),
        Elements(KEY, compare::delete_cost)).not_in_gossip(reasons::CONDITIONAL),
    row!(1573 "msetex" -4, GROW, COUNTED_PAIRS REPLACE, String "8.4.0" "O(N) in keys",
        "Sets several keys and their expiry at once.",
        "numkeys <key value ...> [NX | XX] [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT \
         unix-time-milliseconds | KEEPTTL]",
        &[MULTI, ALL_OK], Mutate(msetex::msetex), Elements(2.0 * KEY, cost::drops_keys)).options_from(2)
        .across(Across::SetWithOptions).gossip(gossip::msetex, Work::Whole)
        .gossip_differs("The last of concurrent writes wins. NX, XX and other conditions are refused."),
    row!(1574 "increx" -2, GROW_FAST, ONE STEP, String "8.8.0" "O(1)",
        "Adds to a number within bounds, and changes when the key expires.",
        "key [BYFLOAT float | BYINT integer] [SATURATE] [LBOUND lowerbound] [UBOUND upperbound] [EX seconds | PX \
         milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST] [ENX]",
        &[], Mutate(increx::increx), Elements(4.0 * KEY, cost::reads_strings)).options_from(2)
        .gossip(gossip::increx, Work::Whole)
        .gossip_differs("Concurrent increments add up. BYFLOAT, bounds, SATURATE and ENX are refused."),
];

impl Write<'_> {
    /// Sets the key at argument `key` to argument `value`, whose length the caller has checked. A past deadline deletes it.
    fn set_argument(&mut self, arguments: &Arguments, key: usize, value: usize, deadline: Option<u64>) {
        let (key, value) = (argument(arguments, key), argument(arguments, value));
        if deadline.is_some_and(|deadline| deadline <= self.stamp_ms) {
            self.delete(key);
            return;
        }
        self.store.set(self.store.locate(key), key, value, deadline);
        self.store.notify(Class::String, "set", key);
    }

    fn requested_deadline(
        &mut self,
        expiry: Expiry,
        arguments: &Arguments,
        name: &str,
    ) -> Result<Option<u64>, ErrorReply> {
        let Expiry::At(clock, index) = expiry else { return Ok(None) };
        self.deadline(clock, argument(arguments, index), name).map(Some)
    }

    fn value(&self, key: &[u8]) -> Result<Option<Bytes>, ErrorReply> {
        let view = self.view();
        let slot = view.string(key)?;
        view.check_reply_size(slot.into_iter().map(|slot| slot.text().len()))?;
        Ok(slot.map(Slot::value))
    }

    pub(crate) fn exists(&self, key: &[u8]) -> bool {
        self.view().peek(key).is_some()
    }
}

fn bulk_or_null(value: Option<Bytes>) -> Value {
    value.map_or(Value::Null, Value::Bulk)
}

fn get(view: &View<'_>, arguments: &Arguments) -> Reply {
    Ok(view.value(view.string(argument(arguments, 1))?))
}

fn mget(view: &View<'_>, arguments: &Arguments) -> Reply {
    Ok(array(arguments.iter().skip(1).map(|key| view.value(view.string(key).unwrap_or(None)))))
}

fn strlen(view: &View<'_>, arguments: &Arguments) -> Reply {
    Ok(number(view.text(argument(arguments, 1))?.len()))
}

/// Like [`rank_range`], except that an end before the string stands for its first position.
pub(crate) fn clamped_range(start: i64, end: i64, len: usize) -> core::ops::Range<usize> {
    rank_range(start, end.max(-(len as i64)), len)
}

fn getrange(view: &View<'_>, arguments: &Arguments) -> Reply {
    let (start, end) = (integer_at(arguments, 2)?, integer_at(arguments, 3)?);
    let slot = view.string(argument(arguments, 1))?.filter(|_| start >= 0 || start <= end);
    let Some(slot) = slot else { return Ok(Value::bulk("")) };
    let range = clamped_range(start, end, slot.text().len());
    Ok(match slot.paged() {
        _ if !view.charge(range.len()) => Value::Null,
        None => Value::Bulk(slot.value().slice(range)),
        Some(_) => Value::bulk(slot.text().read(range).into_owned()),
    })
}

fn set(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    // The plain form is nearly all of the traffic.
    if arguments.len() == 3 {
        write.check_length(argument(arguments, 2).len())?;
        write.set_argument(arguments, 1, 2, None);
        return Ok(Value::ok());
    }
    let options = Options::parse(arguments, 3, Accepts::set(write.revised))?;
    let deadline = write.requested_deadline(options.expiry, arguments, "set")?;
    write.check_length(argument(arguments, 2).len())?;
    let key = argument(arguments, 1);
    let at = write.store.locate(key);
    let before = write.store.visible(at, key, write.stamp_ms);
    let answer = if options.get { Some(bulk_or_null(write.value(key)?)) } else { None };
    let refused = match options.condition {
        Condition::Always => false,
        Condition::Missing => before.is_some(),
        Condition::Present => before.is_none(),
        Condition::Compare(comparison, index) => {
            !comparison.holds(write.view().string(key)?, argument(arguments, index))?
        }
    };
    if refused {
        return Ok(answer.unwrap_or(Value::Null));
    }
    let kept = if options.keep_ttl { before.and_then(Slot::deadline) } else { None };
    write.set_argument(arguments, 1, 2, deadline.or(kept));
    if deadline > Some(write.stamp_ms) {
        write.store.notify(Class::Generic, "expire", key);
    }
    Ok(answer.unwrap_or(Value::ok()))
}

/// Whether a `SET` may return or compare the old value.
fn set_uses_value(arguments: &Arguments) -> bool {
    let starts_with = |word: &[u8], start: &[u8]| {
        word.get(..start.len()).is_some_and(|own| own.eq_ignore_ascii_case(start))
    };
    arguments.iter().skip(3).any(|word| starts_with(word, b"get") || starts_with(word, b"if"))
}

fn setnx(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    write.check_length(argument(arguments, 2).len())?;
    if write.exists(argument(arguments, 1)) {
        return Ok(Value::Integer(0));
    }
    write.set_argument(arguments, 1, 2, None);
    Ok(Value::Integer(1))
}

fn setex(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    set_with_expiry(write, arguments, Clock::SECONDS, "setex")
}

fn psetex(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    set_with_expiry(write, arguments, Clock::MILLISECONDS, "psetex")
}

fn set_with_expiry(write: &mut Write<'_>, arguments: &Arguments, clock: Clock, name: &str) -> Reply {
    let deadline = write.deadline(clock, argument(arguments, 2), name)?;
    write.check_length(argument(arguments, 3).len())?;
    write.set_argument(arguments, 1, 3, Some(deadline));
    write.store.notify(Class::Generic, "expire", argument(arguments, 1));
    Ok(Value::ok())
}

fn getset(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    write.check_length(argument(arguments, 2).len())?;
    let before = write.value(argument(arguments, 1))?;
    write.set_argument(arguments, 1, 2, None);
    Ok(bulk_or_null(before))
}

fn getdel(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let key = argument(arguments, 1);
    let before = write.value(key)?;
    if before.is_some() {
        write.delete(key);
    }
    Ok(bulk_or_null(before))
}

fn getex(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let options = Options::parse(arguments, 2, Accepts::GetEx)?;
    let key = argument(arguments, 1);
    let at = write.store.locate(key);
    let Some(value) = write.value(key)? else {
        return Ok(Value::Null);
    };
    match options.expiry {
        Expiry::Untouched => {}
        Expiry::Persist => _ = write.persist(key),
        Expiry::At(clock, index) => {
            let deadline = write.deadline(clock, argument(arguments, index), "getex")?;
            write.expire_at(at, key, deadline.into());
        }
    }
    Ok(Value::Bulk(value))
}

/// The arguments are pairs of a key and a value. With the command's name, their number is odd.
fn check_pairs(write: &Write<'_>, arguments: &Arguments, name: &str) -> Result<(), ErrorReply> {
    if arguments.len().is_multiple_of(2) {
        return Err(wrong_arity(name));
    }
    arguments.iter().skip(2).step_by(2).try_for_each(|value| write.check_length(value.len()))
}

fn set_pairs(write: &mut Write<'_>, arguments: &Arguments) {
    for key in (1..arguments.len()).step_by(2) {
        write.set_argument(arguments, key, key + 1, None);
    }
}

fn mset(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    check_pairs(write, arguments, "mset")?;
    set_pairs(write, arguments);
    Ok(Value::ok())
}

fn msetnx(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    check_pairs(write, arguments, "msetnx")?;
    if arguments.iter().skip(1).step_by(2).any(|key| write.exists(key)) {
        return Ok(Value::Integer(0));
    }
    set_pairs(write, arguments);
    Ok(Value::Integer(1))
}

fn append(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let key = argument(arguments, 1);
    let len = write.patch(key, write.view().text(key)?.len(), argument(arguments, 2))?;
    write.store.notify(Class::String, "append", key);
    Ok(number(len))
}

fn setrange(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let offset = usize::try_from(integer_at(arguments, 2)?).map_err(|_| error("offset is out of range"))?;
    let (key, patch) = (argument(arguments, 1), argument(arguments, 3));
    if patch.is_empty() {
        return strlen(&write.view(), arguments);
    }
    let len = write.patch(key, offset, patch)?;
    write.store.notify(Class::String, "setrange", key);
    Ok(number(len))
}

fn getrange_cost(meter: &Meter<'_>) -> Estimate {
    let (start, end) = (integer_at(meter.arguments, 2)?, integer_at(meter.arguments, 3)?);
    Ok(meter
        .each_key(1..2, |slot| meter.reply_text_ns(slot, clamped_range(start, end, slot.text().len()).len())))
}

fn setrange_cost(meter: &Meter<'_>) -> Estimate {
    cost::extends_string(meter, non_negative(meter.argument(2))?)
}

fn set_key_flags(arguments: &Arguments) -> &'static [&'static str] {
    match arguments.iter().skip(3).any(|word| is(word, "get")) {
        true => STEP,
        false if options::compares(arguments) => CHANGE,
        false => REPLACE,
    }
}

fn delex_key_flags(arguments: &Arguments) -> &'static [&'static str] {
    if arguments.len() == 2 { &["RM", "delete"] } else { DELETE }
}
