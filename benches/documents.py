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
from results import report
from servers import Server, keypact, process, wait_for

ROUNDS = 5
ITEMS = [{"id": n, "name": f"product number {n}", "price": n + 0.99, "sold": n > 5} for n in range(10)]
DOCUMENT = json.dumps({"items": ITEMS, "note": "x" * 1024}, separators=(",", ":"))[:1022] + '"}'
SCHEMA = "SCHEMA tag TAG n NUMERIC"


def compare(work: str, ours: Callable[[], float], theirs: Callable[[], float]) -> None:
    report(work, [(ours(), theirs()) for _ in range(ROUNDS)], False)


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


def documents(servers: Sequence[Server]) -> None:
    for server in servers:
        load(connect(server), (["JSON.SET", f"j:{n:012}", "$", DOCUMENT] for n in range(20_000)))
    for words in ["JSON.SET", "j:__rand_int__", "$", DOCUMENT], ["JSON.GET", "j:__rand_int__"]:
        for depth in 1, 16:
            rounds = (partial(server.benchmark, words, depth, 50_000, 20_000) for server in servers)
            compare(f"{words[0]} a second, pipeline {depth}", *rounds)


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


def vectors(server: Server) -> None:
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
    compare("10 nearest of 100,000, µs, beside NumPy", partial(median_us, ours, 40), partial(median_us, theirs, 40))


def indexed_writes(server: Server) -> None:
    """Each write changes all three fields. The time includes a query, which waits for the index."""

    def rate(prefix: str, depth: int) -> float:
        fields = ["tag", "t__rand_int__", "n", "__rand_int__", "text", "running w__rand_int__"]
        start, count = time.perf_counter(), 100_000 if depth == 1 else 400_000
        server.benchmark(["HSET", f"{prefix}:__rand_int__", *fields], depth, count)
        server.call("FT.SEARCH", "h", "none")
        return count / (time.perf_counter() - start)

    server.call(*f"FT.CREATE h PREFIX 1 h: {SCHEMA} text TEXT".split())
    for depth in 1, 16:
        compare(f"HSET a second, pipeline {depth}, beside no index", *(partial(rate, it, depth) for it in "hp"))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keypact", default="target/release/keypact", type=os.path.abspath)
    parser.add_argument("--kvrocks", help="its binary; without it, those comparisons are left out")
    parser.add_argument("--port", type=int, default=11701)
    options = parser.parse_args()
    start = partial(keypact, options.keypact, options.port, "--nodes 1")
    print("| Work | Keypact | Beside | Ratio |\n| --- | --- | --- | --- |")
    if options.kvrocks:
        settings = f"--bind 127.0.0.1 --port {options.port + 9} --dir . --rocksdb.write_options.sync yes"
        with start() as server, process([options.kvrocks, *settings.split()]) as child:
            peer = Server(options.port + 9, child.pid)
            wait_for(lambda: "PONG" in peer.call("PING"), "Kvrocks")
            documents([server, peer])
            compare("tag and range among 100,000, µs", *(tag_and_range(each, 100_000) for each in (server, peer)))
    with start() as server:
        sizes = (tag_and_range(server, count) for count in (1_000_000, 100_000))
        compare("tag and range among 1,000,000, µs, beside 100,000", *sizes)
    for benchmark in vectors, indexed_writes:
        with start() as server:
            benchmark(server)


if __name__ == "__main__":
    main()
