//! Changes indexes and aliases while an import or export follows, and is killed now and then.

use keypact_resp::Value;
use keypact_simulator::Violation;

use super::{NewCluster, PAUSES_MS, PROPERTY, Rehearsal, Side, Tool};
use crate::clients::require;
use crate::cluster::history::items;
use crate::exemptions::Exemption;

const ROUNDS: usize = 3;
const CHANGES_PER_ROUND: usize = 5;

/// Whether the follower can learn the source's aliases.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Aliases {
    Visible,
    /// An import that scans has no command that lists them.
    Unlisted,
}

pub(super) fn rehearse(
    rehearsal: &mut Rehearsal<'_>,
    source: Side,
    aliases: Aliases,
    start: impl Fn(&mut NewCluster) -> Tool<()>,
) -> Result<(), Violation> {
    // Redis has indexes only in database 0.
    if rehearsal.only.is_some_and(|only| only != 0) {
        return Ok(());
    }
    rehearsal.cluster.redis.load_search();
    run(rehearsal, source, "FT.CREATE i0 PREFIX 1 item: SCHEMA first TAG; FT.ALIASUPDATE a0 i0")?;
    let mut tool = start(rehearsal.cluster);
    for _ in 0..ROUNDS {
        let mut outcome = Ok(());
        for pause_ms in PAUSES_MS {
            rehearsal.keep_running(&mut tool, pause_ms)?;
            outcome = compare(rehearsal, aliases);
            if outcome.is_ok() {
                break;
            }
        }
        outcome?;
        for _ in 0..CHANGES_PER_ROUND {
            change(rehearsal, source)?;
            let pause_ms = rehearsal.cluster.random.below(100);
            rehearsal.keep_running(&mut tool, pause_ms)?;
            if rehearsal.cluster.random.chance(100_000) {
                rehearsal.replace_process(&mut tool, &start);
            }
        }
    }
    rehearsal.finish(tool)?;
    compare(rehearsal, aliases)
}

fn change(rehearsal: &mut Rehearsal<'_>, side: Side) -> Result<(), Violation> {
    let random = &mut rehearsal.cluster.random;
    let index = random.below(2);
    let alias = random.below(2);
    let field = random.below(100);
    let commands = match random.below(12) {
        0..3 => format!("FT.DROPINDEX i{index}; FT.CREATE i{index} PREFIX 1 item: SCHEMA f{field} TAG"),
        3..6 => format!("FT.ALTER i{index} SCHEMA ADD f{field} TAG"),
        6..9 => format!("FT.ALIASUPDATE a{alias} i{index}"),
        9 => format!("FT.ALIASDEL a{alias}"),
        10 => format!("FT.DROPINDEX i{index}"),
        // Only Redis drops its indexes with this.
        _ => "MULTI; FLUSHDB; EXEC".to_owned(),
    };
    run(rehearsal, side, &commands)
}

fn run(rehearsal: &mut Rehearsal<'_>, side: Side, line: &str) -> Result<(), Violation> {
    rehearsal.cluster.log(line);
    let commands: Vec<String> = ["SELECT 0"].into_iter().chain(line.split("; ")).map(str::to_owned).collect();
    rehearsal.execute(side, &commands)
}

/// The name that a command defines, and the names of its fields or its index.
fn summarize(command: &Value) -> Vec<String> {
    let words = items(command).unwrap_or_default().iter().filter_map(Value::as_bytes);
    let words: Vec<String> = words.map(|word| word.escape_ascii().to_string()).collect();
    if words[0] == "FT.ALIASADD" {
        return words[1..].to_vec();
    }
    let fields = words.windows(2).filter(|pair| pair[1] == "TAG").map(|pair| &pair[0]);
    [&words[1]].into_iter().chain(fields).cloned().collect()
}

fn compare(rehearsal: &mut Rehearsal<'_>, aliases: Aliases) -> Result<(), Violation> {
    let reply = rehearsal.call(&["FT._DEFINITIONS"])?;
    let ours: Vec<_> = items(&reply).unwrap_or_default().iter().map(summarize).collect();
    let mut theirs = rehearsal.cluster.redis.definitions();
    let is_unlisted = |name: &str| aliases == Aliases::Unlisted && name.starts_with('a');
    theirs.retain(|names| !Exemption::UnlistedAlias.applies(is_unlisted(&names[0])));
    require(ours == theirs, PROPERTY, || format!("Redis defines {theirs:?}, but the cluster {ours:?}"))
}
