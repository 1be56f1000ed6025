"""Lists, sorted sets, floats, HyperLogLogs, deadlines, notifications and eviction in gossip keyspaces."""

import random
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import Error, encode, wait_for
from reference_servers import reference_server

# k is a key, e an element, n an integer and f a float.
TEMPLATES = {
    "list": """RPUSH k e e e; LPUSH k e e; RPUSHX k e; LPUSHX k e; LPOP k; RPOP k n; LLEN k; LINDEX k n; LSET k n e
        LRANGE k n n; LRANGE k 0 -1; LTRIM k n n; LINSERT k BEFORE e e; LINSERT k AFTER e e; LREM k n e; TYPE k
        LPOS k e RANK n COUNT n; LMOVE k k LEFT RIGHT; RPOPLPUSH k k; LMPOP 2 k k RIGHT COUNT n; ZCARD k""",
    "zset": """ZADD k f e f e f e; ZADD k NX f e; ZADD k GT CH f e; ZADD k XX INCR f e; ZINCRBY k f e; ZREM k e; TYPE k
        ZSCORE k e; ZMSCORE k e e; ZRANK k e; ZREVRANK k e WITHSCORE; ZCOUNT k f f; ZRANGE k 0 -1 WITHSCORES; LLEN k
        ZRANGE k f f BYSCORE REV LIMIT 1 n; ZREVRANGE k n n; ZREMRANGEBYRANK k n n; ZREMRANGEBYSCORE k f f; ZCARD k
        ZPOPMIN k; ZPOPMAX k n; ZMPOP 2 k k MIN COUNT n; ZUNION 2 k k WITHSCORES; ZDIFF 2 k k""",
    "float": "INCRBYFLOAT k f; INCRBYFLOAT k f; INCRBY k n; SET k f; GET k; DEL k",
    "field": "HINCRBYFLOAT k e f; HINCRBYFLOAT k e f; HINCRBY k e n; HSET k e f; HGET k e; HDEL k e",
    "sketch": "PFADD k e n f; PFADD k; PFCOUNT k; PFCOUNT k k; PFMERGE k k; TYPE k; DEL k; INCR k",
}


def create(cluster, options):
    assert cluster.nodes[0]("KEYSPACE", "CREATE", *options.split(), "REPLICATION", "gossip") == "OK"
    return cluster.nodes


def pipeline(connection, lines):
    connection.socket.sendall(b"".join(encode(*line.split()) for line in lines))
    return [connection.read() for _ in lines]


def run(node, lines):
    with node.connect() as connection:
        replies = pipeline(connection, lines)
    assert not [reply for reply in replies if isinstance(reply, Error)]
    return replies


def random_lines(rng, family, prefix, count):
    choices = {
        "k": [f"{prefix}:{family}0", f"{prefix}:{family}1"],
        "e": "abcde",
        "n": ["0", "1", "2", "7", "-1", "-2", "-9"],
        "f": ["0", "1", "0.1", "-2.7", "1000.3", "5e3", "inf"],
    }
    templates = rng.choices(TEMPLATES[family].replace("\n", ";").split(";"), k=count)
    return [" ".join(rng.choice(choices.get(word, [word])) for word in line.split()) for line in templates]


def info(node, field):
    with node.client() as client:
        return client.info()[field]


@pytest.mark.parametrize("family", TEMPLATES)
def test_replies_equal_those_of_valkey(shared_cluster, tmp_path, family):
    node, lines = create(shared_cluster, family)[1], random_lines(random.Random(1), family, family, 1000)
    with reference_server("valkey", tmp_path) as valkey, node.connect() as ours:
        for line, actual, expected in zip(lines, pipeline(ours, lines), pipeline(valkey, lines), strict=True):
            assert actual == expected, line


def test_dumps_move_between_gossip_and_valkey(shared_cluster, tmp_path):
    node = create(shared_cluster, "dump")[0]
    values = {"SET {} v": "GET {}", "RPUSH {} b a b": "LRANGE {} 0 -1", "HSET {} f 1 g 2": "HMGET {} f g"}
    values |= {"SADD {} x y": "SMISMEMBER {} x y z", "ZADD {} 0.5 a -inf b": "ZRANGE {} 0 -1 WITHSCORES"}
    with reference_server("valkey", tmp_path) as valkey:
        for write, read in values.items():
            pipeline(valkey, ["FLUSHALL", write.format("k")])
            assert node("RESTORE", "dump:k", 90_000, valkey("DUMP", "k"), "REPLACE") == "OK"
            assert node("PTTL", "dump:k") > 0
            assert valkey("RESTORE", "back", 0, node("DUMP", "dump:k")) == "OK"
            assert valkey(*read.format("back").split()) == valkey(*read.format("k").split())
        valkey("XADD", "stream", "*", "f", "v")
        assert node("RESTORE", "dump:k", 0, valkey("DUMP", "stream"), "REPLACE").startswith("UNSUPPORTED")
    assert node("RESTORE", "dump:k", 0, "damaged", "REPLACE").startswith("ERR")
    assert node("COPY", "dump:k", "dump:l", "DB", 1).startswith("UNSUPPORTED")
    assert node("ZCARD", "dump:k") == 2


