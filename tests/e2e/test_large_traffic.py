"""Large writes and replies keep every node within 1.5 x maxmemory + 256 MiB, under a real limit of that size."""

import re
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
from changing import run, wait_for_equal_replicas
from harness import encode, wait_for
from memory_limit import MIB, documented_bytes
from observing import info, memory_mib
from test_gateways import gateway_of
from test_large_values import blob, digest
from test_resends import PATIENT

LONG = [pytest.mark.long, pytest.mark.timeout(900)]
WRITES = {
    "SET": lambda key, value: [["SET", key, value]],
    "HSET": lambda key, value: [["HSET", key, "field", value]],
    "MULTI": lambda key, value: [["MULTI"], ["SET", key, value], ["EXEC"]],
    "EVAL": lambda key, value: [["EVAL", "return redis.call('set', KEYS[1], ARGV[1])", 1, key, value]],
    "MSET": lambda key, value: [["MSET", key, value, "other:key", 1]],
    "ZADD": lambda key, value: [["ZADD", key, 1, value]],
    "feed": lambda key, value: [["SET", key, value]],
}


@pytest.fixture
def make_limited(make_cluster, memory_limit):
    def make(size, maxmemory_mib):
        cluster = make_cluster(size, start=False, maxmemory=f"{maxmemory_mib}mb", election_timeout_ms=1500, **PATIENT)
        for node in cluster.nodes:
            memory_limit(node, documented_bytes(maxmemory_mib * MIB))
        return cluster.start()

    return make


def at_once(work, nodes):
    """Runs `work(connection)` for each of the nodes."""

    def call(node):
        with node.connect(timeout=300) as connection:
            return work(connection)

    with ThreadPoolExecutor(len(nodes)) as pool:
        return list(pool.map(call, nodes))


