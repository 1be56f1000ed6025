//! The bookkeeping of questions to other nodes and groups.
//!
//! | type | what it knows |
//! |---|---|
//! | [`Outstanding`], [`Ids`] | which question an answer belongs to |
//! | [`Inquiry`] | whose answers are missing, and for how long they are awaited |
//! | [`Retry`], [`Backoff`] | when to ask again |
//!
//! The caller sends the question and keeps the answers, because each feature has its own messages and its own way to combine them. For
//! example, `PUBLISH` adds up the receivers of all nodes:
//!
//! ```text
//! let id = queries.begin(Query { inquiry: Inquiry::new(peers, now_ns + ANSWER_NS), receivers: 0 });
//! let query = queries.get_mut(id)?;                               // for each answer; a late one matches nothing
//! if query.inquiry.accept(from) { query.receivers += count; }     // a repeated one does not count
//! for query in queries.end_if(|query| query.inquiry.is_complete() || query.inquiry.is_overdue(now_ns)) { reply(query); }
//! ```

use keypact_protocol::NodeId;
use keypact_support::sorted::SortedMap;

/// Consecutive ids, by default from 1 on.
#[derive(Debug, Default)]
pub struct Ids {
    last: u64,
}

impl Ids {
    /// If an answer can outlive the process or the term that asked, derive `base` from the boot id or the term.
    pub fn after(base: u64) -> Ids {
        Ids { last: base }
    }

    pub fn allocate(&mut self) -> u64 {
        self.last = self.last.wrapping_add(1);
        self.last
    }
}

/// The questions that have not ended, in the order of their ids.
#[derive(Debug)]
pub struct Outstanding<T> {
    ids: Ids,
    by_id: SortedMap<u64, T>,
}

impl<T> Default for Outstanding<T> {
    fn default() -> Self {
        Outstanding::after(0)
    }
}

impl<T> Outstanding<T> {
    /// See [`Ids::after`].
    pub fn after(base: u64) -> Self {
        Outstanding { ids: Ids::after(base), by_id: SortedMap::new() }
    }

    /// Returns the id that the answers must carry.
    pub fn begin(&mut self, question: T) -> u64 {
        let id = self.reserve();
        self.insert(id, question);
        id
    }

    /// Returns an id for a question that is sent before it is [inserted](Self::insert), or that may need no answer.
    pub fn reserve(&mut self) -> u64 {
        self.ids.allocate()
    }

    pub fn insert(&mut self, id: u64, question: T) {
        assert!(self.by_id.insert(id, question).is_none(), "an id is used once");
    }

    pub fn get_mut(&mut self, id: u64) -> Option<&mut T> {
        self.by_id.get_mut(&id)
    }

    pub fn end(&mut self, id: u64) -> Option<T> {
        self.by_id.remove(&id)
    }

    /// Ends the questions that pass the test, as the iterator is consumed.
    pub fn end_if(&mut self, mut has_ended: impl FnMut(&mut T) -> bool) -> impl Iterator<Item = T> {
        self.by_id.extract_if(.., move |_, question| has_ended(question)).map(|(_, question)| question)
    }

    pub fn first(&self) -> Option<&T> {
        self.by_id.values().next()
    }

    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }
}

/// Pauses that grow exponentially up to a limit.
#[derive(Clone, Copy, Debug, Default)]
pub struct Backoff {
    pub first_ns: u64,
    /// How much longer each pause is than the one before.
    pub growth_percent: u64,
    /// The limit for the pauses after the first.
    pub max_ns: u64,
}

impl Backoff {
    /// The pause that follows `earlier` others.
    pub fn pause_ns(self, earlier: u32) -> u64 {
        let mut pause_ns = self.first_ns;
        for _ in 0..earlier {
            pause_ns += pause_ns * self.growth_percent / 100;
            if pause_ns >= self.max_ns {
                return self.max_ns;
            }
        }
        pause_ns
    }
}

/// When a question, or a report that may be lost, is sent next. A new one is due at once.
#[derive(Clone, Copy, Debug, Default)]
pub struct Retry {
    due_ns: u64,
    pauses: u32,
}

