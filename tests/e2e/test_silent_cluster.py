"""Commands that wait for a cluster must end when its nodes stop answering."""

import json
import subprocess
from contextlib import ExitStack

import pytest
from harness import BINARY, wait_for
from ports import free_port

pytestmark = pytest.mark.long


def start(stack, log, node, *args):
    """Starts a command, whose standard error goes to `log`."""
    command = [BINARY, *map(str, args), "--port", str(node.port)]
    errors = stack.enter_context(log.open("w"))
    process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=errors))
    stack.callback(process.kill)
    return process


def stuck_partition(cluster):
    """Creates a partition on two nodes and kills one, so that it cannot move. Returns the other, and the dead one."""
    assert cluster.node(1)("KEYSPACE", "CREATE", "k", "REPLICAS", 2) == "OK"
    (partition,) = json.loads(cluster.node(1).cli("keyspace", "info", "k", "--json").stdout)["layout"]
    holder, dead = (cluster.node(replica["node"]) for replica in partition["replicas"])
    dead.kill()
    wait_for(lambda: isinstance(holder("KEYSPACE", "MOVES"), list), "a leader of the catalog")
    return holder, dead


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_waiting_commands_give_up(make_cluster, tmp_path, fault):
    cluster = make_cluster(5)
    holder, dead = stuck_partition(cluster)
    new = "--dir", cluster.directory, "--at", f"127.0.0.1:{free_port()}"
    # Each command with what it prints once it waits.
    commands = [
        (("keyspace", "alter", "k", "--partitions", 2), "%"),
        (("node", "drain", holder.id), "remaining"),
        (("rebalance",), "remaining"),
        (("node", "add", *new, "--timeout", 600), "waiting for node 6"),
    ]
    with ExitStack() as stack:
        waiting = []
        for number, (args, progress) in enumerate(commands):
            log = tmp_path / f"{number}.log"
            waiting.append((start(stack, log, holder, *args), log))
            wait_for(lambda log=log, progress=progress: progress in log.read_text(), f"{args} to wait")
        for node in set(cluster.nodes) - {dead}:
            getattr(node, fault)()
        for process, log in waiting:
            assert process.wait(90) == 2, log.read_text()
            assert "no node of the cluster has answered for" in log.read_text().splitlines()[-1]


def test_a_drain_is_followed_at_another_node_if_the_first_hangs(make_cluster, tmp_path):
    cluster = make_cluster(5)
    holder, dead = stuck_partition(cluster)
    # The plan is made first, so that the node that hangs can be one that receives no replica.
    moves = json.loads(holder.cli("node", "drain", holder.id, "--timeout", 0, "--json").stdout)["moves"]
    involved = {holder.id, dead.id, *(node for move in moves for node in move["add"])}
    asked = next(node for node in cluster.nodes if node.id not in involved)
    with ExitStack() as stack:
        log = tmp_path / "log"
        process = start(stack, log, asked, "node", "drain", holder.id)
        wait_for(lambda: "remaining" in log.read_text(), "the drain to wait")
        asked.pause()
        dead.start()
        assert process.wait(90) == 0, log.read_text()
