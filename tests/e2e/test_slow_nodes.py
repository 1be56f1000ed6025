"""A node that is slow but alive. The scripted tests of `keypact-node` check how soon latency recovers."""

import json
import time
from contextlib import contextmanager
from threading import Event, Thread

import pytest
from harness import wait_for


@contextmanager
def throttled(node, period=0.2):
    """Lets the node run for 20 ms of every period."""
    done = Event()

    def throttle():
        while not done.is_set():
            node.pause()
            time.sleep(period - 0.02)
            node.resume()
            time.sleep(0.02)

    thread = Thread(target=throttle)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def reported_slow(node):
    health = json.loads(node.http("/status")[1])["health"]
    return [row["node"] for row in health["conditions"] if row["kind"] == "node_slow"]


def test_a_leader_under_a_cpu_limit_is_replaced(cluster):
    slow, (other, _) = cluster.leader(), cluster.followers()
    with throttled(slow, period=0.1):
        wait_for(lambda: reported_slow(other) == [slow.id], "node_slow")
        wait_for(lambda: other.group()["leader"] not in (None, slow.id), "another leader")


@pytest.mark.long
def test_a_throttled_node_gives_up_its_roles_and_returns(cluster):
    slow, (other, _) = cluster.leader(), cluster.followers()
    assert other("KEYSPACE", "CREATE", "c", "REPLICATION", "chain") == "OK"
    with throttled(slow):
        wait_for(lambda: reported_slow(other) == [slow.id], "node_slow", timeout=60)
        wait_for(lambda: other.group()["leader"] not in (None, slow.id), "another leader")
        wait_for(lambda: "is out of the chain" in other.http("/status")[1], "a shorter chain")
        wait_for(lambda: f"node {slow.id} responds much more slowly" in other.cli("status", check=False).stderr)
        wait_for(lambda: other("SET", "c:k", 1) == other("SET", "k", 1) == "OK", "writes")
    wait_for(lambda: not reported_slow(other), "the breaker to close", timeout=60)
    other.wait_healthy()
