"""The memory limits of the other tests are real."""

import sys

import pytest
from memory_limit import MIB, MemoryLimit


def test_a_node_sees_its_limit(make_cluster, memory_limit):
    node = make_cluster(1, start=False).nodes[0]
    limit = memory_limit(node, 300 * MIB)
    node.start().wait_ready()
    assert node.client().info("memory")["memory_limit"] == 300 * MIB
    assert MIB < limit.peak_bytes() < 300 * MIB


def test_a_process_that_exceeds_its_limit_fails_the_test(make_cluster):
    node = make_cluster(1, start=False).nodes[0]
    node.prefix = (sys.executable, "-c", "b'x' * (200 << 20)")
    limit = MemoryLimit(node, 50 * MIB)
    node.start().process.wait(60)
    with pytest.raises(AssertionError, match="exceeded its limit of 50 MiB"):
        limit.close()
    assert not limit.group.exists()
