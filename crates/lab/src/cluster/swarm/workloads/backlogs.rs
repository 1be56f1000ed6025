//! Fills and drains lists, streams and sorted sets that are large enough to leave memory in runs, and reads anywhere in them.
//!
//! A backlog holds consecutive numbers, so its bounds decide every reply. The client gives one up after a write with an unknown outcome,
//! and leaves its key to the checks of replicas, backups and feeds.
//!
//! | property | must hold |
//! |---|---|
//! | `backlog-is-exact` | a read, or a write that takes elements, returns exactly those that the acknowledged writes have left |
//! | `liveness` | finally each backlog is read whole |

use std::ops::Range;

use keypact_resp::Value;
use keypact_simulator::{Random, Violation};

use crate::clients::{self, Answer, Workload, has_error_code, require};
use crate::cluster::history::items;
use crate::cluster::swarm::stage::{Class, Shared, Site, think_ns};
use crate::cluster::transactions::workload::multi;

type Client<'a> = clients::Client<'a, Step>;

/// The client uses so many backlogs at a time, and begins so many in all.
const IN_USE: usize = 3;
const BEGUN_MAX: u64 = 9;
/// A backlog grows to this length before it is drained, which is enough for several runs.
const LENGTH: u64 = 28;
const BATCH_MAX: u64 = 8;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    List,
    Stream,
    SortedSet,
}

const KINDS: [Kind; 3] = [Kind::List, Kind::Stream, Kind::SortedSet];

#[derive(Clone, Debug)]
struct Backlog {
    site: Site,
    kind: Kind,
    key: String,
    numbers: Range<u64>,
    /// Whether it was read whole after the faults.
    is_audited: bool,
}

/// A call, and what must follow from it.
#[derive(Debug)]
pub(in crate::cluster::swarm) struct Step {
    /// The index of its backlog.
    at: usize,
    /// The numbers of the elements in its reply.
    returned: Range<u64>,
    /// What a write leaves in the backlog.
    left: Option<Range<u64>>,
}

fn element(number: u64) -> String {
    format!("job-{number:024}")
}

/// The elements anywhere in a reply.
fn elements_in(reply: &Value) -> Vec<String> {
    match items(reply) {
        Some(parts) => parts.iter().flat_map(elements_in).collect(),
        None => {
            let text = reply.as_bytes().filter(|bytes| bytes.starts_with(b"job-"));
            text.map(|bytes| String::from_utf8_lossy(bytes).into_owned()).into_iter().collect()
        }
    }
}

impl Backlog {
    fn add(&self, numbers: Range<u64>) -> Vec<String> {
        let key = &self.key;
        let each = |text: fn(u64) -> String| numbers.clone().map(text).collect::<Vec<_>>().join(" ");
        match self.kind {
            Kind::List => vec![format!("RPUSH {key} {}", each(element))],
            Kind::SortedSet => {
                vec![format!("ZADD {key} {}", each(|number| format!("{number} {}", element(number))))]
            }
            Kind::Stream => {
                multi(numbers.map(|number| format!("XADD {key} {number}-0 body {}", element(number))))
            }
        }
    }

    /// A command that removes the oldest elements, and the numbers of those that it returns.
    fn remove(&self, count: u64, random: &mut Random) -> (String, Range<u64>) {
        let key = &self.key;
        let first_kept = self.numbers.start + count;
        let removed = self.numbers.start..first_kept;
        let uses_first_form = random.chance(500_000);
        match self.kind {
            Kind::List if uses_first_form => (format!("LPOP {key} {count}"), removed),
            Kind::List => (format!("LTRIM {key} {count} -1"), 0..0),
            Kind::SortedSet if uses_first_form => (format!("ZPOPMIN {key} {count}"), removed),
            Kind::SortedSet => (format!("ZREMRANGEBYSCORE {key} -inf ({first_kept}"), 0..0),
            Kind::Stream if uses_first_form => (format!("XTRIM {key} MINID {first_kept}"), 0..0),
            Kind::Stream => (format!("XTRIM {key} MAXLEN {}", self.numbers.end - first_kept), 0..0),
        }
    }

