"""Bytes are flipped in real files, while a node runs and while it is stopped."""

import pytest
from changing import keyspace, run, wait_for_equal_replicas
from harness import wait_for
from observing import conditions, flip, metric

KEYSPACES = {
    "raft": "STORAGE disk",
    "chain": "REPLICATION chain",
    "followed": "REPLICATION leader-follower",
    "gossip": "REPLICATION gossip",
}


def checkpoints(node):
    return sorted(node.data.glob("checkpoint-*.snap"))


def damage_log(node, text):
    [path] = wait_for(lambda: [path for path in node.data.glob("wal-*") if text in path.read_bytes()], "the entry")
    flip(path, path.read_bytes().index(text))
    return path


@pytest.mark.parametrize("size", [1, 3])
def test_a_running_node_replaces_its_damaged_files(make_cluster, size):
    env = {"KEYPACT_RESIDENT_VALUE_BYTES": "0"}
    node = make_cluster(size, scrub_interval_ms=100, segment_bytes=1 << 20, env=env).nodes[-1]
    for name, options in KEYSPACES.items():
        assert keyspace(node, f"CREATE {name} {options}") == node("SET", f"{name}:k", name) == "OK"
    assert node("SET", "k", "only in the log") == "OK"
    wait_for_equal_replicas(node)
    path = damage_log(node, b"only in the log")
    wait_for(lambda: not path.exists() and metric(node, "files_repaired_total") == 1, "a new log")

    # That has left a checkpoint for every group, and no entry after them.
    missing, *paths = reversed(checkpoints(node))
    assert len(paths) >= len(KEYSPACES) + 2
    missing.unlink()
    for path in paths:
        flip(path, path.stat().st_size // 2)
    wait_for(
        lambda: not any(path.exists() for path in paths) and len(checkpoints(node)) > len(paths), "checkpoints", 60
    )
    wait_for(lambda: metric(node, "files_damaged") == 0, "the end of the repairs")
    node.kill()
    node.start().wait_ready()
    assert run(node, *(f"GET {name}:k" for name in KEYSPACES)) == [name.encode() for name in KEYSPACES]
    assert node("GET", "k") == b"only in the log"
    wait_for_equal_replicas(node)


def test_damage_is_reported_until_it_can_be_repaired(make_cluster):
    cluster = make_cluster(scrub_interval_ms=100)
    node, others = cluster.leader(), cluster.followers()
    assert node("SET", "k", "v") == "OK"
    for other in others:
        other.kill()
    wait_for(lambda: node.group()["leader"] is None, "the loss of the quorum")
    assert node("SAVE") == "OK"
    [path] = node.data.glob("checkpoint-0000000000000002-*.snap")
    flip(path, 70)
    wait_for(lambda: "file_damaged" in conditions(node) and metric(node, "files_damaged") == 1, "the condition")
    others[0].start()
    wait_for(lambda: "file_damaged" not in conditions(node) and not path.exists(), "the repair")


def test_a_node_that_cannot_start_rejoins_only_if_the_others_can_rebuild_it(make_cluster):
    cluster = make_cluster(join_timeout_ms=1000)
    first, second, damaged = cluster.nodes
    assert keyspace(first, "CREATE lone REPLICAS 1 PARTITIONS 3") == first("SET", "k", "acknowledged") == "OK"
    wait_for_equal_replicas(first)
    damaged.stop()
    path = damage_log(damaged, b"acknowledged")

    def assert_refused(reason):
        assert damaged.start().process.wait(60) == 3
        assert reason in damaged.log().splitlines()[-1] and path.exists()

    assert_refused("damaged")
    damaged.configure(rejoin_if_damaged=True)
    wait_for(lambda: "no_leader" not in conditions(first), "leaders")
    assert_refused("current replica")
    wait_for(lambda: keyspace(first, "DROP lone") == "OK" or len(keyspace(first, "LIST")) == 1, "the drop")
    second.stop()
    assert_refused("needs 2 current replicas")
    damaged.configure(join_timeout_ms=60_000)
    damaged.start()
    second.start()
    wait_for(lambda: list(damaged.data.glob(f"damaged-*/{path.name}")), "the files to be set aside")
    wait_for(lambda: conditions(first) == [], "a healthy cluster", 60)
    wait_for_equal_replicas(first)
    first.stop()
    assert damaged("GET", "k") == b"acknowledged"
