//! The writes of the application whose data a tool copies.

use keypact_resp::Arguments;
use keypact_simulator::{MILLISECOND_NS, Random};

use crate::node::disk::WALL_START_MS;

/// A near deadline is at most this far away.
pub(super) const SOON_MS: u64 = 600;
/// No clock reaches a deadline that is this far away.
pub(super) const LATER_MS: u64 = 100_000_000;

/// The types of the keys, each with pipelines that Redis replicates as they are. [`Application::expand`] replaces the words that begin with `%`.
pub(super) const WRITES: [(&str, &[&str]); 6] = [
    (
        "string",
        &[
            "SET %key %serial",
            "SET %key %serial PXAT %soon",
            "SET %key %serial PXAT %later",
            "MSET %key %serial %other %serial",
            "INCR %key",
            "INCR %key",
            "APPEND %key 7",
            "MULTI; DECRBY %key 5; INCRBY %other 5; EXEC",
        ],
    ),
    (
        "list",
        &[
            "RPUSH %key %serial %element %serial",
            "LPUSH %key %serial %serial",
            "LMOVE %key %other RIGHT LEFT",
            "LMOVE %key %other LEFT RIGHT; LREM %other 1 %element",
            "RPOPLPUSH %key %other; RPOPLPUSH %other %key",
            "LPOP %key",
            "LSET %key 0 %serial",
            "SORT %key ALPHA STORE %other",
        ],
    ),
    (
        "hash",
        &[
            "HSET %key %element %serial %serial %serial",
            "HINCRBY %key %element 1",
            "HDEL %key %element",
            "HPEXPIREAT %key %later FIELDS 1 %element",
        ],
    ),
    (
        "set",
        &[
            "SADD %key %element %serial",
            "SREM %key %element",
            "SMOVE %key %other %element",
            "SUNIONSTORE %key %key %other",
        ],
    ),
    (
        "zset",
        &[
            "ZADD %key %serial %element 1 %serial",
            "ZINCRBY %key 1 %element",
            "ZPOPMIN %key",
            "ZUNIONSTORE %other 1 %key",
        ],
    ),
    ("stream", &["XADD %key %serial f %element", "XTRIM %key MAXLEN 2", "XGROUP CREATE %key %element 0"]),
];

/// The last one leaves the databases of a rehearsal.
pub(super) const ANY_TYPE: &[&str] = &[
    "DEL %key",
    "PEXPIREAT %key %soon",
    "PEXPIREAT %key %later",
    "PERSIST %key",
    "RENAME %key %other",
    "COPY %key %other REPLACE",
    "SELECT 4; SET %key %serial",
];

/// A rehearsal uses this many databases.
pub(super) const DATABASES: u8 = 3;

/// The further pipelines of a rehearsal, in the order of [`WRITES`]. The first of each type makes a large value.
const FURTHER_WRITES: [&[&str]; 6] = [
    &[
        "SETRANGE %key 35000 %serial",
        "SET %key %serial KEEPTTL",
        "SET %key %serial PXAT %soon; PERSIST %key",
        "MSETEX 2 %key %serial %other %serial PXAT %later",
        "BITOP OR %key %other %third",
        "JSON.SET document $ [%id]; JSON.ARRAPPEND document $ %serial",
    ],
    &[
        "RPUSH %key %many",
        "LTRIM %key 1 -1",
        "RPOP %key 2; RPOPLPUSH %key %other",
        // An import copies the result of `SORT` later, so the next command reads an outdated key.
        "RPUSH %key %serial; SORT %key ALPHA STORE %other; COPY %other %third REPLACE",
        "RPUSH %key %serial; SORT %key ALPHA STORE %other; RPOPLPUSH %other %third",
        "RPUSH %key %serial; SORT %key ALPHA STORE %other; MOVE %other %database",
    ],
    &["HSET %key %many", "HSETEX %key PXAT %later FIELDS 1 %element %serial", "HPERSIST %key FIELDS 2 e0 e1"],
    &["SADD %key %many", "SDIFFSTORE %key %other %third"],
    &["ZADD %key %many", "ZADD %key -inf %element 0.1 %serial", "ZRANGESTORE %other %key 0 1"],
    &[
        "XADD %key %id %many",
        "XADD %key MAXLEN = 3 %id f v",
        "XADD %key %id f v; XDEL %key %id",
        "XADD %key %id f v; XGROUP CREATE %key e0 0; XCLAIM %key e0 %element 0 %id RETRYCOUNT 2 FORCE JUSTID",
        "XGROUP DELCONSUMER %key e0 %element",
    ],
];

