//! The search for a linearization: Wing and Gong's algorithm with Lowe's improvements ("Testing for
//! linearizability", 2017), extended for unknown outcomes.
//!
//! A *configuration* is the set of linearized operations and the resulting state. The candidates to come next
//! are the operations invoked before the first return of any unlinearized operation. Wing and Gong try them
//! all, depth first. Lowe keeps the pending events in a linked list, from which an operation is lifted in
//! O(1), and memoizes configurations.
//!
//! Each optimization below is justified by transforming an arbitrary linearization L into one that the search
//! still finds.
//!
//! **Compact configurations.** Let f be the earliest-invoked completed operation that is not linearized.
//! Every linearized operation was invoked before f returned, so a window of bits from f to the last such
//! invocation identifies the set, however long the history is.
//!
//! **Eager reads.** A read-only operation that is possible now is linearized now, with no alternative. If L
//! has it later, it can be moved here: it does not affect the operations it overtakes, and none of them had
//! to precede it.
//!
//! **Unknown operations** may take effect at any point after their invocation, or never. Four rules keep them
//! from multiplying the search by 2^n:
//!
//! 1. One that has no effect at its position can be dropped from L, so it is tried only where it changes the
//!    state.
//! 2. One that is directly followed by a blind write can be dropped, so no blind write is tried after it. The
//!    resulting configuration is still memoized. That is safe, because the blind writes are tried from the
//!    preceding configuration, where they reach the same states with fewer unknown operations, as rule 4
//!    prefers.
//! 3. Equal ones differ only in their invocation times, so L can use them in invocation order.
//! 4. A configuration that used a subset of another's unknown operations, and is otherwise equal, has all of
//!    its continuations. A configuration is skipped if such a subset was already visited.
//!
//! **Equal operations in return order.** Of two equal candidates, the one that returns first goes first, and
//! a completed one precedes an unknown one. Swapping them in L preserves real-time order.
//!
//! **Needed states are kept.** If a remaining completed operation is possible only in the current state, and
//! no remaining operation can restore that state, then the state must not change yet.
//!
//! **Clusters** (after Gibbons and Korach, "Testing shared memories", 1997). A cluster is a write, all
//! operations that need its value, and transitively those that need the new value of a compare-and-set among
//! them, provided that nothing else produces these values. If a whole cluster can come next and the current
//! state is no longer needed, it is linearized with no alternative. Its operations are contiguous in L,
//! because the value cannot change between them, so they can be moved here together. This requires that every
//! remaining operation needs at most one value and writes at most one. Otherwise, as with a failed
//! compare-and-set, which accepts all values but one, the cluster is merely tried first.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

mod budget;
mod facts;
mod pending;

use crate::model::Model;
use facts::{Facts, Remaining};
use pending::Pending;

pub(crate) use budget::{Budget, Exhausted};

/// An unseeded hasher, so that a search takes the same steps on every machine.
pub(crate) type FixedState = foldhash::fast::FixedState;

/// An operation of one key with its real-time interval.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Span<Op> {
    /// The call with its answer.
    pub(crate) op: Op,
    /// Position of the invocation.
    pub(crate) invoked: u64,
    /// Position of the return; `None` if the outcome is unknown.
    pub(crate) returned: Option<u64>,
}

/// The result of a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Found {
    /// A linearization, as indexes into the given spans.
    Linearization(Vec<usize>),
    /// No linearization exists. `at` is the operation with the earliest return that no attempt got past.
    Stuck { at: usize },
    /// A limit was reached first.
    Exhausted(Exhausted),
}

/// Switches for the optimizations in the module documentation, so that tests can compare every combination.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shortcuts {
    pub(crate) eager_reads: bool,
    pub(crate) unknown: bool,
    pub(crate) clusters: bool,
    pub(crate) twins: bool,
}

impl Shortcuts {
    pub(crate) const ALL: Shortcuts =
        Shortcuts { eager_reads: true, unknown: true, clusters: true, twins: true };
}

