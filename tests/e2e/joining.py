"""Nodes that have no configuration file, and start from an empty directory."""

import json
import os
import subprocess

from harness import BINARY, Node, wait_for


class FlagNode(Node):
    """A context manager around `keypact serve --dir DIRECTORY --advertise 127.0.0.1:PORT FLAGS`."""

    prefix = ()

    def __init__(self, directory, port, *flags, **env):
        self.data, self.log_path, self.env = directory, directory.with_suffix(".log"), env
        self.host, self.port, self.password, self.process = "127.0.0.1", port, env.get("KEYPACT_PASSWORD"), None
        self.address = f"{self.host}:{port}"
        self.command = [BINARY, "serve", "--dir", directory, "--advertise", self.address, *map(str, flags)]

    def __repr__(self):
        return f"the node at {self.address}"

    def __enter__(self):
        return self.start()

    def __exit__(self, *_):
        self.kill()
        print(f"--- {self}\n{self.log()[-2500:]}")
        assert "panicked" not in self.log()

    def start(self):
        with self.log_path.open("wb") as log:
            self.process = subprocess.Popen(
                [*self.prefix, *self.command], stdout=log, stderr=log, env=os.environ | self.env
            )
        return self

    def refusal(self):
        """The log of a start that must fail without leaving an identity."""
        with self:
            assert self.process.wait(90) == 2
        assert not (self.data / "identity").exists()
        return self.log()


def address(node):
    return f"{node.host}:{node.port}"


def wait_for_voters(node, count):
    """Waits until `default` has this many replicas and none is moving. Returns each node's incarnation."""

    def settled():
        seats = [member["seat"] for member in node.group()["members"]]
        return seats == count * ["voter"] and node("KEYSPACE", "MOVES") == []

    wait_for(settled, f"{count} voters", timeout=60)
    return {row["id"]: row["incarnation"] for row in json.loads(node.cli("node", "list", "--json").stdout)["nodes"]}
