"""The waiting commands of a closed connection are dropped."""

import fcntl
import re
import socket
import struct
import termios
from contextlib import ExitStack

import pytest
from harness import encode, wait_for
from memory_limit import MIB
from test_tls import Secure, start


@pytest.fixture(params=["plain", "tls"])
def connect(request, io_threads, make_cluster):
    if request.param == "plain":
        return make_cluster(1, maxmemory="16mb").nodes[0].connect
    [node] = start(make_cluster(1, start=False, init=["--tls"], maxmemory="16mb").nodes)
    return lambda: Secure(node)


def wait_for_clients(observer, count):
    wait_for(lambda: len(observer("CLIENT", "LIST").splitlines()) == count, f"{count} connections")


def abandon_for_quota(connect, observer):
    assert observer("KEYSPACE", "CREATE", "reports", "RATE", 1) == "OK"
    with ExitStack() as stack:
        clients = [stack.enter_context(connect()) for _ in range(10)]
        wait_for_clients(observer, 11)
        for client in clients:
            client.socket.sendall(encode("INCR", "reports:count") * 100)
    wait_for_clients(observer, 1)
    assert observer("KEYSPACE", "ALTER", "reports", "RATE", "off") == "OK"
    assert int(observer("GET", "reports:count") or 0) < 50


def abandon_for_pause(connect, observer):
    assert observer("CLIENT", "PAUSE", 600_000, "WRITE") == "OK"
    for count in 1, 5000:
        with connect() as client:
            assert client("PING") == "PONG"
            client.socket.sendall(encode("INCR", "paused") * count)
    wait_for_clients(observer, 1)
    assert observer("CLIENT", "UNPAUSE") == "OK"
    assert observer("INCR", "paused") == 1


def let_close_overtake_unsent_bytes(connection):
    """An ordinary close waits behind them, so a node that has stopped reading early would never learn of it."""
    [unsent_bytes] = struct.unpack("i", fcntl.ioctl(connection.socket, termios.TIOCOUTQ, bytes(4)))
    if unsent_bytes:
        connection.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def abandon_for_memory(connect, observer):
    def has_waited():
        # The holder keeps its turn for as long as it sends.
        holder.socket.sendall(b"v")
        return re.search(rb"name=waiter .* idle=[1-9]", observer("CLIENT", "LIST"))

    with connect() as holder:
        holder.socket.sendall(encode("SET", "first", bytes(40 * MIB))[: 30 * MIB])
        with connect() as waiter:
            assert waiter("CLIENT", "SETNAME", "waiter") == "OK"
            waiter.socket.sendall(encode("SET", "second", bytes(20 * MIB))[: 300 << 10])
            wait_for(has_waited, "the second writer to wait")
            let_close_overtake_unsent_bytes(waiter)
        wait_for(lambda: not has_waited(), "the second writer's connection to close")
        wait_for_clients(observer, 2)


def test_they_are_dropped_whatever_they_wait_for(connect):
    with connect() as observer:
        abandon_for_quota(connect, observer)
        abandon_for_pause(connect, observer)
        abandon_for_memory(connect, observer)


def test_a_quota_that_is_not_used_up_drops_nothing(node):
    assert node("KEYSPACE", "CREATE", "reports", "RATE", 1_000_000) == "OK"
    with node.connect() as client:
        client.socket.sendall(b"INCR reports:n\r\n" * 2000)
    wait_for(lambda: node("GET", "reports:n") == b"2000", "all increments")
