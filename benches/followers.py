"""How `keypact export --follow` and `keypact backup --follow` cope with distance and with a bulk load."""

import argparse
import json
import queue
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from results import print_header, report
from servers import Server, keypact, redis, wait_for

VALUE = "v" * 100
CHUNK_BYTES = 1 << 20


def forward(source: socket.socket, sink: socket.socket, delay_seconds: float) -> None:
    """Passes on what arrives after the delay, with at most 64 chunks on their way."""
    waiting: queue.Queue[tuple[float, bytes]] = queue.Queue(64)

    def deliver() -> None:
        with suppress(OSError):
            while (chunk := waiting.get())[1]:
                time.sleep(max(0, chunk[0] - time.monotonic()))
                sink.sendall(chunk[1])
            sink.shutdown(socket.SHUT_RDWR)

    threading.Thread(target=deliver, daemon=True).start()
    with suppress(OSError):
        while data := source.recv(CHUNK_BYTES):
            waiting.put((time.monotonic() + delay_seconds, data))
    waiting.put((0, b""))


@contextmanager
def link(server: Server, round_trip_ms: float) -> Iterator[int]:
    """A local port that leads to the server with this round trip."""

    def accept(listener: socket.socket) -> None:
        with suppress(OSError):
            while True:
                ends = listener.accept()[0], socket.create_connection(("127.0.0.1", server.port))
                for source, sink in (ends, ends[::-1]):
                    sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    threading.Thread(target=forward, args=(source, sink, round_trip_ms / 2000), daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=accept, args=(listener,), daemon=True).start()
        yield listener.getsockname()[1]


@contextmanager
def follower(args: argparse.Namespace, *words: str) -> Iterator[tuple[subprocess.Popen[str], list[dict[str, Any]]]]:
    """A following command, and the lines that it has printed so far."""
    command = [args.keypact, *words, "--follow", "--enable-feed", "--json", "--port", str(args.port)]
    lines: list[dict[str, Any]] = []
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as child:
        threading.Thread(target=lines.extend, args=(map(json.loads, child.stdout or ()),), daemon=True).start()
        try:
            yield child, lines
        finally:
            child.kill()


def is_following(lines: Sequence[dict[str, Any]]) -> bool:
    return any(line.get("phase") == "following" or line.get("event") == "progress" for line in lines)


def copy_rate(args: argparse.Namespace, round_trip_ms: float) -> float:
    """Keys a second, from the start of the command until it follows."""
    with redis(args.peer, args.port + 50, "") as target, link(target, round_trip_ms) as port:
        began = time.monotonic()
        with follower(args, "export", f"redis://127.0.0.1:{port}") as (_, lines):
            wait_for(lambda: is_following(lines), "the copy", 600)
            rate = args.keys / (time.monotonic() - began)
        assert int(target.call("DBSIZE")) > args.keys
        return float(rate)


def distance(args: argparse.Namespace) -> None:
    """The first copy into a standby 80 ms away, beside one through the same relay without a delay."""
    with keypact(args.keypact, args.port, "--nodes 1") as server:
        server.for_each_key(f"SET {{}} {VALUE}", args.keys)
        pairs = [(copy_rate(args, 80), copy_rate(args, 0)) for _ in range(args.rounds)]
    print_header(args.json)
    report("keys copied, 80 ms away and local", pairs, args.json)


def bulk(args: argparse.Namespace) -> None:
    """Both followers start together with pipelined SETs at full speed, and must then catch up without a second copy."""
    with (
        keypact(args.keypact, args.port, f"--nodes {args.nodes}") as server,
        redis(args.peer, args.port + 50, "") as target,
        tempfile.TemporaryDirectory() as directory,
    ):
        server.for_each_key(f"SET {{}} {VALUE}", args.keys)
        assert server.call("KEYSPACE", "ALTER", "default", "FEED", "64mb").strip() == "OK"
        with (
            follower(args, "export", f"redis://127.0.0.1:{target.port}") as (export, exported),
            follower(args, "backup", directory) as (backup, backed_up),
        ):
            began, writes, disk_bytes = time.monotonic(), 0, 0
            while time.monotonic() < began + args.seconds:
                server.benchmark(["SET", "key:__rand_int__", "x" * args.value_bytes], 64, 160_000, args.keys)
                writes += 160_000
                disk_bytes = max(disk_bytes, int(server.info("feeds").get("feed_disk_bytes", 0)))
            ended = time.monotonic()
            for child in (export, backup):
                child.send_signal(signal.SIGINT)
            if [child.wait(1800) for child in (export, backup)] != [0, 0]:
                sys.exit("a follower has not caught up")
            row = {
                "sets_per_second": round(writes / (ended - began)),
                "highest_disk_bytes": disk_bytes,
                "catch_up_ms": round(1000 * (time.monotonic() - ended)),
                "standby_copies": max(line["full_copies"] for line in exported),
                "full_backups": sum(line["event"] == "full" for line in backed_up),
            }
    print(json.dumps(row) if args.json else ", ".join(f"{name} {figure:,}" for name, figure in row.items()))


def main() -> None:
    works = {"distance": distance, "bulk": bulk}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("work", choices=works)
    parser.add_argument("keypact", help="the keypact binary")
    parser.add_argument("peer", help="valkey-server or redis-server, as the standby")
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=3, help="for distance")
    parser.add_argument("--seconds", type=int, default=60, help="of the bulk load")
    parser.add_argument("--nodes", type=int, default=3, help="for the bulk load")
    parser.add_argument("--value-bytes", type=int, default=100, help="for the bulk load")
    parser.add_argument("--port", type=int, default=7700)
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    works[args.work](args)


if __name__ == "__main__":
    main()
