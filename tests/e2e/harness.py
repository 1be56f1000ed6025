"""Real `keypact serve` processes for end-to-end tests. KEYPACT_BIN names the binary under test."""

import json
import os
import re
import signal
import socket
import subprocess
import tempfile
import time
import tomllib
from contextlib import ExitStack, contextmanager
from http.client import HTTPConnection
from pathlib import Path

import redis
from ports import HTTP_OFFSET, free_port
from redis.backoff import NoBackoff
from redis.retry import Retry

ROOT = Path(__file__).resolve().parents[2]
BINARY = os.environ.get("KEYPACT_BIN", str(ROOT / "target/release/keypact"))


def keypact(*args, check=True, binary=BINARY, timeout=120, **options):
    """Runs the command line and returns the completed process, with text output."""
    done = subprocess.run([binary, *map(str, args)], capture_output=True, text=True, timeout=timeout, **options)
    assert not check or done.returncode == 0, f"keypact {args}: exit {done.returncode}\n{done.stdout}{done.stderr}"
    return done


def wait_for(condition, what="a condition", timeout=30):
    """Polls until `condition` returns a true value, and returns it. Connection and reply errors count as false."""
    deadline = time.monotonic() + timeout
    while True:
        try:
            if last := condition():
                return last
        except (OSError, redis.RedisError) as error:
            last = error
        assert time.monotonic() < deadline, f"waited {timeout} s for {what}; last result: {last!r}"
        time.sleep(0.05)


def healthy_status(cli, *flags, timeout=0):
    """The JSON of `status --check`, run by `keypact` or a node's `cli`. Without a timeout it must pass at once."""
    deadline = time.monotonic() + timeout
    while (done := cli("status", "--check", "--json", *flags, check=False)).returncode != 0:
        assert time.monotonic() < deadline, f"the cluster is not healthy after {timeout} s:\n{done.stderr}"
        time.sleep(0.05)
    return json.loads(done.stdout)


class Up:
    """A context manager around `keypact up ARGS`, with `directory` as its working directory. It serves once entered."""

    def __init__(self, directory, *args, binary=BINARY):
        self.directory = directory
        self.command = [binary, "up", "--json", *map(str, args)]

    def __enter__(self):
        with ExitStack() as cleanup:
            self.stderr = cleanup.enter_context(tempfile.TemporaryFile())
            cleanup.callback(lambda: print(f"--- keypact up\n{self.log()[-2500:]}"))
            streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": self.stderr}
            self.process = cleanup.enter_context(subprocess.Popen(self.command, cwd=self.directory, **streams))
            cleanup.callback(self.process.terminate)
            self.announcement = self.process.stdout.readline()
            assert self.announcement, f"keypact up exited:\n{self.log()}"
            self.cleanup = cleanup.pop_all()
        return self

    def __exit__(self, *_):
        self.cleanup.close()

    @property
    def nodes(self):
        """The nodes as announced at the start, by their ids."""
        return {node["id"]: node for node in json.loads(self.announcement)["nodes"]}

    def pid(self, node_id):
        """The node's first process."""
        return self.nodes[node_id]["pid"]

    def port(self, node_id):
        """Client ports follow the ids, so this also covers a node that was added with the next id and port."""
        first = self.nodes[min(self.nodes)]
        return int(first["resp"].rsplit(":", 1)[1]) + node_id - first["id"]

    def connect(self, node_id):
        return Connection("127.0.0.1", self.port(node_id))

    def call(self, node_id, *args):
        """Runs one command on a new connection."""
        with self.connect(node_id) as connection:
            return connection(*args)

    def cli(self, node_id, *args, **options):
        """Runs an administrative command against a node."""
        return keypact(*args, "--port", self.port(node_id), **options)

    def report(self, node_id, *args):
        """The JSON of an administrative command. It has no nodes if the command printed nothing."""
        printed = self.cli(node_id, *args, "--json", check=False).stdout
        return json.loads(printed) if printed else {"nodes": []}

    def leader(self, asked=1):
        """The id of the leader of `default`, once the node `asked` reports one."""

        def leaders():
            return [node["id"] for node in self.report(asked, "status")["nodes"] if node["role"] == "leader"]

        return wait_for(leaders, "a leader", timeout=60)[0]

    def log(self):
        """Its standard error so far. The process shares the file's position, so reading must not move that."""
        descriptor = self.stderr.fileno()
        return os.pread(descriptor, os.fstat(descriptor).st_size, 0).decode(errors="replace")

    def stop(self):
        """Sends SIGINT as Ctrl-C does, requires a clean exit, and returns the log."""
        self.process.send_signal(signal.SIGINT)
        assert self.process.wait(60) == 0, self.log()
        return self.log()


