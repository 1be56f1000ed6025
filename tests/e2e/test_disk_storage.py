"""Keyspaces with `STORAGE disk` hold more data than memory, and freed memory returns to the system."""

import hashlib
import json
import random
from pathlib import Path

import feeds
import pytest
from changing import (
    alter,
    assert_holds,
    contents,
    fields,
    fill,
    has_policy,
    keyspace,
    pipeline,
    run,
    wait_for_equal_replicas,
)
from followed_backup import following
from harness import Error, keypact, wait_for
from memory_limit import documented_bytes
from observing import flip, info, memory_mib, metric
from reference_servers import reference_server
from test_resends import PATIENT

NO_MEMORY = {"KEYPACT_RESIDENT_VALUE_BYTES": "0"}
# The command that stores a value of each type, and the one that reads it.
TYPES = [
    (["SET"], ["GET"]),
    (["HSET", "f"], ["HGET", "f"]),
    (["RPUSH"], ["LINDEX", 0]),
    (["SADD"], ["SRANDMEMBER"]),
    (["ZADD", 1], ["ZRANDMEMBER"]),
]


def value(n, size=4096):
    return hashlib.shake_128(b"%d" % n).digest(size)


def command(n, is_read, size):
    name, *rest = TYPES[n % len(TYPES)][is_read]
    return [name, f"d:{n}", *rest] + ([] if is_read else [value(n, size)])


def write(connection, numbers, size=4096):
    for at in range(0, len(numbers), 200):
        pipeline(connection, [command(n, False, size) for n in numbers[at : at + 200]])


def check(node, numbers, size=4096):
    with node.connect(timeout=60) as connection:
        for at in range(0, len(numbers), 200):
            batch = numbers[at : at + 200]
            replies = pipeline(connection, [command(n, True, size) for n in batch])
            assert [n for n, reply in zip(batch, replies, strict=True) if reply != value(n, size)] == []


def wait_until_cold(nodes, count):
    wait_for(lambda: all(int(info(node)["storage_cold_keys"]) >= count for node in nodes), "values on disk")


@pytest.mark.parametrize(
    "replication",
    ["raft", pytest.param("chain", marks=pytest.mark.long), pytest.param("leader-follower", marks=pytest.mark.long)],
)
def test_every_type_is_served_from_disk_and_returns_to_memory(make_cluster, replication):
    cluster = make_cluster(env=NO_MEMORY)
    node = cluster.nodes[0]
    assert keyspace(node, f"CREATE d REPLICATION {replication}") == "OK"
    fill(node, "d:")
    run(node, "RPUSH d:{q}a x y", "SET d:{q}n 5", "SET d:{q}wx 2", "SET d:{q}wy 1", "SET d:from 7")
    expected = contents(node, "d:")
    node.cli("keyspace", "alter", "d", "--storage", "disk")
    wait_until_cold(cluster.nodes, 10)
    assert_holds(cluster.nodes, expected, "d:")
    assert node("SORT_RO", "d:{q}a", "BY", "d:{q}w*") == [b"y", b"x"]
    assert node("EVAL", "return redis.call('incr', KEYS[1]) + redis.call('get', 'd:{q}wx')", 1, "d:{q}n") == 8
    assert node("BLMOVE", "d:{q}a", "d:{q}b", "LEFT", "LEFT", 1) == b"x"
    assert run(node, "MULTI", "RENAME d:from elsewhere", "INCR d:{q}n", "EXEC", "GET elsewhere")[-2:] == [
        ["OK", 7],
        b"7",
    ]
    wait_for_equal_replicas(node)

    expected = contents(node, "d:")
    node.cli("keyspace", "alter", "d", "--storage", "memory")
    assert has_policy(node, "d", "STORAGE memory") and keyspace(node, "MOVES") == []
    assert_holds(cluster.nodes, expected, "d:")
    wait_for(lambda: not list(cluster.directory.glob("*/data/spill-*")), "the files to be deleted")


