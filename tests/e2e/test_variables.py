"""Variables that nothing reads: every command warns of them, and none goes on without a protection that one asks for."""

import json
import os

import pytest
from harness import keypact
from joining import FlagNode, address
from ports import free_port

VALUE = "hunter2"
SERVICE_LINKS = {
    "KEYPACT_SERVICE_HOST": "10.0.0.1",
    "KEYPACT_SERVICE_PORT_TLS": "7001",
    "KEYPACT_PORT": "tcp://10.0.0.1:7001",
    "KEYPACT_PORT_7001_TCP_ADDR": "10.0.0.1",
    "KEYPACT_TLS_PORT": "tcp://10.0.0.1:7001",
    "KEYPACT_ENV_KEYPACT_PASSWORD": VALUE,
}


def run(*args, **env):
    done = keypact(*args, check=False, env=os.environ | env)
    assert VALUE not in done.stdout + done.stderr
    return done


def refusal(*args, **env):
    """The error, which must name the first variable."""
    done = run(*args, **env)
    error = done.stderr.splitlines()[-1]
    assert done.returncode == 2 and next(iter(env)) in error, done.stderr
    return error


def test_every_command_warns_once_and_keeps_its_output(node):
    warning = "warning: ignoring the unknown variable KEYPACT_MAX_MEMORY; did you mean KEYPACT_MAXMEMORY?\n"
    for command in ("status", "--port", node.port), ("keyspace", "list", "--port", node.port), ("context", "list"):
        done = run(*command, "--json", KEYPACT_MAX_MEMORY=VALUE, **SERVICE_LINKS)
        assert (done.returncode, done.stderr) == (0, warning)
        json.loads(done.stdout)


def test_a_service_warns_once_for_all_of_its_cores(make_cluster, port_for_cores):
    env = {"KEYPACT_PASWORD": VALUE, "KEYPACT_PASSWORD": "sesame"} | SERVICE_LINKS
    (node,) = make_cluster(1, start=False, port=port_for_cores, init=["--cores", 2], env=env).nodes
    node.password = "sesame"
    log = node.start().wait_ready().log()
    assert log.count("unknown variable") == log.count("KEYPACT_PASWORD") == 1 and VALUE not in log


@pytest.mark.parametrize(
    ("name", "value", "flags", "lack"),
    [
        ("KEYPACT_PASWORD", VALUE, [], "a password"),
        ("keypact_password", "", ["--cores", 2], "a password"),
        ("KEYPCAT_PASSWORD_FILE", VALUE, [], "a password"),
        ("KEYPACT_TLS_CERT_FILE", VALUE, [], "TLS"),
        ("KEYPACT_TLS_AUTH_CLIENTS", "yes", [], "requiring certificates"),
        ("KEYPACT_SENTINEL_PASS", VALUE, ["--sentinel", "127.0.0.1:0"], "a password for the `sentinel`"),
        ("KEYPACT_CATALOG_CACERT", VALUE, ["--catalog", "etcd://127.0.0.1:1"], "TLS to etcd"),
    ],
)
def test_a_node_does_not_serve_without_what_was_meant(tmp_path, name, value, flags, lack):
    log = FlagNode(tmp_path / "data", free_port(), "--bootstrap", *flags, **{name: value}).refusal()
    assert f"without {lack}" in log and name in log and VALUE not in log


def test_variables_that_are_right_elsewhere_stop_no_node(make_cluster):
    env = {"REDIS_PASSWORD": VALUE, "KEYPACT_REDIS_PASSWORD": VALUE, "KEYPACT_PASSWORD_FILE": "", "KEYPACT_TLS": "no"}
    log = make_cluster(1, env=env | {"KEYPACT_BACKUP_PASSPHRASE": VALUE}).nodes[0].log()
    warnings = [line for line in log.splitlines() if line.startswith("warning: ")]
    assert len(warnings) == len(env) and all(f" {name}" in "".join(warnings) for name in env) and VALUE not in log


def test_no_cluster_is_created_without_what_was_meant(tmp_path):
    port = free_port(3)
    init = "init", "--nodes", f"127.0.0.1:{port}", "--out", tmp_path / "cluster"
    up = "up", "--nodes", 1, "--port", port, "--dir", tmp_path / "cluster"
    assert "without a password" in refusal(*init, KEYPACT_PASS=VALUE)
    assert "without TLS" in refusal(*init, KEYPACT_TLS="true") and "without TLS" in refusal(*up, KEYPACT_TLS="true")
    assert not (tmp_path / "cluster").exists()
    assert run(*init, "--tls", KEYPACT_TLS="true").returncode == 0
    assert "without a password" in refusal(*up, KEYPACT_PASS=VALUE)


def test_a_local_cluster_names_the_settings_that_it_does_not_pass_on(start_up, up_directory, monkeypatch):
    monkeypatch.setenv("KEYPACT_CORES", "2")
    monkeypatch.setenv("KEYPACT_ZOEN", "a")
    up = start_up("--nodes", 1)
    assert "ignoring KEYPACT_CORES" in up.log()
    assert up.log().count("KEYPACT_ZOEN") == 1
    assert ["KEYPACT_ZOEN" in path.read_text() for path in up_directory.glob("node-1/*.log")] == [False]


def test_a_command_does_not_connect_without_what_was_meant(node):
    def connections():
        return node.client().info("stats")["total_connections_received"]

    before = connections()
    status = "status", "--port", node.port
    assert "without TLS" in refusal(*status, KEYPACT_TLS_CACERT="ca.crt", KEYPACT_PASSWORD=VALUE)
    assert "without a password" in refusal(*status, KEYPACT_PASSWD=VALUE)
    assert "without TLS" in refusal("context", "set", "a", "--port", node.port, KEYPACT_TLS="1", KEYPACT_PASSWORD=VALUE)
    copy = "import", address(node), "--port", node.port
    assert "TLS to the other server" in refusal(*copy, KEYPACT_REDIS_CACERT="ca.crt", KEYPACT_REDIS_PASSWORD=VALUE)
    assert "password for the other server" in refusal(*copy, KEYPACT_REDIS_PASWORD=VALUE)
    assert connections() == before + 1

    # The right variables would not apply to a node's file either.
    assert run("status", "--config", node.config, KEYPACT_TLS="true").returncode == 0
    done = run(*status, KEYPACT_PASSWORD_FILE="password")
    assert done.returncode == 0 and "--password-file" in done.stderr


def test_no_backup_is_written_without_the_encryption_that_was_meant(node, tmp_path):
    backup = "backup", tmp_path / "backup", "--port", node.port
    for name in "KEYPACT_BACKUP_PASPHRASE", "KEYPACT_BACKUP_PASSPHRASE_FILE", "KEYPACT_RECIPIENT":
        assert "without encrypting" in refusal(*backup, **{name: VALUE})
    assert "without encrypting" in refusal(*backup, "--follow", "--enable-feed", KEYPACT_PASSPHRASE="")
    assert not (tmp_path / "backup").exists()
    assert run(*backup, KEYPACT_PASWORD_HINT=VALUE, KEYPACT_BACKUP_DIR=VALUE).returncode == 0
