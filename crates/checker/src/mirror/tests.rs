//! Sequences of changes that must give equal mirrors, different mirrors, or an error.

use super::*;

/// Applies changes of the key `k`, which are separated by semicolons.
fn mirror(changes: &str) -> Result<Mirror, ChangeError> {
    let mut mirror = Mirror::default();
    for change in changes.split_terminator(';') {
        let words: Vec<&str> = change.split_whitespace().collect();
        let (operation, values) = words.split_at(if words[0] == "xgroup" { 2 } else { 1 });
        let values: Vec<Text> = values.iter().map(|word| Text(word.as_bytes().to_vec())).collect();
        mirror.apply("default", (words[0] != "flush").then_some("k"), &operation.join(" "), &values)?;
    }
    Ok(mirror)
}

const GROUP: &str = "xadd 1-0 f v; xgroup create g 0-0 MKSTREAM ENTRIESREAD -1";
const CLAIM: &str = "xclaim g c 0 1-0 TIME 5 RETRYCOUNT 1 FORCE JUSTID";

#[test]
fn operations_act_as_in_redis() {
    let cases: &[(&str, &str)] = &[
        ("set a PXAT 5; set b", "set b"),
        ("set abc; pexpireat 5; setrange 2 xy", "set abxy PXAT 5"),
        ("set a PXAT 5; persist", "set a"),
        ("set a; flush", ""),
        ("hset f 1 g 2; hpexpireat 5 FIELDS 2 f g; hset f 3; hpersist FIELDS 1 g", "hset g 2 f 3"),
        ("sadd a; pexpireat 5; srem a; sadd b", "sadd b"),
        ("zadd 1 a 2 b inf a; zrem b", "zadd inf a"),
        ("lpush b a; rpush c d e; lpop 1; rpop 2", "rpush b c"),
        ("rpush a b c d; ltrim 1 -2; lset -1 x; linsert AFTER b y", "rpush b y x"),
        ("rpush a b a c a; lrem -2 a", "rpush a b c"),
        ("rpush a a; lrem 0 a", ""),
        (
            "xadd 1-0 f v; xadd 2-0 f w; xtrim MAXLEN 1",
            "xadd 2-0 f w; xsetid 2-0 ENTRIESADDED 2 MAXDELETEDID 0-0",
        ),
        (&format!("{GROUP}; {CLAIM}; xack g 1-0"), &format!("{GROUP}; xgroup createconsumer g c")),
        (&format!("{GROUP}; {CLAIM}; xgroup delconsumer g c"), GROUP),
        (
            &format!("{GROUP}; {CLAIM}; xdel 1-0; {CLAIM}"),
            &format!("{GROUP}; xdel 1-0; xgroup createconsumer g c"),
        ),
    ];
    for (changes, equivalent) in cases {
        assert_eq!(mirror(changes).unwrap().difference(&mirror(equivalent).unwrap()), None, "{changes}");
    }
}

#[test]
fn every_part_of_a_value_is_compared() {
    let cases: &[(&str, &str, bool)] = &[
        ("", "set a", false),
        ("set a", "", false),
        ("set a", "set a PXAT 5", false),
        ("set a PXAT 4", "set a PXAT 5", true),
        ("hset f 1; hpexpireat 4 FIELDS 1 f", "hset f 1; hpexpireat 5 FIELDS 1 f", true),
        ("xadd 1-0 f v; xdel 1-0", "xadd 1-0 f v; xtrim MAXLEN 0", false),
        (&format!("{GROUP}; xnack g FAIL IDS 1 1-0 RETRYCOUNT 1 FORCE"), GROUP, false),
    ];
    for &(copied, stored, only_in_times) in cases {
        let (copy, store) = (mirror(copied).unwrap(), mirror(stored).unwrap());
        assert!(copy.difference(&store).is_some(), "{copied}");
        assert_eq!(copy.without_times() == store.without_times(), only_in_times, "{copied}");
    }
}

#[test]
fn changes_that_redis_would_refuse_are_errors() {
    let cases: &[(&str, ChangeError)] = &[
        ("set a b", ChangeError::Syntax),
        ("hset f", ChangeError::Syntax),
        ("xdel 1-0", ChangeError::NoSuchKey),
        ("set a; sadd b", ChangeError::WrongType),
        ("rpush a; lset 1 b", ChangeError::Conflict),
        ("xadd 1-0 f v; xadd 1-0 f v", ChangeError::Conflict),
        ("xadd 1-0 f v; xack g 1-0", ChangeError::Conflict),
    ];
    for (changes, error) in cases {
        assert_eq!(mirror(changes), Err(*error), "{changes}");
    }
}
