//! The dependency graph of the transactions that took effect.

use std::sync::Arc;

use super::versions::{Key, Versions};
use super::{ListOutcome, ListTransaction};
use crate::history::Value;

/// The kind of dependency that orders a source transaction before a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum EdgeKind {
    /// Write-write: the target appended to a key after the source did.
    Ww,
    /// Write-read: the target read the source's append.
    Wr,
    /// Read-write (anti-dependency): the source read a list without the target's append.
    Rw,
    /// Real time: the source returned before the target was invoked.
    Rt,
}

/// A dependency that orders one transaction before transaction `to`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Edge {
    /// The target transaction's index in the history.
    pub to: usize,
    /// The kind of dependency.
    pub kind: EdgeKind,
    /// The key on which the transactions conflict, or `None` for a real-time edge.
    pub key: Option<Arc<str>>,
    /// The elements that establish the edge: the last one that the source appended or read, and the one that
    /// the target appended or read. `None` for an empty read or a real-time edge.
    pub elements: (Option<Value>, Option<Value>),
}

/// Adjacency lists, indexed by the source transaction.
#[derive(Debug)]
pub(super) struct Graph {
    edges: Vec<Vec<Edge>>,
}

impl Graph {
    pub(super) fn new(transactions: &[ListTransaction], versions: &Versions<'_>) -> Graph {
        let mut graph = Graph { edges: vec![Vec::new(); transactions.len()] };
        for (key, of_key) in versions.iter() {
            graph.add_key(key, of_key, &versions.applied);
        }
        graph.add_realtime(transactions, &versions.applied);
        for (from, edges) in graph.edges.iter_mut().enumerate() {
            assert!(edges.iter().all(|edge| edge.to != from), "the graph has no self-loops");
            edges.sort_by_key(|edge| (edge.to, edge.kind));
            edges.dedup_by_key(|edge| (edge.to, edge.kind));
        }
        graph
    }

    pub(super) fn len(&self) -> usize {
        self.edges.iter().map(Vec::len).sum()
    }

    pub(super) fn nodes(&self) -> usize {
        self.edges.len()
    }

    pub(super) fn from(&self, index: usize) -> &[Edge] {
        &self.edges[index]
    }

    fn add(
        &mut self,
        from: usize,
        to: usize,
        kind: EdgeKind,
        key: &Arc<str>,
        elements: (Option<&Value>, Option<&Value>),
    ) {
        if from != to {
            let elements = (elements.0.cloned(), elements.1.cloned());
            self.edges[from].push(Edge { to, kind, key: Some(Arc::clone(key)), elements });
        }
    }

    fn add_key(&mut self, key: &Arc<str>, of_key: &Key<'_>, applied: &[bool]) {
        let order = of_key.order();
        // An unwritten or aborted element is reported as its own anomaly, and adds no edge.
        let writer = |element: &Value| of_key.writer(element).filter(|writer| applied[*writer]);
        for two in order.windows(2) {
            if let (Some(before), Some(after)) = (writer(&two[0]), writer(&two[1])) {
                self.add(before, after, EdgeKind::Ww, key, (Some(&two[0]), Some(&two[1])));
            }
        }
        // A committed element that was never read must follow every element that was.
        let unread: Vec<(&Value, usize)> =
            of_key.unread().into_iter().filter(|(_, writer)| applied[*writer]).collect();
        if let Some(last) = order.last()
            && let Some(before) = writer(last)
        {
            for (element, after) in &unread {
                self.add(before, *after, EdgeKind::Ww, key, (Some(last), Some(element)));
            }
        }
        for (reader, list) in of_key.reads() {
            if !order.starts_with(list) {
                continue;
            }
            let last = list.last();
            if let Some(last) = last
                && let Some(before) = writer(last)
            {
                self.add(before, *reader, EdgeKind::Wr, key, (Some(last), Some(last)));
            }
            match order.get(list.len()) {
                Some(next) => {
                    if let Some(after) = writer(next) {
                        self.add(*reader, after, EdgeKind::Rw, key, (last, Some(next)));
                    }
                }
                None => {
                    for (element, after) in &unread {
                        self.add(*reader, *after, EdgeKind::Rw, key, (last, Some(element)));
                    }
                }
            }
        }
    }

    /// Adds real-time edges, only from the frontier of latest returns. All others follow by transitivity.
    fn add_realtime(&mut self, transactions: &[ListTransaction], applied: &[bool]) {
        let mut events: Vec<(u64, bool, usize)> = Vec::new();
        for (index, transaction) in transactions.iter().enumerate().filter(|(index, _)| applied[*index]) {
            events.push((transaction.invoked.position, false, index));
            if let Some(returned) = transaction.returned
                && transaction.outcome == ListOutcome::Committed
            {
                events.push((returned.position, true, index));
            }
        }
        events.sort_unstable();
        let mut last: Vec<usize> = Vec::new();
        let mut before: Vec<Vec<usize>> = vec![Vec::new(); transactions.len()];
        for (_, returns, index) in events {
            if returns {
                last.retain(|earlier| before[index].binary_search(earlier).is_err());
                last.push(index);
            } else {
                for earlier in &last {
                    let edge = Edge { to: index, kind: EdgeKind::Rt, key: None, elements: (None, None) };
                    self.edges[*earlier].push(edge);
                }
                before[index] = last.clone();
                before[index].sort_unstable();
            }
        }
    }
}
