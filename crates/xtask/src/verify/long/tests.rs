//! Slices of a long run, over units that only note that they ran.

use std::cell::RefCell;
use std::rc::Rc;

use super::*;
use crate::verify::coverage::Coverage;
use crate::verify::scratch::Scratch;
use crate::verify::sources::Inputs;
use crate::verify::unit::Passed;

/// Runs at most `budget` units as a new process would. Returns the counts of passed, failed and remaining units, and the report.
fn slice(scratch: &Scratch, units: &[Unit], budget: usize) -> ([usize; 3], String) {
    if !scratch.repository.root.join(HISTORY_FILE).exists() {
        scratch.write(HISTORY_FILE, "");
    }
    let context = scratch.context(true, None);
    let mut starts = 0..budget;
    let mut run = Run::new(&context, move || starts.next().is_some()).unwrap();
    run.part("part", &Vec::from_iter(units), true).unwrap();
    ([run.total.passed, run.total.failed, run.total.remaining], run.report())
}

/// One unit for each letter, and the letters of those that ran.
fn lettered(letters: &str) -> (Vec<Unit>, Rc<RefCell<String>>) {
    let ran = Rc::new(RefCell::new(String::new()));
    let unit = |letter| {
        let ran = Rc::clone(&ran);
        Unit::new(format!("docs/{letter}"), move |_| {
            ran.borrow_mut().push(letter);
            Ok(String::new())
        })
    };
    (letters.chars().map(unit).collect(), ran)
}

/// Batches in which `pair:a+b` has the given counts, and their sum.
fn batches(counts: &[u64]) -> Vec<Unit> {
    let batch = |(index, &count)| {
        let coverage = Coverage { seeds: 10, undecided: 0, sometimes: [("pair:a+b".into(), count)].into() };
        let passed = move |_: &Context| Ok(Passed { coverage: Some(coverage.clone()), ..Passed::default() });
        Unit::new(format!("seeds/{index}"), passed).depending_on(Inputs::Crates)
    };
    let mut units: Vec<Unit> = counts.iter().enumerate().map(batch).collect();
    units.insert(0, Unit::sum("seeds/sum".into(), units.iter().map(|unit| unit.name.clone()).collect()));
    units
}

#[test]
fn a_run_resumes_where_the_last_one_stopped() {
    let (scratch, (units, ran)) = (Scratch::new(), lettered("abcde"));
    for (budget, expected, counts) in [(2, "ab", [2, 0, 3]), (9, "cde", [5, 0, 0]), (9, "", [5, 0, 0])] {
        assert_eq!(slice(&scratch, &units, budget).0, counts);
        assert_eq!(ran.take(), expected);
    }
}

#[test]
fn results_from_other_sources_decide_only_the_order() {
    let (scratch, (units, ran)) = (Scratch::new(), lettered("abcde"));
    slice(&scratch, &units, 3);
    scratch.write("README.md", "changed");
    assert_eq!(slice(&scratch, &units, 3).0, [3, 0, 2]);
    assert_eq!(slice(&scratch, &units, 3).0, [5, 0, 0]);
    assert_eq!(ran.take(), "abcdeabc");
}

#[test]
fn a_failure_stands_until_its_unit_passes() {
    let scratch = Scratch::new();
    let failing = [Unit::new("docs", |_| Err::<String, _>(Failure::found("first\nsecond")))];
    for budget in [1, 0] {
        let (counts, report) = slice(&scratch, &failing, budget);
        assert_eq!(counts, [0, 1, 0]);
        assert!(report.contains("FAILED docs: first\nresults"), "{report}");
    }
    let (counts, report) = slice(&scratch, &[Unit::new("docs", |_| Ok(String::new()))], 1);
    assert_eq!(counts, [1, 0, 0]);
    assert!(report.contains("flaky docs"), "{report}");
}

#[test]
fn a_failure_is_reported_after_a_change_and_its_unit_runs_first() {
    let (scratch, (units, ran)) = (Scratch::new(), lettered("abc"));
    slice(&scratch, &units, 1);
    slice(&scratch, &[Unit::new("docs/c", |_| Err::<String, _>(Failure::found("wrong")))], 1);
    scratch.write("README.md", "changed");
    let report = slice(&scratch, &units, 0).1;
    assert!(report.contains("3\nunresolved docs/c"), "{report}");
    assert!(!slice(&scratch, &units, 3).1.contains("unresolved"));
    assert_eq!(ran.take(), "acba");
}

#[test]
fn a_unit_whose_sources_change_meanwhile_is_not_recorded() {
    let scratch = Scratch::new();
    let edits = Unit::new("docs", |context| {
        crate::process::write_file(&context.repository.root.join("README.md"), "new").map(|()| String::new())
    });
    let context = scratch.context(true, None);
    let mut run = Run::new(&context, || true).unwrap();
    let failure = run.part("part", &[&edits], true).unwrap_err();
    assert!(failure.to_string().contains("the sources changed"), "{failure}");
    assert!(run.ledger.latest("docs").is_none());
}

#[test]
fn an_incomplete_line_loses_only_its_own_result() {
    let (scratch, (units, ran)) = (Scratch::new(), lettered("ab"));
    scratch.write("target/verify/long.jsonl", r#"{"unit":"docs/a","inp"#);
    slice(&scratch, &units, 9);
    assert_eq!(slice(&scratch, &units, 9).0, [2, 0, 0]);
    assert_eq!(ran.take(), "ab");
}

#[test]
fn coverage_is_judged_once_over_all_slices() {
    for (counts, expected) in [([1, 0, 0], [4, 0, 0]), ([0, 0, 0], [3, 1, 0])] {
        let (scratch, units) = (Scratch::new(), batches(&counts));
        assert_eq!(slice(&scratch, &units, 2).0, [2, 0, 1]);
        assert!(slice(&scratch, &units, 0).1.contains("not judged seeds/sum"));
        let (tally, report) = slice(&scratch, &units, 1);
        assert_eq!(tally, expected);
        assert_eq!(report.contains("`pair:a+b` never happened in 30 seeds"), counts[0] == 0, "{report}");
    }
}

#[test]
fn a_part_enters_the_history_only_when_all_of_its_units_have_passed() {
    let scratch = Scratch::new();
    let has_passed = || History::read(&scratch.repository).unwrap().latest("part").is_some();
    slice(&scratch, &[Unit::new("docs", |_| Err::<String, _>(Failure::found("wrong")))], 1);
    assert!(!has_passed());
    let (units, _) = lettered("ab");
    slice(&scratch, &units, 1);
    assert!(!has_passed());
    let context = scratch.context(true, None);
    Run::new(&context, || true).unwrap().part("part", &[&units[0]], false).unwrap();
    assert!(!has_passed(), "a filter left a unit out");
    slice(&scratch, &units, 1);
    assert!(has_passed());
}
