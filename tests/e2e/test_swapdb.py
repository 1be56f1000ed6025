"""SWAPDB exchanges two databases atomically at every node, also with nodes down."""

import threading
from concurrent.futures import ThreadPoolExecutor

from harness import encode, wait_for
from test_admin_commands import info, run, valkey  # noqa: F401


def ask(node, database, line):
    with node.connect() as client:
        assert client("SELECT", database) == "OK"
        return run(client, line)


STORY = """SET k zero; SET app:k prefixed; SELECT 1; SET k one; SET only 1 EX 1000; SWAPDB 0 1; GET k; GET app:k; DBSIZE
; MGET k app:k; EVAL "return redis.call('get', KEYS[1])" 1 app:k; SELECT 0; GET k; GET app:k; SET app:k other; PERSIST only
; MOVE only 1; DBSIZE; SWAPDB 0 9; DBSIZE; GET k; SCAN 0; SET k new; SELECT 9; GET k; SWAPDB 1 9; GET app:k; DBSIZE
; WATCH k; SWAPDB 9 0; MULTI; GET k; EXEC; WATCH k; SWAPDB 9 0; SWAPDB 9 0; MULTI; GET k; EXEC
; MULTI; SWAPDB 9 0; SELECT 0; EXEC; GET k; MULTI; SWAPDB 0 9; EXEC; GET k; MULTI; SWAPDB 0 x; EXEC; SELECT 9
; WATCH k; SWAPDB 4 5; MULTI; GET k; EXEC; FLUSHDB; SELECT 0; GET k; GET only; FLUSHALL; SELECT 1; DBSIZE"""


def test_a_story_matches_valkey(cluster, valkey):  # noqa: F811
    assert run(cluster.nodes[0], "KEYSPACE CREATE app PARTITIONS 3") == "OK"
    with cluster.nodes[1].connect() as ours:
        replies = [(line, run(ours, line), run(valkey, line)) for line in STORY.split(";")]
        assert [row for row in replies if row[1] != row[2]] == []
        for lines in ("MULTI;SWAPDB 0 1;SET k v", "MULTI;SET k v;SWAPDB 0 1", "WATCH k;MULTI;SWAPDB 0 1"):
            replies = [run(ours, line) for line in f"{lines};EXEC".split(";")]
            assert "cannot share a transaction" in str(replies) and replies[-1].startswith("EXECABORT")
        assert ours("EVAL", "return redis.call('swapdb', 0, 1)", 0).startswith("UNSUPPORTED")
        assert run(ours, "ACL SETUSER reader on nopass ~* +@read") == "OK"
        assert run(ours, "ACL DRYRUN reader SWAPDB 0 1") != "OK"


def test_blocked_clients_and_notifications_follow_the_numbers(cluster):
    first, second, third = cluster.nodes
    assert ask(first, 2, "RPUSH jobs a") == 1 and run(first, "CONFIG SET notify-keyspace-events El") == "OK"
    with second.connect() as waiter, third.connect() as listener:
        listener("SUBSCRIBE", "__keyevent@0__:lpop")
        waiter.send("BLPOP", "jobs", 0)
        wait_for(lambda: info(second, "clients")["blocked_clients"] == "1")
        assert first("SWAPDB", 0, 2) == "OK"
        assert waiter.read() == [b"jobs", b"a"] and listener.read()[2] == b"jobs"
        waiter.send("BLPOP", "jobs", 0)
        wait_for(lambda: info(second, "clients")["blocked_clients"] == "1")
        assert (first("SWAPDB", 0, 7), ask(third, 7, "RPUSH jobs b"), ask(third, 0, "RPUSH jobs c")) == ("OK", 1, 1)
        assert waiter.read() == [b"jobs", b"c"]
        assert run(first, "XGROUP CREATE events readers $ MKSTREAM") == "OK"
        waiter.send("XREADGROUP", "GROUP", "readers", "me", "BLOCK", 0, "STREAMS", "events", ">")
        wait_for(lambda: info(second, "clients")["blocked_clients"] == "1")
        assert first("SWAPDB", 0, 8) == "OK" and waiter.read().startswith("NOGROUP")
    assert "swap it back" in run(first, "KEYSPACE CREATE cart")
    assert "already keyspace 'default'" in run(first, "KEYSPACE CREATE other DATABASE 2")


def test_caches_are_invalidated(cluster):
    first, second, third = cluster.nodes
    assert first("SET", "k", "zero") == "OK"
    with second.connect() as reader, second.connect() as listener:
        assert reader("CLIENT", "TRACKING", "ON", "REDIRECT", listener("CLIENT", "ID")) == "OK"
        listener("SUBSCRIBE", "__redis__:invalidate")

        def is_cached(value):
            """Reads the key, and consumes the invalidations so far."""
            assert reader("GET", "k") == value
            listener.send("PING")
            return not list(iter(listener.read, [b"pong", b""]))

        # Database 0 gets no keyspace, then a new one, and then `default` again.
        for value, change in ((b"zero", "SWAPDB 0 1"), (None, "SET k new"), (b"new", "SWAPDB 0 1")):
            wait_for(lambda value=value: is_cached(value))
            assert run(third, change) == "OK" and listener.read()[2] in (None, [b"k"])
        assert reader("GET", "k") == b"zero"


