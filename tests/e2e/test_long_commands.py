"""Long commands cause no failover and stall no other keyspace. The cases are in long_commands.py.

KEYPACT_LONG_ELEMENTS scales the long test down, KEYPACT_LONG_MATCH selects its cases by a regular expression, and
KEYPACT_LONG_REPORT names a file to which it appends one JSON line for each command.
"""

import json
import os
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest
from elections import CALM, no_election, terms, with_both_timeouts
from harness import Error, encode, wait_for
from long_commands import FAMILIES, cases, command_table, load, read_size, row_of

ELEMENTS = int(os.environ.get("KEYPACT_LONG_ELEMENTS", 1_000_000))
# By range for KEYRANGE, and never split.
ONE_RANGE = "PARTITIONING range SPLITSIZE 0 SPLITLOAD 0"
POLICIES = {
    "raft": f"REPLICATION raft {ONE_RANGE}",
    "chain": f"REPLICATION chain {ONE_RANGE}",
    "leader-follower": f"REPLICATION leader-follower {ONE_RANGE}",
    "gossip": "REPLICATION gossip",
}
# One gossip change has at most 16 MiB, at 64 bytes and more for each element.
GOSSIP_ARGUMENTS_MAX = 100_000
# These write their whole result as one change.
GOSSIP_REWRITES = re.compile(r"\w*STORE |COPY |LMOVEM |ZMOVE ")
# Values cannot be restored from a copy of this size, so each case loads them again.
GOSSIP_ELEMENTS_MAX = 250_000
# Gossip serves no long command of these families.
NOT_IN_GOSSIP = {"streams", "geo", "filters", "json", "suggestions"}
SHORT = ("O(1)", "O(log N)", "O(log^2 N)")
UNION = ("ZUNIONSTORE", "week", 2, "monday", "tuesday")


def runs_in_gossip(table, case):
    return row_of(table, case)["gossip"] and not case.before and not case.not_in_gossip


def is_caught_up(node):
    return all(
        group["lag"] == 0 and all(member["seat"] == "voter" for member in group["members"])
        for group in node.status()["groups"]
        if group["name"] != "other"
    )


def info(node):
    return dict(line.split(":", 1) for line in node("INFO", "everything").decode().splitlines() if ":" in line)


def connect(node):
    connection = node.connect(timeout=240)
    assert connection("SELECT", 1) == "OK"
    return connection


class Values:
    """Keeps the values that the current case needs. Each is loaded once, and restored from a copy where possible."""

    def __init__(self, connection, n, can_copy):
        self.connection, self.n, self.can_copy, self.loaded = connection, n, can_copy, set()

    def provide(self, case, later_cases):
        for name in self.loaded - {name for other in [case, *later_cases] for name in other.values}:
            self.call("DEL", name, f"saved-{name}")
            self.loaded.remove(name)
        for name in set(case.values) - self.loaded:
            load(self.connection, name, self.n)
            self.loaded.add(name)
            if self.can_copy and name != "keys":
                assert self.call("COPY", name, f"saved-{name}") == 1

    def restore(self, case):
        self.call("DEL", "new")
        for name in case.values:
            if self.can_copy and name != "keys":
                assert self.call("COPY", f"saved-{name}", name, "REPLACE") == 1
            elif name != "keys" or not self.call("EXISTS", "key:0"):
                self.call("DEL", name)
                self.loaded.remove(name)

    def call(self, *words):
        reply = self.connection(*words)
        assert not isinstance(reply, Error), (words, reply)
        return reply


