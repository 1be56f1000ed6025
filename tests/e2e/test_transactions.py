"""Transactions across partitions, keyspaces and databases."""

import hashlib
import itertools
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import Error, encode, wait_for

INCR = "return redis.call('incr', KEYS[1])"
KEYSPACES = {
    "r": "PARTITIONS 4",
    "c": "REPLICATION chain",
    "f": "REPLICATION leader-follower ACKS 1",
}
SETUP = """SET s hello | SET t world PXAT 99999999999999 | RPUSH l 3 1 2 | RPUSH m 9 | SADD a 1 2 3 | SADD b 2 3 4
ZADD y 1 one 2 two | ZADD z 5 two 6 six | PFADD h x y | PFADD i y z | XADD x 1-1 f v | XADD w 2-2 g u
XGROUP CREATE x g 0 | XGROUP CREATE w g 0 | GEOADD g 13.3 38.1 p 15 37.5 q"""
CASES = """MGET s n t l s | MSET s 1 n 2 s 3 | MSET s 1 n | MSETNX n 1 o 2 | MSETNX n 1 s 2 | DEL s t n s
EXISTS s s t n | TOUCH s t | UNLINK l m | RENAME t l | RENAME x n | RENAME n s | RENAMENX s t
RENAMENX z n | COPY t n | COPY s t | COPY a t REPLACE | COPY s t x | LCS s t | LCS s l
LMOVE l m LEFT RIGHT | LMOVE m n right left | LMOVE n s LEFT LEFT | LMOVE l s LEFT LEFT | LMOVE s l LEFT LEFT
LMOVE l m UP DOWN | RPOPLPUSH l m | LMPOP 3 n l s RIGHT COUNT 2 | LMPOP 2 n o LEFT | LMPOP 2 s l LEFT
LMPOP 2 l m | ZMPOP 2 n z MAX | SMOVE a b 1 | SMOVE a b 7 | SMOVE n s 1 | SMOVE a s 7 | SINTER a b
SUNION a b | SDIFF a b | SINTERCARD 2 a b | SUNIONSTORE t a b | SINTERSTORE s a n | SDIFFSTORE a a b
SUNIONSTORE n a s | ZUNIONSTORE n 2 y z WEIGHTS 2 3 | ZINTERSTORE y 2 y z | ZDIFFSTORE n 2 y a
ZUNION 2 y z WITHSCORES | ZINTER 2 y z | ZDIFF 2 y z | ZINTERCARD 2 y z | ZRANGESTORE t z 0 0
BITOP XOR n s t | BITOP NOT t n | PFCOUNT h i | PFMERGE h i | PFMERGE n o | PFMERGE s i | SORT l STORE t
GEOSEARCHSTORE n g FROMMEMBER p BYRADIUS 500 km | GEORADIUS g 15 37 100 km STORE t | XREAD STREAMS x n w 0 0 0
XREADGROUP GROUP g c STREAMS x w > > | XREADGROUP GROUP g c STREAMS x n > >"""
# These are tried alone, and together in one transaction.
MOVES = """LMOVEM l m LEFT LEFT COUNT 2 OBO | LMOVEM l m RIGHT LEFT COUNT 9 BULK | LMOVEM m n RIGHT RIGHT EXACTLY 4 OBO
LMOVEM t l LEFT LEFT | LMOVEM l s RIGHT RIGHT | LMOVEM o s LEFT LEFT | LMOVEM l m LEFT LEFT COUNT 0 OBO
ZMOVE y s BYSCORE 7 8 | ZMOVE y z BYSCORE 7 8 | ZMOVE y z MAX | ZMOVE z o MAX COUNT 5 | ZMOVE y z BYSCORE (0 2 COUNT 1
ZMOVE y z BYSCORE -inf inf | ZMOVE y z MIN COUNT 2 | ZMOVE o s MIN | ZMOVE s y MIN | ZMOVE y z UP
SUNIONCARD 2 a b | SDIFFCARD 2 a b LIMIT 1"""
ONLY_IN_MULTI = "BLPOP n l 0 | BRPOP n o 0 | BLMOVE l m LEFT LEFT 0 | BZPOPMIN n y 0 | BLMPOP 0 2 n m LEFT"


def lines(text):
    return [command.strip() for command in text.replace("\n", "|").split("|")]


def fields(reply):
    return {name.decode(): value for name, value in zip(reply[::2], reply[1::2], strict=True)}


def pipeline(client, *commands):
    client.socket.sendall(b"".join(encode(*(c.split() if isinstance(c, str) else c)) for c in commands))
    return [client.read() for _ in commands]


def transact(client, *commands):
    return pipeline(client, "MULTI", *commands, "EXEC")[-1]


def create(node, **policies):
    for name, policy in policies.items():
        assert node("KEYSPACE", "CREATE", name, *policy.split()) == "OK"


