"""A key that cannot be copied is named, the others follow, and the copy counts as incomplete exactly while it lacks such a key."""

import json

import pytest
import test_export_follow
import test_follow
from changing import keyspace, run
from test_export_follow import Exporter, keys, url
from test_follow import Follower, assert_equal, compare, settle

cleanup, start_source, follow = test_follow.cleanup, test_follow.start_source, test_follow.follow
export = test_export_follow.export

LIMIT_BYTES = 1 << 20
LARGE = "x" * (LIMIT_BYTES + 1)
METHODS = [pytest.param((), id="psync"), pytest.param(("--scan",), id="scan")]


@pytest.fixture
def small(make_cluster):
    """A node with a low value limit, and a keyspace `g` that has no streams."""
    [node] = make_cluster(1, value_limit_bytes=LIMIT_BYTES).nodes
    assert keyspace(node, "CREATE g REPLICATION gossip") == "OK"
    return node


def own_keys(node):
    return {key for key in keys(node) if not key.startswith("keypact-")}


def await_left_out(follower, count):
    def has_count():
        status = follower.status()
        return (status.get("phase"), status.get("pending_keys"), status.get("skipped_keys")) == ("following", 0, count)

    follower.wait(has_count, f"{count} keys to be left out")


def write_refused_keys(source):
    run(source, ("SET", "string", LARGE), ("HSET", "hash", "large", LARGE), "DEL g:stream", "XADD g:stream * a b")


@pytest.mark.parametrize("flags", METHODS)
def test_an_import_goes_on_and_is_complete_once_the_keys_are_gone_or_copied(small, start_source, follow, flags):
    run(source := start_source(), "MSET string old g:stream old", "HSET hash small 1")
    follower = follow(source, small, *flags).following()
    write_refused_keys(source)
    run(source, "APPEND string more", "HSET hash other 2", "COPY string twin")
    settle(source, small, follower)
    await_left_out(follower, 4)
    assert (own_keys(small), follower.status()["skipped"]) == ({"marker"}, ["too-large", "refused"])
    for name in "string", "hash", "g:stream", "twin":
        assert follower.errors.read_text().count(f'not copied: key "{name}"') == 1
    run(source, "DEL twin", "SET string new", "HDEL hash large", "SET g:stream new")
    await_left_out(follower, 0)
    assert follower.finish()["complete"]
    assert_equal(source, small)


@pytest.mark.parametrize("flags", METHODS)
@pytest.mark.parametrize("is_early", [True, pytest.param(False, marks=pytest.mark.long)])
def test_an_import_stays_incomplete_after_a_restart(small, start_source, follow, flags, is_early):
    source = start_source()
    if is_early:
        write_refused_keys(source)
    follower = follow(source, small, *flags).following()
    if not is_early:
        write_refused_keys(source)
    await_left_out(follower, 3)
    settle(source, small, follower)
    follower.kill()
    run(source, "DEL hash")
    follower.start()
    status = follower.following().finish(1)
    assert (status["complete"], status["skipped_keys"], own_keys(small)) == (False, 2, {"marker"})
    assert 'such as key "string" of database 0' in follower.errors.read_text()
    assert compare(source, small, code=1)["different"] == 2


def test_a_swap_and_a_flush_reach_the_keys_that_are_left_out(make_cluster, start_source, follow):
    [node] = make_cluster(1, value_limit_bytes=LIMIT_BYTES).nodes
    follower = follow(source := start_source(), node).following()
    run(source, ("SET", "string", LARGE), ("SET", LARGE, "a long name"))
    await_left_out(follower, 2)
    run(source, "SWAPDB 0 1", "SELECT 1", "APPEND string more")
    settle(source, node, follower)
    await_left_out(follower, 2)
    assert keys(node, 1) == set()
    run(source, "FLUSHDB", database=1)
    await_left_out(follower, 0)
    follower.finish()


@pytest.mark.parametrize("flags", METHODS)
def test_an_import_leaves_out_what_a_user_may_not_access(node, start_source, tmp_path, cleanup, flags):
    run(node, "ACL SETUSER copier on >secret +@all ~keypact-* ~marker ~a*")
    run(source := start_source(), "ACL SETUSER copier on >secret +@all &* ~keypact-* ~marker ~a1 ~b*")
    flags = ("--user", "copier", "--password", "secret", *flags)
    cleanup.callback((follower := Follower(tmp_path, f"redis://copier:secret@{source.address}", node, flags)).kill)
    follower.following()
    run(source, "MULTI", "RPUSH list 1", "SORT list STORE a2", "SET b 1", "SET a1 1", "EXEC")
    settle(source, node, follower)
    await_left_out(follower, 3)
    assert (follower.finish(1)["skipped"], keys(node)) == (["refused"], {"a1", "marker"})


