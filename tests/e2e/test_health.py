"""Every condition shows in status, /status, /ready and the metrics, at every node; `node can-stop` is safe to act on."""

import json
import os
import re
import shutil
from http.client import HTTPConnection

import pytest
from etcd import Etcd
from harness import wait_for
from ports import HTTP_OFFSET
from test_disk_space import MIB, leave_free, on_small_disk  # noqa: F401
from test_replication import fields

REPLICATIONS = {"r": "raft", "c": "chain", "l": "leader-follower ACKS 1", "g": "gossip ACKS 1"}


def create(node, name, policy):
    assert node("KEYSPACE", "CREATE", name, *policy.split()) == "OK"


def create_each_replication(node):
    for name, policy in REPLICATIONS.items():
        create(node, name, f"REPLICATION {policy}")


def status(node):
    return json.loads(node.cli("status", "--json", check=False).stdout)


def subjects(health):
    return {(row["kind"], row["node"], row["keyspace"], row["partition"]) for row in health["conditions"]}


def in_metrics(node):
    series = r'kind="(\w+)",severity="\w+",node_id="(\d*)",keyspace="(.*)",partition="(\d*)"\} [1-9]'
    found = re.findall(series, node.http("/metrics")[1])
    return {(kind, int(n) if n else None, name or None, int(p) if p else None) for kind, n, name, p in found}


def in_ready(node):
    connection = HTTPConnection(node.host, node.port + HTTP_OFFSET, timeout=10)
    connection.request("GET", "/ready")
    return set(connection.getresponse().getheader("Keypact-Conditions", "").split(", "))


def wait_reported(nodes, *expected, is_healthy=False):
    """Waits until each source at each node has these (kind, node, keyspace, partition)."""
    expected, kinds = set(expected), {kind for kind, *_ in expected}
    wait_for(lambda: expected <= subjects(status(nodes[0])["health"]), f"{expected} in status")
    wait_for(lambda: nodes[0].cli("status", "--check", check=False).returncode == int(not is_healthy), "--check")
    for node in nodes:

        def reports(node=node):
            (code, text), console = node.http("/ready/cluster"), json.loads(node.http("/console/api/health")[1])
            return (
                expected <= subjects(json.loads(node.http("/status")[1])["health"]) & in_metrics(node)
                and kinds <= in_ready(node) & {row["kind"] for row in console["conditions"]}
                and code == (200 if is_healthy else 503)
                and all(kind in text for kind in kinds)
            )

        wait_for(reports, f"{expected} at {node}")


def wait_healthy(nodes):
    nodes[0].wait_healthy()
    wait_for(lambda: all(node.http("/ready/cluster") == (200, "healthy\n") for node in nodes), "healthy nodes")


def can_stop(node, *args):
    done = node.cli("node", "can-stop", *args, "--json", check=False)
    answer = json.loads(done.stdout)
    assert done.returncode == int(not answer["can_stop"]) == int(bool(answer["reasons"]))
    return answer


def blocking(node, *args):
    return {reason["keyspace"] for reason in can_stop(node, *args)["reasons"]}


def holders(node, keyspace):
    [partition] = fields(node("KEYSPACE", "INFO", keyspace))["layout"]
    return [fields(replica)["node"] for replica in fields(partition)["replicas"]]


def test_a_node_that_is_down_reduces_every_replication_and_keeps_the_others_running(cluster):
    one, two, three = cluster.nodes
    create_each_replication(one)
    wait_healthy(cluster.nodes)
    assert can_stop(two, "--wait", 30) == {"node": 2, "can_stop": True, "reasons": []}
    assert one.cli("node", "can-stop", 9, check=False).returncode == 2
    three.kill()
    replicas = [("replica_down", 3, name, 0) for name in [*REPLICATIONS, "default"]]
    wait_reported([one, two], ("node_down", 3, None, None), ("replica_down", 3, "catalog", None), *replicas)
    assert "keypact_partitions_under_replicated 6" in one.http("/metrics")[1]
    assert one.http("/ready") == (200, "ready\n")
    # A chain can run on one replica.
    wait_for(lambda: blocking(one, 2) == {"catalog", "default", "r", "l", "g"}, "reasons not to stop node 2")
    assert can_stop(one, 3)["can_stop"]
    two.kill()
    outages = [("no_quorum", None, name, 0) for name in "rlg"]
    wait_reported([one], ("no_quorum", None, "catalog", None), ("no_leader", None, "c", 0), *outages)
    assert status(one)["health"]["unavailable_partitions"] == 6
    cluster.start()
    wait_healthy(cluster.nodes)


