"""Routing across many groups, on real nodes."""

import threading

import pytest
from changing import groups
from harness import Error, encode, wait_for


def pipeline(node, commands):
    with node.connect() as connection:
        connection.socket.sendall(b"".join(encode(*command) for command in commands))
        return [connection.read() for _ in commands]


@pytest.mark.parametrize("replication", ["raft", "chain", "leader-follower", "gossip"])
def test_pipelines_keep_their_order_on_nodes_with_and_without_a_replica(shared_cluster, replication):
    options = ("REPLICATION", replication, "REPLICAS", 2, "PARTITIONS", 3)
    assert shared_cluster.nodes[0]("KEYSPACE", "CREATE", replication, *options) == "OK"
    for node in shared_cluster.nodes:
        keys = [f"{replication}:{node.id}:{n}" for n in range(10)]
        commands = [(name, key) for _ in range(10) for key in keys for name in ("INCR", "GET")]
        assert list(map(int, pipeline(node, commands))) == [n for n in range(1, 11) for _ in range(20)]
    client = shared_cluster.nodes[1].client()
    wait_for(lambda: len(client.keys(f"{replication}:*")) == 30, "all keys to be listed")
    assert len(set(client.scan_iter(f"{replication}:*", count=3))) == 30


@pytest.mark.parametrize("replication", ["raft", "chain", "leader-follower"])
def test_a_token_beyond_the_log_gets_a_strong_read(shared_cluster, replication):
    name, writer = f"token-{replication}", shared_cluster.nodes[0]
    assert writer("KEYSPACE", "CREATE", name, "REPLICATION", replication) == "OK"
    _, token = pipeline(writer, [("SET", f"{name}:k", "v"), ("SESSION", "GET")])
    commands = [("READONLY",), ("SESSION", "SET", token + b"000000"), ("GET", f"{name}:k")]
    for node in shared_cluster.nodes:
        assert pipeline(node, commands) == ["OK", "OK", b"v"]


def test_every_node_gives_the_same_nested_nulls(shared_cluster):
    expected = b"+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n*-1\r\n$-1\r\n"
    for node in shared_cluster.nodes:
        with node.connect() as connection:
            for command in (("MULTI",), ("BLPOP", "none", 0), ("GET", "none"), ("EXEC",)):
                connection.send(*command)
            assert connection.input.read(len(expected)) == expected


def test_commands_do_not_look_for_another_keyspace_in_their_own(shared_cluster):
    node = shared_cluster.nodes[0]
    assert node("KEYSPACE", "CREATE", "own", "PARTITIONING", "range") == "OK"
    assert pipeline(node, [("RPUSH", "own:list", 1), ("SET", "own:w1", "a"), ("SET", "w1", "b")]) == [1, "OK", "OK"]
    assert node("SORT", "own:list", "GET", "own:w*") == [b"a"]
    sort = ("SORT", "own:list", "GET", "w*")
    assert "CROSSSLOT" in node(*sort)
    assert "CROSSSLOT" in pipeline(node, [("MULTI",), sort, ("EXEC",)])[-1]
    assert "CROSSSLOT" in node("EVAL", "return redis.call(unpack(ARGV))", 1, "own:list", *sort)
    keyrange = ("EVAL", "return redis.call('KEYRANGE', ARGV[1], '-', '+')", 1, "own:list")
    assert node(*keyrange, "own") == [b"own:list", b"own:w1"]
    assert "CROSSSLOT" in node(*keyrange, "default")


def test_writers_notice_no_split(shared_cluster):
    first, second, _ = shared_cluster.nodes
    assert first("KEYSPACE", "CREATE", "r", "PARTITIONING", "range") == "OK"
    keys, splits = [f"r:{n}" for n in range(10, 50)], []
    splitter = threading.Thread(target=lambda: splits.extend(first("KEYSPACE", "SPLIT", "r", n) for n in (30, 20)))
    splitter.start()
    count = 0
    while splitter.is_alive():
        replies = pipeline(second, [("INCR", key) for key in keys * 2] + [("KEYRANGE", "r", "-", "+", "COUNT", 99)])
        assert replies == [count + 1] * 40 + [count + 2] * 40 + [[key.encode() for key in keys]]
        count += 2
    assert splits == ["OK", "OK"] and count > 0


