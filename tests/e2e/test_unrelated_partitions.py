"""A tool needs only the partitions that it touches."""

import pytest
import test_export_follow
import test_follow
from changing import keyspace, layout, run
from harness import wait_for
from test_export_follow import keys, url

cleanup, start_source, follow = test_follow.cleanup, test_follow.start_source, test_follow.follow
export = test_export_follow.export

pytestmark = pytest.mark.long


def add_scratch(cluster):
    """Creates a keyspace with one replica in database 0. Returns that replica's node, and another."""
    assert keyspace(cluster.nodes[0], "CREATE scratch REPLICAS 1 PARTITIONS 1") == "OK"
    holder = wait_for(lambda: layout(cluster.nodes[0], "scratch")[0]["leader"], "its leader")
    return cluster.node(holder), cluster.node(holder % 3 + 1)


def stop(holder, live):
    holder.kill()
    for database in 0, 3:
        wait_for(lambda at=database: run(live, "SET probe 1", "DEL probe", database=at) == ["OK", 1], "a failover")


def test_single_copies_and_the_restore_of_a_keyspace(cluster, start_source, tmp_path):
    holder, live = add_scratch(cluster)
    source = start_source()
    assert keyspace(live, "CREATE orders") == "OK"
    run(source, "SET orders:1 first", "SET a first", "SELECT 3", "SET b first")
    live.cli("import", url(source))
    live.cli("backup", tmp_path / "backup")
    stop(holder, live)

    run(source, "SET orders:1 second", "SET a second")
    live.cli("import", "--replace", url(source))
    assert run(live, "MGET a orders:1") == [[b"second", b"second"]]
    run(source, "SET a third", "SAVE")
    live.cli("import", "--replace", tmp_path / str(source.port) / "dump.rdb")
    assert live("GET", "a") == b"third"

    # The check that the target is empty, and the count of the keys to export, concern only the chosen database.
    run(live, "FLUSHDB", database=3)
    live.cli("import", url(source, "/3"))
    live.cli("import", "--compare", url(source, "/3"))
    live.cli("export", url(target := start_source(), "/3"))
    assert keys(target, 3) == {"b"}

    live.cli("restore", tmp_path / "backup", "--keyspace", "orders", "--replace")
    assert live("GET", "orders:1") == b"first"

    holder.start().wait_ready()
    run(source, "SET scratch:1 late")
    live.cli("import", "--replace", url(source))
    assert live("GET", "scratch:1") == b"late"


def test_a_continuous_import_resumes_and_catches_up_with_the_partition(cluster, start_source, follow):
    holder, live = add_scratch(cluster)
    follower = follow(source := start_source(), live).following()
    test_follow.settle(source, live, follower)
    follower.kill()
    stop(holder, live)
    follower.start()
    test_follow.settle(source, live, follower)
    run(source, "SET scratch:1 late")
    holder.start()
    follower.finish()
    test_follow.assert_equal(source, live)


def test_a_standby_of_one_database(cluster, start_source, export):
    holder, live = add_scratch(cluster)
    run(live, "SET a 1", database=3)
    stop(holder, live)
    exporter = export(live, target := start_source(), "--enable-feed", path="/3").following()
    exporter.settle(live, target, database=3)
    exporter.finish()
    assert keys(target, 3) == {"a", "marker"}


def test_a_standby_resumes_into_a_cluster_that_lacks_a_partition(cluster, make_cluster, export):
    holder, live = add_scratch(cluster)
    [source] = make_cluster(1).nodes
    exporter = export(source, live, "--enable-feed", "--service").following()
    exporter.finish()
    stop(holder, live)
    exporter.start()
    exporter.following().settle(source, live)
    source.cli("export", "--promote", url(live))
