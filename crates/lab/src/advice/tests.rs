mod consistency;
mod existing;

use keypact_node::Policy;

use super::*;
use crate::testbed::{Cluster, Testbed, admin, workload};

fn wanted(change: impl FnOnce(&mut Requirements)) -> Requirements {
    let mut wanted = Requirements::default();
    change(&mut wanted);
    wanted.with_defaults()
}

fn weakest(wanted: &mut Requirements) {
    wanted.reads = Some(Reads::Eventual);
    wanted.loss = Some(Loss::Some);
}

fn commands(wanted: &Requirements) -> Vec<String> {
    shortlist(wanted).0.into_iter().map(|entry| entry.command).collect()
}

#[test]
fn requirements_conflict_exactly_when_no_policy_meets_them() {
    let uses = [None, Some(Use::Cache), Some(Use::Queue), Some(Use::Lock), Some(Use::Session)];
    let mut random = keypact_simulator::Random::new(1);
    for _ in 0..200 {
        let wanted = wanted(|wanted| {
            wanted.name = random.pick(&["app", "cache", "lock", "jobs"]).to_owned();
            wanted.reads =
                random.pick(&[None, Some(Reads::Linearizable), Some(Reads::Session), Some(Reads::Eventual)]);
            wanted.loss = random.pick(&[None, Some(Loss::None), Some(Loss::Some)]);
            wanted.nodes = random.pick(&[1, 2, 3, 4, 5, 7, 8, 128]);
            wanted.usage = random.pick(&uses);
            wanted.survive = random.pick(&[None, None, Some(0), Some(2), Some(3), Some(6)]);
            [
                wanted.writable_when_partitioned,
                wanted.range_queries,
                wanted.transactions,
                wanted.evict,
                wanted.scripts,
            ] = [(); 5].map(|()| random.chance(250_000));
        });
        let entries = shortlist(&wanted).0;
        assert_eq!(wanted.check_conflicts().is_err(), entries.is_empty(), "{wanted:?}");
        if let Err(Refusal::Conflict { relax, .. }) = wanted.check_conflicts() {
            assert!(relax.iter().all(|way| !way.is_empty()), "{wanted:?}");
        }
        let simulated = trial(&wanted, None).nodes;
        for Entry { candidate, .. } in entries {
            for (options, nodes) in
                [(candidate.simulated_options(simulated), simulated), (candidate.options, wanted.nodes)]
            {
                let policy = options.parse::<Policy>().and_then(|policy| policy.for_cluster(nodes as usize));
                assert!(policy.is_ok(), "{options}: {policy:?}");
            }
        }
    }
}

#[test]
fn the_filter_agrees_with_the_contracts_that_nodes_state() {
    let mut bed = Testbed::new(3, 1).unwrap();
    let candidates = Candidate::all(&wanted(|wanted| wanted.scripts = true));
    for (index, candidate) in candidates.iter().enumerate().filter(|(_, candidate)| !candidate.read_only) {
        admin::run(&mut bed, 1, &format!("KEYSPACE CREATE k{index} {}", candidate.options)).unwrap();
        let contract = admin::run(&mut bed, 1, &format!("KEYSPACE CONTRACT k{index}")).unwrap();
        let stated = |field| admin::text(admin::field(&contract, field)).to_lowercase();
        for (need, field, promise) in [
            (Need::Reads(Reads::Linearizable), "reads", "linearizable"),
            (Need::NoLoss, "loss", "nothing acknowledged"),
            (Need::WritableWhenPartitioned, "network_partition", "serving reads and writes"),
        ] {
            let stated = stated(field);
            assert_eq!(
                need.objection(candidate).is_none(),
                stated.contains(promise),
                "{}: {stated}",
                candidate.name
            );
        }
        for (need, command) in
            [(Need::Scripts, "eval"), (Need::Use(Use::Queue), "xadd"), (Need::Use(Use::Leaderboard), "zadd")]
        {
            let is_refused = stated("refused").split(' ').any(|name| name == command);
            assert_eq!(need.objection(candidate).is_some(), is_refused, "{}: {command}", candidate.name);
        }
    }
}

