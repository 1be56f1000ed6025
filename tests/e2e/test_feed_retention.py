"""The changes that nodes keep on disk for named readers and followers that fall behind a feed's memory."""

import signal

import pytest
import test_export_follow
from changing import fields, keyspace, run
from feeds import FeedError, Reader, create, flatten, follower_readers
from followed_backup import following
from harness import wait_for
from test_backup_follow import restore
from test_export_follow import assert_equal, keys, proxy_to

cleanup, export, start_target = test_export_follow.cleanup, test_export_follow.export, test_export_follow.start_target

VALUE = "v" * 1000


def files(node):
    return sorted(node.config.parent.rglob("feed-*.seg"))


def disk_bytes(node):
    return node.client().info("feeds")["feed_disk_bytes"]


def write(node, numbers, prefix="k:"):
    """Returns the keys, in the order in which the transactions have set them."""
    run(node, *(("MSET", f"{prefix}{n}", VALUE, f"{prefix}last", n) for n in numbers))
    return [f"{prefix}{n}".encode() for n in numbers]


def read(reader):
    transactions = reader.drain()
    assert all(len(transaction) == 2 for transaction in transactions)
    return [change.key for change in flatten(transactions) if change.key != b"k:last"]


def named_reader(nodes):
    reader = Reader.from_now(nodes, "k")
    assert nodes[0]("FEED", "SAVE", "k", "slow", reader.cursor) == "OK"
    for node in nodes:
        wait_for(lambda node=node: follower_readers(node), "the reader")
    return reader


@pytest.mark.long
def test_changes_outlast_a_keyspace_change_and_a_restart_of_all_nodes(cluster):
    first = cluster.nodes[0]
    create(first, k="PARTITIONS 3 FEED 64kb")
    reader = named_reader(cluster.nodes)
    expected = write(first, range(1000))
    assert keyspace(first, "ALTER k PARTITIONS 2 REPLICATION chain") == "OK"
    wait_for(lambda: first("KEYSPACE", "MOVES") == [], "the change", timeout=60)
    expected += write(first, range(1000, 2000))
    for node in cluster.nodes:
        node.stop()
    cluster.start()
    assert all(map(files, cluster.nodes))
    assert all(file.stat().st_mode & 0o077 == 0 for file in files(first))
    assert read(reader) == expected
    assert "keypact_feed_disk_read_bytes_total" in first.http("/metrics")[1]
    assert first("FEED", "SAVE", "k", "slow", reader.cursor) == "OK"
    wait_for(lambda: not any(map(files, cluster.nodes)), "the files to be deleted")
    assert disk_bytes(first) == 0


def test_damaged_and_deleted_files_are_replaced_by_another_node_and_then_are_a_gap(cluster):
    leader, second, third = cluster.nodes
    create(leader, k="FEED 64kb")
    reader = named_reader(cluster.nodes)
    start, expected = reader.cursor, write(leader, range(1000))
    wait_for(lambda: all(sum(file.stat().st_size for file in files(node)) > 900_000 for node in cluster.nodes), "files")
    with files(leader)[0].open("r+b") as file:
        file.seek(500_000)
        file.write(bytes(10_000))
    files(second)[0].unlink()
    assert read(reader) == expected
    files(third)[0].unlink()
    with pytest.raises(FeedError, match="^FEEDGAP"):
        Reader(cluster.nodes, "k", start).drain()
    assert all(node("PING") == "PONG" for node in cluster.nodes)


def test_the_limit_ends_in_a_warning_and_a_gap(make_cluster):
    [node] = make_cluster(1, feed_disk_bytes="1mb").nodes
    create(node, k="FEED 1mb")
    reader = named_reader([node])
    write(node, range(4000))
    assert 0 < disk_bytes(node) <= 1 << 20
    assert node("FEED", "READ", "k", reader.cursor).startswith("FEEDGAP")
    wait_for(lambda: "they exceed feed_disk_bytes" in node.log(), "the warning")


@pytest.mark.long
@pytest.mark.parametrize("size", [1, 9])
def test_paused_followers_need_no_second_copy(make_cluster, start_target, export, tmp_path, size):
    cluster = make_cluster(size)
    node = cluster.nodes[0]
    assert keyspace(node, "ALTER default FEED 64kb") == "OK"
    create(node, k="PARTITIONS 4 FEED 64kb")
    exporter = export(node, target := start_target()).following()
    with following(node, tmp_path) as backup:
        wait_for(lambda: len(follower_readers(node)) == 2, "both readers")
        for process in (exporter.process, backup.process):
            process.send_signal(signal.SIGSTOP)
        write(node, range(2000))
        if size > 1:
            cluster.nodes[-1].kill()
        run(node, ("SADD", "next", *range(50_000)), "RENAME next ranking")
        write(node, range(500), prefix="plain")
        for process in (exporter.process, backup.process):
            process.send_signal(signal.SIGCONT)
        backup.stop()
        assert (exporter.finish()["full_copies"], len(backup.events("full"))) == (1, 1)
    assert_equal(node, target)
    assert [row["name"][:7] for row in map(fields, node("FEED", "READERS"))] == [b"backup-"]
    restore(restored := make_cluster(1).nodes[0], tmp_path)
    assert keys(restored) == keys(target)


def test_a_first_copy_ends_although_the_feed_overflows_meanwhile(node, start_target, export):
    assert keyspace(node, "ALTER default FEED 4kb") == "OK"
    run(node, *(f"SET key{n} {VALUE}" for n in range(10_000)))
    names = set()

    def overflow(request):
        if b'"cursor":null' in request:
            names.update(fields(row)["name"][:12] for row in node("FEED", "READERS"))
            run(node, *[f"SET key {VALUE}"] * 20)

    with proxy_to(target := start_target(), overflow) as proxy:
        assert export(node, proxy).following().finish()["full_copies"] == 1
    assert (names, node("FEED", "READERS")) == ({b"copy-export-"}, [])
    assert_equal(node, target)
