"""Starts Keypact, Valkey and Redis on loopback, and sends them commands and load."""

import csv
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cpu import per_request, tree_cpu_us
from results import Sample

KEYS = 100_000
CLIENTS = 50


@dataclass
class Server:
    """The node that clients connect to, and the other nodes of its deployment."""

    port: int
    pid: int
    others: Sequence["Server"] = ()
    has_replication_offsets: bool = False
    # The certificate of the authority, if the port uses TLS.
    authority: Path | None = None

    def client_flags(self) -> list[str]:
        """How redis-cli and redis-benchmark reach the node."""
        tls = ["--tls", "--cacert", str(self.authority)] if self.authority else []
        return ["-p", str(self.port), *tls]

    def call(self, *words: str) -> str:
        return subprocess.run(["redis-cli", *self.client_flags(), *words], capture_output=True, text=True).stdout

    def info(self, section: str) -> dict[str, str]:
        return dict(line.split(":", 1) for line in self.call("INFO", section).splitlines() if ":" in line)

    def load(
        self, words: Sequence[str], options: str, timeout: float = 300, program: str = "redis-benchmark"
    ) -> dict[str, str]:
        """The columns of redis-benchmark's result. It fails on the first error reply."""
        command = [program, "--csv", *self.client_flags(), *options.split(), *words]
        names, values, *_ = csv.reader(subprocess.check_output(command, text=True, timeout=timeout).splitlines())
        # The first column has the command, whose own quotes are not escaped.
        return dict(zip(reversed(names), reversed(values), strict=False))

    def benchmark(self, words: Sequence[str], pipeline: int, requests: int, keys: int = KEYS) -> float:
        """Requests a second."""
        return float(self.load(words, f"-c {CLIENTS} -P {pipeline} -n {requests} -r {keys}")["rps"])

    def sample(self, words: Sequence[str], pipeline: int, requests: int, keys: int = KEYS) -> Sample:
        """The same with the latency, and with the CPU time of all nodes."""
        before = self.cpu_us()
        result = self.load(words, f"-c {CLIENTS} -P {pipeline} -n {requests} -r {keys}")
        self.settle()
        cpu_us = per_request(before, self.cpu_us(), requests)
        return Sample(float(result["rps"]), cpu_us, float(result["p99_latency_ms"]))

    def for_each_key(self, command: str, keys: int) -> None:
        """Runs the command on the 16-byte keys of `key:__rand_int__`. redis-cli fails if any reply is an error."""
        lines = "".join(command.format(f"key:{number:012}") + "\r\n" for number in range(keys))
        subprocess.check_output(["redis-cli", *self.client_flags(), "--pipe"], input=lines.encode(), timeout=300)

    def resident_bytes(self) -> int:
        return 1024 * int(subprocess.check_output(["ps", "-o", "rss=", "-p", str(self.pid)]))

    def cpu_us(self) -> float | None:
        return tree_cpu_us(node.pid for node in (self, *self.others))

    def replication_offset(self) -> int:
        return int(self.info("replication")["master_repl_offset"])

    def settle(self) -> None:
        """Lets replicas apply acknowledged writes, so that a CPU reading includes that work."""
        time.sleep(0.05)
        if self.has_replication_offsets:
            offset = self.replication_offset()
            wait_for(lambda: all(each.replication_offset() >= offset for each in self.others), "replicas to catch up")


def wait_for(condition: Callable[[], bool], what: str, seconds: float = 120) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"gave up waiting for {what} after {seconds} s")
        time.sleep(0.1)


def fields(reply: list[Any]) -> dict[str, Any]:
    return dict(zip(reply[::2], reply[1::2], strict=True))


def leaders_are_spread(server: Server) -> bool:
    """Whether all partitions of `default` have leaders, and the nodes' shares differ by at most one."""
    reply = server.call("-2", "--json", "KEYSPACE", "INFO", "default")
    if not reply.startswith("["):
        return False
    leaders = Counter(fields(partition)["leader"] for partition in fields(json.loads(reply))["layout"])
    shares = [leaders[node + 1] for node in range(1 + len(server.others))]
    return sum(shares) == leaders.total() and max(shares) - min(shares) <= 1


