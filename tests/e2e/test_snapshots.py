"""A node that is behind the others' logs gets a snapshot, from file to file, and then follows the log again."""

from contextlib import suppress

from harness import wait_for
from loads import check_values, fill
from observing import metric

# So little of the log is kept that a node needs a snapshot after a short absence.
SHORT_LOG = {
    "value_limit_bytes": 16 << 10,
    "checkpoint_after_bytes": 64 << 10,
    "tail_limit_bytes": 512 << 10,
    "frame_bytes": 4 << 20,
    "segment_bytes": 64 << 10,
    "log_bytes": 256 << 10,
}
INSTALLED = "default: installed a snapshot"


def checkpoints(node, extension="snap"):
    """The checkpoint files of `default`. An incomplete one has the extension `tmp`."""
    return list(node.data.glob(f"checkpoint-0000000000000002-*.{extension}"))


def is_receiving(node):
    for path in checkpoints(node, "tmp"):
        with suppress(FileNotFoundError):
            if path.stat().st_size > 300_000:
                return True
    return False


def test_a_node_that_was_away_for_long_gets_a_snapshot_and_serves_again(make_cluster):
    cluster = make_cluster(**SHORT_LOG)
    before = fill(cluster.nodes[0], "before", 64, 200)
    leader = cluster.leader()
    away, other = (node for node in cluster.nodes if node is not leader)
    away.kill()
    during = fill(leader, "during", 2000, 500)
    assert metric(leader, "checkpoints_total") >= 3, "the log was truncated meanwhile"

    # Stale reads show the node's own data.
    away.configure(reads="stale")
    away.start().wait_ready()
    wait_for(lambda: away.group()["applied"] == leader.group()["commit"], "the node to catch up", timeout=60)
    assert metric(away, "snapshots_installed_total") >= 1
    check_values(away, before | during)

    leader.kill()
    after = fill(cluster.leader_among([away, other]), "after", 64, 200)
    wait_for(lambda: metric(away, "keys") == len(before | during | after), "the node to follow or lead", timeout=60)
    check_values(away, after)
    assert away.stop() == other.stop() == 0


def test_a_snapshot_is_interrupted_by_the_death_of_either_end(make_cluster):
    """Half a snapshot must leave nothing behind that a start would take for a checkpoint."""
    cluster = make_cluster(**SHORT_LOG)
    leader = cluster.leader()
    away, other = (node for node in cluster.nodes if node is not leader)
    away.kill()
    big = fill(leader, "big", 800, 4000)
    # At this rate, the snapshot of 3 MB can be caught in the middle.
    away.configure(checkpoint_bytes_per_second=1 << 20, reads="stale")

    away.start()
    wait_for(lambda: is_receiving(away), "a snapshot to arrive", timeout=60)
    away.kill()
    assert not checkpoints(away)

    away.start()
    # The first snapshot's partial file is there until the node has recovered.
    wait_for(away.status, "the node to restart", timeout=60)
    wait_for(lambda: is_receiving(away), "the next snapshot to arrive", timeout=60)
    leader.kill()
    # `snapshots_installed_total` cannot show this, because it also counts the catalog's snapshot.
    assert not checkpoints(away) and INSTALLED not in away.log()
    assert cluster.leader_among([other, away]) is other, "a node that lacks entries is not elected"
    more = fill(other, "more", 50, 100)

    def has_installed():
        is_counted = metric(away, "snapshots_installed_total") >= 1
        return is_counted and metric(away, "keys") == len(big | more) and INSTALLED in away.log()

    wait_for(has_installed, "the new leader's snapshot", timeout=60)
    check_values(away, big)
    leader.start().wait_ready()
    wait_for(lambda: len({node.group()["applied"] for node in cluster.nodes}) == 1, "equal replicas", timeout=60)
    check_values(leader, more)
    assert [node.stop() for node in cluster.nodes] == [0, 0, 0]