def test_a_user_without_config_learns_the_limit(small, start_source, follow):
    run(small, "ACL SETUSER copier on >secret ~* +@all -config")
    flags = ("--user", "copier", "--password", "secret")
    run(source := start_source(), ("SET", "early", LARGE))
    follower = follow(source, small, *flags).following()
    run(source, ("SADD", "late", LARGE))
    settle(source, small, follower)
    assert follower.finish(1)["skipped_keys"] == 2


@pytest.mark.long
def test_a_name_has_a_lower_limit_than_a_value(node, start_source, follow):
    follower = follow(source := start_source(), node).following()
    name = "x" * (17 << 20)
    source("SET", name, 1)
    await_left_out(follower, 1)
    source("DEL", name)
    assert follower.finish()["complete"]


def test_a_single_copy_keeps_the_keys_that_it_may_not_read(node, start_source):
    run(source := start_source(), "MSET ours new theirs stale", "ACL SETUSER copier on >secret +@all ~ours")
    run(node, "SET theirs live")
    done = node.cli("import", "--replace", f"redis://copier:secret@{source.address}", check=False)
    assert (done.returncode, node("MGET", "ours", "theirs")) == (1, [b"new", b"live"])


def test_a_filter_that_was_rebuilt_outlasts_a_copy_that_cannot_read_it(node, tmp_path):
    bloom_module = (0x3016E5A289BEF804).to_bytes(8, "big")
    (path := tmp_path / "dump.rdb").write_bytes(
        b"REDIS0012\x07\x04seen\x81" + bloom_module + b"\x02\x01\x00\xff" + bytes(8)
    )
    run(node, "BF.ADD seen x")
    node.cli("import", "--replace", "--allow-missing", "bloom", path)
    assert node("BF.EXISTS", "seen", "x") == 1


def test_a_single_copy_leaves_no_earlier_value(small, start_source, tmp_path):
    write_refused_keys(source := start_source())
    run(source, "SET fine 1", "SAVE")
    for origin in url(source), tmp_path / str(source.port) / "dump.rdb":
        run(small, "MSET string old hash old", "SET g:stream old")
        done = small.cli("import", "--replace", "--json", origin, check=False)
        report = json.loads(done.stdout)
        assert (done.returncode, report["complete"], keys(small)) == (1, False, {"fine"})
        assert report["skipped"] == {"too-large": 2, "refused": 1}


@pytest.mark.long
def test_a_standby_leaves_out_more_keys_than_it_can_list(node, make_cluster, export):
    [target] = make_cluster(1, value_limit_bytes=64 << 10).nodes
    names = [f"{'long' * 25}:{number}" for number in range(60)]
    exporter = export(node, target, "--enable-feed", "--service").following()
    run(node, *(("SET", name, "x" * (65 << 10)) for name in names))
    for _ in range(2):
        run(node, *(f"APPEND {name} more" for name in names))
        exporter.settle(node, target)
        assert (exporter.finish(1)["skipped"], keys(target)) == (["too-large"], {"marker"})
        exporter.start()
        exporter.following()
    run(node, ("DEL", *names))
    assert exporter.finish()["complete"]


@pytest.mark.parametrize("prefix", ["", pytest.param("g:", marks=pytest.mark.long)])
def test_a_standby_leaves_out_what_its_user_may_not_write(small, start_source, tmp_path, cleanup, prefix):
    run(target := start_source(), f"ACL SETUSER copier on >secret +@all ~keypact-* ~marker ~{prefix}open")
    arguments = (tmp_path, small, f"redis://copier:secret@{target.address}", ("--enable-feed", "--service"))
    cleanup.callback((exporter := Exporter(*arguments)).kill)
    exporter.following()
    run(small, f"SET {prefix}closed 1", f"SET {prefix}open 1")
    exporter.settle(small, target)
    assert (exporter.finish(1)["skipped"], keys(target)) == (["refused"], {"marker", f"{prefix}open"})
    assert f'key "{prefix}closed"' in exporter.errors.read_text()
    run(target, "ACL SETUSER copier ~*")
    exporter.start()
    assert exporter.following().finish()["complete"]
    assert f"{prefix}closed" in keys(target)


def test_a_standby_leaves_out_a_key_that_outgrows_a_limit_that_the_target_hides(node, start_source, export):
    target = start_source("--proto-max-bulk-len", "1mb", "--rename-command", "CONFIG", "")
    exporter = export(node, target, "--enable-feed").following()
    run(node, "SET string old", f"SETRANGE string {LIMIT_BYTES} x", "APPEND string more")
    exporter.settle(node, target)
    exporter.wait(lambda: keys(target) == {"marker"}, "the deletion of the earlier value")
    assert 'key "string"' in exporter.errors.read_text()
    run(node, "SET string new")
    assert exporter.finish()["complete"]
    assert target("GET", "string") == b"new"
