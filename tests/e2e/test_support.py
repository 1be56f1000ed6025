"""Checks the support table in docs/reference/commands.md, for every command and replication, against real nodes and Redis."""

import hashlib
import random
import re
import struct
import subprocess
from pathlib import Path

import pytest
from harness import ROOT, Connection, Error, encode, wait_for
from ports import free_port
from reference_servers import REDIS_8, VALKEY, reference_server

DATABASES = {"raft": 1, "chain": 2, "leader-follower": 3, "gossip": 4}
ROW = re.compile(
    r"^\| `([^`]+)` \|.* \| (same|different|unsupported)[^|]*\| (same|different|unsupported)[^|]*\|$", re.M
)
TABLE = {name: cells for name, *cells in ROW.findall((ROOT / "docs/reference/commands.md").read_text())}
SCRIPT = b"return(1)"
DUMP = bytes.fromhex("0001760a009108ceb219388ace")  # The string "v".
# The header of an empty Bloom filter for 10 items.
HEADER = b"KPbloom1" + struct.pack(">dQQQ", 0.01, 10, 2, 0)
BINARY_WORDS = {"$dump": DUMP, "$header": HEADER}
# The reference servers are built without their modules, so these replies are those that Redis documents.
DOCUMENTED = {"BF.RESERVE": "OK", "BF.ADD": 1, "BF.MADD": [1, 1, 0], "BF.INSERT": [1]}
DOCUMENTED |= {"BF.EXISTS": 1, "BF.MEXISTS": [1, 0], "BF.CARD": 1}
DOCUMENTED |= {"JSON.GET": b"[1]", "JSON.MSET": "OK", "JSON.MGET": [b"[1]", None], "JSON.MERGE": "OK"}
DOCUMENTED |= {"JSON.DEL": 1, "JSON.FORGET": 1, "JSON.CLEAR": 1, "JSON.TYPE": b"integer"}
DOCUMENTED |= {"JSON.TOGGLE": [0], "JSON.NUMINCRBY": b"[5]", "JSON.NUMMULTBY": b"6", "JSON.NUMPOWBY": b"9"}
DOCUMENTED |= {"JSON.STRAPPEND": 2, "JSON.STRLEN": 1, "JSON.ARRAPPEND": [2], "JSON.ARRINSERT": [2]}
DOCUMENTED |= {"JSON.ARRINDEX": [0], "JSON.ARRLEN": 1, "JSON.ARRPOP": b"1", "JSON.ARRTRIM": [1]}
DOCUMENTED |= {"JSON.OBJKEYS": [b"a"], "JSON.OBJLEN": 0}
DOCUMENTED |= {"FT.SUGADD": 1, "FT.SUGGET": [b"tea"], "FT.SUGDEL": 1, "FT.SUGLEN": 1}
# These commands are newer than the reference servers.
DOCUMENTED |= {"LMOVEM": [b"2", b"1"], "SDIFFCARD": 1, "ZMOVE": [[b"m", b"1"]]}
LIBRARY = """#!lua name=support
redis.register_function{function_name='one', callback=function() return 1 end, flags={'no-writes'}}"""
PREPARE = """FLUSHDB; MSET s hello t help; SET n 7 EXAT 9000000000; HSET h f 1; SADD a 1 2; SADD b 1; RPUSH l 1 2
    ; ZADD z 1 m; XADD x 1-0 f v; XGROUP CREATE x r 0; GEOADD g 1 1 m; PFADD p m"""
UNORDERED = {"KEYS", "SMEMBERS", "SINTER", "SUNION", "SDIFF", "HKEYS", "HVALS", "HGETALL"}


def read_examples():
    text = Path(__file__).with_name("support_examples.txt").read_text()
    lines = text.replace("$sha", hashlib.sha1(SCRIPT).hexdigest()).splitlines()
    for example in "|".join(line for line in lines if not line.startswith("#")).split("|"):
        words = example.split(";")[-1].split()
        yield (" ".join(words[:2]) if " ".join(words[:2]) in TABLE else words[0]), example


EXAMPLES = dict(read_examples())


def run(connection, script):
    """The reply to the last of some commands."""
    commands = [[BINARY_WORDS.get(word, word) for word in line.split()] for line in script.split(";")]
    connection.socket.sendall(b"".join(encode(*command) for command in commands))
    reply = [connection.read() for _ in commands][-1]
    return sorted(reply) if commands[-1][0] in UNORDERED and isinstance(reply, list) else reply


def is_refused(reply):
    return isinstance(reply, Error) and reply.startswith("UNSUPPORTED ")


def load_scripts(call):
    assert isinstance(call("SCRIPT", "LOAD", SCRIPT), bytes)
    assert call("FUNCTION", "LOAD", LIBRARY) == b"support"


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    port, directory = free_port(), tmp_path_factory.mktemp("redis")
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", "", "--dir", directory]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            with wait_for(lambda: Connection("127.0.0.1", port), "redis-server") as connection:
                load_scripts(connection)
                yield connection
        finally:
            process.kill()


@pytest.fixture(scope="module")
def references(reference, tmp_path_factory):
    directory = tmp_path_factory.mktemp("newer")
    with reference_server(REDIS_8, directory) as redis_8, reference_server(VALKEY, directory) as valkey:
        yield reference, redis_8, valkey


