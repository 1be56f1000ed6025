#!/usr/bin/env python3
"""What an empty single node costs beside Valkey: the time to start and to stop, its disk space and its memory."""

import argparse
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from results import print_row, report
from servers import Server

KIB = 1 << 10
MIB = 1 << 20
POLL_SECONDS = 0.001
START_SECONDS = 30
# Long enough for the work that follows a start, such as the first checkpoint.
IDLE_SECONDS = 2
# Valkey acts on a signal at its next tick, so the rounds spread their stops over one.
TICK_SECONDS = 0.1

# Each figure by its name and unit.
Figures = dict[str, float]


def connect(port: int, child: subprocess.Popen[bytes]) -> socket.socket:
    deadline = time.monotonic() + START_SECONDS
    while child.poll() is None and time.monotonic() < deadline:
        try:
            return socket.create_connection(("127.0.0.1", port))
        except ConnectionRefusedError:
            time.sleep(POLL_SECONDS)
    sys.exit(f"{child.args!r} did not start: is port {port} in use?")


def expect(connection: socket.socket, command: str, wanted: str) -> None:
    connection.sendall(f"{command}\r\n".encode())
    if (reply := connection.recv(1024).decode().strip()) != wanted:
        sys.exit(f"{command} was answered with {reply!r}")


def disk_bytes(directory: Path) -> int:
    return sum(512 * path.lstat().st_blocks for path in directory.rglob("*"))


def milliseconds_since(began: float) -> float:
    return 1000 * (time.perf_counter() - began)


def use_and_stop(child: subprocess.Popen[bytes], began: float, port: int, directory: Path, phase: float) -> Figures:
    """The connection stays open during the stop, as that of a client's pool does."""
    figures: Figures = {}
    with connect(port, child) as connection:
        expect(connection, "PING", "+PONG")
        figures["first `PONG`, ms"] = milliseconds_since(began)
        expect(connection, "SET key value", "+OK")
        figures["first `SET`, ms"] = milliseconds_since(began)
        time.sleep(IDLE_SECONDS + phase * TICK_SECONDS)
        resident_bytes = Server(port, child.pid).resident_bytes()
        stored_bytes = disk_bytes(directory)
        stop_began = time.perf_counter()
        child.terminate()
        if child.wait() != 0:
            sys.exit(f"{child.args!r} exited with status {child.returncode}")
        figures["stop, ms"] = milliseconds_since(stop_began)
    figures["resident memory, MiB"] = resident_bytes / MIB
    figures["disk, KiB"] = stored_bytes / KIB
    return figures


def measure(command: Sequence[str], port: int, phase: float) -> Figures:
    with tempfile.TemporaryDirectory() as directory:
        began = time.perf_counter()
        with subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as child:
            try:
                return use_and_stop(child, began, port, Path(directory), phase)
            finally:
                child.kill()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("keypact", type=os.path.abspath, help="the binary")
    parser.add_argument("peer", type=os.path.abspath, help="valkey-server or redis-server")
    parser.add_argument("--stand-in", action="store_true", help="run `keypact redis-server` instead of `serve`")
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--port", type=int, default=7601)
    parser.add_argument("--json", action="store_true", help="one JSON object per row")
    options = parser.parse_args()
    port = ["--port", str(options.port)]
    mode = ["redis-server"] if options.stand_in else ["serve", "--bootstrap", "--dir", "data"]
    commands = [options.keypact, *mode, *port], [options.peer, *port]
    phases = [number / options.rounds for number in range(options.rounds)]
    rounds = [[measure(command, options.port, phase) for command in commands] for phase in phases]
    if not options.json:
        titles = ["Figure", "Keypact", "Peer", "Ratio"]
        print_row(titles)
        print_row("---" for _ in titles)
    for name in rounds[0][0]:
        pairs = [(ours[name], theirs[name]) for ours, theirs in rounds]
        report(name, pairs, options.json)


if __name__ == "__main__":
    main()
