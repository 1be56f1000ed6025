"""Transactions, scripts, blocking commands and Pub/Sub at every node, under each replication with a leader."""

import itertools
import re
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from harness import Error, encode, wait_for

POLICIES = {"raft": [], "chain": [], "leader-follower": ["ACKS", 1]}
INCR = "return redis.call('incr', KEYS[1])"
LIBRARY = "#!lua name=lib\nredis.register_function('bump', function(keys) return redis.call('incr', keys[1]) end)"


def create(cluster, replication):
    number = list(POLICIES).index(replication) + 1
    policy = ["REPLICATION", replication, *POLICIES[replication], "DATABASE", number]
    assert cluster.nodes[0]("KEYSPACE", "CREATE", f"space{number}", *policy) == "OK"
    return number


@pytest.fixture(scope="module", params=POLICIES)
def database(request, shared_cluster):
    return create(shared_cluster, request.param)


@pytest.fixture
def connect():
    with ExitStack() as cleanup:

        def open_connection(node, database=0):
            connection = cleanup.enter_context(node.connect())
            assert connection("SELECT", database) == "OK"
            return connection

        yield open_connection


@pytest.fixture
def clients(shared_cluster, database, connect):
    """One connection per node, to an empty database."""
    connections = [connect(node, database) for node in shared_cluster.nodes]
    assert connections[0]("FLUSHDB") == "OK"
    return connections


def pairs(clients):
    return zip(clients, clients[1:] + clients[:1], strict=True)


def pipeline(client, *commands):
    words = [command.split() if isinstance(command, str) else command for command in commands]
    client.socket.sendall(b"".join(encode(*command) for command in words))
    return [client.read() for _ in commands]


def transact(client, *commands):
    return pipeline(client, "MULTI", *commands, "EXEC")[-1]


def blocked(node):
    return int(re.search(rb"blocked_clients:(\d+)", node("INFO", "clients"))[1])


def block(node, client, command):
    before = blocked(node)
    client.send(*command.split())
    wait_for(lambda: blocked(node) > before, "the client to block")
    return client


def test_transactions(clients, database):
    for client in clients:
        assert transact(client) == []
        replies = transact(client, "SET n 1", "PING", ("EVAL", INCR, 1, "n"), "BLPOP none 0", "PUBLISH c m", "GET n")
        assert replies == ["OK", "PONG", 2, None, 0, b"2"]
        wrong, missing, count = transact(client, "LPUSH n x", f"EVALSHA {'0' * 40} 0", "INCR n")
        assert (wrong.split()[0], missing.split()[0], count) == ("WRONGTYPE", "NOSCRIPT", 3)
        assert transact(client, "INCR n", "NOSUCH").startswith("EXECABORT")
        assert transact(client, "GET n", "SELECT 0", "GET n") == [b"3", "OK", None]
        assert client("SELECT", database) == "OK"
        assert pipeline(client, "MULTI", "INCR n", "DISCARD", "GET n") == ["OK", "QUEUED", "OK", b"3"]


def test_watch(clients):
    for client, other in pairs(clients):
        for commands in ([], ["INCR n"], [("EVAL", INCR, 1, "n")], ["PUBLISH c m"]):
            assert client("WATCH", "w") == "OK"
            other("EVAL", INCR, 1, "w")
            assert transact(client, *commands) is None
            assert client("WATCH", "w") == "OK"
            assert len(transact(client, *commands)) == len(commands)
        pipeline(client, "WATCH w", "INCR w", "UNWATCH")
        assert transact(client, "GETDEL n") == [b"2"]


def test_scripts_keep_their_place_in_a_pipeline(clients):
    def run(key, client):
        script, read = ("EVAL", INCR, 1, key), ("EVAL_RO", "return redis.call('get', KEYS[1])", 1, key)
        replies = pipeline(client, *[script, ("GET", key), ("INCR", key), read, script] * 30)
        assert list(map(int, replies)) == [3 * n + step for n in range(30) for step in (1, 1, 2, 2, 3)]

    with ThreadPoolExecutor() as pool:
        list(pool.map(run, "abc", clients))


