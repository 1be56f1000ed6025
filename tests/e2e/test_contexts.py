"""Where commands take their connection from: saved contexts, a node's file, variables and flags."""

import json
import os
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest
from conftest import cluster_factory
from harness import keypact, wait_for
from joining import address
from test_tls import Secure, call, start

SECRET = 'hunter2 "of" admin'
ADMIN = {"KEYPACT_USER": "admin", "KEYPACT_PASSWORD": SECRET}


def run(*args, check=True, cwd=None, **env):
    done = keypact(*args, check=check, cwd=cwd, env=os.environ | env)
    assert "hunter2" not in done.stdout + done.stderr
    return done


def refusal(*args, **env):
    done = run(*args, check=False, **env)
    assert done.returncode in (1, 2), done.stdout
    return done.stderr


def reached(*args, **env):
    """The address of the cluster that answers."""
    return json.loads(run("keyspace", "nodes", "--json", *args, **env).stdout)[0]["address"]


def listed():
    return {row["name"]: row for row in json.loads(run("context", "list", "--json").stdout)}


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    """A node with TLS and the user `admin`, whose default user is off."""
    with cluster_factory(tmp_path_factory) as make:
        (node,) = start(make(1, start=False, init=["--tls"]).nodes)
        assert call(node, "ACL", "SETUSER", "admin", "on", f">{SECRET}", "~*", "+@all") == "OK"
        with Secure(node) as connection:
            assert connection("AUTH", "admin", SECRET) == connection("ACL", "SETUSER", "default", "off") == "OK"
        yield node


def test_a_context_is_used_only_for_its_own_cluster(secure, node, tmp_path):
    flags = "--port", secure.port, "--cacert", "tls/ca.crt"
    run("context", "set", "prod", *flags, cwd=secure.directory, **ADMIN)
    run("context", "use", "prod")
    run("context", "set", "dev", "--port", node.port)
    prod, dev = address(secure), address(node)
    assert reached() == reached(KEYPACT_PASSWORD="of a node") == prod
    assert reached("--context", "prod", "--host", secure.host, KEYPACT_ENDPOINTS=dev) == prod

    # This node would refuse TLS, and any login.
    assert reached("--port", node.port) == reached("--config", node.config) == dev
    assert reached(KEYPACT_ENDPOINTS=dev) == reached(KEYPACT_CONTEXT="dev") == dev
    assert reached("--context", "dev", KEYPACT_ENDPOINTS=prod, **ADMIN) == dev
    assert "is only for" in refusal("status", "--context", "prod", "--port", node.port)
    assert "is only for" in refusal("status", "--context", "prod", "--endpoints", f"{prod},{dev}")
    assert "unset one" in refusal("status", KEYPACT_CONTEXT="prod", KEYPACT_ENDPOINTS=dev)
    assert 'context "prod"' in refusal("keyspace", "list", "--user", "another")

    run("context", "set", "prod", *flags, "--user", "admin", cwd=secure.directory)
    assert not listed()["prod"]["has_password"] and reached(KEYPACT_PASSWORD=SECRET) == prod
    (tmp_path / "password").write_text(f"{SECRET}\n")
    run("context", "set", "prod", "--context", "prod", "--password-file", tmp_path / "password")
    assert reached() == prod
    (tmp_path / "password").write_text(f"{SECRET} \n")
    assert "white space around the password" in refusal("keyspace", "list", "--password-file", tmp_path / "password")


def test_the_file_of_a_node_gives_the_connection(secure, contexts_file, tmp_path):
    assert reached("--config", secure.config) == reached("--config", secure.directory) == address(secure)
    (tmp_path / "redis.conf").write_text("timeout 0\n")
    run("import", "--config", tmp_path / "redis.conf", "--node-config", secure.config, "--dry-run")
    run("context", "set", "own", "--config", "keypact.toml", cwd=secure.directory)
    assert reached("--context", "own") == address(secure)
    assert "password =" not in contexts_file.read_text()

    # Without the data directory, there is neither an operator nor an advertised address.
    shutil.copy(secure.directory / "tls/ca.crt", tmp_path)
    copy = tmp_path / "keypact.toml"
    copy.write_text(f"resp = '0.0.0.0:{secure.port}'\ntls_ca = 'ca.crt'\n")
    assert "add --endpoints" in refusal("status", "--config", copy)
    assert reached("--config", copy, "--endpoints", address(secure), **ADMIN) == address(secure)


def test_the_file_of_contexts(secure, contexts_file):
    names = [f"eu.{number}" for number in range(4)]
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda name: run("context", "set", name, "--port", secure.port, **ADMIN), names))
    assert list(listed()) == names and "admin" in run("context", "list").stdout
    assert [path.stat().st_mode & 0o777 for path in (contexts_file, contexts_file.parent)] == [0o600, 0o700]
    for ending in ("use", "--none"), ("delete", "eu.0"):
        run("context", "use", "eu.0")
        assert listed()["eu.0"]["current"]
        run("context", *ending)
        assert "current =" not in contexts_file.read_text()
    for command in ("context", "use"), ("context", "delete"), ("status", "--context"):
        assert 'no context "eu.0"' in refusal(*command, "eu.0")
    assert "name the cluster" in refusal("context", "set", "new", **ADMIN)
    assert "a name begins" in refusal("context", "set", "a b", "--port", secure.port)
    assert "absent.crt" in refusal("context", "set", "new", "--port", secure.port, "--cacert", "absent.crt")
    assert list(listed()) == names[1:]

    contexts_file.write_text("[contexts.a]\ntls = 'hunter2'\n")
    assert "contexts.toml:2:7" in refusal("context", "set", "new", "--port", secure.port)
    assert reached("--config", secure.config) == address(secure)


