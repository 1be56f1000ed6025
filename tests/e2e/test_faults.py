"""Operational faults: outages, damaged directories, wrong clocks, and demanding clients."""

import os
import re
import shutil
import subprocess
import time
from pathlib import Path

import pytest
from harness import Error, encode, wait_for


def test_writes_resume_after_peer_traffic_is_dropped(network, make_cluster):
    cluster = make_cluster(network=network)
    one, two, three = cluster.nodes
    # The node with the highest id accepts both of its peer connections and dials none.
    three.lead()
    writer = three.connect()
    assert writer("SET", "a", 1) == "OK"
    network.partition([one], [two, three])
    network.partition([two], [three])
    writer.send("SET", "b", 2)
    time.sleep(8)  # The length of the outage: all connections fall silent, and the first new ones fail too.
    assert writer.read().startswith(("UNCERTAIN", "CLUSTERDOWN"))
    network.heal()
    wait_for(lambda: all(node("SET", "c", 3) == "OK" for node in cluster.nodes), "writes at every node")
    wait_for(lambda: len({node.group()["applied"] for node in cluster.nodes}) == 1, "all nodes to catch up")


def test_nodes_serve_when_nobody_reads_their_log(make_cluster):
    cluster = make_cluster(start=False)
    for node in cluster.nodes:
        node.start(stderr=subprocess.PIPE)
    cluster.start()
    for node in cluster.nodes:
        node.process.stderr.close()
    survivors = cluster.followers()
    cluster.leader().kill()
    wait_for(lambda: all(node("SET", "k", 1) == "OK" for node in survivors), "the survivors to serve")


CLOCK_SHIM = """
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t id, struct timespec *t) {
    int result = syscall(SYS_clock_gettime, id, t);
    if (id == CLOCK_REALTIME && access(getenv("AHEAD_WHILE"), F_OK) == 0) t->tv_sec += 86400;
    return result;
}
"""


def test_keys_expire_after_the_clock_is_corrected(make_cluster, tmp_path):
    library, ahead = tmp_path / "clock.so", tmp_path / "ahead"
    subprocess.run(["cc", "-shared", "-fPIC", "-x", "c", "-o", library, "-"], input=CLOCK_SHIM, text=True, check=True)
    node = make_cluster(env={"LD_PRELOAD": str(library), "AHEAD_WHILE": str(ahead)}).nodes[0]
    assert node("SET", "expired", 1, "EX", 3600) == "OK"
    ahead.touch()
    wait_for(lambda: node("GET", "expired") is None, "the wrong time to take effect")
    ahead.unlink()
    soon = int(time.time()) + 600
    wait_for(lambda: node("SET", "session", 1, "EXAT", soon) == "OK" and node("GET", "session") == b"1", "the rebase")
    assert node("SET", "lock", 1, "PX", 500) == "OK"
    wait_for(lambda: node("PTTL", "lock") == -2, "the lock to expire")
    assert node("GET", "expired") is None
    assert "clock" in node.log()


def test_a_node_without_its_checkpoint_refuses_to_start(node):
    for _ in range(75):
        assert node("SET", "pad", b"x" * 1_000_000) == "OK"
    large = wait_for(lambda: [f for f in node.data.glob("checkpoint-*.snap") if f.stat().st_size > 900_000])
    node.stop()
    large[0].unlink()
    assert node.start().process.wait(30) == 3


def test_a_truncated_log_does_not_vote(make_cluster):
    cluster = make_cluster(segment_bytes=16 << 20)
    one, two, three = cluster.nodes
    one.lead()
    three.stop()
    client, keys = one.connect(), [f"k{i}" for i in range(1000)]
    assert all(client("SET", key, "v" * 4000) == "OK" for key in keys)
    two.stop()
    one.stop()
    os.truncate(min(two.data.glob("wal-*")), 1 << 20)
    two.start()
    three.start()
    time.sleep(3)  # Long enough for these two to elect a leader if they could.
    one.start()
    assert three.wait_ready()("EXISTS", *keys) == len(keys)


def test_an_older_copy_of_a_follower_is_not_ready_while_behind(cluster, tmp_path):
    leader, (old, other) = cluster.leader(), cluster.followers()
    old.stop()
    shutil.copytree(old.data, tmp_path / "copy")
    old.start().wait_ready()
    for _ in range(200):
        leader("INCR", "n")
    committed = leader.group()["commit"]
    wait_for(lambda: old.group()["applied"] >= committed)
    time.sleep(1)  # The node tells its peers its log position in periodic probes, which nothing else shows.
    old.stop()
    shutil.rmtree(old.data)
    shutil.move(tmp_path / "copy", old.data)
    old.start()
    wait_for(lambda: not old.running or old.http("/ready")[0] == 200, "the node to stop or to rejoin")
    assert not old.running or old.group()["applied"] >= committed
    other.stop()
    reply = leader("INCR", "n")
    assert reply == 201 or reply.startswith(("UNCERTAIN", "CLUSTERDOWN"))


def test_flushing_another_database_spares_database_0(node):
    node("SET", "precious", "x")
    for database in (1, 99, "one"):
        with node.connect() as other:
            other.socket.sendall(encode("SELECT", database) + encode("FLUSHDB"))
            assert isinstance(other.read(), Error) == (database != 1)
            other.input.readline()
        assert node("GET", "precious") == b"x"


def test_idle_connections_release_their_buffers(node):
    pool = [node.connect() for _ in range(100)]
    for connection in pool:
        assert connection("SET", "one", b"x" * (4 << 20)) == "OK"

    def resident_mib():
        return int(subprocess.check_output(["ps", "-o", "rss=", "-p", str(node.process.pid)])) >> 10

    wait_for(lambda: resident_mib() <= 200, "resident memory to fall to 200 MiB")


def test_info_counts_expiring_keys(node):
    node("SET", "a", 1, "EX", 1000)
    node("SET", "b", 1)
    assert b"db0:keys=2,expires=1," in node("INFO", "keyspace")


def test_every_node_answers_a_large_mget(cluster):
    value = b"x" * (1 << 20)
    assert cluster.nodes[0]("SET", "k", value) == "OK"
    for node in cluster.nodes:
        assert sum(item == value for item in node("MGET", *["k"] * 80)) == 80


def peak_memory_mib(node):
    return int(re.search(r"VmHWM:\s*(\d+) kB", Path(f"/proc/{node.process.pid}/status").read_text())[1]) >> 10


@pytest.mark.parametrize("reads", ["lease", pytest.param("read-index", marks=pytest.mark.long)])
def test_a_forwarded_pipeline_of_large_reads_takes_bounded_memory(make_cluster, reads):
    cluster = make_cluster(2)
    assert cluster.nodes[0]("KEYSPACE", "CREATE", "blob", "REPLICAS", 1, "READS", reads) == "OK"
    value = b"x" * (2 << 20)
    assert cluster.nodes[0]("SET", "blob:k", value) == "OK"
    for node in cluster.nodes:
        with node.connect() as client:
            assert client("GET", "blob:missing") is None
            client.socket.sendall(encode("GET", "blob:k") * 600)
            assert sum(client.read() == value for _ in range(600)) == 600
    # The replies to one pipeline add up to 1,200 MiB.
    assert max(map(peak_memory_mib, cluster.nodes)) < 500


def test_a_pipeline_sent_before_reading_is_answered(node):
    key, value, client = b"k" * 44, b"v" * 1024, node.connect()
    client("SET", key, value)
    client.socket.sendall(encode("GET", key) * 300_000)
    assert all(client.read() == value for _ in range(300_000))
