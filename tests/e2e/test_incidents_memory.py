"""A memory limit warns before it refuses writes, and the status says which limit it is and what fills it."""

import json
import re

import pytest
from harness import Error, wait_for
from rehearsal import Operator, rehearses

pytestmark = pytest.mark.long

MIB = 1 << 20
VALUE = "x" * 50_000


def create(node, name, options=""):
    assert node("KEYSPACE", "CREATE", name, *options.split()) == "OK"


def memory_conditions(node):
    conditions = json.loads(node.cli("status", "--json", check=False).stdout)["health"]["conditions"]
    return [row for row in conditions if row["kind"] in ("memory_low", "memory_full")]


def gauge(node, series):
    """The sum over the cores."""
    found = re.findall(rf"^keypact_{series}(?:\{{.*\}})? (\d+)$", node.http("/metrics")[1], re.MULTILINE)
    return sum(map(int, found))


def push_until(node, key, series, used_bytes):
    while gauge(node, series) < used_bytes:
        assert not isinstance(node("RPUSH", key, VALUE, VALUE), Error)


def push_until_refused(node, key):
    wait_for(lambda: str(node("RPUSH", key, VALUE)).startswith("OOM"), "a refusal")


@rehearses("memory_low", "memory_full")
def test_a_queue_fills_a_node(make_cluster, tmp_path):
    [node] = make_cluster(1, maxmemory="8mb").nodes
    operator = Operator([node], tmp_path)
    for name in ("accounts", "mailer"):
        create(node, name)
    assert node("SET", "accounts:1", VALUE) == "OK"
    push_until(node, "mailer:outbox", "maxmemory_used_bytes", 0.92 * 8 * MIB)
    low = operator.notice("memory_low", limit=8 * MIB, key="mailer:outbox")
    assert "keyspace mailer holds 7." in low.message and low.condition["value"] >= 0.92 * 8 * MIB
    assert node.cli("status", "--check").returncode == 0
    assert "mailer:outbox" in low.type_step("find the largest keys")
    low.type_next_command()
    low.wait_until_over()
    assert gauge(node, "maxmemory_bytes") == 10 * MIB

    push_until_refused(node, "mailer:outbox")
    full = operator.notice("memory_full", keyspace="accounts", limit=10 * MIB, key="mailer:outbox")
    assert "keyspace mailer holds 9." in full.message or "keyspace mailer holds 10." in full.message
    assert {row["kind"] for row in memory_conditions(node)} == {"memory_full"}
    full.type_next_command()
    assert node("SET", "accounts:2", 1) == "OK"
    full.type_step("a node's `maxmemory`", SIZE="32mb")
    full.wait_until_over()


@rehearses("memory_low", "memory_full")
def test_a_queue_fills_its_keyspace(cluster, tmp_path):
    node = cluster.nodes[0]
    operator = Operator(cluster.nodes, tmp_path)
    create(node, "jobs", "PARTITIONS 4 MAXMEMORY 4mb")
    assert wait_for(lambda: gauge(node, "keyspace_maxmemory_bytes")) == 4 * MIB
    push_until(node, "jobs:mail", "keyspace_maxmemory_used_bytes", 0.91 * 4 * MIB)
    low = operator.notice("memory_low", keyspace="jobs", limit=4 * MIB, key="jobs:mail")
    assert len(memory_conditions(node)) == 1, "one of the three nodes gives the warning"
    low.type_next_command()
    low.type_step("a keyspace's own limit", SIZE="5mb")
    low.wait_until_over()

    push_until_refused(node, "jobs:mail")
    full = operator.notice("memory_full", keyspace="jobs", limit=5 * MIB, key="jobs:mail")
    assert "its own MAXMEMORY" in full.message
    full.type_next_command()
    wait_for(lambda: node("SET", "jobs:more", 1) == "OK", "a write")
    full.type_step("a keyspace's own limit", SIZE="16mb")
    full.wait_until_over()


def test_only_memory_that_cannot_be_freed_raises_the_warning(make_cluster):
    [node] = make_cluster(1, maxmemory="8mb").nodes
    create(node, "page", "EVICTION allkeys-lru")
    create(node, "small", "EVICTION allkeys-lru MAXMEMORY 1mb")
    create(node, "session", "EVICTION volatile-lru MAXMEMORY 2mb")
    create(node, "photo", "STORAGE disk")
    for number in range(200):
        for keyspace in ("page", "small", "photo"):
            assert node("SET", f"{keyspace}:{number}", VALUE) == "OK"
        assert node("SET", f"session:{number}", VALUE, "EX", 3600) == "OK"
    assert gauge(node, "maxmemory_used_bytes") > 0.85 * 8 * MIB
    assert memory_conditions(node) == []

    for number in range(39):
        assert node("SET", f"session:lasting-{number}", VALUE) == "OK"
    [warning] = wait_for(lambda: memory_conditions(node), "a warning")
    assert (warning["kind"], warning["keyspace"]) == ("memory_low", "session")


def test_the_cores_of_a_host_get_one_warning_for_what_they_hold_together(make_cluster, network):
    [host] = make_cluster(1, network=network, port=7001, cores=2, maxmemory="16mb").nodes
    create(host, "page", "PARTITIONS 4 EVICTION allkeys-lru")
    create(host, "jobs", "PARTITIONS 4")
    for number in range(400):
        assert host("SET", f"page:{number}", VALUE) == "OK"
    assert memory_conditions(host) == []

    for number in range(305):
        wait_for(lambda number=number: host("SET", f"jobs:{number}", VALUE) == "OK", "a write")

    def warnings():
        return [row for row in memory_conditions(host) if "keyspace jobs holds 14." in row["message"]]

    [warning] = wait_for(warnings, "a warning")
    assert (warning["kind"], warning["limit"]) == ("memory_low", 16 * MIB)
