//! Reads `forms.txt`, and draws commands with their arguments and the states of their keys.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use keypact_simulator::Random;

pub(super) static FORMS: LazyLock<Forms> = LazyLock::new(|| Forms::parse(include_str!("forms.txt")));

const TRAITS: [&str; 6] = ["timed", "random", "unordered", "blocks", "waits", "silent"];
const CONTAINERS: [&str; 5] = ["OBJECT", "MEMORY", "XGROUP", "XINFO", "JSON.DEBUG"];
/// A collection with an element of this size leaves its compact encoding.
const LONG_BYTES: usize = 8_200;

/// What a command does with a key. The value is its letter in a form.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(super) enum Role {
    Read = b'r',
    Written = b'w',
    Updated = b'u',
    Metadata = b'm',
    Consumed = b'c',
    Pattern = b'p',
}

impl Role {
    /// Reads a word such as `r:list`.
    fn parse(word: &str) -> Option<(Role, &str)> {
        let roles = [Role::Read, Role::Written, Role::Updated, Role::Metadata, Role::Consumed, Role::Pattern];
        roles.into_iter().find_map(|role| Some((role, word.strip_prefix(role.letter())?.strip_prefix(':')?)))
    }

    pub(super) fn letter(self) -> char {
        char::from(self as u8)
    }

    pub(super) fn may_change(self) -> bool {
        matches!(self, Role::Written | Role::Updated | Role::Consumed)
    }
}

/// The commands that create the key `@`.
#[derive(Clone, Debug)]
pub(super) struct Fixture {
    pub(super) commands: Vec<String>,
    pub(super) last_event: &'static str,
}

impl Fixture {
    pub(super) fn expiring(mut self, command: &str) -> Fixture {
        self.commands.push(command.to_owned());
        Fixture { last_event: "expire", ..self }
    }
}

#[derive(Debug)]
pub(super) struct Operand {
    pub(super) role: Role,
    /// `None` if the key is missing.
    pub(super) fixture: Option<Fixture>,
}

/// One command with all its arguments, but without names for its keys.
#[derive(Debug)]
pub(super) struct Case {
    /// As in the command table.
    pub(super) name: &'static str,
    /// `@0` stands for the first operand.
    pub(super) text: String,
    pub(super) operands: Vec<Operand>,
    /// Whether no form of the command changes a key.
    pub(super) is_read_only: bool,
    /// Whether its last argument was replaced, which mostly makes it invalid.
    pub(super) is_spoiled: bool,
    notes: &'static str,
}

impl Case {
    pub(super) fn has_trait(&self, name: &str) -> bool {
        assert!(TRAITS.contains(&name), "{name} is a trait");
        self.notes.split(' ').any(|note| note == name)
    }

    pub(super) fn has_pattern(&self) -> bool {
        self.operands.iter().any(|operand| operand.role == Role::Pattern)
    }

    /// Whether its second operand is in the other database.
    pub(super) fn spans_databases(&self) -> bool {
        self.text.contains("@database")
    }

    /// The events of which one must tell that an operand has changed, separated by `|`.
    pub(super) fn events(&self, operand: usize) -> &'static str {
        let events = self.notes.split_whitespace().filter(|note| !TRAITS.contains(note));
        events.take(operand + 1).last().unwrap_or(self.name)
    }
}

struct Form {
    command: &'static str,
    arguments: &'static str,
    notes: &'static str,
}

#[derive(Default)]
pub(super) struct Forms {
    by_name: BTreeMap<String, Vec<Form>>,
    placeholders: BTreeMap<&'static str, Vec<&'static str>>,
    /// Each has a type, and the rest of its line.
    fixtures: Vec<(&'static str, &'static str)>,
}

fn first_word(text: &str) -> (&str, &str) {
    text.split_once(' ').expect("more words follow")
}

fn is_read_only(forms: &[Form]) -> bool {
    let words = forms.iter().flat_map(|form| form.arguments.split([' ', '|', '_', '?']));
    !words.filter_map(Role::parse).any(|(role, _)| role.may_change())
}

impl Forms {
    fn parse(text: &'static str) -> Forms {
        let mut forms = Forms::default();
        let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        for (head, rest) in lines.map(first_word) {
            if head.starts_with('%') {
                forms.placeholders.entry(head).or_default().extend(rest.split(' '));
            } else if let Some(kind) = head.strip_prefix('=') {
                forms.fixtures.push((kind, rest));
            } else {
                let (arguments, notes) = rest.split_once(" ; ").unwrap_or((rest, ""));
                for command in head.split('|') {
                    let name = if CONTAINERS.contains(&command) {
                        let (subcommand, _) = first_word(arguments);
                        format!("{command}|{subcommand}")
                    } else {
                        command.to_owned()
                    };
                    let form = Form { command, arguments, notes };
                    forms.by_name.entry(name.to_lowercase()).or_default().push(form);
                }
            }
        }
        forms
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.by_name.contains_key(name)
    }

