//! The part of the reply to `DRYRUN` that names the commands in use which the change would break.

use keypact_catalog::{Catalog, Claims, Durability, Eviction, Partitioning, Policy, Replication};
use keypact_resp::Value;
use keypact_shared::api::options::NodeOptions;
use keypact_support::sorted::{CompactSort, SortedSet};

use super::crossing::{Boundary, Crossing, Holder, Reach, Situation};
use super::{Traffic, upper};
use crate::commands::reply::{integer, map, text};

/// The options that decide which commands a policy serves, apart from the number of partitions.
const DECISIVE: [&str; 10] = [
    "REPLICATION",
    "PARTITIONING",
    "REPLICAS",
    "ACKS",
    "DURABILITY",
    "ATOMICITY",
    "SPLITSIZE",
    "SPLITLOAD",
    "EVICTION",
    "FEED",
];

/// A command in use that the change breaks.
struct Failing {
    command: String,
    /// The code of the error that it gets.
    error: &'static str,
    is_certain: bool,
    reason: String,
}

/// A change of a keyspace, as the reply to `DRYRUN` describes it.
#[derive(Clone, Debug)]
pub struct DryRun {
    name: String,
    before: Policy,
    after: Policy,
    holder: Holder,
    /// The keys return to `default`.
    is_return: bool,
    /// Two keys that share a partition today may not share one afterwards.
    repartitions: bool,
    has_neighbours: bool,
    /// The change is an adoption that gives the database of `default` its second partition.
    divides_default: bool,
}

fn field<'a>(plan: &'a Value, name: &str) -> Option<&'a Value> {
    let Value::Map(fields) = plan else { return None };
    fields.iter().find(|(key, _)| key.as_bytes() == Some(name.as_bytes())).map(|(_, value)| value)
}

fn text_field<'a>(plan: &'a Value, name: &str) -> Option<&'a str> {
    str::from_utf8(field(plan, name)?.as_bytes()?).ok()
}

/// A range keyspace that has split has more partitions than split points, so its whole policy would not parse.
fn decisive_policy(options: &str, default_eviction: Eviction) -> Option<Policy> {
    let words: Vec<&str> = options.split(' ').collect();
    let decisive = words.as_chunks::<2>().0.iter().filter(|pair| DECISIVE.contains(&pair[0]));
    let mut policy = Policy::parse(&decisive.flatten().collect::<Vec<_>>()).ok()?;
    policy.partitions =
        words.as_chunks::<2>().0.iter().find(|pair| pair[0] == "PARTITIONS")?[1].parse().ok()?;
    policy.eviction = policy.chosen_eviction().unwrap_or(default_eviction);
    Some(policy)
}

fn counts_accesses(policy: &Policy) -> bool {
    matches!(policy.eviction, Eviction::AllKeysLfu | Eviction::VolatileLfu)
}

fn reason(crossing: &Crossing) -> String {
    let cause = match crossing.boundary {
        Boundary::Tag => "The keys of a request do not share a {tag}",
        Boundary::Key => "Range partitions ignore {tags}, and can separate the keys of a request",
        Boundary::Prefix => "A request also has keys outside the keyspace",
    };
    match crossing.reach {
        Reach::OnePartition => format!("{cause}, and it must stay in one partition."),
        Reach::Locks | Reach::Shares => {
            format!("{cause}, which takes a policy with transactions across partitions.")
        }
    }
}

impl DryRun {
    /// The change that `reply` describes, if it is a reply to `DRYRUN`. O(keyspaces).
    #[must_use]
    pub fn of(reply: &Value, catalog: &Catalog, options: &NodeOptions) -> Option<DryRun> {
        DryRun::new(reply, &Claims::of(catalog).keyspaces, options.maxmemory_policy)
    }

