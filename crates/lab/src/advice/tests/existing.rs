//! Which policies remain for existing keys, given their traffic.

use serde_json::{Value as Json, json};

use super::super::live::Case;
use super::super::regions::{Geography, Region, RegionalAdvice};
use super::super::subject::Subject;
use super::super::{Reads, Refusal, Requirements};
use super::weakest;

pub(super) fn merged(mut base: Json, changes: Json) -> Json {
    base.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    base
}

/// `default`, and keyspace `app` with these changes.
pub(super) fn list(changes: Json) -> Json {
    let default = json!({
        "name": "default", "state": "active", "database": 0, "replication": "raft", "partitioning": "hash",
        "partitions": 1, "replicas": 3, "reads": "lease", "durability": "always", "atomicity": "global",
        "maxmemory": 0, "eviction": "noeviction",
    });
    json!([default, merged(merged(default.clone(), json!({ "name": "app", "prefix": "app:" })), changes)])
}

/// The commands of the eligible policies, empty for the present one, and the reasons against the others.
fn shortlist(
    subject: Subject,
    traffic: Json,
    change: fn(&mut Requirements),
) -> Result<(Vec<String>, String), Refusal> {
    let mut wanted = Requirements::default();
    change(&mut wanted);
    let profile = merged(json!({ "requests": 100, "reads": 50 }), traffic);
    let (entries, excluded) = Case::new(subject, &profile, wanted, false)?.shortlist()?;
    let reasons: Vec<String> =
        excluded.into_iter().map(|entry| format!("{}: {}", entry.policy, entry.reason)).collect();
    Ok((entries.into_iter().map(|entry| entry.command).collect(), reasons.join("\n")))
}

fn keyspace(policy: Json, traffic: Json) -> (Vec<String>, String) {
    shortlist(Subject::keyspace(&list(policy), "app").unwrap(), traffic, weakest).unwrap()
}

fn any_has(commands: &[String], words: &[&str]) -> bool {
    commands.iter().any(|command| words.iter().all(|word| command.contains(word)))
}

#[test]
fn gossip_is_ruled_out_by_what_it_refuses() {
    assert!(any_has(
        &keyspace(json!({}), json!({ "commands": { "sadd": 1, "zadd": 1, "get": 1 } })).0,
        &["gossip"]
    ));
    let (commands, _) = keyspace(json!({ "eviction": "allkeys-lfu" }), json!({}));
    assert!(any_has(&commands, &["gossip", "EVICTION allkeys-lfu"]), "{commands:?}");
    for (policy, traffic, named) in [
        (json!({}), json!({ "commands": { "xadd": 1, "append": 2 } }), "refuses APPEND, XADD"),
        (json!({}), json!({ "commands": { "xgroup|create": 0 } }), "refuses XGROUP CREATE"),
        (
            json!({}),
            json!({ "commands": { "set": 1 }, "options": { "set": ["NX", "PX"] } }),
            "refuses SET NX",
        ),
        (json!({}), json!({ "commands": { "evalsha": 1, "watch": 2 } }), "refuses WATCH, EVALSHA"),
        (json!({}), json!({ "possible_commands": ["hexpire"] }), "refuses HEXPIRE"),
        (json!({}), json!({ "possible_features": ["conditional_writes"] }), "refuses conditional writes"),
        (json!({}), json!({ "commands": { "future": 1 } }), "refuses FUTURE"),
    ] {
        let (commands, reasons) = keyspace(policy, traffic);
        assert!(!any_has(&commands, &["gossip"]) && !any_has(&commands, &["EVICTION"]), "{commands:?}");
        assert!(reasons.lines().any(|line| line.starts_with("gossip") && line.contains(named)), "{reasons}");
    }
}

#[test]
fn keys_with_a_change_feed_keep_it() {
    let (commands, reasons) = keyspace(json!({ "feed": 4096 }), json!({}));
    assert!(!any_has(&commands, &["gossip"]) && reasons.contains("change feed"), "{commands:?}");
    let mut list = list(json!({}));
    list[0]["feed"] = json!(4096);
    let (commands, _) = shortlist(Subject::prefix(&list, "cart").unwrap(), json!({}), weakest).unwrap();
    assert!(any_has(&commands, &["ADOPT"]), "{commands:?}");
    assert!(commands.iter().all(|text| text.is_empty() || text.ends_with(" FEED 4096")), "{commands:?}");
}