@pytest.fixture(scope="module")
def nodes(shared_cluster):
    create(shared_cluster.nodes[0], **KEYSPACES)
    return shared_cluster.nodes


@pytest.fixture
def client(nodes):
    with nodes[1].connect() as connection:
        yield connection


def test_commands_across_partitions_do_what_they_do_in_one(node):
    names = "abghilmnostwxyz"
    splits = " ".join(f"SPLIT {name}" for name in names[1:])
    create(node, apart=f"DATABASE 1 PARTITIONING range {splits}", together="DATABASE 2")
    state = [f"{read} {name}" for name in names for read in ("TYPE", "PEXPIRETIME")]
    state += [f"DUMP {name}" for name in names if name not in "wx"] + ["XPENDING x g", "XPENDING w g"]
    cases, rng = lines(CASES), random.Random(1)
    blocking = lines(ONLY_IN_MULTI)
    mixable = [case for case in cases if not case.startswith("XREADGROUP")]
    programs = [[case] for case in cases] + [["MULTI", case, "EXEC"] for case in blocking]
    programs += [[case] for case in lines(MOVES)] + [["MULTI", *lines(MOVES), "EXEC"]]
    programs += [["MULTI", *rng.sample(mixable + blocking, 8), "EXEC"] for _ in range(20)]
    with node.connect() as client:
        for program in programs:
            commands = ["MULTI", "FLUSHDB", *lines(SETUP), "EXEC", *program, "MULTI", *state, "EXEC"]
            assert pipeline(client, "SELECT 1", *commands) == pipeline(client, "SELECT 2", *commands), program


def test_a_transaction_spans_replications_databases_scripts_and_publish(nodes):
    for turn, node in enumerate(nodes, 1):
        with node.connect() as client, nodes[0].connect() as subscriber:
            subscriber("SUBSCRIBE", "news")
            script = ("EVAL", "redis.call('publish', 'news', 'script') " + INCR, 1, "f:n")
            replies = transact(client, "INCR r:n", "INCR c:n", script, "PUBLISH news plain", "SELECT 3", "INCR n")
            assert replies == [turn, turn, turn, 1, "OK", turn]
            assert {subscriber.read()[2] for _ in range(2)} == {b"script", b"plain"}
            assert client("WAIT", 2, 0) == 2


def test_move_and_copy_reach_other_databases(client):
    assert pipeline(client, "SET c:k v EX 1000", "COPY c:k k DB 4", "MOVE c:k 4", "MOVE c:k 4") == ["OK", 1, 1, 0]
    assert pipeline(client, "SELECT 4", "COPY k j DB 4", "MGET c:k k j") == ["OK", 1, [b"v"] * 3]
    assert client("TTL", "c:k") > 0
    for target, text in (4, "are the same"), (16, "out of range"), ("x", "not an integer"):
        assert text in client("MOVE", "k", target)


def test_what_cannot_span_partitions_applies_nothing(client):
    stray = ("EVAL", "redis.call('incr', 'c:none')", 1, "r:none")
    assert transact(client, "INCR f:none", stray).startswith("CROSSSLOT")
    for command in ("EVAL", INCR, 2, "r:none", "c:none"), ("BLPOP", "r:none", "c:none", 0):
        assert "{tags}" in client(*command)
    assert client("EXISTS", "r:none", "c:none", "f:none") == 0


def test_watch_covers_every_partition(nodes, client):
    for changed in "r:w", "c:w", "f:w", "unwatched":
        assert pipeline(client, "WATCH r:w c:w", "WATCH f:w") == ["OK", "OK"]
        assert nodes[2]("SET", changed, 0) == "OK"
        assert transact(client, "INCR r:w", "INCR w") == ([1, 1] if changed == "unwatched" else None)


@pytest.mark.parametrize("keys", [("o1", "o2"), ("r:o", "c:o")])
def test_once_covers_a_transaction(nodes, client, keys):
    commands = ["ONCE order-1 EX 600", *(f"INCR {key}" for key in keys)]

    def call(node):
        with node.connect() as connection:
            return transact(connection, *commands)

    with ThreadPoolExecutor(12) as pool:
        assert list(pool.map(call, nodes * 4)) == [["OK", 1, 1]] * 12
    assert transact(client, *commands[:2]).startswith("ONCEMISMATCH")
    assert transact(client, *reversed(commands)).startswith("EXECABORT")
    assert transact(client, commands[0], "PING").startswith("UNSUPPORTED")
    assert [client("ONCE", "order-2", "DEL", *keys) for _ in range(2)] == [2, 2]
    assert transact(client, "ONCE order-2", ("DEL", *keys)).startswith("ONCEMISMATCH")
    assert transact(client, *commands, "PUBLISH c m").startswith("ONCEMISMATCH")
    with nodes[0].connect() as subscriber:
        subscriber("SUBSCRIBE", keys[0])
        announced = ["ONCE order-3", *commands[1:], f"PUBLISH {keys[0]} m"]
        assert [transact(client, *announced) for _ in range(2)] == [["OK", 1, 1, 1], ["OK", 1, 1, 0]]


