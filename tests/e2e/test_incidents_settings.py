"""Rehearsals of settings and placements that put the data at risk."""

from contextlib import ExitStack

import pytest
from harness import wait_for
from joining import FlagNode, address
from memory_limit import MIB, documented_bytes
from ports import free_port
from rehearsal import Operator, rehearses
from test_health import create
from test_incidents_nodes import SLOW_MOVES, add_data
from test_region_tools import wait_for_regions
from test_shared_hosts import on_hosts


@pytest.mark.long
@rehearses("no_password")
def test_a_user_needs_no_password(network, make_cluster, tmp_path):
    [node] = make_cluster(1, network=network).nodes
    operator = Operator([node], tmp_path)
    assert node("ACL", "SETUSER", "reports", "on", "nopass", "+ping") == "OK"
    incident = operator.notice("no_password", node=node.id)
    assert "user reports on nopass" in incident.follow(NAME="reports", PASSWORD="a-long-secret")
    incident.wait_until_over()
    assert node("AUTH", "reports", "a-long-secret") == "OK"


@pytest.mark.long
@rehearses("memory_overcommitted")
def test_maxmemory_exceeds_the_container(make_cluster, memory_limit, tmp_path):
    cluster = make_cluster(1, start=False, maxmemory="1gb")
    memory_limit(cluster.nodes[0], documented_bytes(128 * MIB))
    operator = Operator(cluster.start().nodes, tmp_path)
    incident = operator.notice("memory_overcommitted", node=1, proposal="128mb")
    incident.follow(SIZE="128mb")
    incident.wait_until_over()


@pytest.mark.long
@rehearses("replicas_reduced", "replica_missing")
def test_a_node_is_drained_and_then_removed(cluster, tmp_path):
    first, _, third = cluster.nodes
    operator = Operator(cluster.nodes, tmp_path)
    create(first, "orders", "REPLICAS auto")
    first.cli("node", "drain", third.id)
    reduced = operator.notice("replicas_reduced", keyspace="orders", nodes=[third.id])
    reduced.follow()
    reduced.wait_until_over()
    operator.wait_until_healthy()

    assert first("KEYSPACE", "ALTER", "orders", "REPLICAS", 3) == "OK"
    operator.wait_until_healthy()
    third.kill()
    first.cli("node", "remove", third.id)
    operator = Operator(cluster.nodes[:2], tmp_path)
    missing = operator.notice("replica_missing", keyspace="orders")
    missing.follow(COUNT=2)
    missing.wait_until_over()


@pytest.mark.long
@rehearses("too_few_hosts", "host_crowded")
def test_a_third_host_relieves_the_first(make_cluster, tmp_path):
    nodes = on_hosts(make_cluster, "aab", env=SLOW_MOVES).nodes
    operator = Operator(nodes, tmp_path)
    add_data(nodes[0])
    with ExitStack() as stack:

        def add_node():
            token = operator.type("keypact node token").strip()
            flags = ("--host", "c", "--join", address(nodes[0]), "--join-token", token)
            stack.enter_context(FlagNode(tmp_path / "added", free_port(1), *flags))

        too_few = operator.notice("too_few_hosts", node=1, keyspace="default")
        too_few.follow(by_hand={"Add a node": add_node})
        crowded = operator.notice("host_crowded", node=1, keyspace="default")
        assert "default" in crowded.follow()
        for incident in (too_few, crowded):
            incident.wait_until_over()


@pytest.mark.long
@rehearses("placement_unmet")
def test_a_node_restarts_with_a_mistyped_region(make_cluster, tmp_path):
    nodes = make_cluster(4, init=("--regions", "us,us,us,eu")).nodes
    us, eu = nodes[0], nodes[3]
    operator = Operator(nodes, tmp_path)
    wait_for_regions(nodes)
    create(us, "shop", "HOME us READS stale READERS eu")
    assert eu.stop() == 0
    eu.configure(region="ue")
    eu.start()
    incident = operator.notice("placement_unmet", keyspace="shop")
    assert "node 4 was in region eu" in incident.message
    assert " ue\n" in incident.follow(by_hand={"correct that setting": lambda: eu.configure(region="eu")}, on=eu)
    incident.wait_until_over()
    wait_for(lambda: eu("SET", "shop:k", 1) == "OK", "a write")
