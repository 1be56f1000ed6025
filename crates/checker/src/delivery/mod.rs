//! Checks broadcast histories for FIFO, causal or total order.
//!
//! A [`DeliveryHistory`] lists each process's broadcasts, deliveries and skips in that process's own order.
//! Events of different processes are related only through messages, never by clocks. The properties follow
//! Hadzilacos & Toueg (1994):
//!
//! | Property | Requirement |
//! |---|---|
//! | `validity` | Delivered messages were broadcast; a correct process eventually delivers its own. |
//! | `no-duplication` | No process delivers a message twice. |
//! | `fifo` | A message is delivered only after its sender's earlier messages. |
//! | `causal` | A message is delivered only after all that its sender had delivered or broadcast before it. |
//! | `total` | All processes' delivery orders are consistent with a single order. |
//! | `agreement` | Every correct process eventually delivers what any process delivered. |
//!
//! "Eventually" is checked only if the history is marked as quiescent ([`DeliveryHistory::comes_to_rest`]). A
//! process is correct unless it is down at the end. Messages that it skipped on joining count as delivered.

mod causes;
mod jsonl;
mod report;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

pub use jsonl::{read_delivery, write_delivery};
pub use report::{DeliveryReport, check_delivery_file};

/// The ordering guarantee to check. Each also includes validity, no duplication and agreement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryOrder {
    /// Each sender's messages are delivered in the order in which it broadcast them.
    Fifo,
    /// FIFO order, and no message is delivered before one that causally precedes it.
    Causal,
    /// All processes deliver messages in one common order. This does not imply FIFO order.
    Total,
}

impl DeliveryOrder {
    /// All orders that can be checked.
    pub const ALL: [DeliveryOrder; 3] = [DeliveryOrder::Fifo, DeliveryOrder::Causal, DeliveryOrder::Total];

    /// Returns the command-line name: `fifo`, `causal` or `total`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            DeliveryOrder::Fifo => "fifo",
            DeliveryOrder::Causal => "causal",
            DeliveryOrder::Total => "total",
        }
    }

    /// Returns the order with this [`name`](Self::name), if any.
    #[must_use]
    pub fn from_name(name: &str) -> Option<DeliveryOrder> {
        DeliveryOrder::ALL.into_iter().find(|order| order.name() == name)
    }
}

/// A message's index, assigned from 0 in the order in which the history first mentions it.
pub type MessageId = usize;

/// An event in one process's local history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryEvent {
    /// The process broadcast this message.
    Broadcast(MessageId),
    /// The process delivered this message.
    Deliver(MessageId),
    /// The process will not deliver the remaining messages among the first `upto` broadcasts of process `of`,
    /// for example because it joined with a snapshot that covers them.
    Skip {
        /// The sender of the skipped messages.
        of: u64,
        /// The length of the skipped prefix of that sender's broadcasts.
        upto: u64,
    },
    /// The process crashed.
    Crash,
    /// The process restarted.
    Start,
}

/// An event with its source line, or 0 if it did not come from a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Located {
    pub(crate) event: DeliveryEvent,
    pub(crate) line: u32,
}

/// Where a message was broadcast.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    pub(crate) process: u64,
    /// The message's sequence number at its sender, from 1.
    pub(crate) number: u64,
    pub(crate) line: u32,
}

/// A history of broadcasts and deliveries, as input for [`check_delivery`].
///
/// Record each process's events in its own order. Every `line` argument is a source line for error messages;
/// pass 0 if there is no file.
#[derive(Clone, Debug, Default)]
pub struct DeliveryHistory {
    pub(crate) names: Vec<String>,
    ids: BTreeMap<String, MessageId>,
    pub(crate) origins: Vec<Option<Origin>>,
    pub(crate) processes: BTreeMap<u64, Vec<Located>>,
    broadcasts: BTreeMap<u64, u64>,
    pub(crate) at_rest: bool,
}

impl DeliveryHistory {
    /// Creates an empty history.
    #[must_use]
    pub fn new() -> DeliveryHistory {
        DeliveryHistory::default()
    }

