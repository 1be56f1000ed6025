"""The 10 nearest of a million embeddings in an HNSW field, beside NumPy's exact search, in alternating rounds.

It needs `pip install redis numpy`, 8 GB of memory, and a .npy file with one embedding in each row. The last rows are
the queries, and are not stored. If the others are too few, each further vector is a mixture of two of them, which
keeps their mean and covariance. Each side uses one core for a query, and NumPy needs no network.
"""

import argparse
import importlib
import os
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from documents import connect, median_us
from results import report
from servers import keypact

os.environ["OPENBLAS_NUM_THREADS"] = os.environ["OMP_NUM_THREADS"] = "1"
numpy = importlib.import_module("numpy")

ROUNDS = 5
QUERIES_PER_ROUND = 20
BATCH = 2_000


def normalized(rows: Any) -> Any:
    return rows / numpy.linalg.norm(rows, axis=1, keepdims=True)


def extended(real: Any, count: int) -> Any:
    generator = numpy.random.default_rng(1)
    mean = real.mean(axis=0)
    centred = real - mean
    matrix = numpy.empty((count, real.shape[1]), dtype="float32")
    matrix[: len(real)] = real[:count]
    for start in range(len(real), count, BATCH):
        size = min(BATCH, count - start)
        first, second = centred[generator.integers(len(real), size=(2, size))]
        angles = generator.uniform(numpy.pi / 8, numpy.pi / 4, (size, 1)).astype("float32")
        matrix[start : start + size] = normalized(mean + numpy.cos(angles) * first + numpy.sin(angles) * second)
    return matrix


def load(client: Any, matrix: Any) -> None:
    field = f"v VECTOR HNSW 6 TYPE FLOAT32 DIM {matrix.shape[1]} DISTANCE_METRIC COSINE"
    client.execute_command(*f"FT.CREATE v SCHEMA {field}".split())
    for start in range(0, len(matrix), BATCH):
        pipeline = client.pipeline(transaction=False)
        for at, row in enumerate(matrix[start : start + BATCH], start):
            pipeline.execute_command("HSET", at, "v", row.tobytes())
        pipeline.execute()
    assert client.execute_command("FT.SEARCH", "v", "*", "LIMIT", 0, 0) == [len(matrix)]


def search(client: Any, query: Any) -> set[int]:
    words = ["FT.SEARCH", "v", "*=>[KNN 10 @v $q]", "NOCONTENT", "DIALECT", 2, "PARAMS", 2, "q", query.tobytes()]
    return {int(key) for key in client.execute_command(*words)[1:]}


def exact(matrix: Any, query: Any) -> set[int]:
    return set(numpy.argpartition(matrix @ query, -10)[-10:])


def timed(find: Callable[[Any], set[int]], queries: Any, results: list[set[int]]) -> float:
    rest = iter(queries)
    return median_us(lambda: results.append(find(next(rest))), len(queries))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("embeddings", help="the .npy file")
    parser.add_argument("--keypact", default="target/release/keypact", type=os.path.abspath)
    parser.add_argument("--count", type=int, default=1_000_000)
    parser.add_argument("--port", type=int, default=11721)
    options = parser.parse_args()
    embeddings = normalized(numpy.load(options.embeddings).astype("float32"))
    real, queries = numpy.split(embeddings, [-ROUNDS * QUERIES_PER_ROUND])
    matrix = extended(real, options.count)
    with keypact(options.keypact, options.port, "--nodes 1") as server:
        client = connect(server)
        start = time.perf_counter()
        load(client, matrix)
        print(f"Loaded in {time.perf_counter() - start:.0f} s; {min(len(real), len(matrix)):,} vectors are real.\n")
        ours: list[set[int]] = []
        theirs: list[set[int]] = []
        rounds = [
            (timed(partial(search, client), batch, ours), timed(partial(exact, matrix), batch, theirs))
            for batch in numpy.split(queries, ROUNDS)
        ]
    print("| Work | Keypact | NumPy | Ratio |\n| --- | --- | --- | --- |")
    report(f"10 nearest of {len(matrix):,}, µs", rounds, False)
    recall = sum(len(a & b) for a, b in zip(ours, theirs, strict=True)) / (10 * len(queries))
    print(f"\nRecall over {len(queries)} queries: {recall:.3f}")


if __name__ == "__main__":
    main()
