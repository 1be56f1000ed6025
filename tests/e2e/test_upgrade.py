"""Data directories, backups and running clusters of the releases.

KEYPACT_RELEASE_<commit> names a release's binary. Only the long tests have these binaries.
"""

import itertools
import os
import tarfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import changing
import feeds
import pytest
import release_data_5
import release_fixtures
import release_fixtures_2
import release_fixtures_3
import release_fixtures_4
import release_fixtures_5
import test_disk_storage
from backlogs import file_bytes
from etcd import Etcd
from followed_backup import ranges
from harness import BINARY, Connection, Error, Node, keypact, up, wait_for
from joining import FlagNode, address
from observing import metric
from ports import free_port
from release_fixtures_2 import running
from sample_data import run

NEWEST = 6
# The releases that can join with a token, and their cluster versions.
JOINING_RELEASES = pytest.mark.parametrize(
    ("commit", "version"), [("9c97376", 2), ("93ef05c", 3), ("cb0a1e9", 4), ("5076ae5", 5)]
)
# The releases are built without optimization, and the fixtures' writes are not repeated after a timeout.
PATIENT = {"election_timeout_ms": 1500, "hold_ms": 20_000, "forward_timeout_ms": 20_000, "command_timeout_ms": 30_000}


def release(commit):
    return os.environ[f"KEYPACT_RELEASE_{commit}"]


def versions(nodes):
    return {node.status()["cluster_version"] for node in nodes}


def wait_for_newest(nodes):
    wait_for(lambda: versions(nodes) == {NEWEST}, "the newest cluster version")


def restart(node, binary):
    assert node.stop() == 0
    node.binary = binary
    node.start().wait_ready()


def assert_refuses_directory(node, binary):
    node.stop()
    node.binary = binary
    assert node.start().process.wait(30) != 0
    assert f"has format version {NEWEST}" in node.log()


@pytest.mark.parametrize("name", release_fixtures.NAMES)
def test_a_directory_of_84f8814_opens_whole(name, network, tmp_path):
    # The directories name fixed ports, which are free in a private namespace.
    with tarfile.open(release_fixtures.DIRECTORY / f"{name}.tar.xz") as archive:
        archive.extractall(tmp_path)
    ids = [1, 3, 4] if name == "membership" else [1]
    for start in (1, 2):
        with up(tmp_path, port=release_fixtures.PORT) as port:
            for node_id in ids:
                client = Connection("127.0.0.1", port + node_id - 1)
                release_fixtures.check(client)
            wait_for(lambda c=client: f"cluster_version:{NEWEST}".encode() in c("INFO", "all"), "the newest version")
            assert client("SELECT", 1) == "OK"
            assert client("RPUSH", "starts", "x") == start


def test_a_cluster_of_9c97376_opens_whole(network, tmp_path):
    written_s = release_fixtures_2.extract("cluster", tmp_path)
    for start in (1, 2):
        with running([Node(path) for path in sorted(tmp_path.glob("cluster/node-?"))]) as nodes:
            wait_for_newest(nodes)
            wait_for(lambda: nodes[0].cli("verify", check=False).returncode == 0, "equal replicas")
            release_fixtures_2.check(nodes[start], written_s)
            assert nodes[0]("RPUSH", "starts", "x") == start


def test_one_directory_of_9c97376_is_recovered(network, tmp_path):
    written_s = release_fixtures_2.extract("cluster", tmp_path)
    survivor = Node(tmp_path / "cluster/node-2")
    keypact("recover", "--yes", "--config", survivor.config)
    with running([survivor]):
        wait_for_newest([survivor])
        release_fixtures_2.check(survivor, written_s)


def test_a_backup_of_9c97376_is_restored(node, tmp_path):
    written_s = release_fixtures_2.extract("backup", tmp_path)
    node.cli("restore", tmp_path / "backup")
    release_fixtures_2.check(node, written_s)


