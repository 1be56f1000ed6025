"""What other local users and other machines can reach: file modes, listening addresses, and users without a password."""

import json
import os
import stat

import pytest
from harness import Connection, Error, wait_for
from joining import FlagNode
from ports import HTTP_OFFSET, PEER_OFFSET, free_port


@pytest.fixture
def permissive_umask():
    previous = os.umask(0)
    yield
    os.umask(previous)


def exposed(*paths):
    return [path.name for path in paths if stat.S_IMODE(path.stat().st_mode) & 0o077]


def test_data_backups_and_secrets_are_private_in_existing_directories(tmp_path, permissive_umask):
    data, backup, secret, config = (tmp_path / name for name in ("volume", "backup", "token", "keypact.toml"))
    data.mkdir()
    backup.mkdir()
    (data / "notes").write_text("an operator's file")
    secret.write_text("a token of enough length")
    config.write_text('password = "sesame"\njoin_token_file = "token"\n')
    with FlagNode(data, free_port(), "--bootstrap", "--config", config, KEYPACT_PASSWORD="sesame") as node:
        assert node.wait_ready()("SET", "k", "v") == "OK"
        node.cli("backup", backup)
        assert node.stop() == 0
        assert len(list(backup.iterdir())) == 2
        assert exposed(data, *data.iterdir(), *backup.iterdir(), secret, config) == ["volume", "notes"]
        # As an earlier release leaves them.
        (data / "notes").unlink()
        (data / "before-recovery-1").mkdir()
        for path in data.iterdir():
            path.chmod(0o777 if path.is_dir() else 0o666)
        assert node.start().wait_ready()("GET", "k") == b"v"
        assert node.stop() == 0
        assert exposed(data, *data.iterdir()) == []


@pytest.mark.parametrize("name", ["default", "guest"])
def test_a_restore_opens_a_cluster_only_if_asked_to(node, make_cluster, tmp_path, name):
    assert node("SET", "k", "v") == node("ACL", "SETUSER", name, "on", "nopass", "~*", "+@all") == "OK"
    node.cli("backup", tmp_path)
    target = make_cluster(1, start=False, password="sesame").nodes[0]
    target.password = "sesame"
    target.start().wait_ready()

    def is_open():
        with Connection(target.host, target.port) as stranger:
            return stranger("AUTH", name, "anything") == "OK"

    refused = target.cli("restore", tmp_path, check=False)
    assert refused.returncode == 2 and f"need none: {name}." in refused.stderr
    assert (target("DBSIZE"), is_open()) == (0, False)
    target.cli("restore", tmp_path, "--skip-users")
    assert (target("GET", "k"), is_open(), target("FLUSHALL")) == (b"v", False, "OK")
    report = json.loads(target.cli("restore", tmp_path, "--allow-no-password", "--json").stdout)
    assert is_open() and report["warnings"][-1].endswith(f"without a password as: {name}")


def test_a_restore_says_that_it_has_locked_its_user_out(node, tmp_path):
    with node.connect() as admin:
        assert admin("ACL", "SETUSER", "admin", "on", ">secret", "+@all") == admin("AUTH", "admin", "secret") == "OK"
        for number, rules in enumerate([["off"], ["resetpass", ">old"], ["-backup"]]):
            backup = tmp_path / str(number)
            assert admin("ACL", "SETUSER", "default", *rules) == "OK"
            node.cli("backup", backup, "--user", "admin", "--password", "secret")
            usable = ("ACL", "SETUSER", "default", "on", "resetpass", ">new", "+@all")
            assert admin(*usable) == "OK"
            report = json.loads(node.cli("restore", backup, "--password", "new", "--json").stdout)
            assert report["users"] == ["admin", "default"] and "lost its access" in report["warnings"][-1], rules
            assert admin(*usable) == "OK"


def test_a_node_beyond_loopback_warns_while_a_user_needs_no_password(network, make_cluster):
    node = make_cluster(1, network=network).nodes[0]

    def warnings():
        return node.log().count("NO PASSWORD")

    with node.connect() as admin:
        assert admin("ACL", "SETUSER", "app", "on", ">secret") == admin("CONFIG", "SET", "requirepass", "") == "OK"
        wait_for(lambda: warnings() == 1, "a warning")
        assert admin("ACL", "SETUSER", "default", "configpass") == "OK"
        wait_for(lambda: "needs a password again" in node.log(), "the end of the warning")
        assert admin("ACL", "SETUSER", "app", "nopass") == "OK"
        wait_for(lambda: warnings() == 2 and 'users="app"' in node.log(), "a warning about that user")
    assert node.stop() == 0
    node.start()
    wait_for(lambda: warnings() == 3, "a warning at the start")


def test_a_node_advertised_by_name_listens_on_both_families(network, tmp_path):
    port = free_port()
    node = FlagNode(tmp_path / "data", port, "--bootstrap", KEYPACT_PASSWORD="sesame")
    node.command[node.command.index(node.address)] = f"db1:{port}"
    with node:
        node.wait_ready()
        for host, shown in (("127.0.0.1", "127.0.0.1"), ("::1", "[::1]")):
            with Connection(host, port) as client:
                assert isinstance(client("GET", "k"), Error) and client("AUTH", "sesame") == "OK"
                assert f" addr={shown}:" in client("CLIENT", "INFO").decode()
            for offset in (PEER_OFFSET, HTTP_OFFSET):
                Connection(host, port + offset).close()