/// Searches for a linearization. The worst case is exponential in the number of concurrent operations; with
/// little concurrency, the cost is linear in the history's length.
pub(crate) fn search<M: Model>(
    model: &M,
    spans: &[Span<M::Op>],
    shortcuts: Shortcuts,
    budget: &mut Budget,
) -> Found {
    Search::new(model, spans, shortcuts).run(budget)
}

type Words = Box<[u64]>;
const NONE: u32 = u32::MAX;

/// An operation, by its index in `Search::completed` or `Search::unknown`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Item {
    Completed(usize),
    Unknown(usize),
}

/// The alternatives to try when backtracking over a choice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fallback {
    /// The candidates after this one.
    Next,
    /// All candidates, because this choice was only a heuristic.
    All,
    /// None, because the choice was forced.
    Nothing,
}

#[derive(Clone, Copy, Debug)]
struct Frame {
    item: Item,
    fallback: Fallback,
    state_before: u32,
}

/// The next candidate of a configuration to try. Completed operations come before unknown ones.
#[derive(Clone, Copy, Debug)]
enum Cursor {
    Completed(u32),
    Unknown(usize),
}

struct Search<'a, M: Model> {
    model: &'a M,
    spans: &'a [Span<M::Op>],
    shortcuts: Shortcuts,
    /// The completed operations, as indexes into `spans` in invocation order.
    completed: Vec<usize>,
    unknown: Vec<usize>,
    /// For each unknown operation, the preceding equal one, if any.
    twin: Vec<Option<usize>>,
    /// For each completed operation, the number of completed operations invoked before it returned.
    reach: Vec<usize>,
    facts: Vec<Facts>,
    /// The completed operations, grouped into classes of equal ones, each in return order.
    classes: Vec<Vec<usize>>,
    remaining: Remaining,
    pending: Pending,
    linearized: Vec<u64>,
    used: Vec<u64>,
    unlinearized: usize,
    states: Vec<M::State>,
    state_numbers: HashMap<M::State, u32, FixedState>,
    state: u32,
    seen: HashMap<Words, Vec<Words>, FixedState>,
    memory_bytes: usize,
    stack: Vec<Frame>,
    stuck_at: Option<usize>,
}

fn bit(words: &[u64], index: usize) -> bool {
    words[index / 64] >> (index % 64) & 1 == 1
}

fn flip(words: &mut [u64], index: usize) {
    words[index / 64] ^= 1 << (index % 64);
}

fn subset(small: &[u64], large: &[u64]) -> bool {
    small.iter().zip(large).all(|(small, large)| small & !large == 0)
}

