"""The cluster and the backups in tests/fixtures/format-3: what they hold, and how release 93ef05c wrote them.

To write them again, as root: KEYPACT_BIN=<the released binary> python release_fixtures_3.py

Run that binary through a script that preloads libfaketime, with FAKETIME=-5y and FAKETIME_DONT_FAKE_MONOTONIC=1.
A node shifts its deadlines if it finds entries from the future, so a fixture must be older than any tester's clock.
"""

import re
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path

import changing
import feeds
import release_fixtures_2
from changing import fields
from followed_backup import following
from harness import ROOT, wait_for
from network import Network
from release_fixtures import YEAR_2100_MS
from release_fixtures_2 import SIZES, check_rows, create_nodes, pack, running
from sample_data import run
from test_backup_encryption import IDENTITIES, RECIPIENTS

DIRECTORY = ROOT / "tests/fixtures/format-3"
BACKUPS = ["compressed", "recipient", "passphrase", "followed", "followed-recipient"]
REGIONS = ["us", "us", "eu", "ship"]
REGIONAL_OPTIONS = "HOME us SURVIVE zone READERS eu,ship"
KEYSPACES = {
    "chain": "REPLICATION chain PARTITIONS 2 FEED 1mb",
    "home": f"REPLICAS 2 {REGIONAL_OPTIONS} MAXSTALENESS 5000 FEED 1mb",
    "altered": "FEED 128kb",
    "events": "PARTITIONS 2 FEED 1mb",
    "gossip": "REPLICATION gossip PARTITIONS 2 MAXMEMORY 1gb EVICTION allkeys-lru",
    "one": "DATABASE 1 FEED 1mb",
    "two": "DATABASE 2 FEED 1mb",
}
CHANGE = "ALTER altered REPLICATION leader-follower ACKS 1 PARTITIONS 2"
BALLAST_MIB = 4
USER_RULES = "+@all -hexpire -debug"

# Sets of keys, each as a keyspace and an age. Without a feed, gossip is followed only up to the full backup.
ALL = [(keyspace, age) for age in SIZES for keyspace in ("plain", "chain", "home", "altered", "events", "gossip")]
EARLY = [(keyspace, age) for keyspace, age in ALL if age == "early"]
FOLLOWED = [each for each in ALL if each != ("gossip", "zlate")]
# The keys that tests write in addition, and check by themselves.
OTHER_KEYS = re.compile(rb"\w+:\d+-\d+|altered:ballast\d+|gossip:sold|starts")


def extract(name, directory):
    release_fixtures_2.extract(name, directory, DIRECTORY)


def events(age):
    """The changes of the transactions in `events`. All write one key, which fixes their order."""
    return [[f"set events:{age}:{n} {n:0400}", f"set events:last {age}{n}"] for n in range(min(SIZES[age], 60))]


def gossip_cases(k, items):
    scored = [word for n, item in enumerate(items) for word in (item, b"%d" % n)]
    edits = [f"LPUSH {k}:list gone", f"LPOP {k}:list", f"LINSERT {k}:list BEFORE last middle"]
    yield [("RPUSH", f"{k}:list", *items, "last"), *edits], f"LRANGE {k}:list 0 -1", [*items, b"middle", b"last"]
    yield [f"PEXPIREAT {k}:list {YEAR_2100_MS}"], f"PEXPIRETIME {k}:list", YEAR_2100_MS
    writes = [("ZADD", f"{k}:zset", 7, "gone", *scored[::-1]), f"ZREM {k}:zset gone", f"ZINCRBY {k}:zset -0.5 low"]
    yield writes, f"ZRANGE {k}:zset 0 -1 WITHSCORES", [b"low", b"-0.5", *scored]
    yield [f"INCRBYFLOAT {k}:float 0.25", f"INCRBYFLOAT {k}:float 1"], f"GET {k}:float", b"1.25"
    yield [f"PFADD {k}:hll a b c a"], f"PFCOUNT {k}:hll", 3


