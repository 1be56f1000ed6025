"""Sentinel clients, the Sentinel port, and the settings for clients that judge a server by its role or mode."""

import os
import socket
import ssl
import subprocess
import time
from collections import defaultdict
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from statistics import median

import pytest
import redis
from harness import BINARY, ROOT, Connection, Error, keypact, wait_for
from ports import free_port

PASSWORD = "for the data"


def address(node):
    return [node.host.encode(), str(node.port).encode()]


def named_by(node):
    return node("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster")


def agreed_primary(nodes):
    """Waits until all of `nodes` name the same one of them."""

    def agreed():
        answers = [named_by(node) for node in nodes]
        return next((node for node in nodes if answers == [address(node)] * len(nodes)), None)

    return wait_for(agreed, "agreement on the primary")


def settled_primary(cluster):
    """A new cluster first moves the leadership of `default` to node 1."""
    wait_for(lambda: cluster.nodes[0]("KEYSPACE", "FAILOVER", "default", "TO", 1) == "OK")
    wait_for(lambda: agreed_primary(cluster.nodes) is cluster.nodes[0])
    return cluster.nodes[0]


def fields(reply):
    return {name.decode(): value.decode() for name, value in zip(reply[::2], reply[1::2], strict=True)}


def with_sentinel_ports(cluster, host="127.0.0.1"):
    for node in cluster.nodes:
        node.sentinel_port, node.password = free_port(), PASSWORD
        node.configure(sentinel=f"{host}:{node.sentinel_port}", password=PASSWORD)
    return cluster


def wait_for_switch(subscriber, old):
    """Reads events up to the one that replaces `old`, and returns the new address."""
    while True:
        name, *addresses = subscriber.read()[-1].split()
        if name == b"mymaster" and addresses[:2] == address(old):
            return addresses[2:]


