//! Sequential specifications, against which histories are checked for linearizability.

mod counter;
mod kv;
mod register;
#[cfg(test)]
mod tests;

use std::fmt;
use std::hash::Hash;

use crate::history::{Answer, Call, Value};

pub use counter::{Counter, CounterOp};
pub use kv::{Kv, KvOp};
pub use register::{Register, RegisterOp};

/// The sequential specification of one object. The checker splits a history by key, and applies the model to
/// each key separately.
///
/// The hints [`read_only`](Self::read_only), [`overwrites`](Self::overwrites), [`leaves`](Self::leaves) and
/// [`footprint`](Self::footprint) speed up the search and shrink counterexamples. Their defaults are always
/// safe, but an incorrect override causes wrong verdicts. The tests therefore compare each built-in model
/// with a copy that has no hints.
pub trait Model {
    /// The object's state.
    type State: Clone + Eq + Hash + fmt::Debug + fmt::Display;
    /// A call together with its answer, which may be unknown.
    type Op: Clone + Eq + Hash + fmt::Debug;

    /// Returns the model's name, for reports and error messages.
    fn name(&self) -> &'static str;

    /// Returns the state before the first operation.
    fn initial(&self) -> Self::State;

    /// Converts a call and its answer to an operation of this model. `answer` is `None` if the outcome is
    /// unknown.
    ///
    /// # Errors
    /// A description of the call or answer, if the model does not support it.
    fn operation(&self, call: &Call, answer: Option<&Answer>) -> Result<Self::Op, String>;

    /// Returns the state after applying `op` to `state`, or `None` if `op` could not have produced its answer
    /// in that state.
    fn step(&self, state: &Self::State, op: &Self::Op) -> Option<Self::State>;

    /// Returns the estimated size of a state in bytes, for the memory limit. Override this if states own heap
    /// memory.
    fn state_bytes(&self, _state: &Self::State) -> usize {
        size_of::<Self::State>()
    }

    /// Hint: returns `true` only if the operation never changes a state in which it is possible.
    fn read_only(&self, _op: &Self::Op) -> bool {
        false
    }

    /// Hint: returns `true` only if the operation is a blind write, which is possible in every state and
    /// always produces the same one.
    fn overwrites(&self, _op: &Self::Op) -> bool {
        false
    }

    /// Hint: returns the state that the operation produces whenever it changes anything, or `None` if there
    /// is no single such state.
    fn leaves(&self, _op: &Self::Op) -> Option<Self::State> {
        None
    }

    /// Hint: returns the single values that the operation requires and writes, or [`Footprint::Opaque`].
    fn footprint(&self, _op: &Self::Op) -> Footprint<Self::State> {
        Footprint::Opaque
    }
}

/// The values that an operation requires and writes. The search and [`crate::witness`] use it to group
/// operations by value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Footprint<State> {
    /// The operation depends on at most one value and writes at most one.
    Values {
        /// The only state in which the operation is possible or, if its outcome is unknown, has an effect.
        /// `None` if it is possible in every state.
        needs: Option<State>,
        /// The resulting state, or `None` if the state is unchanged.
        writes: Option<State>,
    },
    /// The operation's dependencies cannot be described by single values. Always safe.
    Opaque,
}

/// A built-in model, selected at run time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ModelKind {
    /// A register with reads and writes.
    Register,
    /// A register with reads, writes and compare-and-set.
    CasRegister,
    /// An integer counter with additions and reads.
    Counter,
    /// Redis-style strings, with get, set, append, delete, add, getset, setnx and compare-and-set.
    Kv,
}

impl ModelKind {
    /// All built-in models.
    pub const ALL: [ModelKind; 4] =
        [ModelKind::Register, ModelKind::CasRegister, ModelKind::Counter, ModelKind::Kv];

    /// Returns the command-line name: `register`, `cas-register`, `counter` or `kv`.
    pub fn name(&self) -> &'static str {
        match self {
            ModelKind::Register => "register",
            ModelKind::CasRegister => "cas-register",
            ModelKind::Counter => "counter",
            ModelKind::Kv => "kv",
        }
    }

    /// Returns the model with this [`name`](Self::name), if any.
    pub fn from_name(name: &str) -> Option<ModelKind> {
        ModelKind::ALL.into_iter().find(|kind| kind.name() == name)
    }

    /// Returns the default initial value: 0 for a counter, and nil otherwise.
    pub fn default_initial(&self) -> Value {
        match self {
            ModelKind::Counter => Value::Integer(0),
            ModelKind::Register | ModelKind::CasRegister | ModelKind::Kv => Value::Nil,
        }
    }
}

/// Returns the canonical name of a call, as used in files and messages.
pub(crate) fn call_name(call: &Call) -> &'static str {
    match call {
        Call::Read => "read",
        Call::Write(_) => "write",
        Call::Append(_) => "append",
        Call::Delete => "del",
        Call::Add(_) => "incr",
        Call::GetSet(_) => "getset",
        Call::SetIfAbsent(_) => "setnx",
        Call::CompareAndSet { .. } => "cas",
    }
}

/// Returns a value's size in bytes, including its heap data.
fn value_bytes(value: &Value) -> usize {
    size_of::<Value>() + if let Value::Text(text) = value { text.len() } else { 0 }
}

/// Describes an answer of the wrong type for its call.
fn unexpected_answer(call: &Call, answer: &Answer) -> String {
    format!("{} with the answer {answer:?}", call_name(call))
}