def test_a_node_ignores_the_variables_of_the_commands(secure, make_cluster):
    exported = ADMIN | {"KEYPACT_ENDPOINTS": address(secure), "KEYPACT_TLS_CA": str(secure.directory / "tls/ca.crt")}
    assert reached(**exported) == address(secure)
    (plain,) = make_cluster(1, start=False, env=exported).nodes
    plain.password = "its own"
    plain.configure(password=plain.password)
    assert "KEYPACT_PASSWORD" in plain.start().wait_ready().log()
    assert reached("--config", plain.config, "--user", "default") == address(plain)

    # Clients of this node would not trust the other cluster's certificate.
    files = {"KEYPACT_TLS_CERT": "tls/node.crt", "KEYPACT_TLS_KEY": "tls/node.key"}
    exported |= {name: str(secure.directory / file) for name, file in files.items()}
    (other,) = make_cluster(1, start=False, init=["--tls"], env=exported).nodes
    other.configure(tls_client_auth=True)
    other.start()
    wait_for(lambda: run("status", "--config", other.config, check=False).returncode == 0, "its own certificate")
    assert "authentication failed" in refusal("keyspace", "list", "--config", other.config, "--user", "default")


def test_a_context_is_written_as_a_nodes_file_is(secure, node, contexts_file, tmp_path):
    contexts_file.parent.mkdir()
    shutil.copy(secure.directory / "tls/ca.crt", contexts_file.parent)
    (tmp_path / "password").write_text(f"\ufeff{SECRET}\r\n")
    lines = [
        "\ufeffcurrent = 'one'",
        f"[contexts.one]\nendpoints = '{address(node)}'",
        f"[contexts.list]\nendpoints = 'redis://{address(node)}/, localhost:{node.port},'",
        "[contexts.home]\nconfig = '~/node'",
        f"[contexts.secure]\nendpoints = ['rediss://{address(secure)}']\ntls_ca = 'ca.crt'",
        "user = 'admin'\npassword_file = '~/password'",
        "[contexts.broken]\nendpoints = 'db1'",
    ]
    contexts_file.write_text("\n".join(lines), newline="\r\n")
    (tmp_path / "node").symlink_to(node.directory)
    home = {"HOME": str(tmp_path)}
    for _ in "as typed", "as saved":
        assert reached() == reached("--context", "list") == reached("--context", "home", **home) == address(node)
        assert reached("--context", "secure", **home) == address(secure)
        run("context", "set", "secure", "--context", "secure", **home)
        assert "hunter2" not in contexts_file.read_text()
    assert len(listed()["list"]["endpoints"]) == 2 and listed()["secure"]["has_password"]
    run("context", "delete", "broken")


def test_an_error_in_a_context_names_the_file_the_key_and_the_remedy(node, contexts_file):
    contexts_file.parent.mkdir()
    endpoints = f"endpoints = '{address(node)}'"
    cases = {
        "endpoints = 7001": '`endpoints` has the wrong kind of value; write `endpoints = "db1:7001',
        "endpoints = db1:7001": 'write `endpoints = "db1:7001',
        "endpoints = 'db1'": '`endpoints`: "db1" is not of the form host:port',
        "endpoints = 'redis://:hunter2@db1:7001'": "`endpoints`: an address cannot contain",
        "endpoint = 'db1:7001'": "unknown key `endpoint`; write `endpoints =",
        "host = 'db1'": "unknown key `host`; write `endpoints =",
        "user = 'admin'": "`endpoints`: the context has no endpoints",
        "current = 'a'": "unknown key `current`; it belongs above",
        "config = 'absent.toml'": "`config`: cannot read",
        "password = hunter2": 'write `password = "..."`',
        "password = \u201chunter2\u201d": "typographic quotes",
        "password = ['hunter2']": "`password` has the wrong kind",
        "tls = 'hunter2'": "write `tls = true`",
        "hunter2": "[contexts.NAME]",
        f"{endpoints}\n{endpoints}": "`endpoints` is set twice",
        f"{endpoints}\npassword_file = 'hunter2'": "`password_file`: cannot read",
        f"{endpoints}\ncert = 'client.crt'": "both `cert` and `key`",
        "[contexts.a.b]": "put a NAME with a dot in quotes",
    }
    cases = {f"current = 'a'\n[contexts.a]\n{lines}": error for lines, error in cases.items()}
    cases |= {
        endpoints: "it belongs below a line [contexts.NAME]",
        "current = 'b'": '`current`: there is no context "b"',
    }
    for text, expected in cases.items():
        contexts_file.write_text(text)
        error = refusal("context", "set", "b", "--context", "a") if "[contexts" in text else refusal("status")
        assert str(contexts_file) in error and expected in error, text
