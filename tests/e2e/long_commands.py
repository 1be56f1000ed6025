"""Large values, and for each command whose time is not constant a call that does the most work on them."""

import json
import math
from dataclasses import dataclass

from harness import Error, encode, keypact

# A command has at most 1,048,576 arguments.
ARGUMENTS_MAX = 1_000_000
CHUNK = 10_000


def members(start, stop):
    return [f"m{i}" for i in range(start, stop)]


def flatten(items):
    return [word for item in items for word in item]


def shuffled(i, n):
    """A permutation of range(n), unless n is a multiple of this prime."""
    return i * 1_000_003 % n


def point(i):
    return i % 1000 / 100, i // 1000 % 1000 / 100, f"m{i}"


def chunked(head, n, item):
    for start in range(0, n, CHUNK):
        yield [*head, *flatten(map(item, range(start, min(start + CHUNK, n))))]


def expiring(key, n):
    for command in chunked([], n, lambda i: [f"m{i}", i]):
        yield ["HSETEX", key, "EX", 90_000, "FIELDS", len(command) // 2, *command]


def stream(key, n):
    yield from (["XADD", key, f"{i + 1}-0", "field", i] for i in range(n))
    yield ["XGROUP", "CREATE", key, "g", 0]


def pending(key, n):
    yield from stream(key, n)
    yield from (["XREADGROUP", "GROUP", "g", "c", "COUNT", CHUNK, "STREAMS", key, ">"] for _ in range(0, n, CHUNK))


def produced(key, n):
    """A stream that remembers n messages for a day."""
    yield ["XADD", key, "*", "field", 0]
    yield ["XCFGSET", key, "IDMP-DURATION", 86_400]
    yield from (["XADD", key, "IDMP", f"p{i // 100}", i, "*", "field", i] for i in range(n))


def crowd(key, n):
    yield ["XGROUP", "CREATE", key, "g", 0, "MKSTREAM"]
    yield from (["XGROUP", "CREATE", key, f"g{i}", 0] for i in range(n // 10 - 1))
    yield from (["XGROUP", "CREATECONSUMER", key, "g", f"c{i}"] for i in range(n // 10))


def bloom_filter(key, n):
    """A filter that has grown twice."""
    yield ["BF.RESERVE", key, 0.001, n // 4]
    yield from chunked(["BF.MADD", key], n, lambda i: [f"m{i}"])


# The commands that create each value with n elements. "keys" stands for n strings. Half of `set2` and `zset2` is shared.
VALUES = {
    "set": lambda key, n: chunked(["SADD", key], n, lambda i: [f"m{i}"]),
    "set2": lambda key, n: chunked(["SADD", key], n, lambda i: [f"m{i + n // 2}"]),
    "hash": lambda key, n: chunked(["HSET", key], n, lambda i: [f"m{i}", i]),
    "expiring": expiring,
    "zset": lambda key, n: chunked(["ZADD", key], n, lambda i: [shuffled(i, n), f"m{i}"]),
    "zset2": lambda key, n: chunked(["ZADD", key], n, lambda i: [i, f"m{i + n // 2}"]),
    "lex": lambda key, n: chunked(["ZADD", key], n, lambda i: [0, f"m{i}"]),
    "list": lambda key, n: chunked(["RPUSH", key], n, lambda i: [shuffled(i, n)]),
    "repeats": lambda key, n: chunked(["RPUSH", key], n, lambda i: [i % 2]),
    "geo": lambda key, n: chunked(["GEOADD", key], n, point),
    "stream": stream,
    "pending": pending,
    "produced": produced,
    "crowd": crowd,
    "text": lambda key, n: [["SET", key, b"\xff" * (8 * n)]],
    "phrase": lambda key, n: [["SET", key, "ab" * math.isqrt(n)]],
    "counter": lambda key, n: chunked(["PFADD", key], n, lambda i: [f"m{i}"]),
    "filter": bloom_filter,
    "document": lambda key, n: [["JSON.SET", key, "$", f"[{'1,' * n}2]"]],
    "dictionary": lambda key, n: (["FT.SUGADD", key, f"m{i}", shuffled(i, n) + 1] for i in range(n)),
    "keys": lambda _, n: chunked(["MSET"], n, lambda i: [f"key:{i}", i]),
}


def load(connection, name, n):
    """Creates a value."""
    send_all(connection, name, VALUES[name](name, n))


def send_all(connection, name, commands):
    """Sends the commands that create a value, with at most 1,000 in flight."""
    commands = iter(commands)
    while batch := [command for _, command in zip(range(1000), commands, strict=False)]:
        for some in [batch] if len(batch[0]) < 20 else [[command] for command in batch]:
            connection.socket.sendall(b"".join(encode(*command) for command in some))
            errors = [reply for reply in [connection.read() for _ in some] if isinstance(reply, Error)]
            assert not errors, f"loading {name}: {errors[0]}"


def read_size(connection):
    """Reads a reply. Returns an integer or a status itself, the bytes of a string, or the scalars in an array at any
    depth. For an array with errors it returns the last of them.

    Arrays are only counted: collecting millions of lists as garbage would stall the threads that measure latency.
    """
    if connection.input.peek(1)[:1] != b"*":
        reply = connection.read()
        return len(reply) if isinstance(reply, bytes) else reply
    remaining = int(connection.input.readline()[1:])
    if remaining <= 0:
        return None if remaining < 0 else 0
    read, scalars, error = connection.input.read, 0, None
    string_kind, array_kind, error_kind = b"$*-"
    for line in connection.input:
        kind = line[0]
        if kind == array_kind and (length := int(line[1:])) >= 0:
            remaining += length
        else:
            scalars += 1
            if kind == string_kind and (length := int(line[1:])) >= 0:
                read(length + 2)
            elif kind == error_kind:
                error = Error(line[1:-2].decode(errors="replace"))
        remaining -= 1
        if not remaining:
            return error or scalars
    raise ConnectionError("closed by the server")


@dataclass(frozen=True)
class AtLeast:
    least: int

    def __eq__(self, other):
        return isinstance(other, int) and other >= self.least


@dataclass
class Case:
    """`line` is split at spaces, and `...` in it stands for `more(connection)`. `before` and `after` surround it."""

    line: str
    expected: object
    more: object = None
    needs: tuple = ()
    before: tuple = ()
    after: tuple = ()
    # Gossip serves the command, but refuses its condition or its value.
    not_in_gossip: bool = False

    @property
    def values(self):
        return [name for name in VALUES if name in self.line.split()[1:] or name in self.needs]

    def words(self, connection):
        return flatten(self.more(connection) if word == "..." else [word] for word in self.line.split())


def command_table():
    return {row["name"]: row for row in json.loads(keypact("command-table").stdout)}


def row_of(table, case):
    words = case.line.lower().split()
    return table.get("|".join(words[:2])) or table[words[0]]


def json_cases(n, _):
    for_each = ["TYPE", "RESP", "STRLEN", "ARRLEN", "OBJLEN", "OBJKEYS", "TOGGLE", "DEBUG MEMORY"]
    return [
        *(Case(f"JSON.{name} document $[*]", n + 1) for name in for_each),
        *(Case(f"JSON.{name} document $[*] 3", "OK") for name in ["SET", "MSET", "MERGE"]),
        *(Case(f"JSON.{name} document $[1:]", n) for name in ["DEL", "FORGET", "CLEAR"]),
        *(Case(f"JSON.{name} document $[*] 2", 2 * n + 3) for name in ["NUMINCRBY", "NUMMULTBY", "NUMPOWBY"]),
        Case("JSON.GET document", 2 * n + 3),
        Case("JSON.MGET document new $", 2),
        Case('JSON.STRAPPEND document $[*] "x"', n + 1),
        Case("JSON.ARRAPPEND document . 3", n + 2),
        Case("JSON.ARRINSERT document . -1 3", n + 2),
        Case("JSON.ARRINDEX document . 2", n),
        Case("JSON.ARRPOP document $", 1),
        Case("JSON.ARRTRIM document . 1 -1", n),
    ]


def set_cases(n, many):
    half, both = n // 2, n + n // 2
    return [
        Case("SADD new ...", many, lambda _: members(0, many)),
        Case("SREM set ...", many, lambda _: members(0, many)),
        Case("SMISMEMBER set ...", many, lambda _: members(0, many)),
        Case("SMEMBERS set", n),
        Case(f"SPOP set {many // 2}", many // 2),
        Case(f"SRANDMEMBER set -{n}", n),
        Case(f"SSCAN set 0 COUNT {n}", AtLeast(min(n, 65_536))),
        Case("SUNION set set2", both),
        Case("SINTER set set2", half),
        Case("SDIFF set set2", half),
        Case("SINTERCARD 2 set set2", half),
        Case("SUNIONCARD 2 set set2", both),
        Case("SDIFFCARD 2 set set2", half),
        Case("SUNIONSTORE new set set2", both),
        Case("SINTERSTORE new set set2", half),
        Case("SDIFFSTORE new set set2", half),
        Case("SORT set ALPHA STORE new", n),
        Case("COPY set new", 1),
        Case("UNLINK set", 1),
        Case("DELEX set", 1),
    ]


def hash_cases(n, many):
    pairs = min(many, ARGUMENTS_MAX // 2)

    def fields(_):
        return flatten((f"m{i}", i) for i in range(pairs))

    def counted(_):
        return ["FIELDS", many, *members(0, many)]

    deadlines = "HEXPIRE expiring 99000,HPEXPIRE expiring 99000000,HEXPIREAT expiring 4000000000"
    deadlines += ",HPEXPIREAT expiring 4000000000000"
    others = [f"{name} expiring" for name in "HTTL HPTTL HEXPIRETIME HPEXPIRETIME HPERSIST HGETDEL".split()]
    return [
        Case("HSETEX new EX 90000 FIELDS ...", 1, lambda connection: [pairs, *fields(connection)]),
        *(Case(f"{head} ...", many, counted) for head in [*deadlines.split(","), *others, "HGETEX expiring EX 99000"]),
        Case("DUMP expiring", AtLeast(n), not_in_gossip=True),
        Case("HSET new ...", pairs, fields),
        Case("HMSET new ...", "OK", fields),
        Case("HMGET hash ...", many, lambda _: members(0, many)),
        Case("HDEL hash ...", many, lambda _: members(0, many)),
        Case("HGETALL hash", 2 * n),
        Case("HKEYS hash", n),
        Case("HVALS hash", n),
        Case(f"HRANDFIELD hash -{n} WITHVALUES", 2 * n),
        Case(f"HSCAN hash 0 COUNT {n}", AtLeast(min(n, 65_536))),
    ]


def sorted_set_cases(n, many):
    half, both, pairs = n // 2, n + n // 2, min(many, ARGUMENTS_MAX // 2)
    union = "ZUNIONSTORE new 2 zset zset2"
    return [
        Case("ZADD new ...", pairs, lambda _: flatten((shuffled(i, n), f"m{i}") for i in range(pairs))),
        Case("ZREM zset ...", many, lambda _: members(0, many)),
        Case("ZMSCORE zset ...", many, lambda _: members(0, many)),
        Case("ZRANGE zset 0 -1 WITHSCORES", 2 * n),
        Case("ZREVRANGE zset 0 -1", n),
        Case("ZRANGEBYSCORE zset -inf inf", n),
        Case("ZREVRANGEBYSCORE zset inf -inf", n),
        Case("ZRANGESTORE new zset 1 -1", n - 1),
        Case(f"ZREMRANGEBYRANK zset 1 {half}", half),
        Case(f"ZREMRANGEBYSCORE zset 1 {half}", half),
        Case(f"ZPOPMIN zset {half}", n),
        Case(f"ZPOPMAX zset {half}", n),
        Case(f"ZMPOP 1 zset MIN COUNT {half}", n + 1),
        Case(f"BZMPOP 0.1 1 zset MAX COUNT {half}", n + 1),
        Case(f"ZMOVE zset new MIN COUNT {half}", n),
        Case(f"ZRANDMEMBER zset -{n}", n),
        Case(f"ZSCAN zset 0 COUNT {n}", AtLeast(min(n, 65_536))),
        Case("DUMP zset", AtLeast(n)),
        Case("ZUNION 2 zset zset2", both),
        Case("ZINTER 2 zset zset2", half),
        Case("ZDIFF 2 zset zset2", half),
        Case("ZINTERCARD 2 zset zset2", half),
        Case(union, both),
        Case(f"{union} AGGREGATE COUNT", both),
        Case("ZINTERSTORE new 2 zset zset2", half),
        Case("ZDIFFSTORE new 2 zset zset2", half),
        Case("EXEC", 1, needs=("zset", "zset2"), before=("MULTI", union)),
        Case(f"ONCE ... {union}", both, lambda connection: [connection("INCR", "tokens")]),
        Case(f"EVAL return(redis.call(unpack(ARGV))) 3 new zset zset2 {union}", both),
        Case("EVAL_RO return(redis.call('ZRANGE',KEYS[1],0,-1)) 1 zset", n),
        Case("ZRANGEBYLEX lex - +", n),
        Case("ZREVRANGEBYLEX lex + -", n),
        Case("ZREMRANGEBYLEX lex (m0 +", n - 1),
    ]


def list_cases(n, many):
    def elements(_):
        return members(0, many)

    return [
        Case("LPUSH new ...", many, elements),
        Case("RPUSH new ...", many, elements),
        Case("LPUSHX list ...", n + many, elements),
        Case("RPUSHX list ...", n + many, elements),
        Case("LRANGE list 0 -1", n),
        Case(f"LPOP list {n}", n),
        Case(f"RPOP list {n}", n),
        Case(f"LMPOP 1 list LEFT COUNT {n}", n + 1),
        Case(f"BLMPOP 0.1 1 list RIGHT COUNT {n}", n + 1),
        Case(f"LMOVEM list new LEFT LEFT COUNT {n} OBO", n),
        Case("LTRIM list 0 0", "OK"),
        Case("LINSERT list BEFORE missing x", -1),
        Case("SORT list STORE new", n),
        Case("SORT_RO list", n),
        Case("RESTORE new 0 ...", "OK", lambda connection: [connection("DUMP", "list")], needs=("list",)),
        Case("MOVE list 0", 1, after=("SELECT 0", "DEL list", "SELECT 1")),
        Case("LPOS repeats 1 COUNT 0", n // 2),
        Case("LREM repeats 0 1", n // 2),
    ]


def stream_cases(n, many):
    def ids(_):
        return [f"{i + 1}-0" for i in range(many)]

    return [
        Case("XRANGE stream - +", 3 * n),
        Case("XREVRANGE stream + -", 3 * n),
        Case("XREAD STREAMS stream 0", 3 * n + 1),
        Case("XREADGROUP GROUP g c STREAMS stream >", 3 * n + 1),
        Case("XDEL stream ...", many, ids),
        Case("XTRIM stream MAXLEN 1", n - 1),
        Case(f"XADD stream MAXLEN 1 {n + 1}-0 field value", len(f"{n + 1}-0")),
        Case(f"XPENDING pending g - + {n}", 4 * n),
        Case(f"XAUTOCLAIM pending g other 0 0 COUNT {n}", 3 * n + 1),
        Case("XCLAIM pending g other 0 ... JUSTID", many, ids),
        Case("XACK pending g ...", many, ids),
        Case(f"XDELEX pending DELREF IDS {many} ...", many, ids),
        Case(f"XACKDEL pending g ACKED IDS {many} ...", many, ids),
        Case(f"XNACK pending g FAIL IDS {many} ...", many, ids),
        Case("XREADGROUP GROUP g other CLAIM 0 STREAMS pending >", 5 * n + 1),
        Case("XTRIM pending MAXLEN 1 DELREF", n - 1),
        Case("XTRIM pending MAXLEN 1 ACKED", 0),
        Case("XINFO STREAM pending FULL COUNT 0", AtLeast(10 * n)),
        Case("XGROUP DELCONSUMER pending g c", n),
        Case("XGROUP DESTROY pending g", 1),
        Case("XCFGSET produced IDMP-MAXSIZE 5", "OK"),
        Case("XINFO GROUPS crowd", 12 * (n // 10)),
        Case("XINFO CONSUMERS crowd g", AtLeast(6 * (n // 10))),
    ]


def geo_cases(n, many):
    triples = min(many, ARGUMENTS_MAX // 3)
    return [
        Case("GEOADD new ...", triples, lambda _: flatten(map(point, range(triples)))),
        Case("GEOPOS geo ...", 2 * many, lambda _: members(0, many)),
        Case("GEOHASH geo ...", many, lambda _: members(0, many)),
        Case("GEOSEARCH geo FROMLONLAT 5 5 BYRADIUS 5000 km ASC", n),
        Case("GEOSEARCH geo BYPOLYGON 4 -1 -1 11 -1 11 11 -1 11", n),
        Case("GEOSEARCHSTORE new geo FROMLONLAT 5 5 BYRADIUS 5000 km", n),
        Case("GEORADIUS geo 5 5 5000 km STORE new", n),
        Case("GEORADIUS_RO geo 5 5 5000 km", n),
        Case("GEORADIUSBYMEMBER geo m0 5000 km", n),
        Case("GEORADIUSBYMEMBER_RO geo m0 5000 km", n),
    ]


def filter_cases(n, many):
    def items(_):
        return members(n // 2, n // 2 + many)

    return [
        Case("BF.MADD new ...", many, items),
        Case(f"BF.INSERT new CAPACITY {n} ITEMS ...", many, items),
        Case("BF.MADD filter ...", many, items),
        Case("BF.MEXISTS filter ...", many, items),
        Case("BF.DEBUG filter", AtLeast(3)),
        Case("BF.ADD filter m0", 0),
        Case("BF.EXISTS filter m0", 1),
        Case("BF.LOADCHUNK filter ...", "OK", lambda connection: connection("BF.SCANDUMP", "filter", 1)),
        Case("DUMP filter", AtLeast(n), not_in_gossip=True),
    ]


def suggestion_cases(n, _):
    return [
        Case("FT.SUGGET dictionary m", 5),
        Case(f"FT.SUGGET dictionary mx FUZZY MAX {n}", n),
        Case("DUMP dictionary", AtLeast(n), not_in_gossip=True),
    ]


def string_cases(n, many):
    def operations(name, count, *value):
        return lambda _: flatten((name, "u8", 64 * i, *value) for i in range(count))

    return [
        Case("BITCOUNT text", 64 * n),
        Case("BITPOS text 0", 64 * n),
        Case("BITOP XOR new text text", 8 * n),
        Case("BITOP ONE new text text", 8 * n),
        Case("DIGEST text", 16),
        Case(f"DELEX text IFDNE {'0' * 16}", 1, not_in_gossip=True),
        Case("DELIFEQ text ...", 1, lambda _: [b"\xff" * (8 * n)]),
        Case("BITFIELD text ...", many // 4, operations("SET", many // 4, 1)),
        Case("BITFIELD_RO text ...", many // 3, operations("GET", many // 3)),
        Case("APPEND text ...", 12 * n, lambda _: [b"x" * (4 * n)]),
        Case("SETRANGE text 1 ...", 8 * n, lambda _: [b"x" * (4 * n)]),
        Case("SETBIT text 0 0", 1),
        Case("RENAME text new", "OK"),
        Case("RENAMENX text new", 1),
        Case("LCS phrase phrase", 2 * math.isqrt(n)),
        Case("PFADD new ...", 1, lambda _: members(0, many)),
        # Each key has 16,384 registers.
        Case("PFCOUNT ...", AtLeast(n * 9 // 10), lambda _: ["counter"] * (n // 100 + 1), needs=("counter",)),
        Case("PFMERGE new ...", "OK", lambda _: ["counter"] * (n // 100 + 1), needs=("counter",)),
    ]


def key_cases(n, many):
    pairs, needs = min(many, ARGUMENTS_MAX // 2), ("keys",)

    def keys(_):
        return [f"key:{i}" for i in range(many)]

    def strings(_):
        return flatten((f"key:{i}", i) for i in range(pairs))

    def new_strings(connection):
        prefix = connection("INCR", "tokens")
        return flatten((f"new:{prefix}:{i}", i) for i in range(pairs))

    return [
        Case("MGET ...", many, keys, needs),
        Case("EXISTS ...", many, keys, needs),
        Case("TOUCH ...", many, keys, needs),
        Case("KEYS key:*", n, needs=needs),
        Case(f"SCAN 0 MATCH key:* COUNT {n}", AtLeast(min(n, 65_536) // 2), needs=needs),
        Case(f"KEYRANGE big - + COUNT {n}", AtLeast(min(n, 1000)), needs=needs),
        Case("DBSIZE", AtLeast(n), needs=needs),
        Case("RANDOMKEY", AtLeast(3), needs=needs),
        Case("SWAPDB 1 2", "OK", needs=needs, after=("SWAPDB 1 2",)),
        Case("MSET ...", "OK", strings, needs),
        Case(f"MSETEX {pairs} ... EX 90000", 1, strings, needs),
        Case("DEL ...", many, keys, needs),
        Case("MSETNX ...", 1, new_strings, needs),
        Case("FLUSHDB", "OK", needs=needs),
        Case("FLUSHALL", "OK", needs=needs),
    ]


# No two families share a value.
FAMILIES = {
    "sets": set_cases,
    "hashes": hash_cases,
    "sorted-sets": sorted_set_cases,
    "lists": list_cases,
    "streams": stream_cases,
    "geo": geo_cases,
    "strings": string_cases,
    "filters": filter_cases,
    "json": json_cases,
    "suggestions": suggestion_cases,
    "keys": key_cases,
}


def cases(n, families=FAMILIES, arguments_max=ARGUMENTS_MAX):
    """The cases of some families for values of n elements, where n is even. Those that share a value are adjacent."""
    return flatten(FAMILIES[family](n, min(n, arguments_max)) for family in families)
