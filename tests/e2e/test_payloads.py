"""Worker threads, and large requests and replies on their way through a cluster."""

from pathlib import Path

from harness import wait_for


def stats(node):
    with node.client() as client:
        return client.info("stats")


def members(count):
    return [b"m%d" % number for number in range(count)]


def test_a_long_command_runs_on_a_worker_and_is_counted(make_cluster):
    node = make_cluster(1, workers=2).nodes[0]
    assert node("CONFIG", "SET", "slowlog-log-slower-than", 1000) == "OK"
    before = stats(node)["jobs_started"]
    assert node("SADD", "s", *members(50_000)) == 50_000
    wait_for(lambda: stats(node)["jobs_running"] == 0, "the jobs to end")
    after = stats(node)
    assert after["jobs_started"] > before and after["jobs_waiting"] == 0
    assert 0 < after["longest_turn_cpu_usec"] <= after["longest_turn_usec"]
    assert [b"SADD", b"s"] in [entry[3][:2] for entry in node("SLOWLOG", "GET", -1)]
    threads = Path(f"/proc/{node.process.pid}/task").iterdir()
    assert "worker\n" in [(thread / "comm").read_text() for thread in threads]
    for name in ["jobs_started_total", "jobs_running", "jobs_waiting", "longest_turn_cpu_seconds"]:
        assert f"\nkeypact_{name} " in node.http("/metrics")[1]
