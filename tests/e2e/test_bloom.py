"""Bloom filters with a real client, and together with the features that copy, move or restrict keys."""

import json
import struct
import subprocess
from itertools import islice

import pytest
from changing import change, keyspace, run, wait_for_equal_replicas
from followed_backup import following
from harness import Error, encode, wait_for
from reference_servers import VALKEY, reference_server
from test_export_follow import Exporter, url

FOREIGN = "it is a Bloom filter of Redis or Valkey"


def fill(node, key, start, stop):
    for first in range(start, stop, 10_000):
        run(node, ["BF.MADD", key, *range(first, min(first + 10_000, stop))])


def has_all(node, key, count):
    return node("BF.MEXISTS", key, *range(count)) == [1] * count


@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py_uses_a_filter_that_keeps_its_error_rate(shared_cluster, protocol):
    client, key = shared_cluster.nodes[1].client(protocol=protocol), f"seen{protocol}"
    filters = client.bf()
    assert filters.create(key, 0.01, 1000, expansion=2)
    assert sum(filters.madd(key, *range(31_000))) > 30_000
    assert all(filters.mexists(key, *range(31_000))) and filters.exists(key, 7)
    assert 0 < sum(filters.mexists(key, *range(100_000, 200_000))) <= 1000
    assert list(filters.insert(key, ["new", "new"], noCreate=True)) == [1, 0]
    info = filters.info(key)
    info = info if isinstance(info, dict) else {b"Number of filters": info.filterNum}
    assert info[b"Number of filters"] == 5
    cursor, chunk = filters.scandump(key, 0)
    while cursor:
        filters.loadchunk(f"copy-{key}", cursor, chunk)
        cursor, chunk = filters.scandump(key, cursor)
    assert client.dump(f"copy-{key}") == client.dump(key) and filters.card(f"copy-{key}") == filters.card(key)
    assert client.memory_usage(key) > 50_000


def test_scripts_transactions_and_tokens_use_filters(shared_cluster):
    node = shared_cluster.nodes[2]
    assert keyspace(node, "CREATE far REPLICATION chain") == "OK"
    assert node("EVAL", "return redis.call('BF.MADD', KEYS[1], 0, 0, 1)", 1, "near") == [1, 0, 1]
    assert [node("ONCE", "token", "BF.ADD", "near", 2) for _ in range(2)] == [1, 1]
    assert run(node, "MULTI", "COPY near far:copy", "BF.ADD far:copy 3", "BF.CARD near", "EXEC")[-1] == [1, 1, 3]
    payload = node("DUMP", "far:copy")
    restore = "return redis.call('RESTORE', KEYS[1], 0, ARGV[1])"
    assert node("EVAL", restore, 1, "by-script", payload) == node("ONCE", "t2", "RESTORE", "once", 0, payload) == "OK"
    assert run(node, "MULTI", ["RESTORE", "far:queued", 0, payload], "DEL near", "EXEC")[-1] == ["OK", 1]
    assert all(has_all(node, key, 4) for key in ("far:copy", "by-script", "once", "far:queued"))


def test_a_restricted_user_gets_the_category(shared_cluster):
    node = shared_cluster.nodes[0]
    assert node("ACL", "SETUSER", "crawler", "on", "nopass", "%R~read:*", "~urls:*", "+@bloom") == "OK"
    with node.connect() as user:
        assert user("AUTH", "crawler", "any") == "OK"
        assert (user("BF.ADD", "urls:a", 1), user("BF.EXISTS", "read:a", 1)) == (1, 0)
        assert all(user(*line.split()).startswith("NOPERM") for line in ("BF.ADD read:a 1", "GET urls:a"))


@pytest.mark.long
def test_filters_outlast_a_change_a_followed_backup_and_a_restart(cluster, make_cluster, tmp_path):
    node = cluster.nodes[1]
    assert keyspace(node, "ALTER default FEED 64mb") == keyspace(node, "CREATE urls FEED 64mb") == "OK"
    assert node("BF.RESERVE", "urls:large", 0.0001, 50_000) == "OK"
    fill(node, "urls:large", 0, 60_000)
    with following(node, tmp_path / "backup") as backup:
        fill(node, "urls:small", 0, 500)
        change(node, "ALTER urls REPLICATION chain PARTITIONS 3")
        fill(node, "urls:large", 60_000, 80_000)
        run(node, "RENAME urls:small renamed", "BF.ADD renamed 500", "EXPIRE urls:large 9000")
        backup.covered()
        backup.stop()
    assert "is a Bloom filter" in keyspace(node, "ALTER urls REPLICATION gossip FEED 0")
    wait_for_equal_replicas(node)
    expected = [node("DUMP", key) for key in ("urls:large", "renamed")]
    for each in cluster.nodes:
        each.kill()
    for each in cluster.nodes:
        each.start()
    restored = make_cluster().nodes[0]
    restored.cli("restore", tmp_path / "backup")
    for copy in (node, restored):
        wait_for(lambda copy=copy: has_all(copy, "urls:large", 80_000) and has_all(copy, "renamed", 501), "the items")
        assert [copy("DUMP", key) for key in ("urls:large", "renamed")] == expected and copy("TTL", "urls:large") > 0


