"""Data and definitions that need cluster version 5. `release_fixtures_5` stores them, and a rolling upgrade writes them.

Each is written twice: at the age `early` for checkpoints and full backups, and at `zlate` for logs and changes.
"""

import struct
from collections.abc import Iterator
from typing import Any

import changing
import feeds
from changing import fields
from harness import Connection, Error, Node
from release_fixtures import YEAR_2100_MS
from release_fixtures_2 import SIZES, TOKEN_SECONDS, check_rows
from release_fixtures_4 import compact
from sample_data import run

# The writes, a read, and its reply, as in `release_fixtures_2`.
Row = tuple[list[Any], Any, Any]

KEYSPACES = {
    "docs": "REPLICATION chain PARTITIONS 2 FEED 1mb",
    "cold": "STORAGE disk FEED 1mb",
    "words": "REPLICATION leader-follower ACKS 1 FEED 4kb",
    "three": "DATABASE 3 FEED 1mb",
}
# In `docs`, a command with several keys is often a transaction across partitions.
LOGGED = ["plain", "docs", "cold"]
# At this size, a collection of a disk keyspace has several runs.
BACKLOG_ITEMS = 400
VECTOR = "TYPE FLOAT32 DIM 32 DISTANCE_METRIC L2"
# Each age has an index of each of these. The second text is a query that finds only the document `one`.
INDEXES = {
    "filter": ("FILTER @n>1 SCHEMA n NUMERIC", "*"),
    "temporary": ("TEMPORARY 1000000000 SCHEMA tag TAG", "@tag:{red}"),
    "hints": ("INDEXALL ENABLE NOSCOREIDX PAYLOAD_FIELD payload SCHEMA n NUMERIC", "@n:[2 2]"),
    "language": ("LANGUAGE catalan SCHEMA text TEXT", "cantar"),
    "languages": ("LANGUAGE_FIELD language SCHEMA words TEXT", "北京"),
    "shapes": ("SCHEMA area GEOSHAPE FLAT", "@area:[WITHIN $area]"),
    "vamana": (f"SCHEMA text TEXT vector VECTOR SVS-VAMANA 6 {VECTOR}", "*=>[KNN 1 @vector $vector]"),
    "rerank": (f"SCHEMA vector VECTOR HNSW 8 {VECTOR} RERANK TRUE", "*=>[KNN 1 @vector $vector]"),
}
USER_RULES = "+@all -@dangerous -follower|attach +keyspace|refuse -ft.sugdel"
# The command that fails is logged too, and is counted in the header of the effects.
REFUSING_SCRIPT = "redis.call('set', KEYS[1], 'text') redis.pcall('incr', KEYS[1]) redis.call('append', KEYS[1], '!')"


def vector(number: float) -> bytes:
    return struct.pack("<32f", *[number] * 32)


def suggestion_cases(k: str, age: str) -> Iterator[Row]:
    texts = [b"text %060d" % n for n in range(SIZES[age])]
    writes: list[Any] = [("FT.SUGADD", f"{k}:sug", text, n + 1, "PAYLOAD", n) for n, text in enumerate(texts)]
    writes += [f"FT.SUGADD {k}:sug Thé 2", f"FT.SUGADD {k}:sug Thé 0.5 INCR", f"FT.SUGADD {k}:sug gone 1"]
    writes += [f"FT.SUGDEL {k}:sug gone", f"PEXPIREAT {k}:sug {YEAR_2100_MS}"]
    yield writes, f"PEXPIRETIME {k}:sug", YEAR_2100_MS
    ranked = [word for n, text in reversed(list(enumerate(texts))) for word in (text, b"%d" % n)]
    # `fill` restores a dump of the first key as the second.
    for key in (f"{k}:sug", f"{k}:sug:restored"):
        yield [], f"FT.SUGLEN {key}", len(texts) + 1
        yield [], f"FT.SUGGET {key} text MAX {len(texts)} WITHPAYLOADS", ranked
        # One character is missing, so the score is the weight divided by the root of 2.
        yield [], f"FT.SUGGET {key} th WITHSCORES", ["Thé".encode(), b"1.7677669525146484"]