#[test]
fn requests_across_tags_limit_the_partitions() {
    // Whether Raft, and whether an asynchronous policy, may have several partitions.
    for (traffic, expected, named) in [
        (json!({ "commands": { "mget": 1, "del": 1 }, "cross_tag_multi_key": 1 }), [true, true], ""),
        (json!({ "commands": { "eval": 1, "blpop": 1 }, "scripts": 1, "multi_key": 1 }), [true, true], ""),
        (
            json!({ "commands": { "brpop": 1, "del": 1 }, "cross_tag_multi_key": 1, "spans": { "brpop": ["keys"], "del": ["keys", "tags"] } }),
            [true, true],
            "",
        ),
        (json!({ "commands": { "mset": 1 }, "cross_tag_multi_key": 1 }), [true, false], "refuses MSET with"),
        (
            json!({ "commands": { "zunionstore": 1 }, "cross_tag_multi_key": 1 }),
            [true, false],
            "ZUNIONSTORE with",
        ),
        (json!({ "commands": { "xread": 1 }, "cross_tag_multi_key": 1 }), [true, false], "XREAD with"),
        (json!({ "cross_tag_transactions": 1 }), [true, false], "refuses MULTI/EXEC with"),
        (json!({ "commands": { "eval": 1 }, "undeclared_tags": 1 }), [false, false], "refuses EVAL with"),
        (
            json!({ "commands": { "brpop": 1, "del": 1 }, "cross_tag_multi_key": 1 }),
            [false, false],
            "may refuse BRPOP",
        ),
        (
            json!({ "commands": { "sort_ro": 1 }, "options": { "sort_ro": ["BY"] }, "cross_tag_multi_key": 1 }),
            [false, false],
            "SORT_RO with",
        ),
    ] {
        let (commands, reasons) = keyspace(json!({}), traffic.clone());
        let divided = ["raft", "ACKS 0"].map(|word| any_has(&commands, &[word, "PARTITIONS 6"]));
        assert_eq!(divided, expected, "{traffic}");
        assert!(any_has(&commands, &["ACKS 0"]) && reasons.contains(named), "{traffic}: {reasons}");
    }
}

#[test]
fn the_present_policy_is_ruled_out_only_by_what_it_certainly_refuses() {
    let divided = || json!({ "partitions": 8 });
    let (commands, _) =
        keyspace(divided(), json!({ "commands": { "brpop": 1, "del": 1 }, "cross_tag_multi_key": 1 }));
    assert_eq!(commands[0], "");
    let (commands, _) = keyspace(divided(), json!({ "commands": { "eval": 1 }, "cross_tag_scripts": 1 }));
    assert_eq!(commands[0], "KEYSPACE ALTER app REPLICATION raft PARTITIONING hash PARTITIONS 1");
}

#[test]
fn an_alter_names_what_the_present_policy_would_pass_on() {
    let cache = json!({
        "replication": "leader-follower", "acks": 0, "reads": "stale", "durability": "none", "partitions": 4, "replicas": 1,
    });
    let (commands, _) =
        shortlist(Subject::keyspace(&list(cache), "app").unwrap(), json!({}), |_| ()).unwrap();
    assert_eq!(
        commands[0],
        "KEYSPACE ALTER app REPLICATION raft REPLICAS auto READS lease DURABILITY always"
    );
    let (commands, _) =
        keyspace(json!({}), json!({ "commands": { "keyrange": 1, "eval": 1 }, "scripts": 1 }));
    assert!(
        commands.iter().all(|command| command.contains("range PARTITIONS 1 SPLITSIZE 0")),
        "{commands:?}"
    );
}

#[test]
fn a_prefix_stays_with_the_keys_that_its_requests_need() {
    let prefix =
        |traffic, change| shortlist(Subject::prefix(&list(json!({})), "cart:*").unwrap(), traffic, change);
    let writable = |wanted: &mut Requirements| wanted.writable_when_partitioned = true;
    let script = || json!({ "commands": { "eval": 1 }, "cross_prefix_scripts": 1, "cross_tag_scripts": 1 });
    assert!(
        prefix(json!({}), writable).unwrap().0[0]
            .starts_with("KEYSPACE CREATE cart ADOPT REPLICATION gossip")
    );
    assert!(prefix(script(), weakest).unwrap().0.iter().all(String::is_empty));
    assert!(prefix(script(), writable).unwrap_err().to_string().contains("EVAL with keys of other prefixes"));
    let (commands, _) = prefix(json!({ "cross_prefix_transactions": 1 }), weakest).unwrap();
    assert!(any_has(&commands, &["ADOPT", "raft"]) && !any_has(&commands, &["ACKS 0"]), "{commands:?}");
}