def test_a_cluster_of_93ef05c_opens_whole_and_finishes_its_change(network, tmp_path):
    release_fixtures_3.extract("cluster", tmp_path)
    for start in (1, 2):
        with running([Node(path) for path in sorted(tmp_path.glob("cluster/node-?"))]) as nodes:
            wait_for_newest(nodes)
            release_fixtures_3.wait_for_change(nodes)
            assert any(changing.SWITCHING in node.log() for node in nodes), "the release had not finished it"
            for node in nodes:
                wait_for(lambda node=node: node("GET", "gossip:sold") == b"12", "the write that only the edge had")
            changing.wait_for_equal_replicas(nodes[0])
            release_fixtures_3.check_cluster(nodes)
            assert nodes[0]("RPUSH", "starts", "x") == start


@pytest.mark.parametrize("name", release_fixtures_3.BACKUPS)
def test_a_backup_of_93ef05c_is_restored(name, node, tmp_path):
    release_fixtures_3.extract("backups", tmp_path)
    source, is_followed = tmp_path / "backups" / name, "followed" in name
    flags = release_fixtures_3.key_flags(name, tmp_path)[1]
    if flags:
        assert node.cli("restore", source, check=False).returncode == 2, "it is encrypted"
    done = node.cli("restore", source, "--ignore-regions", *flags)
    assert release_fixtures_3.REGIONAL_OPTIONS in done.stdout + done.stderr
    release_fixtures_3.check_data(node, release_fixtures_3.FOLLOWED if is_followed else release_fixtures_3.ALL)
    if is_followed:
        [(first_ms, _)] = ranges(source)
        assert node("FLUSHALL") == "OK"
        node.cli("restore", source, "--ignore-regions", "--at", first_ms, *flags)
        release_fixtures_3.check_data(node, release_fixtures_3.EARLY)


def test_a_cluster_of_cb0a1e9_opens_whole_and_finishes_its_drop(network, tmp_path):
    release_fixtures_4.extract("cluster", tmp_path)
    for start in (1, 2):
        with running([Node(path) for path in sorted(tmp_path.glob("cluster/node-?"))]) as nodes:
            wait_for_newest(nodes)
            wait_for(lambda: changing.policy(nodes[0], "closed") is None, "the end of the drop")
            changing.wait_for_equal_replicas(nodes[0])
            release_fixtures_4.check_cluster(nodes[start])
            assert all(release_fixtures_4.has_large_value(nodes[0], age) for age in ("early", "zlate"))
            assert nodes[0]("RPUSH", "starts", "x") == start


@pytest.mark.parametrize("name", release_fixtures_4.BACKUPS)
def test_a_backup_of_cb0a1e9_is_restored(name, node, tmp_path):
    release_fixtures_4.extract("backups", tmp_path)
    node.cli("restore", tmp_path / "backups" / name)
    release_fixtures_4.check_data(node)
    assert release_fixtures_4.has_large_value(node, "early")


def test_a_cluster_of_5076ae5_opens_whole_and_finishes_its_expiry(network, tmp_path):
    nodes = release_fixtures_5.extract("cluster", tmp_path)
    # The first node follows the hints in its log, the second replays without them, and the third has checkpoints.
    nodes[0].env = release_fixtures_5.LITTLE_MEMORY
    for start in (1, 2):
        with running(nodes):
            wait_for_newest(nodes)
            wait_for(lambda: "expiring" not in map(feeds.text, nodes[0]("FT._LIST")), "the end of the expiry")
            changing.wait_for_equal_replicas(nodes[0])
            release_fixtures_5.check_cluster(nodes[start - 1])
            assert nodes[0]("RPUSH", "starts", "x") == start


@pytest.mark.parametrize("name", release_fixtures_5.BACKUPS)
def test_a_backup_of_5076ae5_is_restored(name, node, tmp_path):
    release_fixtures_5.extract("backups", tmp_path)
    source = tmp_path / "backups" / name
    if name == "followed":
        [(first_ms, _)] = ranges(source)
        node.cli("restore", source, "--at", first_ms)
        release_data_5.check_data(node, ["early"])
        assert node("FLUSHALL") == "OK"
    node.cli("restore", source)
    release_data_5.check_data(node, ["early", "zlate"])


