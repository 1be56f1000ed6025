"""One case for each `keypact` command that uses a running cluster. Each checks the command's effect."""

import itertools
import json
import re
from dataclasses import dataclass
from pathlib import Path

from harness import Cluster, Node, keypact, wait_for
from joining import FlagNode, address
from ports import free_port
from reference_servers import VALKEY, reference_server
from sample_data import run

VOTERS, OTHERS = [1, 2, 3, 4, 5], [6, 7, 8, 9]
CASES = {}
NAMES = (f"k{number}" for number in itertools.count())


def commands(*parent):
    """Every command that `--help` lists below `parent`, with its subcommands in place of a command that has some."""
    section = re.search(r"^Commands:\n(.*?)\n\n", keypact(*parent, "--help").stdout, re.MULTILINE | re.DOTALL)
    if not section:
        return [" ".join(parent)]
    names = re.findall(r"^  (\S+)", section[1], re.MULTILINE)
    return [command for name in names if name != "help" for command in commands(*parent, name)]


@dataclass
class Situation:
    cluster: Cluster
    asked: Node
    down: Node | None
    directory: Path

    @property
    def running(self):
        return [node for node in self.cluster.nodes if node is not self.down]

    def other(self, ids):
        """A running node with one of these ids, other than the one that is asked."""
        return next(node for node in self.running if node.id in ids and node is not self.asked)

    def json(self, *args, code=0):
        done = self.asked.cli(*args, "--json", check=False)
        assert done.returncode == code, f"{args}: exit {done.returncode}\n{done.stdout}{done.stderr}"
        return json.loads(done.stdout)

    def run(self, *commands):
        with self.asked.connect() as connection:
            return run(connection, *commands)

    def create(self, *flags):
        """A new keyspace, in which the keys `a` and `z` hold their names."""
        name = next(NAMES)
        assert self.json("keyspace", "create", name, *flags)["result"] == "created"
        self.run(f"SET {name}:a a", f"SET {name}:z z")
        return name

    def has_keys(self, name):
        return self.run(f"GET {name}:a", f"GET {name}:z") == [b"a", b"z"]

    def layout(self, name):
        return self.json("keyspace", "info", name)["layout"]

    def replicas_on(self, node):
        return next(row["replicas"] for row in self.json("keyspace", "nodes") if row["node"] == node.id)


def case(*names):
    def register(function):
        CASES[function.__name__] = (names, function)
        return function

    return register


@case("status")
def status(s):
    view = s.json("status", "--check", code=1 if s.down else 0)
    assert [row["id"] for row in view["nodes"] if row["ready"]] == [node.id for node in s.running]
    assert [row["id"] for row in view["nodes"] if row["seat"] == "voter"] == VOTERS
    assert all(row["leader"] for row in view["groups"])
    assert view["health"]["unavailable_partitions"] == 0
    assert "cluster keypact" in s.asked.cli("status").stdout


@case("verify")
def verify(s):
    report = s.json("verify", code=2 if s.down else 0)
    assert list(report["unreachable"]) == ([str(s.down.id)] if s.down else [])
    assert {row["result"] for row in [report["catalog"], *report["groups"]]} == {"equal"}
    assert list(report["catalog"]["hashes"]) == [str(node.id) for node in s.running]
    (default,) = [row for row in report["groups"] if row["keyspace"] == "default"]
    assert list(default["hashes"]) == [str(node.id) for node in s.running if node.id in VOTERS]


@case("debug bundle")
def debug_bundle(s):
    index = s.json("debug", "bundle", s.directory / "bundle.tar.gz")["index"]
    assert {f"node-{node.id}/status.json" for node in s.running} <= {row["path"] for row in index["files"]}
    assert {row["path"].split("/")[0] for row in index["missing"]} == ({f"node-{s.down.id}"} if s.down else set())


@case("node list", "keyspace nodes")
def node_lists(s):
    rows = s.json("node", "list")["nodes"]
    assert [row["id"] for row in rows if row["alive"]] == [node.id for node in s.running]
    for group in "catalog", "default":
        assert [row["id"] for row in rows if row["groups"][group]["seat"]] == VOTERS
        assert sum(row["groups"][group]["leads"] for row in rows) == 1
    assert [row["node"] for row in s.json("keyspace", "nodes") if row["catalog"] == "subscriber"] == OTHERS


@case("node can-stop")
def can_stop(s):
    assert s.json("node", "can-stop", "--wait", 60) == {"node": s.asked.id, "can_stop": True, "reasons": []}
    assert s.json("node", "can-stop", s.other(VOTERS).id, "--wait", 60)["can_stop"]


@case("node transfer")
def transfer(s):
    for voter in [node for node in s.running if node.id in VOTERS][:2]:
        (row,) = [row for row in s.json("node", "transfer", voter.id)["nodes"] if row["id"] == voter.id]
        assert row["groups"]["catalog"]["leads"] and row["groups"]["default"]["leads"]
    refused = s.asked.cli("node", "transfer", s.other(OTHERS).id, check=False)
    assert refused.returncode == 1 and "has no vote" in refused.stderr


@case("node drain", "rebalance")
def drain(s):
    name, node = s.create("--partitions", 6), s.other(OTHERS)
    assert s.replicas_on(node) > 0
    assert s.json("node", "drain", node.id)["result"] == "done"
    assert s.replicas_on(node) == 0 and s.has_keys(name)
    assert s.json("node", "drain", node.id, "--cancel")["result"] == "cancelled"
    assert s.json("rebalance")["result"] == "done"
    assert s.replicas_on(node) > 0 and s.has_keys(name)


