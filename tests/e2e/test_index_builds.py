"""Queries do not wait for the build after a restart or FT.ALTER, nor for a pause in the transactions."""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor

from changing import run
from harness import wait_for

DOCUMENTS = 2_000
# Each document is indexed many times over, so that little data takes long to build.
CREATE = "FT.CREATE i PREFIX 1 d: SCHEMA " + " ".join(f"body AS body{n} TEXT" for n in range(8))


def fill(node):
    with node.client().pipeline(transaction=False) as pipeline:
        for n in range(DOCUMENTS):
            body = " ".join(f"word{n + 7 * at}" for at in range(30))
            pipeline.hset(
                f"d:{n}", mapping={"body": f"common {body}", "year": 2000, "color": "red", "filler": "x" * 500}
            )
        pipeline.execute()


def total(node, query="common"):
    return node("FT.SEARCH", "i", query, "LIMIT", 0, 0)


def builds(node):
    return node.client().info("search")["search_indexes_building"]


def test_a_restarted_node_is_ready_once_it_has_its_index(cluster):
    node = cluster.leader()
    run(node, CREATE)
    fill(node)
    node.cli("node", "can-stop", node.id, "--wait", 30)
    node.stop()
    node.start().wait_ready()
    assert builds(node) == 0
    node.lead()
    assert total(node) == [DOCUMENTS]


def test_earlier_fields_are_searched_during_alterations(node):
    def is_answered_during_the_build():
        """An alteration replies once the catalog is on disk. If that is slow, the build has already ended."""
        with node.connect() as connection:
            connection.send("FT.ALTER", "i", "SCHEMA", "ADD", "year", "NUMERIC", "SORTABLE")
            connection.send("FT.ALTER", "i", "SCHEMA", "ADD", "color", "TAG")
            connection.send("FT.SEARCH", "i", "common", "LIMIT", 0, 0)
            connection.send("FT.INFO", "i")
            *replies, info = (connection.read() for _ in range(4))
        assert replies == ["OK", "OK", [DOCUMENTS]]
        if info[info.index(b"indexing") + 1] == 1:
            return True
        run(node, "FT.DROPINDEX i", CREATE)
        assert total(node) == [DOCUMENTS]
        return False

    run(node, CREATE)
    fill(node)
    assert total(node) == [DOCUMENTS]
    wait_for(is_answered_during_the_build, "a query that does not wait for the build")
    assert total(node, "@year:[2000 2000] @color:{red}") == [DOCUMENTS]


def test_a_chain_answers_queries_between_transactions(cluster):
    node = cluster.nodes[0]
    run(node, "KEYSPACE CREATE d REPLICATION chain PARTITIONS 2", CREATE, "HSET d:1 body common")
    numbers = itertools.count()
    is_over = threading.Event()

    def transact():
        with node.connect() as connection:
            while not is_over.is_set():
                assert connection("MSET", f"d:t{next(numbers)}", 1, f"t{next(numbers)}", 1) == "OK"

    with ThreadPoolExecutor(32) as pool:
        writers = [pool.submit(transact) for _ in range(32)]
        try:
            wait_for(lambda: node("DBSIZE") > 200, "transactions")
            assert [total(each) for each in cluster.nodes * 5] == [[1]] * 15
        finally:
            is_over.set()
    for writer in writers:
        writer.result()
