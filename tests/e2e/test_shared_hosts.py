"""Several nodes can share a host, and the cluster still survives the loss of any one host. Each letter is one node's host."""

import json
from contextlib import ExitStack

import pytest
from feeds import call, create
from harness import BINARY, keypact, up, wait_for
from joining import FlagNode, address, wait_for_voters
from ports import free_port
from test_health import status, wait_healthy, wait_reported
from test_upgrade import release, wait_for_newest

KEYSPACES = {
    "r": "PARTITIONS 4",
    "c": "REPLICATION chain PARTITIONS 2",
    "l": "REPLICATION leader-follower ACKS 1 PARTITIONS 2",
    "g": "REPLICATION gossip ACKS 1 PARTITIONS 2",
}
KEYS = ["plain", *(f"{name}:{number}" for name in KEYSPACES for number in range(4))]


def on_hosts(make_cluster, hosts, **options):
    cluster = make_cluster(len(hosts), start=False, **options)
    for node, host in zip(cluster.nodes, hosts, strict=True):
        node.configure(host=host)
    return cluster.start()


def wait_until_safe(node, *injected):
    """Waits until nothing moves, and the only kinds of conditions are those that the test has injected."""

    def is_safe():
        kinds = {condition["kind"] for condition in status(node)["health"]["conditions"]}
        return kinds == set(injected) and node("KEYSPACE", "MOVES") == []

    wait_for(is_safe, f"no move, and the conditions {list(injected)}", 60)


def write_all(nodes, value):
    for key in KEYS:
        assert call(nodes, "SET", key, value) == "OK"


def assert_survives(lost, others):
    """The other nodes have every write, and take new ones and a change of the catalog."""
    write_all(others, "before")
    for node in lost:
        node.kill()
    for key in KEYS:
        wait_for(lambda key=key: call(others, "GET", key) == b"before", key)
    write_all(others, "after")
    assert call(others, "ACL", "SETUSER", "someone", "off") == "OK"


@pytest.mark.parametrize("hosts", ["abca", "aaabc"])
def test_nodes_join_in_any_order_and_nobody_rebalances(tmp_path, hosts):
    port, nodes = free_port(len(hosts)), []
    with ExitStack() as stack:
        for at, host in enumerate(hosts):
            role = ("--join", address(nodes[0])) if nodes else ("--bootstrap",)
            flags = ("--host", host, "--join-token", "a-token-for-this-test", *role)
            nodes.append(stack.enter_context(FlagNode(tmp_path / str(at), port + at, *flags)).wait_ready())
            if len(nodes) == 3:
                wait_for_voters(nodes[0], 3)
                create(nodes[0], **KEYSPACES)
        other = nodes[hosts.index("b")]
        wait_until_safe(other)
        answer = json.loads(other.cli("node", "can-stop", "a", "--wait", 60, "--json").stdout)
        lost = [node for node, host in zip(nodes, hosts, strict=True) if host == "a"]
        assert answer == {"host": "a", "nodes": [it.status()["node"] for it in lost], "can_stop": True, "reasons": []}
        assert_survives(lost, [node for node in nodes if node not in lost])
        assert "host a (nodes 1" in other.cli("status", check=False).stderr
        assert other.cli("node", "can-stop", "b", check=False).returncode == 1


def test_a_host_is_drained_and_taken_back(make_cluster):
    nodes = on_hosts(make_cluster, "abcac").nodes
    first = nodes[0]
    create(first, **KEYSPACES)
    wait_until_safe(first)

    def replicas():
        return [row["replicas"] for row in json.loads(first.cli("keyspace", "nodes", "--json").stdout)]

    plan = first.cli("node", "drain", 5, "--whole-host", "--dry-run")
    assert "without nodes 3, 5, too few hosts remain" in plan.stderr
    assert "host c (nodes 3, 5) holds no replicas" in first.cli("node", "drain", "c").stdout
    assert replicas()[2::2] == [0, 0]
    wait_reported(nodes[:1], ("too_few_hosts", 1, "r", 0), is_healthy=True)
    refusal = first.cli("node", "can-stop", "--whole-host", "--wait", 600, check=False)
    assert refusal.returncode == 1 and "2 of its replicas are on these nodes" in refusal.stdout
    for command, code in ("can-stop", 2), ("drain", 1):
        done = first.cli("node", command, "d", check=False)
        assert done.returncode == code and 'no node is on host "d"' in done.stderr

    first.cli("node", "drain", "c", "--cancel")
    wait_until_safe(first)
    first.cli("node", "can-stop", "a", "--wait", 60)
    assert_survives([nodes[0], nodes[3]], [nodes[1], nodes[2], nodes[4]])


def test_two_hosts_get_a_warning_and_a_trial_on_one_machine_gets_none(make_cluster, tmp_path):
    wait_reported(on_hosts(make_cluster, "ab").nodes, ("too_few_hosts", 1, "catalog", None), is_healthy=True)
    with up(tmp_path, "--nodes", 4, "--regions", "eu,us") as port:

        def conditions():
            return json.loads(keypact("status", "--json", "--port", port, check=False).stdout)["health"]["conditions"]

        wait_for(lambda: conditions() == [], "no condition")


@pytest.mark.long
def test_a_release_is_upgraded_a_host_at_a_time(make_cluster):
    hosts = "aabbc"
    cluster = on_hosts(make_cluster, hosts, binary=release("cb0a1e9"))
    create(cluster.nodes[0], **KEYSPACES)
    for host in "abc":
        write_all(cluster.nodes, host)
        nodes = [node for node, its in zip(cluster.nodes, hosts, strict=True) if its == host]
        answer = json.loads(nodes[0].cli("node", "can-stop", "--whole-host", "--wait", 60, "--json").stdout)
        assert (answer["host"], answer["nodes"]) == (host, [node.id for node in nodes])
        assert [node.stop() for node in nodes] == [0] * len(nodes)
        write_all([node for node in cluster.nodes if node.running], host)
        for node in nodes:
            node.binary = BINARY
        cluster.start()
    wait_for_newest(cluster.nodes)
    wait_healthy(cluster.nodes)


@pytest.mark.long
def test_nine_nodes_leave_a_host_with_their_majority_while_one_is_down(make_cluster):
    cluster = make_cluster(9, start=False)
    for node, host in zip(cluster.nodes, "aaabbbccc", strict=True):
        node.configure(host=host)
    running = cluster.nodes[:8]
    for node in [node.start() for node in running]:
        node.wait_ready()
    create(running[0], **KEYSPACES)
    running[3].cli("node", "can-stop", "a", "--wait", 60)
    assert_survives(running[:3], running[3:])
