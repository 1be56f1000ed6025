//! Makes commands from the syntax in the command table, which covers every command, and from templates, which succeed more often.

use std::sync::LazyLock;

use keypact_data::table::TABLE;
use keypact_data::{Command, Family, Place, Spec};

use crate::grammar::{BYTES_MAX, Choices};

/// Stands for the number of arguments that the next part makes.
const COUNT: &str = "%#";
/// The least that a node gives a command.
const HEADROOM_BYTES: usize = 64 << 20;

enum Part {
    /// A literal, or `%` and the name of a rule.
    Word(String),
    Sequence(Vec<Part>),
    Choice(Vec<Part>),
    Optional(Box<Part>),
    Repeated(Box<Part>),
}

/// Templates by section. The first is the setup, and the last has the command table.
static SECTIONS: LazyLock<Vec<Vec<Part>>> = LazyLock::new(|| {
    let text = concat!(
        include_str!("templates.txt"),
        include_str!("../../../crates/data/tests/data/workload.txt"),
        include_str!("../../../crates/data/tests/data/field_expiry.txt"),
    );
    let templates = |section: &str| {
        let lines = section.lines().skip(1).filter(|line| !line.starts_with('#'));
        lines.map(|line| parse(line.trim_start_matches('!'), &str::to_owned)).collect()
    };
    let rows = TABLE.iter().filter(|spec| spec.place() == Place::Partition).map(parse_row).collect();
    text.split("\n== ").skip(1).map(templates).chain([rows]).collect()
});

fn parse_row(spec: &Spec) -> Part {
    let key = match spec.family() {
        Family::String | Family::Bitmap => "%str",
        Family::Hash => "%hash",
        Family::List => "%list",
        Family::Set => "%set",
        Family::SortedSet => "%zset",
        Family::Stream => "%stream",
        Family::Json => "%document",
        _ => "%any",
    };
    let translate = |word: &str| match word {
        "key" | "source" | "destination" | "destkey" | "newkey" => key.to_owned(),
        "value" if spec.family() == Family::Json => "%json".to_owned(),
        _ if word.starts_with(|first: char| first.is_ascii_lowercase()) => format!("%{word}"),
        _ => word.to_owned(),
    };
    let syntax = spec.syntax.replace('<', " ( ").replace('>', " ) ");
    parse(&format!("{} {syntax}", spec.name.replace('|', " ").to_uppercase()), &translate)
}

fn parse(line: &str, translate: &dyn Fn(&str) -> String) -> Part {
    let spaced = line.replace('[', " [ ").replace(']', " ] ").replace('{', " ( ").replace('}', " ... ) ");
    parse_group(&mut spaced.split_whitespace(), translate)
}

fn parse_group(tokens: &mut std::str::SplitWhitespace<'_>, translate: &dyn Fn(&str) -> String) -> Part {
    let mut alternatives = Vec::new();
    let mut parts = Vec::new();
    while let Some(token) = tokens.next() {
        match token {
            "]" | ")" => break,
            "[" => parts.push(Part::Optional(Box::new(parse_group(tokens, translate)))),
            "(" => parts.push(parse_group(tokens, translate)),
            "|" => alternatives.push(Part::Sequence(std::mem::take(&mut parts))),
            "..." => parts = vec![Part::Repeated(Box::new(Part::Sequence(parts)))],
            COUNT => parts.push(Part::Word(COUNT.to_owned())),
            _ => parts.push(Part::Choice(token.split('|').map(translate).map(Part::Word).collect())),
        }
    }
    alternatives.push(Part::Sequence(parts));
    Part::Choice(alternatives)
}

#[derive(Default)]
struct Line {
    words: Vec<Vec<u8>>,
    bytes: usize,
}

impl Line {
    fn add(&mut self, part: &Part, choices: &mut Choices<'_>) {
        match part {
            Part::Word(word) => {
                let word =
                    word.strip_prefix('%').map_or_else(|| word.clone().into(), |rule| choices.argument(rule));
                self.bytes += word.len() + 4;
                self.words.push(word);
            }
            Part::Sequence(parts) => self.add_all(parts, choices),
            Part::Choice(parts) => self.add(choices.pick(parts), choices),
            Part::Optional(part) if choices.one_in(3) => self.add(part, choices),
            Part::Optional(_) => {}
            Part::Repeated(part) => choices.repeat(|choices, _| {
                self.bytes += 1;
                self.add(part, choices);
                self.bytes < BYTES_MAX
            }),
        }
    }

    fn add_all(&mut self, parts: &[Part], choices: &mut Choices<'_>) {
        let mut count_at = None;
        for part in parts {
            if matches!(part, Part::Word(word) if word == COUNT) {
                count_at = Some(self.words.len());
                continue;
            }
            self.add(part, choices);
            if let Some(at) = count_at.take() {
                self.words.insert(at, (self.words.len() - at).to_string().into());
            }
        }
    }
}

pub struct Generator<'a> {
    pub choices: Choices<'a>,
    /// The section that gets half of the commands, so that its state grows deep.
    focus: &'static [Part],
}

impl<'a> Generator<'a> {
    pub fn new(input: &'a [u8]) -> Generator<'a> {
        let mut choices = Choices::new(input);
        Generator { focus: &choices.pick(&SECTIONS[1..])[..], choices }
    }

    /// Creates the indexes and their first documents.
    pub fn setup(&mut self) -> Vec<Command> {
        SECTIONS[0].iter().map(|template| expand(template, &mut self.choices).expect("a command")).collect()
    }

    /// Returns `None` if the number of arguments is wrong.
    pub fn command(&mut self) -> Option<Command> {
        command(self.focus, &mut self.choices)
    }

    /// The partition commands of a transaction.
    pub fn commands(&mut self) -> Vec<Command> {
        let mut commands = Vec::new();
        let mut bytes = 0;
        self.choices.repeat(|choices, _| {
            let next = command(self.focus, choices).filter(|next| next.spec().place() == Place::Partition);
            bytes += next.as_ref().map_or(BYTES_MAX, Command::encoded_len);
            commands.extend(next);
            bytes < BYTES_MAX / 16
        });
        let limited = commands.iter_mut().filter(|command| command.returns_values());
        limited.for_each(|command| command.mark_version_5(Some(HEADROOM_BYTES)));
        commands
    }
}

fn command(focus: &[Part], choices: &mut Choices<'_>) -> Option<Command> {
    let section = match choices.below(8) {
        0..4 => focus,
        4 => &SECTIONS[SECTIONS.len() - 1],
        5 => choices.pick(&SECTIONS[1..]),
        _ => choices.pick(&SECTIONS[1..4]),
    };
    expand(choices.pick(section), choices)
}

/// The command has the marks that a node of the current version gives it.
fn expand(template: &Part, choices: &mut Choices<'_>) -> Option<Command> {
    let mut line = Line::default();
    line.add(template, choices);
    let mut command = Command::from_parts(&line.words.iter().map(Vec::as_slice).collect::<Vec<_>>()).ok()?;
    command.set_resp3(choices.one_in(4));
    command.revise();
    if command.may_need_large_values() || command.spec().family() == Family::HyperLogLog {
        command.extend();
    }
    if command.is_changed_in_version_5() {
        command.mark_version_5(Some(HEADROOM_BYTES));
    }
    Some(command)
}
