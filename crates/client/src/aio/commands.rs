//! What the client must know about commands to retry them. An unlisted command is never repeated when uncertain.
//!
//! The table is built in because a user may lack the permission for `COMMAND`. `tests/command_table.rs` generates it
//! from the server's table.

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

// Do not edit the rows. `UPDATE=1 cargo test -p keypact-client --test command_table` rewrites them.
const TABLE: &[(Kind, Keys, &str)] = &[
    (Kind::Write, Keys::First, "append"),
    (Kind::Stateful, Keys::None, "auth"),
    (Kind::Write, Keys::First, "bf.add"),
    (Kind::Read, Keys::First, "bf.card"),
    (Kind::Read, Keys::First, "bf.debug"),
    (Kind::Read, Keys::First, "bf.exists"),
    (Kind::Read, Keys::First, "bf.info"),
    (Kind::Write, Keys::First, "bf.insert"),
    (Kind::Write, Keys::First, "bf.loadchunk"),
    (Kind::Write, Keys::First, "bf.madd"),
    (Kind::Read, Keys::First, "bf.mexists"),
    (Kind::Write, Keys::First, "bf.reserve"),
    (Kind::Read, Keys::First, "bf.scandump"),
    (Kind::Read, Keys::First, "bitcount"),
    (Kind::Write, Keys::First, "bitfield"),
    (Kind::Read, Keys::First, "bitfield_ro"),
    (Kind::Write, Keys::Any, "bitop"),
    (Kind::Read, Keys::First, "bitpos"),
    (Kind::Read, Keys::None, "cluster"),
    (Kind::Read, Keys::None, "command"),
    (Kind::Write, Keys::Any, "copy"),
    (Kind::Read, Keys::None, "dbsize"),
    (Kind::Write, Keys::First, "decr"),
    (Kind::Write, Keys::First, "decrby"),
    (Kind::Write, Keys::Any, "del"),
    (Kind::Write, Keys::First, "delex"),
    (Kind::Write, Keys::First, "delifeq"),
    (Kind::Read, Keys::First, "digest"),
    (Kind::Stateful, Keys::None, "discard"),
    (Kind::Read, Keys::First, "dump"),
    (Kind::Read, Keys::None, "echo"),
    (Kind::Script, Keys::Declared, "eval"),
    (Kind::Read, Keys::Any, "eval_ro"),
    (Kind::Script, Keys::Declared, "evalsha"),
    (Kind::Read, Keys::Any, "evalsha_ro"),
    (Kind::Stateful, Keys::None, "exec"),
    (Kind::Read, Keys::Any, "exists"),
    (Kind::Write, Keys::First, "expire"),
    (Kind::Write, Keys::First, "expireat"),
    (Kind::Read, Keys::First, "expiretime"),
    (Kind::Script, Keys::Declared, "fcall"),
    (Kind::Read, Keys::Any, "fcall_ro"),
    (Kind::Write, Keys::First, "ft.sugadd"),
    (Kind::Write, Keys::First, "ft.sugdel"),
    (Kind::Read, Keys::First, "ft.sugget"),
    (Kind::Read, Keys::First, "ft.suglen"),
    (Kind::Write, Keys::First, "geoadd"),
    (Kind::Read, Keys::First, "geodist"),
    (Kind::Read, Keys::First, "geohash"),
    (Kind::Read, Keys::First, "geopos"),
    (Kind::Write, Keys::Any, "georadius"),
    (Kind::Read, Keys::First, "georadius_ro"),
    (Kind::Write, Keys::Any, "georadiusbymember"),
    (Kind::Read, Keys::First, "georadiusbymember_ro"),
    (Kind::Read, Keys::First, "geosearch"),
    (Kind::Write, Keys::Any, "geosearchstore"),
    (Kind::Read, Keys::First, "get"),
    (Kind::Read, Keys::First, "getbit"),
    (Kind::Write, Keys::First, "getdel"),
    (Kind::Write, Keys::First, "getex"),
    (Kind::Read, Keys::First, "getrange"),
    (Kind::Write, Keys::First, "getset"),
    (Kind::Write, Keys::First, "hdel"),
    (Kind::Stateful, Keys::None, "hello"),
    (Kind::Read, Keys::First, "hexists"),
    (Kind::Write, Keys::First, "hexpire"),
    (Kind::Write, Keys::First, "hexpireat"),
    (Kind::Read, Keys::First, "hexpiretime"),
    (Kind::Read, Keys::First, "hget"),
    (Kind::Read, Keys::First, "hgetall"),
    (Kind::Write, Keys::First, "hgetdel"),
    (Kind::Write, Keys::First, "hgetex"),
    (Kind::Write, Keys::First, "hincrby"),
    (Kind::Write, Keys::First, "hincrbyfloat"),
    (Kind::Read, Keys::First, "hkeys"),
    (Kind::Read, Keys::First, "hlen"),
    (Kind::Read, Keys::First, "hmget"),
    (Kind::Write, Keys::First, "hmset"),
    (Kind::Write, Keys::First, "hpersist"),
    (Kind::Write, Keys::First, "hpexpire"),
    (Kind::Write, Keys::First, "hpexpireat"),
    (Kind::Read, Keys::First, "hpexpiretime"),
    (Kind::Read, Keys::First, "hpttl"),
    (Kind::Read, Keys::First, "hrandfield"),
    (Kind::Read, Keys::First, "hscan"),
    (Kind::Write, Keys::First, "hset"),
    (Kind::Write, Keys::First, "hsetex"),
    (Kind::Write, Keys::First, "hsetnx"),
    (Kind::Read, Keys::First, "hstrlen"),
    (Kind::Read, Keys::First, "httl"),
    (Kind::Read, Keys::First, "hvals"),
    (Kind::Write, Keys::First, "incr"),
    (Kind::Write, Keys::First, "incrby"),
    (Kind::Write, Keys::First, "incrbyfloat"),
    (Kind::Write, Keys::First, "increx"),
    (Kind::Read, Keys::None, "info"),
    (Kind::Write, Keys::First, "json.arrappend"),
    (Kind::Read, Keys::First, "json.arrindex"),
    (Kind::Write, Keys::First, "json.arrinsert"),
    (Kind::Read, Keys::First, "json.arrlen"),
    (Kind::Write, Keys::First, "json.arrpop"),
    (Kind::Write, Keys::First, "json.arrtrim"),
    (Kind::Write, Keys::First, "json.clear"),
    (Kind::Read, Keys::Any, "json.debug"),
    (Kind::Write, Keys::First, "json.del"),
    (Kind::Write, Keys::First, "json.forget"),
    (Kind::Read, Keys::First, "json.get"),
    (Kind::Write, Keys::First, "json.merge"),
    (Kind::Read, Keys::Any, "json.mget"),
    (Kind::Write, Keys::Any, "json.mset"),
    (Kind::Write, Keys::First, "json.numincrby"),
    (Kind::Write, Keys::First, "json.nummultby"),
    (Kind::Write, Keys::First, "json.numpowby"),
    (Kind::Read, Keys::First, "json.objkeys"),
    (Kind::Read, Keys::First, "json.objlen"),
    (Kind::Read, Keys::First, "json.resp"),
    (Kind::Write, Keys::First, "json.set"),
    (Kind::Write, Keys::First, "json.strappend"),
    (Kind::Read, Keys::First, "json.strlen"),
    (Kind::Write, Keys::First, "json.toggle"),
    (Kind::Read, Keys::First, "json.type"),
    (Kind::Read, Keys::None, "keyrange"),
    (Kind::Read, Keys::None, "keys"),
    (Kind::Read, Keys::Any, "lcs"),
    (Kind::Read, Keys::First, "lindex"),
    (Kind::Write, Keys::First, "linsert"),
    (Kind::Read, Keys::First, "llen"),
    (Kind::Write, Keys::Any, "lmove"),
    (Kind::Write, Keys::Any, "lmovem"),
    (Kind::Write, Keys::Any, "lmpop"),
    (Kind::Write, Keys::First, "lpop"),
    (Kind::Read, Keys::First, "lpos"),
    (Kind::Write, Keys::First, "lpush"),
    (Kind::Write, Keys::First, "lpushx"),
    (Kind::Read, Keys::First, "lrange"),
    (Kind::Write, Keys::First, "lrem"),
    (Kind::Write, Keys::First, "lset"),
    (Kind::Write, Keys::First, "ltrim"),
    (Kind::Read, Keys::Any, "memory"),
    (Kind::Read, Keys::Any, "mget"),
    (Kind::Stateful, Keys::None, "monitor"),
    (Kind::Write, Keys::First, "move"),
    (Kind::Write, Keys::Pairs, "mset"),
    (Kind::Write, Keys::Any, "msetex"),
    (Kind::Write, Keys::Pairs, "msetnx"),
    (Kind::Stateful, Keys::None, "multi"),
    (Kind::Read, Keys::Any, "object"),
    (Kind::Once, Keys::Any, "once"),
    (Kind::Write, Keys::First, "persist"),
    (Kind::Write, Keys::First, "pexpire"),
    (Kind::Write, Keys::First, "pexpireat"),
    (Kind::Read, Keys::First, "pexpiretime"),
    (Kind::Write, Keys::First, "pfadd"),
    (Kind::Read, Keys::Any, "pfcount"),
    (Kind::Write, Keys::Any, "pfmerge"),
    (Kind::Read, Keys::None, "ping"),
    (Kind::Write, Keys::First, "psetex"),
    (Kind::Stateful, Keys::None, "psubscribe"),
    (Kind::Read, Keys::First, "pttl"),
    (Kind::Read, Keys::None, "pubsub"),
    (Kind::Stateful, Keys::None, "punsubscribe"),
    (Kind::Stateful, Keys::None, "quit"),
    (Kind::Read, Keys::None, "randomkey"),
    (Kind::Stateful, Keys::None, "readonly"),
    (Kind::Stateful, Keys::None, "readwrite"),
    (Kind::Write, Keys::Any, "rename"),
    (Kind::Write, Keys::Any, "renamenx"),
    (Kind::Stateful, Keys::None, "reset"),
    (Kind::Write, Keys::First, "restore"),
    (Kind::Read, Keys::None, "role"),
    (Kind::Write, Keys::First, "rpop"),
    (Kind::Write, Keys::Any, "rpoplpush"),
    (Kind::Write, Keys::First, "rpush"),
    (Kind::Write, Keys::First, "rpushx"),
    (Kind::Write, Keys::First, "sadd"),
    (Kind::Read, Keys::None, "scan"),
    (Kind::Read, Keys::First, "scard"),
    (Kind::Read, Keys::Any, "sdiff"),
    (Kind::Read, Keys::Any, "sdiffcard"),
    (Kind::Write, Keys::Any, "sdiffstore"),
    (Kind::Stateful, Keys::None, "select"),
    (Kind::Session, Keys::None, "session"),
    (Kind::Write, Keys::First, "set"),
    (Kind::Write, Keys::First, "setbit"),
    (Kind::Write, Keys::First, "setex"),
    (Kind::Write, Keys::First, "setnx"),
    (Kind::Write, Keys::First, "setrange"),
    (Kind::Read, Keys::Any, "sinter"),
    (Kind::Read, Keys::Any, "sintercard"),
    (Kind::Write, Keys::Any, "sinterstore"),
    (Kind::Read, Keys::First, "sismember"),
    (Kind::Read, Keys::First, "smembers"),
    (Kind::Read, Keys::First, "smismember"),
    (Kind::Write, Keys::Any, "smove"),
    (Kind::Write, Keys::Any, "sort"),
    (Kind::Read, Keys::Any, "sort_ro"),
    (Kind::Write, Keys::First, "spop"),
    (Kind::Read, Keys::First, "srandmember"),
    (Kind::Write, Keys::First, "srem"),
    (Kind::Read, Keys::First, "sscan"),
    (Kind::Stateful, Keys::None, "ssubscribe"),
    (Kind::Read, Keys::First, "strlen"),
    (Kind::Stateful, Keys::None, "subscribe"),
    (Kind::Read, Keys::First, "substr"),
    (Kind::Read, Keys::Any, "sunion"),
    (Kind::Read, Keys::Any, "sunioncard"),
    (Kind::Write, Keys::Any, "sunionstore"),
    (Kind::Stateful, Keys::None, "sunsubscribe"),
    (Kind::Read, Keys::None, "time"),
    (Kind::Read, Keys::Any, "touch"),
    (Kind::Read, Keys::First, "ttl"),
    (Kind::Read, Keys::First, "type"),
    (Kind::Write, Keys::Any, "unlink"),
    (Kind::Stateful, Keys::None, "unsubscribe"),
    (Kind::Stateful, Keys::None, "unwatch"),
    (Kind::Stateful, Keys::None, "wait"),
    (Kind::Stateful, Keys::None, "watch"),
    (Kind::Write, Keys::First, "xack"),
    (Kind::Write, Keys::First, "xackdel"),
    (Kind::Write, Keys::First, "xadd"),
    (Kind::Write, Keys::First, "xautoclaim"),
    (Kind::Write, Keys::First, "xcfgset"),
    (Kind::Write, Keys::First, "xclaim"),
    (Kind::Write, Keys::First, "xdel"),
    (Kind::Write, Keys::First, "xdelex"),
    (Kind::Write, Keys::Any, "xgroup"),
    (Kind::Write, Keys::First, "xidmprecord"),
    (Kind::Read, Keys::Any, "xinfo"),
    (Kind::Read, Keys::First, "xlen"),
    (Kind::Write, Keys::First, "xnack"),
    (Kind::Read, Keys::First, "xpending"),
    (Kind::Read, Keys::First, "xrange"),
    (Kind::Read, Keys::Any, "xread"),
    (Kind::Write, Keys::Any, "xreadgroup"),
    (Kind::Read, Keys::First, "xrevrange"),
    (Kind::Write, Keys::First, "xsetid"),
    (Kind::Write, Keys::First, "xtrim"),
    (Kind::Write, Keys::First, "zadd"),
    (Kind::Read, Keys::First, "zcard"),
    (Kind::Read, Keys::First, "zcount"),
    (Kind::Read, Keys::Any, "zdiff"),
    (Kind::Write, Keys::Any, "zdiffstore"),
    (Kind::Write, Keys::First, "zincrby"),
    (Kind::Read, Keys::Any, "zinter"),
    (Kind::Read, Keys::Any, "zintercard"),
    (Kind::Write, Keys::Any, "zinterstore"),
    (Kind::Read, Keys::First, "zlexcount"),
    (Kind::Write, Keys::Any, "zmove"),
    (Kind::Write, Keys::Any, "zmpop"),
    (Kind::Read, Keys::First, "zmscore"),
    (Kind::Write, Keys::First, "zpopmax"),
    (Kind::Write, Keys::First, "zpopmin"),
    (Kind::Read, Keys::First, "zrandmember"),
    (Kind::Read, Keys::First, "zrange"),
    (Kind::Read, Keys::First, "zrangebylex"),
    (Kind::Read, Keys::First, "zrangebyscore"),
    (Kind::Write, Keys::Any, "zrangestore"),
    (Kind::Read, Keys::First, "zrank"),
    (Kind::Write, Keys::First, "zrem"),
    (Kind::Write, Keys::First, "zremrangebylex"),
    (Kind::Write, Keys::First, "zremrangebyrank"),
    (Kind::Write, Keys::First, "zremrangebyscore"),
    (Kind::Read, Keys::First, "zrevrange"),
    (Kind::Read, Keys::First, "zrevrangebylex"),
    (Kind::Read, Keys::First, "zrevrangebyscore"),
    (Kind::Read, Keys::First, "zrevrank"),
    (Kind::Read, Keys::First, "zscan"),
    (Kind::Read, Keys::First, "zscore"),
    (Kind::Read, Keys::Any, "zunion"),
    (Kind::Write, Keys::Any, "zunionstore"),
];

pub(super) fn arguments(command: &Cmd) -> impl Iterator<Item = &[u8]> {
    command.args_iter().map(|argument| if let Arg::Simple(bytes) = argument { bytes } else { &[] })
}

pub(super) fn argument(command: &Cmd, index: usize) -> &[u8] {
    arguments(command).nth(index).unwrap_or_default()
}

/// A command's kind, its keys, and how long it may block.
pub(super) fn classify(command: &Cmd) -> (Kind, Keys, Option<Duration>) {
    static BY_NAME: LazyLock<HashMap<&[u8], (Kind, Keys)>> =
        LazyLock::new(|| TABLE.iter().map(|(kind, keys, name)| (name.as_bytes(), (*kind, *keys))).collect());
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
