//! Makes single arguments from the rules in `grammar.txt` and `words.txt`.

use std::collections::BTreeMap;
use std::sync::LazyLock;

/// Below this depth, a rule takes its first alternative, which does not recurse.
const DEPTH_MAX: usize = 10;
/// A repetition ends once its text has this size.
pub const BYTES_MAX: usize = 200_000;

static RULES: LazyLock<BTreeMap<&str, Vec<&str>>> = LazyLock::new(|| {
    let mut rules = BTreeMap::<_, Vec<_>>::new();
    let lines = concat!(include_str!("grammar.txt"), include_str!("words.txt")).lines();
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (names, alternatives) = line.split_once(": ").expect("a rule has a name");
        names.split(' ').for_each(|name| rules.entry(name).or_default().extend(alternatives.split(" | ")));
    }
    rules
});

/// The rest of the fuzzer's input. Once it is exhausted, every choice is the first.
#[derive(Clone, Copy)]
pub struct Choices<'a> {
    rest: &'a [u8],
    /// The number of the current repetition.
    round: usize,
}

impl<'a> Choices<'a> {
    pub fn new(input: &'a [u8]) -> Choices<'a> {
        Choices { rest: input, round: 0 }
    }

    pub fn is_exhausted(&self) -> bool {
        self.rest.is_empty()
    }

    fn take(&mut self, count: usize) -> &'a [u8] {
        self.rest.split_off(..count.min(self.rest.len())).unwrap_or_default()
    }

    pub fn below(&mut self, bound: usize) -> usize {
        let bytes = self.take(usize::from(bound > 1) + usize::from(bound > 256));
        bytes.iter().fold(0, |number, byte| number << 8 | usize::from(*byte)) % bound
    }

    /// Mutations favour the bytes 0 and 255, so neither means true.
    pub fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == count / 2
    }

    pub fn pick<'i, T>(&mut self, items: &'i [T]) -> &'i T {
        &items[self.below(items.len())]
    }

    /// Calls `step` with the number of each round, while it returns true. Mostly there are a few rounds. Otherwise there are up to 16,384,
    /// which all make the same choices, so that a short input can describe a large value.
    pub fn repeat(&mut self, mut step: impl FnMut(&mut Self, usize) -> bool) {
        let is_long = self.one_in(16);
        let count = if is_long { 8 << self.below(12) } else { 1 + self.below(3) };
        let start = *self;
        for round in 0..count {
            if is_long {
                *self = Choices { round, ..start };
            }
            if !step(self, round) {
                break;
            }
        }
        self.round = start.round;
    }

    /// An argument by the rule of this name, or by the rule `other`.
    pub fn argument(&mut self, name: &str) -> Vec<u8> {
        let mut out = Vec::new();
        self.rule(if RULES.contains_key(name) { name } else { "other" }, 0, &mut out);
        out
    }

    fn rule(&mut self, name: &str, depth: usize, out: &mut Vec<u8>) {
        match name {
            "empty" => {}
            "round" => out.extend(self.round.to_string().bytes()),
            "byte" => out.extend(self.take(1)),
            "small" => out.extend(self.below(256).to_string().bytes()),
            _ if depth > DEPTH_MAX => self.alternative(RULES[name][0], depth, out),
            _ => {
                let text = self.pick(&RULES[name]);
                self.alternative(text, depth, out);
            }
        }
    }

    fn alternative(&mut self, text: &str, depth: usize, out: &mut Vec<u8>) {
        for (index, part) in text.split('`').enumerate() {
            match part.split_once('*') {
                _ if index % 2 == 0 => out.extend(part.bytes()),
                None => self.rule(part, depth + 1, out),
                Some((name, separator)) => self.repeat(|choices, round| {
                    out.extend(separator.bytes().filter(|_| round > 0));
                    let before = out.len();
                    choices.rule(name, depth + 1, out);
                    (before + 1..BYTES_MAX).contains(&out.len())
                }),
            }
        }
    }
}
