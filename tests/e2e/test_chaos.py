"""Mixed keyspaces on real nodes that are killed, paused and partitioned. Each is judged by its contract."""

import itertools
import json
import os
import random
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from etcd import Etcd
from harness import Error, keypact, wait_for

ROUNDS = int(os.environ.get("KEYPACT_CHAOS_ROUNDS", 1))
# The disk keyspace keeps no value in memory.
SETTINGS = {"checkpoint_after_bytes": 65536, "env": {"KEYPACT_RESIDENT_VALUE_BYTES": "0"}}
SEED = int(os.environ.get("KEYPACT_CHAOS_SEED", 1))
NODE_FAULTS = ["kill", "pause", "isolate", "kill all"]
# These leave every node connected through others, so they last until every node has served every keyspace.
LINK_FAULTS = ["cut links", "one-way links"]


def fields(reply):
    return {name.decode(): value for name, value in zip(reply[::2], reply[1::2], strict=True)}


class Client:
    """Sends each command once, and changes to a random node after an error."""

    def __init__(self, cluster, first=None):
        self.nodes, self.connection = cluster.nodes, first and first.connect()

    def __call__(self, *args):
        """The outcome (ok, fail or unknown) and the reply."""
        try:
            self.connection = self.connection or random.choice(self.nodes).connect()
        except OSError:
            return "fail", None
        try:
            reply = self.connection(*args)
        except ConnectionError:  # A timeout is not caught: every command must get an answer.
            reply = Error("UNCERTAIN")
        if not isinstance(reply, Error):
            return "ok", reply
        assert reply.startswith(("UNCERTAIN", "CLUSTERDOWN", "TRYAGAIN")), (args, reply)
        self.connection.close()
        self.connection = None
        return "unknown" if reply.startswith("UNCERTAIN") else "fail", None


class Workload:
    def __init__(self, name, policy):
        self.name, self.policy = name, policy.split()
        self.numbers, self.outcomes = itertools.count(), {"ok": set(), "fail": set(), "unknown": set()}

    def prepare(self, node):
        """Writes the data that the steps rely on."""

    def run(self, client, stop):
        while not stop.wait(0.01):
            number = next(self.numbers)
            self.outcomes[self.step(client, number)].add(number)


class Linearizable(Workload):
    def __init__(self, *args, value_bytes=100):
        super().__init__(*args)
        self.events, self.keys, self.value_bytes = [], set(), value_bytes

    def step(self, client, number):
        key = f"{self.name}:{number // 100}-{random.randrange(4)}"
        self.keys.add(key)
        op = random.choice(["get", "get", "append", "append", "set"])
        return self.record(client, number, op, key, *([] if op == "get" else [str(number).zfill(self.value_bytes)]))

    def record(self, client, process, op, key, *value):
        written = {"value": value[0]} if value else {}
        self.events.append({"process": process, "type": "invoke", "op": op, "key": key} | written)
        outcome, reply = client(op, key, *value)
        answer = {"value": reply.decode() if isinstance(reply, bytes) else reply}
        self.events.append({"process": process, "type": outcome} | (answer if outcome == "ok" and op != "set" else {}))
        return outcome

    def judge(self, cluster):
        client = Client(cluster)
        for key in self.keys:
            wait_for(lambda key=key: self.record(client, next(self.numbers), "get", key) == "ok", key)
        history = cluster.directory / f"{self.name}.jsonl"
        history.write_text("\n".join(map(json.dumps, self.events)))
        keypact("check", "--model", "kv", history)
        return "linearizable"


class LongCommands(Linearizable):
    """Mixes work that runs on worker threads into a linearizable history. Its size is small enough to leave CPU time."""

    MEMBERS = 5000
    APPEND_SLOWLY = """
        local members = redis.call('ZRANGE', KEYS[2], 0, -1)
        for i = 1, #members, 2 do redis.call('ZSCORE', KEYS[2], members[i]) end
        return redis.call('APPEND', KEYS[1], ARGV[1])"""

    def prepare(self, node):
        scored = [word for i in range(self.MEMBERS) for word in (i, f"m{i}")]
        assert node("ZADD", f"{self.name}:ranks", *scored) == self.MEMBERS

    def step(self, client, number):
        ranks, copy = f"{self.name}:ranks", f"{self.name}:copy"

        def scripted(op, key, *value):
            slow = op == "append" and number % 10 == 0
            return client("EVAL", self.APPEND_SLOWLY, 2, key, ranks, *value) if slow else client(op, key, *value)

        if number % 40 == 1:
            outcome, reply = client("ZUNIONSTORE", copy, 2, ranks, copy, "AGGREGATE", "MAX")
            assert outcome != "ok" or reply == self.MEMBERS
        elif number % 40 == 21:
            outcome, reply = client("ZUNION", 2, ranks, copy)
            assert outcome != "ok" or len(reply) == self.MEMBERS
        return super().step(scripted, number)