def test_the_provisional_deadlines_of_5076ae5_outlast_the_outage(network, tmp_path):
    nodes = release_fixtures_5.extract("outage", tmp_path)
    for _ in range(2):
        with running(nodes):
            wait_for_newest(nodes)
            for node in nodes:
                release_fixtures_5.check_outage(node)
            changing.wait_for_equal_replicas(nodes[0])


def test_the_hosts_and_cores_of_5076ae5_keep_their_replicas_and_votes(network, tmp_path):
    nodes = release_fixtures_5.extract("hosts", tmp_path)
    for start in (1, 2):
        with running(nodes):
            wait_for_newest(nodes)
            changing.wait_for_equal_replicas(nodes[0])
            release_fixtures_5.check_hosts(nodes[start], tmp_path)
            assert nodes[0]("RPUSH", "starts", "x") == start


def write_until(stop, node, prefixes, acknowledged):
    """Increments each of its keys once, so that a value other than 1 shows a lost or repeated write.

    Each item of `prefixes` lists the keyspaces of one write, which is a transaction if there are several.
    """
    writes = ([f"{p}:{node.id}-{n}" for p in group] for n, group in enumerate(itertools.cycle(prefixes)))
    while not stop.is_set():
        try:
            with node.connect() as client:
                while not stop.wait(0.002):
                    commands = [("INCR", key) for key in next(writes)]
                    for command in commands if len(commands) == 1 else [("MULTI",), *commands, ("EXEC",)]:
                        reply = client(*command)
                    if not isinstance(reply, Error):
                        acknowledged.append([key for _, key in commands])
        except OSError:
            time.sleep(0.05)


@contextmanager
def load(nodes, prefixes, count):
    """Writes at every node, and checks at the end that none was lost. Yields a wait for `count` more of every kind."""
    stop, acknowledged = threading.Event(), {node: [] for node in nodes}

    def progress():
        marks = {node: len(writes) for node, writes in acknowledged.items()}

        def has_advanced(node):
            kinds = [tuple(key.split(":")[0] for key in keys) for keys in acknowledged[node][marks[node] :]]
            return all(kinds.count(group) >= count for group in prefixes)

        wait_for(lambda: all(map(has_advanced, nodes)), "writes of every kind at every node", timeout=60)

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(write_until, stop, node, prefixes, acknowledged[node]) for node in nodes]
        try:
            progress()
            yield progress
            progress()
        finally:
            stop.set()
    for writer in writers:
        writer.result()
    # This also waits for gossip to converge.
    wait_for(lambda: nodes[0].cli("verify", check=False).returncode == 0, "equal replicas")
    for node, writes in acknowledged.items():
        assert set(node("MGET", *itertools.chain(*writes))) == {b"1"}


@pytest.mark.long
def test_a_rolling_upgrade_from_84f8814_loses_nothing(make_cluster):
    released = release("84f8814")
    one, _, three = nodes = make_cluster(binary=released, checkpoint_after_bytes=16384).nodes
    with load(nodes, [("plain",)], 150) as progress:
        restart(one, BINARY)
        one.lead()
        progress()
        assert "version" in one("HSET", "h", "f", "v"), "old nodes could not apply it"
        for node, binary in [(one, released), *((node, BINARY) for node in nodes)]:
            restart(node, binary)
            progress()
        wait_for_newest(nodes)
        assert one("HSET", "h", "f", "v") == 1
    assert_refuses_directory(three, released)


