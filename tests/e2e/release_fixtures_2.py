"""The cluster and the backup in tests/fixtures/format-2: what they hold, and how release 9c97376 wrote them.

To write them again: KEYPACT_BIN=<the released binary> python release_fixtures_2.py
"""

import tarfile
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

from harness import ROOT, Node, keypact, wait_for
from release_fixtures import PORT, YEAR_2100_MS
from sample_data import DIGEST, LIBRARY, SCRIPT, create_keyspaces, run

DIRECTORY = ROOT / "tests/fixtures/format-2"
LOGGED = ["plain", "chain", "lf", "range"]
# The longest that a token can be kept.
TOKEN_SECONDS = 30 * 86400
# Large collections are written first, and end up in checkpoints. Small ones have other encodings, and stay in the log.
SIZES = {"early": 300, "zlate": 3}


def cases(keyspace, age):
    """Rows of writes, a read, and its reply. A set stands for a reply in any order."""
    k, size = f"{keyspace}:{age}", SIZES[age]
    items = [b"%060d" % n for n in range(size)]
    pairs = [word for n, item in enumerate(items) for word in (n, item)]
    yield [("SET", k.encode() + b"\xff\r\n", bytes(range(256)))], ("GET", k.encode() + b"\xff\r\n"), bytes(range(256))
    yield [f"SET {k}:ttl v PXAT {YEAR_2100_MS}"], f"PEXPIRETIME {k}:ttl", YEAR_2100_MS
    yield [f"SET {k}:gone v", f"DEL {k}:gone", f"SET {k}:expired v PX 1"], f"EXISTS {k}:gone {k}:expired", 0
    yield [f"INCRBY {k}:count 9", f"DECRBY {k}:count 2"], f"GET {k}:count", b"7"
    yield [("HSET", f"{k}:hash", *pairs)], ("HMGET", f"{k}:hash", *range(size)), items
    yield [("SADD", f"{k}:set", "x", *items), f"SREM {k}:set x"], f"SMEMBERS {k}:set", set(items)
    if keyspace == "gossip":
        return
    yield [("RPUSH", f"{k}:list", *items)], f"LRANGE {k}:list 0 -1", items
    yield [("ZADD", f"{k}:zset", *pairs)], f"ZRANGEBYSCORE {k}:zset 1 +inf", items[1:]
    entries = [[b"%d-1" % n, [b"f", item]] for n, item in enumerate(items[:120])]
    yield [("XADD", f"{k}:x", entry_id, *fields) for entry_id, fields in entries], f"XRANGE {k}:x - +", entries
    delivery = [f"XGROUP CREATE {k}:x g 0", f"XREADGROUP GROUP g c COUNT 2 STREAMS {k}:x >"]
    yield delivery, f"XPENDING {k}:x g", [2, b"0-1", b"1-1", [[b"c", b"2"]]]
    yield [f"SETBIT {k}:bits {size} 1"], f"BITPOS {k}:bits 1", size
    yield [f"PFADD {k}:hll a b c a"], f"PFCOUNT {k}:hll", 3
    yield [f"GEOADD {k}:geo 13 52 near 2 48 far"], f"GEOSEARCH {k}:geo FROMLONLAT 13 52 BYRADIUS 9 km", [b"near"]
    yield [f"ONCE {age} EX {TOKEN_SECONDS} INCR {k}:once"], f"GET {k}:once", b"1"
    # A transaction across partitions, unless both keys are in `default`.
    yield [f"MSET {k}:pair a other:{k} b"], f"MGET {k}:pair other:{k}", [b"a", b"b"]


def all_cases(*ages):
    return [case for age in ages for keyspace in [*LOGGED, "gossip"] for case in cases(keyspace, age)]


def fill(node):
    create_keyspaces(node)
    with node.connect() as c:
        run(c, ("FUNCTION", "LOAD", LIBRARY), ("SCRIPT", "LOAD", SCRIPT), "TOPIC CREATE news ORDER total")
        for age in SIZES:
            run(c, *(write for writes, _, _ in all_cases(age) for write in writes))
            if age == "early":
                run(c, "KEYSPACE SPLIT range early:l")
        run(c, "ACL SETUSER ada on >secret ~plain:* +get", "SELECT 3", "SET chain:elsewhere 3")


def check_rows(connection, rows):
    for (_, read, expected), reply in zip(rows, run(connection, *(read for _, read, _ in rows)), strict=True):
        assert (set(reply) if isinstance(expected, set) else reply) == expected, read


def check(node, written_s):
    """Changes nothing. `written_s` is the Unix time of `fill`, from which the tokens expire."""
    with node.connect() as c:
        check_rows(c, all_cases(*SIZES))
        if time.time() < written_s + TOKEN_SECONDS - 3600:
            keys = [(age, f"{keyspace}:{age}:once") for age in SIZES for keyspace in LOGGED]
            assert set(run(c, *(f"ONCE {age} EX {TOKEN_SECONDS} INCR {key}" for age, key in keys))) == {1}
        assert run(c, "FCALL answer 1 k", f"EVALSHA {DIGEST} 1 k", "TOPIC LIST") == [42, 1, [b"news"]]
        info = c("KEYSPACE", "INFO", "range")
        assert info[info.index(b"partitions") + 1] == 3
        assert run(c, "SELECT 3", "GET chain:elsewhere", "SELECT 0") == ["OK", b"3", "OK"]
        assert run(c, "AUTH ada secret", "GET plain:early:count") == ["OK", b"7"]
        assert c("GET", "chain:early:count").startswith("NOPERM")


def extract(name, directory, fixtures=DIRECTORY):
    """Unpacks a fixture, such as `cluster` or `backup`, and returns the time at which it was written."""
    with tarfile.open(fixtures / f"{name}.tar.xz") as archive:
        archive.extractall(directory)
        return max(member.mtime for member in archive)


def pack(name, directory, fixtures=DIRECTORY):
    with tarfile.open(fixtures / f"{name}.tar.xz", "w:xz") as archive:
        archive.add(directory / name, name, filter=lambda e: None if Path(e.name).match("node*.log") else e)


def create_nodes(data, size):
    keypact("init", "--out", data, "--nodes", ",".join(f"127.0.0.1:{PORT + i}" for i in range(size)))
    nodes = [Node(path) for path in sorted(data.glob("node-*"))]
    for node in nodes:
        node.configure(segment_bytes=4 << 20, checkpoint_after_bytes=16384)
    return nodes


@contextmanager
def running(nodes):
    try:
        yield [node.wait_ready() for node in [node.start() for node in nodes]]
    finally:
        for node in nodes:
            node.kill()


def write(directory):
    with running(create_nodes(directory / "cluster", 3)) as nodes:
        fill(nodes[0])
        wait_for(lambda: nodes[0].cli("verify", check=False).returncode == 0, "equal replicas")
        nodes[0].cli("backup", directory / "backup")
    assert sum(f.stat().st_size > 10_000 for f in nodes[0].data.glob("checkpoint-*.snap")) >= 5
    for name in "cluster", "backup":
        pack(name, directory)


if __name__ == "__main__":
    DIRECTORY.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch:
        write(Path(scratch))
