"""The README's first command builds without optimization. That binary says so, and serves the README and the tutorial."""

import json
import os
import re
import subprocess

import pytest
from harness import BINARY, ROOT, keypact
from ports import free_port
from test_manual import README_PORT, follow_readme
from test_tutorial import check, follow, shell

UNOPTIMIZED = os.environ.get("KEYPACT_UNOPTIMIZED_BIN", str(ROOT / "target/debug/keypact"))
BOTH_BUILDS = pytest.mark.parametrize("binary", [UNOPTIMIZED, BINARY], ids=["unoptimized", "optimized"])
SLOW_NODE = "much more slowly than the other nodes"


def check_notice(binary, text, command):
    is_expected = binary is UNOPTIMIZED
    assert bool(re.search(r"\bunoptimized\b", text)) == is_expected, text
    assert (command in text) == is_expected, text


def check_no_node_was_slow(logs):
    assert len(logs) >= 3
    alarms = [line for log in logs for line in log.read_text().splitlines() if SLOW_NODE in line]
    assert not alarms


@BOTH_BUILDS
def test_the_version_names_an_unoptimized_build(binary):
    printed = keypact("--version", binary=binary).stdout
    assert re.fullmatch(r"keypact \d+\.\d+\.\d+( \(.*\))?\n", printed)
    check_notice(binary, printed, "cargo run --release")


@BOTH_BUILDS
def test_up_names_an_unoptimized_build_beside_its_json(binary, tmp_path):
    command = [binary, "up", "--nodes", "1", "--json", "--port", str(free_port(1))]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as up:
        try:
            assert json.loads(up.stdout.readline())
        finally:
            up.terminate()
        check_notice(binary, up.stderr.read(), "cargo run --release -- up")


@BOTH_BUILDS
def test_bench_names_an_unoptimized_build_beside_its_json(binary, tmp_path):
    short = ["--cores", 1, "--work", "pipelined-set", "--client", "plain", "--rounds", 1, "--time", "100ms"]
    done = keypact("bench", *short, "--dir", tmp_path, "--json", binary=binary)
    assert json.loads(done.stdout)["results"]
    check_notice(binary, done.stderr, "cargo run --release -- bench")


def test_the_readme_works_without_alarms(network, tmp_path):
    """The network namespace lets the commands use their own ports."""
    with shell(tmp_path, UNOPTIMIZED) as run:
        try:
            follow_readme(run, tmp_path)
            for port in (README_PORT, 7011):
                check(run, f"keypact status --check --port {port}", "...")
        finally:
            run("kill $(jobs -p); wait")
    check_no_node_was_slow(list(tmp_path.glob("*/node-*/node.log")))


def test_the_tutorial_works_without_alarms(tmp_path):
    with shell(tmp_path, UNOPTIMIZED) as run:
        # The tutorial ends by removing its directory, which has the logs.
        run('rm() { cp shop/node-*.log .; command rm "$@"; }')
        follow(run, ROOT / "docs/start/tutorial.md", free_port(3))
    check_no_node_was_slow(list(tmp_path.glob("node-*.log")))