@pytest.mark.long
def test_a_rolling_upgrade_from_9c97376_loses_nothing(make_cluster, tmp_path):
    released = release("9c97376")
    one, two, three = nodes = make_cluster(binary=released, checkpoint_after_bytes=16384).nodes
    written_s = time.time()
    release_fixtures_2.fill(one)
    keypact("backup", tmp_path, "--port", one.port, binary=released)
    assert one("KEYSPACE", "CREATE", "sync", "REPLICATION", "leader-follower", "ACKS", 1) == "OK"
    prefixes = [("plain",), ("chain",), ("sync",), ("range",), ("gossip",), ("plain", "chain", "sync")]
    with load(nodes, prefixes, 10) as progress:
        restart(one, BINARY)
        # The upgraded node leads and logs, and the release must read all of that back.
        one.lead()
        assert one("KEYSPACE", "CREATE", "mixed") == "OK"
        for node, binary in [(one, released), (one, BINARY), (two, BINARY), (three, BINARY)]:
            progress()
            assert versions(nodes) == {2}
            restart(node, binary)
        wait_for_newest(nodes)
    release_fixtures_2.check(two, written_s)
    assert_refuses_directory(three, released)
    # The fixture's tokens expire after 30 days, but this backup's are always fresh.
    target = make_cluster(1).nodes[0]
    target.cli("restore", tmp_path)
    release_fixtures_2.check(target, written_s)


@pytest.mark.long
def test_a_rolling_upgrade_from_93ef05c_loses_nothing(make_cluster, tmp_path):
    released = release("93ef05c")
    cluster = make_cluster(4, start=False, binary=released, checkpoint_after_bytes=16384)
    one, two, three, edge = nodes = release_fixtures_3.place(cluster.nodes)
    cluster.start()
    release_fixtures_3.create(nodes)
    release_fixtures_3.fill(one, "early")
    prefixes = [("plain",), ("chain",), ("altered",), ("gossip",), ("plain", "chain", "home")]
    with load(nodes, prefixes, 3) as progress:
        restart(one, BINARY)
        # The upgraded node leads and logs the features of version 3, and the release must read all of that back.
        one.lead()
        wait_for(lambda: cluster.leader("catalog") is one, "the catalog's leader")
        release_fixtures_3.fill(one, "zlate")
        changing.change(one, release_fixtures_3.CHANGE)
        for node in (one, two):
            wait_for(lambda n=node: changing.fields(n("KEYSPACE", "PROFILE", "chain"))["missing_nodes"] == [])
        assert one("SAVE") == "OK"
        one.cli("backup", tmp_path)
        keypact("restore", tmp_path, "--check", binary=released)
        restart(one, released)
        one.lead()
        release_fixtures_3.check_data(one, release_fixtures_3.ALL)
        for node in (edge, one, two, three):
            progress()
            assert versions(nodes) == {3}
            restart(node, BINARY)
        wait_for_newest(nodes)
    release_fixtures_3.check_cluster(nodes)
    assert_refuses_directory(three, released)


@pytest.mark.long
def test_a_rolling_upgrade_from_cb0a1e9_loses_nothing(make_cluster, tmp_path):
    released = release("cb0a1e9")
    cluster = make_cluster(4, start=False, binary=released, checkpoint_after_bytes=16384, **PATIENT)
    one, two, three, edge = nodes = release_fixtures_3.place(cluster.nodes)
    cluster.start()
    release_fixtures_4.create(one)
    feeds.create(one, **{name: release_fixtures_3.KEYSPACES[name] for name in ("home", "altered", "gossip")})
    changing.wait_for_end(one)
    release_fixtures_4.fill(one, "early")
    prefixes = [("plain",), ("docs",), ("cold",), ("altered",), ("gossip",), ("plain", "docs", "home")]
    with load(nodes, prefixes, 3) as progress:
        restart(one, BINARY)
        # The upgraded node leads and logs the features of version 4, and the release must read all of that back.
        one.lead()
        wait_for(lambda: cluster.leader("catalog") is one, "the catalog's leader")
        release_fixtures_4.fill(one, "zlate")
        changing.change(one, release_fixtures_3.CHANGE)
        for node in (one, two):
            release_fixtures_4.check_cluster(node)
            wait_for(lambda n=node: changing.fields(n("KEYSPACE", "PROFILE", "docs"))["missing_nodes"] == [])
        assert one("SAVE") == "OK"
        one.cli("backup", tmp_path)
        keypact("restore", tmp_path, "--check", binary=released)
        restart(one, released)
        one.lead()
        for node in (edge, one, two, three):
            progress()
            # A query may now meet either release at its own node and at each partition.
            release_fixtures_4.check_data(node)
            assert versions(nodes) == {4}
            restart(node, BINARY)
        wait_for_newest(nodes)
    release_fixtures_4.check_cluster(three)
    assert_refuses_directory(three, released)


