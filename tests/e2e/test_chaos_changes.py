"""Counters, a queue and bank transfers in a keyspace that is changed online, on nodes that fail in every phase."""

import itertools
import random
import re
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from changing import (
    COPYING,
    SWITCHING,
    Logs,
    add_ballast,
    alter,
    assert_holds,
    change,
    contents,
    fields,
    fill,
    groups,
    has_policy,
    keyspace,
    layout,
    pipeline,
    run,
    wait_for_end,
    wait_for_equal_replicas,
)
from etcd import Etcd
from harness import Error, encode, wait_for
from test_chaos import ROUNDS, SEED

long = pytest.mark.long
PHASES = ["preparing", "copying", "switching", "switched"]
ACCOUNTS = [f"k:live-account{n}" for n in range(8)]
COUNTERS = [f"k:live-counter{n}" for n in range(8)]
QUEUE = "k:live-queue"


def tour(acks=1):
    """Leader-follower survives the loss of `acks` replicas."""
    replications = ["REPLICATION chain", "PARTITIONS 16", f"REPLICATION leader-follower ACKS {acks}"]
    return [*replications, "PARTITIONS 3", "REPLICATION raft"]


class Client:
    """Repeats each transaction under its token, at any node, until it has a reply. So every total is known."""

    tokens = itertools.count()

    def __init__(self, cluster):
        self.nodes, self.connection = cluster.nodes, None

    def close(self):
        if self.connection:
            self.connection.close()
        self.connection = None

    def attempt(self, commands):
        # A node may be paused for good.
        self.connection = self.connection or random.choice(self.nodes).connect(timeout=2)
        self.connection.socket.sendall(b"".join(encode(*command.split()) for command in commands))
        reply = [self.connection.read() for _ in commands][-1]
        if isinstance(reply, Error):
            assert reply.startswith(("UNCERTAIN", "CLUSTERDOWN", "TRYAGAIN")), (commands, reply)
            raise ConnectionError(reply)
        return reply

    def repeat(self, *commands):
        deadline = time.monotonic() + 120
        while True:
            try:
                return self.attempt(commands)
            except OSError as error:
                self.close()
                assert time.monotonic() < deadline, (commands, error)
                time.sleep(0.02)

    def once(self, *commands):
        token = f"ONCE t{next(self.tokens)}"
        if len(commands) == 1:
            return self.repeat(f"{token} {commands[0]}")
        return self.repeat("MULTI", token, *commands, "EXEC")


class Books:
    """The workloads, and what the keyspace must hold after them."""

    def __init__(self):
        self.counted, self.pushed, self.popped, self.transfers = [], [], [], []
        self.steps = {step: 0 for step in (self.count, self.push, self.pop, self.transfer)}

    def count(self, client, _):
        key = random.choice(COUNTERS)
        self.counted.append((key, client.once(f"INCR {key}")))

    def push(self, client, number):
        client.once(f"RPUSH {QUEUE} {number}")
        self.pushed.append(number)

    def pop(self, client, _):
        if item := client.once(f"LPOP {QUEUE}"):
            self.popped.append(int(item))

    def balances(self, client):
        return [int(balance or 0) for balance in client.repeat(f"MGET {' '.join(ACCOUNTS)}")]

    def transfer(self, client, number):
        source, target = random.sample(ACCOUNTS, 2)
        client.once(f"DECRBY {source} {number}", f"INCRBY {target} {number}")
        self.transfers += [(source, -number), (target, number)]
        assert number % 4 or sum(self.balances(client)) == 0

    def work(self, cluster, step, stop):
        client = Client(cluster)
        while not stop.wait(0.005):
            step(client, next(Client.tokens))
            self.steps[step] += 1
        client.close()

    def audit(self, client):
        totals = Counter(key for key, _ in self.counted)
        assert sorted(self.counted) == sorted((key, n + 1) for key in totals for n in range(totals[key]))
        assert {key: int(client.repeat(f"GET {key}")) for key in totals} == totals
        assert self.popped + list(map(int, client.repeat(f"LRANGE {QUEUE} 0 -1"))) == self.pushed
        assert self.balances(client) == [sum(n for key, n in self.transfers if key == name) for name in ACCOUNTS]
        client.close()


