"""Every kind of online change keeps all values and deadlines, and its clients see no error."""

import itertools
import threading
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
    policy,
    run,
    starts,
    wait_for_end,
    wait_for_equal_replicas,
    writers,
)
from conftest import cluster_factory
from elections import CALM
from harness import Error, wait_for

long = pytest.mark.long
REPLICATIONS = ["raft", "chain", "leader-follower", "gossip"]
NAMES = (f"k{n}-" for n in itertools.count())


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory):
    """The writers tolerate no error, so a busy machine must cause no election."""
    with cluster_factory(tmp_path_factory) as make:
        yield make(**CALM)


@pytest.fixture
def nodes(shared_cluster):
    """The shared nodes, which are left without the test's keyspaces and keys."""
    yield shared_cluster.nodes
    node = shared_cluster.nodes[0]
    for row in map(fields, keyspace(node, "LIST")):
        if row["name"] != b"default":
            assert node("KEYSPACE", "DROP", row["name"]) == "OK"
    assert node("FLUSHALL") == "OK"


def create(node, options="", **data):
    name = next(NAMES)
    assert keyspace(node, f"CREATE {name} {options}") == "OK"
    fill(node, name, **data)
    return name


@contextmanager
def unharmed(nodes, *prefixes, database=0):
    """Writes under the prefixes meanwhile. All other keys of the database must stay as they are."""
    before = contents(nodes[0], database=database)
    assert before
    wait_for(lambda: all(contents(node, database=database) == before for node in nodes[1:]), "gossip to spread")
    with writers(nodes, *prefixes, database=database):
        yield
    assert_holds(nodes, before, database=database)
    wait_for_equal_replicas(nodes[0])


def test_every_logged_replication_and_partitioning(nodes):
    name = create(nodes[0])
    with unharmed(nodes, name):
        alter(nodes[0], name, "REPLICATION chain PARTITIONS 4")
        alter(nodes[1], name, "REPLICATION leader-follower PARTITIONING range SPLIT m")
        alter(nodes[2], name, "REPLICATION raft PARTITIONING ring PARTITIONS 3")


def test_a_copy_yields_to_clients_and_its_allowance_recovers(make_cluster):
    # On the shared nodes, the copy could inherit the unlimited allowance of the previous test's work.
    nodes = make_cluster(**CALM).nodes

    def metric(name):
        lines = (line for node in nodes for line in node.http("/metrics")[1].splitlines())
        return [int(line.split()[1]) for line in lines if line.startswith(f"keypact_background_{name} ")]

    name = create(nodes[0])
    add_ballast(nodes[0], name, 4)
    before = sum(metric("pauses_total"))
    with writers(nodes[:1], name):
        alter(nodes[1], name, "PARTITIONS 2")
    assert sum(metric("pauses_total")) > before
    wait_for(lambda: metric("allowance_percent") == [100] * len(nodes), "the end of the limit")


def test_into_gossip_and_back(nodes):
    name = create(nodes[0], for_gossip=True)
    with unharmed(nodes, name):
        alter(nodes[1], name, "REPLICATION gossip PARTITIONS 2")
        alter(nodes[2], name, "REPLICATION raft PARTITIONS 1")


@long
@pytest.mark.parametrize(("old", "new"), list(itertools.product(REPLICATIONS, repeat=2)))
def test_each_pair_of_replications(nodes, old, new):
    name = create(nodes[0], f"REPLICATION {old} PARTITIONS 2", for_gossip="gossip" in (old, new))
    with unharmed(nodes, name):
        alter(nodes[1], name, f"REPLICATION {new} PARTITIONS {3 if old == new else 2}")


@long
@pytest.mark.parametrize("replication", REPLICATIONS)
def test_from_1_to_16_to_3_partitions(nodes, replication):
    name = create(nodes[0], f"REPLICATION {replication}", for_gossip=replication == "gossip")
    with unharmed(nodes, name):
        for count in (16, 3):
            alter(nodes[count % 3], name, f"PARTITIONS {count}")
            assert all(row["keys"] for row in layout(nodes[0], name))