    /// `keyspaces` are those other than `default`, with their databases. `None` if `plan` is no reply to `DRYRUN`.
    pub(crate) fn new(
        plan: &Value,
        keyspaces: &[(String, u8)],
        default_eviction: Eviction,
    ) -> Option<DryRun> {
        let name = text_field(plan, "keyspace")?;
        let kind = text_field(plan, "kind")?;
        let policy = |name| decisive_policy(text_field(plan, name)?, default_eviction);
        let before = policy("current_policy")?;
        let after = policy("policy")?;
        let holder = match keyspaces.iter().find(|(known, _)| known == name) {
            _ if kind == "adopt" => Holder::PrefixOfDefault,
            None if name == "default" => Holder::Default,
            None | Some((_, 0)) => Holder::Prefix,
            Some(_) => Holder::Database,
        };
        let copies = field(plan, "new_partitions") != Some(&Value::Integer(0));
        let is_reshaped = (before.partitioning, before.partitions) != (after.partitioning, after.partitions);
        let is_alone = keyspaces.iter().all(|(_, database)| *database != 0) && before.partitions == 1;
        Some(DryRun {
            name: name.to_owned(),
            holder,
            is_return: kind == "keep",
            repartitions: copies && (is_reshaped || after.partitioning == Partitioning::Range),
            has_neighbours: !keyspaces.is_empty(),
            divides_default: kind == "adopt" && is_alone,
            before,
            after,
        })
    }

    /// The arguments of `KEYSPACE PROFILE` whose replies [`DryRun::fields`] needs.
    #[must_use]
    pub fn profile_names(&self) -> Vec<String> {
        let own = format!("{}{}", self.name, if self.holder == Holder::PrefixOfDefault { ":" } else { "" });
        [own].into_iter().chain(self.divides_default.then(|| "default".to_owned())).collect()
    }

    /// The commands that the new policy does not serve, wherever their keys are.
    fn unsupported(&self, traffic: &Traffic) -> Vec<Failing> {
        let before = &self.before;
        let after = &self.after;
        let mut failing = Vec::new();
        if after.replication == Replication::Gossip && before.replication != Replication::Gossip {
            failing.extend(traffic.refused_by_gossip().into_iter().map(|(command, is_certain)| Failing {
                command,
                error: "UNSUPPORTED",
                is_certain,
                reason: "Gossip does not support it.".to_owned(),
            }));
        }
        let is_range = |policy: &Policy| policy.partitioning == Partitioning::Range;
        let is_gossip = after.replication == Replication::Gossip;
        let syncs_less = after.durability != before.durability && after.durability != Durability::Always;
        let was_lfu = counts_accesses(before);
        let is_lfu = counts_accesses(after);
        let rules = [
            (
                "keyrange",
                is_range(before) && self.is_return,
                "ERR",
                "It names a keyspace that will not exist.",
            ),
            ("keyrange", is_range(before) && !is_range(after), "UNSUPPORTED", "It needs range partitioning."),
            (
                "waitaof",
                syncs_less && after.durability == Durability::None,
                "ERR",
                "It cannot wait for a disk with DURABILITY none.",
            ),
            ("waitaof", syncs_less && is_gossip, "UNSUPPORTED", "In gossip it needs DURABILITY always."),
            (
                "waitaof",
                is_gossip && after.acks < before.acks,
                "UNSUPPORTED",
                "In gossip it counts at most ACKS replicas.",
            ),
            ("object|freq", was_lfu && !is_lfu, "ERR", "It needs an LFU eviction policy."),
            ("object|idletime", is_lfu && !was_lfu, "ERR", "An LFU eviction policy keeps no idle times."),
        ];
        let broken = rules.into_iter().filter(|(name, applies, ..)| *applies && traffic.uses(name));
        failing.extend(broken.map(|(name, _, error, reason)| Failing {
            command: upper(name),
            error,
            // What WAITAOF waits for is not recorded.
            is_certain: traffic.has_counted(name) && name != "waitaof",
            reason: reason.to_owned(),
        }));
        failing
    }

