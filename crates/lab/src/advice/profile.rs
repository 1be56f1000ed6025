//! The traffic of a keyspace or prefix, as far as it shapes the advice. [`Traffic`] decides which policies would refuse some of it.

use keypact_data::Spec;
use keypact_node::internal::traffic::Traffic;
use serde::Deserialize;

use crate::testbed::mix::Mix;

/// `redis-cli --memkeys` and `--hotkeys` send these for every key, so they say nothing about the application.
const INSPECTING: [&str; 2] = ["MEMORY USAGE", "OBJECT FREQ"];
/// A key stays in one partition. With a larger share of the requests, no number of partitions even halves the load of its node.
const HOT_KEY_SHARE: f64 = 0.5;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Sizes {
    p50: u64,
}

/// The part of the reply of `KEYSPACE PROFILE` that the advisor reads.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Profile {
    pub(super) reads: u64,
    pub(super) window_ms: u64,
    pub(super) round_trip_us: Option<u64>,
    value_bytes: Sizes,
    hottest_share: f64,
    #[serde(flatten)]
    pub(super) traffic: Traffic,
}

/// The names of commands in use that a policy refuses, the busiest first.
pub(super) struct RefusedCommands {
    pub(super) of_application: Vec<String>,
    /// Those that inspection tools send.
    pub(super) of_tools: Vec<String>,
}

impl Profile {
    pub(super) fn refused_by_gossip(&self) -> RefusedCommands {
        let names = self.traffic.refused_by_gossip().into_iter().map(|(name, _)| name);
        let (of_tools, of_application) = names.partition(|name| INSPECTING.contains(&name.as_str()));
        RefusedCommands { of_application, of_tools }
    }

    /// Why there may be traffic although no request was counted.
    pub(super) fn uncounted_traffic(&self, name: &str) -> Option<String> {
        if !self.traffic.script_commands.is_empty() {
            return Some(
                "is used only by scripts that do not declare its keys, so it must stay with their keys"
                    .to_owned(),
            );
        }
        (!self.traffic.possible_commands.is_empty()).then(|| format!(
            "has had no traffic that was counted: only the busiest prefixes have a profile. Run `keypact keyspace profile {name} --reset` \
             to give it one, then run the application and ask again"
        ))
    }

    /// The share of the requests that one key gets, if that is so large that partitions would not spread the load.
    pub(super) fn hot_key_share(&self) -> Option<f64> {
        Some(self.hottest_share).filter(|share| *share > HOT_KEY_SHARE)
    }

    /// Whether some requests pay for two-phase commit once the keyspace is divided.
    pub(super) fn spans_tags(&self) -> bool {
        self.traffic.has("cross_tag_multi_key") || self.traffic.has("cross_tag_transactions")
    }

    /// The traffic, as a simulated cluster of `nodes` can replay it.
    pub(super) fn mix(&self, nodes: u64) -> Mix {
        let traffic = &self.traffic;
        let share = |count: f64| (count / traffic.requests.max(1) as f64).min(1.0);
        let specs = traffic.multi_key_specs();
        let sent = |keep: fn(&Spec) -> bool| -> f64 {
            specs
                .iter()
                .filter(|spec| keep(spec))
                .filter_map(|spec| traffic.commands.get(spec.name))
                .sum::<u64>() as f64
        };
        let spanning = traffic.count("cross_tag_multi_key") as f64;
        let spanning_writes = spanning * sent(Spec::is_write) / sent(|_| true).max(1.0);
        let mut by_node: Vec<u64> = traffic.nodes.iter().map(|node| node.requests).collect();
        by_node.sort_unstable_by(|one, other| other.cmp(one));
        let mut mix = Mix {
            scripts: share(traffic.count("scripts") as f64),
            spanning_reads: share(spanning - spanning_writes),
            spanning_writes: share(spanning_writes + traffic.count("cross_tag_transactions") as f64),
            hot_key: self.hottest_share.clamp(0.0, 1.0),
            value_bytes: (self.value_bytes.p50 as usize).clamp(1, Mix::VALUE_BYTES_MAX),
            clients: Default::default(),
        };
        for (index, requests) in by_node.into_iter().enumerate() {
            mix.clients[index % nodes as usize] += requests;
        }
        mix
    }
}
