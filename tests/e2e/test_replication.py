"""Leader-follower and chain keyspaces on real processes that are killed, paused, cut off and moved under load."""

import itertools
import shutil
import threading

import pytest
from harness import Error, wait_for

SAFE = ["leader-follower ACKS 1", "chain READS any"]
IN_SYNC = {"leader", "follower", "head", "middle", "tail"}


def fields(reply):
    assert isinstance(reply, list), reply
    values = [value.decode() if isinstance(value, bytes) else value for value in reply]
    return dict(zip(values[::2], values[1::2], strict=True))


class Keyspace:
    """The one-partition keyspace `k`."""

    def __init__(self, cluster, policy):
        self.cluster = cluster
        assert self("KEYSPACE", "CREATE", "k", "REPLICATION", *policy.split()) == "OK"
        self.wait_in_sync()

    def __call__(self, *args):
        return next(node for node in self.cluster.nodes if node.running)(*args)

    def replicas(self):
        [partition] = fields(self("KEYSPACE", "INFO", "k"))["layout"]
        return [fields(replica) for replica in fields(partition)["replicas"]]

    def nodes(self, *roles):
        return wait_for(lambda: [self.cluster.node(r["node"]) for r in self.replicas() if r["role"] in roles], roles)

    def leader(self):
        return self.nodes("leader", "head")[0]

    def wait_in_sync(self, count=3):
        def in_sync():
            return [r["role"] in IN_SYNC and r["state"] == "active" for r in self.replicas()] == [True] * count

        wait_for(in_sync, f"{count} replicas in sync")

    def losses(self):
        return [fields(loss) for loss in self("KEYSPACE", "LOSSES", "k")]

    def wait_replicas_hold(self, key, value):
        for node in self.nodes(*IN_SYNC):
            with node.connect() as connection:
                assert connection("READONLY") == "OK"
                wait_for(lambda connection=connection: connection("GET", key) == value, f"{key} on {node}")


class Load:
    """One client per node increments a counter and reads it at the next node. On exit, checks that nothing was lost or stale."""

    def __init__(self, keyspace):
        self.keyspace, self.stop = keyspace, threading.Event()
        self.acknowledged, self.errors, self.stale = [], [], []
        nodes = keyspace.cluster.nodes
        self.threads = [threading.Thread(target=self.run, args=pair) for pair in itertools.pairwise([*nodes, nodes[0]])]

    def run(self, writer, reader):
        while not self.stop.wait(0.05):
            try:
                with writer.connect() as connection:
                    while not self.stop.wait(0.005):
                        self.step(connection, reader)
            except OSError:
                continue

    def step(self, connection, reader):
        try:
            count = connection("INCR", "k:n")
        except OSError as error:
            self.errors.append(error)
            raise
        if isinstance(count, Error):
            return self.errors.append(count)
        self.acknowledged.append(count)
        if reader.running and not isinstance(seen := reader("GET", "k:n"), Error) and int(seen or 0) < count:
            self.stale.append((reader, seen, count))

    def advance(self):
        goal = len(self.acknowledged) + 20
        wait_for(lambda: len(self.acknowledged) >= goal, "more writes")

    def __enter__(self):
        for thread in self.threads:
            thread.daemon = True
            thread.start()
        self.advance()
        return self

    def __exit__(self, failure, *_):
        self.stop.set()
        for thread in self.threads:
            thread.join()
        if failure:
            return print(self.errors[-5:], self.keyspace.replicas())
        final = self.keyspace("GET", "k:n")
        assert not self.stale
        assert len(set(self.acknowledged)) == len(self.acknowledged), "an acknowledged increment was lost"
        assert max(self.acknowledged) <= int(final) <= len(self.acknowledged) + len(self.errors)
        self.keyspace.wait_replicas_hold("k:n", final)


@pytest.mark.parametrize(
    ("policy", "roles"),
    [
        ("leader-follower ACKS 1", ["leader", "follower"]),
        ("chain", ["head", "middle", "tail"]),
        pytest.param("leader-follower ACKS 1 DURABILITY everysec", ["follower", "leader"], marks=pytest.mark.long),
        pytest.param("leader-follower ACKS 1 DURABILITY none", ["follower", "leader"], marks=pytest.mark.long),
    ],
)
def test_killing_any_member_loses_nothing(cluster, policy, roles):
    keyspace = Keyspace(cluster, policy)
    with Load(keyspace) as load:
        for role in roles:
            victim = keyspace.nodes(role)[0]
            victim.kill()
            load.advance()
            victim.start().wait_ready()
            keyspace.wait_in_sync()
    assert keyspace.losses() == []