def run_cases(cluster, replication, n, observe, families=FAMILIES, pattern=""):
    """Runs each case in keyspace `big` through its leader and a follower, inside `observe(case, role)`."""
    table, is_gossip = command_table(), replication == "gossip"
    n = min(n, GOSSIP_ELEMENTS_MAX) if is_gossip else n
    # Every gossip replica has a write before its reply.
    options = POLICIES[replication].split() + (["ACKS", len(cluster.nodes) - 1] if is_gossip else [])
    assert cluster.nodes[0]("KEYSPACE", "CREATE", "big", "DATABASE", 1, *options) == "OK"
    leader = cluster.nodes[0] if is_gossip else cluster.leader("big")
    nodes = [leader, *(node for node in cluster.nodes if node is not leader)]

    def select(n, rewrites):
        return n, [
            case
            for case in (cases(n, families, GOSSIP_ARGUMENTS_MAX) if is_gossip else cases(n, families))
            if re.search(pattern, case.line)
            and (not is_gossip or runs_in_gossip(table, case))
            and rewrites == bool(is_gossip and GOSSIP_REWRITES.match(case.line))
        ]

    passes = [select(min(n, GOSSIP_ARGUMENTS_MAX), rewrites=True), select(n, rewrites=False)]
    if not any(selected for _, selected in passes):
        assert pattern
        pytest.skip(f"no case matches {pattern!r}")
    for elements, selected in passes:
        run_selected(nodes, selected, elements, observe, can_copy=not is_gossip)


def run_selected(nodes, selected, n, observe, can_copy):
    table, wrong = command_table(), []
    with ExitStack() as stack:
        connections = [stack.enter_context(connect(node)) for node in nodes[:2]]
        values = Values(connections[0], n, can_copy)
        for at, case in enumerate(selected):
            for role, connection in zip(["leader", "follower"], connections, strict=False):
                values.provide(case, selected[at + 1 :])
                request = encode(*case.words(connection))
                for line in case.before:
                    assert connection(*line.split()) in ("OK", "QUEUED")
                with observe(case, role):
                    connection.socket.sendall(request)
                    size = read_size(connection)
                if case.expected != size:
                    wrong.append(f"{case.line} through the {role}: expected {case.expected}, got {size}")
                for line in case.after:
                    assert not isinstance(connection(*line.split()), Error)
                row = row_of(table, case)
                if row["write"] or not row["in_partition"]:
                    values.restore(case)
        for name in values.loaded:
            values.call("DEL", name)
    assert not wrong, "\n".join(wrong)


def test_every_command_that_is_not_constant_time_has_a_case():
    table = command_table()
    long = {
        name
        for name, row in table.items()
        if row["depends_on_data"] or (row["in_partition"] and row["complexity"] not in SHORT)
    }
    assert {"zunionstore", "sadd", "copy"} <= long and "get" not in long
    missing = sorted(long - {row_of(table, case)["name"] for case in cases(100)})
    assert not missing, f"add cases for {missing} to long_commands.py"


def test_the_long_test_omits_no_family_that_gossip_serves():
    table = command_table()
    served = {family for family in FAMILIES if any(runs_in_gossip(table, case) for case in cases(100, [family]))}
    assert FAMILIES.keys() - served == NOT_IN_GOSSIP


@pytest.mark.parametrize("replication", ["raft", "gossip"])
def test_the_cases_run_on_small_values(make_cluster, replication):
    run_cases(make_cluster(1), replication, 100, lambda case, role: ExitStack())


@contextmanager
def bystanders(cluster):
    """Writes and reads keyspace `other` through every node. Yields a list that receives the seconds of each pair."""
    stop, latencies = threading.Event(), []

    def run(node):
        key = f"other:{node.id}"
        with node.connect() as connection:
            while not stop.wait(0.01):
                start = time.monotonic()
                # FLUSHALL may come between the two.
                assert (connection("SET", key, 1), connection("GET", key)) in [("OK", b"1"), ("OK", None)]
                latencies.append(time.monotonic() - start)

    assert cluster.nodes[0]("KEYSPACE", "CREATE", "other") == "OK"
    with ThreadPoolExecutor(len(cluster.nodes)) as pool:
        tasks = [pool.submit(run, node) for node in cluster.nodes]
        try:
            yield latencies
        finally:
            stop.set()
            for task in tasks:
                task.result()


