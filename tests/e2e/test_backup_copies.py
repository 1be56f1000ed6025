"""The periodic copies in a continuous backup: what they cost, what is kept, and which moments they restore."""

import json
import os
import random
import time
from pathlib import Path

import pytest
from changing import run
from feeds import create
from followed_backup import Follower, following, moment, now_ms, ranges
from harness import keypact, wait_for
from mock_s3 import serving
from test_backup_encryption import IDENTITIES, RECIPIENTS, SECRET, stored
from test_backup_follow import restore, state
from test_upgrade import release

OFTEN = ("--enable-feed", "--copy-every", "100ms")
FAR_MS = now_ms() + 10**9
ROUNDS = [
    ["SADD g:set a b", "SET g:timed 1", "RPUSH g:list a b a", f"SET g:first {SECRET}"],
    ["SREM g:set a", f"PEXPIREAT g:timed {FAR_MS}"],
    ["DEL g:first", "RPUSH g:list c"],
    ["PERSIST g:timed"],
    ["FLUSHALL"],
    [f"SET g:first {SECRET}", "SET followed 1"],
    ["ZADD g:zset 1 a", "INCRBY g:count 7"],
]


def play(node, backup: Follower, rounds):
    """Returns a moment after each round at which the backup had stored it, with the keys of that time."""
    moments = []
    for commands in rounds:
        run(node, *commands)
        backup.covered()
        moments.append((moment(), state(node)))
    return moments


def keyspace_ranges(target, *flags, **options):
    report = json.loads(keypact("restore", target, "--check", "--json", *flags, **options).stdout)
    found = report["keyspace_ranges"]
    return {name: [(each["from_ms"], each["to_ms"]) for each in found[name]] for name in found}


def has(found, at):
    return any(start <= at <= end for start, end in found)


def copy_files(target):
    return {path: path.stat().st_size for path in target.glob("*/copies/*/*.kpb*")}


def description(path):
    return json.loads(path.read_bytes().split(b"\n")[1])


@pytest.mark.parametrize("count", [3, pytest.param(len(ROUNDS), marks=pytest.mark.long)])
def test_every_moment_within_keep_is_restored(node, tmp_path, count):
    create(node, g="REPLICATION gossip PARTITIONS 2")
    with following(node, tmp_path, *OFTEN, "--keep", "7d") as backup:
        moments = play(node, backup, ROUNDS[:count])
        run(node, "DEL g:set g:zset")
        backup.stop()
    latest = state(node)
    for at, expected in moments:
        restore(node, tmp_path, "--at", at)
        assert state(node) == expected
    restore(node, tmp_path)
    assert state(node) == latest


def test_an_unchanged_keyspace_adds_no_file_and_a_change_adds_a_small_one(node, tmp_path):
    create(node, g="REPLICATION gossip", cache="FEED off")
    run(node, "KEYSPACE ALTER default FEED 1mb", "RPUSH cache:list a b")
    run(node, *(("SET", f"g:{n}", random.randbytes(1000)) for n in range(200)))
    with following(node, tmp_path, "--copy-every", "100ms") as backup:
        backup.covered()
        # A copy that is seconds late, as on a busy machine, adds a file that records the gap.
        quiet = copy_files(tmp_path)
        assert sum(quiet.values()) < 2000
        run(node, "SET g:7 changed", "DEL g:8")
        backup.covered()
        added = [size for path, size in copy_files(tmp_path).items() if path not in quiet]
        assert added and sum(added) < 4000
        backup.wait(lambda: copy_files(tmp_path) == (backup.covered() and copy_files(tmp_path)), "copies without files")
    expected = state(node)
    restore(node, tmp_path)
    assert state(node) == expected


def test_without_periodic_copies_every_moment_gets_the_last_one(node, tmp_path):
    create(node, g="REPLICATION gossip")
    run(node, "SET g:k copied")
    with following(node, tmp_path, "--enable-feed", "--copy-every", "0") as backup:
        started = now_ms()
        run(node, "SET g:k later", "SET followed 1")
        wait_for(lambda: now_ms() > started + 1500, "a copy that was due at once to be outdated")
        at = moment()
        backup.stop()
    restore(node, tmp_path, "--at", at)
    assert node("MGET", "g:k", "followed") == [b"copied", b"1"]


@pytest.mark.long
def test_a_large_key_is_stored_again_only_if_it_changes(node, tmp_path):
    create(node, g="FEED off")
    run(node, "KEYSPACE ALTER default FEED 1mb")
    items = [random.randbytes(1 << 20) for _ in range(18)]
    run(node, *(("RPUSH", "g:large", item) for item in items[:-1]))
    with following(node, tmp_path, "--copy-every", "100ms", "--rate", "0") as backup:
        run(node, "SET g:small 1")
        backup.covered()
        first = moment()
        assert sum(copy_files(tmp_path).values()) < 10_000
        run(node, ("RPUSH", "g:large", items[-1]))
        backup.stop()
    for flags, expected in ((("--at", first), items[:-1]), ((), items)):
        restore(node, tmp_path, *flags)
        is_equal = node("LRANGE", "g:large", 0, -1) == expected
        assert is_equal and node("GET", "g:small") == b"1"


