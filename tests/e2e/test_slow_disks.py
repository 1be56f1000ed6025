"""Clusters in which every disk takes long to sync."""

import subprocess

import pytest
from harness import wait_for

REPLICATIONS = ["raft", "chain", "leader-follower"]
SYNC_SHIM = """
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
int fdatasync(int file) {
    if (access(getenv("SLOW_WHILE"), F_OK) == 0) usleep(SYNC_MS * 1000);
    return syscall(SYS_fdatasync, file);
}
"""


@pytest.fixture
def slow(tmp_path):
    """The disks are slow while this file exists."""
    return tmp_path / "slow"


@pytest.fixture
def make_slow_cluster(make_cluster, tmp_path, slow):
    def make(size, sync_ms):
        library = tmp_path / "sync.so"
        command = ["cc", f"-DSYNC_MS={sync_ms}", "-shared", "-fPIC", "-x", "c", "-o", library, "-"]
        subprocess.run(command, input=SYNC_SHIM, text=True, check=True)
        return make_cluster(size, env={"LD_PRELOAD": str(library), "SLOW_WHILE": str(slow)})

    yield make
    slow.unlink(missing_ok=True)


def create_keyspaces(node):
    for name in REPLICATIONS:
        assert node("KEYSPACE", "CREATE", name, "PARTITIONS", 1, "REPLICATION", name) == "OK"
        assert node("SET", f"{name}:k", 1) == "OK"


@pytest.mark.parametrize("size", [3, pytest.param(9, marks=pytest.mark.long)])
def test_a_leader_is_replaced_while_all_disks_are_slow(make_slow_cluster, slow, size):
    cluster = make_slow_cluster(size, 400)
    leader, survivor = cluster.leader(), cluster.followers()[0]
    assert leader("SET", "before", 1) == "OK"
    slow.touch()
    leader.kill()
    wait_for(lambda: survivor("SET", "after", 2) == "OK", "a new leader", timeout=60)
    assert survivor("MGET", "before", "after") == [b"1", b"2"]


@pytest.mark.long
def test_every_replication_fails_over(make_slow_cluster, slow):
    leader, survivor, _ = make_slow_cluster(3, 600).nodes
    create_keyspaces(survivor)
    for name in REPLICATIONS:
        wait_for(lambda name=name: survivor("KEYSPACE", "FAILOVER", name, "TO", leader.id) == "OK", "the transfer")
    slow.touch()
    leader.kill()
    for name in REPLICATIONS:
        wait_for(lambda name=name: survivor("SET", f"{name}:k", 2) == "OK", f"a write to {name}", timeout=45)


def test_syncs_that_outlast_the_limit_for_a_hung_disk_fail_no_write(make_slow_cluster, slow):
    node = make_slow_cluster(3, 2500).nodes[0]
    create_keyspaces(node)
    slow.touch()
    # Writes that queue behind each other's syncs can reach the command timeout, which does not grow.
    assert [node("INCR", f"{name}:k") for name in REPLICATIONS] == [2, 2, 2]