def test_the_costs_and_figures_are_shown(make_cluster):
    node = make_cluster(1, env=NO_MEMORY).nodes[0]
    assert "gossip cannot use STORAGE disk" in keyspace(node, "CREATE d REPLICATION gossip STORAGE disk")
    assert "memory, disk" in keyspace(node, "CREATE d STORAGE tape")
    assert keyspace(node, "CREATE d") == "OK"
    assert "No read waits for a value on disk" in str(keyspace(node, "ALTER d STORAGE disk DRYRUN"))
    assert keyspace(node, "ALTER d STORAGE disk") == "OK"
    assert b"move to disk" in fields(keyspace(node, "CONTRACT d"))["memory"]
    # The figures are those of values that leave whole. With NO_MEMORY, larger collections leave in runs.
    size = 256
    with node.connect() as connection:
        write(connection, range(100), size)
    wait_until_cold([node], 100)
    check(node, range(100), size)
    wait_until_cold([node], 100)
    shown = json.loads(node.cli("keyspace", "info", "d", "--json").stdout)
    assert shown["storage"] == "disk" and shown["cold_keys"] == 100 and shown["miss_latency_us"] > 0
    assert shown["resident_bytes"] < 100 * 80 and shown["bytes"] > 100 * size and float(shown["hit_rate"]) == 0.5
    assert info(node)["storage_hit_rate"] == "0.5000"
    assert metric(node, "storage_misses_total") == metric(node, "storage_miss_seconds_count") == 100
    assert metric(node, "spill_file_bytes") > 100 * size


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("limit_mib", [8, 128])
def test_eight_times_the_memory_survives_snapshots_restarts_changes_and_backups(make_cluster, tmp_path, limit_mib):
    settings = {"maxmemory": f"{limit_mib}mb", "maxmemory_policy": "allkeys-lru", **PATIENT}
    cluster, numbers = make_cluster(checkpoint_after_bytes=limit_mib << 18, **settings), range(8 * limit_mib * 256)
    first, second, absent = cluster.nodes
    sample = random.Random(1).sample(numbers, 2000)

    def assert_within_bound(nodes, when):
        print(when, peaks := [memory_mib(node) for node in nodes])
        assert max(peaks) <= 1.5 * limit_mib + 256, when
        wait_for(lambda: all(int(info(node)["used_memory"]) <= limit_mib << 20 for node in nodes), "spills")

    assert keyspace(first, "CREATE d PARTITIONS 2 STORAGE disk FEED 1mb") == "OK"
    assert first("SET", "in-memory", "kept") == "OK"
    absent.stop()
    with first.connect(timeout=60) as connection:
        write(connection, numbers)
    assert_within_bound([first, second], "written")
    absent.start()
    wait_for(lambda: int(info(absent)["storage_stored_bytes"]) >= 8 * limit_mib << 20, "snapshots", timeout=120)
    assert "installed a snapshot" in absent.log()
    second.kill()
    second.start().wait_ready()
    wait_for_equal_replicas(first)
    check(second, sample)
    assert_within_bound(cluster.nodes, "restarted")

    assert "does not fit in memory" in keyspace(first, "ALTER d STORAGE memory")
    total = "local n = 0 for i = 0, ARGV[1] - 1, 5 do n = n + #redis.call('get', 'd:' .. i) end return n"
    alter(first, "d", "REPLICATION chain PARTITIONS 1")
    assert first("EVAL", total, 1, "d:0", len(numbers)) == 4096 * len(numbers[::5])
    assert_within_bound(cluster.nodes, "altered")
    counts = []
    feeds.scan([first], "d", lambda changes: counts.append(len(changes)), "COUNT", 1000)
    assert sum(counts) == len(numbers)
    first.cli("backup", tmp_path / "backup", "--rate", 0)
    assert_within_bound(cluster.nodes, "copied")
    assert first("GET", "in-memory") == b"kept" and first("DBSIZE") == len(numbers) + 1

    restored = make_cluster(1, **settings).nodes[0]
    restored.cli("restore", tmp_path / "backup")
    check(restored, numbers)
    assert_within_bound([restored], "restored")


def test_an_import_is_larger_than_memory(make_cluster, tmp_path):
    node, numbers = make_cluster(1, maxmemory="4mb").nodes[0], range(8192)
    assert keyspace(node, "ALTER default STORAGE disk") == "OK"
    with reference_server("valkey", tmp_path) as source:
        write(source, numbers)
        assert source("SAVE") == "OK"
    node.cli("import", tmp_path / "dump.rdb")
    check(node, numbers)


def test_a_lone_survivor_recovers_more_than_its_memory(make_cluster):
    cluster, numbers = make_cluster(maxmemory="2mb", checkpoint_after_bytes=1 << 20, **PATIENT), range(4096)
    survivor = cluster.nodes[0]
    assert keyspace(survivor, "ALTER default STORAGE disk") == "OK"
    with survivor.connect(timeout=60) as connection:
        write(connection, numbers)
        # A replica applies a committed entry before its own log has it.
        assert connection("WAITAOF", 1, 2, 0) == [1, 2]
    wait_for_equal_replicas(survivor)
    for node in cluster.nodes:
        node.kill()
    keypact("recover", "--yes", "--config", survivor.config)
    check(survivor.start().wait_ready(), numbers)


def test_a_damaged_spill_file_loses_nothing(make_cluster):
    node = make_cluster(1, env=NO_MEMORY).nodes[0]
    assert keyspace(node, "CREATE d STORAGE disk") == "OK"
    assert node("SET", "d:0", value(0)) == "OK"
    wait_until_cold([node], 1)
    [path] = node.data.glob("spill-*")
    flip(path, 100)
    with pytest.raises(OSError):
        node("GET", "d:0")
    assert node.wait_ready()("GET", "d:0") == value(0)
    assert "the checksum is wrong" in node.log() and not path.exists()


