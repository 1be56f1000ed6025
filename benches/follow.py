"""How far `keypact import --follow` into three nodes falls behind a Redis that takes writes at a fixed rate."""

import argparse
import json
import random
import signal
import socket
import subprocess
import sys
import threading
import time

from compare import VALUE, Server, keypact, redis

WORKLOADS = {
    "SET": lambda n: ["SET", f"key:{n}", VALUE],
    "SET EX": lambda n: ["SET", f"key:{n}", VALUE, "EX", "3600"],
    "INCR": lambda n: ["INCR", f"counter:{n}"],
    "LPUSH, RPOP": lambda n: ["LPUSH", f"queue:{n % 100}", VALUE] if n % 3 else ["RPOP", f"queue:{n % 100}"],
}
BURSTS_PER_SECOND = 100


def encode(words: list[str]) -> bytes:
    return (f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)).encode()


def write(source: Server, bursts: list[bytes], seconds: int) -> tuple[float, dict[int, float]]:
    """Sends each burst with a rising `clock`. Returns the duration, and when each value of the clock was sent."""
    sent = {}
    with socket.create_connection(("127.0.0.1", source.port)) as connection:
        connection.sendall(encode(["CLIENT", "REPLY", "OFF"]))
        started = time.monotonic()
        for n in range(1, seconds * BURSTS_PER_SECOND + 1):
            time.sleep(max(0, started + n / BURSTS_PER_SECOND - time.monotonic()))
            connection.sendall(bursts[n % len(bursts)] + encode(["SET", "clock", str(n)]))
            sent[n] = time.monotonic()
        connection.sendall(encode(["CLIENT", "REPLY", "ON"]))
        connection.recv(16)
    return time.monotonic() - started, sent


def watch(target: Server, seen: list[tuple[float, int]], stop: threading.Event) -> None:
    """Reads the target's clock, so that the lag does not rest on the command's own report."""
    with socket.create_connection(("127.0.0.1", target.port)) as connection, connection.makefile("rb") as replies:
        while not stop.wait(0.02):
            connection.sendall(encode(["GET", "clock"]))
            head = replies.readline()
            clock = int(replies.readline()) if head[1:2].isdigit() else 0
            seen.append((time.monotonic(), clock))


def measure(args: argparse.Namespace, name: str, source: Server, target: Server) -> dict[str, object]:
    for server in (source, target):
        server.call("FLUSHALL")
    size = args.rate // BURSTS_PER_SECOND
    keys = (random.randrange(args.keys) for _ in range(sys.maxsize))
    bursts = [b"".join(encode(WORKLOADS[name](next(keys))) for _ in range(size)) for _ in range(500)]
    command = [args.keypact, "import", f"127.0.0.1:{source.port}", "--port", str(target.port), "--json"]
    flags = ["--follow", *(["--scan"] if args.scan else [])]
    with subprocess.Popen([*command, *flags], stdout=subprocess.PIPE) as follower:
        assert follower.stdout
        try:
            while json.loads(follower.stdout.readline())["phase"] != "following":
                pass
            seen: list[tuple[float, int]] = []
            watcher = threading.Thread(target=watch, args=(target, seen, stop := threading.Event()), daemon=True)
            watcher.start()
            seconds, sent = write(source, bursts, args.seconds)
            stop.set()
            watcher.join()
            interrupted = time.monotonic()
            follower.send_signal(signal.SIGINT)
            follower.communicate()
            finish = time.monotonic() - interrupted
        finally:
            follower.kill()
    assert follower.returncode == 0
    comparison = json.loads(subprocess.check_output([*command, "--compare"]))
    lags = sorted(max(0, at - sent.get(clock + 1, at)) for at, clock in seen)
    return {
        "work": name,
        "writes_per_second": round(size * len(sent) / seconds),
        "median_lag_ms": round(1000 * lags[len(lags) // 2]),
        "max_lag_ms": round(1000 * lags[-1]),
        "finish_ms": round(1000 * finish),
        "keys": comparison["keys"],
        "compare_ms": round(1000 * comparison["seconds"]),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("keypact", help="keypact binary, by absolute path or on PATH")
    parser.add_argument("peer", help="valkey-server or redis-server")
    parser.add_argument("--rate", type=int, default=100_000, help="writes a second")
    parser.add_argument("--seconds", type=int, default=15)
    parser.add_argument("--keys", type=int, default=200_000)
    parser.add_argument("--scan", action="store_true", help="follow by keyspace events")
    parser.add_argument("--up", default="", help="flags for keypact up, such as '--partitions 8'")
    parser.add_argument("--port", type=int, default=11001, help="first of the ports used, up to 202 above")
    args = parser.parse_args()
    with (
        keypact(args.keypact, args.port, args.up) as target,
        redis(args.peer, args.port + 20, "--repl-diskless-sync-delay 0") as source,
    ):
        for name in WORKLOADS:
            print(json.dumps(measure(args, name, source, target)), flush=True)


if __name__ == "__main__":
    main()
