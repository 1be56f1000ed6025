//! No read-only command adds to any log. The commands come from the command table, so a new one fails until it has an example.

use keypact_catalog::CATALOG;
use keypact_data::table::TABLE;
use keypact_data::{Command, Flags};
use keypact_protocol::GroupId;
use keypact_resp::Value;

use super::cluster::Cluster;
use super::definitions::Scene;

/// It has an example of every command with keys.
const SHARED_EXAMPLES: &str = include_str!("../../../../tests/e2e/support_examples.txt");
/// In the same format, and with `~` for a space within an argument.
const OTHER_EXAMPLES: &str = "KEYRANGE r - + | FEED READ r $ | FEED SCAN r 0 | FEED LAG r $ | FEED READERS | FEED INFO
    FT._LIST | FT._DEFINITIONS | FT.INFO i | FT.SEARCH i * | FT.AGGREGATE i * | FT.EXPLAIN i * | FT.EXPLAINCLI i * | FT.TAGVALS i f
    FT.HYBRID i SEARCH * VSIM @v $q PARAMS 2 q a | FT.CURSOR READ i $cursor | FT.CURSOR DEL i $cursor | FT.CURSOR GC i 0 | FT.CURSOR HELP
    EVAL_RO return~redis.call('exists','s') 0 | XREAD BLOCK 5 STREAMS x $";
/// The keys of the examples.
const CONTENTS: &str = "SET s hello; SET t help; SET n 7 EXAT 9000000000; HSET h f 1 v a; HSET h2 f 2; HSET h3 f 3; SADD a 1 2; SADD b 1;
    RPUSH l 1 2; ZADD z 1 m; XADD x 1-0 f v; XGROUP CREATE x r 0; GEOADD g 1 1 m; PFADD p m;
    FT.CREATE i SCHEMA f TAG v VECTOR FLAT 6 TYPE UINT8 DIM 1 DISTANCE_METRIC L2";
const LIBRARY: &str = "FUNCTION LOAD #!lua~name=l\n\
    redis.register_function{function_name='one',callback=function()return(1)end,flags={'no-writes'}}";
const NODE: u64 = 3;

fn parse(text: &str) -> Command {
    let words: Vec<String> = text.split(' ').map(|word| word.replace('~', " ")).collect();
    Command::from_parts(&words.iter().map(String::as_bytes).collect::<Vec<_>>()).unwrap()
}

/// Each read-only command, after the commands that prepare it.
fn examples() -> impl Iterator<Item = (Vec<&'static str>, &'static str)> {
    let lines = SHARED_EXAMPLES.lines().chain(OTHER_EXAMPLES.lines()).filter(|line| !line.starts_with('#'));
    lines.flat_map(|line| line.split('|')).filter_map(|example| {
        let mut steps: Vec<&str> = example.split(';').map(str::trim).filter(|it| *it != "FLUSHDB").collect();
        let read = steps.pop().filter(|last| parse(last).spec().flags.contains(Flags::READONLY))?;
        Some((steps, read))
    })
}

/// Three nodes, and a connection to database 1.
struct Reader {
    cluster: Cluster,
    digest: String,
}

impl Reader {
    fn new() -> Reader {
        let mut reader = Reader { cluster: Cluster::current(3, |_| ()), digest: String::new() };
        for text in ["KEYSPACE CREATE r PARTITIONING range FEED 1mb", LIBRARY, "SELECT 1"] {
            let reply = reader.call(text);
            assert!(!matches!(reply, Value::Error(_)), "{text}: {reply:?}");
        }
        reader.digest = reader.call("SCRIPT LOAD return(1)").as_bytes().unwrap().escape_ascii().to_string();
        reader
    }

    fn with_keyspace(options: &str) -> Reader {
        let mut reader = Reader::new();
        assert!(reader.call(&format!("KEYSPACE CREATE k DATABASE 1 {options}")).is_ok());
        for text in CONTENTS.split(';') {
            reader.call(text.trim());
        }
        reader
    }

    fn call(&mut self, text: &str) -> Value {
        let mut text = text.replace("$sha", &self.digest);
        if text.contains("$cursor") {
            let id = match self.call("FT.AGGREGATE i * WITHCURSOR COUNT 1") {
                Value::Array(parts) if let Value::Integer(id) = parts[1] => id,
                _ => 0,
            };
            text = text.replace("$cursor", &id.to_string());
        }
        let asked = self.cluster.ask_together(NODE, 1, vec![parse(&text)]);
        self.cluster.until_told(&asked);
        self.cluster.answer(asked[0]).unwrap().clone()
    }

