//! Changes users, libraries, scripts, indexes, topics, policies and settings beside `keypact backup --follow`, which is killed now and then.
//! `keypact restore` then loads each round's moment, and the end of the backup, into a new cluster.
//!
//! | property | must hold |
//! |---|---|
//! | `definitions-are-restored` | the new cluster lists the same definitions as the source did at that moment, or before Ctrl-C |

use keypact_data::script;
use keypact_migrate::backup::ranges;
use keypact_resp::Value;
use keypact_simulator::{Counters, Random, Violation};

use super::{Rehearsal, Side, start_backup};
use crate::clients::{require, unexpected};
use crate::cluster::history::items;
use crate::cluster::swarm::followers::application::Application;
use crate::cluster::swarm::followers::new_cluster::Tool;
use crate::cluster::swarm::followers::process::run_silently;
use crate::cluster::swarm::followers::{FollowedBackup, NewCluster};

/// The restores that had to have other definitions than the backup began with.
pub(in crate::cluster::swarm::followers) const COUNTER: &str = "changed-definitions-restored";

const PROPERTY: &str = "definitions-are-restored";
const ROUNDS: usize = 2;
const CHANGES_PER_ROUND_MAX: u64 = 8;
const POLL_MS: u64 = 100;
const POLLS_MAX: usize = 200;
/// The number of definitions of each kind.
const NAMES: u64 = 2;

/// `%` stands for the number of a definition, and `$` for a random value. The first of each kind creates it.
const KINDS: [&[&str]; 8] = [
    &["ACL SETUSER user% reset on >password$ +get &news$", "ACL SETUSER user% off +set", "ACL DELUSER user%"],
    &[
        "FUNCTION LOAD REPLACE #!lua~name=library%\nredis.register_function('f%',function()return~$~end)",
        "FUNCTION DELETE library%",
        "FUNCTION FLUSH",
    ],
    &["SCRIPT LOAD return(%)", "SCRIPT FLUSH"],
    &["FT.CREATE i% PREFIX 1 item: SCHEMA f$ TAG", "FT.ALTER i% SCHEMA ADD g$ TAG", "FT.DROPINDEX i%"],
    &["FT.ALIASUPDATE a% i%", "FT.ALIASUPDATE a0 i%", "FT.ALIASDEL a%"],
    &["TOPIC CREATE topic% ORDER fifo", "TOPIC DROP topic%"],
    &["KEYSPACE ALTER s7 RATE 100000$", "KEYSPACE ALTER s7 RATE off"],
    &["CONFIG SET notify-keyspace-events Kg", "CONFIG SET notify-keyspace-events Ex"],
];
const LISTS: [&str; 5] = [
    "ACL LIST",
    "FUNCTION LIST WITHCODE",
    "FT._DEFINITIONS",
    "TOPIC LIST",
    "CONFIG GET notify-keyspace-events",
];

/// What a cluster says about each kind of definition.
type Definitions = Vec<Value>;

struct Moment {
    /// `None` for the end of the backup.
    at_ms: Option<u64>,
    definitions: Definitions,
}

pub(super) fn rehearse(mut random: Random, counters: &mut Counters) -> Result<(), Violation> {
    let backup = FollowedBackup::new();
    let moments = NewCluster::with(1, None, random.fork(), |cluster| {
        play(&mut Rehearsal { cluster, application: Application::default(), only: None }, &backup)
    })?;
    for Moment { at_ms, definitions } in &moments {
        NewCluster::replacement(random.fork(), |cluster| {
            let mut rehearsal = Rehearsal { cluster, application: Application::default(), only: None };
            rehearsal.await_bootstrap()?;
            backup.restore_into(rehearsal.cluster, *at_ms)?;
            let restored = list(&mut rehearsal)?;
            let difference = restored.iter().zip(definitions).find(|(restored, listed)| restored != listed);
            difference.map_or(Ok(()), |(restored, listed)| {
                let detail =
                    format!("a restore of {at_ms:?} has {restored:?}, but the source had {listed:?}");
                Err(Violation::new(PROPERTY, detail))
            })
        })?;
        counters.add(COUNTER, (*definitions != moments[0].definitions).into());
    }
    Ok(())
}

