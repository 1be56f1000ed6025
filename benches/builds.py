#!/usr/bin/env python3
"""Compares the packaged binary with a plain build on each workload of workloads.py, in alternating rounds. Needs Linux.

The figures are the servers' CPU time for one pass of a workload, in microseconds, because a rate would mostly measure
the client. So a ratio above 1 means that the package is slower. The exit code is 1 if it is slower on any workload by
more than the noise, or if the server's command table has a command that no workload sends.
"""

import argparse
import os
import statistics
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from itertools import groupby

from commands import Failure
from cpu import process_clock
from results import print_row, report
from servers import Server, keypact
from steady import add_seconds_option, paired, repeating
from workload_session import Pass
from workloads import WORKLOADS, Coverage, Workload, started

# The package's time and the plain build's, for each round.
Times = Sequence[tuple[float, float]]

PLAIN_PORT_OFFSET = 20
# The layout of the code alone makes builds differ by a few percent.
TOLERANCE = 1.05


def cpu_seconds(server: Server) -> float:
    return sum(time.clock_gettime(process_clock(node.pid)) for node in (server, *server.others))


def passes_per_cpu_second(server: Server, run: Pass) -> float:
    before = cpu_seconds(server)
    run()
    return 1 / (cpu_seconds(server) - before)


def is_slower(times: Times) -> bool:
    """Whether the package has lost every round, and the median one by more than the tolerance."""
    ratios = [packaged / plain for packaged, plain in times]
    return min(ratios) > 1 and statistics.median(ratios) > TOLERANCE


def compare(workload: Workload, servers: Sequence[Server], options: argparse.Namespace) -> Times:
    with ExitStack() as stack:
        sides = []
        for server in servers:
            run = stack.enter_context(started(workload, server, options.scale))
            sides.append(repeating(options.seconds, partial(passes_per_cpu_second, server, run)))
        packaged, plain = sides
        return [(1e6 / first, 1e6 / second) for first, second in paired(packaged, plain, options.rounds)]


def slower_workloads(options: argparse.Namespace) -> list[str]:
    chosen = [workload for workload in WORKLOADS if not options.only or workload.name in options.only]
    coverage = Coverage()
    slower = []
    for deployment, workloads in groupby(chosen, lambda workload: workload.deployment):
        with (
            keypact(options.packaged, options.port, deployment) as packaged,
            keypact(options.plain, options.port + PLAIN_PORT_OFFSET, deployment) as plain,
        ):
            for workload in workloads:
                times = compare(workload, [packaged, plain], options)
                report(workload.name, times, options.json)
                if is_slower(times):
                    slower.append(workload.name)
            coverage.add(packaged)
    if not options.only:
        coverage.check()
    return slower


def arguments() -> argparse.Namespace:
    names = [workload.name for workload in WORKLOADS]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("packaged", type=os.path.abspath, help="the path of the binary of `cargo xtask pgo`")
    parser.add_argument("plain", type=os.path.abspath, help="the path of a binary without a profile")
    parser.add_argument("--only", nargs="+", choices=names, metavar="WORKLOAD", help=f"of {', '.join(names)}")
    parser.add_argument("--rounds", type=int, default=7, help="fewer let noise pass for a loss (default: %(default)s)")
    add_seconds_option(parser, default=1)
    parser.add_argument("--scale", type=float, default=1, help="multiplies the data and commands of each workload")
    parser.add_argument("--port", type=int, default=11301, help="first of the ports used, up to 222 above")
    parser.add_argument("--json", action="store_true", help="one JSON object per row")
    options = parser.parse_args()
    if min(options.rounds, options.scale) <= 0:
        parser.error("--rounds and --scale must be positive")
    return options


def main() -> None:
    options = arguments()
    if not options.json:
        print_row(["Workload", "Package, CPU µs", "Plain build", "Ratio"])
        print_row(["---"] * 4)
    try:
        slower = slower_workloads(options)
    except (Failure, OSError) as error:
        sys.exit(f"error: {error}")
    if slower:
        sys.exit(f"error: the package is slower than the plain build on {', '.join(slower)}")


if __name__ == "__main__":
    main()