    fn read(&self, Range { start, end }: Range<u64>) -> String {
        let key = &self.key;
        let last = end - 1;
        match self.kind {
            Kind::List => {
                format!("LRANGE {key} {} {}", start - self.numbers.start, last - self.numbers.start)
            }
            Kind::SortedSet => format!("ZRANGEBYSCORE {key} {start} {last}"),
            Kind::Stream => format!("XRANGE {key} {start} {last}"),
        }
    }

    fn draw_step(&self, at: usize, random: &mut Random) -> (Step, Vec<String>) {
        let Range { start, end } = self.numbers;
        let count = random.between(1, BATCH_MAX);
        if end - start < LENGTH {
            let added = end..end + BATCH_MAX;
            return (Step { at, returned: 0..0, left: Some(start..added.end) }, self.add(added));
        }
        if random.chance(400_000) {
            let (command, returned) = self.remove(count, random);
            return (Step { at, returned, left: Some(start + count..end) }, vec![command]);
        }
        let first = random.between(start, end - count);
        (Step { at, returned: first..first + count, left: None }, vec![self.read(first..first + count)])
    }

    /// Reads one element past the end too.
    fn audit(&self, at: usize) -> (Step, Vec<String>) {
        let command = self.read(self.numbers.start..self.numbers.end + 1);
        (Step { at, returned: self.numbers.clone(), left: None }, vec![command])
    }
}

pub(in crate::cluster::swarm) struct Backlogs {
    stage: Shared,
    backlogs: Vec<Backlog>,
    begun: u64,
    is_finished: bool,
}

impl Backlogs {
    pub(in crate::cluster::swarm) fn new(stage: Shared) -> Backlogs {
        Backlogs { stage, backlogs: Vec::new(), begun: 0, is_finished: false }
    }
}

impl Workload for Backlogs {
    type Purpose = Step;

    fn clients(&self) -> usize {
        1
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let stage = self.stage.borrow();
        self.backlogs.retain(|backlog| stage.is_intact(backlog.site));
        if self.backlogs.len() < IN_USE && self.begun < BEGUN_MAX && !client.is_healed() {
            let site = stage.pick_site(&[Class::Linearizable], client.random);
            let kind = KINDS[self.begun as usize % KINDS.len()];
            let key = stage.stem(site, client.random.below(4), &format!("backlog{}", self.begun));
            self.backlogs.push(Backlog { site, kind, key, numbers: 1..1, is_audited: false });
            self.begun += 1;
        }
        let at = if client.is_healed() {
            self.backlogs.iter().position(|backlog| !backlog.is_audited)
        } else if self.backlogs.is_empty() {
            None
        } else {
            Some(client.random.index(self.backlogs.len()))
        };
        self.is_finished = at.is_none() && client.is_healed();
        let Some(at) = at else { return };
        let backlog = &self.backlogs[at];
        let (step, commands) =
            if client.is_healed() { backlog.audit(at) } else { backlog.draw_step(at, client.random) };
        client.connect_anywhere(100_000);
        stage.call(client, stage.keyspace(backlog.site).database, step, &commands, 0);
    }

    fn answered(&mut self, client: &mut Client<'_>, step: Step, mut answer: Answer) -> Result<(), Violation> {
        let stage = &mut *self.stage.borrow_mut();
        let backlog = &mut self.backlogs[step.at];
        let has_succeeded = stage.screen(&[backlog.site], &mut answer)?;
        if !has_succeeded || !stage.is_intact(backlog.site) {
            let is_refused = has_error_code(answer.last(), "TRYAGAIN");
            if step.left.is_some() && !is_refused {
                self.backlogs.remove(step.at);
            }
            return Ok(());
        }
        let expected: Vec<String> = step.returned.clone().map(element).collect();
        let describe = || {
            format!("{backlog:?} should return {:?}, but the reply was {:?}", step.returned, answer.last())
        };
        require(elements_in(answer.last()) == expected, "backlog-is-exact", describe)?;
        stage.counters.add("backlog-checked", (!expected.is_empty()).into());
        backlog.is_audited = client.is_healed() && step.left.is_none() && step.returned == backlog.numbers;
        if let Some(left) = step.left {
            backlog.numbers = left;
        }
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        think_ns(client, 100).filter(|_| !self.is_finished)
    }

    fn unfinished(&self) -> Option<String> {
        (!self.is_finished).then(|| "a read of a whole backlog".to_owned())
    }
}
