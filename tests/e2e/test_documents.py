"""JSON and search on real nodes, together with the features that copy, move, restrict or lose keys."""

import json
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from changing import change, keyspace, run, wait_for_equal_replicas
from followed_backup import following
from harness import Error, encode, wait_for
from test_export_follow import Exporter, url

CREATE = "FT.CREATE i ON JSON PREFIX 1 d: SCHEMA $.n AS n NUMERIC $.tag AS tag TAG $.text AS text TEXT"


def document(n, padding=0):
    return json.dumps({"n": n, "tag": f"t{n % 10}", "text": f"item w{n}", "padding": "x" * padding}, separators=",:")


def fill(node, start, stop, padding=0):
    for first in range(start, stop, 1000):
        run(node, *(["JSON.SET", f"d:{n}", "$", document(n, padding)] for n in range(first, min(first + 1000, stop))))


def count(call, query="*", index="i"):
    reply = call("FT.SEARCH", index, query, "LIMIT", 0, 0)
    return reply if isinstance(reply, Error) else reply[0]


def info(call, index="i"):
    reply = call("FT.INFO", index)
    return dict(zip(reply[::2], reply[1::2], strict=True))


def test_documents_work_across_partitions_in_transactions_and_scripts(shared_cluster):
    node, keys = shared_cluster.nodes[1], [f"far:{n}" for n in range(6)]
    assert keyspace(node, "CREATE far PARTITIONS 3") == "OK"
    writes = [word for key in keys for word in (key, "$", '{"a":[1]}')]
    assert "at the root" in node("JSON.MSET", *writes, "near", "$.a", 1) and node("EXISTS", *keys) == 0
    assert node("JSON.MSET", *writes) == "OK"
    assert [node("ONCE", "t", "JSON.ARRAPPEND", keys[0], "$.a", 2) for _ in range(2)] == [[2], [2]]
    assert node("EVAL", "return redis.call('JSON.NUMINCRBY', KEYS[1], 'a[0]', 4)", 1, keys[1]) == b"5"
    assert run(node, "MULTI", f"RENAME {keys[2]} near", "JSON.ARRPOP near a", "EXEC")[-1] == ["OK", b"1"]
    assert node("JSON.MGET", *keys[:4], "near", "a") == [b"[1,2]", b"[5]", None, b"[1]", b"[]"]
    assert "is a JSON document" in keyspace(node, "ALTER far REPLICATION gossip")


@pytest.mark.long
def test_a_document_can_have_64_mib(cluster):
    node, part = cluster.followers()[0], '"' + "x" * (30 << 20) + '"'
    assert node("JSON.SET", "k", "$", f"[{part}]") == "OK" and node("JSON.ARRAPPEND", "k", "$", part) == [2]
    assert "64 MiB" in node("JSON.ARRAPPEND", "k", "$", part)
    change(node, "ALTER default REPLICATION chain")
    assert node("JSON.STRLEN", "k", "$[*]") == [30 << 20] * 2


def test_definitions_are_known_at_every_node_at_once(cluster):
    first, second, third = cluster.nodes
    run(first, "HSET h a x b 1", "FT.CREATE i SCHEMA a TAG")
    assert second(*CREATE.split()) == "Index already exists" and count(third, "@a:{x}") == 1
    run(second, "FT.ALTER i SCHEMA ADD b NUMERIC", "FT.ALIASADD other i", "HSET bad b none")
    assert count(third, "@b:[1 1]", "other") == 1 and first("FT._LIST") == [b"i"]
    assert [info(first)[name] for name in (b"num_docs", b"hash_indexing_failures", b"indexing")] == [1, 1, 0]
    run(third, "SELECT 1", "HSET elsewhere a y", "SWAPDB 0 1")
    assert first("FT.SEARCH", "i", "*") == [1, b"elsewhere", [b"a", b"y"]]
    assert third("FLUSHDB") == "OK" and count(first) == count(second, index="other") == "Unknown index name"


def test_info_has_its_fields_where_node_redis_4_reads_them(node):
    reply = run(node, "HSET h a x", "FT.CREATE i STOPWORDS 1 w SCHEMA a TAG", "FT.SEARCH i *", "FT.INFO i")[-1]
    assert [reply[at] for at in (9, 39, 41, 43, 45, 47, 49)] == [1, 0, 0, b"1", [], [], [b"w"]]


