//! Values of a chosen size, and commands whose time grows with it. Shared by the tests of costs and the benchmark.

use keypact_data::{Command, Partition};
use keypact_resp::Value;

pub(crate) type Line = Vec<Vec<u8>>;

/// A key that [`setup`] knows is created first. The words that start with `@` stand for a number or for a list of
/// arguments, both in proportion to the size.
pub(crate) const CASES: &[&str] = &[
    "sadd new @MEMBERS",
    "sadd set @MEMBERS",
    "srem set @MEMBERS",
    "smismember set @MEMBERS",
    "smembers set",
    "sunion set set2",
    "sinter set set2",
    "sdiff set set2",
    "sintercard 2 set set2",
    "sunioncard 2 set set2",
    "sdiffcard 2 set set2",
    "sunionstore new set set2",
    "sinterstore new set set2",
    "sdiffstore new set set2",
    "spop set @HALF",
    "spop set @N",
    "srandmember set @HALF",
    "srandmember set @-N",
    "sscan set 0 count @N",
    "zadd new @SCORED",
    "zadd zset @SCORED",
    "zrem zset @MEMBERS",
    "zunionstore new 2 zset zset2",
    "zinterstore new 2 zset zset2",
    "zdiffstore new 2 zset zset2",
    "zunion 2 zset zset2",
    "zinter 2 zset zset2",
    "zdiff 2 zset zset2",
    "zintercard 2 zset zset2",
    "zrangestore new zset 0 -1",
    "zrangestore new zset 0 @HALF",
    "zrange zset 0 -1",
    "zrange zset 0 -1 withscores",
    "zrevrange zset 0 -1",
    "zrangebyscore zset -inf inf",
    "zrevrangebyscore zset inf -inf",
    "zrangebylex lex - +",
    "zrevrangebylex lex + -",
    "zremrangebyrank zset 0 @HALF",
    "zremrangebyrank zset 0 @TENTH",
    "zremrangebyscore zset -inf @HALF",
    "zremrangebylex lex - [m5",
    "zpopmin zset @HALF",
    "zpopmax zset @HALF",
    "zmpop 1 zset min count @HALF",
    "bzmpop 0 1 zset max count @HALF",
    "zmove zset new min count @HALF",
    "zmove zset zset2 byscore -inf inf",
    "zrandmember zset @-N",
    "zscan zset 0 count @N",
    "bf.add filter new",
    "bf.madd filter @MEMBERS",
    "bf.madd new @MEMBERS",
    "bf.insert new capacity @N items @MEMBERS",
    "bf.debug filter",
    "bf.exists filter m0",
    "bf.mexists filter @MEMBERS",
    "bf.loadchunk filter 2 @CHUNK",
    "dump filter",
    "dump document",
    "ft.sugget suggestions m",
    "ft.sugget suggestions n1 fuzzy max @N withscores",
    "json.set document $[*] 1",
    "json.mset document $[0] 1",
    "json.merge document $[0] 1",
    "json.mget document $",
    "json.debug memory document $[*]",
    "json.strappend document $[*] \"x\"",
    "json.arrinsert document $ 0 1",
    "json.arrtrim document $ 1 -1",
    "json.get document $[*]",
    "json.del document $[*]",
    "json.forget document $[*]",
    "json.clear document $[*]",
    "json.type document $[*]",
    "json.toggle document $[*]",
    "json.strlen document $[*]",
    "json.arrlen document $[*]",
    "json.objlen document $[*]",
    "json.objkeys document $[*]",
    "json.resp document $[*]",
    "json.numincrby document $[*] 1",
    "json.nummultby document $[*] 1",
    "json.numpowby document $[*] 1",
    "json.arrappend document $ -1",
    "json.arrindex document $ -1",
    "json.arrpop document $ -1",
    "restore new 0 @DUMP:filter",
    "hset new @FIELDS",
    "hdel hash @MEMBERS",
    "hgetall hash",
    "hkeys hash",
    "hvals hash",
    "hrandfield hash @-N",
    "hscan hash 0 count @N",
    "hpexpire hash 5000 fields @N @MEMBERS",
    "hsetex new px 5000 fields @N @FIELDS",
    "hgetex expiring px 9000 fields @N @MEMBERS",
    "hgetdel expiring fields @N @MEMBERS",
    "hpersist expiring fields @N @MEMBERS",
    "httl expiring fields @N @MEMBERS",
    "hpttl expiring fields @N @MEMBERS",
    "hexpiretime expiring fields @N @MEMBERS",
    "hpexpiretime expiring fields @N @MEMBERS",
    "hdel expiring @MEMBERS",
    "hscan expiring 0 count @N",
    "dump expiring",
    "rpush new @MEMBERS",
    "lpush new @MEMBERS",
    "lrange list 0 -1",
    "lpop list @N",
    "rpop list @N",
    "lmpop 1 list left count @N",
    "blmpop 0 1 list right count @N",
    "lmovem list new left right count @HALF bulk",
    "lmovem list list left left count @N obo",
    "ltrim list 0 0",
    "linsert list before missing x",
    "lpos list missing",
    "lrem repeats 0 1",
    "sort list",
    "sort list store new",
    "sort set alpha store new",
    "sort_ro list by key:* get key:*",
    "xrange stream - +",
    "xrevrange stream + -",
    "xread streams stream 0",
    "xreadgroup group g c streams stream >",
    "xreadgroup group g c streams pending 0",
    "xautoclaim pending g other 0 0 count @N",
    "xautoclaim pending g other 0 0 count @N justid",
    "xclaim pending g other 0 @IDS",
    "xack pending g @IDS",
    "xpending pending g - + @N",
    "xgroup delconsumer pending g c",
    "xgroup destroy pending g",
    "xinfo stream pending full count 0",
    "xinfo groups crowd",
    "xinfo consumers crowd g",
    "xtrim stream maxlen 0",
    "xtrim pending maxlen 0 delref",
    "xtrim pending maxlen 0 acked",
    "xreadgroup group g other claim 0 streams pending >",
    "xreadgroup group g other count 1 claim 0 streams pending >",
    "xdelex pending delref ids @N @IDS",
    "xackdel pending g acked ids @N @IDS",
    "xnack pending g fail ids @N @IDS",
    "xcfgset produced idmp-maxsize 5",
    "xadd stream maxlen 1 * f v",
    "geosearchstore new geo fromlonlat 5 5 byradius 5000 km",
    "geosearch geo fromlonlat 5 5 byradius 5000 km asc",
    "georadius geo 5 5 5000 km",
    "georadius_ro geo 5 5 5000 km",
    "georadiusbymember geo m0 5000 km",
    "georadiusbymember_ro geo m0 5000 km",
    "bitcount text",
    "bitpos text 0",
    "bitop xor new text text",
    "bitop one new text text",
    "bitop diff new text text",
    "geosearch geo bypolygon 4 -1 -1 11 -1 11 11 -1 11",
    "zunionstore new 2 zset zset2 aggregate count",
    "setbit new @BITS 1",
    "setrange new @BITS x",
    "bitfield new set u8 @BITS 1",
    "lcs phrase phrase",
    "copy text new",
    "rename text new",
    "renamenx text new",
    "dump zset",
    "restore new 0 @DUMP:list",
    "restore new 0 @DUMP:set",
    "restore new 0 @DUMP:hash",
    "restore new 0 @DUMP:zset",
    "restore new 0 @DUMP:pending",
    "keys key:*",
    "scan 0 match key:* count @N",
];

