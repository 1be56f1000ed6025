"""`keypact up`: what a newcomer does, and what goes wrong around it."""

import json
import os
import re
import signal
import socket
import subprocess

import pytest
from harness import BINARY, Connection, is_running, keypact, wait_for
from loads import writing
from ports import HTTP_OFFSET, PEER_OFFSET, free_cluster_port

IDS = [1, 2, 3]


def refusal(directory, *flags):
    """The error of an `up` that must not start."""
    done = keypact("up", "--dir", directory, *flags, check=False)
    assert done.returncode == 2, done.stderr
    return done.stderr


def wait_until_all_are_alive(up):
    def are_alive():
        return [node["alive"] for node in up.report(1, "status")["nodes"]] == [True] * 3

    wait_for(are_alive, "all nodes to be alive", timeout=60)


def check_status(up, first_port):
    status = json.loads(up.cli(2, "status", "--json").stdout)
    assert status["cluster"] == "keypact"
    assert [(node["id"], node["alive"]) for node in status["nodes"]] == [(1, True), (2, True), (3, True)]
    for port, node in enumerate(status["nodes"], first_port):
        for name, offset in [("resp", 0), ("peer", PEER_OFFSET), ("http", HTTP_OFFSET)]:
            assert node[name] == f"127.0.0.1:{port + offset}"
    assert [node["role"] for node in status["nodes"]].count("leader") == 1
    assert [group["name"] for group in status["groups"]] == ["catalog", "default"]
    for group in status["groups"]:
        for field in ("term", "leader", "commit", "applied", "lag"):
            assert isinstance(group[field], int) and group[field] >= 0, (field, group)
    table = up.cli(1, "status").stdout
    assert "leader" in table and "default" in table


def test_a_cluster_serves_stops_and_serves_again(start_up, up_directory):
    port = free_cluster_port()
    up = start_up("--port", port)
    assert up.call(1, "SET", "greeting", "hello") == "OK"
    assert [up.call(node_id, "GET", "greeting") for node_id in IDS] == [b"hello"] * 3
    check_status(up, port)

    assert "All nodes stopped" in up.stop()
    assert not any(is_running(up.pid(node_id)) for node_id in IDS)
    assert "node 1 stopped as asked" in (up_directory / "node-1/node.log").read_text()
    assert f"none at port {port + 5}" in refusal(up_directory, "--port", port + 5)

    # The flags for a new cluster do not keep an existing one from starting.
    up = start_up("--nodes", 5, "--reads", "stale")
    assert up.call(3, "GET", "greeting") == b"hello"
    log = up.stop()
    assert "holds a cluster of 3 nodes, not of 5" in log
    assert "--reads stale is for a new cluster" in log


def test_a_killed_leader_is_restarted_and_loses_no_acknowledged_write(start_up):
    up = start_up()
    leader = up.leader()
    with writing(up, IDS, clients=6):
        os.kill(up.pid(leader), signal.SIGKILL)
        wait_for(lambda: "was restarted" in up.log(), "the restart", timeout=60)
        wait_until_all_are_alive(up)
        up.leader()
    assert "SIGKILL" in up.stop()


@pytest.mark.parametrize("flags", [[], ["--no-restart"]], ids=["restart", "no-restart"])
def test_a_node_that_exits_during_the_wait_for_health_does_not_stop_the_others(
    up_directory, tmp_path, monkeypatch, flags
):
    # With full disks the cluster serves, but never becomes healthy.
    monkeypatch.setenv("KEYPACT_DISK_RESERVE", "100tb")
    port, log = free_cluster_port(), tmp_path / "up.log"
    command = [BINARY, "up", "--json", "--dir", up_directory, "--port", str(port), *flags]
    with log.open("w") as errors, subprocess.Popen(command, stdout=subprocess.PIPE, stderr=errors) as up:
        try:
            wait_for(lambda: "waiting for the cluster to become healthy" in log.read_text(), "the wait", timeout=60)
            with Connection("127.0.0.1", port + 1) as client:
                killed = int(re.search(rb"process_id:(\d+)", client("INFO", "server"))[1])
            os.kill(killed, signal.SIGKILL)
            announcement = up.stdout.readline()
            assert announcement, log.read_text()
            first, second, third = (node["pid"] for node in json.loads(announcement)["nodes"])
            assert is_running(first) and is_running(third)
            assert (second is None) if flags else (second != killed and is_running(second))
            assert f"node 2 (process {killed}) exited" in log.read_text()
        finally:
            up.terminate()
    assert up.returncode == 0, log.read_text()


