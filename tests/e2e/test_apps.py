"""Unmodified client libraries and frameworks, through a follower. The cases are in tests/apps."""

import os
import subprocess

import pytest
from backlogs import assert_within_figure, leader_of
from changing import fields, keyspace
from feeds import call
from harness import ROOT
from memory_limit import MIB
from test_resends import PATIENT

pytestmark = pytest.mark.long


def run_apps(node, *names, **env):
    command = [ROOT / "tests/apps/run", str(node.port), *names]
    env = os.environ | {"CLUSTER_PORT": str(node.port)} | env
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=1800)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_applications_run_unchanged(cluster):
    assert "19 passed, 0 failed" in run_apps(cluster.followers()[0])


@pytest.mark.parametrize("queue", ["bullmq", "celery", "rq", "sidekiq"])
def test_every_acknowledged_job_runs_when_the_leader_is_killed(cluster, queue):
    leader, follower = cluster.leader(), cluster.followers()[0]
    run_apps(follower, f"{queue}-failover", APP_SECONDS="150", LEADER_PID=str(leader.process.pid))
    assert not leader.running


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("queue", "name", "definition"),
    [("bullmq", "bull", "CREATE bull STORAGE disk"), ("celery", "default", "ALTER default STORAGE disk")],
    ids=["bullmq", "celery"],
)
def test_a_backlog_of_eight_times_the_memory_runs_after_the_leader_is_killed(make_cluster, queue, name, definition):
    limit_mib, job_bytes = 16, 16384
    cluster = make_cluster(maxmemory=f"{limit_mib}mb", **PATIENT)
    first = cluster.nodes[0]
    assert keyspace(first, definition) == "OK"
    sizes = {"JOBS": str(8 * limit_mib * MIB // job_bytes), "JOB_BYTES": str(job_bytes), "APP_SECONDS": "600"}
    run_apps(first, f"{queue}-enqueue", **sizes)
    assert fields(keyspace(first, f"INFO {name}"))["bytes"] >= 8 * limit_mib * MIB
    assert_within_figure(cluster.nodes, limit_mib)

    leader_of(cluster, name).kill()
    survivors = [node for node in cluster.nodes if node.running]
    assert call(survivors, "DBSIZE") > 0
    run_apps(survivors[0], f"{queue}-drain", **sizes)
    assert_within_figure(survivors, limit_mib)


def test_node_redis_cache_follows_writes_when_the_leader_is_killed(cluster):
    leader, follower = cluster.leader(), cluster.followers()[0]
    run_apps(follower, "node-redis-cache-failover", LEADER_PID=str(leader.process.pid))
    assert not leader.running
