//! Infers each key's version order from the reads, and detects the anomalies that are not cycles.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::{Anomaly, ListOutcome, ListProblem, ListTransaction, MicroOperation, described, shown};
use crate::history::Value;

/// The writers, reads and version order of one key.
#[derive(Debug, Default)]
pub(super) struct Key<'a> {
    /// For each element, its writer, and whether it is that transaction's last append to the key.
    writers: HashMap<&'a Value, (usize, bool)>,
    /// The longest list read, with its reader. It defines the version order.
    longest: Option<(usize, &'a [Value])>,
    /// Each element's index in the longest list.
    places: HashMap<&'a Value, usize>,
    /// The external reads: each reader, and its list without its own earlier appends.
    reads: Vec<(usize, &'a [Value])>,
    /// Reads that end with the reader's own appends, which can extend the version order.
    own_reads: Vec<(usize, &'a [Value])>,
}

/// A transaction's view of one key: the external prefix that it read, if any, and its own appends.
type Own<'a> = (Option<&'a [Value]>, Vec<&'a Value>);

/// The version orders of all keys, and the set of transactions that took effect.
#[derive(Debug)]
pub(super) struct Versions<'a> {
    keys: BTreeMap<&'a Arc<str>, Key<'a>>,
    /// For each transaction, whether it committed, or has an unknown outcome but was observed by a read.
    pub(super) applied: Vec<bool>,
}

impl<'a> Versions<'a> {
    pub(super) fn new(
        transactions: &'a [ListTransaction],
        anomalies: &mut Vec<Anomaly>,
    ) -> Result<Versions<'a>, ListProblem> {
        let applied = transactions.iter().map(|t| t.outcome == ListOutcome::Committed).collect();
        let mut versions = Versions { keys: BTreeMap::new(), applied };
        for (index, transaction) in transactions.iter().enumerate() {
            versions.take_writes(index, transaction, transactions)?;
        }
        for (index, transaction) in transactions.iter().enumerate() {
            if transaction.outcome == ListOutcome::Committed {
                versions.take_reads(index, transaction, anomalies);
            }
        }
        versions.check_reads(transactions, anomalies);
        Ok(versions)
    }

    pub(super) fn keys(&self) -> usize {
        self.keys.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&'a Arc<str>, &Key<'a>)> {
        self.keys.iter().map(|(key, versions)| (*key, versions))
    }

    fn take_writes(
        &mut self,
        index: usize,
        transaction: &'a ListTransaction,
        transactions: &[ListTransaction],
    ) -> Result<(), ListProblem> {
        let mut last: BTreeMap<&Arc<str>, &Value> = BTreeMap::new();
        for operation in &transaction.operations {
            let MicroOperation::Append { key, element } = operation else {
                if let MicroOperation::Read { key, .. } = operation {
                    self.keys.entry(key).or_default();
                }
                continue;
            };
            let of_key = self.keys.entry(key).or_default();
            if let Some((other, _)) = of_key.writers.insert(element, (index, true)) {
                let line = |at: usize| transactions[at].invoked.line;
                let lines = (line(other), line(index));
                return Err(ListProblem { key: key.to_string(), element: element.to_string(), lines });
            }
            if let Some(before) = last.insert(key, element) {
                of_key.writers.insert(before, (index, false));
            }
        }
        Ok(())
    }

    /// Checks a transaction's internal consistency, and records its external reads.
    fn take_reads(&mut self, index: usize, transaction: &'a ListTransaction, anomalies: &mut Vec<Anomaly>) {
        // The transaction's view of each key so far.
        let mut own: BTreeMap<&Arc<str>, Own<'a>> = BTreeMap::new();
        for operation in &transaction.operations {
            let (key, list) = match operation {
                MicroOperation::Append { key, element } => {
                    own.entry(key).or_default().1.push(element);
                    continue;
                }
                MicroOperation::Read { list: None, .. } => continue,
                MicroOperation::Read { key, list: Some(list) } => (key, list.as_slice()),
            };
            let (seen, appended) = own.entry(key).or_default();
            let outside = list.len().saturating_sub(appended.len());
            let ends_right =
                list.len() >= appended.len() && list[outside..].iter().eq(appended.iter().copied());
            let begins_right = seen.is_none_or(|seen| list[..outside] == *seen);
            if ends_right && begins_right {
                *seen = Some(&list[..outside]);
                if !appended.is_empty() {
                    self.keys.entry(key).or_default().own_reads.push((index, list));
                }
                continue;
            }
            let text = format!(
                "{}\n  read {key} as {}, which contradicts its own reads or appends",
                described(index, transaction),
                shown(list)
            );
            anomalies.push(Anomaly { name: "internal", transactions: vec![index], cycle: Vec::new(), text });
            *seen = Some(if ends_right { &list[..outside] } else { list });
        }
        for (key, (seen, _)) in own {
            if let Some(seen) = seen {
                let of_key = self.keys.get_mut(key).expect("keys were gathered with the writes");
                of_key.reads.push((index, seen));
                if of_key.longest.is_none_or(|(_, longest)| longest.len() < seen.len()) {
                    of_key.longest = Some((index, seen));
                }
            }
        }
    }

    /// Reports the anomalies visible in the reads alone, then fixes each key's version order.
    fn check_reads(&mut self, transactions: &[ListTransaction], anomalies: &mut Vec<Anomaly>) {
        let applied = &mut self.applied;
        for (key, of_key) in &mut self.keys {
            let mut reporter = Reporter { key, transactions, anomalies, names: Vec::new() };
            let Some((longest_by, longest)) = of_key.longest else { continue };
            for (index, list) in &of_key.reads {
                if !longest.starts_with(list) {
                    let what = format!("{} and {}", shown(longest), shown(list));
                    reporter.report("incompatible-order", &[longest_by, *index], &what);
                }
                reporter.elements(*index, list, of_key, applied);
            }
            let extensions = of_key.own_reads.iter().copied().filter(|(_, list)| list.starts_with(longest));
            of_key.longest = extensions.max_by_key(|(_, list)| list.len()).or(of_key.longest);
            for (place, element) in of_key.order().iter().enumerate() {
                of_key.places.entry(element).or_insert(place);
            }
        }
    }
}

