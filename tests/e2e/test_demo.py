"""`keypact demo` and `keypact up` with each replication."""

import json
import os

import pytest
from harness import Connection, keypact, up


def test_the_default_demo_reports_its_figures_and_leaves_nothing_behind(tmp_path):
    seen = json.loads(keypact("demo", "--json", "--seconds", 3, env=os.environ | {"TMPDIR": str(tmp_path)}).stdout)
    assert (seen["lost"], seen["verdict"]) == (0, "linearizable")
    for field in ("operations", "acknowledged", "p50_us", "p99_us"):
        assert isinstance(seen[field], int) and seen[field] > 0, field
    assert seen["write_gap_ms"] > 0
    assert not list(tmp_path.iterdir())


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
