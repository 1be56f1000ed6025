"""KEYSPACE, CLUSTER, databases, moves and splits with real processes."""

import json
import os
import pty
import subprocess
import threading
from collections import Counter
from contextlib import contextmanager, suppress

import pytest
import redis
from harness import Error, Node, wait_for

REPLICATIONS = ["raft", "chain", "leader-follower", "gossip"]


def keyspace(node, *args):
    with node.client(protocol=3, decode_responses=True) as client:
        return client.execute_command("KEYSPACE", *args)


def names(node):
    return [row["name"] for row in keyspace(node, "LIST")]


def layout(node, name):
    return keyspace(node, "INFO", name)["layout"]


def holders(node, name):
    return Counter(replica["node"] for partition in layout(node, name) for replica in partition["replicas"])


def pipelined(node, commands):
    with node.connect() as connection:
        for command in commands:
            connection.send(*command)
        return [connection.read() for _ in commands]


def fill(node, keys, value="v"):
    assert set(pipelined(node, [("SET", key, value) for key in keys])) == {"OK"}


def has_all(node, keys, value=b"v"):
    return set(pipelined(node, [("GET", key) for key in keys])) == {value}


def add_node(cluster, **settings):
    cluster.nodes[0].cli("node", "add", "--dir", cluster.directory, "--patience", 0)
    cluster.nodes.append(Node(cluster.directory / f"node-{len(cluster.nodes) + 1}"))
    cluster.nodes[-1].configure(**settings)
    return cluster.nodes[-1].start().wait_ready()


@contextmanager
def counting(node, keys):
    """Increments the keys meanwhile, then checks that each acknowledged increment was applied exactly once."""
    acknowledged, uncertain, stop = Counter(), Counter(), threading.Event()

    def run():
        while not stop.wait(0.01):
            for key, reply in zip(keys, pipelined(node, [("INCR", key) for key in keys]), strict=True):
                acknowledged[key] += isinstance(reply, int)
                uncertain[key] += str(reply).startswith("UNCERTAIN")

    thread = threading.Thread(target=run)
    thread.start()
    try:
        wait_for(lambda: all(acknowledged[key] for key in keys), "the first increments")
        yield
        assert thread.is_alive()
    finally:
        stop.set()
        thread.join()

    def is_exact(key):
        value = node("GET", key)
        return isinstance(value, bytes) and 0 <= int(value) - acknowledged[key] <= uncertain[key]

    for key in keys:
        wait_for(lambda key=key: is_exact(key), f"{key} to be {acknowledged[key]} (+{uncertain[key]} uncertain)")


@pytest.mark.parametrize("replication", ["raft", "chain", "master-slave", "peer-to-peer"])
@pytest.mark.parametrize("partitioning", ["hash PARTITIONS 3", "consistent-hashing PARTITIONS 3", "range SPLIT 3 6"])
def test_every_node_serves_a_new_keyspace(shared_cluster, replication, partitioning):
    first, second, third = shared_cluster.nodes
    reply = first("KEYSPACE", "CREATE", "k", "REPLICATION", replication, "PARTITIONING", *partitioning.split())
    if replication == "peer-to-peer" and partitioning.startswith("range"):
        assert "gossip cannot use range" in reply and "k" not in names(second)
        return
    assert reply == "OK"
    for node in shared_cluster.nodes:
        keys = [f"k:{n}:{node.id}" for n in range(10)]
        fill(node, keys)
        assert has_all(node, keys)
    wait_for(lambda: keyspace(second, "INFO", "k")["keys"] == 30)
    assert all(partition["keys"] for partition in layout(third, "k"))
    assert ("SETNX" in keyspace(third, "CONTRACT", "k")["refused"].split()) == (replication == "peer-to-peer")
    assert second("KEYSPACE", "DROP", "k") == "OK"
    assert pipelined(third, [("GET", "k:1:1"), ("SET", "k:1:1", 1), ("DEL", "k:1:1")]) == [None, "OK", 1]


