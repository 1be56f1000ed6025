//! The recorder and its table, without a node.

use std::collections::BTreeMap;

use keypact_data::Command;
use keypact_data::internal::usage::Options;
use keypact_data::table::{self, CommandId};

use super::recorder::{Profiler, Trail};
use super::summary::{Summary, rows, summarize};
use super::table::{HALF_LIFE_TICKS, PREFIXES_MAX, Subject};
use super::usage::FEATURES;

const SECOND: u64 = 1_000_000_000;

struct Client {
    profiler: Profiler,
    trail: Trail,
    is_queued: bool,
}

impl Client {
    fn new() -> Client {
        Client { profiler: Profiler::new(7, 0), trail: Trail::default(), is_queued: false }
    }

    /// Commands are separated by semicolons.
    fn run(&mut self, lines: &str) {
        for line in lines.split(';') {
            let words: Vec<&[u8]> = line.split_whitespace().map(str::as_bytes).collect();
            let command = Command::from_parts(&words).unwrap();
            self.profiler.record(&command, 0, self.is_queued, &mut self.trail);
            match command.spec().name {
                "multi" => self.is_queued = true,
                "exec" | "discard" => self.is_queued = false,
                _ => {}
            }
        }
    }

    fn claim(&mut self, names: &[&str]) {
        let keyspaces: Vec<_> = names.iter().map(|name| ((*name).to_owned(), 0)).collect();
        self.profiler.table.set_claims(std::array::from_fn(|home| home as u8), &keyspaces);
    }

    fn summary(&mut self, name: &str) -> Summary {
        let subject = if name == "default" { Subject::Default } else { Subject::Prefix(name.into()) };
        summarize(&mut self.profiler.table, &subject, SECOND)
    }

    /// The commands with their options, then the features, each sorted and with its count.
    fn describe(&mut self, name: &str) -> String {
        let usage = self.summary(name).usage;
        let commands = usage.commands.iter().map(|command| {
            let name = table::by_id(CommandId(command.id)).unwrap().name;
            (
                [name].into_iter().chain(Options(command.options).names()).collect::<Vec<_>>().join("+"),
                command.count,
            )
        });
        let features = FEATURES.iter().enumerate().map(|(at, name)| ((*name).to_owned(), usage.feature(at)));
        let sorted =
            [commands.collect::<BTreeMap<_, _>>(), features.filter(|(_, count)| *count > 0).collect()];
        sorted.iter().flatten().map(|(name, count)| format!("{name}={count}")).collect::<Vec<_>>().join(" ")
    }
}

fn id(name: &str) -> u16 {
    table::find(name.as_bytes()).unwrap().id.0
}

#[test]
fn commands_count_under_the_prefixes_of_their_keys() {
    let cases = [
        ("GET a:1; GET a:2; GET b:1; GET a; PING; SPUBLISH a:1 x", "get=2"),
        ("SET a:1 nx px 5 nx; SET a:1 v IFEQ xx", "set+PX+NX+IFEQ=2 conditional_writes=2 deadlines=1"),
        ("SET a:1 nx; HEXPIRE a:1 5 FIELDS 1 f; EXPIRETIME a:1", "expiretime=1 hexpire=1 set=1 deadlines=1"),
        ("MSETEX 1 a:1 xx EX 5", "msetex+EX=1 deadlines=1"),
        ("XREADGROUP GROUP block block STREAMS a:1 >; BLPOP a:1 0", "blpop=1 xreadgroup=1 blocking=1"),
        ("XREAD BLOCK 0 STREAMS a:1 $", "xread+BLOCK=1 blocking=1"),
        ("MGET a:{1}x a:{1}y; MGET a:1 a:2", "mget=2 cross_tag_multi_key=1 multi_key=2"),
        ("ZUNIONSTORE b:{1} 1 a:{1}", "zunionstore=1 cross_prefix_multi_key=1 multi_key=1"),
        ("SORT b:1 BY a:*", "sort+BY=1 cross_prefix_multi_key=1 cross_tag_multi_key=1 multi_key=1"),
        ("EVAL x 2 a:1 a:2; FCALL_RO f 1 a:1 b:1", "eval=1 fcall_ro=1 cross_tag_scripts=1 scripts=2"),
        ("ONCE token EX 5 INCR a:1", "incr=1 once=1"),
        ("SET a:1 v; SET b:1 v; WAIT 1 0; WAIT 1 0", "set=1 wait=1"),
        ("MULTI; INCR a:1; INCR a:1; EXEC", "exec=1 incr=2 transactions=1"),
        (
            "WATCH a:2; UNWATCH; MULTI; INCR a:3; DISCARD; MULTI; GET a:1; EXEC",
            "exec=1 get=1 incr=1 watch=1 transactions=1 watches=1",
        ),
        (
            "WATCH a:1; MULTI; INCR b:1; EXEC",
            "exec=1 watch=1 cross_prefix_transactions=1 cross_tag_transactions=1 transactions=1 watches=1",
        ),
        ("MULTI; SELECT 1; INCR a:1; EXEC", ""),
    ];
    for (lines, expected) in cases {
        let mut client = Client::new();
        client.run(lines);
        assert_eq!(client.describe("a"), expected, "{lines}");
    }
}

