"""`serve --join` and `--bootstrap`, settings from flags and variables, and repeated administrative commands."""

import json
import os
import shutil
import tomllib
from contextlib import ExitStack

import pytest
from harness import keypact, wait_for
from joining import FlagNode, address, wait_for_voters
from ports import free_port

TOKEN = "-a token from a Secret"


def test_one_command_creates_restarts_and_replaces_nodes_but_never_creates_twice(tmp_path):
    first = free_port(3)
    flags = ["--bootstrap", "--join", ",".join(f"127.0.0.1:{first + n}" for n in range(3))]
    env = {"KEYPACT_JOIN_TOKEN": TOKEN + "\n", "KEYPACT_PASSWORD": "sesame"}
    with ExitStack() as stack:
        pods = [stack.enter_context(FlagNode(tmp_path / f"pod{n}", first + n, *flags, **env)) for n in range(3)]
        for pod in pods:
            pod.wait_ready()
        assert wait_for_voters(pods[0], 3) == {1: 1, 2: 1, 3: 1}
        wait_for(lambda: [member["seat"] for member in pods[1].group("catalog")["members"]] == 3 * ["voter"])
        wait_for(lambda: pods[2]("SET", "k", "v") == "OK")
        for pod in pods:
            pod.kill()
        shutil.rmtree(pods[0].data)
        assert "could not join" in FlagNode(pods[0].data, first, *flags, "--join-timeout-ms", 300, **env).refusal()
        for pod in pods:
            pod.start()
        wait_for(lambda: pods[0].wait_ready()("GET", "k") == b"v")
        assert wait_for_voters(pods[0], 3) == {1: 2, 2: 1, 3: 1}
        assert not [pod for pod in pods if TOKEN in pod.log() or "sesame" in pod.log()]


def test_a_refused_join_changes_nothing(node, tmp_path):
    token, port = node.cli("node", "token").stdout.strip(), free_port()
    for flags, reason in [
        ([], "--join needs --join-token"),
        (["--join-token", "short"], "16 to 512 bytes"),
        (["--join-token", TOKEN], "the join token is wrong"),
        (["--join-token", token, "--election-timeout-ms", 900], "election_timeout_ms must be 300"),
        (["--join-token", token, "--connections", 0], "connections must be at least 1"),
        (["--join-token", token, "--id", 1], "would join as node 2. To replace node 1, set --advertise"),
        (["--join-token", token, "--resp", address(node)], "cannot listen"),
    ]:
        assert reason in FlagNode(tmp_path / "new", port, "--join", address(node), *flags).refusal()
    assert node("KEYPACT", "JOIN", "x" * 100).startswith("WRONGTOKEN")
    assert len(node.status()["nodes"]) == 1
    with FlagNode(tmp_path / "new", port, "--join", address(node), "--join-token", token) as new:
        assert wait_for_voters(new.wait_ready(), 2) == {1: 1, 2: 1}


def test_an_empty_directory_does_not_replace_the_only_replica(cluster, tmp_path):
    first, _, last = cluster.nodes
    assert first("KEYSPACE", "CREATE", "single", "REPLICAS", 1, "PARTITIONS", 3) == "OK"
    flags = ["--join", address(first), "--join-token", first.cli("node", "token").stdout]
    last.kill()
    assert "keyspace 'single' cannot be rebuilt" in FlagNode(tmp_path / "unmounted", last.port, *flags).refusal()
    last.start().wait_ready()