@pytest.mark.long
def test_differences_that_outgrow_their_base_are_followed_by_a_whole_copy(node, tmp_path):
    create(node, g="REPLICATION gossip")
    large = [("SET", f"g:{n}", random.randbytes(1 << 20)) for n in range(5)]
    with following(node, tmp_path, *OFTEN, "--rate", "0") as backup:
        moments = play(node, backup, [large, ["DEL g:0", "SET g:small 1"], ["DEL g:1"]])
        backup.stop()
    assert description(max(copy_files(tmp_path)))["info"]["base"] > 0
    for at, expected in moments:
        restore(node, tmp_path, "--at", at)
        is_equal = state(node) == expected
        assert is_equal


@pytest.mark.long
def test_a_moment_while_the_command_was_down_is_refused_and_not_listed(node, tmp_path):
    create(node, g="REPLICATION gossip")
    with following(node, tmp_path, *OFTEN) as backup:
        [(before, _)] = play(node, backup, [["SET g:k before"]])
        backup.covered(before)
    run(node, "SET g:k missed", "SET followed 1")
    # A copy serves until the next is overdue, which depends on how long it took.
    reach = description(next(tmp_path.glob("*/copies/*/unchanged.kpf")))["reach"]
    last = description(max(copy_files(tmp_path)))["info"]["reach"]
    wait_for(lambda: now_ms() > max(reach["until_ms"], last["until_ms"]), "the last copy to be outdated", timeout=120)
    missed = moment()
    with following(node, tmp_path, *OFTEN) as backup:
        [(after, _)] = play(node, backup, [["SET g:k after", "KEYSPACE CREATE late FEED 1mb"]])
        backup.stop()
    found = keyspace_ranges(tmp_path)
    assert found["default"] == ranges(tmp_path) and has(found["default"], missed)
    assert [has(found["g"], at) for at in (before, missed, after)] == [True, False, True]
    assert [has(found["late"], at) for at in (missed, after)] == [False, True]
    assert keypact("restore", tmp_path, "--check").stdout.count("  keyspace g: ") == len(found["g"])
    for flags in ((), ("--keyspace", "g", "--replace")):
        done = node.cli("restore", tmp_path, "--at", missed, *flags, check=False)
        assert done.returncode == 2 and "--allow-stale" in done.stderr and node("GET", "g:k") == b"after"
    node.cli("restore", tmp_path, "--at", missed, "--keyspace", "default", "--replace")
    assert "has no copy of g" in restore(node, tmp_path, "--at", missed, "--allow-stale")["warnings"][-1]
    assert node("MGET", "g:k", "followed") == [b"before", b"1"]


@pytest.mark.long
def test_copies_that_are_taken_during_a_full_backup_serve_its_moments(node, make_cluster, tmp_path):
    create(node, g="REPLICATION gossip")
    run(node, "KEYSPACE ALTER default FEED 8mb", *(f"SET key:{n} {n:01000}" for n in range(1000)))
    flags = (*OFTEN, "--rate", "100kb", "--keep", "7d")
    with following(node, tmp_path, *OFTEN) as backup:
        backup.stop()
    with following(node, tmp_path, *flags, "--full-every", "1ms") as backup:
        backup.wait(lambda: list(tmp_path.glob("full-000002/changes-*")), "the next full backup to begin")
        [(at, expected)] = play(node, backup, [["SET g:k during"]])
        backup.wait(lambda: backup.events("full"), "its end")
        backup.stop()
    assert has(keyspace_ranges(tmp_path)["g"], at)
    target = make_cluster(1).nodes[0]
    restore(target, tmp_path, "--at", at)
    assert target("GET", "g:k") == b"during" and state(target) == expected


@pytest.mark.long
def test_encrypted_differences_on_s3_are_resumed_and_pruned(node, tmp_path):
    url, key = "s3://bucket/live", tmp_path / "key"
    key.write_text(IDENTITIES[0])
    flags = (*OFTEN, "--recipient", RECIPIENTS[0], "--no-compress")
    create(node, g="REPLICATION gossip")
    with serving() as bucket:

        def assert_restores(expected, *flags):
            assert node("FLUSHALL") == "OK"
            keypact("restore", url, "--port", node.port, "--identity", key, *flags, env=bucket.env)
            assert state(node) == expected

        moments = []
        for rounds in (ROUNDS[:2], ROUNDS[2:4]):
            with following(node, url, *flags, env=bucket.env) as backup:
                moments += play(node, backup, rounds)
                backup.covered()
        assert not any(SECRET.encode() in body for body in bucket.files.values())
        found = keyspace_ranges(url, env=bucket.env)
        assert found == keyspace_ranges(url, "--identity", key, env=bucket.env)
        for at, expected in moments:
            assert has(found["g"], at)
            assert_restores(expected, "--at", at)
        with following(node, url, *flags, "--keep", "0", "--full-every", "2s", env=bucket.env) as backup:
            backup.wait(lambda: not any("full-000001" in name for name in bucket.files.copy()), "the deletion")
            [(_, expected)] = play(node, backup, [["SET g:last 1"]])
            backup.stop()
        assert_restores(expected)


