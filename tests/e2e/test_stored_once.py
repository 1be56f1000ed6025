"""A disk keyspace stores a cold value once: its checkpoints refer to the spill files, and a restart does not read those."""

from pathlib import Path

import pytest
from backlogs import Backlog, ask, file_bytes
from changing import keyspace, pipeline, wait_for_equal_replicas
from harness import keypact, wait_for
from memory_limit import MIB
from observing import metric
from test_disk_storage import NO_MEMORY, check, wait_until_cold, write
from test_log_release import files_with
from test_region_tools import wait_for_regions
from test_resends import PATIENT

NUMBERS = range(4096)
DATA_BYTES = len(NUMBERS) * 4096


def fill_and_save(node, numbers=NUMBERS):
    with node.connect(timeout=60) as connection:
        write(connection, numbers)
        assert ask(connection, "SAVE") == "OK"


def test_a_restart_reads_and_writes_no_cold_value(make_cluster):
    node = make_cluster(1, maxmemory="4mb", **PATIENT).nodes[0]
    assert keyspace(node, "CREATE d PARTITIONS 2 STORAGE disk") == "OK"
    backlogs = [Backlog(kind, f"d:{kind}") for kind in ("list", "zset", "stream")]
    for backlog in backlogs:
        backlog.fill(node, 4)
    fill_and_save(node)
    assert file_bytes(node, "checkpoint-*") < 4 * MIB
    assert DATA_BYTES < file_bytes(node, "spill-*.dat")
    node.kill()
    node.start().wait_ready()
    assert node("DBSIZE") == len(NUMBERS) + len(backlogs)
    assert metric(node, "spill_read_bytes_total") == 0
    assert metric(node, "spill_written_bytes_total") < 4 * MIB
    check(node, NUMBERS)
    for backlog in backlogs:
        backlog.assert_held_by(node)


def test_an_idle_node_gives_back_the_files_that_its_checkpoint_names(make_cluster):
    node = make_cluster(1, maxmemory="4mb", **PATIENT).nodes[0]
    assert keyspace(node, "CREATE d STORAGE disk") == "OK"
    backlog = Backlog("list", "d:list")
    backlog.fill(node, 16)
    assert node("SAVE") == "OK"
    assert file_bytes(node, "spill-*.dat") > 8 * MIB
    assert node("DEL", backlog.key) == 1
    wait_for(lambda: not list(node.data.glob("spill-*")), "the spill files to be deleted", timeout=60)


@pytest.mark.parametrize(
    "replication",
    ["raft", pytest.param("chain", marks=pytest.mark.long), pytest.param("leader-follower", marks=pytest.mark.long)],
)
def test_a_peer_gets_the_values_and_then_stores_them_once(make_cluster, replication):
    cluster = make_cluster(maxmemory="4mb", checkpoint_after_bytes=MIB, **PATIENT)
    first, _, absent = cluster.nodes
    assert keyspace(first, f"CREATE d REPLICATION {replication} STORAGE disk") == "OK"
    absent.stop()
    backlog = Backlog("hash", "d:hash")
    backlog.fill(first, 4)
    fill_and_save(first)
    absent.start().wait_ready()
    wait_for(lambda: "installed a snapshot" in absent.log(), "the snapshot", timeout=60)
    wait_for(lambda: file_bytes(absent, "checkpoint-*") < 4 * MIB, "a linked checkpoint", timeout=60)
    absent.kill()
    absent.start().wait_ready()
    wait_for_equal_replicas(first)
    check(first, NUMBERS[::7])


def test_a_recovery_reads_the_files_and_sets_them_aside(make_cluster):
    cluster = make_cluster(maxmemory="2mb", **PATIENT)
    survivor = cluster.nodes[0]
    assert keyspace(survivor, "ALTER default STORAGE disk") == "OK"
    fill_and_save(survivor, NUMBERS[:2048])
    wait_for_equal_replicas(survivor)
    assert survivor("SAVE") == "OK"
    for node in cluster.nodes:
        node.kill()
    kept = {path.name for path in survivor.data.glob("spill-*.dat")}
    keypact("recover", "--yes", "--config", survivor.config)
    assert {path.name for path in survivor.data.glob("before-recovery-*/spill-*.dat")} == kept != set()
    check(survivor.start().wait_ready(), NUMBERS[:2048])


def test_a_purge_rewrites_the_files_of_default(make_cluster):
    cluster = make_cluster(3, init=("--regions", "us,us,eu"), env=NO_MEMORY)
    us, _, eu = cluster.nodes
    wait_for_regions(cluster.nodes)
    assert keyspace(us, "ALTER default STORAGE disk") == "OK"
    # So few of the values leave that no file is worth a compaction.
    with us.connect() as connection:
        pipeline(connection, [["SET", "patients:1", "diagnosis" * 10], *(["SET", n, "x" * 90] for n in range(200))])
    wait_until_cold([eu], 201)
    assert eu("SAVE") == "OK"
    assert any(name.endswith(".dat") for name in files_with(eu, b"diagnosis"))
    assert keyspace(us, "CREATE patients REGIONS us REPLICAS 2 ADOPT") == "OK"
    wait_for(lambda: "purged keyspace patients" in eu.log(), "the purge", timeout=60)
    wait_for(lambda: files_with(eu, b"diagnosis") == [], "the files to be deleted")
    assert eu("GET", "patients:1") == b"diagnosis" * 10 and eu("GET", "199") == b"x" * 90


def assert_restart_needs_only_links(nodes):
    """Kills the nodes once their checkpoints are linked, and starts them again."""

    def is_linked(node):
        return file_bytes(node, "**/checkpoint-*") < DATA_BYTES / 4 < file_bytes(node, "**/spill-*.dat")

    wait_for(lambda: all(map(is_linked, nodes)), "linked checkpoints", timeout=60)
    for node in nodes:
        node.kill()
    for node in nodes:
        node.start()
    for node in nodes:
        node.wait_ready()


@pytest.mark.long
def test_each_core_of_a_host_restarts_from_its_own_files(make_cluster):
    cluster = make_cluster(cores=2, env=NO_MEMORY, checkpoint_after_bytes=MIB, **PATIENT)
    first = cluster.nodes[0]
    wait_for(lambda: len(first("KEYSPACE", "NODES")) == 6, "all cores to join", timeout=60)
    assert keyspace(first, "CREATE d PARTITIONS 4 STORAGE disk") == "OK"
    fill_and_save(first)
    assert_restart_needs_only_links(cluster.nodes)
    wait_for_equal_replicas(first)
    check(first, NUMBERS)


@pytest.mark.long
def test_a_reader_with_a_wrong_clock_gets_the_values_and_stores_them_once(make_cluster):
    options = {"env": NO_MEMORY, "checkpoint_after_bytes": MIB, **PATIENT}
    cluster = make_cluster(init=("--regions", "us,us,eu"), start=False, **options)
    us, _, eu = cluster.nodes
    [library] = Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
    eu.env = NO_MEMORY | {"LD_PRELOAD": str(library), "FAKETIME": "-10", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    wait_for_regions(cluster.start().nodes)
    assert keyspace(us, "CREATE d HOME us SURVIVE zone REPLICAS 2 READS stale STORAGE disk") == "OK"
    fill_and_save(us)
    assert keyspace(us, "ALTER d READERS eu") == "OK"
    assert_restart_needs_only_links([eu])
    wait_for_equal_replicas(us)
    check(eu, NUMBERS)