const ACROSS_DATABASES: &[&str] = &[
    "MOVE %key %database",
    "COPY %key %other DB %database REPLACE",
    "MULTI; UNLINK %key %other; SELECT %database; INCR count; EXEC",
    "FUNCTION LOAD REPLACE #!lua~name=shared\nredis.register_function('f',function()return~%id~end)",
];

const WHOLE_DATABASES: &[&str] = &[
    "FLUSHDB",
    "SELECT 0; SET s7:%id x; FLUSHDB",
    "MULTI; INCR count; FLUSHDB; INCR count; EXEC",
    "FLUSHALL",
    "SWAPDB 0 %database",
    "SWAPDB 1 2",
];

/// Splits a command at its spaces. A tilde stands for a space within an argument.
pub(super) fn arguments(command: &str) -> Arguments {
    let words: Vec<String> = command.split(' ').map(|word| word.replace('~', " ")).collect();
    Arguments::from_parts(&words.iter().map(String::as_bytes).collect::<Vec<_>>())
}

#[derive(Default)]
pub(super) struct Application {
    serial: u64,
    /// Whether it also writes to the keyspace `s8`.
    pub(super) has_gossip: bool,
}

impl Application {
    /// The commands of a pipeline. `%id` is the same number in all of them.
    pub(super) fn expand(
        &mut self,
        template: &str,
        keys: &[String],
        now_ns: u64,
        random: &mut Random,
    ) -> Vec<String> {
        let wall_ms = WALL_START_MS + now_ns / MILLISECOND_NS;
        let template = template.replace("%id", &(self.serial + 1).to_string());
        let mut expand_word = |word: &str| {
            self.serial += 1;
            match word {
                "%key" => keys[0].clone(),
                "%other" => keys[1].clone(),
                "%third" => keys[2].clone(),
                "%database" => random.below(DATABASES.into()).to_string(),
                "%element" => format!("e{}", random.below(4)),
                "%serial" => self.serial.to_string(),
                // These exceed both a page of a source and a command to a target.
                "%many" => (1..=440).map(|number| format!("{number:080}")).collect::<Vec<_>>().join(" "),
                "%soon" => (wall_ms + random.between(1, SOON_MS)).to_string(),
                "%later" => (wall_ms + LATER_MS + random.below(LATER_MS)).to_string(),
                _ => word.to_owned(),
            }
        };
        let expand_command =
            |command: &str| command.split(' ').map(&mut expand_word).collect::<Vec<_>>().join(" ");
        template.split("; ").map(expand_command).collect()
    }

    /// Several writes to three keys of one type, so that each tends to depend on those before it.
    pub(super) fn draw_burst(&mut self, now_ns: u64, random: &mut Random) -> Vec<String> {
        let at = random.index(WRITES.len());
        let (kind, writes) = WRITES[at];
        let (large, further) = FURTHER_WRITES[at].split_at(1);
        let mut keys = ["s7:a", "s7:b", "c"].map(|stem| format!("{stem}-{kind}"));
        let database = random.below(DATABASES.into());
        let mut commands = Vec::new();
        for step in 0..8 {
            let templates = match random.below(200) {
                // The first pipeline of each type creates a key.
                _ if step < 2 => &writes[..1],
                0 | 1 => large,
                2..10 => WHOLE_DATABASES,
                190.. if self.has_gossip => &["SELECT 0; MSET s8:a %serial s8:b %serial"],
                10..30 => ACROSS_DATABASES,
                30..60 => &ANY_TYPE[..ANY_TYPE.len() - 1],
                60..130 => further,
                _ => writes,
            };
            random.shuffle(&mut keys);
            let pipeline = random.pick(templates);
            let template = format!("SELECT {database}; {pipeline}");
            commands.extend(self.expand(&template, &keys, now_ns, random));
        }
        commands
    }
}
