//! A shell script plays the simulator, with the scenarios `raft` and `swarm` and one injected bug for each.

use super::*;
use crate::verify::ledger::Ledger;
use crate::verify::rare_seeds;
use crate::verify::scratch::Scratch;
use crate::verify::seeds::{PLANTS_FILE, SCENARIOS_FILE};

/// A body with which only the runs with an injected bug fail, at the third seed of the search.
const CATCHES: &str = "[ $2 != --plant ] || is_one_seed || violate 1";

/// A script whose `body` may set the coverage counters `rare` and `pair`, `undecided`, `hash` and `violations`.
fn context<'a>(scratch: &'a Scratch, long: bool, body: &str) -> Context<'a> {
    let script = r#"case "$2 $3" in
"--scenario list") echo '{"scenarios":[{"name":"raft"},{"name":"swarm"}]}'; exit;;
"--plant list") echo '{"plants":[{"name":"old","scenario":"raft"},{"name":"new","scenario":"swarm"}]}'; exit;;
esac
echo "$3 $seeds" >>target/calls
rare=1 pair=1 undecided=0 hash=aa violations=
violate() { violations="{\"seed\":$((${seeds%..*} + ${1:-0})),\"property\":\"p\",\"command\":\"c\"}"; }
is_one_seed() { [ $((${seeds#*..} - ${seeds%..*})) = 1 ]; }
BODY
echo "{\"violations\":[$violations],\"sometimes\":{\"rare\":$rare,\"pair:a+b\":$pair},
\"histories_undecided\":$undecided,\"trace_hash\":\"$hash\"}"
[ -z "$violations" ]"#;
    scratch.write("target/calls", "");
    scratch.context(long, Some(scratch.script(&script.replace("BODY", body))))
}

fn scratch() -> Scratch {
    let scratch = Scratch::new();
    scratch.write(SCENARIOS_FILE, "# comment\n\nraft library 1 20 1000\nswarm node 100 10 500\n");
    scratch.write(PLANTS_FILE, "gone 9\nold 40\n");
    scratch.write(rare_seeds::FILE, "raft 77\n");
    scratch
}

/// Runs the units whose names contain `filter`. Returns the last one's summary, and the calls of the simulator.
fn run(context: &Context, units: &[Unit], filter: &str) -> (String, Vec<String>) {
    let mut ledger = Ledger::open(context.repository, "test").unwrap();
    let mut summary = String::new();
    for unit in units.iter().filter(|unit| unit.name.contains(filter)) {
        if let Some(record) = unit.run(context, &ledger) {
            summary = format!("{}{}", if record.passed { "" } else { "FAILED " }, record.summary);
            ledger.append(record).unwrap();
        }
    }
    let calls = std::fs::read_to_string(context.repository.target.join("calls")).unwrap();
    (summary, calls.lines().map(str::to_string).collect())
}

#[test]
fn the_gate_runs_its_seeds_and_more_only_for_a_missing_counter() {
    let rows = [
        ("", "10 seeds, 1 of 1 pairs of features", 1),
        ("pair=0", "10 seeds, 0 of 1 pairs of features", 1),
        ("[ $seeds = 120..130 ] || rare=0", "30 seeds, 1 of 1 pairs of features", 3),
        ("rare=0", "FAILED `rare` never happened in 50 seeds", 5),
        ("undecided=1", "FAILED 1 histories of 10 seeds were too hard to judge", 1),
        ("violate 2", "FAILED seed 102: p; c", 1),
    ];
    let scratch = scratch();
    for (body, expected, rounds) in rows {
        let context = context(&scratch, false, body);
        let (summary, calls) = run(&context, &seeds(&context).unwrap(), "swarm");
        assert_eq!((&*summary, &*calls[0], calls.len()), (expected, "swarm 100..110", rounds), "{body}");
    }
}

#[test]
fn the_gate_tries_the_recorded_rare_seeds_before_further_batches() {
    let rows = [
        ("[ $seeds = 135..136 ] || rare=0", "12 seeds", &["100..110", "123..124", "135..136"][..]),
        ("[ $seeds = 110..120 ] || rare=0", "22 seeds", &["100..110", "123..124", "135..136", "110..120"]),
        ("rare=0; ! is_one_seed || violate", "FAILED seed 123", &["100..110", "123..124"]),
    ];
    let scratch = scratch();
    scratch.write(rare_seeds::FILE, "raft 77\nswarm 123\nswarm 135\n");
    for (body, expected, ranges) in rows {
        let context = context(&scratch, false, body);
        let (summary, calls) = run(&context, &seeds(&context).unwrap(), "swarm");
        assert!(summary.starts_with(expected), "{body}: {summary}");
        assert_eq!(calls, Vec::from_iter(ranges.iter().map(|range| format!("swarm {range}"))));
    }
}

#[test]
fn only_a_seed_that_raises_a_missing_counter_is_recorded_as_rare() {
    let scratch = scratch();
    let rewrite = |body, name: &str| {
        let context = context(&scratch, false, body);
        let result = rare_seeds::rewrite(&scratch.repository, &context.simulator().unwrap(), &[name.into()]);
        let text = std::fs::read_to_string(scratch.repository.root.join(rare_seeds::FILE)).unwrap();
        (result.is_ok(), text.lines().filter(|line| !line.starts_with('#')).collect::<Vec<_>>().join(", "))
    };
    assert_eq!(rewrite("", "typo"), (false, "raft 77".into()));
    assert_eq!(rewrite("[ ${seeds%..*} -ge 123 ] || rare=0", "swarm"), (true, "raft 77, swarm 123".into()));
    assert_eq!(rewrite("rare=0", "swarm"), (false, "raft 77, swarm 123".into()));
    assert_eq!(rewrite("pair=0", "swarm"), (true, "raft 77".into()));
}

#[test]
fn a_long_run_has_fresh_seeds_and_requires_the_pairs() {
    let scratch = scratch();
    let context = context(&scratch, true, "pair=0");
    let (summary, calls) = run(&context, &seeds(&context).unwrap(), "swarm");
    assert_eq!(summary, "FAILED `pair:a+b` never happened in 500 seeds");
    let first = context.sources.fresh_seed();
    let call = |(from, to)| format!("swarm {}..{}", first + from, first + to);
    assert_eq!(calls, [(0, 200), (200, 400), (400, 500)].map(call));
}

#[test]
fn a_failed_batch_keeps_its_seeds_until_it_passes() {
    let scratch = scratch();
    let [failed, failed_again, passed, next] =
        ["violate", "violate # edited", "# fixed", "# edited"].map(|body| {
            scratch.write("crates/node/a.rs", body);
            let context = context(&scratch, true, body);
            run(&context, &seeds(&context).unwrap(), "swarm/200..400").1
        });
    assert_eq!((&failed_again, &passed), (&failed, &failed));
    assert_ne!(next, failed);
}

#[test]
fn only_the_gate_may_skip_library_scenarios_and_their_bugs() {
    let scratch = scratch();
    for long in [false, true] {
        let context = context(&scratch, long, "");
        for unit in [seeds, plants, determinism].into_iter().flat_map(|step| step(&context).unwrap()) {
            assert_eq!(
                unit.inputs == Inputs::Libraries,
                !long && unit.name.contains("raft"),
                "{}",
                unit.name
            );
        }
    }
}

#[test]
fn every_scenario_needs_a_valid_row() {
    let scratch = scratch();
    for (rows, expected) in [
        ("raft library 1 20 1000", "add scenario swarm to"),
        ("raft library 1 20 1000\nswarm node 1 0 5", "scenarios.txt:2: invalid row"),
        ("raft other 1 20 1000", "scenarios.txt:1: invalid row"),
    ] {
        scratch.write(SCENARIOS_FILE, rows);
        let failure = scenarios(&context(&scratch, false, "")).unwrap_err();
        assert!(failure.to_string().contains(expected), "{failure}");
    }
}

#[test]
fn the_search_for_a_bug_starts_at_its_recorded_seed() {
    let scratch = scratch();
    let gate = context(&scratch, false, CATCHES);
    let (summary, calls) = run(&gate, &plants(&gate).unwrap(), "");
    assert_eq!(summary, "attempt 3, seed 3: p; c");
    assert_eq!(calls, ["old 40..41", "old 41..141", "raft 42..43", "new 1..2", "new 2..102", "swarm 3..4"]);
    let gate = context(&scratch, false, "[ $2 != --plant ] || violate");
    assert_eq!(run(&gate, &plants(&gate).unwrap(), "old").1, ["old 40..41", "raft 40..41"]);
    let long = context(&scratch, true, CATCHES);
    let first = long.sources.fresh_seed();
    assert_eq!(
        run(&long, &plants(&long).unwrap(), "old").1,
        [("old", 0, 1), ("old", 1, 101), ("raft", 2, 3)].map(|(name, start, end)| format!(
            "{name} {}..{}",
            first + start,
            first + end
        ))
    );
}

#[test]
fn a_control_run_is_repeated_only_if_it_has_failed() {
    let scratch = scratch();
    for (body, expected) in [
        ("[ $2 != --plant ] || violate", &["new 1..2", "swarm 1..2", "new 1..2"][..]),
        ("violate", &["new 1..2", "swarm 1..2", "new 1..2", "swarm 1..2"]),
    ] {
        let gate = context(&scratch, false, body);
        run(&gate, &plants(&gate).unwrap(), "new");
        assert_eq!(run(&gate, &plants(&gate).unwrap(), "new").1, expected);
    }
}

#[test]
fn rewriting_records_the_catching_seeds() {
    let scratch = scratch();
    let rewrite = |body, names: &[String]| {
        let context = context(&scratch, false, body);
        let result = seeds::rewrite(&scratch.repository, &context.simulator().unwrap(), names);
        let text = std::fs::read_to_string(scratch.repository.root.join(PLANTS_FILE)).unwrap();
        (result.is_ok(), text.lines().filter(|line| !line.starts_with('#')).collect::<Vec<_>>().join(", "))
    };
    assert_eq!(rewrite(CATCHES, &["typo".into()]), (false, "gone 9, old 40".into()));
    assert_eq!(rewrite(CATCHES, &["swarm".into()]), (true, "new 3, old 40".into()));
    assert_eq!(rewrite("[ $3 != old ] || is_one_seed || violate 1", &[]), (false, "new 3, old 42".into()));
}

#[test]
fn traces_must_be_equal_and_the_gate_has_no_debug_run_of_whole_nodes() {
    let scratch = scratch();
    for (body, expected) in [("", "seeds 100..104"), ("hash=$$", "FAILED seeds 100..104: trace hash")] {
        let context = context(&scratch, false, body);
        let units = determinism(&context).unwrap();
        let (summary, calls) = run(&context, &units, "swarm");
        assert!(summary.starts_with(expected), "{summary}");
        assert_eq!(calls, ["swarm 100..104"; 2]);
    }
}
