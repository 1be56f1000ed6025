"""`CLIENT TRACKING`: the same messages as Valkey's and Redis's, and no stale cache when the cluster changes."""

from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import redis
from conftest import cluster_factory
from elections import CALM
from harness import Connection, Error, encode, wait_for
from redis.cache import CacheConfig
from reference_servers import REDIS_8, VALKEY, reference_server

EVERYTHING = None


class Push(list):
    pass


class Client(Connection):
    """A RESP3 connection that collects the pushes between its replies."""

    def __init__(self, address, *tracking, protocol=3):
        super().__init__(*address)
        self.pushes = []
        self("HELLO", protocol)
        assert not tracking or self("CLIENT", "TRACKING", *tracking) == "OK"

    def read_any(self):
        kind = self.input.peek(1)[:1]
        if not kind or kind not in b">~%*_=":
            return super().read()
        line = self.input.readline()
        count = -1 if kind == b"_" else int(line[1:])
        if count < 0:
            return None
        if kind == b"=":
            return self.input.read(count + 2)[4:-2]
        items = [self.read_any() for _ in range(count * (2 if kind == b"%" else 1))]
        return Push(items) if kind == b">" else items

    def read(self):
        while isinstance(value := self.read_any(), Push):
            self.pushes.append(value)
        return value

    def invalidated(self):
        """The keys that were invalidated since the last call."""
        self("PING")
        pushes, self.pushes = self.pushes, []
        return [key and key.decode() for _, keys in pushes for key in keys or [EVERYTHING]]

    def cache(self, key):
        """Reads a key until the reply may be cached."""

        def is_cached():
            self.invalidated()
            return not isinstance(self("GET", key), Error) and not self.invalidated()

        wait_for(is_cached, f"{key} to be cached")

    def wait_for_invalidation(self, key):
        wait_for(lambda: {key, EVERYTHING} & set(self.invalidated()), f"the invalidation of {key}")


@pytest.fixture
def connect():
    with ExitStack() as cleanup:
        yield lambda node, *args, **options: cleanup.enter_context(Client((node.host, node.port), *args, **options))


@pytest.fixture(scope="module")
def calm_cluster(tmp_path_factory):
    with cluster_factory(tmp_path_factory) as make:
        yield make(**CALM)


@pytest.fixture(scope="module")
def controls(tmp_path_factory):
    with ExitStack() as cleanup:
        addresses = {}
        for program in (VALKEY, REDIS_8):
            connection = cleanup.enter_context(reference_server(program, tmp_path_factory.mktemp(program)))
            host, port = connection.socket.getpeername()
            addresses[program] = SimpleNamespace(host=host, port=port)
        yield addresses


