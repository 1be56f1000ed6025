"""Clients that use the keyspace `default` while a test disturbs the cluster, and the checks of what they were told."""

import itertools
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

from harness import Error, wait_for
from test_chaos import Client, Linearizable

PIPELINE_DEPTH = 16


def fill(node, prefix, count, value_bytes):
    """Writes the keys `prefix-N`, and returns them with their values.

    A node refuses writes that outrun its checkpoints, so those are sent again. None may end uncertain.
    """
    values = {f"{prefix}-{n}": f"{prefix}-{n}".ljust(value_bytes, ".").encode() for n in range(count)}
    unwritten = list(values)

    def write_all():
        refused = []
        for start in range(0, len(unwritten), PIPELINE_DEPTH):
            batch = unwritten[start : start + PIPELINE_DEPTH]
            for key in batch:
                connection.send("SET", key, values[key])
            for key in batch:
                reply = connection.read()
                if reply != "OK":
                    assert isinstance(reply, Error) and not reply.startswith("UNCERTAIN"), (key, reply)
                    refused.append(key)
        unwritten[:] = refused
        return not unwritten

    with node.connect() as connection:
        wait_for(write_all, f"the keys {prefix}-N to be written", timeout=60)
    return values


def check_values(node, values):
    with node.connect() as connection:
        for key, value in values.items():
            assert connection("GET", key) == value, f"{key} at {node}"


@contextmanager
def in_threads(functions):
    """Runs each `function(stop)` until the block ends, and then raises the first of their errors."""
    stop = threading.Event()
    with ThreadPoolExecutor(len(functions)) as pool:
        tasks = [pool.submit(function, stop) for function in functions]
        try:
            yield
        finally:
            stop.set()
            for task in tasks:
                task.result()


class MixedHistory(Linearizable):
    """The mix of `keypact demo`. Only the registers are overwritten, so the final reads show any other lost write."""

    STEPS_PER_GENERATION = 1000
    WEIGHTS = {
        ("get", "register"): 20,
        ("get", "counter"): 10,
        ("get", "text"): 10,
        ("set", "register"): 20,
        ("incrby", "counter"): 15,
        ("append", "text"): 15,
        ("set", "once"): 10,
    }

    def step(self, client, number):
        [(op, kind)] = random.choices(list(self.WEIGHTS), list(self.WEIGHTS.values()))
        # New keys from time to time keep each key's history short enough for the checker.
        suffix = number if kind == "once" else f"{number // self.STEPS_PER_GENERATION}-{random.randrange(4)}"
        key = f"{kind}-{suffix}"
        self.keys.add(key)
        arguments = {"get": [], "incrby": [1]}.get(op, [f"{number};"])
        return self.record(client, number, op, key, *arguments)

    def advance(self):
        """Waits for 500 more operations to succeed, of which most are writes."""
        goal = len(self.outcomes["ok"]) + 500
        wait_for(lambda: len(self.outcomes["ok"]) >= goal, "the clients to go on", timeout=60)


@contextmanager
def checked_load(cluster):
    """Runs eight clients at all nodes. Afterwards, their history and a last read of each key must be linearizable."""
    history = MixedHistory("history", "")
    clients = [Client(cluster, node) for node in itertools.islice(itertools.cycle(cluster.nodes), 8)]
    with in_threads([lambda stop, client=client: history.run(client, stop) for client in clients]):
        yield history
    history.judge(cluster)


class Writers:
    """Clients of some nodes of an `Up`. Each write has its own key."""

    def __init__(self, up, node_ids):
        self.up = up
        self.node_ids = node_ids
        self.numbers = itertools.count()
        self.acknowledged = []

    def run(self, first, stop):
        """Begins with the node at position `first`, and changes to the next after any failure."""
        nodes = itertools.islice(itertools.cycle(self.node_ids), first, None)
        while not stop.wait(0.01):
            with suppress(OSError), self.up.connect(next(nodes)) as connection:
                while not stop.wait(0.002):
                    key = f"k-{next(self.numbers)}"
                    if connection("SET", key, key) != "OK":
                        break
                    self.acknowledged.append(key)

    def advance(self):
        goal = len(self.acknowledged) + 50
        wait_for(lambda: len(self.acknowledged) > goal, "more writes", timeout=60)


@contextmanager
def writing(up, node_ids, clients=3):
    """Writes through these nodes before, during and after the block. Each must then have every acknowledged key."""
    writers = Writers(up, node_ids)
    with in_threads([lambda stop, first=first: writers.run(first, stop) for first in range(clients)]):
        writers.advance()
        yield writers
        writers.advance()
    for node_id in node_ids:
        with up.connect(node_id) as connection:
            lost = [key for key in writers.acknowledged if connection("GET", key) != key.encode()]
        assert not lost, f"at node {node_id}, of {len(writers.acknowledged)}"
