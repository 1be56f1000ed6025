"""Chain, leader-follower and gossip groups go quiet in a cluster with many groups."""

import pytest
from harness import wait_for
from test_chaos import fields

POLICIES = {"chained": "chain", "followed": "leader-follower ACKS 1", "gossiped": "gossip"}


@pytest.mark.long
def test_quiesced_groups_serve_and_fail_over(cluster):
    a, b, c = cluster.nodes
    for name, policy in POLICIES.items():
        assert a("KEYSPACE", "CREATE", name, "PARTITIONS", 35, "REPLICATION", *policy.split()) == "OK"
    keys = [f"{name}:{number}" for name in POLICIES for number in range(10)]

    def leases_have_expired():
        partitions = map(fields, fields(a("KEYSPACE", "INFO", "followed"))["layout"])
        replicas = [fields(replica) for partition in partitions for replica in partition["replicas"]]
        return all((replica["staleness_ms"] or 0) > 4000 for replica in replicas if replica["role"] != b"leader")

    wait_for(leases_have_expired)
    assert [b("INCR", key) for key in keys] == [1] * len(keys)
    wait_for(leases_have_expired)
    c.kill()
    for key in keys:
        wait_for(lambda key=key: a("GET", key) == b"1", key)
        wait_for(lambda key=key: a("SET", key, 2) == "OK", key)
