"""`keypact backup --follow` and `keypact restore --at`."""

import itertools
import json
import os
import random
import signal
import subprocess
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta

import pytest
from changing import fields
from feeds import Reader, Writes, flatten, read_values
from followed_backup import following, moment, now_ms, ranges
from harness import keypact, wait_for
from sample_data import ACCOUNTS, DIGEST, LIBRARY, SCRIPT, is_balanced, policies, run, transfers

BANK = {
    "chain": "REPLICATION chain PARTITIONS 2",
    "lf": "REPLICATION leader-follower PARTITIONS 2",
    "range": "PARTITIONING range SPLIT m",
}


def create_bank(node):
    with node.connect() as c:
        run(c, "KEYSPACE ALTER default FEED 16mb")
        run(c, *(f"KEYSPACE CREATE {name} {policy} FEED 16mb" for name, policy in BANK.items()))


def state(node, databases=(0,)):
    found = {}
    for database in databases:
        with node.connect() as c:
            found[database] = read_values(c, run(c, f"SELECT {database}", "KEYS *")[1])
    return found


def differences(found, expected):
    keys = {(database, key) for each in (found, expected) for database in each for key in each[database]}
    pairs = {(database, key): (found[database].get(key), expected[database].get(key)) for database, key in keys}
    return [f"{key}: {one} instead of {other}" for key, (one, other) in pairs.items() if one != other]


def restore(node, source, *flags):
    """Replaces all keys of the node."""
    assert node("FLUSHALL") == "OK"
    return json.loads(node.cli("restore", source, "--json", *flags).stdout)


@contextmanager
def recorded_transfers(nodes):
    """Each transfer also adds itself to a ledger. Yields, for each, when it was sent and when it was acknowledged."""
    stop, times, numbers = threading.Event(), {}, itertools.count()

    def work(worker):
        with nodes[worker % len(nodes)].connect() as c:
            while not stop.is_set():
                (source, target), amount, sent = random.sample(ACCOUNTS, 2), random.randrange(1, 10**6), now_ms()
                entry = f"{next(numbers)},{source},{target},{amount}"
                run(c, "MULTI", f"DECRBY {source} {amount}", f"INCRBY {target} {amount}")
                run(c, f"SADD {source}:ledger {entry}")
                if isinstance(c("EXEC"), list):
                    times[entry] = (sent, now_ms())

    with ThreadPoolExecutor(4) as pool:
        workers = [pool.submit(work, worker) for worker in range(4)]
        try:
            yield times
        finally:
            stop.set()
    for worker in workers:
        worker.result()


@pytest.mark.long
def test_twenty_random_moments_of_a_bank(cluster, node, tmp_path):
    create_bank(cluster.nodes[0])
    feed, committed = Reader(cluster.nodes, "*"), {}

    def has_all_transfers():
        entries = (each for each in flatten(feed.drain()) if each.operation == "sadd")
        committed.update({each.values[0].decode(): each.time for each in entries})
        return committed.keys() >= times.keys()

    with ExitStack() as stack:
        with recorded_transfers(cluster.nodes) as times:
            wait_for(lambda: len(times) > 20, "transfers before the full backup")
            backup, count = stack.enter_context(following(cluster.nodes[1], tmp_path)), len(times)
            wait_for(lambda: len(times) > count + 60, "transfers after it")
        # A backup may lack a transaction that is still committing at its end, so it stops once the feed has them all.
        wait_for(has_all_transfers, "the last transfers in the feed")
        backup.stop()
    assert has_all_transfers()
    ((start, end),) = ranges(tmp_path)
    # A time is raised to that of the transactions delivered before it, which differ between readers. The backup's own times count.
    listed = keypact("changes", tmp_path, "--json", "--operation", "sadd").stdout.splitlines()
    recorded = {row["values"][0]: row["time_ms"] for row in map(json.loads, listed)}
    assert recorded.keys() >= {entry for entry, (sent, _) in times.items() if sent > start}
    committed.update(recorded)
    inside = [at for at in committed.values() if start < at <= end]
    for at in [random.choice(inside) - random.randrange(2) for _ in range(20)]:
        restore(node, tmp_path, "--at", at)
        with node.connect() as c:
            balances = dict(zip(ACCOUNTS, run(c, ("MGET", *ACCOUNTS))[0], strict=True))
            ledger = {entry.decode() for entry in flatten(run(c, *(f"SMEMBERS {name}:ledger" for name in ACCOUNTS)))}
        assert ledger == {entry for entry, time in committed.items() if time <= at}, at
        assert all((entry in ledger) == (done <= at) for entry, (sent, done) in times.items() if not sent <= at < done)
        expected = Counter(dict.fromkeys(ACCOUNTS, 0))
        for _, source, target, amount in (entry.split(",") for entry in ledger):
            expected.update({source: -int(amount), target: int(amount)})
        assert {name: int(balance or 0) for name, balance in balances.items()} == dict(expected)
        assert sum(int(balance or 0) for balance in balances.values()) == 0


