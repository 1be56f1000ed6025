"""Gossip keyspaces with real processes: partitions, crashes, repair and membership changes."""

import shutil
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import encode, wait_for


def create(cluster, *options):
    assert cluster.nodes[0]("KEYSPACE", "CREATE", "cart", "REPLICATION", "gossip", *options) == "OK"
    return cluster.nodes


def run(node, *lines):
    with node.client() as client:
        for line in lines:
            client.execute_command(*line.split())


def converge(nodes, expected, timeout=60):
    """Waits until every node gives the expected reply to every command. Arrays are compared as sets."""
    for node in nodes:
        for line, reply in expected.items():

            def matches(node=node, line=line, reply=reply):
                actual = node(*line.split())
                return (set(actual) if isinstance(actual, list) else actual) == reply

            wait_for(matches, f"{line} to give {reply!r:.80} at {node}", timeout)


def load(node, keys, value):
    with node.connect() as connection:
        for start in range(0, len(keys), 1000):
            batch = keys[start : start + 1000]
            connection.socket.sendall(b"".join(encode("SET", f"cart:{key}", value) for key in batch))
            assert {connection.read() for _ in batch} == {"OK"}


def test_both_sides_of_a_partition_serve_and_converge(network, make_cluster):
    a, b, c = nodes = create(make_cluster(network=network), "PARTITIONS", 4)
    run(a, "SET cart:n 10", "SADD cart:s x y", "HSET cart:h f 1", "INCRBY cart:hits 5", "SADD cart:ttl old")
    converge(nodes, {"DBSIZE": 5, "EXISTS cart:n cart:s cart:h cart:hits cart:ttl": 5})
    network.partition([a], [b, c])
    run(a, "SET cart:v first", "INCR cart:n", "SADD cart:s x", "HSET cart:h g 2", "INCR cart:hits")
    run(a, "PEXPIRE cart:ttl 50")
    converge([a], {"EXISTS cart:ttl": 0})
    run(b, "SET cart:v last", "INCR cart:n", "SREM cart:s x y", "DEL cart:h", "DEL cart:hits", "SADD cart:ttl new")
    a.kill()
    a.start()
    converge([a], {"GET cart:v": b"first"})
    assert a("INCR", "cart:n") == 12
    network.heal()
    converge(nodes, {"GET cart:v": b"last", "GET cart:n": b"13", "GET cart:hits": b"1", "SMEMBERS cart:s": {b"x"}})
    converge(nodes, {"HKEYS cart:h": {b"g"}, "SMEMBERS cart:ttl": {b"new"}})


def test_a_stale_replica_does_not_expire_a_persisted_key(cluster):
    a, b, c = nodes = create(cluster, "ACKS", 2)
    run(a, "SET cart:kept v PX 3000", "SET cart:gone v PX 3000")
    c.kill()
    assert a("PERSIST", "cart:kept").startswith("UNCERTAIN")
    a.kill()
    b.kill()
    c.start()
    converge([c], {"GET cart:kept": None})
    cluster.start()
    converge(nodes, {"GET cart:kept": b"v", "GET cart:gone": None, "DBSIZE": 1})


def test_acknowledged_writes_survive_their_replica(make_cluster):
    a, *others, dead = create(make_cluster(5), "REPLICAS", 5, "ACKS", 1)
    dead.kill()
    with a.connect() as connection:
        assert [connection("INCR", "cart:n") for _ in range(200)] == list(range(1, 201))
    a.kill()
    converge(others, {"GET cart:n": b"200"})


@pytest.mark.parametrize("durability", ["always", "none"])
def test_counters_under_crashes(make_cluster, durability):
    cluster = make_cluster(checkpoint_after_bytes=16384)
    nodes = create(cluster, "DURABILITY", durability)
    acknowledged = sent = 0
    for node in nodes:
        converge([node], {"GET cart:absent": None})
        with node.connect() as connection:
            connection.socket.sendall(encode("INCR", "cart:n") * 3000)
            sent += 3000
            acknowledged += sum(isinstance(connection.read(), int) for _ in range(1500))
            node.kill()
        node.start()
    cluster.start()
    wait_for(lambda: all(node.group("cart")["lag"] == 0 for node in nodes), "peers to confirm every write")
    (total,) = {int(node("GET", "cart:n")) for node in nodes}
    assert acknowledged == 4500
    assert (acknowledged if durability == "always" else 0) <= total <= sent


def test_replicas_are_added_and_drained_under_writes(cluster):
    nodes = create(cluster, "REPLICAS", 1, "PARTITIONING", "ring", "PARTITIONS", 2)
    load(nodes[0], range(3000), "v" * 100)
    written = []

    def write_until_copies(count):
        written.extend(node("INCR", "cart:n") for node in nodes)
        groups = [group for node in nodes for group in node.status()["replicas"]]
        return [group["role"] for group in groups if group["keyspace"] == "cart"] == ["peer"] * count

    for replicas in (3, 1, 2):
        wait_for(lambda n=replicas: nodes[0]("KEYSPACE", "ALTER", "cart", "REPLICAS", n) == "OK")
        wait_for(lambda n=replicas: write_until_copies(2 * n), f"{replicas} replicas", 60)
    assert [reply for reply in written if not isinstance(reply, int)] == []
    converge(nodes, {"GET cart:n": b"%d" % len(written), "DBSIZE": 3001})