@long
@pytest.mark.parametrize("replication", ["raft", "chain", "leader-follower", "leader-follower ACKS 0"])
def test_partitionings_orders_and_boundaries(nodes, replication):
    node, name = nodes[0], create(nodes[0], f"REPLICATION {replication}")

    def numbers():
        keys = [key.split(b":", 1)[1] for key in node("KEYRANGE", name, "-", "+", "COUNT", 10_000)]
        return [key for key in keys if key.isdigit()]

    with unharmed(nodes, name):
        alter(node, name, "PARTITIONING ring PARTITIONS 5")
        alter(node, name, "PARTITIONING range SPLIT g SPLIT t")
        assert starts(node, name) == [None, f"{name}:g".encode(), f"{name}:t".encode()]
        assert numbers() == sorted(b"%d" % n for n in range(0, 100, 3))
        alter(node, name, "ORDER integer SPLIT 10 SPLIT 60")
        assert starts(node, name) == [None, 10, 60]
        change(node, f"ALTER {name} SPLIT 40")
        assert starts(node, name) == [None, 40]
        assert numbers() == [b"%d" % n for n in range(0, 100, 3)]
        alter(node, name, "PARTITIONING hash PARTITIONS 2")


@long
@pytest.mark.parametrize("replication", ["leader-follower", "leader-follower ACKS 0", "gossip"])
def test_durabilities(nodes, replication):
    name = create(nodes[0], f"REPLICATION {replication}", for_gossip=replication == "gossip")
    with unharmed(nodes, name):
        for durability in ("everysec", "none", "always", "none"):
            alter(nodes[1], name, f"DURABILITY {durability}")
        alter(nodes[2], name, "REPLICATION raft")
    assert has_policy(nodes[0], name, "DURABILITY always")


@long
def test_a_numbered_database(nodes):
    fill(nodes[0], "p", database=3)
    fill(nodes[0], "p")
    other = contents(nodes[0])
    with unharmed(nodes, "p", database=3):
        alter(nodes[1], "db3", "REPLICATION chain PARTITIONS 4")
        alter(nodes[2], "db3", "PARTITIONING range SPLIT p:m")
    assert_holds(nodes, other)


@long
def test_default_beside_other_keyspaces(make_cluster):
    cluster = make_cluster(**CALM)
    nodes = cluster.nodes
    name = create(nodes[0], "REPLICATION chain")
    fill(nodes[0], "plain")
    with unharmed(nodes, "plain", name):
        alter(nodes[0], "default", "PARTITIONS 16")
        assert len(nodes[0]("CLUSTER", "SLOTS")) == 16
        alter(nodes[1], "default", "REPLICATION leader-follower PARTITIONING range SPLIT plain:m")
        alter(nodes[2], "default", "REPLICATION raft PARTITIONING hash PARTITIONS 1")
    before = contents(nodes[0])
    for node in nodes:
        node.kill()
    assert_holds(cluster.start().nodes, before)
    assert "already exist" in keyspace(nodes[0], "CREATE plain")


@contextmanager
def listing(node):
    """Meanwhile, KEYS must list each key exactly once, although two keyspaces may hold it."""

    def keys():
        return sorted(key for key in run(node, "KEYS *")[0] if b"live" not in key)

    def repeat():
        while not stop.wait(0.002):
            assert keys() == expected

    stop, expected = threading.Event(), keys()
    with ThreadPoolExecutor(1) as pool:
        task = pool.submit(repeat)
        try:
            yield
        finally:
            stop.set()
    task.result()


def adopt_and_return(nodes, options, *, rounds=1, **data):
    node, name = nodes[0], next(NAMES)
    # The last prefix begins like the adopted one.
    for prefix in (name, "plain", f"{name}x"):
        fill(node, prefix, **data)
    assert "already exist" in keyspace(node, f"CREATE {name}")
    with unharmed(nodes, name, "plain"):
        for _ in range(rounds):
            with listing(nodes[0]):
                change(nodes[1], f"CREATE {name} ADOPT {options}")
            assert has_policy(nodes[1], name, options)
            assert fields(keyspace(nodes[1], f"INFO {name}"))["keys"] >= len(contents(nodes[1], f"{name}:"))
            change(nodes[2], f"DROP {name} KEEP")
            assert policy(nodes[2], name) is None
    assert node("DBSIZE") == len(node("KEYS", "*"))
    return name


def test_a_prefix_is_adopted_and_returned(nodes):
    name = adopt_and_return(nodes, "REPLICATION chain PARTITIONS 2")
    # No copy of the adopted keys stays in `default`.
    others = contents(nodes[0], "plain") | contents(nodes[0], f"{name}x")
    change(nodes[0], f"CREATE {name} ADOPT")
    change(nodes[0], f"DROP {name}")
    assert_holds(nodes[:1], others)


