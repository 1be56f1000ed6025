"""The data directories in tests/fixtures: what they hold, and how the release wrote them.

To write them again: KEYPACT_BIN=<the released binary> python release_fixtures.py
"""

import tarfile
import tempfile
from pathlib import Path

from harness import ROOT, Connection, Node, keypact, up, wait_for

DIRECTORY = ROOT / "tests/fixtures/format-1"
NAMES = ["log-tail", "checkpoint", "membership"]
PORT = 7001
YEAR_2100_MS = 4_102_444_800_000
VALUES = {b"key:%d" % i: b"value %d;" % i * (i % 40) for i in range(500)} | {b"\x00\xff\r\n": bytes(range(256))}


def fill(client):
    for key, value in VALUES.items():
        assert client("SET", key, value) == "OK"
        client("INCR", "counter")
    client("SET", "expiring", 1, "PXAT", YEAR_2100_MS)
    client("SET", "expired", 1, "PX", 1)
    client("SET", "deleted", 1)
    client("DEL", "deleted")


def check(client):
    assert client("MGET", *VALUES) == list(VALUES.values())
    assert client("MGET", "counter", "expired", "deleted") == [b"%d" % len(VALUES), None, None]
    assert client("PEXPIRETIME", "expiring") == YEAR_2100_MS
    assert client("DBSIZE") == len(VALUES) + 2


def write(name, directory):
    data = directory / "keypact-data"
    size = 3 if name == "membership" else 1
    keypact("init", "--out", data, "--nodes", ",".join(f"127.0.0.1:{PORT + i}" for i in range(size)))
    nodes = [Node(path) for path in sorted(data.glob("node-*"))]
    for node in nodes:
        node.configure(segment_bytes=4 << 20, **({} if name == "log-tail" else {"checkpoint_after_bytes": 16384}))
    if name == "membership":
        with up(directory, port=PORT):
            fill(Connection("127.0.0.1", PORT))
            keypact("node", "add", cwd=directory)
            keypact("node", "remove", 2, cwd=directory)
            wait_for(lambda: list(data.glob("removed-node-2*")))
    else:
        fill(nodes[0].start().wait_ready().connect())
        nodes[0].kill()
    assert any(f.stat().st_size > 10_000 for f in data.rglob("checkpoint-*.snap")) == (name != "log-tail")
    with tarfile.open(DIRECTORY / f"{name}.tar.xz", "w:xz") as archive:
        archive.add(data, data.name, filter=lambda entry: None if Path(entry.name).match("node*.log") else entry)


if __name__ == "__main__":
    DIRECTORY.mkdir(exist_ok=True)
    for fixture in NAMES:
        with tempfile.TemporaryDirectory() as scratch:
            write(fixture, Path(scratch))
