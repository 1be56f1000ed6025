//! Histories of client operations, in real-time order.
//!
//! A history is a sequence of *events*. A *process*, which is a client with one request at a time, invokes a
//! call and later returns from it with an [`Outcome`]. [`Recorder`] pairs the events into [`Operation`]s and
//! rejects sequences that no set of clients could produce.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use crate::error::Problem;

/// The value of a key or register.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Value {
    /// No value: the key does not exist, or the register was never written.
    #[default]
    Nil,
    /// A 64-bit integer.
    Integer(i64),
    /// A string.
    Text(Arc<str>),
}

impl Value {
    /// Creates a [`Value::Text`] from `text`.
    pub fn text(text: &str) -> Value {
        Value::Text(Arc::from(text))
    }
}

impl fmt::Display for Value {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Nil => out.write_str("nil"),
            Value::Integer(number) => write!(out, "{number}"),
            Value::Text(text) => write!(out, "{text:?}"),
        }
    }
}

/// A request on a single key, register or counter.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Call {
    /// Returns the current value.
    Read,
    /// Replaces the value unconditionally.
    Write(Value),
    /// Appends to the string. A missing key counts as empty.
    Append(Arc<str>),
    /// Removes the key.
    Delete,
    /// Adds this amount, which may be negative, to the number. A missing key counts as 0.
    Add(i64),
    /// Replaces the value and returns the old one.
    GetSet(Value),
    /// Writes the value only if the key does not exist.
    SetIfAbsent(Value),
    /// Writes `new` only if the current value equals `expected`.
    CompareAndSet {
        /// The value required for the write to happen.
        expected: Value,
        /// The value to write.
        new: Value,
    },
}

/// The response to an operation that completed successfully.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Answer {
    /// An acknowledgement without a result. For a read, the value is unknown and unconstrained.
    Nothing,
    /// The value that was read, or that a getset replaced.
    Value(Value),
    /// The length after an append, the result of an increment, or the number of deleted keys.
    Integer(i64),
    /// Whether the condition of a conditional write held.
    Applied(bool),
}

/// How an operation ended.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// The operation took effect exactly once between its invocation and its return, with this answer.
    Ok(Answer),
    /// The operation did not take effect and never will.
    Failed,
    /// The operation may take effect once at any time after its invocation, or never, as after a timeout.
    Unknown,
}

/// The position of an invocation or return in a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moment {
    /// The event's unique index among all events, from 0. It defines the real-time order.
    pub position: u64,
    /// The recorder's timestamp in nanoseconds, if any. Checkers only display it; [`History::merge`] orders
    /// by it.
    pub time_ns: Option<u64>,
    /// The source line from 1, or 0 if the event did not come from a file.
    pub line: u32,
}

/// An invocation paired with its outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The client that issued the operation.
    pub process: u64,
    /// The key operated on. Empty in a history of a single register.
    pub key: Arc<str>,
    /// The request.
    pub call: Call,
    /// The result; [`Outcome::Unknown`] if the operation never returned.
    pub outcome: Outcome,
    /// The invocation event.
    pub invoked: Moment,
    /// The return event, if there was one. For an unknown outcome, it marks when the client gave up.
    pub returned: Option<Moment>,
}

/// A complete history of client operations, as input for the linearizability and durability checks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// The operations, sorted by `invoked.position`.
    pub operations: Vec<Operation>,
    /// Whether the source format writes an unknown read result as nil, as EDN without `:key` does.
    /// Informational: the parser has already turned such reads into [`Answer::Nothing`].
    pub nil_reads_say_nothing: bool,
}

impl History {
    /// Groups the operations by key, in invocation order, omitting failed ones. O(n log n).
    pub fn by_key(&self) -> BTreeMap<Arc<str>, Vec<&Operation>> {
        let mut keys: BTreeMap<Arc<str>, Vec<&Operation>> = BTreeMap::new();
        for operation in &self.operations {
            if operation.outcome != Outcome::Failed {
                keys.entry(Arc::clone(&operation.key)).or_default().push(operation);
            }
        }
        keys
    }