    /// How far each log is at each node. Gossip has no indexes, so its records are counted.
    fn logs(&self) -> Vec<(GroupId, u64)> {
        let mut logs = Vec::new();
        for (id, node) in &self.cluster.nodes {
            logs.push((CATALOG, node.catalog().applied_index()));
            logs.extend(node.partitions().map(|(group, partition)| (group, partition.applied_index())));
            for group in node.catalog().groups().filter(|group| group.keeps_own_state()) {
                let records = self.cluster.worlds[id].log.iter().filter(|(owner, _)| *owner == group.id);
                logs.push((group.id, records.count() as u64));
            }
        }
        logs
    }

    /// Runs all examples, and returns those that got an error.
    fn assert_nothing_is_logged(&mut self, prepares_keys: bool) -> Vec<(&'static str, Value)> {
        let mut failures = Vec::new();
        self.cluster.advance(1_000);
        let mut before = self.logs();
        for (steps, read) in examples() {
            if prepares_keys && !steps.is_empty() {
                // Earlier examples may have left another type under the key.
                self.call("DEL f");
                steps.iter().for_each(|step| _ = self.call(step));
                self.cluster.advance(200);
                before = self.logs();
            }
            let reply = self.call(read);
            assert_eq!(self.logs(), before, "{read} has added to a log");
            failures.extend(matches!(reply, Value::Error(_)).then_some((read, reply)));
        }
        self.cluster.advance(500);
        assert_eq!(self.logs(), before, "a read has added to a log after its reply");
        failures
    }
}

#[test]
fn every_read_only_command_has_an_example() {
    let covered: Vec<&str> = examples().map(|(_, read)| parse(read).spec().name).collect();
    let reads = TABLE.iter().filter(|spec| spec.flags.contains(Flags::READONLY)).map(|spec| spec.name);
    let missing: Vec<&str> = reads.filter(|name| !covered.contains(name)).collect();
    assert!(missing.is_empty(), "{missing:?}");
}

#[test]
fn reads_add_to_no_log_of_raft() {
    for options in ["PARTITIONS 1", "PARTITIONS 2 READS read-index STORAGE disk"] {
        assert_eq!(Reader::with_keyspace(options).assert_nothing_is_logged(true), [], "{options}");
    }
}

#[test]
fn reads_add_to_no_log_of_a_chain_or_of_leader_follower() {
    for options in ["REPLICATION chain PARTITIONS 2", "REPLICATION leader-follower PARTITIONS 2"] {
        assert_eq!(Reader::with_keyspace(options).assert_nothing_is_logged(true), [], "{options}");
    }
}

#[test]
fn reads_add_to_no_log_of_gossip() {
    let mut reader = Reader::with_keyspace("REPLICATION gossip PARTITIONS 1");
    assert_eq!(reader.call("GET s"), Value::bulk("hello"));
    reader.assert_nothing_is_logged(false);
}

#[test]
fn reads_create_no_database() {
    let mut reader = Reader::new();
    reader.assert_nothing_is_logged(false);
    let before = reader.logs();
    for text in
        ["FCALL_RO one 1 s", "EVALSHA_RO $sha 0", "EVAL_RO return~1+redis.call('exists','s','t') 2 s t"]
    {
        assert_eq!(reader.call(text), Value::Integer(1), "{text}");
    }
    assert!(matches!(reader.call("EVAL_RO return~redis.call('set','s','v') 1 s"), Value::Error(_)));
    assert_eq!(reader.logs(), before);
}

#[test]
fn a_read_only_script_follows_the_write_that_creates_its_database() {
    let mut cluster = Cluster::current(3, |_| ());
    let read = "EVAL_RO return~redis.call('exists','s') 1 s";
    let asked = cluster.ask_together(NODE, 1, ["SELECT 1", read, "SET s v", read].map(parse).into());
    assert_eq!(cluster.until_told(&asked), ["+OK", ":0", "+OK", ":1"]);
}

#[test]
fn a_transaction_that_only_lists_the_indexes_adds_to_no_log() {
    let mut reader = Reader::with_keyspace("PARTITIONS 1");
    reader.cluster.advance(1_000);
    let before = reader.logs();
    let replies = ["MULTI", "FT._LIST", "EXEC"].map(|text| reader.call(text));
    assert_eq!(replies[2], Value::Array(vec![Value::Set(vec![Value::bulk("i")])]));
    assert_eq!(reader.logs(), before);
}

#[test]
fn a_node_that_was_stalled_lists_the_index_that_it_has_missed() {
    let mut scene = Scene::new(&[]);
    scene.change_during_stall(&["FT.CREATE i SCHEMA n TAG"]);
    // The check of the lease is left out, as it is at an edge.
    assert_eq!(scene.cluster.call(scene.victim, 2, "FT._LIST"), Value::Set(vec![Value::bulk("i")]));
}