def test_loaded_code_is_valid_at_all_nodes(clients):
    for client, other in pairs(clients):
        digest = client("SCRIPT", "LOAD", INCR)
        assert client("FUNCTION", "LOAD", LIBRARY) == b"lib"
        assert transact(other, ("EVALSHA", digest, 1, "n"), "FCALL bump 1 n", "DEL n") == [1, 2, 1]
        dump = other("FUNCTION", "DUMP")
        assert pipeline(other, "SCRIPT FLUSH", "FUNCTION FLUSH") == ["OK", "OK"]
        assert pipeline(client, ("SCRIPT", "EXISTS", digest), "FUNCTION LIST") == [[0], []]
        assert client("FUNCTION", "RESTORE", dump) == "OK"
        assert pipeline(other, "FCALL bump 1 n", "DEL n", "FUNCTION DELETE lib") == [1, 1, "OK"]


def test_waiters_are_served_in_order(shared_cluster, database, clients, connect):
    nodes = shared_cluster.nodes
    for node in nodes:
        block(node, connect(node, database), "BLPOP q 0").close()
        wait_for(lambda node=node: blocked(node) == 0, "the closed connection to be noticed")
    waiters = [block(node, connect(node, database), "BLPOP other q 0") for node in nodes + nodes[::-1]]
    # A write through each node follows that node's registrations to the leader.
    assert [client("INCR", "n") for client in clients] == [1, 2, 3]
    assert clients[0]("RPUSH", "q", *range(7)) == 7
    assert [waiter.read() for waiter in waiters] == [[b"q", b"%d" % n] for n in range(6)]
    assert clients[0]("LRANGE", "q", 0, -1) == [b"6"]


def test_blocking_commands(shared_cluster, clients):
    entry = [[b"k", [[b"2-0", [b"f", b"v"]]]]]
    group, consume = "XGROUP CREATE k g $ MKSTREAM", "XREADGROUP GROUP g c BLOCK 0 STREAMS k >"
    for node, (client, other) in zip(shared_cluster.nodes, pairs(clients), strict=True):
        for setup, command, write, expected in [
            ("PING", "BLMOVE k to LEFT LEFT 0", ("EVAL", "redis.call('lpush', 'k', 'a')", 0), b"a"),
            ("PING", "BLMPOP 0 1 k LEFT COUNT 5", "RPUSH k a b", [b"k", [b"a", b"b"]]),
            ("PING", "BZPOPMIN k 0", "ZADD k 1 a", [b"k", b"a", b"1"]),
            ("XADD k 1 f old", "XREAD BLOCK 0 STREAMS none k $ $", "XADD k 2 f v", entry),
            (group, consume, "XADD k 2 f v", entry),
            (group, consume, "DEL k", "NOGROUP No such key 'k' or consumer group 'g' in XREADGROUP with GROUP option"),
        ]:
            pipeline(other, "DEL k", setup)
            block(node, client, command)
            pipeline(other, write)
            assert client.read() == expected, command
        assert pipeline(client, "BRPOP k 0.01", "RPUSH k a", "BRPOP k 0") == [None, 1, [b"k", b"a"]]


def test_messages_follow_the_commit(clients, database):
    for client, subscriber in pairs(clients):
        assert client("CONFIG", "SET", "notify-keyspace-events", "K$x") == "OK"
        channel = f"__keyspace@{database}__:k"
        subscriber("SUBSCRIBE", channel)
        assert transact(client, "SET k v", ("PUBLISH", channel, "exec")) == ["OK", 1]
        assert {subscriber.read()[2] for _ in range(2)} == {b"set", b"exec"}
        client("EVAL", "redis.call('publish', ARGV[1], 'script')", 0, channel)
        assert subscriber.read()[2] == b"script"
        client("PEXPIRE", "k", 20)
        assert subscriber.read()[2] == b"expired"
        assert pipeline(subscriber, "RESET", ("SELECT", database)) == ["RESET", "OK"]


