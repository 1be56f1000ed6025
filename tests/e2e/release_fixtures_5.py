"""The clusters and the backups in tests/fixtures/format-5: what they hold, and how release 5076ae5 wrote them.

To write them again, as root: KEYPACT_BIN=<the released binary> python release_fixtures_5.py

The script sets that binary's clock back, for the reason that `release_fixtures_3` gives.

| Fixture | Holds |
|---|---|
| `cluster` | All of `release_data_5`, hints in the log, a restored keyspace, and a temporary index that is being deleted. |
| `backups` | A full and a followed backup of that data. |
| `outage` | Provisional deadlines, of nodes that did not know the cluster's time. |
| `hosts` | Services with several cores, and a node without a vote because it shares a host. |

What has the age `early` is in checkpoints, and what has the age `zlate` is in the logs. The catalog is whole in
both its log and the checkpoint of the manifest. No fixture has a refused entry, because only a bug leads to one.
"""

import json
import os
import tempfile
from contextlib import closing
from pathlib import Path
from typing import Any

import changing
import feeds
import release_data_5
import release_fixtures_2
from changing import fields
from followed_backup import following
from harness import ROOT, Node, wait_for
from network import Network
from observing import conditions
from release_fixtures_2 import SIZES, create_nodes, pack, running
from test_cluster_time import set_clock

DIRECTORY = ROOT / "tests/fixtures/format-5"
BACKUPS = ["full", "followed"]
# With this setting, a node keeps no value of a disk keyspace in memory, logs hints early, and follows all of them.
LITTLE_MEMORY = {"KEYPACT_RESIDENT_VALUE_BYTES": "0"}
# The effects of this script take several entries, and the log that they add gets a hint.
STAGED_SCRIPT = (
    "for n = 1, 17 do redis.call('set', KEYS[n], string.rep(string.char(n), 2^20)) end redis.pcall('incr', KEYS[1])"
)
HINTS_GROUP = (2**32 - 3).to_bytes(4, "little")
STAGED_KEYS = [f"staged:{n}" for n in range(1, 18)]
EXPIRING_DOCUMENTS = 5000
CLOCK = "-1826d"
WRONG_CLOCK = "-1827d"
# Far less than the age of the fixture, so a key survives only if its deadline is still provisional.
PROVISIONAL_SECONDS = 86400

HOSTED_KEYSPACES = {"raft": "PARTITIONS 4", "chain": "REPLICATION chain", "gossip": "REPLICATION gossip ACKS 1"}
HOSTED_KEYS = [f"{keyspace}:{n}" for keyspace in ["plain", *HOSTED_KEYSPACES] for n in range(8)]


def extract(name: str, directory: Path) -> list[Node]:
    """Unpacks a fixture, and returns its nodes."""
    release_fixtures_2.extract(name, directory, DIRECTORY)
    return [Node(path) for path in sorted((directory / name).glob("node-?"))]


def new_nodes(directory: Path, size: int) -> list[Node]:
    """They write a checkpoint only when they are told to."""
    nodes = create_nodes(directory, size)
    for node in nodes:
        node.configure(checkpoint_after_bytes=64 << 20)
    return nodes


def save(nodes: list[Node]) -> None:
    assert [node("SAVE") for node in nodes] == ["OK"] * len(nodes)


def is_in_checkpoints(node: Node, text: str) -> bool:
    return any(text.encode() in path.read_bytes() for path in node.data.glob("checkpoint-*.snap"))


def fill_with_backups(nodes: list[Node], targets: Path) -> None:
    node = nodes[0]
    release_data_5.fill(node, "early")
    changing.wait_for_equal_replicas(node)
    save(nodes)
    with following(node, targets / "followed") as follower:
        release_data_5.fill(node, "zlate")
        follower.stop()
    for reader in map(fields, node("FEED", "READERS")):
        if reader["name"] != b"slow":
            assert node("FEED", "FORGET", reader["keyspaces"], reader["name"]) == 1
    node.cli("backup", targets / "full")