@pytest.mark.long
def test_a_slow_store_postpones_the_next_copy_without_a_gap(node):
    class Slow(dict):
        def __setitem__(self, key, body):
            if key.endswith("000000001.kpb"):
                time.sleep(1.5)
            super().__setitem__(key, body)

    url = "s3://bucket/live"
    create(node, g="REPLICATION gossip")
    with serving() as bucket:
        bucket.files = Slow()
        with following(node, url, *OFTEN, env=bucket.env) as backup:
            before = moment()
            [_, (after, _)] = play(node, backup, [["SET g:k 1"], ["SET g:k 2"]])
            backup.stop()
        assert has(keyspace_ranges(url, env=bucket.env)["g"], (before + after) // 2)


@pytest.mark.long
def test_nothing_is_deleted_while_only_the_clock_of_the_cluster_is_past_keep(node, tmp_path):
    [library] = Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
    env = os.environ | {"LD_PRELOAD": str(library), "FAKETIME": "-3h", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    with following(node, tmp_path, "--enable-feed", "--keep", "0", "--full-every", "500ms", env=env) as backup:
        backup.wait(lambda: len(backup.events("full")) >= 3, "three full backups")
        backup.stop()
    assert (tmp_path / "full-000001" / "manifest.json").exists()


@pytest.mark.long
def test_a_passphrase_covers_the_differences_of_a_resumed_backup(node, tmp_path):
    target, phrase = tmp_path / "backup", tmp_path / "phrase"
    phrase.write_text("a long passphrase for this test\n")
    create(node, g="REPLICATION gossip")
    for commands in (f"SET g:1 {SECRET}", f"SET g:2 {SECRET}"):
        with following(node, target, *OFTEN, "--passphrase-file", phrase, "--no-compress") as backup:
            [(_, expected)] = play(node, backup, [[commands]])
    assert SECRET.encode() not in stored(target)
    restore(node, target, "--passphrase-file", phrase)
    assert state(node) == expected


@pytest.mark.long
def test_a_missing_difference_refuses_the_moments_that_need_it(node, tmp_path):
    create(node, g="REPLICATION gossip")
    with following(node, tmp_path, *OFTEN) as backup:
        [(first, expected)] = play(node, backup, [["SET g:1 v"]])
        earlier = copy_files(tmp_path)
        play(node, backup, [["SET g:2 v"]])
        lost = min(copy_files(tmp_path).keys() - earlier.keys())
        reach = description(max(earlier))["info"]["reach"]
        wait_for(lambda: now_ms() > reach["until_ms"], "the first copy to be outdated", timeout=120)
        [(last, _)] = play(node, backup, [["SET g:3 v"]])
        backup.stop()
    lost.unlink()
    for flags in (("--check",), ("--at", last)):
        done = node.cli("restore", tmp_path, *flags, check=False)
        assert done.returncode == 1 and f"{lost.name} is missing" in done.stderr
    restore(node, tmp_path, "--at", first, "--allow-stale")
    assert state(node) == expected


@pytest.mark.long
def test_a_backup_of_a_release_is_continued_and_that_release_then_refuses_it(make_cluster, tmp_path):
    released = release("5076ae5")
    node = make_cluster(1, binary=released).nodes[0]
    create(node, g="REPLICATION gossip")
    with following(node, tmp_path, *OFTEN, binary=released) as backup:
        old = play(node, backup, [[f"SET g:{n} old"] for n in range(6)])
        backup.stop()
        old.append((backup.events("stopped")[0]["complete_ms"] - 1, state(node)))
    kept = copy_files(tmp_path)
    with following(node, tmp_path, *OFTEN, "--keep", "7d") as backup:
        new = play(node, backup, ROUNDS[:2])
        backup.stop()
        assert not backup.events("full")
    assert kept.keys() < copy_files(tmp_path).keys()
    found = keyspace_ranges(tmp_path)["g"]
    assert len(found) > 1, "the release has deleted copies"
    assert all(has(found, at) for at, _ in [old[-1], *new])
    for at, expected in old + new:
        assert node("FLUSHALL") == "OK"
        done = keypact("restore", tmp_path, "--port", node.port, "--at", at, check=False)
        assert (done.returncode, state(node)) == ((0, expected) if has(found, at) else (2, {0: {}}))
    done = keypact("restore", tmp_path, "--port", node.port, binary=released, check=False)
    assert done.returncode != 0 and "this release cannot read" in done.stderr
