//! Redis's `HOTKEYS`: on request, ranks the keys of this node's clients by the time and the bytes that their commands take.

use std::rc::Rc;

use keypact_data::internal::usage::Slot;
use keypact_data::{Command, Family, once};
use keypact_node::internal::sorted::SortedSet;
use keypact_resp::{ErrorReply, Value};

use super::recorder::SAMPLED_ARGUMENTS_MAX;
use super::reply::{Fields, map, sees_sampled_key};
use super::samples::{Heaviest, KEY_BYTES_MAX, heaviest, random_below};
use crate::platform::Platform;
use crate::text::{SYNTAX, integer, number};
use crate::users::viewer::Viewer;

const SLOTS: u64 = 16_384;

struct Settings {
    by_cpu: bool,
    by_net: bool,
    count: u64,
    duration_s: Option<u64>,
    sample_ratio: u64,
    /// Empty for all.
    slots: SortedSet<u16>,
}

/// The clocks at the start or the end of a session.
#[derive(Clone, Copy)]
struct Moment {
    now_ns: u64,
    /// The CPU time of the process.
    user_ms: u64,
    system_ms: u64,
}

impl Moment {
    fn now(platform: &dyn Platform) -> Moment {
        let usage = platform.usage();
        Moment {
            now_ns: platform.now_ns(),
            user_ms: usage.map_or(0, |usage| (usage.user_seconds * 1e3) as u64),
            system_ms: usage.map_or(0, |usage| (usage.system_seconds * 1e3) as u64),
        }
    }
}

/// The time that commands took, and the bytes of their requests and replies.
#[derive(Clone, Copy, Default)]
pub(crate) struct Cost {
    pub(crate) ns: u64,
    pub(crate) bytes: u64,
}

impl Cost {
    fn add(&mut self, other: Cost) {
        self.ns += other.ns;
        self.bytes += other.bytes;
    }
}

type Ranking = Heaviest<256>;

pub(crate) struct Session {
    settings: Settings,
    started_unix_ms: u64,
    start: Moment,
    end: Option<Moment>,
    commands: u64,
    /// Of all commands.
    all: Cost,
    /// Of those in the selected slots.
    selected: Cost,
    /// Of those that were also sampled.
    sampled: Cost,
    keys_by_ns: Ranking,
    keys_by_bytes: Ranking,
}

/// A command in the selected slots, until it is answered.
#[derive(Debug)]
pub(crate) struct Tracked {
    /// Empty unless it is sampled.
    keys: Vec<Vec<u8>>,
}

pub(crate) struct HotKeys {
    platform: Rc<dyn Platform>,
    session: Option<Box<Session>>,
    is_active: bool,
}

impl HotKeys {
    pub(crate) fn new(platform: Rc<dyn Platform>) -> HotKeys {
        HotKeys { platform, session: None, is_active: false }
    }

    #[inline]
    pub(crate) fn is_active(&self) -> bool {
        self.is_active
    }

    /// Takes a command that goes to the node while a session is active.
    #[cold]
    pub(crate) fn begin(&mut self, command: &Command) -> Option<Tracked> {
        let session = self.session.as_mut()?;
        let inner = once::inner(command);
        let command = inner.as_ref().unwrap_or(command);
        if command.spec().family() == Family::PubSub {
            return None;
        }
        let slots = &session.settings.slots;
        let is_selected = |key: &&[u8]| slots.is_empty() || slots.contains(&Slot::of(key).number());
        let mut keys = command.keys().take(SAMPLED_ARGUMENTS_MAX).filter(is_selected).peekable();
        keys.peek()?;
        session.commands += 1;
        let is_sampled = random_below(session.commands, session.settings.sample_ratio) == 0;
        if !is_sampled {
            return Some(Tracked { keys: Vec::new() });
        }
        let keys = keys.map(|key| key[..key.len().min(KEY_BYTES_MAX)].to_vec());
        Some(Tracked { keys: keys.collect() })
    }

    /// Takes the cost of an answered command, which its keys share equally.
    #[cold]
    pub(crate) fn finish(&mut self, tracked: Option<&Tracked>, cost: Cost) {
        let Some(session) = &mut self.session else { return };
        session.all.add(cost);
        let Some(Tracked { keys }) = tracked else { return };
        session.selected.add(cost);
        if keys.is_empty() {
            return;
        }
        session.sampled.add(cost);
        let key_count = keys.len() as u64;
        for key in keys {
            if session.settings.by_cpu {
                session.keys_by_ns.add(key, cost.ns / key_count);
            }
            if session.settings.by_net {
                session.keys_by_bytes.add(key, cost.bytes / key_count);
            }
        }
    }

