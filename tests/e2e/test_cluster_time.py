"""One wrong clock of three, after an outage or a restart, and in the times of a feed."""

import time
from pathlib import Path

import pytest
from harness import wait_for


def set_clock(node, offset):
    """Takes effect at the node's next start."""
    [library] = Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
    node.env = {"LD_PRELOAD": str(library), "FAKETIME": offset, "FAKETIME_DONT_FAKE_MONOTONIC": "1"}


def has_right_time(node):
    before = time.time()
    seconds, microseconds = map(int, node("TIME"))
    return before - 0.1 < seconds + microseconds / 1e6 < time.time() + 0.1


@pytest.mark.parametrize(("replication", "returning"), [("raft", 2), ("gossip", 1)])
def test_a_clock_that_stood_still_in_an_outage_shortens_no_deadline(make_cluster, replication, returning):
    cluster = make_cluster(start=False)
    for node in cluster.nodes:
        set_clock(node, "-1h")
    first = cluster.start().nodes[0]
    assert first("KEYSPACE", "CREATE", "k", "REPLICATION", replication) == "OK"
    for node in cluster.nodes:
        assert node("SET", "k:old", 1, "EX", 600) == "OK"
    for node in cluster.nodes:
        node.kill()
    for node in cluster.nodes[1:]:
        set_clock(node, "+0")

    for node in cluster.nodes[:returning]:
        node.start()
    wait_for(lambda: first("SET", "k:new", 1, "EX", 1800) == "OK", "a write")
    for node in cluster.start().nodes:
        wait_for(lambda node=node: has_right_time(node) and node("EXISTS", "k:old") == 0, "the right time")
        wait_for(lambda node=node: 1700 < node("TTL", "k:new") <= 1800, "the new key")


def test_a_restart_with_a_fast_clock_empties_no_set(cluster):
    first = cluster.nodes[0]
    assert first("KEYSPACE", "CREATE", "k", "REPLICATION", "gossip") == "OK"
    assert first("SADD", "k:cart", "apples") == first("EXPIRE", "k:cart", 3600) == 1
    for node in cluster.nodes:
        node.stop()
    set_clock(first, "+2h")
    first.start()
    wait_for(lambda: first("SADD", "k:cart", "milk") in (0, 1), "a write")
    for node in cluster.start().nodes:
        wait_for(lambda node=node: node("SCARD", "k:cart") == 2 and 3500 < node("TTL", "k:cart") <= 3600, "the set")


@pytest.mark.parametrize("offset", ["+0.3", "-0.3"])
def test_the_times_of_changes_follow_their_order(make_cluster, offset):
    cluster = make_cluster(start=False)
    set_clock(cluster.nodes[0], offset)
    with cluster.start().nodes[1].connect() as c:
        assert c("KEYSPACE", "CREATE", "k", "PARTITIONS", 6, "FEED", "1mb") == "OK"
        for number in range(100, 160):
            assert c("MSET", f"k:{number}a", 1, f"k:{number}b", 1) == c("SET", f"k:{number}c", 1) == "OK"
        times, cursor = {}, 0
        while len(times) < 180:
            cursor, transactions = c("FEED", "READ", "k", cursor, "BLOCK", 1000)[:2]
            times |= {change[0]: change[3] for changes in transactions for change in changes}
    assert [times[key] for key in sorted(times)] == sorted(times.values())
