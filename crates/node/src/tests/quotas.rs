//! The option `RATE` and the rule `rate=`, as the catalog stores them and as they reach the scheduler.

use keypact_catalog::Policy;
use keypact_resp::Value;

use super::cluster::{Cluster, command};
use crate::scheduler::Demand;

fn error(reply: &Value) -> &str {
    if let Value::Error(error) = reply { &error.message } else { "" }
}

/// The quota of the keyspace that a command is charged to, unless the command never waits.
fn rate(cluster: &Cluster, text: &str) -> Option<u32> {
    Demand::of(cluster.nodes[&1].catalog(), 0, &command(text), 0, 0).map(|demand| demand.keyspace_rate)
}

#[test]
fn a_rate_changes_in_place_and_survives_a_copy_and_a_restart() {
    let mut cluster = Cluster::current(1, |_| ());
    for text in ["KEYSPACE CREATE shop RATE 5", "ACL SETUSER app on nopass RATE=9 +@all"] {
        assert_eq!(cluster.call(1, 1, text), Value::ok(), "{text}");
    }
    let rows = [
        ("GET shop:k", Some(5)),
        ("BLPOP shop:k k 0", Some(5)),
        ("EVAL x 1 shop:k", Some(5)),
        ("ONCE t PX 9 INCR shop:k", Some(5)),
        ("MGET k shop:k", Some(0)),
        ("PUBLISH shop:k m", Some(0)),
        ("ONCE t", None),
        ("WATCH shop:k", None),
        ("SCRIPT KILL", None),
        ("KEYSPACE ALTER shop RATE off", None),
    ];
    rows.into_iter().for_each(|(text, expected)| assert_eq!(rate(&cluster, text), expected, "{text}"));

    let group = |cluster: &Cluster| cluster.nodes[&1].catalog().resolve(0, b"shop:k");
    let first = group(&cluster);
    assert_eq!(cluster.call(1, 1, "KEYSPACE ALTER shop RATE 70"), Value::ok());
    assert_eq!((rate(&cluster, "GET shop:k"), group(&cluster)), (Some(70), first));
    assert_eq!(cluster.call(1, 1, "KEYSPACE ALTER shop PARTITIONS 2"), Value::ok());
    cluster.until(|cluster| group(cluster) != first);
    cluster.advance(5_000);
    cluster.crash(1, true);
    cluster.start(1);
    cluster.advance(2_000);
    assert_eq!(rate(&cluster, "GET shop:k"), Some(70));
    let user = |cluster: &Cluster| cluster.nodes[&1].users().next().expect("it was created").1;
    assert_eq!(user(&cluster).describe(), b"on nopass rate=9 resetchannels +@all");

    for text in ["KEYSPACE ALTER shop RATE off", "ACL SETUSER app rate=off"] {
        assert_eq!(cluster.call(1, 1, text), Value::ok(), "{text}");
    }
    assert_eq!((rate(&cluster, "GET shop:k"), user(&cluster).rate()), (Some(0), 0));
    for value in ["-1", "1.5", "many", "100000001"] {
        for text in [format!("KEYSPACE ALTER shop RATE {value}"), format!("ACL SETUSER app rate={value}")] {
            let reply = cluster.call(1, 1, &text);
            assert!(error(&reply).contains("off, or at most 100000000 commands"), "{text}: {reply:?}");
        }
    }
}

#[test]
fn every_way_to_set_a_rate_needs_version_4() {
    let mut cluster = Cluster::at_version(1, 3);
    for text in [
        "KEYSPACE CREATE shop RATE 5",
        "KEYSPACE CREATE shop ADOPT RATE 5",
        "KEYSPACE ALTER default RATE 5",
        "KEYSPACE ALTER default PARTITIONS 2 RATE 5",
        "ACL SETUSER app rate=5",
    ] {
        let reply = cluster.call(1, 1, text);
        assert!(error(&reply).contains("needs cluster version 4"), "{text}: {reply:?}");
    }
    assert_eq!(cluster.call(1, 1, "KEYSPACE ALTER default RATE off"), Value::ok());
    let mut options = cluster.options[&1].clone();
    assert!(options.validate().is_ok());
    options.default_policy = "RATE 5".parse().ok();
    assert!(options.validate().is_err());
}

#[test]
fn a_rate_is_stored_after_the_fields_of_earlier_versions() {
    let bytes = |text: &str| {
        let policy: Policy = text.parse().expect("it is valid");
        let bytes = postcard::to_vec(&policy).expect("a vector takes any length");
        assert_eq!(
            (postcard::from_bytes(&bytes), policy.to_string().parse()),
            (Ok(policy.clone()), Ok(policy))
        );
        bytes
    };
    assert_eq!(bytes("RATE off"), bytes(""));
    assert!(bytes("RATE 5").ends_with(&[0x21, 5]));
    assert!(bytes("HOME us FEED 4096 RATE 5").ends_with(&[0x80, 0x20, 5]));
}