def logged_cases(k, items):
    names = range(len(items))
    pairs = [word for n, item in enumerate(items) for word in (n, item)]
    writes = [("HSET", f"{k}:fields", "expired", "v", *pairs), f"HPEXPIRE {k}:fields 1 FIELDS 1 expired"]
    yield writes, ("HMGET", f"{k}:fields", "expired", *names), [None, *items]
    writes = [("HPEXPIREAT", f"{k}:fields", YEAR_2100_MS, "FIELDS", len(names), *names)]
    writes += [f"HPERSIST {k}:fields FIELDS 1 0", f"HGETEX {k}:fields PXAT {YEAR_2100_MS + 1} FIELDS 1 1"]
    deadlines = [-1, YEAR_2100_MS + 1] + [YEAR_2100_MS] * (len(names) - 2)
    yield writes, ("HPEXPIRETIME", f"{k}:fields", "FIELDS", len(names), *names), deadlines
    yield [], f"HLEN {k}:fields", len(names)
    yield [f"SET {k}:if 1", f"SET {k}:if 2 IFEQ 1", f"DELEX {k}:if IFEQ 1"], f"GET {k}:if", b"2"
    writes = [f"XADD {k}:nack 1-1 f v", f"XGROUP CREATE {k}:nack g 0", f"XNACK {k}:nack g FAIL IDS 1 1-1 FORCE"]
    yield writes, f"XPENDING {k}:nack g - + 9", [[b"1-1", b"", -1, 0]]


def cases(keyspace, age):
    """Rows of writes, a read, and its reply, as in `release_fixtures_2`."""
    if keyspace == "events":
        for change, last in events(age):
            _, key, value = change.split()
            yield [("MSET", key, value, *last.split()[1:])], f"GET {key}", value.encode()
        return
    if keyspace in ("plain", "gossip"):
        yield from release_fixtures_2.cases(keyspace, age)
    items = [b"%060d" % n for n in range(SIZES[age])]
    yield from (gossip_cases if keyspace == "gossip" else logged_cases)(f"{keyspace}:{age}", items)


def place(nodes):
    for node, region in zip(nodes, REGIONS, strict=True):
        node.configure(region=region, edge=region == "ship")
    return nodes


def create(nodes):
    changing.run(nodes[0], "KEYSPACE ALTER default FEED 1mb")
    feeds.create(nodes[0], **KEYSPACES)
    changing.run(nodes[0], "SET swapped 1", "SWAPDB 1 2", database=1)
    changing.run(nodes[0], f"ACL SETUSER ada on >secret ~* {USER_RULES}")
    changing.wait_for_end(nodes[0])


def fill(node, age):
    """Writes the keys of one age. The named reader `search` is left before those in `events`."""
    reader = feeds.Reader.from_now([node], "events")
    assert node("FEED", "SAVE", "events", "search", reader.cursor) == "OK"
    with node.connect() as c:
        for keyspace, _ in EARLY:
            run(c, *(write for writes, _, _ in cases(keyspace, age) for write in writes))


def check_data(node, parts):
    """What a backup holds too. The node must have these sets of keys, and no others. Changes nothing."""
    rows = [row for part in parts for row in cases(*part)]
    last_change = events([age for keyspace, age in parts if keyspace == "events"][-1])[-1][1]
    rows.append(([], "GET events:last", last_change.split()[2].encode()))
    named = {word for _, read, _ in rows for word in (read.encode().split() if isinstance(read, str) else read)}
    with node.connect() as c:
        check_rows(c, rows)
        keys = [key for key in c("KEYS", "*") if not OTHER_KEYS.fullmatch(key)]
        assert [key for key in keys if not {key, key.decode("latin-1")} & named] == []
        assert run(c, "SELECT 1", "DBSIZE", "SELECT 2", "KEYS *", "GET swapped") == ["OK", 0, "OK", [b"swapped"], b"1"]
        assert fields(c("ACL", "GETUSER", "ada"))["commands"] == USER_RULES.encode()
    sizes = {name: 1 << 20 for name in ["default", *KEYSPACES]} | {"altered": 128 << 10, "gossip": 0}
    assert feeds.sizes(node) == sizes
    assert changing.has_policy(node, "home", "MAXSTALENESS 5000")
    assert changing.has_policy(node, "gossip", f"REPLICATION gossip MAXMEMORY {1 << 30} EVICTION allkeys-lru")