def test_every_write_is_undone_or_kept_around_a_flushall(node, make_cluster, tmp_path):
    with node.connect() as c:
        run(c, "KEYSPACE CREATE p PARTITIONS 3", "KEYSPACE CREATE two DATABASE 2")
    # Nothing may expire during the test. After XSETID and ACKED, a feed does not give a stream's exact counters.
    writes = Writes(node, ["", "p:"], seed=1, skip=" 30 |XSETID")
    writes.CHOICES = Writes.CHOICES | {"ms": [10**8, 2 * 10**8], "ref": ["KEEPREF", "DELREF"]}

    def write(rounds):
        with node.connect() as c:
            for _ in range(rounds):
                writes.run(c)
        return moment(), state(node, (0, 2))

    write(1)
    with following(node, tmp_path, "--enable-feed") as backup:
        moments = [write(1), write(2)]
        assert node("FLUSHALL") == "OK"
        moments += [(moment(), {0: {}, 2: {}}), write(1)]
        backup.stop(signal.SIGTERM)
    target = make_cluster(1, init=("--partitions", "2")).nodes[0]
    for at, expected in moments[:-1]:
        report = restore(target, tmp_path, "--at", at)
        assert not differences(state(target, (0, 2)), expected), at
        assert (report["at_ms"], report["keys"]) == (at, sum(map(len, expected.values())))
    restore(target, tmp_path)
    assert not differences(state(target, (0, 2)), moments[-1][1])


def test_deadlines_that_were_extended_do_not_expire(node, tmp_path):
    names, end = ("string", "list", "stream", "gone"), now_ms() + 10**8
    with node.connect() as c, following(node, tmp_path / "early", "--enable-feed"):
        soon = now_ms() + 3000
        run(c, "SET string v", "RPUSH list a", "XADD stream 1-1 f v", "SET gone v", "HSET hash kept 1 gone 2")
        run(c, *(f"PEXPIREAT {name} {soon}" for name in names), f"HPEXPIREAT hash {soon} FIELDS 2 kept gone")
        # These deadlines are changes in one backup, and part of the full backup in the other.
        node.cli("backup", tmp_path / "late")
        run(c, "APPEND string w", "RPUSH list b", "XGROUP CREATE stream g 0", "XREADGROUP GROUP g c STREAMS stream >")
        run(c, f"PEXPIREAT string {end}", "PERSIST list", f"PEXPIREAT stream {end}", "HPERSIST hash FIELDS 1 kept")
        before = moment()
        wait_for(lambda: c("EXISTS", "gone") == 0 and c("HLEN", "hash") == 1)
        expected = state(node)
        assert len(expected[0]) == 4
        with following(node, tmp_path / "late") as backup:
            backup.covered(before)
            assert "resuming" in backup.log() and not backup.events("full")
        wait_for(lambda: ranges(tmp_path / "early")[0][1] > before)
    for source, flags in itertools.product(("early", "late"), ((), ("--at", before))):
        restore(node, tmp_path / source, *flags)
        assert state(node) == expected


