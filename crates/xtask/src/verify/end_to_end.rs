//! The step `e2e`: the tests in `tests/e2e`.

use super::Context;
use super::sources::Inputs;
use super::unit::Unit;
use crate::e2e::Suite;
use crate::process::{Failure, Task};

/// Most of a short test's time is spent waiting for timeouts, so several files run at once.
const SHORT_TESTS: [&str; 6] = ["--quiet", "-m", "not long", "-n", "6", "--dist=loadfile"];
/// A long test has the machine to itself.
const LONG_TESTS: [&str; 3] = ["--quiet", "-m", "long"];
/// A long run divides the files of short tests into this many units, so that an interruption loses little.
const BATCHES: usize = 4;

/// The servers of `tests/e2e/topologies.py`, on which a long run repeats the tests that concern clients.
const TOPOLOGIES: [&str; 2] = ["cores", "gateway"];

/// The tests of one unit of a long run.
#[derive(Clone)]
pub(super) enum Selection {
    /// The short tests of these files.
    Short(Vec<String>),
    /// The long test, or case of one, with this id.
    Long(String),
}

impl Selection {
    /// The files of short tests, in batches whose names are numbers.
    pub(super) fn short(context: &Context, suite: &Suite) -> Result<Vec<(String, Selection)>, Failure> {
        let files = collect(context, suite, "not long", "::")?;
        let batch = |index| files.iter().skip(index).step_by(BATCHES).cloned().collect();
        let batches = 0..BATCHES.min(files.len());
        Ok(batches.map(|index| ((index + 1).to_string(), Selection::Short(batch(index)))).collect())
    }

    /// Each long test, or each case of one that is marked `long(separately=True)`. Their names are their ids without the directory.
    pub(super) fn long(context: &Context, suite: &Suite) -> Result<Vec<(String, Selection)>, Failure> {
        let mut ids = collect(context, suite, "long and not long(separately=True) and not arm", "[")?;
        ids.extend(collect(context, suite, "long(separately=True)", "\n")?);
        let named = |id: String| (id.trim_start_matches("tests/e2e/").to_string(), Selection::Long(id));
        Ok(ids.into_iter().map(named).collect())
    }

    /// pytest for these tests, with the binaries that they need.
    pub(super) fn pytest(&self, context: &Context, suite: &Suite) -> Result<Task, Failure> {
        match self {
            Selection::Short(files) => {
                Ok(context.pytest(suite, &[])?.arguments(SHORT_TESTS).arguments(files))
            }
            Selection::Long(id) => {
                Ok(context.pytest(suite, &suite.releases_of(id)?)?.arguments(LONG_TESTS).argument(id))
            }
        }
    }
}

/// The gate runs all short tests as one unit. A long run repeats them on the release build, with I/O threads and on other topologies,
/// and adds the long tests.
pub(super) fn units(context: &Context) -> Result<Vec<Unit>, Failure> {
    if !context.long {
        return Ok(vec![Unit::new("e2e", short_tests)]);
    }
    let suite = context.current_suite()?;
    let mut units = Vec::new();
    for (name, batch) in Selection::short(context, suite)? {
        units.push(unit(format!("e2e/release-build/{name}"), batch.clone(), None));
        units.push(unit(format!("e2e/io-threads/{name}"), batch, Some("2")));
    }
    units.extend(TOPOLOGIES.map(topology_unit));
    for (name, test) in Selection::long(context, suite)? {
        units.push(unit(format!("e2e/{name}"), test, None));
    }
    Ok(units)
}

fn short_tests(context: &Context) -> Result<String, Failure> {
    let pytest = context.pytest(context.current_suite()?, &[])?;
    run(pytest.arguments(SHORT_TESTS).arguments(["tests/e2e", "--durations=10"]))
}

fn unit(name: String, selection: Selection, io_threads: Option<&'static str>) -> Unit {
    let check = move |context: &Context| {
        let pytest = selection.pytest(context, context.current_suite()?)?;
        run(match io_threads {
            Some(count) => pytest.variable("KEYPACT_IO_THREADS", count),
            None => pytest,
        })
    };
    Unit::new(name, check).depending_on(Inputs::Server).long_only_if(true)
}

fn topology_unit(topology: &'static str) -> Unit {
    let check = move |context: &Context| {
        let pytest = context.pytest(context.current_suite()?, &[])?.arguments(SHORT_TESTS);
        // The summary also says why each skipped test cannot apply.
        run(pytest.arguments(["tests/e2e", "--topology", topology, "-rsfE"]))
    };
    Unit::new(format!("e2e/clients/{topology}"), check).depending_on(Inputs::Server).long_only_if(true)
}

/// Returns pytest's last line, which counts the tests.
fn run(pytest: Task) -> Result<String, Failure> {
    let command = pytest.shown();
    let finished = pytest.show_and_keep()?;
    if !finished.status.success() {
        return Err(Failure::Exit { command, status: finished.status });
    }
    Ok(finished.stdout.lines().next_back().unwrap_or_default().to_string())
}

/// The distinct ids of the tests that the expression `markers` selects, each cut before `separator`.
fn collect(context: &Context, suite: &Suite, markers: &str, separator: &str) -> Result<Vec<String>, Failure> {
    let task =
        suite.pytest(context.repository).arguments(["tests/e2e", "--collect-only", "--quiet", "-m", markers]);
    let command = task.shown();
    let finished = task.keep()?;
    let ids = distinct_ids(&finished.stdout, separator);
    if !finished.status.success() || ids.is_empty() {
        return Err(Failure::Output { command, reason: finished.stdout });
    }
    Ok(ids)
}

/// The list of ids ends at the first blank line.
fn distinct_ids(output: &str, separator: &str) -> Vec<String> {
    let ids = output.lines().take_while(|line| !line.is_empty()).filter(|line| line.contains("::"));
    let mut ids: Vec<String> = ids.filter_map(|id| id.split(separator).next()).map(str::to_string).collect();
    ids.sort();
    ids.dedup();
    ids
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn collected_tests_are_grouped_by_file_function_or_case() {
        let output =
            "a.py::one[x::y]\na.py::two\na.py::one[z]\nb.py::one\n\nc.py::warned\n4 tests collected\n";
        assert_eq!(distinct_ids(output, "::"), ["a.py", "b.py"]);
        assert_eq!(distinct_ids(output, "["), ["a.py::one", "a.py::two", "b.py::one"]);
        assert_eq!(distinct_ids(output, "\n"), ["a.py::one[x::y]", "a.py::one[z]", "a.py::two", "b.py::one"]);
    }
}