@pytest.mark.parametrize("protocol", [2, 3])
def test_replies(shared_cluster, protocol):
    nodes = shared_cluster.nodes
    primary = settled_primary(shared_cluster)
    assert primary is shared_cluster.leader()
    others = sorted(node.port for node in nodes if node is not primary)
    seeds = [(node.host, node.port) for node in nodes]
    sentinel = redis.Sentinel(seeds, 2, sentinel_kwargs={"protocol": protocol}, protocol=protocol)
    assert sentinel.discover_master("mymaster") == (primary.host, primary.port)
    wait_for(lambda: sorted(port for _, port in sentinel.discover_slaves("mymaster")) == others)
    assert sentinel.master_for("mymaster").set("k", protocol)
    assert sentinel.slave_for("mymaster").get("k") == str(protocol).encode()

    node = nodes[0]
    listed = [fields(row) for row in node("SENTINEL", "SENTINELS", "mymaster")]
    assert [(row["port"], row["runid"].encode()) for row in listed] == [
        (str(other.port), other("SENTINEL", "MYID")) for other in nodes[1:]
    ]
    assert node("SENTINEL", "PRIMARIES") == [node("SENTINEL", "PRIMARY", "mymaster")]
    assert node("SENTINEL", "CKQUORUM", "mymaster").startswith("OK 3 usable Sentinels")
    assert node("SENTINEL", "RESET", "my*") == 1
    assert node("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "other") is None
    for subcommand in ["MASTER", "REPLICAS", "SENTINELS", "CKQUORUM", "FAILOVER"]:
        assert node("SENTINEL", subcommand, "other") == "ERR No such master with that name"
    assert [other("ROLE")[0] for other in nodes] == [b"master"] * 3
    # Ray takes a server with this section for a Sentinel, and would never settle on the primary.
    assert node("INFO", "SENTINEL") == b"" and b"# Sentinel" not in node("INFO", "everything")


@pytest.mark.long
def test_every_node_announces_a_failover_a_pause_a_stop_and_a_kill(make_cluster):
    # Two of the nodes hold no replica of `default`.
    cluster = make_cluster(5, default_keyspace="REPLICAS 3")
    settled_primary(cluster)
    faults = [
        (lambda node: node("SENTINEL", "FAILOVER", "mymaster"), lambda node: None),
        (lambda node: node.pause(), lambda node: node.resume()),
        (lambda node: node.stop(), lambda node: node.start().wait_ready()),
        (lambda node: node.kill(), lambda node: None),
    ]
    for fail, repair in faults:
        old = agreed_primary(cluster.nodes)
        others = [node for node in cluster.nodes if node is not old]
        with ExitStack() as stack:
            subscribers = [stack.enter_context(node.connect()) for node in others]
            for subscriber in subscribers:
                assert subscriber("SUBSCRIBE", "+switch-master")[2] == 1
            assert not isinstance(fail(old), Error)
            for subscriber in subscribers:
                assert wait_for_switch(subscriber, old) in map(address, others)
        new = agreed_primary(others)
        wait_for(lambda new=new: new("SET", "k", "v") == "OK")
        repair(old)
    flags = {row["port"]: row["flags"] for row in map(fields, new("SENTINEL", "REPLICAS", "mymaster"))}
    assert flags[str(old.port)] == "s_down,slave,disconnected"


def test_a_failed_node_is_not_named_and_a_lone_node_names_none(cluster):
    old = settled_primary(cluster)
    asked, other = [node for node in cluster.nodes if node is not old]
    with asked.connect() as subscriber:
        subscriber("PSUBSCRIBE", "[+]sdown")
        old.kill()
        while not subscriber.read()[3].startswith(b"master mymaster"):
            pass
    assert named_by(asked) in [address(asked), address(other)]

    def down_times(subcommand):
        rows = [fields(row) for row in asked("SENTINEL", subcommand, "mymaster")]
        assert all(("s-down-time" in row) == ("s_down" in row["flags"]) for row in rows)
        return {int(row["port"]): int(row.get("s-down-time", 0)) for row in rows}

    wait_for(lambda: down_times("REPLICAS")[old.port] > 0 and down_times("SENTINELS")[old.port] > 0)
    with asked.connect() as blocked:
        blocked.send("BLPOP", "empty", 0)
        other.kill()
        with pytest.raises(ConnectionError):
            while True:
                assert isinstance(blocked.read(), Error)
    wait_for(lambda: named_by(asked) is None)
    assert "s_down" in fields(asked("SENTINEL", "MASTER", "mymaster"))["flags"]
    assert asked("SENTINEL", "CKQUORUM", "mymaster").startswith("NOQUORUM")


@pytest.mark.long
def test_clients_leave_a_primary_that_is_cut_off(network, make_cluster):
    cluster = make_cluster(network=network, start=False, password=PASSWORD)
    for node in cluster.nodes:
        node.password = PASSWORD
    old = settled_primary(cluster.start())
    seeds = [(node.host, node.port) for node in cluster.nodes]
    # Without a timeout, redis-py keeps a connection for as long as the server does.
    client = redis.Sentinel(seeds, sentinel_kwargs={"password": PASSWORD}).master_for("mymaster", password=PASSWORD)
    assert client.set("k", 1)
    network.partition([old], [node for node in cluster.nodes if node is not old])
    began = time.time()
    wait_for(lambda: client.set("k", 2))
    print(f"paused for {time.time() - began:.2f} s")


@pytest.mark.long
def test_upgraded_nodes_answer_beside_the_last_release(make_cluster):
    cluster = make_cluster(binary=os.environ["KEYPACT_RELEASE_9c97376"])
    old, *upgraded = cluster.nodes
    for node in upgraded:
        node.stop()
        node.binary = BINARY
        node.start().wait_ready()
    old.lead()
    sentinel = redis.Sentinel([(node.host, node.port) for node in upgraded])
    wait_for(lambda: sentinel.discover_master("mymaster") == (old.host, old.port))
    client = sentinel.master_for("mymaster")
    assert client.set("k", 1)
    old.kill()
    agreed_primary(upgraded)
    wait_for(lambda: client.set("k", 2))


def test_applications_that_subscribe_to_everything_get_no_events(make_cluster):
    cluster = with_sentinel_ports(make_cluster(start=False)).start()
    node = cluster.nodes[0]
    wait_for(lambda: node("KEYSPACE", "FAILOVER", "default", "TO", 1) == "OK")
    with node.connect() as application, node.connect() as watcher:
        assert application("PSUBSCRIBE", "*")[2] == watcher("SUBSCRIBE", "+switch-master")[2] == 1
        with Connection(node.host, node.sentinel_port) as discovery:
            wait_for(lambda: named_by(discovery) == address(node))
        wait_for(lambda: node("KEYSPACE", "FAILOVER", "default", "TO", 2) == "OK")
        wait_for_switch(watcher, node)
        node("PUBLISH", "news", "first")
        assert application.read()[2:] == [b"news", b"first"]

        # Where Sentinel clients use the client port, the subscriber may be one of them.
        wait_for(lambda: named_by(node) == address(cluster.node(2)))
        wait_for(lambda: node("KEYSPACE", "FAILOVER", "default", "TO", 3) == "OK")
        wait_for_switch(application, cluster.node(2))


def test_announced_addresses_replace_the_advertised_ones(make_cluster):
    cluster = with_sentinel_ports(make_cluster(start=False, replica_roles=True))
    for node in cluster.nodes:
        node.configure(sentinel_announce_resp=f"n{node.id}.invalid:{node.id}")
    first, second, third = cluster.nodes
    third.configure(sentinel_announce="[2001:db8::3]:33")
    cluster.start()
    wait_for(lambda: first("KEYSPACE", "FAILOVER", "default", "TO", 1) == "OK")
    wait_for(lambda: [named_by(node) for node in cluster.nodes] == [[b"n1.invalid", b"1"]] * 3)
    assert second("ROLE")[:3] == [b"slave", b"n1.invalid", 1]
    with Connection(first.host, first.sentinel_port) as client:

        def listed(subcommand):
            return [f"{row['ip']} {row['port']}" for row in map(fields, client("SENTINEL", subcommand, "mymaster"))]

        wait_for(lambda: listed("REPLICAS") == ["n2.invalid 2", "n3.invalid 3"])
        assert listed("SENTINELS") == [f"n2.invalid {second.sentinel_port}", "2001:db8::3 33"]
        client("SUBSCRIBE", "+switch-master")
        wait_for(lambda: first("KEYSPACE", "FAILOVER", "default", "TO", 2) == "OK")
        assert client.read()[2] == b"mymaster n1.invalid 1 n2.invalid 2"


def test_a_user_may_be_limited_to_discovery(shared_cluster):
    node = shared_cluster.nodes[0]
    rules = "on >pw &+switch-master +subscribe +sentinel|masters"
    assert node("ACL", "SETUSER", "discovery", *rules.split()) == "OK"
    login = {"username": "discovery", "password": "pw"}
    sentinel = redis.Sentinel([(node.host, node.port)], sentinel_kwargs=login)
    assert wait_for(lambda: sentinel.master_for("mymaster").set("k", 1))
    with node.connect() as client:
        assert client("AUTH", *login.values()) == "OK"
        assert client("SENTINEL", "FAILOVER", "mymaster").startswith("NOPERM")
        assert client("GET", "k").startswith("NOPERM")
        assert client("SUBSCRIBE", "+switch-master")[2] == 1


@pytest.mark.long
@pytest.mark.parametrize("replication", ["chain", "leader-follower", "gossip"])
def test_other_kinds_of_replication(make_cluster, replication):
    cluster = make_cluster(default_keyspace=f"REPLICATION {replication} PARTITIONS 2")
    old = agreed_primary(cluster.nodes)
    old.kill()
    new = agreed_primary([node for node in cluster.nodes if node is not old])
    wait_for(lambda: new("SET", "k", "v") == "OK")
    assert agreed_primary(cluster.start().nodes) is new


@pytest.mark.long
def test_a_node_that_returns_does_not_take_the_clients_back(make_cluster):
    cluster = make_cluster(default_keyspace="PARTITIONS 4")
    old = cluster.nodes[0]

    def led_partitions():
        return [index for index, row in enumerate(old("CLUSTER", "SLOTS")) if row[2][1] == old.port]

    wait_for(lambda: led_partitions() == [0, 3])
    assert agreed_primary(cluster.nodes) is old
    old.stop()
    new = agreed_primary(cluster.nodes[1:])
    cluster.start()
    wait_for(lambda: 3 in led_partitions(), "the return of the other leadership", timeout=60)
    assert agreed_primary(cluster.nodes) is new


def test_the_sentinel_port_serves_only_discovery(make_cluster):
    cluster = with_sentinel_ports(make_cluster(start=False, sentinel_names=["mymaster", "cache"])).start()
    primary = settled_primary(cluster)
    node = next(node for node in cluster.nodes if node is not primary)
    sentinel = redis.Sentinel([(node.host, node.sentinel_port)], password=PASSWORD)
    assert sentinel.master_for("cache").set("secret", 1)
    with Connection(node.host, node.port) as anonymous:
        assert anonymous("SENTINEL", "MASTERS").startswith("NOAUTH")

    with Connection(node.host, node.sentinel_port) as client:
        ports = [str(other.sentinel_port) for other in cluster.nodes if other is not node]
        wait_for(lambda: [fields(row)["port"] for row in client("SENTINEL", "SENTINELS", "cache")] == ports)
        assert client("ROLE") == [b"sentinel", [b"mymaster", b"cache"]]
        info = client("INFO", "everything").decode()
        assert "redis_mode:sentinel" in info and "master1:name=cache,status=ok" in info
        assert [line for line in info.splitlines() if line.startswith("#")] == ["# Server", "# Sentinel"]
        refused = "GET secret,PUBLISH a b,CLIENT LIST,CONFIG GET *,KEYPACT NODE TOKEN,RESET,MULTI,MONITOR,SSUBSCRIBE a"
        for command in refused.split(","):
            assert client(*command.split()).startswith("ERR unknown command"), command
        assert "only discovery" in client("SENTINEL", "FAILOVER", "cache")
        assert "at most" in client("SUBSCRIBE", "x" * 300)
        assert client("CLIENT", "TRACKING", "ON", "BCAST", *[word for n in range(50) for word in ("PREFIX", n)]) == "OK"
        assert "at most" in client("SUBSCRIBE", *range(129))
        with Connection(node.host, node.sentinel_port) as subscriber:
            subscriber.send("SUBSCRIBE", *range(128))
            assert [subscriber.read()[2] for _ in range(128)] == list(range(1, 129))
        with Connection(node.host, node.sentinel_port) as excessive:
            excessive.socket.sendall(b"*1025\r\n")
            assert "invalid multibulk length" in excessive.read()
        # A change of users does not turn the connection into one of theirs.
        assert node("ACL", "SETUSER", "default", ">another") == "OK"

        assert client("PSUBSCRIBE", "*") == [b"psubscribe", b"*", 1]
        assert node("PUBLISH", "+switch-master", "forged") == 0
        assert node("SENTINEL", "FAILOVER", "cache") == "OK"
        events = []
        while not events or not events[-1].startswith(b"cache "):
            events.append(client.read()[3])
        assert b"forged" not in events and events[-1].split()[1:3] == address(primary)


def test_the_sentinel_port_has_its_own_password_and_uses_tls(make_cluster):
    cluster = make_cluster(1, start=False, init=["--tls"], sentinel_password="for discovery")
    node = with_sentinel_ports(cluster).nodes[0].start()
    ca = node.directory / "tls/ca.crt"

    def discover(password):
        options = {"ssl": True, "ssl_ca_certs": ca, "password": password}
        return redis.Sentinel([(node.host, node.sentinel_port)], sentinel_kwargs=options).discover_master("mymaster")

    assert wait_for(lambda: discover("for discovery")) == (node.host, node.port)
    for wrong in [None, PASSWORD]:
        with pytest.raises(redis.ConnectionError, match="AuthenticationError"):
            discover(wrong)
    with Connection(node.host, node.sentinel_port) as plain:
        assert "requires TLS" in plain("PING")
    context = ssl.create_default_context(cafile=ca)
    with context.wrap_socket(socket.create_connection((node.host, node.port)), server_hostname=node.host) as data:
        data.sendall(b'AUTH "for discovery"\r\n')
        assert data.recv(100).startswith(b"-WRONGPASS")


def test_invalid_settings_are_refused(make_cluster):
    node = make_cluster(1, start=False).nodes[0]
    for flags, reason in [
        (["--sentinel-names", "my master"], "sentinel_names"),
        (["--sentinel-names", "a,a"], "sentinel_names"),
        (["--sentinel-password", "unused"], "sentinel_password"),
        (["--sentinel-announce", "a.invalid:1"], "sentinel_announce"),
        (["--sentinel", f"{node.host}:{node.port}"], "Sentinel clients"),
        (["--standalone", "--local-scans"], "local_scans"),
    ]:
        done = keypact("serve", "--config", node.config, *flags, check=False)
        assert done.returncode == 2 and reason in done.stderr, done.stderr


def test_standalone_with_replica_roles(make_cluster):
    cluster = make_cluster(standalone=True, replica_roles=True)
    settled_primary(cluster)
    for _ in range(2):
        primary = agreed_primary(cluster.nodes)
        for node in cluster.nodes:
            assert node("CLUSTER", "SLOTS") == "ERR This instance has cluster support disabled"
            assert node("MSET", "a", 1, "b", 2) == "OK"
            info, role, hello = node.client().info("replication"), node("ROLE"), node("HELLO")
            if node is primary:
                assert (info["role"], role[0], hello[11]) == ("master", b"master", b"master")
                assert info["connected_slaves"] == len(role[2]) == 2
            else:
                assert (info["role"], info["master_port"], hello[11]) == ("slave", primary.port, b"replica")
                assert role[:4] == [b"slave", primary.host.encode(), primary.port, b"connected"]
        connections = {node: node.connect() for node in cluster.nodes}
        assert [connection("PING") for connection in connections.values()] == ["PONG"] * 3
        assert primary("SENTINEL", "FAILOVER", "mymaster") == "OK"
        wait_for(lambda old=primary: agreed_primary(cluster.nodes) is not old)
        # Clients learn a new role by connecting again.
        for node in [primary, agreed_primary(cluster.nodes)]:
            with pytest.raises(ConnectionError):
                connections[node].read()
        for connection in connections.values():
            connection.close()


@contextmanager
def writers(cluster, names):
    """Runs the writers of tests/apps. Yields a function that waits until all write again, and returns their longest pauses."""
    ports = ",".join(str(node.sentinel_port) for node in cluster.nodes)
    env = os.environ | {"SENTINEL_PORTS": ports, "PASSWORD": PASSWORD, "APP_SECONDS": "600"}
    seed = str(settled_primary(cluster).port)
    processes = [subprocess.Popen([ROOT / "tests/apps/run", seed, name], env=env) for name in names]

    def resumed(what, observer, since, timeout=30):
        def times(name):
            reply = observer("LRANGE", name, 0, -1)
            return [] if isinstance(reply, Error) else sorted(filter(None, map(float, reply)))

        now, pauses = time.time(), {}
        for name in names:
            wait_for(lambda name=name: sum(at > now for at in times(name)) > 20, f"{name} after {what}", timeout)
            pauses[name] = max(later - at for at, later in pairwise(times(name)) if later > since)
            print(f"{what}: {name} paused for {pauses[name]:.2f} s")
        return pauses

    try:
        resumed("the start", cluster.nodes[0], time.time(), timeout=900)
        yield resumed
        wait_for(lambda: next(node for node in cluster.nodes if node.running)("SET", "stop", 1) == "OK")
        assert [process.wait(30) for process in processes] == [0] * len(names)
    finally:
        for process in processes:
            process.terminate()
            process.wait()


def pauses_of_clients(cluster, fault):
    """For each client library, its longest pause in seconds after each of as many faults as there are nodes."""
    # node-redis has no timeout for a server that hangs.
    names = ["redis-py", "ioredis", "ruby"] + ["node-redis"] * (fault != "pause")
    pauses = defaultdict(list)
    with writers(cluster, [f"sentinel-{name}" for name in names]) as resumed:
        for turn in range(len(cluster.nodes)):
            node = cluster.nodes[turn] if fault == "rolling restart" else agreed_primary(cluster.nodes)
            began = time.time()
            {"kill": node.kill, "pause": node.pause, "rolling restart": node.stop}[fault]()
            observer = next(other for other in cluster.nodes if other is not node)
            for name, pause in resumed(f"{fault} of {node}", observer, began).items():
                pauses[name].append(pause)
            node.resume() if fault == "pause" else node.start()
            node.wait_ready()
    return pauses


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("fault", ["kill", "pause", "rolling restart"])
def test_sentinel_clients_resume_writing(make_cluster, fault):
    pauses = pauses_of_clients(with_sentinel_ports(make_cluster(start=False)).start(), fault)
    assert all(median(seconds) < 2 for seconds in pauses.values()), pauses


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_the_cluster_client_of_node_redis_outlives_its_only_seed(make_cluster):
    cluster = with_sentinel_ports(make_cluster(start=False)).start()
    with writers(cluster, ["cluster-node-redis"]) as resumed:
        seed, began = agreed_primary(cluster.nodes), time.time()
        seed.kill()
        resumed("kill", next(node for node in cluster.nodes if node.running), began)