impl<'a, M: Model> Search<'a, M> {
    fn new(model: &'a M, spans: &'a [Span<M::Op>], shortcuts: Shortcuts) -> Search<'a, M> {
        let mut order: Vec<usize> = (0..spans.len()).collect();
        order.sort_by_key(|&index| spans[index].invoked);
        let (completed, unknown): (Vec<usize>, Vec<usize>) =
            order.into_iter().partition(|&index| spans[index].returned.is_some());
        let mut events = Vec::with_capacity(completed.len() * 2);
        let invocations: Vec<u64> = completed.iter().map(|&index| spans[index].invoked).collect();
        let mut reach = Vec::with_capacity(completed.len());
        for (number, &index) in completed.iter().enumerate() {
            let returned = spans[index].returned.expect("completed operations have returned");
            assert!(spans[index].invoked < returned, "nothing returns before it is invoked");
            events.push((spans[index].invoked, 2 * number as u32));
            events.push((returned, 2 * number as u32 + 1));
            reach.push(invocations.partition_point(|&invoked| invoked < returned));
        }
        let mut latest: HashMap<&M::Op, usize, FixedState> = HashMap::default();
        let twin = unknown.iter().enumerate().map(|(number, &index)| latest.insert(&spans[index].op, number));
        let twin = twin.collect();
        let initial = model.initial();
        let mut search = Search {
            model,
            spans,
            shortcuts,
            twin,
            reach,
            pending: Pending::new(events),
            linearized: vec![0; completed.len().div_ceil(64)],
            used: vec![0; unknown.len().div_ceil(64)],
            unlinearized: completed.len(),
            facts: Vec::new(),
            classes: Vec::new(),
            remaining: Remaining::default(),
            states: vec![initial.clone()],
            state_numbers: HashMap::from_iter([(initial, 0)]),
            state: 0,
            seen: HashMap::default(),
            memory_bytes: 0,
            stack: Vec::new(),
            stuck_at: None,
            completed,
            unknown,
        };
        search.precompute();
        search
    }

    /// Precomputes each operation's facts, the initial counts of remaining operations, and the classes.
    fn precompute(&mut self) {
        let mut classes: HashMap<&M::Op, u32, FixedState> = HashMap::default();
        for span in self.spans {
            let class = classes.len() as u32;
            let class = *classes.entry(&span.op).or_insert(class);
            let facts = Facts::of(self.model, &span.op, class, |state| self.number(state));
            self.facts.push(facts);
        }
        self.remaining = Remaining::of(
            self.states.len(),
            self.spans.iter().map(|span| span.returned.is_some()),
            &self.facts,
        );
        let mut by_class = vec![Vec::new(); classes.len()];
        for (number, &index) in self.completed.iter().enumerate() {
            by_class[self.facts[index].class as usize].push(number);
        }
        for class in &mut by_class {
            class.sort_by_key(|&number| self.spans[self.completed[number]].returned);
        }
        self.classes = by_class;
    }

    fn index(&self, item: Item) -> usize {
        match item {
            Item::Completed(number) => self.completed[number],
            Item::Unknown(number) => self.unknown[number],
        }
    }

    fn run(mut self, budget: &mut Budget) -> Found {
        if let Err(why) = budget.check_deadline() {
            return Found::Exhausted(why);
        }
        loop {
            // Enter the configuration. If it was already visited, backtrack immediately.
            let mut cursor = match self.arrive(budget) {
                Err(why) => return Found::Exhausted(why),
                Ok(_) if self.unlinearized == 0 => return Found::Linearization(self.order()),
                Ok(true) => match self.prefer_cluster(budget) {
                    Err(why) => return Found::Exhausted(why),
                    Ok(true) => continue,
                    Ok(false) => Some(Cursor::Completed(self.pending.first())),
                },
                Ok(false) => None,
            };
            loop {
                if let Some(from) = cursor {
                    match self.choose(from, budget) {
                        Err(why) => return Found::Exhausted(why),
                        Ok(true) => break,
                        Ok(false) => self.remember_stuck(),
                    }
                }
                cursor = self.backtrack();
                if cursor.is_none() {
                    let at = self.stuck_at.expect("a search that fails was stuck somewhere");
                    return Found::Stuck { at: self.completed[at] };
                }
            }
        }
    }

    /// Makes all forced moves, then returns whether the resulting configuration is new.
    fn arrive(&mut self, budget: &mut Budget) -> Result<bool, Exhausted> {
        loop {
            self.take_reads(budget)?;
            let cluster = self.shortcuts.clusters && self.remaining.only_single_values();
            if !(cluster && self.unlinearized > 0 && self.close_cluster(Fallback::Nothing, budget)?) {
                break;
            }
        }
        if self.unlinearized == 0 {
            return Ok(true);
        }
        let new = self.remember();
        if self.memory_bytes > budget.memory_bytes { Err(Exhausted::Memory) } else { Ok(new) }
    }

    fn take_reads(&mut self, budget: &mut Budget) -> Result<(), Exhausted> {
        if !self.shortcuts.eager_reads {
            return Ok(());
        }
        let mut node = self.pending.first();
        while node != NONE && node.is_multiple_of(2) {
            let number = node as usize / 2;
            let index = self.completed[number];
            let after = self.pending.next[node as usize];
            if self.facts[index].read_only {
                budget.step()?;
                let state = &self.states[self.state as usize];
                if let Some(next) = self.model.step(state, &self.spans[index].op) {
                    assert!(next == *state, "a read-only operation changes nothing");
                    self.push(Item::Completed(number), Fallback::Nothing, self.state);
                    // Its return may have bounded the candidates, so rescan from the start.
                    node = self.pending.first();
                    continue;
                }
            }
            node = after;
        }
        Ok(())
    }

    /// Linearizes the next viable candidate from `cursor`. Returns `false` if none is left.
    fn choose(&mut self, mut cursor: Cursor, budget: &mut Budget) -> Result<bool, Exhausted> {
        let end = self.first_return();
        while let Cursor::Completed(node) = cursor {
            if node == NONE || !node.is_multiple_of(2) {
                cursor = Cursor::Unknown(0);
                break;
            }
            budget.step()?;
            let number = node as usize / 2;
            if !self.has_earlier_twin(self.completed[number], end) && self.take(Item::Completed(number)) {
                return Ok(true);
            }
            cursor = Cursor::Completed(self.pending.next[node as usize]);
        }
        let Cursor::Unknown(first) = cursor else { unreachable!("completed operations were left above") };
        for number in first..self.unknown.len() {
            let index = self.unknown[number];
            if self.spans[index].invoked > end {
                break;
            }
            if bit(&self.used, number) || self.skips_twin(number) {
                continue;
            }
            budget.step()?;
            if !self.has_earlier_twin(index, end) && self.take(Item::Unknown(number)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Linearizes `item` next, unless the model or an optimization rules it out.
    fn take(&mut self, item: Item) -> bool {
        let index = self.index(item);
        let facts = self.facts[index];
        if self.is_after_unknown() && facts.overwrites {
            return false;
        }
        let state = &self.states[self.state as usize];
        let Some(next) = self.model.step(state, &self.spans[index].op) else { return false };
        let changes = next != *state;
        let completed = matches!(item, Item::Completed(_));
        if !changes && !completed {
            return false;
        }
        if self.shortcuts.clusters && changes && self.remaining.needs_without(self.state, &facts, completed) {
            return false;
        }
        let next = self.number(next);
        self.push(item, Fallback::Next, next);
        true
    }

    fn is_after_unknown(&self) -> bool {
        self.shortcuts.unknown
            && self.stack.last().is_some_and(|frame| matches!(frame.item, Item::Unknown(_)))
    }

    /// Returns whether an equal completed operation is also a candidate and returns earlier.
    fn has_earlier_twin(&self, index: usize, end: u64) -> bool {
        if !self.shortcuts.twins {
            return false;
        }
        let class = &self.classes[self.facts[index].class as usize];
        let span = |number: &usize| &self.spans[self.completed[*number]];
        // Every operation that returned before `end` is already linearized.
        let first = class.partition_point(|number| span(number).returned < Some(end));
        let earlier = class[first..].iter().take_while(|number| {
            self.spans[index].returned.is_none_or(|returned| span(number).returned < Some(returned))
        });
        let mut earlier = earlier.filter(|&number| !bit(&self.linearized, *number));
        earlier.any(|number| span(number).invoked < end)
    }

    /// Tries a cluster first when it cannot be forced. Returns `false` if there is none.
    fn prefer_cluster(&mut self, budget: &mut Budget) -> Result<bool, Exhausted> {
        if !self.shortcuts.clusters || self.remaining.only_single_values() {
            return Ok(false);
        }
        self.close_cluster(Fallback::All, budget)
    }

    /// Linearizes a cluster next, if there is one. With `Fallback::All`, only its initial write is pushed,
    /// and the normal search finds the rest.
    fn close_cluster(&mut self, fallback: Fallback, budget: &mut Budget) -> Result<bool, Exhausted> {
        if self.is_after_unknown() || !self.remaining.is_unneeded(self.state) {
            return Ok(false);
        }
        let end = self.first_return();
        let mut begins = Vec::new();
        let mut node = self.pending.first();
        while node.is_multiple_of(2) {
            begins.push(Item::Completed(node as usize / 2));
            node = self.pending.next[node as usize];
        }
        let unknown = self.unknown.iter().take_while(|&&index| self.spans[index].invoked < end).enumerate();
        let unused = unknown.filter(|(number, _)| !bit(&self.used, *number));
        begins.extend(unused.map(|(number, _)| Item::Unknown(number)));
        for item in begins {
            budget.step()?;
            let facts = self.facts[self.index(item)];
            let Some(leaves) = facts.leaves.filter(|_| facts.overwrites) else { continue };
            let wanted = matches!(item, Item::Completed(_)) || self.remaining.is_needed(leaves);
            if !wanted || !self.remaining.has_one_writer(leaves) {
                continue;
            }
            let (mark, state) = (self.stack.len(), self.state);
            self.push(item, Fallback::Nothing, leaves);
            let closed = self.close(budget)?;
            if !closed || fallback == Fallback::All {
                while self.stack.len() > mark {
                    self.pop();
                }
                assert!(self.state == state, "undoing the cluster restores the state");
            }
            if closed && fallback == Fallback::All {
                self.push(item, Fallback::All, leaves);
            }
            if closed {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Linearizes the operations that need the current state, following chains of compare-and-sets. Returns
    /// whether it reached a state that no remaining operation needs.
    fn close(&mut self, budget: &mut Budget) -> Result<bool, Exhausted> {
        loop {
            self.take_reads(budget)?;
            if self.remaining.is_unneeded(self.state) {
                return Ok(true);
            }
            let mut node = self.pending.first();
            let mut only = None;
            while node != NONE && node.is_multiple_of(2) {
                budget.step()?;
                let facts = self.facts[self.completed[node as usize / 2]];
                if facts.needs == Some(self.state) {
                    only = facts.leaves.map(|leaves| (node as usize / 2, leaves));
                    break;
                }
                node = self.pending.next[node as usize];
            }
            match only {
                Some((number, leaves))
                    if self.remaining.is_needed_once(self.state) && self.remaining.has_one_writer(leaves) =>
                {
                    self.push(Item::Completed(number), Fallback::Nothing, leaves);
                }
                _ => return Ok(false),
            }
        }
    }

    fn skips_twin(&self, number: usize) -> bool {
        self.shortcuts.unknown && self.twin[number].is_some_and(|twin| !bit(&self.used, twin))
    }

    /// Returns the position of the earliest return among the unlinearized operations.
    fn first_return(&self) -> u64 {
        let returning = self.first_returning();
        self.spans[self.completed[returning]].returned.expect("completed operations have returned")
    }

    fn first_returning(&self) -> usize {
        let mut node = self.pending.first();
        while node.is_multiple_of(2) {
            node = self.pending.next[node as usize];
        }
        assert!(node != NONE, "an unlinearized operation has a return");
        node as usize / 2
    }

    fn push(&mut self, item: Item, fallback: Fallback, next_state: u32) {
        self.remaining.take(&self.facts[self.index(item)], matches!(item, Item::Completed(_)));
        match item {
            Item::Completed(number) => {
                assert!(!bit(&self.linearized, number), "an operation is linearized once");
                flip(&mut self.linearized, number);
                self.pending.lift(number);
                self.unlinearized -= 1;
            }
            Item::Unknown(number) => {
                assert!(!bit(&self.used, number), "an operation is linearized once");
                flip(&mut self.used, number);
            }
        }
        self.stack.push(Frame { item, fallback, state_before: self.state });
        self.state = next_state;
    }

    fn pop(&mut self) -> Option<Frame> {
        let frame = self.stack.pop()?;
        self.state = frame.state_before;
        match frame.item {
            Item::Completed(number) => {
                flip(&mut self.linearized, number);
                self.pending.unlift(number);
                self.unlinearized += 1;
            }
            Item::Unknown(number) => flip(&mut self.used, number),
        }
        self.remaining
            .put_back(&self.facts[self.index(frame.item)], matches!(frame.item, Item::Completed(_)));
        Some(frame)
    }

    /// Backtracks to the latest choice that has alternatives, and returns where to resume. `None` means that
    /// the search is exhausted.
    fn backtrack(&mut self) -> Option<Cursor> {
        loop {
            let frame = self.pop()?;
            match (frame.fallback, frame.item) {
                (Fallback::Nothing, _) => {}
                (Fallback::All, _) => return Some(Cursor::Completed(self.pending.first())),
                (Fallback::Next, Item::Completed(number)) => {
                    return Some(Cursor::Completed(self.pending.next[2 * number]));
                }
                (Fallback::Next, Item::Unknown(number)) => return Some(Cursor::Unknown(number + 1)),
            }
        }
    }

    /// Interns `state` and returns its number.
    fn number(&mut self, state: M::State) -> u32 {
        let fresh = u32::try_from(self.states.len()).expect("memory ends before 2^32 states");
        match self.state_numbers.entry(state) {
            Entry::Occupied(known) => *known.get(),
            Entry::Vacant(vacant) => {
                self.memory_bytes += 64 + self.model.state_bytes(vacant.key());
                self.states.push(vacant.key().clone());
                *vacant.insert(fresh)
            }
        }
    }

    /// Memoizes the current configuration. Returns `false` if it, or one that dominates it, was already
    /// visited.
    fn remember(&mut self) -> bool {
        let first = self.pending.first() as usize / 2;
        let window = first / 64..self.reach[first].div_ceil(64);
        assert!(
            self.linearized.get(window.end).is_none_or(|&word| word == 0),
            "the window covers all linearized operations"
        );
        let mut key = Vec::with_capacity(window.len() + 1);
        key.push(u64::from(self.state) << 32 | first as u64);
        key.extend_from_slice(&self.linearized[window]);
        let used: Words = self.used.as_slice().into();
        let exact = !self.shortcuts.unknown;
        let bytes = 96 + key.len() * 8;
        match self.seen.entry(key.into()) {
            Entry::Vacant(vacant) => {
                self.memory_bytes += bytes + 16 + used.len() * 8;
                vacant.insert(vec![used]);
                true
            }
            Entry::Occupied(mut known) => {
                let sets = known.get_mut();
                if sets.iter().any(|set| if exact { *set == used } else { subset(set, &used) }) {
                    return false;
                }
                self.memory_bytes += 16 + used.len() * 8;
                sets.push(used);
                true
            }
        }
    }

    fn remember_stuck(&mut self) {
        let at = self.first_returning();
        let position = |number: usize| self.spans[self.completed[number]].returned;
        if self.stuck_at.is_none_or(|best| position(best) < position(at)) {
            self.stuck_at = Some(at);
        }
    }

    fn order(&self) -> Vec<usize> {
        self.stack.iter().map(|frame| self.index(frame.item)).collect()
    }
}

/// Verifies a linearization independently of the search: it respects real time, contains every completed
/// operation, and is legal in the model.
pub(crate) fn assert_linearization<M: Model>(model: &M, spans: &[Span<M::Op>], order: &[usize]) {
    let mut state = model.initial();
    let mut taken = vec![false; spans.len()];
    let mut latest_invoked = 0;
    for &index in order {
        let span = &spans[index];
        assert!(!std::mem::replace(&mut taken[index], true), "an operation takes effect once");
        // An operation that returned before one of its predecessors was invoked would be out of order.
        assert!(span.returned.is_none_or(|returned| returned > latest_invoked), "real time is respected");
        latest_invoked = latest_invoked.max(span.invoked);
        state = model.step(&state, &span.op).expect("the model allows each step");
    }
    let all = spans.iter().zip(&taken).all(|(span, taken)| *taken || span.returned.is_none());
    assert!(all, "every completed operation takes effect");
}
