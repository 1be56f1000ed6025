"""Four publishers and four subscribers per order, on nodes that are killed, paused and partitioned."""

import itertools
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import pytest
from harness import Error, wait_for
from test_chaos import ROUNDS, SEED, inject, wait_for_progress
from test_topics import ORDERS, create_topics, subscribe


@dataclass
class Subscription:
    first: int  # Messages numbered above this were sent after the confirmation.
    received: list = field(default_factory=list)


class Topic:
    def __init__(self, order):
        self.name, self.numbers = order, itertools.count()
        self.outcomes = {"ok": set(), "fail": set(), "unknown": set()}
        self.predecessors, self.subscriptions, self.current = {}, [], {}

    def publish(self, node, stop):
        while not stop.wait(0.1):
            try:
                with node.connect() as connection:
                    previous = []
                    while not stop.wait(0.01):
                        previous = [self.publish_one(node, connection, previous)]
            except ConnectionError:
                continue

    def publish_one(self, node, connection, previous):
        source = random.choice(list(self.current)) if self.name == "causal" and random.random() < 0.1 else node
        causes = self.current[source].received[-4:] if self.name != "fifo" else []
        if source is not node:
            assert connection("SESSION", "SET", source("SESSION", "GET")) == "OK"
        number = next(self.numbers)
        self.predecessors[number] = previous + causes
        reply = connection("PUBLISH", f"{self.name}:{node.id}", number)
        if isinstance(reply, Error):
            assert reply.startswith(("UNCERTAIN", "CLUSTERDOWN", "TRYAGAIN")), reply
            self.outcomes["unknown" if reply.startswith("UNCERTAIN") else "fail"].add(number)
        else:
            self.outcomes["ok"].add(number)
        return number

    def listen(self, node, stop):
        while not stop.is_set():
            try:
                with subscribe(node, f"{self.name}:*", "PSUBSCRIBE") as connection:
                    subscription = self.current[node] = Subscription(next(self.numbers))
                    self.subscriptions.append(subscription)
                    while not isinstance(push := connection.read(), Error):
                        subscription.received.append(int(push[-1]))
                    assert not subscription.received, f"no outage exceeds the retention, but: {push}"
            except ConnectionError:
                time.sleep(0.1)

    def is_complete(self):
        return all({n for n in self.outcomes["ok"] if n > s.first} <= set(s.received) for s in self.current.values())

    def judge(self):
        published = self.outcomes["ok"].union(*(subscription.received for subscription in self.subscriptions))
        assert not published & self.outcomes["fail"], "a refused message was delivered"
        successors = {}
        for subscription in self.subscriptions:
            past = set()
            for number in subscription.received:
                assert number not in past, f"{self.name}: {number} came twice or late"
                past.add(number)
                stack = [number]
                while stack:
                    for earlier in set(self.predecessors[stack.pop()]) - past:
                        is_owed = earlier > subscription.first and earlier in published
                        assert not is_owed, f"{self.name}: {number} came without {earlier}"
                        past.add(earlier)
                        stack.append(earlier)
            if self.name == "total":
                for first, second in itertools.pairwise(subscription.received):
                    assert successors.setdefault(first, second) == second, f"subscribers disagree after {first}"


@pytest.mark.long
@pytest.mark.parametrize("size", [4, 9])
def test_every_topic_keeps_its_order(network, make_cluster, size):
    cluster, rng = create_topics(make_cluster(size, network=network)), random.Random(SEED)
    topics, stop_publishing, stop = [Topic(order) for order in ORDERS], threading.Event(), threading.Event()
    pairs = list(itertools.product(topics, cluster.nodes))
    with ThreadPoolExecutor(2 * len(pairs)) as pool:
        try:
            subscribers = [pool.submit(topic.listen, node, stop) for topic, node in pairs]
            wait_for(lambda: all(node in topic.current for topic, node in pairs), "the subscriptions")
            publishers = [pool.submit(topic.publish, node, stop_publishing) for topic, node in pairs]
            wait_for_progress(topics, publishers + subscribers)
            for _ in range(ROUNDS):
                for fault in rng.sample(["kill", "pause", "isolate", "kill all"], 4):
                    target = rng.choice(cluster.nodes)
                    print(fault, "" if fault == "kill all" else target, flush=True)
                    inject(fault, target, cluster, network)
                    wait_for_progress(topics, publishers + subscribers)
            stop_publishing.set()
            for task in publishers:
                task.result()
            for topic in topics:
                wait_for(topic.is_complete, f"every acknowledged message of {topic.name}")
            assert all(node.running for node in cluster.nodes)
        finally:
            stop_publishing.set()
            stop.set()
            for node in cluster.nodes:
                node.kill()
    for task in subscribers:
        task.result()
    for topic in topics:
        topic.judge()
        print(topic.name, {outcome: len(numbers) for outcome, numbers in topic.outcomes.items()})