@pytest.mark.long
def test_large_values_are_replayed_in_several_passes(node, tmp_path):
    with node.connect() as c:
        run(c, *(f"SET key:{n} {n:02000}" for n in range(1500)))
        with following(node, tmp_path, "--enable-feed") as backup:
            run(c, *(f"APPEND key:{n} more" for n in range(0, 2000, 2)))
            run(c, *(("RPUSH", "list", random.randbytes(1 << 20)) for _ in range(20)), "RENAME list renamed")
            backup.stop()
    expected = state(node)
    assert node("FLUSHALL") == "OK"
    assert "restoring more keys" in node.cli("restore", tmp_path, "--memory", "1mb").stderr
    is_equal = state(node) == expected
    assert is_equal


def test_a_backup_outlives_kills_a_node_and_an_alter(cluster, node, tmp_path):
    first, second, _ = cluster.nodes
    create_bank(first)
    with transfers(cluster.nodes[1:]) as commits:
        for _ in range(3):
            with following(first, tmp_path):
                count = len(commits) + random.randrange(50)
                wait_for(lambda count=count: len(commits) > count, "more transfers")
        with following(first, tmp_path) as backup:
            second.cli("keyspace", "alter", "chain", "--replication", "raft", "--partitions", 3)
            backup.covered()
    with following(first, tmp_path) as backup:
        first.kill()
        wait_for(lambda: second("SET", "last", "write") == "OK")
        backup.stop()
    assert [path.name for path in tmp_path.iterdir()] == ["full-000001"] and len(ranges(tmp_path)) == 1
    restore(node, tmp_path)
    assert is_balanced(node) and policies(node) == policies(second)
    assert state(node) == wait_for(lambda: state(second))


@pytest.mark.long
def test_the_catalog_is_followed(node, make_cluster, tmp_path):
    with node.connect() as c:
        run(c, "KEYSPACE ALTER default FEED 1mb", "KEYSPACE CREATE g REPLICATION gossip", "SET g:k old")
        with following(node, tmp_path, "--copy-every", "1s") as backup:
            assert "keyspace g uses gossip" in backup.log()
            before = backup.covered()
            run(c, "SET g:k new", "KEYSPACE CREATE late PARTITIONS 2 FEED 1mb", "SET late:k 1")
            created = moment()
            run(c, "KEYSPACE ALTER late MAXMEMORY 1gb", "SELECT 5", "SET k 5", "ACL SETUSER ada on >secret +ping")
            run(c, ("FUNCTION", "LOAD", LIBRARY), ("SCRIPT", "LOAD", SCRIPT))
            backup.covered()
            files = backup.covered() and set(tmp_path.glob("*/*.kpf"))
            backup.covered()
            assert set(tmp_path.glob("*/*.kpf")) == files, "an idle cluster adds no files"
            wait_for(lambda: len(node("FEED", "READERS")) == 1, "the reader of the copy to go")
            (reader,) = map(fields, node("FEED", "READERS"))
            assert (reader["name"].decode(), reader["lag_bytes"]) == (backup.events("progress")[0]["reader"], 0)
            backup.stop()
            assert len(backup.events("full")) == 1
    target = make_cluster(1).nodes[0]
    assert "keyspace 'g' has no feed" in restore(target, tmp_path, "--at", before)["warnings"][0]
    assert (policies(target).keys(), target("ACL", "USERS")) == ({b"default", b"g"}, [b"default"])
    restore(target, tmp_path, "--at", created)
    assert b"late" in policies(target) and target("GET", "late:k") == b"1"
    restore(target, tmp_path)
    assert policies(target) == policies(node) and target("FEED", "INFO") == node("FEED", "INFO")
    with target.connect() as c:
        assert run(c, "GET g:k", "SELECT 5", "GET k") == [b"new", "OK", b"5"]
        assert run(c, "FCALL answer 1 k", f"EVALSHA {DIGEST} 1 k", "AUTH ada secret") == [42, 1, "OK"]