/// Reports each kind of anomaly at most once for a key.
struct Reporter<'t> {
    key: &'t Arc<str>,
    transactions: &'t [ListTransaction],
    anomalies: &'t mut Vec<Anomaly>,
    names: Vec<&'static str>,
}

impl Reporter<'_> {
    fn report(&mut self, name: &'static str, indices: &[usize], what: &str) {
        if self.names.contains(&name) {
            return;
        }
        self.names.push(name);
        let mut text = format!("key {}: {what}", self.key);
        for index in indices {
            text.push_str("\n  ");
            text.push_str(&described(*index, &self.transactions[*index]));
        }
        self.anomalies.push(Anomaly { name, transactions: indices.to_vec(), cycle: Vec::new(), text });
    }

    fn elements(&mut self, index: usize, list: &[Value], of_key: &Key<'_>, applied: &mut [bool]) {
        let mut seen = std::collections::HashSet::new();
        let mut dirty: Option<usize> = None;
        for element in list {
            if !seen.insert(element) {
                self.report(
                    "duplicate-elements",
                    &[index],
                    &format!("{element} occurs twice in {}", shown(list)),
                );
            }
            let Some(&(writer, _)) = of_key.writers.get(element) else {
                self.report("unwritten-read", &[index], &format!("{element} was never appended"));
                continue;
            };
            match self.transactions[writer].outcome {
                ListOutcome::Aborted => {
                    self.report("G1a", &[writer, index], &format!("{element} was not applied, but is read"));
                    dirty = Some(writer);
                }
                _ if writer == index => {
                    let what = format!("{element} was read before the transaction appended it itself");
                    self.report("internal", &[index], &what);
                }
                _ => {
                    applied[writer] = true;
                    if let Some(aborted) = dirty {
                        let what = format!("{element} follows an element that was not applied");
                        self.report("dirty-update", &[aborted, writer, index], &what);
                    }
                }
            }
        }
        if let Some(last) = list.last()
            && let Some(&(writer, false)) = of_key.writers.get(last)
            && writer != index
        {
            self.report(
                "G1b",
                &[writer, index],
                &format!("the list ends with {last}, not the last of its transaction"),
            );
        }
    }
}

impl<'a> Key<'a> {
    /// Returns the version order: the longest list read.
    pub(super) fn order(&self) -> &'a [Value] {
        self.longest.map_or(&[], |(_, list)| list)
    }

    pub(super) fn writer(&self, element: &Value) -> Option<usize> {
        self.writers.get(element).map(|(writer, _)| *writer)
    }

    /// Returns the external reads, as (reader, list).
    pub(super) fn reads(&self) -> &[(usize, &'a [Value])] {
        &self.reads
    }

    /// Returns the elements outside the version order with their writers, sorted for determinism.
    pub(super) fn unread(&self) -> Vec<(&'a Value, usize)> {
        let mut unread: Vec<_> = self
            .writers
            .iter()
            .filter(|(element, _)| !self.places.contains_key(*element))
            .map(|(element, (writer, _))| (*element, *writer))
            .collect();
        unread.sort_unstable();
        unread
    }
}