def expected(references, name, example):
    """The reply of the first server that has the command."""
    if name in DOCUMENTED:
        return DOCUMENTED[name]
    known = (server for server in references if server("COMMAND", "INFO", name.split()[0]) != [None])
    return run(next(known), f"UNWATCH; {PREPARE}; {example}")


@pytest.fixture(scope="module")
def server(shared_cluster):
    node = shared_cluster.nodes[1]
    for name, database in DATABASES.items():
        assert node("KEYSPACE", "CREATE", name, "REPLICATION", name, "DATABASE", database) == "OK"
    load_scripts(node)
    return node


@pytest.fixture(scope="module")
def commands(server):
    """The rows of COMMAND by name, with subcommands in place of their containers."""
    rows = [row for parent in server("COMMAND") for row in parent[9] or [parent]]
    return {row[0].decode().upper().replace("|", " "): row for row in rows}


def connect(server, replication):
    connection = server.connect()
    assert connection("SELECT", DATABASES[replication]) == "OK"
    return connection


def test_the_table_and_the_examples_are_complete(commands):
    assert set(commands) - set(TABLE) == set()
    with_keys = {
        name for name, row in commands.items() if (row[3] or "movablekeys" in row[2]) and "pubsub" not in row[2]
    }
    assert with_keys - set(EXAMPLES) == set()


@pytest.mark.parametrize("replication", DATABASES)
def test_data_commands(server, references, replication):
    wrong = []
    for name, example in EXAMPLES.items():
        support = TABLE[name][replication == "gossip"]
        with connect(server, replication) as connection:
            actual = run(connection, f"{PREPARE}; {example}")
        if support == "unsupported":
            ok = is_refused(actual)
        elif TABLE[name][0] == "different":
            ok = not isinstance(actual, Error)
        else:
            # Gossip's own differences show only with concurrent writes.
            ok = actual == expected(references, name, example) and not isinstance(actual, Error)
        if not ok:
            wrong.append((example, support, actual))
    assert wrong == []


@pytest.mark.parametrize("replication", DATABASES)
def test_other_commands(server, commands, replication):
    """Commands without keys, with placeholder arguments: only whether they are refused is checked."""
    wrong = []
    for name in sorted(set(commands) - set(EXAMPLES) - {"FUNCTION FLUSH", "SCRIPT FLUSH", "KEYRANGE"}):
        placeholders = " 0" * (abs(commands[name][1]) - len(name.split()))
        with connect(server, replication) as connection:
            actual = run(connection, f"SET s v; {name}{' invalid' if name == 'SHUTDOWN' else placeholders}")
        if is_refused(actual) != (TABLE[name][replication == "gossip"] == "unsupported"):
            wrong.append((name, actual))
    assert wrong == []
    with connect(server, replication) as connection:
        assert connection("FUNCTION", "FLUSH") == connection("SCRIPT", "FLUSH") == "OK"
        load_scripts(connection)


@pytest.mark.parametrize("replication", DATABASES)
def test_keyrange(server, replication):
    name = f"range-{replication}"
    created = server("KEYSPACE", "CREATE", name, "REPLICATION", replication, "PARTITIONING", "range")
    if TABLE["KEYRANGE"][replication == "gossip"] == "unsupported":
        assert isinstance(created, Error)
        assert is_refused(server("KEYRANGE", replication, "-", "+"))
    else:
        assert created == server("SET", f"{name}:k", "v") == "OK"
        assert server("KEYRANGE", name, "-", "+") == [f"{name}:k".encode()]


RANDOM_CALLS = """GET K; SET K V; SET K V GET KEEPTTL; SET K V EXAT T; SET K V V; GETSET K V; GETDEL K; GETEX K PERSIST
    ; GETEX K EXAT T; MGET K K; MSET K V K V; MSET K V K; STRLEN K; INCR K; DECRBY K V; INCRBY K V; DEL K K; EXISTS K K
    ; TYPE K; EXPIREAT K T; PERSIST K; EXPIRETIME K; HSET K V V V V; HSET K V V V; HGET K V; HMGET K V V; HDEL K V V
    ; HLEN K; HGETALL K; HINCRBY K V V; HSTRLEN K V; SADD K V V; SREM K V V; SCARD K; SMEMBERS K; SMISMEMBER K V V
    ; SPOP K 0; SPOP K -1; SUNION K K; SDIFF K K; BITCOUNT K; KEYS *; DBSIZE"""
WORDS = {"K": "abcd", "V": ["0", "1", "-5", "x", "01", str(2**63 - 1), str(-(2**63))], "T": ["0", "x", "9000000000"]}


@pytest.mark.parametrize("steps", [1000, pytest.param(4000, marks=pytest.mark.long)])
def test_one_gossip_replica_answers_like_redis(server, reference, steps):
    chance = random.Random(1)
    with connect(server, "gossip") as connection:
        assert connection("FLUSHDB") == reference("FLUSHDB")
        for step in range(steps):
            call = chance.choice(RANDOM_CALLS.split(";"))
            line = " ".join(chance.choice(WORDS.get(word, [word])) for word in call.split())
            assert run(connection, line) == run(reference, line), f"step {step}: {line}"