    /// The commands whose keys the change separates, or for which it gives up transactions.
    fn separated(&self, traffic: &Traffic) -> Vec<Failing> {
        let today =
            Situation { policy: &self.before, holder: self.holder, has_neighbours: self.has_neighbours };
        let mut failing = Vec::new();
        for crossing in
            traffic.crossings().iter().filter(|crossing| today.refuses(Some(&self.after), crossing))
        {
            let is_inside = crossing.boundary != Boundary::Prefix;
            let is_refused_today = today.refuses(None, crossing);
            // Such a request works today if its keys happen to share a partition.
            if is_refused_today && !(is_inside && self.repartitions) {
                continue;
            }
            // The other prefix may be in `default` too.
            let may_stay_inside = !is_inside && (self.holder == Holder::Default || self.is_return);
            failing.extend(crossing.commands.iter().map(|command| Failing {
                command: command.clone(),
                error: if crossing.reach == Reach::OnePartition { "CROSSSLOT" } else { "UNSUPPORTED" },
                is_certain: crossing.is_certain && !is_refused_today && !may_stay_inside,
                reason: reason(crossing),
            }));
        }
        failing
    }

    /// Each command once, and the certain ones first.
    fn failing(&self, traffic: &Traffic, default: Option<&Traffic>) -> Vec<Failing> {
        let mut all = self.unsupported(traffic);
        let (scans, is_certain) = default.map(Traffic::scans_in_transactions).unwrap_or_default();
        let reason = "Inside MULTI it needs a database with one partition.";
        let scan = |command| Failing { command, error: "CROSSSLOT", is_certain, reason: reason.to_owned() };
        all.extend(scans.into_iter().map(scan));
        all.extend(self.separated(traffic));
        all.compact_sort_by_key(|failing| !failing.is_certain);
        let mut named = SortedSet::new();
        all.retain(|failing| named.insert(failing.command.clone()));
        all
    }

    /// Why commands may fail that are not named.
    fn warnings(&self, traffic: &Traffic) -> Vec<String> {
        let mut warnings = Vec::new();
        if traffic.specs().is_empty() {
            warnings.push("The traffic profile is empty, so the commands in use are not known. Run the application first.".to_owned());
        }
        if !traffic.missing_nodes.is_empty() {
            let ids = traffic.missing_ids();
            warnings.push(format!(
                "Node {ids} sent no profile, so the commands of its clients were not checked."
            ));
        }
        warnings.extend(traffic.short_observations().map(|(node, ms)| {
            format!(
                "The profile of node {node} covers only {} s, so it may lack commands.",
                ms.div_ceil(1_000)
            )
        }));
        if self.before.feed_bytes() > 0 && self.after.feed_bytes() == 0 {
            warnings.push(
                "The profile does not cover readers of the change feed, which will fail without it."
                    .to_owned(),
            );
        }
        warnings
    }

    /// The fields to add to the reply. `profiles` are those of [`DryRun::profile_names`], or why they cannot be read.
    #[must_use]
    pub fn fields(&self, profiles: Result<&[Traffic], &str>) -> Vec<(Value, Value)> {
        let row = |failing: Failing| {
            map(vec![
                ("command", text(failing.command)),
                ("error", text(failing.error)),
                ("certain", Value::Boolean(failing.is_certain)),
                ("reason", text(failing.reason)),
            ])
        };
        let (failing, traffic, warnings) = match profiles {
            Ok([traffic, others @ ..]) => {
                let rows = self.failing(traffic, others.first()).into_iter().map(row).collect();
                (Value::Array(rows), Some(traffic), self.warnings(traffic))
            }
            unread => {
                let cause = unread.err().unwrap_or("there is no profile");
                (Value::Null, None, vec![format!("The commands in use were not checked: {cause}.")])
            }
        };
        let profile = map(vec![
            ("requests", traffic.map_or(Value::Null, |traffic| integer(traffic.requests))),
            ("observed_ms", traffic.map_or(Value::Null, |traffic| integer(traffic.observed_ms))),
            ("complete", Value::Boolean(warnings.is_empty())),
            ("warnings", Value::Array(warnings.into_iter().map(text).collect())),
        ]);
        vec![(text("commands_failing"), failing), (text("profile"), profile)]
    }
}