@long
@pytest.mark.parametrize(
    ("default", "options"),
    [
        ("PARTITIONS 1", "REPLICATION gossip PARTITIONS 2"),
        ("PARTITIONS 4", "PARTITIONING range SPLIT m"),
        ("PARTITIONING range SPLIT l", "REPLICATION leader-follower ACKS 0"),
        ("REPLICATION chain PARTITIONS 2", "REPLICATION raft"),
        ("REPLICATION leader-follower", "REPLICATION raft PARTITIONS 3"),
        ("REPLICATION leader-follower ACKS 0 DURABILITY everysec", "REPLICATION chain"),
        ("REPLICATION gossip", "REPLICATION raft"),
        ("REPLICATION gossip PARTITIONS 3", "REPLICATION gossip PARTITIONS 2"),
    ],
)
def test_adoption_from_any_default(make_cluster, default, options):
    nodes = make_cluster(default_keyspace=default, **CALM).nodes
    name = adopt_and_return(nodes, options, rounds=2, for_gossip="gossip" in default + options)
    change(nodes[0], f"CREATE {name} ADOPT {options}")
    change(nodes[0], f"DROP {name}")
    for node in nodes:
        wait_for(lambda node=node: node("KEYS", f"{name}:*") == [], "no key to be left in default")


@pytest.mark.parametrize(
    "replication",
    ["raft", *(pytest.param(other, marks=long) for other in ("chain", "leader-follower ACKS 0 DURABILITY everysec"))],
)
def test_splits_and_merges_by_hand(nodes, replication):
    node, name = nodes[1], create(nodes[0], f"REPLICATION {replication} PARTITIONING range SPLIT t")
    with unharmed(nodes, name):
        change(node, f"SPLIT {name} g")
        change(node, f"MERGE {name} t")
        assert starts(node, name) == [None, f"{name}:g".encode()]
        change(node, f"MERGE {name}")
        assert starts(node, name) == [None]
    assert "only one partition" in keyspace(node, f"MERGE {name}")


@long
def test_only_automatic_boundaries_are_merged_automatically(nodes):
    node, name = nodes[0], create(nodes[0], "PARTITIONING range SPLIT g SPLITSIZE 0")
    change(node, f"SPLIT {name} t")
    chosen, before = starts(node, name), contents(node)
    add_ballast(node, name, 4)
    assert keyspace(node, f"ALTER {name} SPLITSIZE 2mb") == "OK"
    wait_for(lambda: len(starts(node, name)) >= len(chosen) + 2, "automatic splits", timeout=60)
    run(node, *(("DEL", key) for key in node("KEYS", f"{name}:ballast*")))
    assert keyspace(node, f"ALTER {name} SPLITSIZE 64mb") == "OK"
    with writers(nodes[:1], name):
        wait_for(lambda: len(starts(node, name)) <= len(chosen), "automatic merges", timeout=120)
    # By now the other partitions have been small and idle for longer than those that merged.
    wait_for_end(node)
    assert starts(node, name) == chosen
    assert_holds(nodes, before)


@pytest.mark.parametrize("begin", ["ALTER {} PARTITIONS 4", pytest.param("ALTER {} REPLICATION chain", marks=long)])
def test_a_cancelled_change_leaves_everything_as_it_was(nodes, begin):
    node, name = nodes[0], create(nodes[0])
    add_ballast(node, name, 8)
    old_groups, old_policy = groups(node, name), policy(node, name)
    with unharmed(nodes, name), node.connect() as c:
        assert pipeline(c, [f"KEYSPACE {begin.format(name)}", f"KEYSPACE ALTER {name} CANCEL"]) == ["OK", "OK"]
        wait_for_end(node)
    assert groups(node, name) == old_groups
    new_policy = policy(node, name)
    cancellation = {"cancelled": b"an operator cancelled it", "cancelled_id": new_policy["cancelled_id"]}
    assert new_policy == old_policy | cancellation and isinstance(new_policy["cancelled_id"], int)
    assert "no change" in keyspace(node, f"ALTER {name} CANCEL")
    for each in nodes:
        wait_for(lambda each=each: sum(name in group["name"] for group in each.status()["groups"]) == 1, "no targets")


UNFIT_FOR_GOSSIP = ["XADD {} * f v", "HSETEX {} EX 5000 FIELDS 1 f v"]


