#!/usr/bin/env python3
"""Runs the workload from which `cargo xtask dist` takes its compiler profile.

The compiler inlines little in code that the workload seldom runs. So besides an application's usual traffic, a change
of a keyspace, a backup and a recovery, it repeats each workload of workloads.py. Any error reply fails, and so does a
command in the server's table that was never sent.
"""

import argparse
import math
import os
import subprocess
import sys
import tempfile
from itertools import groupby

from commands import FAMILIES, Client, Failure
from servers import Server, accepts_writes, keypact, wait_for
from traffic import create_keyspaces, run_traffic
from workload_search import documents
from workload_session import Session
from workloads import WORKLOADS, Coverage, data_commands, started

# The compiler ranks code by its share of all counts, so more passes would take from the share of the usual traffic.
PASSES = 2


def serve(server: Server, count: int) -> None:
    with Client(server.port) as client, Client([server, *server.others][-1].port) as subscriber:
        create_keyspaces(client)
        # The messages are few enough to wait in the subscriber's buffers.
        subscriber.call("SUBSCRIBE", "news:0")
        print(f"{run_traffic(server, count):,} mixed commands were answered", file=sys.stderr)


def train_families(binary: str, port: int, scale: float) -> None:
    coverage = Coverage()
    for deployment, workloads in groupby(WORKLOADS, lambda workload: workload.deployment):
        with keypact(binary, port, deployment, io_threads=0) as server:
            for workload in workloads:
                print(f"workload {workload.name}", file=sys.stderr)
                with started(workload, server, scale) as run:
                    for _ in range(math.ceil(PASSES * scale)):
                        run()
                # Each type of value is also written to a checkpoint.
                server.call("SAVE")
            coverage.add(server)
    coverage.check()


def train_traffic(binary: str, port: int, count: int, scale: float) -> None:
    with tempfile.TemporaryDirectory() as directory:
        one_node = f"--nodes 1 --dir {directory}/one"
        print("one node: values of each type, a checkpoint and mixed traffic", file=sys.stderr)
        with keypact(binary, port, one_node, io_threads=0) as server, Session(server, scale) as session:
            # Preparing a workload builds its values, which the recovery and the backup below then read.
            data_commands(FAMILIES, session)
            documents(session)
            session.run("SAVE")
            serve(server, count)
        print("one node with an I/O thread: recovery, mixed traffic and a backup", file=sys.stderr)
        with keypact(binary, port, one_node, io_threads=1) as server:
            wait_for(lambda: accepts_writes(server), "the recovery")
            run_traffic(server, count // 2)
            backup = [binary, "backup", f"{directory}/backup", "--port", str(server.port)]
            subprocess.run(backup, check=True, stdout=subprocess.DEVNULL)
    print("three nodes: mixed traffic, then a change of a keyspace", file=sys.stderr)
    with keypact(binary, port, "", io_threads=0) as server, Client(server.port) as client:
        serve(server, count)
        client.call("KEYSPACE", "ALTER", "plain", "PARTITIONS", "2")
        wait_for(lambda: not client.call("KEYSPACE", "MOVES"), "the change of the keyspace")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("keypact", help="the path of the binary")
    parser.add_argument("--port", type=int, default=11301, help="first of the ports used, up to 202 above")
    parser.add_argument("--pipelines", type=int, default=2000, help="of each client (default: %(default)s)")
    parser.add_argument("--scale", type=float, default=1, help="multiplies the data and commands of each family")
    arguments = parser.parse_args()
    binary = os.path.abspath(arguments.keypact)
    try:
        train_families(binary, arguments.port, arguments.scale)
        train_traffic(binary, arguments.port, arguments.pipelines, arguments.scale)
    except (Failure, OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()
