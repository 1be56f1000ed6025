//! What the client must know about commands to retry them. An unlisted command is never repeated when uncertain.
//!
//! The table is built in because a user may lack the permission for `COMMAND`. An end-to-end test compares the two.

use std::collections::HashMap;
use std::sync::LazyLock;
use std::time::Duration;

use redis::{Arg, Cmd};

use super::FOREVER;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Read,
    /// Takes a token.
    Write,
    /// Takes a token, and may have written before it fails.
    Script,
    /// Already has a token.
    Once,
    /// Repeatable, and needed by the commands after it.
    Session,
    /// Would change a connection that other calls share.
    Stateful,
    /// May have an effect, but cannot take a token.
    Other,
}

/// Which arguments may be keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Keys {
    None,
    First,
    /// Each followed by its value.
    Pairs,
    /// A script's declared keys.
    Declared,
    Any,
}

const TABLE: &[(Kind, Keys, &str)] = &[
    (
        Kind::Read,
        Keys::First,
        "bitcount bitfield_ro bitpos digest dump expiretime geodist geohash geopos georadius_ro \
         georadiusbymember_ro geosearch get getbit getrange hexists hexpiretime hget hgetall hkeys hlen \
         hmget hpexpiretime hpttl hrandfield hscan hstrlen httl hvals lindex llen lpos lrange pexpiretime \
         pttl scard sismember smembers smismember srandmember sscan strlen substr ttl type xlen xpending \
         xrange xrevrange zcard zcount zlexcount zmscore zrandmember zrange zrangebylex zrangebyscore zrank \
         zrevrange zrevrangebylex zrevrangebyscore zrevrank zscan zscore",
    ),
    (
        Kind::Read,
        Keys::Any,
        "eval_ro evalsha_ro exists fcall_ro lcs memory mget object pfcount sdiff sinter sintercard sort_ro \
         sunion touch xinfo xread zdiff zinter zintercard zunion",
    ),
    (
        Kind::Read,
        Keys::None,
        "cluster command dbsize echo info keyrange keys ping pubsub randomkey role scan time",
    ),
    (
        Kind::Write,
        Keys::First,
        "append bitfield decr decrby delex delifeq expire expireat geoadd getdel getex getset hdel hexpire \
         hexpireat hgetdel hgetex hincrby hincrbyfloat hmset hpersist hpexpire hpexpireat hset hsetex \
         hsetnx incr incrby incrbyfloat increx linsert lpop lpush lpushx lrem lset ltrim move persist \
         pexpire pexpireat pfadd psetex restore rpop rpush rpushx sadd set setbit setex setnx setrange spop \
         srem xack xackdel xadd xautoclaim xcfgset xclaim xdel xdelex xidmprecord xnack xsetid xtrim zadd \
         zincrby zpopmax zpopmin zrem zremrangebylex zremrangebyrank zremrangebyscore",
    ),
    (
        Kind::Write,
        Keys::Any,
        "bitop copy del georadius georadiusbymember geosearchstore lmove lmpop msetex pfmerge rename \
         renamenx rpoplpush sdiffstore sinterstore smove sort sunionstore unlink xgroup xreadgroup \
         zdiffstore zinterstore zmpop zrangestore zunionstore",
    ),
    (Kind::Write, Keys::Pairs, "mset msetnx"),
    (Kind::Script, Keys::Declared, "eval evalsha fcall"),
    (Kind::Once, Keys::Any, "once"),
    (Kind::Session, Keys::None, "session"),
    (
        Kind::Stateful,
        Keys::None,
        "auth discard exec hello monitor multi psubscribe punsubscribe quit readonly readwrite reset select \
         ssubscribe subscribe sunsubscribe unsubscribe unwatch wait watch",
    ),
];

pub(super) fn arguments(command: &Cmd) -> impl Iterator<Item = &[u8]> {
    command.args_iter().map(|argument| if let Arg::Simple(bytes) = argument { bytes } else { &[] })
}

pub(super) fn argument(command: &Cmd, index: usize) -> &[u8] {
    arguments(command).nth(index).unwrap_or_default()
}

/// A command's kind, its keys, and how long it may block.
pub(super) fn classify(command: &Cmd) -> (Kind, Keys, Option<Duration>) {
    static BY_NAME: LazyLock<HashMap<&[u8], (Kind, Keys)>> = LazyLock::new(|| {
        let rows = TABLE.iter();
        rows.flat_map(|(kind, keys, names)| names.split(' ').map(|name| (name.as_bytes(), (*kind, *keys))))
            .collect()
    });
    let name = argument(command, 0).to_ascii_lowercase();
    let has = |subcommand: &[u8]| argument(command, 1).eq_ignore_ascii_case(subcommand);
    let (kind, keys) = match &name[..] {
        b"script" if has(b"load") || has(b"exists") => (Kind::Read, Keys::None),
        b"feed" if !has(b"save") && !has(b"forget") => (Kind::Read, Keys::None),
        b"client" if has(b"reply") => (Kind::Stateful, Keys::None),
        name => BY_NAME.get(name).copied().unwrap_or((Kind::Other, Keys::None)),
    };
    let blocks = blocking_time(&name, command);
    (if blocks.is_some() && kind != Kind::Read { Kind::Other } else { kind }, keys, blocks)
}

fn blocking_time(name: &[u8], command: &Cmd) -> Option<Duration> {
    let (timeout, per_second) = match name {
        b"blmove" | b"blpop" | b"brpop" | b"brpoplpush" | b"bzpopmax" | b"bzpopmin" => {
            (arguments(command).last()?, 1.0)
        }
        b"blmpop" | b"bzmpop" => (argument(command, 1), 1.0),
        b"feed" if argument(command, 1).eq_ignore_ascii_case(b"read") => {
            let mut options = (4..command.args_iter().len()).step_by(2);
            let block = options.find(|index| argument(command, *index).eq_ignore_ascii_case(b"block"))?;
            (argument(command, block + 1), 1_000.0)
        }
        b"xread" | b"xreadgroup" => {
            let mut options = arguments(command);
            loop {
                match &options.next()?.to_ascii_lowercase()[..] {
                    b"block" => break (options.next()?, 1_000.0),
                    b"group" => _ = options.nth(1),
                    b"streams" => return None,
                    _ => {}
                }
            }
        }
        _ => return None,
    };
    let seconds = String::from_utf8_lossy(timeout).parse().unwrap_or(0.0) / per_second;
    Some(Duration::try_from_secs_f64(seconds).ok().filter(|time| !time.is_zero()).unwrap_or(FOREVER))
}
