"""Throughput of two servers under redis-benchmark, in alternating rounds on loopback. Standard library only."""

import argparse
import csv
import json
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass

VALUE = "v" * 64
LIMITER = "local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.call('EXPIRE', KEYS[1], 60) end return n"
COMMANDS = {
    "SET": f"key:__rand_int__ {VALUE}",
    "GET": "key:__rand_int__",
    "HSET": f"hash __rand_int__ {VALUE}",
    "LPUSH": f"list {VALUE}",
    "SADD": "set __rand_int__",
    "ZADD": "zset __rand_int__ __rand_int__",
    "XADD": f"stream * field {VALUE}",
    "EVALSHA": "1 limit:__rand_int__",
}
MEMORY_KEYS = 1_000_000
MEMORY = {
    "64-byte strings": ("SET {} " + VALUE, "GET {}"),
    "8-byte strings": ("SET {} " + VALUE[:8], "GET {}"),
    "hashes of three fields": ("HSET {} name ada city london visits 7", "HGETALL {}"),
}
STRINGS = [("SET", 1), ("SET", 16), ("GET", 1), ("GET", 16)]
TYPES = [("GET", 64), ("HSET", 16), ("LPUSH", 16), ("SADD", 16), ("ZADD", 16), ("XADD", 16), ("EVALSHA", 1)]


@dataclass
class Server:
    port: int
    pid: int

    def call(self, *words: str) -> str:
        return subprocess.run(["redis-cli", "-p", str(self.port), *words], capture_output=True, text=True).stdout

    def benchmark(self, words: Sequence[str], pipeline: int, requests: int, keys: int = 100_000) -> float:
        """Requests a second. redis-benchmark fails on the first error reply."""
        options = f"--csv -c 50 -p {self.port} -P {pipeline} -n {requests} -r {keys}".split()
        output = subprocess.check_output(["redis-benchmark", *options, *words], text=True, timeout=300)
        return float(next(csv.DictReader(output.splitlines()))["rps"])

    def throughput(self, name: str, pipeline: int) -> float:
        script = self.call("SCRIPT", "LOAD", LIMITER).split() if name == "EVALSHA" else []
        return self.benchmark([name, *script, *COMMANDS[name].split()], pipeline, 30_000 if pipeline == 1 else 250_000)

    def for_each_key(self, command: str) -> None:
        """Runs the command on a million keys of 16 bytes. redis-cli fails if any reply is an error."""
        lines = "".join(command.format(f"key:{number:012}") + "\r\n" for number in range(MEMORY_KEYS))
        subprocess.check_output(["redis-cli", "-p", str(self.port), "--pipe"], input=lines.encode(), timeout=300)

    def resident_bytes(self) -> int:
        return 1024 * int(subprocess.check_output(["ps", "-o", "rss=", "-p", str(self.pid)]))


@contextmanager
def process(command: Sequence[str]) -> Iterator[subprocess.Popen[bytes]]:
    with tempfile.TemporaryDirectory() as directory:
        with subprocess.Popen(command, cwd=directory, stdout=subprocess.PIPE) as child:
            try:
                yield child
            finally:
                child.terminate()


@contextmanager
def keypact(binary: str, port: int, options: str) -> Iterator[Server]:
    with process([binary, "up", "--json", "--port", str(port), *options.split()]) as child:
        assert child.stdout
        nodes = json.loads(child.stdout.readline())["nodes"]
        leader = next((node for node in nodes if node["role"] == "leader"), nodes[0])
        yield Server(int(leader["resp"].rsplit(":", 1)[1]), leader["pid"])


@contextmanager
def redis(binary: str, port: int, options: str) -> Iterator[Server]:
    quiet = ["--bind", "127.0.0.1", "--save", "", "--logfile", "log"]
    with process([binary, "--port", str(port), *quiet, *options.split()]) as child:
        server = Server(port, child.pid)
        while f"process_id:{child.pid}" not in (info := server.call("INFO")) or "master_link_status:down" in info:
            if child.poll() is not None:
                sys.exit(f"{binary} exited: is port {port} in use?")
            time.sleep(0.1)
        yield server


@contextmanager
def replicated_redis(binary: str, port: int) -> Iterator[Server]:
    with redis(binary, port, "--repl-diskless-sync-delay 0") as primary:
        with redis(binary, port + 1, f"--replicaof 127.0.0.1 {port}"):
            yield primary


def sides(args: argparse.Namespace) -> tuple[AbstractContextManager[Server], AbstractContextManager[Server]]:
    ours, theirs = (args.keypact, args.port), (args.peer, args.port + 20)
    if args.suite == "release":
        return keypact(*ours, ""), keypact(*theirs, "")
    if args.suite == "partitions":
        return keypact(*ours, "--partitions 64"), keypact(*theirs, "")
    if args.suite == "asynchronous":
        policy = "--nodes 2 --replication leader-follower --acks 0 --durability none"
        return keypact(*ours, policy), replicated_redis(*theirs)
    return keypact(*ours, "--nodes 1"), redis(*theirs, "--appendonly yes --appendfsync always")


def bytes_per_key(args: argparse.Namespace, commands: Sequence[str]) -> list[tuple[float, float]]:
    """Growth of two fresh servers' resident memory after each command, once buffers had time to shrink."""
    first, second = sides(args)
    with first as ours, second as theirs:
        empty, pairs = [(server, server.resident_bytes()) for server in (ours, theirs)], []
        for command in commands:
            ours.for_each_key(command)
            theirs.for_each_key(command)
            time.sleep(8)
            a, b = ((server.resident_bytes() - before) / MEMORY_KEYS for server, before in empty)
            pairs.append((a, b))
        return pairs


def report(work: str, pairs: Sequence[tuple[float, float]], as_json: bool) -> None:
    ours, theirs = (statistics.median(side) for side in zip(*pairs, strict=True))
    ratios = [a / b for a, b in pairs]
    if as_json:
        print(json.dumps({"work": work, "keypact": ours, "peer": theirs, "ratios": ratios}), flush=True)
    else:
        spread = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        print(f"| {work} | {ours:,.0f} | {theirs:,.0f} | {spread} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("suite", choices=["release", "partitions", "asynchronous", "synced", "memory"])
    parser.add_argument("keypact", help="keypact binary, by absolute path or on PATH")
    parser.add_argument("peer", help="keypact binary for release and partitions; else valkey-server or redis-server")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--port", type=int, default=11001, help="first of the ports used, up to 223 above")
    parser.add_argument("--json", action="store_true", help="one JSON object per row")
    args = parser.parse_args()
    if args.suite == "memory":
        for work, commands in MEMORY.items():
            rounds = [bytes_per_key(args, commands) for _ in range(args.rounds)]
            for at, phase in enumerate(("written", "read once")):
                report(f"{work}, {phase}", [each[at] for each in rounds], args.json)
        return
    first, second = sides(args)
    with first as ours, second as theirs:
        for name, pipeline in {"synced": STRINGS + TYPES, "asynchronous": [("SET", 16)]}.get(args.suite, STRINGS):
            pairs = []
            for turn in range(args.rounds):
                order = (theirs, ours) if turn % 2 else (ours, theirs)
                rates = {server.port: server.throughput(name, pipeline) for server in order}
                pairs.append((rates[ours.port], rates[theirs.port]))
            report(f"`{name}`, pipeline {pipeline}", pairs, args.json)


if __name__ == "__main__":
    main()
