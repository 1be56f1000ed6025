"""`keypact debug bundle`: what its archive holds, what it must never hold, and nodes that do not answer."""

import hashlib
import json
import os
import re
import tarfile
import time

import pytest
from changing import keyspace, policy, run
from harness import Error, keypact, wait_for
from ports import free_port
from test_tls import start

OF_NODE = {"status.json", "info.txt", "settings.json", "metrics.txt", "slowlog.json", "transactions.json"}
HISTORY = {"events.json", "samples.json"}
OF_CLUSTER = {"cluster/keyspaces.json", "cluster/nodes.json", "cluster/moves.json"}


def paths(nodes, names=OF_NODE | HISTORY):
    return {f"node-{node.id}/{name}" for node in nodes for name in names}


def bundle(node, path, *flags):
    """The files by their paths below the archive's directory, and the reasons for the missing ones."""
    printed = json.loads(node.cli("debug", "bundle", path, "--json", *flags).stdout)
    with tarfile.open(path) as archive:
        files = {member.name.split("/", 1)[1]: archive.extractfile(member).read().decode() for member in archive}
    index = json.loads(files.pop("index.json"))
    assert printed == {"path": str(path), "bytes": path.stat().st_size, "index": index}
    assert {row["path"]: row["bytes"] for row in index["files"]} == {p: len(text.encode()) for p, text in files.items()}
    return files, {row["path"]: row["reason"] for row in index["missing"]}


def metric_names(text):
    return set(re.findall(r"^\w+", text, re.MULTILINE))


def protected(cluster, password):
    for node in cluster.nodes:
        node.configure(password=password)
        node.password = password
    return cluster


def test_a_bundle_has_every_node_and_no_secret_or_key(make_cluster, tmp_path):
    cluster = protected(make_cluster(start=False), "marker-password").start()
    node, number = cluster.leader("catalog"), "918273645546"
    assert node("CONFIG", "SET", "slowlog-log-slower-than", 0) == "OK"
    run(
        node,
        "CLIENT SETNAME marker-client",
        "ACL SETUSER marker-user on >marker-secret ~marker-pattern* +@all",
        "HOTKEYS START METRICS 1 CPU",
        "KEYSPACE CREATE words PARTITIONING range SPLIT marker-boundary",
        f"KEYSPACE CREATE numbers PARTITIONING range ORDER integer SPLIT {number}",
        "KEYSPACE SPLIT words marker-split",
        "KEYSPACE CREATE altered",
        "KEYSPACE ALTER altered PARTITIONING range SPLIT marker-point",
        "KEYSPACE CREATE streams",
        "XADD streams:marker-stream * marker-field marker-value",
        "SET marker-prefix:marker-key marker-value",
        "PUBLISH marker-channel marker-value",
        ("EVAL", "redis.log(redis.LOG_WARNING, 'marker-log')", 0),
    )
    assert node("EVAL", "return redis.error_reply('MARKERCODE x')", 0).startswith("MARKERCODE")
    assert isinstance(node("marker-command"), Error) and isinstance(node("AUTH", "marker-user", "marker-wrong"), Error)
    keyspace(node, "ALTER streams REPLICATION gossip")
    wait_for(lambda: b"marker-stream" in (policy(node, "streams")["cancelled"] or b""), "the cancellation")
    assert any("a key is a stream" in each.http("/console/api/cluster")[1] for each in cluster.nodes)
    secrets = [node("KEYPACT", "NODE", "TOKEN").decode(), hashlib.sha256(b"marker-secret").hexdigest(), number]
    # `INFO` has a line of text for each running change, which a bundle has only in its status.
    wait_for(lambda: b"keyspace_changes:0" in node("INFO"), "the end of all changes")

    files, missing = bundle(node, tmp_path / "bundle.tar.gz")

    assert (set(files), missing) == (paths(cluster.nodes) | OF_CLUSTER, {})
    for path, text in files.items():
        assert [word for word in ["marker", *secrets] if word.lower() in text.lower()] == [], path
    own = {path.split("/")[1]: text for path, text in files.items() if path.startswith(f"node-{node.id}/")}
    events = [event for path in paths(cluster.nodes, {"events.json"}) for event in json.loads(files[path])]
    messages = [event["message"] for event in events]
    assert any("is the leader in term" in message for message in messages)
    assert "the change of keyspace 'streams' (alter) is cancelled: (omitted)" in messages
    assert any(message.startswith("keyspace 'words' is created: REPLICATION raft") for message in messages)
    assert {"xadd", "keyspace|create"} <= {entry["command"] for entry in json.loads(own["slowlog.json"])}
    settings = json.loads(own["settings.json"])
    assert (settings["slowlog-log-slower-than"], settings["maxmemory-policy"]) == ("0", "noeviction")
    # Whatever else is omitted here is new, and belongs on one of the lists if it is harmless.
    assert "(omitted)" not in own["settings.json"] + own["info.txt"] + own["samples.json"] + files["cluster/nodes.json"]
    assert {line.split('"')[1] for line in own["status.json"].splitlines() if "(omitted)" in line} <= {
        "state_hash",
        "policy",
    }
    assert metric_names(own["metrics.txt"]) == metric_names(node("METRICS").decode())