#[test]
fn a_policy_that_survives_two_failures_takes_writes_without_two_replicas() {
    let wanted = wanted(|wanted| (wanted.nodes, wanted.survive, wanted.scripts) = (5, Some(2), true));
    let entries = shortlist(&wanted).0;
    assert_eq!(entries.iter().map(|entry| entry.candidate.replicas).collect::<Vec<_>>(), [5, 3, 3, 5]);
    for Entry { candidate, .. } in entries {
        let mut bed = Testbed::new(5, 1).unwrap();
        let mut replicas = admin::create(&mut bed, &candidate.options).unwrap().remove(0).replicas;
        replicas.sort_by_key(|(_, role)| !matches!(role.as_str(), "leader" | "head"));
        admin::run(&mut bed, 1, "SET lab:k 1").unwrap();
        replicas[..2].iter().for_each(|(node, _)| bed.kill(*node).unwrap());
        admin::wait_until(&mut bed, &candidate.name, &mut |bed| {
            Ok(admin::number(&bed.call(replicas[2].0, "INCR lab:k")?) > 1)
        })
        .unwrap();
    }
}

#[test]
fn every_range_keyspace_splits_as_its_note_states() {
    let wanted = wanted(|wanted| {
        weakest(wanted);
        wanted.range_queries = true;
    });
    for Entry { candidate, notes, .. } in shortlist(&wanted).0 {
        assert_ne!(candidate.policy.durability.name(), "none", "{} cannot split", candidate.name);
        assert!(notes.iter().any(|note| note.contains("splits as it grows")));
    }
}

#[test]
fn names_suggest_uses() {
    for (name, usage) in [
        ("cache", Some(Use::Cache)),
        ("pageCache2", Some(Use::Cache)),
        ("pagecache", Some(Use::Cache)),
        ("cache-lock", Some(Use::Lock)),
        ("LOCKS", Some(Use::Lock)),
        ("email_jobs.v2", Some(Use::Queue)),
        ("sess", Some(Use::Session)),
        ("blocks", None),
        ("account", None),
    ] {
        assert_eq!(Use::suggested_by(name), usage, "{name}");
    }
}

#[test]
fn a_stated_or_assumed_use_rules_out_what_breaks_it() {
    // What no command may contain, and what all must.
    for (usage, never, always) in [
        (Use::Queue, &["gossip"][..], "PARTITIONS 1 EVICTION noeviction"),
        (Use::Lock, &["gossip", "ACKS 0", "stale"], "EVICTION noeviction"),
        (Use::Ledger, &["gossip", "ACKS 0", "stale"], "EVICTION noeviction"),
    ] {
        for is_stated in [true, false] {
            let commands = commands(&wanted(|wanted| {
                weakest(wanted);
                wanted.name = usage.name().to_owned();
                wanted.usage = is_stated.then_some(usage);
            }));
            assert!(!commands.is_empty());
            for command in commands {
                assert!(
                    command.contains(always) && !never.iter().any(|word| command.contains(word)),
                    "{command}"
                );
                assert_eq!(command.contains("allkeys-lru"), is_stated && usage == Use::Cache, "{command}");
            }
        }
    }
}

#[test]
fn a_name_that_contradicts_the_flags_is_a_conflict() {
    let conflict = |change: fn(&mut Requirements)| wanted(change).check_conflicts().unwrap_err().to_string();
    let queue = conflict(|wanted| (wanted.name, wanted.writable_when_partitioned) = ("queue".into(), true));
    assert!(queue.contains("--use queue, assumed from the name (under gossip"), "{queue}");
    let lock = conflict(|wanted| (wanted.name, wanted.evict) = ("lock".into(), true));
    assert!(lock.contains("eviction releases held locks") && lock.contains("--use other"), "{lock}");
}

#[test]
fn only_a_queue_is_told_where_its_backlog_can_go() {
    let notes = |change: fn(&mut Requirements)| shortlist(&wanted(change)).0.remove(0).notes.join(" ");
    let queue = notes(|wanted| (wanted.name, wanted.usage) = ("mail".into(), Some(Use::Queue)));
    assert!(queue.contains("KEYSPACE ALTER mail STORAGE disk"), "{queue}");
    let counter = notes(|wanted| wanted.usage = Some(Use::Counter));
    assert!(!counter.contains("STORAGE"), "{counter}");
}