@pytest.mark.long
def test_a_rolling_upgrade_from_5076ae5_loses_nothing(make_cluster, tmp_path):
    released = release("5076ae5")
    cluster = make_cluster(binary=released, checkpoint_after_bytes=16384, **PATIENT)
    one, two, three = nodes = cluster.nodes
    release_data_5.create(one)
    feeds.create(one, **{name: release_fixtures_3.KEYSPACES[name] for name in ("altered", "gossip")})
    changing.wait_for_end(one)
    release_data_5.fill(one, "early")
    prefixes = [("plain",), ("docs",), ("cold",), ("altered",), ("gossip",), ("plain", "docs", "cold")]
    with load(nodes, prefixes, 3) as progress:
        restart(one, BINARY)
        # The upgraded node leads and logs the features of version 5, and the release must read all of that back.
        one.lead()
        wait_for(lambda: cluster.leader("catalog") is one, "the catalog's leader")
        release_data_5.fill(one, "zlate")
        changing.change(one, release_fixtures_3.CHANGE)
        for node in (one, two):
            release_data_5.check_cluster(node)
        assert one("SAVE") == "OK"
        one.cli("backup", tmp_path)
        restart(one, released)
        one.lead()
        for node in nodes:
            progress()
            # A query may now meet either release at its own node and at each partition.
            release_data_5.check_data(node, ["early", "zlate"])
            assert versions(nodes) == {5}
            restart(node, BINARY)
        wait_for_newest(nodes)
    release_data_5.check_cluster(three)
    assert_refuses_directory(three, released)
    # The backup of the mixed cluster is the way back to the release.
    [target] = make_cluster(1, binary=released).nodes
    keypact("restore", tmp_path, "--port", target.port, binary=released)
    release_data_5.check_data(target, ["early", "zlate"])


NEWER_FORMS = [
    "SET s 2 IFEQ 1",
    "DELEX s IFEQ 0",
    "MSETEX 2 s 1 chain:s 1",
    "BITOP ONE chain:bits s",
    "ONCE token SET s 2 IFNE 0",
    "ZRANK z m WITHSCORE",
    "XREADGROUP GROUP g c BLOCK 0 CLAIM 0 STREAMS x >",
    "EVAL return(redis.call('SET',KEYS[1],2,'IFNE',0)) 1 s",
]


@pytest.mark.long
def test_newer_commands_and_behaviour_wait_for_the_last_node(make_cluster, tmp_path):
    source = make_cluster(1).nodes[0]
    with source.connect() as c:
        run(c, "XADD x 1 f v", "XGROUP CREATE x g 0", "XNACK x g FAIL IDS 1 1 FORCE")
    source.cli("backup", tmp_path)
    one, two, three = nodes = make_cluster(binary=release("9c97376")).nodes
    restart(one, BINARY)
    assert "uses XNACK or CLAIM; upgrade all nodes first" in one.cli("restore", tmp_path, check=False).stderr
    one.cli("restore", "--abort")
    with one.connect() as c:
        run(c, "KEYSPACE CREATE chain REPLICATION chain", "SET s 1", "ZADD z 0.1 m", "XADD x 1 f v")
        run(c, "XGROUP CREATE x g 0", "XGROUP CREATE x idle $")
        for leader in (two, one):
            leader.lead()
            for line in NEWER_FORMS[: None if leader is one else -1]:
                assert c(*line.split()).startswith("UNSUPPORTED"), line
            run(c, "MULTI", "INCR s", NEWER_FORMS[0])
            assert isinstance(c("EXEC"), Error)
            older = ["GET s", "ZSCORE z m", "XREADGROUP GROUP idle c STREAMS x >", "XINFO CONSUMERS x idle"]
            assert run(c, *older) == [b"1", b"0.10000000000000001", None, []]
    # These restarts replay the log.
    for node in (two, three):
        restart(node, BINARY)
    wait_for_newest(nodes)
    wait_for(lambda: one.cli("verify", check=False).returncode == 0, "equal replicas")
    with one.connect() as c:
        run(c, *NEWER_FORMS)
        assert run(c, "XINFO CONSUMERS x idle", "ZSCORE z m") == [[], b"0.1"]