def test_no_node_can_stop_while_a_lost_disk_is_rebuilt(make_cluster):
    cluster = make_cluster(env={"KEYPACT_MOVE_BYTES_PER_SECOND": "1mb", "KEYPACT_CHECKPOINT_BYTES_PER_SECOND": "1mb"})
    one, two, three = cluster.nodes
    create(one, "orders", "REPLICAS 3")
    for n in range(3):
        wait_for(lambda n=n: one("SET", f"orders:{n}", os.urandom(MIB)) == "OK", "a write")
    token = one("KEYPACT", "NODE", "TOKEN").decode()
    three.kill()
    shutil.rmtree(three.data)
    three.env = three.env | {"KEYPACT_JOIN": f"{one.host}:{one.port}", "KEYPACT_JOIN_TOKEN": token}
    three.start()
    wait_for(lambda: three.http("/status")[0] == 200 and three.status()["incarnation"] == 2, "the node to rejoin")

    def is_rebuilt():
        """Each answer is taken before the state that must justify it."""
        is_trusted = can_stop(one, 2)["can_stop"] or not status(one)["problems"] or three.http("/ready")[0] == 200
        [replica] = [row for row in three.status()["replicas"] if row["keyspace"] == "orders"] or [{"keys": 0}]
        assert not is_trusted or replica["keys"] == 3
        return is_trusted

    wait_for(is_rebuilt, "the rebuild", timeout=60)
    assert can_stop(one, 2, "--wait", 60)["can_stop"]
    assert two.stop() == 0
    wait_for(lambda: one("SET", "orders:new", 1) == "OK", "a write without node 2")


def test_partitions_elsewhere_are_reported_and_take_no_node_out_of_service(make_cluster):
    cluster = make_cluster(init=["--replicas", 1])
    create(cluster.nodes[0], "other", "REPLICAS 3")
    wait_healthy(cluster.nodes)
    [holder] = [cluster.node(n) for n in holders(cluster.nodes[0], "default")]
    others = [node for node in cluster.nodes if node is not holder]
    [reason] = can_stop(holder, "--wait", 600)["reasons"]
    assert (reason["keyspace"], reason["permanent"]) == ("default", True)
    assert can_stop(holder, "--allow-unreplicated", "--wait", 30)["can_stop"]

    assert holder("KEYSPACE", "ALTER", "default", "MAXMEMORY", "1kb") == "OK"
    wait_for(lambda: holder("APPEND", "k", "x" * 1000) not in range(MIB), "the memory limit")
    wait_reported(others, ("memory_full", holder.id, "default", 0))
    assert holder("DEL", "k") == 1
    wait_healthy(cluster.nodes)

    holder.kill()
    wait_reported(others, ("no_quorum", None, "default", 0))
    wait_for(lambda: all(node.http("/ready")[0] == 200 and node("SET", "other:k", 1) == "OK" for node in others))


def test_full_disks_are_reported_with_the_partitions_that_they_stop(make_cluster, on_small_disk):  # noqa: F811
    cluster = make_cluster(start=False)
    one, two, three = cluster.nodes
    fillers = [on_small_disk(node) for node in (two, three)]
    wait_healthy(cluster.start().nodes)
    leave_free(fillers[1], 7 * MIB)
    wait_reported(cluster.nodes, ("disk_full", 3, None, None), ("replica_lagging", 3, "default", 0))
    assert "default" in blocking(one, 2)
    leave_free(fillers[0], 7 * MIB)
    wait_reported(cluster.nodes, ("disk_full", 2, None, None), ("no_space", None, "default", 0))
    for filler in fillers:
        filler.unlink()
    wait_healthy(cluster.nodes)


