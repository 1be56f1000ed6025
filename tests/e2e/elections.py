"""Checks that some work costs no leader its role, in a way that other processes of the machine cannot disturb."""

from contextlib import contextmanager

import pytest
from observing import info

# With these settings, waiting for a CPU or for the disk causes no election.
CALM = {"election_timeout_ms": 1500, "disk_hang_ms": 30_000, "slow_node_ms": 0}
# The shortest turn that can cause an election with the default settings: their timeout, less one heartbeat interval.
TURN_LIMIT_USEC = 250_000

# Only the long run has the machine to itself, which the default timeouts need.
with_both_timeouts = pytest.mark.parametrize(
    "timeouts", [pytest.param(CALM, id="calm"), pytest.param({}, id="default-timeouts", marks=pytest.mark.long)]
)


def terms(cluster):
    return {(node.id, group["name"]): group["term"] for node in cluster.nodes for group in node.status()["groups"]}


@contextmanager
def no_election(cluster):
    """No term changes, and no main thread computes for long enough to cause an election with the default timeouts.

    A short test needs `CALM`, and only Raft keyspaces: no setting extends the leases of the others.
    """
    before = terms(cluster)
    for node in cluster.nodes:
        assert node("CONFIG", "RESETSTAT") == "OK"
    yield
    for node in cluster.nodes:
        assert int(info(node, "stats")["longest_turn_cpu_usec"]) < TURN_LIMIT_USEC, node
    assert terms(cluster) == before
