"""`keypact changes`, which lists the changes in a followed backup."""

import json
import os
import subprocess

from followed_backup import following, moment
from harness import keypact

HOSTILE = b"cart:\x1b[2J\n\xff" + "\u202e\u00e9".encode()


def listed(source, *flags):
    return [json.loads(line) for line in keypact("changes", source, "--json", *flags).stdout.splitlines()]


def operations(source, *flags):
    return [(row["operation"], row["key"]) for row in listed(source, *flags)]


def test_a_mistake_is_found_and_undone(node, tmp_path):
    assert node("KEYSPACE", "CREATE", "cart", "FEED", "1mb") == "OK"
    with following(node, tmp_path, "--enable-feed") as backup:
        start = moment()
        assert [node("SET", "cart:1", "x" * 100), node("SET", HOSTILE, b"\xff"), node("SET", "a", "1")] == ["OK"] * 3
        before = moment()
        assert node("DEL", "cart:1") == 1
        after = moment()
        assert node("SET", "a", "2") == "OK"
        backup.stop()
    assert operations(tmp_path, "--since", before) == [("del", "cart:1"), ("set", "a")]
    assert operations(tmp_path, "--keyspace", "default", "--until", after) == [("set", "a")]
    assert operations(tmp_path, "--key", "cart:1") == [("set", "cart:1"), ("del", "cart:1")]
    assert [row["values"] for row in listed(tmp_path, "--match", "cart:*", "--operation", "SET")] == [
        ["x" * 100],
        [{"base64": "/w=="}],
    ]
    text = keypact("changes", tmp_path, "--since", start).stdout
    assert r'cart  set "cart:\x1b[2J\n\xff\xe2\x80\xae' + '\u00e9"' in text and len(text.splitlines()) == 5
    (mistake,) = listed(tmp_path, "--around", after, "--operation", "del")
    assert operations(tmp_path, "--around", mistake["time"], "--within", "0") == [("del", "cart:1")]
    node.cli("restore", tmp_path, "--keyspace", "cart", "--replace", "--at", mistake["time_ms"] - 1)
    assert node("GET", "cart:1") == b"x" * 100

    assert 'no keyspace "card"' in keypact("changes", tmp_path, "--keyspace", "card").stderr
    assert "changes may be missing" in keypact("changes", tmp_path, "--since", "1h ago").stderr
    done = keypact("changes", tmp_path, "--until", "1h ago", check=False)
    assert done.returncode == 2 and "no record of this period" in done.stderr
    max(tmp_path.rglob("changes-*")).write_bytes(b"damaged")
    done = keypact("changes", tmp_path, check=False)
    assert done.returncode == 1 and "wrong checksum" in done.stderr


def test_each_change_is_listed_once_across_full_backups(node, tmp_path):
    with following(node, tmp_path, "--enable-feed", "--full-every", "1s") as backup:
        backup.wait(lambda: node("RPUSH", "list", node("LLEN", "list")) and len(backup.events("full")) > 1, "a backup")
        pushed = [[str(n)] for n in range(node("LLEN", "list"))]
        assert node("FLUSHALL") == "OK"
        backup.stop()
    assert [row["values"] for row in listed(tmp_path, "--key", "list")] == [*pushed, []]


def test_a_dropped_keyspace_is_listed(node, tmp_path):
    with following(node, tmp_path, "--enable-feed") as backup:
        assert (node("KEYSPACE", "CREATE", "cart", "FEED", "1mb"), node("SET", "cart:1", "x")) == ("OK", "OK")
        backup.covered()
        assert node("KEYSPACE", "DROP", "cart") == "OK"
        backup.wait(lambda: len(backup.events("full")) > 1, "the next full backup")
        backup.stop()
    created, dropped = listed(tmp_path, "--operation", "keyspace")
    assert (created["operation"], dropped["operation"]) == ("keyspace create", "keyspace drop")
    node.cli("restore", tmp_path, "--keyspace", "cart", "--at", dropped["time_ms"] - 1)
    assert node("GET", "cart:1") == b"x"


def test_a_time_is_read_as_date_prints_it(node, tmp_path):
    node.cli("backup", tmp_path)
    assert "has no changes" in keypact("changes", tmp_path, check=False).stderr
    for zone, shown in [("CST-8", "22:02:59.000+08:00"), ("UTC0", "14:02:59.000Z")]:
        env = os.environ | {"TZ": zone, "LC_ALL": "C"}
        for flags in ((), ("-R",), ("-u",), ("--rfc-3339=ns",)):
            text = subprocess.check_output(["date", "-d", "@1779026579", *flags], env=env, text=True)
            done = keypact("restore", tmp_path, "--at", text, "--port", node.port, env=env, check=False)
            assert f"cannot restore 2026-05-17T{shown}" in done.stderr, text