def test_an_older_copy_stops_and_a_new_directory_replaces_it(cluster, tmp_path):
    a, _, c = nodes = create(cluster, "ACKS", 1)
    assert c("INCR", "cart:n") == 1
    c.kill()
    shutil.copytree(c.data, tmp_path / "copy")
    assert c.start().wait_ready()("INCR", "cart:n") == 2
    c.kill()
    shutil.rmtree(c.data)
    shutil.copytree(tmp_path / "copy", c.data)
    assert c.start().process.wait(60) != 0
    assert "older copy" in c.log()
    shutil.rmtree(c.directory)
    a.cli("node", "remove", c.id)
    a.cli("node", "add", "--dir", cluster.directory, "--id", c.id, "--at", f"{c.host}:{c.port}", "--patience", 0)
    c.start().wait_ready()
    wait_for(lambda: "peer" in [replica["role"] for replica in c.status()["replicas"]], "the new replica", 60)
    assert c("INCR", "cart:n") == 3
    converge(nodes, {"GET cart:n": b"3"})


def test_default_can_be_a_gossip_keyspace(make_cluster):
    a, *_ = nodes = make_cluster(default_keyspace="REPLICATION gossip").nodes
    with a.client() as client:
        assert client.pipeline().incr("used:n").sadd("s", "x").get("used:n").execute() == [1, 1, b"1"]
    assert a("SET", "k", "v", "NX").startswith("UNSUPPORTED")
    converge(nodes, {"KEYS *": {b"used:n", b"s"}})
    assert a("KEYSPACE", "CREATE", "used") != "OK"
    assert a("KEYSPACE", "CREATE", "locks") == "OK"
    assert a("SET", "locks:k", "v", "NX") == "OK"


def test_large_values_replicate_and_oversized_changes_are_refused(cluster):
    a, *_ = nodes = create(cluster)
    assert a("SET", "cart:large", b"x" * (15 << 20)) == "OK"
    assert "16 MiB" in a("SADD", "cart:" + "k" * 10_000, *range(10_000))
    converge(nodes, {"STRLEN cart:large": 15 << 20, "DBSIZE": 1})


def longest_ping(node, done):
    longest = 0
    with node.connect() as connection:
        while not done:
            start = time.monotonic()
            connection("PING")
            longest = max(longest, time.monotonic() - start)
            time.sleep(0.005)
    return round(longest * 1000)


@pytest.mark.parametrize("keys", [20_000, pytest.param(1_000_000, marks=pytest.mark.long)])
def test_repair_checkpoint_and_flush(make_cluster, keys):
    cluster = make_cluster(checkpoint_after_bytes=1 << 20)
    a, b, c = nodes = create(cluster)
    value = b"v" * max(16, 6_000_000 // keys)
    c.kill()
    load(a, range(keys), value)
    c.start()
    wait_for(lambda: c("PING"))
    done, start = [], time.monotonic()
    with ThreadPoolExecutor() as pool:
        pings = [pool.submit(longest_ping, node, done) for node in nodes]
        try:
            load(a, range(0, keys, 100), "new")
            converge(nodes, {"DBSIZE": keys, "GET cart:100": b"new", "GET cart:1": value}, timeout=300)
        finally:
            done.append(time.monotonic() - start)
    print(f"repair: {done[0]:.1f} s; longest PING by node, ms: {[ping.result() for ping in pings]}")
    wait_for(lambda: "repaired from a peer" in c.log(), "the repair in the log")
    for node in nodes:
        node.kill()
    cluster.start()
    converge(nodes, {"DBSIZE": keys}, timeout=300)
    with c.client() as client:
        assert len(set(client.scan_iter(count=5000))) == len(client.keys("cart:*")) == keys
    assert b("FLUSHDB") == "OK"
    converge(nodes, {"DBSIZE": 0})


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("command", ["SADD", "ZADD"])
def test_the_largest_collection_replicates_and_expires(make_cluster, command):
    a, b = nodes = create(make_cluster(2), "REPLICAS", 2)
    limit, size = 4_000_000, f"{command[0]}CARD cart:big"

    def add(connection, members):
        words = members if command == "SADD" else (word for i in members for word in (i * 7919 % limit, i))
        return connection(command, "cart:big", *words)

    with a.connect(timeout=300) as connection:
        start = time.monotonic()
        for first in range(0, limit, 10_000):
            assert add(connection, range(first, first + 10_000)) == 10_000
        print(f"{command}: {(time.monotonic() - start) / limit * 1e6:.1f} µs a member")
        assert "at most 4000000 elements" in add(connection, [limit])
    converge(nodes, {size: limit}, timeout=600)
    with b.connect(timeout=300) as connection:
        assert connection("PEXPIRE", "cart:big", 1) == 1
        wait_for(lambda: connection("EXISTS", "cart:big") == 0, "the deadline", 300)
        assert add(connection, [0]) == 1
    converge(nodes, {size: 1}, timeout=600)