def prepare(node, options, mib, **data):
    """Creates and fills keyspace `k`, and returns its contents. A busy machine may cause an election meanwhile."""
    assert keyspace(node, f"CREATE k {options}") == "OK"

    def attempt():
        try:
            run(node, "FLUSHDB")
            fill(node, "k", **data)
            add_ballast(node, "k", mib)
            return contents(node)
        except AssertionError as error:
            if "UNCERTAIN" not in str(error):
                raise
            raise ConnectionError(error) from error

    return wait_for(attempt, "the first data", timeout=60)


@contextmanager
def business(cluster, options="", mib=2):
    """Creates keyspace `k`, works in it meanwhile, and audits it. Yields a wait for progress of every workload."""
    node = next(node for node in cluster.nodes if node.running)
    books, stop, before = Books(), threading.Event(), prepare(node, options, mib)

    def progress():
        for step, goal in [(step, count + 5) for step, count in books.steps.items()]:
            wait_for(lambda s=step, g=goal: books.steps[s] >= g or any(t.done() for t in tasks), step.__name__, 90)
        for task in tasks:
            assert not task.done(), task.result()

    # One producer and one consumer, so that the queue's order is known.
    steps = [*books.steps, books.count, books.transfer]
    with ThreadPoolExecutor(len(steps)) as pool:
        tasks = [pool.submit(books.work, cluster, step, stop) for step in steps]
        try:
            progress()
            yield progress
            progress()
        finally:
            stop.set()
    for task in tasks:
        task.result()
    books.audit(Client(cluster))
    cluster.start()
    wait_for_end(cluster.nodes[0])
    wait_for_equal_replicas(cluster.nodes[0])
    assert_holds(cluster.nodes, before)
    wait_for(lambda: cluster.nodes[0]("TXN", "LIST") == [], "every transaction to finish")
    print({step.__name__: count for step, count in books.steps.items()})


def begin(cluster, node, line, phase):
    """Begins a change of `k`, and returns as soon as it has reached the phase, or passed it."""
    logs, before = Logs(cluster.nodes), groups(node, "k")

    def has_begun():
        reply = keyspace(node, line)
        return reply == "OK" or "in progress" in reply or groups(node, "k") != before

    wait_for(has_begun, line)
    if phase != "preparing":
        logs.wait_for(COPYING)
    if phase == "switching":
        with node.connect() as connection:
            while re.search("preparing|copying|catching-up", str(connection("KEYSPACE", "MOVES"))):
                time.sleep(0.001)
    if phase == "switched":
        logs.wait_for(SWITCHING)
        while groups(node, "k") == before:
            time.sleep(0.001)


def choose(cluster, role, count, rng):
    """`count` victims, first the leader of the catalog or of the first partition, which is its reader."""
    if role == "catalog":
        first = cluster.leader("catalog")
    else:
        first = cluster.node(wait_for(lambda: layout(cluster.nodes[0], "k")[0]["leader"], "a leader"))
    return [first, *rng.sample([node for node in cluster.nodes if node is not first], count - 1)]


