//! The theme of commands without keys, and of the state of connections.
//!
//! Their promises are too varied for one model, so they are written down as [dialogues](script) between named connections and the cluster.
//! A seed draws the order of the dialogues, the nodes of the connections and the policies of the keyspaces. Only the rules of users
//! have a random model, in [`permissions`]. There are no faults other than those that a dialogue asks for.
//!
//! | property | must hold |
//! |---|---|
//! | `dialogue` | each connection receives what its dialogue expects, in time, and nothing else |

mod pattern;
mod permissions;
mod player;
mod script;

use std::collections::BTreeMap;
use std::sync::LazyLock;

use keypact_data::Flags;
use keypact_data::table::TABLE;
use keypact_simulator::{MILLISECOND_NS, Random, SECOND_NS, Swarm};

use self::player::Player;
use self::script::Line;
use super::Theme;
use crate::cluster::AimedFaults;
use crate::cluster::swarm::stage::{Shared, Stage};
use crate::cluster::swarm::{SwarmClients, SwarmSetup, add};

/// A dialogue's name and text.
type Dialogue<'a> = (&'static str, &'a str);

macro_rules! dialogues {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_str!(concat!("dialogues/", $name)))),*]
    };
}

const FIRST: &[Dialogue<'_>] = dialogues!["keyspaces.txt"];

/// These leave nothing behind that disturbs another, so they can run in any order.
const ORDINARY: &[Dialogue<'_>] = dialogues![
    "blocking.txt",
    "clients.txt",
    "connections.txt",
    "eviction.txt",
    "feeds.txt",
    "gossip.txt",
    "listings.txt",
    "logins.txt",
    "messages.txt",
    "notifications.txt",
    "permissions.txt",
    "races.txt",
    "scripts.txt",
    "search.txt",
    "server.txt",
    "tracking.txt",
    "transactions.txt",
];

/// Each seed runs this many of them.
const ORDINARY_PER_SEED: usize = 8;

/// These move leaders or stop nodes, so each seed ends with one of them.
const LAST: &[Dialogue<'_>] = dialogues!["administration.txt", "outages.txt"];

/// The counter of each command without keys. A shard channel is no key, and a container such as `CLIENT` runs only as its subcommands.
static COUNTERS: LazyLock<BTreeMap<&'static str, String>> = LazyLock::new(|| {
    let runnable = TABLE.iter().filter(|spec| !spec.flags.contains(Flags::CONTAINER) || spec.takes(1));
    runnable
        .filter(|spec| !spec.has_keys() || spec.flags.contains(Flags::PUBSUB))
        .map(|spec| (spec.name, format!("command:{}", spec.name)))
        .collect()
});

/// The counter of the command with these words, if it is valid and has no keys.
fn counter_of(words: &[&[u8]]) -> Option<&'static str> {
    let command = keypact_data::Command::from_parts(words).ok()?;
    COUNTERS.get(command.spec().name).map(String::as_str)
}

fn draw_lines(random: &mut Random) -> Vec<Line> {
    let rules = permissions::draw_dialogue(random);
    let mut ordinary = ORDINARY.to_vec();
    random.shuffle(&mut ordinary);
    ordinary.truncate(ORDINARY_PER_SEED);
    let last = random.pick(LAST);
    let dialogues = [FIRST, &ordinary, &[("random rules", &rules), last]].concat();
    dialogues.into_iter().flat_map(|dialogue| script::expand(dialogue, random)).collect()
}

pub(super) struct Sessions;

impl Theme for Sessions {
    /// The dialogues create their own keyspaces, and the run ends when they do.
    fn prepare(&self, swarm: &mut Swarm, stage: &mut Stage, _: &mut Random) {
        swarm.safety_ns = MILLISECOND_NS;
        swarm.liveness_ns = 120 * SECOND_NS;
        stage.keyspaces.truncate(1);
    }

    fn add_clients(&self, clients: &mut SwarmClients, stage: &Shared, random: &mut Random) {
        let lines = draw_lines(random);
        add(clients, Some(Player::new(Shared::clone(stage), lines)));
    }

    /// Removes the causes of refusals and delays, because a dialogue accepts neither.
    fn configure(&self, setup: &mut SwarmSetup, _: &mut Random) {
        for disk in &mut setup.disks {
            disk.full_during_ns = 0..0;
            disk.workers = disk.workers.punctual();
            disk.aimed_faults = AimedFaults::default();
        }
        for (options, _) in &mut setup.configs {
            options.memory_budget_bytes = None;
            options.config.hold_ms = 4_000;
            options.command_timeout_ms = 6_000;
        }
    }

    fn counters(&self) -> Vec<&'static str> {
        COUNTERS.values().map(String::as_str).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_without_keys_is_in_a_dialogue() {
        let mut missing = Sessions.counters();
        let rules = permissions::draw_dialogue(&mut Random::new(1));
        for dialogue in [FIRST, ORDINARY, LAST, &[("random rules", &rules)]].concat() {
            for line in script::expand(dialogue, &mut Random::new(1)) {
                let sent = script::Exchange::parse(&line.text)
                    .map(|exchange| exchange.encode().1)
                    .unwrap_or_default();
                missing.retain(|counter| !sent.contains(counter));
            }
        }
        assert!(missing.is_empty(), "no dialogue sends {missing:?}");
    }
}