def test_when_up_is_killed_its_nodes_stop_cleanly(start_up, up_directory):
    up = start_up("--no-restart")
    pids = [up.pid(node_id) for node_id in IDS]
    assert all(map(is_running, pids))
    up.process.kill()
    wait_for(lambda: not any(map(is_running, pids)), "all nodes to end", timeout=60)
    for node_id in IDS:
        assert f"node {node_id} stopped as asked" in (up_directory / f"node-{node_id}/node.log").read_text()


def test_without_restart_a_killed_node_stays_down_and_status_asks_its_neighbour(start_up):
    up = start_up("--no-restart")
    os.kill(up.pid(1), signal.SIGKILL)
    wait_for(lambda: up.leader(asked=2) != 1, "another leader", timeout=60)
    killed = up.report(1, "status")["nodes"][0]
    assert killed["alive"] is False and killed["role"] is None
    assert f"--port {up.port(2)}" in up.cli(1, "status").stderr
    assert not is_running(up.pid(1))
    up.stop()


def test_a_node_that_cannot_be_started_is_tried_again_while_the_others_serve(start_up, up_directory):
    up = start_up()
    # A directory in the place of its log makes each start fail.
    obstacle = up_directory / "node-2/node.log"
    obstacle.unlink()
    obstacle.mkdir()
    os.kill(up.pid(2), signal.SIGKILL)

    def has_kept_failing():
        wait_for(lambda: client("SET", "k", "v") == "OK", "the others to serve", timeout=60)
        # The fourth attempt comes after delays of 1.5 s in all.
        return up.log().count("cannot start node 2") >= 4

    with up.connect(1) as client:
        wait_for(has_kept_failing, "four failed starts", timeout=60)
    obstacle.rmdir()
    wait_until_all_are_alive(up)
    assert "restarting in 200 ms" in up.stop()


@pytest.mark.parametrize(
    ("offset", "use"),
    [(1, "clients of node 2"), (PEER_OFFSET + 2, "peers of node 3"), (HTTP_OFFSET, "admin HTTP of node 1")],
)
def test_a_taken_port_is_named_before_anything_is_created(up_directory, offset, use):
    port = free_cluster_port()
    with socket.create_server(("127.0.0.1", port + offset)):
        error = refusal(up_directory, "--port", port)
    assert f"port {port + offset} " in error and use in error
    assert not up_directory.exists()


def test_a_directory_with_other_files_is_refused(tmp_path):
    (tmp_path / "letter.txt").write_text("dear")
    assert "not made by `keypact up`" in refusal(tmp_path, "--port", free_cluster_port())


def test_a_node_that_cannot_start_ends_up_with_its_error(start_up, up_directory, tmp_path):
    start_up().stop()
    config = up_directory / "node-2/keypact.toml"
    intact = config.read_text()
    config.write_text(intact.replace("id = 2", 'id = 2\ncolour = "red"'))
    error = refusal(up_directory)
    assert "unknown field `colour`" in error and "keypact.toml:" in error
    config.write_text(intact)

    format_file = up_directory / "node-1/data/format"
    intact = format_file.read_bytes()
    format_file.write_bytes(intact[:-1])
    assert "format" in refusal(up_directory)
    format_file.write_bytes(intact)

    # Without `lives`, the missing node's incarnations are unknown. An older copy would have forgotten its votes.
    (up_directory / "node-3").rename(tmp_path / "elsewhere")
    (up_directory / "lives").unlink()
    error = refusal(up_directory)
    assert "node-3 is missing" in error and "never an older copy" in error
