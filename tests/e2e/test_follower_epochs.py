"""No write of an earlier run of an import or export lands after a later run has begun."""

import signal
import subprocess

import pytest
import test_export_follow
import test_follow
from harness import BINARY, wait_for
from test_export_follow import proxy_to
from test_follow import NO_PSYNC, assert_equal

cleanup, start_source, follow = test_follow.cleanup, test_follow.start_source, test_follow.follow
export = test_export_follow.export


def epoch(node):
    return node("FOLLOWER", "ATTACH", "*")[1]


def is_fenced(reply):
    return "FENCED" in str(reply)


@pytest.mark.parametrize("policy", ["raft", pytest.param("gossip", marks=pytest.mark.long)])
def test_a_frozen_node_does_not_apply_the_copies_of_a_killed_run(make_cluster, start_source, follow, policy):
    live, _, frozen = make_cluster(init=("--replication", policy)).nodes
    source = start_source(*NO_PSYNC)
    source("SET", "key", "old")
    killed = follow(source, frozen).following()
    # This connection stands for one of that run, with a copy that its node has not read yet.
    with frozen.connect() as connection:
        assert connection("FOLLOWER", "ATTACH", "*")[3] == 1
        killed.kill()
        wait_for(lambda: live("GET", "key") == b"old", "the first copy")
        frozen.pause()
        connection.send("SET", "key", "old")
        source("SET", "key", "new")
        wait_for(lambda: live("GET", "key") == b"old", "a leader")
        follow(source, live).following().finish()
        frozen.resume()
        assert connection.read() != "OK"
        wait_for(lambda: is_fenced(connection("SET", "key", "old")), "the node to learn of the epoch")
    assert live("GET", "key") == b"new"


def test_a_frozen_run_stops_when_it_wakes(node, start_source, follow):
    source = start_source(*NO_PSYNC)
    first = follow(source, node).following()
    first.process.send_signal(signal.SIGSTOP)
    source("SET", "key", "imported")
    follow(source, node).following().finish()
    assert node("SET", "key", "from the application") == "OK"
    first.process.send_signal(signal.SIGCONT)
    assert first.process.wait(60) == 2
    assert "has taken over" in first.errors.read_text()
    assert node("GET", "key") == b"from the application"


def test_a_run_continues_after_a_fence_that_registers_no_run(node, start_source, follow):
    source = start_source()
    follower = follow(source, node).following()
    for _ in range(5):
        source("INCR", "count")
        assert node("FOLLOWER", "FENCE", 0) == "OK"
    follower.finish()
    assert_equal(source, node)


def test_a_single_copy_fences_earlier_ones_and_its_own_lost_connection(node, start_source):
    source = start_source()
    source("SET", "key", "value")
    epochs = [epoch(node)]

    def cut_first_copy(request):
        if b"value" in request:
            epochs.append(epoch(node))
        return b"value" in request and len(epochs) == 2

    with proxy_to(node, cut_first_copy) as proxy:
        command = [BINARY, "import", f"redis://{source.address}", "--port", proxy.rsplit(":", 1)[1]]
        subprocess.run(command, check=True, timeout=60)
    assert epochs[0] < epochs[1] < epochs[2]
    assert node("GET", "key") == b"value"


def test_a_stalled_single_copy_stops_after_a_later_run(node, start_source):
    source = start_source()
    source("SET", "key", "stale")

    def take_over(request):
        if b"stale" in request:
            assert node("FOLLOWER", "FENCE", "*", 1, 7) == "OK"

    with proxy_to(node, lambda _: False, take_over) as proxy:
        command = [BINARY, "import", f"redis://{source.address}", "--port", proxy.rsplit(":", 1)[1]]
        done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=60)
    assert done.returncode == 2 and "has taken over" in done.stderr
    assert node("GET", "key") is None


def test_a_promotion_fences_the_export(node, make_cluster, export):
    [source] = make_cluster(1).nodes
    export(source, node, "--enable-feed").following().process.send_signal(signal.SIGSTOP)
    with node.connect() as connection:
        connection("FOLLOWER", "ATTACH", "*")
        source.cli("export", "--promote", f"redis://127.0.0.1:{node.port}")
        assert is_fenced(connection("SET", "key", "late"))


def test_a_user_fences_only_its_own_databases(make_cluster):
    [node] = make_cluster(1).nodes
    assert node("ACL", "SETUSER", "ada", "on", ">secret", "+@all", "~*", "db=3") == "OK"
    with node.connect() as connection:
        assert connection("AUTH", "ada", "secret") == "OK"
        replies = [str(connection("FOLLOWER", "FENCE", database)) for database in (3, 4, "*")]
    assert [reply.split()[0] for reply in replies] == ["OK", "NOPERM", "NOPERM"]
