"""`keypact restore --keyspace`."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from followed_backup import following, moment
from harness import Error, wait_for
from sample_data import KEYSPACES, contents, fill, policies, run

FORMAT = "keypact-backup-1"


def owner(database, key):
    prefix = key.split(b":")[0].decode()
    return "three" if database == 3 else prefix if prefix in KEYSPACES else "default"


def test_each_kind_of_keyspace_is_restored_alone(node, make_cluster, tmp_path):
    fill(node)
    node.cli("backup", tmp_path)
    saved, target = contents(node), make_cluster(1).nodes[0]
    assert target("SET", "range:taken", "v") == "OK"
    for name, error in (("absent", "has no keyspace"), ("range", "nothing was restored"), ("default", "--replace")):
        refused = target.cli("restore", tmp_path, "--keyspace", name, check=False)
        assert refused.returncode == 2 and error in refused.stderr
    assert (target("DEL", "range:taken"), target.cli("status", "--check").returncode) == (1, 0)
    names = [*KEYSPACES, "default"]
    for count, name in enumerate(names, 1):
        report = json.loads(target.cli("restore", tmp_path, "--keyspace", name, "--json").stdout)
        assert report["keys"] == sum(owner(*key) == name for key in saved)
        assert contents(target) == {key: value for key, value in saved.items() if owner(*key) in names[:count]}
    assert policies(target) == policies(node) and target("ONCE", "t", "EX", 5000, "INCR", "lf:once") == 1
    assert (target("ACL", "USERS"), target("FUNCTION", "LIST")) == ([b"default"], [])
    with target.connect() as c:
        run(c, "SET gossip:extra v", "SELECT 3", "SET extra v", "SWAPDB 3 4")
        for name in ("gossip", "three"):
            target.cli("restore", tmp_path, "--keyspace", name, "--replace")
        run(c, "SWAPDB 3 4")
    assert contents(target) == saved


def test_default_leaves_a_prefix_to_its_new_keyspace(node, tmp_path):
    with node.connect() as c:
        run(c, "MSET plain old cart:1 old")
        node.cli("backup", tmp_path)
        run(c, "FLUSHALL", "KEYSPACE CREATE cart", "SET cart:1 new")
        assert "1 key was left out" in node.cli("restore", tmp_path, "--keyspace", "default").stderr
        assert run(c, "MGET plain cart:1") == [[b"old", b"new"]]


@pytest.mark.parametrize("replication", ["raft", "gossip"])
def test_a_keyspace_above_its_memory_limit_is_restored(node, tmp_path, replication):
    with node.connect() as c:
        run(c, f"KEYSPACE CREATE cart REPLICATION {replication}", *(f"SET cart:{n} {n:01000}" for n in range(2000)))
        run(c, "KEYSPACE ALTER cart MAXMEMORY 1mb EVICTION noeviction")

        def is_full():
            return c("SET", "cart:0", "new").startswith("OOM")

        wait_for(is_full, "the limit to apply")
        node.cli("backup", tmp_path)
        node.cli("restore", tmp_path, "--keyspace", "cart", "--replace")
        assert c("DBSIZE") == 2000
        wait_for(is_full, "the limit to apply again")


def test_a_user_who_may_alter_only_one_database_restores_a_missing_keyspace(node, tmp_path):
    with node.connect() as c:
        run(c, "KEYSPACE CREATE cart MAXMEMORY 1gb", "SET cart:1 v")
        before = policies(node)
        node.cli("backup", tmp_path)
        run(c, "KEYSPACE DROP cart")
        rules = ("on", ">secret", "+backup", "+keyspace", "-keyspace|alter", "(+keyspace|alter db=0)")
        assert c("ACL", "SETUSER", "ada", *rules) == "OK"
        node.cli("restore", tmp_path, "--keyspace", "cart", "--user", "ada", "--password", "secret")
        assert (c("GET", "cart:1"), policies(node)) == (b"v", before)


@pytest.mark.parametrize("lacking", ["backup|load", "backup|finish"])
def test_a_restore_that_lacks_a_later_step_replaces_nothing(node, tmp_path, lacking):
    restore = ("restore", tmp_path, "--keyspace", "cart", "--replace", "--user", "ada", "--password", "secret")
    with node.connect() as c:
        run(c, "KEYSPACE CREATE cart", "SET cart:1 old")
        node.cli("backup", tmp_path)
        run(c, "SET cart:1 new", f"ACL SETUSER ada on >secret +backup -{lacking}")
        done = node.cli(*restore, check=False)
        assert done.returncode == 2 and f"'{lacking}'" in done.stderr, done.stderr
        assert c("GET", "cart:1") == b"new" and "Nothing was restored" in done.stderr, done.stderr
        run(c, f"ACL SETUSER ada +{lacking}")
        node.cli(*restore)
        assert c("GET", "cart:1") == b"old"


def test_an_empty_keyspace_is_restored_without_the_permission_to_load(node, tmp_path):
    with node.connect() as c:
        run(c, "KEYSPACE CREATE cart", "SET other v")
        node.cli("backup", tmp_path)
        run(c, "SET cart:1 new", "ACL SETUSER ada on >secret +backup -backup|load")
        node.cli("restore", tmp_path, "--keyspace", "cart", "--replace", "--user", "ada", "--password", "secret")
        assert c("MGET", "cart:1", "other") == [None, b"v"]


def test_a_keyspace_goes_back_in_time_while_the_others_serve(cluster, tmp_path):
    first, second, third = cluster.nodes
    stop, counts = threading.Event(), []

    def count():
        with second.connect() as c:
            while not stop.is_set():
                counts.append(run(c, "MULTI", "INCR plain", "INCR other:n", "EXEC")[-1])

    def transfer():
        """Runs into the restore, and must not write among the loaded keys."""
        with third.connect() as c:
            while not stop.is_set():
                c("MULTI"), c("DECR", "cart:from"), c("INCR", "cart:to"), c("INCR", "cart:n"), c("EXEC")

    with first.connect() as c, ThreadPoolExecutor(2) as pool:
        run(c, "KEYSPACE CREATE cart PARTITIONS 4", "KEYSPACE CREATE other")
        with following(first, tmp_path, "--enable-feed") as backup:
            run(c, *(f"SET cart:{n} good" for n in range(100)))
            at = moment()
            run(c, "DEL cart:1", "SET cart:2 bad", "SET cart:extra bad")
            workers = [pool.submit(count), pool.submit(transfer)]
            try:
                backup.covered(at)
                for _ in range(3):
                    first.cli("restore", tmp_path, "--keyspace", "cart", "--at", at, "--replace")
                seen = len(counts)
                wait_for(lambda: len(counts) > seen, "the other keyspaces to go on")
            finally:
                stop.set()
            for worker in workers:
                worker.result()
            backup.wait(lambda: len(backup.events("full")) > 1, "a full backup after the restore")
        assert counts == [[n + 1, n + 1] for n in range(len(counts))]
        assert run(c, "MGET cart:1 cart:2 cart:extra") == [[b"good", b"good", None]]
        spent, received, number = (int(value or 0) for value in c("MGET", "cart:from", "cart:to", "cart:n"))
        assert -spent == received == number


def test_an_interrupted_restore_closes_only_its_keyspace(cluster, tmp_path):
    first, second, _ = cluster.nodes
    with first.connect() as c:
        run(c, "KEYSPACE CREATE cart PARTITIONS 2 FEED 1mb", *(f"SET cart:{n} {n:0100}" for n in range(500)))
        first.cli("backup", tmp_path / "b", "--no-compress")
        stream = next((tmp_path / "b").glob("*.kpb")).read_bytes()
        half = (f"BACKUP RESTORE {FORMAT} KEYSPACE cart REPLACE", ("BACKUP", "LOAD", stream[:30_001]))
        run(c, "SET plain v", *half)
        second.cli("restore", "--abort")
        wait_for(lambda: c("DBSIZE") == 1)
        assert isinstance(c("BACKUP", "FINISH"), Error)
        run(c, *half)
    second.kill()
    second.start()
    for node in cluster.nodes:
        wait_for(lambda node=node: node("GET", "plain") == b"v")
        commands = ("GET cart:1", "SET cart:new v", "MSET plain w cart:1 w", "DBSIZE", "EVAL return 1 cart:1")
        for command in (*commands, "BLPOP cart:list 1", "FEED SCAN cart 0", f"BACKUP BEGIN {FORMAT}"):
            assert str(node(*command.split())).startswith("LOADING"), (node, command)
    assert "a restore is unfinished" in second.cli("status", check=False).stderr
    assert "keyspace 'cart' is unfinished" in second.cli("restore", tmp_path / "b", check=False).stderr
    second.cli("keyspace", "alter", "default", "--partitions", 2)
    second.cli("restore", tmp_path / "b", "--keyspace", "cart")
    assert (second("DBSIZE"), second("GET", "plain")) == (501, b"v")


def test_a_blocking_command_is_refused_during_a_restore_although_an_older_one_waits(node):
    with node.connect() as c, node.connect() as older, node.client() as observer:
        run(c, "KEYSPACE CREATE cart")
        older.send("BLPOP", "cart:list", 0)
        wait_for(lambda: observer.info("clients")["blocked_clients"] == 1, "the older command to block")
        run(c, f"BACKUP RESTORE {FORMAT} KEYSPACE cart REPLACE")
        assert str(node("BLPOP", "cart:list", 1)).startswith("LOADING")
