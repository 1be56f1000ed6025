"""Two servers under redis-benchmark, in alternating rounds on loopback. Standard library only.

release       three nodes, against three nodes of another Keypact binary
partitions    64 partitions on three nodes, against one partition
asynchronous  a leader and an asynchronous follower on each side, without syncing
synced        one node on each side, syncing every write
replicated    three synced nodes, against a primary and two asynchronous replicas that sync every second
equal         the same at equal guarantees: the peer syncs every write, and WAITAOF 1 1 follows each
threads       as synced, for each number of I/O threads
memory        resident bytes a key

Figures are medians over rounds. CPU time is per request, summed over all server processes of a side; it needs Linux.
"""

import argparse
import math
import os
import time
from collections.abc import Sequence
from contextlib import AbstractContextManager, ExitStack
from functools import partial

from cpu import main_thread_cpu_us, per_request
from results import Sample, print_header, report, report_throughput
from servers import CLIENTS, KEYS, Server, keypact, process, redis, replicated_redis, wait_for_partitions
from steady import add_seconds_option, alternate, lasting

__all__ = ["COMMANDS", "STRINGS", "VALUE", "Server", "keypact", "process", "redis", "report"]

# A command and its pipeline depth.
Row = tuple[str, int]
# Keypact and its peer.
Pair = tuple[Server, Server]

VALUE = "v" * 64
LIMITER = "local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.call('EXPIRE', KEYS[1], 60) end return n"
SCRIPTS = {"EVALSHA": LIMITER, "EVALSHA_RO": "return redis.call('GET', KEYS[1])"}
COMMANDS = {
    "SET": f"key:__rand_int__ {VALUE}",
    "GET": "key:__rand_int__",
    "HSET": f"hash __rand_int__ {VALUE}",
    "LPUSH": f"list {VALUE}",
    "SADD": "set __rand_int__",
    "ZADD": "zset __rand_int__ __rand_int__",
    "XADD": f"stream * field {VALUE}",
    "EVALSHA": "1 limit:__rand_int__",
    "EVALSHA_RO": "1 key:__rand_int__",
}
MEMORY_KEYS = 1_000_000
MEMORY = {
    "64-byte strings": ("SET {} " + VALUE, "GET {}"),
    "8-byte strings": ("SET {} " + VALUE[:8], "GET {}"),
    "hashes of three fields": ("HSET {} name ada city london visits 7", "HGETALL {}"),
}
STRINGS = [("SET", 1), ("SET", 16), ("GET", 1), ("GET", 16)]
TYPES = [("GET", 64), ("HSET", 16), ("LPUSH", 16), ("SADD", 16), ("ZADD", 16), ("XADD", 16), ("EVALSHA", 1)]
ROWS = {
    "release": STRINGS,
    "partitions": STRINGS,
    "asynchronous": [("SET", 16)],
    "synced": [*STRINGS, *TYPES, ("EVALSHA", 16), ("EVALSHA_RO", 1)],
    "replicated": [*STRINGS, ("EVALSHA", 1)],
    "equal": [("SET", 1)],
    "threads": STRINGS,
}
SYNCED = "--appendonly yes --appendfsync always"
PEER_PORT_OFFSET = 20
# These keys grow with every request, so each run begins without them.
GROWING_KEYS = {"LPUSH": "list", "XADD": "stream"}


def sides(args: argparse.Namespace) -> tuple[AbstractContextManager[Server], AbstractContextManager[Server]]:
    ours, theirs = (args.keypact, args.port), (args.peer, args.port + PEER_PORT_OFFSET)
    if args.suite == "release":
        return keypact(*ours, ""), keypact(*theirs, "")
    if args.suite == "partitions":
        return keypact(*ours, "--partitions 64"), keypact(*theirs, "")
    if args.suite == "replicated":
        return keypact(*ours, ""), replicated_redis(*theirs, 2, "--appendonly yes --appendfsync everysec")
    if args.suite == "equal":
        return keypact(*ours, ""), replicated_redis(*theirs, 2, SYNCED)
    if args.suite == "asynchronous":
        policy = "--nodes 2 --replication leader-follower --acks 0 --durability none"
        return keypact(*ours, policy), replicated_redis(*theirs)
    return keypact(*ours, "--nodes 1"), redis(*theirs, SYNCED)