def test_gossip_is_refused_with_the_name_of_a_key_that_it_cannot_hold(nodes):
    node, name = nodes[0], create(nodes[0], "PARTITIONS 2", for_gossip=True)
    for write in UNFIT_FOR_GOSSIP:
        run(node, f"DEL {name}:unfit", write.format(f"{name}:unfit"))
        reply = keyspace(nodes[1], f"ALTER {name} REPLICATION gossip")
        assert isinstance(reply, Error) and f"{name}:unfit" in reply, (write, reply)
    run(node, "XADD jobs:unfit * f v")
    assert "jobs:unfit" in keyspace(node, "CREATE jobs ADOPT REPLICATION gossip")
    assert has_policy(node, name, "REPLICATION raft") and policy(node, "jobs") is None
    assert run(node, "XLEN jobs:unfit", f"HLEN {name}:unfit") == [1, 1]


@long
@pytest.mark.parametrize("write", UNFIT_FOR_GOSSIP)
def test_a_key_that_gossip_cannot_hold_cancels_a_running_copy(nodes, write):
    node, name = nodes[0], create(nodes[0], for_gossip=True)
    add_ballast(node, name, 64)
    logs = Logs(nodes)
    with writers(nodes, name):
        assert keyspace(node, f"ALTER {name} REPLICATION gossip") == "OK"
        logs.wait_for(COPYING)
        run(node, write.format(f"{name}:unfit"))
        wait_for_end(node)
    assert has_policy(node, name, "REPLICATION raft") and node("EXISTS", f"{name}:unfit") == 1
    assert any("is cancelled" in line and f"{name}:unfit" in line for line in logs.text().splitlines())


@long
@pytest.mark.parametrize(
    ("old", "new"), [("raft", "chain"), ("leader-follower", "gossip"), ("gossip", "raft"), ("gossip", "gossip")]
)
def test_a_flush_during_the_copy_deletes_what_was_copied(nodes, old, new):
    node, name = nodes[0], create(nodes[0], f"REPLICATION {old} PARTITIONS 2", for_gossip=True)
    add_ballast(node, name, 64)
    wait_for_equal_replicas(node)
    logs = Logs(nodes)
    assert keyspace(node, f"ALTER {name} REPLICATION {new} PARTITIONS 3") == "OK"
    logs.wait_for(COPYING)
    assert SWITCHING not in logs.text()
    run(nodes[1], "FLUSHDB", f"SET {name}:later v")
    wait_for(lambda: has_policy(node, name, f"REPLICATION {new} PARTITIONS 3"), "the switch", timeout=120)
    for each in nodes:
        wait_for(lambda each=each: each("KEYS", "*") == [f"{name}:later".encode()], "only the later key")


@long
def test_leaving_gossip_needs_every_replica_and_keeps_the_writes_of_both_sides(network, make_cluster):
    cluster = make_cluster(network=network)
    node, (other, lone) = cluster.leader("catalog"), cluster.followers("catalog")
    assert keyspace(node, "CREATE k REPLICATION gossip PARTITIONS 2") == "OK"
    run(node, "SET k:n 10", "SADD k:s x y", "SET k:gone v")
    wait_for(lambda: lone("EXISTS", "k:n", "k:s", "k:gone") == 3, "gossip to spread")
    network.partition([lone], [node, other])
    run(node, "INCR k:n", "SADD k:s near", "HSET k:h near 1", "SET k:v first")
    run(lone, "INCR k:n", "SADD k:s far", "SREM k:s x", "HSET k:h far 2", "SET k:v last EX 5000", "DEL k:gone")
    deadline = lone("PEXPIRETIME", "k:v")

    def is_refused():
        return f"node {lone.id} is down" in keyspace(node, "ALTER k REPLICATION raft DRYRUN")

    wait_for(is_refused, "the partition to be noticed")
    lone.kill()
    assert f"node {lone.id} is down" in keyspace(node, "ALTER k REPLICATION raft")
    network.heal()
    lone.start()
    wait_for(lambda: keyspace(node, "ALTER k REPLICATION raft") == "OK", "the node to return")
    wait_for(lambda: has_policy(node, "k", "REPLICATION raft"), "the switch", timeout=120)
    assert contents(node) == {
        b"k:n": ("string", b"12", -1),
        b"k:v": ("string", b"last", deadline),
        b"k:s": ("set", [b"far", b"near", b"y"], -1),
        b"k:h": ("hash", ([(b"far", b"2"), (b"near", b"1")], None), -1),
    }


