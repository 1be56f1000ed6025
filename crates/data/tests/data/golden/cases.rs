//! The values whose bytes are pinned: every type, in each of its encodings.

use keypact_data::Command;

use crate::replica::command;

/// Elements of a large collection. They fill more than one record of a snapshot.
const LARGE: usize = 600;
/// In the year 2100.
pub(super) const DEADLINE_MS: i64 = 4_102_444_800_000;

/// A value at the key `k`.
pub(super) struct Case {
    pub(super) name: String,
    /// What `OBJECT ENCODING` must reply, which shows that the value is as large as it is meant to be.
    pub(super) encoding: &'static str,
    pub(super) has_deadline: bool,
    /// The commands that create it.
    pub(super) creation: Vec<Command>,
    /// The commands that then change it. A relocation sends their effect as a patch.
    pub(super) edits: Vec<Command>,
}

impl Case {
    pub(super) fn commands(&self) -> impl Iterator<Item = &Command> {
        self.creation.iter().chain(&self.edits)
    }
}

/// Name, encoding, creation and edits. Semicolons separate commands.
type Row = (&'static str, &'static str, String, &'static str);

fn repeated(count: usize, separator: &str, text: impl Fn(usize) -> String) -> String {
    (1..=count).map(text).collect::<Vec<_>>().join(separator)
}

fn strings() -> Vec<Row> {
    let text = |bytes: usize| repeated(bytes / 5, "", |n| format!("{n:05}"));
    let elements = |count| repeated(count, " ", |n| format!("e{n}"));
    vec![
        ("empty string", "embstr", "SET k old".into(), "SET k  KEEPTTL"),
        ("small string", "embstr", "SET k old".into(), "SET k caf\u{e9}\0\r\n KEEPTTL"),
        ("integer", "int", "INCRBY k 7".into(), "DECRBY k 300;INCR k"),
        ("integer that was deleted", "int", "INCRBY k 7;DEL k;INCRBY k 2".into(), "INCR k"),
        ("float", "embstr", "INCRBYFLOAT k 1.5".into(), "INCRBYFLOAT k 0.25"),
        ("shared string", "raw", format!("SET k {}", text(2_000)), ""),
        ("large string", "raw", format!("SET k {}", text(40_000)), ""),
        ("paged string", "raw", format!("SET k {};APPEND k end", text(40_000)), "SETRANGE k 16380 boundary"),
        ("small bitmap", "embstr", "SETBIT k 9 1".into(), "BITFIELD k SET u8 16 200"),
        ("inverted bitmap", "embstr", "SET k ab;BITOP NOT k k".into(), ""),
        ("paged bitmap", "raw", "SETBIT k 400000 1".into(), "SETBIT k 7 1"),
        ("sparse HyperLogLog", "embstr", "PFADD k a b".into(), "PFADD k c"),
        ("dense HyperLogLog", "raw", format!("PFADD k {}", elements(3_000)), "PFADD k a b c"),
    ]
}

fn collections() -> Vec<Row> {
    let elements = repeated(LARGE, " ", |n| format!("{n:060}"));
    let pairs = repeated(LARGE, " ", |n| format!("{n} {n:060}"));
    let fields = repeated(LARGE - 1, " ", |n| n.to_string());
    let expire = format!("HPEXPIREAT k {DEADLINE_MS} FIELDS");
    let list =
        "LPUSH k first;RPUSH k last;LPOP k;RPOP k;LSET k 0 new;LINSERT k AFTER new 7;LREM k 1 b;LTRIM k 0 -2";
    let (set, hash) = ("SADD k 9;SREM k 2", "HSET k new v;HDEL k 2;HINCRBY k n 5;HINCRBYFLOAT k x 0.5");
    let sorted_set = "ZADD k -inf low 0.1 tenth;ZREM k b;ZINCRBY k 2 a";
    let deadlines = "HPERSIST k FIELDS 1 1;HDEL k 2;HSETEX k PXAT 4102444800001 FIELDS 1 new v";
    vec![
        ("small list", "listpack", "RPUSH k a b -300 c d".into(), list),
        ("large list", "quicklist", format!("RPUSH k a b {elements}"), list),
        ("small set of integers", "intset", "SADD k 1 2 -300".into(), set),
        ("small set", "listpack", "SADD k a 2 c".into(), set),
        ("large set", "hashtable", format!("SADD k 2 {elements}"), set),
        ("small hash", "listpack", "HSET k 1 a 2 b".into(), hash),
        ("large hash", "hashtable", format!("HSET k {pairs}"), hash),
        (
            "small hash with field deadlines",
            "hashtable",
            format!("HSET k 1 a 2 b 3 c;{expire} 3 1 2 3"),
            deadlines,
        ),
        (
            "large hash with field deadlines",
            "hashtable",
            format!("HSET k {pairs};{expire} {} {fields}", LARGE - 1),
            deadlines,
        ),
        ("small sorted set", "listpack", "ZADD k 1 a 2 b".into(), sorted_set),
        ("large sorted set", "skiplist", format!("ZADD k 1 a 2 b {pairs}"), sorted_set),
        ("geospatial index", "listpack", "GEOADD k 13.4 52.5 berlin".into(), "GEOADD k 2.35 48.85 paris"),
    ]
}

fn streams() -> Vec<Row> {
    let entries = |count| repeated(count, ";", |n| format!("XADD k {n}-1 f {n:060}"));
    let group = |count| format!("XGROUP CREATE k g 0;XREADGROUP GROUP g c COUNT {count} STREAMS k >");
    let small = "XADD k 1-1 f a;XADD k 2-1 f b;XADD k 3-1 f c g 7;XADD k 4-1 f d";
    let groups = "XACK k g 1-1;XCLAIM k g other 0 2-1;XGROUP CREATECONSUMER k g idle;XGROUP CREATECONSUMER k g gone;\
        XGROUP DELCONSUMER k g gone;XGROUP CREATE k h 0;XGROUP SETID k h 2-1;XGROUP CREATE k old 0;XGROUP DESTROY k old";
    vec![
        ("empty stream", "stream", "XADD k 1-1 f v".into(), "XTRIM k MAXLEN 0"),
        ("small stream", "stream", small.into(), "XDEL k 2-1;XTRIM k MAXLEN 2;XSETID k 9-9"),
        ("small stream with groups", "stream", format!("{small};{}", group(3)), groups),
        ("large stream with groups", "stream", format!("{};{}", entries(LARGE), group(LARGE / 2)), groups),
        (
            "stream with a released entry",
            "stream",
            format!("{small};{}", group(2)),
            "XNACK k g FAIL IDS 1 1-1",
        ),
        (
            "stream with producers",
            "stream",
            "XADD k 1-1 f v".into(),
            "XCFGSET k IDMP-MAXSIZE 5;XADD k IDMP p 1 * f v",
        ),
    ]
}

/// These need cluster version 4, so `cb0a1e9` is the first release that writes them. Suggestions need version 5 and `5076ae5`.
fn filters() -> Vec<Row> {
    let items = repeated(LARGE, " ", |n| format!("e{n}"));
    vec![
        ("empty Bloom filter", "raw", "BF.RESERVE k 0.001 50 NONSCALING".into(), ""),
        ("small Bloom filter", "raw", "BF.ADD k a".into(), "BF.MADD k a b c"),
        (
            "grown Bloom filter",
            "raw",
            format!("BF.INSERT k CAPACITY 200 ERROR 0.0001 ITEMS {items}"),
            "BF.ADD k a",
        ),
        ("renamed Bloom filter", "raw", "BF.ADD other a;RENAME other k".into(), "BF.ADD k b"),
        (
            "small document",
            "raw",
            r#"JSON.SET k $ {"a":[1,-2,0.5,"é",true,false,null]}"#.into(),
            "JSON.ARRINSERT k $.a 1 {};JSON.DEL k $.a[-1]",
        ),
        (
            "large document",
            "raw",
            format!(r#"JSON.SET k $ [{}"x"]"#, "1e300,".repeat(20_000)),
            r#"JSON.STRAPPEND k $[-1] "y";JSON.ARRAPPEND k $ 1;JSON.ARRTRIM k $ 1 -1"#,
        ),
        (
            "suggestions",
            "raw",
            "FT.SUGADD k tea 0.1 PAYLOAD green;FT.SUGADD k Thé 2;FT.SUGADD k toast 1".into(),
            "FT.SUGADD k Thé -2 INCR;FT.SUGADD k tea 1 INCR;FT.SUGDEL k toast",
        ),
    ]
}

pub(super) fn revised(line: &str) -> Command {
    let mut command = command(line);
    command.revise();
    command
}

/// Every value, without and with a deadline of its key.
pub(super) fn all() -> Vec<Case> {
    let parse = |text: &str| text.split(';').filter(|line| !line.is_empty()).map(revised).collect();
    let mut cases = Vec::new();
    for (name, encoding, creation, edits) in [strings(), collections(), streams(), filters()].concat() {
        let expiring =
            (format!("{name}, with a deadline"), format!("{creation};PEXPIREAT k {DEADLINE_MS}"), true);
        for (name, creation, has_deadline) in [(name.to_owned(), creation, false), expiring] {
            cases.push(Case {
                name,
                encoding,
                has_deadline,
                creation: parse(&creation),
                edits: parse(edits),
            });
        }
    }
    cases
}