@pytest.mark.long(separately=True)
@pytest.mark.timeout(3600)
@pytest.mark.parametrize(
    ("replication", "family"),
    [(name, family) for name in POLICIES for family in FAMILIES if name != "gossip" or family not in NOT_IN_GOSSIP],
)
def test_no_command_causes_a_failover_or_stalls_another_keyspace(cluster, replication, family):
    report, first_terms = [], {}

    @contextmanager
    def observe(case, role):
        if not first_terms:
            wait_for(lambda: all(map(is_caught_up, cluster.nodes)), "all replicas", timeout=120)
            first_terms.update(terms(cluster))
        for node in cluster.nodes:
            assert node("CONFIG", "RESETSTAT") == "OK"
        start, answered = time.monotonic(), len(latencies)
        yield
        seconds, goal = time.monotonic() - start, len(latencies) + len(cluster.nodes)
        # Followers apply a write after its reply.
        wait_for(lambda: all(map(is_caught_up, cluster.nodes)), "all replicas", timeout=120)
        wait_for(lambda: len(latencies) >= goal, "the other keyspace")
        row = {
            "replication": replication,
            "command": case.line,
            "through": role,
            "seconds": round(seconds, 3),
            "other_keyspace_ms": round(1000 * max(latencies[answered:])),
            "longest_turn_cpu_usec": max(int(info(node)["longest_turn_cpu_usec"]) for node in cluster.nodes),
        }
        report.append(row)
        print(*row.values(), sep="\t", flush=True)
        if path := os.environ.get("KEYPACT_LONG_REPORT"):
            with open(path, "a") as file:
                print(json.dumps(row), file=file)
        # The first transaction across partitions adds a group.
        now = terms(cluster)
        assert {group: now[group] for group in first_terms} == first_terms, f"a term changed before or during {row}"

    with bystanders(cluster) as latencies:
        run_cases(cluster, replication, ELEMENTS, observe, [family], os.environ.get("KEYPACT_LONG_MATCH", ""))
    # FLUSHALL is a command of the other keyspace too. The bound allows for this process, which parses large replies.
    assert not [row for row in report if row["other_keyspace_ms"] > 1000 and row["command"] != "FLUSHALL"]


def fill_days(connection, n):
    for day in ("monday", "tuesday"):
        for start in range(0, n, 5000):
            connection("ZADD", day, *[word for i in range(start, start + 5000) for word in (i * 7919 % n, f"{day}{i}")])


@pytest.mark.parametrize(
    ("timeouts", "members"), [(CALM, 100_000), pytest.param({}, 200_000, marks=pytest.mark.long)], ids=["calm", "full"]
)
def test_a_large_union_keeps_the_leader(make_cluster, timeouts, members):
    cluster = make_cluster(**timeouts)
    with cluster.followers()[0].connect(timeout=120) as connection:
        fill_days(connection, members)
        with no_election(cluster):
            assert [connection(*UNION) for _ in range(3)] == [2 * members] * 3
            wait_for(lambda: all(map(is_caught_up, cluster.nodes)), "all replicas")


@with_both_timeouts
def test_a_pipeline_of_short_unions_keeps_the_leader(make_cluster, timeouts):
    cluster = make_cluster(**timeouts)
    with cluster.leader().connect(timeout=120) as connection:
        fill_days(connection, 10_000)
        with no_election(cluster):
            connection.socket.sendall(encode(*UNION) * 100)
            assert [connection.read() for _ in range(100)] == [20_000] * 100
            wait_for(lambda: all(map(is_caught_up, cluster.nodes)), "all replicas")


def test_a_stopped_leader_is_replaced_although_it_runs_a_job(cluster):
    leader, follower = cluster.leader(), cluster.followers()[0]
    with leader.connect() as connection:
        # A read, so that the followers stay idle, and a slow one on a short string.
        assert connection("SET", "text", "ab" * 1500) == "OK"
        connection.socket.sendall(encode("LCS", "text", "text", "LEN") * 1000)
        wait_for(lambda: int(info(leader)["jobs_running"]) > 0, "a job")
        leader.pause()
        wait_for(lambda: follower.group()["leader"] not in (None, leader.id), "another leader", timeout=10)
        assert follower("SET", "after", 1) == "OK"