def bytes_per_key(args: argparse.Namespace, commands: Sequence[str]) -> list[tuple[float, float]]:
    """Growth of two fresh servers' resident memory after each command, once buffers had time to shrink."""
    first, second = sides(args)
    with first as ours, second as theirs:
        empty, pairs = [(server, server.resident_bytes()) for server in (ours, theirs)], []
        for command in commands:
            ours.for_each_key(command, MEMORY_KEYS)
            theirs.for_each_key(command, MEMORY_KEYS)
            time.sleep(8)
            a, b = ((server.resident_bytes() - before) / MEMORY_KEYS for server, before in empty)
            pairs.append((a, b))
        return pairs


def measure(args: argparse.Namespace, server: Server, row: Row, wanted: int) -> Sample:
    name, pipeline = row
    script = server.call("SCRIPT", "LOAD", SCRIPTS[name]).split() if name in SCRIPTS else []
    if name in GROWING_KEYS:
        server.call("DEL", GROWING_KEYS[name])
        server.settle()
    requests = pipeline * max(args.clients, math.ceil(wanted / pipeline))
    words, depth = [name, *script, *COMMANDS[name].split()], pipeline
    if args.suite == "equal" and server.has_replication_offsets:
        # Only valkey-benchmark sends a sequence of commands, and it counts each of them.
        words, depth = [*words, ";", "WAITAOF", "1", "1", "0"], 2 * pipeline
    options = f"-c {args.clients} -P {depth} -n {requests // pipeline * depth} -r {KEYS}"
    if args.load_threads:
        options += f" --threads {args.load_threads}"
    all_before, main_before = server.cpu_us(), main_thread_cpu_us(server.pid)
    program = "valkey-benchmark" if args.suite == "equal" else "redis-benchmark"
    result = server.load(words, options, timeout=300 * max(1, args.scale) + 10 * args.seconds, program=program)
    server.settle()
    return Sample(
        rate=float(result["rps"]) * pipeline / depth,
        cpu_us=per_request(all_before, server.cpu_us(), requests),
        p99_ms=float(result["p99_latency_ms"]),
        main_cpu_us=per_request(main_before, main_thread_cpu_us(server.pid), requests),
    )


def measure_row(args: argparse.Namespace, pairs: Sequence[Pair], row: Row) -> list[list[tuple[Sample, Sample]]]:
    """The rounds of each pair. A round visits all servers."""
    _, pipeline = row
    requests = math.ceil(args.scale * (30_000 if pipeline == 1 else 250_000))
    loads = [lasting(args.seconds, partial(measure, args, server, row), requests) for pair in pairs for server in pair]
    rounds = alternate(loads, args.rounds)
    return [[(each[ours], each[ours + 1]) for each in rounds] for ours in range(0, len(loads), 2)]


def preload(servers: Sequence[Server]) -> None:
    """Every read finds its key and every SET overwrites one, whichever rows are selected."""
    for server in servers:
        server.for_each_key("SET {} " + VALUE, KEYS)


def title(row: Row) -> str:
    name, pipeline = row
    return f"`{name}`, pipeline {pipeline}"


def compare_throughput(args: argparse.Namespace, rows: Sequence[Row]) -> None:
    first, second = sides(args)
    with first as ours, second as theirs:
        if args.suite == "partitions":
            wait_for_partitions(ours)
            wait_for_partitions(theirs)
        preload((ours, theirs))
        print_header(args.json)
        for row in rows:
            report_throughput(title(row), measure_row(args, [(ours, theirs)], row)[0], args.json)


