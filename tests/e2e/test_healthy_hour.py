"""Light load, rolling restarts and changes of keyspaces are no incident: they raise no critical condition anywhere.

HEALTHY_LOAD_SECONDS sets the length, which is an hour by default. Run it with `-s` to read what it saw.
"""

import itertools
import json
import os
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException
from threading import Event

import pytest
from changing import run
from followed_backup import following
from harness import Error, keypact, wait_for
from observing import info

SECONDS = int(os.environ.get("HEALTHY_LOAD_SECONDS", 3600))
SAMPLE_SECONDS = 1
ROUND_SECONDS = 0.1
# Between two operations, so that a condition with a delay has the time to appear.
REST_SECONDS = min(15, SECONDS / 200)

KEYSPACES = {
    "bank": "PARTITIONS 3",
    "chain": "REPLICATION chain PARTITIONS 2",
    "followed": "REPLICATION leader-follower ACKS 1",
    "cart": "REPLICATION gossip",
    "archive": "STORAGE disk",
    "cache": "MAXMEMORY 256kb EVICTION allkeys-lru",
}
CACHED_VALUE = "x" * 4000
SCRIPT = "return redis.call('incrby', KEYS[1], ARGV[1])"


def commands_of_round(n):
    """The commands of each kind of work."""
    transfer = [("DECR", f"bank:{n % 50}"), ("INCR", f"bank:{(n + 7) % 50}"), ("INCR", "chain:transfers")]
    work = {name: [("SET", f"{name}:k{n % 100}", n), ("GET", f"{name}:k{n % 7}")] for name in KEYSPACES}
    return work | {
        "cache": [("SET", f"cache:{n}", CACHED_VALUE)],
        "changing": [("SET", f"changing:{letter}{n % 20}", n) for letter in "az"],
        "script": [("EVAL", SCRIPT, 1, "scripted", 1)],
        "transaction": [("MULTI",), *transfer, ("EXEC",)],
        "job": [("RPUSH", "jobs", n)],
    }


class Clients:
    """Clients that move to the next node when theirs stops. They count their successes, and their errors by code."""

    def __init__(self, nodes, is_done):
        self.nodes = nodes
        self.is_done = is_done
        self.successes = Counter()
        self.errors = Counter()

    def run(self, work_of_round):
        rounds = itertools.count()
        for node in itertools.cycle(self.nodes):
            try:
                with node.connect() as connection:
                    for _ in range(50):
                        if self.is_done.wait(ROUND_SECONDS):
                            return
                        self.send(connection, work_of_round(next(rounds)))
            except OSError:
                self.errors["connection"] += 1
                if self.is_done.wait(ROUND_SECONDS):
                    return

    def send(self, connection, work):
        for name, commands in work.items():
            replies = [connection(*command) for command in commands]
            codes = [reply.split()[0] for reply in replies if isinstance(reply, Error)]
            self.errors.update(codes)
            self.successes[name] += not codes


class Sampler:
    """Reads the conditions from the command line and from each node that answers."""

    def __init__(self, nodes, is_done):
        self.nodes = nodes
        self.is_done = is_done
        self.operation = "the start"
        self.samples = Counter()
        self.seen = Counter()
        self.critical = []

    def run(self):
        while not self.is_done.wait(SAMPLE_SECONDS):
            printed = keypact("status", "--json", check=False).stdout
            self.record("the command line", printed)
            for node in self.nodes:
                try:
                    code, body = node.http("/status")
                except (OSError, HTTPException):
                    continue
                if code == 200:
                    self.record(str(node), body)

    def record(self, source, text):
        conditions = json.loads(text)["health"]["conditions"]
        self.samples[source] += 1
        self.seen.update({(row["severity"], row["kind"]) for row in conditions})
        messages = [f"{row['kind']}: {row['message']}" for row in conditions if row["severity"] == "critical"]
        if messages:
            self.critical.append(f"{time.strftime('%T')} {source}, during {self.operation}: {messages[:3]}")


def restart(node):
    keypact("node", "can-stop", node.id, "--wait", 100)
    assert node.stop() == 0
    node.start().wait_ready()


def operations(nodes):
    """Without end, each operation's name and function."""
    changes = [
        "keyspace create changing --partitioning range --adopt",
        "keyspace split changing m",
        "keyspace alter changing --replication chain --partitioning hash --partitions 2",
        "keyspace alter changing --replicas 2",
        "keyspace drop changing --yes",
        f"node drain {nodes[-1].id}",
        f"node drain {nodes[-1].id} --cancel",
        "rebalance",
    ]
    while True:
        for node in nodes:
            yield f"the restart of {node}", lambda node=node: restart(node)
        for line in changes:
            yield line, lambda line=line: keypact(*line.split())


@pytest.mark.long
@pytest.mark.timeout(SECONDS + 600)
def test_healthy_load_with_restarts_and_changes_raises_no_critical_condition(make_cluster, monkeypatch, tmp_path):
    nodes = make_cluster(4, maxmemory="256mb").nodes
    first = nodes[0]
    monkeypatch.setenv("KEYPACT_ENDPOINTS", ",".join(f"{node.host}:{node.port}" for node in nodes))
    for name, options in KEYSPACES.items():
        assert first("KEYSPACE", "CREATE", name, *options.split()) == "OK"
    run(first, *(("SET", f"cache:old{n}", CACHED_VALUE) for n in range(100)))
    wait_for(lambda: keypact("status", "--check", check=False).returncode == 0, "a healthy cluster")

    is_done = Event()
    clients = Clients(nodes, is_done)
    sampler = Sampler(nodes, is_done)
    performed = Counter()
    evicted_keys = 0
    with following(first, tmp_path / "backup", "--enable-feed") as backup, ThreadPoolExecutor(4) as pool:
        tasks = [
            pool.submit(sampler.run),
            pool.submit(clients.run, commands_of_round),
            pool.submit(clients.run, lambda _: {"blocked": [("BLPOP", "jobs", 5)]}),
            pool.submit(clients.run, lambda _: {"blocked in vain": [("BLPOP", "chain:empty", 20)]}),
        ]
        try:
            end = time.monotonic() + SECONDS
            for name, operation in operations(nodes):
                if time.monotonic() > end or any(task.done() for task in tasks):
                    break
                sampler.operation = name
                operation()
                performed[name] += 1
                time.sleep(REST_SECONDS)
                evicted_keys = max(evicted_keys, *(int(info(node, "stats")["evicted_keys"]) for node in nodes))
            backup.covered()
        finally:
            is_done.set()
            print(f"operations: {dict(performed)}")
            print(f"successes: {dict(clients.successes)}; errors: {dict(clients.errors)}")
            print(f"samples: {dict(sampler.samples)}; those with a condition: {dict(sampler.seen)}")
            print("critical:", *sampler.critical or ["none"], sep="\n  ")
    for task in tasks:
        task.result()
    assert sampler.critical == []
    assert len(sampler.samples) == len(nodes) + 1 and performed["rebalance"] > 0 and evicted_keys > 0
    assert all(clients.successes[name] > 0 for name in [*commands_of_round(0), "blocked"])
    assert sum(int(first("GET", f"bank:{n}") or 0) for n in range(50)) == 0
