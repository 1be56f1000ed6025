"""An application's usual traffic: short commands from many clients, in keyspaces with every kind of replication."""

import random
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from command_cases import Words
from commands import Client
from servers import Server

CLIENTS = 12
KEYS = 5000
PIPELINES = [1, 1, 1, 1, 4, 16, 32]
VALUE_BYTES = [8, 8, 40, 40, 100, 100, 300, 2000]
SCRIPT = """
local used = tonumber(redis.call('GET', KEYS[1]) or 0) + ARGV[1]
redis.call('SET', KEYS[1], used, 'PX', 5000)
return {used, redis.call('PTTL', KEYS[1])}
"""

# Operations and their weights. Each is one or more commands, separated by semicolons. {k} is a keyspace's prefix, {n}
# and {m} are among many numbers, {f} is among few, and {v} is a value.
MERGEABLE = {
    "GET {k}:string:{n}": 30,
    "SET {k}:string:{n} {v}": 20,
    "INCR {k}:counter:{n}": 4,
    "HSET {k}:hash:{f} field:{n} {v}": 4,
    "HGET {k}:hash:{f} field:{n}": 4,
    "HSET {k}:user:{n} visits {m} last {f}": 2,
    "HGETALL {k}:user:{n}": 2,
    "SADD {k}:set:{f} member:{n}": 2,
    "SISMEMBER {k}:set:{f} member:{n}": 2,
    "DEL {k}:string:{n}": 2,
}
ORDERED = MERGEABLE | {
    "SET {k}:session:{n} {v} PX 1500": 4,
    "GET {k}:session:{n}": 4,
    "EXPIRE {k}:counter:{n} 60": 1,
    "ZADD {k}:board:{f} {m} player:{n}": 4,
    "ZREVRANGE {k}:board:{f} 0 9 WITHSCORES": 1,
    "LPUSH {k}:queue:{f} {v}": 3,
    "RPOP {k}:queue:{f}": 2,
    "XADD {k}:events:{f} MAXLEN ~ 300 * user {n} body {v}": 2,
    "PFADD {k}:visitors:{f} user:{n}": 2,
    "EVALSHA {script} 1 {k}:quota:{n} {f}": 3,
    "MULTI; INCR {k}:counter:{n}; EXPIRE {k}:counter:{n} 60; EXEC": 1,
    "ONCE token:{n}:{m} INCRBY {k}:balance:{n} 5": 1,
    "PUBLISH news:{f} {v}": 1,
}
ACROSS_PARTITIONS = ORDERED | {
    "MGET {k}:string:{n} {k}:string:{m}": 2,
    "MSET {k}:string:{n} {v} {k}:string:{m} {v}": 1,
}
# Each keyspace's policy, operations and share of the traffic.
KEYSPACES = {
    "plain": ("REPLICATION raft", ACROSS_PARTITIONS, 8),
    "wide": ("PARTITIONS 16", ACROSS_PARTITIONS, 4),
    "cache": ("MAXMEMORY 1mb EVICTION allkeys-lru", ORDERED, 1),
    "fed": ("FEED 1mb", ORDERED, 1),
    "chained": ("REPLICATION chain", ORDERED, 1),
    "followed": ("REPLICATION leader-follower", ORDERED, 1),
    "gossiped": ("REPLICATION gossip", MERGEABLE, 1),
}


def create_keyspaces(client: Client) -> None:
    for name, (policy, _, _) in KEYSPACES.items():
        client.call("KEYSPACE", "CREATE", name, *policy.split())


def pipelines(seed: int, count: int, script: str) -> Iterator[list[Words]]:
    """One client's traffic. Each pipeline stays in one keyspace, and a third of them repeat one operation."""
    generator = random.Random(seed)
    for name in generator.choices(list(KEYSPACES), [share for _, _, share in KEYSPACES.values()], k=count):
        operations, length = KEYSPACES[name][1], generator.choice(PIPELINES)
        chosen = generator.choices(list(operations), list(operations.values()), k=length)
        commands = []
        for operation in chosen[:1] * length if generator.random() < 1 / 3 else chosen:
            n, m, f = generator.randrange(KEYS), generator.randrange(KEYS), generator.randrange(40)
            text = operation.format(k=name, n=n, m=m, f=f, v="v" * generator.choice(VALUE_BYTES), script=script)
            commands += [command.split() for command in text.split(";")]
        yield commands


def run_traffic(server: Server, count: int) -> int:
    """Sends `count` pipelines from each client, to the nodes in turn. Returns the number of commands."""
    nodes = [server, *server.others]

    def send(number: int) -> int:
        with Client(nodes[number % len(nodes)].port, authority=server.authority) as client:
            for commands in pipelines(number, count, client.call("SCRIPT", "LOAD", SCRIPT)):
                client.run(commands)
            return client.sent

    with ThreadPoolExecutor(CLIENTS) as pool:
        return sum(pool.map(send, range(CLIENTS)))