def test_gossip_is_refused_and_never_left_out(node):
    run(node, "FT.CREATE hashes SCHEMA a TAG", "FT.CREATE i ON JSON SCHEMA $.a TAG", "JSON.SET k $ {}")
    assert "index 'hashes'" in keyspace(node, "CREATE g REPLICATION gossip") and count(node, index="hashes") == 0
    run(node, "FT.DROPINDEX hashes", "KEYSPACE CREATE g REPLICATION gossip")
    assert node("JSON.SET", "g:k", "$", 1).startswith("UNSUPPORTED") and count(node) == 1
    assert "keyspace 'g'" in node("FT.CREATE", "other", "PREFIX", 1, "g:", "SCHEMA", "a", "TAG")
    # An index stays with the number of its database, so a swap can still bring it gossip keys.
    replies = run(node, "SELECT 1", "SET k v", "FT.CREATE hashes SCHEMA a TAG", "SWAPDB 0 1")
    with node.connect() as client:
        assert replies[-1] == client("SELECT", 1) == "OK" and "keyspace 'g'" in count(client, index="hashes")


def test_results_obey_the_key_patterns_of_the_user(cluster):
    node = cluster.followers()[0]
    run(node, "KEYSPACE CREATE d PARTITIONS 3", CREATE, "ACL SETUSER u on nopass ~d:1? %W~d:2* +@search")
    run(node, "ACL SETUSER reader on nopass %R~d:* +@search")
    fill(node, 0, 5000)
    with node.connect() as user:
        assert user("AUTH", "u", "any") == "OK" and count(user) == info(user)[b"num_docs"] == 10
        assert user("FT.SEARCH", "i", "@tag:{t3}", "NOCONTENT") == [1, b"d:13"]
        assert user(*"FT.AGGREGATE i item GROUPBY 0 REDUCE MAX 1 n AS m".split()) == [1, [b"m", b"19"]]
        assert user("FT.DROPINDEX", "i").startswith("NOPERM")
        assert user("AUTH", "reader", "any") == "OK" and user("FT.DROPINDEX", "i", "DD").startswith("NOPERM")
    assert count(node) == 5000 and node("FT.DROPINDEX", "i", "DD") == "OK" and node("DBSIZE") == 0


def test_no_figure_or_score_depends_on_keys_that_the_user_cannot_read(node):
    run(node, "KEYSPACE CREATE d PARTITIONS 3", CREATE, "ACL SETUSER u on nopass ~d:? +@search +@transaction")
    fill(node, 0, 10)
    commands = ["FT.SEARCH i item|w1* WITHSCORES LIMIT 1 5", "FT.AGGREGATE i item ADDSCORES", "FT.INFO i"]

    def seen():
        return run(node, "AUTH u any", *commands, "MULTI", *commands, "EXEC")

    before = seen()
    fill(node, 10, 500)
    run(node, 'JSON.SET d:unsuitable $ {"n":"x"}')
    assert seen() == before and before[1][0] == 10


def test_an_unavailable_partition_is_an_error(cluster):
    node = cluster.nodes[0]
    run(node, "KEYSPACE CREATE d PARTITIONS 6 REPLICAS 1", CREATE)
    fill(node, 0, 100)
    cluster.nodes[2].kill()
    assert count(node).startswith("CLUSTERDOWN")
    cluster.nodes[2].start().wait_ready()
    assert count(node) == 100


