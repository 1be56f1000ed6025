"""Snapshots, changes, backups, imports and feeds carry collections of eight times a node's memory."""

from pathlib import Path

import feeds
import pytest
from backlogs import KINDS, Backlog, assert_within_figure, in_use, leader_of, long, wait_until_on_disk
from changing import groups, has_policy, keyspace
from feeds import call, create
from followed_backup import following
from harness import wait_for
from memory_limit import MIB
from observing import info
from reference_servers import reference_server
from test_resends import PATIENT

pytestmark = pytest.mark.timeout(1800)


def cases(*gate_kinds, small=(), small_mib=4):
    """The gate runs some types with little memory, and the long run all of them with enough to test the figure.

    The long run also has the types in `small` with little memory.
    """
    rows = [(kind, small_mib) for kind in gate_kinds]
    rows += [long(kind, small_mib) for kind in small]
    rows += [long(kind, 64) for kind in KINDS]
    return pytest.mark.parametrize(("kind", "limit_mib"), rows)


def settings(limit_mib):
    return {"maxmemory": f"{limit_mib}mb", **PATIENT}


def alter(node, options):
    """Changes the keyspace `q`, with more patience than a small keyspace needs."""
    before = groups(node, "q")
    assert keyspace(node, f"ALTER q {options}") == "OK"
    wait_for(lambda: groups(node, "q") != before and keyspace(node, "MOVES") == [], "the change", timeout=600)
    assert has_policy(node, "q", options)


def wait_until_caught_up(node, mib):
    """Also compares the replicas."""
    wait_for(lambda: int(info(node)["storage_stored_bytes"]) >= mib * MIB, f"{node} to catch up", timeout=600)
    wait_for(lambda: node.cli("verify", check=False).returncode == 0, "equal replicas", timeout=300)


