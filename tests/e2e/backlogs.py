"""Collections of numbered items that are larger than memory, and the nodes that hold them."""

import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest
from changing import fields, keyspace, layout, pipeline
from harness import wait_for
from memory_limit import MIB, documented_bytes
from observing import info, memory_mib

KINDS = ("list", "stream", "hash", "set", "zset")
PAGE_BYTES = 256 << 10
NOISE = random.Random(1).randbytes(1 << 17)


def long(*values):
    return pytest.param(*values, marks=pytest.mark.long(separately=True))


def ask(connection, *command):
    """The reply, which may not be an error."""
    return pipeline(connection, [command])[0]


class Backlog:
    """One key, with the numbers of the items that it should hold. An item begins with its number."""

    def __init__(self, kind, key, item_bytes=2000):
        self.kind, self.key, self.item_bytes = kind, key, item_bytes
        self.numbers = range(1, 1)
        self.page = PAGE_BYTES // item_bytes

    def item(self, number):
        start = number % 65521
        return b"%08d" % number + NOISE[start : start + self.item_bytes - 8]

    def additions(self, numbers):
        """The commands that add these items. A number is also the item's id, field or score."""
        if self.kind == "stream":
            return [("XADD", self.key, n, "body", self.item(n)) for n in numbers]
        if self.kind in ("list", "set"):
            return [("RPUSH" if self.kind == "list" else "SADD", self.key, *map(self.item, numbers))]
        pairs = [word for n in numbers for word in (n, self.item(n))]
        return [("HSET" if self.kind == "hash" else "ZADD", self.key, *pairs)]

    def add(self, connection, count):
        added = range(self.numbers.stop, self.numbers.stop + count)
        for at in range(0, count, self.page):
            pipeline(connection, self.additions(added[at : at + self.page]))
        self.numbers = range(self.numbers.start, added.stop)

    def fill(self, node, mib):
        with node.connect(timeout=120) as connection:
            self.add(connection, -(-mib * MIB // self.item_bytes))
        return self

    def take(self, connection, count):
        """Removes the oldest items, and checks the reply."""
        taken = self.numbers[:count]
        if self.kind == "list":
            assert self.numbers_of(ask(connection, "LPOP", self.key, count)) == list(taken)
        elif self.kind == "zset":
            assert self.numbers_of(ask(connection, "ZPOPMIN", self.key, count)[::2]) == list(taken)
        elif self.kind == "stream":
            assert ask(connection, "XTRIM", self.key, "MINID", taken.stop) == len(taken)
        elif self.kind == "hash":
            assert ask(connection, "HDEL", self.key, *taken) == len(taken)
        else:
            assert ask(connection, "SREM", self.key, *map(self.item, taken)) == len(taken)
        self.numbers = self.numbers[count:]

    def numbers_of(self, items):
        """Fails if an item is damaged."""
        numbers = [int(item[:8]) for item in items]
        assert [n for n, item in zip(numbers, items, strict=True) if item != self.item(n)] == []
        return numbers

    def numbers_of_pairs(self, labels, items):
        numbers = self.numbers_of(items)
        assert [int(label.removesuffix(b"-0")) for label in labels] == numbers
        return numbers

    def numbers_of_entries(self, entries):
        return self.numbers_of_pairs([entry[0] for entry in entries], [entry[1][1] for entry in entries])

    def scan(self, connection):
        """The numbers of all items, which are read a page at a time. Those of a list or stream keep their order."""
        found = []
        if self.kind == "list":
            while items := ask(connection, "LRANGE", self.key, len(found), len(found) + self.page - 1):
                found += self.numbers_of(items)
            return found
        if self.kind == "stream":
            while entries := ask(
                connection, "XRANGE", self.key, found[-1] + 1 if found else 0, "+", "COUNT", self.page
            ):
                found += self.numbers_of_entries(entries)
            return found
        name = {"hash": "HSCAN", "set": "SSCAN", "zset": "ZSCAN"}[self.kind]
        cursor = 0
        while cursor != b"0":
            cursor, words = ask(connection, name, self.key, cursor, "COUNT", self.page)
            if self.kind == "hash":
                found += self.numbers_of_pairs(words[::2], words[1::2])
            elif self.kind == "zset":
                found += self.numbers_of_pairs(words[1::2], words[::2])
            else:
                found += self.numbers_of(words)
        return sorted(set(found))

    def assert_numbers(self, found):
        """Names the first difference, because pytest would take minutes to compare such lists."""
        wrong = next(((n, expected) for n, expected in zip(found, self.numbers, strict=False) if n != expected), None)
        assert (len(found), wrong) == (len(self.numbers), None), self.key

    def assert_held_by(self, node):
        name = {"list": "LLEN", "stream": "XLEN", "hash": "HLEN", "set": "SCARD", "zset": "ZCARD"}[self.kind]
        with node.connect(timeout=120) as connection:
            assert ask(connection, name, self.key) == len(self.numbers)
            self.assert_numbers(self.scan(connection))


@contextmanager
def repeating(node, step):
    """Calls `step(connection)` in a thread, before, during and after the block. It may not fail."""
    stop, rounds = threading.Event(), 0

    def repeat():
        nonlocal rounds
        with node.connect(timeout=120) as connection:
            while not stop.wait(0.01):
                step(connection)
                rounds += 1

    def advance():
        goal = rounds + 2
        wait_for(lambda: task.done() or rounds >= goal, "the other client", timeout=120)
        assert not task.done(), task.result()

    with ThreadPoolExecutor(1) as pool:
        task = pool.submit(repeat)
        try:
            advance()
            yield
            advance()
        finally:
            stop.set()
    task.result()


def writing_elsewhere(node, *keys):
    """Another client writes and reads these keys meanwhile, and gets no error."""

    def step(connection):
        for key in keys:
            assert pipeline(connection, [("SET", key, "x" * 100), ("STRLEN", key)]) == ["OK", 100]

    return repeating(node, step)


def in_use(node, backlog):
    """A producer and a consumer keep the backlog at its length meanwhile."""

    def step(connection):
        backlog.add(connection, 5)
        backlog.take(connection, 5)

    return repeating(node, step)


def leader_of(cluster, name):
    """The leader of a keyspace that has one partition."""
    asked = next(node for node in cluster.nodes if node.running)
    return cluster.node(wait_for(lambda: layout(asked, name)[0]["leader"], f"a leader of {name}"))


def wait_until_on_disk(node, name, limit_mib, keys=1):
    def has_left_memory():
        figures = fields(keyspace(node, f"INFO {name}"))
        return figures["cold_keys"] == keys and figures["resident_bytes"] <= limit_mib * MIB

    wait_for(has_left_memory, f"{name} to leave memory", timeout=60)


def assert_within_figure(nodes, limit_mib):
    """The peak of each process is within the manual's figure, and its data returns below `maxmemory`."""
    print("peaks in MiB:", peaks := [memory_mib(node) for node in nodes])
    assert max(peaks) * MIB <= documented_bytes(limit_mib * MIB)
    wait_for(lambda: all(int(info(node)["used_memory"]) <= limit_mib * MIB for node in nodes), "spills", timeout=60)


def file_bytes(node, pattern):
    """The space that these files of the data directory take."""
    total = 0
    for path in node.data.glob(pattern):
        with suppress(FileNotFoundError):
            total += path.stat().st_blocks * 512
    return total
