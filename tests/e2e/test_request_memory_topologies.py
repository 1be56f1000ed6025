"""The account of requests also holds through a gateway, with `cores`, and in a cluster with faults."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from feeds import create
from harness import wait_for
from memory_limit import MIB, assert_within, documented_bytes
from test_cluster_time import set_clock
from test_cores import PORT
from test_gateways import gateway_of
from test_request_memory import FORMS, finish_job, is_refused, noise, prepare_forms
from test_resends import PATIENT

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

CLIENTS = 16
FIGURE_BYTES = documented_bytes(64 * MIB)
DOUBLE = "redis.call('SET', KEYS[2], string.rep(redis.call('GET', KEYS[1]), 2)) return redis.call('STRLEN', KEYS[2])"


def assert_refusals_are_whole(node):
    prepare_forms(node)
    for form in FORMS:
        reply = finish_job(node, form, ["SET result done", f"SETBIT flags {2**32 - 1} 1"])
        assert is_refused(reply), f"{form}: {reply}"
        assert node("MGET", "job", "other:job", "result") == [b"mail", b"mail", None], form


def assert_large_requests_are_served(node):
    """Together, the values are six times `maxmemory`."""
    create(node, files="STORAGE disk PARTITIONS 8")
    value = noise(8 * MIB)

    def work(number):
        source, target = f"files:{{{number}}}source", f"files:{{{number}}}target"
        with node.connect(timeout=150) as connection:
            assert connection("SET", source, value) == "OK"
            assert connection("EVAL", DOUBLE, 2, source, target) == 2 * len(value)
            return connection("GET", target) == 2 * value

    with ThreadPoolExecutor(CLIENTS) as pool:
        assert all(pool.map(work, range(CLIENTS)))


def test_through_a_gateway(make_cluster, memory_limit, tmp_path):
    cluster = make_cluster(1, start=False, maxmemory="64mb", **PATIENT)
    node_limit = memory_limit(cluster.nodes[0], FIGURE_BYTES)
    cluster.start()
    gateway = gateway_of(cluster, tmp_path / "gateway", "--maxmemory", "64mb", "--hold-ms", 20_000)
    gateway_limit = memory_limit(gateway, FIGURE_BYTES)
    with gateway:
        assert_refusals_are_whole(gateway.wait_ready())
        assert_large_requests_are_served(gateway)
        assert_within(node_limit)
        assert_within(gateway_limit)


def test_with_two_cores(make_cluster, memory_limit, network):
    cluster = make_cluster(1, start=False, network=network, port=PORT, init=["--cores", 2], maxmemory="64mb", **PATIENT)
    [service] = cluster.nodes
    limit = memory_limit(service, FIGURE_BYTES + 256 * MIB)
    cluster.start()
    assert_refusals_are_whole(service)
    assert_large_requests_are_served(service)
    assert limit.kills() == 0


def test_with_one_node_down_and_another_clock_wrong(make_cluster, memory_limit):
    cluster = make_cluster(5, start=False, maxmemory="64mb", **PATIENT)
    *running, stopped = cluster.nodes
    set_clock(running[1], "+2h")
    limits = [memory_limit(node, FIGURE_BYTES) for node in running]
    cluster.start()
    stopped.kill()
    wait_for(lambda: running[0]("SET", "ready", 1) == "OK", "a leader")
    assert_refusals_are_whole(running[0])
    assert_large_requests_are_served(running[0])
    for limit in limits:
        assert_within(limit)
