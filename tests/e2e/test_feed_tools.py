"""`keypact feed`, the flags and tables of keyspaces with feeds, and the metrics of named readers."""

import base64
import json
import re
import signal
import subprocess
from contextlib import contextmanager

import pytest
from changing import fields, run
from feeds import create, reset
from harness import BINARY, keypact, wait_for


@pytest.fixture
def nodes(shared_cluster):
    yield shared_cluster.nodes
    reset(shared_cluster.nodes[0])


def caught_up(node, *flags):
    return [json.loads(line) for line in node.cli("feed", *flags, "--until-caught-up").stdout.split("\n")[:-1]]


def keys(lines):
    return [change["key"] for line in lines for change in line["changes"]]


def readers(node, *keyspaces):
    return {row["name"]: row for row in json.loads(node.cli("feed", "--readers", *keyspaces, "--json").stdout)}


@contextmanager
def following(node, *flags, stdout=subprocess.PIPE):
    command = [BINARY, "feed", *flags, "--host", node.host, "--port", str(node.port)]
    with subprocess.Popen(command, stdout=stdout, stderr=subprocess.PIPE, text=True) as child:
        try:
            yield child
        finally:
            child.kill()


def test_a_line_is_a_transaction_whatever_its_bytes(nodes):
    create(nodes[0], a="PARTITIONS 4 FEED 1mb", b="DATABASE 2 FEED 1mb")
    awkward = 'quote" slash\\ line\n escape\x1b é'
    run(nodes[0], ("MSET", "a:1", awkward, b"a:\xff", b"\x00\xfe"), "HSET a:h f 1")
    run(nodes[0], "SET k v", "FLUSHDB", database=2)
    first, second = caught_up(nodes[1], "a", "--from", "oldest")
    common = {"keyspace": "a", "database": 0, "operation": "set", "cause": "write"}
    binary = [{"base64": base64.b64encode(raw).decode()} for raw in (b"a:\xff", b"\x00\xfe")]
    assert sorted(first["changes"], key=lambda change: change["key"] != "a:1") == [
        common | {"key": "a:1", "values": [awkward]},
        common | {"key": binary[0], "values": [binary[1]]},
    ]
    assert first["transaction"] != second["transaction"] and 0 < first["time_ms"] <= second["time_ms"]
    assert caught_up(nodes[2], "a", "--from", second["cursor"]) == caught_up(nodes[2], "a") == []
    flush = caught_up(nodes[2], "*", "--from", "oldest")[-1]["changes"]
    assert flush == [common | {"keyspace": "b", "database": 2, "key": None, "operation": "flush", "values": []}]
    assert keys(caught_up(nodes[0], "a", "--from", "oldest", "--match", "a:h*")) == ["a:h"]
    one, _ = caught_up(nodes[0], "a", "--from", "oldest", "--count", 1)
    assert keys(caught_up(nodes[0], "a", "--from", one["cursor"])) == ["a:h"]


@pytest.mark.parametrize("mib", [2, pytest.param(15, marks=pytest.mark.long)])
def test_a_large_transaction_is_one_line(node, mib):
    create(node, a="FEED 256mb")
    value, copies = "v" * (mib << 20), [f"a:{n}" for n in range(min(mib + 1, 6))]
    run(node, ("SET", "a:first", value), "MULTI", *(f"COPY a:first {key}" for key in copies), "EXEC")
    lines = caught_up(node, "a", "--from", "oldest")
    assert [keys([line]) for line in lines] == [["a:first"], copies]
    assert all(change["values"] == [value] for change in lines[1]["changes"])