    /// Makes the choices in one word of a form.
    fn expand(&self, word: &'static str, random: &mut Random, words: &mut Vec<String>) {
        if word.starts_with('?') && random.chance(500_000) {
            return;
        }
        let alternatives: Vec<&str> = word.trim_start_matches('?').split('|').collect();
        let chosen = random.pick(&alternatives);
        for part in chosen.split('_') {
            match part {
                "@long" => words.push("x".repeat(LONG_BYTES)),
                _ if part.starts_with('%') => {
                    let replacement = random.pick(&self.placeholders[part]);
                    self.expand(replacement, random, words);
                }
                _ => words.push(part.to_owned()),
            }
        }
    }

    fn draw_words(&self, text: &'static str, random: &mut Random) -> Vec<String> {
        let mut words = Vec::new();
        for word in text.split(' ') {
            self.expand(word, random, &mut words);
        }
        words
    }

    /// The types `any` and `new` stand for all.
    pub(super) fn draw_fixture(&self, kind: &str, random: &mut Random) -> Fixture {
        let fitting: Vec<_> =
            self.fixtures.iter().filter(|(own, _)| [*own, "any", "new"].contains(&kind)).collect();
        let (_, line) = random.pick(&fitting);
        let (last_event, commands) = first_word(line);
        let commands = commands.split(" ; ").map(|text| self.draw_words(text, random).join(" ")).collect();
        Fixture { commands, last_event }
    }

    /// Unless it `must_fit`, a key may be missing or have another type. One of the type `new` is mostly missing.
    fn draw_operand(&self, role: Role, kind: &str, must_fit: bool, random: &mut Random) -> Operand {
        let is_missing = match kind {
            "new" => must_fit || random.chance(750_000),
            _ => !must_fit && random.chance(140_000),
        };
        let kind = if !must_fit && random.chance(80_000) { "any" } else { kind };
        let mut fixture = self.draw_fixture(kind, random);
        if random.chance(400_000) {
            let deadline_ms = 1_850_000_000_000 + random.below(10_000);
            fixture = fixture.expiring(&format!("PEXPIREAT @ {deadline_ms}"));
        }
        Operand { role, fixture: (!is_missing).then_some(fixture) }
    }

    pub(super) fn draw(&self, name: &'static str, random: &mut Random) -> Case {
        let forms = &self.by_name[name];
        let form = &forms[random.index(forms.len())];
        let mut words = self.draw_words(form.arguments, random);
        let last = words.last_mut().expect("a form has a key");
        let is_spoiled = Role::parse(last).is_none() && !last.starts_with('@') && random.chance(50_000);
        if is_spoiled {
            "e4".clone_into(last);
        }
        let mut operands = Vec::new();
        for word in &mut words {
            if let Some((role, kind)) = Role::parse(word) {
                let must_fit = is_spoiled || (operands.is_empty() && form.notes.contains("waits"));
                operands.push(self.draw_operand(role, kind, must_fit, random));
                *word = format!("@{}", operands.len() - 1);
            }
        }
        if name == "move" {
            operands.push(self.draw_operand(Role::Updated, "new", false, random));
        }
        let text = format!("{} {}", form.command, words.join(" ")).replace("@first", "@0");
        Case { name, text, operands, is_read_only: is_read_only(forms), is_spoiled, notes: form.notes }
    }
}

#[cfg(test)]
mod tests {
    use super::super::ways::CALLS;
    use super::super::{COUNTER_OF, link};
    use super::*;

    #[test]
    fn every_command_with_keys_has_a_form() {
        let others = COUNTER_OF.keys().copied().filter(|name| *name != "watch" && !CALLS.contains(name));
        assert_eq!(others.collect::<Vec<_>>(), FORMS.by_name.keys().collect::<Vec<_>>());
    }

    #[test]
    fn a_form_gives_its_own_command() {
        let mut random = Random::new(1);
        for name in FORMS.by_name.keys().flat_map(|name| [name; 20]) {
            assert_eq!(link::command(&FORMS.draw(name, &mut random).text).spec().name, name);
        }
    }
}
