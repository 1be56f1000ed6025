//! The regular expressions of paths, and what they cost.
//!
//! A search simulates an automaton, which takes time for each active state at each character.

mod automaton;
mod syntax;

use keypact_resp::ErrorReply;
use regex_lite::RegexBuilder;

use self::automaton::Automaton;
use super::Rules;
use super::node::{Json, Node};
use crate::arguments::error;
use crate::command::allowance::Allowance;

const BYTES_MAX: usize = 64 << 10;
const STATE_BYTES: usize = 32;
/// The time of one active state at one character.
const STATE_NS: usize = 8;
const PARSED_BYTE_NS: usize = 60;
const TOO_LARGE: ErrorReply = error("the regular expression is too large");

enum Engine {
    /// Under [`Rules::Version4`], only ASCII has cases, digits and words.
    Ascii(regex_lite::Regex),
    Unicode(Automaton),
}

pub(super) struct Regex {
    engine: Engine,
    pattern_bytes: usize,
    /// The size of the states, rounded up to a power of two.
    bytes: usize,
    active_states: usize,
}

impl Regex {
    /// Returns `None` if the pattern is invalid, and under [`Rules::Version4`] also if it is too large.
    pub(super) fn compile(
        pattern: Node<'_>,
        rules: Rules,
        allowance: Allowance<'_>,
    ) -> Result<Option<Regex>, ErrorReply> {
        let Json::String(pattern) = pattern.value() else { return Ok(None) };
        let Ok(pattern) = str::from_utf8(pattern) else { return Ok(None) };
        let compiled = match rules {
            Rules::Version4 => compile_ascii(pattern, allowance)?,
            Rules::Version5 => compile_unicode(pattern, allowance)?,
        };
        Ok(compiled.map(|(engine, bytes)| Regex {
            engine,
            pattern_bytes: pattern.len(),
            bytes,
            active_states: active_states(pattern.as_bytes()).min(bytes / STATE_BYTES),
        }))
    }

    pub(super) fn pattern_bytes(&self) -> usize {
        self.pattern_bytes
    }

    /// The size of the classes, or of the table in which `regex-lite` keeps the positions of all groups for each state.
    fn table_bytes(&self) -> usize {
        match &self.engine {
            Engine::Ascii(automaton) => self.bytes * automaton.captures_len(),
            Engine::Unicode(automaton) => automaton.class_bytes(),
        }
    }

    /// The most that it holds between searches.
    pub(super) fn memory_bytes(&self) -> usize {
        2 * self.bytes + self.table_bytes().min(BYTES_MAX)
    }

    /// Charges for the states that the search really visits, if its engine can count them.
    pub(super) fn is_match_as_counted(
        &self,
        text: &[u8],
        allowance: Allowance<'_>,
    ) -> Result<bool, ErrorReply> {
        let Engine::Unicode(automaton) = &self.engine else { return self.is_match(text, allowance) };
        let Ok(text) = str::from_utf8(text) else { return Ok(false) };
        // A search first clears four bytes for each state.
        allowance.spend_ns(automaton.state_count() / 4)?;
        automaton.is_match(text, allowance)
    }

    /// Charges for the most states that the search could visit. Logged commands depend on that figure.
    pub(super) fn is_match(&self, text: &[u8], allowance: Allowance<'_>) -> Result<bool, ErrorReply> {
        allowance.spend_ns((text.len() + 1) * self.active_states * STATE_NS)?;
        let Ok(text) = str::from_utf8(text) else { return Ok(false) };
        match &self.engine {
            Engine::Unicode(automaton) => automaton.is_match(text, Allowance::UNLIMITED),
            Engine::Ascii(automaton) if self.table_bytes() <= BYTES_MAX => Ok(automaton.is_match(text)),
            Engine::Ascii(automaton) => {
                allowance.require_bytes(self.table_bytes())?;
                allowance.spend_ns(self.table_bytes() / 2)?;
                // The table is freed with the clone.
                Ok(automaton.clone().is_match(text))
            }
        }
    }
}

/// The library reports no sizes, so the size of an automaton is taken to be the lowest limit under which it compiles.
fn compile_ascii(pattern: &str, allowance: Allowance<'_>) -> Result<Option<(Engine, usize)>, ErrorReply> {
    if pattern.len() > BYTES_MAX {
        return Ok(None);
    }
    let mut bytes = ((pattern.len() + 4) * STATE_BYTES).next_power_of_two().min(BYTES_MAX);
    while bytes <= BYTES_MAX {
        allowance.spend_ns(pattern.len() * PARSED_BYTE_NS + 2 * bytes)?;
        if let Ok(automaton) = RegexBuilder::new(pattern).size_limit(bytes).build() {
            return Ok(Some((Engine::Ascii(automaton), bytes)));
        }
        bytes *= 2;
    }
    Ok(None)
}

fn compile_unicode(pattern: &str, allowance: Allowance<'_>) -> Result<Option<(Engine, usize)>, ErrorReply> {
    if pattern.len() > BYTES_MAX {
        return Err(TOO_LARGE);
    }
    let Some(expression) = syntax::parse(pattern, allowance)? else { return Ok(None) };
    let automaton = Automaton::new(&expression).ok_or(TOO_LARGE)?;
    let bytes = (automaton.state_count() * STATE_BYTES).next_power_of_two();
    allowance.spend_ns(2 * bytes).map(|()| Some((Engine::Unicode(automaton), bytes)))
}

/// Bounds the states that are active at once. An operator adds about two. The state after a letter is active only if the text has just had
/// that letter, so only the most frequent one counts. A counted repetition copies states, and so has no such bound.
fn active_states(pattern: &[u8]) -> usize {
    let mut letters = [0; 256];
    let mut operators = 0;
    for byte in pattern {
        match byte {
            b'{' => return usize::MAX,
            _ if br"\.+*?()|[^$".contains(byte) => operators += 1,
            _ => letters[usize::from(byte.to_ascii_lowercase())] += 1,
        }
    }
    // The last term is for the ranges of classes, which are searched one by one.
    3 + 2 * operators + letters.into_iter().max().unwrap_or(0) + pattern.len() / 16
}
