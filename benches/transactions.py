"""Transfers between two partitions, beside two PostgreSQL clusters with PREPARE TRANSACTION. Standard library only.

One event loop drives both sides. Keypact has three nodes and three synced copies. PostgreSQL has one synced copy;
its clients prepare at both clusters in parallel, commit a decision row, and commit at both in parallel.
"""

import argparse
import itertools
import os
import random
import selectors
import shutil
import signal
import socket
import statistics
import struct
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from cpu import per_request, tree_cpu_us
from results import Sample, print_header, report, report_throughput
from servers import keypact
from steady import add_seconds_option, alternate

Requests = list[tuple[socket.socket, bytes]]
Transfer = Callable[[], Iterator[Requests]]
NUMBERS = itertools.count()


def connect(port: int) -> socket.socket:
    connection = socket.create_connection(("127.0.0.1", port))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def exec_is_complete(reply: bytes) -> bool:
    if b"\n-" in reply:
        raise RuntimeError(reply)
    return reply.count(b"\n") == 6


def keypact_client(port: int, accounts: int) -> Transfer:
    connection = connect(port)

    def transfer() -> Iterator[Requests]:
        pair = random.randrange(accounts), random.randrange(accounts)
        yield [(connection, b"MULTI\r\nDECRBY a:%d 1\r\nINCRBY b:%d 1\r\nEXEC\r\n" % pair)]

    return transfer


def query(text: str) -> bytes:
    return struct.pack("!cI", b"Q", len(text) + 5) + text.encode() + b"\0"


def query_is_complete(reply: bytes) -> bool:
    if b"SERROR" in reply or b"SFATAL" in reply:
        raise RuntimeError(reply)
    return reply.endswith(b"Z\0\0\0\5I")


def receive(connection: socket.socket) -> bytes:
    if not (data := connection.recv(4096)):
        raise ConnectionError("closed by the server")
    return data


def postgres_session(port: int, setup: str) -> socket.socket:
    connection, login = connect(port), b"user\0postgres\0\0"
    for request in struct.pack("!II", len(login) + 8, 3 << 16) + login, query(setup):
        connection.sendall(request)
        reply = b""
        while not query_is_complete(reply):
            reply += receive(connection)
    return connection


def postgres_client(ports: list[int], accounts: int) -> Transfer:
    setup = "PREPARE change AS UPDATE accounts SET balance = balance + $2 WHERE id = $1;"
    setup += "PREPARE decide AS INSERT INTO decisions VALUES ($1)"
    a, b = (postgres_session(port, setup) for port in ports)

    def transfer() -> Iterator[Requests]:
        number = next(NUMBERS)
        prepare = f"BEGIN; EXECUTE change(%d, %d); PREPARE TRANSACTION '{number}'"
        yield [(side, query(prepare % (random.randrange(accounts), amount))) for side, amount in ((a, -1), (b, 1))]
        yield [(a, query(f"EXECUTE decide({number})"))]
        yield [(side, query(f"COMMIT PREPARED '{number}'")) for side in (a, b)]

    return transfer


@contextmanager
def postgres(binaries: Path, port: int, clients: int, accounts: int) -> Iterator[int]:
    """Yields the id of the process that forks the backends."""
    user = "postgres" if os.getuid() == 0 else None  # PostgreSQL does not run as root.
    with tempfile.TemporaryDirectory() as data:
        if user:
            shutil.chown(data, user)
        initdb = [str(binaries / "initdb"), "--no-sync", "-A", "trust", "-U", "postgres", data]
        subprocess.run(initdb, check=True, stdout=subprocess.DEVNULL, cwd=data, user=user)
        options = f"-D . -h 127.0.0.1 -p {port} -k . -N {clients + 10} --max_prepared_transactions={clients}"
        command = [str(binaries / "postgres"), *options.split()]
        with subprocess.Popen(command, stderr=subprocess.PIPE, cwd=data, user=user) as server:
            try:
                assert server.stderr
                if not any(b"ready to accept" in line for line in server.stderr):
                    raise RuntimeError(f"PostgreSQL exited: is port {port} in use?")
                schema = "CREATE TABLE accounts (id int PRIMARY KEY, balance int); CREATE TABLE decisions (id int);"
                postgres_session(
                    port, schema + f"INSERT INTO accounts SELECT generate_series(0, {accounts}), 0"
                ).close()
                yield server.pid
            finally:
                server.send_signal(signal.SIGQUIT)