@case("node add", "node remove")
def add_and_remove(s):
    flags = "--dir", s.cluster.directory, "--at", f"127.0.0.1:{free_port()}"
    before = set(s.cluster.directory.glob("node-*/"))
    s.asked.cli("node", "add", *flags, "--timeout", 0)
    (directory,) = set(s.cluster.directory.glob("node-*/")) - before
    new = Node(directory).start()
    try:
        assert f"node {new.id} has joined" in s.asked.cli("node", "add", *flags).stdout
        assert new.wait_ready()("SET", "added", new.id) == "OK"
        assert [row["id"] for row in s.json("node", "remove", new.id)["nodes"]] == VOTERS + OTHERS
    finally:
        new.kill()


@case("node token", "serve")
def join(s):
    flags = "--join", address(s.asked), "--join-token", s.json("node", "token")["token"]
    with FlagNode(s.directory / "joined", free_port(), *flags) as new:
        assert new.wait_ready()("SET", "joined", 1) == "OK"
        s.asked.cli("node", "remove", new.status()["node"])


@case("operator-password")
def operator_password(s):
    password = keypact("operator-password", "--dir", s.asked.directory).stdout.strip()
    assert s.other(VOTERS)("AUTH", "keypact-operator", password) == "OK"


@case("keyspace create", "keyspace list", "keyspace info", "keyspace contract", "keyspace drop")
def keyspaces(s):
    for replication in "raft", "chain", "leader-follower", "gossip":
        name = s.create("--replication", replication, "--partitions", 2)
        assert name in [row["name"] for row in s.json("keyspace", "list")]
        assert [len(row["replicas"]) for row in s.layout(name)] == [3, 3]
        assert "acknowledgement" in s.json("keyspace", "contract", name)
        assert s.json("keyspace", "drop", name)["result"] == "dropped"
        assert s.run(f"EXISTS {name}:a") == [0]
    (default,) = s.layout("default")
    assert sorted(replica["node"] for replica in default["replicas"]) == VOTERS


@case("keyspace alter")
def alter(s):
    name = s.create()
    assert s.json("keyspace", "alter", name, "--replication", "chain", "--partitions", 2)["result"] == "altered"
    assert len(s.layout(name)) == 2 and s.has_keys(name)


@case("keyspace split", "keyspace merge")
def ranges(s):
    name = s.create("--partitioning", "range")
    for command, partitions in ("split", 2), ("merge", 1):
        s.json("keyspace", command, name, "m")
        assert len(s.layout(name)) == partitions and s.has_keys(name)


@case("keyspace refuse")
def refuse(s):
    """`test_containment.py` refuses an entry that has stopped a partition of nine nodes."""
    name = s.create()
    done = s.asked.cli("keyspace", "refuse", name, f"{s.layout(name)[0]['group']}-1", "--force", check=False)
    assert done.returncode == 1 and "no replica has stopped" in done.stderr and s.has_keys(name)


@case("keyspace failover", "keyspace losses")
def failover(s):
    for name in "default", s.create("--replication", "leader-follower"):
        before = wait_for(lambda name=name: s.layout(name)[0]["leader"], "a leader")
        s.json("keyspace", "failover", name)
        wait_for(lambda name=name, before=before: s.layout(name)[0]["leader"] not in (before, None), "another leader")
    assert s.json("keyspace", "losses", name) == [] and s.has_keys(name)


@case("keyspace profile", "advise")
def advise(s):
    name = s.create()
    with s.other(OTHERS).connect() as connection:
        run(connection, *[f"GET {name}:a"] * 6)
    assert len(s.json("keyspace", "profile", name)["nodes"]) == 9
    requirements = s.json("advise", "--keyspace", name)["requirements"]
    assert (requirements["read_share"], requirements["nodes"]) == (0.75, 9)


@case("feed")
def feed(s):
    name = s.create("--feed", "1mb", "--partitions", 3)
    lines = s.asked.cli("feed", name, "--from", "oldest", "--until-caught-up", "--reader", "r").stdout.splitlines()
    keys = [change["key"] for line in map(json.loads, lines) for change in line.get("changes", [])]
    assert sorted(keys) == [f"{name}:a", f"{name}:z"]
    assert len(s.json("feed", name, "--readers")) == 1


@case("backup", "restore")
def backup(s):
    name = s.create("--partitions", 3)
    s.json("backup", s.directory / "backup")
    s.run(f"DEL {name}:a", f"SET {name}:z changed")
    s.json("restore", s.directory / "backup", "--keyspace", name, "--replace")
    assert s.has_keys(name)


@case("export", "import")
def migrate(s):
    name = s.create("--partitions", 3)
    s.run(f"SET plain-{name} 1")
    with reference_server(VALKEY, s.directory) as valkey:
        url = f"redis://127.0.0.1:{valkey.socket.getpeername()[1]}"
        s.json("export", url)
        assert valkey("MGET", f"{name}:a", f"plain-{name}") == [b"a", b"1"]
        s.run(f"DEL {name}:a", f"DEL plain-{name}")
        s.json("import", url, "--replace")
        s.json("import", url, "--compare")
    assert s.has_keys(name) and s.run(f"GET plain-{name}") == [b"1"]
