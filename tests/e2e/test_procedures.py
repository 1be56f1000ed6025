"""Runs every numbered step of docs/operate/nodes.md, and those of a backup, as written in three network namespaces."""

import os
import re
import select
import signal
import subprocess
import textwrap
from contextlib import ExitStack, contextmanager

import pytest
from harness import BINARY, ROOT, Connection, wait_for

HOSTS = ["db1", "db2", "db3"]
SECRETS = {"KEYPACT_PASSWORD": "a password", "KEYPACT_JOIN_TOKEN": "a token of enough length"}


def procedures():
    """The text that holds the steps, in the order in which they run."""
    backup = re.search(r"^## Back up\n.*?^## ", (ROOT / "docs/operate/backup.md").read_text(), re.MULTILINE | re.DOTALL)
    assert backup and "\n1. " in backup[0], "the backup page has no steps under its heading Back up"
    return (ROOT / "docs/operate/nodes.md").read_text() + backup[0]


def steps():
    """The hosts and the commands of each step."""
    for step in re.split(r"^\d+\. ", procedures(), flags=re.MULTILINE)[1:]:
        found = re.match(r"On (?:every host|`(db\d)`),.*?```sh\n(.*?)```", step, re.DOTALL)
        assert found, f"a step names no host or command: {step}"
        yield [found[1]] if found[1] else HOSTS, textwrap.dedent(found[2])


@contextmanager
def shell(root, host, prefix):
    """Yields a function that runs commands in one shell, with a host name and /etc/hosts private to it."""
    directory = root / host
    directory.mkdir()
    command = [*prefix, "unshare", "--uts", "--mount", "bash", "-e"]
    env = os.environ | SECRETS | {"PATH": f"{root}:{os.environ['PATH']}"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    with subprocess.Popen(command, cwd=directory, env=env, start_new_session=True, **pipes) as process:

        def run(commands):
            process.stdin.write(f"{{ {commands}\n}} </dev/null >&2\necho done\n".encode())
            assert select.select([process.stdout], [], [], 120)[0], f"{host} did not finish: {commands}"
            assert process.stdout.readline() == b"done\n", f"{host} failed: {commands}"

        try:
            run(f"hostname {host}; mount --bind '{root}/hosts' /etc/hosts; touch node.log")
            yield run
        finally:
            os.killpg(process.pid, signal.SIGKILL)
            print(f"--- {host}\n{(directory / 'node.log').read_text()[-2500:]}")


@pytest.fixture
def addresses(network):
    return {host: network.add(n) for n, host in enumerate(HOSTS, 1)}


@pytest.fixture
def shells(network, addresses, tmp_path):
    (tmp_path / "hosts").write_text("".join(f"{address} {host}\n" for host, address in addresses.items()))
    (tmp_path / "keypact").symlink_to(os.path.abspath(BINARY))
    with ExitStack() as stack:
        yield {host: stack.enter_context(shell(tmp_path, host, network.enter(n))) for n, host in enumerate(HOSTS, 1)}


def test_the_procedures_work_as_written(shells, addresses):
    for hosts, commands in steps():
        for host in hosts:
            shells[host](commands)
    for address in addresses.values():
        with Connection(address, 7001) as node:
            assert node("AUTH", SECRETS["KEYPACT_PASSWORD"]) == "OK"
            wait_for(lambda: node("GET", "greeting") == b"hello")
            wait_for(lambda: [row[1] for row in node("KEYSPACE", "NODES")] == [2, 3, 4])


def test_nodes_from_init_and_node_add_are_replaced_under_their_names(shells):
    serve = "keypact serve --config ../cluster/node-{} 2>> node.log"
    settle = "until keypact status --check; do kill -0 $!; sleep 0.2; done; keypact rebalance"
    shells["db1"]("keypact init --nodes db1:7001,db2:7001 --out ../cluster")
    for n in (1, 2):
        shells[f"db{n}"](f"{serve.format(n)} &")
    shells["db1"](f"{settle}; keypact node add --dir ../cluster --at db3:7001")
    shells["db3"](f"{serve.format(3)} & {settle}")
    for n in (2, 3):
        run = shells[f"db{n}"]
        run(f"kill $!; wait $!; rm -r ../cluster/node-{n}/data")
        run(f"{serve.format(n)} --join db1:7001 & {settle}")
        run(f"grep 'joined the cluster.* node={n} incarnation=2' node.log")