def document_cases(k: str) -> Iterator[Row]:
    """Without the version 5 mark, each of these writes would leave another document."""
    rules = [
        ("[1,2]", "SET", "$[-9] 0", "[0,2]"),
        ('{"é":1}', "SET", r'$["\u00e9"] 2', '{"é":2}'),
        ('["Öl","x"]', "DEL", '$[?(@=~"(?i)öl")]', '["x"]'),
        ('{"a":1,"b":2,"c":3,"d":4}', "DEL", '$["b","a"]', '{"d":4,"c":3}'),
        ('{"a":1,"b":2}', "MERGE", '$ {"c":3,"a":null,"d":4,"b":5}', '{"c":3,"b":5,"d":4}'),
        ("[1]", "NUMINCRBY", "$[0,-1] 1", "[3]"),
        ("[[]]", "ARRAPPEND", "$[0,0] 1", "[[1,1]]"),
        ("0", "SET", "$ [0.3,null] FPHA BF16", "[0.30078125,null]"),
    ]
    for number, (before, command, arguments, after) in enumerate(rules):
        key = f"{k}:json{number}"
        yield [f"JSON.SET {key} $ {before}", f"JSON.{command} {key} {arguments}"], f"JSON.GET {key}", after.encode()
    writes = [f'JSON.SET {k}:json $ {{"a":[1]}}', f"JSON.MSET {k}:json $.a {{}} {k}:json $.a[0] 2 {k}:json $.b 3"]
    yield writes, f"JSON.GET {k}:json", compact({"a": {}, "b": 3})


def set_cases(k: str) -> Iterator[Row]:
    """The commands of sets and sorted sets that have the version 5 mark."""
    yield [f"SADD {k}:s 1 2 3"], f"SMEMBERS {k}:s", {b"1", b"2", b"3"}
    yield [f"SADD {k}:t 3 4"], f"SMEMBERS {k}:t", {b"3", b"4"}
    yield [f"ZADD {k}:y 1 a 2 b"], f"ZCARD {k}:y", 2
    yield [f"ZADD {k}:z 5 b 7 c"], f"ZCARD {k}:z", 2
    for name, members, scored in [("INTER", "3", "b 7"), ("UNION", "1 2 3 4", "a 1 b 7 c 7"), ("DIFF", "1 2", "a 1")]:
        yield [f"S{name}STORE {k}:s{name} {k}:s {k}:t"], f"SMEMBERS {k}:s{name}", set(members.encode().split())
        writes = [f"Z{name}STORE {k}:z{name} 2 {k}:y {k}:z"]
        yield writes, f"ZRANGE {k}:z{name} 0 -1 WITHSCORES", scored.encode().split()
    yield [f"ZRANGESTORE {k}:range {k}:z 1 1"], f"ZRANGE {k}:range 0 -1", [b"c"]
    yield [f"SORT {k}:s DESC STORE {k}:sorted"], f"LRANGE {k}:sorted 0 -1", [b"3", b"2", b"1"]
    yield [f"GEOADD {k}:geo 13 52 near 2 48 far"], f"ZCARD {k}:geo", 2
    yield [f"GEOSEARCHSTORE {k}:g1 {k}:geo FROMMEMBER near BYRADIUS 9 km"], f"ZRANGE {k}:g1 0 -1", [b"near"]
    yield [f"GEORADIUS {k}:geo 2 48 9 km STORE {k}:g2"], f"ZRANGE {k}:g2 0 -1", [b"far"]
    yield [f"GEORADIUSBYMEMBER {k}:geo far 9 km STORE {k}:g3"], f"ZRANGE {k}:g3 0 -1", [b"far"]


def marked_cases(k: str) -> Iterator[Row]:
    """The other writes that have the version 5 mark."""
    writes = [f"SET {k}:first v", f"RENAME {k}:first {k}:second", f"RENAMENX {k}:second {k}:third"]
    yield [*writes, f"COPY {k}:third {k}:copy"], f"MGET {k}:third {k}:copy", [b"v", b"v"]
    yield [f"SETRANGE {k}:text 2 ab"], f"GET {k}:text", b"\0\0ab"
    yield [f"SETBIT {k}:bits 7 1", f"BITFIELD {k}:bits SET u8 8 66"], f"GET {k}:bits", b"\x01B"
    yield [f"BITOP OR {k}:or {k}:bits {k}:text"], f"GET {k}:or", b"\x01Bab"
    yield [f"ONCE {k} EX {TOKEN_SECONDS} SETRANGE {k}:once 1 a"], f"GET {k}:once", b"\0a"
    writes = [f"BF.INSERT {k}:bloom CAPACITY 2 ERROR 0.0001 ITEMS a b c", f"BF.MADD {k}:bloom d e"]
    yield writes, f"BF.MEXISTS {k}:bloom a c e absent", [1, 1, 1, 0]
    writes = [f"HSET {k}:fields f v", f"HGETEX {k}:fields PXAT {YEAR_2100_MS} FIELDS 1 f"]
    yield writes, f"HPEXPIRETIME {k}:fields FIELDS 1 f", [YEAR_2100_MS]
    writes = [f"XADD {k}:x 1 f v", f"XADD {k}:x 2 f v", f"XGROUP CREATE {k}:x g 0"]
    writes += [f"XREADGROUP GROUP g c STREAMS {k}:x >", f"XCLAIM {k}:x g d 0 2"]
    yield writes, f"XPENDING {k}:x g", [2, b"1-0", b"2-0", [[b"c", b"1"], [b"d", b"1"]]]
    yield [("EVAL", REFUSING_SCRIPT, 1, f"{k}:script")], f"GET {k}:script", b"text!"


