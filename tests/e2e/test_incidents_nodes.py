"""Rehearsals of nodes that stop, lose their disks, turn slow, or are cut off."""

import os
import shutil
from contextlib import ExitStack

import pytest
from etcd import Etcd
from harness import wait_for
from observing import flip
from rehearsal import Operator, rehearses
from test_health import create
from test_slow_nodes import throttled

# With `add_data`, a replica takes 20 s to copy, which is enough to notice it.
SLOW_MOVES = {"KEYPACT_MOVE_BYTES_PER_SECOND": "1mb"}


def add_data(node):
    for n in range(20):
        wait_for(lambda n=n: node("SET", n, os.urandom(1 << 20)) == "OK", "a write")


def wait_for_write(node, key="k"):
    wait_for(lambda: node("SET", key, "after the incident") == "OK", "a write")


@rehearses("node_down", "replica_down")
def test_a_node_dies(cluster, tmp_path):
    operator = Operator(cluster.nodes, tmp_path)
    cluster.node(3).kill()
    incidents = [operator.notice(kind, node=3) for kind in ("node_down", "replica_down")]
    for incident in incidents:
        incident.follow()
        incident.wait_until_over()
    assert cluster.node(3).running


@pytest.mark.long
@rehearses("no_quorum", "no_leader", "file_damaged")
def test_a_majority_dies_and_the_survivor_finds_damage(make_cluster, tmp_path):
    cluster = make_cluster(scrub_interval_ms=100)
    operator = Operator(cluster.nodes, tmp_path)
    survivor, others = cluster.leader(), cluster.followers()
    create(survivor, "c", "REPLICATION chain")
    assert survivor("SET", "k", "v") == "OK"
    operator.wait_until_healthy()
    for node in others:
        node.kill()
    no_quorum = operator.notice("no_quorum", keyspace="default")
    assert [place["node"] for place in no_quorum.condition["places"]] == [node.id for node in others]
    no_leader = operator.notice("no_leader", keyspace="c")

    assert survivor("SAVE") == "OK"
    [checkpoint] = survivor.data.glob("checkpoint-0000000000000002-*.snap")
    flip(checkpoint, 70)
    damage = operator.notice("file_damaged", node=survivor.id)
    assert checkpoint.name in damage.message and checkpoint.name in damage.follow()

    no_quorum.follow()
    no_leader.follow(on=others[1])
    for incident in (no_quorum, no_leader, damage):
        incident.wait_until_over()
    wait_for_write(survivor, "c:k")
    operator.wait_until_healthy()


@pytest.mark.long
@rehearses("no_leader")
def test_etcd_stops(make_cluster, tmp_path):
    with Etcd(tmp_path / "etcd") as etcd:
        cluster = make_cluster(init=["--catalog", etcd.url])
        operator = Operator(cluster.nodes, tmp_path)
        etcd.kill()
        incident = operator.notice("no_leader", keyspace="catalog")
        assert "etcd" in incident.message
        incident.follow(by_hand={"etcd": etcd.start})
        incident.wait_until_over()
        create(cluster.nodes[0], "after", "REPLICATION chain")


@pytest.mark.long
@rehearses("node_down", "replica_rebuilding")
def test_a_node_loses_its_disk_and_is_replaced(make_cluster, tmp_path):
    cluster = make_cluster(env=SLOW_MOVES)
    operator = Operator(cluster.nodes, tmp_path)
    first, second, lost = cluster.nodes
    add_data(first)
    lost.kill()
    shutil.rmtree(lost.data)

    def replace():
        wait_for(lambda: not lost.running, "the node to refuse its empty directory")
        token = operator.type("keypact node token").strip()
        lost.env = lost.env | {"KEYPACT_JOIN": f"{first.host}:{first.port}", "KEYPACT_JOIN_TOKEN": token}
        lost.start()

    down = operator.notice("node_down", node=lost.id)
    down.follow(by_hand={"replace the node": replace})
    rebuild = operator.notice("replica_rebuilding", node=lost.id, keyspace="default")
    rebuild.follow(NODE=second.id)
    for incident in (down, rebuild):
        incident.wait_until_over()
    operator.type("keypact verify")


@pytest.mark.long
@rehearses("node_slow")
def test_a_node_is_throttled(cluster, tmp_path):
    operator = Operator(cluster.nodes, tmp_path)
    slow = cluster.leader()
    with ExitStack() as limit:
        limit.enter_context(throttled(slow))
        incident = operator.notice("node_slow", node=slow.id)
        incident.follow(by_hand={"CPU limit": limit.close})
    incident.wait_until_over()


@pytest.mark.long
@rehearses("link_relayed", "node_not_ready")
def test_a_node_loses_one_link_and_then_the_other(network, make_cluster, tmp_path):
    cluster = make_cluster(network=network)
    operator = Operator(cluster.nodes, tmp_path)
    first, second, third = cluster.nodes
    operator.wait_until_healthy()
    network.partition([third], [first])
    relayed = operator.notice("link_relayed", node=third.id, via=second.id)
    assert "relaying through node 2" in relayed.follow(by_hand={"Repair the network": network.heal})
    relayed.wait_until_over()

    network.partition([third], [first, second])
    not_ready = operator.notice("node_not_ready", node=third.id)
    not_ready.follow(by_hand={"repair the network": network.heal})
    not_ready.wait_until_over()
    operator.wait_until_healthy()


@pytest.mark.long
@rehearses("link_down")
def test_two_nodes_are_too_far_apart_for_relays(network, make_cluster, tmp_path):
    """A node that is cut off counts as down at the others. So only ends of a long line raise this alert."""
    nodes = make_cluster(8, network=network).nodes
    operator = Operator(nodes, tmp_path)
    for position, node in enumerate(nodes):
        network.partition([node], nodes[position + 2 :])
    incident = operator.notice("link_down", node=1, nodes=[8])
    incident.follow(by_hand={"Repair the network": network.heal})
    incident.wait_until_over()


@pytest.mark.long
@rehearses("edge_offline")
def test_an_edge_site_loses_its_link(network, make_cluster, tmp_path):
    cluster = make_cluster(2, network=network, start=False)
    home, edge = cluster.nodes
    home.configure(region="us")
    edge.configure(region="shop", edge=True)
    cluster.start()
    create(home, "cart", "REPLICATION gossip")
    assert home("SET", "cart:1", "tea") == "OK"
    wait_for(lambda: any(row["keys"] for row in edge.status()["replicas"] if row["keyspace"] == "cart"), "its copy")

    # The operator is at the site, and reaches no more than its node does.
    operator = Operator([edge], tmp_path, prefix=edge.prefix)
    network.partition([edge], [home])
    incident = operator.notice("edge_offline")
    assert "reads and writes of cart" in incident.message and edge("SET", "cart:1", "coffee") == "OK"
    incident.follow(by_hand={"Repair the site's link": network.heal})
    incident.wait_until_over()
    wait_for(lambda: home("GET", "cart:1") == b"coffee", "the site's write")