def change_through(cluster, progress, options, fault, role, phase, rng):
    """A minority fails, and stays away until the others have switched."""
    print(f"{options}: {fault} {role} while {phase}", flush=True)
    victims = cluster.nodes if role == "all" else choose(cluster, role, len(cluster.nodes) // 2, rng)
    node = next((node for node in cluster.nodes if node not in victims), cluster.nodes[0])
    begin(cluster, node, f"ALTER k {options}", phase)
    for victim in victims:
        victim.pause()
    if fault == "kill":
        for victim in victims:
            victim.kill()
    if role == "all":
        cluster.start()
    wait_for(lambda: has_policy(node, "k", options), f"the switch to {options}", timeout=120)
    progress()
    for victim in victims:
        victim.resume()
    cluster.start()
    wait_for_end(node)
    # The next fault may hit the others, so the victims must be replicas again.
    wait_for(lambda: is_whole(node), "the victims to catch up", timeout=60)


def is_whole(node):
    replicas = [fields(replica) for partition in layout(node, "k") for replica in partition["replicas"]]
    return all(replica["lag"] is not None and replica["lag"] < 20 for replica in replicas)


@long
def test_a_tour_of_replications_and_partition_counts(cluster):
    rng, faults = random.Random(SEED), {"PARTITIONS 16": "catalog", "REPLICATION raft": "all"}
    with business(cluster) as progress:
        for options in tour():
            if options in faults:
                change_through(cluster, progress, options, "kill", faults[options], "copying", rng)
            else:
                alter(cluster.nodes[0], "k", options)


def tour_with(cluster, cases):
    """Changes the keyspace once for each case of a fault, a role and a phase, and at least through one tour."""
    rng, minority = random.Random(SEED), len(cluster.nodes) // 2
    changes = itertools.cycle([*tour(minority), "PARTITIONS 1"])
    with business(cluster, f"REPLICAS {len(cluster.nodes)}", mib=8) as progress:
        for _ in range(ROUNDS):
            turns = itertools.cycle(rng.sample(cases, len(cases)))
            for case in itertools.islice(turns, max(len(cases), len(tour()) + 1)):
                change_through(cluster, progress, next(changes), *case, rng)


@long
@pytest.mark.parametrize("role", ["catalog", "reader"])
@pytest.mark.parametrize("fault", ["kill", "pause"])
@pytest.mark.parametrize("size", [3, 5])
def test_a_minority_fails_in_each_phase(make_cluster, size, fault, role):
    tour_with(make_cluster(size, checkpoint_after_bytes=1 << 20), [(fault, role, phase) for phase in PHASES])


@long
def test_all_nodes_are_killed_in_each_phase(make_cluster):
    tour_with(make_cluster(checkpoint_after_bytes=1 << 20), [("kill", "all", phase) for phase in PHASES])


@long
def test_with_the_catalog_in_etcd(make_cluster, tmp_path):
    with Etcd(tmp_path) as etcd:
        cluster = make_cluster(init=["--catalog", etcd.url])
        roles = ["catalog", "reader", "catalog", "all"]
        tour_with(cluster, [("kill", role, phase) for role, phase in zip(roles, PHASES, strict=True)])


@long
def test_a_node_is_down_throughout(cluster):
    with business(cluster, "REPLICAS 3") as progress:
        cluster.leader("catalog").kill()
        progress()
        node = cluster.leader("catalog")
        for options in [*tour(), "PARTITIONING range SPLIT live"]:
            alter(node, "k", options)
            progress()
        for line in ("SPLIT k live-counter4", "MERGE k live", "DROP k KEEP", "CREATE k ADOPT PARTITIONS 2"):
            change(node, line)
            progress()


@long
@pytest.mark.parametrize("phase", PHASES[1:])
@pytest.mark.parametrize(
    "options",
    [
        "REPLICATION leader-follower ACKS 0 DURABILITY everysec PARTITIONS 3",
        "REPLICATION gossip DURABILITY everysec PARTITIONS 3",
    ],
)
def test_a_policy_that_loses_recent_writes_does_not_lose_the_copy(cluster, options, phase):
    node = cluster.nodes[0]
    before = prepare(node, "", 8, for_gossip=True)
    change_through(cluster, lambda: None, options, "kill", "all", phase, None)
    wait_for_equal_replicas(node)
    assert_holds(cluster.nodes, before)


@long
def test_a_large_queue_and_sorted_set_are_written_throughout(make_cluster):
    nodes, size = make_cluster(election_timeout_ms=1000).nodes, 500_000
    assert keyspace(nodes[0], "CREATE k") == "OK"
    for start in range(0, size, 10_000):
        numbers = range(start, start + 10_000)
        run(nodes[0], ("RPUSH", "k:queue", *numbers), ("ZADD", "k:ranks", *(n for n in numbers for _ in "sm")))
    scores, stop = list(range(size)), threading.Event()

    def churn():
        """Returns how often the queue was rotated."""
        with nodes[1].connect() as connection:
            for turn in itertools.count():
                if stop.wait(0.002):
                    return turn
                member, step = random.randrange(size), random.randrange(size)
                scores[member] += step
                commands = ["LPOP k:queue", f"RPUSH k:queue {size + turn}", f"ZINCRBY k:ranks {step} {member}"]
                assert pipeline(connection, commands) == [b"%d" % turn, size, b"%d" % scores[member]]

    with ThreadPoolExecutor(1) as pool:
        task = pool.submit(churn)
        try:
            for options in ("REPLICATION chain PARTITIONS 4", "REPLICATION raft PARTITIONS 1"):
                alter(nodes[0], "k", options)
        finally:
            stop.set()
    turns = task.result()
    queue, ranks = run(nodes[2], "LRANGE k:queue 0 -1", "ZRANGE k:ranks 0 -1 WITHSCORES")
    assert turns > 0 and list(map(int, queue)) == list(range(turns, size + turns))
    assert dict(zip(map(int, ranks[::2]), map(int, ranks[1::2]), strict=True)) == dict(enumerate(scores))
    assert list(map(int, ranks[1::2])) == sorted(scores)
    wait_for_equal_replicas(nodes[0])
