"""A host with several cores is one copy of the data, and one place to its clients, also while its replicas move between the cores."""

import json
import os

import pytest
from feeds import call, create
from harness import wait_for
from test_cores import ask_core, lanes, make_services, query, set_cores  # noqa: F401
from test_shared_hosts import wait_until_safe

KEYSPACES = {
    "lf": "REPLICATION leader-follower PARTITIONS 2",
    "r": "PARTITIONS 2",
    "c": "REPLICATION chain PARTITIONS 2",
    "g": "REPLICATION gossip ACKS 1 PARTITIONS 2",
}
# The two tags belong to different partitions.
KEYS = [f"{name}:{{{tag}}}" for name in KEYSPACES for tag in "ab"]


def moving_partition(service):
    layout = json.loads(query(service, "keyspace", "info", "lf", "--json"))["layout"]
    return next((row for row in layout if len(row["replicas"]) == 6 and row["leader"]), None)


@pytest.mark.long
def test_the_leaders_host_fails_while_cores_are_raised(make_services):  # noqa: F811
    # At this rate each copy takes 20 s, and the host fails as soon as it has begun.
    services = make_services(3, move_bytes_per_second="1mb").nodes
    first = services[0]
    create(first, **KEYSPACES)
    for number in range(400):
        assert call(services, "SET", f"lf:{number}", os.urandom(100_000)) == "OK"
    for service in services:
        # Only the transfer of a checkpoint is throttled.
        assert service("SAVE") == "OK"
        set_cores(service, 2)
    wait_for(lambda: any("learners" in service.log() for service in services), "the new replicas to be added", 90)
    partition = wait_for(lambda: moving_partition(first), "a partition on both lanes")
    [lost] = [service for service in services if service.id == partition["leader"]]
    others = [service for service in services if service is not lost]
    for key in KEYS:
        assert call([lost], "SET", key, "before") == "OK"
    lost.kill()

    for key in KEYS:
        wait_for(lambda key=key: call(others, "GET", key) == b"before", key, 60)
        assert call(others, "SET", key, "after") == "OK"
    assert others[0].cli("node", "can-stop", others[0].id, check=False).returncode == 1
    assert [service.stop() for service in others] == [0, 0]
    for service in services:
        service.configure(move_bytes_per_second="64mb")
        service.start()
    for service in services:
        service.wait_ready()
    wait_for(lambda: lanes(first, "lf") == [[1] * 3, [2] * 3], "the move to end", 120)
    wait_until_safe(first)
    query(first, "verify")


def test_each_core_uses_the_replicas_of_its_own_host(make_services):  # noqa: F811
    *others, own = make_services(3, init=["--cores", 2]).nodes
    wait_for(lambda: len(own.status()["nodes"]) == 6, "all cores to join")
    create(own, cart="REPLICATION gossip PARTITIONS 2")
    wait_for(lambda: lanes(own, "cart") == [[1] * 3, [2] * 3], "a partition in each lane")
    wait_until_safe(own)
    for service in others:
        service.pause()
    try:
        for core in 1, 2:
            assert [ask_core(own, core, "SADD", f"cart:{{{tag}}}", core) for tag in "ab"] == [1, 1]
            assert [ask_core(own, core, "SCARD", f"cart:{{{tag}}}") for tag in "ab"] == [core, core]
    finally:
        for service in others:
            service.resume()