def backlog_cases(k: str) -> Iterator[Row]:
    """Each collection of a disk keyspace is changed at its ends or in its middle, after it has left memory."""
    items = [b"%0500d" % n for n in range(BACKLOG_ITEMS)]
    pairs = [word for n, item in enumerate(items) for word in (n, item)]
    writes = [("RPUSH", f"{k}:queue", *items), f"LPOP {k}:queue 10", f"RPUSH {k}:queue last"]
    yield writes, f"LRANGE {k}:queue 0 -1", [*items[10:], b"last"]
    entries = [[b"%d-1" % n, [b"f", item]] for n, item in enumerate(items)]
    writes = [("XADD", f"{k}:stream", entry_id, *words) for entry_id, words in entries]
    writes += [f"XTRIM {k}:stream MINID 10", f"XDEL {k}:stream 200-1"]
    yield writes, f"XRANGE {k}:stream - +", entries[10:200] + entries[201:]
    writes = [f"XGROUP CREATE {k}:stream g 0", f"XREADGROUP GROUP g c COUNT 3 STREAMS {k}:stream >"]
    yield [*writes, f"XACK {k}:stream g 10-1"], f"XPENDING {k}:stream g", [2, b"11-1", b"12-1", [[b"c", b"2"]]]
    writes = [("HSET", f"{k}:hash", *pairs), f"HDEL {k}:hash 0"]
    yield writes, ("HMGET", f"{k}:hash", *range(BACKLOG_ITEMS)), [None, *items[1:]]
    yield [("ZADD", f"{k}:ranks", *pairs), f"ZPOPMAX {k}:ranks"], f"ZRANGE {k}:ranks 0 -1", items[:-1]
    yield [("SADD", f"{k}:set", *items), ("SREM", f"{k}:set", items[0])], f"SMEMBERS {k}:set", set(items[1:])


def indexed_cases(k: str) -> Iterator[Row]:
    one = {"n": 2, "tag": "red", "text": "cantaven", "words": "明天去北京开会", "language": "chinese", "payload": "p"}
    one |= {"area": "POINT(1 1)"}
    two = {"n": 1, "tag": "blue", "text": "gat", "words": "cat", "area": "POINT(9 9)"}
    for name, document in [("one", one), ("two", two)]:
        pairs = [word for pair in document.items() for word in pair] + ["vector", vector(document["n"])]
        yield [("HSET", f"{k}:{name}", *pairs)], f"HLEN {k}:{name}", len(pairs) // 2


def cases(age: str) -> list[Row]:
    rows = [*backlog_cases(f"cold:{age}"), *indexed_cases(f"docs:{age}:indexed")]
    rows += suggestion_cases(f"words:{age}", age)
    for keyspace in LOGGED:
        k = f"{keyspace}:{age}"
        rows += [*suggestion_cases(k, "zlate"), *document_cases(k), *set_cases(k), *marked_cases(k)]
    # `fill` writes these.
    return [*rows, ([], f"MGET plain:{age}:exec docs:{age}:exec", [b"text", b"1"])]


def create(node: Node) -> None:
    changing.run(node, "KEYSPACE ALTER default FEED 1mb")
    feeds.create(node, **KEYSPACES)
    changing.wait_for_end(node)
    changing.run(node, "FEED SAVE words slow $")


def define(connection: Connection, age: str) -> None:
    """Adds the catalog's rows. The first run of a follower has all databases, and the second takes over database 0."""
    for name, (definition, _) in INDEXES.items():
        run(connection, f"FT.CREATE {age}-{name} PREFIX 1 docs:{age}:indexed: {definition}")
    run(connection, f"FT.ALIASADD {age} {age}-filter", f"FT.ALTER {age}-filter SCHEMA ADD area GEOSHAPE FLAT")
    run(connection, f"ACL SETUSER {age} on >secret ~* {USER_RULES}")
    run(connection, "FOLLOWER FENCE * 1 11" if age == "early" else "FOLLOWER FENCE 0 2 22")


