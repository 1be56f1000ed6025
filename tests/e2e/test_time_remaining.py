"""The time remaining of a move, as `KEYSPACE MOVES`, the command line and the console show it."""

import re
import subprocess

from changing import run, wait_for_end
from harness import BINARY, Cluster, Node, wait_for
from playwright.sync_api import expect
from test_console import card, visit  # noqa: F401
from test_keyspaces import keyspace, layout

MIB = 1 << 20
VALUE = "v" * (MIB // 16)


def fill(node: Node, mib: int) -> None:
    for first in range(0, 16 * mib, 16):
        run(node, *[("SET", f"k:{n}", VALUE) for n in range(first, first + 16)])


def create_outside_the_leader(cluster: Cluster) -> tuple[Node, Node, Node]:
    """Returns the catalog's leader, the node with the only replica of the new keyspace `k`, and the third node."""
    leader = cluster.leader("catalog")
    assert keyspace(leader, "CREATE", "k", "REPLICAS", 1) == "OK"
    source, target = (node for node in cluster.nodes if node is not leader)
    if (holder := layout(leader, "k")[0]["replicas"][0]["node"]) != source.id:
        assert keyspace(leader, "MOVE", "k", 0, holder, source.id) == "OK"
        wait_for_end(leader)
    return leader, source, target


def test_a_move_shows_its_time_remaining_only_while_it_advances(make_cluster, visit) -> None:  # noqa: F811
    cluster = make_cluster(move_bytes_per_second="1mb", checkpoint_after_bytes="1mb")
    leader, source, target = create_outside_the_leader(cluster)
    fill(source, 64)
    assert keyspace(leader, "MOVE", "k", 0, source.id, target.id) == "OK"

    [row] = wait_for(lambda: [row for row in keyspace(leader, "MOVES") if row["remaining_seconds"]], "an estimate")
    assert 0 < row["bytes_copied"] < row["bytes"]
    page = visit(leader, "view=activity")
    expect(card(page, "Moves")).to_contain_text(re.compile(r"about \d+ (s|min) left in all"))
    expect(card(page, "Moves").get_by_role("cell").last).to_have_text(re.compile(r"\d+ (s|min)"))

    drain = [BINARY, "node", "drain", str(source.id), "--host", leader.host, "--port", str(leader.port)]
    with subprocess.Popen(drain, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as following:
        try:
            assert any(re.search(r"to copy, about \d+ (s|min) left", line) for line in following.stderr)
        finally:
            following.kill()

    target.pause()
    [row] = wait_for(lambda: [row for row in keyspace(leader, "MOVES") if row["state"] == "blocked"], "the obstacle")
    assert (row["remaining_seconds"], row["total_remaining_seconds"]) == (None, None)
    target.resume()
    wait_for(lambda: keyspace(leader, "MOVES")[0]["remaining_seconds"], "a new estimate")
