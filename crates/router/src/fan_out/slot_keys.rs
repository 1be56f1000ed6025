//! `CLUSTER COUNTKEYSINSLOT`, `GETKEYSINSLOT` and `SLOT-STATS`. Keys are not indexed by slot, so these scan the database in pages.

use std::cmp::Reverse;
use std::ops::RangeInclusive;

use keypact_data::Command;
use keypact_partitioning::hash::{SLOTS, Slot};
use keypact_protocol::GroupId;
use keypact_resp::Value;
use keypact_support::sorted::CompactSort;

const PAGE_KEYS: &[u8] = b"2048";

enum Question {
    Count(usize),
    Keys { slot: usize, limit: usize },
    Range(RangeInclusive<usize>),
    Ranking { limit: usize, is_ascending: bool },
}

pub(crate) struct SlotScan {
    question: Question,
    /// The next page: a position in the first group that has at least this id.
    group: GroupId,
    cursor: Vec<u8>,
    /// Those of the last page. If they change, keys may have moved, so the scan starts over.
    groups: Vec<GroupId>,
    counts: Vec<i64>,
    keys: Vec<Value>,
    /// A page has arrived since [`SlotScan::take_progress`].
    has_progressed: bool,
}

impl SlotScan {
    pub(crate) fn answers(command: &Command) -> bool {
        matches!(
            command.spec().name,
            "cluster|countkeysinslot" | "cluster|getkeysinslot" | "cluster|slot-stats"
        )
    }

    pub(crate) fn new(command: &Command) -> Result<SlotScan, Value> {
        Ok(SlotScan {
            question: parse(command).map_err(|reason| Value::error("ERR", reason))?,
            group: GroupId(0),
            cursor: b"0".to_vec(),
            groups: Vec::new(),
            counts: vec![0; usize::from(SLOTS)],
            keys: Vec::new(),
            has_progressed: false,
        })
    }

    /// The `SCAN` for the next page, unless the answer is complete. `groups` is sorted.
    pub(crate) fn next_page(&mut self, groups: &[GroupId]) -> Option<(GroupId, Command)> {
        if core::mem::replace(&mut self.groups, groups.to_vec()) != groups {
            self.group = GroupId(0);
            self.keys.clear();
            self.counts.fill(0);
        }
        if matches!(self.question, Question::Keys { limit, .. } if self.keys.len() >= limit) {
            return None;
        }
        let group = *groups.iter().find(|group| **group >= self.group)?;
        if core::mem::replace(&mut self.group, group) != group {
            self.cursor = b"0".to_vec();
        }
        let scan = Command::from_parts(&[b"SCAN", &self.cursor, b"COUNT", PAGE_KEYS]);
        Some((group, scan.expect("it is in the table")))
    }

    pub(crate) fn add_page(&mut self, cursor: &[u8], keys: Vec<Value>) {
        self.has_progressed = true;
        self.cursor = cursor.to_vec();
        self.group.0 += u64::from(cursor == b"0");
        for key in keys {
            let of_key = usize::from(Slot::of(key.as_bytes().unwrap_or_default()).number());
            self.counts[of_key] += 1;
            if matches!(self.question, Question::Keys { slot, limit } if slot == of_key && self.keys.len() < limit)
            {
                self.keys.push(key);
            }
        }
    }

    pub(crate) fn take_progress(&mut self) -> bool {
        core::mem::take(&mut self.has_progressed)
    }

    pub(crate) fn finish(&mut self) -> Value {
        let slots: Vec<usize> = match &self.question {
            Question::Count(slot) => return Value::Integer(self.counts[*slot]),
            Question::Keys { .. } => return Value::Array(core::mem::take(&mut self.keys)),
            Question::Range(range) => range.clone().collect(),
            Question::Ranking { limit, is_ascending } => {
                let mut slots: Vec<usize> = (0..self.counts.len()).collect();
                match is_ascending {
                    true => slots.compact_sort_by_key(|slot| self.counts[*slot]),
                    false => slots.compact_sort_by_key(|slot| Reverse(self.counts[*slot])),
                }
                slots.truncate(*limit);
                slots
            }
        };
        let row = |slot: usize| {
            let metrics = vec![(Value::bulk("key-count"), Value::Integer(self.counts[slot]))];
            Value::Array(vec![Value::Integer(slot as i64), Value::Map(metrics)])
        };
        Value::Array(slots.into_iter().map(row).collect())
    }
}

/// An integer as Redis reads it: no plus sign, no leading zero.
fn integer(text: &[u8]) -> Option<i64> {
    let number: i64 = str::from_utf8(text.get(..text.len().min(21))?).ok()?.parse().ok()?;
    (number.to_string().as_bytes() == text).then_some(number)
}

fn slot(number: i64) -> Option<usize> {
    usize::try_from(number).ok().filter(|slot| *slot < usize::from(SLOTS))
}

fn parse(command: &Command) -> Result<Question, String> {
    let word = |at: usize| command.argument(at).unwrap_or_default();
    let number = |at: usize| integer(word(at)).ok_or("value is not an integer or out of range");
    match command.spec().name {
        "cluster|countkeysinslot" => Ok(Question::Count(slot(number(2)?).ok_or("Invalid slot")?)),
        "cluster|getkeysinslot" => match (slot(number(2)?), usize::try_from(number(3)?)) {
            (Some(slot), Ok(limit)) => Ok(Question::Keys { slot, limit }),
            _ => Err("Invalid slot or number of keys".to_owned()),
        },
        _ if word(2).eq_ignore_ascii_case(b"SLOTSRANGE") && command.arguments().len() == 5 => {
            let bound = |at: usize| integer(word(at)).and_then(slot).ok_or("Invalid or out of range slot");
            match (bound(3)?, bound(4)?) {
                (first, last) if first <= last => Ok(Question::Range(first..=last)),
                (first, last) => {
                    Err(format!("Start slot number {first} is greater than end slot number {last}"))
                }
            }
        }
        _ if word(2).eq_ignore_ascii_case(b"ORDERBY") => parse_ranking(command).map_err(str::to_owned),
        _ => Err(format!(
            "unknown subcommand or wrong number of arguments for '{}'. Try CLUSTER HELP.",
            word(1).escape_ascii()
        )),
    }
}

/// `ORDERBY metric [LIMIT limit] [ASC | DESC]`
fn parse_ranking(command: &Command) -> Result<Question, &'static str> {
    let mut words = command.arguments().iter().skip(3);
    if !words.next().is_some_and(|metric| metric.eq_ignore_ascii_case(b"key-count")) {
        return Err("Unrecognized sort metric for ORDERBY.");
    }
    let mut limit = None;
    let mut is_ascending = None;
    while let Some(word) = words.next() {
        let is_repeated = if word.eq_ignore_ascii_case(b"LIMIT") {
            let given = integer(words.next().ok_or("syntax error")?)
                .filter(|limit| (1..=i64::from(SLOTS)).contains(limit))
                .ok_or("Limit has to lie in between 1 and 16384 (maximum number of slots).")?;
            limit.replace(given as usize).is_some()
        } else if word.eq_ignore_ascii_case(b"ASC") || word.eq_ignore_ascii_case(b"DESC") {
            is_ascending.replace(word.eq_ignore_ascii_case(b"ASC")).is_some()
        } else {
            return Err("syntax error");
        };
        if is_repeated {
            return Err("Multiple filters of the same type are disallowed.");
        }
    }
    Ok(Question::Ranking {
        limit: limit.unwrap_or(SLOTS.into()),
        is_ascending: is_ascending.unwrap_or(false),
    })
}
