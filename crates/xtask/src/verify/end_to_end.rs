//! The step `e2e`: the tests in `tests/e2e`.

use super::Context;
use super::schedule::interleave;
use super::sources::Inputs;
use super::unit::Unit;
use crate::process::{Failure, Task};

/// The gate runs all short tests as one unit. A long run has a unit for each file's short tests, another for the same with
/// I/O threads, and one for each long test. A test that is marked `long(separately=True)` has one for each of its cases.
pub(super) fn units(context: &Context) -> Result<Vec<Unit>, Failure> {
    if !context.long {
        // Most of a test's time is spent waiting for timeouts, so four files run at once.
        let arguments = ["tests/e2e", "--durations=10", "-n", "4", "--dist=loadfile"];
        return Ok(vec![Unit::new("e2e", move |context| run(pytest(context, false)?.arguments(arguments)))]);
    }
    let files = collect(context, "not long", "::")?;
    let plain = files.iter().map(|file| unit(file, false, None));
    let threaded = files.iter().map(|file| unit(file, false, Some("2")));
    let tests = collect(context, "long and not long(separately=True) and not arm", "[")?;
    let cases = collect(context, "long(separately=True)", "\n")?;
    let long = interleave(vec![tests, cases]).iter().map(|test| unit(test, true, None)).collect();
    Ok(interleave(vec![plain.chain(threaded).collect(), long]))
}

fn unit(tests: &str, long: bool, io_threads: Option<&'static str>) -> Unit {
    let suffix = if io_threads.is_some() { "/io-threads" } else { "" };
    let name = format!("e2e/{}{suffix}", tests.trim_start_matches("tests/e2e/"));
    let tests = tests.to_string();
    let check = move |context: &Context| {
        let task = pytest(context, long)?.argument(&tests);
        run(match io_threads {
            Some(count) => task.variable("KEYPACT_IO_THREADS", count),
            None => task,
        })
    };
    Unit::new(name, check).depending_on(Inputs::Server)
}

fn pytest(context: &Context, long: bool) -> Result<Task, Failure> {
    let selection = ["--quiet", "-m", if long { "long" } else { "not long" }];
    Ok(context.pytest(long)?.arguments(selection))
}

fn run(pytest: Task) -> Result<String, Failure> {
    pytest.run().map(|()| String::new())
}

/// The distinct ids of the tests that the expression `markers` selects, each cut before `separator`.
fn collect(context: &Context, markers: &str, separator: &str) -> Result<Vec<String>, Failure> {
    let pytest = context.python()?.tool(context.repository, "pytest");
    let task = pytest.arguments(["tests/e2e", "--collect-only", "--quiet", "-m", markers]);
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