#[test]
fn an_empty_profile_names_the_nodes_that_did_not_answer() {
    let subject = Subject::keyspace(&list(json!({})), "app").unwrap();
    let refusal = shortlist(subject, json!({ "requests": 0, "missing_nodes": [2, 3] }), weakest).unwrap_err();
    assert!(refusal.to_string().contains("node 2, 3 sent no profile"), "{refusal}");
}

#[test]
fn a_transaction_across_databases_needs_a_policy_with_transactions() {
    let database = || json!({ "database": 1, "prefix": null });
    assert!(any_has(&keyspace(database(), json!({})).0, &["ACKS 0"]));
    assert!(!any_has(&keyspace(database(), json!({ "cross_prefix_transactions": 1 })).0, &["ACKS 0"]));
}

#[test]
fn inspection_tools_do_not_rule_out_gossip() {
    let traffic = json!({ "commands": { "get": 1, "memory|usage": 1, "object|freq": 1 } });
    assert!(any_has(&keyspace(json!({}), traffic).0, &["gossip"]));
}

#[test]
fn a_prefix_with_uncounted_traffic_is_not_called_idle() {
    for (traffic, expected) in [
        (json!({ "requests": 0, "possible_commands": ["set"] }), "profile cart --reset"),
        (json!({ "requests": 0, "script_commands": { "get": 1 } }), "only by scripts"),
    ] {
        let refusal =
            shortlist(Subject::prefix(&list(json!({})), "cart").unwrap(), traffic, weakest).unwrap_err();
        assert!(refusal.to_string().contains(expected), "{refusal}");
    }
}

#[test]
fn a_node_that_restarted_is_named_in_a_warning() {
    let nodes = json!([{ "id": 1, "observed_ms": 90_000 }, { "id": 2, "observed_ms": 3_000 }]);
    let profile = json!({ "requests": 1, "observed_ms": 90_000, "nodes": nodes });
    let subject = Subject::keyspace(&list(json!({})), "app").unwrap();
    let basis = Case::new(subject, &profile, Requirements::default(), false).unwrap().basis().join(" ");
    assert!(basis.contains("node 2 covers only 3 s") && !basis.contains("node 1"), "{basis}");
}

#[test]
fn advice_keeps_the_regional_options_and_does_not_repeat_them() {
    let options = json!({
        "home": "us", "regions": ["us", "eu", "ap"], "survive": "zone", "readers": ["eu", "ap"], "maxstaleness": 900,
    });
    let mut geography = Geography::default();
    geography.default_rtt_ms = Some(80.0);
    geography.regions = [("us", 3, 9.0), ("eu", 1, 1.0), ("ap", 1, 1.0)]
        .map(|(name, voters, weight)| Region { name: name.to_owned(), voters, weight })
        .into();
    let subject = Subject::keyspace(&list(options.clone()), "app").unwrap();
    for reads in [Reads::Linearizable, Reads::Session] {
        let wanted = Requirements { reads: Some(reads), ..Requirements::default() };
        let profile = json!({ "requests": 100, "reads": 50 });
        let advice = RegionalAdvice::for_existing(&subject, &profile, wanted, geography.clone()).unwrap();
        assert_eq!(advice.command, None, "{reads:?}");
    }

    let (commands, _) = keyspace(options.clone(), json!({}));
    assert!(any_has(&commands, &["gossip", "MAXSTALENESS none"]) && !any_has(&commands, &["HOME"]));
    let default = json!([merged(list(json!({}))[0].clone(), options)]);
    let (commands, _) = shortlist(Subject::prefix(&default, "cart").unwrap(), json!({}), weakest).unwrap();
    for command in commands.iter().filter(|command| !command.is_empty()) {
        assert!(command.contains("HOME us REGIONS us,eu,ap SURVIVE zone READERS eu,ap"), "{command}");
        assert_ne!(command.contains("gossip"), command.contains("MAXSTALENESS 900"), "{command}");
    }
}