    /// Ends a session whose duration has passed.
    pub(crate) fn expire(&mut self, now_ns: u64) {
        let Some(session) = &mut self.session else { return };
        let ends_ns =
            session.settings.duration_s.map(|seconds| session.start.now_ns + seconds * 1_000_000_000);
        if self.is_active && ends_ns.is_some_and(|ends_ns| ends_ns <= now_ns) {
            session.end = Some(Moment::now(&*self.platform));
            self.is_active = false;
        }
    }

    pub(crate) fn execute(
        &mut self,
        subcommand: &str,
        command: &Command,
        viewer: &dyn Viewer,
        is_standalone: bool,
    ) -> Result<Value, ErrorReply> {
        self.expire(self.platform.now_ns());
        match (subcommand, &mut self.session) {
            ("start", _) if self.is_active => {
                return Err(ErrorReply::err("hotkey tracking session already in progress"));
            }
            ("start", session) => {
                *session = Some(Box::new(Session {
                    settings: Settings::parse(command, is_standalone)?,
                    started_unix_ms: self.platform.wall_ms(),
                    start: Moment::now(&*self.platform),
                    end: None,
                    commands: 0,
                    all: Cost::default(),
                    selected: Cost::default(),
                    sampled: Cost::default(),
                    keys_by_ns: Ranking::default(),
                    keys_by_bytes: Ranking::default(),
                }));
                self.is_active = true;
            }
            ("stop", Some(session)) if self.is_active => {
                session.end = Some(Moment::now(&*self.platform));
                self.is_active = false;
            }
            ("reset", _) if self.is_active => {
                return Err(ErrorReply::err("hotkey tracking session in progress, stop tracking first"));
            }
            ("reset", session) => *session = None,
            ("get", Some(session)) => {
                return Ok(Value::Array(vec![map(session.fields(viewer, &*self.platform))]));
            }
            _ => return Ok(Value::Null),
        }
        Ok(Value::ok())
    }
}

impl Session {
    fn fields(&self, viewer: &dyn Viewer, platform: &dyn Platform) -> Fields {
        let settings = &self.settings;
        let start = self.start;
        let end = self.end.unwrap_or_else(|| Moment::now(platform));
        let Session { all, selected, sampled, .. } = self;
        let has_slots = !settings.slots.is_empty();
        let is_sampling = has_slots && settings.sample_ratio > 1;
        let top = |ranking: &Ranking, unit: u64| {
            let counters = ranking.counters().iter().filter(|it| sees_sampled_key(viewer, &it.name));
            let top = heaviest(counters.map(|it| (&it.name[..], it.weight)), settings.count as usize);
            Value::Array(
                top.into_iter().flat_map(|(key, sum)| [Value::bulk(key), integer(sum / unit)]).collect(),
            )
        };
        let fields = [
            (true, "tracking-active", integer(self.end.is_none().into())),
            (true, "sample-ratio", integer(settings.sample_ratio)),
            (true, "selected-slots", slot_ranges(&settings.slots)),
            (is_sampling, "sampled-commands-selected-slots-us", integer(sampled.ns / 1_000)),
            (has_slots, "all-commands-selected-slots-us", integer(selected.ns / 1_000)),
            (true, "all-commands-all-slots-us", integer(all.ns / 1_000)),
            (is_sampling, "net-bytes-sampled-commands-selected-slots", integer(sampled.bytes)),
            (has_slots, "net-bytes-all-commands-selected-slots", integer(selected.bytes)),
            (true, "net-bytes-all-commands-all-slots", integer(all.bytes)),
            (true, "collection-start-time-unix-ms", integer(self.started_unix_ms)),
            (true, "collection-duration-ms", integer((end.now_ns - start.now_ns) / 1_000_000)),
            (settings.by_cpu, "total-cpu-time-user-ms", integer(end.user_ms.saturating_sub(start.user_ms))),
            (
                settings.by_cpu,
                "total-cpu-time-sys-ms",
                integer(end.system_ms.saturating_sub(start.system_ms)),
            ),
            (settings.by_net, "total-net-bytes", integer(sampled.bytes)),
            (settings.by_cpu, "by-cpu-time-us", top(&self.keys_by_ns, 1_000)),
            (settings.by_net, "by-net-bytes", top(&self.keys_by_bytes, 1)),
        ];
        fields.into_iter().filter(|(is_shown, ..)| *is_shown).map(|(_, name, value)| (name, value)).collect()
    }
}

