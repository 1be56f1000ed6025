"""Everyday use of redis-cli, redis-benchmark and redis-py. KEYPACT_TEST_PYTHON names the system's Python."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

# The system's redis-py is much older than that of `tests/requirements.txt`.
SYSTEM_PYTHON = os.environ.get("KEYPACT_TEST_PYTHON", "/usr/bin/python3")


def output(*command):
    return subprocess.check_output(list(map(str, command)), text=True, timeout=120).rstrip()


def test_redis_cli(shared_cluster):
    first, _, last = shared_cluster.nodes
    for node, arguments, expected in [
        (first, ["set", "greeting", "hello"], "OK"),
        (last, ["get", "greeting"], "hello"),
        (last, ["-3", "get", "greeting"], "hello"),
        (last, ["append", "greeting", " world"], "11"),
        (first, ["get", "greeting"], "hello world"),
        (first, ["expire", "greeting", "100"], "1"),
        (last, ["--scan", "--pattern", "greet*"], "greeting"),
        (first, ["del", "greeting"], "1"),
    ]:
        assert output("redis-cli", "-p", node.port, *arguments) == expected, arguments


@pytest.mark.parametrize("pipeline", [1, 16])
def test_redis_benchmark(shared_cluster, pipeline):
    load = ["-t", "set,get,incr", "-n", 3000, "-c", 20, "-P", pipeline]
    table = output("redis-benchmark", "-p", shared_cluster.node(1).port, *load, "--csv")
    for command in ("SET", "GET", "INCR"):
        assert f'"{command}"' in table
    assert "Error" not in table and "ERR" not in table


@pytest.mark.parametrize("python", [sys.executable, SYSTEM_PYTHON], ids=["pinned", "system"])
def test_redis_py(shared_cluster, python):
    script = Path(__file__).with_name("redis_py_client.py")
    assert output(python, script, shared_cluster.node(1).port) == "done"