@contextmanager
def up(directory, *args, binary=BINARY, port=None):
    """Runs `keypact up` with `directory` as its working directory. Yields the first client port once it serves."""
    port = port or free_port(10)
    with Up(directory, "--port", port, *args, binary=binary):
        yield port


def is_running(pid):
    """Whether a process exists and is not a zombie."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return False
    state = stat.rpartition(")")[2].split()[0]
    return state != "Z"


def encode(*args):
    """A command in RESP."""
    words = [arg if isinstance(arg, bytes) else str(arg).encode() for arg in args]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


class Error(str):
    """An error reply, with its prefix."""


class Connection:
    """A plain RESP2 connection that never reconnects: `connection("GET", "k")`. Errors are `Error` values."""

    def __init__(self, host, port, timeout=30):
        self.socket = socket.create_connection((host, port), timeout=timeout)
        self.input = self.socket.makefile("rb")

    def __call__(self, *args):
        self.send(*args)
        return self.read()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def send(self, *args):
        self.socket.sendall(encode(*args))

    def read(self):
        line = self.input.readline()
        if not line.endswith(b"\r\n"):
            raise ConnectionError("closed by the server")
        kind, text = line[:1], line[1:-2].decode(errors="replace")
        if kind in b"+-":
            return text if kind == b"+" else Error(text)
        number = int(text)
        if kind == b":":
            return number
        if number < 0:
            return None
        if kind == b"*":
            return [self.read() for _ in range(number)]
        assert kind == b"$", line
        data = self.input.read(number + 2)
        if len(data) < number + 2:
            raise ConnectionError("closed by the server")
        return data[:-2]

    def close(self):
        self.input.close()
        self.socket.close()


class Node:
    """One node's directory and process."""

    def __init__(self, directory, binary=BINARY, env=None, prefix=()):
        self.directory, self.binary, self.env, self.prefix = directory, binary, env or {}, prefix
        self.config, self.data = directory / "keypact.toml", directory / "data"
        self.log_path = directory.with_suffix(".log")
        settings = tomllib.loads(self.config.read_text())
        self.id, self.password = settings["id"], settings.get("password")
        self.host, port = settings["resp"].rsplit(":", 1)
        self.port = int(port)
        self.process = None

    def __repr__(self):
        return f"node {self.id}"

    def configure(self, **settings):
        """Sets keys that the configuration file names, commented out or not; other keys go to its top level."""
        text = self.config.read_text()
        for key, value in settings.items():
            line = f"{key} = {json.dumps(value)}"
            found = re.search(rf"^(# )?{key} = .*$", text, re.MULTILINE)
            text = text[: found.start()] + line + text[found.end() :] if found else f"{line}\n{text}"
        self.config.write_text(text)

    def start(self, stderr=None):
        """Starts the process without waiting for it to serve."""
        assert not self.running
        self.process = self.spawn(["--config", self.config], stderr)
        return self

    def spawn(self, flags, stderr=None):
        with self.log_path.open("ab") as log:
            command = [*self.prefix, self.binary, "serve", *flags]
            return subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=stderr or log, env=os.environ | self.env
            )

    @property
    def running(self):
        return self.process is not None and self.process.poll() is None

    def wait_ready(self):
        def ready():
            assert self.running, f"{self} exited:\n{self.log()[-2000:]}"
            return self.http("/ready")[0] == 200 and self("EXISTS", "no such key") == 0

        wait_for(ready, f"{self} to serve", timeout=60)
        return self

    def stop(self):
        """Sends SIGTERM and returns the exit code."""
        self.process.terminate()
        return self.process.wait(60)

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def pause(self):
        self.signal_all(signal.SIGSTOP)

    def resume(self):
        self.signal_all(signal.SIGCONT)

    def cores(self):
        """The process ids of its cores, if it has several."""
        listed = subprocess.run(["pgrep", "-P", str(self.process.pid)], capture_output=True, text=True)
        return list(map(int, listed.stdout.split()))

    def signal_all(self, number):
        self.process.send_signal(number)
        for core in self.cores():
            os.kill(core, number)

    def connect(self, timeout=30):
        connection = Connection(self.host, self.port, timeout)
        if self.password:
            assert connection("AUTH", self.password) == "OK"
        return connection

    def __call__(self, *args):
        """Runs one command on a new connection."""
        with self.connect() as connection:
            return connection(*args)

    def client(self, **options):
        """A redis-py client that does not resend commands."""
        defaults = {"password": self.password, "socket_timeout": 30, "retry": Retry(NoBackoff(), 0)}
        return redis.Redis(self.host, self.port, **(defaults | options))

    def cli(self, *args, **options):
        """Runs an administrative command against this node."""
        env = os.environ | ({"KEYPACT_PASSWORD": self.password} if self.password else {})
        return keypact(*args, "--host", self.host, "--port", self.port, env=env, **options)

    def wait_healthy(self, *flags, timeout=30):
        """The JSON of `status --check`, once that passes. A new or restarted replica is behind for a moment."""
        return healthy_status(self.cli, *flags, timeout=timeout)

    def lead(self):
        """Makes this node the leader of `default`. A leader that runs a release refuses until this node has caught up."""

        def transfer():
            done = self.cli("node", "transfer", self.id, check=False)
            leads = done.returncode == 0 or "leads already" in done.stderr
            assert leads or "has not caught up" in done.stderr, done.stderr
            return leads

        wait_for(transfer, f"node {self.id} to catch up")

    def http(self, path):
        """Status code and body."""
        connection = HTTPConnection(self.host, self.port + HTTP_OFFSET, timeout=10)
        try:
            headers = {"Authorization": f"Bearer {self.password}"} if self.password else {}
            connection.request("GET", path, headers=headers)
            response = connection.getresponse()
            return response.status, response.read().decode()
        finally:
            connection.close()

    def status(self):
        return json.loads(self("KEYPACT", "STATUS"))

    def group(self, name="default"):
        return next(group for group in self.status()["groups"] if group["name"] == name)

    def log(self):
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""


