"""Exit code 0 means a complete copy, whatever the tool's clock, the keyspace's READS and the target's types."""

import json
import time
from pathlib import Path

import pytest
import test_export_follow
from changing import run
from feeds import create
from harness import encode, keypact, wait_for
from test_export_follow import keys, url
from test_follow import Follower
from test_upgrade import release

cleanup, export = test_export_follow.cleanup, test_export_follow.export
source, start_target = test_export_follow.source, test_export_follow.start_target


@pytest.fixture
def shift_clock(monkeypatch):
    """Gives the processes that start from now on a wrong wall clock."""

    def shift(offset):
        [library] = Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
        monkeypatch.setenv("LD_PRELOAD", str(library))
        monkeypatch.setenv("FAKETIME", offset)
        monkeypatch.setenv("FAKETIME_DONT_FAKE_MONOTONIC", "1")

    return shift


def test_a_fast_clock_drops_no_key(source, start_target, export, shift_clock):
    target = start_target()
    create(source, cart="REPLICATION gossip")
    run(source, "SET cart:1 x EX 1800", "SET session x EX 1800", "HSETEX hash EX 1800 FIELDS 1 f v")
    expected = keys(source)
    shift_clock("+1h")
    export(source, target).following().finish()
    assert keys(target) == expected
    for command, receiver in ("export", target), ("import", source):
        run(receiver, "FLUSHALL")
        report = json.loads(source.cli(command, "--json", url(target)).stdout)
        assert (report["keys"], report["complete"], keys(receiver)) == (3, True, expected)


@pytest.mark.parametrize("offset", ["+1h", "-1h"])
def test_durations_and_backups_count_from_the_time_of_the_cluster(node, tmp_path, shift_clock, offset):
    (tmp_path / "log.aof").write_bytes(encode("SETEX", "k", 900, "v"))
    shift_clock(offset)
    node.cli("import", tmp_path / "log.aof")
    assert 800 < node("TTL", "k") <= 900
    created_ms = json.loads(node.cli("backup", "--json", tmp_path / "backup").stdout)["created_ms"]
    assert abs(created_ms / 1000 - time.time()) < 100


def test_an_export_does_not_trust_a_replica_without_a_leader(cluster, start_target):
    node, *others = cluster.nodes
    run(node, "KEYSPACE ALTER default READS stale", "SET key 1")
    run(node, "ACL SETUSER copier on >secret +info +function|list +@read +select %R~*")
    assert run(node, "AUTH copier secret", "SESSION SET LATEST", "GET key")[1:] == ["OK", b"1"]
    target = start_target()
    command = ("export", "--replace", url(target, "/0"), "--user", "copier", "--password", "secret")
    node.cli(*command)
    assert keys(target) == {"key"}
    for other in others:
        other.kill()
    assert node("GET", "key") == b"1"
    assert node.cli(*command, check=False).returncode == 2


@pytest.mark.long
def test_an_export_avoids_the_stale_replicas_of_a_release(make_cluster, start_target):
    leader, follower, _ = make_cluster(binary=release("cb0a1e9")).nodes
    run(leader, "KEYSPACE ALTER default READS stale", "MSET a 1 b 2 c 3")
    leader.lead()

    def hits():
        return [line for line in follower("INFO", "stats").split() if line.startswith(b"keyspace_hits:")]

    wait_for(lambda: follower("GET", "a") and hits() != [b"keyspace_hits:0"], "a stale read")
    before = hits()
    done = keypact("export", url(target := start_target()), "--port", follower.port)
    assert (keys(target), hits(), done.stderr) == ({"a", "b", "c"}, before, "")


@pytest.mark.parametrize("prefix", ["", "copied:"])
def test_a_standby_skips_what_the_target_cannot_hold(source, start_target, export, prefix):
    create(source, copied="FEED off")
    run(source, f"JSON.SET {prefix}early $ 1", f"SET {prefix}late old")
    exporter = export(source, target := start_target(), "--service").following()
    run(source, f"DEL {prefix}late", f"JSON.SET {prefix}late $ []", f"JSON.ARRAPPEND {prefix}late $ 1")
    run(source, f"BF.ADD {prefix}seen x", f"SET {prefix}after 1")
    status = exporter.finish(1)
    assert (status["complete"], status["skipped"], keys(target)) == (False, ["json", "bloom"], {f"{prefix}after"})
    assert all(f'key "{prefix}{name}"' in exporter.errors.read_text() for name in ("early", "late", "seen"))
    assert export(source, target, "--service", "--allow-missing", "json,bloom").following().finish()["complete"]
    run(source, f"DEL {prefix}seen")
    assert export(source, target, "--service").following().finish(1)["skipped"] == ["json"]
    for flags, code in ((), 1), (("--allow-missing", "json"), 0):
        for done in (
            keypact("export", "--promote", "--json", url(target), *flags, check=False),
            source.cli("export", "--replace", "--json", url(target), *flags, check=False),
        ):
            assert (done.returncode, json.loads(done.stdout)["complete"]) == (code, code == 0)


def test_skipped_keys_are_copied_once_the_target_can_hold_them(source, start_target, export):
    target = start_target("valkey", "--proto-max-bulk-len", "1mb")
    exporter = export(source, target, "--service").following()
    run(source, "SET sparse x", "SETRANGE sparse 2000000 y")
    assert (exporter.finish(1)["skipped"], keys(target)) == (["too-large"], set())
    run(target, "CONFIG SET proto-max-bulk-len 4mb")
    assert export(source, target).following().finish()["complete"]
    assert target("STRLEN", "sparse") == 2_000_001


@pytest.mark.parametrize("flags", [(), ("--scan",), ("--allow-missing", "other")])
@pytest.mark.parametrize("is_early", [True, False])
def test_an_import_skips_a_type_that_keypact_lacks(node, start_target, tmp_path, cleanup, flags, is_early):
    redis, writes = start_target("redis8"), ("DEL odd", "ARSET odd 0 x", "SET after 1")
    run(redis, "SET odd old", *(writes if is_early else ()))
    cleanup.callback((follower := Follower(tmp_path, url(redis), node, flags)).kill)
    follower.following()
    run(redis, *(() if is_early else writes), "SET last 1")
    follower.wait(lambda: node("EXISTS", "last") and 'key "odd"' in follower.errors.read_text(), "the writes")
    follower.kill()
    follower.start()
    is_allowed = "other" in flags
    status = follower.following().finish(0 if is_allowed else 1)
    assert (status["complete"], status["skipped"], keys(node)) == (is_allowed, ["other"], {"after", "last"})