# `a` tracks, `b` writes and `s` is subscribed with RESP2. `$s` is a connection's id.
SCRIPTS = {
    "default": """a CLIENT TRACKING ON; a GET k; a HGETALL h; a MGET m n; b SET k 1; b SET k 2; b HSET h f v; b SET other 1;
        b MSET m 1 n 2; a GET k; a INCR k; a GETSET k 1; b DEL k; a EXISTS k; b DEL k; a CLIENT TRACKING OFF; b SET k 1""",
    "flush": "a CLIENT TRACKING ON; a GET k; b FLUSHALL; b SET k 1; a GET k; b FLUSHDB; b FLUSHDB",
    "bcast": """a CLIENT TRACKING ON BCAST PREFIX a: PREFIX b:; b MSET a:1 1 a:2 2 c:1 3; b INCR b:1; a INCR b:1;
        a CLIENT TRACKING ON BCAST PREFIX c:; b DEL c:1; a CLIENT TRACKINGINFO; a CLIENT TRACKING OFF;
        a CLIENT TRACKING ON BCAST; b SET any 1; a CLIENT TRACKINGINFO""",
    "noloop": """a CLIENT TRACKING ON NOLOOP; a MGET k l m; a SET k 1; b SET l 1; a EVAL redis.call('set','m',1) 1 m;
        a CLIENT TRACKING OFF; a CLIENT TRACKING ON BCAST NOLOOP; a SET k 2; b SET l 2; a MULTI; a INCR k; a EXEC""",
    "optin": """a CLIENT TRACKING ON OPTIN; a GET k; a CLIENT CACHING YES; a CLIENT TRACKINGINFO; a GET l; a GET m;
        b MSET k 1 l 1 m 1; a CLIENT CACHING YES; a MULTI; a GET k; a GET l; a EXEC; a GET m; b SET k 2; b SET l 2;
        b SET m 2; a MULTI; a GET k; a CLIENT CACHING YES; a GET l; a EXEC; a GET m; b MSET k 3 l 3 m 3""",
    "optout": "a CLIENT TRACKING ON OPTOUT; a GET k; a CLIENT CACHING NO; a GET l; a GET m; b SET k 1; b SET l 1; b SET m 1",
    "scripts": """a CLIENT TRACKING ON; a EVAL redis.call('get','undeclared') 1 declared; b SET declared 1;
        b SET undeclared 1; a EVAL redis.call('incr','k') 1 k; b INCR k; a EVAL_RO redis.call('get',KEYS[1]) 1 k;
        b EVAL redis.call('incr','k') 1 k""",
    "transactions": """a CLIENT TRACKING ON; a MULTI; a GET k; a INCR l; a EXEC; b SET l 5; b MULTI; b SET k 1; b EXEC;
        a MULTI; a GET k; a DISCARD; b SET k 2; a LLEN q; b RPUSH q 1; a LLEN q; b BLPOP q 1; a XREAD STREAMS x 0;
        b XADD x 1 f v; a GET k; b RENAME k m; a GET n; b COPY m n;
        a MULTI; a EVAL redis.call('get','undeclared') 1 k; a EXEC; b SET k 3; b SET undeclared 1""",
    "fields": """a CLIENT TRACKING ON; b HSET h f 1 g 2 i 3; a HTTL h FIELDS 1 f; b HEXPIRE h 1000 FIELDS 1 f; a HGET h f;
        b HPERSIST h FIELDS 1 f; a HLEN h; b HGETEX h FIELDS 1 f; b HGETEX h EX 1000 FIELDS 1 f; a HEXISTS h g;
        b HGETDEL h FIELDS 1 g; a HPEXPIRETIME h FIELDS 1 i; b HSETEX h EX 1000 FIELDS 1 g 1; a HSTRLEN h i;
        b HEXPIRE h 0 FIELDS 1 i; a HGETEX h FIELDS 1 f; b DEL h""",
    "conditions": """a CLIENT TRACKING ON; b SET k 1; a GET k; b SET k 2 IFEQ 0; b SET k 2 IFEQ 1; a GET k; b DELIFEQ k 1;
        b DELIFEQ k 2; a MGET k l; b MSETEX 2 k 1 l 1 XX EX 1000; b MSETEX 2 k 1 l 1 EX 1000""",
    "redis 8": """a CLIENT TRACKING ON; b SET k 1; a DIGEST k; b DELEX k IFEQ 2; b INCREX k; a GET k; b DELEX k IFEQ 2;
        b XADD x 1 f v; a XLEN x; b XDELEX x IDS 1 1; b SET l a; a GET k; b BITOP ONE k l m""",
    "redirect": """a HELLO 2; a CLIENT TRACKING ON REDIRECT $s; a GET k; b SET k 1; b FLUSHALL; a CLIENT TRACKING OFF;
        a CLIENT TRACKING ON REDIRECT $b BCAST; a SET k 2; a CLIENT TRACKING OFF; a CLIENT TRACKING ON; a GET k; b DEL k""",
    "broken redirect": """a CLIENT TRACKING ON REDIRECT $s; a CLIENT GETREDIR; a GET k; b CLIENT KILL ID $s; b SET k 1;
        a CLIENT TRACKINGINFO; a CLIENT TRACKING ON; a CLIENT TRACKINGINFO""",
    "reset": "a CLIENT TRACKING ON; a GET k; a RESET; a HELLO 3; a CLIENT GETREDIR; a CLIENT TRACKINGINFO; b SET k 1",
    "errors": """a CLIENT CACHING YES; a CLIENT TRACKING MAYBE; a CLIENT TRACKING ON PREFIX; a CLIENT TRACKING ON PREFIX a;
        a CLIENT TRACKING ON REDIRECT x; a CLIENT TRACKING ON REDIRECT 999999; a CLIENT TRACKING ON OPTIN OPTOUT;
        a CLIENT TRACKING ON REDIRECT $s REDIRECT $b; a CLIENT TRACKING ON BCAST OPTIN;
        a CLIENT TRACKING ON BCAST PREFIX ab PREFIX x PREFIX a; a CLIENT TRACKING ON OPTIN; a CLIENT CACHING NO;
        a CLIENT CACHING MAYBE; a CLIENT TRACKING ON OPTOUT; a CLIENT TRACKING ON BCAST; a CLIENT TRACKING OFF;
        a CLIENT TRACKING ON BCAST PREFIX ab; a CLIENT CACHING YES; a CLIENT TRACKING ON BCAST PREFIX abc;
        a CLIENT TRACKING ON""",
}


