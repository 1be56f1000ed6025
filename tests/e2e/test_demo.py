"""`keypact demo` and `keypact up` with each replication."""

import json

import pytest
from harness import Connection, keypact, up


@pytest.mark.parametrize("replication", ["chain", "leader-follower", "gossip"])
def test_the_demo_loses_nothing(replication):
    seen = json.loads(keypact("demo", "--replication", replication, "--clients", 4, "--json").stdout)
    assert seen["replication"] == replication and seen["acknowledged"] > 100 and seen["lost"] == 0
    assert seen["converged"] if replication == "gossip" else seen["verdict"] == "linearizable"


def test_up_gives_default_its_policy_and_keeps_it(tmp_path):
    port = None
    for start, flags in enumerate([("--nodes", 8, "--replication", "chain", "--partitions", 2), ()], 1):
        with up(tmp_path, *flags, port=port) as port:
            client = Connection("127.0.0.1", port + 7)
            assert b"chain" in client("KEYSPACE", "INFO", "default")
            assert client("INCR", "starts") == start


def test_init_refuses_an_illegal_policy_and_creates_nothing(tmp_path):
    done = keypact("init", "--nodes", "127.0.0.1:7001", "--out", tmp_path, "--replicas", 3, check=False)
    assert done.returncode == 2 and "keyspace default" in done.stderr
    assert not list(tmp_path.iterdir())