def test_random_writes_on_both_sides_of_a_partition_converge(network, make_cluster):
    a, b, c = nodes = create(make_cluster(network=network), "g")
    wait_for(lambda: all(node("LLEN", "g:log") == 0 for node in nodes), "all replicas to serve")
    network.partition([a], [b, c])
    rng = random.Random(2)
    for at, node in enumerate(nodes):
        with node.connect() as connection:
            pipeline(connection, [line for family in TEMPLATES for line in random_lines(rng, family, "g", 60)])
        run(node, [f"RPUSH g:log {at}", "ZINCRBY g:top 1.5 ada", "INCRBYFLOAT g:sum 0.25", f"PFADD g:seen x {at}"])
    a.kill()
    a.start()
    network.heal()
    totals = ["LLEN g:log", "ZSCORE g:top ada", "GET g:sum", "PFCOUNT g:seen"]
    reads = ["LRANGE g:list# 0 -1", "ZRANGE g:zset# 0 -1 WITHSCORES", "GET g:float#", "HMGET g:field# a b c d e"]
    reads = totals + [line.replace("#", digit) for line in [*reads, "GET g:sketch#"] for digit in "01"]

    def has_converged():
        views = [[node(*line.split()) for line in reads] for node in nodes]
        return views[0] == views[1] == views[2] and views[0][:4] == [3, b"4.5", b"0.75", 4]

    wait_for(has_converged, "equal values")


def test_a_blocked_client_gets_what_another_node_adds(shared_cluster):
    nodes = create(shared_cluster, "wait REPLICAS 2")
    for at, node in enumerate(nodes):
        assert node("BLPOP", "wait:none", 0.01) is None
        for pop, push, taken in [("BLPOP", "RPUSH {} x", [b"x"]), ("BZPOPMIN", "ZADD {} 1 x", [b"x", b"1"])]:
            with node.connect() as waiter:
                waiter.send(pop, key := f"wait:{pop}{at}", 0)
                wait_for(lambda node=node: info(node, "blocked_clients") == 1, "a blocked client")
                run(nodes[at - 1], [push.format(key)])
                assert waiter.read() == [key.encode(), *taken]


def test_every_counter_of_a_rate_limiter_expires(shared_cluster):
    nodes = create(shared_cluster, "limit")

    def visit(node):
        with node.connect() as connection:
            for user in range(200):
                if connection("INCR", f"limit:{user}") == 1:
                    connection("EXPIRE", f"limit:{user}", 1)

    with ThreadPoolExecutor() as pool:
        list(pool.map(visit, nodes))
    wait_for(lambda: all(node("KEYS", "limit:*") == [] for node in nodes), "all counters to expire")


def test_a_rate_limiter_that_starts_with_set_nx_counts_every_request(shared_cluster):
    nodes, keys = create(shared_cluster, "rate"), [f"rate:{user}" for user in range(100)]

    def visit(node):
        with node.client() as client:
            for key in keys:
                _, used, left_ms = client.pipeline().set(key, 0, ex=600, nx=True).incrby(key, 1).pttl(key).execute()
                assert used > 0 and left_ms > 0

    with ThreadPoolExecutor() as pool:
        list(pool.map(visit, nodes))
    wait_for(lambda: all(set(node("MGET", *keys)) == {b"3"} for node in nodes), "all increments")
    assert nodes[0]("SET", "rate:lock", 1, "EX", 600, "NX").startswith("UNSUPPORTED")


def test_each_event_is_published_once_even_with_a_node_down(cluster):
    a, b, c = create(cluster, "g ACKS 1")
    for node in cluster.nodes:
        run(node, ["CONFIG SET notify-keyspace-events KA"])
    with a.connect() as subscriber:
        assert subscriber("SUBSCRIBE", "__keyspace@0__:g:k")[2] == 1

        def expect(events):
            assert [subscriber.read()[2].decode() for _ in events.split()] == events.split()

        run(b, ["RPUSH g:k x", "LPOP g:k", "ZADD g:k 1 m", "PEXPIRE g:k 200"])
        expect("rpush lpop del zadd expire expired")
        c.kill()
        run(a, ["SET g:k v PX 200"])
        expect("set expire expired")
        run(a, ["PFADD g:k x"])
        expect("pfadd")


def test_a_cache_stays_at_its_limit_and_keeps_its_hot_keys(cluster):
    a, b, c = create(cluster, "cache PARTITIONS 2 MAXMEMORY 1mb EVICTION allkeys-lfu")
    hot, value = [f"cache:hot{number}" for number in range(10)], "x" * 2000
    run(b, [f"SET {key} {value}" for key in hot])
    for batch in range(60):
        if batch == 30:
            c.kill()
        run(b, ["MGET " + " ".join(hot), *(f"SET cache:{batch}.{number} {value}" for number in range(25))])
    # The killed node may have led the catalog, and an ALTER during the election is uncertain.
    successor = cluster.leader("catalog")
    wait_for(
        lambda: any(g["name"] == "catalog" and g["leader"] == successor.id for g in a.status()["groups"]),
        "the first node to know the catalog's leader",
    )
    c.start()
    wait_for(lambda: all(300 < len(node("KEYS", "cache:*")) < 525 for node in (a, b, c)), "about 1 MiB of keys")
    assert b("EXISTS", *hot) == len(hot) and info(b, "evicted_keys") > 0
    run(a, ["KEYSPACE ALTER cache MAXMEMORY 512kb"])
    wait_for(lambda: all(0 < len(node("KEYS", "cache:*")) < 263 for node in (a, b, c)), "the lower limit")
    run(a, ["KEYSPACE ALTER cache MAXMEMORY 1kb EVICTION noeviction"])
    wait_for(lambda: a("SET", "cache:more", value).startswith("OOM"), "a refusal")