#[test]
fn default_is_the_sum_of_what_no_keyspace_claims() {
    let mut client = Client::new();
    client.run("LPUSH jobs:1 x; GET plain; DEL cart:{1} jobs:{1}; DBSIZE");
    let both = "dbsize=1 del=1 get=1 lpush=1 cross_prefix_multi_key=1 multi_key=1";
    assert_eq!(client.describe("default"), both);
    client.claim(&["jobs"]);
    assert_eq!(client.describe("jobs"), "del=1 lpush=1 cross_prefix_multi_key=1 multi_key=1");
    let default = client.describe("default");
    assert!(default.contains("del=") && !default.contains("lpush"), "{default}");
    client.claim(&[]);
    assert_eq!(client.describe("default"), both);
}

#[test]
fn many_prefixes_neither_grow_the_table_nor_hide_a_command() {
    let mut client = Client::new();
    client.claim(&["quiet"]);
    client.run("LPUSH quiet:1 x; SADD early:1 x");
    for number in 0..10_000 {
        client.run(&format!("GET {number}:x"));
        match number {
            1_000 => client.run("SET late:1 v NX"),
            2_000.. if number % 4 == 0 => client.run("GET late:1"),
            _ => {}
        }
    }
    assert!(client.profiler.table.entries.len() <= 16 + 1 + PREFIXES_MAX);
    assert_eq!(client.summary("default").usage.requests(), 12_002);
    assert_eq!(client.describe("quiet"), "lpush=1");
    let late = client.summary("late");
    assert!(late.usage.reads > 1_500, "{}", late.usage.reads);
    assert!(late.possible.contains(id("set")) && late.possible.features == super::usage::CONDITION);
    let early = client.summary("early");
    assert!(early.usage.commands.is_empty() && early.possible.contains(id("sadd")), "it was replaced");
    let listed = rows(&mut client.profiler.table, SECOND);
    assert_eq!(
        listed.iter().filter(|row| !row.is_keyspace).max_by_key(|row| row.reads).unwrap().name,
        b"late"
    );

    client.profiler.table.reset(Some(&Subject::Prefix(b"9999".into())), SECOND);
    client.run("INCR 9999:x");
    assert_eq!(client.describe("9999"), "incr=1");
    assert!(!client.summary("9999").possible.contains(id("get")));
}

#[test]
fn a_command_with_too_many_prefixes_is_possible_for_all() {
    let mut client = Client::new();
    client.claim(&["last"]);
    client
        .run(&format!("DEL {} last:1", (0..1_100).map(|number| format!("{number}:x ")).collect::<String>()));
    assert!(client.summary("last").possible.contains(id("del")));
    assert_eq!(client.summary("default").usage.requests(), 1);
}

#[test]
fn samples_find_hot_keys_and_sizes_in_a_periodic_workload() {
    let mut client = Client::new();
    let large = "x".repeat(1_000);
    for number in 0..5_000 {
        client.run(&format!(
            "SET a:hot {large}; SET a:{number} 0123456789; SET a:{number}b 0123456789; INCR a:{number}c"
        ));
    }
    let summary = client.summary("a");
    let (key, weight) = &summary.hot_keys[0];
    assert!(key == b"a:hot" && (3_500..6_500).contains(weight), "{weight}");
    assert!(summary.hot_keys.len() == 1 && summary.sizes.samples < 1_000, "{summary:?}");
    assert_eq!([50, 90, 100].map(|percent| summary.sizes.percentile(percent)), [10, 1_000, 1_000]);
}

#[test]
fn counts_decay_with_their_window_but_never_to_zero() {
    let mut client = Client::new();
    client.run(&["GET a:1"; 64].join(";"));
    client.run("SET a:1 v NX");
    (1..=3 * HALF_LIFE_TICKS).for_each(|tick| client.profiler.table.tick(tick * SECOND));
    assert_eq!(client.describe("a"), "get=8 set+NX=1 conditional_writes=1");
    let summary = summarize(&mut client.profiler.table, &Subject::Default, 1_800 * SECOND);
    assert_eq!((summary.window_ms, summary.observed_ms), (525_000, 1_800_000));
    client.profiler.table.reset(None, SECOND);
    assert_eq!(client.describe("default"), "");
}

#[test]
fn a_set_of_uses_holds_every_command_number_in_the_bytes_of_version_3() {
    let mut set = super::usage::UseSet::default();
    let last = table::MAX_IDS as u16 - 1;
    assert_eq!(postcard::to_vec(&set).unwrap(), [0; 33]);
    set.insert(last, 0);
    assert!(set.contains(last) && !set.contains(last - 1));
}

#[test]
fn no_two_commands_share_a_bit_in_a_set_of_uses() {
    let known = || table::TABLE.iter().map(|spec| spec.id.0);
    for id in known().chain(2_048..3_072) {
        let mut set = super::usage::UseSet::default();
        set.insert(id, 0);
        // The command that exists only in tests is numbered far from the others.
        let others = known().filter(|other| *other != id && usize::from(*other) < table::MAX_IDS - 1);
        let shared: Vec<u16> = others.filter(|other| set.contains(*other)).collect();
        assert_eq!(shared, [0_u16; 0], "renumber command {id}");
    }
}

#[test]
fn counts_without_spans_are_told_from_those_that_spanned_nothing() {
    let mut client = Client::new();
    client.run("GET a:1; BRPOP a:1 0; EVAL script 1 a:1");
    let mut usage = client.summary("a").usage;
    assert!(usage.has_spans());
    usage.forget_spans();
    assert!(!usage.has_spans() && usage.commands.iter().all(|command| command.options == 0));
}
