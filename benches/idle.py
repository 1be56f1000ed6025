"""Processor time and memory of three nodes that hold many idle groups. Linux; standard library only."""

import argparse
import json
import os
import time
from pathlib import Path

from compare import Server, process


def usage(pid: int) -> tuple[float, float]:
    """Processor seconds so far, and resident MiB."""
    nanoseconds = sum(int(path.read_text().split()[0]) for path in Path(f"/proc/{pid}/task").glob("*/schedstat"))
    pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return nanoseconds / 1e9, pages * os.sysconf("SC_PAGE_SIZE") / 2**20


def measure(args: argparse.Namespace, replication: str) -> tuple[float, float]:
    """Percent of a core and MiB, each at the node that uses most."""
    with process([args.keypact, "up", "--json", "--port", str(args.port)]) as child:
        assert child.stdout
        pids = [node["pid"] for node in json.loads(child.stdout.readline())["nodes"]]
        for first in range(0, args.groups, 250):
            policy = f"REPLICATION {replication} PARTITIONS {min(250, args.groups - first)}"
            reply = Server(args.port, pids[0]).call("KEYSPACE", "CREATE", f"idle{first}", *policy.split())
            assert reply.strip() == "OK", reply
        time.sleep(6)
        before = [usage(pid) for pid in pids]
        time.sleep(args.seconds)
        after = [usage(pid) for pid in pids]
    seconds = max(end[0] - start[0] for start, end in zip(before, after, strict=True))
    return 100 * seconds / args.seconds, max(memory for _, memory in after)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("keypact", help="keypact binary, by absolute path or on PATH")
    parser.add_argument("replication", nargs="+", choices=["raft", "chain", "leader-follower", "gossip"])
    parser.add_argument("--groups", type=int, default=1000)
    parser.add_argument("--seconds", type=float, default=10)
    parser.add_argument("--port", type=int, default=11001, help="first of the ports used, up to 203 above")
    args = parser.parse_args()
    for replication in args.replication:
        percent, memory = measure(args, replication)
        print(f"| {args.groups:,} {replication} groups | {percent:.2f} % of a core | {memory:.0f} MiB |", flush=True)


if __name__ == "__main__":
    main()
