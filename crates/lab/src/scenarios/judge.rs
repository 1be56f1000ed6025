//! The verdicts that several scenarios share.

use std::collections::BTreeSet;

use keypact_checker::history::Moment;
use keypact_checker::{
    Answer, Call, History, Limits, ModelKind, Operation, Outcome, Value, Verdict, Violation as Witness, check,
};
use keypact_protocol::ReadLevel;
use keypact_simulator::{
    Judged, Kv, KvAnswer, KvClients, KvCommand, KvOperation, KvOutcome, KvWork, Violation,
};

/// Steps that the checker may take for one seed. Steps, not time: nothing may depend on the machine.
const CHECK_STEPS: u64 = 300_000;

/// Has the checker judge what clients were told; it may be too hard for the steps allowed.
fn check_history(history: &History, kind: &ModelKind, initial: &Value) -> Result<Judged, Violation> {
    let checked = check(history, kind, initial, &Limits::steps(CHECK_STEPS))
        .map_err(|error| Violation::new("history", error.to_string()))?;
    match checked.verdict {
        Verdict::Linearizable => Ok(Judged::all_right(1)),
        Verdict::Undecided { .. } => Ok(Judged { right: 0, undecided: 1 }),
        Verdict::NotLinearizable(witness) => Err(Violation::new("linearizable", explain(&witness))),
    }
}

fn explain(witness: &Witness) -> String {
    format!("key {}: no linearization includes {:?}", witness.key, witness.operation)
}

/// Checks the history of a key-value store, whose keys are missing at first.
pub(super) fn check_key_values(history: &History) -> Result<Judged, Violation> {
    let kind = ModelKind::Kv;
    check_history(history, &kind, &kind.default_initial())
}

/// Checks the history of the registers. The clients check lists and counters themselves, because those replies reveal their order.
pub(super) fn check_registers(clients: &KvClients) -> Result<Judged, Violation> {
    let first = clients.workload().lists + clients.workload().counters;
    let operations =
        clients.history().iter().enumerate().filter_map(|(index, op)| operation(index, op, first));
    check_register_operations(operations.collect(), 0)
}

/// Checks operations on registers that all start at `initial`.
pub(super) fn check_register_operations(
    operations: Vec<Operation>,
    initial: i64,
) -> Result<Judged, Violation> {
    let history =
        History::merge(operations).map_err(|problem| Violation::new("history", problem.to_string()))?;
    check_history(&history, &ModelKind::CasRegister, &Value::Integer(initial))
}

/// Converts a client's operation for the checker. Returns `None` for a stale read, and for any key that is not a register.
pub(super) fn operation(index: usize, op: &KvOperation, first_register: u16) -> Option<Operation> {
    let number = |value: i64| Value::Integer(value);
    let (key, call) = match op.work {
        // May be of any moment before.
        KvWork::Read(_, ReadLevel::Stale) => return None,
        KvWork::Read(key, _) => (key, Call::Read),
        KvWork::Write(KvCommand::Set { key, value }) => (key, Call::Write(number(value))),
        KvWork::Write(KvCommand::CompareAndSet { key, expected, value }) => {
            (key, Call::CompareAndSet { expected: number(expected), new: number(value) })
        }
        KvWork::Write(KvCommand::Increment { .. } | KvCommand::Append { .. }) => return None,
    };
    if key < first_register {
        return None;
    }
    let outcome = match (op.outcome, &call) {
        (KvOutcome::Failed, _) => Outcome::Failed,
        (KvOutcome::Unknown, _) => Outcome::Unknown,
        (KvOutcome::Ok(KvAnswer::Number(value)), Call::Read) => Outcome::Ok(Answer::Value(number(value))),
        (KvOutcome::Ok(KvAnswer::Swapped(swapped)), _) => Outcome::Ok(Answer::Applied(swapped)),
        (KvOutcome::Ok(_), _) => Outcome::Ok(Answer::Nothing),
    };
    let moment = |time_ns| Moment { position: 0, time_ns: Some(time_ns), line: 0 };
    Some(Operation {
        // A client that gave an operation up goes on with the next, so each operation is a process of its own.
        process: index as u64,
        key: format!("register{key}").into(),
        call,
        outcome,
        invoked: moment(op.invoked_ns),
        returned: op.returned_ns.map(moment),
    })
}

/// What holds even where a promotion may lose what was acknowledged.
pub(super) fn judge_lossy(clients: &KvClients, machine: &Kv) -> Result<(), Violation> {
    let mut refused = BTreeSet::new();
    let mut asked = BTreeSet::new();
    for operation in clients.history() {
        if let KvWork::Write(KvCommand::Append { element, .. }) = operation.work {
            asked.insert(element);
            if operation.outcome == KvOutcome::Failed {
                refused.insert(element);
            }
        }
    }
    for key in 0..clients.workload().lists {
        let mut seen = BTreeSet::new();
        for element in machine.list(key) {
            if !seen.insert(*element) {
                return Err(Violation::new(
                    "applied-once",
                    format!("list {key} contains element {element} twice"),
                ));
            }
            if refused.contains(element) || !asked.contains(element) {
                let detail =
                    format!("list {key} contains element {element}, whose append was refused or never sent");
                return Err(Violation::new("refused-is-not-applied", detail));
            }
        }
    }
    Ok(())
}

/// Returns the first process that is running at the end. It is a violation if there is none.
pub(super) fn first_running<'a, P>(processes: &[&'a P]) -> Result<&'a P, Violation> {
    processes.first().copied().ok_or_else(|| Violation::new("liveness", "no node is running at the end"))
}

/// Keeps the first violation that clients notice, because they can report one only at the end.
#[derive(Debug, Default)]
pub(super) struct FirstViolation(Option<Violation>);

impl FirstViolation {
    pub(super) fn record(&mut self, property: &'static str, detail: String) {
        if self.0.is_none() {
            self.0 = Some(Violation::new(property, detail));
        }
    }

    pub(super) fn verdict(&self) -> Result<(), Violation> {
        self.0.clone().map_or(Ok(()), Err)
    }
}
