"""A node whose data directory is on a small tmpfs. The mount lives in its own namespace, so nothing is left behind."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
from harness import wait_for

MIB = 1 << 20


@pytest.fixture
def on_small_disk():
    """Moves a stopped node's data to 64 MiB of tmpfs, and returns the path of a file with which to fill it."""
    command = ["unshare", "-m", "sh", "-c", "echo; exec cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline(), "this test needs mount namespaces"

        def move(node):
            mount = node.directory / "disk"
            mount.mkdir()
            node.prefix = ["nsenter", "-m", "-t", str(holder.pid)]
            subprocess.run([*node.prefix, "mount", "-t", "tmpfs", "-o", "size=64m", "tmpfs", mount], check=True)
            from_outside = Path(f"/proc/{holder.pid}/root{mount}")
            shutil.move(node.data, from_outside)
            # A node fits its log to a small disk only if the segments have their default size.
            node.configure(dir="disk/data", segment_bytes=64 * MIB)
            return from_outside / "filler"

        yield move


def leave_free(filler, free_bytes):
    with filler.open("ab", buffering=0) as file:
        while (excess := shutil.disk_usage(filler).free - free_bytes) > 0:
            try:
                file.write(bytes(min(excess, MIB)))
            except OSError:
                return


def used_memory(node):
    return node.client().info("memory")["used_memory"]


def refuses_writes(node):
    return node("SET", "probe", 1).startswith("DISKFULL")


def test_partitions_continue_without_a_full_node_which_then_catches_up(make_cluster, on_small_disk):
    cluster = make_cluster(start=False)
    small = cluster.nodes[2]
    filler = on_small_disk(small)
    cluster.start()
    names = ["raft", "chain", "leader-follower", "gossip"]
    for name in names:
        assert small("KEYSPACE", "CREATE", name, "REPLICATION", name, "PARTITIONS", 3) == "OK"
    assert (
        small("TOPIC", "CREATE", "total", "ORDER", "total") == small("TOPIC", "CREATE", "fifo", "ORDER", "fifo") == "OK"
    )
    small.lead()
    wait_for(lambda: any(filler.parent.glob("data/spare-*")), "the next log segment, which takes space")
    leave_free(filler, 5 * MIB)
    wait_for(
        lambda: all(group["leader"] not in (None, small.id) for group in small.status()["groups"]), "the handovers"
    )
    value = os.urandom(100_000)
    for name in names:
        # More than the full node has left, and by way of every node.
        for n, node in enumerate(cluster.nodes * 15):
            assert node("SET", f"{name}:{n % 9}", value) == "OK"
        assert small("SET", f"{name}:own", 1) == "OK" and small("GET", f"{name}:own") == b"1"
    assert small("MSET", "raft:a", 1, "chain:a", 1) == "OK"
    assert small("EVAL", "return redis.call('incr', KEYS[1])", 1, "raft:a") == 2
    assert small("PUBLISH", "total", "m") == cluster.nodes[0]("PUBLISH", "fifo", "m") == 0
    assert shutil.disk_usage(filler).free > 4 * MIB and used_memory(small) < MIB
    filler.unlink()
    wait_for(lambda: used_memory(small) > len(names) * 9 * len(value), "the node to catch up")


def test_a_full_follower_that_is_needed_warns_refuses_writes_everywhere_and_recovers(make_cluster, on_small_disk):
    cluster = make_cluster(start=False)
    leader, other, small = cluster.nodes
    filler = on_small_disk(small)
    cluster.start()
    leader.lead()
    assert leader("TOPIC", "CREATE", "t", "ORDER", "total") == "OK"
    wait_for(lambda: any(filler.parent.glob("data/spare-*")), "the next log segment, which takes space")
    leave_free(filler, 15 * MIB)
    wait_for(lambda: "disk space is low" in small.log())
    assert small("SET", "k", "v") == "OK"
    other.stop()
    running = [leader, small]
    leave_free(filler, 7 * MIB)
    wait_for(lambda: all(map(refuses_writes, running)))
    assert "keypact_disk_full 1" in small.http("/metrics")[1]
    assert "node 3 has a nearly full disk" in leader.cli("status", "--json").stdout
    for node in running:
        assert node("ONCE", "t", "SET", "k", "w").startswith("DISKFULL")
        assert node("EVAL", "return redis.call('set', 'k', 'w')", 0).startswith("DISKFULL")
        assert node("PUBLISH", "t", "m").startswith("DISKFULL") and node("PUBLISH", "plain", "m") == 0
        assert node("GET", "k") == node("EVAL", "return redis.call('get', 'k')", 0) == b"v"
        assert node("DEL", "other") == 0
    leave_free(filler, 0)
    wait_for(lambda: all("DISKFULL" in str(node("DEL", "other")) for node in running))
    with small.connect() as client:
        assert (client("MULTI"), client("GET", "k")) == ("OK", "QUEUED")
        assert "DISKFULL" in client("EXEC") and client("GET", "k") == b"v"
    leader.kill()
    other.start().wait_ready()
    wait_for(lambda: small("GET", "k") == b"v", "reads after an election")
    wait_for(lambda: refuses_writes(other))
    filler.unlink()
    wait_for(lambda: all(node("SET", "k", "w") == "OK" for node in (other, small)))


def test_deleting_data_makes_room_on_a_node_that_was_left_behind(make_cluster, on_small_disk):
    cluster = make_cluster(start=False)
    large, _, small = cluster.nodes
    on_small_disk(small)
    cluster.start()
    large.lead()
    value, keys = os.urandom(200_000), iter(range(1_000))
    while "keypact_disk_full 1" not in small.http("/metrics")[1]:
        assert large("SET", next(keys), value) == "OK"
    assert all(large("SET", next(keys), value) == "OK" for _ in range(150))
    assert large("FLUSHALL") == "OK"
    wait_for(lambda: "keypact_disk_full 0" in small.http("/metrics")[1] and used_memory(small) < MIB)


def test_a_disk_filled_by_data_survives_a_restart_and_recovers_by_deletion(make_cluster, on_small_disk):
    node = make_cluster(1, start=False).nodes[0]
    on_small_disk(node)
    value, count = os.urandom(20_000), 0
    with node.start().wait_ready().connect() as client:
        while (reply := client("SET", count, value)) == "OK":
            count += 1
    assert reply.startswith("DISKFULL") and count * len(value) > 8 * MIB
    node.kill()
    assert node.start().wait_ready()("DBSIZE") == count
    assert node("FLUSHALL") == "OK"
    wait_for(lambda: node("SET", "k", value) == "OK")
