//! Seeded random commands of every family, from the templates in `workload.txt`.
//!
//! In a template, `a|b` is a choice, `[...]` is optional, `{...}` repeats and `%name` is a generated word.

use core::ops::Range;

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

use crate::redis::Control;

const KINDS: [&str; 6] = ["str", "list", "set", "zset", "hash", "stream"];
const JUNK: [&str; 10] = ["", "x", "-1", "0", "1.5", "nan", "(", "COUNT", "LIMIT", "99999999999999999999"];
const EXTREMES: [&str; 9] = [
    "9223372036854775807",
    "-9223372036854775808",
    "-9223372036854775807",
    "18446744073709551615-18446744073709551615",
    "18446744073709551615-*",
    "4294967296",
    "1e308",
    "-inf",
    "*",
];

/// The value for the size of test that is running: `full` if `KEYPACT_FULL_TESTS=1` is set.
#[allow(clippy::disallowed_methods, reason = "a test may read its environment")]
pub(crate) fn scale<T>(small: T, full: T) -> T {
    if std::env::var_os("KEYPACT_FULL_TESTS").is_some_and(|value| value == "1") { full } else { small }
}

/// The seeds to run: `KEYPACT_DATA_SEEDS=first..end`, or the first `count`.
#[allow(clippy::disallowed_methods, reason = "a test may read its environment")]
pub(crate) fn seeds(count: u64) -> Range<u64> {
    let Ok(text) = std::env::var("KEYPACT_DATA_SEEDS") else { return 0..count };
    let (first, end) = text.split_once("..").expect("first..end");
    first.parse().expect("a seed")..end.parse().expect("a seed")
}

/// The templates of each section whose heading names `control`, or of all sections.
pub(crate) fn sections(control: Option<Control>) -> Vec<Vec<&'static str>> {
    let sections = concat!(include_str!("workload.txt"), include_str!("field_expiry.txt"))
        .split("\n== ")
        .skip(1)
        .map(str::lines);
    let selected = sections.filter_map(|mut lines| {
        let heading = lines.next()?;
        control.is_none_or(|control| heading.contains(control.tag())).then(|| lines.collect())
    });
    selected.collect()
}

pub(crate) struct Workload {
    random: ChaCha8Rng,
    families: Vec<Vec<&'static str>>,
    /// The family that gets most commands, so that its state grows deep.
    focus: usize,
    /// Whether collections and strings grow enough to be paged.
    large: bool,
    /// Whether to use extreme numbers and short expiry times, which cannot be compared with Redis.
    extreme: bool,
    stream_ms: usize,
}

impl Workload {
    /// Commands of all sections.
    pub(crate) fn new(seed: u64, extreme: bool) -> Workload {
        Workload::of_sections(sections(None), seed, extreme)
    }

    /// Commands of the sections that are compared with `control`.
    pub(crate) fn for_control(control: Control, seed: u64) -> Workload {
        Workload::of_sections(sections(Some(control)), seed, false)
    }

    pub(crate) fn of_sections(families: Vec<Vec<&'static str>>, seed: u64, extreme: bool) -> Workload {
        let (focus, large) = (seed as usize % families.len(), seed as usize / families.len() % 2 == 1);
        Workload { random: ChaCha8Rng::seed_from_u64(seed), families, focus, large, extreme, stream_ms: 0 }
    }

    pub(crate) fn below(&mut self, bound: usize) -> usize {
        self.random.next_u32() as usize % bound
    }

