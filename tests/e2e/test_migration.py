"""`keypact import` and `keypact export`, against redis-server and valkey-server."""

import json
import os
import random
import subprocess
import time
from contextlib import ExitStack

import pytest
from harness import BINARY, Connection, Error, encode, wait_for
from ports import free_port

VALKEY = os.environ.get("KEYPACT_VALKEY_BIN", "valkey-server")
FUTURE_MS = 4_000_000_000_123
LIBRARY = "#!lua name=greetings\nredis.register_function('hello', function() return 'hi' end)"


@pytest.fixture
def start_redis(tmp_path):
    """Returns a connection, with the server's `address` and its `rdb` file."""
    with ExitStack() as cleanup:

        def start(program="redis-server", *options):
            port = free_port()
            files = ["--dir", tmp_path, "--dbfilename", f"{port}.rdb", "--save", "", "--logfile", "log"]
            command = [program, "--bind", "127.0.0.1", "--port", str(port), *files, *options]
            cleanup.callback(cleanup.enter_context(subprocess.Popen(command)).kill)
            server = cleanup.enter_context(wait_for(lambda: Connection("127.0.0.1", port), program))
            server.address, server.rdb = f"127.0.0.1:{port}", tmp_path / f"{port}.rdb"
            return server

        yield start


def run_all(server, commands):
    commands = [command.split() if isinstance(command, str) else command for command in commands]
    server.socket.sendall(b"".join(encode(*command) for command in commands))
    assert not [reply for _ in commands if isinstance(reply := server.read(), Error)]


def populate(server):
    """Every type in every encoding."""
    texts = [b"", b"\x00\xff\r\n", -1, 300, -70_000, 2**40, -(2**63), "007", "é" * 20]
    commands = [("SET", text, text) for text in [*texts, "ab" * 5000]]
    for size, items in (("small", texts), ("large", [*texts, "x" * 40_000, *range(1000, 1600)])):
        scores = ["inf", "-inf", 0.1, 1e308, 5e-324, -3, *range(len(items))]
        commands += [("RPUSH", f"list:{size}", *items), ("SADD", f"set:{size}", *items)]
        commands += [("HSET", f"hash:{size}", item, item) for item in items]
        commands += [("ZADD", f"zset:{size}", score, item) for score, item in zip(scores, items, strict=False)]
    commands += [("SADD", f"ints:{bits}", -(2**bits), 5) for bits in (7, 20, 50)]
    commands += [f"XADD log {n}-{n % 7} field{n % 3} {n} b c" for n in range(1, 260)]
    commands += ["XGROUP CREATE log g 0", "XREADGROUP GROUP g ann COUNT 5 STREAMS log >", "XCLAIM log g ben 0 3-3"]
    commands += ["XDEL log 2-2 259-0", "XGROUP CREATECONSUMER log g idle", "XGROUP CREATE empty g $ MKSTREAM"]
    commands += ["XADD trimmed MAXLEN 0 5-5 a b", "PFADD visitors a b c", "GEOADD places 13.4 52.5 berlin"]
    commands += ["RPUSH gossip:list b a b", "ZADD gossip:zset 0.5 a -inf b"]
    commands += ["SET gossip:n 5", "SADD gossip:set a b", "HSET gossip:hash a 1 b 2", ("FUNCTION", "LOAD", LIBRARY)]
    commands += [("PEXPIREAT", key, FUTURE_MS) for key in ("007", "log", "list:large", "gossip:set")]
    run_all(server, [*commands, "SELECT 15", "SET last 1", "SELECT 0"])


def fields(reply):
    return dict(zip(reply[::2], reply[1::2], strict=True))


def stream(server, key):
    info = fields(server("XINFO", "STREAM", key, "FULL", "COUNT", 0))
    groups = [fields(group) for group in info[b"groups"]]
    return [info[name] for name in (b"entries", b"last-generated-id", b"max-deleted-entry-id", b"entries-added")] + [
        (g[b"name"], g[b"last-delivered-id"], g[b"entries-read"], g[b"pending"], [c[:4] for c in g[b"consumers"]])
        for g in groups
    ]


