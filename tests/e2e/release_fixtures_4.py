"""The cluster and the backups in tests/fixtures/format-4: what they hold, and how release cb0a1e9 wrote them.

To write them again, as root: KEYPACT_BIN=<the released binary> python release_fixtures_4.py

Set that binary's clock back, as `release_fixtures_3` describes. Keys of the age `early` are in checkpoints and full
backups, and those of `zlate` are in the log and in the followed backup's changes.
"""

import hashlib
import json
import tempfile
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import changing
import feeds
import release_fixtures_2
from changing import fields
from followed_backup import following
from harness import ROOT, wait_for
from network import Network
from release_fixtures_2 import SIZES, check_rows, create_nodes, pack, running
from sample_data import run
from test_gateways import gateway_of

DIRECTORY = ROOT / "tests/fixtures/format-4"
BACKUPS = ["full", "followed"]
KEYSPACES = {
    "docs": "REPLICATION chain PARTITIONS 2 RATE 1000000 FEED 1mb",
    "cold": "STORAGE disk FEED 1mb",
    "retained": "FEED 4kb",
    "large": "REPLICAS 1 FEED 1mb",
    "three": "DATABASE 3 FEED 1mb",
    "four": "DATABASE 4 FEED 1mb",
}
INDEXES = [
    "FT.CREATE documents ON JSON PREFIX 1 docs: SCHEMA $.n AS n NUMERIC SORTABLE $.age AS age TAG",
    "FT.ALTER documents SCHEMA ADD $.text AS text TEXT",
    "FT.ALIASADD current documents",
    "FT.CREATE hashes PREFIX 1 docs: SCHEMA title TEXT age TAG",
]
SCRIPT = b"return #'a\0b'"
LIBRARY = b"#!lua name=zero\nredis.register_function('zero', function() return #'a\0b' end)"
LARGE_VALUE = bytes(range(256)) * (17 << 12)


def extract(name, directory):
    release_fixtures_2.extract(name, directory, DIRECTORY)


def compact(value):
    return json.dumps(value, separators=",:", ensure_ascii=False).encode()


def document_cases(k, age):
    items = [{"id": n, "name": f"é{n:060}"} for n in range(SIZES[age])]
    document = {"n": 1, "age": age, "text": "running shoes", "items": items, "on": True, "gone": None, "list": [1, 2.5]}
    edits = [
        f"JSON.NUMINCRBY {k}:json $.n 6",
        f"JSON.TOGGLE {k}:json .on",
        f"JSON.DEL {k}:json $..gone",
        f"JSON.DEL {k}:json $.items[?(@.id==0)]",
        f'JSON.ARRAPPEND {k}:json $.list "a" 4',
        f'JSON.STRAPPEND {k}:json $.list[2] "b"',
        f"JSON.ARRINSERT {k}:json $.list 0 0",
        f"JSON.ARRTRIM {k}:json $.list 0 3",
        f'JSON.MERGE {k}:json $ {{"merged":{{"a":1}}}}',
    ]
    edited = document | {"n": 7, "items": items[1:], "on": False, "list": [0, 1, 2.5, "ab"], "merged": {"a": 1}}
    del edited["gone"]
    yield [("JSON.SET", f"{k}:json", "$", compact(document)), *edits], f"JSON.GET {k}:json", compact(edited)
    yield [f"JSON.MSET {k}:a $ 1 {k}:b $ [2]"], f"JSON.MGET {k}:a {k}:b $", [b"[1]", b"[[2]]"]
    yield [], f"JSON.GET {k}:b:restored", b"[2]"


def cases(keyspace, age):
    """Rows of writes, a read, and its reply, as in `release_fixtures_2`. `fill` adds the restored keys."""
    k = f"{keyspace}:{age}"
    yield from document_cases(k, age)
    items = range(SIZES[age])
    members = [1] * len(items) + [0]
    writes = [f"BF.RESERVE {k}:bloom 0.0001 2 EXPANSION 4", ("BF.MADD", f"{k}:bloom", *items)]
    yield writes, ("BF.MEXISTS", f"{k}:bloom", *items, "absent"), members
    yield [], ("BF.MEXISTS", f"{k}:bloom:restored", *items, "absent"), members
    yield [f"PFADD {k}:hll a b", f"PFADD {k}:hll c", f"PFADD {k}:hll d a"], f"PFCOUNT {k}:hll", 4
    yield [f"HSET {k}:hash title walking age {age}"], f"HGET {k}:hash title", b"walking"
    yield [f"ZADD {k}:from 2 m", f"ZMOVE {k}:from {k}:to MIN"], f"ZSCORE {k}:to m", b"2"
    writes = [f"RPUSH {k}:queue a b c", f"LMOVEM {k}:queue {k}:taken LEFT RIGHT COUNT 2 BULK"]
    yield writes, f"LRANGE {k}:taken 0 -1", [b"a", b"b"]


def retained_changes(age):
    """They exceed the feed's memory, so its named reader needs the files."""
    return [f"set retained:{age}:{n} {n:0900}" for n in range(20)]


def create(node):
    changing.run(node, "KEYSPACE ALTER default FEED 1mb")
    feeds.create(node, **KEYSPACES)
    changing.run(node, *INDEXES, ("SCRIPT", "LOAD", SCRIPT), ("FUNCTION", "LOAD", LIBRARY))
    changing.run(node, "SET swapped 1", "SWAPDB 3 4", database=3)
    changing.run(node, "ACL SETUSER shop on >secret ~* +@all -@dangerous -zmove rate=5000 db=0,4")
    with node.connect() as c:
        run(c, "AUTH shop secret", "FEED SAVE retained slow $")
    changing.wait_for_end(node)