class Cluster:
    """Nodes made by `keypact init`, on loopback or in the namespaces of a `network.Network`."""

    # `topologies.py` replaces it.
    node_type = Node

    def __init__(self, directory, size=3, *, binary=BINARY, env=None, init=(), network=None, port=None, **settings):
        """In a network, all nodes can have the same `port`."""
        first = port or free_port(size + 2)
        ids = range(1, size + 1)
        addresses = [f"{network.add(n) if network else '127.0.0.1'}:{port or first + n - 1}" for n in ids]
        keypact("init", "--nodes", ",".join(addresses), "--out", directory, *init, binary=binary)
        self.directory = directory
        self.nodes = []
        for n in ids:
            prefix = network.enter(n) if network else ()
            self.nodes.append(self.node_type(directory / f"node-{n}", binary, env, prefix))
        for node in self.nodes:
            node.configure(**settings)

    def node(self, node_id):
        return next(node for node in self.nodes if node.id == node_id)

    def start(self):
        """Starts the nodes that are not running, and waits until all serve."""
        for node in self.nodes:
            if not node.running:
                node.start()
        for node in self.nodes:
            node.wait_ready()
        return self

    def leader(self, group="default"):
        def leads(node):
            return node.running and any(g["name"] == group and g["leader"] == node.id for g in node.status()["groups"])

        return wait_for(lambda: next(filter(leads, self.nodes), None), f"a leader of {group}")

    def leader_among(self, nodes):
        """The one of `nodes` that leads `default`. No other node is asked, so those may be paused."""

        def leaders():
            return [node for node in nodes if node.group()["leader"] == node.id]

        return wait_for(leaders, f"a leader among {nodes}", timeout=60)[0]

    def followers(self, group="default"):
        leader = self.leader(group)
        return [node for node in self.nodes if node is not leader]

    def close(self):
        """Kills the nodes and prints the ends of their logs. Fails if a node panicked, unless a test injected that."""
        for node in self.nodes:
            node.kill()
            print(f"--- {node}\n{node.log()[-2500:]}")
        lines = [line for node in self.nodes for line in node.log().splitlines()]
        assert not [line for line in lines if "panicked" in line and "an injected panic" not in line]
