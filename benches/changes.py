"""What clients notice of an online change of a keyspace, and what the traffic profile costs. Needs valkey-benchmark 9."""

import argparse
import random
import socket
import statistics
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from cluster import Row, admin, cluster
from compare import Server
from results import Sample, report, report_values
from steady import SECONDS, lasting, paired, rates

VALUE = "v" * 100
KEY = "k:__rand_int__"
KEY_BYTES = len("k:") + 12
# Well above the time of a synced write, so that a probe does not queue behind itself.
PROBE_SECONDS = 0.02
ALTER_SECONDS = 10
CHANGES = ["REPLICATION chain", "PARTITIONS 16"]


def valkey_benchmark(server: Server, options: str, *words: str) -> list[str]:
    return ["valkey-benchmark", "--csv", "-p", str(server.port), *options.split(), *words]


def fill(server: Server, keys: int) -> None:
    command = valkey_benchmark(server, f"-c 8 -P 128 -n {keys} -r {keys} --sequential", "SET", KEY, VALUE)
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    assert int(server.call("DBSIZE")) == keys


@contextmanager
def load(servers: Sequence[Server], keys: int, rate: int) -> Iterator[None]:
    """Half reads and half writes of random keys, at all nodes. valkey-benchmark exits on the first error reply."""
    options = f"-c 8 -r {keys} --duration 86400 --rps {max(1, rate // (2 * len(servers)))}"
    commands = [valkey_benchmark(s, options, *words) for s in servers for words in (("GET", KEY), ("SET", KEY, VALUE))]
    with ExitStack() as stack:
        children = []
        for command in commands:
            children.append(stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL)))
            stack.callback(children[-1].kill)
        yield
        assert all(child.poll() is None for child in children), "a client got an error"


def probe(server: Server, keys: int, is_write: bool, is_done: Callable[[], bool]) -> list[float]:
    """Milliseconds per request, on a fixed schedule: a request that a pause delays counts from when it was due."""
    latencies, due = [], time.perf_counter() + random.uniform(0, PROBE_SECONDS)
    with socket.create_connection(("127.0.0.1", server.port), 60) as connection, connection.makefile("rb") as replies:
        while not is_done():
            if (ahead := due - time.perf_counter()) > 0:
                time.sleep(ahead)
                due = time.perf_counter()
            key = f"k:{random.randrange(keys):012}"
            connection.sendall((f"SET {key} {VALUE}\r\n" if is_write else f"GET {key}\r\n").encode())
            expected = b"+OK\r\n" if is_write else f"${len(VALUE)}\r\n{VALUE}\r\n".encode()
            reply = replies.readline()
            if reply[:1] == b"$" and reply != b"$-1\r\n":
                reply += replies.readline()
            assert reply == expected, reply
            latencies.append(1000 * (time.perf_counter() - due))
            due += PROBE_SECONDS
    return latencies


def observe(servers: Sequence[Server], keys: int, work: Callable[[], Any]) -> tuple[Any, dict[str, list[float]]]:
    """The result of `work`, and the latencies of a reader and a writer at each node meanwhile."""
    with ThreadPoolExecutor(1 + 2 * len(servers)) as pool:
        task = pool.submit(work)
        probes = {n: [pool.submit(probe, s, keys, n == "SET", task.done) for s in servers] for n in ("GET", "SET")}
    return task.result(), {name: [ms for each in own for ms in each.result()] for name, own in probes.items()}


def alter(server: Server, options: str) -> float:
    """Seconds until the change has ended, including the deletion of the old partitions."""
    began = time.monotonic()
    assert (reply := server.call("KEYSPACE", "ALTER", "k", *options.split())) == "OK\n", reply
    with socket.create_connection(("127.0.0.1", server.port), 60) as connection:
        while True:
            connection.sendall(b"KEYSPACE MOVES\r\n")
            if connection.recv(1 << 16) == b"*0\r\n":
                return time.monotonic() - began
            assert time.monotonic() < began + 1800, "the change does not end"
            time.sleep(0.1)


def p99(latencies: Sequence[float]) -> float:
    return statistics.quantiles(latencies, n=100, method="inclusive")[98]


