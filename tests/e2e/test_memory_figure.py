"""Feeds, backups, scans and starts stay within the memory that the manual asks for, under a real limit."""

from contextlib import ExitStack

import pytest
from changing import keyspace
from feeds import Reader, call, create, flatten
from harness import encode, wait_for
from memory_limit import MIB, assert_within, documented_bytes

VALUE_BYTES = 32 << 10
KEYS_PER_MIB = MIB // VALUE_BYTES
USES = ("data", "indexes", "feeds", "logs", "clients", "jobs", "other")


def long(*values):
    return pytest.param(*values, marks=pytest.mark.long)


def value(version):
    return (b"<version %d>" % version).ljust(VALUE_BYTES, b".")


def write(node, mib, version=0):
    """Sets the first keys of `k`. It repeats the writes that have waited too long for a busy disk."""
    with node.connect(timeout=120) as connection:
        for batch in range(mib):
            numbers = range(batch * KEYS_PER_MIB, (batch + 1) * KEYS_PER_MIB)
            while numbers:
                connection.socket.sendall(b"".join(encode("SET", f"k:{n}", value(version)) for n in numbers))
                replies = {n: connection.read() for n in numbers}
                assert {reply.split()[0] for reply in replies.values()} <= {"OK", "TRYAGAIN"}, replies
                numbers = [n for n in numbers if replies[n] != "OK"]


def memory(node):
    with node.client() as client:
        return client.info("memory")


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("size", "change"), [long("64mb", None), long("8mb", None), long("64mb", "PARTITIONS 3")])
def test_feeds_larger_than_memory_keep_every_change_through_a_restart(limited_node, size, change):
    node, limit = limited_node(32)
    create(node, k=f"PARTITIONS 16 FEED {size}")
    reader = Reader.from_now([node], "k")
    assert node("FEED", "SAVE", "k", "slow", reader.cursor) == "OK"
    for version in range(40):
        write(node, 8, version)
    if change:
        assert keyspace(node, f"ALTER k {change}") == "OK"
        wait_for(lambda: node("KEYSPACE", "MOVES") == [], "the change", timeout=300)
    assert_within(limit)
    node.stop()
    node.start().wait_ready()
    versions = {}
    while changes := flatten(reader.read()):
        for change in changes:
            assert change.values == [value(versions.get(change.key, 0))]
            versions[change.key] = versions.get(change.key, 0) + 1
    assert list(versions.values()) == [40] * 8 * KEYS_PER_MIB
    assert_within(limit)
    assert keyspace(node, "DROP k") == "OK"
    wait_for(lambda: not list(node.data.glob("spill-*")), "the files to be deleted")


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "policy",
    [
        "PARTITIONS 4",
        long("PARTITIONS 128"),
        long("PARTITIONS 1 FEED 1gb"),
        long("PARTITIONS 4 REPLICATION chain"),
        long("PARTITIONS 4 REPLICATION leader-follower ACKS 0"),
    ],
)
def test_a_node_starts_with_less_memory_after_a_crash(node, memory_limit, policy):
    create(node, k=f"STORAGE disk {policy}")
    write(node, 380)
    node.kill()
    node.configure(maxmemory="32mb")
    limit = memory_limit(node, documented_bytes(32 * MIB))
    node.start().wait_ready()
    assert call([node], "DBSIZE") == 380 * KEYS_PER_MIB
    assert call([node], "GET", "k:0") == value(0)
    write(node, 1, version=1)
    assert_within(limit)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("policy", [long("PARTITIONS 2"), long("REPLICATION gossip"), long("STORAGE disk")])
def test_stalled_backups_keep_their_old_values_on_disk(limited_node, policy):
    node, limit = limited_node(96)
    create(node, k=policy)
    write(node, 84)
    with ExitStack() as stack:
        backups = [stack.enter_context(node.connect()) for _ in range(4)]
        pages = []
        for version, backup in enumerate(backups):
            assert isinstance(backup("BACKUP", "BEGIN", "keypact-backup-1"), list)
            write(node, 84, version + 1)
            # One page keeps each backup from timing out.
            first, *others = (earlier("BACKUP", "READ") for earlier in backups[: version + 1])
            assert all(isinstance(page, list) for page in others), others
            pages.append(first)
        pages += iter(lambda: backups[0]("BACKUP", "READ"), None)
    assert b"".join(page for _, page in pages).count(value(0)) == 84 * KEYS_PER_MIB
    assert_within(limit)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_stalled_scans_keep_their_old_values_on_disk(limited_node):
    node, limit = limited_node(64)
    create(node, k="FEED 1gb")
    cursors = {}
    counts = [0] * 8

    def read_pages(count):
        for version, cursor in list(cursors.items()):
            cursors[version], changes, is_done = call([node], "FEED", "SCAN", "k", cursor, "COUNT", count)
            assert all(change[2] == [value(version)] for change in changes)
            counts[version] += len(changes)
            if is_done:
                del cursors[version]

    for version in range(8):
        if version % 2:
            assert node("FLUSHALL") == "OK"
        write(node, 50, version)
        cursors[version] = "0"
        read_pages(1)
    while cursors:
        read_pages(100)
    assert counts == [50 * KEYS_PER_MIB] * 8
    assert_within(limit)


def test_the_uses_of_memory_add_up_to_the_process(limited_node):
    node, _ = limited_node(64)
    create(node, k="FEED 64mb")
    assert node("FT.CREATE", "names", "PREFIX", 1, "k:user", "SCHEMA", "name", "TEXT") == "OK"
    assert node("HSET", "k:user", "name", "Ada") == 1
    write(node, 4)
    with node.connect() as backup:
        assert isinstance(backup("BACKUP", "BEGIN", "keypact-backup-1"), list)
        write(node, 2, version=1)
        wait_for(lambda: memory(node)["memory_used_indexes"] > 0, "the index")
        figures = memory(node)
    uses = {name: figures[f"memory_used_{name}"] for name in USES}
    assert [uses[name] // MIB for name in ("data", "feeds", "jobs")] == [4, 6, 2], uses
    assert sum(uses.values()) == figures["used_memory_rss"]
    metrics = node.http("/metrics")[1]
    assert all(f'keypact_memory_used_bytes{{use="{name}"}}' in metrics for name in USES)
