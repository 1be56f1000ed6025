//! What holds for every policy that the advisor can recommend, whatever the use, the flags, the present policy and the traffic.

use std::collections::BTreeSet;

use keypact_node::{Eviction, Replication};
use serde_json::{Value as Json, json};

use super::super::live::Case;
use super::super::subject::Subject;
use super::super::{Entry, Refusal, Requirements, Use, shortlist};
use super::existing::{list, merged};
use super::weakest;
use crate::testbed::{Testbed, admin};

const USES: [Use; 8] = [
    Use::Cache,
    Use::Queue,
    Use::Session,
    Use::Lock,
    Use::Counter,
    Use::Ledger,
    Use::Leaderboard,
    Use::Other,
];

const FLAGS: [fn(&mut Requirements); 5] = [
    |_| (),
    weakest,
    |wanted| wanted.evict = true,
    |wanted| wanted.writable_when_partitioned = true,
    |wanted| wanted.range_queries = true,
];

/// Each use, stated and suggested by the name, with each set of flags.
fn questions() -> Vec<(Use, Requirements)> {
    let mut questions = Vec::new();
    for (usage, flags) in USES.into_iter().flat_map(|usage| FLAGS.map(|flags| (usage, flags))) {
        for (name, stated) in [("app", Some(usage)), (usage.name(), None)] {
            let mut wanted = Requirements { name: name.to_owned(), usage: stated, ..Requirements::default() };
            flags(&mut wanted);
            questions.push((usage, wanted));
        }
    }
    questions
}

