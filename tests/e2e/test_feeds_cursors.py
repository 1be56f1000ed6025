"""Cursors of change feeds through failovers, restarts and changes of keyspaces, and the errors for what was lost."""

import pytest
from changing import alter, change, fields, keyspace, layout, run, wait_for_end
from feeds import Bank, FeedError, Ledger, Reader, call, create, flatten, repeating, scan
from harness import Error, wait_for

long = pytest.mark.long
REPLICATIONS = ["raft", "chain", "leader-follower ACKS 1"]


def leader(cluster, name, partition=0):
    node = next(node for node in cluster.nodes if node.running)
    return cluster.node(wait_for(lambda: layout(node, name)[partition]["leader"], f"a leader of {name}"))


class Audit:
    """A bank with a reader that keeps up, and one for each event that is away from then on."""

    def __init__(self, nodes, *keyspaces):
        self.bank, self.reader = Bank(nodes, *keyspaces), Reader(nodes, ",".join(keyspaces))
        self.ledger, self.away = Ledger(self.bank), []

    def follow(self):
        transactions = self.reader.read("BLOCK", 50, "COUNT", 7)
        self.ledger.apply(transactions)
        return transactions

    def leave(self):
        """Leaves one reader in the middle of the feed, and one at its end."""
        for options in (["COUNT", 5], []):
            reader, ledger = Reader(self.reader.nodes, self.reader.keyspaces), Ledger(self.bank)
            ledger.apply(reader.read(*options))
            self.away.append((reader, ledger))

    def finish(self):
        fresh = Reader(self.reader.nodes, self.reader.keyspaces), Ledger(self.bank)
        for reader, ledger in [(self.reader, self.ledger), *self.away, fresh]:
            ledger.apply(reader.drain())
            ledger.assert_complete()
            assert reader.ids == self.reader.ids


def test_cursors_survive_failovers_and_restarts(make_cluster):
    cluster = make_cluster(5)
    nodes, names = cluster.nodes, ["raft", "chain", "lf"]
    create(nodes[0], **{n: f"REPLICATION {r} PARTITIONS 2 FEED 8mb" for n, r in zip(names, REPLICATIONS, strict=True)})
    audit = Audit(nodes, *names)
    run(nodes[0], "FEED SAVE raft,chain,lf named 0")
    with repeating(audit.bank.transfer, audit.bank.transfer, audit.follow, pause=0.02) as progress:
        progress()
        audit.leave()
        leader(cluster, "raft").kill()
        progress()
        cluster.start()
        for name in names:
            wait_for(lambda name=name: keyspace(nodes[0], f"FAILOVER {name}") == "OK", f"a failover of {name}")
            progress()
        for has_checkpoints in (False, True):
            audit.leave()
            for node in nodes:
                assert not has_checkpoints or node("SAVE") == "OK"
            for node in nodes:
                node.kill()
            cluster.start()
            progress()
    audit.away.append((Reader(nodes, "raft,chain,lf", "@named"), Ledger(audit.bank)))
    audit.finish()


CHANGES = [
    "SPLIT r h",
    "SPLIT r s",
    "ALTER k PARTITIONS 5",
    "MERGE r h",
    "ALTER k REPLICATION chain",
    "ALTER r PARTITIONING hash PARTITIONS 2 FEED 16mb",
    "ALTER k REPLICATION leader-follower ACKS 1 REPLICAS 3 PARTITIONS 1",
]


@long
def test_cursors_survive_moves_splits_merges_and_new_policies(make_cluster):
    cluster = make_cluster(4)
    nodes = cluster.nodes
    create(nodes[0], k="PARTITIONS 2 REPLICAS 1 FEED 8mb", r="PARTITIONING range FEED 8mb")
    audit = Audit(nodes, "k", "r")
    with repeating(audit.bank.transfer, audit.bank.transfer, audit.follow, pause=0.02) as progress:
        progress()
        audit.leave()
        source = leader(cluster, "k")
        assert keyspace(nodes[0], f"MOVE k 0 {source.id} {source.id % 4 + 1}") == "OK"
        wait_for(lambda: leader(cluster, "k") is not source, "the move")
        wait_for_end(nodes[0])
        for line in CHANGES:
            progress(2)
            audit.leave()
            change(nodes[0], line)
        progress()
    for node in nodes:
        assert node("SAVE") == "OK"
    for node in nodes:
        node.kill()
    cluster.start()
    audit.finish()


