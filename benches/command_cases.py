"""The workloads of `commands.py`: at least one for each data command, on small and on large values."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

Words = list[str]

CALLS = 128
LINEAR_CALLS = 16


@dataclass(frozen=True)
class Size:
    name: str
    keys: int
    elements: int
    string_bytes: int


# Both servers pack a small collection, and index a large one.
SIZES = [
    Size("small", keys=32, elements=16, string_bytes=64),
    Size("large", keys=1, elements=2000, string_bytes=16_384),
]
# Keypact still packs a set of this size. Valkey has a hash table for it, or a sorted array if it holds only integers.
MEDIUM = Size("medium", keys=2, elements=400, string_bytes=64)
MEDIUM_FIXTURES = ["set", "integer set"]

# Each fixture's workloads, separated by line ends or `|`. In `A; B`, the command A prepares each call and is not
# counted. A leading `*` marks a command whose time grows with the value, so that it gets fewer calls on a larger one.
#
#   {k}  a key that holds the fixture       {m}   one of its members, another one in each call
#   {o}  one that shares half its members   {n}   that member's index and score, and {n1} the next index
#   {d}  a key that does not exist yet      {id}  that member's stream ID
#   {i}  the number of the call             {v}   a string of the fixture's size
#   {dump}, {header}  the payload of DUMP and the first chunk of BF.SCANDUMP for {k}
#
# The fixtures are never deleted, because a server may free them while a later case is counted. So the commands that
# read the whole database come first.
WORKLOADS = {
    "keys": "*KEYS *7 | SCAN 0 | SCAN 0 MATCH *7 COUNT 100 | RANDOMKEY",
    "string": """
        GET {k} | *MGET {k} {o} {d} | STRLEN {k} | GETRANGE {k} 8 39 | SUBSTR {k} 8 39 | *DIGEST {k}
        EXISTS {k} | TOUCH {k} | TYPE {k} | *DUMP {k} | OBJECT ENCODING {k} | OBJECT REFCOUNT {k}
        OBJECT IDLETIME {k} | GETBIT {k} {n} | *BITCOUNT {k} | *BITCOUNT {k} 5 -5 BIT | BITFIELD_RO {k} GET u8 {n}
        *SET {k} {v} | *SET {d} {v} NX EX 9000 | *SETNX {d} {v} | *SETEX {k} 9000 {v} | *PSETEX {k} 9000000 {v}
        *MSET {k} {v} {o} {v} | *MSETNX {d} {v} {d}b {v} | *MSETEX 2 {k} {v} {o} {v} EX 9000 | *GETSET {k} {v}
        APPEND {k} 0123456789 | SETRANGE {k} {n} 0123456789 | GETEX {k} EX 9000
        *SET {d} {v}; GETDEL {d} | *SET {d} {v}; DELEX {d} IFEQ {v} | *SET {d} {v}; DELIFEQ {d} {v}
        *SET {d} {v}; DEL {d} | *SET {d} {v}; UNLINK {d} | *SET {d} {v}; RENAME {d} {d}b
        *SET {d} {v}; RENAMENX {d} {d}b | *SET {d} {v}; MOVE {d} 1 | *COPY {k} {d} | *RESTORE {d} 0 {dump}
        EXPIRE {k} 9{i}000 | PEXPIRE {k} 9{i}000000 | EXPIREAT {k} 900000000{i}
        PEXPIREAT {k} 900000000{i}000
        EXPIRE {k} 9000; TTL {k} | EXPIRE {k} 9000; PTTL {k} | EXPIRE {k} 9000; EXPIRETIME {k}
        EXPIRE {k} 9000; PEXPIRETIME {k} | *SET {d} {v} EX 9000; PERSIST {d}
        SETBIT {k} {n} 1 | BITFIELD {k} INCRBY u8 {n} 1 GET i16 0 | *BITOP AND {d} {k} {o} | *BITOP NOT {d} {k}
    """,
    "zeros": "*BITPOS {k} 1",
    "text": "*LCS {k} {o} | *LCS {k} {o} IDX",
    "number": """
        INCR {k} | DECR {k} | INCRBY {k} 7 | DECRBY {k} 7 | INCRBYFLOAT {k} 0.25 | INCREX {k} BYINT 2 EX 9000
    """,
    "hash": """
        HGET {k} {m} | HMGET {k} {m} absent | HLEN {k} | HSTRLEN {k} {m} | HEXISTS {k} {m} | *HKEYS {k} | *HVALS {k}
        *HGETALL {k} | HRANDFIELD {k} | HRANDFIELD {k} 5 WITHVALUES | HSCAN {k} 0 | *DUMP {k}
        HSET {k} {m} value | HSET {k} new{i} value | HMSET {k} {m} value new{i} value | HSETNX {k} new{i} value
        HDEL {k} {m} | HINCRBY {k} {m} 7 | HINCRBYFLOAT {k} {m} 0.25 | HGETDEL {k} FIELDS 1 {m}
        HEXPIRE {k} 9000 FIELDS 1 {m} | HPEXPIRE {k} 9000000 FIELDS 1 {m} | HEXPIREAT {k} 9000000000 FIELDS 1 {m}
        HPEXPIREAT {k} 9000000000000 FIELDS 1 {m} | HGETEX {k} EX 9000 FIELDS 1 {m}
        HSETEX {k} EX 9000 FIELDS 1 {m} value | *RESTORE {d} 0 {dump} | *COPY {k} {d}
    """,
    "expiring hash": """
        HTTL {k} FIELDS 1 {m} | HPTTL {k} FIELDS 1 {m} | HEXPIRETIME {k} FIELDS 1 {m} | HPEXPIRETIME {k} FIELDS 1 {m}
        HGET {k} {m} | HPERSIST {k} FIELDS 1 {m}
    """,
    "list": """
        LLEN {k} | LINDEX {k} {n} | LRANGE {k} 0 9 | *LRANGE {k} 0 -1 | *LPOS {k} {m} | *SORT_RO {k} ALPHA | *DUMP {k}
        LPUSH {k} new{i} | RPUSH {k} new{i} | LPUSHX {k} new{i} | RPUSHX {k} new{i} | LPOP {k} | RPOP {k} | LPOP {k} 3
        LSET {k} {n} new{i} | LTRIM {k} 1 -1 | *LINSERT {k} BEFORE {m} new{i} | *LREM {k} 1 {m}
        LMOVE {k} {o} LEFT RIGHT | RPOPLPUSH {k} {o} | LMPOP 1 {k} LEFT | LMOVEM {k} {o} LEFT RIGHT COUNT 2 BULK
        BLPOP {k} 1 | BRPOP {k} 1 | BLMOVE {k} {o} LEFT RIGHT 1 | BRPOPLPUSH {k} {o} 1 | BLMPOP 1 1 {k} LEFT
        *SORT {k} ALPHA STORE {d} | *RESTORE {d} 0 {dump}
    """,
    "set": """
        SCARD {k} | SISMEMBER {k} {m} | SMISMEMBER {k} {m} absent | *SMEMBERS {k} | SRANDMEMBER {k}
        SRANDMEMBER {k} 5 | SSCAN {k} 0 | *SINTER {k} {o} | *SUNION {k} {o} | *SDIFF {k} {o} | *SINTERCARD 2 {k} {o}
        *SUNIONCARD 2 {k} {o} | *SDIFFCARD 2 {k} {o} | *DUMP {k} | SADD {k} new{i} | SREM {k} {m} | SMOVE {k} {o} {m}
        SPOP {k} | SPOP {k} 3 | *SINTERSTORE {d} {k} {o} | *SUNIONSTORE {d} {k} {o} | *SDIFFSTORE {d} {k} {o}
        *RESTORE {d} 0 {dump}
    """,
    "integer set": "SISMEMBER {k} {n} | *SMEMBERS {k} | *SINTER {k} {o} | *SORT {k} | SADD {k} 9000{i} | SREM {k} {n}",
    "sorted set": """
        ZCARD {k} | ZSCORE {k} {m} | ZMSCORE {k} {m} absent | ZRANK {k} {m} | ZREVRANK {k} {m} | ZCOUNT {k} {n} +inf
        ZRANGE {k} 0 9 | *ZRANGE {k} 0 -1 WITHSCORES | ZREVRANGE {k} 0 9 WITHSCORES | ZRANDMEMBER {k}
        ZRANGEBYSCORE {k} {n} +inf LIMIT 0 10 | ZREVRANGEBYSCORE {k} +inf {n} LIMIT 0 10 | ZSCAN {k} 0
        ZRANDMEMBER {k} 5 WITHSCORES | *ZUNION 2 {k} {o} | *ZINTER 2 {k} {o} | *ZDIFF 2 {k} {o}
        *ZINTERCARD 2 {k} {o} | *DUMP {k} | ZADD {k} {n}.5 new{i} | ZADD {k} {i}.5 {m} | ZINCRBY {k} 7 {m}
        ZREM {k} {m} | ZRANGESTORE {d} {k} 0 9 | ZREMRANGEBYRANK {k} 0 2 | ZREMRANGEBYSCORE {k} {n} {n1}
        ZPOPMIN {k} | ZPOPMAX {k} | ZMPOP 1 {k} MIN | BZPOPMIN {k} 1 | BZPOPMAX {k} 1 | BZMPOP 1 1 {k} MIN
        *ZUNIONSTORE {d} 2 {k} {o} | *ZINTERSTORE {d} 2 {k} {o} | *ZDIFFSTORE {d} 2 {k} {o} | ZMOVE {k} {o} MIN
        *RESTORE {d} 0 {dump}
    """,
    "equal scores": """
        ZLEXCOUNT {k} [{m} + | ZRANGEBYLEX {k} [{m} + LIMIT 0 10 | ZREVRANGEBYLEX {k} + [{m} LIMIT 0 10
        ZREMRANGEBYLEX {k} [{m} [{m}
    """,
    "stream": """
        XLEN {k} | XRANGE {k} {id} + COUNT 10 | *XRANGE {k} - + | XREVRANGE {k} + - COUNT 10
        XREAD COUNT 10 STREAMS {k} {id} | XINFO STREAM {k} | *DUMP {k} | XADD {k} * field value
        XADD {k} MAXLEN 16 * field value | XADD {k} MAXLEN ~ 2000 * field value | XTRIM {k} MINID 1-{i}
        XDEL {k} {id} | XDELEX {k} IDS 1 {id} | XSETID {k} 9-{i} | XGROUP CREATE {k} new{i} $
        XGROUP CREATE {k} new{i} $; XGROUP DESTROY {k} new{i} | XREADGROUP GROUP group reader COUNT 2 STREAMS {k} >
        XGROUP SETID {k} group {id} | XGROUP CREATECONSUMER {k} group new{i} | XCFGSET {k} IDMP-MAXSIZE 1{i}
        XGROUP CREATECONSUMER {k} group new{i}; XGROUP DELCONSUMER {k} group new{i}
        XIDMPRECORD {k} producer {m} {id} | *RESTORE {d} 0 {dump}
    """,
    "pending stream": """
        XPENDING {k} group | XPENDING {k} group {id} + 10 | XINFO GROUPS {k} | XINFO CONSUMERS {k} group
        XINFO STREAM {k} FULL | XREADGROUP GROUP group reader COUNT 10 STREAMS {k} 0 | XACK {k} group {id}
        XCLAIM {k} group other 0 {id} | XAUTOCLAIM {k} group other 0 {id} COUNT 5 | XACKDEL {k} group IDS 1 {id}
        XNACK {k} group FAIL IDS 1 {id}
    """,
    "hyperloglog": """
        PFCOUNT {k} | *PFCOUNT {k} {o} | PFADD {k} {m} | PFADD {k} new{i} | PFADD {d} {m} | *PFMERGE {d} {k} {o}
    """,
    "geo": """
        GEOPOS {k} {m} | GEODIST {k} {m} member:00001 | GEOHASH {k} {m}
        *GEOSEARCH {k} FROMMEMBER {m} BYRADIUS 3 km ASC
        *GEOSEARCH {k} FROMLONLAT 13 52 BYBOX 9 9 km WITHCOORD WITHDIST
        *GEORADIUS_RO {k} 13 52 5 km | *GEORADIUSBYMEMBER_RO {k} {m} 3 km COUNT 5 | *GEORADIUS {k} 13 52 5 km WITHDIST
        *GEORADIUSBYMEMBER {k} {m} 3 km | GEOADD {k} 13.{i} 52.{i} new{i}
        *GEOSEARCHSTORE {d} {k} FROMMEMBER {m} BYRADIUS 3 km
    """,
    "bloom": """
        BF.EXISTS {k} {m} | BF.MEXISTS {k} {m} absent | BF.CARD {k} | BF.INFO {k} | BF.DEBUG {k} | *BF.SCANDUMP {k} 1
        BF.ADD {k} new{i} | BF.MADD {k} new{i} other{i} | BF.INSERT {k} ITEMS new{i} | BF.RESERVE {d} 0.01 1000
        BF.LOADCHUNK {d} 1 {header}
    """,
}

# Commands of the data families that have no workload, and why.
EXEMPT = {
    "wait": "It waits for replicas, and touches no data.",
    "waitaof": "It waits for disks, and touches no data.",
    "keyrange": "It needs a keyspace with range partitioning, and has no counterpart.",
    "object|freq": "It needs an LFU eviction policy, which would change the other counts.",
}


def member(index: int) -> str:
    return f"member:{index:05}"


def spread(command: Words, indexes: Iterable[int], words: Callable[[int], Iterable[object]]) -> Words:
    return command + [str(word) for index in indexes for word in words(index)]


def fixture(name: str, key: str, size: Size, first: int) -> Iterator[Words]:
    """The commands that build a value whose members start at the index `first`."""
    indexes = range(first, first + size.elements)
    match name:
        case "keys":
            yield spread(["MSET"], range(size.elements // size.keys + 1), lambda at: (f"{key}:{at}", at))
        case "string":
            yield ["SET", key, "v" * size.string_bytes]
        case "zeros":
            yield ["SETBIT", key, str(8 * size.string_bytes - 1), "1"]
        case "text":
            yield ["SET", key, "".join(str(at * at) for at in indexes)[:200]]
        case "number":
            yield ["SET", key, str(size.elements**4)]
        case "hash" | "expiring hash":
            yield spread(["HSET", key], indexes, lambda at: (member(at), at))
            if name == "expiring hash":
                yield ["HEXPIRE", key, "9000", "FIELDS", str(size.elements), *map(member, indexes)]
        case "list":
            yield ["RPUSH", key, *map(member, indexes)]
        case "set":
            yield ["SADD", key, *map(member, indexes)]
        case "integer set":
            yield ["SADD", key, *map(str, indexes)]
        case "sorted set":
            yield spread(["ZADD", key], indexes, lambda at: (at, member(at)))
        case "equal scores":
            yield spread(["ZADD", key], indexes, lambda at: (0, member(at)))
        case "stream" | "pending stream":
            yield from (["XADD", key, f"1-{at + 1}", "field", member(at)] for at in indexes)
            yield ["XGROUP", "CREATE", key, "group", "0"]
            if name == "pending stream":
                yield ["XREADGROUP", "GROUP", "group", "reader", "STREAMS", key, ">"]
        case "hyperloglog":  # Enough members that a large one is dense.
            yield spread(["PFADD", key], indexes, lambda at: (member(at), at))
        case "geo":
            yield spread(["GEOADD", key], indexes, lambda at: (13 + at % 45 / 100, 52 + at // 45 / 100, member(at)))
        case "bloom":
            yield ["BF.MADD", key, *map(member, indexes)]
        case _:
            raise ValueError(f"there is no fixture {name}")


@dataclass(frozen=True)
class Case:
    """One workload at one size."""

    fixture: str
    size: Size
    preparation: str
    template: str
    calls: int

    @property
    def name(self) -> str:
        return f"{self.template} ({self.size.name} {self.fixture})"

    def setup(self, prefix: str) -> Iterator[Words]:
        """The commands that build {k}."""
        for key in range(self.size.keys):
            yield from fixture(self.fixture, f"{prefix}:k{key}", self.size, 0)

    def other_setup(self, prefix: str) -> Iterator[Words]:
        """The commands that build {o}."""
        for key in range(self.size.keys):
            yield from fixture(self.fixture, f"{prefix}:o{key}", self.size, self.size.elements // 2)

    def expand(self, template: str, prefix: str, fresh: str, payloads: dict[str, str]) -> Iterator[Words]:
        """The calls of `template`, on the fixture under `prefix` and on new keys under `fresh`."""
        for call in range(self.calls if template else 0):
            turn, key = divmod(call, self.size.keys)
            index = (turn * 611 + key) % self.size.elements
            values = payloads | {
                "k": f"{prefix}:k{key}",
                "o": f"{prefix}:o{key}",
                "d": f"{fresh}:d{call}",
                "i": str(call),
                "m": member(index),
                "n": str(index),
                "n1": str(index + 1),
                "id": f"1-{index + 1}",
                "v": "v" * self.size.string_bytes,
            }
            yield [word.format_map(values) for word in template.split()]


def cases() -> Iterator[Case]:
    for name, workloads in WORKLOADS.items():
        for size in [*SIZES, MEDIUM] if name in MEDIUM_FIXTURES else SIZES:
            for workload in filter(None, map(str.strip, workloads.replace("\n", "|").split("|"))):
                preparation, _, template = workload.removeprefix("*").rpartition("; ")
                is_long = workload.startswith("*") and size.name != "small"
                yield Case(name, size, preparation, template, LINEAR_CALLS if is_long else CALLS)
