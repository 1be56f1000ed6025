"""`keypact lab`, `keypact advise`, and the examples of SKILL.md."""

import json
import os
import re
import signal
import subprocess

import pytest
from harness import BINARY, ROOT, keypact, wait_for


def report(*args, **options):
    return json.loads(keypact(*args, "--json", **options).stdout)


def test_the_examples_of_the_skill(shared_cluster, tmp_path):
    """In an example's output, `...` stands for any text."""
    (tmp_path / "keypact").symlink_to(os.path.abspath(BINARY))
    env = os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    blocks = re.findall(r"```console\n(.*?)```", (ROOT / "SKILL.md").read_text(), re.S)
    examples = re.split(r"^\$ ", "".join(blocks), flags=re.M)[1:]
    assert len(examples) >= 10
    for example in examples:
        command, expected = example.split("\n", 1)
        command = re.sub(r"-p 700(\d)", lambda port: f"-p {shared_cluster.node(int(port[1])).port}", command)
        done = subprocess.run(command, shell=True, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=300)
        assert done.returncode == 0, (command, done.stderr)
        pattern = ".*".join(map(re.escape, expected.strip().split("...")))
        output = done.stderr + done.stdout if expected else done.stdout
        assert re.fullmatch(pattern, output.strip(), re.S), (command, output)


@pytest.mark.long
def test_every_row_of_the_skills_table_gets_advice():
    rows = re.findall(r"`(--[^`]+)` \|$", (ROOT / "SKILL.md").read_text(), re.M)
    assert len(rows) >= 6
    for flags in rows:
        advice = report("advise", *flags.split())
        assert not [entry for entry in advice["excluded"] if "simulation" in entry["reason"]], flags


def test_advice_for_writes_on_both_sides(shared_cluster):
    advice = report("advise", "--name", "cart", "--writable-when-partitioned")
    [best] = advice["ranking"]
    assert (best["replication"], best["partition_minority_availability_percent"]) == ("gossip", 100)
    assert "quorum" in next(entry["reason"] for entry in advice["excluded"] if entry["policy"] == "raft")
    assert shared_cluster.node(1)(*advice["command"].split()) == "OK"


def test_advice_follows_distance_and_range_queries(shared_cluster):
    advice = report("advise", "--name", "log", "--range-queries", "--rtt-ms", 30, "--read-share", 1)
    assert advice["ranking"][0]["policy"] == "chain READS any"
    for entry in advice["ranking"]:
        assert entry["write_p50_ms"] > 27 and entry["lost_writes"] == entry["staleness_max_ms"] == 0, entry
    node = shared_cluster.node(1)
    assert node(*advice["command"].split()) == node("SET", "log:1", "x") == "OK"
    assert node("KEYRANGE", "log", "-", "+") == [b"log:1"]


@pytest.mark.parametrize(
    "other",
    ["--reads session", "--loss none", "--range-queries", "--transactions", "--use lock", "--scripts"],
)
def test_a_conflict_is_named(other):
    done = keypact("advise", "--writable-when-partitioned", *other.split(), "--json", check=False)
    refusal = json.loads(done.stdout)
    assert done.returncode == 1 and other in refusal["conflict"] and other in done.stderr
    assert len(refusal["relax"]) == 2


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("advise --name a;b", "--name"),
        ("advise --name default", "reserved"),
        ("advise --nodes 0", "--nodes"),
        ("advise --rtt-ms nan", "--rtt-ms"),
        ("advise --read-share 90", "--read-share"),
        ("advise --survive 7", "--survive"),
        ("advise --port 1", "--keyspace"),
        ("advise --keyspace a --nodes 5", "--nodes"),
        ("lab compare --replication gossip --partitioning range", "gossip cannot"),
        ("lab compare --html missing/page.html", "cannot write"),
        ("lab claims 54 --html page.html", "54"),
        ("lab claims --seeds 0", "seed"),
        ("lab claims 9 --plant nothing", "nothing"),
    ],
)
def test_bad_arguments_are_refused(arguments, message, tmp_path):
    done = keypact(*arguments.split(), check=False, cwd=tmp_path)
    assert (done.returncode, done.stdout, os.listdir(tmp_path)) == (2, "", [])
    assert message in done.stderr


@pytest.mark.long
def test_the_comparison_shows_each_trade_off(tmp_path):
    page = tmp_path / "compare.html"
    rows = report("lab", "compare", "--partitioning", "hash", "--html", page, timeout=600)["rows"]

    def having(condition):
        return {row["name"] for row in rows if condition(row)}

    assert len(having(lambda row: row["source"] == "simulated" and 15 < row["join_moved_percent"] < 35)) == 5
    assert having(lambda row: row["lost_writes"] > 0) == {"leader-follower async"}
    assert having(lambda row: row["staleness_max_ms"] > 0) == {"leader-follower async", "gossip"}
    assert having(lambda row: row["stale_reads_percent"] > 0) == {"leader-follower async", "gossip"}
    assert having(lambda row: row["partition_minority_availability_percent"] > 90) == {"gossip"}
    assert "All figures are simulated" in page.read_text() and "three- to sixfold" in page.read_text()
    # A Raft election makes only about two of 180 probes late, so one run can miss it.
    for seed in (2, 3, 4):
        rows += report("lab", "compare", "--partitioning", "hash", "--replication", "raft", "--seed", seed)["rows"]
    assert having(lambda row: True) - having(lambda row: row["crash_availability_percent"] < 100) == {"gossip"}


@pytest.mark.long
def test_a_live_comparison_partitions_real_nodes(tmp_path):
    only = ["--replication", "raft", "--partitioning", "hash"]
    [row] = report("lab", "compare", "--live", *only, env=os.environ | {"TMPDIR": str(tmp_path)}, timeout=300)["rows"]
    assert (row["source"], row["lost_writes"], row["staleness_max_ms"]) == ("measured", 0, 0)
    assert row["partition_minority_availability_percent"] < 50 and row["join_moved_percent"] > 0
    assert os.listdir(tmp_path) == []


def test_an_interrupted_live_run_cleans_up(tmp_path):
    with subprocess.Popen([BINARY, "lab", "compare", "--live"], env=os.environ | {"TMPDIR": str(tmp_path)}) as process:
        try:
            wait_for(lambda: list(tmp_path.glob("*/node-1/node.log")), "a node to start")
        finally:
            process.send_signal(signal.SIGINT)
    assert (process.returncode, os.listdir(tmp_path)) == (130, [])


def test_claims_name_their_condition_and_source():
    moves, adjacent = report("lab", "claims", 22, 23, "--seeds", 1, "--first-seed", 3)["claims"]
    assert (moves["verdict"], adjacent["verdict"]) == ("holds", "holds only if")
    assert "only if each node has a single token" in adjacent["because"]
    assert {figure["source"] for figure in moves["figures"] + moves["control"]["figures"]} == {"measured"}


@pytest.mark.long
def test_calibration_states_an_error_for_each_figure():
    rows = report("lab", "calibrate", timeout=600)["rows"]
    assert len(rows) == 15
    for row in rows:
        assert row["simulated"] == pytest.approx(row["measured"] * (1 + row["error_percent"] / 100))
        assert row["simulated_fitted"] == pytest.approx(row["measured"] * (1 + row["fitted_error_percent"] / 100))
        assert len(row["rounds"]) == 5 and row["measured"] == sorted(row["rounds"])[2]
