"""Client connections: pipelines in any order of sending, reading and closing; limits; memory; shutdown."""

import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
import redis
from harness import Error, encode, wait_for

MIB = 1 << 20


def info(node):
    with node.client() as client:
        return client.info()


@pytest.mark.parametrize("select", [(16,), (-1,), ("one",), (), (1, 2)])
def test_nothing_runs_after_a_refused_select(shared_cluster, select):
    with shared_cluster.nodes[0].connect() as client:
        assert client("SET", "precious", "x") == "OK"
        script = encode("EVAL", "return redis.call('DEL', 'precious')", 0)
        client.socket.sendall(encode("SELECT", *select) + encode("FLUSHDB") + script + b"MULTI\r\nFLUSHDB\r\nEXEC\r\n")
        assert [isinstance(client.read(), Error) for _ in range(6)] == [True, True, True, False, True, True]
        assert (client("SELECT", 0), client("GET", "precious")) == ("OK", b"x")


@pytest.mark.parametrize("ending", [b"", b"QUIT\r\n" + b"PING\r\n" * 50_000, b"*x\r\n" + b"x" * MIB], ids=len)
def test_all_replies_arrive_before_the_connection_ends(shared_cluster, ending):
    value = b"v" * 10_000
    for node in shared_cluster.nodes:
        with node.connect() as client:
            assert client("SET", "wide", value) == "OK"
            client.socket.sendall(encode("GET", "wide") * 1500 + ending)
            client.socket.shutdown(socket.SHUT_WR)
            assert all(client.read() == value for _ in range(1500))
            assert client.input.read().count(b"\r\n") == bool(ending)


@pytest.mark.usefixtures("io_threads")
def test_a_pipeline_runs_although_its_sender_has_left(node):
    node.pause()
    with node.connect() as client:
        client.socket.sendall(b"INCR n\r\n" * 5000)
    node.resume()
    wait_for(lambda: node("GET", "n") == b"5000", "all increments")


@pytest.mark.usefixtures("io_threads")
def test_a_client_past_a_limit_is_closed_with_a_reason(make_cluster):
    limits = {"input_bytes": "2mb", "output_bytes": "1mb", "subscriber_output_bytes": "1mb", "client_stall_ms": 2000}
    node = make_cluster(1, **limits).nodes[0]
    assert node("SET", "k", b"v" * MIB) == "OK"
    with node.connect() as stalled, node.connect() as flooding, node.connect() as subscriber:
        stalled.socket.sendall(encode("GET", "k") * 100)
        with pytest.raises(ConnectionError):
            flooding.socket.sendall(encode("GET", "k") * 3_000_000)
        subscriber("SUBSCRIBE", "news")
        wait_for(lambda: node("PUBLISH", "news", b"x" * MIB) == 0, "the subscriber to be closed")
        reasons = ["exceed input_bytes", "exceed subscriber_output_bytes", "does not read its replies"]
        wait_for(lambda: all(reason in node.log() for reason in reasons), "the reasons in the log")
        wait_for(lambda: info(node)["connected_clients"] == 1, "the connections to end")


def test_a_burst_of_connections_fits_the_backlog(node):
    node.pause()
    with ExitStack() as stack:
        clients = [stack.enter_context(node.connect()) for _ in range(600)]
        node.resume()
        assert all(client("PING") == "PONG" for client in clients)


def test_memory_returns_to_the_system(node):
    with node.connect() as client:
        for key in range(3000):
            client.send("SET", key, b"x" * 100_000)
        assert all(client.read() == "OK" for _ in range(3000))
        assert client("SET", "large", b"x" * 16 * MIB) == "OK"
        assert len(client("MGET", *["large"] * 8)) == 8
        full = info(node)["used_memory_rss"]
        assert client("FLUSHALL") == "OK"
        wait_for(lambda: info(node)["used_memory_rss"] < full / 3, "resident memory to shrink")


@pytest.mark.usefixtures("io_threads")
def test_a_rolling_restart_applies_no_command_twice(cluster):
    restarting = True

    def increment(node, depth):
        """Resends after a lost connection, as clients do by default. Returns the replies."""
        client, replies = node.client(), []
        while restarting:
            pipeline = client.pipeline(transaction=False)
            for _ in range(depth):
                pipeline.incr("n")
            try:
                replies += pipeline.execute()
            except redis.ConnectionError:
                time.sleep(0.02)
        return replies

    with ThreadPoolExecutor(6) as pool:
        workers = [pool.submit(increment, node, depth) for node in cluster.nodes for depth in (1, 20)]
        try:
            for node in [cluster.leader(), *cluster.followers()]:
                wait_for(lambda node=node: info(node)["total_commands_processed"] > 200, "load")
                assert node.stop() == 0
                node.start().wait_ready()
        finally:
            restarting = False
    replies = sorted(reply for worker in workers for reply in worker.result())
    assert replies == list(range(1, int(cluster.nodes[0]("GET", "n")) + 1))


@pytest.mark.usefixtures("io_threads")
def test_stopping_answers_what_ran_and_releases_blocked_clients(node):
    with node.connect() as blocked, node.connect() as writer:
        blocked.send("BLPOP", "queue", 0)
        wait_for(lambda: info(node)["blocked_clients"] == 1, "the client to block")
        writer.socket.sendall(encode("INCR", "n") * 20_000)
        assert writer.read() == 1
        node.process.terminate()
        answered = 1 + writer.input.read().count(b":")
        assert blocked.input.read() == b""
    assert node.process.wait(60) == 0
    assert int(node.start().wait_ready()("GET", "n")) == answered