/// Each range of consecutive slots as its first and last, or as its only one.
fn slot_ranges(slots: &SortedSet<u16>) -> Value {
    let slots: Vec<u64> =
        if slots.is_empty() { (0..SLOTS).collect() } else { slots.iter().map(|it| u64::from(*it)).collect() };
    let range = |consecutive: &[u64]| match consecutive {
        [first, .., last] => Value::Array(vec![integer(*first), integer(*last)]),
        only => Value::Array(vec![integer(only[0])]),
    };
    Value::Array(slots.chunk_by(|a, b| a + 1 == *b).map(range).collect())
}

fn within(word: Option<&[u8]>, min: u64, max: u64, error: &'static str) -> Result<u64, ErrorReply> {
    number(word.ok_or(SYNTAX)?).filter(|it| (min..=max).contains(it)).ok_or(ErrorReply::fixed("ERR", error))
}

fn parse_slots<'a>(
    words: &mut impl Iterator<Item = &'a [u8]>,
    count: u64,
) -> Result<SortedSet<u16>, ErrorReply> {
    let mut slots = SortedSet::new();
    for _ in 0..count {
        let word = words.next().ok_or(ErrorReply::err("not enough slot numbers provided"))?;
        let slot = within(Some(word), 0, SLOTS - 1, "Invalid or out of range slot")?;
        let is_new = slots.insert(slot as u16);
        if !is_new {
            return Err(ErrorReply::err("duplicate slot number"));
        }
    }
    Ok(slots)
}

impl Settings {
    fn parse(command: &Command, is_standalone: bool) -> Result<Settings, ErrorReply> {
        let is = |word: &[u8], keyword: &str| word.eq_ignore_ascii_case(keyword.as_bytes());
        let mut words = command.arguments().iter().skip(2);
        if command.arguments().len() < 4 || !words.next().is_some_and(|word| is(word, "METRICS")) {
            return Err(ErrorReply::err("METRICS parameter is required"));
        }
        let count = within(words.next(), 1, 2, "METRICS count must be > 0 and <= 2")? as usize;
        let metrics: Vec<&[u8]> = words.by_ref().take(count).collect();
        if metrics.len() < count {
            return Err(ErrorReply::err("METRICS count does not match number of metric types provided"));
        }
        let uses = |metric: &str| match metrics.iter().filter(|word| is(word, metric)).count() {
            2 => Err(ErrorReply::err(format!("METRICS {metric} defined more than once!"))),
            times => Ok(times == 1),
        };
        let by_cpu = uses("CPU")?;
        let by_net = uses("NET")?;
        if !by_cpu && !by_net {
            return Err(ErrorReply::err("METRICS no valid metrics passed. Supported: CPU|NET"));
        }
        let mut settings = Settings {
            by_cpu,
            by_net,
            count: 10,
            duration_s: None,
            sample_ratio: 1,
            slots: SortedSet::new(),
        };
        while let Some(option) = words.next() {
            let value = Some(words.next().ok_or(SYNTAX)?);
            if is(option, "COUNT") {
                settings.count = within(value, 1, 64, "COUNT must be between 1 and 64")?;
            } else if is(option, "DURATION") {
                settings.duration_s =
                    Some(within(value, 1, 1_000_000, "DURATION must be between 1 and 1000000")?);
            } else if is(option, "SAMPLE") {
                settings.sample_ratio = within(value, 1, i32::MAX as u64, "SAMPLE ratio must be positive")?;
            } else if !is(option, "SLOTS") {
                return Err(SYNTAX);
            } else if is_standalone {
                return Err(ErrorReply::err("SLOTS parameter cannot be used in non-cluster mode"));
            } else if !settings.slots.is_empty() {
                return Err(ErrorReply::err("SLOTS parameter already specified"));
            } else {
                let count = within(value, 1, SLOTS, "SLOTS count must be between 1 and 16384")?;
                settings.slots = parse_slots(&mut words, count)?;
            }
        }
        Ok(settings)
    }
}