def transcript(script, server, connect):
    """Each command with its reply, and with the pushes that have arrived when a later PING is answered."""
    clients = {"a": connect(server), "b": connect(server), "s": connect(server, protocol=2)}
    ids = {f"${name}": client("CLIENT", "ID") for name, client in clients.items()}
    names = {number: name for name, number in ids.items()}
    clients["b"]("FLUSHALL")
    clients["s"]("SUBSCRIBE", "__redis__:invalidate")

    def anonymous(value):
        return [anonymous(item) for item in value] if isinstance(value, list) else names.get(value, value)

    def received(client):
        messages = [client("PING")]
        while messages[-1][0] == b"message":
            messages.append(client.read())
        pushes, client.pushes = client.pushes, []
        return anonymous(pushes + messages[:-1])

    lines = []
    for line in script.split(";"):
        name, *words = line.split()
        reply = clients[name](*[ids.get(word, word) for word in words])
        reply = anonymous(reply) if words[-1] in ("GETREDIR", "TRACKINGINFO") else reply
        lines.append((line.strip(), None if words[0] == "HELLO" else reply))
        if "KILL" in words:
            del clients["s"]
        # A PING would be queued, or use up CLIENT CACHING.
        if reply != "QUEUED" and words[0] != "MULTI" and not {"CACHING", "TRACKINGINFO"} & set(words):
            lines.append({name: received(client) for name, client in clients.items()})
    clients["a"]("RESET")
    return lines


@pytest.mark.parametrize("name", SCRIPTS)
def test_replies_and_messages_are_the_controls(calm_cluster, controls, connect, name):
    expected = transcript(SCRIPTS[name], controls[REDIS_8 if name == "redis 8" else VALKEY], connect)
    for node in (calm_cluster.leader(), calm_cluster.followers()[0]):
        connect(node, "ON").cache("warm")
        assert transcript(SCRIPTS[name], node, connect) == expected, node


def test_an_invalidation_follows_the_replies_in_flight_except_a_blocked_one(calm_cluster, connect):
    node = calm_cluster.followers()[0]
    client, writer = connect(node, "ON"), connect(node)
    client.cache("order")
    client.socket.sendall(b"".join(encode("GET", "order") + encode("INCR", "order") for _ in range(200)))
    is_cached, replies = False, 0
    while replies < 400 or is_cached:
        is_push = isinstance(client.read_any(), Push)
        is_cached = not is_push and (is_cached or replies % 2 == 0)
        replies += not is_push
    client.cache("order")
    client.send("BLPOP", "nothing", 0)
    wait_for(lambda: b"blocked_clients:1" in node("INFO", "clients"))
    writer("INCR", "order")
    assert client.read_any() == [b"invalidate", [b"order"]]
    writer("RPUSH", "nothing", 1)
    assert client.read_any() == [b"nothing", b"1"]


def test_a_read_under_once_is_not_left_in_the_cache(calm_cluster, connect):
    client = connect(calm_cluster.nodes[0], "ON")
    for value in ("first", "second"):
        client("SET", "repeated", value)
        client.cache("repeated")
        assert client("ONCE", "read", "GET", "repeated") == b"first"
        assert client.invalidated() == ["repeated"]
        replies = [client(*command.split()) for command in ("MULTI", "ONCE queued-read", "GET repeated", "EXEC")]
        assert replies[-1] == ["OK", b"first"]
        assert client.invalidated() == ["repeated"]


