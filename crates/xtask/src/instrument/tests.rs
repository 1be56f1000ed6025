use std::collections::BTreeSet;

use super::branches::{Coverage, Table, falls};
use super::mutants::culprits;
use super::trials::Outcome;
use super::*;
use crate::verify::Scratch;

const PROGRAM: &str = r#"
const LIMIT: i64 = if true { 2 + 2 } else { 0 };

fn size(number: Option<i64>) -> i64 {
    let Some(number) = number else { return 0 };
    let mut size = 1;
    if number > LIMIT {
        size += 10;
    }
    match number {
        1 => -size,
        2 if size == 1 => if !(size < 0) { 2 } else { 3 },
        _ => size,
    }
}

fn main() {
    println!("{:?}", [1, 2, 5].map(|number| size(Some(number))));
}

#[cfg(test)]
mod tests {
    fn hidden() {}
}
"#;

/// Compiles [`PROGRAM`] with all its sites. Returns a function that runs it with the mutant of a description, if any, and gives the
/// program's output and the descriptions of the branches that it has missed.
fn instrument(scratch: &Scratch) -> impl Fn(Option<&str>) -> (String, Vec<String>) {
    let mut sites = sites::find(PROGRAM).unwrap();
    sites.sort_by_key(|site| site.kind == Kind::Mutant);
    let text = rewrite(PROGRAM, &Vec::from_iter(sites.iter().enumerate())).text;
    let source = scratch
        .write("program.rs", &(text + "extern crate self as keypact_probes; mod probes; pub use probes::*;"));
    scratch.write("probes.rs", include_str!("probes.rs"));
    let compile = Task::new(&scratch.repository, "rustc").arguments(["--edition=2024", "-Awarnings"]);
    compile.argument(&source).run().unwrap();
    move |mutant| {
        let number =
            mutant.map(|what| sites.iter().position(|site| site.description.ends_with(what)).unwrap());
        let log = scratch.write("log", "");
        let output = Task::new(&scratch.repository, source.with_extension(""))
            .variable("PROBES_LOG", &log)
            .variable("PROBES_MUTANTS", number.map(|number| number.to_string()).unwrap_or_default())
            .output();
        let reached: BTreeSet<usize> =
            read_file(&log).unwrap().lines().map(|it| it.parse().unwrap()).collect();
        let missed =
            sites.iter().enumerate().filter(|(at, site)| site.kind == Kind::Branch && !reached.contains(at));
        (output.unwrap().trim().to_string(), missed.map(|(_, site)| site.description.clone()).collect())
    }
}

#[test]
fn an_instrumented_program_reports_its_branches_and_changes_only_by_its_enabled_mutant() {
    let scratch = Scratch::new();
    let run = instrument(&scratch);
    let (output, missed) = run(None);
    assert_eq!(output, "[-1, 2, 11]");
    assert_eq!(missed, ["5:37: size: unless `Some(number) = number`", "12:54: size: unless `!(size < 0)`"]);
    let rows = [
        ("size: returns `-1` at once", "[-1, -1, -1]"),
        ("`<` replaces `>` in `number > LIMIT`", "[-11, 11, 1]"),
        ("`-=` replaces `+=` in `size += 10`", "[-1, 2, -9]"),
        ("the arm `1` is deleted", "[1, 2, 11]"),
        ("the operator of `-size` is deleted", "[1, 2, 11]"),
        ("the guard `size == 1` is false", "[-1, 1, 11]"),
        ("the operator of `!(size < 0)` is deleted", "[-1, 3, 11]"),
    ];
    for (mutant, expected) in rows {
        assert_eq!(run(Some(mutant)).0, expected, "{mutant}");
    }
}

#[test]
fn tests_constants_and_injected_bugs_have_no_sites() {
    let source = "
        const fn constant(a: u8) -> u8 { a + 1 }
        #[cfg(test)] fn test_only() { run() }
        fn buggy() -> ! { if a && Bug::B.is_planted() { b += 1; } loop {} }";
    let found: Vec<String> = sites::find(source).unwrap().into_iter().map(|site| site.description).collect();
    assert_eq!(found, ["4:26: buggy: its body", "4:55: buggy: unless `a && Bug::B.is_planted()`"]);
}

#[test]
fn only_a_mutant_that_fails_a_trial_alone_is_a_culprit() {
    // The trial reaches the mutants in order, and ends at 3 or 8. It also fails if it has both 4 and 5.
    let run = |enabled: &[usize]| {
        let end = enabled.iter().copied().filter(|number| [3, 8].contains(number)).min();
        let has_pair = enabled.contains(&4) && enabled.contains(&5);
        let failure = (end.is_some() || has_pair).then(String::new);
        Ok(Outcome { failure, reached: (0..=end.unwrap_or(9)).collect() })
    };
    let all = Vec::from_iter(0..12);
    let mut found = culprits(&all, &run(&all).unwrap(), &run).unwrap();
    found.sort_unstable();
    assert_eq!(found, [3, 8]);
}

#[test]
fn coverage_may_fall_only_by_its_tolerance() {
    let table =
        |name: &str, reached| Table::from([(name.to_string(), Coverage { reached, branches: 1_000 })]);
    let failures = |name, reached| falls(&table("data", 700), &table(name, reached)).len();
    assert_eq!([800, 700, 691, 689].map(|reached| failures("data", reached)), [0, 0, 0, 1]);
    assert_eq!(failures("new", 1_000), 1);
}
