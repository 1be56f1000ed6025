//! The options of a policy that concern regions.

use core::fmt;

use keypact_support::input::duration;
use serde::{Deserialize, Serialize};

use super::options::{named, quoted};
use super::{Policy, PolicyError, Replication, Survive};
use crate::nodes::location::Location;

pub(crate) const OPTIONS: [&str; 5] = ["HOME", "REGIONS", "SURVIVE", "READERS", "MAXSTALENESS"];
const REGION_BYTES_MAX: usize = 63;
/// The most regions in one option.
const LISTED_MAX: usize = 32;
/// One year.
const STALENESS_MS_MAX: u64 = 365 * 24 * 3_600_000;
/// The values that remove an option.
const UNSET: [&str; 4] = ["none", "any", "auto", "off"];

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Geography {
    pub home: Option<String>,
    /// Empty if every region may hold copies.
    pub regions: Vec<String>,
    pub survive: Option<Survive>,
    pub readers: Vec<String>,
    pub(crate) max_staleness_ms: Option<u64>,
}

fn staleness_ms(value: &[u8]) -> Result<u64, PolicyError> {
    let parse = duration::within(duration::MILLISECOND, 0..=STALENESS_MS_MAX);
    parse(&String::from_utf8_lossy(value)).map_err(|cause| {
        PolicyError(format!("MAXSTALENESS must be a duration, not {}: {cause}", quoted(value)))
    })
}

fn is_unset(value: &[u8]) -> bool {
    UNSET.iter().any(|word| value.eq_ignore_ascii_case(word.as_bytes()))
}

/// Checks that keyspace options can name this region.
///
/// # Errors
/// The rule for names.
pub fn check_region_name(name: &str) -> Result<(), &'static str> {
    let is_valid = (1..=REGION_BYTES_MAX).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        && !is_unset(name.as_bytes());
    is_valid.then_some(()).ok_or(
        "a region's name has 1 to 63 letters, digits, '-', '_' or '.', and is not none, any, auto or off",
    )
}

fn region(option: &str, value: &[u8]) -> Result<String, PolicyError> {
    let name = str::from_utf8(value).unwrap_or_default().trim();
    check_region_name(name).map_err(|rule| PolicyError(format!("{option} {}: {rule}", quoted(value))))?;
    Ok(name.to_owned())
}

fn region_list(option: &str, value: &[u8]) -> Result<Vec<String>, PolicyError> {
    let mut names = Vec::new();
    for word in value.split(|byte| *byte == b',') {
        let name = region(option, word)?;
        if names.contains(&name) {
            return Err(PolicyError(format!("{option} names {name} twice")));
        }
        if names.len() == LISTED_MAX {
            return Err(PolicyError(format!("{option} takes at most {LISTED_MAX} regions")));
        }
        names.push(name);
    }
    Ok(names)
}

impl Geography {
    pub fn is_empty(&self) -> bool {
        *self == Geography::default()
    }

    /// Whether any option but `MAXSTALENESS` is set.
    pub fn places_replicas(&self) -> bool {
        self.home.is_some() || self.survive.is_some() || !self.regions.is_empty() || !self.readers.is_empty()
    }

    /// Whether `REGIONS` lets this region hold copies.
    pub fn allows(&self, region: &str) -> bool {
        self.regions.is_empty() || self.regions.iter().any(|allowed| allowed == region)
    }

    /// Whether `REGIONS` and `SURVIVE` let this region hold replicas that take writes.
    pub fn admits(&self, region: &str) -> bool {
        let is_away = self.home.as_ref().is_some_and(|home| home != region);
        self.allows(region) && !(is_away && self.survive == Some(Survive::Zone))
    }

    pub fn has_readers_in(&self, region: &str) -> bool {
        self.readers.iter().any(|reader| reader == region)
    }

    /// Takes one of [`OPTIONS`].
    pub(crate) fn set(&mut self, option: &str, value: &[u8]) -> Result<(), PolicyError> {
        let value = Some(value).filter(|value| !is_unset(value));
        let list = || value.map_or(Ok(Vec::new()), |value| region_list(option, value));
        match option {
            "HOME" => self.home = value.map(|value| region(option, value)).transpose()?,
            "REGIONS" => self.regions = list()?,
            "READERS" => self.readers = list()?,
            "SURVIVE" => {
                let parse = |value| named(option, value, Survive::from_name, Survive::NAMES);
                self.survive = value.map(parse).transpose()?;
            }
            "MAXSTALENESS" => self.max_staleness_ms = value.map(staleness_ms).transpose()?,
            _ => unreachable!("every option has an arm"),
        }
        Ok(())
    }

