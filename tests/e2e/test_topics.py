"""Ordered topics through plain PUBLISH and SUBSCRIBE."""

import itertools
from concurrent.futures import ThreadPoolExecutor

import observing
import pytest
from harness import Error, encode, wait_for

ORDERS = ["fifo", "causal", "total"]


def info(node, topic):
    reply = node("TOPIC", "INFO", topic)
    assert not isinstance(reply, Error), reply
    return {name.decode(): value for name, value in zip(reply[::2], reply[1::2], strict=True)}


def create_topics(cluster):
    for order in ORDERS:
        assert cluster.nodes[0]("TOPIC", "CREATE", order, "ORDER", order) == "OK"
    return cluster


def subscribe(node, name, verb="SUBSCRIBE"):
    return subscribe_on(node.connect(), name, verb)


def subscribe_on(connection, name, verb="SUBSCRIBE"):
    assert connection(verb, name) == [verb.lower().encode(), name.encode(), 1]
    return connection


def two_connections_to_one_core(node):
    first = node.connect()

    def connect_to_same_core():
        second = node.connect()
        if observing.info(second, "all").get("keypact_core") == observing.info(first, "all").get("keypact_core"):
            return second
        second.close()
        return None

    return first, wait_for(connect_to_same_core, "the shared port to reach the same core")


def receive(subscriber, count):
    return [subscriber.read()[-1].decode() for _ in range(count)]


def publish(node, channel, payloads):
    with node.connect() as connection:
        return publish_on(connection, channel, payloads)


def publish_on(connection, channel, payloads):
    """Publishes in one pipeline, and returns the counts."""
    connection.socket.sendall(b"".join(encode("PUBLISH", channel, payload) for payload in payloads))
    replies = [connection.read() for _ in payloads]
    assert all(isinstance(reply, int) for reply in replies), set(replies)
    return replies


@pytest.fixture(scope="module")
def nodes(shared_cluster):
    return create_topics(shared_cluster).nodes


def test_topics_are_created_listed_and_dropped(nodes):
    a, b, c = nodes
    with subscribe(c, "news:eu") as subscriber:
        assert a("topic", "create", "news", "order", "TOTAL") == "OK"
        assert b("TOPIC", "LIST") == [b"causal", b"fifo", b"news", b"total"]
        assert "already exists" in b("TOPIC", "CREATE", "news", "ORDER", "fifo")
        publish(b, "news:eu", ["ordered"])
        publish(b, "newsletter", ["plain"])
        assert receive(subscriber, 1) == ["ordered"]
        assert {"order": b"total", "subscribers": 1, "delivered": 1}.items() <= info(c, "news").items()
        assert b("TOPIC", "DROP", "news") == "OK"
        assert a("TOPIC", "INFO", "news") == a("TOPIC", "DROP", "news") == "ERR no such topic 'news'"
        publish(a, "news:eu", ["plain"])
        assert receive(subscriber, 1) == ["plain"]
    assert (a("DBSIZE"), a("KEYS", "*")) == (0, [])


def test_bad_input_is_refused(nodes):
    for name in ["", "a:b", "a*", "a\r\nb", "n" * 65, b"\xff"]:
        assert "a topic name has" in nodes[0]("TOPIC", "CREATE", name, "ORDER", "fifo")
    assert "syntax error" in nodes[0]("TOPIC", "CREATE", "t", "ORDER", "random")
    assert "syntax error" in nodes[0]("TOPIC", "CREATE", "t", "SORT", "fifo")
    assert "4 MiB" in nodes[0]("PUBLISH", "fifo", "x" * (4 << 20))


@pytest.mark.parametrize("order", ORDERS)
def test_four_publishers_and_four_subscribers(nodes, order):
    places = [*nodes, nodes[0]]
    subscribers = [subscribe(node, f"{order}:p*", "PSUBSCRIBE") for node in places]
    sent = [[f"{publisher} {number}" for number in range(500)] for publisher in range(4)]
    with ThreadPoolExecutor(4) as pool:
        counts = list(pool.map(publish, places, [f"{order}:p{n}" for n in range(4)], sent))
    assert max(itertools.chain(*counts)) == 4
    histories = [receive(subscriber, 2000) for subscriber in subscribers]
    for history in histories:
        assert [[text for text in history if text.startswith(f"{n} ")] for n in range(4)] == sent
        assert order != "total" or history == histories[0]