    fn id(&mut self, name: &str) -> MessageId {
        if let Some(id) = self.ids.get(name) {
            return *id;
        }
        let id = self.names.len();
        self.names.push(name.to_owned());
        self.ids.insert(name.to_owned(), id);
        self.origins.push(None);
        id
    }

    fn push(&mut self, process: u64, event: DeliveryEvent, line: u32) {
        self.processes.entry(process).or_default().push(Located { event, line });
    }

    /// Registers `process` as a participant, so that agreement covers it even if it has no events.
    pub fn process(&mut self, process: u64) {
        self.processes.entry(process).or_default();
    }

    /// Records that `process` broadcast `message`, whose name must be unique.
    ///
    /// # Errors
    /// A description if the name was already broadcast. The history is unchanged.
    pub fn broadcast(&mut self, process: u64, message: &str, line: u32) -> Result<(), String> {
        let id = self.id(message);
        if let Some(before) = self.origins[id] {
            return Err(format!("{message} was broadcast before, by process {}", before.process));
        }
        let number = self.broadcasts.entry(process).or_default();
        *number += 1;
        self.origins[id] = Some(Origin { process, number: *number, line });
        self.push(process, DeliveryEvent::Broadcast(id), line);
        Ok(())
    }

    /// Records that `process` delivered `message`.
    pub fn deliver(&mut self, process: u64, message: &str, line: u32) {
        let id = self.id(message);
        self.push(process, DeliveryEvent::Deliver(id), line);
    }

    /// Records that `process` skipped the first `upto` broadcasts of process `of`, which then count as
    /// delivered.
    pub fn skip(&mut self, process: u64, of: u64, upto: u64, line: u32) {
        self.push(process, DeliveryEvent::Skip { of, upto }, line);
    }

    /// Records that `process` crashed. Unless it restarts, it is exempt from eventual delivery.
    pub fn crash(&mut self, process: u64, line: u32) {
        self.push(process, DeliveryEvent::Crash, line);
    }

    /// Records that `process` restarted, so that it counts as correct again.
    pub fn start(&mut self, process: u64, line: u32) {
        self.push(process, DeliveryEvent::Start, line);
    }

    /// Marks the history as quiescent: nothing is in flight, so an undelivered message never will be
    /// delivered. This enables the checks of eventual delivery.
    pub fn comes_to_rest(&mut self) {
        self.at_rest = true;
    }

    /// Returns the number of distinct messages that were broadcast or delivered.
    #[must_use]
    pub fn messages(&self) -> usize {
        self.names.len()
    }

    /// Returns the total number of delivery events over all processes.
    #[must_use]
    pub fn deliveries(&self) -> usize {
        let is_delivery = |located: &&Located| matches!(located.event, DeliveryEvent::Deliver(_));
        self.processes.values().map(|events| events.iter().filter(is_delivery).count()).sum()
    }

    fn is_correct(&self, process: u64) -> bool {
        let last = self.processes[&process].iter().rev().find_map(|located| match located.event {
            DeliveryEvent::Crash => Some(false),
            DeliveryEvent::Start => Some(true),
            _ => None,
        });
        last.unwrap_or(true)
    }

    fn describe(&self, id: MessageId) -> String {
        match self.origins[id] {
            None => format!("{:?}", self.names[id]),
            Some(origin) => {
                let (number, process) = (origin.number, origin.process);
                format!("{:?} (broadcast {number} of process {process}{})", self.names[id], at(origin.line))
            }
        }
    }
}

fn at(line: u32) -> String {
    if line == 0 { String::new() } else { format!(", line {line}") }
}

/// A violated broadcast property, with its evidence.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct DeliveryViolation {
    /// The property's name: `validity`, `no-duplication`, `fifo`, `causal`, `total` or `agreement`.
    pub property: &'static str,
    /// A readable description of the events that violate it.
    pub witness: String,
}

