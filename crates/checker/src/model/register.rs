//! The register and compare-and-set register models.

use super::{Footprint, Model, call_name, unexpected_answer, value_bytes};
use crate::history::{Answer, Call, Value};

/// The sequential specification of a read-write register, optionally with compare-and-set.
#[derive(Clone, Debug)]
pub struct Register {
    /// The register's initial value.
    pub initial: Value,
    /// Whether compare-and-set is supported, which makes this the model `cas-register` instead of `register`.
    pub compare_and_set: bool,
}

/// An operation on a register.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum RegisterOp {
    /// A read with the value it returned, or `None` if that is unknown.
    Read(Option<Value>),
    /// An unconditional write of this value.
    Write(Value),
    /// A write that happens only if the register holds `expected`.
    CompareAndSet {
        /// The value required for the write to happen.
        expected: Value,
        /// The value to write.
        new: Value,
        /// Whether the write happened, or `None` if that is unknown.
        applied: Option<bool>,
    },
}

impl Model for Register {
    type State = Value;
    type Op = RegisterOp;

    fn name(&self) -> &'static str {
        if self.compare_and_set { "cas-register" } else { "register" }
    }

    fn initial(&self) -> Value {
        self.initial.clone()
    }

    fn operation(&self, call: &Call, answer: Option<&Answer>) -> Result<RegisterOp, String> {
        let raw_answer = answer;
        let answer = answer.filter(|&answer| *answer != Answer::Nothing);
        match (call, answer) {
            (Call::Read, None) => Ok(RegisterOp::Read(None)),
            (Call::Read, Some(Answer::Value(value))) => Ok(RegisterOp::Read(Some(value.clone()))),
            (Call::Write(value), None) => Ok(RegisterOp::Write(value.clone())),
            (Call::CompareAndSet { expected, new }, _) if self.compare_and_set => {
                let applied = match raw_answer {
                    None => None,
                    Some(&Answer::Applied(applied)) => Some(applied),
                    Some(other) => return Err(unexpected_answer(call, other)),
                };
                Ok(RegisterOp::CompareAndSet { expected: expected.clone(), new: new.clone(), applied })
            }
            (Call::Read | Call::Write(_), Some(other)) => Err(unexpected_answer(call, other)),
            _ => Err(call_name(call).to_owned()),
        }
    }

    fn step(&self, state: &Value, op: &RegisterOp) -> Option<Value> {
        match op {
            RegisterOp::Read(None) => Some(state.clone()),
            RegisterOp::Read(Some(seen)) => (seen == state).then(|| state.clone()),
            RegisterOp::Write(value) => Some(value.clone()),
            RegisterOp::CompareAndSet { expected, new, applied } => match (applied, expected == state) {
                (Some(true) | None, true) => Some(new.clone()),
                (Some(false) | None, false) => Some(state.clone()),
                (Some(true), false) | (Some(false), true) => None,
            },
        }
    }

    fn state_bytes(&self, state: &Value) -> usize {
        value_bytes(state)
    }

    fn read_only(&self, op: &RegisterOp) -> bool {
        matches!(op, RegisterOp::Read(_) | RegisterOp::CompareAndSet { applied: Some(false), .. })
    }

    fn overwrites(&self, op: &RegisterOp) -> bool {
        matches!(op, RegisterOp::Write(_))
    }

    fn leaves(&self, op: &RegisterOp) -> Option<Value> {
        match op {
            RegisterOp::Read(_) => None,
            RegisterOp::Write(value) => Some(value.clone()),
            RegisterOp::CompareAndSet { new, .. } => Some(new.clone()),
        }
    }

    fn footprint(&self, op: &RegisterOp) -> Footprint<Value> {
        match op {
            RegisterOp::Read(None) => Footprint::Values { needs: None, writes: None },
            RegisterOp::Read(Some(seen)) => Footprint::Values { needs: Some(seen.clone()), writes: None },
            RegisterOp::Write(value) => Footprint::Values { needs: None, writes: Some(value.clone()) },
            RegisterOp::CompareAndSet { applied: Some(false), .. } => Footprint::Opaque,
            RegisterOp::CompareAndSet { expected, new, .. } => {
                Footprint::Values { needs: Some(expected.clone()), writes: Some(new.clone()) }
            }
        }
    }
}