def test_the_table_is_bounded_and_reported(calm_cluster, connect):
    node = calm_cluster.followers()[1]
    client, broadcast = connect(node, "ON"), connect(node, "ON", "BCAST", "PREFIX", "none:", "NOLOOP")
    client.cache("bounded:0")
    client("MGET", *[f"bounded:{n}" for n in range(3_000)])
    wait_for(lambda: node.client().info()["tracking_clients"] == 2, "earlier tests' clients to leave")
    info = node.client().info()
    assert info["tracking_total_prefixes"] == 1
    assert "\nkeypact_tracking_clients 2\n" in node.http("/metrics")[1]
    assert info["tracking_total_items"] >= info["tracking_total_keys"] >= 3_000
    assert b" flags=t " in client("CLIENT", "INFO") and b" redir=0 " in client("CLIENT", "INFO")
    assert b" flags=tB " in broadcast("CLIENT", "INFO")
    assert node("CONFIG", "SET", "tracking-table-max-keys", 10) == "OK"
    wait_for(lambda: node.client().info()["tracking_total_keys"] == 10)
    client("MGET", *[f"more:{n}" for n in range(100)])
    assert node.client().info()["tracking_total_keys"] == 10 and len(set(client.invalidated())) >= 3_090
    assert node("CONFIG", "SET", "tracking-table-max-keys", 1_000_000) == "OK"
    client.close()
    broadcast.close()
    wait_for(lambda: node.client().info()["tracking_total_keys"] == 0)


def test_bcast_names_only_keys_that_the_user_may_read(calm_cluster, connect):
    node = calm_cluster.leader()
    assert node("ACL", "SETUSER", "narrow", "on", "nopass", "+@all", "%R~seen:*", "%W~written:*") == "OK"
    connect(node, "ON").cache("warm")
    client = connect(node)
    wait_for(lambda: client("AUTH", "narrow", "any") == "OK")
    assert client("CLIENT", "TRACKING", "ON", "BCAST") == "OK"
    node("MSET", "seen:1", 1, "written:1", 1, "secret", 1)
    assert client.invalidated() == ["seen:1"]


@pytest.mark.parametrize(
    "replication", ["raft", "raft READS stale", "chain", "leader-follower READS stale", "gossip", "gossip REPLICAS 2"]
)
def test_writes_and_expiry_at_any_node_invalidate_only_their_key(shared_cluster, connect, replication):
    name, nodes = replication.replace(" ", "-").lower(), shared_cluster.nodes
    assert nodes[0]("KEYSPACE", "CREATE", name, "REPLICATION", *replication.split()) == "OK"
    wait_for(lambda: all(node("KEYSPACE", "INFO", name)[0] != "E" for node in nodes))
    clients = [connect(node, "ON") for node in nodes]
    for number, node in enumerate(nodes):
        key = f"{name}:{number}"
        for client in clients:
            client.cache(key)
        assert node("SET", key, 1) == "OK"
        for client in clients:
            client.wait_for_invalidation(key)
    for client in clients:
        client.cache(f"{name}:kept")
    key = f"{name}:expiring"
    assert nodes[0]("SET", key, 1, "PX", 400) == "OK"
    cached = [client("GET", key) for client in clients]
    seen = []

    def is_fresh(at):
        seen.extend(keys := clients[at].invalidated())
        cached[at] = clients[at]("GET", key) if keys else cached[at]
        return cached[at] is None

    wait_for(lambda: all([is_fresh(at) for at in range(3)]), "the key to leave all caches")
    # A change of leader invalidates everything, and then names each key.
    assert seen.count(f"{name}:kept") <= seen.count(EVERYTHING)


def test_an_expired_field_invalidates_its_hash(shared_cluster, connect):
    writer, client = shared_cluster.leader(), connect(shared_cluster.followers()[0], "ON")
    client.cache("warm")

    def is_cached_before_expiry():
        writer("HSET", "fields", "kept", 1, "brief", 1)
        writer("HPEXPIRE", "fields", 300, "FIELDS", 1, "brief")
        client.invalidated()
        return client("HLEN", "fields") == 2 and not client.invalidated()

    wait_for(is_cached_before_expiry)
    client.wait_for_invalidation("fields")
    assert client("HLEN", "fields") == 1


