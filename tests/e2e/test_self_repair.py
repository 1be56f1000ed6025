"""Bytes are flipped in real files, while a node runs and while it is stopped."""

from pathlib import Path

import pytest
from changing import fields, keyspace, run, wait_for_end, wait_for_equal_replicas
from feeds import Reader
from harness import wait_for
from observing import conditions, flip, metric
from test_feed_retention import files, named_reader, read, write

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


def damage_checkpoints_and_restart(node):
    paths = checkpoints(node)
    for path in paths:
        flip(path, path.stat().st_size // 2)
    wait_for(lambda: not any(path.exists() for path in paths), "new checkpoints", 60)
    wait_for(lambda: metric(node, "files_damaged") == 0, "the end of the repairs")
    node.kill()
    node.start().wait_ready()


def wait_for_catalog_checkpoint(node):
    wait_for(lambda: list(node.data.glob("checkpoint-0000000000000001-*.snap")), "a checkpoint of the catalog")


def test_an_edge_replaces_the_checkpoints_of_its_catalog_and_its_readers(make_cluster):
    cluster = make_cluster(4, start=False, scrub_interval_ms=100, region="main", election_timeout_ms=1500)
    first, *_, edge = cluster.nodes
    edge.configure(region="shop", edge=True)
    cluster.start()
    for name, options in KEYSPACES.items():
        readers = "" if name == "gossip" else "READERS shop"
        assert keyspace(first, f"CREATE {name} {options} {readers}") == first("SET", f"{name}:k", name) == "OK"
    wait_for_end(first)
    wait_for_equal_replicas(first)
    wait_for_catalog_checkpoint(edge)
    assert edge("SAVE") == "OK"
    assert len(checkpoints(edge)) == len(KEYSPACES) + 2
    damage_checkpoints_and_restart(edge)
    assert run(edge, *(f"GET {name}:k" for name in KEYSPACES)) == [name.encode() for name in KEYSPACES]


@pytest.mark.long
def test_a_node_beyond_the_voters_replaces_its_checkpoints(make_cluster):
    cluster = make_cluster(9, scrub_interval_ms=100, election_timeout_ms=1500)
    first = cluster.nodes[0]
    row, *_ = wait_for(lambda: [row for row in keyspace(first, "NODES") if b"subscriber" in row], "a subscriber")
    node = cluster.node(fields(row)["node"])
    wait_for_end(first)
    assert keyspace(first, "CREATE k PARTITIONS 3") == "OK"
    wait_for(lambda: checkpoints(node), "the manifest")
    damage_checkpoints_and_restart(node)


def flip_middle(path):
    flip(path, path.stat().st_size // 2)


@pytest.mark.parametrize("damage", [flip_middle, pytest.param(Path.unlink, marks=pytest.mark.long)])
def test_the_small_files_are_written_again(make_cluster, damage):
    [node] = make_cluster(1, scrub_interval_ms=100).nodes
    assert node("SET", "k", "v") == node("SAVE") == "OK"
    paths = [node.data / name for name in ("format", "identity", "inventory", "log.created", "witness")]
    for path in paths:
        damage(path)
    passes = metric(node, "scrub_passes_total")
    wait_for(lambda: metric(node, "scrub_passes_total") > passes + 1, "a whole pass")
    wait_for(lambda: metric(node, "files_damaged") == 0, "the end of the repairs")
    assert metric(node, "files_repaired_total") >= 2 and all(path.exists() for path in paths)
    node.kill()
    assert node.start().wait_ready()("GET", "k") == b"v"


def wait_for_feed_file(node):
    wait_for(lambda: sum(path.stat().st_size for path in files(node)) > 200_000, "the changes on disk")
    return files(node)[0]


def test_a_feed_loses_nothing_when_its_files_are_damaged_at_one_node_after_another(make_cluster):
    nodes = make_cluster(scrub_interval_ms=100).nodes
    assert keyspace(nodes[0], "CREATE k FEED 64kb") == "OK"
    reader = named_reader(nodes)
    expected = write(nodes[0], range(300))
    wait_for_equal_replicas(nodes[0])
    for node, damage in zip(nodes, [flip_middle, Path.unlink, lambda path: path.write_bytes(b"")], strict=True):
        path = wait_for_feed_file(node)
        damage(path)
        wait_for(lambda node=node: metric(node, "files_repaired_total") == 1, "the repair")
        wait_for(lambda path=path: not path.exists(), "the deletion of the damaged file")
    assert read(reader) == expected


def test_a_single_node_keeps_the_changes_that_follow_the_damage_in_a_feed_file(make_cluster):
    [node] = make_cluster(1, scrub_interval_ms=100).nodes
    assert keyspace(node, "CREATE k FEED 64kb") == "OK"
    early = named_reader([node])
    write(node, range(100))
    late = Reader.from_now([node], "k")
    expected = write(node, range(100, 300))
    flip(wait_for_feed_file(node), 1000)
    wait_for(lambda: metric(node, "files_repaired_total") == 1, "the repair")
    assert read(late) == expected
    assert node("FEED", "READ", "k", early.cursor).startswith("FEEDGAP")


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
