"""A deadline that a cut-off gossip replica extends holds, although the old one passes at the other replicas."""

import itertools

import pytest
from harness import wait_for

# A command that creates the key `@`, and one that changes nothing if that key is missing.
TYPES = [
    ("SET @ v", "GETEX @ EX 3600"),
    ("INCR @", "PERSIST @"),
    ("HSET @ f v", "HDEL @ f"),
    ("SADD @ x", "SPOP @"),
    ("ZADD @ 1 x", "ZPOPMIN @"),
    ("RPUSH @ x", "LPOP @"),
]
# There are two keys of each type, and commands miss only the first.
KEYS = [f"session:{number}" for number in range(2 * len(TYPES))]


def run(node, templates):
    with node.connect() as connection:
        return [connection(*line.replace("@", key).split()) for line, key in zip(templates, KEYS, strict=False)]


def stored_keys(node):
    """Unlike `DBSIZE`, this counts the expired keys that the node has not deleted."""
    with node.client() as client:
        return client.info("keyspace")["db0"]["keys"]


def extend_during_cut(network, nodes, lifetime_ms):
    """Returns whether the last node has extended all keys in time. It is then still cut off."""
    *others, alone = nodes
    alone("DEL", *KEYS)
    run(alone, itertools.cycle(write for write, _ in TYPES))
    run(alone, itertools.repeat(f"PEXPIRE @ {lifetime_ms}"))
    assert alone("SET", "session:ended", "v", "PX", lifetime_ms) == "OK"
    network.partition([alone], others)
    # The digests of this time stay in the sockets, and TCP sends them after the cut.
    wait_for(lambda: alone("PTTL", KEYS[0]) < lifetime_ms * 2 // 3, "a third of the time to pass")
    return run(alone, itertools.cycle(["EXPIRE @ 3600", "PERSIST @"])) == [1] * len(KEYS)


@pytest.mark.parametrize("lifetime_ms", [1500, pytest.param(4500, marks=pytest.mark.long)])
def test_an_extension_survives_a_cut(network, make_cluster, lifetime_ms):
    nodes = make_cluster(network=network).nodes
    assert nodes[0]("KEYSPACE", "CREATE", "session", "REPLICATION", "gossip", "PARTITIONS", 1, "ACKS", 0) == "OK"
    while not extend_during_cut(network, nodes, lifetime_ms):
        network.heal()
        lifetime_ms *= 2
        assert lifetime_ms < 60_000, "the extensions never came in time"
    wait_for(lambda: nodes[0]("EXISTS", *KEYS, "session:ended") == 0, "the old deadlines to pass", 90)
    assert not any(run(nodes[0], [miss for _, miss in TYPES]))
    network.heal()
    for node in nodes:
        wait_for(lambda node=node: node("EXISTS", *KEYS) == len(KEYS), f"the extended keys at {node}", 60)
    for node in nodes:
        wait_for(lambda node=node: stored_keys(node) == len(KEYS), f"{node} to free the other key", 60)
    assert [node("EXISTS", *KEYS) for node in nodes] == [len(KEYS)] * len(nodes)
