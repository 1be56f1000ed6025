"""Memory limits over several databases, partitions and nodes."""

import pytest
from harness import wait_for

VALUE = "x" * 20_000


def used_memory(node):
    return node.client().info("memory")["used_memory"]


def test_a_database_that_is_read_outlives_cold_keys_in_another(make_cluster):
    cluster = make_cluster(maxmemory="4mb", maxmemory_policy="allkeys-lru")
    cold, hot = cluster.nodes[0].client(), cluster.nodes[1].client(db=1)
    assert hot.config_get("maxmemory-policy") == {"maxmemory-policy": "allkeys-lru"}
    settings = {f"setting{n}": "on" for n in range(200)}
    hot.mset(settings)
    for batch in range(50):
        cold.mset({f"page{batch}.{n}": VALUE for n in range(10)})
        assert None not in hot.mget(settings)
    wait_for(lambda: all(used_memory(node) <= 4 << 20 for node in cluster.nodes))
    assert hot.dbsize() == 200 and 100 < cold.dbsize() < 250


def test_a_keyspace_limit_is_shared_by_partitions_on_different_nodes(shared_cluster):
    node = shared_cluster.nodes[0]
    options = ["PARTITIONING", "range", "SPLIT", "b", "c", "REPLICAS", 1, "MAXMEMORY", "1m"]
    assert node("KEYSPACE", "CREATE", "log", *options) == "OK"
    assert [node("SET", f"log:a{n}", VALUE) for n in range(45)] == ["OK"] * 45
    # Idle times have a resolution of one second, and among keys of one age, `log:b` alone could be evicted.
    wait_for(lambda: node("OBJECT", "IDLETIME", "log:a44") >= 2, "the first keys to age")
    assert node("SET", "log:b", VALUE * 8) == "OK"
    wait_for(lambda: node("SET", "log:c", 1).startswith("OOM"), "the third partition to refuse writes")
    assert node("KEYSPACE", "ALTER", "log", "EVICTION", "allkeys-lru") == "OK"

    def largest_partition_has_evicted():
        # A partition takes over from one that is slow to evict. If `log:b` went that way, the limit must be exceeded again.
        node("SET", "log:b", VALUE * 8, "NX")
        return node("EXISTS", *(f"log:a{n}" for n in range(45))) < 45

    wait_for(largest_partition_has_evicted, "the largest partition to evict")
    wait_for(lambda: node("SET", "log:c", 1) == "OK")


@pytest.mark.parametrize(("option", "reply"), [((), "OK"), (("EVICTION", "noeviction"), "OOM")])
def test_the_node_policy_comes_from_the_environment_and_yields_to_a_choice(make_cluster, option, reply):
    node = make_cluster(1, env={"KEYPACT_MAXMEMORY_POLICY": "allkeys-lfu"}).nodes[0]
    assert node("KEYSPACE", "CREATE", "k", "MAXMEMORY", "100k", *option) == "OK"
    assert [node("SET", f"k:{n}", VALUE) for n in range(10)][-1].startswith(reply)
