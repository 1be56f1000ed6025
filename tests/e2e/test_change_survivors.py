"""What clients and operators rely on while a keyspace changes: transactions, blocked clients, caches, backups and tools."""

import itertools
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest
from changing import (
    COPYING,
    SWITCHING,
    Logs,
    add_ballast,
    change,
    fields,
    groups,
    keyspace,
    pipeline,
    run,
    wait_for_end,
)
from conftest import cluster_factory
from elections import CALM
from harness import Error, keypact, wait_for
from test_tracking import Client

FORMAT = "keypact-backup-1"
CACHE = "REPLICATION leader-follower ACKS 0 ATOMICITY partition"
NAMES = (f"k{n}" for n in itertools.count())
long = pytest.mark.long


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with cluster_factory(tmp_path_factory) as make:
        yield make(**CALM).nodes


@pytest.fixture
def name(nodes):
    """The name of a keyspace that does not exist yet."""
    name = next(NAMES)
    yield name
    wait_for_end(nodes[0])
    keyspace(nodes[0], f"DROP {name}")


def create(node, name, options=""):
    assert keyspace(node, f"CREATE {name} {options}") == "OK"


def spread(name):
    """Keys in several partitions of any layout that the tests use."""
    return [f"{name}:{letter}" for letter in "adgknrvz"]


def tour(node, name):
    """One change of each kind. The keyspace does not exist before or afterwards."""
    yield change(node, f"CREATE {name} ADOPT PARTITIONS 3")
    yield change(node, f"ALTER {name} REPLICATION chain PARTITIONING range")
    yield change(node, f"SPLIT {name} m")
    yield change(node, f"MERGE {name} m")
    yield change(node, f"DROP {name} KEEP")


@contextmanager
def clients(nodes, *steps):
    """Repeats each `step(connection, number)` at each node. Yields a function that waits for further calls of all."""
    stop, numbers = threading.Event(), itertools.count()
    pairs = list(itertools.product(nodes, steps))
    calls = [0] * len(pairs)

    def work(index, node, step):
        with node.connect() as connection:
            while not stop.wait(0.002):
                step(connection, next(numbers))
                calls[index] += 1

    def advance():
        for index, (task, goal) in enumerate(zip(tasks, [count + 2 for count in calls], strict=True)):
            wait_for(lambda index=index, task=task, goal=goal: task.done() or calls[index] >= goal, "the clients")
            assert not task.done(), task.result()

    with ThreadPoolExecutor(len(pairs)) as pool:
        tasks = [pool.submit(work, index, *pair) for index, pair in enumerate(pairs)]
        try:
            advance()
            yield advance
            advance()
        finally:
            stop.set()
    for task in tasks:
        task.result()


def transact(connection, *commands):
    """The reply to EXEC. No command may fail."""
    reply = pipeline(connection, ["MULTI", *commands, "EXEC"])[-1]
    assert not any(isinstance(each, Error) for each in reply or []), reply
    return reply