def test_pubsub_spans_nodes(shared_cluster, connect):
    plain, pattern, shard = map(connect, shared_cluster.nodes)
    assert [plain("SUBSCRIBE", "a", "b"), plain.read()] == [[b"subscribe", b"a", 1], [b"subscribe", b"b", 2]]
    assert pattern("PSUBSCRIBE", "a*") == [b"psubscribe", b"a*", 1]
    assert shard("SSUBSCRIBE", "a") == [b"ssubscribe", b"a", 1]
    for client in map(connect, shared_cluster.nodes):
        assert pipeline(client, *[f"PUBLISH a {n}" for n in range(50)], "SPUBLISH a s") == [2] * 50 + [1]
        for n in range(50):
            assert plain.read() == [b"message", b"a", b"%d" % n]
            assert pattern.read() == [b"pmessage", b"a*", b"a", b"%d" % n]
        assert shard.read() == [b"smessage", b"a", b"s"]
        replies = pipeline(client, "PUBSUB CHANNELS", "PUBSUB NUMSUB a z", "PUBSUB NUMPAT", "PUBSUB SHARDCHANNELS")
        assert replies == [[b"a", b"b"], [b"a", 1, b"z", 0], 1, [b"a"]]


def test_scripts_at_different_leaders_publish_in_the_order_of_their_connection(cluster, connect):
    publisher, subscriber = connect(cluster.nodes[0]), connect(cluster.nodes[2])
    assert publisher("KEYSPACE", "CREATE", "p", "PARTITIONS", 6) == "OK"
    subscriber("SUBSCRIBE", "events")
    script = "redis.call('incr', KEYS[1]) redis.call('publish', 'events', ARGV[1])"
    publisher.socket.sendall(b"".join(encode("EVAL", script, 1, f"p:{n}", n) for n in range(300)))
    assert [int(subscriber.read()[2]) for _ in range(300)] == list(range(300))


def test_a_subscriber_gets_its_reply_before_its_own_message(shared_cluster, connect):
    message = b">3\r\n$7\r\nmessage\r\n$3\r\nown\r\n$1\r\nm\r\n"
    publish = ("PUBLISH", "own", "m")
    cases = [
        ([publish], b":1\r\n"),
        ([("SET", "own", 1), publish], b"+OK\r\n:1\r\n"),
        ([("MULTI",), publish, ("EXEC",)], b"+OK\r\n+QUEUED\r\n*1\r\n:1\r\n"),
        ([("EVAL", "redis.call('publish', 'own', 'm') return 7", 0)], b":7\r\n"),
    ]
    client = connect(shared_cluster.nodes[0])
    client.socket.sendall(b"HELLO 3\r\nSUBSCRIBE own\r\nECHO ready\r\n")
    assert b"ready\r\n" in client.input
    for commands, replies in cases:
        client.socket.sendall(b"".join(encode(*command) for command in commands))
        assert client.input.read(len(replies + message)) == replies + message, commands


def test_scripts_and_blocking_commands_stay_in_one_partition(node, connect):
    assert node("KEYSPACE", "CREATE", "wide", "PARTITIONS", 4, "DATABASE", 1) == "OK"
    client = connect(node, 1)
    assert client("EVAL", "redis.call('incr', 'a') redis.pcall('incr', 'b')", 1, "a").startswith("CROSSSLOT")
    assert client("BLPOP", "a", "b", 0).startswith("CROSSSLOT")
    assert client("DBSIZE") == 0
    assert transact(client, "INCR {a}1", ("EVAL", INCR, 1, "{a}2")) == [1, 1]


def test_a_paused_node_holds_up_neither_waiters_nor_publishers(cluster, connect):
    paused, other = cluster.followers()
    block(paused, connect(paused), "BLPOP q 0")
    waiter = block(other, connect(other), "BLPOP q 0")
    paused.pause()
    assert pipeline(connect(other), "RPUSH q a", "PUBLISH c m") == [1, 0]
    assert waiter.read() == [b"q", b"a"]