@long
def test_a_gossip_replica_that_is_cut_off_during_the_copy_delays_the_switch(network, make_cluster):
    cluster = make_cluster(network=network)
    node, (other, lone) = cluster.leader("catalog"), cluster.followers("catalog")
    assert keyspace(node, "CREATE k REPLICATION gossip") == "OK"
    add_ballast(node, "k", 64)
    logs = Logs(cluster.nodes)
    assert keyspace(node, "ALTER k REPLICATION raft") == "OK"
    logs.wait_for(COPYING)
    network.partition([lone], [node, other])
    run(lone, "INCRBY k:n 1", "SET k:far v")
    wait_for(lambda: f"node {lone.id} is down" in str(keyspace(node, "MOVES")), "the reason for the delay")
    run(node, "INCRBY k:n 2")
    assert has_policy(node, "k", "REPLICATION gossip")
    network.heal()
    wait_for(lambda: has_policy(node, "k", "REPLICATION raft"), "the switch", timeout=120)
    assert run(node, "GET k:n", "GET k:far") == [b"3", b"v"]


@long
def test_a_single_node(node):
    name = create(node, for_gossip=True)
    fill(node, "plain")
    with unharmed([node], name, "plain"):
        for replication in ("chain PARTITIONS 4", "gossip", "leader-follower", "raft PARTITIONING range SPLIT m"):
            alter(node, name, f"REPLICATION {replication}")
        for line in (f"SPLIT {name} t", f"MERGE {name} m", "CREATE plain ADOPT PARTITIONS 2", f"DROP {name} KEEP"):
            change(node, line)
    before = contents(node)
    node.kill()
    assert_holds([node.start().wait_ready()], before)


def test_bad_input_changes_nothing(nodes):
    node = nodes[1]
    run(node, *(f"KEYSPACE CREATE {line}" for line in ("h", "r PARTITIONING range SPLIT m", "d DATABASE 2")))
    run(node, "SET h:a 1", "SET r:z 1", "SET free:a 1")
    before = keyspace(node, "LIST")
    for line, reason in [
        ("ALTER missing PARTITIONS 2", "no such keyspace"),
        ("ALTER missing CANCEL", "no such keyspace"),
        ("ALTER h CANCEL", "no change"),
        ("ALTER h PARTITIONS 0", "between 1 and 1024"),
        ("ALTER h PARTITIONS 1025", "between 1 and 1024"),
        ("ALTER h PARTITIONS", "PARTITIONS"),
        ("ALTER h REPLICATION paxos", "paxos"),
        ("ALTER h REPLICATION chain REPLICAS 4", "needs 4 nodes"),
        ("ALTER h REPLICATION chain READS lease", "READS for chain"),
        ("ALTER h DURABILITY none", "DURABILITY"),
        ("ALTER h ORDER integer", "needs PARTITIONING range"),
        ("ALTER h SPLIT m", "needs PARTITIONING range"),
        ("ALTER h DATABASE 3", "KEYSPACE CREATE only"),
        ("ALTER h ADOPT", "KEYSPACE CREATE only"),
        ("ALTER r REPLICATION gossip", "gossip cannot use range"),
        ("ALTER r PARTITIONS 3", "SPLIT points"),
        ("ALTER r ORDER integer SPLIT m", "integer"),
        ("CREATE h ADOPT", "already exists"),
        ("CREATE free ADOPT DATABASE 3", "takes over a prefix"),
        ("CREATE free DRYRUN", "needs ADOPT"),
        ("CREATE a:b ADOPT", "a keyspace name has"),
        ("DROP default KEEP", "cannot be dropped"),
        ("DROP d KEEP", "whole database"),
        ("DROP missing KEEP", "no such keyspace"),
        ("DROP h KEEP NOW", "syntax error"),
        ("DROP h KEPT", "syntax error"),
        ("MERGE h", "only range partitions"),
        ("MERGE r n", "no partition begins at"),
    ]:
        reply = keyspace(node, line)
        assert isinstance(reply, Error) and reason in reply, (line, reply)
    assert keyspace(node, "LIST") == before and keyspace(node, "MOVES") == []
    assert run(node, "GET h:a", "GET r:z", "GET free:a") == [b"1"] * 3


@long
def test_inserts_at_the_end_go_on_while_a_partition_splits_at_its_default_size(nodes):
    node = nodes[0]
    assert keyspace(node, "CREATE log PARTITIONING range SPLITLOAD 0") == "OK"
    logs, batches, during_copy = Logs(nodes), 0, 0
    with node.connect() as connection:
        while SWITCHING not in (before := logs.text()):
            assert batches < 20_000, "no split"
            pipeline(connection, [("SET", f"log:{batches:06}.{n:03}", "x" * 100) for n in range(500)])
            batches += 1
            during_copy += COPYING in before and SWITCHING not in logs.text()
    assert during_copy >= 3
    wait_for_end(node)
    assert len(starts(node, "log")) >= 2 and node("DBSIZE") == 500 * batches
