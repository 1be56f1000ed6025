//! The step `requests`: the latest release's own end-to-end tests, unchanged, against the new binary.
//!
//! A change that refuses a released request usually edits the test that would have noticed. It cannot edit these.

use super::Context;
use super::end_to_end::Selection;
use super::sources::Inputs;
use super::unit::Unit;
use crate::process::{Failure, none_found, read_file};
use crate::release::RELEASES;

const DIFFERENCES_FILE: &str = "crates/xtask/released-requests.txt";
/// Its plugin `new_versions` tells the released tests the version numbers of the new binary.
const PLUGINS: &str = "tests/released";
/// With these, pytest ends with one line for each test that passed or failed, and does not shorten the error in it.
const SUMMARY: [&str; 3] = ["-rfEp", "--verbosity=2", "--show-capture=no"];

/// A released test that the new binary must fail.
#[derive(Debug, PartialEq)]
struct Difference {
    /// The id of a test, with or without its parameters, or of a file.
    test: String,
    /// A part of the error, so that the row excuses no other failure of that test.
    error: String,
}

impl Difference {
    fn is_about(&self, id: &str) -> bool {
        id.strip_prefix(&self.test).is_some_and(|rest| rest.is_empty() || rest.starts_with(['[', ':']))
    }
}

/// The result of one test.
#[derive(Debug, PartialEq)]
struct Outcome<'a> {
    id: &'a str,
    /// `None` if it passed.
    error: Option<&'a str>,
}

pub(super) fn units(context: &Context) -> Result<Vec<Unit>, Failure> {
    let suite = context.released_suite()?;
    let unit = |kind: &str, (name, selection): (String, Selection)| {
        let unit = Unit::new(format!("requests/{kind}/{name}"), move |context| check(context, &selection));
        unit.depending_on(Inputs::Server)
    };
    let short = Selection::short(context, suite)?.into_iter().map(|batch| unit("short", batch));
    let long = Selection::long(context, suite)?.into_iter().map(|test| unit("long", test));
    Ok(short.chain(long).collect())
}

fn check(context: &Context, selection: &Selection) -> Result<String, Failure> {
    let differences = parse_differences(&read_file(&context.repository.root.join(DIFFERENCES_FILE))?)?;
    let mut pytest = selection.pytest(context, context.released_suite()?)?.arguments(SUMMARY);
    pytest = pytest
        .variable("PYTHONPATH", context.repository.root.join(PLUGINS))
        .arguments(["-p", "new_versions"]);
    // The release's gate built its predecessor, so its short tests run that too.
    if let (Selection::Short(_), [.., predecessor, _]) = (selection, &RELEASES) {
        pytest = pytest.variable(&predecessor.variable(), context.released_binary(predecessor)?);
    }
    let command = pytest.shown();
    let finished = pytest.show_and_keep()?;
    let outcomes = outcomes(&finished.stdout);
    let failed = outcomes.iter().filter(|outcome| outcome.error.is_some()).count();
    // Any other exit code means that pytest itself failed, or that it reported a failure in a form that was not understood.
    if finished.status.code() != Some(i32::from(failed > 0)) {
        return Err(Failure::Exit { command, status: finished.status });
    }
    none_found(surprises(&outcomes, &differences))?;
    Ok(format!("{} passed, {failed} differ as listed", outcomes.len() - failed))
}

/// Parses paragraphs of three lines: a test, `error:` and `reason:`.
fn parse_differences(text: &str) -> Result<Vec<Difference>, Failure> {
    let lines: Vec<&str> =
        text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    let parse = |row: &[&str]| {
        let [test, error, reason] = row else { return None };
        let error = error.strip_prefix("error: ")?;
        reason.strip_prefix("reason: ")?;
        Some(Difference { test: format!("tests/e2e/{test}"), error: error.to_string() })
    };
    let invalid = |test| {
        Failure::found(format!("{DIFFERENCES_FILE}: {test} needs a line `error:` and a line `reason:`"))
    };
    lines.chunks(3).map(|row| parse(row).ok_or_else(|| invalid(row[0]))).collect()
}