def test_refusals_change_nothing(shared_cluster):
    node = shared_cluster.followers("catalog")[0]
    fill(node, ["taken:1"])
    before = keyspace(node, "LIST")
    for command, reason in [
        ("CREATE taken", "already exist"),
        ("CREATE default", "already exists"),
        ("CREATE a:b", "a keyspace name has"),
        ("CREATE " + "n" * 65, "a keyspace name has"),
        ("CREATE x REPLICAS 4", "needs 4 nodes"),
        ("CREATE x PARTITIONS 1025", "between 1 and 1024"),
        ("CREATE x DATABASE 16", "between 1 and 15"),
        ("ALTER default DATABASE 2", "KEYSPACE CREATE only"),
        ("ALTER missing READS stale", "no such keyspace"),
        ("DROP default", "cannot be dropped"),
        ("INFO missing", "no such keyspace"),
        ("SPLIT default m", "PARTITIONING range"),
        ("MOVE default 0 1 2", "already has a replica"),
        ("DRAIN 9", "no node has the id"),
        ("FAILOVER default PARTITION 1", "between 0 and 0"),
    ]:
        reply = node("KEYSPACE", *command.split())
        assert isinstance(reply, Error) and reason in reply, command
    assert keyspace(node, "LIST") == before
    assert has_all(node, ["taken:1"])


def test_each_database_is_a_keyspace(shared_cluster):
    first, second, _ = shared_cluster.nodes
    assert first("KEYSPACE", "CREATE", "jobs", "DATABASE", 1, "REPLICATION", "chain") == "OK"
    assert first.client(db=15).get("jobs:1") is None and "db15" not in names(first)
    for database in (0, 1, 15):
        first.client(db=database).set("jobs:1", database)
    assert [second.client(db=database).get("jobs:1") for database in (0, 1, 15)] == [b"0", b"1", b"15"]
    assert "already keyspace 'db15'" in second("KEYSPACE", "CREATE", "late", "DATABASE", 15)


def test_command_line(shared_cluster):
    node = shared_cluster.nodes[1]
    node.cli("keyspace", "create", "order", "--partitioning", "range", "--order", "integer", "--split", -5)
    node.cli("keyspace", "split", "order", 100)
    node.cli("keyspace", "alter", "order", "--reads", "read-index", "--maxmemory", "1mb")
    node.cli("keyspace", "failover", "order", "--to", 3)
    info = json.loads(node.cli("keyspace", "info", "order", "--json").stdout)
    assert (info["reads"], info["maxmemory"]) == ("read-index", 1 << 20)
    assert [(row["start"], row["leader"]) for row in info["layout"]] == [(None, 3), (-5, 3), (100, 3)]
    assert "3 leader" in node.cli("keyspace", "info", "order").stdout
    assert "majority" in node.cli("keyspace", "contract", "order").stdout
    node.cli("rebalance")
    assert {row["leader"] for row in layout(node, "order")} == {1, 2, 3}
    assert node.cli("keyspace", "create", "order", check=False).returncode == 1
    node.cli("keyspace", "drop", "order")
    assert "order" not in node.cli("keyspace", "list").stdout


def test_drop_asks_at_a_terminal(shared_cluster):
    node = shared_cluster.nodes[0]

    def drop(typed, *flags):
        """The exit code, and what the terminal shows."""
        keyboard, terminal = pty.openpty()
        with open(keyboard, "r+b", buffering=0) as screen:
            screen.write(typed)
            command = [node.binary, "keyspace", "drop", "asked", "--port", str(node.port), *flags]
            code = subprocess.call(command, stdin=terminal, stdout=terminal, stderr=terminal, timeout=120)
            os.close(terminal)
            shown = b""
            # Linux reports the end of a terminal as an error.
            with suppress(OSError):
                while part := screen.read(4096):
                    shown += part
        return code, shown.decode()

    node.cli("keyspace", "create", "asked")
    assert node("SET", "asked:1", "kept") == "OK"
    for refusal in b"\n", b"no\n", b"\x04":
        code, shown = drop(refusal)
        assert code == 1 and 'Delete keyspace "asked"' in shown and f":{node.port}?" in shown
    assert node("GET", "asked:1") == b"kept"
    assert drop(b"y\n")[0] == 0 and node("GET", "asked:1") is None
    assert drop(b"", "--if-exists") == (0, "keyspace asked absent\r\n")
    for flag in "--yes", "--json":
        node.cli("keyspace", "create", "asked")
        assert "dropped" in drop(b"", flag)[1]