def contents(server):
    readers = {
        "string": lambda key: server("GET", key),
        "list": lambda key: server("LRANGE", key, 0, -1),
        "set": lambda key: set(server("SMEMBERS", key)),
        "hash": lambda key: fields(server("HGETALL", key)),
        "zset": lambda key: {m: float(s) for m, s in fields(server("ZRANGE", key, 0, -1, "WITHSCORES")).items()},
        "stream": lambda key: stream(server, key),
    }
    found = {}
    for database in reversed(range(16)):
        server("SELECT", database)
        for key in server("KEYS", "*"):
            found[database, key] = readers[server("TYPE", key)](key), server("PEXPIRETIME", key)
    return found


def copy(node, *args, code=0):
    done = node.cli(*args, "--json", check=False)
    assert done.returncode == code, done.stderr
    return json.loads(done.stdout) if code < 2 else done.stderr


@pytest.mark.parametrize("program", ["redis-server", VALKEY], ids=["redis", "valkey"])
def test_every_type_survives_import_and_export(node, start_redis, program):
    source, target = start_redis(program), start_redis(program, "--sanitize-dump-payload", "yes")
    populate(source)
    if program != VALKEY:
        # Valkey refuses a last ID below the highest deleted one.
        run_all(source, ["XADD rewound 1-0 a b", "XADD rewound 10-0 a b", "XDEL rewound 10-0", "XSETID rewound 5-0"])
        run_all(source, ["COPY rewound to-entry", "XSETID to-entry 1-0"])
    expected = contents(source)
    assert source("SAVE") == node("KEYSPACE", "CREATE", "gossip", "REPLICATION", "gossip") == "OK"
    assert node("KEYSPACE", "CREATE", "hash", "PARTITIONS", 3) == "OK"
    with node.connect() as ours:
        for origin in (source.address, source.rdb):
            run_all(ours, ["FLUSHALL", "FUNCTION FLUSH"])
            for flags in ([], ["--replace"]):
                report = copy(node, "import", origin, *flags)
                assert (report["keys"], report["libraries"]) == (len(expected), 1)
                assert contents(ours) == expected
    assert "--replace" in copy(node, "import", source.rdb, code=2)
    assert copy(node, "export", f"redis://{target.address}")["keys"] == len(expected)
    assert contents(target) == expected
    for server in (node, target):
        assert (server("FCALL", "hello", 0), server("PFCOUNT", "visitors")) == (b"hi", 3)


# Strings of these lengths take 16,383 and 2,097,151 bytes in a listpack, where servers disagree on the back-length.
BOUNDARIES = [16_378, pytest.param(2_097_146, marks=pytest.mark.long)]
PACKED = [word for kind in ("hash", "zset") for word in (f"--{kind}-max-listpack-value", "3000000")]


def around(boundary):
    """Commands that give every type an element of each size at and next to a boundary."""
    for size in (boundary - 1, boundary, boundary + 1):
        big = b"x" * size
        for words in (
            ["RPUSH", big, "ok", "y"],
            ["SADD", big, "ok"],
            ["HSET", "f", big, "g", "ok"],
            ["ZADD", 1, big, 2, "ok"],
            ["XADD", "1-1", "f", big, "g", "ok"],
        ):
            yield words[0], f"{words[0]}:{size}", *words[1:]


@pytest.mark.parametrize("program", ["redis-server", VALKEY], ids=["redis", "valkey"])
@pytest.mark.parametrize("boundary", BOUNDARIES)
def test_elements_at_listpack_boundaries_survive_every_way_of_copying(node, start_redis, program, boundary):
    source, target = start_redis(program, *PACKED, "--list-max-listpack-size", "-5"), start_redis(program, *PACKED)
    run_all(source, [*around(boundary), "SAVE"])
    expected = contents(source)

    def holds(server, wanted):
        same = contents(server) == wanted
        run_all(server, ["FLUSHALL"])
        return same

    with node.connect() as ours:
        for origin in (source.address, source.rdb):
            copy(node, "import", origin)
            assert holds(ours, expected), origin
        payloads = {key: source("DUMP", key) for _, key in expected}
        script = "return redis.call('RESTORE', KEYS[1], 0, ARGV[1])"
        run_all(ours, [("EVAL", script, 1, key, payload) for key, payload in payloads.items()])
        assert holds(ours, expected)
        run_all(ours, [("ONCE", key, "RESTORE", key, 0, payload) for key, payload in payloads.items()])
        assert holds(ours, expected)
        run_all(ours, [("RESTORE", key, 0, payload) for key, payload in payloads.items()])
        copy(node, "export", target.address)
        assert holds(target, expected)
        # No listpack with such an element suits all servers, so they must refuse the stream instead of crashing on it.
        refused = {key for _, key in expected if target("RESTORE", key, 0, ours("DUMP", key)) != "OK"}
        assert refused == {f"XADD:{boundary}".encode()}
        assert holds(target, {name: value for name, value in expected.items() if name[1] not in refused})
        run_all(ours, [("RESTORE", key, 0, ours("DUMP", key), "REPLACE") for key in refused])
        assert holds(ours, expected)