def change(args: argparse.Namespace, options: str) -> Iterator[Row]:
    """From one Raft partition on three nodes."""
    keys = (args.mib << 20) // (KEY_BYTES + len(VALUE))
    with cluster(args) as nodes:
        admin(args, "keyspace create k")
        servers, before = list(nodes.values()), admin(args, "keyspace info k")["layout"][0]
        fill(nodes[before["leader"]], keys)
        with load(servers, keys, args.rate):
            time.sleep(args.seconds)
            _, quiet = observe(servers, keys, lambda: time.sleep(args.seconds))
            seconds, busy = observe(servers, keys, lambda: alter(servers[0], options))
            # The nodes are still freeing the old partitions.
            _, after = observe(servers, keys, lambda: time.sleep(args.after or args.seconds))
        info = admin(args, "keyspace info k")
        assert info["keys"] == keys and info["layout"][0]["group"] != before["group"], info
    yield f"{options}: seconds for {keys:,} keys", [seconds]
    yield f"{options}: keys a second", [keys / seconds]
    for period, latencies in (("before", quiet), ("during", busy), ("after", after)):
        yield f"{options}: longest wait {period}, ms", [max(map(max, latencies.values()))]
        for name, own in latencies.items():
            yield f"{options}: `{name}` p99 {period}, ms", [p99(own)]


def profile(args: argparse.Namespace) -> None:
    """The same three nodes with the profile on and off, in alternating rounds."""
    with cluster(args) as nodes:
        admin(args, "keyspace create k")
        servers, leader = list(nodes.values()), nodes[admin(args, "keyspace info k")["layout"][0]["leader"]]
        fill(leader, 100_000)

        entry = Server(leader.port, leader.pid, [server for server in servers if server is not leader])

        def measure(words: Sequence[str], pipeline: int, is_on: bool, requests: int) -> Sample:
            for server in servers:
                assert server.call("CONFIG", "SET", "keypact-profile", str(int(is_on))) == "OK\n"
            return entry.sample(words, pipeline, requests)

        for words in (["GET", KEY], ["SET", KEY, VALUE]):
            for pipeline in (1, 16):
                least = args.requests * min(pipeline, 10)
                on, off = (
                    lasting(args.seconds, partial(measure, words, pipeline, is_on), least) for is_on in (True, False)
                )
                rounds = paired(on, off, args.rounds)
                cpu_ns = [(1000 * (a.cpu_us or 0), 1000 * (b.cpu_us or 0)) for a, b in rounds]
                for unit, pairs in ("requests a second", rates(rounds)), ("the nodes' CPU ns a request", cpu_ns):
                    report(f"`{words[0]}`, pipeline {pipeline}, {unit}, profile on and off", pairs, args.json)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("suite", choices=["alter", "profile"])
    parser.add_argument("keypact", help="keypact binary, by absolute path or on PATH")
    parser.add_argument("--change", action="append", help=f"alter: options of KEYSPACE ALTER; default {CHANGES}")
    parser.add_argument("--mib", type=int, default=1024, help="alter: size of the keys and values")
    parser.add_argument("--rate", type=int, default=3000, help="alter: requests a second, besides 300 of the probes")
    parser.add_argument(
        "--seconds",
        type=float,
        help=f"alter: time to settle, and to measure before and after (default: {ALTER_SECONDS}); "
        f"profile: the least duration of a round (default: {SECONDS})",
    )
    parser.add_argument("--after", type=float, help="alter: seconds to measure after the change, if not --seconds")
    parser.add_argument("--rounds", type=int, default=11, help="profile: rounds of each side")
    parser.add_argument(
        "--requests", type=int, default=40_000, help="profile: a round's least; ten times as many if pipelined"
    )
    parser.add_argument("--port", type=int, default=11001, help="first of the ports used, up to 203 above")
    parser.add_argument("--json", action="store_true", help="one JSON object per row")
    args = parser.parse_args()
    if args.seconds is None:
        args.seconds = SECONDS if args.suite == "profile" else ALTER_SECONDS
    if args.suite == "profile":
        return profile(args)
    for options in args.change or CHANGES:
        for name, values in change(args, options):
            report_values(name, values, args.json)


if __name__ == "__main__":
    main()