@pytest.mark.long
def test_changes_of_keyspaces_wait_for_the_last_node_and_splits_do_not(make_cluster):
    cluster = make_cluster(binary=release("9c97376"))
    one, two, three = nodes = cluster.nodes
    assert changing.keyspace(one, "CREATE r PARTITIONING range") == "OK"
    with one.connect() as c:
        run(c, *(f"SET {prefix}:{name} {name}" for prefix in ("r", "free") for name in "anz"))
    before = changing.contents(one)
    restart(one, BINARY)
    changes = ["ALTER r REPLICATION chain", "MERGE r", "CREATE free ADOPT", "DROP r KEEP"]
    for leader, point in ((two, "m"), (one, "t")):
        leader.lead()
        wait_for(lambda leader=leader: cluster.leader("catalog") is leader, "the catalog's leader")
        wait_for(lambda point=point: changing.keyspace(one, f"SPLIT r {point}") == "OK", "all replicas to be up")
        for line in changes:
            reply = changing.keyspace(one, line)
            # The release refuses in its own words.
            assert isinstance(reply, Error) and (leader is two or "upgrade all nodes first" in reply), (line, reply)
    assert changing.starts(one, "r") == [None, b"r:m", b"r:t"]
    for node in (two, three):
        restart(node, BINARY)
    wait_for_newest(nodes)
    for line in changes:
        changing.change(one, line)
    changing.assert_holds(nodes, before)


@pytest.mark.long
def test_change_feeds_wait_for_the_last_node(make_cluster):
    cluster = make_cluster(binary=release("9c97376"))
    one, two, three = nodes = cluster.nodes
    with one.connect() as c:
        run(c, "KEYSPACE CREATE k PARTITIONS 2", "SET k:old 1")
    restart(one, BINARY)
    for leader in (two, one):
        leader.lead()
        wait_for(lambda leader=leader: cluster.leader("catalog") is leader, "the catalog's leader")
        for line in ("CREATE new FEED 1mb", "ALTER k FEED 1mb"):
            reply = changing.keyspace(one, line)
            # The release refuses in its own words.
            assert isinstance(reply, Error) and (leader is two or "upgrade all nodes first" in reply), (line, reply)
        for line in ("READ k 0", "SCAN k 0", "SAVE k name 0", "SAVE * name 0"):
            assert isinstance(one("FEED", *line.split()), Error), line
    for node in (two, three):
        restart(node, BINARY)
    wait_for_newest(nodes)
    assert changing.keyspace(one, "ALTER k FEED 1mb") == "OK"
    copy = []
    reader = feeds.scan(nodes, "k", copy.extend)
    assert two("INCR", "k:old") == 2
    assert (feeds.lines(copy), reader.lines()) == (["set k:old 1"], [["set k:old 2"]])


