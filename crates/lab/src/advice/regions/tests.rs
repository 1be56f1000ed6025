use keypact_node::{Policy, Survive};

use super::*;
use crate::advice::Reads;

fn geography(survive: Survive, weights: [f64; 3]) -> Geography {
    let mut geography = Geography::default();
    geography.survive = Some(survive);
    let regions = ["us", "eu", "ap"].into_iter().zip(weights);
    geography.regions =
        regions.map(|(name, weight)| Region { name: name.to_owned(), voters: 3, weight }).collect();
    for (a, b, ms) in [("us", "eu", 80.0), ("ap", "us", 180.0), ("eu", "ap", 260.0)] {
        geography.set_rtt_ms(a, b, ms);
    }
    geography
}

fn reading(reads: Reads, read_share: f64) -> Requirements {
    Requirements { reads: Some(reads), read_share, ..Requirements::default() }
}

#[test]
fn the_advice_follows_the_clients_and_what_must_survive() {
    let zone = Survive::Zone;
    let region = Survive::Region;
    let offline = Requirements { writable_when_partitioned: true, ..Requirements::default() };
    // Reads and writes from us, eu and ap.
    let rows = [
        (
            reading(Reads::Linearizable, 0.5),
            region,
            1.0,
            "chain READS any",
            "HOME us SURVIVE region",
            [0, 80, 0, 160, 180, 260],
        ),
        (
            reading(Reads::Linearizable, 0.0),
            region,
            1.0,
            "raft",
            "HOME us SURVIVE region",
            [0, 80, 80, 160, 180, 260],
        ),
        (
            reading(Reads::Linearizable, 0.5),
            zone,
            9.0,
            "raft",
            "HOME eu SURVIVE zone",
            [80, 80, 0, 0, 260, 260],
        ),
        (
            reading(Reads::Session, 0.9),
            zone,
            1.0,
            "raft + READONLY",
            "HOME us SURVIVE zone READERS ap,eu",
            [0, 0, 0, 80, 0, 180],
        ),
        (
            reading(Reads::Eventual, 0.9),
            zone,
            1.0,
            "raft READS stale",
            "HOME us SURVIVE zone READERS ap,eu",
            [0, 0, 0, 80, 0, 180],
        ),
        (
            reading(Reads::Linearizable, 0.99),
            region,
            1.0,
            "chain READS any",
            "HOME ap SURVIVE region",
            [0, 360, 80, 440, 0, 180],
        ),
        (offline, region, 1.0, "gossip ACKS 0", "SURVIVE region", [0; 6]),
    ];
    for (wanted, survive, eu_weight, policy, options, expected) in rows {
        let advice = RegionalAdvice::new(wanted, &geography(survive, [1.0, eu_weight, 1.0])).unwrap();
        let latencies: Vec<u64> =
            advice.latencies.iter().flat_map(|it| [it.read_ms as u64, it.write_ms as u64]).collect();
        assert_eq!((&*advice.ranking[0].policy, &latencies[..]), (policy, &expected[..]));
        assert!(advice.command.as_ref().unwrap().ends_with(options), "{:?}", advice.command);
        for command in advice.ranking.into_iter().filter_map(|placed| placed.command) {
            assert!(
                command.trim_start_matches("KEYSPACE CREATE app ").parse::<Policy>().is_ok(),
                "{command}"
            );
        }
    }
}

#[test]
fn a_bound_below_the_round_trip_sends_reads_to_the_leader() {
    let mut geography = geography(Survive::Zone, [5.0, 2.0, 1.0]);
    geography.max_staleness_ms = Some(150);
    let advice = RegionalAdvice::new(reading(Reads::Eventual, 0.9), &geography).unwrap();
    assert!(advice.command.unwrap().ends_with("MAXSTALENESS 150"));
    assert_eq!(advice.latencies.iter().map(|it| it.read_ms).collect::<Vec<_>>(), [0.0, 0.0, 180.0]);
}

#[test]
fn impossible_or_incomplete_geographies_are_refused() {
    type Change = fn(&mut Geography);
    let rows: [(Survive, Change, &str); 4] = [
        (Survive::Region, |it| it.regions[2].voters = 0, "three regions"),
        (Survive::Region, |it| it.allowed = vec!["eu".to_owned()], "three regions"),
        (Survive::Zone, |it| it.regions.iter_mut().for_each(|region| region.voters = 2), "three nodes"),
        (Survive::Zone, |it| it.regions[2].name = "sa".to_owned(), "--region-rtt-ms us:sa=MS"),
    ];
    for (survive, change, expected) in rows {
        let mut geography = geography(survive, [1.0; 3]);
        change(&mut geography);
        let refusal = RegionalAdvice::new(Requirements::default(), &geography).unwrap_err().to_string();
        assert!(refusal.contains(expected), "{refusal}");
    }
}

#[test]
fn a_chain_fills_the_nearest_regions_with_two_members_each() {
    for (voters, regions, write_ms) in
        [([3, 3, 3], "us, eu.", 80.0), ([1, 2, 1], "us, eu.", 80.0), ([1, 1, 1], "us, eu, ap.", 340.0)]
    {
        let mut geography = geography(Survive::Region, [1.0, 0.0, 0.0]);
        geography.regions.iter_mut().zip(voters).for_each(|(region, voters)| region.voters = voters);
        let (entries, _) = shortlist(&Requirements::default().for_new_keyspace().unwrap());
        let chain = entries.iter().find(|entry| entry.candidate.name == "chain").unwrap();
        let at_us = &Placement::all(&geography, &chain.candidate)[0];
        assert!(at_us.note().contains(regions), "{}", at_us.note());
        assert_eq!(at_us.latency_ms("us").1, write_ms);
    }
}
