"""Rehearsals of disks that fill or hang, of writes that meet a bug, and of an interrupted restore."""

import subprocess

import pytest
from changing import layout, run, wait_for_equal_replicas
from harness import wait_for
from rehearsal import Operator, rehearses
from test_backup import FORMAT, back_up_strings, stream
from test_disk_space import MIB, leave_free, on_small_disk  # noqa: F401
from test_health import create
from test_incidents_nodes import wait_for_write
from test_self_repair_values import NO_MEMORY, fill, flip_value

HANGING_SYNC = """
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
int fdatasync(int file) {
    while (access(getenv("HANGS_WHILE"), F_OK) == 0) usleep(10000);
    return syscall(SYS_fdatasync, file);
}
"""


def df(node, *flags):
    """Only the node's mount namespace has its small disk."""
    return subprocess.run([*node.prefix, "df", *flags], capture_output=True, text=True).stdout


@pytest.mark.long
@rehearses("disk_low", "disk_full", "replica_lagging", "no_space")
def test_one_disk_fills_and_then_another(make_cluster, on_small_disk, tmp_path):  # noqa: F811
    cluster = make_cluster(start=False, disk_reserve="10mb")
    first, second, third = cluster.nodes
    fillers = {node: on_small_disk(node) for node in (second, third)}
    operator = Operator(cluster.start().nodes, tmp_path)
    operator.stand_in("df", df)
    for filler in fillers.values():
        wait_for(lambda filler=filler: any(filler.parent.glob("data/spare-*")), "the next log segment")

    leave_free(fillers[third], 15 * MIB)
    low = operator.notice("disk_low", node=third.id)
    assert str(third.directory / "disk") in low.follow(by_hand={"enlarge the volume": fillers[third].unlink})
    low.wait_until_over()

    leave_free(fillers[third], 7 * MIB)
    full = operator.notice("disk_full", node=third.id)
    lagging = operator.notice("replica_lagging", node=third.id, keyspace="default")
    leave_free(fillers[second], 7 * MIB)
    no_space = operator.notice("no_space", keyspace="default", nodes=[second.id, third.id])
    wait_for(lambda: first("SET", "k", 1).startswith("DISKFULL"), "a refusal")
    no_space.follow(by_hand={"enlarge the volume": fillers[second].unlink})
    no_space.wait_until_over()
    wait_for_write(first)

    lagging.follow()
    full.follow(by_hand={"enlarge the volume": fillers[third].unlink})
    for incident in (full, lagging):
        incident.wait_until_over()


@pytest.mark.long
@rehearses("stuck")
def test_the_disks_of_both_followers_hang(make_cluster, tmp_path):
    library = tmp_path / "sync.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-x", "c", "-o", library, "-"], input=HANGING_SYNC, text=True, check=True)
    cluster = make_cluster(start=False)
    switches = {node: tmp_path / f"hangs-{node.id}" for node in cluster.nodes}
    for node, switch in switches.items():
        node.env = {"LD_PRELOAD": str(library), "HANGS_WHILE": str(switch)}
    operator = Operator(cluster.start().nodes, tmp_path)
    operator.wait_until_healthy()

    def repair():
        for switch in switches.values():
            switch.unlink(missing_ok=True)

    leader = cluster.leader()
    for follower in cluster.followers():
        switches[follower].touch()
    with leader.connect() as client:
        client.send("SET", "k", 1)
        incident = operator.notice("stuck", node=leader.id, keyspace="default")
    incident.follow(by_hand={"Repair those": repair})
    incident.wait_until_over()
    wait_for_write(leader)


@pytest.mark.long
@rehearses("partition_stopped", "replica_stopped")
def test_a_write_meets_a_bug_at_all_replicas_and_another_at_one(make_cluster, panicking_binary, tmp_path):
    cluster = make_cluster(binary=panicking_binary)
    operator = Operator(cluster.nodes, tmp_path)
    first = cluster.nodes[0]
    create(first, "app", "REPLICAS 3")
    assert first("SADD", "app:set", "kept") == 1
    operator.wait_until_healthy()
    with first.connect() as culprit:
        culprit.send("PANIC.WRITE", "app:set", "refused")
        # A refusal needs the report of every replica.
        stopped = operator.notice("partition_stopped", keyspace="app", nodes=[1, 2, 3])
    assert "resumed" in stopped.follow()
    stopped.wait_until_over()
    assert first("SMEMBERS", "app:set") == [b"kept"]

    operator.wait_until_healthy()
    leader = cluster.node(wait_for(lambda: layout(first, "app")[0]["leader"], "a leader"))
    other = next(node for node in cluster.nodes if node is not leader)
    with other.connect() as culprit:
        culprit.send("PANIC.AT", "app:k", leader.process.pid)
        left_behind = operator.notice("replica_stopped", node=leader.id)
    left_behind.follow()
    left_behind.wait_until_over()
    operator.wait_until_healthy()
    wait_for_equal_replicas(other)


@rehearses("restoring")
def test_a_restore_is_interrupted(node, tmp_path):
    operator = Operator([node], tmp_path)
    backup = tmp_path / "backup"
    back_up_strings(node, backup, "--no-compress", count=200)
    for other_step, keys in (("give it up", 200), ("run it again", 0)):
        assert node("FLUSHALL") == "OK"
        run(node, f"BACKUP RESTORE {FORMAT}", ("BACKUP", "LOAD", stream(backup)[:20_001]))
        incident = operator.notice("restoring")
        incident.follow(skip=[other_step], SOURCE=backup)
        incident.wait_until_over()
        assert node("DBSIZE") == keys


@rehearses("value_damaged")
def test_the_only_copy_of_a_value_is_damaged(make_cluster, tmp_path):
    cluster = make_cluster(1, env=NO_MEMORY, scrub_interval_ms=100)
    operator = Operator(cluster.nodes, tmp_path)
    node = fill(cluster)
    flip_value(node, "d:7")
    incident = operator.notice("value_damaged", node=node.id)
    assert "'d:7'" in incident.message and "checksum" in incident.message
    incident.follow(KEY="d:7")
    incident.wait_until_over()
    assert node("GET", "d:7") is None
