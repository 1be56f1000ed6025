"""Nodes of `keypact up` are added, are removed and lose their directories."""

import fcntl
import json
import os
import shutil
import signal
import socket
import subprocess
from contextlib import ExitStack

from harness import BINARY, Connection, Node, is_running, wait_for
from loads import writing

GROUPS = ["catalog", "default"]
# Each node's id and incarnation.
FOUNDERS = {1: 1, 2: 1, 3: 1}


def is_made_of(up, asked, incarnations):
    """Whether the node `asked` lists exactly these nodes, and each is alive and votes in both groups."""

    def votes(row):
        return row["alive"] and all(row["groups"].get(group, {}).get("seat") == "voter" for group in GROUPS)

    rows = up.report(asked, "node", "list")["nodes"]
    return all(map(votes, rows)) and [(row["id"], row["incarnation"]) for row in rows] == sorted(incarnations.items())


def wait_for_members(up, asked, incarnations):
    wait_for(lambda: is_made_of(up, asked, incarnations), f"the voters {incarnations}", timeout=60)


def leaders(listing):
    """The leader of each of `GROUPS` in the output of `node list`, or `None`."""

    def leader(group):
        return next((row["id"] for row in listing["nodes"] if row["groups"].get(group, {}).get("leads")), None)

    return [leader(group) for group in GROUPS]


def wait_for_value(up, node_id):
    wait_for(lambda: up.call(node_id, "GET", "k") == b"v", f"a read through node {node_id}", timeout=60)


def test_a_cluster_that_has_grown_from_one_node_survives_restarts(start_up, up_directory):
    up = start_up("--nodes", 1)
    for _ in range(2):
        up.cli(1, "node", "add", "--dir", up_directory)
    wait_for(lambda: up.call(2, "SET", "k", "v") == "OK", "a write through node 2", timeout=60)
    os.kill(up.pid(1), signal.SIGKILL)
    wait_for_value(up, 1)
    up.stop()
    wait_for_value(start_up(), 3)


def test_a_node_that_was_never_admitted_blocks_no_start_and_can_be_added(start_up, up_directory, tmp_path):
    """`node add` leaves such a directory if it cannot tell whether the catalog has admitted the node."""
    start_up("--nodes", 1).stop()
    # Only a copy of the cluster admits the node.
    copy = shutil.copytree(up_directory, tmp_path / "copy")
    founder = Node(copy / "node-1").start()
    try:
        founder.wait_ready().cli("node", "add", "--dir", copy, "--timeout", 0)
    finally:
        founder.kill()
    (copy / "node-2").rename(up_directory / "node-2")

    up = start_up()
    assert list(up.nodes) == [1, 2]
    assert up.call(1, "SET", "k", "v") == "OK"
    up.cli(1, "node", "add", "--dir", up_directory)
    assert is_made_of(up, 2, {1: 1, 2: 1})
    assert "node 2 does not belong to the cluster yet: keypact node add --id 2" in up.stop()


def test_two_nodes_are_added_at_once_and_reuse_no_incarnation(start_up, up_directory):
    up = start_up("--nodes", 1)
    # A directory of node 3 in its fourth incarnation may still exist somewhere.
    (up_directory / "lives").write_text("1 1\n3 4\n")
    command = [BINARY, "node", "add", "--dir", up_directory, "--port", str(up.port(1))]
    with ExitStack() as cleanup:
        # Both commands wait for this lock, so they certainly overlap.
        lock = os.open(up_directory, os.O_RDONLY)
        cleanup.callback(os.close, lock)
        fcntl.flock(lock, fcntl.LOCK_EX)
        adders = []
        for _ in range(2):
            adder = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
            cleanup.enter_context(adder)
            cleanup.callback(adder.kill)
            adders.append(adder)
        for adder in adders:
            assert "waiting for another command that adds a node" in adder.stderr.readline()
        fcntl.flock(lock, fcntl.LOCK_UN)
        for adder in adders:
            errors = adder.stderr.read()
            assert adder.wait() == 0, errors
    assert is_made_of(up, 1, {1: 1, 2: 1, 3: 5})


def test_a_directory_that_is_lost_under_load_is_replaced(start_up, up_directory, tmp_path):
    """The leader loses its directory with its process, and then a follower while it runs."""
    up = start_up()
    leader = up.leader()
    follower = leader % 3 + 1
    incarnations = dict(FOUNDERS)
    with writing(up, list(FOUNDERS)) as writers:
        for victim in (leader, follower):
            if victim == leader:
                os.kill(up.pid(victim), signal.SIGKILL)
            # It is moved first, because the node or `up` may create a file at its path during a recursive removal.
            shutil.rmtree((up_directory / f"node-{victim}").rename(tmp_path / "removed"))
            incarnations[victim] += 1
            wait_for_members(up, victim % 3 + 1, incarnations)
            assert not is_running(up.pid(victim)), "nothing runs on a directory that is gone"
            writers.advance()
    assert [node["seat"] for node in up.report(1, "status")["nodes"]] == ["voter"] * 3
    log = up.stop()
    assert "its data directory is gone" in log and "with an empty directory, as incarnation 2" in log

    up = start_up()
    wait_for_members(up, 1, incarnations)
    up.stop()