@pytest.mark.parametrize("order", ORDERS)
def test_publishing_from_transactions_and_scripts(nodes, order):
    with subscribe(nodes[0], order) as subscriber, nodes[1].connect() as client:
        assert "cannot publish to a topic" in client("EVAL", "return redis.call('PUBLISH', ARGV[1], 'x')", 0, order)
        for is_aborted in (True, False):
            client("WATCH", "k")
            if is_aborted:
                nodes[2]("SET", "k", 1)
            for command in (["MULTI"], ["PUBLISH", order, f"{is_aborted}"], ["DEL", "k"], ["PUBLISH", order, ""]):
                client(*command)
            assert (client("EXEC") is None) == is_aborted
        assert receive(subscriber, 2) == ["False", ""]


def test_a_partition_delays_messages_and_a_token_carries_causality(network, make_cluster):
    a, b, c = create_topics(make_cluster(network=network)).nodes
    subscribers = {order: subscribe(c, order) for order in ORDERS}
    network.partition([c], [a, b])
    for order in ORDERS:
        publish(a, order, ["question"])
    with c.connect() as client:
        assert client("SESSION", "SET", a("SESSION", "GET")) == "OK"
        assert client("PUBLISH", "causal", "too early").startswith("TRYAGAIN")
        publish(c, "causal", ["unrelated"])
        network.heal()
        wait_for(lambda: isinstance(client("PUBLISH", "causal", "answer"), int))
    assert receive(subscribers["causal"], 3) == ["unrelated", "question", "answer"]
    assert receive(subscribers["fifo"], 1) == receive(subscribers["total"], 1) == ["question"]


def test_a_message_acknowledged_in_isolation_survives_a_kill(network, make_cluster):
    cluster = create_topics(make_cluster(network=network))
    a, b, c = cluster.nodes
    subscribers = {order: subscribe(a, order) for order in ["fifo", "causal"]}
    network.partition([c], [a, b])
    for order in subscribers:
        publish(c, order, ["before"])
    c.kill()
    network.heal()
    cluster.start()
    for order, subscriber in subscribers.items():
        publish(c, order, ["after"])
        assert receive(subscriber, 2) == ["before", "after"]


def test_a_subscriber_that_would_miss_messages_is_disconnected(network, make_cluster):
    a, b, c = create_topics(make_cluster(network=network, maxmemory="8mb")).nodes  # Retains 1 MiB per order.
    # Each core notices its gap by itself, and then disconnects a new subscriber too.
    pairs = {order: two_connections_to_one_core(c) for order in ORDERS}
    for order, (subscriber, _) in pairs.items():
        subscribe_on(subscriber, order)
    plain = subscribe(c, "plain")
    network.partition([c], [a, b])
    # Messages from another core would not be ordered after the lost ones.
    with a.connect() as publisher:
        for order in ORDERS:
            publish_on(publisher, f"{order}:other", ["waits until the node is known to be down"])
            publish_on(publisher, f"{order}:other", ["x" * 100_000] * 30)
            publish_on(publisher, order, ["missed"])
        assert info(publisher, "fifo")["retained-bytes"] <= 1 << 20

        def has_closed_connections():
            rows = publisher("CLUSTER", "NODES").splitlines()
            return all(b"disconnected" in row for row in rows if f" {c.host}:".encode() in row)

        # An open connection could still deliver all that was queued on it.
        assert f" {c.host}:".encode() in publisher("CLUSTER", "NODES")
        wait_for(has_closed_connections, "the connections to the isolated host to close")
    network.heal()
    for order, (subscriber, spare) in pairs.items():
        assert subscriber.read().startswith("TOPICGAP")
        with pytest.raises(ConnectionError):
            subscriber.read()
        with subscribe_on(spare, f"{order}:again") as again:
            publish(a, f"{order}:again", ["resumed"])
            assert receive(again, 1) == ["resumed"]
    publish(c, "plain", ["kept"])
    assert receive(plain, 1) == ["kept"]


@pytest.mark.long
def test_a_dead_node_does_not_pin_the_log(cluster):
    a, _, c = create_topics(cluster).nodes
    c.kill()
    publish(a, "causal", ["kept for the dead node"])
    for _ in range(80):
        publish(a, "fifo", ["x" * (1 << 20)] * 10)
    assert info(a, "causal")["retained-bytes"] == 0
    wait_for(lambda: sum(path.stat().st_size for path in a.directory.rglob("*")) < 500 << 20, "the log to shrink")
    a.kill()
    cluster.start()
    for order in ORDERS:
        with subscribe(c, f"{order}:new") as subscriber:
            publish(a, f"{order}:new", ["after"])
            assert receive(subscriber, 1) == ["after"]