/// Returns the moment after the full backup, that after each round, and the end.
fn play(rehearsal: &mut Rehearsal<'_>, backup: &FollowedBackup) -> Result<Vec<Moment>, Violation> {
    rehearsal.await_bootstrap()?;
    rehearsal.create_keyspace("s7")?;
    for changes in KINDS {
        change(rehearsal, changes[0])?;
    }
    let start = |cluster: &mut NewCluster| start_backup(cluster, backup);
    let mut tool = start(rehearsal.cluster);
    let mut moments = Vec::new();
    for _ in 0..ROUNDS {
        // A change has the time at which the backup noticed it, so only a later moment must have it.
        await_present(rehearsal, backup, &mut tool)?;
        let at_ms = await_present(rehearsal, backup, &mut tool)?;
        moments.push(Moment { at_ms: Some(at_ms), definitions: list(rehearsal)? });
        for _ in 0..rehearsal.cluster.random.between(1, CHANGES_PER_ROUND_MAX) {
            let pause_ms = rehearsal.cluster.random.below(150);
            rehearsal.keep_running(&mut tool, pause_ms)?;
            if rehearsal.cluster.random.chance(50_000) {
                rehearsal.replace_process(&mut tool, start);
            }
            let changes = rehearsal.cluster.random.pick(&KINDS);
            let template = rehearsal.cluster.random.pick(changes);
            change(rehearsal, template)?;
        }
    }
    rehearsal.finish(tool)?;
    moments.push(Moment { at_ms: None, definitions: list(rehearsal)? });
    Ok(moments)
}

/// The change may be refused, for example because its definition does not exist.
fn change(rehearsal: &mut Rehearsal<'_>, template: &str) -> Result<(), Violation> {
    let random = &mut rehearsal.cluster.random;
    let number = random.below(NAMES).to_string();
    let value = random.below(100).to_string();
    let command = template.replace('%', &number).replace('$', &value);
    rehearsal.execute(Side::Cluster, &[command])
}

/// Runs the command until the backup is complete beyond the present moment, and returns that moment.
fn await_present(
    rehearsal: &mut Rehearsal<'_>,
    backup: &FollowedBackup,
    tool: &mut Tool<()>,
) -> Result<u64, Violation> {
    let at_ms = rehearsal.cluster.wall_ms();
    let is_complete = || {
        let backups = backup.files.location(0, false).and_then(ranges::open);
        let latest = backups.ok().and_then(|backups| ranges::choose(backups, None).ok());
        latest.is_some_and(|latest| latest.range.to_ms > at_ms)
    };
    for _ in 0..POLLS_MAX {
        rehearsal.keep_running(tool, POLL_MS)?;
        if run_silently(is_complete) {
            return Ok(at_ms);
        }
    }
    Err(Violation::new("liveness", format!("the backup is not complete up to {at_ms}")))
}

fn list(rehearsal: &mut Rehearsal<'_>) -> Result<Definitions, Violation> {
    let mut questions = Vec::from(LISTS.map(str::to_owned));
    for number in 0..NAMES {
        let digest = script::digest(format!("return({number})").as_bytes());
        questions.push(format!("SCRIPT EXISTS {}", digest.escape_ascii()));
    }
    let mut definitions = Vec::new();
    for question in questions {
        let reply = rehearsal.call(&[&question])?;
        require(!matches!(reply, Value::Error(_)), "expected-reply", || format!("{question} got {reply:?}"))?;
        definitions.push(reply);
    }
    // The other fields describe the replicas.
    let info = rehearsal.call(&["KEYSPACE INFO s7"])?;
    let mut fields = items(&info).unwrap_or_default().as_chunks::<2>().0.iter();
    let rate = fields.find(|pair| pair[0].as_bytes() == Some(b"rate")).ok_or_else(|| unexpected(&info))?;
    definitions.push(rate[1].clone());
    Ok(definitions)
}
