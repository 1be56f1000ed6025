//! The flags of `keypact advise` that describe regions.

use clap::Args;
use keypact_lab::internal::{Geography, Region};
use serde_json::Value as Json;

use crate::cmd::keyspace::render::items;
use crate::failure::Failure;
use crate::input::duration::{self, MILLISECOND};
use crate::probe::Answer;
use crate::regions::{Spread, parse_name};

/// Assumed in each region, without --nodes or a cluster.
const NODES_PER_REGION: u64 = 3;
const WEIGHT_MAX: f64 = 1e12;
const RTT_MS_MAX: f64 = 500.0;
/// What `MAXSTALENESS` takes: one year.
const STALENESS_MS_MAX: u64 = 365 * 24 * 3_600_000;

#[derive(Args)]
#[command(next_help_heading = "Regions")]
pub(super) struct RegionArgs {
    /// Where the clients are, optionally with their shares: us=70,eu=30 [default: in all regions, or as profiled]
    #[arg(long, value_name = "REGION[=WEIGHT],..", value_delimiter = ',', value_parser = parse_clients)]
    clients: Vec<(String, f64)>,
    /// Where the nodes are; --nodes take the names in turn [default: three nodes wherever there are clients]
    #[arg(long, value_name = "REGION,..", value_delimiter = ',', value_parser = parse_name, conflicts_with = "existing")]
    regions: Vec<String>,
    /// Round trips between regions: us:eu=80,us:ap=180 [default: --rtt-ms, or the measured ones]
    #[arg(long, value_name = "A:B=MS,..", value_delimiter = ',', value_parser = parse_round_trip)]
    region_rtt_ms: Vec<(String, String, f64)>,
    /// Reads may be this old; implies --reads eventual unless --reads is given
    #[arg(long, value_name = "MS", value_parser = duration::within::<u64>(MILLISECOND, 0..=STALENESS_MS_MAX))]
    pub(super) max_staleness: Option<u64>,
}

fn parse_number(text: &str, most: f64) -> Result<f64, String> {
    let number = text.trim().parse().ok().filter(|number| (0.0..=most).contains(number));
    number.ok_or_else(|| format!("{text:?} is not a number from 0 to {most}"))
}

fn parse_clients(text: &str) -> Result<(String, f64), String> {
    let (name, weight) = text.split_once('=').unwrap_or((text, "1"));
    Ok((parse_name(name)?, parse_number(weight.trim_end_matches('%'), WEIGHT_MAX)?))
}

fn parse_round_trip(text: &str) -> Result<(String, String, f64), String> {
    let parts =
        text.split_once('=').and_then(|(pair, ms)| Some((pair.split_once(':').filter(|(a, b)| a != b)?, ms)));
    let ((a, b), ms) = parts.ok_or("expected two regions and milliseconds, as in us:eu=80")?;
    let ms = Some(duration::fractional_milliseconds(ms)?).filter(|ms| (0.0..=RTT_MS_MAX).contains(ms));
    let ms = ms.ok_or_else(|| format!("expected a round trip of 0ms to {RTT_MS_MAX}ms"))?;
    Ok((parse_name(a)?, parse_name(b)?, ms))
}

fn add(geography: &mut Geography, new: Region) {
    match geography.regions.iter_mut().find(|region| region.name == new.name) {
        Some(region) => {
            (region.voters, region.weight) = (region.voters + new.voters, region.weight + new.weight)
        }
        None => geography.regions.push(new),
    }
}

fn find<'a>(geography: &'a mut Geography, name: &str) -> Result<&'a mut Region, Failure> {
    let known = geography.regions.iter().map(|region| &*region.name).collect::<Vec<_>>().join(", ");
    let found = geography.regions.iter_mut().find(|region| region.name == name);
    found.ok_or_else(|| Failure::cannot(format!("region {name} has no nodes; they are in {known}")))
}

impl RegionArgs {
    pub(super) fn is_given(&self) -> bool {
        self.clients.len() + self.regions.len() + self.region_rtt_ms.len() > 0 || self.max_staleness.is_some()
    }

    /// Adds the regions of a cluster that only the flags describe.
    pub(super) fn describe(
        &self,
        mut geography: Geography,
        nodes: Option<u64>,
    ) -> Result<Geography, Failure> {
        let of_clients: Vec<String> = self.clients.iter().map(|(name, _)| name.clone()).collect();
        let names = if self.regions.is_empty() { &of_clients } else { &self.regions };
        if names.is_empty() {
            return Err(Failure::cannot("name the regions with --clients or --regions"));
        }
        let count = names.len() as u64;
        let nodes = nodes.unwrap_or(NODES_PER_REGION * count);
        Spread { names, rtt_ms: 0 }.check(nodes as usize)?;
        for (index, name) in (0..).zip(names) {
            add(
                &mut geography,
                Region { name: name.clone(), voters: (nodes - index).div_ceil(count), weight: 1.0 },
            );
        }
        self.apply(geography)
    }

    /// Adds the regions of a running cluster. `profile` and `nodes` are the replies of `KEYSPACE PROFILE` and `NODES`.
    pub(super) fn observe(
        &self,
        mut geography: Geography,
        status: &Answer,
        profile: &Json,
        nodes: &Json,
    ) -> Result<Geography, Failure> {
        for member in &status.nodes {
            let site = status.site(member.id);
            let Some(name) = site.region else { continue };
            let is_drained =
                items(nodes).iter().any(|row| row["node"] == member.id && row["drained"] == true);
            let traffic = items(&profile["nodes"]).iter().find(|row| row["id"] == member.id);
            let weight = traffic.and_then(|row| row["requests"].as_f64()).unwrap_or(0.0);
            let may_vote = !site.edge && !is_drained && !status.is_further_core(member.id);
            add(&mut geography, Region { name, voters: u64::from(may_vote), weight });
        }
        if geography.regions.is_empty() {
            return Err(Failure::cannot("no node of this cluster has the setting `region`"));
        }
        if geography.default_rtt_ms.is_none() {
            status
                .region_round_trips
                .iter()
                .for_each(|trip| geography.set_rtt_ms(&trip.from, &trip.to, trip.ms as f64));
        }
        self.apply(geography)
    }

    fn apply(&self, mut geography: Geography) -> Result<Geography, Failure> {
        if !self.clients.is_empty() {
            geography.regions.iter_mut().for_each(|region| region.weight = 0.0);
        }
        for (name, weight) in &self.clients {
            find(&mut geography, name)?.weight += weight;
        }
        for (a, b, ms) in &self.region_rtt_ms {
            find(&mut geography, a)?;
            find(&mut geography, b)?;
            geography.set_rtt_ms(a, b, *ms);
        }
        geography.max_staleness_ms = self.max_staleness;
        Ok(geography)
    }
}