def test_a_named_reader_starts_from_a_copy_then_resumes_and_reports_a_gap(make_cluster):
    nodes = make_cluster(feed_disk_bytes=0).nodes
    node = nodes[0]
    create(node, a="PARTITIONS 2 FEED 4kb", other="FEED 4kb")
    assert [line["changes"] for line in caught_up(node, "other", "--copy")] == [[]]
    run(node, *(f"SET a:{n} v" for n in range(300)))
    flags = ("a", "--copy", "--reader", "search", "--count", 50)
    copy = caught_up(node, *flags)
    assert sorted(keys(copy)) == sorted(f"a:{n}" for n in range(300))
    assert [(line["copy"], "cursor" in line) for line in copy] == [(True, False)] * (len(copy) - 1) + [(True, True)]
    run(node, "DEL a:7")
    assert keys(caught_up(nodes[1], *flags)) == ["a:7"]
    assert caught_up(nodes[2], *flags) == []
    assert (readers(node, "a")["search"]["lag_bytes"], readers(node, "other")) == (0, {})

    run(node, *(f"SET a:{n} {'v' * 1000}" for n in range(300)))
    failed = node.cli("feed", *flags, check=False)
    assert (failed.returncode, failed.stdout) == (1, "") and "FEEDGAP" in failed.stderr and "--forget" in failed.stderr
    assert re.search(r"search +a .*FEEDGAP", node.cli("feed", "--readers").stdout)
    node.cli("feed", "a", "--forget", "search")
    assert node.cli("feed", "a", "--forget", "search", check=False).returncode == 1
    assert node.cli("feed", "--readers").stdout == "no named readers\n"


def test_a_signal_or_a_closed_pipe_ends_it_cleanly(nodes):
    node = nodes[0]
    create(node, a="FEED 1mb")
    with following(node, "a", "--reader", "tail") as child:
        wait_for(lambda: "tail" in readers(node), "the first cursor")
        run(node, "SET a:1 v")
        assert keys([json.loads(child.stdout.readline())]) == ["a:1"]
        child.send_signal(signal.SIGINT)
        assert (*child.communicate(timeout=30), child.returncode) == ("", "", 0)
    assert caught_up(node, "a", "--reader", "tail") == []
    with following(node, "a", "--from", "oldest") as child:
        child.stdout.readline()
        child.send_signal(signal.SIGINT)
        assert child.wait(30) == 0
        assert caught_up(node, "a", "--from", child.stderr.read().split("'")[1]) == []
    with following(node, "a", "--from", "oldest") as child:
        child.stdout.readline()
        child.stdout.close()
        assert (child.wait(30), child.stderr.read()) == (0, "")


def test_mistakes_are_explained(nodes):
    create(nodes[0], a="FEED 1mb")
    for flags, code, text in [
        (["default"], 1, "NOFEED"),
        (["missing"], 1, "NOFEED"),
        (["a", "--from", "yesterday"], 1, "cursor"),
        (["a", "--reader", "no spaces"], 1, "name"),
        (["a", "--copy", "--from", "now"], 2, "cannot be used with"),
        (["a", "--forget", "x", "--copy"], 2, "cannot be used with"),
        (["a", "--count", 0], 2, "--count"),
        (["a", "--user", "nobody", "--password", "wrong"], 2, "invalid username-password"),
        ([], 2, "KEYSPACES"),
    ]:
        done = nodes[0].cli("feed", *flags, check=False)
        assert (done.returncode, done.stdout) == (code, "") and text in done.stderr, (flags, done.stderr)


def test_it_catches_up_under_constant_writes_as_a_restricted_user(nodes):
    node = nodes[0]
    create(node, a="PARTITIONS 4 FEED 64mb")
    run(node, "ACL SETUSER audit on >secret ~a:* +feed +time", *(f"SET a:early:{n} v" for n in range(50)))
    load = ["redis-benchmark", "-p", str(node.port), *"-c 8 -n 1000000 -r 1000 SET a:__rand_int__ v".split()]
    with subprocess.Popen(load, stdout=subprocess.DEVNULL) as writer:
        try:
            wait_for(lambda: node("DBSIZE") > 100, "the load")
            # With one transaction a call, the reader is slower than the writers, and never gets an empty batch.
            lines = caught_up(node, "a", "--from", "oldest", "--count", 1, "--user", "audit", "--password", "secret")
            assert writer.poll() is None
        finally:
            writer.kill()
    assert {f"a:early:{n}" for n in range(50)} <= set(keys(lines))