def restore_suggestions(node: Node, backup: Path) -> None:
    """Leaves the entries of a restore in the log of the keyspace `restored`."""
    feeds.create(node, restored="PARTITIONS 1")
    changing.run(node, "FT.SUGADD restored:sug tea 1")
    node.cli("backup", backup)
    changing.run(node, "FT.SUGADD restored:sug toast 1")
    node.cli("restore", backup, "--keyspace", "restored", "--replace")


def check_cluster(node: Node) -> None:
    """All of the fixture `cluster`, once its temporary index is gone. Changes nothing."""
    release_data_5.check_cluster(node)
    assert node("FT.SUGGET", "restored:sug", "t") == [b"tea"]
    for number, key in enumerate(STAGED_KEYS, 1):
        assert node("GET", key) == bytes([number]) * (1 << 20), key
    assert node("KEYS", "expiring:*") == []


def interrupt_expiry(nodes: list[Node]) -> None:
    """Kills the nodes while they delete the documents of a temporary index."""
    keys = [f"expiring:{n}" for n in range(EXPIRING_DOCUMENTS)]
    changing.run(nodes[0], *(f"HSET {key} n 1" for key in keys))
    with nodes[0].connect() as c:
        before = c("DBSIZE")
        assert c(*"FT.CREATE expiring PREFIX 1 expiring: TEMPORARY 1 SCHEMA n NUMERIC".split()) == "OK"
        # A pause between the polls could miss the deletion.
        while (size := c("DBSIZE")) == before:
            pass
        for node in nodes:
            node.process.kill()
    assert size > before - EXPIRING_DOCUMENTS // 2, "the deletion was too fast; raise EXPIRING_DOCUMENTS"


def write_cluster(directory: Path) -> None:
    nodes = new_nodes(directory / "cluster", 3)
    for node in nodes:
        # A second segment would make the small partitions write checkpoints.
        node.configure(segment_bytes=32 << 20)
        node.env = LITTLE_MEMORY
    with running(nodes):
        first = nodes[0]
        release_data_5.create(first)
        fill_with_backups(nodes, directory / "backups")
        restore_suggestions(first, directory / "scratch")
        feeds.create(first, staged="PARTITIONS 1")
        changing.run(first, ("EVAL", STAGED_SCRIPT, len(STAGED_KEYS), *STAGED_KEYS))
        changing.wait_for_equal_replicas(first)
        check_cluster(first)
        # The replay at the other nodes is compared with this result of the release.
        save(nodes[2:])
        interrupt_expiry(nodes)
    for text in ["plain:{}:sug", "docs:{}:json", "cold:{}:queue", "words:{}:sug"]:
        assert all(is_in_checkpoints(node, text.format("early")) for node in nodes), text
        assert [is_in_checkpoints(node, text.format("zlate")) for node in nodes] == [False, False, True], text
    for node in nodes:
        [log] = [path.read_bytes() for path in node.data.glob("wal-*.log")]
        assert HINTS_GROUP in log
        assert b"zlate-vamana" in log and is_in_checkpoints(node, "zlate-vamana")
        assert list(node.data.glob("feed-*.seg"))


def begin_outage(nodes: list[Node]) -> None:
    """Two nodes return, whose clocks differ by a day."""
    for node in nodes:
        node.kill()
    set_clock(nodes[0], WRONG_CLOCK)
    for node in nodes[:2]:
        node.start()


def set_deadlines(node: Node, name: str) -> None:
    for key in (f"plain:{name}", f"gossip:{name}"):
        wait_for(lambda key=key: node("SET", key, name, "EX", PROVISIONAL_SECONDS) == "OK", "a write")


def write_outage(directory: Path) -> None:
    nodes = new_nodes(directory / "outage", 3)
    with running(nodes):
        feeds.create(nodes[0], gossip="REPLICATION gossip ACKS 1")
        changing.wait_for_end(nodes[0])
        # The first outage ends, so the third node has the entry that confirms the time in its log.
        begin_outage(nodes)
        set_deadlines(nodes[1], "confirmed")
        nodes[2].start().wait_ready()
        changing.wait_for_equal_replicas(nodes[2])
        begin_outage(nodes)
        set_deadlines(nodes[1], "early")
        save(nodes[:2])
        set_deadlines(nodes[1], "zlate")
    for age in SIZES:
        assert is_in_checkpoints(nodes[0], f"plain:{age}") == (age == "early")


