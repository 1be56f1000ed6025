"""`keypact init` writes the nodes' directories, and `keypact serve --config` runs one or says why it cannot."""

import shutil
import subprocess
import tomllib

import pytest
from harness import BINARY, Connection, keypact, wait_for


def refusal(config):
    done = keypact("serve", "--config", config, check=False)
    assert done.returncode == 2, done.stderr
    return done.stderr


def test_init_writes_a_private_directory_for_each_host(tmp_path):
    out = tmp_path / "cluster"
    done = keypact("init", "--nodes", "db1:7001,db2:7001,db3:7001", "--out", out)
    for next_step in ("keypact serve --config", "keypact status --host db1 --port 7001"):
        assert next_step in done.stdout + done.stderr
    passwords = set()
    for node_id in (1, 2, 3):
        config = out / f"node-{node_id}/keypact.toml"
        settings = tomllib.loads(config.read_text())
        # A host's own name may resolve to an address that no other host reaches.
        assert (settings["resp"], settings["http"]) == ("[::]:7001", "[::]:7201")
        passwords.add(settings["password"])
        assert config.stat().st_mode & 0o077 == 0, "others cannot read the password"
        assert config.parent.stat().st_mode & 0o077 == 0, "others cannot read the secret"
    assert len(passwords) == 1
    done = keypact("init", "--nodes", "db1:7001", "--out", out, check=False)
    assert done.returncode == 2 and "is not empty" in done.stderr


def test_a_single_node_requires_its_password_and_locks_its_directory(make_cluster):
    node = make_cluster(1, start=False, env={"KEYPACT_PASSWORD": "sesame"}).nodes[0].start()

    def status(password):
        return keypact("status", "--json", "--port", node.port, "--password", password, check=False)

    wait_for(lambda: status("sesame").returncode == 0, "the node to lead", timeout=60)
    wrong = status("wrong")
    assert wrong.returncode == 1 and "(refused: WRONGPASS" in wrong.stderr
    with Connection(node.host, node.port) as client:
        assert client("GET", "a").startswith("NOAUTH")
        assert client("AUTH", "sesame") == "OK"
        assert client("SET", "a", 1) == "OK"
    assert "uses the directory" in refusal(node.config)
    assert node.stop() == 0


def test_a_node_stops_cleanly_when_its_input_closes(make_cluster):
    node = make_cluster(1, start=False).nodes[0]
    command = [BINARY, "serve", "--stop-with-stdin", "--config", node.config]
    node.process = subprocess.Popen(command, stdin=subprocess.PIPE)
    node.wait_ready().process.stdin.close()
    assert node.process.wait(60) == 0


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ('id = 1\ndir = "data"\nprot = 7\n', "keypact.toml:3:1: unknown field `prot`"),
        ('id = "1"\ndir = "data"\n', "keypact.toml:1:6: invalid type"),
        ('id = 1\ndir = "data"\n[timeouts]\nhold_ms = "long"\n', "keypact.toml:4:11: invalid type"),
        ('id = 1\ndir = "data"\n', "holds no node: run `keypact init`"),
    ],
)
def test_serve_says_what_is_wrong_with_its_file(tmp_path, text, error):
    config = tmp_path / "keypact.toml"
    config.write_text(text)
    assert error in refusal(config)
    assert not (tmp_path / "data").exists(), "the node has not made itself an identity"


def test_serve_names_a_missing_file(tmp_path):
    assert "absent.toml" in refusal(tmp_path / "absent.toml")


def test_serve_refuses_the_directory_of_another_node(make_cluster):
    """Otherwise one node could vote as two."""
    one, two, _ = make_cluster(start=False).nodes
    shutil.rmtree(one.data)
    two.data.rename(one.data)
    assert "for node 1, but" in refusal(one.config)
