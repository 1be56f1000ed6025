"""Client p99 during a backup, the lag and growth of a followed one, and the time to restart beside Redis."""

import argparse
import csv
import json
import random
import signal
import statistics
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path

from compare import COMMANDS, VALUE, Server, keypact, report


def fill(server: Server, keys: int) -> None:
    """The keys that redis-benchmark uses."""
    pair = f"$16\r\nkey:%012d\r\n${len(VALUE)}\r\n{VALUE}\r\n".encode()
    command = ["redis-cli", "-p", str(server.port), "--pipe"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as pipe:
        assert pipe.stdin
        for start in range(0, keys, 100):
            batch = tuple(range(start, min(start + 100, keys)))
            pipe.stdin.write(b"*%d\r\n$4\r\nMSET\r\n" % (2 * len(batch) + 1) + pair * len(batch) % batch)
    assert int(server.call("DBSIZE")) == keys


@contextmanager
def backing_up(binary: str, server: Server) -> Iterator[None]:
    """Runs one backup after another, at the default rate."""
    stop = threading.Event()

    def repeat() -> None:
        while not stop.is_set():
            with tempfile.TemporaryDirectory() as target:
                subprocess.run([binary, "backup", target, "--port", str(server.port)], check=True, capture_output=True)

    with ThreadPoolExecutor(1) as pool:
        backups = pool.submit(repeat)
        try:
            yield
        finally:
            stop.set()
        backups.result()


def latency(args: argparse.Namespace, keys: int) -> None:
    with keypact(args.keypact, args.port, "") as server:
        fill(server, keys)

        def p99_us(name: str, with_backup: bool) -> float:
            words = f"redis-benchmark --csv -c 50 -p {server.port} -n {args.requests} -r {keys} {name} {COMMANDS[name]}"
            with backing_up(args.keypact, server) if with_backup else nullcontext():
                output = subprocess.check_output(words.split(), text=True, timeout=300)
            return 1000 * float(next(csv.DictReader(output.splitlines()))["p99_latency_ms"])

        for name in ("GET", "SET"):
            rounds = [{side: p99_us(name, side) for side in (n % 2 == 0, n % 2 == 1)} for n in range(args.rounds)]
            report(f"`{name}` p99 in µs, with and without a backup", [(r[True], r[False]) for r in rounds], args.json)


def follow(args: argparse.Namespace, keys: int) -> None:
    """The lag, which is the age of the latest moment that can be restored, under pipelined SETs; then a restore."""
    with keypact(args.keypact, args.port, "") as server, tempfile.TemporaryDirectory() as target:
        fill(server, keys)
        command = [args.keypact, "backup", target, "--follow", "--enable-feed", "--json", "--port", str(server.port)]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as backup, ThreadPoolExecutor(1) as pool:
            assert backup.stdout
            try:
                assert json.loads(backup.stdout.readline())["event"] == "full"
                load = pool.submit(server.benchmark, ["SET", *COMMANDS["SET"].split()], 16, 50 * args.requests, keys)
                lags_ms, complete_ms = [], 0
                while not load.done():
                    event = json.loads(backup.stdout.readline())
                    assert event["event"] == "progress", "the backup fell behind the feed"
                    # The lag is highest just before the next position is known, so this is an upper bound.
                    lags_ms += [1000 * time.time() - complete_ms] if complete_ms else []
                    complete_ms = event["complete_ms"]
            finally:
                backup.send_signal(signal.SIGINT)
            assert backup.wait() == 0
        began = time.monotonic()
        assert server.call("FLUSHALL").strip() == "OK"
        restore = [args.keypact, "restore", target, "--json", "--port", str(server.port)]
        restored = json.loads(subprocess.check_output(restore))
        assert restored["keys"] == keys
        row = {
            "sets_per_second": round(load.result()),
            "median_lag_ms": round(statistics.median(lags_ms)),
            "highest_lag_ms": round(max(lags_ms)),
            "changes": restored["changes"],
            "restore_ms": round(1000 * (time.monotonic() - began)),
        }
        print(json.dumps(row) if args.json else ", ".join(f"{name} {figure:,}" for name, figure in row.items()))


def copies(args: argparse.Namespace, keys: int) -> None:
    """What each periodic copy of a gossip keyspace adds to a followed backup, while none or ten of its keys change."""

    def write(server: Server, numbers: Sequence[int]) -> None:
        lines = "".join(f"SET cart:{number} {random.randbytes(50).hex()}\r\n" for number in numbers)
        command = ["redis-cli", "-p", str(server.port), "--pipe"]
        subprocess.run(command, input=lines, text=True, check=True, capture_output=True)

    with keypact(args.keypact, args.port, "") as server, tempfile.TemporaryDirectory() as target:
        assert server.call("KEYSPACE", "CREATE", "cart", "REPLICATION", "gossip").strip() == "OK"
        write(server, range(keys))
        command = [args.keypact, "backup", target, "--follow", "--enable-feed", "--json", "--port", str(server.port)]
        with subprocess.Popen([*command, "--copy-every", "2s"], stdout=subprocess.PIPE, text=True) as backup:
            assert backup.stdout
            events = map(json.loads, backup.stdout)
            # Also those that are deleted later.
            sizes: dict[Path, int] = {}

            def await_copy() -> None:
                now_ms = 1000 * time.time()
                next(event for event in events if event.get("complete_ms", 0) > now_ms)
                for path in Path(target).glob("*/copies/*/*"):
                    with suppress(FileNotFoundError):
                        sizes[path] = path.stat().st_size

            try:
                full_bytes = next(events)["stored_bytes"]
                await_copy()
                for changed in (0, 10):
                    before = dict(sizes)
                    for _ in range(args.rounds):
                        write(server, random.sample(range(keys), changed))
                        await_copy()
                    added = [size for path, size in sizes.items() if path not in before]
                    row = {"keys": keys, "full_bytes": full_bytes, "changed_keys": changed}
                    row |= {"bytes_per_copy": sum(added) // args.rounds, "files_per_copy": len(added) / args.rounds}
                    print(json.dumps(row) if args.json else ", ".join(f"{name} {it:,}" for name, it in row.items()))
            finally:
                backup.kill()


@contextmanager
def serving(command: Sequence[str], port: int, keys: int) -> Iterator[tuple[Server, float]]:
    """Starts a server. Yields it, and the milliseconds until it answered with all its keys."""
    began = time.monotonic()
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as child:
        try:
            server = Server(port, child.pid)
            while not (found := server.call("DBSIZE").strip()).isdigit():
                assert child.poll() is None, f"{command[0]} exited"
                time.sleep(0.02)
            assert int(found) == keys
            yield server, 1000 * (time.monotonic() - began)
        finally:
            child.kill()


def restart(args: argparse.Namespace, keys: int) -> None:
    """Both are killed. Keypact reads its last checkpoint and the log after it; Redis reads a complete RDB file."""
    ours, theirs = args.port, args.port + 20
    with tempfile.TemporaryDirectory() as directory:
        subprocess.check_output([args.keypact, "init", "--nodes", f"127.0.0.1:{ours}", "--out", directory])
        commands = {
            ours: [args.keypact, "serve", "--config", f"{directory}/node-1/keypact.toml"],
            theirs: [args.peer, "--bind", "127.0.0.1", "--port", str(theirs), "--dir", directory, "--save", ""],
        }
        for port, command in commands.items():
            with serving(command, port, 0) as (server, _):
                fill(server, keys)
                assert port == ours or server.call("SAVE").strip() == "OK"
        pairs = []
        for turn in range(args.rounds):
            times = {}
            for port in (theirs, ours) if turn % 2 else (ours, theirs):
                with serving(commands[port], port, keys) as (_, milliseconds):
                    times[port] = milliseconds
            pairs.append((times[ours], times[theirs]))
        report(f"restart with {keys:,} keys, ms", pairs, args.json)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("suite", choices=["latency", "follow", "copies", "restart"])
    parser.add_argument("keypact", help="keypact binary, by absolute path or on PATH")
    parser.add_argument("peer", nargs="?", default="redis-server", help="for restart")
    parser.add_argument("--keys", type=int, help="default: 1,000,000; 10,000 for copies; 10,000,000 for restart")
    parser.add_argument(
        "--requests", type=int, default=60_000, help="per latency measurement; follow sends 50 times that"
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--port", type=int, default=11001, help="first of the ports used, up to 202 above")
    parser.add_argument("--json", action="store_true", help="one JSON object per row")
    args = parser.parse_args()
    if args.suite == "latency":
        latency(args, args.keys or 1_000_000)
    elif args.suite == "follow":
        follow(args, args.keys or 1_000_000)
    elif args.suite == "copies":
        copies(args, args.keys or 10_000)
    else:
        restart(args, args.keys or 10_000_000)


if __name__ == "__main__":
    main()