def check_cluster(nodes):
    """All that `create`, `fill` and the finished `CHANGE` leave behind. Changes nothing."""
    *_, distant, edge = nodes
    for node in (distant, edge):
        check_data(node, ALL)
    for cursor, ages in [("0", SIZES), ("@search", ["zlate"])]:
        found = feeds.Reader([distant], "events", cursor).lines()
        assert list(map(sorted, found)) == [sorted(changes) for age in ages for changes in events(age)]
    assert [fields(row)["name"] for row in distant("FEED", "READERS")] == [b"search"]
    assert changing.has_policy(distant, "altered", CHANGE.removeprefix("ALTER altered "))
    home = changing.policy(distant, "home")
    assert [home[option] for option in ("home", "survive", "readers")] == [b"us", b"zone", [b"eu", b"ship"]]
    [partition] = changing.layout(distant, "home")
    readers = {replica["node"]: replica["reader"] for replica in map(fields, partition["replicas"])}
    assert readers == {1: 0, 2: 0, 3: 1, 4: 1}
    held = [group["name"].split("/")[0] for group in edge.status()["groups"]]
    assert held.count("gossip") == 2 and "default" not in held, held


def wait_for_change(nodes):
    """Waits until the change that the release began has ended, and checks the keys that made it last."""
    wait_for(lambda: len(changing.groups(nodes[0], "altered")) == 2, "the switch", timeout=120)
    changing.wait_for_end(nodes[0])
    values = nodes[0]("MGET", *(f"altered:ballast{n}" for n in range(16 * BALLAST_MIB)))
    assert {value == b"b" * 65536 for value in values} == {True}


def key_flags(name, directory):
    """The flags that encrypt this backup, and those that decrypt it."""
    secret = directory / "secret"
    if "recipient" in name:
        secret.write_text(IDENTITIES[0])
        return ["--recipient", RECIPIENTS[0]], ["--identity", secret]
    if "passphrase" in name:
        secret.write_text("open sesame")
        return [["--passphrase-file", secret]] * 2
    return [], []


def fill_with_backups(nodes, directory):
    node, targets = nodes[0], directory / "backups"
    fill(node, "early")
    changing.wait_for_equal_replicas(node)
    assert [each("SAVE") for each in nodes] == ["OK"] * len(nodes)
    with ExitStack() as stack:
        flags = {name: key_flags(name, directory)[0] for name in BACKUPS if "followed" in name}
        followers = [stack.enter_context(following(node, targets / name, *flags[name])) for name in flags]
        fill(node, "zlate")
        for follower in followers:
            follower.stop()
    for reader in map(fields, node("FEED", "READERS")):
        if reader["name"] != b"search":
            assert node("FEED", "FORGET", reader["keyspaces"], reader["name"]) == 1
    assert node("INCRBY", "gossip:sold", 5) == 5
    changing.wait_for_equal_replicas(node)
    for name in BACKUPS:
        if name not in flags:
            node.cli("backup", targets / name, *key_flags(name, directory)[0])


def interrupt_change(core):
    """Kills the nodes when the new partitions have some of the keys."""

    def has_copied():
        return any(replica["keys"] for replica in core[0].status()["replicas"] if replica["group"] not in old)

    changing.add_ballast(core[0], "altered", BALLAST_MIB)
    logs, old = changing.Logs(core), {replica["group"] for replica in core[0].status()["replicas"]}
    assert changing.keyspace(core[0], CHANGE) == "OK"
    wait_for(has_copied, "the first copied keys")
    for node in core:
        node.pause()
    for node in core:
        node.kill()
    assert changing.SWITCHING not in logs.text(), "the copy was too fast; raise BALLAST_MIB"


def write(directory):
    with running(place(create_nodes(directory / "cluster", len(REGIONS)))) as nodes:
        *core, edge = nodes
        create(nodes)
        fill_with_backups(nodes, directory)
        wait_for(lambda: edge("GET", "gossip:sold") == b"5", "the edge's replica")
        interrupt_change(core)
        assert edge("INCRBY", "gossip:sold", 7) == 12
        assert edge.stop() == 0
    assert sum(f.stat().st_size > 10_000 for f in core[0].data.glob("checkpoint-*.snap")) >= 6
    for name in "cluster", "backups":
        pack(name, directory, DIRECTORY)


if __name__ == "__main__":
    DIRECTORY.mkdir(exist_ok=True)
    # The directories name fixed ports, which are free in a private namespace.
    with closing(Network()), tempfile.TemporaryDirectory() as scratch:
        write(Path(scratch))
