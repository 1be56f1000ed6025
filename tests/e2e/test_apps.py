"""Unmodified client libraries and frameworks, through a follower. The cases are in tests/apps."""

import os
import subprocess

import pytest
from harness import ROOT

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


def test_node_redis_cache_follows_writes_when_the_leader_is_killed(cluster):
    leader, follower = cluster.leader(), cluster.followers()[0]
    run_apps(follower, "node-redis-cache-failover", LEADER_PID=str(leader.process.pid))
    assert not leader.running
