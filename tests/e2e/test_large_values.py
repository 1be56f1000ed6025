"""Values and commands that do not fit one log entry."""

import random
import re
import zlib
from contextlib import ExitStack

import feeds
import pytest
from changing import alter, keyspace, run, wait_for_equal_replicas
from followed_backup import following
from observing import memory_mib
from reference_servers import reference_server
from test_export_follow import Exporter, url
from test_follow import Follower, Redis
from test_resends import PATIENT

MIB = 1 << 20


def blob(mib):
    return (random.Random(mib).randbytes(MIB + 1) * mib)[: mib * MIB]


def digest(value):
    """A failed comparison must not print the value."""
    return (len(value), zlib.crc32(value)) if isinstance(value, bytes) else value


@pytest.mark.parametrize(
    "replication",
    ["raft", pytest.param("chain", marks=pytest.mark.long), pytest.param("leader-follower", marks=pytest.mark.long)],
)
def test_a_large_value_is_written_through_any_node(make_cluster, replication):
    cluster, value = make_cluster(**PATIENT), blob(17)
    assert keyspace(cluster.nodes[0], f"CREATE b REPLICATION {replication}") == "OK"
    for node in cluster.nodes:
        replies = run(node, ["APPEND", f"b:{node.id}", value], f"APPEND b:{node.id} x", f"GET b:{node.id}")
        assert list(map(digest, replies)) == [len(value), len(value) + 1, digest(value + b"x")]
    wait_for_equal_replicas(cluster.nodes[0])


@pytest.mark.long
@pytest.mark.parametrize("replication", ["raft", "chain"])
@pytest.mark.parametrize("other_key", ["b:other", "other"], ids=["one-partition", "transaction"])
def test_checkpoints_do_not_write_its_parts_again_and_again(make_cluster, replication, other_key):
    node, value = make_cluster(1, **PATIENT).nodes[0], blob(320)
    assert keyspace(node, f"CREATE b REPLICATION {replication}") == "OK"
    assert node("MSET", "b:k", value, other_key, 1) == "OK"
    node.kill()
    sizes = [int(size) for size in re.findall(r" b: wrote a checkpoint at index \d+: (\d+) bytes", node.log())]
    assert sizes and sum(sizes) < 1.5 * len(value)
    assert digest(node.start().wait_ready()("GET", "b:k")) == digest(value)


def test_every_kind_of_write_takes_one(make_cluster):
    node, value = make_cluster(1, **PATIENT).nodes[0], blob(17)
    assert keyspace(node, "CREATE b PARTITIONS 2") == keyspace(node, "CREATE g REPLICATION gossip") == "OK"
    assert node("CONFIG", "GET", "proto-max-bulk-len")[1] == b"536870912"
    assert node("MSET", *(part for n in range(20_000) for part in (f"page:{n}", "p" * 1000))) == "OK"
    assert node("MSET", "b:across", value, "other", 1) == "OK"
    assert run(node, "MULTI", ["SET", "queued", value], ["HSET", "hash", "f", value], "EXEC")[-1] == ["OK", 1]
    assert [node("ONCE", "token", "APPEND", "once", value) for _ in range(2)] == [len(value)] * 2
    assert node("EVAL", "return redis.call('set', KEYS[1], ARGV[1])", 1, "scripted", value) == "OK"
    assert node("RESTORE", "restored", 0, node("DUMP", "queued")) == node("RENAME", "queued", "b:renamed") == "OK"
    assert run(node, "SETBIT bits 200000000 1", "GETBIT bits 200000000") == [0, 1]
    assert "exceeds maximum" in node("SETRANGE", "bits", 512 * MIB, "x")
    assert "larger than this keyspace takes" in node("SET", "g:k", value)
    assert "larger than this keyspace takes" in node("MSET", "a", 1, value, 2)
    node.kill()
    node.start().wait_ready()
    replies = run(
        node, "HGET hash f", *(f"GET {key}" for key in ["b:across", "b:renamed", "once", "scripted", "restored"])
    )
    assert set(map(digest, replies)) == {digest(value)}