/// Reads pytest's short summary. An error may continue on the lines below its test.
fn outcomes(output: &str) -> Vec<Outcome<'_>> {
    let summary = output.rsplit_once(" short test summary info ").map_or("", |(_, summary)| summary);
    let mut starts: Vec<usize> = ["\nPASSED tests/", "\nFAILED tests/", "\nERROR tests/"]
        .iter()
        .flat_map(|start| summary.match_indices(start).map(|(offset, _)| offset + 1))
        .collect();
    starts.sort_unstable();
    let ends = starts.iter().skip(1).copied().chain([summary.len()]);
    let entries = starts.iter().zip(ends).filter_map(|(start, end)| summary[*start..end].split_once(' '));
    entries.map(|(verdict, rest)| outcome(verdict, rest)).collect()
}

fn outcome<'a>(verdict: &str, entry: &'a str) -> Outcome<'a> {
    let line = entry.lines().next().unwrap_or_default();
    if verdict == "PASSED" {
        return Outcome { id: line, error: None };
    }
    let id = line.split_once(" - ").map_or(line, |(id, _)| id);
    Outcome { id, error: Some(&entry[id.len()..]) }
}

/// The failures that are not listed, and the rows whose tests have all passed.
fn surprises(outcomes: &[Outcome], differences: &[Difference]) -> Vec<String> {
    let mut found = Vec::new();
    for Outcome { id, error } in outcomes {
        let Some(error) = error else { continue };
        if !differences.iter().any(|row| row.is_about(id) && error.contains(&row.error)) {
            found.push(format!("{id} of the release fails{}", error.lines().next().unwrap_or_default()));
        }
    }
    for row in differences {
        let mut own = outcomes.iter().filter(|outcome| row.is_about(outcome.id)).peekable();
        if own.peek().is_some() && own.all(|outcome| outcome.error.is_none()) {
            found.push(format!("{} passes: remove it from {DIFFERENCES_FILE}", row.test));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repository::Repository;

    const OUTPUT: &str = "\
FAILED tests/e2e/printed_by_a_test.py::one
=== short test summary info ===
FAILED tests/e2e/a.py::one[x y] - AssertionError: no
assert 6 == 5
ERROR tests/e2e/b.py::two - refused
PASSED tests/e2e/a.py::one_more
";

    fn surprises_with(rows: &[(&str, &str)]) -> Vec<String> {
        let text: String =
            rows.iter().map(|(test, error)| format!("{test}\n  error: {error}\n  reason: r\n\n")).collect();
        surprises(&outcomes(OUTPUT), &parse_differences(&text).unwrap())
    }

    #[test]
    fn a_failure_is_excused_only_by_its_own_test_and_error() {
        let one = "tests/e2e/a.py::one[x y] of the release fails - AssertionError: no";
        let two = "tests/e2e/b.py::two of the release fails - refused";
        assert_eq!(surprises_with(&[]), [one, two]);
        assert_eq!(surprises_with(&[("a.py::one", "6 == 5")]), [two]);
        assert_eq!(surprises_with(&[("a.py::one", "refused"), ("b.py", "refused")]), [one]);
        assert_eq!(surprises_with(&[("a.py::on", "6 == 5"), ("c.py", "refused")]), [one, two]);
    }

    #[test]
    fn a_row_whose_test_passes_must_be_removed() {
        let found = surprises_with(&[("a.py::one", "no"), ("b.py", "refused"), ("a.py::one_more", "no")]);
        assert_eq!(found, [format!("tests/e2e/a.py::one_more passes: remove it from {DIFFERENCES_FILE}")]);
    }

    #[test]
    fn every_row_has_an_error_and_a_reason() {
        for text in ["a.py\nerror: e", "a.py\nerror: e\nreason:", "a.py\nerror:\nreason: r"] {
            assert!(parse_differences(text).is_err(), "{text}");
        }
        let path = Repository::find().unwrap().root.join(DIFFERENCES_FILE);
        parse_differences(&read_file(&path).unwrap()).unwrap();
    }
}
