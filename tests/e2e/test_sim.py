"""The options and the output of `keypact sim`."""

import json
import shutil

import pytest
from harness import keypact
from test_unoptimized import UNOPTIMIZED


@pytest.mark.parametrize(
    ("option", "field", "name"), [("--scenario", "scenarios", "raft"), ("--plant", "plants", "gate-always-open")]
)
def test_scenarios_and_injected_bugs_are_listed(option, field, name):
    listed = json.loads(keypact("sim", option, "list", "--json").stdout)
    assert name in [entry["name"] for entry in listed[field]]
    assert name in keypact("sim", option, "list").stdout


def test_the_same_seeds_leave_the_same_trace():
    command = ["sim", "--scenario", "raft", "--seeds", "7..9", "--json"]
    report = json.loads(keypact(*command).stdout)
    assert (report["scenario"], report["seeds"], report["first_seed"], report["violations"]) == ("raft", 2, 7, [])
    assert isinstance(report["messages_per_second"], int | float) and isinstance(report["operations"], int)
    assert isinstance(report["sometimes"], dict) and isinstance(report["faults"], dict)
    assert json.loads(keypact(*command).stdout)["trace_hash"] == report["trace_hash"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--scenario nonsense", "no scenario"),
        ("--plant nonsense", "no injected bug"),
        ("--seeds 9..7", "no seed is in 9..7"),
        ("--seeds many", "is not a number"),
        ("--trace", "--seed"),
        ("--seed 1 --seeds 2", "cannot be used with"),
    ],
)
def test_bad_arguments_are_refused(arguments, message):
    done = keypact("sim", *arguments.split(), check=False)
    assert done.returncode == 2 and message in done.stderr


def test_the_verdict_comes_last_and_counters_only_on_request():
    brief = keypact("sim", "--scenario", "raft", "--seed", 7).stdout
    detailed = keypact("sim", "--scenario", "raft", "--seed", 7, "--counters").stdout
    for output in (brief, detailed):
        assert output.splitlines()[-1] == "passed: no violation in 1 seed"
    assert len(brief.splitlines()) < 20
    assert "coverage" not in brief and "coverage" in detailed


def test_a_binary_without_injected_bugs_delegates_to_the_build_that_has_them(tmp_path):
    # The unoptimized binary never has them. It is copied, so that no such build lies beside it.
    binary = tmp_path / "target/release/keypact"
    binary.parent.mkdir(parents=True)
    shutil.copy(UNOPTIMIZED, binary)
    done = keypact("sim", "--plant", "gate-always-open", binary=binary, cwd=tmp_path, check=False)
    assert done.returncode == 2 and "cargo xtask plant" in done.stderr

    delegate = tmp_path / "target/plant/release/keypact"
    delegate.parent.mkdir(parents=True)
    delegate.write_text('#!/bin/sh\necho "$@"\nexit 1\n')
    delegate.chmod(0o755)
    done = keypact("sim", "--plant", "gate-always-open", "--json", binary=binary, check=False)
    assert (done.returncode, done.stdout) == (1, "sim --plant gate-always-open --json\n")
