"""What three nodes do for one round, in which each of 50 clients sends a command and waits for its reply.

It counts the syncs of the logs, and the TCP segments with data between the nodes. It needs Linux and `ss`.
"""

import argparse
import re
import subprocess
from statistics import median
from urllib.request import urlopen

from compare import COMMANDS, SCRIPTS
from servers import CLIENTS, KEYS, Server, keypact, wait_for_partitions

HTTP_PORT_OFFSET = 200
PEER_PORT_OFFSET = 100
# A command, and the partitions of its keyspace.
CASES = [("SET", 1), ("EVALSHA", 1), ("SET", 3), ("SET", 64)]


def syncs(nodes: list[Server]) -> int:
    total = 0
    for node in nodes:
        with urlopen(f"http://127.0.0.1:{node.port + HTTP_PORT_OFFSET}/metrics") as response:
            (count,) = re.findall(r"^keypact_log_sync_seconds_count\S* (\d+)", response.read().decode(), re.MULTILINE)
        total += int(count)
    return total


def segments(nodes: list[Server]) -> int:
    ports = [node.port + PEER_PORT_OFFSET for node in nodes]
    sockets = " or ".join(f"sport = :{port} or dport = :{port}" for port in ports)
    listing = subprocess.check_output(["ss", "--tcp", "--info", "--numeric", sockets], text=True)
    return sum(map(int, re.findall(r"data_segs_out:(\d+)", listing)))


def measure(server: Server, name: str, rounds: int) -> tuple[float, float]:
    nodes = [server, *server.others]
    script = server.call("SCRIPT", "LOAD", SCRIPTS[name]).split() if name in SCRIPTS else []
    syncs_before, segments_before = syncs(nodes), segments(nodes)
    server.load([name, *script, *COMMANDS[name].split()], f"-c {CLIENTS} -n {rounds * CLIENTS} -r {KEYS}")
    return (syncs(nodes) - syncs_before) / rounds, (segments(nodes) - segments_before) / rounds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("keypact", help="keypact binary, by absolute path or on PATH")
    parser.add_argument("--port", type=int, default=11001, help="first of the ports used, up to 203 above")
    parser.add_argument("--rounds", type=int, default=500, help="rounds in each of three measurements")
    args = parser.parse_args()
    if args.rounds <= 0:
        parser.error("--rounds must be positive")
    print("| Work | Partitions | Syncs | TCP segments |\n|---|---|---|---|")
    for name, partitions in CASES:
        with keypact(args.keypact, args.port, f"--partitions {partitions}") as server:
            wait_for_partitions(server)
            samples = [measure(server, name, args.rounds) for _ in range(3)]
        sync_count, segment_count = map(median, zip(*samples, strict=True))
        print(f"| `{name}` | {partitions} | {sync_count:.1f} | {segment_count:.1f} |", flush=True)


if __name__ == "__main__":
    main()