@pytest.mark.long
@pytest.mark.timeout(900)
def test_nine_nodes_with_one_down_a_wrong_clock_and_a_followed_backup(make_cluster, tmp_path):
    cluster = make_cluster(9, start=False, maxmemory="8mb", scrub_interval_ms=100, **PATIENT)
    first, skewed, absent = cluster.nodes[0], cluster.nodes[1], cluster.nodes[8]
    [library] = Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
    skewed.env = {"LD_PRELOAD": str(library), "FAKETIME": "-10", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    cluster.start()
    assert keyspace(first, "CREATE d PARTITIONS 9 STORAGE disk") == "OK"
    assert first("ACL", "SETUSER", "app", "on", ">secret", "~d:*", "+@write") == "OK"
    large = random.Random(1).randbytes(20 << 20)
    with skewed.connect(timeout=60) as connection:
        wait_for(lambda: connection("AUTH", "app", "secret") == "OK", "the user")
        absent.kill()
        write(connection, range(30_000))
        assert isinstance(connection("SET", "other", large), Error)
        absent.start().wait_ready()
        with following(first, tmp_path / "backup", "--enable-feed") as backup:
            assert keyspace(first, "ALTER d REPLICATION chain") == "OK"
            write(connection, range(30_000, 50_000))
            assert connection("SET", "d:large", large) == "OK"
            wait_for(lambda: keyspace(first, "MOVES") == [], "the change to end", timeout=300)
            backup.stop()
    assert fields(keyspace(first, "INFO d"))["replication"] == b"chain"
    wait_for_equal_replicas(first)
    assert sum(metric(node, "files_repaired_total") + metric(node, "files_damaged") for node in cluster.nodes) == 0
    restored = make_cluster(1, maxmemory="32mb").nodes[0]
    restored.cli("restore", tmp_path / "backup")
    for node in first, restored:
        check(node, range(50_000))
        assert hash(node("GET", "d:large")) == hash(large)


def test_memory_returns_after_scattered_deletes(node):
    count = 200_000
    with node.connect() as connection:
        for at in range(0, count, 2000):
            pipeline(connection, [f"SETRANGE k{n} 1400 v" for n in range(at, at + 2000)])
        full = memory_mib(node, "VmRSS")
        pipeline(
            connection, [["DEL", *(f"k{n}" for n in range(at, at + 500) if n % 10)] for at in range(0, count, 500)]
        )
    wait_for(lambda: memory_mib(node, "VmRSS") < full - 180, "defragmentation")
    assert node("DBSIZE") == count // 10 and node("GET", "k10") == bytes(1400) + b"v"


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("limit_mib", [64, 1024])
def test_a_gossip_repair_does_not_hold_a_partition_twice(make_cluster, memory_limit, limit_mib):
    cluster, count = make_cluster(maxmemory=f"{limit_mib}mb", **PATIENT), limit_mib * 200
    first, second, absent = cluster.nodes
    assert keyspace(first, "CREATE g REPLICATION gossip") == "OK"

    def rewrite(node, version):
        with node.connect(timeout=60) as connection:
            for at in range(0, count, 200):
                pipeline(connection, [["SET", f"g:{n}", value(n + version)] for n in range(at, at + 200)])

    # A repair goes by writer, so the new values arrive before the removal of the old ones.
    rewrite(second, 0)
    wait_for_equal_replicas(first)
    absent.stop()
    rewrite(first, 1)
    absent.start().wait_ready()
    assert absent("SET", "g:meanwhile", 1) == "OK"

    def is_repaired():
        found = absent("MGET", "g:0", f"g:{count - 1}")
        assert found in ([value(0), value(count - 1)], [value(1), value(count)])
        return found[0] == value(1)

    wait_for(is_repaired, "the repair", timeout=300)
    print(peak := memory_mib(absent))
    assert "goes to disk first" in absent.log() and peak <= 1.5 * limit_mib + 256
    wait_for(lambda: not list(absent.data.glob("spill-*")), "the file to be deleted")
    absent.kill()
    memory_limit(absent, documented_bytes(limit_mib << 20))
    absent.start().wait_ready()
    wait_for_equal_replicas(first)
    assert is_repaired() and first("DBSIZE") == count + 1


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_restart_replays_the_interleaved_logs_of_many_partitions_within_the_bound(make_cluster):
    node, numbers = make_cluster(1, maxmemory="128mb").nodes[0], range(400_000)
    assert keyspace(node, "CREATE d PARTITIONS 16 STORAGE disk") == "OK"
    with node.connect(timeout=60) as connection:
        write(connection, numbers)
    node.kill()
    node.start()
    wait_for(lambda: node.log().count("INFO listening") == 2, "the recovery", timeout=300)
    check(node.wait_ready(), numbers[::97])
    print(peak := memory_mib(node))
    assert peak <= 1.5 * 128 + 256
