"""A mirror and a bank that are built only from a feed, while nodes fail and the keyspaces split and change."""

import itertools
import random
import time

import pytest
from changing import fields, groups, keyspace, wait_for_end, wait_for_equal_replicas
from feeds import TEMPORARY, Bank, FeedError, Ledger, Reader, Writes, create, flatten, mirror_in, repeating, scan
from harness import wait_for
from reference_servers import REDIS_8
from test_chaos import LINK_FAULTS, NODE_FAULTS, ROUNDS, SEED, cut_links, inject

KEYSPACES = "bank,default,ranged,two"


class Workloads:
    """The steps that run during the faults. Each returns whether it made progress."""

    def __init__(self, cluster, mirror, policies):
        self.nodes, self.mirror = cluster.nodes, mirror
        self.bank, self.reader = Bank(self.nodes, "bank", "ranged"), Reader(self.nodes, KEYSPACES)
        self.ledger, self.copies = Ledger(self.bank), []
        self.writes = Writes(self.nodes[0], ["ranged:", ""], SEED)
        policies = zip(itertools.cycle(policies), itertools.cycle([3, 1, 4, 2]))
        self.changes = itertools.chain.from_iterable(
            ["SPLIT ranged h", f"ALTER bank REPLICATION {policy} PARTITIONS {count}", "MERGE ranged h"]
            for policy, count in policies
        )

    def write(self):
        try:
            with random.choice(self.nodes).connect(timeout=120) as connection:
                return self.writes.run(connection, 3, tolerate=(*TEMPORARY, "UNCERTAIN"))
        except ConnectionError:
            return False

    def follow(self):
        transactions = self.reader.read("BLOCK", 100, "COUNT", random.choice([3, 1000]))
        self.ledger.apply(transactions)
        self.mirror.apply(flatten(transactions))
        return transactions

    def copy(self):
        """Scans the bank. A failure of a node may end the scan, but may not falsify it."""
        time.sleep(0.1)
        ledger = Ledger(self.bank)
        try:
            reader = scan(self.nodes, "bank,ranged", ledger.load, "COUNT", 20, "MATCH", "*:?")
        except FeedError as error:
            assert str(error).startswith("FEEDGAP"), error
            return False
        assert ledger.total() == 0
        self.copies.append((reader, ledger))
        return True

    def administer(self):
        time.sleep(0.2)
        try:
            return keyspace(random.choice(self.nodes), next(self.changes)) == "OK"
        except ConnectionError:
            return False

    def judge(self):
        self.ledger.apply(transactions := self.reader.drain())
        self.ledger.assert_complete()
        self.mirror.apply(flatten(transactions))
        self.mirror.catch_up(self.reader)
        for reader, ledger in random.sample(self.copies, min(len(self.copies), 5)):
            ledger.apply(reader.drain())
            ledger.assert_current()
        # A reader that was away throughout.
        reader, ledger = Reader(self.nodes, KEYSPACES), Ledger(self.bank)
        ledger.apply(transactions := reader.drain())
        assert ledger.numbers == self.ledger.numbers and reader.ids >= self.reader.ids
        self.mirror.clear()
        self.mirror.apply(flatten(transactions))
        self.mirror.catch_up(reader, "from the oldest change")


def disturb(fault, target, cluster, network, rng, progress):
    print(fault, target, flush=True)
    if fault in LINK_FAULTS:
        cut_links(fault, target, cluster, network, rng)
        progress()
        network.heal()
    elif fault == "isolate briefly":
        others = [node for node in cluster.nodes if node is not target]
        network.partition([target], others)
        wait_for(lambda: others[0].group("catalog")["leader"] not in (None, target.id), "another leader")
        network.heal()
    else:
        inject(fault, target, cluster, network)


def run(cluster, network, directory, policies, faults):
    """The keyspaces start with the first policy, and `bank` goes through all."""
    node, rng, options = cluster.nodes[0], random.Random(SEED), f"REPLICATION {policies[0]} FEED 256mb"
    create(node, bank=f"{options} PARTITIONS 2", two=f"{options} DATABASE 2 PARTITIONS 2")
    create(node, ranged=f"{options} PARTITIONING range SPLIT N")
    assert keyspace(node, "ALTER default FEED 256mb") == "OK"
    first = {name: groups(node, name) for name in ("bank", "ranged")}
    with mirror_in(REDIS_8, directory) as mirror:
        work = Workloads(cluster, mirror, policies)
        steps = [work.bank.transfer, work.bank.transfer, work.write, work.follow, work.copy]
        with repeating(*steps, pause=0.01) as progress, repeating(work.administer):
            progress()
            for _ in range(ROUNDS):
                for fault in rng.sample(faults, len(faults)):
                    target = cluster.leader("catalog") if fault == "isolate briefly" else rng.choice(cluster.nodes)
                    disturb(fault, target, cluster, network, rng, progress)
                    progress()
            wait_for(lambda: all(groups(node, name) != first[name] for name in first), "a split and a new policy")
        wait_for_end(node)
        wait_for(lambda: node("TXN", "LIST") == [], "every transaction to finish")
        work.judge()
    assert fields(node("FEED", "LAG", "bank,ranged", "0"))["lag_bytes"] > 0
    wait_for_equal_replicas(node)
    print(f"{len(work.reader.ids)} transactions, {len(work.ledger.numbers)} of the bank, {len(work.copies)} scans")


@pytest.mark.long
def test_a_mirror_and_a_bank_follow_the_feed_through_faults(network, make_cluster, tmp_path):
    cluster = make_cluster(network=network, checkpoint_after_bytes=65536)
    run(cluster, network, tmp_path, ["raft", "chain", "leader-follower ACKS 1"], ["kill", "pause", "isolate briefly"])


@pytest.mark.long
@pytest.mark.parametrize(("policy", "size"), [("raft", 5), ("chain", 5), ("leader-follower ACKS 1", 5), ("raft", 9)])
def test_every_replication_keeps_its_feed_through_all_faults(network, make_cluster, tmp_path, policy, size):
    cluster = make_cluster(size, network=network, checkpoint_after_bytes=65536)
    run(cluster, network, tmp_path, [policy], NODE_FAULTS + LINK_FAULTS)