def test_a_busy_queue_loses_nothing(cluster):
    """Woken clients take turns at the leader, and a swap must not wait for one whose attempt it holds itself."""
    done, pushed, popped = threading.Event(), [], []

    def work(index):
        with cluster.nodes[index % 3].connect() as client:
            assert client("SELECT", index % 2) == "OK"
            while not done.is_set():
                if index < 4:
                    pushed.append(job := f"{index}-{len(pushed)}".encode())
                    assert client("RPUSH", "jobs", job) > 0
                elif reply := client("BLPOP", "jobs", 0.2):
                    popped.append(reply[1])

    with ThreadPoolExecutor(12) as pool:
        workers = [pool.submit(work, index) for index in range(12)]
        try:
            wait_for(lambda: len(popped) > 20)
            assert [node("SWAPDB", 0, 1) for node in cluster.nodes * 3] == ["OK"] * 9
        finally:
            done.set()
        assert [worker.result() for worker in workers] == [None] * 12
    left = [job for database in (0, 1) for job in ask(cluster.nodes[0], database, "LRANGE jobs 0 -1")]
    assert sorted(popped + left) == sorted(pushed)


def test_no_client_sees_the_old_numbers_after_another_has_seen_the_new(cluster):
    """Each round stamps the idle database and swaps it in, so the stamp in database 0 only ever rises."""
    assert (ask(cluster.nodes[0], 0, "SET stamp 0"), ask(cluster.nodes[0], 1, "SET stamp 0")) == ("OK", "OK")
    seen, done = [0] * 4, threading.Event()

    def read(index):
        increments = 0
        with cluster.nodes[index].connect() as client:
            while not done.is_set():
                floor = max(seen)
                client.socket.sendall(encode("INCR", "count") + encode("GET", "stamp"))
                assert isinstance(client.read(), int)
                increments, stamp = increments + 1, int(client.read())
                assert stamp >= floor
                seen[index] = stamp
        return increments

    with ThreadPoolExecutor(3) as pool:
        readers = [pool.submit(read, index) for index in range(3)]
        try:
            for stamp in range(1, 13):
                node = cluster.nodes[stamp % 3]
                assert (ask(node, 1, f"SET stamp {stamp}"), node("SWAPDB", 0, 1)) == ("OK", "OK")
                seen[3] = stamp
        finally:
            done.set()
        total = sum(reader.result() for reader in readers)
        assert list(pool.map(lambda node: node("SWAPDB", 0, 1), cluster.nodes)) == ["OK"] * 3
    assert ask(cluster.nodes[0], 1, "GET stamp") == b"12"
    assert sum(int(ask(cluster.nodes[0], database, "GET count")) for database in (0, 1)) == total


def test_nodes_that_missed_a_swap_never_use_the_old_numbers(cluster, make_cluster, tmp_path):
    leader, (first, second) = cluster.leader(), cluster.followers()
    assert run(first, "KEYSPACE CREATE app REPLICATION chain") == "OK"
    assert run(first, "KEYSPACE CREATE one DATABASE 1 REPLICATION leader-follower PARTITIONS 2") == "OK"
    assert [run(first, "SET k zero"), run(first, "SET app:k v"), ask(first, 1, "SET k one")] == ["OK"] * 3
    with leader.connect() as client:
        assert client("GET", "k") == b"zero"
        leader.pause()
        wait_for(lambda: first("SET", "x", 1) == "OK" and run(first, "KEYSPACE NODES")[0][0] == b"node", "a failover")
        assert first("SWAPDB", 0, 1) == "OK"
        client.socket.sendall(encode("GET", "k") + encode("SET", "late", 1))
        leader.resume()
        assert (client.read(), client.read()) == (b"one", "OK")
    assert (second("GET", "late"), ask(second, 1, "GET late")) == (b"1", None)
    second.kill()
    wait_for(lambda: isinstance(run(first, "KEYSPACE NODES"), list), "the catalog's leader")
    assert first("SWAPDB", 1, 5) == "OK"
    for node in cluster.nodes:
        node.kill()

    def check(node):
        keys = [ask(node, database, f"GET {key}") for database, key in [(0, "k"), (1, "k"), (5, "k"), (5, "app:k")]]
        assert keys == [b"one", None, b"zero", b"v"]
        return {row[1]: row[5] for row in node("KEYSPACE", "LIST")}

    for node in cluster.start().nodes:
        assert check(node) == {b"default": 5, b"app": 5, b"one": 0}
    first.cli("backup", tmp_path)
    target = make_cluster(1).nodes[0]
    assert target("SWAPDB", 0, 3) == "OK"
    target.cli("restore", tmp_path)
    assert check(target) == check(first)


def test_a_swap_with_an_unavailable_partition_changes_nothing(make_cluster):
    cluster = make_cluster(command_timeout_ms=3000)
    node = cluster.leader("catalog")
    assert run(node, "KEYSPACE CREATE lone DATABASE 1 REPLICAS 1 PARTITIONS 3") == "OK" and run(node, "SET k v") == "OK"
    cluster.followers("catalog")[0].kill()
    assert node("SWAPDB", 0, 1).startswith("ERR the databases were not swapped")
    assert node("GET", "k") == b"v"
