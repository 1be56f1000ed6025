"""Unmodified libraries that need JSON and search, on three nodes. The cases are in tests/apps/documents.py."""

import fcntl
import hashlib
import subprocess
import sys

import pytest
from harness import ROOT

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def python():
    """An interpreter with the libraries. They are installed once for each version of their list."""
    pins = ROOT / "tests/apps/documents.txt"
    directory = ROOT / "target/document-libraries" / hashlib.sha256(pins.read_bytes()).hexdigest()[:12]
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (directory / "installed").exists():
            subprocess.run([sys.executable, "-m", "venv", directory], check=True)
            subprocess.run([directory / "bin/pip", "install", "--quiet", "--no-compile", "-r", pins], check=True)
            (directory / "installed").touch()
    return directory / "bin/python"


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "name", ["langgraph_checkpointer", "langgraph_store", "redisvl_index", "redisvl_cache", "redis_om"]
)
def test_a_library_continues_when_the_leader_is_killed(python, cluster, name):
    leader, follower = cluster.leader(), cluster.followers()[0]
    url = f"redis://{follower.host}:{follower.port}"
    command = [python, ROOT / "tests/apps/documents.py", name, url, str(leader.process.pid)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0 and not leader.running, done.stdout + done.stderr
