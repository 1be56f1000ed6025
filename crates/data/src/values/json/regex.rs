//! The regular expressions of paths, and what they cost.
//!
//! The library simulates an automaton, which takes time for each active state at each character. It reports no sizes, so the size of an
//! automaton is taken to be the lowest limit under which it compiles.

use keypact_resp::ErrorReply;
use regex_lite::RegexBuilder;

use super::node::{Json, Node};
use crate::command::allowance::Allowance;

const BYTES_MAX: usize = 64 << 10;
const STATE_BYTES: usize = 32;
/// The time of one active state at one character.
const STATE_NS: usize = 8;
const PARSED_BYTE_NS: usize = 60;

pub(super) struct Regex {
    automaton: regex_lite::Regex,
    bytes: usize,
    active_states: usize,
}

impl Regex {
    /// Returns `None` if the pattern is invalid or too large.
    pub(super) fn compile(pattern: Node<'_>, allowance: Allowance<'_>) -> Result<Option<Regex>, ErrorReply> {
        let Json::String(pattern) = pattern.value() else { return Ok(None) };
        let Some(pattern) = str::from_utf8(pattern).ok().filter(|text| text.len() <= BYTES_MAX) else {
            return Ok(None);
        };
        let mut bytes = ((pattern.len() + 4) * STATE_BYTES).next_power_of_two().min(BYTES_MAX);
        while bytes <= BYTES_MAX {
            allowance.spend_ns(pattern.len() * PARSED_BYTE_NS + 2 * bytes)?;
            if let Ok(automaton) = RegexBuilder::new(pattern).size_limit(bytes).build() {
                let active_states = active_states(pattern.as_bytes()).min(bytes / STATE_BYTES);
                return Ok(Some(Regex { automaton, bytes, active_states }));
            }
            bytes *= 2;
        }
        Ok(None)
    }

    pub(super) fn pattern_bytes(&self) -> usize {
        self.automaton.as_str().len()
    }

    /// A search has a table with the positions of all groups for each state, although it needs none of them.
    fn table_bytes(&self) -> usize {
        self.bytes * self.automaton.captures_len()
    }

    /// The most that it holds between searches.
    pub(super) fn memory_bytes(&self) -> usize {
        2 * self.bytes + self.table_bytes().min(BYTES_MAX)
    }

    pub(super) fn is_match(&self, text: &[u8], allowance: Allowance<'_>) -> Result<bool, ErrorReply> {
        allowance.spend_ns((text.len() + 1) * self.active_states * STATE_NS)?;
        let Ok(text) = str::from_utf8(text) else { return Ok(false) };
        if self.table_bytes() <= BYTES_MAX {
            return Ok(self.automaton.is_match(text));
        }
        allowance.require_bytes(self.table_bytes())?;
        allowance.spend_ns(self.table_bytes() / 2)?;
        // The table is freed with the clone.
        Ok(self.automaton.clone().is_match(text))
    }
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