def compare_threads(args: argparse.Namespace, rows: Sequence[Row]) -> None:
    with ExitStack() as stack:
        pairs = []
        for port, count in enumerate(args.io_threads, args.port):
            options = f"{SYNCED} --io-threads {count + 1}"  # Valkey counts the main thread.
            ours = stack.enter_context(keypact(args.keypact, port, "--nodes 1", count))
            theirs = stack.enter_context(redis(args.peer, port + PEER_PORT_OFFSET, options))
            preload((ours, theirs))
            pairs.append((ours, theirs))
        print_header(args.json, main_thread=True)
        for row in rows:
            by_count = dict(zip(args.io_threads, measure_row(args, pairs, row), strict=True))
            for count, rounds in by_count.items():
                report_throughput(f"{title(row)}, I/O threads {count}", rounds, args.json, baseline=by_count[0])


def compare_memory(args: argparse.Namespace, works: Sequence[str]) -> None:
    for work in works:
        rounds = [bytes_per_key(args, MEMORY[work]) for _ in range(args.rounds)]
        for at, phase in enumerate(("written", "read once")):
            report(f"{work}, {phase}", [each[at] for each in rounds], args.json)


def select(names: Sequence[str], only: str | None, by_substring: bool = False) -> list[str]:
    """The names that `--only` asks for. `SET` selects `SET:1` and `SET:16`, but not `HSET:16`."""

    def matches(text: str, name: str) -> bool:
        return text.lower() in name if by_substring else text.upper() in (name, name.partition(":")[0])

    texts = [text.strip() for text in only.split(",")] if only else names
    for text in texts:
        if not any(matches(text, name) for name in names):
            raise SystemExit(f"--only: {text!r} matches none of {', '.join(names)}")
    return [name for name in names if any(matches(text, name) for text in texts)]


def thread_counts(text: str) -> list[int]:
    counts = sorted({0, *map(int, text.split(","))})
    if counts[0] < 0 or len(counts) > PEER_PORT_OFFSET:
        raise argparse.ArgumentTypeError(f"expected at most {PEER_PORT_OFFSET} counts, none negative")
    return counts


def default_thread_counts() -> list[int]:
    """Up to half of the cores, which leaves the rest to the main thread and the load."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return [count for count in (0, 1, 2, 4, 8) if count <= max(1, cores // 2)]


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("suite", choices=[*ROWS, "memory"])
    parser.add_argument("keypact", help="keypact binary, by absolute path or on PATH")
    parser.add_argument("peer", help="keypact binary for release and partitions; else valkey-server or redis-server")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--port", type=int, default=11001, help="first of the ports used, up to 223 above")
    parser.add_argument("--json", action="store_true", help="one JSON object per row")
    parser.add_argument("--only", metavar="TEXT[,TEXT]", help="rows such as SET:16,EVALSHA; for memory, substrings")
    add_seconds_option(parser)
    parser.add_argument("--scale", type=float, default=1, help="multiplies a round's least requests; not for memory")
    parser.add_argument("--clients", type=int, default=CLIENTS, help="connections (default: %(default)s)")
    parser.add_argument(
        "--load-threads",
        type=int,
        default=0,
        help="threads of redis-benchmark, which then times in steps of 250 ms: add --seconds 5",
    )
    parser.add_argument(
        "--io-threads",
        type=thread_counts,
        default=default_thread_counts(),
        metavar="N[,N]",
        help="for threads: numbers of threads besides the main one; 0 is always run (default here: %(default)s)",
    )
    args = parser.parse_args()
    if min(args.rounds, args.scale, args.clients) <= 0 or args.load_threads < 0:
        parser.error("--rounds, --scale and --clients must be positive, and --load-threads at least 0")
    return args


def main() -> None:
    args = arguments()
    if args.suite == "memory":
        compare_memory(args, select(list(MEMORY), args.only, by_substring=True))
        return
    rows = {f"{name}:{pipeline}": (name, pipeline) for name, pipeline in ROWS[args.suite]}
    compare = compare_threads if args.suite == "threads" else compare_throughput
    compare(args, [rows[name] for name in select(list(rows), args.only)])


if __name__ == "__main__":
    main()