def test_a_bundle_names_the_nodes_that_are_down_or_hang(cluster, tmp_path):
    node, dead, hung = cluster.nodes
    dead.kill()
    hung.pause()

    def prompt_bundle():
        """A timeout for each of the hung node's eight files would make every attempt late, unlike a busy machine."""
        path = tmp_path / "bundle.tar.gz"
        path.unlink(missing_ok=True)
        began = time.monotonic()
        contents = bundle(node, path, "--timeout", 2)
        return time.monotonic() - began < 14 and contents

    files, missing = wait_for(prompt_bundle, "a bundle that waits for the hung node only briefly", timeout=60)
    assert paths([node]) <= set(files)
    for path in paths([dead, hung]):
        assert "does not answer" in missing[path], path


def test_events_come_through_a_peer_if_an_http_port_is_out_of_reach(make_cluster, tmp_path):
    cluster = make_cluster(2)
    first, second = cluster.nodes
    second.kill()
    second.configure(http=f"127.0.0.1:{free_port()}")
    second.start()
    wait_for(lambda: second("SET", "k", "v") == "OK" and all(row["alive"] for row in first.status()["nodes"]))
    files, missing = bundle(first, tmp_path / "bundle.tar.gz")
    assert missing == {} and json.loads(files["node-2/events.json"])


def test_a_restricted_user_gets_what_it_may_read(node, tmp_path):
    run(node, "ACL SETUSER watcher on >pass +metrics", "ACL SETUSER app on >pass ~* +@read")
    files, missing = bundle(node, tmp_path / "bundle.tar.gz", "--user", "watcher", "--password", "pass")
    assert paths([node], {"status.json", "metrics.txt"} | HISTORY) <= set(files)
    assert missing["node-1/settings.json"] == "NOPERM this user may not run CONFIG GET *"
    done = node.cli("debug", "bundle", tmp_path / "none", "--user", "app", "--password", "pass", check=False)
    assert done.returncode == 2 and "NOPERM" in done.stderr and not (tmp_path / "none").exists()


def test_a_bundle_over_tls(make_cluster, tmp_path):
    nodes = start(protected(make_cluster(2, start=False, init=["--tls"]), "secret").nodes)
    files, missing = bundle(nodes[0], tmp_path / "bundle.tar.gz", "--cacert", nodes[0].directory / "tls/ca.crt")
    assert (set(files), missing) == (paths(nodes) | OF_CLUSTER, {})


def test_a_bundle_is_private_and_overwrites_nothing(node, tmp_path):
    done = keypact("debug", "bundle", "--port", node.port, cwd=tmp_path)
    [path] = tmp_path.iterdir()
    assert done.stdout.startswith(f"wrote {path.name} (") and "node 1: collected" in done.stderr
    before = path.read_bytes()
    done = node.cli("debug", "bundle", path, check=False)
    assert done.returncode == 2 and "exists already" in done.stderr
    assert (path.read_bytes(), path.stat().st_mode & 0o777) == (before, 0o600)


@pytest.mark.long
@pytest.mark.parametrize("size", [1, 9])
def test_a_bundle_of_released_nodes(make_cluster, tmp_path, size):
    cluster = make_cluster(size, binary=os.environ["KEYPACT_RELEASE_cb0a1e9"])
    files, missing = bundle(cluster.nodes[0], tmp_path / "bundle.tar.gz")
    assert (set(files), missing) == (paths(cluster.nodes) | OF_CLUSTER, {})