impl Retry {
    /// A retry at this time, whose backoff starts anew.
    pub fn at(due_ns: u64) -> Retry {
        Retry { due_ns, pauses: 0 }
    }

    pub fn due_ns(self) -> u64 {
        self.due_ns
    }

    pub fn is_due(self, now_ns: u64) -> bool {
        now_ns >= self.due_ns
    }

    /// Returns whether to send now. If so, the next repeat is due after the interval.
    pub fn poll(&mut self, now_ns: u64, interval_ns: u64) -> bool {
        let is_due = self.is_due(now_ns);
        if is_due {
            self.due_ns = now_ns + interval_ns;
        }
        is_due
    }

    /// Begins the next of the growing pauses.
    pub fn back_off(&mut self, now_ns: u64, backoff: Backoff) {
        self.due_ns = now_ns + backoff.pause_ns(self.pauses);
        self.pauses = self.pauses.saturating_add(1);
    }
}

/// One question to several nodes.
#[derive(Debug)]
pub struct Inquiry {
    awaited: Vec<NodeId>,
    pub deadline_ns: u64,
}

impl Inquiry {
    /// `nodes` must be distinct.
    pub fn new(nodes: Vec<NodeId>, deadline_ns: u64) -> Inquiry {
        Inquiry { awaited: nodes, deadline_ns }
    }

    /// Begins an inquiry whose caller decides by itself when to stop waiting.
    pub fn without_deadline(nodes: Vec<NodeId>) -> Inquiry {
        Inquiry::new(nodes, u64::MAX)
    }

    /// The nodes that have yet to answer.
    pub fn awaited(&self) -> &[NodeId] {
        &self.awaited
    }

    /// Notes a node's answer, and returns whether it was awaited. The last awaited node takes its place in the order.
    pub fn accept(&mut self, from: NodeId) -> bool {
        let place = self.awaited.iter().position(|node| *node == from);
        place.map(|place| self.awaited.swap_remove(place)).is_some()
    }

    /// Goes on waiting only for the nodes that pass the test, in their present order.
    pub fn retain(&mut self, is_awaited: impl Fn(NodeId) -> bool) {
        self.awaited.retain(|node| is_awaited(*node));
    }

    pub fn give_up_on(&mut self, node: NodeId) {
        self.retain(|other| other != node);
    }

    pub fn is_complete(&self) -> bool {
        self.awaited.is_empty()
    }

    pub fn is_overdue(&self, now_ns: u64) -> bool {
        now_ns >= self.deadline_ns
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_answer_matches_no_later_question() {
        let mut questions = Outstanding::after(u64::MAX - 1);
        let first = questions.begin("first");
        assert_eq!(questions.end(first), Some("first"));
        assert_eq!([first, questions.begin("second")], [u64::MAX, 0]);
        assert_eq!(questions.end(first), None);
    }

    #[test]
    fn pauses_grow_up_to_their_limit() {
        let mut retry = Retry::default();
        for pause_ns in [10, 15, 22, 30, 30] {
            retry.back_off(100, Backoff { first_ns: 10, growth_percent: 50, max_ns: 30 });
            assert_eq!(retry.due_ns(), 100 + pause_ns);
        }
        assert_eq!([129, 131, 135, 136].map(|now_ns| retry.poll(now_ns, 5)), [false, true, false, true]);
    }

    #[test]
    fn each_awaited_node_counts_once() {
        let mut inquiry = Inquiry::new([1, 2, 3].map(NodeId).into(), 10);
        assert_eq!([1, 1, 4].map(|node| inquiry.accept(NodeId(node))), [true, false, false]);
        inquiry.give_up_on(NodeId(3));
        assert!(!inquiry.accept(NodeId(3)) && !inquiry.is_complete());
        assert_eq!((inquiry.is_overdue(9), inquiry.is_overdue(10)), (false, true));
        assert!(inquiry.accept(NodeId(2)) && inquiry.is_complete());
    }
}