@pytest.mark.long
@pytest.mark.parametrize("event", ["is being split off", "was split off"])
def test_a_split_that_9c97376_began_is_finished_after_the_upgrade(make_cluster, event):
    cluster = make_cluster(binary=release("9c97376"))
    one, *_ = nodes = cluster.nodes
    assert changing.keyspace(one, "CREATE r PARTITIONING range") == "OK"
    changing.run(one, "SET r:a 1", "RPUSH r:z 1 2", "ONCE token INCR r:n")
    changing.add_ballast(one, "r", 16)
    before, logs = changing.contents(one), changing.Logs(nodes)
    with one.connect() as c:
        c.send("KEYSPACE", "SPLIT", "r", "b")
        logs.wait_for(event)
        for node in nodes:
            node.pause()
    assert event == "was split off" or "was split off" not in logs.text()
    for node in nodes:
        node.kill()
        node.binary = BINARY
    cluster.start()
    wait_for_newest(nodes)
    wait_for(lambda: changing.starts(one, "r") == [None, b"r:b"], "the switch")
    wait_for(lambda: changing.keyspace(one, "ALTER r REPLICATION chain DRYRUN")[0] == b"keyspace", "the split to end")
    changing.assert_holds(nodes, before)
    assert [row["keys"] for row in changing.layout(one, "r")] == [1, len(before) - 1]
    changing.change(one, "MERGE r")
    changing.assert_holds(nodes, before)
    assert changing.run(one, "ONCE token INCR r:n", "GET r:n") == [1, b"1"]


@pytest.mark.long
@JOINING_RELEASES
def test_a_node_that_joins_during_an_upgrade_with_etcd_can_be_downgraded(make_cluster, tmp_path, commit, version):
    released = release(commit)
    with Etcd(tmp_path / "etcd") as etcd:
        [first] = make_cluster(1, binary=released, init=["--catalog", etcd.url]).nodes
        with first.connect() as c:
            run(c, "KEYSPACE CREATE k REPLICATION chain", "SET k:a 1")
        flags = ["--join", address(first), "--join-token", first.cli("node", "token").stdout, "--catalog", etcd.url]
        with FlagNode(tmp_path / "new", free_port(), *flags) as new:
            for binary in released, BINARY:
                wait_for(lambda: new.wait_ready()("GET", "k:a") == b"1")
                assert versions([first, new]) == {version} and new.stop() == 0
                new.command[0] = binary
                new.start()
            new.wait_ready()
            restart(first, BINARY)
            wait_for_newest([first, new])
            wait_for(lambda: new("GET", "k:a") == b"1")


@pytest.mark.long
@JOINING_RELEASES
def test_a_release_cannot_enter_a_new_cluster(make_cluster, tmp_path, commit, version):
    released, cluster = release(commit), make_cluster(1)
    [first] = cluster.nodes
    assert versions([first]) == {NEWEST}
    flags = ["--join", address(first), "--join-token", first.cli("node", "token").stdout]
    joiner = FlagNode(tmp_path / "new", free_port(), *flags)
    joiner.command[0] = released
    refusal = f"the cluster is at version {NEWEST}, and this node's release supports only up to {version}"
    assert refusal in joiner.refusal()
    first.cli("node", "add", "--dir", cluster.directory, "--timeout", 0)
    cluster.nodes.append(added := Node(cluster.directory / "node-2", released).start())
    # The node that was dialled refuses, in the words of its release.
    wait_for(lambda: "version in common" in added.log() + first.log(), "a refusal")
    assert added.http("/ready")[0] == 503
    restart(added, BINARY)
    wait_for(lambda: "raised the data directory" in added.log())
    assert_refuses_directory(added, released)


@pytest.mark.long
def test_a_disk_keyspace_of_5076ae5_is_stored_once_without_a_further_copy(make_cluster):
    node = make_cluster(1, binary=release("5076ae5"), maxmemory="4mb", **PATIENT).nodes[0]
    numbers = range(8192)
    data_bytes = len(numbers) * 4096
    feeds.create(node, d="STORAGE disk")
    with node.connect(timeout=60) as connection:
        test_disk_storage.write(connection, numbers)
        assert connection("SAVE") == "OK"
    assert file_bytes(node, "checkpoint-*") > data_bytes
    restart(node, BINARY)
    wait_for_newest([node])
    wait_for(lambda: file_bytes(node, "checkpoint-*") < data_bytes / 4, "a linked checkpoint", timeout=60)
    assert metric(node, "spill_written_bytes_total") < 1.2 * data_bytes
    node.kill()
    test_disk_storage.check(node.start().wait_ready(), numbers)