def test_replicas_can_be_added_and_removed(shared_cluster):
    node = shared_cluster.nodes[0]
    for name in REPLICATIONS:
        assert node("KEYSPACE", "CREATE", name, "REPLICATION", name, "REPLICAS", 1) == "OK"
    (holder,) = holders(node, "raft")
    assert "drain it" in node.cli("node", "remove", holder, check=False).stderr
    assert any("drain it" in str(each("KEYPACT", "NODE", "REMOVE", holder)) for each in shared_cluster.nodes)
    with counting(node, [f"{name}:n" for name in REPLICATIONS]):
        for replicas in (3, 2):
            for name in REPLICATIONS:
                assert node("KEYSPACE", "ALTER", name, "REPLICAS", replicas) == "OK"
            wait_for(lambda: keyspace(node, "MOVES") == [])
            assert [len(holders(node, name)) for name in REPLICATIONS] == [replicas] * 4


@pytest.mark.parametrize("replication", ["raft", "gossip"])
def test_redis_cluster_client(make_cluster, replication):
    cluster = make_cluster(default_keyspace=f"PARTITIONS 6 REPLICATION {replication}", local_scans=True)
    node = cluster.nodes[0]
    # The first elections can give an even spread by chance, while the transfers to the preferred leaders are pending.
    wait_for(lambda: keyspace(node, "MOVES") == [], "the first transfers of leadership")
    wait_for(lambda: sorted(Counter(row[2][1] for row in node("CLUSTER", "SLOTS")).values()) == [2, 2, 2])
    client = redis.RedisCluster(node.host, node.port, decode_responses=True)
    keys = sorted(f"key:{n}" for n in range(100))
    client.mset_nonatomic(dict.fromkeys(keys, "v"))
    assert sorted(client.scan_iter()) == keys
    assert client.dbsize(target_nodes=client.PRIMARIES) == 100
    assert client.cluster_keyslot("{user}:1") == client.keyslot("user")
    assert client.cluster_info()["cluster_state"] == "ok"
    assert len(client.cluster_shards()) == 3
    assert client.cluster_nodes()[f"{node.host}:{node.port}"]["node_id"] == node("CLUSTER", "MYID").decode()
    assert "already exist" in node("KEYSPACE", "CREATE", "key")


def test_growing_and_draining_survive_kills(cluster):
    node = cluster.followers("catalog")[0]
    for name in REPLICATIONS:
        assert node("KEYSPACE", "CREATE", name, "REPLICATION", name, "PARTITIONS", 4) == "OK"
    keys = [f"{name}:{n}" for name in [*REPLICATIONS, "plain"] for n in range(50)]
    fill(node, keys)
    new = add_node(cluster)
    wait_for(lambda: keyspace(node, "MOVES") == [])
    plan = json.loads(node.cli("rebalance", "--dry-run", "--json").stdout)["moves"]
    assert [added for move in plan for added in move["add"]] == [new.id] * 12
    assert keyspace(node, "MOVES") == []
    with counting(new, [f"{name}:count{n}" for name in REPLICATIONS for n in range(4)]):
        victim = cluster.leader("catalog")
        node.cli("rebalance", "--patience", 0)
        victim.kill()
        cluster.leader("catalog")
        cluster.start()
        wait_for(lambda: keyspace(node, "MOVES") == [], "the next leader to finish the plan")
        assert all(holders(node, name) == dict.fromkeys(range(1, 5), 3) for name in REPLICATIONS)
        new.cli("node", "drain", node.id)
    assert all(node.id not in holders(new, name) for name in names(new))
    assert has_all(node, keys)
    new.cli("node", "remove", node.id)
    for each in cluster.nodes:
        each.kill()
    cluster.nodes.remove(node)
    cluster.start()
    wait_for(lambda: has_all(new, keys))


