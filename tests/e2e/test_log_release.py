"""The write-ahead log shrinks beside idle groups, and loses the values that `REGIONS` excludes."""

from contextlib import suppress

import pytest
from harness import wait_for
from test_region_tools import wait_for_regions

SEGMENT_BYTES = 1 << 20


def start(make_cluster):
    cluster = make_cluster(5, init=("--regions", "us,us,us,eu,ap"), segment_bytes=SEGMENT_BYTES)
    wait_for_regions(cluster.nodes)
    first = cluster.nodes[0]
    assert first("KEYSPACE", "CREATE", "idle", "REPLICATION", "gossip", "REPLICAS", 5) == "OK"
    assert first("SET", "idle:k", "kept") == "OK"
    assert first("KEYSPACE", "CREATE", "orders", "SURVIVE", "region") == "OK"
    wait_for(lambda: len(cluster.nodes[3].group("catalog")["members"]) == 3, "two nodes to lose their votes")
    return cluster.nodes


def files_with(node, text):
    found = []
    for path in node.data.iterdir():
        with suppress(FileNotFoundError):
            found += [path.name] if text in path.read_bytes() else []
    return found


@pytest.mark.long
def test_idle_gossip_and_former_voters_release_the_log(make_cluster):
    nodes = start(make_cluster)

    def have_released():
        assert nodes[0]("SET", "busy", b"x" * (SEGMENT_BYTES // 4)) == "OK"
        return not any((node.data / f"wal-{1:016x}.log").exists() for node in nodes)

    wait_for(have_released, "the first segment to be released", timeout=60)
    for node in nodes:
        node.kill()
    for node in nodes:
        node.start()
    wait_for(lambda: all(node("GET", "idle:k") == b"kept" for node in nodes), "the idle keyspace")


def test_no_file_outside_regions_keeps_a_value(make_cluster):
    us, _, _, eu, ap = start(make_cluster)
    assert us("KEYSPACE", "CREATE", "patients") == "OK"
    for number in range(40):
        assert us("SET", f"patients:{number}", b"diagnosis" * 10_000) == "OK"
    wait_for(lambda: files_with(eu, b"diagnosis") and files_with(ap, b"diagnosis"), "copies abroad")
    ap.kill()
    wait_for(lambda: isinstance(us("KEYSPACE", "MOVES"), list), "the catalog's leader")
    assert us("KEYSPACE", "ALTER", "patients", "REGIONS", "us") == "OK"
    wait_for(lambda: "purged keyspace patients" in eu.log(), "the purge", timeout=60)
    eu.kill()
    for node in (ap, eu):
        node.start()
        wait_for(lambda node=node: "purged keyspace patients" in node.log(), "the purge", timeout=60)
        assert files_with(node, b"diagnosis") == []
        wait_for(lambda node=node: node("GET", "idle:k") == b"kept", "the other keyspaces")
        wait_for(lambda node=node: node("STRLEN", "patients:39") == 90_000, "a forwarded read")
