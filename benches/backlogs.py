"""Collections larger than memory in a disk keyspace, beside Kvrocks and a keyspace in memory. It needs Linux and root.

All sync every write. As in `disk.py`, each server runs in a memory cgroup of 1.5 times its memory for data plus 256 MiB,
which also bounds its page cache. Only the node whose keyspace is in memory gets enough for all data.
While one server is measured, the others are stopped.

  list, stream  fill one queue and then drain it, the stream through a consumer group
  zadd          add members in turn to sorted sets of 3 MB, most of which are cold
  hash          count the bytes that are read for one field of a cold hash
"""

import argparse
import itertools
import random
import selectors
import socket
import tempfile
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from disk import CONNECTIONS, Store
from results import report_values

DISK, MEMORY, KVROCKS = "Keypact", "Keypact in memory", "Kvrocks"
WORKS = ("list", "stream", "zadd", "hash")
NOISE = random.Random(1).randbytes(4 << 20)
# The number of batches that a producer or consumer sends ahead of their replies.
WINDOW = 4
# With this first number, all ids of a stream have the same length.
FIRST_ID = 10**9
SORTED_SET_BYTES, MEMBER_BYTES = 3_000_000, 100
HASH_BYTES, FIELD_BYTES = 10_000_000, 200

Word = bytes | str | int
# A request, and the exact replies that it must get.
Exchange = tuple[bytes, bytes]


def bulk(word: Word) -> bytes:
    data = word if isinstance(word, bytes) else str(word).encode()
    return b"$%d\r\n%b\r\n" % (len(data), data)


def array(parts: Sequence[bytes]) -> bytes:
    return b"".join([b"*%d\r\n" % len(parts), *parts])


def encode(*words: Word) -> bytes:
    return array([bulk(word) for word in words])


def integer(number: int) -> bytes:
    return b":%d\r\n" % number


def item(number: int, size: int) -> bytes:
    """An incompressible value that begins with its number."""
    start = number * 4099 % (len(NOISE) - size)
    return b"%010d" % number + NOISE[start : start + size - 10]


def batches(numbers: range, size: int) -> Iterator[range]:
    return (numbers[at : at + size] for at in range(0, len(numbers), size))


class Client:
    """A connection that compares replies with the expected bytes, which is much cheaper than parsing them."""

    def __init__(self, store: Store) -> None:
        self.name = store.name
        self.socket = socket.create_connection(("127.0.0.1", store.port), timeout=300)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def close(self) -> None:
        self.socket.close()

    def expect(self, expected: bytes) -> None:
        at = 0
        while at < len(expected):
            part = self.socket.recv(len(expected) - at)
            if not part or not expected.startswith(part, at):
                raise SystemExit(f"{self.name} replied {part[:200]!r} instead of {expected[at : at + 200]!r}")
            at += len(part)


def exchange(store: Store, exchanges: Iterable[Exchange]) -> float:
    """Returns the seconds that the exchanges take on one connection."""
    began = time.monotonic()
    awaited: deque[bytes] = deque()
    with closing(Client(store)) as client:
        for request, reply in exchanges:
            client.socket.sendall(request)
            awaited.append(reply)
            if len(awaited) == WINDOW:
                client.expect(awaited.popleft())
        for reply in awaited:
            client.expect(reply)
    return time.monotonic() - began


@dataclass(frozen=True)
class Queue:
    """The requests that fill and drain the key `d:queue`."""

    count: int
    item_bytes: int
    batch: int

    def batches(self) -> Iterator[range]:
        return batches(range(FIRST_ID, FIRST_ID + self.count), self.batch)

    def items(self, numbers: range) -> list[bytes]:
        return [item(number, self.item_bytes) for number in numbers]

    def fill_list(self) -> Iterator[Exchange]:
        for numbers in self.batches():
            yield encode("RPUSH", "d:queue", *self.items(numbers)), integer(numbers.stop - FIRST_ID)

    def drain_list(self) -> Iterator[Exchange]:
        for numbers in self.batches():
            yield encode("LPOP", "d:queue", len(numbers)), encode(*self.items(numbers))

    def fill_stream(self, uses_transactions: bool) -> Iterator[Exchange]:
        """Kvrocks syncs each command of a pipeline by itself, so it gets each batch as a transaction."""
        yield encode("XGROUP", "CREATE", "d:queue", "workers", 0, "MKSTREAM"), b"+OK\r\n"
        head = b"*5\r\n" + bulk("XADD") + bulk("d:queue")
        field = bulk("body")
        for numbers in self.batches():
            ids = [bulk(b"%d-0" % number) for number in numbers]
            pairs = zip(ids, self.items(numbers), strict=True)
            request = b"".join(head + entry_id + field + bulk(body) for entry_id, body in pairs)
            if uses_transactions:
                yield encode("MULTI") + request + encode("EXEC"), b"+OK\r\n" + b"+QUEUED\r\n" * len(ids) + array(ids)
            else:
                yield request, b"".join(ids)

    def drain_stream(self) -> Iterator[Exchange]:
        """The consumer reads a batch, acknowledges it, and trims it from the stream."""
        field = b"*2\r\n" + bulk("body")
        for numbers in self.batches():
            ids = [b"%d-0" % number for number in numbers]
            pairs = zip(ids, self.items(numbers), strict=True)
            entries = [b"*2\r\n" + bulk(entry_id) + field + bulk(body) for entry_id, body in pairs]
            requests = [
                encode("XREADGROUP", "GROUP", "workers", "one", "COUNT", len(ids), "STREAMS", "d:queue", ">"),
                encode("XACK", "d:queue", "workers", *ids),
                encode("XTRIM", "d:queue", "MINID", numbers.stop),
            ]
            yield b"".join(requests), array([array([bulk("d:queue"), array(entries)])]) + 2 * integer(len(ids))


