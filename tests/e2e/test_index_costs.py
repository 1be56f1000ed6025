"""What an index costs in memory, in reads from disk and in the time of other writes."""

import os
import random
from pathlib import Path

import pytest
from changing import keyspace, run
from harness import Error, encode, wait_for


def load(node, commands):
    commands = list(commands)
    with node.connect() as connection:
        for at in range(0, len(commands), 500):
            batch = commands[at : at + 500]
            connection.socket.sendall(b"".join(encode(*words) for words in batch))
            assert not [reply for _ in batch if isinstance(reply := connection.read(), Error)]


def process_figure(node, file, position):
    return int(Path(f"/proc/{node.process.pid}/{file}").read_text().split()[position])


def test_a_full_cache_with_an_index_keeps_its_size(make_cluster):
    node = make_cluster(1, maxmemory="8mb", maxmemory_policy="allkeys-lru").nodes[0]
    run(node, "FT.CREATE i SCHEMA body TEXT")
    generator = random.Random(1)
    sizes = []
    for at in range(0, 8000, 500):
        bodies = (" ".join(f"w{generator.randrange(9999)}" for _ in range(40)) for _ in range(500))
        load(node, (["HSET", key, "body", body] for key, body in enumerate(bodies, at)))
        # The query waits for the index, whose growth starts the eviction.
        run(node, "FT.SEARCH i none")
        wait_for(lambda: node.client().info("memory")["used_memory"] <= 0.95 * (8 << 20), "the eviction")
        sizes.append(node("DBSIZE"))
    assert 0.9 * max(sizes) < min(sizes[-4:]) <= max(sizes) < 6000


def test_sortable_values_are_not_read_from_disk(make_cluster):
    node = make_cluster(1, maxmemory="4mb", scrub_bytes_per_second=0).nodes[0]
    assert keyspace(node, "CREATE f STORAGE disk") == "OK"
    run(node, "FT.CREATE i PREFIX 1 f: SCHEMA name TEXT SORTABLE kind TAG SORTABLE")
    load(node, (["HSET", f"f:{n}", "name", f"N{n}", "kind", n % 5, "body", os.urandom(40_000)] for n in range(500)))

    def read_bytes(*queries):
        before = process_figure(node, "io", 1)
        run(node, *queries)
        return process_figure(node, "io", 1) - before

    wait_for(lambda: read_bytes("FT.AGGREGATE i * LOAD 1 other") > 10 << 20, "the documents to leave memory")
    queries = ["FT.SEARCH i * SORTBY name NOCONTENT", "FT.AGGREGATE i * GROUPBY 1 @kind REDUCE COUNT 0"]
    wait_for(lambda: read_bytes(*queries) < 1 << 20, "queries that read nothing")


@pytest.mark.long
def test_indexes_do_not_slow_the_writes_that_they_do_not_cover(node):
    def main_thread_ns():
        before = process_figure(node, "schedstat", 0)
        load(node, (["SET", f"user:{n % 500}", n] for n in range(20_000)))
        return process_figure(node, "schedstat", 0) - before

    plain = main_thread_ns()
    run(node, *(f"FT.CREATE i{n} PREFIX 1 tenant{n}: SCHEMA body TEXT" for n in range(1000)))
    assert min(main_thread_ns() for _ in range(3)) < 2 * plain


@pytest.mark.long
def test_the_memory_of_indexed_keys_returns_after_scattered_deletes(node):
    def resident_mib():
        return process_figure(node, "statm", 1) * os.sysconf("SC_PAGE_SIZE") >> 20

    run(node, "FT.CREATE i SCHEMA kind TAG")
    empty = resident_mib()
    load(node, (["HSET", n, "kind", "a", "body", bytes(6000)] for n in range(40_000)))
    load(node, (["DEL", *(n for n in range(at, at + 100) if n % 10)] for at in range(0, 40_000, 100)))
    run(node, "SAVE")
    wait_for(lambda: resident_mib() < empty + 130, "defragmentation")
    assert node("FT.SEARCH", "i", "@kind:{a}", "LIMIT", 0, 0) == [4000]