def test_nodes_create_and_join_a_cluster_over_tls(tmp_path):
    first = free_port(2)
    addresses = f"127.0.0.1:{first},127.0.0.1:{first + 1}"
    keypact("init", "--tls", "--nodes", addresses, "--out", tmp_path / "certificates")
    files = {"CERT": "node.crt", "KEY": "node.key", "CA": "ca.crt"}
    env = {f"KEYPACT_TLS_{name}": str(tmp_path / "certificates/node-1/tls" / file) for name, file in files.items()}
    flags = ["--bootstrap", "--join", addresses, "--join-token", TOKEN, "--tls-client-auth"]

    def status(env):
        return keypact("status", "--check", "--port", first + 1, env=os.environ | env, check=False).returncode

    with FlagNode(tmp_path / "a", first, *flags, **env), FlagNode(tmp_path / "b", first + 1, *flags, **env) as second:
        wait_for(lambda: "joined the cluster" in second.log() and status(env) == 0, "a healthy cluster", timeout=60)
        assert status({}) != 0
        assert "the cluster uses TLS" in FlagNode(tmp_path / "plain", free_port(), *flags[:-1]).refusal()
        # The certificate does not name this address.
        for role in ([], ["--gateway"]):
            stranger = FlagNode(tmp_path / "stranger", free_port(), *flags[1:], *role, **env)
            stranger.command[stranger.command.index(stranger.address)] = f"127.0.0.2:{stranger.port}"
            log = stranger.refusal()
            assert "list 127.0.0.2 as a subject alternative name" in log and "joined the cluster" not in log


def test_a_waiting_node_stops_on_sigterm(tmp_path):
    port = free_port(2)
    with FlagNode(tmp_path / "new", port, "--join", f"127.0.0.1:{port + 1}", "--join-token", TOKEN) as new:
        wait_for(lambda: new("PING").startswith("LOADING"))
        assert new.stop() == 0


def test_a_flag_overrides_a_variable_which_overrides_the_file(tmp_path):
    config = tmp_path / "shared.toml"
    config.write_text("maxmemory = 1000001\n[timeouts]\ncommand_timeout_ms = 9001\n[limits]\nconnections = 101\n")
    flags = ["--config", config, "--bootstrap", "--connections", 103]
    with FlagNode(tmp_path / "data", free_port(), *flags, KEYPACT_MAXMEMORY="2mb", KEYPACT_CONNECTIONS="102") as node:
        expected = {"keypact-command-timeout-ms": "9001", "maxmemory": str(2 << 20), "maxclients": "103"}
        assert node.wait_ready().client().config_get(*expected) == expected


@pytest.mark.parametrize(
    ("flags", "env", "reason"),
    [
        (["--hold-ms", "soon"], {}, "--hold-ms: invalid type"),
        ([], {"KEYPACT_MAXMEMORY": "much"}, 'KEYPACT_MAXMEMORY: "much" is not a size'),
        (["--maxmemory-policy", "oldest"], {}, '"oldest" is not an eviction policy'),
        ([], {"KEYPACT_PASSWORD": ""}, "must have 1 to 512 bytes"),
        (["--tls-cert", "x"], {}, "TLS needs all of"),
        (["--catalog", "etcd://me:hunter2@127.0.0.1:1"], {}, "cannot hold credentials"),
    ],
)
def test_a_bad_setting_is_named(tmp_path, flags, env, reason):
    log = FlagNode(tmp_path / "data", free_port(), "--bootstrap", *flags, **env).refusal()
    assert reason in log and "hunter2" not in log


def test_init_takes_the_password_from_the_environment(tmp_path):
    keypact("init", "--nodes", "db1:7001", "--out", tmp_path, env=os.environ | {"KEYPACT_PASSWORD": 'se"same'})
    assert tomllib.loads((tmp_path / "node-1/keypact.toml").read_text())["password"] == 'se"same'


def test_commands_take_several_endpoints_and_can_be_repeated(network, make_cluster):
    cluster = make_cluster(1, network=network, start=False)
    node, renamed = cluster.nodes[0], cluster.directory / "any name"
    node.config = node.directory.rename(renamed) / "keypact.toml"
    cluster.start()
    remote = f"{network.add(2)}:7001"
    flags = ["--endpoints", f"{remote},{address(node)}", "--password", node.password]
    for command in [
        ("node", "add", "--dir", renamed, "--at", remote),
        ("node", "transfer", 1),
        ("node", "remove", 2),
        ("node", "drain", 2),
        ("keyspace", "create", "k", "--if-not-exists"),
        ("keyspace", "drop", "k", "--if-exists"),
        ("rebalance",),
    ]:
        for _ in range(2):
            assert len(keypact(*command, *flags).stderr.splitlines()) < 10
    listed = json.loads(keypact("node", "list", "--json", *flags).stdout)
    assert (len(listed["nodes"]), listed["gone"]) == (1, [{"node": 2, "incarnation": 1}])
