//! The `KEYSPACE` commands that give a cluster the keyspaces of a backup.

use keypact_backup::Keyspace;
use keypact_node::internal::option_table;
use keypact_node::{Eviction, Partitioning, Policy, Replication};

use super::layout::{Layout, find, uses_gossip};
use super::session::Info;
use crate::failure::Failure;

pub const DEFAULT: &str = "default";

/// A subcommand of `KEYSPACE` and its arguments, or a whole `SWAPDB`.
pub type Words = Vec<Vec<u8>>;

/// What becomes of `HOME`, `REGIONS`, `SURVIVE` and `READERS`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Regions {
    Keep,
    Ignore,
}

#[derive(Default)]
pub struct Plan {
    /// The keyspaces among which the keys are divided.
    pub keyspaces: Vec<Keyspace>,
    pub names_regions: bool,
    /// `default` must first leave the regions that may not store its keys.
    pub awaits_moves: bool,
    pub before_loading: Vec<Words>,
    /// Memory limits come last: a keyspace that was at its limit would refuse or evict part of its data.
    pub after_loading: Vec<Words>,
    pub warnings: Vec<String>,
    /// The cluster's gossip keyspaces that stay, and own a prefix.
    pub(crate) gossip_prefixes: Vec<String>,
}

fn words(text: &str) -> Words {
    text.split_whitespace().map(Vec::from).collect()
}

fn parse(keyspace: &Keyspace) -> Result<Policy, Failure> {
    let parsed = keyspace.policy.parse();
    parsed.map_err(|error| Failure::cannot(format!("the policy of keyspace {:?}: {error}", keyspace.name)))
}

/// The keyspace's policy, with `REPLICAS` and `ACKS` lowered to what so many nodes allow.
pub fn fit(
    keyspace: &Keyspace,
    nodes: usize,
    regions: Regions,
    warnings: &mut Vec<String>,
) -> Result<Policy, Failure> {
    let (mut policy, most) = (parse(keyspace)?, u8::try_from(nodes).unwrap_or(u8::MAX));
    let (name, reason) = (&keyspace.name, "the cluster has too few nodes");
    if regions == Regions::Ignore
        && let Some(options) = policy.take_regional_options()
    {
        warnings.push(format!(
            "keyspace '{name}' may now be stored in any region; `KEYSPACE ALTER {name} {options}` places it as before"
        ));
    }
    if let Some(replicas) = policy.replicas.take_if(|replicas| *replicas > most) {
        warnings.push(format!("keyspace '{name}': REPLICAS {replicas} becomes auto, because {reason}"));
    }
    if policy.acks >= most {
        warnings.push(format!(
            "keyspace '{name}': ACKS {} becomes {}, because {reason}",
            policy.acks,
            most - 1
        ));
        policy.acks = most - 1;
    }
    Ok(policy)
}

/// How many nodes count for the keyspace's `REPLICAS` and `ACKS`. Edges count only under gossip.
fn usable_nodes(keyspace: &Keyspace, cluster: &Info) -> usize {
    // `default` keeps the replication that it has in the cluster.
    let kept = find(&cluster.keyspaces, DEFAULT).filter(|_| keyspace.name == DEFAULT);
    let unusable = if uses_gossip(kept.unwrap_or(keyspace)) { 0 } else { cluster.edges };
    cluster.nodes.saturating_sub(unusable).max(1)
}

/// The keyspaces as they are once `default` is database 0, and the `SWAPDB` between both states, if they differ.
fn unswap(keyspaces: &[Keyspace]) -> (Vec<Keyspace>, Option<Words>) {
    let default =
        keyspaces.iter().find(|keyspace| keyspace.name == DEFAULT).map_or(0, |keyspace| keyspace.database);
    let mut keyspaces = keyspaces.to_vec();
    for keyspace in keyspaces.iter_mut().filter(|keyspace| [0, default].contains(&keyspace.database)) {
        keyspace.database = default - keyspace.database;
    }
    (keyspaces, (default != 0).then(|| words(&format!("SWAPDB 0 {default}"))))
}

impl Plan {
    pub fn new(saved: &[Keyspace], cluster: &Info, regions: Regions) -> Result<Plan, Failure> {
        let keyspaces = saved.to_vec();
        // Keyspaces with a prefix can be created only while `default` is database 0.
        let ((saved, swap_back), (present, swap)) = (unswap(saved), unswap(&cluster.keyspaces));
        let mut plan = Plan { keyspaces, before_loading: swap.into_iter().collect(), ..Plan::default() };
        for existing in present.iter().filter(|existing| existing.name != DEFAULT) {
            let collides = |keyspace: &Keyspace| {
                keyspace.name == existing.name
                    || (existing.database > 0 && keyspace.database == existing.database)
            };
            if saved.iter().any(collides) {
                plan.before_loading.push(words(&format!("DROP {}", existing.name)));
            } else if existing.database == 0 && uses_gossip(existing) {
                plan.gossip_prefixes.push(existing.name.clone());
            }
        }
        for keyspace in &saved {
            let policy = plan.prepare(keyspace, cluster, regions)?;
            match cluster
                .keyspaces
                .iter()
                .find(|existing| existing.name == DEFAULT && keyspace.name == DEFAULT)
            {
                Some(existing) => plan.alter_default(&policy, &parse(existing)?)?,
                None => plan.create(keyspace, policy),
            }
        }
        plan.before_loading.extend(swap_back);
        Ok(plan)
    }

