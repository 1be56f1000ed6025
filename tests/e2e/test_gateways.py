"""Gateways: nodes without data or a vote, which run beside an application."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from etcd import Etcd
from harness import encode, wait_for
from joining import FlagNode, address
from ports import free_port

PIPELINE = 50


def gateway_of(cluster, directory, *flags):
    seeds, token = ",".join(map(address, cluster.nodes)), cluster.nodes[0].cli("node", "token").stdout.strip()
    return FlagNode(directory, free_port(), "--gateway", "--join", seeds, "--join-token", token, *flags)


def gateways(node):
    return [(row["id"], row["alive"]) for row in node.status().get("gateways", [])]


def wait_for_gateways(cluster, rows):
    """Each node connects to a gateway by itself, and the command line may report the view of any node."""
    wait_for(lambda: all(gateways(node) == rows for node in cluster.nodes), f"the gateways {rows} at all nodes")


def cluster_status(node):
    """The output of `keypact status --json`, which fails while `default` changes its leader."""

    def attempt():
        done = node.cli("status", "--json", check=False)
        return done.returncode == 0 and json.loads(done.stdout)

    return wait_for(attempt, f"the status through {node}")


@pytest.mark.parametrize("kills", [3, pytest.param(100, marks=[pytest.mark.long, pytest.mark.timeout(1800)])])
def test_pipelined_increments_survive_leader_kills(cluster, tmp_path, kills):
    is_done, counted = threading.Event(), 0

    def increment(connection):
        nonlocal counted
        while not is_done.is_set():
            connection.socket.sendall(encode("INCR", "n") * PIPELINE)
            assert [connection.read() for _ in range(PIPELINE)] == list(range(counted + 1, counted + PIPELINE + 1))
            counted += PIPELINE

    def await_writes():
        before = counted
        wait_for(lambda: load.done() or counted > before + PIPELINE, "further writes", 60)
        assert not load.done(), load.exception()

    # On a loaded machine, an election can outlast the default time for which a command waits.
    with gateway_of(cluster, tmp_path / "gateway", "--hold-ms", 20_000) as gateway, ThreadPoolExecutor(1) as pool:
        with gateway.wait_ready().connect(60) as connection:
            load = pool.submit(increment, connection)
            try:
                for _ in range(kills):
                    await_writes()
                    leader = cluster.leader()
                    leader.kill()
                    await_writes()
                    leader.start().wait_ready()
            finally:
                is_done.set()
            load.result()
        assert gateway("GET", "n") == str(counted).encode()


def test_a_gateway_holds_nothing_and_only_its_own_clients_are_sent_to_it(cluster, tmp_path):
    first = cluster.nodes[0]
    with gateway_of(cluster, tmp_path / "gateway") as gateway:
        assert gateway.wait_ready()("KEYSPACE", "CREATE", "likes", "REPLICATION", "gossip") == "OK"
        assert gateway("INCR", "likes:n") == 1
        assert [row["keyspace"] for row in gateway.status()["replicas"]] == ["catalog"]
        own = [gateway.host.encode(), str(gateway.port).encode()]
        wait_for(lambda: gateway("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster") == own, "the gateway's own address")
        assert gateway("SENTINEL", "REPLICAS", "mymaster") == gateway("SENTINEL", "SENTINELS", "mymaster") == []
        with redis.RedisCluster(gateway.host, gateway.port) as client:
            assert [node.port for node in client.get_nodes()] == [gateway.port]
            assert client.incr("n") == 1
        wait_for_gateways(cluster, [(4, True)])
        for command in [("SENTINEL", "REPLICAS", "mymaster"), ("CLUSTER", "NODES"), ("KEYSPACE", "NODES")]:
            assert str(gateway.port) not in str(first(*command))
        assert "keypact_gateway 1" in gateway.http("/metrics")[1]
        wait_for(lambda: "keypact_live_gateways 1" in first.http("/metrics")[1], "the gateway in a node's metrics")
        for node in (first, gateway):
            status = cluster_status(node)
            assert [[row["id"] for row in status[rows]] for rows in ("nodes", "gateways")] == [[1, 2, 3], [4]]
        assert gateway.address in first.cli("node", "list").stdout
        gateway.cli("verify")
        first.cli("node", "can-stop", 4)
        first.cli("node", "drain", 4)
        wait_for_gateways(cluster, [(4, True)])
        assert "running gateway" in first.cli("node", "remove", 4, check=False).stderr
        assert gateway.stop() == 0
        first.wait_healthy()
        assert gateway.start().wait_ready()("GET", "n") == b"1"
        assert (gateway.status()["node"], gateway.status()["incarnation"]) == (4, 2)


def test_a_gateway_that_was_removed_while_it_hung_joins_again(cluster, tmp_path):
    first = cluster.nodes[0]
    with gateway_of(cluster, tmp_path / "gateway") as gateway:
        gateway.wait_ready()
        wait_for_gateways(cluster, [(4, True)])
        gateway.pause()
        wait_for(lambda: all(gateways(node) in ([(4, False)], []) for node in cluster.nodes), "its absence")
        first.cli("node", "remove", 4)
        # A node that has yet to apply the removal would list the old incarnation as alive again.
        wait_for_gateways(cluster, [])
        gateway.resume()
        wait_for(lambda: gateways(first) == [(4, True)], "its return", 60)
        assert gateway.wait_ready().status()["incarnation"] == 2


@pytest.mark.long
def test_the_cluster_removes_a_dead_gateway_and_reuses_its_id(cluster, tmp_path):
    for incarnation in (1, 2):
        with gateway_of(cluster, tmp_path / f"pod{incarnation}") as gateway:
            assert (gateway.wait_ready().status()["node"], gateway.status()["incarnation"]) == (4, incarnation)
        wait_for(lambda: not any(map(gateways, cluster.nodes)), "its removal", 120)


def test_a_gateway_never_leads_a_catalog_in_etcd(make_cluster, tmp_path):
    with Etcd(tmp_path / "etcd") as etcd:
        cluster = make_cluster(1, init=["--catalog", etcd.url])
        [node] = cluster.nodes
        with gateway_of(cluster, tmp_path / "gateway", "--catalog", etcd.url) as gateway:
            assert gateway.wait_ready()("INCR", "n") == 1
            assert node.cli("node", "transfer", 2, check=False).returncode == 1
            node.kill()
            wait_for(lambda: "joining again" in gateway.log() or gateway.group("catalog")["leader"] is None)
            node.start().wait_ready()
            wait_for(lambda: gateway("GET", "n") == b"1", "the node's return", 60)
            assert "this node is the leader" not in gateway.log()


def test_settings_that_contradict_a_gateway_are_refused(node, tmp_path):
    join = ["--join", address(node), "--join-token", node.cli("node", "token").stdout.strip()]
    for flags, reason in [
        ([], "needs --join"),
        ([*join, "--bootstrap"], "cannot create a cluster"),
        ([*join, "--edge", "--region", "shop"], "both a gateway and an edge"),
    ]:
        assert reason in FlagNode(tmp_path / "new", free_port(), "--gateway", *flags).refusal()
    node.stop()
    with FlagNode(node.data, node.port, "--gateway", *join) as converted:
        assert converted.process.wait(60) == 2 and "cannot become a gateway" in converted.log()
    node.start().wait_ready()