def test_once_does_not_run_a_transaction_whose_script_is_unknown(nodes, client):
    source = f"{INCR} -- cached at one node"
    commands = ["ONCE order-4", ("EVALSHA", hashlib.sha1(source.encode()).hexdigest(), 1, "r:sha"), "INCR c:sha"]
    assert client("EVAL", source, 1, "r:sha") == 1
    assert transact(client, *commands) == ["OK", 2, 1]
    with nodes[2].connect() as other:
        refusal = transact(other, *commands)
        assert other("GET", "c:sha") == b"1" and refusal.startswith("NOSCRIPT")
        other("SCRIPT", "LOAD", source)
        assert transact(other, *commands) == ["OK", 2, 1]


def test_once_with_partition_atomicity_survives_a_split_and_covers_a_flush(client):
    cache = "REPLICATION leader-follower ACKS 0 ATOMICITY partition"
    create(client, ranged=f"{cache} PARTITIONING range", flushed=f"{cache} DATABASE 5 PARTITIONS 4")
    commands = ["ONCE order-5", "INCR ranged:a", "INCR ranged:z"]
    assert transact(client, *commands) == ["OK", 1, 1]
    assert client("KEYSPACE", "SPLIT", "ranged", "m") == "OK"
    assert transact(client, *commands) == ["OK", 1, 1]
    assert client("MGET", "ranged:a", "ranged:z") == [b"1", b"1"]
    assert client("SELECT", 5) == "OK"
    for _ in range(2):
        assert transact(client, "ONCE order-6", "FLUSHDB", "SET a 1") == ["OK"] * 3
        added = pipeline(client, *(f"SETNX {number} 1" for number in range(20)))
    assert added == [0] * 20


def test_once_commits_across_partitions_when_the_reply_is_too_large_to_store(client):
    assert client("SETRANGE", "c:wide", 2**20 - 1, "v") == 2**20
    commands = ["ONCE order-7", "INCR r:wide", *["GET c:wide"] * 17]
    assert transact(client, *commands)[:2] == ["OK", 1]
    assert transact(client, *commands).startswith("ONCEAPPLIED")
    assert pipeline(client, "GET r:wide", "DEL c:wide") == [b"1", 1]


@pytest.mark.parametrize(("name", "replication"), [("lossy", "leader-follower ACKS 0"), ("merged", "gossip")])
def test_other_keyspaces_must_opt_in(client, name, replication):
    create(client, **{name: f"REPLICATION {replication} PARTITIONS 4"})
    keys = [f"{name}:{number}" for number in range(8)] + [f"r:{name}"]
    increments = [f"INCR {key}" for key in keys]
    assert transact(client, *increments).startswith("UNSUPPORTED")
    assert client("MSET", keys[0], 1, keys[-1], 1).startswith("UNSUPPORTED")
    assert client("MGET", *keys) == [None] * 9
    assert client("KEYSPACE", "ALTER", name, "ATOMICITY", "partition") == "OK"
    assert transact(client, *increments) == [1] * 9
    assert client("MSET", keys[0], 5, keys[-1], 5) == "OK"
    assert client("DEL", *keys) == 9


def test_a_full_keyspace_refuses_the_whole_transaction(client):
    create(client, full="MAXMEMORY 1mb")
    wait_for(lambda: isinstance(client("APPEND", "full:k", "v" * 600_000), Error))
    assert client("MSET", "r:oom", 1, "full:j", 1).startswith("OOM")
    assert client("RENAME", "full:k", "c:large") == "OK"
    assert pipeline(client, "GET r:oom", "STRLEN c:large") == [None, 1_200_000]


@pytest.mark.parametrize("turns", [8, pytest.param(20, marks=pytest.mark.long)])
def test_contention_neither_fails_writers_nor_starves_readers(nodes, client, turns):
    accounts, stop = [f"{name}:hot{number}" for name in KEYSPACES for number in range(2)], threading.Event()

    def transfer(node):
        with node.connect() as connection:
            while not stop.is_set():
                source, target = random.sample(accounts, 2)
                assert isinstance(reply := transact(connection, f"DECR {source}", f"INCR {target}"), list), reply

    with ThreadPoolExecutor(12) as pool:
        writers = [pool.submit(transfer, node) for node in nodes * 4]
        try:
            for turn in range(1, turns + 1):
                assert sum(int(balance or 0) for balance in client("MGET", *accounts)) == 0
                assert client("EVAL", INCR, 1, "c:turns") == turn
        finally:
            stop.set()
    for writer in writers:
        writer.result()
    assert fields(client("TXN", "INFO"))["retries"] > 0


