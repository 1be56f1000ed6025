"""Total-order topics beside NATS JetStream with three replicas, and the latency of each order. Standard library only.

Both sides acknowledge every message and deliver it to one subscriber on another node. Keypact syncs; JetStream 2.9
does not. The client only counts markers in the byte stream, so that it costs little beside the servers.
"""

import argparse
import json
import selectors
import socket
import statistics
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial

from compare import keypact, process, report
from steady import add_seconds_option, paired

PAYLOAD = "v" * 63 + "~"


@dataclass
class Link:
    """A connection, the bytes of one publish, and a byte that occurs once in each acknowledgement or message."""

    connection: socket.socket
    request: bytes = b""
    marker: bytes = b"~"

    def receive(self) -> int:
        data = self.connection.recv(1 << 20)
        if not data or data.startswith(b"-") or b"\n-" in data or b'"error"' in data:
            raise RuntimeError(f"the server answered {data[:200]!r}")
        if b"PING\r\n" in data:
            self.connection.sendall(b"PONG\r\n")
        return data.count(self.marker)


@dataclass
class Side:
    publishers: list[Link]
    subscriber: Link

    def throughput(self, window: int, seconds: float) -> float:
        """Messages a second that were both acknowledged and delivered, with `window` in flight per publisher."""
        with selectors.DefaultSelector() as selector:
            start, sent, finished = time.perf_counter(), window * len(self.publishers), 0
            for link in [*self.publishers, self.subscriber]:
                selector.register(link.connection, selectors.EVENT_READ, link)
                link.connection.sendall(link.request * window)
            while finished < 2 * sent:
                if not (events := selector.select(20)):
                    raise TimeoutError(f"{2 * sent - finished} acknowledgements or messages are missing")
                for key, _ in events:
                    finished += (count := key.data.receive())
                    if key.data.request and time.perf_counter() < start + seconds:
                        key.data.connection.sendall(key.data.request * count)
                        sent += count
            return sent / (time.perf_counter() - start)

    def latency(self) -> float:
        """Milliseconds from one publish to its delivery."""
        publisher, start = self.publishers[0], time.perf_counter()
        publisher.connection.sendall(publisher.request)
        while not self.subscriber.receive():
            pass
        elapsed = time.perf_counter() - start
        while not publisher.receive():
            pass
        return 1000 * elapsed


def connect(port: int, greeting: str, until: bytes, timeout: float = 20) -> tuple[socket.socket, bytes]:
    connection, data = socket.create_connection(("127.0.0.1", port), timeout), b""
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.sendall(greeting.encode())
    while not data.endswith(until):
        if not (more := connection.recv(65536)):
            raise ConnectionError(data)
        data += more
    return connection, data


def topic(port: int, order: str, publishers: int) -> Side:
    connect(port, f"TOPIC CREATE {order} ORDER {order}\r\n", b"+OK\r\n")[0].close()
    request = f"*3\r\n$7\r\nPUBLISH\r\n${len(order)}\r\n{order}\r\n${len(PAYLOAD)}\r\n{PAYLOAD}\r\n".encode()
    links = [Link(connect(port + n % 3, "PING\r\n", b"\n")[0], request, b":") for n in range(publishers)]
    return Side(links, Link(connect(port + 1, f"SUBSCRIBE {order}\r\n", b":1\r\n")[0]))


def nats_subscribe(port: int, subject: str) -> socket.socket:
    return connect(port, f'CONNECT {{"verbose":false}}\r\nSUB {subject} 1\r\nPING\r\n', b"PONG\r\n")[0]


def nats_call(port: int, subject: str, request: object) -> None:
    """Repeats a JetStream API call until the cluster accepts it."""
    body, answer = json.dumps(request), b""
    call = f'CONNECT {{"verbose":false}}\r\nSUB api 1\r\nPUB $JS.API.{subject} api {len(body)}\r\n{body}\r\n'
    for _ in range(60):
        try:
            connection, answer = connect(port, call, b"}\r\n", timeout=1)
            connection.close()
            if b'"created"' in answer:
                return
        except OSError as error:
            answer = str(error).encode()
        time.sleep(0.3)
    raise RuntimeError(f"{subject}: {answer!r}")


@contextmanager
def jetstream(binary: str, port: int, publishers: int) -> Iterator[Side]:
    routes = [f"nats://127.0.0.1:{port + 5 + n}" for n in range(3)]
    with ExitStack() as servers:
        for n, route in enumerate(routes):
            options = f"-js -sd . -l log -a 127.0.0.1 -p {port + n} -n n{n} --cluster_name bench --cluster {route}"
            servers.enter_context(process([binary, *options.split(), "--routes", ",".join(routes)]))
        nats_call(port, "STREAM.CREATE.s", {"name": "s", "subjects": ["total"], "storage": "file", "num_replicas": 3})
        subscriber = Link(nats_subscribe(port + 1, "out"))
        # The cheapest consumer: in memory, unreplicated and without acknowledgements.
        consumer = {"deliver_subject": "out", "ack_policy": "none", "num_replicas": 1, "mem_storage": True}
        nats_call(port, "CONSUMER.DURABLE.CREATE.s.c", {"stream_name": "s", "config": consumer | {"durable_name": "c"}})
        requests = [f"PUB total a{n} {len(PAYLOAD)}\r\n{PAYLOAD}\r\n".encode() for n in range(publishers)]
        links = [Link(nats_subscribe(port + n % 3, f"a{n}"), request, b"}") for n, request in enumerate(requests)]
        time.sleep(1)  # Subscriptions spread between NATS servers without a confirmation.
        yield Side(links, subscriber)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("keypact", help="keypact binary, by absolute path or on PATH")
    parser.add_argument("peer", help="nats-server binary")
    parser.add_argument("--rounds", type=int, default=5)
    add_seconds_option(parser)
    parser.add_argument("--publishers", type=int, default=32)
    parser.add_argument("--samples", type=int, default=500, help="latency samples per order")
    parser.add_argument("--port", type=int, default=11001, help="first of the ports used, up to 203 above")
    parser.add_argument("--json", action="store_true", help="one JSON object per row")
    args = parser.parse_args()
    with keypact(args.keypact, args.port, ""), jetstream(args.peer, args.port + 20, args.publishers) as theirs:
        sides = {order: topic(args.port, order, args.publishers) for order in ("fifo", "causal", "total")}
        sides["JetStream"] = theirs
        samples = [[side.latency() for side in sides.values()] for _ in range(args.samples)]
        for name, column in zip(sides, zip(*samples, strict=True), strict=True):
            median, p99 = statistics.median(column), statistics.quantiles(column, n=100, method="inclusive")[98]
            row = {"work": f"latency, {name}", "median_ms": median, "p99_ms": p99}
            print(json.dumps(row) if args.json else f"| {name} | median {median:.2f} ms | p99 {p99:.2f} ms |")
        for window in (1, 32):
            loads = [partial(side.throughput, window, args.seconds) for side in (sides["total"], theirs)]
            pairs = paired(loads[0], loads[1], args.rounds)
            report(f"total order, {args.publishers} publishers, {window} in flight each", pairs, args.json)


if __name__ == "__main__":
    main()