def test_it_continues_at_another_node_without_a_gap_or_a_repeat(cluster, tmp_path):
    seed, output = cluster.nodes[0], tmp_path / "lines"
    create(seed, a="PARTITIONS 3 FEED 1mb")

    def counts():
        lines = map(json.loads, output.read_text().split("\n")[:-1])
        return [int(change["values"][0]) for line in lines for change in line["changes"]]

    def write_and_wait(node):
        for _ in range(5):
            latest = wait_for(lambda: node.client().incr("a:n"), "a write")
        wait_for(lambda: latest in counts(), "the reader", 60)
        return latest

    def serves_reader(node):
        return node.running and b"cmd=feed" in node("CLIENT", "LIST")

    with output.open("w") as file, following(seed, "a", "--from", "oldest", "--reader", "r", stdout=file) as child:
        write_and_wait(seed)
        seed.kill()
        write_and_wait(cluster.nodes[1])
        cluster.start()
        hung = wait_for(lambda: next(filter(serves_reader, cluster.nodes), None), "the reader's node")
        hung.pause()
        other = next(node for node in cluster.nodes if node is not hung)
        latest = write_and_wait(other)
        child.send_signal(signal.SIGINT)
        assert child.wait(60) == 0, child.stderr.read()
    assert counts() == list(range(1, latest + 1))
    assert caught_up(other, "a", "--reader", "r") == []
    # Not earlier: its socket may hold a FEED SAVE of an older cursor.
    hung.resume()


def test_keyspace_commands_set_and_show_the_feed(nodes, tmp_path):
    node = nodes[0]
    assert "feed" not in node.cli("keyspace", "list").stdout
    node.cli("keyspace", "create", "a", "--feed", "2mb")
    listed = json.loads(node.cli("keyspace", "list", "--json").stdout)
    assert {row["name"]: row["feed"] for row in listed} == {"default": 0, "a": 2 << 20}
    for command in (["list"], ["info", "a"]):
        assert re.search(r"feed\n(.*\n)* a .* 2\.0 MiB\n", node.cli("keyspace", *command).stdout)
    node.cli("keyspace", "alter", "a", "--feed", "off")
    assert json.loads(node.cli("keyspace", "info", "a", "--json").stdout)["feed"] == 0
    gossip = ("--replication", "gossip", "--feed", "1mb")
    assert "FEED" in node.cli("keyspace", "create", "g", *gossip, check=False).stderr
    assert "FEED" in keypact("init", "--nodes", "127.0.0.1:7001", "--out", tmp_path, *gossip, check=False).stderr


def test_every_node_reports_the_lag_and_the_gap_of_a_reader(make_cluster):
    nodes = make_cluster(feed_disk_bytes=0).nodes
    node = nodes[0]
    create(node, a="FEED 16kb", b="FEED 16kb")
    caught_up(node, "a,b", "--reader", "slow")
    run(node, f"SET a:1 {'v' * 1000}")

    def metric(node, name, labels='reader="slow",keyspaces="a,b"'):
        found = re.search(rf"^keypact_feed_{name}{{{labels}}} (\S+)$", node.http("/metrics")[1], re.MULTILINE)
        return float(found[1]) if found else None

    for each in nodes:
        wait_for(lambda each=each: (metric(each, "reader_lag_seconds") or 0) > 0, f"the lag at {each}")
        assert 1000 < metric(each, "reader_lag_bytes") < 2000 and metric(each, "reader_gap") == 0
        # The lag comes from the partition's leader, but this size is that of the node's own replica.
        wait_for(lambda each=each: (metric(each, "bytes", 'keyspace="a"') or 0) > 1000, f"the change at {each}")
        assert 1000 < metric(each, "bytes", 'keyspace="a"') < 2000
    info, [saved] = node.client().info("feeds"), map(fields, node("FEED", "READERS"))
    assert info["feed_bytes"] > 1000 and info["feed_readers"] == 1
    expected = {"name": "slow", "keyspaces": "a|b", "saved_ms": saved["saved_ms"], "gap": 0}
    assert expected.items() < info["feed_reader0"].items()
    assert metric(node, "reader_saved_timestamp_seconds") == saved["saved_ms"] / 1000

    run(node, *(f"SET a:{n} {'v' * 1000}" for n in range(300)))
    wait_for(lambda: metric(node, "reader_gap") == 1, "the gap")
    assert metric(node, "reader_lag_seconds") is None
    node.cli("feed", "a,b", "--forget", "slow")
    wait_for(lambda: metric(node, "reader_gap") is None, "the series to end")
