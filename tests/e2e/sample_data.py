"""A data set with every kind of state, and a bank workload, for the backup and recovery tests."""

import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

from harness import Error, wait_for

KEYSPACES = {
    "chain": "REPLICATION chain PARTITIONS 2",
    "lf": "REPLICATION leader-follower PARTITIONING ring PARTITIONS 2 MAXMEMORY 1gb EVICTION allkeys-lru",
    "gossip": "REPLICATION gossip PARTITIONS 2",
    "range": "PARTITIONING range SPLIT m",
    "three": "DATABASE 3",
}
LIBRARY = "#!lua name=lib\nredis.register_function('answer', function() return 42 end)"
SCRIPT, DIGEST = "return 1", "e0e1f9fabfc9d4800c877a703b823ac0578ff8db"
ACCOUNTS = [f"{prefix}:{name}" for prefix in ("plain", "chain", "lf", "range") for name in "abyz"]


def run(connection, *commands):
    """Pipelines commands, none of which may fail."""
    for command in commands:
        connection.send(*(command.split() if isinstance(command, str) else command))
    replies = [connection.read() for _ in commands]
    errors = [reply for reply in replies if isinstance(reply, Error)]
    assert not errors, errors
    return replies


def create_keyspaces(node):
    with node.connect() as connection:
        run(connection, *(f"KEYSPACE CREATE {name} {policy}" for name, policy in KEYSPACES.items()))


def fill(node):
    create_keyspaces(node)
    many = " ".join(f"{n} {n:040}" for n in range(1000))
    with node.connect() as c:
        for p in ("plain", "chain", "lf", "range", "gossip"):
            run(c, ("SET", p.encode() + b":\xff\r\n", b""), f"SET {p}:ttl v EX 5000", f"INCRBY {p}:count 7")
            run(c, f"HSET {p}:hash {many}", f"EXPIRE {p}:hash 9000", f"SADD {p}:set a b", f"HINCRBY {p}:h f 2")
            run(c, f"ZADD {p}:zset {many}", f"RPUSH {p}:list {many}", f"PFADD {p}:hll a", f"INCRBYFLOAT {p}:f 0.1")
            if p != "gossip":
                run(c, f"ONCE t EX 5000 INCR {p}:once")
                run(c, f"XADD {p}:x * f v", f"XGROUP CREATE {p}:x g 0", f"XREADGROUP GROUP g c STREAMS {p}:x >")
        run(c, "KEYSPACE SPLIT range t", "SELECT 3", "SET chain:elsewhere 3")
        run(c, ("FUNCTION", "LOAD", LIBRARY), ("SCRIPT", "LOAD", SCRIPT))
        run(c, "TOPIC CREATE news ORDER total", "ACL SETUSER ada on >secret ~plain:* +get")


def contents(node):
    """Every key's value and expiry time."""
    found = {}
    for database in (0, 3):
        with node.client(db=database) as c:
            read = {
                b"string": c.get,
                b"hash": c.hgetall,
                b"set": c.smembers,
                b"list": lambda key: c.lrange(key, 0, -1),
                b"zset": lambda key: (c.zrange(key, 0, -1, withscores=True), c.zscore(key, f"{7:040}")),
                b"stream": lambda key: (c.xrange(key), c.xpending(key, "g")),
            }
            found |= {(database, key): (read[c.type(key)](key), c.pexpiretime(key)) for key in c.keys()}
    return found


def policies(node):
    rows = (dict(zip(row[::2], row[1::2], strict=True)) for row in node("KEYSPACE", "LIST"))
    fields = b"database replication partitioning partitions reads maxmemory eviction".split()
    return {row[b"name"]: [row[field] for field in fields] for row in rows}


def check_other_state(node):
    """What `fill` stored besides keys."""
    with node.connect() as c:
        for p in ("plain", "chain", "lf", "range"):
            assert run(c, f"ONCE t EX 5000 INCR {p}:once", f"GET {p}:once") == [1, b"1"]
        assert run(c, "FCALL answer 1 k", f"EVALSHA {DIGEST} 1 k", "INCR gossip:count") == [42, 1, 8]
        assert run(c, "TOPIC LIST", "PUBLISH news hello") == [[b"news"], 0]
        assert run(c, "AUTH ada secret", "GET plain:count") == ["OK", b"7"]
        assert c("GET", "chain:count").startswith("NOPERM")


@contextmanager
def transfers(nodes):
    """Moves money between partitions until the block ends or the nodes die. Yields the list of commits."""
    stop, commits = threading.Event(), []

    def work(node):
        with suppress(OSError), node.connect() as c:
            while not stop.is_set():
                (source, target), amount = random.sample(ACCOUNTS, 2), random.randrange(1, 10**6)
                run(c, "MULTI", f"DECRBY {source} {amount}", f"INCRBY {target} {amount}")
                if isinstance(c("EXEC"), list):
                    commits.append(amount)

    with ThreadPoolExecutor(6) as pool:
        workers = [pool.submit(work, nodes[n % len(nodes)]) for n in range(6)]
        try:
            wait_for(lambda: len(commits) > 50, "transfers to commit")
            yield commits
        finally:
            stop.set()
    for worker in workers:
        worker.result()


def is_balanced(node):
    with node.client() as client:
        balances = wait_for(lambda: [int(client.get(account) or 0) for account in ACCOUNTS])
    return sum(balances) == 0 and any(balances)
