//! The regions that advice is asked for.

use std::collections::BTreeMap;

use keypact_node::Survive;
use keypact_node::internal::check_region_name;

use crate::advice::Refusal;
use crate::advice::candidate::REPLICAS_USUAL;
use crate::advice::requirements::RTT_MS_MAX;

/// A region with nodes.
#[derive(Clone, Debug)]
pub struct Region {
    /// Its name.
    pub name: String,
    /// Its nodes that may vote; 0 at an edge site.
    pub voters: u64,
    /// The requests of its clients, in any unit.
    pub weight: f64,
}

/// Where nodes and clients are, and what must be survived.
#[derive(Clone, Debug, Default)]
pub struct Geography {
    /// Of equally good homes, the first is chosen.
    pub regions: Vec<Region>,
    /// `None` asks for the loss of a region, if there are three.
    pub survive: Option<Survive>,
    /// How old a stale read may be.
    pub max_staleness_ms: Option<u64>,
    /// The round trip of the pairs that have none of their own.
    pub default_rtt_ms: Option<f64>,
    rtts_ms: BTreeMap<(String, String), f64>,
    /// The options `REGIONS`, `READERS` and `HOME` that the keys have today.
    pub(super) allowed: Vec<String>,
    pub(super) readers: Vec<String>,
    pub(super) home: String,
}

fn pair(a: &str, b: &str) -> (String, String) {
    (a.min(b).to_owned(), a.max(b).to_owned())
}

impl Geography {
    /// Sets the round trip between two regions, in both directions.
    pub fn set_rtt_ms(&mut self, a: &str, b: &str, ms: f64) {
        self.rtts_ms.insert(pair(a, b), ms);
    }

    fn known_rtt_ms(&self, a: &str, b: &str) -> Option<f64> {
        if a == b { Some(0.0) } else { self.rtts_ms.get(&pair(a, b)).copied().or(self.default_rtt_ms) }
    }

    /// One of the two must have voters, and the other voters or clients.
    pub(super) fn rtt_ms(&self, a: &str, b: &str) -> f64 {
        self.known_rtt_ms(a, b).expect("the round trips were checked")
    }

    pub(super) fn allows(&self, name: &str) -> bool {
        self.allowed.is_empty() || self.allowed.iter().any(|allowed| allowed == name)
    }

    pub(super) fn clients(&self) -> impl Iterator<Item = &Region> {
        self.regions.iter().filter(|region| region.weight > 0.0)
    }

    pub(super) fn voting(&self) -> impl Iterator<Item = &Region> {
        self.regions.iter().filter(|region| region.voters > 0 && self.allows(&region.name))
    }

    /// The regions that can hold voters, by their distance from this one.
    pub(super) fn nearest(&self, from: &str) -> Vec<&str> {
        let mut names: Vec<&str> = self.voting().map(|region| &*region.name).collect();
        names.sort_by(|a, b| {
            (*a != from).cmp(&(*b != from)).then(self.rtt_ms(from, a).total_cmp(&self.rtt_ms(from, b)))
        });
        names
    }

    pub(super) fn survival(&self) -> Survive {
        let has_three = self.voting().count() as u64 >= REPLICAS_USUAL;
        self.survive.unwrap_or(if has_three { Survive::Region } else { Survive::Zone })
    }

    /// The regions that can be `HOME`.
    pub(super) fn homes(&self) -> Vec<&str> {
        let is_spread = self.survival() == Survive::Region;
        let regions = self.voting().count() as u64;
        let has_enough = |home: &&Region| {
            let places = if is_spread { regions } else { home.voters };
            places >= REPLICAS_USUAL
        };
        let homes = self.voting().filter(has_enough);
        homes.map(|home| &*home.name).collect()
    }

    pub(super) fn validate(&self) -> Result<(), Refusal> {
        let invalid = |text: String| Err(Refusal::Invalid(text));
        if self.clients().next().is_none() {
            return invalid("no region has clients; name them with --clients".to_owned());
        }
        for Region { name, .. } in self.clients().chain(self.voting()) {
            check_region_name(name).map_err(|rule| Refusal::Invalid(format!("{name:?}: {rule}")))?;
            if let Some(other) = self.voting().find(|other| self.known_rtt_ms(name, &other.name).is_none()) {
                return invalid(format!(
                    "a round trip is not known: pass --region-rtt-ms {name}:{}=MS, or --rtt-ms for all pairs",
                    other.name
                ));
            }
        }
        if self.default_rtt_ms.is_some_and(|ms| !(0.0..=RTT_MS_MAX).contains(&ms)) {
            return invalid(format!("--rtt-ms must be between 0 and {RTT_MS_MAX}"));
        }
        Ok(())
    }

    /// Why there is no home.
    pub(super) fn conflict(&self) -> Refusal {
        let (conflict, relax) = match self.survival() {
            Survive::Region => (
                format!(
                    "--survive region needs nodes in three regions, so that a majority remains; they are in {}.",
                    self.voting().count()
                ),
                ["add regions", "use --survive zone"],
            ),
            _ => (
                "--survive zone needs a region with three nodes, and there is none.".to_owned(),
                ["add nodes", "use --survive region, with three regions"],
            ),
        };
        Refusal::Conflict { conflict, relax: relax.map(str::to_owned).into() }
    }
}
