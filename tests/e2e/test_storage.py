"""A data directory that has lost synced data is refused, by its own node or by the peers."""

import os
import shutil
from pathlib import Path

import pytest
from harness import wait_for

PAGE = 4096
SMALL = {"segment_bytes": 256 << 10}


def increment(node, count):
    with node.connect() as connection:
        replies = [connection("INCR", "n") for _ in range(count)]
    assert all(isinstance(reply, int) for reply in replies), replies


def restore(node, copy):
    shutil.rmtree(node.data)
    shutil.copytree(copy, node.data)


def assert_refused(node, reason):
    logged = len(node.log())
    assert node.start().process.wait(30) == 3
    assert reason in node.log()[logged:]


def segments(node):
    return sorted(node.data.glob("wal-*"))


@pytest.mark.parametrize("end", ["stop", "kill"])
def test_any_deleted_or_truncated_file_is_named(make_cluster, tmp_path, end):
    node = make_cluster(1, checkpoint_after_bytes=4096, **SMALL).nodes[0]
    increment(node, 200)
    wait_for(lambda: list(node.data.glob("checkpoint-*2-*.snap")), "a checkpoint")
    node.stop()
    node.configure(checkpoint_after_bytes=1 << 20)
    increment(node.start().wait_ready(), 3)
    assert node("SET", "last", "the last acknowledged write") == "OK"
    getattr(node, end)()
    # A kill can leave files that recovery does not need: a checkpoint beside its successor, or a segment that was just begun.
    *replaced, checkpoint = sorted(node.data.glob("checkpoint-*2-*.snap"))
    for path in replaced:
        path.unlink()
    *_, segment = (path for path in segments(node) if b"the last acknowledged write" in path.read_bytes())
    shutil.copytree(node.data, tmp_path / "intact")
    named = [node.data / name for name in ("format", "inventory", "log.created")]
    for path in [segment, checkpoint, *named]:
        for damage in (os.remove, lambda path: os.truncate(path, path.stat().st_size // 2)):
            damage(path)
            assert_refused(node, path.name.split("-")[0])
            restore(node, tmp_path / "intact")
    assert node.start().wait_ready()("GET", "n") == b"203"


def test_an_identity_replaced_by_another_intact_file_is_refused(node):
    node.stop()
    for name in ("format", "inventory", "log.created", "witness"):
        shutil.copy(node.data / name, node.data / "identity")
        assert_refused(node, "identity")


def test_a_write_leaves_synced_pages_alone_and_may_be_torn(make_cluster):
    node = make_cluster(1, segment_bytes=1 << 20).nodes[0]
    increment(node, 20)
    node.stop()
    (segment,) = segments(node)
    before = segment.read_bytes()
    used = -(-len(before.rstrip(b"\0")) // PAGE) * PAGE
    segment.write_bytes(before[: used - PAGE] + b"\xa5" * PAGE + before[used:])
    assert node.start().wait_ready()("INCR", "n") == 21
    assert segment.read_bytes()[: used - PAGE] == before[: used - PAGE]


def test_an_older_copy_is_fenced_and_rejoins_with_a_new_directory(make_cluster, tmp_path):
    """Only nodes 1 and 2 have the writes. Node 2 is rolled back, and could elect node 3."""
    cluster = make_cluster(**SMALL)
    witness, outdated, behind = cluster.nodes
    outdated.stop()
    shutil.copytree(outdated.data, tmp_path / "older")
    outdated.start().wait_ready()
    behind.stop()
    increment(witness.wait_ready(), 50)
    outdated.stop()
    witness.stop()
    restore(outdated, tmp_path / "older")
    witness.start()
    wait_for(lambda: witness("PING"))
    behind.start()
    assert_refused(outdated, "fenced")
    assert behind.wait_ready()("GET", "n") == b"50"

    witness.stop()
    assert_refused(outdated, "fenced")
    witness.start().wait_ready()

    witness.cli("node", "remove", outdated.id)
    shutil.rmtree(outdated.directory)
    address = f"{outdated.host}:{outdated.port}"
    witness.cli("node", "add", "--id", outdated.id, "--dir", cluster.directory, "--at", address, "--patience", 0)
    outdated.start().wait_ready()
    wait_for(
        lambda: [member["seat"] for member in outdated.group()["members"]] == ["voter"] * 3,
        "the new incarnation to vote",
    )
    assert outdated("INCR", "n") == 51


def test_a_directory_from_init_cannot_be_deployed_twice(make_cluster, tmp_path):
    cluster = make_cluster(start=False, **SMALL)
    node = cluster.node(3)
    shutil.copytree(node.data, tmp_path / "unused")
    increment(cluster.start().node(3), 5)
    node.kill()
    shutil.copytree(node.data, tmp_path / "current")
    restore(node, tmp_path / "unused")
    assert_refused(node, "deployed twice")
    restore(node, tmp_path / "current")
    assert node.start().wait_ready()("GET", "n") == b"5"


def test_a_follower_stops_when_a_leader_lacks_its_committed_entries(make_cluster, tmp_path):
    """A majority is rolled back together, and the third node's memory of their positions is gone."""
    cluster = make_cluster(checkpoint_after_bytes=4096, **SMALL)
    intact, *others = cluster.nodes
    for node in others:
        node.stop()
        shutil.copytree(node.data, tmp_path / str(node.id))
    increment(cluster.start().node(1), 100)
    intact.kill()
    last_term = max(node.group()["term"] for node in others)
    for node in others:
        node.stop()
    for node in others:
        restore(node, tmp_path / str(node.id))
    for node in cluster.nodes:
        (node.data / "witness").unlink()
    for node in others:
        node.start()
    assert others[0].wait_ready()("SET", "n", "other") == "OK"
    # Logs are compared by term, so the contradiction is certain to show only in a term that was not used before.
    for node in others * 10:
        if node.group()["term"] <= last_term + 1:
            node.lead()
    assert_refused(intact, "contradicts")


def test_a_stopped_cluster_is_restored_from_copies_of_all_directories(make_cluster, tmp_path):
    cluster = make_cluster(**SMALL)
    for act in (lambda node, copy: shutil.copytree(node.data, copy), restore):
        increment(cluster.node(1), 5)
        for node in cluster.nodes:
            node.kill()
        for node in cluster.nodes:
            act(node, tmp_path / str(node.id))
        cluster.start()
    assert cluster.node(2)("GET", "n") == b"5"


def test_the_portable_path_uses_no_direct_io_and_writes_the_same_format(make_cluster):
    node = make_cluster(1, env={"KEYPACT_PORTABLE": "1"}, **SMALL).nodes[0]
    increment(node, 200)
    assert "portable system calls" in node.log()
    node.pause()
    flags = [int(info.read_text().split()[3], 8) for info in Path(f"/proc/{node.process.pid}/fdinfo").iterdir()]
    assert flags and not any(flag & os.O_DIRECT for flag in flags)
    node.kill()
    node.env = {}
    assert node.start().wait_ready()("GET", "n") == b"200"
