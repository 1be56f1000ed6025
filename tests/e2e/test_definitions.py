"""Once a change of the catalog is acknowledged, a node that was stalled does not act on the old definition."""

from contextlib import contextmanager

from etcd import Etcd
from harness import wait_for

LIBRARY = "#!lua name=lib\nredis.register_function('answer', function() return 42 end)"


@contextmanager
def stalled(node):
    node.pause()
    try:
        yield
    finally:
        node.resume()


def roles(cluster):
    """The catalog's leader, and a node that leads nothing."""
    leader = cluster.leader("catalog")
    return leader, next(node for node in cluster.followers() if node is not leader)


def test_a_query_covers_a_keyspace_that_was_created_during_a_stall(cluster):
    leader, victim = roles(cluster)
    assert leader("FT.CREATE", "all", "SCHEMA", "n", "NUMERIC") == "OK"
    with victim.connect() as client:
        assert client("PING") == "PONG"
        with stalled(victim):
            assert leader("KEYSPACE", "CREATE", "new") == "OK"
            assert leader("HSET", "new:1", "n", 1) == 1
            client.send("FT.SEARCH", "all", "*", "NOCONTENT")
        assert client.read() == [1, b"new:1"]


def test_a_query_and_a_drop_follow_an_alias_that_was_replaced_during_a_stall(cluster):
    leader, victim = roles(cluster)
    for name in "blue", "green":
        assert leader("FT.CREATE", name, "PREFIX", 1, name, "SCHEMA", "n", "NUMERIC") == "OK"
        assert leader("HSET", name, "n", 1) == 1
    assert leader("FT.ALIASADD", "live", "blue") == "OK"
    with victim.connect() as client:
        assert client("PING") == "PONG"
        with stalled(victim):
            assert leader("FT.ALIASUPDATE", "live", "green") == "OK"
            client.send("FT.SEARCH", "live", "*", "NOCONTENT")
        assert client.read() == [1, b"green"]
        with stalled(victim):
            assert leader("FT.ALIASUPDATE", "live", "blue") == "OK"
            client.send("FT.DROPINDEX", "live", "DD")
        assert client.read() == "OK"
    assert leader("KEYS", "*") == [b"green"]


def test_permissions_and_passwords_that_changed_during_a_stall_are_enforced(cluster):
    leader, victim = roles(cluster)
    assert leader("ACL", "SETUSER", "app", "on", "nopass", "~*", "+@all") == "OK"
    with victim.connect() as client:
        assert client("AUTH", "app", "any") == "OK"
        with stalled(victim):
            assert leader("ACL", "SETUSER", "app", "-set") == "OK"
            assert leader("ACL", "SETUSER", "default", ">secret") == "OK"
            client.send("SET", "k", "v")
            newcomer = victim.connect()
            newcomer.send("SET", "k", "v")
        with newcomer:
            assert newcomer.read().startswith("NOAUTH")
        assert client.read().startswith("NOPERM")


def test_a_command_runs_although_its_client_has_left_during_a_stall(cluster):
    leader, victim = roles(cluster)
    with stalled(victim):
        assert leader("SCRIPT", "FLUSH") == "OK"
        with victim.connect() as client:
            client.send("SET", "k", "v")
    wait_for(lambda: leader("GET", "k") == b"v", "the write")


def test_a_node_without_a_quorum_serves_only_what_it_reaches(cluster):
    survivor, *others = cluster.nodes
    assert survivor("KEYSPACE", "CREATE", "carts", "REPLICATION", "gossip") == "OK"
    assert survivor("FUNCTION", "LOAD", LIBRARY) == b"lib"
    with survivor.connect() as client:
        assert [client("MULTI"), client("FCALL", "answer", 0)] == ["OK", "QUEUED"]
        for node in others:
            node.kill()
        wait_for(lambda: "cannot confirm" in survivor("FT.INFO", "none"), "the end of the lease")
        assert "cannot confirm that its catalog is current" in client("EXEC")
        assert client("SET", "carts:1", "v") == "OK"


def test_functions_run_while_only_etcd_is_down(make_cluster, tmp_path):
    with Etcd(tmp_path / "etcd") as etcd:
        cluster = make_cluster(init=["--catalog", etcd.url])
        assert cluster.nodes[0]("FUNCTION", "LOAD", LIBRARY) == b"lib"
    # This refusal takes longer than a lease lasts.
    wait_for(lambda: cluster.nodes[0]("SCRIPT", "FLUSH").startswith("CLUSTERDOWN"), "the outage")
    assert [node("FCALL", "answer", 0) for node in cluster.nodes] == [42] * 3