    /// For the restore of one keyspace. If it exists, it keeps its policy: dropping it would hand its prefix to `default` meanwhile.
    pub fn for_keyspace(
        saved: &[Keyspace],
        name: &str,
        cluster: &Info,
        regions: Regions,
    ) -> Result<Plan, Failure> {
        let (saved, _) = unswap(saved);
        let keyspace = find(&saved, name).expect("the caller has checked the name");
        let mut plan = Plan { keyspaces: unswap(&cluster.keyspaces).0, ..Plan::default() };
        let Some(existing) = find(&cluster.keyspaces, name) else {
            let policy = plan.prepare(keyspace, cluster, regions)?;
            plan.create(keyspace, policy);
            plan.keyspaces.push(keyspace.clone());
            return Ok(plan);
        };
        let [wanted, found] = [parse(keyspace)?, parse(existing)?].map(|mut policy| {
            if policy.partitioning == Partitioning::Range {
                (policy.split_points, policy.partitions) = (Vec::new(), 1);
            }
            policy
        });
        let refusal =
            |reason| Err(Failure::cannot(format!("keyspace '{name}' {reason}; nothing was restored")));
        if Layout::new(&saved).has_prefix(name) != Layout::new(&plan.keyspaces).has_prefix(name) {
            return refusal(
                "owns a prefix in one of the backup and the cluster, and a database in the other",
            );
        }
        if found.replication == Replication::Gossip && wanted.replication != Replication::Gossip {
            return refusal("uses gossip here but not in the backup");
        }
        if wanted.to_string() != found.to_string() {
            plan.warnings.push(format!("keyspace '{name}' keeps its policy; the backup has `{wanted}`"));
        }
        Ok(plan)
    }

    /// Returns the policy that fits the cluster, and plans its memory limit.
    fn prepare(&mut self, keyspace: &Keyspace, cluster: &Info, regions: Regions) -> Result<Policy, Failure> {
        let policy = fit(keyspace, usable_nodes(keyspace, cluster), regions, &mut self.warnings)?;
        self.names_regions |= policy.clone().take_regional_options().is_some();
        if policy.max_memory > 0 || policy.eviction != Eviction::NoEviction {
            let (name, bytes) = (&keyspace.name, policy.max_memory);
            let eviction = policy.chosen_eviction().map(|chosen| format!(" EVICTION {}", chosen.name()));
            self.after_loading
                .push(words(&format!("ALTER {name} MAXMEMORY {bytes}{}", eviction.unwrap_or_default())));
        }
        Ok(policy)
    }

    fn create(&mut self, keyspace: &Keyspace, mut policy: Policy) {
        (policy.max_memory, policy.eviction) = (0, Eviction::NoEviction);
        let points = std::mem::take(&mut policy.split_points);
        let mut command = words(&format!("CREATE {} {policy}", keyspace.name));
        if keyspace.database > 0 {
            command.extend(words(&format!("DATABASE {}", keyspace.database)));
        }
        command.extend(points.into_iter().flat_map(|point| [Vec::from("SPLIT"), point]));
        self.before_loading.push(command);
    }

    /// `default` cannot be dropped, and a restore does not copy it, so it keeps the options that need a copy.
    fn alter_default(&mut self, saved: &Policy, existing: &Policy) -> Result<(), Failure> {
        let (wanted, found) = (fixed_flags(saved), fixed_flags(existing));
        if existing.replication == Replication::Gossip && saved.replication != Replication::Gossip {
            return Err(Failure::cannot(format!(
                "keyspace 'default' uses gossip here but not in the backup; first run `keypact keyspace alter default {wanted}`"
            )));
        }
        if wanted != found {
            self.warnings.push(format!(
                "keyspace 'default' keeps this cluster's `{found}`; for the backup's, run `keypact keyspace alter default {wanted}`"
            ));
        }
        self.awaits_moves = !saved.regions().is_empty();
        self.before_loading
            .push(words(&format!("ALTER {DEFAULT} {}", option_table::restoring(saved, existing))));
        Ok(())
    }
}

/// The flags of `keypact init` and `keypact up` for what `KEYSPACE ALTER` changes only by a copy.
fn fixed_flags(policy: &Policy) -> String {
    let layout = match policy.partitioning {
        Partitioning::Range => format!("--order {}", policy.order.name()),
        _ => format!("--partitions {}", policy.partitions),
    };
    let (replication, partitioning) = (policy.replication.name(), policy.partitioning.name());
    format!(
        "--replication {replication} --partitioning {partitioning} {layout} --durability {}",
        policy.durability.name()
    )
}