@pytest.mark.long
def test_a_standby_an_import_and_an_rdb_file_copy_filters_between_clusters(make_cluster, tmp_path):
    source, standby, imported, loaded = (make_cluster(1).nodes[0] for _ in range(4))
    assert keyspace(source, "ALTER default FEED 16mb") == "OK"
    fill(source, "early", 0, 100_000)
    exporter = Exporter(tmp_path, source, url(standby), ())
    try:
        exporter.following()
        fill(source, "early", 100_000, 101_000)
        run(source, "BF.INSERT late CAPACITY 5 NONSCALING ITEMS 0 1", "COPY late copied")
        exporter.finish()
    finally:
        exporter.kill()
    imported.cli("import", url(source))
    subprocess.run(["redis-cli", "-p", str(source.port), "--rdb", tmp_path / "dump.rdb"], check=True, timeout=60)
    loaded.cli("import", tmp_path / "dump.rdb")
    for copy in (standby, imported, loaded):
        assert all(copy("DUMP", key) == source("DUMP", key) for key in ("early", "late", "copied"))
    assert json.loads(imported.cli("import", "--compare", "--json", url(source)).stdout)["keys"] == 3
    assert imported("BF.ADD", "late", 2) == 1
    differing = imported.cli("import", "--compare", url(source), check=False)
    assert differing.returncode == 1 and "late" in differing.stdout + differing.stderr


def test_an_export_to_a_server_without_filters_names_them(node, tmp_path):
    run(node, "BF.ADD seen a", "SET plain v")
    with reference_server(VALKEY, tmp_path) as valkey:
        address = f"redis://127.0.0.1:{valkey.socket.getpeername()[1]}"
        done = node.cli("export", address, check=False)
        assert done.returncode == 1 and '"seen"' in done.stdout + done.stderr
        assert valkey("KEYS", "*") == [b"plain"]
        assert keyspace(node, "ALTER default FEED 1mb") == "OK"
        exporter = Exporter(tmp_path, node, address, ["--replace"])
        try:
            exporter.following()
            run(node, "BF.ADD seen b", "BF.ADD later a", "EXPIRE later 900", "SET after v")
            assert exporter.finish(1)["skipped"] == ["bloom"]
        finally:
            exporter.kill()
        log = exporter.errors.read_text()
        assert 'key "seen" of database 0: only a current Keypact' in log and "warning: only a current Keypact" in log
        assert valkey("EXISTS", "plain", "after", "seen", "later") == 2


def test_an_import_names_the_filters_of_redis(node, tmp_path):
    # A value of the module type `MBbloom--` and a string, in a file without a checksum.
    module = b"\x07\x04seen\x81" + struct.pack(">Q", 0x3016E5A289BEF804) + b"\x02\x01\x00"
    (tmp_path / "dump.rdb").write_bytes(b"REDIS0012" + module + b"\x00\x05plain\x01v\xff" + bytes(8))
    (tmp_path / "log.aof").write_bytes(encode("BF.ADD", "logged", "a") + encode("SET", "other", "v"))
    for name, key in (("dump.rdb", "seen"), ("log.aof", "logged")):
        done = node.cli("import", "--replace", tmp_path / name, check=False)
        assert done.returncode == 1 and any(key in line and FOREIGN in line for line in done.stderr.splitlines())
    assert sorted(node("KEYS", "*")) == [b"other", b"plain"]


def test_a_memory_limit_refuses_further_items(node):
    assert keyspace(node, "CREATE small MAXMEMORY 1mb") == node("BF.RESERVE", "small:seen", 0.001, 10**8) == "OK"
    items = iter(range(10**6))
    wait_for(lambda: isinstance(node("BF.MADD", "small:seen", *islice(items, 1000)), Error), "the limit")
    assert node("BF.ADD", "small:seen", "more").startswith("OOM") and has_all(node, "small:seen", 1000)
