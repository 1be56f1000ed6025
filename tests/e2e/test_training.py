"""The packages' binary is trained and compared on every command in the table, and benchmarks measure the steady state."""

import importlib
import json
import subprocess
import sys

import pytest
from harness import BINARY, ROOT


@pytest.fixture
def bench(monkeypatch):
    """Imports a module of `benches`."""
    monkeypatch.syspath_prepend(ROOT / "benches")
    return importlib.import_module


def run(script, *arguments):
    command = [sys.executable, ROOT / "benches" / script, *arguments, "--scale", "0.02"]
    return subprocess.run(command, capture_output=True, text=True)


def test_the_training_sends_every_command_in_the_table_without_an_error(network):
    """The network namespace lets the training use its own ports."""
    done = run("training.py", BINARY, "--pipelines", "20")
    assert done.returncode == 0, done.stderr


def test_the_mixed_traffic_has_each_of_its_operations_without_an_error(node, bench):
    traffic = bench("traffic")
    with bench("commands").Client(node.port, node.host) as client:
        traffic.create_keyspaces(client)
        sent = set()
        for pipeline in traffic.pipelines(1, 600, client.call("SCRIPT", "LOAD", traffic.SCRIPT)):
            client.run(pipeline)
            sent.update(words[0] for words in pipeline)
    assert sent >= {operation.split()[0].rstrip(";") for operation in traffic.ACROSS_PARTITIONS}


def test_a_command_that_no_workload_has_sent_is_named_with_its_family(network, bench):
    workloads = bench("workloads")
    coverage = workloads.Coverage()
    with bench("servers").keypact(str(BINARY), 7001, workloads.ONE_NODE) as server:
        server.call("JSON.GET", "key")
        coverage.add(server)
    with pytest.raises(workloads.Failure, match=r"no workload for .* json\.set \(json\)") as failure:
        coverage.check()
    assert "json.get" not in str(failure.value)
    assert "acl|setuser" not in str(failure.value)
    known = {part for name in coverage.families for part in (name, name.split("|")[0])}
    assert {name for names in workloads.NOT_SENT.values() for name in names.split()} <= known


def test_the_comparison_of_builds_fails_with_the_workloads_that_it_finds_slower(network, bench):
    """Both sides are the same binary, so chance decides which those are."""
    names = ["hash", "json", "pubsub"]
    done = run("builds.py", BINARY, BINARY, "--json", "--rounds", "2", "--seconds", "0", "--only", *names)
    ratios = {row["work"]: row["ratios"] for row in map(json.loads, done.stdout.splitlines())}
    assert {name: len(rounds) for name, rounds in ratios.items()} == dict.fromkeys(names, 2), done.stderr
    slower = [name for name in names if bench("builds").is_slower([(ratio, 1) for ratio in ratios[name]])]
    assert done.returncode == bool(slower), done.stderr
    assert done.stderr.partition("slower than the plain build on ")[2].strip() == ", ".join(slower)


@pytest.mark.parametrize(
    ("ratios", "is_slower"),
    [([2.2, 2.3, 2.1], True), ([1.01, 1.1, 1.2], True), ([0.99, 1.2, 1.3], False), ([1.01, 1.04, 1.5], False)],
)
def test_a_build_is_slower_only_beyond_the_noise(bench, ratios, is_slower):
    assert bench("builds").is_slower([(100 * ratio, 100) for ratio in ratios]) == is_slower


def test_sides_take_turns_after_a_warm_up_that_is_not_counted(bench):
    clock = iter(range(100))
    assert bench("steady").paired(clock.__next__, lambda: -next(clock), 3) == [(2, -3), (5, -4), (6, -7)]


def test_a_run_that_ends_too_soon_only_sizes_the_next(bench):
    rates = iter([1000, 1000, 1100, 2000, 1900])
    sizes = []

    def load(requests):
        sizes.append(requests)
        return bench("results").Sample(next(rates))

    measure = bench("steady").lasting(5, load, 500)
    assert [measure().rate for _ in range(3)] == [1000, 1100, 1900]
    assert sizes == [500, 6000, 6000, 6000, 12_000]


def test_work_of_a_fixed_size_is_repeated_until_the_time_has_passed(bench, monkeypatch):
    steady = bench("steady")
    now = [0]

    def work():
        """Does 12 units in 1 s at first, and then in 3 s."""
        seconds = 3 if now[0] else 1
        now[0] += seconds
        return 12 / seconds

    monkeypatch.setattr(steady, "time", type("Clock", (), {"monotonic": lambda: now[0]}))
    assert steady.repeating(2, work)() == 24 / 4