pub(crate) fn words(text: &str) -> Line {
    text.split(' ').map(|word| word.as_bytes().to_vec()).collect()
}

pub(crate) fn command(line: &Line) -> Command {
    Command::from_parts(&line.iter().map(Vec::as_slice).collect::<Vec<_>>()).expect("a known command")
}

pub(crate) fn apply(partition: &mut Partition, command: &Command) -> Value {
    partition.apply(partition.applied_index() + 1, 1000, 7, command)
}

/// The numbers below `size` in an irregular order, if `size` has no large prime factor.
fn shuffled(index: usize, size: usize) -> usize {
    index * 1_000_003 % size
}

/// Commands that start with `head` and together have the words of `size` items.
fn chunks(head: &str, size: usize, item: impl Fn(usize) -> String) -> Vec<Line> {
    let chunk = |start: usize| {
        let items = (start..size.min(start + 1000)).flat_map(|index| words(&item(index)));
        words(head).into_iter().chain(items).collect()
    };
    (0..size).step_by(1000).map(chunk).collect()
}

/// The commands that create the key that `word` names.
fn create(word: &str, size: usize) -> Vec<Line> {
    let each =
        |count: usize, line: &dyn Fn(usize) -> String| (0..count).map(|index| words(&line(index))).collect();
    let then =
        |lines: Vec<Line>, more: &[String]| [lines, more.iter().map(|line| words(line)).collect()].concat();
    let stream = || {
        let entries = each(size, &|index| format!("xadd {word} {}-0 field {index}", index + 1));
        then(entries, &[format!("xgroup create {word} g 0")])
    };
    match word {
        "set" => chunks("sadd set", size, |index| format!("m{index}")),
        "set2" => chunks("sadd set2", size, |index| format!("m{}", index + size / 2)),
        "zset" => chunks("zadd zset", size, |index| format!("{} m{index}", shuffled(index, size))),
        "zset2" => chunks("zadd zset2", size, |index| format!("{index} m{}", index + size / 2)),
        "lex" => chunks("zadd lex", size, |index| format!("0 m{index}")),
        "filter" => chunks("bf.madd filter", size, |index| format!("m{index}")),
        "suggestions" => each(size, &|index| format!("ft.sugadd suggestions m{index} {}", index + 1)),
        "document" => each(1, &|_| format!("json.set document $ [{}0]", "0.25,".repeat(size))),
        "hash" => chunks("hset hash", size, |index| format!("m{index} {index}")),
        "expiring" => each(size, &|index| {
            format!("hsetex expiring px {} fields 1 m{index} {index}", 5000 + shuffled(index, size))
        }),
        "list" => chunks("rpush list", size, |index| (index * 7_919 % size).to_string()),
        "repeats" => chunks("rpush repeats", size, |index| (index % 2).to_string()),
        "key:*" => chunks("mset", size, |index| format!("key:{index} {}", shuffled(index, size))),
        "geo" => chunks("geoadd geo", size, |index| {
            format!("{} {} m{index}", (index % 1000) as f64 / 100.0, (index / 1000) as f64 / 100.0)
        }),
        "stream" => stream(),
        "pending" => then(stream(), &["xreadgroup group g c streams pending >".into()]),
        "produced" => each(size, &|index| format!("xadd produced idmp p{} {index} * f v", index / 100)),
        "crowd" => [
            vec![words("xgroup create crowd g 0 mkstream")],
            each(size / 10, &|index| format!("xgroup create crowd g{index} 0")),
            each(size / 10, &|index| format!("xgroup createconsumer crowd g c{index}")),
        ]
        .concat(),
        "text" => vec![vec![b"set".to_vec(), b"text".to_vec(), vec![0xff; 16 * size]]],
        "phrase" => vec![words(&format!("set phrase {}", "ab".repeat(size.isqrt() * 2)))],
        _ => Vec::new(),
    }
}