/// Checks that `history` satisfies `order`, validity and no duplication, and also agreement if it is
/// quiescent. O(events * processes) for FIFO and causal order, and O(events * processes^2) for total order.
///
/// # Errors
/// The first violation found.
pub fn check_delivery(history: &DeliveryHistory, order: DeliveryOrder) -> Result<(), DeliveryViolation> {
    check_each(history)?;
    match order {
        DeliveryOrder::Fifo => check_fifo(history)?,
        DeliveryOrder::Causal => {
            check_fifo(history)?;
            causes::check_causal(history)?;
        }
        DeliveryOrder::Total => check_total(history)?,
    }
    if history.at_rest { check_eventual_delivery(history) } else { Ok(()) }
}

fn violation(property: &'static str, witness: String) -> DeliveryViolation {
    DeliveryViolation { property, witness }
}

/// Checks the safety half of validity, and that nothing is delivered twice.
fn check_each(history: &DeliveryHistory) -> Result<(), DeliveryViolation> {
    for (process, events) in &history.processes {
        let mut first: BTreeMap<MessageId, u32> = BTreeMap::new();
        let mut broadcasts = 0;
        for located in events {
            broadcasts += u64::from(matches!(located.event, DeliveryEvent::Broadcast(_)));
            let DeliveryEvent::Deliver(id) = located.event else { continue };
            let Some(origin) = history.origins[id] else {
                let witness = format!(
                    "process {process} delivers {:?}{}, which was never broadcast",
                    history.names[id],
                    at(located.line)
                );
                return Err(violation("validity", witness));
            };
            if origin.process == *process && origin.number > broadcasts {
                let (message, place) = (history.describe(id), at(located.line));
                let witness = format!("process {process} delivers {message}{place} before it broadcasts it");
                return Err(violation("validity", witness));
            }
            if let Some(before) = first.insert(id, located.line) {
                let (first, again) = (at(before), at(located.line));
                let message = history.describe(id);
                let witness = format!("process {process} delivers {message} twice{first}{again}");
                return Err(violation("no-duplication", witness));
            }
        }
    }
    Ok(())
}

/// For each sender, the highest sequence number that a process has delivered or skipped.
#[derive(Clone, Debug, Default)]
struct Reached(BTreeMap<u64, u64>);

impl Reached {
    fn of(&self, sender: u64) -> u64 {
        self.0.get(&sender).copied().unwrap_or(0)
    }

    fn raise(&mut self, sender: u64, number: u64) {
        let reached = self.0.entry(sender).or_default();
        *reached = (*reached).max(number);
    }
}

fn check_fifo(history: &DeliveryHistory) -> Result<(), DeliveryViolation> {
    for (process, events) in &history.processes {
        let mut reached = Reached::default();
        for located in events {
            match located.event {
                DeliveryEvent::Skip { of, upto } => reached.raise(of, upto),
                DeliveryEvent::Deliver(id) => {
                    let origin = history.origins[id].expect("a delivered message was broadcast");
                    let before = reached.of(origin.process);
                    if origin.number != before + 1 {
                        let (message, place) = (history.describe(id), at(located.line));
                        let sender = origin.process;
                        let witness = format!(
                            "process {process} delivers {message}{place} when it has delivered {before} of process {sender}"
                        );
                        return Err(violation("fifo", witness));
                    }
                    reached.raise(origin.process, origin.number);
                }
                _ => {}
            }
        }
    }
    Ok(())
}

fn deliveries(events: &[Located]) -> impl Iterator<Item = (MessageId, u32)> {
    events.iter().filter_map(|located| match located.event {
        DeliveryEvent::Deliver(id) => Some((id, located.line)),
        _ => None,
    })
}

/// Maps each message that one process delivered to its index in that order and its source line.
type Places = BTreeMap<MessageId, (usize, u32)>;