@pytest.mark.parametrize(
    "replication",
    ["raft", pytest.param("chain", marks=pytest.mark.long), pytest.param("leader-follower", marks=pytest.mark.long)],
)
def test_a_job_queue_survives_its_leader(cluster, connect, replication):
    database = create(cluster, replication)
    assert connect(cluster.nodes[0], database)("SET", "ready", 1) == "OK"
    leader = cluster.node(wait_for(lambda: cluster.nodes[0].group(f"space{database}")["leader"]))
    nodes = [node for node in cluster.nodes if node is not leader]
    digest = leader("SCRIPT", "LOAD", "redis.call('incr', 'added') return redis.call('rpush', KEYS[1], ARGV[1])")
    idle = [block(node, connect(node, database), "BLPOP idle 0") for node in nodes]
    clean, dirty = (connect(node, database) for node in nodes)
    assert pipeline(clean, "WATCH x") + pipeline(dirty, "WATCH y", "INCR y") == ["OK", "OK", 1]
    acknowledged, ids, stop = set(), itertools.count(), []

    def succeeded(reply):
        assert not isinstance(reply, Error) or reply.startswith(("UNCERTAIN", "TRYAGAIN", "CLUSTERDOWN")), reply
        return reply is not None and not isinstance(reply, Error)

    def produce(client):
        while not stop:
            if succeeded(client("EVALSHA", digest, 1, "jobs", job := next(ids))):
                acknowledged.add(job)

    def work(client):
        while not stop:
            if succeeded(job := client("BLMOVE", "jobs", "active", "LEFT", "RIGHT", 0.2)):
                succeeded(transact(client, ("LREM", "active", 1, job), ("RPUSH", "done", job)))

    with ThreadPoolExecutor(8) as pool:
        tasks = [pool.submit(task, connect(node, database)) for task in (produce, work) for node in nodes * 2]
        try:
            wait_for(lambda: clean("LLEN", "done") > 100, "jobs before the kill")
            leader.kill()
            goal = len(acknowledged) + 100
            wait_for(lambda: succeeded(done := clean("LLEN", "done")) and done > goal, "jobs after the kill")
        finally:
            stop.append(True)
        assert [task.exception() for task in tasks] == [None] * 8
    added, *lists = transact(clean, "GET added", *[f"LRANGE {name} 0 -1" for name in ("jobs", "active", "done")])
    found = [int(job) for jobs in lists for job in jobs]
    assert acknowledged <= set(found)
    assert len(found) == len(set(found)) == int(added)
    assert transact(dirty, "INCR y") is None
    clean("RPUSH", "idle", "first", "second")
    assert [waiter.read()[1] for waiter in idle] == [b"first", b"second"]


def test_waiters_that_block_in_quick_succession_keep_their_order_in_a_failover(cluster, connect):
    leader = cluster.leader()
    nodes = [node for node in cluster.nodes if node is not leader]
    waiters = [(node, connect(node), connect(node)) for node in nodes * 30]
    # Without pauses, so that neighbours often block in the same millisecond.
    for number, (node, waiter, observer) in enumerate(waiters):
        waiter.send("BLPOP", "queue", 0)
        while f"blocked_clients:{number // 2 + 1}\r".encode() not in observer("INFO", "clients"):
            assert node.running
    leader.kill()
    cluster.leader()
    # This reply needs a registration at the new leader, which follows those of the node's older waiters.
    assert [node("BLPOP", "other", 0.2) for node in nodes] == [None, None]
    assert nodes[0]("RPUSH", "queue", *range(len(waiters))) == len(waiters)
    assert [int(waiter.read()[1]) for _, waiter, _ in waiters] == list(range(len(waiters)))


def test_a_pop_queued_by_a_closed_connection_takes_nothing(node):
    with node.connect() as client:
        client.socket.sendall(encode("WATCH", "k") + encode("BLPOP", "queue", 0))
        client.socket.shutdown(socket.SHUT_WR)
        assert client.read() == "OK"
        client.input.read()
    assert node("RPUSH", "queue", "job") == 1
    assert node("LPOP", "queue") == b"job"