def fill(node: Node, age: str) -> None:
    with node.connect() as c:
        define(c, age)
        run(c, *(write for writes, _, _ in cases(age) for write in writes))
        for keyspace in [*LOGGED, "words"]:
            key = f"{keyspace}:{age}:sug"
            assert c("RESTORE", f"{key}:restored", 0, c("DUMP", key)) == "OK"
        run(c, f"SET moved:{age} 1", f"MOVE moved:{age} 3")
        # A transaction across partitions continues after a refused write.
        run(c, "MULTI", f"SET plain:{age}:exec text", f"INCR plain:{age}:exec", f"INCR docs:{age}:exec")
        written, refused, counted = c("EXEC")
        assert (written, type(refused), counted) == ("OK", Error, 1)


def check_indexes(connection: Connection, age: str) -> None:
    one = f"docs:{age}:indexed:one".encode()
    parameters = ["PARAMS", 4, "area", "POLYGON((0 0,0 2,2 2,2 0,0 0))", "vector", vector(2)]
    for name, (_, query) in INDEXES.items():
        language = ["LANGUAGE", "catalan"] if name == "language" else []
        found = connection("FT.SEARCH", f"{age}-{name}", query, "NOCONTENT", *language, *parameters, "DIALECT", 2)
        assert found == [1, one], (name, found)
    assert connection("FT.SEARCH", age, INDEXES["shapes"][1], "NOCONTENT", *parameters, "DIALECT", 2) == [1, one]
    assert connection("FT.SEARCH", f"{age}-hints", "@n:[2 2]", "NOCONTENT", "WITHPAYLOADS") == [1, one, b"p"]
    assert sorted(connection("FT.TAGVALS", f"{age}-temporary", "tag")) == [b"blue", b"red"]
    hybrid = ["SEARCH", "cantaven", "VSIM", "@vector", "$vector", "LIMIT", 0, 1, "PARAMS", 2, "vector", vector(2)]
    [best] = fields(connection("FT.HYBRID", f"{age}-vamana", *hybrid))["results"]
    assert fields(best)["__key"] == one
    page, cursor = connection("FT.AGGREGATE", f"{age}-hints", "*", "SORTBY", 1, "@n", "WITHCURSOR", "COUNT", 1)
    rest, _ = connection("FT.CURSOR", "READ", f"{age}-hints", cursor, "COUNT", 9)
    assert page[1:] + rest[1:] == [[b"n", b"1"], [b"n", b"2"]]


def check_data(node: Node, ages: list[str]) -> None:
    """What a backup holds too. Under these ages, the node has no other keys or indexes. Changes nothing."""
    rows = [row for age in ages for row in cases(age)]
    named = {word for _, read, _ in rows for word in (read.split() if isinstance(read, str) else read)}
    with node.connect() as c:
        check_rows(c, rows)
        assert {key.decode() for age in SIZES for key in c("KEYS", f"*:{age}:*")} <= named
        assert set(map(feeds.text, c("FT._LIST"))) == {f"{age}-{name}" for age in ages for name in INDEXES}
        for age in ages:
            check_indexes(c, age)
            assert fields(c("ACL", "GETUSER", age))["commands"] == USER_RULES.encode()
            assert c("ACL", "DRYRUN", age, "FT.DROPINDEX", "any") != "OK"
        assert c("KEYS", "moved:*") == []
        assert set(run(c, "SELECT 3", "KEYS *")[1]) == {f"moved:{age}".encode() for age in ages}
    assert feeds.sizes(node).items() >= ({name: 1 << 20 for name in ["default", *KEYSPACES]} | {"words": 4096}).items()
    assert changing.has_policy(node, "docs", "REPLICATION chain PARTITIONS 2")
    assert changing.has_policy(node, "cold", "STORAGE disk")
    assert changing.has_policy(node, "words", "REPLICATION leader-follower")


def check_followers(node: Node) -> None:
    first, second = (fields(node("FOLLOWER", "ATTACH", database)) for database in (1, 0))
    assert (first["run"], second["run"]) == (1, 2)
    assert 0 < first["epoch"] < second["epoch"]
    assert "has taken over" in node("FOLLOWER", "FENCE", 0, 2, 11), "the run has another ticket"


def check_cluster(node: Node) -> None:
    """All that `create` and both calls of `fill` leave behind. Changes nothing."""
    check_data(node, list(SIZES))
    check_followers(node)
    # The changes exceed the feed's memory, so its named reader needs the files.
    changes = [change for transaction in feeds.Reader([node], "words", "@slow").drain() for change in transaction]
    for age in SIZES:
        key = f"words:{age}:sug"
        expected = ["ft.sugadd"] * (SIZES[age] + 3) + ["ft.sugdel", "pexpireat"]
        assert [change.operation for change in changes if change.key == key.encode()] == expected
