//! Since when this node has seen each condition, and what its log says about them.

use keypact_node::internal::health::{Health, Kind, Start};
use keypact_node::internal::sorted::SortedMap;
use keypact_protocol::Context;

/// A cause is logged once it has lasted this long, so that an election leaves no line.
const LOG_AFTER_NS: u64 = 3_000_000_000;

/// A cause as it was last worded.
struct Episode {
    began_ns: u64,
    severity: &'static str,
    message: String,
    problem: String,
    is_logged: bool,
}

#[derive(Default)]
pub(super) struct History {
    /// Unix times, by kind, node and keyspace.
    starts_ms: SortedMap<(Kind, Option<u64>, Option<String>), u64>,
    /// By the kind and the nodes of each cause.
    episodes: SortedMap<(Kind, Vec<u64>), Episode>,
}

impl History {
    pub(super) fn starts(&self) -> Vec<Start> {
        let mut starts = Vec::new();
        for ((kind, node, keyspace), since_ms) in &self.starts_ms {
            let kind = kind.name().to_owned();
            starts.push(Start { kind, node: *node, keyspace: keyspace.clone(), since_ms: *since_ms });
        }
        starts
    }

    /// Takes a new assessment, and logs the end of each cause whose beginning it has logged.
    pub(super) fn update(&mut self, health: &Health, context: Context) {
        let earlier_starts = core::mem::take(&mut self.starts_ms);
        for condition in &health.conditions {
            let key = (condition.kind, condition.node, condition.keyspace.clone());
            let since_ms = earlier_starts.get(&key).copied().unwrap_or(context.wall_ms);
            self.starts_ms.insert(key, since_ms);
        }

        let mut ended = core::mem::take(&mut self.episodes);
        for cause in &health.causes {
            let key = (cause.kind, cause.nodes.clone());
            if self.episodes.contains_key(&key) {
                continue;
            }
            let earlier = ended.remove(&key);
            let episode = Episode {
                began_ns: earlier.as_ref().map_or(context.now_ns, |episode| episode.began_ns),
                severity: cause.severity.name(),
                message: cause.message.clone(),
                problem: cause.parts.problem.clone(),
                is_logged: earlier.is_some_and(|episode| episode.is_logged),
            };
            self.episodes.insert(key, episode);
        }
        for ((kind, _), episode) in ended.iter().filter(|(_, episode)| episode.is_logged) {
            tracing::info!("condition {} has ended; it was: {}", kind.name(), episode.problem);
        }
    }

    pub(super) fn log_lasting(&mut self, context: Context) {
        for ((kind, _), episode) in &mut self.episodes {
            if !episode.is_logged && context.now_ns >= episode.began_ns + LOG_AFTER_NS {
                tracing::warn!("condition {} ({}): {}", kind.name(), episode.severity, episode.message);
                episode.is_logged = true;
            }
        }
    }
}