class GrowingSet(Workload):
    def step(self, client, number):
        return client("SADD", f"{self.name}:set", number)[0]

    def members(self, node):
        found = set(map(int, node.client().smembers(f"{self.name}:set")))
        assert not found & self.outcomes["fail"], "a write that was refused has taken effect"
        return found


class Asynchronous(GrowingSet):
    def judge(self, cluster):
        node = cluster.nodes[0]
        lost = self.outcomes["ok"] - wait_for(lambda: self.members(node))
        reported = sum(fields(loss)["entries"] for loss in node("KEYSPACE", "LOSSES", self.name))
        assert len(lost) <= reported
        return f"{len(lost)} lost, {reported} reported"


class Convergent(GrowingSet):
    def judge(self, cluster):
        def converged():
            first, *others = map(self.members, cluster.nodes)
            return first >= self.outcomes["ok"] and all(other == first for other in others)

        wait_for(converged, "every replica to hold every acknowledged write")
        return "converged"


def administer(cluster, workloads, stop):
    """Creates and drops keyspaces, and adds and removes replicas. Returns the subcommands that succeeded."""
    succeeded = set()
    for turn, workload in enumerate(itertools.cycle(workloads)):
        for command in (
            ("CREATE", f"scratch{turn}", *workload.policy),
            ("ALTER", workload.name, "REPLICAS", 4 - turn // len(workloads) % 2),
            ("DROP", f"scratch{turn}"),
        ):
            if stop.wait(0.3):
                return succeeded
            try:
                if random.choice(cluster.nodes)("KEYSPACE", *command) == "OK":
                    succeeded.add(command[0])
            except OSError:
                continue


def inject(fault, target, cluster, network, etcd=None):
    if fault == "kill etcd":
        etcd.kill()
        time.sleep(3)
        etcd.start()
    elif fault == "isolate from etcd":
        network.partition([target], [etcd])
        time.sleep(5)
        network.heal()
    elif fault == "kill a core":
        os.kill(random.choice(target.cores()), signal.SIGKILL)
        target.wait_ready()
    elif fault == "pause":
        target.pause()
        time.sleep(3)
        target.resume()
    elif fault == "isolate":
        network.partition([target], [node for node in cluster.nodes if node is not target])
        time.sleep(11)
        network.heal()
    else:
        for node in cluster.nodes if fault == "kill all" else [target]:
            node.kill()
        time.sleep(2)
        cluster.start()


def cut_links(fault, target, cluster, network, rng):
    """Leaves `target` one working link."""
    others = [node for node in cluster.nodes if node is not target]
    for other in rng.sample(others, len(others) - 1):
        directions = [(target, other), (other, target)]
        for source, destination in directions if fault == "cut links" else [rng.choice(directions)]:
            network.drop(f"from {source.host} to {destination.host}")


def wait_for_every_node(cluster, workloads):
    writes = [("SADD", f"{workload.name}:probe", 1) for workload in workloads]
    transaction = ("MSET", *[part for name in ("hashed", "chained", "followed") for part in (f"{name}:across", 1)])
    for node, command in itertools.product(cluster.nodes, [*writes, transaction]):
        wait_for(lambda n=node, c=command: not isinstance(n(*c), Error), f"{command} at {node}")


def wait_for_progress(workloads, tasks):
    for workload, goal in [(workload, len(workload.outcomes["ok"]) + 200) for workload in workloads]:
        for task in tasks:
            assert not task.done(), task.result()
        wait_for(lambda w=workload, goal=goal: len(w.outcomes["ok"]) >= goal, f"{workload.name} to serve")


@pytest.mark.long
def test_every_keyspace_keeps_its_contract(network, make_cluster):
    run(make_cluster(5, network=network, **SETTINGS), network, NODE_FAULTS + LINK_FAULTS)


@pytest.mark.long
@pytest.mark.timeout(600 * ROUNDS)
def test_contracts_hold_on_nine_nodes(network, make_cluster):
    """Each fault hits a voter, and a node that has no vote in the catalog and no replica of `default`."""
    cluster = make_cluster(9, network=network, **SETTINGS)
    voters, others = cluster.nodes[:5], cluster.nodes[5:]
    run(cluster, network, NODE_FAULTS + LINK_FAULTS, target_sets=[voters, others])
    assert [member["node"] for member in voters[0].group("catalog")["members"]] == [node.id for node in voters]
    others[-1].cli("verify")


@pytest.mark.long
@pytest.mark.timeout(600 * ROUNDS)
def test_contracts_hold_on_three_hosts_of_four_cores(network, make_cluster):
    cluster = make_cluster(3, network=network, port=7001, cores=4, **SETTINGS)
    run(cluster, network, [*NODE_FAULTS, *LINK_FAULTS, "kill a core", "kill a core"])


@pytest.mark.long
@pytest.mark.parametrize(
    "faults",
    [
        pytest.param(["kill", "kill etcd"], id="kills"),
        pytest.param([*NODE_FAULTS, *LINK_FAULTS, "kill etcd", "isolate from etcd"], id="all faults"),
    ],
)
def test_contracts_hold_with_the_catalog_in_etcd(network, make_cluster, tmp_path, faults):
    with Etcd(tmp_path, host=network.add(9), prefix=network.enter(9)) as etcd:
        cluster = make_cluster(5, network=network, init=["--catalog", etcd.url], **SETTINGS)
        run(cluster, network, faults, etcd)


def run(cluster, network, faults, etcd=None, target_sets=None):
    """In each round, each fault hits one node of each of `target_sets`, or else one of the cluster."""
    plan = list(itertools.product(faults, target_sets or [cluster.nodes]))
    rng, stop = random.Random(SEED), threading.Event()
    workloads = [
        Linearizable("hashed", "PARTITIONS 4"),
        Linearizable("ranged", "PARTITIONING range SPLITSIZE 16384", value_bytes=400),
        Linearizable("chained", "REPLICATION chain PARTITIONING ring PARTITIONS 3"),
        Linearizable("followed", "REPLICATION leader-follower ACKS 1 PARTITIONS 3"),
        Linearizable("spilled", "PARTITIONS 2 STORAGE disk", value_bytes=400),
        LongCommands("long", rng.choice(["REPLICATION raft", "REPLICATION chain", "REPLICATION leader-follower"])),
        Asynchronous("lossy", "REPLICATION leader-follower ACKS 0"),
        Convergent("gossiped", "REPLICATION gossip"),
    ]
    for workload in workloads:
        assert cluster.nodes[0]("KEYSPACE", "CREATE", workload.name, *workload.policy) == "OK"
        workload.prepare(cluster.nodes[0])
    with ThreadPoolExecutor(3 * len(workloads) + 1) as pool:
        # Every node starts with clients.
        clients = (Client(cluster, first) for first in itertools.cycle(cluster.nodes))
        tasks = [pool.submit(workload.run, next(clients), stop) for workload in 3 * workloads]
        administrator = pool.submit(administer, cluster, workloads, stop)
        try:
            wait_for_progress(workloads, tasks)
            # A split needs seconds of a stable catalog, which the faults may never leave. More splits follow during them.
            wait_for(lambda: fields(cluster.nodes[0]("KEYSPACE", "INFO", "ranged"))["partitions"] > 1, "a split")
            for _ in range(ROUNDS):
                for fault, targets in rng.sample(plan, len(plan)):
                    target = cluster.leader("catalog") if etcd else rng.choice(targets)
                    print(fault, "" if fault.startswith("kill ") else target, flush=True)
                    if fault in LINK_FAULTS:
                        cut_links(fault, target, cluster, network, rng)
                        wait_for_every_node(cluster, workloads)
                        wait_for_progress(workloads, tasks)
                        network.heal()
                    else:
                        inject(fault, target, cluster, network, etcd)
                    wait_for_progress(workloads, tasks)
                    assert all(node.running for node in cluster.nodes)
        finally:
            stop.set()
    for task in tasks:
        task.result()
    for workload in workloads:
        counts = {outcome: len(numbers) for outcome, numbers in workload.outcomes.items()}
        print(workload.name, counts, workload.judge(cluster))
    assert administrator.result() == {"CREATE", "ALTER", "DROP"}
    cluster.nodes[0].cli("verify")