def accepts_writes(server: Server) -> bool:
    """Writes enough keys to reach every partition."""
    try:
        server.for_each_key("SET {} probe", 2000)
    except subprocess.CalledProcessError:
        return False
    return True


def wait_for_partitions(server: Server) -> None:
    wait_for(lambda: leaders_are_spread(server), f"evenly spread leaders on port {server.port}")
    wait_for(lambda: accepts_writes(server), f"writes to succeed on port {server.port}")


@contextmanager
def process(command: Sequence[str], env: dict[str, str] | None = None) -> Iterator[subprocess.Popen[bytes]]:
    with tempfile.TemporaryDirectory() as directory:
        with subprocess.Popen(command, cwd=directory, env=env, stdout=subprocess.PIPE) as child:
            try:
                yield child
            finally:
                child.terminate()


@contextmanager
def keypact(binary: str, port: int, options: str, io_threads: int | None = None) -> Iterator[Server]:
    """A cluster of `keypact up` with these options. With `--tls`, it chooses the directory itself."""
    env = None if io_threads is None else os.environ | {"KEYPACT_IO_THREADS": str(io_threads)}
    words = options.split()
    with ExitStack() as stack:
        authority = None
        if "--tls" in words:
            directory = stack.enter_context(tempfile.TemporaryDirectory())
            words += ["--dir", directory]
            authority = Path(directory, "tls/ca.crt")
        child = stack.enter_context(process([binary, "up", "--json", "--port", str(port), *words], env))
        assert child.stdout
        nodes = json.loads(child.stdout.readline())["nodes"]
        nodes.sort(key=lambda node: node["role"] != "leader")
        leader, *others = (
            Server(int(node["resp"].rsplit(":", 1)[1]), node["pid"], authority=authority) for node in nodes
        )
        if io_threads is not None and (running := leader.info("server").get("io_threads")) != str(io_threads):
            sys.exit(f"{binary} reports io_threads:{running} with KEYPACT_IO_THREADS={io_threads}")
        yield Server(leader.port, leader.pid, others, authority=authority)


@dataclass(frozen=True)
class Certificates:
    """The files with which Valkey or Redis serves TLS to clients and replicas."""

    authority: Path
    certificate: Path
    key: Path

    def flags(self, port: int) -> list[str]:
        ports = f"--port 0 --tls-port {port} --tls-auth-clients no --tls-replication yes".split()
        files = ["--tls-ca-cert-file", self.authority, "--tls-cert-file", self.certificate, "--tls-key-file", self.key]
        return [*ports, *map(str, files)]


@contextmanager
def redis(binary: str, port: int, options: str, tls: Certificates | None = None) -> Iterator[Server]:
    quiet = ["--bind", "127.0.0.1", "--save", "", "--logfile", "log"]
    ports = tls.flags(port) if tls else ["--port", str(port)]
    with process([binary, *ports, *quiet, *options.split()]) as child:
        server = Server(port, child.pid, authority=tls.authority if tls else None)
        while f"process_id:{child.pid}" not in (info := server.call("INFO")) or "master_link_status:down" in info:
            if child.poll() is not None:
                sys.exit(f"{binary} exited: is port {port} in use?")
            time.sleep(0.1)
        yield server


@contextmanager
def replicated_redis(
    binary: str, port: int, replicas: int = 1, options: str = "", tls: Certificates | None = None
) -> Iterator[Server]:
    with redis(binary, port, f"{options} --repl-diskless-sync-delay 0", tls) as primary, ExitStack() as stack:
        following = f"{options} --replicaof 127.0.0.1 {port}"
        others = [stack.enter_context(redis(binary, port + 1 + at, following, tls)) for at in range(replicas)]
        yield Server(port, primary.pid, others, has_replication_offsets=True, authority=primary.authority)