#[test]
fn notes_state_the_price_of_a_flag_and_the_number_of_replicas() {
    let notes = |change: fn(&mut Requirements)| shortlist(&wanted(change)).0.remove(0).notes.join(" ");
    let counter =
        notes(|wanted| (wanted.usage, wanted.writable_when_partitioned) = (Some(Use::Counter), true));
    assert!(counter.contains("the same number"), "{counter}");
    let other =
        notes(|wanted| (wanted.name, wanted.usage, wanted.evict) = ("lock".into(), Some(Use::Other), true));
    assert!(!other.contains("suggests"), "{other}");
    let five = notes(|wanted| wanted.nodes = 5);
    assert!(
        five.contains("three replicas on the 5 nodes, because") && five.contains("--survive 2"),
        "{five}"
    );
}

#[test]
fn the_ranking_follows_the_score_that_it_shows() {
    let entry = |policy: &str, throughput_per_s, percent| {
        let figures = Figures {
            throughput_per_s,
            crash_availability_percent: percent,
            partition_majority_availability_percent: Some(percent),
            ..Figures::default()
        };
        let (policy, command, notes, score) =
            (policy.to_owned(), policy.to_owned(), Vec::new(), score(&figures));
        Ranked { policy, replication: "", command, notes, replicas: 3, survives: 1, score, figures }
    };
    // The first candidate is preferred, and availability can outweigh throughput.
    for (strongest_per_s, expected) in
        [(95.0, ["strongest", "steady", "fast"]), (85.0, ["steady", "strongest", "fast"])]
    {
        let ranking = rank(vec![
            entry("strongest", strongest_per_s, 99.0),
            entry("fast", 120.0, 70.0),
            entry("steady", 100.0, 99.0),
        ]);
        assert_eq!(ranking.iter().map(|entry| &entry.policy).collect::<Vec<_>>(), expected);
        assert!(ranking.is_sorted_by(|one, other| one.score >= other.score));
    }
    // Existing keys change only for a gain beyond the error, and then no more than that gain needs.
    for (rates, expected) in [
        ([100.0, 120.0, 135.0], "present"),
        ([100.0, 200.0, 202.0], "more partitions"),
        ([100.0, 120.0, 202.0], "other replication"),
    ] {
        let policies = ["present", "more partitions", "other replication"].into_iter().zip(rates);
        let ranking = rank_changes(policies.map(|(policy, rate)| entry(policy, rate, 99.0)).collect());
        assert_eq!(ranking[0].policy, expected);
    }
}

#[test]
fn a_mix_sends_its_shares_to_its_nodes() {
    let clients = [3, 1, 0, 0, 0, 0, 0];
    let mix = Mix {
        scripts: 0.1,
        spanning_reads: 0.2,
        spanning_writes: 0.1,
        hot_key: 0.5,
        value_bytes: 9,
        clients,
    };
    let mut bed = Testbed::with_keyspace(3, "PARTITIONS 3", 1).unwrap();
    let clients = mix.clients(&[1, 2, 3], 1, 20, 0.5).into_iter().map(|client| client.times(10));
    let samples = bed.complete(clients.collect()).unwrap();
    assert!(samples.iter().all(|sample| sample.is_ok()));
    let count =
        |keep: &dyn Fn(&crate::testbed::Sample) -> bool| samples.iter().filter(|sample| keep(sample)).count();
    for (name, expected) in [("GET", 60), ("MGET", 40), ("SET", 60), ("MSET", 20), ("EVAL", 20)] {
        assert_eq!(count(&|sample| sample.word(0) == name), expected, "{name}");
    }
    assert_eq!([1, 2, 3].map(|node| count(&|sample| sample.node == node)), [0, 150, 50]);
    assert!((50..90).contains(&count(&|sample| sample.request.contains(&workload::key(0)))));
}
