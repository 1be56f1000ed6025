"""Data directories and running clusters of release 84f8814, whose binary KEYPACT_RELEASED_BIN names."""

import itertools
import os
import tarfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import release_fixtures
from harness import BINARY, Connection, Error, up, wait_for


@pytest.mark.parametrize("name", release_fixtures.NAMES)
def test_a_released_directory_opens_whole(name, network, tmp_path):
    # The directories name fixed ports, which are free in a private namespace.
    with tarfile.open(release_fixtures.DIRECTORY / f"{name}.tar.xz") as archive:
        archive.extractall(tmp_path)
    ids = [1, 3, 4] if name == "membership" else [1]
    for start in (1, 2):
        with up(tmp_path, port=release_fixtures.PORT) as port:
            for node_id in ids:
                client = Connection("127.0.0.1", port + node_id - 1)
                release_fixtures.check(client)
            wait_for(lambda c=client: c("LLEN", "list") == 0, "cluster version 2")
            assert client("SELECT", 1) == "OK"
            assert client("RPUSH", "starts", "x") == start


def write_until(stop, node, acknowledged):
    """Increments each of its keys once, so that a value other than 1 shows a lost or repeated write."""
    keys = (f"{node.id}-{n}" for n in itertools.count())
    while not stop.is_set():
        try:
            with node.connect() as client:
                while not stop.wait(0.002):
                    if not isinstance(client("INCR", key := next(keys)), Error):
                        acknowledged.append(key)
        except OSError:
            time.sleep(0.05)


def test_a_rolling_upgrade_under_load_loses_nothing(make_cluster):
    released = os.environ["KEYPACT_RELEASED_BIN"]
    cluster = make_cluster(binary=released, checkpoint_after_bytes=16384)
    one, two, three = cluster.nodes
    stop, acknowledged = threading.Event(), {node: [] for node in cluster.nodes}

    def progress():
        goals = {node: len(keys) + 150 for node, keys in acknowledged.items()}
        wait_for(lambda: all(len(acknowledged[node]) >= goal for node, goal in goals.items()), "writes at every node")

    def restart(node, binary):
        assert node.stop() == 0
        node.binary = binary
        node.start().wait_ready()
        progress()

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(write_until, stop, node, keys) for node, keys in acknowledged.items()]
        try:
            progress()
            restart(one, BINARY)
            one.lead()
            progress()
            assert "version" in one("HSET", "h", "f", "v"), "old nodes could not apply it"
            restart(one, released)
            for node in (one, two, three):
                restart(node, BINARY)
            wait_for(lambda: one("HSET", "h", "f", "v") == 1, "cluster version 2")
            progress()
        finally:
            stop.set()
    for writer in writers:
        writer.result()
    for node, keys in acknowledged.items():
        assert set(node("MGET", *keys)) == {b"1"}
    one.cli("verify")
    three.stop()
    three.binary = released
    assert three.start().process.wait(30) != 0, "the release refuses a directory of version 2"
