//! Writes keys that the target refuses while an import follows, and then restarts it.
//!
//! The target must have exactly the other keys, and the exit code must say whether any is missing.

use keypact_node::NodeOptions;
use keypact_simulator::{Random, Violation};

use super::{
    Application, Contents, NewCluster, PAUSES_MS, Rehearsal, Side, Tool, is_state_key, start_import,
};
use crate::clients::require;
use crate::cluster::swarm::followers::contents::require_no_difference;

const PROPERTY: &str = "incomplete-is-reported";
const VALUE_LIMIT_BYTES: usize = 20_000;
const ROUNDS: usize = 3;
const WRITES_PER_ROUND: usize = 5;

/// Each leaves a key that the target refuses. `%large` exceeds its limit, and the gossip keyspace `s8` has no streams.
const REFUSED: &[&str] = &[
    "SET %key %large",
    "DEL %key; RPUSH %key %serial %large",
    "DEL %key; HSET %key small %serial large %large",
    "DEL s8:a; XADD s8:a %serial f v",
];

/// Some end a refusal, and some pass it on.
const OTHER: &[&str] = &[
    "SET %key %serial",
    "DEL %key",
    "APPEND %key %serial",
    "RPUSH %key %serial",
    "RPOP %key",
    "HDEL %key large",
    "RENAME %key %other",
    "COPY %key %other REPLACE",
    "MSET %key %serial %other %serial",
    "SET s8:a %serial",
    "INCR count",
    "FLUSHDB",
];

/// Each leaves no key that the target refuses.
const REMEDIES: &[&str] = &["DEL a b c s8:a", "MSET a new b new c new s8:a new", "FLUSHDB"];

/// What the exit code of an import must say of its copy.
#[derive(Clone, Copy)]
enum Outcome {
    Complete,
    Incomplete,
}

pub(super) fn rehearse(scan: bool, random: Random) -> Result<(), Violation> {
    let configure = |options: &mut NodeOptions| options.config.value_limit_bytes = VALUE_LIMIT_BYTES;
    NewCluster::with_options(1, configure, random, |cluster| {
        let mut rehearsal = Rehearsal { cluster, application: Application::default(), only: None };
        rehearsal.await_bootstrap()?;
        rehearsal.create_keyspace("s8 REPLICATION gossip ACKS 0 PARTITIONS 1")?;
        play(&mut rehearsal, scan)
    })
}

fn play(rehearsal: &mut Rehearsal<'_>, scan: bool) -> Result<(), Violation> {
    write(rehearsal, &["MSET a old b old c old s8:a old"]);
    if rehearsal.cluster.random.chance(500_000) {
        write(rehearsal, REFUSED);
    }
    let mut tool = start_import(rehearsal.cluster, None, scan);
    for _ in 0..ROUNDS {
        await_equal(rehearsal, &mut tool)?;
        for _ in 0..WRITES_PER_ROUND {
            let templates = rehearsal.cluster.random.pick(&[REFUSED, OTHER, OTHER]);
            write(rehearsal, templates);
            let pause_ms = rehearsal.cluster.random.below(40);
            rehearsal.keep_running(&mut tool, pause_ms)?;
        }
    }
    write(rehearsal, REFUSED);
    await_equal(rehearsal, &mut tool)?;
    // The import stores its state once it is idle.
    rehearsal.keep_running(&mut tool, PAUSES_MS[0])?;
    rehearsal.replace_process(&mut tool, |cluster| start_import(cluster, None, scan));
    finish(rehearsal, tool, Outcome::Incomplete)?;

    let mut tool = start_import(rehearsal.cluster, None, scan);
    rehearsal.keep_running(&mut tool, PAUSES_MS[1])?;
    write(rehearsal, REMEDIES);
    finish(rehearsal, tool, Outcome::Complete)
}

fn finish(rehearsal: &mut Rehearsal<'_>, tool: Tool<()>, outcome: Outcome) -> Result<(), Violation> {
    let (expected_code, description) = match outcome {
        Outcome::Complete => (0, "complete"),
        Outcome::Incomplete => (1, "incomplete"),
    };
    let code = match rehearsal.interrupt(tool)? {
        Ok(()) => 0,
        Err(failure) => failure.code,
    };
    require(code == expected_code, PROPERTY, || {
        format!("the exit code is {code}, although the copy is {description}")
    })?;
    let found = difference(rehearsal)?;
    require_no_difference(found, PROPERTY)
}

fn write(rehearsal: &mut Rehearsal<'_>, templates: &[&str]) {
    let now_ns = rehearsal.cluster.now_ns();
    let random = &mut rehearsal.cluster.random;
    let mut keys = ["a", "b", "c"].map(str::to_owned);
    random.shuffle(&mut keys);
    let template = random.pick(templates);
    let mut commands = rehearsal.application.expand(template, &keys, now_ns, random);
    rehearsal.cluster.log(&commands.join("; "));
    for command in &mut commands {
        *command = command.replace("%large", &"x".repeat(VALUE_LIMIT_BYTES + 1));
    }
    rehearsal.cluster.redis.run(&commands, now_ns);
}

fn is_refused(key: &str, value: &[String]) -> bool {
    value.iter().any(|element| element.len() > VALUE_LIMIT_BYTES) || (key == "s8:a" && value[0] == "stream")
}

fn difference(rehearsal: &mut Rehearsal<'_>) -> Result<Option<String>, Violation> {
    let expected: Contents = rehearsal.contents(Side::Redis)?.without(is_refused);
    let copy = rehearsal.contents(Side::Cluster)?;
    Ok(copy.difference_without(&expected, is_state_key))
}

fn await_equal(rehearsal: &mut Rehearsal<'_>, tool: &mut Tool<()>) -> Result<(), Violation> {
    let mut found = None;
    for pause_ms in PAUSES_MS {
        rehearsal.keep_running(tool, pause_ms)?;
        found = difference(rehearsal)?;
        if found.is_none() {
            break;
        }
    }
    require_no_difference(found, PROPERTY)
}