def write_and_find(writer, reader, start, is_done):
    """Each query must have exactly the documents that were acknowledged. Returns their number."""
    while not is_done():
        assert writer("JSON.SET", f"d:{start}", "$", document(start)) == "OK"
        start += 1
        assert count(reader, "@n:[0 +inf]") == start
    return start


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "size, keys",
    [(3, 2_000), pytest.param(3, 10_000, marks=pytest.mark.long), pytest.param(9, 200_000, marks=pytest.mark.long)],
)
def test_queries_are_complete_through_a_change_a_failure_and_a_restore(make_cluster, tmp_path, size, keys):
    cluster = make_cluster(size, start=False)
    first, skewed, absent = cluster.nodes[0], cluster.nodes[1], cluster.nodes[-1]
    [library] = Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
    skewed.env = {"LD_PRELOAD": str(library), "FAKETIME": "-10", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    cluster.start()
    run(first, "KEYSPACE CREATE d PARTITIONS 2", "ACL SETUSER app on nopass ~d:* +@search +@json")
    fill(first, 0, keys)
    with following(first, tmp_path / "backup", "--enable-feed") as backup, skewed.connect() as user:
        assert user("AUTH", "app", "any") == user(*CREATE.split()) == "OK" and count(user) == keys
        with ThreadPoolExecutor() as pool:
            changed = pool.submit(change, first, f"ALTER d PARTITIONS {size}")
            keys = write_and_find(first, user, keys, changed.done)
            changed.result()
        wait_for_equal_replicas(first)
        absent.kill()
        keys = write_and_find(first, user, keys, iter([False] * 20 + [True]).__next__)
        assert user("JSON.STRAPPEND", "d:7", "text", '" edited"') == 14
        backup.covered()
        backup.stop()
    restored = make_cluster(1).nodes[0]
    restored.cli("restore", tmp_path / "backup")
    absent.start().wait_ready()
    assert [(count(node), count(node, "edit")) for node in (restored, absent)] == [(keys, 1)] * 2


@pytest.mark.long
def test_an_index_leaves_the_values_of_a_disk_keyspace_on_disk(make_cluster):
    node = make_cluster(1, maxmemory="16mb").nodes[0]
    run(node, "KEYSPACE CREATE d STORAGE disk", CREATE)
    fill(node, 0, 8000, padding=8000)
    for _ in range(2):
        assert node("FT.SEARCH", "i", "w5") == [1, b"d:5", [b"$", document(5, 8000).encode()]]
        assert node(*"FT.AGGREGATE i * GROUPBY 1 @tag REDUCE COUNT 0 AS c LIMIT 0 1".split())[1][3] == b"800"
        wait_for(lambda: node.client().info()["storage_cold_keys"] > 6000, "the values to leave memory")
        node.kill()
        node.start().wait_ready()


def test_indexes_count_against_memory(node):
    def used():
        return node.client().info()["search_used_memory_indexes"]

    run(node, *(["HSET", n, "text", " ".join(f"w{n + at}" for at in range(100))] for n in range(5000)))
    run(node, "CONFIG SET maxmemory 6mb", "SET fits 1", "FT.CREATE i SCHEMA text TEXT")
    assert count(node).startswith("OOM") and node("SET", "fits", 2).startswith("OOM") and info(node)[b"indexing"] == 1
    assert node("CONFIG", "SET", "maxmemory", "64mb") == "OK" and count(node, "w200") == 100 and used() > 8 << 20
    run(node, "CONFIG SET maxmemory 6mb", "FT.DROPINDEX i")
    wait_for(lambda: used() == 0 and node("SET", "fits", 3) == "OK", "the memory to be free")


def test_a_standby_an_import_and_files_copy_documents(make_cluster, tmp_path):
    source, standby, imported, loaded = (make_cluster(1).nodes[0] for _ in range(4))
    run(source, "KEYSPACE ALTER default FEED 16mb", ["JSON.SET", "k", "$", '{"a":[1,2,3.0],"é\\"":"x"}'])
    run(source, CREATE)
    exporter = Exporter(tmp_path, source, url(standby), ())
    try:
        exporter.following()
        run(source, "JSON.DEL k $.a[0,1]", 'JSON.STRAPPEND k $.* "y"', "EXPIRE k 9000")
        exporter.finish()
    finally:
        exporter.kill()
    for log in exporter.errors.read_text(), source.cli("export", url(imported)).stderr:
        assert 'copied index "i"' in log
    imported.cli("import", "--replace", url(source))
    subprocess.run(["redis-cli", "-p", str(source.port), "--rdb", tmp_path / "dump.rdb"], check=True, timeout=60)
    loaded.cli("import", tmp_path / "dump.rdb")
    for copy in (standby, imported, loaded):
        assert copy("JSON.GET", "k").decode() == '{"a":[3.0],"é\\"":"xy"}' and copy("TTL", "k") > 0
    imported.cli("import", "--compare", url(source))
    run(imported, "JSON.NUMINCRBY k $.a[0] 1")
    assert imported.cli("import", "--compare", url(source), check=False).returncode == 1
    (tmp_path / "log.aof").write_bytes(encode("JSON.SET", "k", "$", "[1]") + encode("JSON.ARRAPPEND", "k", "$", 2))
    loaded.cli("import", "--replace", tmp_path / "log.aof")
    assert loaded("JSON.GET", "k") == b"[1,2]"
