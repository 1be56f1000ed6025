"""No client can take a node past its memory budget, and clients that only send or read much are served."""

import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest
from harness import Connection, Error, encode, wait_for

MIB = 1 << 20
MAXMEMORY_MIB = 16
BUDGET = (192 + 1.25 * MAXMEMORY_MIB) * MIB


@pytest.fixture
def small_node(make_cluster):
    return make_cluster(1, maxmemory=f"{MAXMEMORY_MIB}mb").nodes[0]


def info(node, field):
    with node.client() as client:
        return client.info("everything")[field]


def held(node):
    return info(node, "memory_budget_clients_used")


def test_clients_without_the_password_have_a_small_share(io_threads, small_node):
    assert small_node("CONFIG", "SET", "requirepass", "secret") == "OK"
    small_node.password = "secret"
    unfinished = encode(*[b"x" * 16000] * 10)[:-10]
    with ExitStack() as stack:
        member = stack.enter_context(small_node.connect())
        member.socket.sendall(encode("ECHO", b"e" * MIB)[:-2])
        newcomer, *strangers = (stack.enter_context(Connection(small_node.host, small_node.port)) for _ in range(201))
        for stranger in strangers:
            with suppress(ConnectionError):
                stranger.socket.sendall(unfinished)
        kept = BUDGET / 32 // len(unfinished)
        wait_for(lambda: info(small_node, "evicted_clients") >= len(strangers) - kept, "the evictions")
        assert newcomer("AUTH", "secret") == "OK"
        member.socket.sendall(b"\r\n")
        assert len(member.read()) == MIB


def test_a_transaction_of_small_commands_is_charged_for_their_memory(small_node):
    with small_node.connect() as client:
        # The prefixes leave 4 MiB of the connection's limit, so that few commands reach it.
        for number in range(6):
            assert client("CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", b"%d" % number + bytes(10 * MIB)) == "OK"
        assert client("MULTI") == "OK"
        client.socket.sendall(encode("GET", "a") * 30_000)
        replies = [client.read() for _ in range(30_000)]
        assert replies[:15_000] == ["QUEUED"] * 15_000 and replies[-1].startswith("OOM")
        assert 63 * MIB < held(small_node) < 65 * MIB
        assert client("EXEC").startswith("EXECABORT")
        assert client("RESET") == "RESET"
        wait_for(lambda: held(small_node) < MIB, "the memory to be released")


def test_tracked_prefixes_are_refused_beyond_the_limit_of_a_connection(small_node):
    with small_node.connect() as client:
        prefixes = (b"%d" % number + bytes(10 * MIB) for number in range(7))
        *accepted, refused = (client("CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", prefix) for prefix in prefixes)
        assert accepted == ["OK"] * 6 and isinstance(refused, Error) and refused.startswith("OOM")
        fields = dict(field.split(b"=") for field in client("CLIENT", "INFO").split())
        assert int(fields[b"tot-mem"]) > 60 * MIB


def test_idle_clients_share_one_limit_whatever_they_hold(io_threads, small_node):
    name = b"n" * (6 * MIB)
    holders = [
        encode("SET", "unfinished", name)[:-2],
        encode("MULTI") + encode("SET", "queued", name),
        encode("CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", name),
        encode("BLPOP", name, 0),
    ]
    with ExitStack() as stack:
        subscriber = stack.enter_context(small_node.connect())
        subscriber("SUBSCRIBE", "news", b"s" * MIB)
        subscriber.read()
        for commands in holders * 5:
            with suppress(ConnectionError):
                stack.enter_context(small_node.connect()).socket.sendall(commands)
        wait_for(lambda: info(small_node, "evicted_clients") > 0 and held(small_node) <= BUDGET / 2, "the evictions")
        assert small_node("PUBLISH", "news", "kept") == 1
        assert subscriber.read() == [b"message", b"news", b"kept"]


