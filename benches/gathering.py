"""What three nodes gain when writes wait for those of other clients, also with slow disks and with a delayed network.

One cluster alternates between `keypact-gather-writes` 1 and 0, so "Peer" is the same cluster without those waits.
The rate of a single client shows its latency. Slow disks need Linux and a C compiler.
"""

import argparse
import os
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from compare import COMMANDS, SCRIPTS
from cpu import per_request
from results import Sample, print_header, report_throughput
from servers import CLIENTS, KEYS, Server, keypact, wait_for_partitions
from steady import add_seconds_option, lasting, paired

SETTINGS = ["local", "slow-disk", "delayed-network"]
# For each number of partitions, the command, its pipeline depth and its clients.
LOADS = {
    1: [("SET", 1, 1), ("SET", 1, 6), ("SET", 1, CLIENTS), ("SET", 16, CLIENTS), ("EVALSHA", 1, CLIENTS)],
    64: [("SET", 1, 1), ("SET", 1, CLIENTS), ("SET", 16, CLIENTS)],
}
SLOW_SYNC = """
#include <sys/syscall.h>
#include <unistd.h>
int fdatasync(int file) {
    usleep(DELAY_US);
    return syscall(SYS_fdatasync, file);
}
"""


@contextmanager
def slow_disks(delay_ms: int) -> Iterator[None]:
    """Delays each sync of the processes that are started meanwhile."""
    with tempfile.TemporaryDirectory() as directory:
        library = Path(directory, "sync.so")
        command = ["cc", f"-DDELAY_US={1000 * delay_ms}", "-shared", "-fPIC", "-x", "c", "-o", str(library), "-"]
        subprocess.run(command, input=SLOW_SYNC, text=True, check=True)
        os.environ["LD_PRELOAD"] = str(library)
        try:
            yield
        finally:
            del os.environ["LD_PRELOAD"]


@contextmanager
def cluster(args: argparse.Namespace, setting: str, partitions: int) -> Iterator[Server]:
    options = f"--partitions {partitions}"
    if setting == "delayed-network":
        options += f" --regions a,b,c --rtt-ms {args.delay_ms}"
    with ExitStack() as stack:
        if setting == "slow-disk":
            stack.enter_context(slow_disks(args.delay_ms))
        server = stack.enter_context(keypact(args.keypact, args.port, options))
        wait_for_partitions(server)
        yield server


def side(server: Server, load: tuple[str, int, int], is_on: bool, seconds: float) -> Callable[[], Sample]:
    name, pipeline, clients = load
    script = server.call("SCRIPT", "LOAD", SCRIPTS[name]).split() if name in SCRIPTS else []

    def run(requests: int) -> Sample:
        for node in (server, *server.others):
            reply = node.call("CONFIG", "SET", "keypact-gather-writes", str(int(is_on)))
            assert reply == "OK\n", reply
        before = server.cpu_us()
        options = f"-c {clients} -P {pipeline} -n {requests} -r {KEYS}"
        result = server.load([name, *script, *COMMANDS[name].split()], options)
        cpu_us = per_request(before, server.cpu_us(), requests)
        return Sample(float(result["rps"]), cpu_us, float(result["p99_latency_ms"]))

    return lasting(seconds, run, 10 * clients * pipeline)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("keypact", help="keypact binary, by absolute path or on PATH")
    parser.add_argument("--only", choices=SETTINGS, action="append", help="may be repeated (default: all)")
    parser.add_argument("--delay-ms", type=int, default=3, help="of a sync, or of a round trip (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--port", type=int, default=11001, help="first of the ports used, up to 203 above")
    parser.add_argument("--json", action="store_true", help="one JSON object per row")
    add_seconds_option(parser)
    args = parser.parse_args()
    if min(args.delay_ms, args.rounds, args.seconds) <= 0:
        parser.error("--delay-ms, --rounds and --seconds must be positive")
    print_header(args.json)
    for setting in args.only or SETTINGS:
        for partitions, loads in LOADS.items():
            with cluster(args, setting, partitions) as server:
                for load in loads:
                    name, pipeline, clients = load
                    with_waits, without = (side(server, load, is_on, args.seconds) for is_on in (True, False))
                    title = f"{setting}: `{name}`, pipeline {pipeline}, clients {clients}, partitions {partitions}"
                    report_throughput(title, paired(with_waits, without, args.rounds), args.json)


if __name__ == "__main__":
    main()