def fill(node, age):
    with node.connect() as c:
        for keyspace in ("docs", "cold"):
            run(c, *(write for writes, _, _ in cases(keyspace, age) for write in writes))
            for key in (f"{keyspace}:{age}:b", f"{keyspace}:{age}:bloom"):
                assert c("RESTORE", f"{key}:restored", 0, c("DUMP", key)) == "OK"
        run(c, *retained_changes(age))


def check_data(node):
    """What a backup holds too, except the large values. Changes nothing."""
    with node.connect() as c:
        for age in SIZES:
            check_rows(c, [*cases("docs", age), *cases("cold", age)])
            for _, key, value in map(str.split, retained_changes(age)):
                assert c("GET", key) == value.encode()
            for index, query, key in [("current", "@n:[7 7] @text:run", "json"), ("hashes", "walk", "hash")]:
                found = c("FT.SEARCH", index, f"@age:{{{age}}} {query}", "NOCONTENT")
                assert found == [1, f"docs:{age}:{key}".encode()]
        assert c("FT.SEARCH", "hashes", "*", "LIMIT", 0, 0) == [len(SIZES)]
        assert run(c, f"EVALSHA {hashlib.sha1(SCRIPT).hexdigest()} 1 k", "FCALL zero 1 k") == [3, 3]
        [rules] = [line.split() for line in c("ACL", "LIST") if line.startswith(b"user shop ")]
        assert {b"-@dangerous", b"-zmove", b"rate=5000", b"db=0,4"} <= set(rules)
        assert c("ACL", "DRYRUN", "shop", "FT.DROPINDEX", "hashes") == "OK", "a stored user keeps its rights"
        assert run(c, "SELECT 3", "DBSIZE", "SELECT 4", "GET swapped") == ["OK", 0, "OK", b"1"]
    assert changing.has_policy(node, "docs", "REPLICATION chain RATE 1000000")
    assert changing.has_policy(node, "cold", "STORAGE disk")


def has_large_value(node, age):
    return node("GET", f"large:{age}") == LARGE_VALUE


def check_cluster(node):
    """All that `create` and `fill` leave behind. Changes nothing."""
    check_data(node)
    found = feeds.Reader([node], "retained", "@slow").lines()
    assert found == [[change] for age in SIZES for change in retained_changes(age)]
    assert [row["user"] for row in feeds.follower_readers(node) if row["name"] == b"slow"] == [b"shop"]


def fill_with_backups(nodes, gateway, targets):
    """The gateway forwards every write, so that the partitions store its stream."""
    fill(gateway, "early")
    assert gateway("SET", "large:early", LARGE_VALUE) == "OK"
    changing.wait_for_equal_replicas(nodes[0])
    assert [node("SAVE") for node in nodes] == ["OK"] * len(nodes)
    with following(nodes[0], targets / "followed") as follower:
        fill(gateway, "zlate")
        follower.stop()
    for reader in map(fields, gateway("FEED", "READERS")):
        if reader["name"] != b"slow":
            assert gateway("FEED", "FORGET", reader["keyspaces"], reader["name"]) == 1
    nodes[0].cli("backup", targets / "full")
    assert gateway("SET", "large:zlate", LARGE_VALUE) == "OK"
    changing.wait_for_equal_replicas(nodes[0])


def interrupt_drop(nodes):
    """Kills the nodes while a dropped keyspace waits for its named reader."""
    feeds.create(nodes[0], closed="FEED 4kb")
    changing.run(nodes[0], "FEED SAVE closed late $", "SET closed:k 1")
    with nodes[0].connect() as c:
        c.send("KEYSPACE", "DROP", "closed")
        wait_for(lambda: all(changing.policy(node, "closed")["state"] != b"active" for node in nodes), "the drop")
        for node in nodes:
            node.kill()


def write(directory):
    nodes = create_nodes(directory / "cluster", 3)
    for node in nodes:
        node.configure(checkpoint_after_bytes=64 << 20)
        node.env = {"KEYPACT_RESIDENT_VALUE_BYTES": "0"}
    with running(nodes), gateway_of(SimpleNamespace(nodes=nodes), directory / "gateway") as gateway:
        create(nodes[0])
        fill_with_backups(nodes, gateway.wait_ready(), directory / "backups")
        check_cluster(nodes[0])
        interrupt_drop(nodes)
    # The node with the large values has checkpointed again, so the others' replay is compared with the release's result.
    checkpoints = [b"".join(path.read_bytes() for path in node.data.glob("checkpoint-*.snap")) for node in nodes]
    assert all(b"docs:early:json" in stored for stored in checkpoints)
    assert {b"docs:zlate:json" in stored for stored in checkpoints} == {False, True}
    assert all(list(node.data.glob("feed-*.seg")) for node in nodes)
    for name in "cluster", "backups":
        pack(name, directory, DIRECTORY)


if __name__ == "__main__":
    DIRECTORY.mkdir(exist_ok=True)
    # The directories name fixed ports, which are free in a private namespace.
    with closing(Network()), tempfile.TemporaryDirectory() as scratch:
        write(Path(scratch))
