"""A followed backup or export that reports completeness has every acknowledged write, or says what it lacks."""

import json
import os
import re
import signal
import subprocess
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest
import test_export_follow
from changing import keyspace, layout, run
from feeds import create, follower_readers, repeating, sizes
from followed_backup import following, moment, ranges
from harness import BINARY, Error, keypact, wait_for
from test_backup_follow import restore
from test_export_follow import assert_equal, keys, proxy_to, url
from test_upgrade import release

cleanup, export = test_export_follow.cleanup, test_export_follow.export
source, start_target = test_export_follow.source, test_export_follow.start_target


@pytest.mark.parametrize("offset", ["-10", pytest.param("-0.45", marks=pytest.mark.long)])
def test_a_wrong_clock_does_not_end_catching_up(make_cluster, start_target, export, tmp_path, offset):
    cluster, target = make_cluster(start=False), start_target()
    asked, leader, _ = cluster.nodes
    [library] = Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
    asked.env = {"LD_PRELOAD": str(library), "FAKETIME": offset, "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    cluster.start()
    leader.lead()
    assert keyspace(leader, "ALTER default FEED 64mb") == "OK"
    wait_for(lambda: sizes(asked)["default"], "the feed")
    exporter, value = export(asked, target).following(), "x" * (1 << 20)
    with following(asked, tmp_path / "backup") as backup:
        processes = (exporter.process, backup.process)
        for process in processes:
            process.send_signal(signal.SIGSTOP)
        # These take several replies, and are newer than the present of the node that is asked.
        run(leader, *(("SET", f"key{n}", value) for n in range(16)))
        for process in processes:
            process.send_signal(signal.SIGINT)
            process.send_signal(signal.SIGCONT)
        assert [process.wait(60) for process in processes] == [0, 0], backup.log()
    expected = {f"key{n}" for n in range(16)}
    assert keys(target) == expected
    restore(leader, tmp_path / "backup")
    assert keys(leader) == expected


def test_catching_up_ends_although_no_reply_is_empty(source):
    create(source, k="PARTITIONS 3 FEED 64mb")
    run(source, *(f"SET k:{n} early" for n in range(50)))
    with repeating(lambda: run(source, *(f"SET k:{n} late" for n in range(5))), pause=0) as progress:
        progress(1)
        done = source.cli("feed", "k", "--from", "oldest", "--until-caught-up", "--count", 1)
    assert done.stdout.count("early") == 50


def test_new_and_adopted_keyspaces_are_followed(source, make_cluster, tmp_path):
    run(source, "SET session:1 old", "ACL SETUSER copier on >secret +backup +feed +info +cluster|nodes %R~*")
    with following(source, tmp_path, "--user", "copier", "--password", "secret") as backup:
        backup.wait(lambda: follower_readers(source), "the named reader")
        run(source, "KEYSPACE CREATE orders", "SET orders:1 paid")
        backup.covered()
        assert len(backup.events("full")) == 1
        source.cli("keyspace", "create", "session", "--adopt")
        backup.wait(lambda: len(backup.events("full")) > 1, "another full backup")
        run(source, "SET session:1 new")
        backup.covered()
        assert backup.events("progress")[-1]["copied_keyspaces"] == []
    target = make_cluster(1).nodes[0]
    assert restore(target, tmp_path)["warnings"] == []
    assert target("MGET", "session:1", "orders:1") == [b"new", b"paid"]


@pytest.mark.parametrize("is_released", [False, pytest.param(True, marks=pytest.mark.long)])
def test_a_backup_copies_gossip_periodically_and_at_its_end(make_cluster, tmp_path, is_released):
    node = make_cluster(1, **({"binary": release("93ef05c")} if is_released else {})).nodes[0]
    create(node, g="REPLICATION gossip")
    run(node, "SET g:gone 1", "SADD g:set a", "SET followed 1")
    with following(node, tmp_path, "--enable-feed", "--copy-every", "200ms") as backup:
        first = moment()
        run(node, "DEL g:gone", "SADD g:set b")
        backup.covered()
    target = make_cluster(1).nodes[0]
    assert "keyspace 'g' has no feed" in restore(target, tmp_path)["warnings"][0]
    assert (keys(target), target("SCARD", "g:set")) == ({"g:set", "followed"}, 2)
    resumed = moment()
    with following(node, tmp_path, "--copy-every", "0") as backup:
        backup.covered(resumed)
        run(node, "SET g:last 1")
        written = moment()
        backup.wait(lambda: backup.events("progress")[-1]["feed_complete_ms"] > written, "the feed")
        event = backup.events("progress")[-1]
        assert event["complete_ms"] < written and event["copied_keyspaces"] == ["g"]
        assert event["lag_ms"] > event["feed_lag_ms"]
        backup.stop()
        complete_ms = backup.events("stopped")[0]["complete_ms"]
        assert complete_ms > written
    restore(target, tmp_path)
    assert keys(target) == {"g:set", "g:last", "followed"}
    restore(target, tmp_path, "--at", complete_ms - 1)
    assert keys(target) == {"g:set", "g:last", "followed"}
    restore(target, tmp_path, "--at", first, "--keyspace", "g", "--replace")
    assert keys(target) == {"g:set", "g:gone"}
    newest = max(tmp_path.glob("*/copies/*/*.kpb*"))
    newest.write_bytes(b"damaged")
    assert keypact("restore", tmp_path, "--check", check=False).returncode == 1
    assert any(newest.name in warning for warning in restore(target, tmp_path)["warnings"])
    assert keys(target) == {"g:set", "followed"}


def test_an_export_copies_gossip_periodically_and_at_its_end(source, start_target, export):
    create(source, g="REPLICATION gossip")
    run(source, "SET g:gone 1", "SADD g:set a b", "SET followed 1")
    exporter = export(source, target := start_target(), "--copy-every", "200ms").following()
    run(source, "DEL g:gone", "SREM g:set a", "SET g:new 1")
    exporter.wait(lambda: keys(target) == {"g:set", "g:new", "followed"}, "another copy")
    exporter.kill()
    exporter = export(source, target, "--copy-every", "0").following()
    status = wait_for(lambda: (status := exporter.status())["lag_ms"] is not None and status, "a copy")
    assert status["lag_ms"] > status["feed_lag_ms"] == 0 and status["copied_keyspaces"] == ["g"]
    run(source, "SET g:last 1")
    assert exporter.finish()["full_copies"] == 0
    assert_equal(source, target)


def test_a_backup_that_is_stopped_at_once_can_restore_the_moment_that_it_reports(make_cluster, tmp_path):
    cluster = make_cluster(start=False)
    node, fast, slow = cluster.nodes
    [library] = Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
    for skewed, offset in ((fast, "+0.45"), (slow, "-0.45")):
        skewed.env = {"LD_PRELOAD": str(library), "FAKETIME": offset, "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    cluster.start()
    # The full backup has the time of the fastest leader, and a copy that of the slowest.
    create(node, g="REPLICATION gossip", spread="PARTITIONS 6")
    with following(node, tmp_path, "--enable-feed") as backup:
        backup.stop()
        [stopped] = backup.events("stopped")
    from_ms, to_ms = ranges(tmp_path)[-1]
    assert from_ms <= stopped["complete_ms"] - 1 <= to_ms


def test_a_stopped_backup_waits_for_the_time_of_its_full_backup(source, tmp_path):
    starts_ms = []

    def postpone_start(reply):
        """Makes BACKUP CURSOR answer as after a write under a leader whose clock was ahead."""
        if not (cut := re.fullmatch(rb"(\*3\r\n\$\d+\r\n\S+\r\n:)(\d{13})(\r\n:\d+\r\n)", reply)):
            return reply
        starts_ms.append(int(cut[2]) + 900)
        return b"%b%d%b" % (cut[1], starts_ms[-1], cut[3])

    with proxy_to(source, lambda _: False, edit_reply=postpone_start) as proxy:
        entry = SimpleNamespace(port=proxy.rsplit(":", 1)[1])
        with following(entry, tmp_path) as backup:
            backup.stop()
            [stopped] = backup.events("stopped")
    [(from_ms, to_ms)] = ranges(tmp_path)
    assert starts_ms[-1] == from_ms <= stopped["complete_ms"] - 1 <= to_ms


def test_the_time_of_a_gossip_copy_does_not_come_from_the_clock_of_the_backup(node, tmp_path):
    create(node, g="REPLICATION gossip")
    [library] = Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
    env = os.environ | {"LD_PRELOAD": str(library), "FAKETIME": "-3h", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    before = moment()
    with following(node, tmp_path, "--enable-feed", "--copy-every", "0", env=env) as backup:
        assert backup.events("progress")[-1]["complete_ms"] > before - 600_000


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP])
def test_the_last_copy_of_gossip_names_a_node_that_it_cannot_reach(cluster, start_target, export, tmp_path, fault):
    node, _, lost = cluster.nodes
    node.lead()
    create(node, g="REPLICATION gossip")
    run(node, "KEYSPACE ALTER default FEED 1mb", "SET g:first 1")
    exporter = export(node, target := start_target(), "--copy-every", "0").following()
    with following(node, tmp_path / "backup", "--copy-every", "0") as backup:
        lost.process.send_signal(fault)
        run(node, "RPUSH g:last a b")
        backup.stop()
        exporter.finish()
        for log in (backup.log(), exporter.errors.read_text()):
            assert f":{lost.port} is unreachable, so the copy lacks any writes to g " in log
    assert (keys(target), target("LRANGE", "g:last", 0, -1)) == ({"g:first", "g:last"}, [b"a", b"b"])


def test_a_keyspace_that_is_created_as_the_first_backup_begins_gets_a_feed(source, tmp_path):
    commands = ["KEYSPACE CREATE late FEED 0"]

    def create_once(request):
        if b"BEGIN" in request and commands:
            run(source, commands.pop())

    with proxy_to(source, lambda _: False, create_once) as proxy:
        entry = SimpleNamespace(port=proxy.rsplit(":", 1)[1])
        with following(entry, tmp_path, "--enable-feed") as backup:
            assert sizes(source)["late"]
            assert backup.events("progress")[-1]["copied_keyspaces"] == []
            backup.stop()
            assert len(backup.events("full")) == 1


def test_a_backup_that_has_missed_a_keyspace_is_repeated_after_a_request_to_stop(source, tmp_path):
    commands, processes = ["KEYSPACE CREATE late FEED 0"], []

    def create_and_stop(request):
        if b"BEGIN" in request and commands:
            wait_for(lambda: processes, "the process")[0].send_signal(signal.SIGINT)
            run(source, commands.pop(), "SET late:key v")

    with proxy_to(source, lambda _: False, create_and_stop) as proxy:
        command = [BINARY, "backup", tmp_path, "--follow", "--enable-feed", "--port", proxy.rsplit(":", 1)[1]]
        with subprocess.Popen(command) as process:
            processes.append(process)
            try:
                assert process.wait(60) == 0
            finally:
                process.kill()
    assert sizes(source)["late"]
    run(source, "DEL late:key")
    restore(source, tmp_path)
    assert keys(source) == {"late:key"}


def test_a_keyspace_that_is_created_as_the_last_backup_begins_gets_a_feed(source, tmp_path):
    commands, processes = ["KEYSPACE CREATE last FEED 0", "KEYSPACE CREATE late FEED 0"], []
    # The backup would otherwise learn the node's own address, and bypass the proxy for its second attempt.
    run(source, "ACL SETUSER default -cluster|nodes")

    def create_and_stop(request):
        if b"BEGIN" in request and commands:
            if len(commands) == 2:
                wait_for(lambda: processes, "the process")[0].send_signal(signal.SIGINT)
            run(source, commands.pop())

    with proxy_to(source, lambda _: False, create_and_stop) as proxy:
        command = [BINARY, "backup", tmp_path, "--follow", "--enable-feed", "--port", proxy.rsplit(":", 1)[1]]
        with subprocess.Popen(command) as process:
            processes.append(process)
            try:
                assert process.wait(60) == 0
            finally:
                process.kill()
    assert sizes(source)["last"]


def test_a_keyspace_that_is_created_again_gets_a_feed_and_one_turned_off_does_not(source, start_target, export):
    create(source, again="FEED 1mb", off="FEED 1mb")
    exporter = export(source, start_target(), "--enable-feed").following()
    exporter.process.send_signal(signal.SIGSTOP)
    run(source, "KEYSPACE ALTER off FEED off", "KEYSPACE ALTER again FEED off")
    run(source, "KEYSPACE DROP again", "KEYSPACE CREATE again FEED off")
    exporter.process.send_signal(signal.SIGCONT)
    exporter.said("keyspace off has no feed")
    exporter.finish()
    assert sizes(source)["again"] and not sizes(source)["off"]


@pytest.mark.parametrize("tool", ["backup", "export"])
def test_a_feed_is_offered_again_once_a_change_allows_it(source, start_target, export, tmp_path, tool):
    create(source, g="REPLICATION gossip")
    with ExitStack() as stack:
        if tool == "backup":
            stack.enter_context(following(source, tmp_path, "--enable-feed"))
        else:
            export(source, start_target(), "--enable-feed").following()
        run(source, "KEYSPACE ALTER g REPLICATION raft")
        wait_for(lambda: sizes(source)["g"], "the feed")


def test_enabling_a_feed_waits_for_a_change_of_its_keyspace(cluster, start_target, export):
    node = cluster.nodes[0]
    create(node, k="REPLICAS 1")
    [partition] = layout(node, "k")
    if partition["leader"] == node.id:
        node = cluster.nodes[1]
    run(node, "SET k:a v")
    # The change lasts as long as the only replica that it could copy from is down.
    (absent := cluster.nodes[partition["leader"] - 1]).kill()
    wait_for(lambda: keyspace(node, "ALTER k PARTITIONS 2") == "OK" or node("KEYSPACE", "MOVES"), "the change")
    exporter = export(node, target := start_target(), "--enable-feed")
    exporter.said("waiting for a change of k")
    run(node, "KEYSPACE CREATE late REPLICAS 1")
    absent.start()
    exporter.following().finish()
    assert keys(target) == {"k:a"}
    assert sizes(node)["late"], "a keyspace that is created during the wait gets its feed too"


def test_an_export_that_may_not_take_a_snapshot_scans_gossip_and_warns(source, start_target, export):
    create(source, g="REPLICATION gossip")
    run(source, "ACL SETUSER copier on >secret +feed +info +function|list +cluster|nodes +@read +select %R~*")
    flags = ["--user", "copier", "--password", "secret", "--copy-every", "0"]
    exporter = export(source, target := start_target(), *flags).following()
    run(source, "SET g:last 1")
    exporter.finish()
    assert "its last copy reads only one replica" in exporter.errors.read_text()
    assert keys(target) == {"g:last"}


@pytest.mark.long
def test_an_export_whose_snapshot_is_refused_scans_gossip_and_fails(source, start_target, export):
    create(source, g="REPLICATION gossip")
    exporter = export(source, target := start_target(), "--copy-every", "0").following()
    run(source, "SET g:last 1")
    with ExitStack() as backups:
        for _ in range(4):
            assert isinstance(backups.enter_context(source.connect())("BACKUP", "BEGIN", "keypact-backup-1"), list)
        exporter.finish(code=1)
    assert "the last copy of g failed" in exporter.errors.read_text()
    assert keys(target) == {"g:last"}


@pytest.mark.long
def test_the_last_copy_of_gossip_keeps_every_type_and_deadline(source, start_target, export):
    create(source, g="REPLICATION gossip PARTITIONS 4")
    run(source, "SET g:gone 1", "SADD g:set old")
    exporter = export(source, target := start_target(), "--copy-every", "0").following()
    run(source, "DEL g:gone", "SREM g:set old", "SADD g:set a b", "HSET g:hash f v", "RPUSH g:list a b a")
    run(source, "ZADD g:zset 1.5 a 2 b", "INCRBY g:count 7", "SET g:session x EX 100000")
    run(source, ("SET", "g:large", "x" * (5 << 20)))
    exporter.finish()
    assert target("PEXPIRETIME", "g:session") == source("PEXPIRETIME", "g:session")
    assert_equal(source, target)


@pytest.mark.long
def test_a_last_copy_that_fails_is_reported(cluster, start_target, export, tmp_path):
    create(cluster.nodes[0], cache="REPLICAS 1")
    holder = cluster.node(wait_for(lambda: layout(cluster.nodes[0], "cache")[0]["leader"]))
    (node := next(node for node in cluster.nodes if node is not holder)).lead()
    run(node, "KEYSPACE ALTER default FEED 1mb", "SET cache:1 1")
    exporter = export(node, target := start_target(), "--copy-every", "0").following()
    with following(node, tmp_path / "backup", "--copy-every", "0") as backup:
        run(node, "SET cache:2 1", "SET key 1")
        holder.kill()
        backup.process.send_signal(signal.SIGINT)
        exporter.finish(code=1)
        assert backup.process.wait(90) == 1 and "keyspaces without a feed: cache" in backup.log()
    assert "the last copy of cache failed" in exporter.errors.read_text()
    assert keys(target) == {"cache:1", "key"}


def test_every_write_before_a_drop_can_be_restored(source, tmp_path):
    create(source, k="PARTITIONS 2 FEED 1mb")
    counts = [0]

    def count():
        reply = source("EVAL", "return redis.call('EXISTS', KEYS[1]) == 1 and redis.call('INCR', KEYS[1])", 1, "k:n")
        return isinstance(reply, int) and not counts.append(reply)

    run(source, "SET k:n 0")
    with following(source, tmp_path) as backup:
        backup.wait(lambda: follower_readers(source), "the named reader")
        with repeating(count) as progress:
            progress()
            before = moment()
            assert keyspace(source, "DROP k") == "OK"
        backup.wait(lambda: len(backup.events("full")) == 2, "another full backup")
        backup.stop()
    source.cli("restore", tmp_path, "--keyspace", "k", "--at", before)
    source.cli("restore", tmp_path, "--keyspace", "k", "--at", ranges(tmp_path)[0][1], "--replace")
    assert int(source("GET", "k:n")) >= counts[-1]


@pytest.mark.parametrize("program", ["valkey", pytest.param("keypact", marks=pytest.mark.long)])
def test_a_standby_keeps_its_keys_during_a_new_copy(forgetful_node, start_target, export, program):
    node = forgetful_node
    assert keyspace(node, "ALTER default FEED 4kb") == "OK"
    run(
        node,
        "SET gone 1",
        "RPUSH list a b",
        "SET retyped 1",
        "SET timed 1 EX 9999",
        "SADD kept a",
        "SELECT 2",
        "SET x 1",
    )
    exporter, present = export(node, target := start_target(program)).following(), []
    exporter.process.send_signal(signal.SIGSTOP)
    run(node, "DEL gone retyped", "LPOP list", "SADD retyped a", "PERSIST timed", "SELECT 2", "DEL x")
    run(node, *(f"SET key{n} {'x' * 1000}" for n in range(20)))
    with repeating(lambda: not present.append(target("EXISTS", "kept")), pause=0) as progress:
        progress()
        exporter.process.send_signal(signal.SIGCONT)
        exporter.wait(lambda: exporter.status()["full_copies"] == 2, "a new copy")
        exporter.following()
    assert set(present) == {1}
    assert exporter.finish()["full_copies"] == 2
    assert_equal(node, target)


def test_a_standby_is_not_emptied_if_the_source_fails_during_a_new_copy(source, start_target, export):
    run(source, "SET kept 1", "SET timed 1 EX 9999")
    target, is_armed = start_target(), False

    def kill_source(request):
        if is_armed and b'"cursor":null' in request and request.endswith(b"EXEC\r\n"):
            source.kill()

    with test_export_follow.proxy_to(target, kill_source) as proxy:
        exporter, is_armed = export(source, proxy).following(), True
        with source.connect() as c:
            c.send("KEYSPACE", "CREATE", "new", "FEED", "off")
            exporter.said("retrying: source")
    done = keypact("export", "--promote", "--json", url(target), check=False)
    assert (done.returncode, json.loads(done.stdout)["complete"]) == (1, False)
    assert keys(target) == {"kept", "timed"} and target("TTL", "timed") <= 9999


def test_a_named_reader_belongs_to_its_user(source):
    run(source, *(f"ACL SETUSER {name} on nopass +@all -@dangerous ~{name}:*" for name in ("ada", "bob")))
    with source.connect() as ada, source.connect() as bob:
        assert ada("AUTH", "ada", "x") == bob("AUTH", "bob", "x") == ada("FEED", "SAVE", "default", "r", "$") == "OK"
        assert source("FEED", "SAVE", "default", "s", "$") == "OK"
        for name in ("r", "s"):
            for reply in (bob("FEED", "SAVE", "default", name, "$"), bob("FEED", "FORGET", "default", name)):
                assert isinstance(reply, Error) and reply.startswith("NOPERM")
        assert [reader["user"] for reader in follower_readers(source)] == [b"ada", b"default"]
    assert source("FEED", "FORGET", "default", "r") == 1
