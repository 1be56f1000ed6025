"""Failover time, the cost of idle groups, and client latency during a move, on local clusters. Linux only."""

import argparse
import json
import os
import signal
import socket
import statistics
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from compare import Server, process
from results import report_values

Row = tuple[str, Sequence[float]]
VALUE_BYTES = 1024


@contextmanager
def cluster(args: argparse.Namespace, *options: str) -> Iterator[dict[int, Server]]:
    with process([args.keypact, "up", "--json", "--no-restart", "--port", str(args.port), *options]) as child:
        assert child.stdout
        nodes = json.loads(child.stdout.readline())["nodes"]
        yield {node["id"]: Server(int(node["resp"].rsplit(":", 1)[1]), node["pid"]) for node in nodes}


def admin(args: argparse.Namespace, command: str) -> Any:
    return json.loads(subprocess.check_output([args.keypact, *command.split(), "--port", str(args.port), "--json"]))


def write(connection: socket.socket, key: str) -> bool:
    connection.sendall(f"SET {key} v\r\n".encode())
    return connection.recv(4096) == b"+OK\r\n"


def write_gap_ms(args: argparse.Namespace, replication: str, catalog_leader: int, *options: str) -> float:
    """From `kill -9` of the leader or chain head, node 1, to the next acknowledged write at node 2."""
    with cluster(args, *options) as nodes, socket.create_connection(("127.0.0.1", nodes[2].port), 30) as connection:
        admin(args, f"node transfer {catalog_leader}")
        admin(args, f"keyspace create k --replication {replication}")
        time.sleep(0.6)  # The catalog learns from the next lease renewal which followers are in sync.
        admin(args, "keyspace failover k --to 1")
        assert write(connection, "k:1")
        began = time.monotonic()
        os.kill(nodes[1].pid, signal.SIGKILL)
        while not write(connection, "k:1"):
            assert time.monotonic() < began + 30, "no failover"
        return 1000 * (time.monotonic() - began)


def failover(args: argparse.Namespace, *options: str) -> Iterator[Row]:
    for replication in args.replication or ("raft", "leader-follower", "chain"):
        for case, catalog_leader in (("its leader", 3), ("its and the catalog's leader", 1)):
            gaps = [write_gap_ms(args, replication, catalog_leader, *options) for _ in range(args.rounds)]
            yield f"{replication}, ms without writes after killing {case}", gaps


def failover_etcd(args: argparse.Namespace) -> Iterator[Row]:
    client, peer = (f"http://127.0.0.1:{args.port + offset}" for offset in (20, 21))
    flags = f"--listen-client-urls {client} --advertise-client-urls {client} --listen-peer-urls {peer}"
    flags += f" --initial-advertise-peer-urls {peer} --initial-cluster default={peer} --logger zap --log-outputs log"
    with process(["etcd", *flags.split()]):
        subprocess.run(["etcdctl", "--endpoints", client, "--command-timeout=30s", "get", "x"], check=True)
        yield from failover(args, "--catalog", client.replace("http", "etcd"))


def usage(node: Server) -> tuple[float, float]:
    """CPU seconds and resident MiB."""
    fields = Path(f"/proc/{node.pid}/stat").read_text().rsplit(")", 1)[1].split()
    ticks, pages = int(fields[11]) + int(fields[12]), int(fields[21])
    return ticks / os.sysconf("SC_CLK_TCK"), pages * os.sysconf("SC_PAGE_SIZE") / 2**20


def idle(args: argparse.Namespace) -> Iterator[Row]:
    for replication in args.replication or ("raft", "leader-follower", "chain", "gossip"):
        with cluster(args) as nodes:
            admin(args, f"keyspace create k --replication {replication} --partitions {args.groups}")
            time.sleep(args.seconds)
            before = [usage(node) for node in nodes.values()]
            time.sleep(args.seconds)
            after = [usage(node) for node in nodes.values()]
        name = f"{args.groups} idle {replication} groups, each node's"
        yield f"{name} % of a core", [100 * (a[0] - b[0]) / args.seconds for a, b in zip(after, before, strict=True)]
        yield f"{name} MiB", [mib for _, mib in after]


def move(args: argparse.Namespace) -> Iterator[Row]:
    """One client writes to a three-replica Raft partition while a follower's replica moves to a fourth node."""

    def move_follower() -> float:
        began = time.monotonic()
        assert leader.call("KEYSPACE", "MOVE", "k", "0", str(source), str(target)) == "OK\n"
        while leader.call("KEYSPACE", "MOVES").strip():
            assert time.monotonic() < began + 300, "the move does not end"
            time.sleep(0.1)
        return time.monotonic() - began

    with cluster(args, "--nodes", "4") as nodes, ThreadPoolExecutor(1) as pool:
        admin(args, "keyspace create k")
        partition = admin(args, "keyspace info k")["layout"][0]
        holders, leader = {replica["node"] for replica in partition["replicas"]}, nodes[partition["leader"]]
        source, target = min(holders - {partition["leader"]}), min(nodes.keys() - holders)
        leader.benchmark(["SET", "k:__rand_int__", "v" * VALUE_BYTES], 16, (args.mib << 20) // VALUE_BYTES, 10**9)
        time.sleep(args.seconds)
        with socket.create_connection(("127.0.0.1", leader.port), 30) as connection:
            for name, work in (("before the move", lambda: time.sleep(args.seconds)), ("during it", move_follower)):
                running, latencies = pool.submit(work), []
                while not running.done():
                    began = time.perf_counter()
                    assert write(connection, "k:probe")
                    latencies.append(1000 * (time.perf_counter() - began))
                    time.sleep(0.001)
                yield f"SET p99 {name}, ms", [statistics.quantiles(latencies, n=100, method="inclusive")[98]]
                yield f"slowest SET {name}, ms", [max(latencies)]
        yield f"seconds to move {args.mib} MiB", [running.result() or 0]


def main() -> None:
    suites: dict[str, Callable[[argparse.Namespace], Iterator[Row]]] = {
        "failover": failover,
        "failover-etcd": failover_etcd,
        "idle": idle,
        "move": move,
    }
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("suite", choices=suites)
    parser.add_argument("keypact", help="keypact binary, by absolute path or on PATH")
    parser.add_argument("--rounds", type=int, default=3, help="failover: kills per case")
    parser.add_argument("--groups", type=int, default=1000, help="idle: partitions")
    parser.add_argument("--replication", action="append", help="idle, failover: only this one; may be repeated")
    parser.add_argument("--mib", type=int, default=1024, help="move: size of the partition")
    parser.add_argument("--seconds", type=float, default=5, help="idle, move: time to settle, and to measure")
    parser.add_argument("--port", type=int, default=11001, help="first of the ports used, up to 203 above")
    parser.add_argument("--json", action="store_true", help="one JSON object per row")
    args = parser.parse_args()
    for name, values in suites[args.suite](args):
        report_values(name, values, args.json)


if __name__ == "__main__":
    main()