def test_a_node_that_missed_a_new_database_does_not_read_it_as_empty(cluster):
    leader, (late, _) = cluster.leader("catalog"), cluster.followers("catalog")
    with late.connect() as connection:
        assert (connection("SELECT", 3), connection("GET", "k")) == ("OK", None)
        late.pause()
        wait_for(lambda: leader.client(db=3).set("k", "v"), "the database")
        connection.send("GET", "k")
        late.resume()
        assert connection.read() is not None


def test_a_node_that_missed_a_new_prefix_does_not_read_it_from_default(make_cluster):
    cluster = make_cluster(default_keyspace="REPLICATION leader-follower")
    leader, (late, _) = cluster.leader("catalog"), cluster.followers("catalog")
    wait_for(lambda: leader("KEYSPACE", "FAILOVER", "default", "TO", leader.id) == "OK", "a replica in sync")
    with late.connect() as connection:
        wait_for(lambda: connection("GET", "cart:1") is None, "the new leader")
        late.pause()
        assert leader("KEYSPACE", "CREATE", "cart") == "OK"
        wait_for(lambda: leader("SET", "cart:1", "v") == "OK", "a write")
        connection.send("GET", "cart:1")
        late.resume()
        assert connection.read() is not None


def test_a_session_token_holds_at_a_node_that_missed_its_keyspace(cluster):
    leader, (late, _) = cluster.leader("catalog"), cluster.followers("catalog")
    with late.connect() as reader, leader.connect() as writer:
        assert reader("READONLY") == "OK"
        late.pause()
        wait_for(lambda: writer("KEYSPACE", "CREATE", "cart") == "OK", "the keyspace")
        wait_for(lambda: writer("SET", "cart:1", "v") == "OK", "a write")
        reader.socket.sendall(encode("SESSION", "SET", writer("SESSION", "GET")) + encode("GET", "cart:1"))
        late.resume()
        assert isinstance(reader.read(), Error) or reader.read() is not None


def test_a_follower_that_missed_a_split_still_reads_its_own_writes(cluster):
    leader = cluster.leader("catalog")
    assert leader("KEYSPACE", "CREATE", "r", "PARTITIONING", "range") == "OK"
    late = next(node for node in cluster.followers("r") if node is not leader)
    assert set(pipeline(leader, [("SET", f"r:p{n}", "x" * 100_000) for n in range(60)])) == {"OK"}
    with late.connect() as connection:
        assert (connection("READONLY"), connection("SET", "r:z", "v"), connection("GET", "r:z")) == ("OK", "OK", b"v")
        late.pause()
        assert leader("KEYSPACE", "SPLIT", "r", "m") == "OK"
        wait_for(lambda: len(groups(leader, "r")) == 2, "the switch")
        late.resume()
        assert None not in [connection("GET", "r:z") for _ in range(2000)]


def test_a_removed_node_ends_its_waiters(cluster):
    leader, (removed, _) = cluster.leader("catalog"), cluster.followers("catalog")
    with removed.connect() as waiter, removed.client() as client:
        waiter.send("BLPOP", "queue", 0)
        wait_for(lambda: client.info()["blocked_clients"] == 1, "the waiter")
        leader.cli("node", "remove", removed.id)
        assert waiter.read().startswith("UNBLOCKED")


def test_a_partition_is_served_after_a_restart_without_a_catalog_quorum(cluster):
    node = cluster.nodes[0]
    assert node("KEYSPACE", "CREATE", "one", "REPLICAS", 1, "PARTITIONS", 6) == "OK"
    increments = [("INCR", f"one:{n}") for n in range(60)]
    assert pipeline(node, increments) == [1] * 60
    hosted = node.status()["keys"]
    for member in cluster.nodes:
        member.kill()
    node.start()
    replies = wait_for(lambda: pipeline(node, increments), "the node to accept connections")
    assert 0 < replies.count(2) == hosted < 60
    assert all(reply == 2 or (isinstance(reply, Error) and reply.startswith("CLUSTERDOWN")) for reply in replies)
    assert "is the leader in term" in node.log()
