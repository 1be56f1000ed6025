//! Checks that histories as large as the demo's and the simulator's are decided within a step budget.

use super::generate::{Random, Shape, linearizable};
use crate::history::{Answer, Call, Outcome, Value};
use crate::linearizable::{Checked, LimitReached, Limits, Verdict, check, check_with};
use crate::model::ModelKind;

fn shape(operations: usize, keys: u64, unknown_one_in: u64) -> Shape {
    Shape {
        model: ModelKind::Kv,
        operations,
        processes: 64,
        keys,
        unknown_one_in,
        failed_one_in: 50,
        values: 0,
        reads_one_in: 2,
    }
}

fn checked(shape: &Shape, seed: u64, stale_reads: usize) -> Checked {
    let mut history = linearizable(shape, &Value::Nil, &mut Random(seed));
    let mut left = stale_reads;
    // Make the last reads return nil.
    for operation in history.operations.iter_mut().rev() {
        if left > 0
            && operation.call == Call::Read
            && operation.outcome != Outcome::Ok(Answer::Value(Value::Nil))
        {
            operation.outcome = Outcome::Ok(Answer::Value(Value::Nil));
            left -= 1;
        }
    }
    check(&history, &shape.model, &Value::Nil, &Limits::steps(30_000_000)).unwrap()
}

#[test]
fn many_keys_many_clients() {
    let checked = checked(&shape(100_000, 1_000, 40), 1, 0);
    assert_eq!(checked.verdict, Verdict::Linearizable);
    assert!(checked.unknown > 500, "{} unknown operations", checked.unknown);
    assert!(checked.steps < 3_000_000, "{} steps", checked.steps);
}

/// With all clients on one key, the search is feasible only through clusters.
#[test]
fn one_hot_key() {
    for model in [ModelKind::Register, ModelKind::CasRegister] {
        for unknown_one_in in [0, 40] {
            let shape = Shape { model: model.clone(), ..shape(5_000, 1, unknown_one_in) };
            let right = checked(&shape, 2, 0);
            assert_eq!(right.verdict, Verdict::Linearizable, "{model:?}");
            assert!(right.steps < 2_000_000, "{model:?}: {} steps", right.steps);
            let Verdict::NotLinearizable(violation) = checked(&shape, 2, 1).verdict else {
                panic!("{model:?}: a stale read was not found");
            };
            let witness = &violation.witness;
            assert!(violation.exact && witness.minimal && witness.operations.len() <= 3, "{violation:#?}");
        }
    }
}

/// Reaching a limit yields an undecided verdict, deterministically for a step limit.
#[test]
fn too_few_steps_are_undecided() {
    let shape = Shape { values: 3, ..shape(400, 1, 3) };
    let history = linearizable(&shape, &Value::Nil, &mut Random(3));
    let run = || check(&history, &shape.model, &Value::Nil, &Limits::steps(300)).unwrap();
    let checked = run();
    assert!(matches!(&checked.verdict, Verdict::Undecided { why: LimitReached::Steps, .. }), "{checked:?}");
    assert_eq!((checked.steps, run()), (300, checked));
    let no_memory = Limits { memory_bytes: 1, ..Limits::steps(1_000_000) };
    let checked = check(&history, &shape.model, &Value::Nil, &no_memory).unwrap();
    assert!(matches!(checked.verdict, Verdict::Undecided { why: LimitReached::Memory, .. }));
    let no_time = Limits { time: Some(std::time::Duration::ZERO), ..Limits::default() };
    let checked = check(&history, &shape.model, &Value::Nil, &no_time).unwrap();
    assert!(matches!(checked.verdict, Verdict::Undecided { why: LimitReached::Time, .. }));
}

/// Without the reads between them, which a witness tries to drop, concurrent appends have exponentially many orders.
#[test]
fn a_violation_is_reported_early_and_its_explanation_is_bounded() {
    let event = |process: u32, kind: &str, call: &str, value: String| {
        format!("{{:process {process}, :type :{kind}, :f :{call}, :key \"k\", :value {value}}}\n")
    };
    let read = |value: &str| {
        event(2, "invoke", "get", "nil".to_owned()) + &event(2, "ok", "get", format!("{value:?}"))
    };
    let (mut text, mut value) = (String::new(), String::new());
    for round in 0..30 {
        for kind in ["invoke", "ok"] {
            text.extend(
                [0, 1].map(|process| event(process, kind, "append", format!("\"{round}.{process},\""))),
            );
        }
        value += &format!("{round}.0,{round}.1,");
        text += &read(&value);
    }
    text += &read("0.0,0.1,");
    let (_, history) = crate::read_text(&text, &crate::ReadOptions::default()).unwrap();
    let (limits, mut failed) = (Limits::steps(100_000), Vec::new());
    let mut report = |key: &str| failed.push(key.to_owned());
    let checked = check_with(&history, &ModelKind::Kv, &Value::text(""), &limits, &mut report).unwrap();
    assert_eq!(failed, ["k"]);
    assert!(checked.steps < 250_000, "{} steps", checked.steps);
}
