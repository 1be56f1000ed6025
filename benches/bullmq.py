"""BullMQ jobs added and completed a second: one node beside Valkey or Redis, both syncing every write."""

import argparse
import os
import subprocess
from functools import partial
from pathlib import Path

from cpu import per_request
from results import Sample, print_header, report_throughput
from servers import Server, keypact, redis
from steady import add_seconds_option, lasting, paired

RUN = Path(__file__).resolve().parents[1] / "tests/apps/run"


def measure(server: Server, jobs: int) -> Sample:
    """The CPU time includes what the server uses while Node starts and connects."""
    # Completed jobs stay, so the data would grow with each run.
    server.call("FLUSHALL")
    before = server.cpu_us()
    command = [str(RUN), str(server.port), "bullmq-throughput"]
    subprocess.run(command, env=os.environ | {"JOBS": str(jobs)}, check=True, stdout=subprocess.DEVNULL)
    cpu_us = per_request(before, server.cpu_us(), jobs)
    return Sample(float(server.call("GETDEL", "bullmq-throughput")), cpu_us)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("keypact", help="keypact binary, by absolute path or on PATH")
    parser.add_argument("peer", help="valkey-server or redis-server")
    parser.add_argument("--rounds", type=int, default=3)
    add_seconds_option(parser, default=4)
    parser.add_argument("--jobs", type=int, default=5000, help="the least in a round")
    parser.add_argument("--port", type=int, default=11001)
    parser.add_argument("--json", action="store_true", help="one JSON object per row")
    args = parser.parse_args()
    with (
        keypact(args.keypact, args.port, "--nodes 1") as ours,
        redis(args.peer, args.port + 20, "--appendonly yes --appendfsync always") as theirs,
    ):
        first, second = (lasting(args.seconds, partial(measure, server), args.jobs) for server in (ours, theirs))
        pairs = paired(first, second, args.rounds)
        print_header(args.json)
        report_throughput("BullMQ jobs", pairs, args.json)


if __name__ == "__main__":
    main()
