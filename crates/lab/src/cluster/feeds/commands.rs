//! Writes of every data type.
//!
//! Three keys of one type are written for a while and then never again, so that a later write does not hide a mistake in the feed.

use keypact_simulator::Random;

use super::facts::NAMES;

/// The hash fields, members and list elements.
pub(super) const ELEMENTS: [&str; 5] = ["e0", "e1", "e2", "e3", "e4"];
const WRITES_PER_GENERATION: u64 = 30;
/// A blocking command's timeout.
pub(in crate::cluster) const BLOCK_MS: u64 = 200;

/// Pipelines, with `;` between their commands. [`Generation::expand`] replaces the words that begin with `%`.
type Templates = &'static [&'static str];

const ANY_TYPE: Templates = &[
    "DEL %key %other",
    "PEXPIRE %key %soon",
    "PEXPIRE %key %later",
    "PEXPIRE %key %later",
    "PEXPIREAT %key 1",
    "PERSIST %key",
    "RENAME %key %other",
    "RENAME %key %untyped",
    "COPY %key %other REPLACE",
    "COPY %key %untyped REPLACE",
    "COPY %key %untyped REPLACE",
];

const STRINGS: Templates = &[
    "SET %key %number",
    "SET %key %element PX %soon",
    "SET %key %number PX %later",
    "SET %key %element KEEPTTL",
    "SET %key %element NX",
    "MSET %key %number %other %element",
    "MSETEX 2 %key %number %other %number PX %soon",
    "APPEND %key %number",
    "SETRANGE %key %number %element",
    "INCRBY %key %index",
    "INCRBYFLOAT %key 0.1",
    "GETEX %key PX %later",
    "GETDEL %key",
    "SETBIT %key %soon 1",
    "BITFIELD %key INCRBY u8 %number 77 SET u4 70 3",
    "BITOP XOR %key %key %other",
    "EVAL redis.call('SET',KEYS[1],ARGV[1],'PX',ARGV[2])redis.call('APPEND',KEYS[1],'x') 1 %key %number %soon",
];

const HYPERLOGLOGS: Templates = &["PFADD %key %soon %element", "PFADD %key", "PFMERGE %key %other"];

const HASHES: Templates = &[
    "HSET %key %element %number %element %number",
    "HSET %key %element %number %element %number %element %number",
    "HSETNX %key %element %number",
    "HINCRBY %key %element %number",
    "HINCRBYFLOAT %key %element 0.5",
    "HDEL %key %element %element",
    "HGETDEL %key FIELDS 1 %element",
    "HPEXPIRE %key %soon FIELDS 2 %element %element",
    "HPEXPIRE %key %later FIELDS 2 %element %element",
    "HPEXPIREAT %key 1 FIELDS 1 %element",
    "HPERSIST %key FIELDS 2 %element %element",
    "HGETEX %key PX %later FIELDS 1 %element",
    "HSETEX %key PX %soon FIELDS 1 %element %number",
    "HSETEX %key KEEPTTL FIELDS 1 %element %number",
    "EVAL redis.call('HSET',KEYS[1],ARGV[1],1)redis.call('HPEXPIRE',KEYS[1],ARGV[2],'FIELDS',1,ARGV[1]) 1 %key %element %soon",
];

const LISTS: Templates = &[
    "RPUSH %key %element %element %element",
    "LPUSH %key %element %element",
    "RPUSHX %key %element",
    "LPOP %key",
    "RPOP %key 2",
    "LSET %key %index %element",
    "LTRIM %key 1 %index",
    "LINSERT %key BEFORE %element %element",
    "LINSERT %key AFTER %element %element",
    "LREM %key %index %element",
    "LMOVE %key %other RIGHT LEFT",
    "LMPOP 2 %key %other LEFT COUNT 2",
    "SORT %key ALPHA STORE %other",
    "DEL %key; BLPOP %key %block",
    "BLMOVE %key %key LEFT RIGHT %block",
    "MULTI; RPUSH %key %element; LPUSH %other %element; RPOP %key; EXEC",
    "EVAL redis.call('RPUSH',KEYS[1],ARGV[1],ARGV[1])redis.call('LPOP',KEYS[1])error('late') 1 %key %element",
];

const SETS: Templates = &[
    "SADD %key %element %element %element",
    "SADD %key %number %number",
    "SREM %key %element %number",
    "SPOP %key",
    "SPOP %key 2",
    "SMOVE %key %other %element",
    "SUNIONSTORE %key %key %other",
    "SINTERSTORE %other %key %other",
    "SDIFFSTORE %untyped %key %other",
    "EVAL redis.call('SADD',KEYS[1],ARGV[1],'x')return(redis.call('SPOP',KEYS[1])) 1 %key %element",
];

