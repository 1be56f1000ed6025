"""A node warns while a limit on its data lies beyond the memory that it may use."""

import pytest
from harness import healthy_status, wait_for
from memory_limit import MIB, documented_bytes


def warnings(node):
    """The messages of the condition, as the command line assesses it. The cluster must count as healthy."""
    health = healthy_status(node.cli)["health"]
    return [row["message"] for row in health["conditions"] if row["kind"] == "memory_overcommitted"]


@pytest.mark.parametrize("cores", [1, 2])
def test_maxmemory_is_compared_with_the_container(make_cluster, memory_limit, port_for_cores, cores):
    (node,) = make_cluster(1, start=False, port=port_for_cores, init=["--cores", cores], maxmemory="1gb").nodes
    limit_bytes = documented_bytes(128 * MIB) + (cores - 1) * 256 * MIB
    limit = memory_limit(node, limit_bytes)
    node.start().wait_ready().wait_healthy()
    (message,) = wait_for(lambda: warnings(node), "the warning")
    assert f"has {limit_bytes // MIB} MiB of memory, but needs {1536 + 256 * cores} MiB" in message
    assert "at most 128mb; " in message and message.endswith("CONFIG SET maxmemory 128mb`")
    wait_for(lambda: node.log().count("its maxmemory of 1024 MiB") == 1, "one line in the log")

    assert node("CONFIG", "SET", "maxmemory", "128mb") == "OK"
    wait_for(lambda: not warnings(node) and "memory_overcommitted has ended" in node.log(), "the end of the warning")
    assert node("CONFIG", "SET", "maxmemory", "130mb") == "OK"
    wait_for(lambda: warnings(node) and "its maxmemory of 130 MiB" in node.log(), "a warning after CONFIG SET")
    limit.resize(2 * limit_bytes)
    wait_for(lambda: not warnings(node), "the larger container")


def test_the_limits_of_keyspaces_count_on_a_node_without_maxmemory(make_cluster, memory_limit):
    cluster = make_cluster(2, start=False)
    small, other = cluster.nodes
    memory_limit(small, documented_bytes(128 * MIB))
    cluster.start()

    def reported_to_peer():
        return [row["node"] for row in other.status()["health"]["conditions"] if row["kind"] == "memory_overcommitted"]

    assert other("KEYSPACE", "CREATE", "files", "STORAGE", "disk", "MAXMEMORY", "16gb") == "OK"
    assert other("KEYSPACE", "CREATE", "halved", "PARTITIONS", 2, "REPLICAS", 1, "MAXMEMORY", "200mb") == "OK"
    assert other("KEYSPACE", "CREATE", "pages", "REPLICAS", 2, "MAXMEMORY", "100mb") == "OK"
    other.wait_healthy()
    wait_for(
        lambda: "the 200 MiB that the MAXMEMORY of its keyspaces allows" in "".join(warnings(other)), "the warning"
    )
    wait_for(lambda: reported_to_peer() == [small.id], "the peer to know")
    assert small("CONFIG", "SET", "maxmemory", "128mb") == "OK"
    wait_for(lambda: not warnings(other) and not reported_to_peer(), "the node's own limit to protect it")