@pytest.mark.parametrize(
    ("way", "maxmemory_mib", "mib", "writers"),
    [
        ("SET", 64, 20, 3),
        pytest.param("SET", 64, 60, 3, marks=LONG),
        pytest.param("SET", 64, 10, 45, marks=LONG),
        pytest.param("SET", 1024, 420, 3, marks=LONG),
        pytest.param("HSET", 256, 85, 3, marks=LONG),
        pytest.param("MULTI", 256, 80, 3, marks=LONG),
        pytest.param("EVAL", 256, 76, 3, marks=LONG),
        pytest.param("MSET", 256, 76, 3, marks=LONG),
        pytest.param("ZADD", 256, 51, 3, marks=LONG),
        pytest.param("feed", 256, 76, 3, marks=LONG),
    ],
)
def test_large_writers_at_all_nodes_take_turns(make_limited, way, maxmemory_mib, mib, writers):
    nodes, value = make_limited(3, maxmemory_mib).nodes, blob(mib)
    assert nodes[0]("KEYSPACE", "CREATE", "other") == "OK"
    if way == "feed":
        run(nodes[0], "KEYSPACE ALTER default FEED 16mb")
    commands = WRITES[way]("blob", value)
    request = b"".join(encode(*command) for command in commands)

    def write(connection):
        connection.socket.sendall(request)
        return [connection.read() for _ in commands][-1]

    replies = at_once(write, nodes * (writers // 3))
    assert all(reply in ("OK", ["OK"], 0, 1) for reply in replies), replies
    wait_for_equal_replicas(nodes[0])
    [stored] = run(nodes[0], {"HSET": "HGET blob field", "ZADD": "ZRANDMEMBER blob"}.get(way, "GET blob"))
    assert digest(stored) == digest(value)
    print("peaks in MiB:", [memory_mib(node) for node in nodes])


def test_a_write_that_cannot_fit_is_refused_early_and_its_connection_continues(io_threads, make_limited):
    node = make_limited(1, 16).nodes[0]
    # Nothing in a skipped value may be taken for a command.
    value = (b"\r\n" + encode("FLUSHALL")).ljust(MIB // 4) * 288
    request = encode("SET", "blob", value, "EX", 100)
    with node.connect() as client:
        assert client("SET", "kept", 1) == "OK"
        client.socket.sendall(request[:MIB])
        assert client.read().startswith("OOM a write of 72 MiB or more does not fit")
        client.socket.sendall(request[MIB:] + encode("EXISTS", "kept", "blob"))
        client.socket.shutdown(socket.SHUT_WR)
        assert client.read() == 1
    with node.connect() as client:
        replies = [client("MULTI"), client("DEL", "kept"), client("SET", "blob", value), client("EXEC")]
    assert [reply.split()[0] for reply in replies] == ["OK", "QUEUED", "OOM", "EXECABORT"]


def test_a_feed_adds_only_to_the_reservations_of_its_own_keyspace(io_threads, make_limited):
    node = make_limited(1, 16).nodes[0]
    run(node, "KEYSPACE CREATE fed FEED 16mb")
    value = bytes(32 * MIB)
    assert node("SET", "fed:blob", value).startswith("OOM a write of 32 MiB")
    assert node("SET", "blob", value) == "OK"


def test_a_stalled_writer_does_not_keep_its_turn(make_cluster):
    node = make_cluster(1, maxmemory="64mb", client_stall_ms=1000, **PATIENT).nodes[0]
    with node.connect() as stalled:
        stalled.socket.sendall(encode("SET", "first", bytes(60 * MIB))[: 30 * MIB])
        assert node("SET", "second", bytes(3 * MIB)) == "OK"
        assert info(node, "stats")["evicted_clients"] == "1"


def test_a_paused_writer_takes_no_turn(make_cluster):
    paused, other, _ = make_cluster(maxmemory="64mb", client_stall_ms=2000, election_timeout_ms=1500, **PATIENT).nodes
    assert paused("CLIENT", "PAUSE", 600_000, "WRITE") == "OK"
    request = encode("HSET", "first", "field", bytes(20 * MIB))
    with paused.connect() as writer, ThreadPoolExecutor(1) as pool:
        writer_id = writer("CLIENT", "ID")
        sent = pool.submit(writer.socket.sendall, request)
        wait_for(lambda: re.search(rb"tot-net-in=\d{4}", paused("CLIENT", "LIST", "ID", writer_id)), "the write")
        assert other("SET", "second", bytes(20 * MIB)) == "OK"
        assert info(paused, "stats")["evicted_clients"] == "0"
        assert other("EXISTS", "first") == 0
        assert paused("CLIENT", "UNPAUSE") == "OK"
        sent.result()
        assert writer.read() == 1


@pytest.mark.parametrize(
    ("place", "read"),
    [
        ("follower", "GET string"),
        pytest.param("gateway", "HGETALL hash", marks=LONG),
        pytest.param("follower", "HGETALL hash", marks=LONG),
        pytest.param("follower", "MULTI; HGETALL hash; EXEC", marks=LONG),
        pytest.param("gateway", "MGET string", marks=LONG),
        pytest.param("leader", "GET paged", marks=LONG),
        pytest.param("leader", "HGET wide field", marks=LONG),
    ],
)
def test_many_first_readers_of_a_large_value_are_all_served(make_limited, memory_limit, tmp_path, place, read):
    cluster, value = make_limited(3, 48), blob(10)
    leader = cluster.leader()
    assert run(leader, ["SET", "string", value], ["HSET", "wide", "field", value]) == ["OK", 1]
    assert leader("SETRANGE", "paged", 1, value) == len(value) + 1
    for first in range(0, 10_000, 500):
        assert leader("HSET", "hash", *(word for n in range(first, first + 500) for word in (n, value[:1050]))) == 500
    entry = leader if place == "leader" else cluster.followers()[0]
    if place == "gateway":
        timeouts = ["--election-timeout-ms", 1500, "--hold-ms", 20_000, "--command-timeout-ms", 30_000]
        entry = gateway_of(cluster, tmp_path / "gateway", *timeouts)
        memory_limit(entry, documented_bytes(0))
        entry.start().wait_ready()
    wait_for(lambda: entry("HLEN", "hash") == 10_000, "the hash")

    def count_bytes(connection):
        connection.socket.sendall(b"".join(encode(*command.split()) for command in f"{read}; QUIT".split(";")))
        return sum(map(len, iter(lambda: connection.input.read1(MIB), b"")))

    sizes = set(at_once(count_bytes, [entry] * 40))
    assert len(sizes) == 1 and min(sizes) > len(value), sizes
    print("peaks in MiB:", memory_mib(entry), memory_mib(leader))
