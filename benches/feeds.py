"""What a change feed costs SET, how fast one reader drains a backlog, and how soon a blocked reader hears of a change.

In the rows of SET, the first side has the option that the row names first. The latencies are beside Valkey's XADD and
XREAD BLOCK with the same durability: one node that syncs every write. Standard library only.
"""

import argparse
import json
import selectors
import socket
import statistics
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial

from compare import COMMANDS, VALUE
from results import print_header, print_row, report_throughput
from servers import CLIENTS, Server, fields, keypact, leaders_are_spread, redis, wait_for, wait_for_partitions
from steady import add_seconds_option, alternate, lasting, repeating

SET = f"SET {COMMANDS['SET']}".split()
PARTS = ("writes", "backlog", "latency")
# An upper bound of what one SET of the benchmark takes in a feed.
CHANGE_BYTES = 160
# Occurs once in each change of a reply, as its cause.
CHANGE_END = b"\r\nwrite\r\n"
PONG = b"+PONG\r\n"


def print_figures(work: str, figures: dict[str, float], digits: int, as_json: bool) -> None:
    if as_json:
        print(json.dumps({"work": work} | figures), flush=True)
    else:
        print_row([work, *(f"{name.replace('_', ' ')} {figure:,.{digits}f}" for name, figure in figures.items())])


def leaders(server: Server) -> list[int]:
    """For each partition of `default`, the node that leads it, or 0."""
    layout = fields(json.loads(server.call("-2", "--json", "KEYSPACE", "INFO", "default")))["layout"]
    return [fields(partition)["leader"] or 0 for partition in layout]


@contextmanager
def cluster(binary: str, port: int, options: str) -> Iterator[Server]:
    """Yields node 1, which leads a `default` of one partition. With a feed, the controller moves the leader there."""
    with keypact(binary, port, options) as started:
        first, *others = sorted((started, *started.others), key=lambda node: node.port)
        server = Server(first.port, first.pid, [Server(node.port, node.pid) for node in others])
        if not leaders_are_spread(server):
            server.call("KEYSPACE", "REBALANCE")
        wait_for_partitions(server)
        if leaders(server) in ([2], [3]):
            server.call("KEYSPACE", "FAILOVER", "default", "TO", "1")
            wait_for(lambda: leaders(server) == [1], "node 1 to lead")
        yield server