    /// The first conflict among these options, or with the rest of their policy.
    pub(crate) fn conflict(&self, policy: &Policy) -> Option<String> {
        let is_gossip = policy.replication == Replication::Gossip;
        let excluded = |region: &&String| !self.allows(region);
        if let Some(home) = self.home.iter().find(excluded) {
            Some(format!("HOME {home} is not among REGIONS {}", self.regions.join(",")))
        } else if let Some(reader) = self.readers.iter().find(excluded) {
            Some(format!("READERS {reader} would store a copy outside REGIONS {}", self.regions.join(",")))
        } else if is_gossip && self.max_staleness_ms.is_some() {
            Some("gossip has no leader to ask for a fresher value; use MAXSTALENESS none".to_owned())
        } else if self.survive == Some(Survive::Zone) && self.home.is_none() && self.regions.len() != 1 {
            Some("SURVIVE zone keeps the voters in one region; name it with HOME".to_owned())
        } else if self.survive == Some(Survive::Region) && self.regions.len() == 1 {
            Some(format!("SURVIVE region needs copies outside {}, which REGIONS forbids", self.regions[0]))
        } else {
            None
        }
    }
}

impl fmt::Display for Geography {
    /// Writes each option that is set, after a space.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let values = [
            self.home.clone().unwrap_or_default(),
            self.regions.join(","),
            self.survive.map_or("", Survive::name).to_owned(),
            self.readers.join(","),
            self.max_staleness_ms.map(|ms| ms.to_string()).unwrap_or_default(),
        ];
        let mut given = OPTIONS.iter().zip(values).filter(|(_, value)| !value.is_empty());
        given.try_for_each(|(option, value)| write!(f, " {option} {value}"))
    }
}

impl Policy {
    #[doc(hidden)]
    pub fn geography(&self) -> &Geography {
        &self.extensions.geography
    }

    #[doc(hidden)]
    pub fn geography_mut(&mut self) -> &mut Geography {
        &mut self.extensions.geography
    }

    /// Whether a node may have one of the replicas that `REPLICAS` counts. Those of gossip in `READERS` and on edge nodes come on top.
    #[doc(hidden)]
    pub fn admits_member(&self, location: &Location) -> bool {
        let geography = self.geography();
        let region = location.region();
        let is_extra = self.replication == Replication::Gossip
            && geography.has_readers_in(region)
            && self.home() != Some(region);
        geography.admits(region) && !location.is_edge() && !is_extra
    }

    /// Whether a partition takes writes again by itself after losing any `lost` of its replicas.
    #[doc(hidden)]
    pub fn continues_without(&self, lost: usize, replicas: usize) -> bool {
        let acks = usize::from(self.acks);
        // A failover must reach a replica that has each acknowledged write.
        let can_fail_over = self.replication != Replication::LeaderFollower || acks == 0 || lost <= acks;
        can_fail_over && lost + self.writable_replicas(replicas) <= replicas
    }

    /// Removes the options that name or need regions, and returns their text if there were any.
    #[doc(hidden)]
    pub fn take_regional_options(&mut self) -> Option<String> {
        let mut taken = core::mem::take(self.geography_mut());
        self.geography_mut().max_staleness_ms = taken.max_staleness_ms.take();
        taken.places_replicas().then(|| taken.to_string().trim_start().to_owned())
    }

    /// The option `HOME`: the region of the leaders and chain heads.
    #[must_use]
    pub fn home(&self) -> Option<&str> {
        self.geography().home.as_deref()
    }

    /// The option `REGIONS`: the only regions that may store a copy. Empty if all may.
    #[must_use]
    pub fn regions(&self) -> &[String] {
        &self.geography().regions
    }

    /// The option `SURVIVE`, if it was given.
    #[must_use]
    pub fn survive(&self) -> Option<Survive> {
        self.geography().survive
    }

    /// The option `READERS`: the regions that get a replica without a vote.
    #[must_use]
    pub fn readers(&self) -> &[String] {
        &self.geography().readers
    }

    /// The option `MAXSTALENESS`: how old a stale read may be.
    #[must_use]
    pub fn max_staleness_ms(&self) -> Option<u64> {
        self.geography().max_staleness_ms
    }
}
