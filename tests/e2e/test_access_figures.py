"""OBJECT FREQ and OBJECT IDLETIME cover the reads of all replicas, whichever node is asked."""

import subprocess

import pytest
from harness import Error, wait_for
from sample_data import run
from test_gateways import gateway_of

POLICIES = {
    "raft": "REPLICATION raft",
    "chain": "REPLICATION chain",
    "stale": "REPLICATION leader-follower READS stale",
    "gossip": "REPLICATION gossip",
}


def create(cluster, eviction):
    """Creates each keyspace with a key for each node and one that nobody reads, and waits until all replicas have them."""
    keys = [f"{name}:{suffix}" for name in POLICIES for suffix in ("1", "2", "3", "cold")]
    with cluster.nodes[0].connect() as client:
        run(client, *(f"KEYSPACE CREATE {name} {policy} EVICTION {eviction}" for name, policy in POLICIES.items()))
        run(client, *(f"SET {key} 1" for key in keys))
    for node in cluster.nodes:
        with node.connect() as client:
            wait_for(
                lambda c=client: run(c, "READONLY", *(f"TYPE {key}" for key in keys))[1:] == ["string"] * len(keys)
            )


def figures(node, figure, name, mode="READONLY"):
    with node.connect() as client:
        return run(client, mode, *(f"OBJECT {figure} {name}:{suffix}" for suffix in ("1", "2", "3", "cold")))[1:]


def read_locally(cluster, count):
    for node in cluster.nodes:
        with node.connect() as client:
            run(client, "READONLY", *(f"GET {name}:{node.id}" for name in POLICIES for _ in range(count)))


def test_every_node_ranks_the_keys_that_any_replica_has_served(cluster, tmp_path):
    create(cluster, "allkeys-lfu")
    read_locally(cluster, 300)
    with gateway_of(cluster, tmp_path / "gateway") as gateway:
        for node in [*cluster.nodes, gateway.wait_ready()]:
            for name in POLICIES:
                for mode in "READONLY", "READWRITE":
                    *hot, cold = figures(node, "FREQ", name, mode)
                    assert min(hot) > cold, (node, name, mode)
                assert node("OBJECT", "FREQ", f"{name}:none") is None
                assert isinstance(node("OBJECT", "IDLETIME", f"{name}:cold"), Error)
    for node in cluster.nodes:
        command = ["redis-cli", "-h", node.host, "-p", str(node.port), "--hotkeys"]
        summary = subprocess.run(command, capture_output=True, text=True, check=True).stdout.split("summary")[1]
        ranking = [line for line in summary.splitlines() if "keyname" in line]
        assert ["cold" in line for line in ranking] == [False] * 12 + [True] * 4


@pytest.mark.long
def test_idle_times_count_all_reads_but_no_restart(cluster):
    create(cluster, "allkeys-lru")
    first, second, _ = cluster.nodes
    wait_for(lambda: all(min(figures(first, "IDLETIME", name)) >= 3 for name in POLICIES), "the keys to age")
    read_locally(cluster, 1)
    for node in cluster.nodes:
        for name in POLICIES:
            *read, cold = figures(node, "IDLETIME", name)
            assert max(read) < cold, (node, name)
    # A replica that loads a checkpoint takes its time for that of the last access.
    stopped = cluster.followers("raft")[0]
    asked = first if stopped is not first else second
    assert asked("SET", "raft:new", 1) == "OK"
    assert stopped("GET", "raft:new") == b"1" and stopped("SAVE") == "OK"
    stopped.kill()
    before = asked("OBJECT", "IDLETIME", "raft:cold")
    stopped.start().wait_ready()
    assert asked("OBJECT", "IDLETIME", "raft:cold") >= before >= 3