def test_a_chain_shows_a_write_before_what_it_depends_on_can_change(nodes, client):
    """A transaction that read `skew` before an increment precedes it, so a later read must see its write."""
    stop, observed = threading.Event(), []

    def observe():
        with nodes[0].connect() as connection:
            while not stop.is_set():
                observed.append((connection("INCR", "skew"), int(connection("GET", "c:skew") or 0)))

    with ThreadPoolExecutor(1) as pool:
        observer = pool.submit(observe)
        try:
            commits = [transact(client, "GET skew", "INCR c:skew") for _ in range(50)]
        finally:
            stop.set()
    observer.result()
    assert all(seen >= written for read, written in commits for count, seen in observed if int(read or 0) < count)


def test_keys_that_keep_expiring_do_not_starve_a_transaction(client):
    keys = [f"r:brief{number}" for number in range(2000)]
    pipeline(client, *(f"SET {key} 1 PX {1 + 10 * number}" for number, key in enumerate(keys)))
    assert set(client("MGET", *keys)) <= {b"1", None}
    counts = transact(client, *(f"{verb} {key}" for key in keys for verb in ("INCR", "PERSIST")))[::2]
    assert list(map(int, client("MGET", *keys))) == counts


def test_a_transaction_in_doubt_is_listed_and_then_resolved(cluster):
    first, *others = cluster.nodes
    create(first, r="PARTITIONS 4")
    stop, keys = threading.Event(), [[f"r:{number}", f"{number}"] for number in range(16)]

    def write(pair):
        with first.connect() as connection:
            for value in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
                connection("MSET", pair[0], value, pair[1], value)

    def freeze():
        wait_for(lambda: first("MGET", *keys[0]) != first("MGET", *keys[0]), "commits")
        for node in others:
            node.kill()
        wait_for(lambda: all(not group["leader"] for group in first.status()["groups"]), "leaders to step down")
        if not (doubts := [fields(row) for row in first("TXN", "LIST") if fields(row)["keys"]]):
            cluster.start()
        return doubts

    with ThreadPoolExecutor(len(keys)) as pool:
        pool.map(write, keys)
        try:
            doubt = wait_for(freeze, "a transaction in doubt", timeout=120)[0]
        finally:
            stop.set()
        assert fields(first("TXN", "INFO", doubt["id"]))["key_names"]
        assert fields(first("TXN", "INFO"))["in_doubt"] > 0
        cluster.start()
    wait_for(lambda: first("TXN", "LIST") == [], "every transaction to finish")
    assert first("TXN", "INFO", doubt["id"]).startswith("ERR no such transaction")
    for pair in keys:
        assert len(set(wait_for(lambda pair=pair: first.client().mget(pair)))) == 1


def test_a_partition_that_lacks_followers_keeps_no_key_locked_in_another(make_cluster):
    # A lock that lasts until the transaction's deadline outlasts every wait of this test.
    cluster = make_cluster(command_timeout_ms=120_000)
    create(cluster.nodes[0], healthy="REPLICATION raft", stalled="REPLICATION leader-follower ACKS 2")
    assert cluster.nodes[0]("MSET", "healthy:n", 0, "stalled:n", 0) == "OK"
    leader = cluster.leader("stalled")
    follower = next(node for node in cluster.nodes if node is not leader)

    def retries():
        return fields(leader("TXN", "INFO"))["retries"]

    with leader.connect() as writer, leader.connect() as client:
        assert pipeline(client, "MULTI", "INCR healthy:n", "INCR stalled:n") == ["OK", "QUEUED", "QUEUED"]
        earlier_retries = retries()
        follower.kill()
        # This entry cannot commit, and the transaction's locks in its partition come after it.
        writer.send("SET", "stalled:other", 1)
        assert leader("GET", "healthy:n") == b"0"
        client.send("EXEC")
        wait_for(lambda: retries() > earlier_retries, "the transaction to give up an attempt")
        assert leader("INCR", "healthy:n") == 1
        follower.start()
        assert client.read() == [2, 1]


def test_a_value_larger_than_a_log_entry_crosses_partitions(nodes, client):
    members = [bytes([n]) * (1 << 20) for n in range(17)]
    assert [client("SADD", "r:large", member) for member in members] == [1] * 17
    assert client("SADD", "c:small", "x") == 1
    assert client("SUNIONSTORE", "f:union", "r:large", "c:small") == 18
    assert client("RENAME", "f:union", "c:union") == "OK"
    for node in nodes:
        assert [node("SCARD", key) for key in ("f:union", "c:union")] == [0, 18]
    assert client("SISMEMBER", "c:union", members[-1]) == 1
    assert client("DEL", "r:large", "c:small", "c:union") == 3