fn check_total(history: &DeliveryHistory) -> Result<(), DeliveryViolation> {
    let places: Vec<(u64, Places)> = history
        .processes
        .iter()
        .map(|(process, events)| {
            let numbered = deliveries(events).enumerate();
            (*process, numbered.map(|(place, (id, line))| (id, (place, line))).collect())
        })
        .collect();
    for (at_left, (left, _)) in places.iter().enumerate() {
        for (right, places) in &places[at_left + 1..] {
            let mut before: Option<(MessageId, u32, usize, u32)> = None;
            for (id, line) in deliveries(&history.processes[left]) {
                let Some(&(place, right_line)) = places.get(&id) else { continue };
                if let Some((other, other_line, other_place, other_right)) = before
                    && other_place > place
                {
                    let (first, second) = (history.describe(other), history.describe(id));
                    let witness = format!(
                        "process {left} delivers {first}{} before {second}{}; process {right} the other way round{}{}",
                        at(other_line),
                        at(line),
                        at(right_line),
                        at(other_right)
                    );
                    return Err(violation("total", witness));
                }
                before = Some((id, line, place, right_line));
            }
        }
    }
    check_one_order(history)
}

/// Checks by topological sort that all delivery orders fit into one. Three processes can form a cycle even
/// though no two disagree. O(deliveries).
fn check_one_order(history: &DeliveryHistory) -> Result<(), DeliveryViolation> {
    let mut next: Vec<Vec<MessageId>> = vec![Vec::new(); history.names.len()];
    let mut waits_for = vec![0; history.names.len()];
    for events in history.processes.values() {
        let order: Vec<MessageId> = deliveries(events).map(|(id, _)| id).collect();
        for two in order.windows(2) {
            next[two[0]].push(two[1]);
            waits_for[two[1]] += 1;
        }
    }
    let mut ready: Vec<MessageId> = (0..next.len()).filter(|id| waits_for[*id] == 0).collect();
    while let Some(id) = ready.pop() {
        for after in &next[id] {
            waits_for[*after] -= 1;
            if waits_for[*after] == 0 {
                ready.push(*after);
            }
        }
    }
    let Some(stuck) = waits_for.iter().position(|left| *left > 0) else { return Ok(()) };
    // Every remaining message has a remaining predecessor, so walking backwards must reach a cycle.
    let mut path = vec![stuck];
    loop {
        let last = path[path.len() - 1];
        let before = |id: &MessageId| waits_for[*id] > 0 && next[*id].contains(&last);
        let before = (0..next.len()).find(before).expect("a remaining message has a remaining predecessor");
        if let Some(start) = path.iter().position(|id| *id == before) {
            let names: Vec<String> = path[start..].iter().rev().map(|id| history.describe(*id)).collect();
            let witness = format!(
                "in a cycle, each is delivered before the next by some process: {}",
                names.join(", ")
            );
            return Err(violation("total", witness));
        }
        path.push(before);
    }
}

/// Checks eventual delivery in a quiescent history: agreement, and the liveness half of validity.
fn check_eventual_delivery(history: &DeliveryHistory) -> Result<(), DeliveryViolation> {
    let mut delivered_by: BTreeMap<MessageId, u64> = BTreeMap::new();
    for (process, events) in &history.processes {
        for (id, _) in deliveries(events) {
            delivered_by.entry(id).or_insert(*process);
        }
    }
    for (process, events) in &history.processes {
        if !history.is_correct(*process) {
            continue;
        }
        let has: BTreeSet<MessageId> = deliveries(events).map(|(id, _)| id).collect();
        let mut skipped = Reached::default();
        for located in events {
            if let DeliveryEvent::Skip { of, upto } = located.event {
                skipped.raise(of, upto);
            }
        }
        for id in 0..history.names.len() {
            let Some(origin) = history.origins[id] else { continue };
            if has.contains(&id) || origin.number <= skipped.of(origin.process) {
                continue;
            }
            if origin.process == *process {
                let witness = format!("process {process} never delivers its own {}", history.describe(id));
                return Err(violation("validity", witness));
            }
            if let Some(other) = delivered_by.get(&id) {
                let message = history.describe(id);
                let witness = format!("process {other} delivers {message}, process {process} never does");
                return Err(violation("agreement", witness));
            }
        }
    }
    Ok(())
}
