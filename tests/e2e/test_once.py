"""ONCE, and the resending of pops, scripts and transactions, with real nodes."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from harness import Error, encode, wait_for

INCR = "return redis.call('incr', KEYS[1])"
POLICIES = {"raft": [], "chain": [], "leader-follower": ["ACKS", 1]}


def code(reply):
    return reply.split()[0] if isinstance(reply, Error) else reply


def until_answered(call, *command):
    def attempt():
        reply = call(*command)
        return code(reply) not in ("UNCERTAIN", "TRYAGAIN", "CLUSTERDOWN") and [reply]

    return wait_for(attempt, f"a reply to {command}")[0]


def create(cluster, replication):
    assert cluster.nodes[0]("KEYSPACE", "CREATE", "s", "REPLICATION", replication, *POLICIES[replication]) == "OK"
    for node in cluster.nodes:
        wait_for(lambda node=node: node("SET", "s:ready", 1) == "OK")
    leader = cluster.leader("s")
    return leader, [node for node in cluster.nodes if node is not leader]


def test_a_repeat_returns_the_first_reply_at_any_node(shared_cluster):
    first, second, third = shared_cluster.nodes
    token = b"order \r\n\x00\xff".ljust(256, b"x")
    assert [node("ONCE", token, "EX", 600, "INCR", "n") for node in shared_cluster.nodes] == [1, 1, 1]
    assert code(second("ONCE", token, "DECR", "n")) == "ONCEMISMATCH"
    assert code(first("ONCE", "script", "EVALSHA", "0" * 40, 1, "n")) == "NOSCRIPT"
    assert second("ONCE", "script", "EVAL", INCR, 1, "n") == 2
    assert third("ONCE", "script", "EVALSHA", third("SCRIPT", "LOAD", INCR), 1, "n") == 2
    assert first("ONCE", "short", "PX", 1, "INCR", "n") == 3
    wait_for(lambda: first("ONCE", "short", "INCR", "n") == 4, "the token to expire")
    assert first("COMMAND", "GETKEYS", "ONCE", "t", "PX", 5, "MSET", "a", 1, "b", 2) == [b"a", b"b"]
    assert first("ZADD", "z", 1.5, "m") == 1
    for node in (second, third):
        assert node.client(protocol=3).execute_command("ONCE", "pop", "ZPOPMIN", "z", 1) == [[b"m", 1.5]]


def test_bad_calls_are_refused_and_use_no_token(shared_cluster):
    node = shared_cluster.nodes[1]
    assert node("KEYSPACE", "CREATE", "g", "REPLICATION", "gossip") == "OK"
    refused = {
        "ERR": "; EX; EX 5; EX 0 INCR k; PX -1 INCR k; PX x INCR k; EX 2592001 INCR k; EX 1 PX 1 INCR k; NOPE k; INCR",
        "UNSUPPORTED": """PING; FLUSHALL; EVAL return 0; BLPOP k 0; XREAD BLOCK 0 STREAMS k 0; WATCH k; SPUBLISH k m
            ; MULTI; ONCE u INCR k; INCR g:k; GET g:k; EVAL return 1 g:k""",
    }
    for expected, lines in refused.items():
        for line in lines.split(";"):
            assert code(node("ONCE", "t", *line.split())) == expected, line
    assert [code(node("ONCE", token, "INCR", "k")) for token in ("", "x" * 257, "t")] == ["ERR", "ERR", 1]


def test_repeats_are_answered_when_the_table_or_memory_is_full(make_cluster):
    node = make_cluster(1, once_max_bytes=1024).nodes[0]
    replies = [code(node("ONCE", n, "INCR", "n")) for n in range(30)]
    stored = replies.index("ONCEFULL")
    assert stored > 0 and replies == [*range(1, stored + 1), *["ONCEFULL"] * (30 - stored)]
    assert node("CONFIG", "SET", "maxmemory", 1) == "OK"
    assert [node("ONCE", n, "INCR", "n") for n in range(stored)] == replies[:stored]
    assert int(node("GET", "n")) == stored


@pytest.mark.parametrize("replication", POLICIES)
def test_100_concurrent_calls_through_a_leader_kill_take_effect_once(cluster, replication):
    leader, others = create(cluster, replication)
    start = threading.Barrier(100, timeout=60)
    commands = [["EVAL", INCR, 1, "s:n"], ["INCR", "s:n"]]
    if replication == "chain":
        commands.reverse()  # The kill then interrupts the script.

    def call_all(client):
        replies = []
        with others[client % 2].connect() as connection:
            for token in range(6):
                start.wait()
                if (token, client) == (3, 50):
                    leader.kill()
                replies.append(until_answered(connection, "ONCE", token, *commands[token % 2]))
        return replies

    with ThreadPoolExecutor(100) as pool:
        assert list(pool.map(call_all, range(100))) == [[1, 2, 3, 4, 5, 6]] * 100
    assert until_answered(others[0], "ONCE", 0, *commands[0]) == 1
    assert until_answered(others[0], "GET", "s:n") == b"6"


def test_tokens_survive_a_split_a_move_and_a_restart(cluster):
    node = cluster.nodes[0]
    assert node("KEYSPACE", "CREATE", "r", "PARTITIONING", "range", "REPLICAS", 1) == "OK"

    def check():
        assert [until_answered(node, "ONCE", key, "INCR", f"r:{key}") for key in "amz"] == [1, 1, 1]

    check()
    source = cluster.leader("r")
    target = next(other for other in cluster.nodes if other is not source)
    assert not isinstance(node("KEYSPACE", "MOVE", "r", 0, source.id, target.id), Error)
    wait_for(lambda: node("KEYSPACE", "MOVES") == [] and cluster.leader("r") is target, "the move")
    check()
    assert node("KEYSPACE", "SPLIT", "r", "r:m") == "OK"
    check()
    for member in cluster.nodes:
        member.kill()
    cluster.start()
    check()


@pytest.mark.parametrize("replication", POLICIES)
def test_pops_scripts_and_transactions_in_flight_survive_the_leader(cluster, replication):
    leader, others = create(cluster, replication)
    works = [
        [["BRPOP", "s:jobs", 0]],
        [["RPOP", "s:jobs"]] * 2,
        [["EVAL", "return redis.call('rpop', KEYS[1])", 1, "s:jobs"]] * 2,
        [["MULTI"], ["RPOP", "s:jobs"], ["EXEC"]],
    ]
    rounds, taken = 30, []
    total = rounds * 6 * 4
    assert leader("LPUSH", "s:jobs", *range(total)) == total

    def consume(client):
        work, own = works[client % 4], []
        with others[client // 4 % 2].connect() as connection:
            for _ in range(rounds):
                connection.socket.sendall(b"".join(encode(*command) for command in work))
                for reply in [connection.read() for _ in work]:
                    # A command that found no leader in time is refused, and takes nothing.
                    if code(reply) not in ("OK", "QUEUED", "CLUSTERDOWN", "TRYAGAIN"):
                        own.append(int(reply[-1] if isinstance(reply, list) else reply))
                        if own[-1] == total // 3:
                            leader.kill()
        assert own == sorted(own)
        taken.extend(own)

    with ThreadPoolExecutor(16) as pool:
        list(pool.map(consume, range(16)))
    left = until_answered(others[0], "LRANGE", "s:jobs", 0, -1)
    assert not leader.running and sorted([*taken, *map(int, left)]) == list(range(total))


def test_a_new_blocking_pop_does_not_overtake_a_waiter(shared_cluster):
    leader = shared_cluster.leader()
    for node in shared_cluster.nodes:
        with leader.connect() as waiter, node.connect() as newcomer:
            waiter.send("BLPOP", "fair", 0)
            wait_for(lambda: leader.client().info("clients")["blocked_clients"] == 1)
            assert code(newcomer("BLMOVE", "fair", "x", "UP", "DOWN", 0)) == "ERR"
            newcomer.socket.sendall(encode("RPUSH", "fair", "a", "b") + encode("BLPOP", "fair", 0))
            assert (newcomer.read(), newcomer.read(), waiter.read()) == (2, [b"fair", b"b"], [b"fair", b"a"])


def test_a_read_sees_the_end_of_a_chain_of_woken_moves(node):
    def attempt():
        with ExitStack() as cleanup:
            connection = cleanup.enter_context(node.connect())
            connection("DEL", "a", "b")
            waiters = [cleanup.enter_context(node.connect()) for _ in range(2)]
            for count, keys in enumerate(["ab", "ba"], 1):
                waiters[count - 1].send("BRPOPLPUSH", *keys, 0)
                wait_for(lambda count=count: node.client().info("clients")["blocked_clients"] == count)
            lengths = [connection(*line.split()) for line in ("RPUSH a x", "LLEN a", "LLEN b")]
            assert [waiter.read() for waiter in waiters] == [b"x", b"x"]
            return lengths == [1, 1, 0]

    # The read waits for at most 100 ms, which a slow disk can exceed.
    wait_for(attempt)