def test_many_large_commands_at_once_are_all_served(io_threads, small_node):
    command = encode("EXISTS", b"k" * (8 * MIB))

    def send(_):
        with small_node.connect(timeout=120) as client:
            client.socket.sendall(command)
            return client.read()

    with ThreadPoolExecutor(30) as pool:
        assert list(pool.map(send, range(30))) == [0] * 30


def test_many_readers_of_a_large_hash_at_a_follower_are_all_served(make_cluster):
    cluster = make_cluster(maxmemory=f"{MAXMEMORY_MIB}mb")
    follower, fields = cluster.followers()[0], 8000
    for first in range(0, fields, 500):
        pairs = (word for number in range(first, first + 500) for word in (b"%08d" % number, b"v" * 1000))
        assert follower("HSET", "catalog", *pairs) == 500
    reply_bytes = len(b"*16000\r\n") + fields * len(b"$8\r\n\r\n$1000\r\n\r\n") + fields * 1008

    def read(_):
        with follower.connect(timeout=120) as client:
            client.send("HGETALL", "catalog")
            client.socket.shutdown(socket.SHUT_WR)
            client.input.peek()
            assert held(follower) <= BUDGET / 2
            return sum(map(len, iter(lambda: client.input.read1(MIB), b"")))

    assert read(0) == reply_bytes
    with ThreadPoolExecutor(40) as pool:
        assert list(pool.map(read, range(40))) == [reply_bytes] * 40


def test_a_sender_that_never_finishes_does_not_keep_its_turn(make_cluster):
    node = make_cluster(1, maxmemory="1mb", client_stall_ms=1000).nodes[0]
    start = b"*8\r\n$6\r\nEXISTS\r\n" + encode(*[b"k" * (15 * MIB)] * 4).removeprefix(b"*4\r\n") + b"$100000\r\n"

    def is_closed(client):
        try:
            client.socket.sendall(b"k")
        except ConnectionError:
            return True
        return False

    def keep_sending(client):
        """A command need not wait: the other's bytes may still be in the kernel, or the node may check too late."""
        replies = []
        while not is_done.is_set():
            replies.append(client("EXISTS", *[b"k" * (14 * MIB)] * 4))
        return replies

    is_done = threading.Event()
    with node.connect(timeout=120) as first, node.connect(timeout=120) as second, ThreadPoolExecutor(1) as pool:
        first.socket.sendall(start)
        # Together they exceed the limit. The second is smaller, so it waits for the first.
        replies = pool.submit(keep_sending, second)
        try:
            wait_for(lambda: is_closed(first), "the first sender's disconnection", timeout=60)
        finally:
            is_done.set()
        assert set(replies.result()) == {0}
    assert info(node, "evicted_clients") == 1


def test_a_paused_transaction_keeps_no_memory_from_readers(small_node):
    value = bytes(10 * MIB)
    with small_node.connect(timeout=10) as reader, small_node.connect() as writer:
        # The node learns the size of the reply.
        assert reader("SET", "large", value) == "OK" and reader("GET", "large") == value
        writer_id = writer("CLIENT", "ID")
        assert writer("MULTI") == "OK" and writer("INCR", "count") == "QUEUED"
        assert [writer("GET", "large") for _ in range(5)] == ["QUEUED"] * 5
        with ExitStack() as stack:
            # These leave too little for the transaction's replies, so it gets their memory only during the pause.
            for holder in (stack.enter_context(small_node.connect()) for _ in range(9)):
                assert holder("CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", b"p" + value) == "OK"
            writer.send("EXEC")
            wait_for(lambda: b"cmd=exec" in reader("CLIENT", "LIST", "ID", writer_id), "EXEC to wait")
            assert reader("CLIENT", "PAUSE", 600_000, "WRITE") == "OK"
        assert reader("GET", "large") == value
        assert reader("GET", "count") is None
        assert reader("CLIENT", "UNPAUSE") == "OK"
        assert writer.read() == [1, *[value] * 5]