def test_reads_and_writes_across_partitions_are_tracked(shared_cluster, connect):
    writer, client = connect(shared_cluster.nodes[0]), connect(shared_cluster.nodes[1], "ON")
    assert writer("KEYSPACE", "CREATE", "wide", "PARTITIONS", 4) == "OK"
    keys = [f"wide:{n}" for n in range(8)]
    wait_for(lambda: writer("MSET", *[word for key in keys for word in (key, 0)]) == "OK")

    def script(command):
        return [("MULTI",), *[("EVAL", f"redis.call('{command}', KEYS[1])", 1, key) for key in keys], ("EXEC",)]

    def transaction(command):
        return [("MULTI",), *[(command, key) for key in keys], ("EXEC",)]

    def succeeds(connection, commands):
        return not any([isinstance(connection(*command), Error) for command in commands])

    for read, write in [
        ([("MGET", *keys)], transaction("INCR")),
        (transaction("GET"), script("INCR")),
        ([("EXISTS", *keys)], [("DEL", *keys)]),
    ]:
        wait_for(lambda read=read: succeeds(client, read) and not client.invalidated(), "the keys to be cached")
        wait_for(lambda write=write: succeeds(writer, write))
        seen = set()
        wait_for(lambda seen=seen: seen.update(client.invalidated()) or EVERYTHING in seen or seen == set(keys), write)
    # No leader reports what this script reads.
    undeclared = [("MULTI",), ("EVAL", "redis.call('get', 'undeclared')", 1, "declared"), ("GET", keys[0]), ("EXEC",)]
    wait_for(lambda: succeeds(client, undeclared))
    assert EVERYTHING in client.invalidated()


def test_a_redirect_to_another_node_delivers_or_breaks(make_cluster, connect):
    cluster = make_cluster(**CALM)
    leader, (near, far) = cluster.leader(), cluster.followers()

    def redirect():
        listener, client = connect(far, protocol=2), connect(near)
        target = listener("CLIENT", "ID")
        listener("SUBSCRIBE", "__redis__:invalidate")
        wait_for(lambda: client("CLIENT", "TRACKING", "ON", "REDIRECT", target) == "OK")
        assert client("CLIENT", "GETREDIR") == target
        return listener, client, target

    def wait_until_broken(client, target):
        wait_for(lambda: client("PING") and [b"tracking-redir-broken", target] in client.pushes)
        assert b"broken_redirect" in client("CLIENT", "TRACKINGINFO")[1]

    connect(near, "ON").cache("warm")
    listener, client, target = redirect()
    assert "does not exist" in connect(near)("CLIENT", "TRACKING", "ON", "REDIRECT", target + 1_000)
    keys = [b"%02000d" % n for n in range(300)]
    client("MGET", *keys)
    assert leader("MSET", *[word for key in keys for word in (key, 1)]) == "OK"
    assert [listener.read() for _ in keys] == [[b"message", b"__redis__:invalidate", [key]] for key in keys]
    assert leader("FLUSHALL") == "OK"
    assert listener.read() == [b"message", b"__redis__:invalidate", EVERYTHING]
    listener.close()
    wait_until_broken(client, target)
    # Without heartbeats from the tracking connection's node, the listener is disconnected.
    listener, client, target = redirect()
    near.pause()
    listener.input.read()
    near.resume()
    wait_until_broken(client, target)


def test_eviction_splits_drops_and_new_databases_invalidate(shared_cluster, connect):
    writer, client = shared_cluster.nodes[0], connect(shared_cluster.nodes[1], "ON")
    assert writer("KEYSPACE", "CREATE", "small", "MAXMEMORY", "100kb", "EVICTION", "volatile-random") == "OK"
    assert writer("KEYSPACE", "CREATE", "ranged", "PARTITIONING", "range") == "OK"
    assert writer("SET", "small:victim", "v" * 60_000, "EX", 1_000) == writer("SET", "ranged:z", 1) == "OK"
    wait_for(lambda: client("EXISTS", "small:victim", "ranged:z") == 2)
    for key, commands in [
        ("small:victim", [("SET", "small:large", "v" * 60_000)]),
        ("ranged:z", [("KEYSPACE", "SPLIT", "ranged", "m"), ("SET", "ranged:z", 2)]),
        ("ranged:z", [("KEYSPACE", "DROP", "ranged")]),
    ]:
        client.cache(key)
        for command in commands:
            wait_for(lambda command=command: not isinstance(writer(*command), Error), command[:2])
        client.wait_for_invalidation(key)
    assert client("SELECT", 7) == "OK"
    client.cache("new")
    other = connect(writer)
    assert other("SELECT", 7) == other("SET", "new", 1) == "OK"
    client.wait_for_invalidation("new")


