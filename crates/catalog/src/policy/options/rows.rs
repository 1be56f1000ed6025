//! The rows of the table of keyspace options. [`KeyspaceOption`] explains the columns.
//!
//! The order of the rows is that of a policy's text, of the fields of `KEYSPACE INFO`, and of the flags in `--help`.

use keypact_resp::Value;

use super::table::{Flag, Form, KeyspaceOption, Restore, Scope};
use super::values::{feed_size, named, number, rate, reads, size, split_size};
use crate::policy::{
    Atomicity, DEFAULT_ACKS, Durability, Eviction, KeyOrdering, NEVER_EVICTS, ON_DISK, PARTITION_ATOMICITY,
    PARTITIONS_MAX, Partitioning, REPLICAS_MAX, Storage,
};
use crate::version::Feature;

/// The defaults of a row. Without columns of its own, an option is accepted, and has no effect on the policy.
const IN_PLACE: KeyspaceOption = KeyspaceOption {
    name: "",
    scope: Scope::InPlace,
    has_value: true,
    is_range_only: false,
    feature: Feature::Keyspaces,
    parse: |_, _, _| Ok(()),
    text: |_| None,
    info: None,
    restore: Restore::AsWritten,
    flag: None,
};

const STRUCTURAL: KeyspaceOption =
    KeyspaceOption { scope: Scope::Structural, restore: Restore::Never, ..IN_PLACE };

const REGIONAL: KeyspaceOption = KeyspaceOption {
    scope: Scope::Regional,
    feature: Feature::Regions,
    parse: |policy, name, value| policy.geography_mut().set(name, value),
    ..IN_PLACE
};

