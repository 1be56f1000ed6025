"""A machine is paused while its monotonic clock, or both clocks, stand still; or its wall clock merely steps."""

import platform
import re
import select
import struct
import subprocess
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
from etcd import Etcd
from harness import Connection, Error, encode, wait_for
from loads import checked_load, fill

# After a pause, the peers' retransmissions come this many seconds later than the clients' commands.
RECONNECTION = 0.3
# A node that hears from no peer for this many seconds after a pause goes on by its last known users.
FALLBACK = 1
long = pytest.mark.long


def insist(node, *command):
    wait_for(lambda: not isinstance(node(*command), Error), " ".join(map(str, command)))


class Machines:
    """Three nodes, each with clocks that can miss a pause."""

    def __init__(self, cluster, network, directory):
        self.cluster = cluster
        self.network = network
        self.resumed_at = None
        library = directory / "paused_clocks.so"
        source = Path(__file__).with_name("paused_clocks.c")
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)
        for node in cluster.nodes:
            missed = directory / f"missed-{node.id}"
            missed.write_bytes(struct.pack("qq", 0, 0))
            node.env = {"LD_PRELOAD": str(library), "MISSED_NS": str(missed)}
        cluster.start()

    @contextmanager
    def paused(self, node, wall_clock_stops=False):
        """Yields another node. Each node can be paused once."""
        others = [other for other in self.cluster.nodes if other is not node]
        node.pause()
        threads = Path(f"/proc/{node.process.pid}/task")
        wait_for(lambda: all("T (stopped)" in path.read_text() for path in threads.glob("*/status")), "the stop")
        began_ns = time.monotonic_ns()
        self.network.partition([node], others)
        yield others[0]
        length_ns = time.monotonic_ns() - began_ns
        with open(node.env["MISSED_NS"], "r+b") as missed:
            missed.write(struct.pack("qq", length_ns, length_ns if wall_clock_stops else 0))
        self.resumed_at = time.monotonic()
        node.resume()
        time.sleep(RECONNECTION)
        self.network.heal()


@pytest.fixture
def make_machines(network, make_cluster, tmp_path):
    if platform.machine() != "x86_64":
        pytest.skip("the clocks are redirected with an instruction of x86-64")
    return lambda **settings: Machines(make_cluster(start=False, network=network, **settings), network, tmp_path)


def leader_of(cluster, keyspace):
    def leader():
        info = cluster.nodes[0]("KEYSPACE", "INFO", keyspace)
        [partition] = info[info.index(b"layout") + 1]
        return partition[partition.index(b"leader") + 1]

    return cluster.node(wait_for(leader, f"a leader of {keyspace}"))


@pytest.mark.parametrize(
    "policy",
    ["raft", pytest.param("chain READS any", marks=long), pytest.param("leader-follower ACKS 1", marks=long)],
)
def test_a_paused_leader_returns_no_old_value(make_machines, policy):
    machines = make_machines()
    first = machines.cluster.nodes[0]
    assert first("KEYSPACE", "CREATE", "a", "REPLICATION", *policy.split()) == "OK"
    insist(first, "SET", "a:k", "old")
    victim = leader_of(machines.cluster, "a")
    with victim.connect() as client:
        wait_for(lambda: client("GET", "a:k") == b"old", "a read")
        with machines.paused(victim) as other:
            insist(other, "SET", "a:k", "new")
            client.send("GET", "a:k")
        reply = client.read()
        assert reply == b"new" or isinstance(reply, Error)
        wait_for(lambda: client("GET", "a:k") == b"new", "the new value")


def test_a_paused_leader_answers_no_waiting_read_from_its_expired_lease(cluster):
    """The clocks run on here, and the pause outlasts the lease and an election."""
    leader = cluster.leader()
    others = [node for node in cluster.nodes if node is not leader]
    with checked_load(cluster) as load, ExitStack() as cleanup:
        keys = fill(leader, "old", 50, 100)
        readers = {key: cleanup.enter_context(leader.connect()) for key in keys}
        load.advance()
        leader.pause()
        try:
            # These reads wait in the leader's sockets until it resumes.
            for key, reader in readers.items():
                reader.send("GET", key)
            successor = cluster.leader_among(others)
            with successor.connect() as writer:
                for key in keys:
                    assert writer("SET", key, "new") == "OK"
        finally:
            leader.resume()
        for key, reader in readers.items():
            with suppress(ConnectionError):
                reply = reader.read()
                assert reply == b"new" or isinstance(reply, Error), key
        wait_for(lambda: leader.group()["leader"] == successor.id, "the old leader to follow", timeout=60)
        load.advance()
    assert [node.stop() for node in cluster.nodes] == [0, 0, 0]


@long
@pytest.mark.parametrize(("wall_clock_stops", "reads"), [(False, "lease"), (True, "read-index")])
def test_a_user_that_was_deleted_during_a_pause_cannot_write(make_machines, wall_clock_stops, reads):
    machines = make_machines()
    victim = machines.cluster.leader("catalog")
    assert victim("KEYSPACE", "CREATE", "a", "READS", reads) == "OK"
    insist(victim, "ACL", "SETUSER", "clerk", "on", ">secret", "~a:*", "+@all")
    with victim.connect() as client:
        assert client("AUTH", "clerk", "secret") == "OK"
        wait_for(lambda: client("SET", "a:k", "before") == "OK", "a write")
        with machines.paused(victim, wall_clock_stops) as other:
            insist(other, "ACL", "DELUSER", "clerk")
            insist(other, "GET", "a:k")
            client.send("SET", "a:k", "after")
        # The node closes the connections of a deleted user, unless it has given up on the command before.
        with pytest.raises(ConnectionError):
            assert client.read().startswith("CLUSTERDOWN")
            wait_for(lambda: client("PING") is None, "the end of the connection")
    wait_for(lambda: victim("GET", "a:k") == b"before", "a read of the unchanged key")


