//! A Thompson automaton over characters, for a regular expression that `regex-syntax` has parsed.
//!
//! The library's own automata run over bytes, and copy a Unicode class for each repetition. Here `\w{1,64}` has 128 states and one class.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use keypact_resp::ErrorReply;
use regex_automata::util::look::{Look, LookMatcher};
use regex_syntax::hir::{self, Class, Hir, HirKind, Repetition};

use super::STATE_NS;
use crate::command::allowance::Allowance;

const STATES_MAX: usize = 2_048;
/// The ranges of all distinct classes.
const RANGES_MAX: usize = 8_192;
const RANGE_BYTES: usize = 8;

/// They are inclusive, disjoint and sorted.
type Ranges = Arc<[(char, char)]>;
type StateId = u16;

/// Each state names its successors.
enum AutomatonState {
    Character(char, StateId),
    Class(Ranges, StateId),
    Look(Look, StateId),
    Split(StateId, StateId),
    Match,
}

pub(super) struct Automaton {
    states: Vec<AutomatonState>,
    start: StateId,
    range_count: usize,
    /// Whether a match must begin at the start of the text.
    is_anchored: bool,
}

impl Automaton {
    /// Returns `None` if it would be too large.
    pub(super) fn new(expression: &Hir) -> Option<Automaton> {
        let mut compiler = Compiler::default();
        let end = compiler.push(AutomatonState::Match)?;
        let start = compiler.compile(expression, end)?;
        let is_anchored = expression.properties().look_set_prefix().contains(hir::Look::Start);
        Some(Automaton { states: compiler.states, start, range_count: compiler.range_count, is_anchored })
    }

    pub(super) fn state_count(&self) -> usize {
        self.states.len()
    }

    pub(super) fn class_bytes(&self) -> usize {
        self.range_count * RANGE_BYTES
    }

    /// Visits each state at most once for each character.
    pub(super) fn is_match(&self, text: &str, allowance: Allowance<'_>) -> Result<bool, ErrorReply> {
        let looks = LookMatcher::new();
        let mut visited_at = vec![u32::MAX; self.states.len()];
        let mut active = Vec::new();
        let mut advanced = Vec::new();
        let characters = text.char_indices().map(|(at, character)| (at, Some(character)));
        for (at, character) in characters.chain([(text.len(), None)]) {
            if at == 0 || !self.is_anchored {
                active.push(self.start);
            } else if active.is_empty() {
                break;
            }
            let mut visited_count = 0;
            while let Some(id) = active.pop().map(usize::from) {
                if core::mem::replace(&mut visited_at[id], at as u32) == at as u32 {
                    continue;
                }
                visited_count += 1;
                match (&self.states[id], character) {
                    (AutomatonState::Character(wanted, next), Some(found)) if *wanted == found => {
                        advanced.push(*next)
                    }
                    (AutomatonState::Class(ranges, next), Some(found)) if contains(ranges, found) => {
                        advanced.push(*next)
                    }
                    (AutomatonState::Look(look, next), _) if looks.matches(*look, text.as_bytes(), at) => {
                        active.push(*next)
                    }
                    (AutomatonState::Split(first, second), _) => active.extend([*first, *second]),
                    (AutomatonState::Match, _) => return Ok(true),
                    _ => {}
                }
            }
            allowance.spend_ns(visited_count * STATE_NS)?;
            core::mem::swap(&mut active, &mut advanced);
        }
        Ok(false)
    }
}

fn contains(ranges: &[(char, char)], character: char) -> bool {
    let at = ranges.partition_point(|(_, last)| *last < character);
    ranges.get(at).is_some_and(|(first, _)| *first <= character)
}

#[derive(Default)]
struct Compiler {
    states: Vec<AutomatonState>,
    classes: BTreeSet<Ranges>,
    /// Spares a repetition the search in `classes`.
    classes_by_address: BTreeMap<*const Class, Ranges>,
    range_count: usize,
}

impl Compiler {
    fn push(&mut self, state: AutomatonState) -> Option<StateId> {
        let id = self.states.len();
        self.states.push(state);
        (id < STATES_MAX).then_some(id as StateId)
    }

    /// Returns the first state of an expression that continues at `next`. Every expression adds a state, which bounds the repetitions,
    /// and the parser bounds the recursion.
    fn compile(&mut self, expression: &Hir, next: StateId) -> Option<StateId> {
        match expression.kind() {
            HirKind::Empty => self.push(AutomatonState::Split(next, next)),
            HirKind::Literal(literal) => {
                let mut characters = str::from_utf8(&literal.0).ok()?.chars();
                characters
                    .try_rfold(next, |next, character| self.push(AutomatonState::Character(character, next)))
            }
            HirKind::Class(class) => {
                let ranges = self.share(class)?;
                self.push(AutomatonState::Class(ranges, next))
            }
            HirKind::Look(look) => self.push(AutomatonState::Look(Look::from_repr(look.as_repr())?, next)),
            HirKind::Repetition(repetition) => self.repeat(repetition, next),
            // Without a state of their own, repeated groups within groups would take time that no size reflects.
            HirKind::Capture(group) => {
                let first = self.compile(&group.sub, next)?;
                self.push(AutomatonState::Split(first, first))
            }
            HirKind::Concat(parts) => parts.iter().try_rfold(next, |next, part| self.compile(part, next)),
            HirKind::Alternation(branches) => {
                let (first, others) = branches.split_first()?;
                let mut start = self.compile(first, next)?;
                for branch in others {
                    let branch = self.compile(branch, next)?;
                    start = self.push(AutomatonState::Split(start, branch))?;
                }
                Some(start)
            }
        }
    }

    fn repeat(&mut self, repetition: &Repetition, next: StateId) -> Option<StateId> {
        let mut start = next;
        let mut required = repetition.min;
        if let Some(max) = repetition.max {
            for _ in required..max {
                let body = self.compile(&repetition.sub, start)?;
                start = self.push(AutomatonState::Split(body, next))?;
            }
        } else {
            let choice = self.push(AutomatonState::Split(next, next))?;
            let body = self.compile(&repetition.sub, choice)?;
            self.states[usize::from(choice)] = AutomatonState::Split(body, next);
            start = if required == 0 { choice } else { body };
            required = required.saturating_sub(1);
        }
        (0..required).try_fold(start, |next, _| self.compile(&repetition.sub, next))
    }

    fn share(&mut self, class: &Class) -> Option<Ranges> {
        let address = core::ptr::from_ref(class);
        if let Some(ranges) = self.classes_by_address.get(&address) {
            return Some(Arc::clone(ranges));
        }
        let ranges: Ranges = match class {
            Class::Unicode(class) => class.iter().map(|range| (range.start(), range.end())).collect(),
            // The parser allows only ASCII here.
            Class::Bytes(class) => {
                class.iter().map(|range| (range.start().into(), range.end().into())).collect()
            }
        };
        if self.classes.insert(Arc::clone(&ranges)) {
            self.range_count += ranges.len();
        }
        let shared = self.classes.get(&ranges)?;
        self.classes_by_address.insert(address, Arc::clone(shared));
        (self.range_count <= RANGES_MAX).then(|| Arc::clone(shared))
    }
}
