//! Clients edit values of tens of kilobytes while their keyspace changes, and a model predicts every reply.
//!
//! A relocation sends such a value in pages, and its later edits as patches. The small values of the other seeds are always sent whole.
//! [`LargeValues`] changes a keyspace in a calm cluster, and [`Handovers`] does so while an edge node is offline. Both run a [`script`].
//!
//! | property | must hold |
//! |---|---|
//! | `reply-equals-model` | each reply to an editor is the model's |
//! | `no-error-without-fault` | no call of an editor is refused or left uncertain, not even at an offline edge |
//! | `contents-equal-model` | after a change, the nodes have exactly the models' keys, contents and deadlines |
//! | `liveness` | each request is accepted, and each change ends |

mod editor;
mod exchange;
mod handovers;
mod large_values;
mod script;
mod values;

use keypact_simulator::{FaultKind, FaultSet, MILLISECOND_NS, Random, Swarm};

pub(super) use self::handovers::Handovers;
pub(super) use self::large_values::LargeValues;
use super::availability::configure_calm;
use crate::cluster::swarm::SwarmSetup;
use crate::cluster::swarm::stage::Stage;
use crate::node::workers::WorkerModel;

/// The keyspace of the editors, and the prefix of their keys.
const KEYSPACE: &str = "big";
const EDITED: &str = "large-edit-checked";

/// Leaves only the faults of the script, which begins when those of the simulator have ended.
fn prepare(swarm: &mut Swarm, stage: &mut Stage) {
    swarm.faults = FaultSet::of(&[FaultKind::UnsyncedLost, FaultKind::Torn]);
    swarm.safety_ns = 500 * MILLISECOND_NS;
    stage.keyspaces.truncate(1);
}

/// The other seeds' limits are sized for far less data. A copy takes some tenths of a second, so that many edits fall into it.
fn configure(setup: &mut SwarmSetup, random: &mut Random) {
    configure_calm(setup);
    WorkerModel::default().install(&mut setup.disks);
    let inline_budget_ns = random.pick(&[None, None, Some(16_000)]);
    let (turn_bytes, pause_ms) = random.pick(&[(4_000, 4), (16_000, 15), (64_000, 30)]);
    let part_bytes = random.pick(&[1_000, 4_000]);
    for (options, _) in &mut setup.configs {
        options.config.checkpoint_after_bytes *= 25;
        // A transaction stages its writes in parts of a sixteenth of this limit, so it does that for any `RENAME` across partitions.
        options.config.value_limit_bytes = 256 << 10;
        options.memory_budget_bytes = None;
        options.background_cost_factor = 1;
        options.inline_budget_ns = inline_budget_ns.unwrap_or(options.inline_budget_ns);
        options.copy_turn_bytes = turn_bytes;
        options.copy_pause_ns = pause_ms * MILLISECOND_NS;
        options.entry_part_bytes = part_bytes;
        options.staging_above_bytes = options.staging_above_bytes.max(4_000);
        options.checkpoint_chunk_bytes = options.checkpoint_chunk_bytes.max(4_000);
        options.spooled_part_bytes = options.spooled_part_bytes.map(|_| 4_000);
    }
}
