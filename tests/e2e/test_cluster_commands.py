"""The read-only `CLUSTER` subcommands that tools use. test_keyspaces.py has those that cluster clients need."""

import os
import subprocess
from collections import Counter

import pytest
from harness import Connection, Error, wait_for
from ports import free_port
from redis.crc import key_slot

QUERIES = """
    COUNTKEYSINSLOT 15495, COUNTKEYSINSLOT 0, COUNTKEYSINSLOT x, COUNTKEYSINSLOT 16384, COUNTKEYSINSLOT -1, COUNTKEYSINSLOT +1,
    GETKEYSINSLOT 3300 5, GETKEYSINSLOT 3300 0, GETKEYSINSLOT x 1, GETKEYSINSLOT 1 x, GETKEYSINSLOT 1 -1, GETKEYSINSLOT 16384 1,
    SLOT-STATS SLOTSRANGE 15494 15496, SLOT-STATS SLOTSRANGE 5 1, SLOT-STATS SLOTSRANGE 5 x, SLOT-STATS SLOTSRANGE 5,
    SLOT-STATS ORDERBY key-count, SLOT-STATS ORDERBY KEY-COUNT LIMIT 3 ASC, SLOT-STATS ORDERBY key-count LIMIT 0,
    SLOT-STATS ORDERBY key-count LIMIT, SLOT-STATS ORDERBY key-count ASC DESC, SLOT-STATS ORDERBY cpu-usec, SLOT-STATS a b,
    REPLICAS x, SLAVES x, COUNT-FAILURE-REPORTS x, LINKS, MIGRATION STATUS ALL, MIGRATION STATUS ID x, MIGRATION x y
"""


def test_replies_equal_those_of_a_redis_cluster(node, tmp_path):
    port = free_port()
    options = f"--bind 127.0.0.1 --port {port} --cluster-enabled yes --cluster-port {port + 100}".split()
    with subprocess.Popen([os.environ["KEYPACT_REDIS_8"], *options], cwd=tmp_path, stdout=subprocess.DEVNULL) as server:
        try:
            with wait_for(lambda: Connection("127.0.0.1", port)) as control:
                assert control("CLUSTER", "ADDSLOTSRANGE", 0, 16383) == "OK"
                for key in ["a", "{a}1", "{a}2", "b"]:
                    wait_for(lambda key=key: control("SET", key, 1) == node("SET", key, 1) == "OK")
                for query in QUERIES.split(","):
                    assert node("CLUSTER", *query.split()) == control("CLUSTER", *query.split()), query
        finally:
            server.kill()


@pytest.mark.parametrize("local_scans", [False, True])
def test_slots_are_counted_over_pages_and_partitions(make_cluster, local_scans):
    nodes = make_cluster(default_keyspace="PARTITIONS 2", local_scans=local_scans).nodes
    assert nodes[0]("KEYSPACE", "CREATE", "g", "REPLICATION", "gossip") == "OK"
    tagged = [f"{{a}}{n}" for n in range(5000)]
    assert nodes[0]("MSET", *(word for key in tagged for word in (key, 1))) == "OK"
    keys = [*tagged, "g:{a}", "b", "c"]
    assert [nodes[0]("SET", key, 1) for key in keys[-3:]] == ["OK"] * 3

    def gather(*query):
        replies = [node("CLUSTER", *query) for node in (nodes if local_scans else nodes[1:2])]
        assert not any(isinstance(reply, Error) for reply in replies), replies
        return replies

    wait_for(lambda: sum(gather("COUNTKEYSINSLOT", 15495)) == 5001)
    listed = [key.decode() for reply in gather("GETKEYSINSLOT", 15495, 9999) for key in reply]
    assert sorted(listed) == sorted(keys[:-2])
    assert max(map(len, gather("GETKEYSINSLOT", 15495, 3))) == 3
    counts = Counter()
    for reply in gather("SLOT-STATS", "ORDERBY", "key-count"):
        counts += {slot: metrics[1] for slot, metrics in reply}
    assert counts == Counter(key_slot(key.encode()) for key in keys)


def test_nodes_are_described(cluster):
    leader, (follower, other) = cluster.leader(), cluster.followers()
    ids = {node: node("CLUSTER", "MYID") for node in cluster.nodes}
    wait_for(lambda: [node("CLUSTER", "MYSHARDID") for node in cluster.nodes] == [ids[leader]] * 3)
    lines = follower("CLUSTER", "REPLICAS", ids[leader])
    assert lines == [line for line in follower("CLUSTER", "NODES").splitlines() if b"slave" in line] and len(lines) == 2
    assert leader("CLUSTER", "SLAVES", ids[other]) == "ERR The specified node is not a master"
    assert leader("CLUSTER", "GETSLOTMIGRATIONS") == []
    assert leader("CLUSTER", "COUNT-FAILURE-REPORTS", ids[other]) == 0
    other.kill()
    wait_for(lambda: leader("CLUSTER", "COUNT-FAILURE-REPORTS", ids[other]) == 1)
    links = [(b"to", ids[follower]), (b"from", ids[follower])]
    wait_for(lambda: [(link[1], link[3]) for link in leader("CLUSTER", "LINKS")] == links)