def transfer(accounts):
    def step(connection, n):
        source, target = accounts[n % len(accounts)], accounts[n // len(accounts) % len(accounts)]
        assert transact(connection, f"DECRBY {source} {n}", f"INCRBY {target} {n}")

    return step


def total(connection, accounts):
    return sum(int(value or 0) for value in pipeline(connection, [("MGET", *accounts)])[0])


def test_transactions_and_multi_key_commands_are_planned_again(nodes, name):
    accounts, counter, commits = [*spread(name), f"outside-{name}"], f"{name}:count", []

    def audit(connection, _):
        assert total(connection, accounts) == 0

    def watch(connection, n):
        value = pipeline(connection, [f"WATCH {counter}", f"GET {counter}"])[1]
        transact(connection, *[f"SET {counter} {int(value or 0) + 1}"] * (n % 2)) and commits.append(n)

    def script(connection, n):
        call = ("EVAL", "return redis.call('INCR', KEYS[1])", 1, f"{name}:s{n}")
        assert transact(connection, call, f"DEL {name}:s{n}", f"EXISTS {name}:{n}", "DBSIZE")[:3] == [1, 1, 0]

    with clients(nodes, transfer(accounts), audit, watch, script) as advance:
        for _ in tour(nodes[0], name):
            advance()
    assert nodes[1]("GET", counter) == b"%d" % len(commits)


@pytest.mark.parametrize("replication", [CACHE, pytest.param("REPLICATION gossip ATOMICITY partition", marks=long)])
def test_shares_without_locks_are_applied_once(nodes, name, replication):
    create(nodes[0], name, f"{replication} PARTITIONS 2")
    keys, commits = [*spread(name), f"outside-{name}"], []

    def step(connection, n):
        assert len(transact(connection, *(f"INCR {key}" for key in keys))) == len(keys)
        commits.append(n)
        pairs = [word for key in keys for word in (f"{key}-m", n)]
        assert connection("MSET", *pairs) == "OK"

    with clients(nodes, step, step):
        change(nodes[0], f"ALTER {name} PARTITIONS 5")
    wait_for(lambda: nodes[2]("MGET", *keys) == [b"%d" % len(commits)] * len(keys), "equal counts")


def test_a_token_is_found_under_any_partitioning(nodes, name):
    create(nodes[0], name, f"{CACHE} PARTITIONS 2")
    increments = [f"INCR {key}" for key in spread(name)]
    with nodes[1].connect() as c:
        for count, partitions in enumerate((1, 5), 1):
            assert transact(c, f"ONCE {name}-{count}", *increments) == ["OK", *[count] * 8]
            change(nodes[0], f"ALTER {name} PARTITIONS {partitions}")
            for earlier in range(1, count + 1):
                assert transact(c, f"ONCE {name}-{earlier}", *increments) == ["OK", *[earlier] * 8]
        assert c("MGET", *spread(name)) == [b"2"] * 8


def test_listings_waits_and_session_tokens_span_a_switch(nodes, name):
    keys = {f"{name}:{letter}{n}".encode() for letter in "az" for n in range(40)}
    run(nodes[0], *(("SET", key, 1) for key in keys))
    size = nodes[0]("DBSIZE") + 1

    def listing(connection, _):
        listed, count = pipeline(connection, [f"KEYS {name}:[az]*", "DBSIZE"])
        assert (sorted(listed), count) == (sorted(keys), size)
        cursor, found = 0, set()
        while cursor != b"0":
            cursor, page = pipeline(connection, [f"SCAN {int(cursor)} COUNT 30"])[0]
            found.update(page)
        assert found >= keys

    def session(connection, n):
        commands = [f"INCR {name}:n", "WAIT 2 20000", "WAITAOF 1 1 20000", "SESSION GET"]
        written, copies, disks, token = pipeline(connection, commands)
        assert copies == 2 and min(disks) >= 1, (copies, disks)
        with nodes[n % 3].connect() as other:
            assert int(pipeline(other, [("SESSION", "SET", token), "READONLY", f"GET {name}:n"])[2]) >= written

    assert nodes[0]("SET", f"{name}:n", 0) == "OK"
    with clients(nodes, listing, session) as advance:
        for _ in tour(nodes[0], name):
            advance()


def test_wait_counts_the_replicas_that_have_replaced_the_written_ones(nodes, name):
    create(nodes[0], name)
    with nodes[0].connect() as c:
        assert pipeline(c, [f"SET {name}:k v", "WAIT 2 0"]) == ["OK", 2]
        change(nodes[0], f"ALTER {name} PARTITIONS 2 REPLICAS 2")
        assert c("WAIT", 1, 0) == 1
        assert c("WAIT", 2, 50) == 1


def blocked_clients(node):
    return int(node("INFO", "clients").split(b"blocked_clients:")[1].split()[0])


def test_blocked_clients_follow_their_keys(nodes, name):
    assert nodes[0]("XGROUP", "CREATE", f"{name}:x", "g", "$", "MKSTREAM") == "OK"
    commands = [f"BLPOP {name}:q 0", f"XREADGROUP GROUP g c COUNT 1 BLOCK 0 STREAMS {name}:x >"]
    with ExitStack() as cleanup:
        waiters = [[cleanup.enter_context(node.connect()) for node in nodes] for _ in commands]

        def block():
            for command, connections in zip(commands, waiters, strict=True):
                for connection in connections:
                    connection.send(*command.split())
            wait_for(lambda: [blocked_clients(node) for node in nodes] == [2] * 3, "blocked clients")

        block()
        for _ in tour(nodes[0], name):
            ids = run(nodes[1], f"RPUSH {name}:q a b c", *[f"XADD {name}:x * f v"] * 3)[1:]
            assert sorted(waiter.read()[1] for waiter in waiters[0]) == [b"a", b"b", b"c"]
            assert {waiter.read()[0][1][0][0] for waiter in waiters[1]} == set(ids)
            block()


def test_gossip_keeps_the_blocked_clients_of_lists_and_refuses_those_of_streams(nodes, name):
    create(nodes[0], name)
    with nodes[1].connect() as waiter, nodes[1].connect() as reader:
        waiter.send("BLPOP", f"{name}:q", 0)
        reader.send("XREAD", "BLOCK", 0, "STREAMS", f"{name}:x", "$")
        wait_for(lambda: blocked_clients(nodes[1]) == 2, "two blocked clients")
        change(nodes[0], f"ALTER {name} REPLICATION gossip")
        assert reader.read().startswith("UNSUPPORTED")
        run(nodes[0], f"RPUSH {name}:q job")
        assert waiter.read()[1] == b"job"


def test_caches_and_subscribers_hear_of_changes_and_not_of_copies(nodes, name):
    key, address = f"{name}:z", (nodes[1].host, nodes[1].port)
    run(nodes[0], f"SET {name}:still v", f"SET {key} v", "CONFIG SET notify-keyspace-events KA")
    with Client(address, "ON") as cache, Client(address, "ON", "BCAST") as every, nodes[2].connect() as subscriber:
        assert subscriber("PSUBSCRIBE", f"__keyspace@0__:{name}:*")[2] == 1
        cache.cache(key)
        for _ in tour(nodes[0], name):
            cache.wait_for_invalidation(key)
            cache.cache(key)
            assert nodes[0]("SET", key, "v", "PX", 1) == "OK"
            cache.wait_for_invalidation(key)
            events = [subscriber.read()[2:] for _ in range(3)]
            assert events == [[f"__keyspace@0__:{key}".encode(), event] for event in (b"set", b"expire", b"expired")]
            cache.cache(key)
        assert f"{name}:still" not in every.invalidated()
    run(nodes[0], ("CONFIG", "SET", "notify-keyspace-events", ""))


def test_an_open_backup_outlasts_the_switch(nodes, name):
    values = [f"value-of-{name}-{n:04}".encode() for n in range(300)]
    run(nodes[0], *(("SET", f"{name}:{n}", value) for n, value in enumerate(values)))
    for line in (f"CREATE {name} ADOPT PARTITIONS 2", f"ALTER {name} PARTITIONS 3"):
        with nodes[1].connect() as c:
            pipeline(c, [f"BACKUP BEGIN {FORMAT}"])
            before = groups(nodes[0], name)
            assert keyspace(nodes[0], line) == "OK"
            wait_for(lambda before=before: groups(nodes[0], name) != before, "the switch")
            stream = b"".join(page[1] for page in iter(lambda c=c: pipeline(c, ["BACKUP READ"])[0], None))
        assert [stream.count(value) for value in values] == [1] * len(values)
        wait_for_end(nodes[0])


@long
def test_backups_during_changes_are_whole(cluster, node, tmp_path):
    nodes, accounts, saved = cluster.nodes, [*spread("bank"), "outside"], []
    run(nodes[0], *(f"SET {key} 0" for key in accounts), *(f"SET bank:{n} v" for n in range(500)))

    def back_up(_, n):
        target = tmp_path / str(n)
        assert json.loads(nodes[n % 3].cli("backup", target, "--json").stdout)["keys"] == 509
        saved.append(target)

    with clients(nodes, transfer(accounts)), clients(nodes[:1], back_up):
        list(tour(nodes[0], "bank"))
    for backup in saved[:: len(saved) // 8 + 1]:
        node.cli("restore", backup)
        with node.connect() as c:
            assert (total(c, accounts), c("DBSIZE")) == (0, 509)
        assert node("FLUSHALL") == "OK"


@long
def test_a_restore_is_refused_during_a_change(cluster):
    first, _, last = cluster.nodes
    create(first, "g", "REPLICATION gossip")
    add_ballast(first, "g", 16)
    assert keyspace(first, "ALTER g REPLICATION raft") == "OK"
    last.pause()
    assert fields(first("BACKUP", "INFO"))["changing"] == 1
    assert "being changed" in first("BACKUP", "RESTORE", FORMAT)
    last.resume()
    wait_for_end(first)
    assert fields(first("BACKUP", "INFO"))["changing"] == 0


@long
@pytest.mark.parametrize("event", [COPYING, SWITCHING])
@pytest.mark.parametrize("line", ["ALTER default PARTITIONS 3", "CREATE bank ADOPT PARTITIONS 2"])
def test_recovery_finds_every_key_in_any_phase(cluster, line, event):
    survivor = cluster.nodes[0]
    run(survivor, *(f"SET bank:{n} v" for n in range(200)), "SET outside v")
    add_ballast(survivor, "bank", 2)
    survivor.cli("verify")
    logs = Logs(cluster.nodes)
    with survivor.connect() as c:
        c.send("KEYSPACE", *line.split())
        logs.wait_for(event)
        for node in cluster.nodes:
            node.kill()
    keypact("recover", "--yes", "--force", "--config", survivor.config)
    assert survivor.start().wait_ready()("DBSIZE") == 233


@long
def test_databases_are_swapped_during_a_change(nodes):
    for database in (3, 4):
        run(nodes[0], *(f"SET {n} {database}" for n in range(100)), database=database)
    name = next(row["name"].decode() for row in map(fields, keyspace(nodes[0], "LIST")) if row["database"] == 3)

    def read(connection, _):
        values = pipeline(connection, ["SELECT 3", ("MGET", *range(100))])[1]
        assert set(values) in ({b"3"}, {b"4"})

    def swap(connection, _):
        assert connection("SWAPDB", 3, 4) == "OK"

    with clients(nodes, read), clients(nodes[:1], swap):
        for partitions in (4, 1):
            change(nodes[0], f"ALTER {name} PARTITIONS {partitions}")


@long
def test_tools_work_once_the_first_group_of_default_is_gone(cluster):
    first, second, third = cluster.nodes
    assert first("SET", "k", "v") == "OK"

    def is_available(connection, _):
        status = json.loads(connection("KEYPACT", "STATUS"))
        assert not status["not_ready"] and status["keys"] <= 1
        assert len(pipeline(connection, ["CLUSTER SLOTS"])[0]) in (1, 2)

    with clients(cluster.nodes, is_available), clients([first], lambda *_: first.cli("status")):
        change(first, "ALTER default PARTITIONS 2")
        change(first, "ALTER default PARTITIONS 1")
    first.wait_healthy()
    for node in (second, third):
        node.lead()
        assert cluster.leader() is node
        address = [node.host.encode(), b"%d" % node.port]
        wait_for(lambda a=address: first("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster") == a, "the primary")
    for node in cluster.nodes:
        node.kill()
    assert cluster.start().nodes[2]("GET", "k") == b"v"
    first.cli("verify")


@long
def test_the_sentinel_primary_outlasts_a_change_of_default(cluster):
    first = cluster.nodes[0]

    def wait_for_primary(primary):
        question, address = ("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster"), [primary.host, str(primary.port)]
        for node in cluster.nodes:
            wait_for(lambda node=node: node(*question) == [part.encode() for part in address], "the primary")

    for primary in cluster.nodes:
        primary.lead()
        wait_for_primary(primary)
        for partitions in (2, 1):
            change(first, f"ALTER default PARTITIONS {partitions}")
            wait_for_primary(primary)


@long
def test_a_node_is_drained_and_removed_during_a_change(make_cluster):
    cluster = make_cluster(4)
    first, leaving = cluster.nodes[0], cluster.nodes[3]
    create(first, "k", "PARTITIONS 2")
    add_ballast(first, "k", 16)
    with clients([first], transfer(spread("k"))):
        assert keyspace(first, "ALTER k PARTITIONS 4") == "OK"
        first.cli("node", "drain", leaving.id)
        first.cli("node", "remove", leaving.id)
        leaving.kill()
        wait_for(lambda: len(groups(first, "k")) == 4, "the switch")
        wait_for_end(first)
    with first.connect() as c:
        assert (total(c, spread("k")), len(c("KEYS", "k:ballast*"))) == (0, 256)
    first.wait_healthy()