@pytest.mark.parametrize("policy", SAFE)
def test_after_all_nodes_crash_a_majority_resumes(cluster, policy):
    keyspace = Keyspace(cluster, policy)
    with Load(keyspace) as load:
        leader = keyspace.leader()
        for node in cluster.nodes:
            node.kill()
        for node in cluster.nodes:
            if node is not leader:
                node.start()
        load.advance()
        cluster.start()
        keyspace.wait_in_sync()


@pytest.mark.long
@pytest.mark.parametrize("policy", SAFE)
def test_a_paused_leader_serves_no_stale_read(cluster, policy):
    leader = Keyspace(cluster, policy).leader()
    other = next(node for node in cluster.nodes if node is not leader)
    with leader.connect() as connection:
        assert connection("SET", "k:a", "old") == "OK"
        leader.pause()
        wait_for(lambda: other("SET", "k:a", "new") == "OK", "a failover")
        connection.send("GET", "k:a")
        leader.resume()
        assert connection.read() == b"new"


@pytest.mark.parametrize(
    "policy", [pytest.param("leader-follower ACKS 0 DURABILITY none", marks=pytest.mark.long), *SAFE]
)
def test_manual_failovers_and_moves_cause_no_errors(make_cluster, policy):
    keyspace = Keyspace(make_cluster(4), policy)
    with Load(keyspace) as load:
        successor = keyspace.nodes("follower", "tail")[0]
        assert keyspace("KEYSPACE", "FAILOVER", "k", "TO", successor.id) == "OK"
        assert keyspace.leader() is successor
        successor.cli("node", "drain", successor.id)
        keyspace.wait_in_sync()
        assert successor not in keyspace.nodes(*IN_SYNC)
        for count in (2, 3):
            assert keyspace("KEYSPACE", "ALTER", "k", "REPLICAS", count) == "OK"
            keyspace.wait_in_sync(count)
            load.advance()
    assert (load.errors, keyspace.losses()) == ([], [])


@pytest.mark.long
@pytest.mark.parametrize("policy", ["leader-follower ACKS 0 DURABILITY none", *SAFE])
def test_graceful_restarts_lose_nothing(cluster, policy):
    keyspace = Keyspace(cluster, policy)
    with Load(keyspace) as load:
        for node in cluster.nodes:
            assert node.stop() == 0
            load.advance()
            node.start().wait_ready()
            keyspace.wait_in_sync()
    assert keyspace.losses() == []
    count = keyspace("INCR", "k:n")
    for node in cluster.nodes:
        node.process.terminate()
    assert [node.process.wait(60) for node in cluster.nodes] == [0, 0, 0]
    cluster.start()
    assert keyspace("INCR", "k:n") == count + 1


@pytest.mark.long
@pytest.mark.parametrize("policy", SAFE)
def test_a_replaced_directory_is_rebuilt_from_a_snapshot(cluster, policy):
    keyspace = Keyspace(cluster, policy)
    leader = keyspace.leader()
    with leader.connect() as connection:
        for number in range(70):
            assert connection("SET", f"k:big:{number % 3}", bytes(1 << 20)) == "OK"
    wait_for(lambda: all("wrote a checkpoint" in node.log() for node in cluster.nodes), "checkpoints")
    other = next(node for node in cluster.nodes if node is not leader)
    with Load(keyspace) as load:
        leader.kill()
        shutil.rmtree(leader.directory)
        load.advance()
        other.cli("node", "remove", leader.id)
        address = f"{leader.host}:{leader.port}"
        other.cli("node", "add", "--id", leader.id, "--dir", cluster.directory, "--at", address, "--patience", 0)
        leader.start().wait_ready()
        keyspace.wait_in_sync()
    assert "k: installed a snapshot" in leader.log()
    assert [replica["keys"] for replica in keyspace.replicas()] == [4, 4, 4]


def test_follower_reads_sessions_and_wait(cluster):
    keyspace = Keyspace(cluster, "leader-follower ACKS 0")
    near, far = keyspace.nodes("follower")
    with far.connect() as writer, near.connect() as reader:
        assert reader("READONLY") == "OK"
        for number in range(1, 50):
            assert writer("INCR", "k:n") == number
            assert reader("SESSION", "SET", writer("SESSION", "GET")) == "OK"
            assert int(reader("GET", "k:n")) == number
        assert writer("WAIT", 2, 0) == 2
        assert all(isinstance(replica["staleness_ms"], int) for replica in keyspace.replicas())
        leader = keyspace.leader()
        far.kill()
        wait_for(lambda: reader("SET", "k:a", 1) == "OK", "a write")
        assert (reader("WAIT", 1, 0), reader("WAIT", 2, 100)) == (1, 1)
        keyspace.wait_replicas_hold("k:a", b"1")
        leader.kill()
        assert reader("GET", "k:n") == b"49"