const SORTED_SETS: Templates = &[
    "ZADD %key %number %element %index %element -inf %element",
    "ZADD %key GT %number %element %number %element",
    "ZINCRBY %key 0.1 %element",
    "GEOADD %key %number %index %element",
    "ZREM %key %element %element",
    "ZREMRANGEBYRANK %key 1 %index",
    "ZREMRANGEBYSCORE %key 0 %number",
    "ZPOPMAX %key",
    "ZMPOP 2 %key %other MIN",
    "ZUNIONSTORE %key 2 %key %other WEIGHTS 1 0.3",
    "ZRANGESTORE %other %key 0 %index",
    "DEL %key; BZPOPMIN %key %block",
];

const STREAMS: Templates = &[
    "XADD %key 0-* %element %number; XADD %key 0-* f 1 g 2; XGROUP CREATE %key g 0",
    "XADD %key 0-* %element %number; XGROUP CREATE %key g 0; XREADGROUP GROUP g %element STREAMS %key >",
    "XADD %key 0-* %element %number; XREADGROUP GROUP g %element COUNT 1 STREAMS %key >",
    "XADD %key MAXLEN 3 0-* %element %number",
    "XADD %untyped * %element %number",
    "XTRIM %key DELREF MAXLEN 2",
    "XTRIM %key MINID %id",
    "XDEL %key %id %id",
    "XDELEX %key ACKED IDS 2 %id %id",
    "XSETID %other 0-20 ENTRIESADDED 30",
    "XCFGSET %key IDMP-DURATION %soon",
    "XGROUP CREATE %key h $ MKSTREAM",
    "XGROUP SETID %key g %id",
    "XGROUP DESTROY %key h",
    "XGROUP CREATECONSUMER %key g %element",
    "XGROUP DELCONSUMER %key g %element",
    "XREADGROUP GROUP g %element STREAMS %key 0",
    "XREADGROUP GROUP g %element NOACK STREAMS %key >",
    "XREADGROUP GROUP g %element CLAIM 1 STREAMS %key >",
    "XREADGROUP GROUP g %element BLOCK 200 STREAMS %key >",
    "XACK %key g %id %id",
    "XACKDEL %key g DELREF IDS 1 %id",
    "XCLAIM %key g %element 0 %id %id",
    "XCLAIM %key g %element 0 %id FORCE LASTID %id",
    "XAUTOCLAIM %key g %element 0 0 COUNT 2",
    "XNACK %key g SILENT IDS 2 %id %id",
];

const TYPES: [Templates; 10] =
    [STRINGS, STRINGS, HYPERLOGLOGS, HASHES, HASHES, LISTS, SETS, SORTED_SETS, STREAMS, STREAMS];

/// The start of a key in one of the first `keyspaces`, on either side of any split point.
pub(super) fn draw_prefix(keyspaces: usize, random: &mut Random) -> String {
    format!("{}:k{}", random.pick(&NAMES[..keyspaces]), random.pick(&[0, 3]))
}

/// The keys that are being written.
#[derive(Debug, Default)]
pub(in crate::cluster) struct Generation {
    writes: u64,
    templates: Templates,
    keys: [String; 3],
}

impl Generation {
    pub(in crate::cluster) fn draw(&mut self, random: &mut Random) -> Vec<String> {
        if self.writes.is_multiple_of(WRITES_PER_GENERATION) {
            self.templates = random.pick(&TYPES);
            self.keys =
                [0, 1, 2].map(|n| format!("{}t{}", draw_prefix(NAMES.len(), random), self.writes + n));
        }
        self.writes += 1;
        let templates = if random.chance(200_000) { ANY_TYPE } else { self.templates };
        let template = random.pick(templates);
        let keys = [random.pick(&[0, 0, 0, 1]), random.index(3)];
        let mut expand = |command: &str| {
            command
                .split_whitespace()
                .map(|word| self.expand(word, keys, random))
                .collect::<Vec<_>>()
                .join(" ")
        };
        template.split(';').map(&mut expand).collect()
    }

    fn expand(&self, word: &str, [key, other]: [usize; 2], random: &mut Random) -> String {
        match word {
            "%key" => self.keys[key].clone(),
            "%other" => self.keys[other].clone(),
            // Values of any type replace each other here.
            "%untyped" => format!("{}u{}", draw_prefix(NAMES.len(), random), self.writes / 100),
            "%element" => random.pick(&ELEMENTS).to_owned(),
            "%number" => random.below(10).to_string(),
            "%index" => random.pick(&[-2, -1, 0, 1, 2]).to_string(),
            "%id" => format!("0-{}", random.between(1, 5)),
            "%soon" => random.between(1, 600).to_string(),
            "%later" => random.between(100_000_000, 200_000_000).to_string(),
            "%block" => format!("0.{BLOCK_MS:03}"),
            _ => word.to_owned(),
        }
    }
}
