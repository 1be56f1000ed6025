"""The address decides which keys `SCAN`, `KEYS`, `DBSIZE` and `INFO keyspace` cover. Each host has a network namespace."""

import socket
import subprocess
import sys

import pytest
import redis
from harness import Connection, Error, keypact, wait_for
from test_gateways import gateway_of

PORT = 7001
OWN_PORT = 7301
KEYS = sorted(f"{prefix}{n}".encode() for prefix in ("key-", "cart:") for n in range(60))


@pytest.fixture
def make_hosts(network, make_cluster):
    def make(size, *init, **options):
        return make_cluster(size, network=network, port=PORT, init=init, **options)

    return make


def connect(node, address):
    connection = Connection(*address)
    if node.password:
        assert connection("AUTH", node.password) == "OK"
    return connection


def fill(node):
    for key in KEYS:
        wait_for(lambda key=key: node("SET", key, 1) == "OK", "a write")


def scan(connection):
    cursor, keys = 0, []
    while cursor != b"0":
        reply = connection("SCAN", cursor, "COUNT", 25)
        if isinstance(reply, Error):
            raise redis.ResponseError(reply)
        cursor = reply[0]
        keys += reply[1]
    return keys


def primaries(node):
    return sorted({(row[2][0].decode(), row[2][1]) for row in node("CLUSTER", "SLOTS")})


def own_ports(node, count):
    """The primaries, once they are that many and all are named by their own ports."""

    def divided():
        found = primaries(node)
        return len(found) == count and all(port != PORT for _, port in found) and found

    return wait_for(divided, f"{count} primaries at their own ports", 60)


def listed(node, addresses):
    keys = []
    for address in addresses:
        with connect(node, address) as connection:
            keys += scan(connection)
    return sorted(keys)


def assert_divided(node, addresses, is_aligned=True):
    """Unless the shares are aligned with the partitions, `RANDOMKEY` may pick a key of another share."""
    assert listed(node, addresses) == KEYS
    for address in addresses:
        with connect(node, address) as connection:
            size = connection("DBSIZE")
            keys = sorted(scan(connection))
            assert (size, sorted(connection("KEYS", "*"))) == (len(keys), keys)
            picked = {connection("RANDOMKEY") for _ in range(20)}
            assert picked & set(keys) and picked <= set(keys if is_aligned else KEYS)
            assert b"cluster_enabled:1" in connection("INFO") and 0 in databases(connection)


def databases(connection):
    """The keys and the expiring keys of each database in `INFO keyspace`."""
    rows = [line.split(":") for line in connection("INFO", "keyspace").decode().split()[2:]]
    return {int(name[2:]): tuple(int(it.split("=")[1]) for it in fields.split(",")[:2]) for name, fields in rows}


def test_a_cluster_client_lists_each_key_once_whatever_becomes_of_the_partitions(make_hosts):
    nodes = make_hosts(3, "--partitions", 3, "--own-ports").nodes
    first = nodes[0]
    fill(first)
    addresses = own_ports(first, 3)
    assert_divided(first, addresses)
    with redis.RedisCluster(first.host, PORT, password=first.password) as client:
        assert sorted(client.scan_iter()) == sorted(client.keys(target_nodes=client.PRIMARIES)) == KEYS
        assert client.dbsize(target_nodes=client.PRIMARIES) == len(KEYS)
    for node in nodes:
        assert listed(node, [(node.host, PORT)]) == KEYS and node("DBSIZE") == len(KEYS)

    before = listed(first, addresses[:1])
    first.cli("keyspace", "alter", "default", "--partitions", 4)
    wait_for(lambda: first("KEYSPACE", "CREATE", "cart", "ADOPT") == "OK", "the second change")
    wait_for(lambda: first("KEYSPACE", "MOVES") == [], "the end of the changes")
    assert sorted(before + listed(first, addresses[1:])) == KEYS, "keys keep their share between two primaries"
    assert_divided(first, own_ports(first, 3), is_aligned=False)


def test_maps_from_before_and_during_an_outage_stay_complete(make_hosts):
    cluster = make_hosts(3, "--partitions", 3, "--own-ports")
    first, _, last = cluster.nodes
    fill(first)
    before = own_ports(first, 3)
    last.kill()
    during = wait_for(lambda: (found := primaries(first)) and len(found) == 2 and found, "the failover")
    assert set(wait_for(lambda: listed(first, during))) == set(KEYS)
    cluster.start()
    assert own_ports(first, 3) == before
    assert set(listed(first, during)) == set(KEYS)
    assert_divided(first, before)


@pytest.mark.long
def test_a_drained_node_keeps_its_share_and_a_removed_one_leaves_it_to_another(make_hosts):
    *others, last = make_hosts(4, "--partitions", 4, "--own-ports").nodes
    first = others[0]
    fill(first)
    before = own_ports(first, 4)
    first.cli("node", "drain", last.id)
    wait_for(lambda: [row[0] == row[1] for row in first("CLUSTER", "SLOTS")].count(True) == 1, "a single slot")
    assert own_ports(first, 4) == before
    assert_divided(first, before)
    first.cli("node", "remove", last.id)
    assert_divided(first, own_ports(first, 3))


