"""Unmodified test fixtures of three languages start Keypact as their redis-server, and a copier scans a host with two cores.

The cases and the pinned packages are in tests/redis_fixtures.
"""

import fcntl
import hashlib
import json
import os
import subprocess
import tempfile
from pathlib import Path

import pytest
from harness import ROOT, wait_for
from ports import free_port
from stand_in import Servers

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

CASES = ROOT / "tests/redis_fixtures"
# For each kind of package: the file that pins them, and the script that installs them in the working directory.
INSTALLERS = {
    "python": ("requirements.txt", 'python3 -m venv . && bin/pip install -q -r "$0"/requirements.txt'),
    "copier": ("copier.txt", 'python3 -m venv . && bin/pip install -q -r "$0"/copier.txt'),
    "node": ("package-lock.json", 'cp "$0"/package*.json . && npm ci --ignore-scripts --no-audit --no-fund'),
    "debian": ("debian.txt", 'xargs apt-get download < "$0"/debian.txt && for it in *.deb; do dpkg -x "$it" .; done'),
}


def installed(kind):
    """The directory with these packages. Later runs reuse it."""
    pins, script = INSTALLERS[kind]
    digest = hashlib.sha256((CASES / pins).read_bytes()).hexdigest()[:12]
    directory = Path(tempfile.gettempdir()) / f"keypact-fixtures-{os.getuid()}-{kind}-{digest}"
    directory.mkdir(mode=0o700, exist_ok=True)
    assert directory.stat().st_uid == os.getuid()
    with (directory / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (directory / "installed").exists():
            subprocess.run(["sh", "-c", script, CASES], cwd=directory, check=True, timeout=600)
            (directory / "installed").touch()
    return directory


@pytest.fixture
def servers(tmp_path_factory):
    # The path of a Unix socket must be short.
    with Servers(tmp_path_factory.mktemp("f")) as servers:
        yield servers


def run(servers, *command, **env):
    options = servers.options(env | {"PATH": f"{servers.base}:{os.environ['PATH']}", "PYTHONDONTWRITEBYTECODE": "1"})
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=240, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_pytest_redis(servers):
    flags = ["-c", os.devnull, "-p", "no:cacheprovider", "--basetemp", servers.base / "t"]
    command = [installed("python") / "bin/pytest", *flags, "--redis-exec", servers.program]
    assert "4 passed" in run(servers, *command, CASES / "with_pytest_redis.py")


def test_pifpaf(servers):
    port = free_port()
    command = [installed("python") / "bin/pifpaf", "run", "redis", "--port", port, "--password", "secret"]
    assert "keypact_version" in run(servers, *command, "--", "redis-cli", "-p", port, "-a", "secret", "INFO")


def test_redis_memory_server_and_redis_server_of_npm(servers):
    modules = installed("node") / "node_modules"
    run(servers, "node", CASES / "with_node.cjs", servers.program, free_port(), NODE_PATH=str(modules))


def test_perls_test_redisserver(servers):
    usr = installed("debian") / "usr"
    libraries = [usr / "share/perl5", *usr.glob("lib/*/perl5/*")]
    run(servers, "perl", CASES / "with_perl.pl", PERL5LIB=":".join(map(str, libraries)))


@pytest.fixture(scope="module")
def copier():
    """It is installed before the test leaves the machine's network."""
    return installed("copier") / "bin/omnidbm"


def test_a_copier_that_scans_finds_every_key_at_either_core(copier, port_for_cores, make_cluster, tmp_path):
    host = make_cluster(1, port=port_for_cores, init=["--partitions", 4, "--cores", 2]).nodes[0]
    values = {f"order:{number}": str(number) for number in range(600)}
    for key, value in values.items():
        wait_for(lambda key=key, value=value: host("SET", key, value) == "OK", "a write")
    # Each run has one connection, which either core may accept.
    for attempt in range(8):
        target = tmp_path / f"copy-{attempt}.jsonl"
        command = [copier, "transfer", "-s", f"redis://{host.host}:{host.port}", "-d", f"jsonl://{target}"]
        subprocess.run(command, check=True, timeout=120)
        rows = [json.loads(line) for line in target.read_text().splitlines()]
        assert sorted((row["_key"], row["_value"]) for row in rows) == sorted(values.items())