def test_keys_that_the_target_evicts_are_named(node, start_redis):
    source = start_redis()
    run_all(source, [("SET", f"cache:{n}", "v" * 1000) for n in range(3000)])
    assert node("KEYSPACE", "CREATE", "cache", "MAXMEMORY", "1mb", "EVICTION", "allkeys-lru") == "OK"
    report = copy(node, "import", source.address, code=1)
    assert report["keys"] + report["lost"] == 3000 and node("DBSIZE") <= report["keys"] < 1100
    assert "evicted" in report["problems"][0]["reason"]


def test_a_collection_that_is_evicted_while_it_is_written_is_named(node, start_redis):
    target = start_redis("redis-server", "--maxmemory", "3mb", "--maxmemory-policy", "allkeys-lru")
    with node.connect() as ours:
        run_all(ours, [("SADD", "big", random.randbytes(10_000)) for _ in range(600)])
    report = copy(node, "export", target.address, code=1)
    assert (report["keys"], report["lost"]) == (0, 1) and target("SCARD", "big") < 600


def test_whatever_is_not_copied_is_named_and_absent(make_cluster, start_redis):
    node = make_cluster(1, value_limit_bytes=16 << 20).nodes[0]
    source = start_redis(VALKEY, "--databases", "20")
    huge = random.randbytes(17 << 20)
    run_all(source, ["HSET gossip:h a 1 b 2", "HEXPIRE gossip:h 9999 FIELDS 1 a", "XADD gossip:x * a b", "SET fine 1"])
    run_all(source, [("RPUSH", "half", "x" * 40_000, "y", huge), "SELECT 17", "SET far 1", "SAVE"])
    assert node("KEYSPACE", "CREATE", "gossip", "REPLICATION", "gossip") == "OK"
    for origin in (source.address, source.rdb):
        report = copy(node, "import", origin, "--replace", code=1)
        named = sorted(problem["what"].split('"')[1] for problem in report["problems"])
        assert (named, node("KEYS", "*")) == (["far", "gossip:h", "gossip:x", "half"], [b"fine"])


def test_an_existing_library_counts_as_copied_only_if_its_code_is_equal(node, start_redis):
    source = start_redis()
    for server in (source, node):
        assert server("FUNCTION", "LOAD", LIBRARY) == b"greetings"
    assert copy(node, "import", source.address)["libraries"] == 1
    assert source("FUNCTION", "LOAD", "REPLACE", LIBRARY.replace("'hi'", "'bye'")) == b"greetings"
    assert copy(node, "import", source.address, code=1)["libraries"] == 0
    assert node("FCALL", "hello", 0) == b"hi"


def test_module_values_and_expired_keys_are_counted(node, tmp_path):
    module = b"\x81" + bytes(8) + b"\x02\x01\x05\x01x\x04" + bytes(8) + b"\x00"
    expiring = b"\x18\x01h" + bytes(8) + b"\x01\x01\x01f\x01v"
    expired = b"\xfc" + (1000).to_bytes(8, "little") + b"\x00\x03old\x01v"
    records = [b"REDIS0012", b"\xf7", module, b"\x07\x01m", module, expiring, expired, b"\x00\x01k\x01v\xff", bytes(8)]
    (tmp_path / "dump.rdb").write_bytes(b"".join(records))
    report = copy(node, "import", tmp_path / "dump.rdb", code=1)
    assert (report["keys"], report["expired"], report["failed"], node("KEYS", "*")) == (1, 2, 2, [b"k"])