    fn pick<'a>(&mut self, words: &[&'a str]) -> &'a str {
        words[self.below(words.len())]
    }

    pub(crate) fn command(&mut self) -> Vec<String> {
        let family = if self.below(3) > 0 { self.focus } else { self.below(self.families.len()) };
        let index = self.below(self.families[family].len());
        let template = match self.below(300) {
            0..6 if self.extreme => "PEXPIRE %any 1|20|300",
            6..9 if self.extreme => "XADD %stream MAXLEN ~ 5 * f v",
            9 if self.extreme && self.below(4) == 0 => "FLUSHDB [SYNC]",
            _ => self.families[family][index],
        };
        let mut words = Vec::new();
        self.expand(template.trim_start_matches('!'), &mut words);
        if (self.extreme || !template.starts_with('!')) && self.below(6) == 0 {
            self.corrupt(&mut words);
        }
        words
    }

    /// Changes the arguments after the first.
    fn corrupt(&mut self, words: &mut Vec<String>) {
        let (at, junk) = (2 + self.below(words.len()), if self.extreme { &EXTREMES[..] } else { &JUNK });
        let junk = self.pick(junk).to_owned();
        match self.below(4) {
            _ if at >= words.len() => words.push(junk),
            0 => words.truncate(at),
            _ => words[at] = junk,
        }
    }

    fn expand(&mut self, mut rest: &str, out: &mut Vec<String>) {
        while !rest.is_empty() {
            let mut depth = 0;
            let end = rest.find(|c| {
                depth += i32::from("[{".contains(c)) - i32::from("]}".contains(c));
                c == ' ' && depth == 0
            });
            let part = &rest[..end.unwrap_or(rest.len())];
            rest = rest[part.len()..].trim_start();
            let times = match part.bytes().next() {
                None => 0,
                Some(b'[') => self.below(2),
                Some(b'{') if self.large && self.below(4) == 0 && !part.contains("%any") => {
                    1 + self.below(150)
                }
                Some(b'{') => 1 + self.below(4),
                Some(_) => {
                    let word = self.pick(&part.split('|').collect::<Vec<_>>());
                    out.push(self.word(word));
                    0
                }
            };
            (0..times).for_each(|_| self.expand(&part[1..part.len() - 1], out));
        }
    }

    fn word(&mut self, word: &str) -> String {
        let Some(name) = word.strip_prefix('%') else { return word.to_owned() };
        let (members, rare) = (if self.large { 400 } else { 10 }, self.below(12) == 0);
        match name {
            "json" if self.large && rare => format!("[{}0]", "1.5,".repeat(1 << self.below(11))),
            "json" => self
                .pick(&["1", "null", r#""x""#, "[1,[true]]", r#"{"a":[2,"y"],"b":{"a":null}}"#])
                .to_owned(),
            "path" => self
                .pick(&["$", "$", ".", "a", "$.b", "$..a", "$..*", "$.*", "$[-1]", "$..[?(@>1)]"])
                .to_owned(),
            "member" => format!("m{}", self.below(members)),
            "value" if self.large && rare => "v".repeat(1 << self.below(13)),
            "value" => self.pick(&["", "a", "hello", "12", "-3", "1.5", "~~~~", "m1"]).to_owned(),
            "int" if rare => (self.below(600) as i64 - 300).to_string(),
            "int" => (self.below(12) as i64 - 4).to_string(),
            "offset" => self.below(if self.large { 40_000 } else { 70 }).to_string(),
            "score" if rare => self.pick(&["inf", "-inf", "0.1", "1e20", "-2.5e-7", "0x10"]).to_owned(),
            "score" => (self.below(40) as f64 / 4.0 - 3.0).to_string(),
            "bound" => format!("{}{}", self.pick(&["", "("]), self.word("%score")),
            "lex" if self.below(3) == 0 => self.pick(&["-", "+"]).to_owned(),
            "lex" => format!("{}{}", self.pick(&["[", "("]), self.word("%member")),
            "next" => {
                self.stream_ms += usize::from(self.below(4) == 0);
                format!("{}-*", self.stream_ms)
            }
            "id" => {
                format!("{}{}", self.stream_ms.saturating_sub(self.below(8)), self.pick(&["", "-0", "-1"]))
            }
            "longitude" if rare => self.pick(&["179.9", "-179.9"]).to_owned(),
            "longitude" | "latitude" => (self.below(30_000_000) as f64 / 1e6 + 20.0).to_string(),
            _ if name == "any" || self.below(40) == 0 => {
                format!("{}{}", self.pick(&KINDS), 2 - self.below(12) / 11)
            }
            _ => format!("{name}{}", self.below(3)),
        }
    }
}
