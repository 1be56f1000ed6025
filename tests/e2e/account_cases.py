"""A case for every command that can touch a stored value, and the reasons why the other commands need none.

These extend the cases of long_commands.py. A word such as `@database` stands for a property of the client's keyspace.
"""

import random
import re
from dataclasses import dataclass

import long_commands
from changing import pipeline
from harness import Error
from long_commands import AtLeast, Case, flatten
from memory_limit import MIB

NOISE = random.Random(1).randbytes(1 << 15).hex()
ELEMENT = re.compile(r"\(?m\d+|field")
LIBRARY = """#!lua name=cases
local function call(keys, words) return redis.call(unpack(words)) end
redis.register_function('call', call)
redis.register_function{function_name = 'read', callback = call, flags = {'no-writes'}}"""
CALL = "return(redis.call(unpack(ARGV)))"
SCHEMA = "PREFIX 1 doc: SCHEMA n NUMERIC SORTABLE tag TAG v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2"
# The arguments of one command, so that sixteen commands add less than one value to each keyspace.
ARGUMENT_BYTES_MAX = 4 * MIB


def documents(_, n):
    yield ["FT.CREATE", "@keyspace", *SCHEMA.split()]
    yield from (["HSET", f"doc:{i}", "n", i, "tag", f"t{i}", "v", f"{i % 100:04}", "body", f"m{i}"] for i in range(n))


VALUES = long_commands.VALUES | {
    "keys": lambda _, n: long_commands.chunked(["MSET"], n, lambda i: [f"key:{i}", f"m{i}"]),
    "documents": documents,
}
# These consist of many keys, so they cannot be restored from a copy.
SCATTERED = {"keys", "documents"}
# The elements of these can be padded to any size.
PADDED = SCATTERED | {"set", "set2", "hash", "expiring", "zset", "zset2", "lex", "list", "geo", "stream", "pending"}
# A member of these counts twice against `maxmemory`, so they have half as many.
SORTED = {"zset", "zset2", "lex", "geo"}
# These refuse keys in several partitions, alone or in a transaction.
IN_ONE_PARTITION = ("EVAL", "FCALL", "BLMOVE", "BRPOPLPUSH", "KEYS", "SCAN", "RANDOMKEY", "KEYRANGE")
# A disk keyspace keeps most of these on disk, unless their elements are short.
SPILLED = PADDED | {"text", "document"}