@pytest.mark.parametrize(("limit", "command"), [(None, "SET"), (16 * MIB, "SET"), (20 * MIB, "SET"), (None, "PUBLISH")])
def test_a_longer_argument_is_refused_by_its_header(make_cluster, limit, command):
    node = make_cluster(1, **({"value_limit_bytes": limit} if limit else {})).nodes[0]
    length = (limit or (512 if command == "SET" else 16) * MIB) + 1
    with node.connect() as connection:
        connection.socket.sendall(f"*3\r\n${len(command)}\r\n{command}\r\n$1\r\nk\r\n${length}\r\n".encode())
        assert "invalid bulk length" in connection.read()
    assert (node("SETRANGE", "k", 16 * MIB, "x") == 16 * MIB + 1) == (limit != 16 * MIB)


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("mib", [33, 500])
def test_it_passes_through_feeds_changes_backups_and_imports(make_cluster, tmp_path, mib):
    cluster, value = make_cluster(**PATIENT), blob(mib)
    node, absent = cluster.nodes[0], cluster.nodes[2]
    assert keyspace(node, "CREATE b FEED 1mb") == "OK"
    reader = feeds.Reader.from_now([node], "b")
    absent.stop()
    assert node("SET", "b:k", value) == "OK"
    scanned = []
    feeds.scan([node], "b", scanned.extend)
    for [change] in feeds.flatten(reader.drain()), scanned:
        assert digest(change.values[0]) == digest(value)
    assert node("SAVE") == "OK"
    absent.start().wait_ready()
    wait_for_equal_replicas(node)
    assert keyspace(node, "ALTER b FEED off") == "OK"
    alter(node, "b", "REPLICATION chain")
    node.cli("backup", tmp_path / "backup", "--rate", 0)
    other = make_cluster(1, **PATIENT).nodes[0]
    other.cli("restore", tmp_path / "backup")
    assert digest(other("GET", "b:k")) == digest(value)
    with reference_server("valkey", tmp_path, flags=("--save", "", "--repl-diskless-sync-delay", "0")) as peer:
        url = f"redis://127.0.0.1:{peer.socket.getpeername()[1]}"
        other.cli("export", url)
        assert other("FLUSHALL") == "OK"
        other.cli("import", url)
    assert digest(other("GET", "b:k")) == digest(value)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("way", ["SET", "MULTI", "EVAL"])
def test_the_largest_value_causes_no_election(make_cluster, tmp_path, way):
    cluster, value = make_cluster(maxmemory="2gb"), blob(512)
    entry, term = cluster.followers()[0], cluster.leader().group()["term"]
    write = (
        ["SET", "k", value] if way != "EVAL" else ["EVAL", "return redis.call('set', KEYS[1], ARGV[1])", 1, "k", value]
    )
    assert run(entry, *(["MULTI", write, "EXEC"] if way == "MULTI" else [write]))[-1] in ("OK", ["OK"])
    assert digest(entry("GET", "k")) == digest(value)
    assert cluster.leader()("SAVE") == "OK"
    entry.cli("backup", tmp_path / "backup", "--rate", 0)
    wait_for_equal_replicas(entry)
    print(peaks := [memory_mib(node) for node in cluster.nodes])
    assert cluster.leader().group()["term"] == term and max(peaks) <= 1.5 * 2048 + 256


@pytest.mark.timeout(900)
@pytest.mark.parametrize("mib", [17, pytest.param(300, marks=pytest.mark.long)])
def test_it_reaches_a_followed_import_a_standby_and_a_followed_backup(make_cluster, tmp_path, mib):
    node, standby, restored = (make_cluster(1, **PATIENT).nodes[0] for _ in range(3))
    assert keyspace(node, "ALTER default FEED 1gb") == "OK"
    value = blob(mib)
    with ExitStack() as stack:
        stack.callback((source := Redis(tmp_path, "valkey", ("--client-output-buffer-limit", "replica 0 0 0"))).kill)
        stack.callback((importer := Follower(tmp_path, url(source), node, ())).kill)
        assert source("SET", "first", 1) == "OK"
        importer.wait(lambda: node("EXISTS", "first"), "the first copy")
        stack.callback((exporter := Exporter(tmp_path, node, url(standby), ())).kill)
        exporter.settle(node, standby)
        backup = stack.enter_context(following(node, tmp_path / "backup"))
        backup.covered()
        assert source("SET", "k", value) == "OK"
        importer.wait(lambda: node("EXISTS", "k"), "the value")
        exporter.settle(node, standby)
        backup.stop()
    restored.cli("restore", tmp_path / "backup")
    assert [digest(copy("GET", "k")) for copy in (standby, restored)] == [digest(value)] * 2