@long
def test_a_user_that_was_deleted_during_a_pause_cannot_read_a_feed(make_machines):
    machines = make_machines()
    victim = machines.cluster.leader("catalog")
    assert victim("KEYSPACE", "CREATE", "a", "READS", "read-index", "FEED", "1mb") == "OK"
    insist(victim, "ACL", "SETUSER", "clerk", "on", ">secret", "~a:*", "+@all")
    with victim.connect() as client:
        assert client("AUTH", "clerk", "secret") == "OK"
        wait_for(lambda: client("SET", "a:k", "before") == "OK", "a write")
        assert "before" in str(client("FEED", "SCAN", "a", "0"))
        with machines.paused(victim, True) as other:
            insist(other, "ACL", "DELUSER", "clerk")
            insist(other, "SET", "a:k", "after")
            client.send("FEED", "SCAN", "a", "0")
        with pytest.raises(ConnectionError):
            assert client.read().startswith("CLUSTERDOWN")
            wait_for(lambda: client("PING") is None, "the end of the connection")


@pytest.mark.parametrize(
    ("wall_clock_stops", "reads"), [pytest.param(False, "lease", marks=long), (True, "read-index")]
)
def test_no_login_rests_on_a_lease_from_before_a_pause(make_machines, wall_clock_stops, reads):
    machines = make_machines(reads=reads)
    victim = machines.cluster.leader("catalog")
    insist(victim, "ACL", "SETUSER", "clerk", "on", ">secret", "+@all")
    with victim.connect() as admin:
        assert admin("ACL", "SETUSER", "default", "nopass") == "OK"
    with Connection(victim.host, victim.port) as anonymous:
        assert anonymous("ACL", "WHOAMI") == b"default"
    with machines.paused(victim, wall_clock_stops) as other:
        with Connection(other.host, other.port) as admin:
            insist(admin, "ACL", "DELUSER", "clerk")
            insist(admin, "ACL", "SETUSER", "default", f">{other.password}")
        clerk = Connection(victim.host, victim.port)
        clerk.send("AUTH", "clerk", "secret")
        anonymous = Connection(victim.host, victim.port)
        anonymous.send("ACL", "WHOAMI")
    with clerk, anonymous:
        answered, _, _ = select.select([clerk.socket, anonymous.socket], [], [], 30)
        may_have_fallen_back = time.monotonic() >= machines.resumed_at + FALLBACK
        replies = [client.read() for client in (clerk, anonymous) if client.socket in answered]
    assert replies
    assert may_have_fallen_back or all(isinstance(reply, Error) for reply in replies)


def test_a_pipeline_under_read_index_shares_its_round_trips(make_cluster):
    cluster = make_cluster(reads="read-index")
    node = cluster.followers("catalog")[0]

    def batches():
        return int(re.search(rb"eventloop_cycles:(\d+)", node("INFO", "everything"))[1])

    with node.connect() as client:
        before = batches()
        client.socket.sendall(encode("PING") * 5_000)
        assert [client.read() for _ in range(5_000)] == ["PONG"] * 5_000
    # Each round trip takes at least one batch.
    assert batches() - before < 5_000


def test_read_index_does_not_make_gossip_depend_on_a_catalog_quorum(make_cluster):
    survivor, *others = make_cluster(reads="read-index").nodes
    assert survivor("KEYSPACE", "CREATE", "carts", "REPLICATION", "gossip") == "OK"
    for node in others:
        node.kill()
    assert survivor("SET", "carts:k", "v") == "OK"


@long
def test_read_index_does_not_make_raft_depend_on_etcd(make_cluster, tmp_path):
    with Etcd(tmp_path / "etcd") as etcd:
        cluster = make_cluster(init=["--catalog", etcd.url], reads="read-index")
        assert cluster.nodes[0]("SET", "k", "v") == "OK"
    # This refusal takes longer than a lease lasts.
    wait_for(lambda: cluster.nodes[0]("SCRIPT", "FLUSH").startswith("CLUSTERDOWN"), "the outage")
    assert [node("GET", "k") for node in cluster.nodes] == [b"v"] * 3


def test_steps_of_the_wall_clocks_fail_no_command(make_cluster, tmp_path):
    [library] = Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
    offset = tmp_path / "offset"

    def step_to(text):
        offset.with_suffix(".new").write_text(text)
        offset.with_suffix(".new").replace(offset)

    step_to("+0")
    cluster = make_cluster(start=False)
    node = cluster.nodes[0]
    node.env = {
        "LD_PRELOAD": str(library),
        "FAKETIME_TIMESTAMP_FILE": str(offset),
        "FAKETIME_NO_CACHE": "1",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
    }
    cluster.start()
    policies = {"r": "raft", "c": "chain READS any", "l": "leader-follower ACKS 1"}
    for name, policy in policies.items():
        assert node("KEYSPACE", "CREATE", name, "REPLICATION", *policy.split()) == "OK"
    with node.connect() as client:
        for text in "+1h", "-1h", "+0":
            step_to(text)
            for name in policies:
                assert client("SET", f"{name}:k", text) == "OK"
                assert client("GET", f"{name}:k") == text.encode()
    wait_for(lambda: node.log().count("the wall clock jumped forward") >= 2, "both steps forward to be logged")