def test_the_contract_follows_a_removal_that_leaves_too_few_followers(cluster):
    node, (gone, _) = cluster.leader("catalog"), cluster.followers("catalog")
    assert node("KEYSPACE", "CREATE", "k", "REPLICATION", "leader-follower", "ACKS", 2) == "OK"
    node.cli("node", "remove", gone.id)
    wait_for(lambda: "1 of 1 follower." in keyspace(node, "CONTRACT", "k")["acknowledgement"])


def test_ranges_split_by_size_through_a_kill(cluster):
    node, victim = cluster.followers("catalog")[0], cluster.leader("catalog")
    assert node("KEYSPACE", "CREATE", "r", "PARTITIONING", "range") == "OK"
    keys, value = [f"r:{n:04}" for n in range(1000)], b"v" * 1000
    fill(node, keys, value)
    scan = node.client(decode_responses=True).scan_iter(count=50)
    seen = {next(scan) for _ in range(300)}
    with counting(node, ["r:0000n", "r:0600n", "r:0999n"]):
        assert node("KEYSPACE", "ALTER", "r", "SPLITSIZE", "400kb") == "OK"
        wait_for(lambda: any("(split) is copying keys" in each.log() for each in cluster.nodes))
        victim.kill()
        wait_for(lambda: len(layout(node, "r")) >= 2, "the next leader to finish the split")
        cluster.start()
        wait_for(lambda: len(layout(node, "r")) >= 4)
    assert seen | set(scan) >= set(keys)
    assert has_all(victim, keys, value)
    assert node("DBSIZE") == 1003


def test_a_split_copies_more_than_one_command_holds(make_cluster):
    node = make_cluster(1, value_limit_bytes=4096).nodes[0]
    assert node("KEYSPACE", "CREATE", "r", "PARTITIONING", "range") == "OK"
    keys, value = [f"r:x{n}" for n in range(100)], b"v" * 4000
    fill(node, keys, value)
    assert node("SETRANGE", "r:y", 300_000, "v") == 300_001
    assert node("KEYSPACE", "SPLIT", "r", "m") == "OK"
    assert has_all(node, keys, value) and node("STRLEN", "r:y") == 300_001


def test_ranges_split_by_load(node):
    assert node("KEYSPACE", "CREATE", "r", "PARTITIONING", "range", "SPLITLOAD", 100) == "OK"
    keys = [f"r:{n}" for n in range(200)]
    fill(node, keys)
    wait_for(lambda: has_all(node, keys) and len(layout(node, "r")) == 2)


@pytest.mark.long
def test_nine_nodes_survive_the_loss_of_a_zone(make_cluster):
    cluster = make_cluster(5, start=False)
    for node in cluster.nodes:
        node.configure(zone=f"zone{node.id % 3}")
    cluster.start()
    for node_id in range(6, 10):
        last = add_node(cluster, zone=f"zone{node_id % 3}")
    assert Counter(row["catalog"] for row in keyspace(last, "NODES")) == {"voter": 7, "subscriber": 2}
    assert last("KEYSPACE", "CREATE", "k", "PARTITIONS", 9) == "OK"
    assert holders(last, "k") == dict.fromkeys(range(1, 10), 3)
    keys = [f"k:{n}" for n in range(100)]
    fill(last, keys)
    for node in cluster.nodes[::3]:
        node.kill()
    wait_for(lambda: has_all(last, keys))
    wait_for(lambda: keyspace(last, "MOVES") == [], "a catalog leader")
    assert last("KEYSPACE", "CREATE", "later", "REPLICATION", "chain") == "OK"
    fill(last, ["later:1"])
    returned = cluster.node(7).start().wait_ready()
    assert has_all(returned, ["later:1"])