def test_a_damaged_file_changes_nothing(node, start_redis):
    source, rng = start_redis(), random.Random(1)
    populate(source)
    source("SAVE")
    whole = source.rdb.read_bytes()
    flipped = [whole[:at] + bytes([whole[at] ^ 0x81]) + whole[at + 1 :] for at in rng.sample(range(len(whole)), 30)]
    for damaged in [b"", b"some text file", whole[:-1], whole[:999], whole + b"*1", *flipped]:
        source.rdb.write_bytes(damaged)
        assert "nothing was changed" in copy(node, "import", source.rdb, code=2)
    assert (node("DBSIZE"), node("FUNCTION", "LIST")) == (0, [])


def test_passwords_are_decoded_and_never_printed(node, start_redis):
    source = start_redis("redis-server", "--requirepass", "s3@cret")
    assert "NOAUTH" in copy(node, "import", source.address, code=2)
    for url in (f"redis://:hunter2@{source.address}", f"redis://:hunter2@{source.address}/3"):
        assert "hunter2" not in copy(node, "import", url, code=2)
    assert copy(node, "import", f"redis://default:s3%40cret@{source.address}")["failed"] == 0


@pytest.mark.parametrize("protocol", ["TLSv1.2", "TLSv1.3"])
def test_a_pinned_certificate_is_accepted_and_others_are_explained(node, start_redis, tmp_path, protocol):
    def openssl(line):
        subprocess.run(["openssl", *line.split()], cwd=tmp_path, check=True, capture_output=True)

    def serve(name):
        port, files = free_port(), [tmp_path / f"{name}.crt", "--tls-key-file", tmp_path / f"{name}.key"]
        options = ["--tls-ca-cert-file", tmp_path / "self.crt", "--tls-protocols", protocol]
        server = start_redis("redis-server", "--tls-port", str(port), "--tls-cert-file", *files, *options)
        assert server("SET", "from", name) == "OK"
        return f"rediss://127.0.0.1:{port}"

    def import_from(url, trusted, code):
        identity = ["--redis-cert", tmp_path / "old.crt", "--redis-key", tmp_path / "old.key"]
        flags = ["--replace", "--redis-cacert", tmp_path / f"{trusted}.crt", *identity]
        return copy(node, "import", url, *flags, code=code)

    for name in ("self", "other"):
        openssl(f"req -x509 -newkey rsa:2048 -nodes -subj /CN={name} -keyout {name}.key -out {name}.crt")
    # Without extensions, OpenSSL 3.0 writes version 1.
    openssl("req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=old -keyout old.key -out old.csr")
    openssl("x509 -req -in old.csr -CA self.crt -CAkey self.key -out old.crt")
    for name, reason in (("self", "self-signed"), ("old", "version 1")):
        url = serve(name)
        assert reason in import_from(url, "other", 2)
        assert import_from(url, name, 0)["keys"] == 1 and node("GET", "from") == name.encode()
    assert "version 1" in import_from(url, "self", 2)


@pytest.mark.long
@pytest.mark.parametrize("order", [1, -1], ids=["through-leader", "through-follower"])
@pytest.mark.parametrize("command", ["RPUSH big", "XADD big * field"])
def test_a_large_value_survives_a_leader_kill(cluster, start_redis, command, order):
    source, target = start_redis(), start_redis()
    run_all(source, [(*command.split(), random.randbytes(20_000)) for _ in range(1000)])
    leader, follower = cluster.leader(), cluster.followers()[0]
    endpoints = ",".join(f"{node.host}:{node.port}" for node in (leader, follower)[::order])
    with subprocess.Popen([BINARY, "import", source.address, "--endpoints", endpoints]) as child:
        # At the second batch, which continues the value. An error reply also ends the wait.
        while child.poll() is None and leader("LLEN" if "RPUSH" in command else "XLEN", "big") in range(150):
            time.sleep(0.001)
        leader.kill()
    assert child.returncode == 0
    copy(follower, "export", target.address)
    same = contents(target) == contents(source)
    assert same
