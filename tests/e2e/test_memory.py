"""The memory budget with real processes: a node's failure and catch-up, clients that do not read, expired gossip keys."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from harness import encode, wait_for

MIB = 1 << 20
BATCH = 100


def peak_mib(node):
    lines = Path(f"/proc/{node.process.pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) >> 10 for line in lines if line.startswith("VmHWM"))


def info(node, section="memory"):
    with node.client() as client:
        return client.info(section)


def write(node, keys, value_bytes, count, stop=None):
    """Writes `count` values round-robin over `keys` keys, or until `stop` is set. Returns how many it wrote."""
    value, written = b"v" * value_bytes, 0
    with node.connect() as connection:
        while written < count and not (written and stop and stop.is_set()):
            numbers = range(written, written + BATCH)
            connection.socket.sendall(b"".join(encode("SET", f"pages:{n % keys}", value) for n in numbers))
            for reply in {connection.read() for _ in numbers} - {"OK"}:
                # Leadership moves when a node stops or returns.
                assert reply.split()[0] in ("TRYAGAIN", "UNCERTAIN"), reply
                break
            else:
                written += BATCH
    return written


def applied(node):
    replicas = node.status()["replicas"]
    return {replica["group"]: replica["applied"] for replica in replicas if replica["keyspace"] == "pages"}


def fail_and_catch_up(make_cluster, policy, maxmemory_mib, keys, value_bytes, rewrites, timeout):
    """Stops a node, rewrites the data, and lets the node catch up while writes continue. Checks every node's peak memory."""
    cluster = make_cluster(maxmemory=f"{maxmemory_mib}mb")
    first, _, last = cluster.nodes
    assert first("KEYSPACE", "CREATE", "pages", "REPLICATION", *policy.split()) == "OK"
    write(first, keys, value_bytes, keys)
    peaks = {"before": peak_mib(last)}
    last.kill()
    wait_for(lambda: all(first("SET", f"pages:{n}", "v") == "OK" for n in range(BATCH)), "the failover")
    write(first, keys, value_bytes, rewrites)
    stop, began = threading.Event(), time.monotonic()
    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write, first, keys, value_bytes, float("inf"), stop)
        try:
            last.start()
            # The second goal is set after the first is reached, so the node must also have the writes made during its catch-up.
            for _ in range(2):
                goal = applied(first)
                wait_for(lambda goal=goal: all(applied(last)[g] >= goal[g] for g in goal), "the catch-up", timeout)
        finally:
            stop.set()
        written = writer.result()
    peaks |= {node.id: peak_mib(node) for node in cluster.nodes}
    print(f"{policy}: peaks {peaks} MiB; caught up in {time.monotonic() - began:.0f} s beside {written} writes")
    wait_for(lambda: "installed a snapshot" in last.log(), "the log to name a snapshot")
    assert max(peaks.values()) <= 1.5 * maxmemory_mib + 256, peaks
    assert last("DBSIZE") == keys


@pytest.mark.long
@pytest.mark.parametrize("policy", ["raft", "chain", "leader-follower ACKS 1"])
def test_memory_stays_bounded_through_a_failure(make_cluster, policy):
    fail_and_catch_up(make_cluster, f"{policy} PARTITIONS 16", 32, 1000, 16000, rewrites=25_000, timeout=60)


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("policy", ["raft", "raft PARTITIONS 16", "chain", "leader-follower ACKS 1"])
def test_a_gigabyte_fits_in_two_through_a_failure(make_cluster, policy):
    fail_and_catch_up(make_cluster, policy, 1024, 250_000, 4000, rewrites=250_000, timeout=600)


def test_the_budget_follows_config_set(node):
    for maxmemory_mib in (64, 16):
        assert node("CONFIG", "SET", "maxmemory", f"{maxmemory_mib}mb") == "OK"
        memory = info(node)
        assert memory["memory_budget"] == (1.25 * maxmemory_mib + 192) * MIB - memory["used_memory_dataset"]
    assert node("SET", "key", "value") == "OK"
    assert info(node)["memory_budget_logs_used"] > 0
    assert 0 < memory["memory_limit"] < 1 << 50
    metrics = node.http("/metrics")[1]
    assert "keypact_memory_budget_bytes " in metrics and 'keypact_memory_share_used_bytes{share="logs"}' in metrics


def test_clients_that_do_not_read_share_one_budget(make_cluster):
    node = make_cluster(1, maxmemory="32mb").nodes[0]
    assert node("SET", "page", "v" * 16000) == "OK"
    with ExitStack() as stack:
        readers = [stack.enter_context(node.connect()) for _ in range(12)]
        for reader in readers:
            reader.socket.sendall(encode("GET", "page") * 3000)  # 48 MB of replies
        for reader in readers:
            assert all(len(reader.read()) == 16000 for _ in range(3000))
        subscribers = [stack.enter_context(node.connect()) for _ in range(20)]
        for subscriber in subscribers:
            subscriber("SUBSCRIBE", "news")
        with node.connect() as publisher:
            for _ in range(1500):  # 24 MB each, which is within the limit for one subscriber
                publisher("PUBLISH", "news", "m" * 16000)
        wait_for(lambda: info(node, "stats")["evicted_clients"] > 0, "an eviction")
        with suppress(ConnectionError), node.connect() as sender:
            sender.socket.sendall(encode("ECHO", "e" * 16000) * 25_000)
            pytest.fail("400 MB of commands were buffered")
        assert peak_mib(node) <= 1.5 * 32 + 256


def test_expired_gossip_keys_make_room_while_a_peer_is_down(make_cluster):
    cluster = make_cluster(maxmemory="8mb")
    first, _, last = cluster.nodes
    assert first("KEYSPACE", "CREATE", "seen", "REPLICATION", "gossip") == "OK"
    assert first("SET", "seen:early", "v", "PX", 2000) == "OK"
    last.kill()
    with first.connect() as connection:
        for batch in range(16):  # 16 MB
            for n in range(50):
                connection.send("SET", f"seen:{batch}.{n}", "v" * 20000, "PX", 50)
            assert {connection.read() for _ in range(50)} == {"OK"}
            wait_for(lambda: info(first)["used_memory"] < 6 * MIB, "expired keys to be deleted")
    wait_for(lambda: first("SET", "order", "paid") == "OK", "a write to another keyspace")
    cluster.start()
    for node in cluster.nodes:
        wait_for(lambda node=node: info(node)["used_memory"] < 1000, f"{node} to delete every expired key")
        assert node("KEYS", "seen:*") == []