@dataclass(frozen=True)
class Sizes:
    """A padded value has `elements` of `element_bytes`, a string has `string_bytes`, and others `other_elements`."""

    elements: int
    element_bytes: int
    string_bytes: int
    other_elements: int

    def count(self, names):
        """The `n` of these values, and of a case that needs them."""
        if "text" in names:
            return self.string_bytes // 8
        if SORTED.intersection(names):
            return self.elements // 2
        return self.elements if PADDED.issuperset(names) else self.other_elements

    def arguments(self, n):
        return min(n, 20_000, ARGUMENT_BYTES_MAX // self.element_bytes) // 4 * 4

    def pad(self, words, names):
        """Lengthens the elements in a command about these values."""
        # The name of a field with a deadline stays in memory, so that hash has long values instead.
        if not PADDED.issuperset(names) or "expiring" in names:
            return words
        padding = "." + NOISE[: self.element_bytes - 8]
        return [word + padding if isinstance(word, str) and ELEMENT.fullmatch(word) else word for word in words]

    def pad_number(self, number):
        return str(number).zfill(self.element_bytes)

    def commands(self, name):
        """The commands that create a value."""
        for command in VALUES[name](name, self.count([name])):
            if name == "list":
                command[2:] = map(self.pad_number, command[2:])
            elif name == "expiring":
                command[7::2] = map(self.pad_number, command[7::2])
            yield self.pad(command, [name])


@dataclass(frozen=True)
class Fails:
    """Equals an error with this text, which is no refusal. The command may have to load its value to find it."""

    text: str

    def __eq__(self, other):
        return isinstance(other, Error) and self.text in other


@dataclass
class Excessive(Case):
    """It multiplies its input so much that it may be refused, however small the values are."""


@dataclass
class Standalone(Case):
    """It cannot be part of a transaction, or has one of its own."""


def values_of(case):
    return [name for name in VALUES if name in case.line.split()[1:] or name in case.needs]


def spans_partitions(case):
    """Whether it has several keys, and may have them in several partitions."""
    name, *words = case.line.split()
    keys = {word for word in words if word in VALUES or word == "new"} | set(case.needs)
    return (len(keys) > 1 or bool(keys & SCATTERED)) and not name.startswith(IN_ONE_PARTITION)


def string_cases(n, _):
    size = 8 * n

    def text(_):
        return [b"x" * size]

    return [
        *(Case(f"{name} text", size) for name in ["GET", "GETDEL", "STRLEN"]),
        *(Case(f"{name} text 0 -1", size) for name in ["GETRANGE", "SUBSTR"]),
        *(Case(f"{name} text", Fails("not an integer")) for name in ["INCR", "DECR", "INCREX"]),
        *(Case(f"{name} text 2", Fails("not an integer")) for name in ["INCRBY", "DECRBY"]),
        *(Case(f"{name} text 90000000 ...", "OK", text) for name in ["SETEX", "PSETEX"]),
        Case("INCRBYFLOAT text 2", Fails("not a valid float")),
        Case("GETEX text EX 90000", size),
        Case("GETBIT text 1", 1),
        Case("SET text ... GET", size, text),
        Case("GETSET text ...", size, text),
        Case("SETNX text ...", 0, text),
        Case("MGET text text text", 3),
        Case("COPY text new", 1),
        Case("DUMP text", AtLeast(1)),
        Excessive("SETBIT text 4294967295 1", 0),
    ]


def list_cases(n, _):
    element = AtLeast(1)
    return [
        Case("LLEN list", n),
        Case(f"LINDEX list {n // 2}", element),
        Case(f"LSET list {n // 2} m0", "OK"),
        Case("LMOVE list new LEFT RIGHT", element),
        Case("BLMOVE list new LEFT RIGHT 0", element),
        Case("RPOPLPUSH list new", element),
        Case("BRPOPLPUSH list new 0", element),
        Case("BLPOP list 0", 2),
        Case("BRPOP list 0", 2),
        Case("SORT list LIMIT 0 10", 10),
        Case("MOVE list @spare", 1),
        Case("TYPE list", "list"),
        Case("PERSIST list", 0),
        *(Case(f"{name} list 4000000000", 1) for name in ["EXPIRE", "PEXPIRE", "EXPIREAT"]),
        Case("PEXPIREAT list 4000000000000", 1),
        *(Case(f"{name} list", -1) for name in ["TTL", "PTTL", "EXPIRETIME", "PEXPIRETIME"]),
        *(Case(f"OBJECT {name} list", AtLeast(0)) for name in ["ENCODING", "REFCOUNT", "IDLETIME"]),
        Case("OBJECT FREQ list", Fails("LFU")),
        Case("MEMORY USAGE list SAMPLES 0", AtLeast(1)),
        Standalone("WATCH list", "OK"),
    ]


def set_cases(n, _):
    return [
        Case("SCARD set", n),
        Case("SISMEMBER set m1", 1),
        Case("SMOVE set set2 m1", 1),
        Excessive("SRANDMEMBER set -@excess", AtLeast(n)),
    ]


def hash_cases(n, many):
    def long_values(_):
        """The names of fields with deadlines stay in memory, so `Sizes.pad` lengthens the values instead."""
        return [many, *flatten((f"f{i}", f"m{i}") for i in range(many))]

    return [
        Case("HSETEX new EX 90000 FIELDS ...", 1, long_values),
        Case("HLEN hash", n),
        *(Case(f"{name} hash m1", 1) for name in ["HGET", "HSTRLEN", "HEXISTS"]),
        Case("HSETNX hash m1 2", 0),
        Case("HINCRBY hash m1 2", 3),
        Case("HINCRBYFLOAT hash m1 0.5", 3),
    ]


def sorted_set_cases(n, _):
    return [
        Case("ZCARD zset", n),
        Case("ZSCORE zset m0", 1),
        Case("ZRANK zset m0", 0),
        Case("ZREVRANK zset m0", n - 1),
        Case("ZCOUNT zset (0 inf", n - 1),
        Case("ZINCRBY zset 2 m0", 1),
        Case("BZPOPMIN zset 0", 3),
        Case("BZPOPMAX zset 0", 3),
        Case("ZLEXCOUNT lex (m0 +", n - 1),
    ]


def script_cases(n, _):
    def digest(connection):
        return [connection("SCRIPT", "LOAD", CALL)]

    read = "1 zset ZRANGE zset 0 -1"
    write = "1 zset ZPOPMIN zset"
    endless = "redis.call('DEL', KEYS[1]) local t = {} for i = 1, 1e9 do t[i] = string.rep('x', 1e6) .. i end"
    return [
        Case(f"EVALSHA_RO ... {read}", n, digest),
        Case(f"FCALL_RO read {read}", n),
        Case(f"EVALSHA ... {write} {n // 2}", n, digest),
        Case(f"FCALL call {write} {n // 2}", n),
        Case(f"EVAL {CALL} 1 new ZRANGE zset 0 -1", n),
        Excessive("EVAL ... 1 zset", None, lambda _: [endless]),
    ]


def stream_cases(n, _):
    return [
        Case("XLEN stream", n),
        Case(f"XSETID stream {n + 1}-0", "OK"),
        Case("XIDMPRECORD stream producer message 1-0", "OK"),
        Case("XGROUP CREATE pending other 0", "OK"),
        Case("XGROUP SETID pending g 0", "OK"),
        Case("XGROUP CREATECONSUMER pending g other", 1),
    ]


def geo_cases(*_):
    return [Case("GEODIST geo m0 m1", AtLeast(1))]


def filter_cases(n, _):
    return [
        Case(f"BF.RESERVE new 0.001 {n}", "OK"),
        Case("BF.CARD filter", AtLeast(n // 2)),
        Case("BF.INFO filter", 10),
        Case("BF.SCANDUMP filter 1", 2),
    ]


def suggestion_cases(n, _):
    return [
        Case("FT.SUGLEN dictionary", n),
        Case("FT.SUGADD dictionary other 1", n + 1),
        Case("FT.SUGDEL dictionary m1", 1),
    ]


def key_cases(n, _):
    needs = ("keys",)
    return [
        Case("MGET ...", n, lambda _: [f"key:{i}" for i in range(n)], needs),
        Standalone(f"KEYRANGE @keyspace - + COUNT {n}", AtLeast(min(n, 1000)), needs=needs),
        Standalone("SWAPDB @database @spare", "OK", needs=needs, after=("SWAPDB @database @spare",)),
    ]


def feed_cases(n, _):
    def cursor_before_a_copy(connection):
        cursor, _ = connection("FEED", "READ", connection.keyspace, "$")
        reply = connection("COPY", "zset", "new", "REPLACE")
        return [reply if isinstance(reply, Error) else cursor]

    def cursor_of_a_scan(connection):
        """The first pages are empty while the scan waits for the disk."""
        cursor, changes = 0, []
        while not changes:
            [[cursor, changes, _]] = pipeline(connection, [("FEED", "SCAN", connection.keyspace, cursor, "COUNT", 1)])
        return [cursor]

    needs = ("keys",)
    return [
        Standalone(f"FEED SCAN @keyspace ... COUNT {n}", AtLeast(2), cursor_of_a_scan, needs),
        Standalone(f"FEED READ @keyspace ... COUNT {n}", AtLeast(3), cursor_before_a_copy, ("zset",)),
        Case("GETDEL key:0", AtLeast(1), needs=needs),
        Case("RENAME zset new", "OK"),
        Case("ZREMRANGEBYSCORE zset (0 inf", n - 1),
        Case(f"ZPOPMIN zset {n // 2}", n),
    ]


def search_cases(n, _):
    page = min(n, 10_000)

    def cursor(connection):
        query = f"FT.AGGREGATE {connection.keyspace} * LOAD 1 body WITHCURSOR COUNT 1"
        reply = connection(*query.split())
        return [reply if isinstance(reply, Error) else reply[1]]

    lines = [
        ("FT.INFO @keyspace", AtLeast(10)),
        ("FT.TAGVALS @keyspace tag", n),
        (f"FT.SEARCH @keyspace * SORTBY n LIMIT 0 {page}", 9 * page + 1),
        ("FT.AGGREGATE @keyspace * LOAD 1 body SORTBY 2 @body DESC MAX 10", 21),
        ("FT.HYBRID @keyspace SEARCH * VSIM @v $v LOAD 1 @body PARAMS 2 v 0000", AtLeast(10)),
        (f"FT.CREATE second-@keyspace {SCHEMA}", "OK"),
        ("FT.ALTER @keyspace SCHEMA ADD missing TAG", "OK"),
        ("FT.DROPINDEX @keyspace DD", "OK"),
    ]
    return [
        *(Standalone(line, expected, needs=("documents",)) for line, expected in lines),
        Standalone(f"FT.CURSOR READ @keyspace ... COUNT {page}", AtLeast(4), cursor, ("documents",)),
    ]


ADDITIONS = {
    "sets": set_cases,
    "hashes": hash_cases,
    "sorted-sets": sorted_set_cases,
    "lists": list_cases,
    "streams": stream_cases,
    "geo": geo_cases,
    "strings": string_cases,
    "filters": filter_cases,
    "suggestions": suggestion_cases,
    "keys": key_cases,
    "scripts": script_cases,
    "feeds": feed_cases,
    "search": search_cases,
}
FAMILIES = list(long_commands.FAMILIES | ADDITIONS)
# In long_commands.py these name one particular keyspace or database, or would fill `maxmemory`.
REPLACED = ("MOVE ", "SWAPDB ", "KEYRANGE ", "HSETEX ")


def cases(family, sizes):
    """The cases of a family. Those that share their values are adjacent."""
    found = []
    for n in {sizes.count([name]) for name in VALUES}:
        inherited = long_commands.FAMILIES.get(family, lambda *_: [])(n, sizes.arguments(n))
        added = ADDITIONS.get(family, lambda *_: [])(n, sizes.arguments(n))
        candidates = [case for case in inherited if not case.line.startswith(REPLACED)] + added
        found += [case for case in candidates if sizes.count(values_of(case)) == n]
    return sorted(found, key=values_of)


# The commands that run outside the partitions and need no case. A name also stands for its subcommands.
WITHOUT_VALUES = {
    "It concerns only its connection.": """
        auth client discard echo hello multi ping quit readonly readwrite reset select session unwatch wait waitaof""",
    "It reports or configures the node, whose records have limits of their own.": """
        command commandlog config hotkeys info keypact lastsave latency memory metrics module monitor role slowlog time
        txn""",
    "It reads or changes the catalog, which holds no values.": """
        acl cluster function script sentinel topic follower ft._list ft._definitions ft.aliasadd ft.aliasupdate
        ft.aliasdel ft.explain ft.explaincli""",
    "It concerns messages, which count as the memory of clients (test_client_memory.py).": """
        publish spublish pubsub subscribe ssubscribe psubscribe unsubscribe sunsubscribe punsubscribe""",
    "It concerns only the position of a reader.": """
        feed|lag feed|save feed|forget feed|readers feed|info ft.cursor|del ft.cursor|gc""",
    "It controls background work, which moves values in pages (test_memory_figure.py).": """
        backup keyspace sync replconf save bgsave bgrewriteaof shutdown""",
}


def needs_no_case(table, name):
    if name.startswith("panic."):
        # Only the test binary has these.
        return True
    if table[name]["in_partition"]:
        return False
    is_container = any(other.startswith(f"{name}|") for other in table)
    listed = flatten(names.split() for names in WITHOUT_VALUES.values())
    return is_container or name.endswith("|help") or name in listed or name.split("|")[0] in listed