@pytest.mark.long
def test_what_the_feed_does_not_cover_starts_a_new_full_backup(forgetful_node, make_cluster, tmp_path):
    node = forgetful_node
    with node.connect() as c:
        run(c, "KEYSPACE ALTER default FEED 4kb", "KEYSPACE CREATE a FEED 4kb", "SET a:k v", "SET k v")
        with following(node, tmp_path, "--copy-every", "1s") as backup:
            moments = [(backup.covered(), state(node, (0, 1)))]
            for command in ("KEYSPACE DROP a", "KEYSPACE CREATE one DATABASE 1 FEED off", "SWAPDB 0 1"):
                run(c, command)
                backup.wait(lambda: len(backup.events("full")) > len(moments), "another full backup")
                moments.append((backup.covered(), state(node, (0, 1))))
            assert "created without a feed" in backup.log() and backup.log().count("a new full backup") == 3
        run(c, "SELECT 1", *(f"SET {n} {n:0500}" for n in range(200)))
        missed = moment()
        with following(node, tmp_path, "--copy-every", "1s") as backup:
            assert "FEEDGAP" in backup.log()
            moments.append((backup.covered(), state(node, (0, 1))))
    target = make_cluster(1).nodes[0]
    for at, expected in moments:
        restore(target, tmp_path, "--at", at)
        assert state(target, (0, 1)) == expected
    found = ranges(tmp_path)
    for at in (found[0][0] - 1, missed, found[-1][1] + 1):
        refused = target.cli("restore", tmp_path, "--at", at, check=False)
        assert (refused.returncode, refused.stderr.count(" to 2")) == (2, len(found)), refused.stderr


@pytest.mark.long
def test_periodic_full_backups_leave_no_gap_and_old_ones_are_deleted(node, tmp_path):
    with following(node, tmp_path, "--enable-feed", "--full-every", "1s") as backup:
        backup.wait(lambda: node("INCR", "n") and len(backup.events("full")) >= 3, "three full backups")
        backup.stop()
    ((start, _),) = ranges(tmp_path)
    with following(node, tmp_path, "--keep", "0") as backup:
        at = backup.covered()
    assert len(list(tmp_path.iterdir())) == 1 and ranges(tmp_path)[0][0] > start
    expected, time = state(node), datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=at)
    local = (time + timedelta(hours=9)).strftime("%Y-%m-%d %H:%M:%S.%f")
    for text in (time.isoformat(), local, f"{at // 1000}.{at % 1000:03}"):
        assert node("FLUSHALL") == "OK"
        flags = ("--at", text, "--json", "--port", node.port)
        assert json.loads(keypact("restore", tmp_path, *flags, env=os.environ | {"TZ": "JST-9"}).stdout)["at_ms"] == at
        assert state(node) == expected


def test_other_writers_and_clusters_are_refused(node, make_cluster, tmp_path):
    def refusal(node, *flags):
        done = node.cli("backup", tmp_path, *flags, check=False)
        assert done.returncode == 2
        return done.stderr

    assert "keyspace default has no feed" in refusal(node, "--follow")
    with following(node, tmp_path, "--enable-feed"):
        assert "another backup is following" in refusal(node, "--follow")
        assert "already holds a backup" in refusal(node)
    assert node("ACL", "SETUSER", "ada", "on", ">secret", "+@all", "~some:*") == "OK"
    assert "%R~*" in refusal(node, "--follow", "--user", "ada", "--password", "secret")
    other = make_cluster(1).nodes[0]
    assert "choose another target" in refusal(other, "--follow", "--enable-feed")
    assert fields(other("FEED", "INFO")[0])["size"] == 0


