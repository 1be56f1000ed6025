"""List-append and bank transactions across keyspaces whose replicas move and split, on nodes that fail."""

import json
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import Error, keypact, wait_for
from test_chaos import ROUNDS, SEED, Workload, administer, inject, wait_for_progress
from test_transactions import create, fields, transact

POLICIES = {
    "ranged": "PARTITIONING range SPLITSIZE 16384",
    "chained": "REPLICATION chain PARTITIONS 2",
    "followed": "REPLICATION leader-follower ACKS 1 PARTITIONS 2",
}
ACCOUNTS = [f"{name}:account{number}" for name in POLICIES for number in range(3)]


def attempt(cluster, *commands):
    """Sends a transaction to a random node. Returns the outcome (ok, fail or unknown) and the reply."""
    try:
        with random.choice(cluster.nodes).connect() as connection:
            reply = transact(connection, *commands)
    except ConnectionRefusedError:
        return "fail", None
    except ConnectionError:  # A timeout is not caught: every transaction must get an answer.
        return "unknown", None
    if not isinstance(reply, Error):
        return "ok", reply
    assert reply.startswith(("UNCERTAIN", "CLUSTERDOWN", "TRYAGAIN")), (commands, reply)
    return "unknown" if reply.startswith("UNCERTAIN") else "fail", None


def commit(cluster, *commands):
    return wait_for(lambda: attempt(cluster, *commands)[1], "a commit", timeout=120)


class ListAppend(Workload):
    def __init__(self):
        super().__init__("list-append", "")
        self.events, self.keys = [], set()

    def step(self, cluster, number):
        keys = [f"{random.choice(list(POLICIES))}:{number // 50}-{random.randrange(3)}" for _ in range(4)]
        self.keys.update(keys)
        choices = [[["append", key, 4 * number + at], ["r", key, None]] for at, key in enumerate(keys)]
        return self.record(cluster, number, [random.choice(pair) for pair in choices])

    def record(self, cluster, process, operations):
        self.events.append({"process": process, "type": "invoke", "op": "txn", "value": operations})
        commands = [f"LRANGE {key} 0 -1" if op == "r" else f"RPUSH {key} {n:0200}" for op, key, n in operations]
        outcome, replies = attempt(cluster, *commands)
        event = {"process": process, "type": outcome}
        if outcome == "ok":
            pairs = zip(operations, replies, strict=True)
            event["value"] = [[op, key, list(map(int, reply)) if op == "r" else n] for (op, key, n), reply in pairs]
        self.events.append(event)
        return outcome

    def judge(self, cluster):
        wait_for(lambda: self.record(cluster, next(self.numbers), [["r", key, None] for key in self.keys]) == "ok")
        history = cluster.directory / "list-append.jsonl"
        history.write_text("\n".join(map(json.dumps, self.events)))
        keypact("check", "--model", "list-append", history)


class Bank(Workload):
    """Each transfer is repeated under its token until it succeeds, so every final balance is known."""

    def __init__(self):
        super().__init__("bank", "")
        self.transfers = []

    def balances(self, cluster):
        return [int(balance or 0) for balance in commit(cluster, ("MGET", *ACCOUNTS))[0]]

    def step(self, cluster, number):
        if number % 4 == 0:
            assert sum(self.balances(cluster)) == 0
        else:
            source, target = random.sample(ACCOUNTS, 2)
            commit(cluster, f"ONCE t{number}", f"DECRBY {source} {number}", f"INCRBY {target} {number}")
            self.transfers += [(source, -number), (target, number)]
        return "ok"

    def judge(self, cluster):
        assert self.balances(cluster) == [sum(n for key, n in self.transfers if key == name) for name in ACCOUNTS]


@pytest.mark.long
@pytest.mark.parametrize("size", [5, 9])
def test_transactions_stay_strictly_serializable(network, make_cluster, size):
    cluster = make_cluster(size, network=network, checkpoint_after_bytes=65536)
    rng, stop, workloads = random.Random(SEED), threading.Event(), [ListAppend(), Bank()]
    create(cluster.nodes[0], **POLICIES)
    with ThreadPoolExecutor(9) as pool:
        tasks = [pool.submit(workload.run, cluster, stop) for workload in 4 * workloads]
        administrator = pool.submit(administer, cluster, [Workload(*item) for item in POLICIES.items()], stop)
        try:
            wait_for_progress(workloads, tasks)
            # A split needs seconds of a stable catalog, which the faults may never leave.
            wait_for(lambda: fields(cluster.nodes[0]("KEYSPACE", "INFO", "ranged"))["partitions"] > 1, "a split")
            for _ in range(ROUNDS):
                for fault in rng.sample(["kill", "pause", "isolate", "kill all"], 4):
                    inject(fault, rng.choice(cluster.nodes), cluster, network)
                    wait_for_progress(workloads, tasks)
        finally:
            stop.set()
    for task in tasks:
        task.result()
    for workload in workloads:
        print(workload.name, {outcome: len(numbers) for outcome, numbers in workload.outcomes.items()})
        workload.judge(cluster)
    assert "ALTER" in administrator.result()
    assert fields(cluster.nodes[0]("KEYSPACE", "INFO", "ranged"))["partitions"] > 1, "no split happened"
    wait_for(lambda: cluster.nodes[0]("TXN", "LIST") == [], "every transaction to finish")
    cluster.nodes[0].cli("verify")


def test_a_hundred_calls_of_one_token_take_effect_once_through_a_kill(cluster):
    create(cluster.nodes[0], other="")
    for turn, victim in enumerate(cluster.nodes, 1):
        with ThreadPoolExecutor(100) as pool:
            calls = []
            for number in range(100):
                calls.append(pool.submit(commit, cluster, f"ONCE t{turn}", "INCR n", "INCR other:n"))
                if number == 5:
                    victim.kill()
        assert [call.result() for call in calls] == [["OK", turn, turn]] * 100
        cluster.start()
    assert commit(cluster, "MGET n other:n") == [[b"3", b"3"]]