@pytest.mark.long
def test_acks_can_be_raised_and_lowered_while_writes_are_blocked(cluster):
    keyspace = Keyspace(cluster, "leader-follower ACKS 0")
    assert keyspace("KEYSPACE", "ALTER", "k", "ACKS", 2) == "OK"
    keyspace.nodes("follower")[0].kill()
    with keyspace.leader().connect(timeout=2) as connection, pytest.raises(TimeoutError):
        connection("SET", "k:a", 1)
    assert keyspace("KEYSPACE", "ALTER", "k", "ACKS", 1) == "OK"
    assert keyspace("SET", "k:a", 2) == "OK"


def test_an_asynchronous_failover_lists_the_lost_writes(make_cluster):
    keyspace = Keyspace(make_cluster(5), "leader-follower ACKS 0")
    leader, followers = keyspace.leader(), keyspace.nodes("follower")
    with leader.connect() as connection:
        assert (connection("SET", "k:a", "kept"), connection("WAIT", 2, 0)) == ("OK", 2)
        for node in followers:
            node.kill()
        wait_for(lambda: connection("SET", "k:a", "lost") == "OK", "a write without followers")
        token = connection("SESSION", "GET")
    leader.kill()
    for node in followers:
        node.start()
    wait_for(lambda: keyspace("GET", "k:a") == b"kept", "a failover")
    assert [(loss["node"], loss["count"]) for loss in keyspace.losses()] == [(leader.id, "at most")]
    assert "unknown" in keyspace.losses()[0]["note"]
    for node in followers:
        with node.connect() as connection:
            assert (connection("READONLY"), connection("SESSION", "SET", token)) == ("OK", "OK")
            assert connection("GET", "k:a").startswith("LOST")

    leader.start().wait_ready()
    keyspace.wait_in_sync()
    [loss] = keyspace.losses()
    assert (loss["count"], loss["commands"][-1]) == ("exact", [b"set", b"k:a", b"lost"])
    keyspace.wait_replicas_hold("k:a", b"kept")


@pytest.mark.long
def test_a_failover_without_a_quorum_needs_force(make_cluster):
    keyspace = Keyspace(make_cluster(5), "leader-follower ACKS 1")
    leader, (survivor, other) = keyspace.leader(), keyspace.nodes("follower")
    with leader.connect() as connection:
        assert (connection("SET", "k:a", 1), connection("WAIT", 2, 0)) == ("OK", 2)
    leader.kill()
    other.kill()
    wait_for(lambda: "FORCE" in survivor("KEYSPACE", "FAILOVER", "k"), "the refusal")
    assert survivor("KEYSPACE", "FAILOVER", "k", "FORCE") == "OK"
    assert survivor("KEYSPACE", "ALTER", "k", "ACKS", 0) == "OK"
    assert survivor("INCR", "k:a") == 2
    assert [loss["node"] for loss in keyspace.losses()] == [leader.id]


@pytest.mark.long
def test_a_chain_routes_around_a_broken_link(network, make_cluster):
    cluster = make_cluster(5, network=network)
    keyspace = Keyspace(cluster, "chain")
    head, [middle] = keyspace.leader(), keyspace.nodes("middle")
    network.partition([head], [middle])
    [tail] = keyspace.nodes("tail")
    wait_for(lambda: tail("SET", "k:a", 1) == "OK", "a write")
    network.heal()
    keyspace.wait_in_sync()
    keyspace.wait_replicas_hold("k:a", b"1")


@pytest.mark.parametrize(
    "policy", ["leader-follower ACKS 0 DURABILITY everysec READS leader", "chain", "chain READS any"]
)
def test_pipelines_expiry_and_atomic_commands_work_at_every_node(shared_cluster, policy):
    admin = shared_cluster.nodes[0]
    assert admin("KEYSPACE", "CREATE", "p", "PARTITIONS", 8, "REPLICATION", *policy.split()) == "OK"
    for node in shared_cluster.nodes:
        with node.client() as client:
            pipeline, key = client.pipeline(transaction=False), f"p:{node.id}"
            for _ in range(100):
                pipeline.get(key).incr(key)
            assert [int(reply or 0) for reply in pipeline.execute()] == [(n + 1) // 2 for n in range(200)]
            assert client.pipeline().incr(key).get(key).execute() == [101, b"101"]
            assert client.eval("return redis.call('INCR', KEYS[1])", 1, key) == 102
            assert client.keys("p:*") == [key.encode()]
            assert client.pexpire(key, 20)
            wait_for(lambda client=client, key=key: client.get(key) is None, "expiry")
    assert admin("KEYSPACE", "DROP", "p") == "OK"