def test_keypacts_tools_see_all_keys_at_an_own_port(make_hosts, make_cluster):
    first = make_hosts(3, "--partitions", 3, "--own-ports").nodes[0]
    fill(first)
    host, port = own_ports(first, 3)[0]
    target = make_cluster(1).nodes[0]
    target.cli("import", f"redis://:{first.password}@{host}:{port}")
    assert sorted(target("KEYS", "*")) == KEYS


@pytest.mark.long
def test_cores_divide_the_keys_and_the_shared_port_has_all(make_hosts):
    host = make_hosts(1, "--partitions", 4, "--cores", 2).nodes[0]
    fill(host)
    assert_divided(host, own_ports(host, 2))
    for _ in range(10):
        with host.connect() as connection:
            assert (sorted(scan(connection)), databases(connection)) == (KEYS, {0: (len(KEYS), 0)})


@pytest.mark.long
def test_hosts_open_the_port_only_when_asked_and_do_without_one_that_is_taken(make_hosts, network):
    cluster = make_hosts(3, "--partitions", 3)
    first, second, last = cluster.nodes
    fill(first)
    wait_for(lambda: primaries(first) == sorted((node.host, PORT) for node in cluster.nodes), "three primaries")
    with pytest.raises(ConnectionRefusedError):
        Connection(first.host, OWN_PORT)

    hold = f"import socket; s = socket.create_server(('', {OWN_PORT})); print(flush=True); input()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    with subprocess.Popen([*network.enter(last.id), sys.executable, "-c", hold], **pipes) as holder:
        assert holder.stdout.readline()
        first.stop()
        first.configure(own_ports=True)
        cluster.start()
        wait_for(lambda: "listening for cluster clients" in second.log(), "the second node to follow")
        wait_for(lambda: "no own port" in last.log(), "the warning")
        assert (last.host, OWN_PORT) not in primaries(first)
        assert set(wait_for(lambda: listed(first, primaries(first)))) == set(KEYS)
    last.stop()
    cluster.start()
    assert_divided(first, own_ports(first, 3))


@pytest.mark.parametrize(
    ("host", "partitions", "is_on"), [("127.0.0.1", 3, True), ("127.0.0.1", 1, False), ("192.0.2.1", 3, False)]
)
def test_init_turns_own_ports_on_only_where_no_firewall_can_hide_them(tmp_path, host, partitions, is_on):
    nodes = ",".join(f"{host}:{PORT + n}" for n in range(3))
    keypact("init", "--nodes", nodes, "--partitions", partitions, "--out", tmp_path / "cluster")
    assert ("own_ports = true" in (tmp_path / "cluster/node-1/keypact.toml").read_text().splitlines()) == is_on


def test_info_counts_all_keys_at_a_gateway_and_at_nodes_without_a_replica(cluster, tmp_path):
    writer = cluster.nodes[0]
    assert writer("KEYSPACE", "CREATE", "single", "DATABASE", 3, "REPLICAS", 1, "PARTITIONS", 2) == "OK"
    with gateway_of(cluster, tmp_path / "gateway") as gateway, writer.connect() as writing:
        gateway.wait_ready()
        readers = [gateway, *cluster.nodes]
        wait_for(lambda: all(databases(node) == {} for node in readers), "empty databases")
        assert writing("SELECT", 3) == "OK"
        for count, node in enumerate(readers, 1):
            assert writing("SET", count, 1, "EX", 1000) == "OK"
            assert databases(node) == {3: (count, count)}
        with gateway.connect() as connection:
            replies = [connection(*line.split()) for line in ("MULTI", "SET k 1", "INFO", "EXEC")]
            assert b"db0:keys=1," in replies[-1][1] and b"db3:keys=4," in replies[-1][1]
        with socket.create_connection((gateway.host, gateway.port)) as half_closed:
            half_closed.sendall(b"INFO\r\n")
            half_closed.shutdown(socket.SHUT_WR)
            assert b"db3:keys=4," in half_closed.makefile("rb").read()


def test_info_shows_a_database_whose_only_replica_is_down(cluster):
    assert cluster.nodes[0]("KEYSPACE", "CREATE", "single", "DATABASE", 3, "REPLICAS", 1) == "OK"
    with cluster.nodes[0].connect() as connection:
        assert [connection("SELECT", 3), connection("SET", "k", 1)] == ["OK", "OK"]
    holder = next(node for node in cluster.nodes if "single" in [group["name"] for group in node.status()["groups"]])
    holder.kill()
    for node in cluster.nodes:
        if node is not holder:
            assert databases(node)[3][0] > 0
    holder.start()
    assert wait_for(lambda: holder("PING") == "PONG" and [databases(holder)])[0][3][0] > 0