    /// Builds a history from operations that clients recorded separately on a common clock. Events are
    /// ordered by `time_ns`. At equal times invocations precede returns, so that the operations count as
    /// concurrent.
    ///
    /// # Errors
    /// [`Problem::MissingField`] if an event has no timestamp, or any error of [`Recorder`].
    pub fn merge(recorded: Vec<Operation>) -> Result<History, Problem> {
        let mut events = Vec::with_capacity(recorded.len() * 2);
        for (index, operation) in recorded.iter().enumerate() {
            let asked = operation.invoked.time_ns.ok_or(Problem::MissingField("time_ns"))?;
            events.push((asked, false, index));
            if let Some(told) = operation.returned {
                events.push((told.time_ns.ok_or(Problem::MissingField("time_ns"))?, true, index));
            }
        }
        // A process may return and invoke again at the same timestamp. `waiting` defers that invocation until
        // after the return.
        events.sort_unstable_by_key(|&(time, is_return, index)| (time, is_return, index));
        let mut recorder = Recorder::new();
        let mut waiting: BTreeMap<u64, Vec<(u64, usize)>> = BTreeMap::new();
        for (time, is_return, index) in events {
            let operation = &recorded[index];
            if is_return {
                recorder.finish(operation.process, operation.outcome.clone(), Some(time), 0)?;
                for (asked, held) in waiting.remove(&operation.process).unwrap_or_default() {
                    let next = &recorded[held];
                    recorder.invoke(next.process, &next.key, next.call.clone(), Some(asked), 0)?;
                }
            } else if recorder.is_busy(operation.process) {
                waiting.entry(operation.process).or_default().push((time, index));
            } else {
                recorder.invoke(operation.process, &operation.key, operation.call.clone(), Some(time), 0)?;
            }
        }
        match waiting.into_iter().next() {
            Some((process, _)) => Err(Problem::DoubleInvoke { process }),
            None => Ok(recorder.into_history()),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProcessState {
    Idle,
    /// The operation with this index is pending.
    Waiting(usize),
    /// The last operation's outcome is unknown, so the process must not be reused.
    Lost,
}

/// Builds a [`History`] from invocations and returns, which must be recorded in real-time order.
#[derive(Clone, Debug, Default)]
pub struct Recorder {
    operations: Vec<Operation>,
    processes: BTreeMap<u64, ProcessState>,
    events: u64,
    last_time_ns: u64,
}

impl Recorder {
    /// Creates an empty recorder.
    pub fn new() -> Recorder {
        Recorder::default()
    }

    /// Returns the number of invocations and returns recorded so far.
    pub fn events(&self) -> u64 {
        self.events
    }

    /// Returns whether `process` has an operation that has not returned.
    pub fn is_busy(&self, process: u64) -> bool {
        matches!(self.processes.get(&process), Some(ProcessState::Waiting(_)))
    }

    /// Returns the operation of `process` that has not returned, if any.
    pub fn pending(&self, process: u64) -> Option<&Operation> {
        match self.processes.get(&process) {
            Some(&ProcessState::Waiting(index)) => self.operations.get(index),
            _ => None,
        }
    }

    /// Records that `process` invoked `call` on `key`. `time_ns` is an optional timestamp, and `line` a
    /// source line for reports, or 0.
    ///
    /// # Errors
    /// [`Problem::DoubleInvoke`], [`Problem::ProcessReused`] or [`Problem::TimeBackwards`]. Nothing is
    /// recorded.
    pub fn invoke(
        &mut self,
        process: u64,
        key: &str,
        call: Call,
        time_ns: Option<u64>,
        line: u32,
    ) -> Result<(), Problem> {
        match self.processes.get(&process).copied().unwrap_or(ProcessState::Idle) {
            ProcessState::Idle => {}
            ProcessState::Waiting(_) => return Err(Problem::DoubleInvoke { process }),
            ProcessState::Lost => return Err(Problem::ProcessReused { process }),
        }
        let invoked = self.moment(time_ns, line)?;
        self.processes.insert(process, ProcessState::Waiting(self.operations.len()));
        let key = Arc::from(key);
        let outcome = Outcome::Unknown;
        self.operations.push(Operation { process, key, call, outcome, invoked, returned: None });
        Ok(())
    }

    /// Records that the pending operation of `process` returned with `outcome`. After [`Outcome::Unknown`],
    /// the client must continue under a new process number.
    ///
    /// # Errors
    /// [`Problem::ReturnWithoutInvoke`] or [`Problem::TimeBackwards`]. Nothing is recorded.
    pub fn finish(
        &mut self,
        process: u64,
        outcome: Outcome,
        time_ns: Option<u64>,
        line: u32,
    ) -> Result<(), Problem> {
        let Some(&ProcessState::Waiting(index)) = self.processes.get(&process) else {
            return Err(Problem::ReturnWithoutInvoke { process });
        };
        let returned = self.moment(time_ns, line)?;
        let next = if outcome == Outcome::Unknown { ProcessState::Lost } else { ProcessState::Idle };
        self.processes.insert(process, next);
        let operation = &mut self.operations[index];
        assert!(operation.returned.is_none(), "a waiting operation has not returned");
        assert!(operation.invoked.position < returned.position, "event positions increase");
        operation.outcome = outcome;
        operation.returned = Some(returned);
        Ok(())
    }

    /// Returns the history. Operations that have not returned have an unknown outcome.
    pub fn into_history(self) -> History {
        let in_order =
            self.operations.windows(2).all(|two| two[0].invoked.position < two[1].invoked.position);
        assert!(in_order, "operations are recorded as they are invoked");
        History { operations: self.operations, nil_reads_say_nothing: false }
    }

    fn moment(&mut self, time_ns: Option<u64>, line: u32) -> Result<Moment, Problem> {
        if let Some(time) = time_ns {
            if time < self.last_time_ns {
                return Err(Problem::TimeBackwards { before_ns: self.last_time_ns, after_ns: time });
            }
            self.last_time_ns = time;
        }
        let position = self.events;
        self.events += 1;
        Ok(Moment { position, time_ns, line })
    }
}