def test_a_cache_survives_a_lost_follower_but_not_a_lost_leader(make_cluster, connect):
    cluster = make_cluster(**CALM)
    leader, (near, far) = cluster.leader(), cluster.followers()
    client = connect(near, "ON")
    client.cache("k")
    client("GET", "other")
    far.kill()
    assert leader("SET", "other", 1) == "OK"
    seen = []
    wait_for(lambda: seen.extend(client.invalidated()) or seen)
    assert seen == ["other"]
    far.start().wait_ready()
    leader.lead()
    client.cache("k")
    leader.pause()
    assert wait_for(client.invalidated)[0] is EVERYTHING
    leader.resume()
    client.cache("k")
    wait_for(lambda: far("SET", "k", 1) == "OK")
    client.wait_for_invalidation("k")


def test_a_client_that_ignores_nulls_gets_its_keys_named_or_is_closed(make_cluster, connect):
    cluster = make_cluster(**CALM)
    leader, node = cluster.leader(), cluster.followers()[0]
    keys = {f"named:{n}" for n in range(3_000)}
    connect(node, "ON").cache("warm")
    reader, broadcast, other = connect(node, "ON"), connect(node, "ON", "BCAST"), connect(node, "ON", "BCAST")
    for client in (reader, broadcast):
        assert client("CLIENT", "SETINFO", "LIB-NAME", "Lettuce(spring-data-redis)") == "OK"
    # As in Redis, a flush gives only a null.
    assert leader("FLUSHALL") == "OK"
    wait_for(lambda: EVERYTHING in broadcast.invalidated())
    wait_for(lambda: EVERYTHING in other.invalidated())
    reader.cache("warm")
    reader("MGET", *keys)
    leader.kill()
    seen = set()
    wait_for(lambda: seen.update(reader.invalidated()) or keys <= seen, "the names of all keys")
    # No table has the keys of a BCAST client.
    broadcast.input.read()
    wait_for(lambda: EVERYTHING in other.invalidated(), "the null for the leader's loss")


def test_redis_pys_cache_follows_writes_through_a_failover(cluster, controls):
    def check(reader, writer, fail_over):
        cached = redis.Redis(reader.host, reader.port, protocol=3, cache_config=CacheConfig())
        plain, statistics = redis.Redis(writer.host, writer.port), redis.Redis(reader.host, reader.port)

        def reads():
            return statistics.info("commandstats").get("cmdstat_get", {}).get("calls")

        def is_served_from_cache(value):
            before = reads()
            return [cached.get("page") for _ in range(10)] == [value] * 10 and reads() == before

        for value, fault in [(b"1", None), (b"2", None), (b"3", fail_over), (b"4", None)]:
            if fault:
                fault()
            wait_for(lambda value=value: plain.set("page", value))
            wait_for(lambda value=value: is_served_from_cache(value), f"{value} to be cached")

    # The cache refuses a server whose name is not `redis`.
    check(controls[REDIS_8], controls[REDIS_8], None)
    check(*cluster.followers(), cluster.leader().kill)


def test_a_node_without_a_replica_caches_the_replies_of_a_reader(make_cluster, connect):
    cluster = make_cluster(5, start=False, **CALM)
    for node, region in zip(cluster.nodes, ["us", "us", "us", "eu", "eu"], strict=True):
        node.configure(region=region)
    home = cluster.start().nodes[0]
    options = "near HOME us SURVIVE zone READERS eu READS stale".split()
    wait_for(lambda: home("KEYSPACE", "CREATE", *options) == "OK", "the regions to be known")
    clients = [connect(node, "ON") for node in cluster.nodes[3:]]
    for value in (b"1", b"2", b"3"):
        for client in clients:
            client.cache("near:k")
        assert home("SET", "near:k", value) == "OK"
        for client in clients:
            client.wait_for_invalidation("near:k")