def test_a_directory_that_is_missing_at_the_start_is_replaced_only_for_a_founder(start_up, up_directory):
    def check_replacement(incarnation):
        up = start_up()
        wait_for_members(up, 1, FOUNDERS | {2: incarnation})
        wait_for_value(up, 2)
        assert f"with an empty directory, as incarnation {incarnation}" in up.stop()

    up = start_up()
    wait_for(lambda: up.call(1, "SET", "k", "v") == "OK", "a write", timeout=60)
    up.stop()
    remains = up_directory / "lost-node-2-life-2-2"
    shutil.rmtree(up_directory / "node-2")
    check_replacement(2)
    assert not remains.exists()

    # Now a log without an identity remains, and the first name for such remains is taken.
    for name in ("identity", "format"):
        (up_directory / "node-2/data" / name).unlink()
    (up_directory / "lost-node-2-life-2/x").mkdir(parents=True)
    check_replacement(3)
    assert remains.is_dir()

    # The added node has the port of node 1, at another loopback address.
    up = start_up()
    address = ("127.0.0.2", up.port(1))
    at = f"127.0.0.2:{up.port(1)}"
    with socket.create_server(address):
        refused = up.cli(1, "node", "add", "--dir", up_directory, "--at", at, check=False)
    assert refused.returncode == 2 and at in refused.stderr
    up.cli(1, "node", "add", "--dir", up_directory, "--at", at)
    with Connection(*address) as added:
        assert added("GET", "k") == b"v"
    up.stop()

    shutil.rmtree(up_directory / "node-4")
    up = start_up()
    wait_for(lambda: "has no directory in" in up.log(), "the missing directory to be reported", timeout=60)
    up.cli(1, "node", "remove", 4)
    assert "node 4" in up.stop()


def test_a_fourth_node_joins_and_leads_and_a_founder_leaves(start_up, up_directory):
    up = start_up()
    remaining = {2: 1, 3: 1, 4: 1}

    def remove_node_1(incarnation):
        up.cli(3, "node", "remove", 1)
        wait_for_members(up, 2, remaining)
        moved = up_directory / f"removed-node-1-life-{incarnation}"
        wait_for(moved.is_dir, "its directory to be moved", timeout=60)

    with writing(up, list(remaining)) as writers:
        assert "node 4 votes in all groups" in up.cli(1, "node", "add", "--dir", up_directory).stdout
        wait_for_members(up, 2, FOUNDERS | remaining)
        assert leaders(json.loads(up.cli(2, "node", "transfer", 4, "--json").stdout)) == [4, 4]
        writers.advance()

        remove_node_1(incarnation=1)
        assert not is_running(up.pid(1))
        up.cli(2, "node", "add", "--dir", up_directory, "--id", 1)
        wait_for_members(up, 2, remaining | {1: 2})
        remove_node_1(incarnation=2)
    assert "removed: 1 (incarnation 2)" in up.cli(2, "node", "list").stdout
    up.stop()

    up = start_up()
    assert list(up.nodes) == list(remaining)
    wait_for_members(up, 2, remaining)


def test_a_removed_node_that_is_slow_to_stop_is_not_started_again(start_up, up_directory):
    """A second process would fail, and its removal would later move the directory of the next node with that id."""
    up = start_up()
    up.cli(2, "node", "add", "--dir", up_directory)
    os.kill(up.pid(1), signal.SIGSTOP)
    try:
        up.cli(2, "node", "remove", 1)
        wait_for(lambda: "node 1 was removed from the cluster" in up.log(), "the request to stop", timeout=60)
        # To start this node, `up` looks at all directories.
        up.cli(2, "node", "add", "--dir", up_directory, "--id", 5)
    finally:
        os.kill(up.pid(1), signal.SIGCONT)
    wait_for((up_directory / "removed-node-1-life-1").is_dir, "its directory to be moved", timeout=60)
    assert "node 1 was added" not in up.stop()


def test_impossible_changes_are_refused_with_their_reason(start_up, up_directory, tmp_path):
    up = start_up("--no-restart")

    def refusal(*words, code=1):
        done = up.cli(1, "node", *words, check=False)
        assert done.returncode == code, done.stderr
        return done.stderr

    def hears_node_3(node_id):
        status = json.loads(up.call(node_id, "KEYPACT", "STATUS"))
        return any(node["id"] == 3 and node["alive"] for node in status["nodes"])

    assert "node 2 is a member already" in refusal("add", "--dir", up_directory, "--id", 2)
    assert "node 9 is not a member" in refusal("remove", 9)
    assert "node 9 is not a member" in refusal("transfer", 9)
    refusal("add", "--dir", up_directory, "--at", f"127.0.0.1:{up.port(2)}", code=2)
    assert "--dir" in refusal("add", "--dir", tmp_path / "elsewhere", code=2)
    assert is_made_of(up, 1, FOUNDERS)

    os.kill(up.pid(3), signal.SIGKILL)
    wait_for(lambda: set(leaders(up.report(1, "node", "list"))) <= {1, 2}, "the others to lead", timeout=60)
    # Until the leader has noticed the failure, it counts node 3 as alive.
    wait_for(lambda: not hears_node_3(1) and not hears_node_3(2), "the others to miss node 3", timeout=60)
    assert "would lose quorum: 1 voters alive, 2 needed" in refusal("remove", 2)
    assert "has not caught up" in refusal("transfer", 3, "--patience", 5)
    up.cli(1, "node", "remove", 3)
    wait_for_members(up, 1, {1: 1, 2: 1})
    up.stop()