/// All options of `KEYSPACE CREATE` and `KEYSPACE ALTER`.
pub static OPTIONS: &[KeyspaceOption] = &[
    // `Options` reads this one before all others, because it changes their defaults.
    KeyspaceOption {
        name: "REPLICATION",
        text: |policy| Some(policy.replication.name().to_owned()),
        info: Some(("replication", |it| Value::bulk(it.policy.replication.name()))),
        ..STRUCTURAL
    },
    KeyspaceOption {
        name: "PARTITIONING",
        parse: |policy, name, value| {
            policy.partitioning = named(name, value, Partitioning::from_name, Partitioning::NAMES)?;
            Ok(())
        },
        text: |policy| Some(policy.partitioning.name().to_owned()),
        info: Some(("partitioning", |it| Value::bulk(it.policy.partitioning.name()))),
        ..STRUCTURAL
    },
    KeyspaceOption {
        name: "PARTITIONS",
        parse: |policy, name, value| {
            policy.partitions = number(name, value, 1, PARTITIONS_MAX.into())? as u32;
            Ok(())
        },
        text: |policy| Some(policy.partitions.to_string()),
        info: Some(("partitions", |it| integer(it.partitions))),
        ..STRUCTURAL
    },
    KeyspaceOption {
        name: "REPLICAS",
        parse: |policy, name, value| {
            policy.replicas = match value.eq_ignore_ascii_case(b"auto") {
                true => None,
                false => Some(number(name, value, 1, REPLICAS_MAX.into())? as u8),
            };
            Ok(())
        },
        text: |policy| policy.replicas.map(|replicas| replicas.to_string()),
        info: Some(("replicas", |it| integer(it.policy.replicas.map_or(it.replicas, usize::from)))),
        restore: Restore::IfDifferent(|policy| policy.replicas.map_or("auto".to_owned(), |n| n.to_string())),
        flag: Some(Flag {
            long: "replicas",
            alias: None,
            value_name: "N",
            form: Form::Text,
            help: "Replicas per partition: 1 to 7, or auto (up to three)",
        }),
        ..IN_PLACE
    },
    KeyspaceOption {
        name: "ACKS",
        parse: |policy, name, value| {
            policy.acks = number(name, value, 0, u64::from(REPLICAS_MAX) - 1)? as u8;
            policy.set(DEFAULT_ACKS, false);
            Ok(())
        },
        text: |policy| (!policy.has(DEFAULT_ACKS)).then(|| policy.acks.to_string()),
        info: Some(("acks", |it| {
            if it.policy.replication.is_tunable() { integer(it.policy.acks) } else { Value::Null }
        })),
        restore: Restore::IfDifferent(|policy| policy.acks.to_string()),
        flag: Some(Flag {
            long: "acks",
            alias: None,
            value_name: "N",
            form: Form::Text,
            help: "Leader-follower and gossip: other replicas that hold a write before it is acknowledged",
        }),
        ..IN_PLACE
    },
    KeyspaceOption {
        name: "READS",
        parse: |policy, _, value| {
            policy.reads = reads(policy.replication, value)?;
            Ok(())
        },
        text: |policy| Some(policy.reads.name().to_owned()),
        info: Some(("reads", |it| Value::bulk(it.policy.reads.name()))),
        restore: Restore::IfDifferent(|policy| policy.reads.name().to_owned()),
        ..IN_PLACE
    },
    KeyspaceOption {
        name: "DURABILITY",
        parse: |policy, name, value| {
            policy.durability = named(name, value, Durability::from_name, Durability::NAMES)?;
            Ok(())
        },
        text: |policy| Some(policy.durability.name().to_owned()),
        info: Some(("durability", |it| Value::bulk(it.policy.durability.name()))),
        ..STRUCTURAL
    },
    KeyspaceOption {
        name: "ATOMICITY",
        parse: |policy, name, value| {
            let atomicity = named(name, value, Atomicity::from_name, Atomicity::NAMES)?;
            policy.set(PARTITION_ATOMICITY, atomicity == Atomicity::Partition);
            Ok(())
        },
        text: |policy| policy.has(PARTITION_ATOMICITY).then(|| policy.atomicity().name().to_owned()),
        info: Some(("atomicity", |it| Value::bulk(it.policy.atomicity().name()))),
        restore: Restore::With(|saved, _| Some(saved.atomicity().name().to_owned())),
        flag: Some(Flag {
            long: "atomicity",
            alias: None,
            value_name: "SCOPE",
            form: Form::Text,
            help: "Keyspaces without transactions: `partition` lets MSET and MULTI span partitions, atomic in each [default: global]",
        }),
        ..IN_PLACE
    },
    KeyspaceOption {
        name: "MAXMEMORY",
        parse: |policy, name, value| {
            policy.max_memory = size(name, value)?;
            Ok(())
        },
        text: |policy| {
            let is_limited = policy.max_memory > 0 || policy.eviction != Eviction::NoEviction;
            is_limited.then(|| policy.max_memory.to_string())
        },
        info: Some(("maxmemory", |it| integer(it.policy.max_memory))),
        // A restore sets the limit and the eviction only after loading, so that no key is refused or evicted.
        restore: Restore::With(|_, _| Some("0".to_owned())),
        flag: Some(Flag {
            long: "maxmemory",
            alias: None,
            value_name: "SIZE",
            form: Form::Size,
            help: "Memory limit of the keyspace, such as 512mb; 0 for none",
        }),
        ..IN_PLACE
    },
    KeyspaceOption {
        name: "EVICTION",
        parse: |policy, name, value| {
            let chosen = match value.eq_ignore_ascii_case(b"auto") {
                true => None,
                false => Some(named(name, value, Eviction::from_name, Eviction::NAMES)?),
            };
            policy.eviction = chosen.unwrap_or(Eviction::NoEviction);
            policy.set(NEVER_EVICTS, chosen == Some(Eviction::NoEviction));
            Ok(())
        },
        text: |policy| policy.chosen_eviction().map(|eviction| eviction.name().to_owned()),
        info: Some(("eviction", |it| Value::bulk(it.policy.eviction.name()))),
        restore: Restore::With(|saved, existing| {
            let is_set = existing.eviction != Eviction::NoEviction || saved.chosen_eviction().is_some();
            is_set.then(|| "noeviction".to_owned())
        }),
        flag: Some(Flag {
            long: "eviction",
            alias: None,
            value_name: "POLICY",
            form: Form::Text,
            help: "At the memory limit: noeviction, allkeys-lru, allkeys-lfu, volatile-ttl, another of Redis's policies, or auto for the nodes' maxmemory_policy",
        }),
        ..IN_PLACE
    },
    KeyspaceOption {
        name: "FEED",
        feature: Feature::ChangeFeeds,
        parse: |policy, name, value| {
            policy.set_feed_bytes(feed_size(name, value)?);
            Ok(())
        },
        text: |policy| (policy.feed_bytes() > 0).then(|| policy.feed_bytes().to_string()),
        info: Some(("feed", |it| integer(it.policy.feed_bytes()))),
        flag: Some(Flag {
            long: "feed",
            alias: None,
            value_name: "SIZE",
            form: Form::SizeOr("off"),
            help: "Keep the latest SIZE of changes in each partition, such as 64mb, for `keypact feed`, continuous backups and standbys; or off",
        }),
        ..IN_PLACE
    },
    KeyspaceOption {
        name: "RATE",
        feature: Feature::Quotas,
        parse: |policy, name, value| {
            policy.set_rate(rate(name, value)?);
            Ok(())
        },
        text: |policy| (policy.rate() > 0).then(|| policy.rate().to_string()),
        info: Some(("rate", |it| integer(it.policy.rate()))),
        flag: Some(Flag {
            long: "rate",
            alias: None,
            value_name: "N",
            form: Form::Text,
            help: "Commands a second that each node takes from its clients; or off",
        }),
        ..IN_PLACE
    },
    KeyspaceOption {
        name: "STORAGE",
        feature: Feature::DiskStorage,
        parse: |policy, name, value| {
            policy.set(ON_DISK, named(name, value, Storage::from_name, Storage::NAMES)? == Storage::Disk);
            Ok(())
        },
        text: |policy| policy.is_on_disk().then(|| policy.storage().name().to_owned()),
        info: Some(("storage", |it| Value::bulk(it.policy.storage().name()))),
        flag: Some(Flag {
            long: "storage",
            alias: None,
            value_name: "PLACE",
            form: Form::Text,
            help: "`disk` lets cold values leave memory, so that the data can be larger [default: memory]",
        }),
        ..IN_PLACE
    },
    KeyspaceOption {
        name: "HOME",
        text: |policy| policy.home().map(str::to_owned),
        info: Some(("home", |it| it.policy.home().map_or(Value::Null, |home| Value::bulk(home.to_owned())))),
        flag: Some(Flag {
            long: "home",
            alias: None,
            value_name: "REGION",
            form: Form::Text,
            help: "The region of the leaders and chain heads",
        }),
        ..REGIONAL
    },
    KeyspaceOption {
        name: "REGIONS",
        text: |policy| joined(policy.regions()),
        info: Some(("regions", |it| list(it.policy.regions()))),
        flag: Some(Flag {
            long: "regions",
            alias: None,
            value_name: "REGION,..",
            form: Form::Text,
            help: "Store no copy outside these regions",
        }),
        ..REGIONAL
    },
    KeyspaceOption {
        name: "SURVIVE",
        text: |policy| policy.survive().map(|survive| survive.name().to_owned()),
        info: Some(("survive", |it| {
            it.policy.survive().map_or(Value::Null, |survive| Value::bulk(survive.name()))
        })),
        flag: Some(Flag {
            long: "survive",
            alias: None,
            value_name: "WHAT",
            form: Form::Text,
            help: "`zone` keeps the voters in the home region; `region` spreads them, so that any one region can be lost",
        }),
        ..REGIONAL
    },
    KeyspaceOption {
        name: "READERS",
        text: |policy| joined(policy.readers()),
        info: Some(("readers", |it| list(it.policy.readers()))),
        flag: Some(Flag {
            long: "readers",
            alias: None,
            value_name: "REGION,..",
            form: Form::Text,
            help: "Regions that get a replica without a vote, for --reads stale and READONLY",
        }),
        ..REGIONAL
    },
    KeyspaceOption {
        name: "MAXSTALENESS",
        text: |policy| policy.max_staleness_ms().map(|ms| ms.to_string()),
        info: Some(("maxstaleness", |it| it.policy.max_staleness_ms().map_or(Value::Null, integer))),
        flag: Some(Flag {
            long: "max-staleness",
            alias: Some("maxstaleness"),
            value_name: "MS",
            form: Form::MillisecondsOr("none"),
            help: "A stale read is at most this old, or goes to the leader",
        }),
        ..REGIONAL
    },
    KeyspaceOption {
        name: "ORDER",
        is_range_only: true,
        parse: |policy, name, value| {
            policy.order = named(name, value, KeyOrdering::from_name, KeyOrdering::NAMES)?;
            Ok(())
        },
        text: |policy| Some(policy.order.name().to_owned()),
        info: Some(("order", |it| Value::bulk(it.policy.order.name()))),
        ..STRUCTURAL
    },
    // This one may be repeated, and its values are arbitrary bytes, so `Policy` writes them itself after all others.
    KeyspaceOption {
        name: "SPLIT",
        is_range_only: true,
        parse: |policy, _, value| {
            policy.split_points.push(value.to_vec());
            Ok(())
        },
        ..STRUCTURAL
    },
    KeyspaceOption {
        name: "SPLITSIZE",
        is_range_only: true,
        parse: |policy, name, value| {
            policy.split_bytes = split_size(name, value)?;
            Ok(())
        },
        text: |policy| Some(policy.split_bytes.to_string()),
        info: Some(("splitsize", |it| integer(it.policy.split_bytes))),
        flag: Some(Flag {
            long: "split-size",
            alias: None,
            value_name: "SIZE",
            form: Form::Size,
            help: "Range: split a partition above this size; 0 for never",
        }),
        ..IN_PLACE
    },
    KeyspaceOption {
        name: "SPLITLOAD",
        is_range_only: true,
        parse: |policy, name, value| {
            policy.split_load = number(name, value, 0, u32::MAX.into())?;
            Ok(())
        },
        text: |policy| Some(policy.split_load.to_string()),
        info: Some(("splitload", |it| integer(it.policy.split_load))),
        flag: Some(Flag {
            long: "split-load",
            alias: None,
            value_name: "N",
            form: Form::Text,
            help: "Range: split a partition above this many requests a second; 0 for never",
        }),
        ..IN_PLACE
    },
    KeyspaceOption { name: "DATABASE", scope: Scope::Creation, ..IN_PLACE },
    KeyspaceOption {
        name: "ADOPT",
        scope: Scope::Creation,
        has_value: false,
        feature: Feature::Relocations,
        ..IN_PLACE
    },
    KeyspaceOption { name: "DRYRUN", scope: Scope::Request, has_value: false, ..IN_PLACE },
];

fn integer(number: impl TryInto<i64>) -> Value {
    Value::Integer(number.try_into().unwrap_or(i64::MAX))
}

fn list(regions: &[String]) -> Value {
    Value::Array(regions.iter().cloned().map(Value::bulk).collect())
}

fn joined(regions: &[String]) -> Option<String> {
    (!regions.is_empty()).then(|| regions.join(","))
}