def test_damage_is_found_and_earlier_moments_remain(node, tmp_path):
    with following(node, tmp_path, "--enable-feed") as backup:
        moments = [node("SET", "k", n) and backup.covered() for n in range(2)]
        assert node("SET", "k", "damaged") == "OK"
        backup.covered()
        backup.stop()
    path = sorted(tmp_path.glob("*/changes-*"))[-1]
    good = path.read_bytes()
    assert node("FLUSHALL") == "OK"
    for damage in (lambda: path.write_bytes(good[:-1]), path.unlink):
        damage()
        for flags in ((), ("--check",)):
            done = node.cli("restore", tmp_path, *flags, check=False)
            assert done.returncode == 1 and path.name in done.stderr
    assert "restore has started" not in node.log()
    assert path.name in restore(node, tmp_path, "--at", moments[0])["warnings"][0] and node("GET", "k") == b"0"
    with following(node, tmp_path) as backup:
        assert "is missing; taking a new full backup" in backup.log()


@pytest.mark.long
def test_a_slow_full_backup_outlasts_the_feed_and_survives_a_kill(node, make_cluster, tmp_path):
    with node.connect() as c:
        run(c, "KEYSPACE ALTER default FEED 1mb", *(f"SET key:{n} {n:01000}" for n in range(5000)))
    stop, written = threading.Event(), []

    def write():
        with node.connect() as c:
            while not stop.wait(0.01):
                written.extend(run(c, *(f"SET key:{random.randrange(5000)} {now_ms():01000}" for _ in range(5))))

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            with pytest.raises(subprocess.TimeoutExpired):
                node.cli("backup", tmp_path, "--follow", "--rate", "1kb", timeout=2)
            assert keypact("restore", tmp_path, "--check", check=False).returncode == 1
            written.clear()
            with following(node, tmp_path, "--rate", "500kb") as backup:
                assert len(written) > 1500, "more than the feed retains"
                stop.set()
                writer.result()
                backup.stop()
        finally:
            stop.set()
    assert [path.name for path in tmp_path.iterdir()] == ["full-000002"]
    target = make_cluster(1).nodes[0]
    restore(target, tmp_path)
    is_equal = state(target) == state(node)
    assert is_equal


def test_it_exits_when_its_password_is_no_longer_accepted(node, tmp_path):
    assert node("ACL", "SETUSER", "copier", "on", ">old", "+@all", "~*") == "OK"
    with following(node, tmp_path, "--enable-feed", "--user", "copier", "--password", "old") as follower:
        assert node("ACL", "SETUSER", "copier", "resetpass", ">new") == "OK"
        assert node("CLIENT", "KILL", "USER", "copier") > 0
        assert follower.process.wait(60) == 2
        assert "WRONGPASS" in follower.log()


def test_the_user_needs_only_the_documented_permissions(node, tmp_path):
    flags = ["--user", "copier", "--password", "secret"]
    with node.connect() as c:
        run(c, "KEYSPACE ALTER default FEED 1mb", "ACL SETUSER copier on >secret +backup +feed %R~*", "SET early 1")
    with following(node, tmp_path, *flags) as backup:
        assert node("SET", "late", 2) == "OK"
        backup.stop()
        assert "lacks +cluster|nodes" in backup.log()
    restore(node, tmp_path)
    assert node("MGET", "early", "late") == [b"1", b"2"]


@pytest.mark.long
def test_a_full_backup_leaves_a_node_that_is_cut_off_from_the_others(network, make_cluster, tmp_path):
    isolated, *majority = make_cluster(network=network).nodes
    with isolated.connect() as c:
        run(c, "KEYSPACE ALTER default FEED 1mb", "SET key value")
    network.partition([isolated], majority)
    wait_for(lambda: majority[0]("SET", "key", "newer") == "OK")
    with following(isolated, tmp_path, "--host", isolated.host, f"--password={isolated.password}") as backup:
        assert "the full backup failed" in backup.log()
        backup.stop()
    assert len(ranges(tmp_path)) == 1
