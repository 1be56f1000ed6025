"""`pytest --topology NAME` runs the tests that concern clients on other servers than plain nodes.

With `cores`, each node of `make_cluster` is a host with two cores. With `gateway`, each has a gateway in front of it,
and the node's port is that of the gateway. `topology_exceptions.py` lists the tests that cannot apply, with reasons.
"""

import json
import re
from fnmatch import fnmatchcase

import ports
import pytest
from harness import Cluster, Connection, Node, wait_for
from network import Network
from topology_exceptions import EXCEPTIONS

CLIENT_FILES = """
    abandoned_commands acl acl_categories acl_databases admin_commands aggregates bloom clients cluster_commands
    connections current_commands documents field_expiry gossip_types index_rights once rdb_file scripting
    scripting_current search_fields search_queries server_commands sessions suggestions swapdb topics tracking
    transactions types vectors waiters
""".split()

# The ports of two cores lie within this distance above those of their host.
HOST_PORTS = 900
SECOND_CORE_OFFSET = 600


class TwoCores(Node):
    def __init__(self, *args):
        super().__init__(*args)
        self.configure(cores=2)

    def status(self):
        """That of the first core, with the groups of both. Tests know a host by its first core's id, so leaders get that."""
        status = self.status_at(self.port + ports.OWN_OFFSET)
        status["groups"] += self.status_at(self.port + SECOND_CORE_OFFSET)["groups"]
        hosts = hosts_of_cores(status["nodes"])
        for group in status["groups"]:
            group["leader"] = hosts.get(group["leader"])
        return status

    def status_at(self, port):
        with Connection(self.host, port) as connection:
            if self.password:
                assert connection("AUTH", self.password) == "OK"
            return json.loads(connection("KEYPACT", "STATUS"))


def hosts_of_cores(nodes):
    """For each core's id, that of its host's first core."""
    ids = {int(node["peer"].rpartition(":")[2]): node["id"] for node in nodes}
    return {core: ids.get(port - SECOND_CORE_OFFSET, core) for port, core in ids.items()}


class BehindGateway(Node):
    """A gateway, and the member behind it. They have the same settings, and they start, stop and pause together."""

    def __init__(self, directory, *args):
        self.member = Node(directory, *args)
        own_directory = directory.with_name(f"gateway-{self.member.id}")
        own_directory.mkdir()
        (own_directory / "keypact.toml").write_text(self.member.config.read_text())
        super().__init__(own_directory, *args)
        self.port = ports.free_port()
        # Tests read and edit the member's files.
        self.own_config = self.config
        self.config, self.data = self.member.config, self.member.data

    def start(self, stderr=None):
        """Starts the member. The gateway can only follow once the cluster serves."""
        self.member.binary, self.member.env, self.member.prefix = self.binary, self.env, self.prefix
        self.member.start(stderr)
        self.process = None
        return self

    @property
    def running(self):
        return self.member.running and (self.process is None or super().running)

    def wait_ready(self):
        self.member.password = self.password
        self.member.wait_ready()
        if self.process is None:
            self.start_gateway()
        super().wait_ready()
        wait_for(self.is_known, f"{self.member} to connect to its gateway")
        return self

    def connect(self, timeout=30):
        if self.process is None and self.member.running:
            self.wait_ready()
        return super().connect(timeout)

    def start_gateway(self):
        self.own_config.write_text(re.sub(r"(?m)^id = .*\n", "", self.config.read_text()))
        token = self.member.cli("node", "token").stdout.strip()
        flags = ["--config", self.own_config, "--gateway", "--join-token", token]
        flags += ["--join", f"{self.host}:{self.member.port}"]
        for name, offset in ("advertise", 0), ("resp", 0), ("peer", ports.PEER_OFFSET), ("http", ports.HTTP_OFFSET):
            flags += [f"--{name}", f"{self.host}:{self.port + offset}"]
        self.process = self.spawn(flags)

    def is_known(self):
        own_id = super().status()["node"]
        return any(row["id"] == own_id and row["alive"] for row in self.member.status().get("gateways", []))

    def stop(self):
        gateway_code = super().stop() if self.process else 0
        return self.member.stop() or gateway_code

    def kill(self):
        super().kill()
        self.member.kill()

    def signal_all(self, number):
        super().signal_all(number)
        self.member.signal_all(number)

    def status(self):
        return self.member.status()

    def log(self):
        return self.member.log() + super().log()


NODE_TYPES = {"cores": TwoCores, "gateway": BehindGateway}


def pytest_addoption(parser):
    parser.addoption("--topology", choices=NODE_TYPES, help="run the tests that concern clients on such servers")


def pytest_ignore_collect(collection_path, config):
    if config.getoption("topology") and collection_path.match("test_*.py"):
        return collection_path.stem.removeprefix("test_") not in CLIENT_FILES or None


def pytest_collection_modifyitems(config, items):
    rows = [(reason, patterns.split()) for name, reason, patterns in EXCEPTIONS if name == config.getoption("topology")]
    for item in items:
        for reason, patterns in rows:
            if any(fnmatchcase(f"{item.path.name}::{item.name}", pattern) for pattern in patterns):
                item.add_marker(pytest.mark.skip(reason=reason))


@pytest.fixture(scope="session", autouse=True)
def topology(request, tmp_path_factory):
    """Cores need more ports than the blocks of `ports.py` have. So this process gets a network of its own."""
    name = request.config.getoption("topology")
    if not name:
        yield
        return
    network = Network()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Cluster, "node_type", NODE_TYPES[name])
        patch.setattr(ports, "BLOCKS", range(8_000, 12_000 - HOST_PORTS, HOST_PORTS))
        patch.setattr(ports, "ALLOCATOR", ports.Allocator(tmp_path_factory.mktemp("port-locks")))
        yield
    network.close()