def test_cut_links_and_a_missing_password_are_reported(network, make_cluster):
    cluster = make_cluster(network=network)
    one, two, three = cluster.nodes
    create_each_replication(one)
    wait_healthy(cluster.nodes)
    network.partition([three], [one])
    wait_reported(cluster.nodes, ("link_relayed", 1, None, None), ("link_relayed", 3, None, None), is_healthy=True)
    assert "r" in blocking(one, 2)
    network.partition([three], [two])
    # The command line reaches all three, so it finds the links at fault instead of a node.
    wait_for(lambda: {("link_down", 3, None, None), ("replica_lagging", 3, "r", 0)} <= subjects(status(one)["health"]))
    wait_for(lambda: {"r", "l", "g"} <= blocking(one, 2), "reasons not to stop node 2")
    wait_for(lambda: ("node_down", 3, None, None) in in_metrics(one))
    network.heal()
    wait_healthy(cluster.nodes)
    assert one("ACL", "SETUSER", "default", "nopass") == "OK"
    wait_reported(cluster.nodes, *[("no_password", n, None, None) for n in (1, 2, 3)], is_healthy=True)
    assert "warning: node 1 listens beyond loopback and needs no password" in one.cli("status").stderr


def test_without_etcd_the_catalog_and_chains_have_no_leader(make_cluster, tmp_path):
    with Etcd(tmp_path / "etcd") as etcd:
        cluster = make_cluster(init=["--catalog", etcd.url])
        create(cluster.nodes[0], "c", "REPLICATION chain")
        wait_healthy(cluster.nodes)
        assert can_stop(cluster.nodes[0], "--wait", 30)["can_stop"]
    wait_reported(cluster.nodes, ("no_leader", None, "catalog", None), ("no_leader", None, "c", 0))


def test_draining_or_removing_below_replicas_warns(cluster):
    one, two, _ = cluster.nodes
    create(one, "orders", "REPLICAS auto")
    warning = "keyspace orders keeps only 2 of its 3 replicas"
    assert warning in one.cli("node", "drain", 3, "--dry-run").stderr
    assert any(warning in text for text in json.loads(one.cli("node", "drain", 3, "--json").stdout)["warnings"])
    wait_reported([one, two], ("replicas_reduced", None, "orders", None), is_healthy=True)
    one.cli("node", "drain", 3, "--cancel")
    assert one("KEYSPACE", "ALTER", "orders", "REPLICAS", 3) == "OK"
    wait_healthy(cluster.nodes)
    assert warning in one.cli("node", "remove", 3).stderr
    wait_reported([one, two], ("replica_missing", None, "orders", 0))


@pytest.mark.parametrize("policy", ["PARTITIONS 4", "PARTITIONING range SPLIT m SPLIT t"])
def test_one_number_names_one_partition(shared_cluster, policy):
    node, name = shared_cluster.nodes[0], policy.split()[1].replace("4", "hash")
    create(node, name, policy)
    if name == "range":
        # The new group has the highest id, and number 1.
        node.cli("keyspace", "split", name, "f")
    wait_healthy(shared_cluster.nodes)
    layout = json.loads(node.cli("keyspace", "info", name, "--json").stdout)["layout"]
    groups = [row["group"] for row in layout]
    rows = [row for row in status(node)["groups"] if row["keyspace"] == name]
    assert [(row["partition"], row["name"]) for row in rows] == [(n, f"{name}/{id}") for n, id in enumerate(groups)]
    assert (
        f'keypact_group_info{{group="{name}/{groups[1]}",keyspace="{name}",partition="1"}} 1'
        in node("METRICS").decode()
    )

    target = next(n for n in (1, 2, 3) if n != layout[1]["leader"])
    node.cli("keyspace", "failover", name, "--partition", 1, "--to", target)

    def shown():
        table = [line.split() for line in node.cli("status").stdout.splitlines()]
        return next(
            (term, leader)
            for label, term, leader, *_ in filter(lambda row: len(row) == 7, table)
            if label == f"{name}/1"
        )

    wait_for(lambda: shown()[1] == str(target), "the new leader in status")
    wait_for(lambda: f"{name}/1: this node is the leader in term {shown()[0]}" in shared_cluster.node(target).log())
