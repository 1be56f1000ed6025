"""Every data type through real nodes: forwarded replies, both protocol versions, and a restart of the whole cluster."""

import pytest
from harness import Error, encode, wait_for

MANY = " ".join(f"{n} m{n}" for n in range(700))
WRITES = [
    f"HSET hash {MANY}",
    f"RPUSH list {MANY}",
    f"ZADD zset {MANY}",
    f"SADD set {MANY}",
    "SPOP set 500",
    "XADD stream * f v",
    "XGROUP CREATE stream workers 0",
    "XREADGROUP GROUP workers one STREAMS stream >",
    "SETBIT bits 1000000 1",
    f"PFADD sketch {MANY}",
    "GEOADD places 2.35 48.86 paris 4.9 52.37 amsterdam",
    "GEOSEARCHSTORE near places FROMMEMBER paris BYRADIUS 500 km STOREDIST",
]
READS = [
    "HGETALL hash",
    "LRANGE list 0 -1",
    "ZRANGE zset 0 -1 WITHSCORES",
    "SMEMBERS set",
    "XINFO STREAM stream FULL",
    "GET bits",
    "GET sketch",
    "GEOPOS places paris",
    "ZRANGE near 0 -1 WITHSCORES",
]


def contents(node):
    with node.connect() as connection:
        connection("SELECT", 1)
        return [connection(*line.split()) for line in READS]


@pytest.mark.parametrize("replication", ["raft", "chain", "leader-follower"])
def test_every_type_survives_killing_all_nodes(cluster, replication):
    first = cluster.nodes[0]
    assert not isinstance(first("KEYSPACE", "CREATE", "app", "REPLICATION", replication, "DATABASE", 1), Error)
    with first.connect() as connection:
        connection("SELECT", 1)
        for line in WRITES:
            assert not isinstance(connection(*line.split()), Error), line[:30]
    before = contents(first)
    assert all(reply and not isinstance(reply, Error) for reply in before)
    assert [len(reply) for reply in before[:4]] == [1400, 1400, 1400, 900]
    for node in cluster.nodes:
        node.kill()
    cluster.start()
    for node in cluster.nodes:
        wait_for(lambda node=node: contents(node) == before, "the same contents")


@pytest.mark.parametrize(
    ("protocol", "expected"),
    [
        (2, b"*2\r\n$1\r\na\r\n$3\r\n0.1\r\n*1\r\n*-1\r\n*-1\r\n"),
        (3, b"*1\r\n*2\r\n$1\r\na\r\n,0.1\r\n*1\r\n_\r\n_\r\n"),
    ],
    ids=["resp2", "resp3"],
)
def test_every_node_gives_the_reply_shape_of_the_protocol(shared_cluster, protocol, expected):
    lines = [f"HELLO {protocol}", "ZADD z 0.1 a", "PING", "ZRANGE z 0 -1 WITHSCORES", "GEOPOS z b", "LPOP l 1", "QUIT"]
    for node in shared_cluster.nodes:
        with node.connect() as connection:
            connection.socket.sendall(b"".join(encode(*line.split()) for line in lines))
            assert connection.input.read().split(b"+PONG\r\n")[1] == expected + b"+OK\r\n"