def writes(args: argparse.Namespace, nodes: int) -> None:
    """Each side has its own cluster. The first load fills the feed, so that every round also pays for trimming it."""
    sides = {"on": (args.keypact, f"--feed {args.feed_mb}mb"), "off": (args.keypact, "")}
    sides |= {"baseline": (args.baseline, "")} if args.baseline else {}
    with ExitStack() as stack:
        servers = {
            name: stack.enter_context(cluster(binary, args.port + 10 * at, f"--nodes {nodes} {options}"))
            for at, (name, (binary, options)) in enumerate(sides.items())
        }
        servers["on"].benchmark(SET, 16, (args.feed_mb << 20) // len(VALUE))
        for pipeline, requests in ((16, args.requests), (1, max(args.requests // 8, CLIENTS))):
            loads = [lasting(args.seconds, partial(each.sample, SET, pipeline), requests) for each in servers.values()]
            rounds = [dict(zip(servers, samples, strict=True)) for samples in alternate(loads, args.rounds)]
            work = f"`SET`, {nodes} node{'s' * (nodes > 1)}, pipeline {pipeline}"
            report_throughput(f"{work}, feed on against off", [(r["on"], r["off"]) for r in rounds], args.json)
            if args.baseline:
                pairs = [(r["off"], r["baseline"]) for r in rounds]
                report_throughput(f"{work}, feed off against the baseline", pairs, args.json)


def connect(port: int) -> socket.socket:
    connection = socket.create_connection(("127.0.0.1", port), timeout=60)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def receive(connection: socket.socket, is_complete: Callable[[bytearray], bool]) -> bytearray:
    reply = bytearray()
    while not is_complete(reply):
        if not (more := connection.recv(1 << 20)):
            raise ConnectionError("the server closed the connection")
        reply += more
        if reply.startswith(b"-"):
            raise RuntimeError(f"the server answered {bytes(reply[:200])!r}")
    return reply


def call(connection: socket.socket, command: str) -> bytearray:
    """The reply to a PING marks the end of the command's, which is therefore not parsed."""
    connection.sendall(f"{command}\r\nPING\r\n".encode())
    return receive(connection, lambda reply: reply.endswith(PONG))


def cursor_of(reply: bytearray) -> str:
    start = reply.index(b"\r\n", len(b"*2\r\n")) + 2
    return reply[start : reply.index(b"\r\n", start)].decode()


def drain_socket(port: int, cursor: str, expected: int) -> None:
    changes = 0
    with connect(port) as connection:
        while count := (reply := call(connection, f"FEED READ default {cursor}")).count(CHANGE_END):
            changes, cursor = changes + count, cursor_of(reply)
    if changes != expected:
        raise RuntimeError(f"read {changes} changes instead of {expected}")


def drain_command(binary: str, port: int, cursor: str) -> None:
    command = [binary, "feed", "default", "--from", cursor, "--until-caught-up", "--port", str(port)]
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True, timeout=600)


def changes_per_second(drain: Callable[[], None], changes: int) -> float:
    start = time.perf_counter()
    drain()
    return changes / (time.perf_counter() - start)


def backlog(args: argparse.Namespace, partitions: int) -> None:
    """One SET is one transaction. Every round reads the same backlog."""
    changes = args.changes
    size = (2 * changes // partitions + 4000) * CHANGE_BYTES
    with cluster(args.keypact, args.port, f"--nodes 3 --partitions {partitions} --feed {size}") as server:
        with connect(server.port) as connection:
            cursor = cursor_of(call(connection, "FEED READ default $"))
        server.for_each_key(f"SET {{}} {VALUE}", changes)
        leader = leaders(server)[0] - 1
        places = {"1 partition, at its leader": leader, "1 partition, at a follower": (leader + 1) % 3}
        readers: dict[str, Callable[[], None]] = {}
        for place, node in (places if partitions == 1 else {f"{partitions} partitions on 3 nodes": 0}).items():
            readers[f"{place}, raw socket"] = partial(drain_socket, args.port + node, cursor, changes)
            readers[f"{place}, `keypact feed`"] = partial(drain_command, args.keypact, args.port + node, cursor)
        drains = [repeating(args.seconds, partial(changes_per_second, drain, changes)) for drain in readers.values()]
        for name, each in zip(readers, zip(*alternate(drains, args.rounds), strict=True), strict=True):
            figures = {"median": statistics.median(each), "lowest": min(each), "highest": max(each)}
            print_figures(f"changes a second, {name}", figures, 0, args.json)


@dataclass
class Watch:
    """A writer, and a reader that blocks for each of its writes."""

    writer: socket.socket
    reader: socket.socket
    write: str
    # With a place for the cursor, if it needs one.
    read: str
    # The last bytes of the reader's reply.
    end: bytes
    cursor: str = ""

    def measure(self) -> tuple[float, float]:
        """Milliseconds from the write's send, and from its acknowledgement, to the reader's reply."""
        self.reader.sendall(f"{self.read.format(self.cursor)}\r\n".encode())
        time.sleep(0.005)  # Lets the reader block, also at a remote leader.
        arrivals: dict[object, float] = {}
        with selectors.DefaultSelector() as selector:
            for connection in (self.writer, self.reader):
                selector.register(connection, selectors.EVENT_READ)
            start = time.perf_counter()
            self.writer.sendall(f"{self.write}\r\n".encode())
            while len(arrivals) < 2:
                events, now = selector.select(20), time.perf_counter()
                if not events:
                    raise TimeoutError("the acknowledgement or the change is missing")
                arrivals |= {selector.unregister(key.fileobj).fileobj: now for key, _ in events}
        receive(self.writer, lambda reply: reply.endswith(b"\r\n"))
        reply = receive(self.reader, lambda reply: reply.endswith(self.end))
        if self.cursor:
            self.cursor = cursor_of(reply)
        return 1000 * (arrivals[self.reader] - start), 1000 * (arrivals[self.reader] - arrivals[self.writer])


def watch_feed(writer: Server, reader: Server, keyspace: str) -> Watch:
    read = f"FEED READ {keyspace} {{}} BLOCK 0"
    watch = Watch(connect(writer.port), connect(reader.port), f"SET {keyspace}:key {VALUE}", read, CHANGE_END)
    watch.cursor = cursor_of(call(watch.reader, f"FEED READ {keyspace} $"))
    return watch


def latency(args: argparse.Namespace) -> None:
    """A negative time from the acknowledgement means that the reader heard first."""
    with ExitStack() as stack:
        one = stack.enter_context(cluster(args.keypact, args.port, "--nodes 1 --feed 1mb"))
        three = stack.enter_context(cluster(args.keypact, args.port + 10, "--nodes 3 --feed 1mb"))
        three.call("KEYSPACE", "CREATE", "wide", "PARTITIONS", "16", "FEED", "1mb")
        sides: dict[str, Callable[[], Watch]] = {
            "1 node": partial(watch_feed, one, one, "default"),
            "3 nodes, at the leader": partial(watch_feed, three, three, "default"),
            "3 nodes, at a follower": partial(watch_feed, three, three.others[0], "default"),
            "3 nodes, 16 partitions": partial(watch_feed, three, three.others[0], "wide"),
        }
        if args.peer:
            port = stack.enter_context(redis(args.peer, args.port + 20, "--appendonly yes --appendfsync always")).port
            commands = (f"XADD stream * field {VALUE}", "XREAD BLOCK 0 STREAMS stream $", f"{VALUE}\r\n".encode())
            sides["peer, `XADD` to `XREAD`"] = lambda: Watch(connect(port), connect(port), *commands)
        samples: dict[str, list[tuple[float, float]]] = {name: [] for name in sides}
        for turn in range(args.rounds):
            for name in sorted(sides, reverse=turn % 2 == 1):
                watch = sides[name]()
                with watch.writer, watch.reader:
                    samples[name] += [watch.measure() for _ in range(args.samples)]
    for name, pairs in samples.items():
        figures = {}
        for origin, column in zip(("send", "acknowledgement"), zip(*pairs, strict=True), strict=True):
            figures[f"from_{origin}_median_ms"] = statistics.median(column)
            figures[f"from_{origin}_p99_ms"] = statistics.quantiles(column, n=100, method="inclusive")[98]
        print_figures(f"latency, {name}", figures, 2, args.json)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("keypact", help="keypact binary, by absolute path or on PATH")
    parser.add_argument("peer", nargs="?", help="valkey-server binary, for the latencies")
    parser.add_argument("--baseline", help="a keypact binary without feeds, to show what they cost when off")
    parser.add_argument("--only", choices=PARTS, action="append", help="may be repeated")
    parser.add_argument("--rounds", type=int, default=5)
    add_seconds_option(parser)
    parser.add_argument("--requests", type=int, default=400_000, help="a round's least SETs; an eighth if unpipelined")
    parser.add_argument("--feed-mb", type=int, default=64, help="size of the feed during the SETs")
    parser.add_argument("--changes", type=int, default=500_000, help="length of the backlog")
    parser.add_argument("--samples", type=int, default=100, help="latency samples per round")
    parser.add_argument("--port", type=int, default=11001, help="first of the ports used, up to 223 above")
    parser.add_argument("--json", action="store_true", help="one JSON object per row")
    args = parser.parse_args()
    parts = args.only or PARTS
    if "writes" in parts:
        print_header(args.json)
        for nodes in (1, 3):
            writes(args, nodes)
    if "backlog" in parts:
        for partitions in (1, 16):
            backlog(args, partitions)
    if "latency" in parts:
        latency(args)


if __name__ == "__main__":
    main()