/// The options of a keyspace, and how `KEYSPACE LIST` then differs from that of `default`.
fn present_policies() -> [(&'static str, Json); 4] {
    [
        ("EVICTION allkeys-lru", json!({ "eviction": "allkeys-lru" })),
        (
            "REPLICATION leader-follower ACKS 0 READS stale DURABILITY everysec PARTITIONS 4 ATOMICITY partition",
            json!({
                "replication": "leader-follower", "acks": 0, "reads": "stale", "durability": "everysec", "partitions": 4,
                "atomicity": "partition",
            }),
        ),
        ("REPLICATION gossip", json!({ "replication": "gossip", "acks": 0, "reads": "local" })),
        ("PARTITIONING range SPLIT m", json!({ "partitioning": "range", "partitions": 2 })),
    ]
}

fn profiles() -> [Json; 3] {
    [
        json!({ "commands": { "get": 1, "set": 1 } }),
        json!({ "commands": { "zadd": 1 }, "hottest_share": 0.9 }),
        json!({ "commands": { "brpop": 1 }, "multi_key": 1, "cross_tag_multi_key": 1, "spans": { "brpop": ["keys", "tags"] } }),
    ]
    .map(|profile| merged(json!({ "requests": 100, "reads": 50 }), profile))
}

/// The eligible policies for the keys `wanted.name`, which have `policy` in their own keyspace or in `default`.
fn for_existing(
    wanted: &Requirements,
    policy: &Json,
    is_prefix: bool,
    profile: &Json,
) -> Result<Vec<Entry>, Refusal> {
    let name = &wanted.name;
    let subject = match is_prefix {
        true => Subject::prefix(&json!([merged(list(json!({}))[0].clone(), policy.clone())]), name),
        false => Subject::keyspace(&list(merged(json!({ "name": name }), policy.clone())), name),
    };
    Ok(Case::new(subject?, profile, wanted.clone(), false)?.shortlist()?.0)
}

/// Only flags that contradict the use or the traffic may leave the user without advice.
fn assert_suits(usage: Use, asked: &Requirements, advice: Result<Vec<Entry>, Refusal>) -> Vec<Entry> {
    let is_fragile = matches!(usage, Use::Queue | Use::Lock | Use::Ledger);
    let is_contradictory = is_fragile && (asked.evict || asked.writable_when_partitioned);
    let entries = match advice {
        Ok(entries) => entries,
        Err(Refusal::Conflict { .. }) if is_contradictory || asked.writable_when_partitioned => {
            return Vec::new();
        }
        Err(refusal) => panic!("{refusal}: {asked:?}"),
    };
    assert!(!is_contradictory && !entries.is_empty(), "{asked:?}");
    for Entry { candidate, command, notes } in &entries {
        let context = format_args!("{}: {command} {notes:?} {asked:?}", candidate.name);
        let policy = &candidate.policy;
        let is_precious = !matches!(usage, Use::Cache | Use::Other);
        assert!(!notes.iter().any(|note| note.contains("Warning") || note.contains("breaks")), "{context}");
        assert!(usage.objection(candidate).is_none(), "{context}");
        if usage == Use::Cache || asked.evict {
            assert_ne!(policy.eviction, Eviction::NoEviction, "{context}");
        } else if is_precious {
            // A new keyspace would follow the nodes' eviction policy.
            let is_exposed = command.contains("CREATE") && policy.replication != Replication::Gossip;
            assert_eq!(policy.eviction, Eviction::NoEviction, "{context}");
            assert!(!is_exposed || command.contains("EVICTION noeviction"), "{context}");
        }
        assert!(
            !is_precious || asked.writable_when_partitioned || policy.supports_transactions(),
            "{context}"
        );
        // A harm is accepted, and named, only if no eligible policy avoids it.
        for harm in usage.harms(candidate) {
            assert!(notes.iter().any(|note| note.contains(harm.effect)), "{context}");
            assert!(
                entries.iter().all(|other| usage.harms(&other.candidate).any(|it| it == harm)),
                "{context}"
            );
        }
    }
    entries
}

#[test]
fn no_advice_for_a_new_keyspace_harms_its_use() {
    for ((usage, asked), nodes) in
        questions().into_iter().flat_map(|it| [1, 3, 9].map(|nodes| (it.clone(), nodes)))
    {
        let asked = Requirements { nodes, ..asked };
        let advice = asked.clone().for_new_keyspace().map(|wanted| shortlist(&wanted).0);
        for Entry { candidate, command, .. } in assert_suits(usage, &asked, advice) {
            let has_one_key = matches!(usage, Use::Queue | Use::Leaderboard);
            assert!(!has_one_key || !candidate.layout().is_divided(), "{command}");
        }
    }
}

#[test]
fn no_advice_for_existing_keys_harms_their_use_or_their_traffic() {
    let policies = present_policies();
    let profiles = profiles();
    // Their number is coprime to that of the other choices, so each policy and set of flags meets every profile.
    let mut profiles = profiles.iter().cycle();
    for (usage, asked) in questions() {
        for ((_, policy), is_prefix) in policies.iter().flat_map(|it| [(it, false), (it, true)]) {
            let profile = profiles.next().unwrap();
            for entry in assert_suits(usage, &asked, for_existing(&asked, policy, is_prefix, profile)) {
                let (partitions, before) = (entry.candidate.policy.partitions, policy["partitions"].as_u64());
                let is_more = u64::from(partitions) > before.unwrap_or(1);
                let needs_one = profile["hottest_share"].is_number() || profile["spans"].is_object();
                assert!(!(needs_one && is_more), "{}: {profile}", entry.command);
            }
        }
    }
}

#[test]
fn nodes_accept_every_advised_command() {
    let is_typical = |asked: &Requirements| matches!(asked.usage, Some(Use::Cache | Use::Lock | Use::Other));
    let questions: Vec<Requirements> = questions().into_iter().map(|it| it.1).filter(is_typical).collect();
    let mut bed = Testbed::new(3, 1).unwrap();
    for (index, (options, policy)) in present_policies().into_iter().enumerate() {
        let own = format!("own{index}");
        let adopted = "adopted".to_owned();
        admin::run(&mut bed, 1, &format!("KEYSPACE CREATE {own} {options}")).unwrap();
        let mut commands = BTreeSet::new();
        for (asked, profile) in questions.iter().flat_map(|asked| profiles().map(|profile| (asked, profile)))
        {
            for name in [&own, &adopted].into_iter().take(if index == 0 { 2 } else { 1 }) {
                let asked = Requirements { name: name.clone(), ..asked.clone() };
                let entries = for_existing(&asked, &policy, *name == adopted, &profile).unwrap_or_default();
                commands.extend(entries.into_iter().map(|entry| entry.command).filter(|it| !it.is_empty()));
            }
        }
        assert!(commands.len() > 10, "{options}: {commands:?}");
        for command in commands {
            let reply = admin::run(&mut bed, 1, &format!("{command} DRYRUN"));
            assert!(reply.is_ok(), "{options}: {command}: {reply:?}");
        }
    }
}