@cases(small=["list"], small_mib=8)
def test_a_returning_node_installs_a_snapshot(make_cluster, kind, limit_mib):
    cluster = make_cluster(checkpoint_after_bytes=limit_mib * MIB // 4, **settings(limit_mib))
    first, _, absent = cluster.nodes
    create(first, q="STORAGE disk")
    absent.stop()
    assert call([first], "EXISTS", "q:all") == 0
    backlog = Backlog(kind, "q:all").fill(first, 8 * limit_mib)
    with in_use(first, backlog):
        absent.start().wait_ready()
        wait_for(lambda: "installed a snapshot" in absent.log(), "the snapshot", timeout=60 + 4 * limit_mib)
    wait_until_caught_up(absent, 8 * limit_mib)
    backlog.assert_held_by(absent)
    assert_within_figure(cluster.nodes, limit_mib)


@cases(small=["list"])
def test_a_keyspace_is_altered_while_its_queue_is_in_use(make_cluster, kind, limit_mib):
    cluster = make_cluster(**settings(limit_mib))
    first, second, third = cluster.nodes
    create(first, q="STORAGE disk")
    backlog = Backlog(kind, "q:all").fill(first, 8 * limit_mib)
    assert "does not fit in memory" in keyspace(first, "ALTER q STORAGE memory")
    with in_use(second, backlog):
        alter(first, "REPLICATION chain PARTITIONS 3")
    wait_until_caught_up(third, 8 * limit_mib)
    backlog.assert_held_by(third)
    assert_within_figure(cluster.nodes, limit_mib)


@pytest.mark.long(separately=True)
def test_nine_nodes_with_one_down_a_wrong_clock_a_change_and_a_followed_backup(make_cluster, tmp_path):
    cluster = make_cluster(9, start=False, **settings(8))
    first, skewed = cluster.nodes[:2]
    [library] = Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
    skewed.env = {"LD_PRELOAD": str(library), "FAKETIME": "-10", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    cluster.start().nodes[8].kill()
    create(first, q="STORAGE disk")
    backlogs = [Backlog(kind, f"q:{kind}").fill(skewed, 32) for kind in ("stream", "zset")]
    with following(first, tmp_path / "backup", "--enable-feed", "--rate", 0) as backup:
        with in_use(skewed, backlogs[0]), in_use(first, backlogs[1]):
            alter(first, "REPLICATION chain PARTITIONS 3")
        backup.covered()
        backup.stop()
    restored = make_cluster(1, **settings(8)).nodes[0]
    restored.cli("restore", tmp_path / "backup", timeout=600)
    for backlog in backlogs:
        backlog.assert_held_by(skewed)
        backlog.assert_held_by(restored)
    assert_within_figure([*cluster.nodes[:8], restored], 8)


@cases("stream")
def test_a_backup_is_restored(make_cluster, tmp_path, kind, limit_mib):
    node = make_cluster(1, **settings(limit_mib)).nodes[0]
    create(node, q="STORAGE disk")
    backlog = Backlog(kind, "q:all").fill(node, 8 * limit_mib)
    node.cli("backup", tmp_path / "backup", "--rate", 0, timeout=600)
    assert_within_figure([node], limit_mib)

    restored = make_cluster(1, **settings(limit_mib)).nodes[0]
    restored.cli("restore", tmp_path / "backup", timeout=600)
    wait_until_on_disk(restored, "q", limit_mib)
    backlog.assert_held_by(restored)
    assert_within_figure([restored], limit_mib)


@cases()
def test_a_followed_backup_has_the_later_changes(make_cluster, tmp_path, kind, limit_mib):
    node = make_cluster(1, **settings(limit_mib)).nodes[0]
    create(node, q="STORAGE disk")
    backlog = Backlog(kind, "q:all").fill(node, 8 * limit_mib)
    with following(node, tmp_path / "backup", "--enable-feed", "--rate", 0) as backup:
        with node.connect(timeout=120) as connection:
            backlog.add(connection, 500)
            backlog.take(connection, 500)
        backup.covered()
        backup.stop()
    assert_within_figure([node], limit_mib)

    restored = make_cluster(1, **settings(limit_mib)).nodes[0]
    restored.cli("restore", tmp_path / "backup", timeout=600)
    backlog.assert_held_by(restored)
    assert_within_figure([restored], limit_mib)


@cases("list")
def test_a_feed_scan_and_its_later_changes_rebuild_the_collection(make_cluster, tmp_path, kind, limit_mib):
    node = make_cluster(1, **settings(limit_mib)).nodes[0]
    create(node, q="STORAGE disk FEED 1mb")
    backlog = Backlog(kind, "q:all").fill(node, 8 * limit_mib)
    with reference_server("valkey", tmp_path) as copy, node.connect(timeout=120) as connection:
        mirror = feeds.Mirror(copy)
        has_changed = False

        def apply(changes):
            """The collection changes when the scan is in the middle of it."""
            nonlocal has_changed
            mirror.apply(changes)
            if changes and not has_changed:
                backlog.add(connection, 50)
                backlog.take(connection, 50)
                has_changed = True

        reader = feeds.scan([node], "q", apply, "COUNT", 100)
        mirror.apply(feeds.flatten(reader.drain()))
        backlog.assert_numbers(backlog.scan(copy))
    assert_within_figure([node], limit_mib)


@cases("set")
def test_a_collection_is_imported(make_cluster, tmp_path, kind, limit_mib):
    node = make_cluster(1, **settings(limit_mib)).nodes[0]
    create(node, q="STORAGE disk")
    backlog = Backlog(kind, "q:all")
    with reference_server("valkey", tmp_path) as source:
        backlog.add(source, 8 * limit_mib * MIB // backlog.item_bytes)
        assert source("SAVE") == "OK"
    node.cli("import", tmp_path / "dump.rdb", timeout=600)
    wait_until_on_disk(node, "q", limit_mib)
    backlog.assert_held_by(node)
    assert_within_figure([node], limit_mib)


@pytest.mark.long
def test_nine_nodes_with_one_down_hold_and_move_backlogs(make_cluster):
    limit_mib = 8
    cluster = make_cluster(9, **settings(limit_mib))
    create(cluster.nodes[0], q="STORAGE disk")
    absent = leader_of(cluster, "q")
    absent.kill()
    first, second, *_ = (node for node in cluster.nodes if node.running)
    assert call([first], "EXISTS", "q:list") == 0
    backlogs = [Backlog(kind, f"q:{kind}").fill(first, 8 * limit_mib) for kind in ("list", "stream", "hash")]
    with in_use(second, backlogs[0]), in_use(second, backlogs[1]):
        absent.start().wait_ready()
        alter(first, "PARTITIONS 9")
    wait_for(lambda: first.cli("verify", check=False).returncode == 0, "equal replicas", timeout=300)
    for backlog in backlogs:
        backlog.assert_held_by(absent)
    assert_within_figure(cluster.nodes, limit_mib)