@contextmanager
def started(name: str, options: argparse.Namespace) -> Iterator[Store]:
    """A new server without data, which is stopped until it is measured. Keypact has the keyspace `d`."""
    mib = 2 * options.backlog_mib + 1024 if name == MEMORY else options.memory_mib
    port = options.port + (DISK, MEMORY, KVROCKS).index(name)
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        if name == KVROCKS:
            settings = f"--rocksdb.write_options.sync yes --rocksdb.block_cache_size {mib} --rocksdb.compression no"
            command = [options.kvrocks, "--bind", "127.0.0.1", *settings.split()]
        else:
            command = [options.keypact, "serve", "--bootstrap", "--maxmemory", f"{mib}mb"]
        command += ["--dir", str(directory / "data"), "--port", str(port)]
        store = Store(name, port, command, (mib * 3 // 2 + 256) << 20, directory)
        stack.callback(store.group.rmdir)
        stack.callback(store.kill)
        with store.running():
            store.call("DEL d:ready")
            if name != KVROCKS:
                assert store.call(f"KEYSPACE CREATE d STORAGE {'disk' if name == DISK else 'memory'}") == "OK"
        yield store


def report(work: str, unit: str, samples: dict[str, list[float]], as_json: bool) -> None:
    for name, figures in samples.items():
        report_values(f"{work}, {name}, {unit}", figures, as_json)


def fill_and_drain(kind: str, names: list[str], options: argparse.Namespace) -> None:
    """Each round has a new server, so that none pays for the compactions of an earlier round."""
    queue = Queue((options.backlog_mib << 20) // options.item_bytes, options.item_bytes, options.batch)
    rates: dict[str, dict[str, list[float]]] = {"fill": defaultdict(list), "drain": defaultdict(list)}
    peaks: dict[str, list[float]] = defaultdict(list)
    for turn in range(options.rounds):
        for name in names[:: -1 if turn % 2 else 1]:
            with started(name, options) as store, store.running():
                fill = exchange(store, queue.fill_list() if kind == "list" else queue.fill_stream(name == KVROCKS))
                drain = exchange(store, queue.drain_list() if kind == "list" else queue.drain_stream())
                peaks[name].append(store.memory("VmHWM") >> 20)
            rates["fill"][name].append(queue.count / fill)
            rates["drain"][name].append(queue.count / drain)
    for phase, samples in rates.items():
        report(f"{phase} a {kind}", "a second", samples, options.json)
    report(f"peak memory with a {kind}", "MiB", peaks, options.json)


def load(store: Store, command: str, keys: Sequence[str], count: int, pair: Callable[[int], tuple[Word, Word]]) -> None:
    """Gives each sorted set or hash the same `count` elements, one key after the other."""
    pages = [
        (len(numbers), b"".join(bulk(word) for number in numbers for word in pair(number)))
        for numbers in batches(range(count), 1000)
    ]
    requests = (
        (b"*%d\r\n" % (2 + 2 * length) + bulk(command) + bulk(key) + words, integer(length))
        for key in keys
        for length, words in pages
    )
    exchange(store, requests)


def additions(keys: Sequence[str], members: int) -> Iterator[bytes]:
    """Each `ZADD` goes to the next sorted set, with a new member whose name and score have random positions."""
    draw = random.Random(2)
    for key in itertools.cycle(keys):
        yield encode("ZADD", key, draw.randrange(members), item(draw.randrange(members), 10) + draw.randbytes(90))


def add_in_turn(store: Store, requests: Iterator[bytes], options: argparse.Namespace) -> float:
    """The rate of connections that each wait for a reply before they send the next command."""
    with ExitStack() as stack:
        selector = stack.enter_context(selectors.DefaultSelector())
        clients = [stack.enter_context(closing(Client(store))) for _ in range(options.connections)]
        began = time.monotonic()
        for client in clients:
            selector.register(client.socket, selectors.EVENT_READ, client)
            client.socket.sendall(next(requests))
        count = 0
        while selector.get_map():
            ready = selector.select(300)
            assert ready, f"{store.name} does not reply"
            for key, _ in ready:
                key.data.expect(integer(1))
                count += 1
                if time.monotonic() < began + options.seconds:
                    key.data.socket.sendall(next(requests))
                else:
                    selector.unregister(key.fileobj)
        return count / (time.monotonic() - began)


def sorted_sets(names: list[str], options: argparse.Namespace) -> None:
    keys = [f"d:ranking:{number}" for number in range((options.collections_mib << 20) // SORTED_SET_BYTES)]
    members = SORTED_SET_BYTES // MEMBER_BYTES
    requests = {name: additions(keys, members) for name in names}
    rates: dict[str, list[float]] = defaultdict(list)
    with ExitStack() as stack:
        stores = [stack.enter_context(started(name, options)) for name in names]
        for store in stores:
            with store.running():
                load(store, "ZADD", keys, members, lambda number: (number, item(number, MEMBER_BYTES)))
                add_in_turn(store, requests[store.name], options)  # This round is the warm-up.
        for turn in range(options.rounds):
            for store in stores[:: -1 if turn % 2 else 1]:
                with store.running():
                    rates[store.name].append(add_in_turn(store, requests[store.name], options))
    report("ZADD in turn", "a second", rates, options.json)


def read_bytes(store: Store) -> tuple[int, int]:
    """What the process has asked to read, and what the disk has delivered, which includes the kernel's read-ahead."""
    counters = dict(line.split(": ") for line in Path(f"/proc/{store.process.pid}/io").read_text().splitlines())
    return int(counters["rchar"]), int(counters["read_bytes"])


def cold_hashes(name: str, options: argparse.Namespace) -> None:
    """Reads fields of the older half of the hashes. The median leaves out the reads of background work."""
    keys = [f"d:prices:{number}" for number in range((options.collections_mib << 20) // HASH_BYTES)]
    count = HASH_BYTES // FIELD_BYTES
    draw = random.Random(3)
    asked, delivered = [], []
    with started(name, options) as store, store.running(), closing(Client(store)) as client:
        load(store, "HSET", keys, count, lambda number: (number, item(number, FIELD_BYTES)))
        time.sleep(options.seconds)
        for key in keys[: len(keys) // 2] * options.rounds:
            number = draw.randrange(count)
            before = read_bytes(store)
            client.socket.sendall(encode("HGET", key, number))
            client.expect(bulk(item(number, FIELD_BYTES)))
            after = read_bytes(store)
            asked.append(after[0] - before[0])
            delivered.append(after[1] - before[1])
    for what, figures in ("read", asked), ("read from the device", delivered):
        report_values(f"bytes {what} for one field, {name}", figures, options.json)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keypact", default="target/release/keypact")
    parser.add_argument("--kvrocks", help="its binary; without it, only Keypact is measured")
    parser.add_argument("--works", nargs="+", choices=WORKS, default=WORKS)
    parser.add_argument("--memory-mib", type=int, default=256, help="maxmemory, and the block cache of Kvrocks")
    parser.add_argument("--backlog-mib", type=int, default=4096, help="the size of the list and of the stream")
    parser.add_argument("--item-bytes", type=int, default=2048, help="the size of their items")
    parser.add_argument("--batch", type=int, default=64, help="the items that are added or taken at a time")
    parser.add_argument("--collections-mib", type=int, default=2048, help="the size of all sorted sets, or all hashes")
    parser.add_argument("--connections", type=int, default=CONNECTIONS, help="the clients that send ZADD")
    parser.add_argument("--seconds", type=int, default=20, help="the length of a round of ZADD")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--port", type=int, default=11611)
    parser.add_argument("--json", action="store_true", help="one JSON object per row")
    options = parser.parse_args()
    on_disk = [DISK, KVROCKS] if options.kvrocks else [DISK]
    for work in options.works:
        if work == "zadd":
            sorted_sets(on_disk, options)
        elif work == "hash":
            for name in on_disk:
                cold_hashes(name, options)
        else:
            fill_and_drain(work, [*on_disk, MEMORY], options)


if __name__ == "__main__":
    main()