def test_copied_keys_are_no_changes_and_an_idle_reader_keeps_its_place(node):
    create(node, k="PARTITIONS 2 FEED 4kb")
    run(node, *(f"SET k:{n} {n:0100}" for n in range(500)))
    reader = Reader.from_now([node], "k")
    with node.connect() as blocked:
        blocked.send("FEED", "READ", "k", reader.cursor, "BLOCK", 0)
        for options in ("PARTITIONS 3", "REPLICATION chain", "PARTITIONS 1"):
            alter(node, "k", options)
        run(node, "SET k:new 1")
        assert [row[0] for row in flatten(blocked.read()[1])] == [b"k:new"]
    assert reader.lines() == [["set k:new 1"]]
    late = Reader.from_now([node], "k")
    run(node, "SET k:missed 1")
    alter(node, "k", "PARTITIONS 2")
    run(node, *(f"SET k:{n} {n:0100}" for n in range(500)))
    try:
        assert late.lines()[0] == ["set k:missed 1"] and len(late.ids) == 501
    except FeedError as error:
        assert str(error).startswith("FEEDGAP")


def test_an_asynchronous_failover_is_reported_to_those_who_saw_lost_changes(make_cluster):
    cluster = make_cluster(5)
    create(cluster.nodes[0], k="REPLICATION leader-follower ACKS 0 FEED 1mb")
    old = leader(cluster, "k")
    members = [cluster.node(fields(replica)["node"]) for replica in layout(old, "k")[0]["replicas"]]
    followers = [node for node in members if node is not old]
    assert run(old, "SET k:a kept", "WAIT 2 0") == ["OK", 2]
    behind, ahead = (Reader.from_now(cluster.nodes, "k") for _ in range(2))
    for node in followers:
        node.kill()
    wait_for(lambda: old("SET", "k:a", "lost") == "OK", "a write without followers")
    assert ahead.lines()[-1] == ["set k:a lost"]
    old.kill()
    for node in followers:
        node.start()
    wait_for(lambda: followers[0]("GET", "k:a") == b"kept", "a failover")
    for count in (0, 50):
        # The new leader's feed is first shorter than the lost one, and then longer.
        run(followers[0], *(f"SET k:b {n}" for n in range(count)))
        with pytest.raises(FeedError, match="^FEEDLOST"):
            ahead.read()
        assert behind.lines() == [[f"set k:b {n}"] for n in range(count)]
    cluster.start()
    assert wait_for(lambda: old("FEED", "READ", "k", ahead.cursor).startswith("FEEDLOST"))
    assert "set k:a lost" not in flatten(Reader(cluster.nodes, "k").lines())


def test_other_partitions_are_read_while_one_has_no_leader(cluster):
    nodes = cluster.nodes
    create(nodes[0], k="PARTITIONING range SPLIT m REPLICAS 1 FEED 1mb")
    victim, survivor = leader(cluster, "k", 0), leader(cluster, "k", 1)
    assert victim is not survivor
    run(survivor, ("MSET", *(word for n in range(3000) for word in (f"k:a{n}", n))))
    reader, scanning = Reader.from_now([survivor], "k"), survivor("FEED", "SCAN", "k", 0, "COUNT", 1)[0]
    run(survivor, "SET k:z 1", "MSET k:a 2 k:z 2", "SET k:z 3")
    victim.kill()
    assert [change.values for change in flatten(reader.read())] == [[b"1"]]
    reply = survivor("FEED", "READ", "k", reader.cursor)
    assert isinstance(reply, Error) and reply.startswith(("CLUSTERDOWN", "TRYAGAIN")), reply
    cluster.start()
    assert [sorted(each) for each in reader.lines()] == [["set k:a 2", "set k:z 2"], ["set k:z 3"]]
    with pytest.raises(FeedError, match="^FEEDGAP"):
        while scanning != b"0":
            scanning = call([survivor], "FEED", "SCAN", "k", scanning)[0]