def check_outage(node: Node) -> None:
    """The deadlines count from the moment at which the nodes learn the time."""
    wait_for(lambda: node("EXISTS", "plain:confirmed", "gossip:confirmed") == 0, "the deadlines of the first outage")
    for key, age in [(f"{keyspace}:{age}", age) for keyspace in ("plain", "gossip") for age in SIZES]:
        wait_for(lambda key=key: PROVISIONAL_SECONDS - 600 < node("TTL", key) <= PROVISIONAL_SECONDS, key)
        assert node("GET", key) == age.encode()


def placement(node: Node) -> dict[str, Any]:
    """The host and core of each node, the catalog's voters, and the nodes of each partition."""
    rows = json.loads(node.cli("keyspace", "nodes", "--json").stdout)
    members = node.group("catalog")["members"]
    return {
        "nodes": [[row["node"], row["host"], row["core"]] for row in rows],
        "voters": sorted(member["node"] for member in members if member["seat"] == "voter"),
        "replicas": {
            name: [
                sorted(fields(replica)["node"] for replica in row["replicas"]) for row in changing.layout(node, name)
            ]
            for name in ["default", *HOSTED_KEYSPACES]
        },
    }


def wait_until_safe(node: Node) -> None:
    wait_for(lambda: not conditions(node), "no condition", timeout=60)
    changing.wait_for_end(node)


def add_core(node: Node) -> None:
    assert node.stop() == 0
    node.configure(cores=2)
    node.start().wait_ready()
    wait_until_safe(node)


def has_second_lane(node: Node) -> bool:
    found = placement(node)
    second_cores = [number for number, _, core in found["nodes"] if core == 2]
    return found["replicas"]["raft"].count(second_cores) == 2


def write_hosts(directory: Path) -> None:
    nodes = new_nodes(directory / "hosts", 4)
    for node, host in zip(nodes, "abca", strict=True):
        node.configure(host=host)
    with running(nodes):
        feeds.create(nodes[0], **HOSTED_KEYSPACES)
        changing.run(nodes[0], *(f"INCRBY {key} 1" for key in HOSTED_KEYS))
        add_core(nodes[0])
        save(nodes)
        for node in nodes[1:3]:
            add_core(node)
        wait_for(lambda: has_second_lane(nodes[0]), "the second lane", timeout=120)
        wait_until_safe(nodes[0])
        changing.run(nodes[0], *(f"INCRBY {key} 10" for key in HOSTED_KEYS))
        changing.wait_for_equal_replicas(nodes[0])
        (directory / "hosts/placement.json").write_text(json.dumps(placement(nodes[0])))
        check_hosts(nodes[0], directory)


def check_hosts(node: Node, directory: Path) -> None:
    """`directory` has the unpacked fixture, with the placement that the release reported."""
    found = placement(node)
    assert found == json.loads((directory / "hosts/placement.json").read_text())
    assert (len(found["nodes"]), len(found["voters"])) == (7, 3)
    assert [node("GET", key) for key in HOSTED_KEYS] == [b"11"] * len(HOSTED_KEYS)


def write(directory: Path) -> None:
    write_cluster(directory)
    write_outage(directory)
    write_hosts(directory)
    for name in "cluster", "backups", "outage", "hosts":
        pack(name, directory, DIRECTORY)


if __name__ == "__main__":
    DIRECTORY.mkdir(exist_ok=True)
    [library] = Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
    os.environ |= {"LD_PRELOAD": str(library), "FAKETIME": CLOCK, "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    # The directories name fixed ports, which are free in a private namespace.
    with closing(Network()), tempfile.TemporaryDirectory() as scratch:
        write(Path(scratch))
