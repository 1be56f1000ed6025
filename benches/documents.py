"""JSON and search on one node, beside Kvrocks and NumPy, in alternating rounds. It needs `pip install redis numpy`.

Both servers sync every write. NumPy gets one core, vectors of length 1, and no network.
"""

import argparse
import importlib
import json
import os
import random
import statistics
import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import islice
from typing import Any

import redis
from results import Sample, report
from servers import Server, keypact, process, wait_for
from steady import add_seconds_option, lasting, paired, rates

ITEMS = [{"id": n, "name": f"product number {n}", "price": n + 0.99, "sold": n > 5} for n in range(10)]
DOCUMENT = json.dumps({"items": ITEMS, "note": "x" * 1024}, separators=(",", ":"))[:1022] + '"}'
SCHEMA = "SCHEMA tag TAG n NUMERIC"


def compare(options: argparse.Namespace, work: str, ours: Callable[[], float], theirs: Callable[[], float]) -> None:
    report(work, paired(ours, theirs, options.rounds), options.json)


def compare_rates(options: argparse.Namespace, work: str, loads: Iterable[Callable[[int], Sample]], least: int) -> None:
    ours, theirs = (lasting(options.seconds, run, least) for run in loads)
    report(work, rates(paired(ours, theirs, options.rounds)), options.json)


def median_us(work: Callable[[], object], count: int) -> float:
    times = []
    for _ in range(count):
        start = time.perf_counter()
        work()
        times.append(1e6 * (time.perf_counter() - start))
    return statistics.median(times)


def connect(server: Server) -> Any:
    return redis.Redis(port=server.port, protocol=2, socket_timeout=300)


def load(client: Any, commands: Iterable[Sequence[object]]) -> None:
    rest = iter(commands)
    while batch := list(islice(rest, 2000)):
        pipeline = client.pipeline()
        for command in batch:
            pipeline.execute_command(*command)
        pipeline.execute()


def documents(options: argparse.Namespace, servers: Sequence[Server]) -> None:
    for server in servers:
        load(connect(server), (["JSON.SET", f"j:{n:012}", "$", DOCUMENT] for n in range(20_000)))
    for words in ["JSON.SET", "j:__rand_int__", "$", DOCUMENT], ["JSON.GET", "j:__rand_int__"]:
        for depth in 1, 16:
            loads = (partial(server.sample, words, depth, keys=20_000) for server in servers)
            compare_rates(options, f"{words[0]} a second, pipeline {depth}", loads, options.requests)


def tag_and_range(server: Server, count: int) -> Callable[[], float]:
    """Each of 100 tags is on a hundredth of the documents, and a range has 1,000 of them."""
    client = connect(server)
    client.execute_command(*f"FT.CREATE i{count} ON HASH PREFIX 1 {count}: {SCHEMA}".split())
    numbers = random.Random(1).sample(range(count), count)
    load(client, (["HSET", f"{count}:{at}", "tag", f"t{n % 100}", "n", n] for at, n in enumerate(numbers)))

    def query() -> None:
        low = random.randrange(count - 1000)
        reply = client.execute_command("FT.SEARCH", f"i{count}", f"@tag:{{t{low % 97}}} @n:[{low} {low + 999}]")
        assert reply[0] == 10

    return partial(median_us, query, 200)


def vectors(options: argparse.Namespace, server: Server) -> None:
    os.environ["OPENBLAS_NUM_THREADS"] = os.environ["OMP_NUM_THREADS"] = "1"
    numpy, client = importlib.import_module("numpy"), connect(server)
    matrix = numpy.random.default_rng(1).standard_normal((100_000, 384), dtype="float32")
    matrix /= numpy.linalg.norm(matrix, axis=1, keepdims=True)
    field = "v VECTOR FLAT 6 TYPE FLOAT32 DIM 384 DISTANCE_METRIC COSINE"
    client.execute_command(*f"FT.CREATE v PREFIX 1 v: SCHEMA {field}".split())
    load(client, (["HSET", f"v:{at}", "v", row.tobytes()] for at, row in enumerate(matrix)))
    words = ["FT.SEARCH", "v", "*=>[KNN 10 @v $q]", "NOCONTENT", "DIALECT", 2, "PARAMS", 2, "q", matrix[7].tobytes()]

    def ours() -> set[int]:
        return {int(key[2:]) for key in client.execute_command(*words)[1:]}

    def theirs() -> set[int]:
        return set(numpy.argpartition(matrix @ matrix[7], -10)[-10:])

    assert ours() == theirs()
    times = (partial(median_us, side, 40) for side in (ours, theirs))
    compare(options, "10 nearest of 100,000, µs, beside NumPy", *times)


def indexed_writes(options: argparse.Namespace, server: Server) -> None:
    """Each write changes all three fields. The time includes a query, which waits for the index."""

    def measure(prefix: str, depth: int, count: int) -> Sample:
        fields = ["tag", "t__rand_int__", "n", "__rand_int__", "text", "running w__rand_int__"]
        start = time.perf_counter()
        server.benchmark(["HSET", f"{prefix}:__rand_int__", *fields], depth, count)
        server.call("FT.SEARCH", "h", "none")
        return Sample(count / (time.perf_counter() - start))

    server.call(*f"FT.CREATE h PREFIX 1 h: {SCHEMA} text TEXT".split())
    for depth in 1, 16:
        loads = (partial(measure, prefix, depth) for prefix in "hp")
        least = options.requests * (2 if depth == 1 else 8)
        compare_rates(options, f"HSET a second, pipeline {depth}, beside no index", loads, least)


def growth(options: argparse.Namespace, server: Server) -> None:
    sizes = (tag_and_range(server, count) for count in (1_000_000, 100_000))
    compare(options, "tag and range among 1,000,000, µs, beside 100,000", *sizes)


def beside_kvrocks(options: argparse.Namespace, server: Server) -> None:
    settings = f"--bind 127.0.0.1 --port {options.port + 9} --dir . --rocksdb.write_options.sync yes"
    with process([options.kvrocks, *settings.split()]) as child:
        peer = Server(options.port + 9, child.pid)
        wait_for(lambda: "PONG" in peer.call("PING"), "Kvrocks")
        documents(options, [server, peer])
        queries = (tag_and_range(each, 100_000) for each in (server, peer))
        compare(options, "tag and range among 100,000, µs", *queries)


def main() -> None:
    parts = {"kvrocks": beside_kvrocks, "growth": growth, "vectors": vectors, "writes": indexed_writes}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keypact", default="target/release/keypact", type=os.path.abspath)
    parser.add_argument("--kvrocks", help="its binary; without it, those comparisons are left out")
    parser.add_argument("--only", choices=parts, action="append", help="may be repeated")
    parser.add_argument("--rounds", type=int, default=5)
    add_seconds_option(parser)
    parser.add_argument("--requests", type=int, default=50_000, help="a round's least JSON commands; HSET gets more")
    parser.add_argument("--port", type=int, default=11701)
    parser.add_argument("--json", action="store_true", help="one JSON object per row")
    options = parser.parse_args()
    if not options.kvrocks:
        if "kvrocks" in (options.only or ()):
            parser.error("--only kvrocks needs --kvrocks")
        del parts["kvrocks"]
    if not options.json:
        print("| Work | Keypact | Beside | Ratio |\n| --- | --- | --- | --- |")
    for name in options.only or parts:
        with keypact(options.keypact, options.port, "--nodes 1") as server:
            parts[name](options, server)


if __name__ == "__main__":
    main()
