"""A gossip keyspace is repartitioned under load while an edge node holds writes that no other node has."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import wait_for
from test_gossip import converge, create, load, run

KEYS = 20_000


@pytest.mark.long
def test_an_offline_edge_merges_into_new_partitions(make_cluster):
    cluster = make_cluster(4, start=False)
    *core, edge = cluster.nodes
    for node, region in zip(cluster.nodes, ("us", "us", "eu", "ship"), strict=True):
        node.configure(region=region, edge=node is edge)
    cluster.start()
    create(cluster, "PARTITIONS", 2)
    wait_for(lambda: sum(group["name"].startswith("cart") for group in edge.status()["groups"]) == 2, "edge replicas")
    load(edge, range(KEYS), "old")
    converge(cluster.nodes, {"DBSIZE": KEYS})
    for node in core:
        node.kill()
    run(edge, "DEL cart:0", "SET cart:1 offline", "INCRBY cart:n 1000000")
    edge.kill()
    for node in core:
        node.start()
    converge(core, {"DBSIZE": KEYS})
    done = threading.Event()

    def increment(node):
        count = 0
        with node.connect() as connection:
            while not done.is_set():
                assert isinstance(connection("INCR", "cart:n"), int)
                count += 1
        return count

    with ThreadPoolExecutor() as pool:
        counts = [pool.submit(increment, node) for node in core]
        try:
            core[0].cli("keyspace", "alter", "cart", "--partitions", "3")
            run(core[0], "DEL cart:2")
            edge.start()
            converge(core, {"GET cart:1": b"offline"})
        finally:
            done.set()
    total = 1_000_000 + sum(count.result() for count in counts)
    converge(cluster.nodes, {"GET cart:n": b"%d" % total, "EXISTS cart:0 cart:2": 0, "DBSIZE": KEYS - 1})
    wait_for(lambda: sum(group["name"].startswith("cart") for group in edge.status()["groups"]) == 3, "the handover")