/// The commands that create what a case needs.
pub(crate) fn setup(case: &str, size: usize) -> Vec<Line> {
    let mut keys: Vec<&str> = case.split(' ').skip(1).map(|word| word.trim_start_matches("@DUMP:")).collect();
    keys.sort_unstable();
    keys.dedup();
    keys.into_iter().flat_map(|key| create(key, size)).collect()
}

pub(crate) fn loaded(setup: &[Line]) -> Partition {
    let mut partition = Partition::new([3; 16]);
    for command in setup.iter().map(command) {
        assert!(!matches!(apply(&mut partition, &command), Value::Error(_)), "{command:?}");
    }
    partition
}

/// A case's command, for a partition that has applied its [`setup`].
pub(crate) fn expand(case: &str, size: usize, partition: &Partition) -> Line {
    let list = |item: &dyn Fn(usize) -> String| (0..size).flat_map(|index| words(&item(index))).collect();
    let expand = |word: &str| match word {
        "@N" => words(&size.to_string()),
        "@-N" => words(&format!("-{size}")),
        "@HALF" => words(&(size / 2).to_string()),
        "@TENTH" => words(&(size / 10).to_string()),
        "@BITS" => words(&(size * 16).to_string()),
        "@MEMBERS" => list(&|index| format!("m{}", index + size / 2)),
        "@SCORED" => list(&|index| format!("{} m{}", shuffled(index, size), index + size / 2)),
        "@FIELDS" => list(&|index| format!("m{index} {index}")),
        "@IDS" => list(&|index| format!("{}-0", index + 1)),
        "@CHUNK" => match partition.read(1000, &command(&words("bf.scandump filter 1"))) {
            Value::Array(reply) => vec![reply[1].as_bytes().expect("a chunk").to_vec()],
            other => panic!("{other:?}"),
        },
        _ => match word.strip_prefix("@DUMP:") {
            Some(key) => {
                let payload = partition.read(1000, &command(&words(&format!("dump {key}"))));
                vec![payload.as_bytes().expect("the key exists").to_vec()]
            }
            None => words(word),
        },
    };
    case.split(' ').flat_map(expand).collect()
}
