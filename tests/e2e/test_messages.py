"""Errors name their cause, help is complete, and long work shows its progress."""

import json
import os
import re
import subprocess
import time
from contextlib import contextmanager

import pytest
from changing import fields, keyspace, policy, run
from harness import BINARY, Error, encode, keypact, wait_for
from reference_servers import VALKEY, reference_server

ADMINISTRATIVE = [
    "status",
    "node list",
    "node token",
    "node can-stop",
    "node drain 1 --dry-run",
    "node remove 9",
    "keyspace list",
    "keyspace create k",
    "keyspace alter default --partitions 2",
    "keyspace profile",
    "rebalance",
    "verify",
    "feed default",
    "feed --readers",
    "backup backup",
    "restore --abort",
    "debug bundle",
]


@contextmanager
def running(node, *args):
    command = [BINARY, *map(str, args), "--port", str(node.port)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def test_every_help_lists_every_subcommand(node):
    names = [name.decode().upper().split("|") for name in node("COMMAND", "LIST") if b"|" in name]
    assert len(names) > 100
    helps = {container: node(container, "HELP") for container, _ in names}
    for container, subcommand in names:
        assert subcommand in [line.split(" ")[0] for line in helps[container]], (container, subcommand)
    for subcommand in ("CREATE", "ALTER"):
        assert any(line.startswith(f"{subcommand} name") and "[FEED " in line for line in helps["KEYSPACE"])
    assert any(line.startswith("KILL") and "[NOT-USER " in line for line in helps["CLIENT"])
    assert {"STATUS", "VERIFY", "JOIN", "NODE"} < {line.split(" ")[0] for line in node("KEYPACT", "HELP")}


@pytest.mark.parametrize("password", ["wrong", ""])
def test_every_command_names_a_wrong_password(make_cluster, tmp_path, password):
    cluster = make_cluster(1, start=False, password="right")
    [node] = cluster.nodes
    node.password = "right"
    cluster.start()
    for line in ADMINISTRATIVE:
        env = os.environ | {"KEYPACT_PASSWORD": password}
        done = keypact(*line.split(), "--port", node.port, env=env, cwd=tmp_path, check=False)
        assert done.returncode != 0, line
        assert done.stderr.startswith(f"error: authentication failed at {node.host}:{node.port} ("), (line, done.stderr)


def test_status_names_a_node_with_another_password(make_cluster):
    cluster = make_cluster(2, start=False, password="right")
    first, second = cluster.nodes
    second.configure(password="other")
    first.password, second.password = "right", "other"
    cluster.start()
    assert "node 2 runs, but does not accept the password" in first.cli("status", check=False).stderr


def test_a_removed_node_says_so(make_cluster):
    cluster = make_cluster(3, hold_ms=500, forward_timeout_ms=1000, command_timeout_ms=3000)
    leader, (removed, _) = cluster.leader(), cluster.followers()
    leader.cli("node", "remove", removed.id)
    wait_for(lambda: removed.status()["removed"], "the node to learn of its removal")
    wait_for(lambda: isinstance(removed("GET", "k"), Error), "the node to lose its links")
    for command in ("GET k", "SET k v", "KEYSPACE CREATE k"):
        reply = removed(*command.split())
        assert re.match("(CLUSTERDOWN NOQUORUM|UNCERTAIN) this node was removed from the cluster", reply), reply
    warning = f"node {removed.id} at {removed.host}:{removed.port} was removed from the cluster"
    for line in ("status", "node list", "keyspace list", "verify"):
        assert warning in removed.cli(*line.split(), check=False).stderr, line
    endpoints = ",".join(f"{node.host}:{node.port}" for node in (removed, leader))
    assert "removed from" not in keypact("verify", "--endpoints", endpoints).stderr


def test_an_offline_edge_names_maxstaleness(make_cluster):
    cluster = make_cluster(2, start=False)
    home, edge = cluster.nodes
    home.configure(region="us")
    edge.configure(region="shop", edge=True, hold_ms=500)
    cluster.start()
    for name, bound in (("bounded", "MAXSTALENESS 500"), ("free", "")):
        assert keyspace(home, f"CREATE {name} HOME us READERS shop READS stale {bound}") == "OK"
        assert home("SET", f"{name}:1", "tea") == "OK"

    def has_copies():
        return {replica["keyspace"] for replica in edge.status()["replicas"] if replica["keys"]} >= {"bounded", "free"}

    wait_for(has_copies, "the edge's copies")
    home.kill()
    reply = wait_for(lambda: isinstance(reply := edge("GET", "bounded:1"), Error) and reply, "the bound to pass")
    assert reply.startswith("CLUSTERDOWN NOQUORUM") and "MAXSTALENESS of 500 ms" in reply
    assert edge("GET", "free:1") == b"tea"
    assert "MAXSTALENESS" not in edge("SET", "bounded:1", "coffee")
    status = edge.cli("status", check=False).stderr
    assert "serves stale reads of free; it refuses reads of bounded once it has been offline for MAXSTALENESS" in status


def test_dots_are_no_names(node):
    for name in (".", ".."):
        for options in ("", "ADOPT", "DATABASE 3"):
            assert keyspace(node, f"CREATE {name} {options}") == f"ERR a keyspace cannot be named '{name}'"
    assert keyspace(node, "CREATE ..a") == "OK"


@pytest.mark.long
def test_a_released_keyspace_named_by_dots_opens_restores_and_drops(make_cluster, node, tmp_path):
    [old] = make_cluster(1, binary=os.environ["KEYPACT_RELEASE_93ef05c"]).nodes
    run(old, "KEYSPACE CREATE ..", "SET ..:k v")
    old.kill()
    old.binary = BINARY
    old.start().wait_ready()
    wait_for(lambda: old("GET", "..:k") == b"v")
    old.cli("backup", tmp_path)
    for flags in ((), ("--keyspace", "..")):
        node.cli("restore", tmp_path, *flags)
        assert (policy(node, "..")["state"], node("GET", "..:k")) == (b"active", b"v")
        assert keyspace(node, "DROP ..") == "OK"


def test_one_of_a_thing_is_singular(node, tmp_path):
    (tmp_path / "log.aof").write_bytes(encode("SET", "k", "v"))
    assert node.cli("import", tmp_path / "log.aof").stdout.startswith("copied 1 key and 0 function libraries")
    assert "backed up 1 key (" in node.cli("backup", tmp_path / "backup").stdout
    wait_for(lambda: fields(keyspace(node, "INFO default"))["keys"] == 1)
    assert "\n1 key, " in node.cli("keyspace", "info", "default").stdout


@pytest.mark.parametrize("source", ["dump.rdb", "log.aof", "server"])
def test_an_import_shows_a_percentage(node, tmp_path, source):
    keys, value = 60, os.urandom(100_000)
    writes = [("SET", f"k{number}", value) for number in range(keys)]
    with reference_server(VALKEY, tmp_path) as server:
        assert {server(*write) for write in [*writes, ("SAVE",)]} == {"OK"}
        (tmp_path / "log.aof").write_bytes(b"".join(encode(*write) for write in writes))
        url = f"redis://127.0.0.1:{server.socket.getpeername()[1]}"
        assert node("CLIENT", "PAUSE", 60_000, "WRITE") == "OK"
        with running(node, "import", url if source == "server" else tmp_path / source, "--json") as process:
            wait_for(lambda: re.search(rb"tot-net-in=\d{6}", node("CLIENT", "LIST")), "the first batch")
            # A line is due after a batch that ends at least this long after the start.
            time.sleep(2)
            assert node("CLIENT", "UNPAUSE") == "OK"
            output, errors = process.communicate(timeout=60)
    assert json.loads(output)["keys"] == keys
    percent, copied = map(int, re.search(r"^(\d+)%: (\d+) keys copied", errors, re.MULTILINE).groups())
    assert 0 < copied < keys and abs(percent - 100 * copied / keys) <= 5, errors


def test_an_adoption_shows_progress_before_the_node_replies(make_cluster):
    [node] = make_cluster(1, command_timeout_ms=120_000, script_time_limit_ms=60_000).nodes
    assert node("SET", "u:1", "v") == "OK"
    with node.connect() as busy:
        busy.send("EVAL", "while true do end", 1, "u:1")
        wait_for(lambda: b"jobs_running:1" in node("INFO", "stats"), "the script to occupy the partition")
        with running(node, "keyspace", "create", "u", "--adopt") as process:
            assert re.match(r"(estimating|preparing|copying), 0%", process.stderr.readline())
            node("SCRIPT", "KILL")
            assert process.communicate(timeout=60)[0] == "keyspace u created\n"