def test_a_restore_starts_the_feed_again(make_cluster, tmp_path):
    source, target = (make_cluster(1).nodes[0] for _ in range(2))
    create(source, k="PARTITIONS 2 FEED 1mb")
    run(source, "KEYSPACE ALTER default FEED 1mb", "MSET k:a 1 plain 1")
    run(target, "KEYSPACE ALTER default FEED 1mb")
    reader = Reader.from_now([target], "default")
    source.cli("backup", tmp_path)
    target.cli("restore", tmp_path)
    with pytest.raises(FeedError, match="^FEEDGAP"):
        reader.read()
    copy = []
    reader = scan([target], "default,k", copy.extend)
    run(target, "SET k:b 2")
    assert sorted(change.key for change in copy) == [b"k:a", b"plain"] and reader.lines() == [["set k:b 2"]]


@long
@pytest.mark.parametrize("replication", REPLICATIONS)
def test_a_replica_that_was_rebuilt_from_a_snapshot_has_the_feed(make_cluster, replication):
    cluster = make_cluster(checkpoint_after_bytes=1 << 20)
    nodes = cluster.nodes
    create(nodes[0], k=f"REPLICATION {replication} FEED 128mb")
    audit, first = Audit(nodes, "k"), leader(cluster, "k")
    audit.bank.run(20)
    audit.leave()
    late = next(node for node in nodes if node is not first)
    late.kill()
    for _ in range(80):
        wait_for(lambda: first("SET", "k:ballast", bytes(1 << 20)) == "OK", "a write")
    audit.bank.run(20)
    cluster.start()
    wait_for(lambda: keyspace(first, f"FAILOVER k TO {late.id}") == "OK", "a failover")
    wait_for(lambda: leader(cluster, "k") is late, "the new leader")
    first.kill()
    audit.bank.run(20)
    audit.finish()


@long
def test_a_transaction_of_more_than_512_mib_starts_the_feed_again(node):
    create(node, k="FEED 1gb")
    run(node, ("SET", "k:0", bytes(15 << 20)))
    reader = Reader.from_now([node], "k")
    with node.connect(timeout=240) as connection:
        for line in ("MULTI", *(f"COPY k:0 k:{n}" for n in range(1, 37))):
            connection(*line.split())
        assert connection("EXEC") == [1] * 36
    with pytest.raises(FeedError, match="^FEEDGAP"):
        reader.read()
    reader = Reader.from_now([node], "k")
    run(node, "DEL k:1")
    assert reader.lines() == [["del k:1"]]


@long
@pytest.mark.timeout(900)
def test_256_partitions(cluster):
    nodes = cluster.nodes
    create(nodes[0], k="PARTITIONS 256 FEED 1mb")
    audit = Audit(nodes, "k")
    with repeating(audit.bank.transfer, audit.bank.transfer, audit.follow, pause=0.02) as progress:
        progress(20)
        audit.leave()
        run(nodes[0], ("MSET", *(word for n in range(3000) for word in (f"k:{n}", n))))
        ledger = Ledger(audit.bank)
        from_copy = scan(nodes, "k", ledger.load)
        assert ledger.total() == 0
        nodes[1].kill()
        progress()
        cluster.start()
        alter(nodes[0], "k", "PARTITIONS 100")
        progress()
    audit.finish()
    ledger.apply(from_copy.drain())
    ledger.assert_current()
    assert max(map(len, Reader(nodes, "k").drain())) == 3000