def measure(
    clients: list[Transfer], is_complete: Callable[[bytes], bool], pids: list[int], seconds: float
) -> tuple[Sample, float]:
    """One round of transfers, and its median latency in microseconds."""
    before = tree_cpu_us(pids)
    start = time.monotonic()
    latencies: list[float] = []
    replies: dict[socket.socket, bytes] = {}
    awaited = [0] * len(clients)

    def repeat(transfer: Transfer) -> Iterator[Requests]:
        while (began := time.monotonic()) < start + seconds:
            yield from transfer()
            latencies.append(time.monotonic() - began)

    def send_next(client: int) -> None:
        for connection, request in next(steps[client], []):
            if connection not in replies:
                selector.register(connection, selectors.EVENT_READ, (client, connection))
            replies[connection] = b""
            awaited[client] += 1
            connection.sendall(request)

    steps = [repeat(transfer) for transfer in clients]
    with selectors.DefaultSelector() as selector:
        for client in range(len(clients)):
            send_next(client)
        while any(awaited):
            if not (events := selector.select(30)):
                raise TimeoutError("no reply for 30 s")
            for key, _ in events:
                client, connection = key.data
                replies[connection] += receive(connection)
                awaited[client] -= is_complete(replies[connection])
                if not awaited[client]:
                    send_next(client)
    rate = len(latencies) / (time.monotonic() - start)
    cpu_us = per_request(before, tree_cpu_us(pids), len(latencies))
    p99_ms = 1000 * sorted(latencies)[len(latencies) * 99 // 100]
    return Sample(rate, cpu_us, p99_ms), 1e6 * statistics.median(latencies)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("keypact", help="keypact binary, by absolute path or on PATH")
    parser.add_argument("postgres", type=Path, help="directory of initdb and postgres")
    parser.add_argument("--clients", type=int, default=32)
    parser.add_argument("--accounts", type=int, default=100_000, help="in each partition")
    parser.add_argument("--rounds", type=int, default=5)
    add_seconds_option(parser, default=3)
    parser.add_argument("--port", type=int, default=11001, help="first of the ports used, up to 203 above")
    parser.add_argument("--json", action="store_true", help="one JSON object per row")
    args = parser.parse_args()
    with ExitStack() as stack:
        server = stack.enter_context(keypact(args.keypact, args.port, ""))
        for words in "KEYSPACE CREATE a", "KEYSPACE CREATE b", "MSET a:0 0 b:0 0":
            assert (reply := server.call(*words.split())).strip() == "OK", reply
        ports = [args.port + 20, args.port + 21]
        our_pids = [node.pid for node in (server, *server.others)]
        their_pids = [stack.enter_context(postgres(args.postgres, port, args.clients, args.accounts)) for port in ports]
        sides = [
            ([keypact_client(server.port, args.accounts) for _ in range(args.clients)], exec_is_complete, our_pids),
            ([postgres_client(ports, args.accounts) for _ in range(args.clients)], query_is_complete, their_pids),
        ]
        rounds = alternate([partial(measure, *side, args.seconds) for side in sides], args.rounds)
        samples = [(ours, theirs) for (ours, _), (theirs, _) in rounds]
        medians = [(ours, theirs) for (_, ours), (_, theirs) in rounds]
        print_header(args.json)
        report_throughput(f"transfers a second, {args.clients} clients", samples, args.json)
        report(f"median latency, µs, {args.clients} clients", medians, args.json)


if __name__ == "__main__":
    main()
