"""`keypact import` of Redis's and Valkey's files as they are found, and `RESTORE` of their payloads."""

import gzip
import os
import random
import shutil
import struct
import subprocess

import pytest
import test_migration
from harness import BINARY, Error, encode, wait_for
from test_migration import FUTURE_MS, LIBRARY, VALKEY, contents, copy, fields, populate, run_all

REDIS_8 = os.environ.get("KEYPACT_REDIS_8", "KEYPACT_REDIS_8 is not set")
NEWEST = pytest.mark.parametrize("program", [REDIS_8, VALKEY], ids=["redis8", "valkey"])
start_redis = test_migration.start_redis


def imported(node, *args, code=0):
    """What an empty cluster holds after the import."""
    with node.connect() as ours:
        run_all(ours, ["FLUSHALL", "FUNCTION FLUSH"])
        copy(node, "import", *args, code=code)
        return contents(ours)


def string(data):
    return bytes([len(data)]) + data if len(data) < 64 else b"\x80" + struct.pack(">I", len(data)) + data


def ziplist(*entries):
    """Each entry is given with its encoding."""
    body, previous = b"", 0
    for entry in entries:
        entry = (bytes([previous]) if previous < 254 else b"\xfe" + struct.pack("<I", previous)) + entry
        body, previous = body + entry, len(entry)
    return string(struct.pack("<IIH", len(body) + 11, len(body) + 10 - previous, len(entries)) + body + b"\xff")


INTEGERS = [b"\xf1", b"\xfd", b"\xfe\x80", b"\xc0\0\x80", b"\xf0\0\0\x80", b"\xd0\0\0\0\x80", b"\xe0" + b"\x80" * 8]
# The types that no current server writes, but all load.
OLD_VALUES = {
    3: b"\x03\x01a\x030.1\x01b\xfe\x01c\xff",
    9: string(b"\x02\x01f\x01\x02v??\x01g\xfe" + struct.pack("<I", 300) + b"\0" + b"w" * 300 + b"\xff"),
    10: ziplist(b"\0", b"\x41\x2c" + b"x" * 300, b"\x80\0\0\x40\0" + b"y" * 0x4000, *INTEGERS),
    12: ziplist(b"\x01a", b"\xf3", b"\x01b", b"\x04-inf"),
    13: ziplist(b"\x01f", b"\x01v", b"\xf2", b"\0"),
    14: b"\x02" + ziplist(b"\x01a", b"\xf5") + ziplist(b"\x01b"),
}


def sealed(body, version):
    """A `DUMP` payload."""
    body, crc = body + struct.pack("<H", version), 0
    for byte in body:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (crc & 1) * 0x95AC9329AC4BC9B5
    return body + struct.pack("<Q", crc)


@pytest.mark.parametrize("header", [b"REDIS0002", b"REDIS0006", b"REDIS0009"])
def test_old_encodings_import_as_redis_loads_them(node, start_redis, tmp_path, header):
    records = [bytes([tag]) + string(b"type%d" % tag) + value for tag, value in OLD_VALUES.items()]
    # An expiry time in seconds, an idle time and an access counter.
    records += [b"\xfe\x03\xfd" + struct.pack("<I", 2_000_000_000) + b"\xf8\x05\xf9\x05\0\x01k\xc1\x39\x30"]
    path = tmp_path / "old.rdb"
    path.write_bytes(header + b"\xfe\0" + b"".join(records) + b"\xff" + (bytes(8) if header > b"REDIS0004" else b""))
    control = start_redis(REDIS_8, "--dbfilename", path.name)
    wait_for(lambda: control("PING") == "PONG", "the file to load")
    expected = contents(control)
    assert len(expected) == len(records) and imported(node, path) == expected


@NEWEST
def test_files_import_however_they_were_saved(node, start_redis, tmp_path, program):
    options = ["--rdbchecksum", "no", "--rdbcompression", "no", "--maxmemory-policy", "allkeys-lfu"]
    source = start_redis(program, *options, "--repl-diskless-sync-delay", "0")
    populate(source)
    expected = contents(source)
    assert source("SAVE") == "OK"
    packed, framed, mark = tmp_path / "packed", tmp_path / "framed", b"5f" * 20
    packed.write_bytes(gzip.compress(source.rdb.read_bytes()))
    framed.write_bytes(b"\n$EOF:" + mark + b"\r\n" + source.rdb.read_bytes() + mark)
    for path in (source.rdb, packed, framed, tmp_path):
        assert imported(node, path) == expected, path

    piped = subprocess.run(["redis-cli", "-u", f"redis://{source.address}", "--rdb", "-"], capture_output=True).stdout
    for data, name in ((piped, "-"), (gzip.compress(piped), "/dev/stdin")):
        assert node("FLUSHALL") == "OK"
        command = [BINARY, "import", name, "--replace", "--host", node.host, "--port", str(node.port)]
        subprocess.run(command, input=data, check=True)
        with node.connect() as ours:
            assert contents(ours) == expected

    packed.write_bytes(packed.read_bytes()[:-3])
    assert imported(node, packed, code=2) == {}


def test_a_cluster_nodes_file_imports(node, start_redis):
    source = start_redis(REDIS_8, "--cluster-enabled", "yes", "--cluster-port", str(test_migration.free_port()))
    assert source("CLUSTER", "ADDSLOTSRANGE", 0, 16383) == "OK"
    wait_for(lambda: source("SET", "a", 1) == "OK", "the cluster to start")
    run_all(source, ["SET b 2", "SAVE"])
    assert imported(node, source.rdb) == {(0, b"a"): (b"1", -1), (0, b"b"): (b"2", -1)}


def test_arrays_are_named_and_other_keys_copied(node, start_redis):
    source = start_redis(REDIS_8)
    run_all(source, ["ARSET a 0 x 12 1.5 a-longer-string", "ARSET a 100000 y", "ARINSERT b q", "SET fine 1", "SAVE"])
    report = copy(node, "import", source.rdb, code=1)
    assert [problem["reason"] for problem in report["problems"]] == ["arrays are not supported"] * 2
    assert node("KEYS", "*") == [b"fine"]


def test_a_url_selects_one_database(node, start_redis):
    source, target = start_redis(), start_redis()
    run_all(source, ["SET zero 0", "SELECT 3", "SET three 3"])
    only = {(3, b"three"): (b"3", -1)}
    for suffix in ("/3", "?db=3"):
        assert imported(node, f"redis://{source.address}{suffix}") == only
    assert copy(node, "import", f"redis://{source.address}/0")["keys"] == 1
    copy(node, "export", f"redis://{target.address}/3")
    assert contents(target) == only
    assert "database number" in copy(node, "import", f"redis://{source.address}/x", code=2)


def start_logging(start_redis, program, *options):
    """A server whose append-only file has a base with every type, and increments that change those keys."""
    source = start_redis(program, "--appendonly", "yes", "--appendfsync", "always", *options)
    populate(source)
    run_all(source, ["SELECT 7", "SET flushed 1", "SELECT 8", "SET swapped 1", "SELECT 0", "BGREWRITEAOF"])
    wait_for(lambda: b"aof_rewrite_in_progress:0" in source("INFO", "persistence"), "the rewrite")
    commands = ["INCR 300", "RPUSH list:large end", "LPOP list:large", "SPOP set:large 9", "RENAME hash:large renamed"]
    commands += ["MULTI", "INCRBYFLOAT f 0.1", "SELECT 2", "SETEX other 9999 1", "EXEC", "SELECT 7", "FLUSHDB"]
    commands += [
        "SELECT 0",
        "SWAPDB 8 9",
        "MOVE 007 4",
        "COPY zset:large copied DB 5",
        "DEL ints:7",
        "PFADD visitors d",
    ]
    commands += ["XADD log * a b", "XREADGROUP GROUP g cy COUNT 3 STREAMS log >", "XACK log g 1-1"]
    commands += [("EVAL", "redis.call('incr', KEYS[1])", 1, "scripted"), "FUNCTION DELETE greetings"]
    run_all(source, [*commands, ("FUNCTION", "LOAD", LIBRARY.replace("greetings", "later"))])
    return source


def reloaded(source):
    """What the server holds after loading its append-only file. A consumer's times depend on when that happens."""
    assert source("DEBUG", "LOADAOF") == "OK"
    return without_consumer_times(contents(source))


def without_consumer_times(found):
    for value, _ in found.values():
        for group in value[4:] if isinstance(value, list) else []:
            if isinstance(group, tuple):
                group[4][:] = [consumer[:2] for consumer in group[4]]
    return found


@NEWEST
@pytest.mark.parametrize("preamble", ["yes", pytest.param("no", marks=pytest.mark.long)])
def test_append_only_files_import_as_the_server_loads_them(node, start_redis, tmp_path, program, preamble):
    options = ["--aof-use-rdb-preamble", preamble, "--aof-timestamp-enabled", "yes", "--enable-debug-command", "yes"]
    expected = reloaded(start_logging(start_redis, program, *options))
    directory, single = tmp_path / "appendonlydir", tmp_path / "single.aof"
    wait_for(lambda: len(list(directory.iterdir())) == 3, "the old parts to be deleted")
    base, increment, manifest = sorted(directory.iterdir())
    single.write_bytes(base.read_bytes() + increment.read_bytes())
    for path in (tmp_path, manifest, base, single):
        assert without_consumer_times(imported(node, path)) == expected, path
        assert [library[1] for library in node("FUNCTION", "LIST")] == [b"later"]
    # A second run repeats no increment.
    copy(node, "import", directory, "--replace")
    assert node("GET", 300) == b"301"

    alone = tmp_path / "alone"
    alone.mkdir()
    assert node("FUNCTION", "FLUSH") == "OK"
    assert "only one part" in node.cli("import", shutil.copy(base, alone), "--replace").stderr
    shutil.copy(increment, alone)
    assert "no manifest" in copy(node, "import", alone / base.name, "--replace", code=2)
    increment.unlink()
    assert increment.name in copy(node, "import", directory, "--replace", code=2)


def log(tmp_path, *commands, tail=b""):
    path = tmp_path / "appendonly.aof"
    path.write_bytes(b"".join(encode(*(c.split() if isinstance(c, str) else c)) for c in commands) + tail)
    return path


def test_no_key_expires_during_a_replay_and_flushes_spare_the_target(node, tmp_path):
    past, script = 1_600_000_000_000, "redis.call('incr', KEYS[1]) redis.call('expire', KEYS[1], 9999)"
    commands = ["SET flushed 1", "FLUSHALL", f"SET renewed 1 PXAT {past}", f"PEXPIREAT renewed {FUTURE_MS}"]
    commands += [f"SET gone 1 PXAT {past}", "INCR gone", "XADD s 1 a b", f"PEXPIREAT s {past}", "XADD s 2 a b"]
    commands += ["PERSIST s", ("EVAL", script, 1, "scripted")]
    assert node("SET", "mine", 1) == "OK"
    assert copy(node, "import", log(tmp_path, *commands), "--replace")["expired"] == 1
    assert sorted(node("KEYS", "*")) == [b"mine", b"renewed", b"s", b"scripted"]
    assert (node("PEXPIRETIME", "renewed"), node("XLEN", "s")) == (FUTURE_MS, 2)
    assert 9000 < node("TTL", "scripted") <= 9999


def test_a_truncated_tail_is_dropped_and_damage_changes_nothing(node, tmp_path):
    transaction = encode("MULTI") + encode("INCR", "n") + encode("EXEC")
    for length in (1, 16, 30, len(transaction) - len(encode("EXEC")), len(transaction) - 1):
        done = node.cli("import", log(tmp_path, "INCR n", tail=transaction[:length]), "--replace")
        assert f"last {length} {'byte is' if length == 1 else 'bytes are'} ignored" in done.stderr
        assert node("GET", "n") == b"1"
    for tail in (b"\0" * 9, b"*1\r\n$2\r\nPING\r\n", b"*-1\r\n", b"*1\r\n$99999999999\r\n"):
        assert imported(node, log(tmp_path, "INCR n", tail=tail + transaction), code=2) == {}


def test_keys_of_unknown_commands_are_named(node, tmp_path):
    path = log(tmp_path, "TS.ADD doc 1 1", "TS.ADD deleted 1 1", "DEL deleted", "SET fine 1")
    (problem,) = copy(node, "import", path, code=1)["problems"]
    assert '"doc"' in problem["what"] and "TS.ADD" in problem["reason"] and node("KEYS", "*") == [b"fine"]


@pytest.mark.parametrize("program", ["redis-server", REDIS_8, VALKEY], ids=["redis", "redis8", "valkey"])
def test_function_payloads_are_interchangeable(node, start_redis, program):
    other = start_redis(program)
    assert other("FUNCTION", "LOAD", LIBRARY + " " * 99) == b"greetings"
    payload = other("FUNCTION", "DUMP")
    assert (node("FUNCTION", "RESTORE", payload), node("FCALL", "hello", 0)) == ("OK", b"hi")
    for arguments in ([payload], [payload[1:]], [sealed(b"\0\0", 10)]):
        reply = node("FUNCTION", "RESTORE", *arguments)
        assert isinstance(reply, Error) and str(reply) == str(other("FUNCTION", "RESTORE", *arguments))
    assert other("FUNCTION", "RESTORE", node("FUNCTION", "DUMP"), "FLUSH") == "OK"
    assert other("FCALL", "hello", 0) == b"hi"


# Each server logs these in its own way, often as other commands.
NEW_WRITES = """SET a 1|SET a 2 IFEQ 1 EX 999|MSETEX 2 m 1 n 2 EX 999|MSETEX 1 m 3 XX KEEPTTL|SET late 1
PEXPIREAT late 9000000000000000|HSETEX h EX 999 FIELDS 2 f 1 g 2|HSETEX h FXX KEEPTTL FIELDS 1 f 3
HGETEX h PERSIST FIELDS 1 g|HINCRBYFLOAT h f 0.5|HINCRBY h i 1|HSET h gone 1 far 1|HGETDEL h FIELDS 1 gone
HEXPIRE h 999 NX FIELDS 1 i|HPEXPIREAT h 70000000000000 FIELDS 1 far|XADD t 1 a b|XADD t 2 a b|XADD t 3 a b|XADD t 4 a b
XGROUP CREATE t g 0|XREADGROUP GROUP g c STREAMS t >|XGROUP CREATECONSUMER t g never"""
REDIS_WRITES = """SET a 3 IFNE 1 KEEPTTL|SET d 1|DELEX d IFEQ 1|INCREX i BYINT 3 EX 999|INCREX j BYFLOAT 0.5
BITOP DIFF b m n|ZADD z 5 a|ZUNIONSTORE y 1 z AGGREGATE COUNT|XADD s * a b|XCFGSET s IDMP-DURATION 5000
XADD s IDMP p 1 * f v|XADD s IDMP p 1 * f v|XADD s KEEPREF IDMP q 1 MAXLEN ~ 9 * f v|XADD s IDMPAUTO p * f w
XADD s IDMPAUTO p * f w|XNACK t g FAIL IDS 2 3 2|XACKDEL t g DELREF IDS 1 1|XADD t ACKED MAXLEN 1 5 a b
XADD t 6 a b|XDELEX t KEEPREF IDS 1 6"""
VALKEY_WRITES = "SET d 1|DELIFEQ d 1|HSETEX h XX FNX FIELDS 1 k 3"


def write_new_features(server, program):
    text = NEW_WRITES + "|" + (VALKEY_WRITES if program == VALKEY else REDIS_WRITES)
    run_all(server, text.replace("\n", "|").split("|"))


def new_state(server, program, has_times=True):
    """The contents, with what only the newest servers store. It changes the streams, to see how they behave."""
    found = contents(server) if has_times else without_consumer_times(contents(server))
    state = [found, server("HPEXPIRETIME", "h", "FIELDS", 4, "f", "g", "i", "far")]
    if has_times:
        (group,) = fields(server("XINFO", "STREAM", "t", "FULL"))[b"groups"]
        state += [[fields(consumer)[b"active-time"] for consumer in fields(group)[b"consumers"]]]
    if program != VALKEY:
        state += [fields(server("XINFO", "STREAM", "s"))[b"idmp-duration"]]
        state += [server("XADD", "s", "IDMP", producer, 1, "*", "x", "y") for producer in "pq"]
        ((_, claimed),) = server("XREADGROUP", "GROUP", "g", "c", "CLAIM", 9**9, "COUNT", 2, "STREAMS", "t", ">")
        state += [[entry[0] for entry in claimed]]
    return state


@NEWEST
@pytest.mark.parametrize("base", ["none", "rdb", "commands"])
def test_the_newest_commands_replay(node, start_redis, tmp_path, program, base):
    options = ["--appendfsync", "always", "--aof-use-rdb-preamble", "no" if base == "commands" else "yes"]
    source = start_redis(program, "--appendonly", "yes", *options)
    write_new_features(source, program)
    if base != "none":
        run_all(source, ["BGREWRITEAOF"])
        wait_for(lambda: b"aof_rewrite_in_progress:0" in source("INFO", "persistence"), "the rewrite")
        run_all(source, ["HSET h later 1", "XADD t 9 a b", "XADD s * a b"])
    copy(node, "import", tmp_path)
    with node.connect() as ours:
        assert new_state(ours, program, has_times=False) == new_state(source, program, has_times=False)


@NEWEST
@pytest.mark.parametrize("way", ["file", "server", "migrate", "migrate-from-cluster"])
def test_the_newest_types_arrive_whole(node, start_redis, program, way):
    is_cluster = way == "migrate-from-cluster"
    options = ["--cluster-enabled", "yes", "--cluster-port", str(test_migration.free_port())]
    source = start_redis(program)
    write_new_features(source, program)
    if way == "file":
        run_all(source, ["SAVE"])
        copy(node, "import", source.rdb)
    elif way == "server":
        copy(node, "import", source.address)
    else:
        sender = start_redis(program, *options) if is_cluster else source
        if is_cluster:
            assert sender("CLUSTER", "ADDSLOTSRANGE", 0, 16383) == "OK"
            wait_for(lambda: b"cluster_state:ok" in sender("CLUSTER", "INFO"), "the cluster to start")
        for key in source("KEYS", "*"):
            if is_cluster:
                assert sender("RESTORE", key, 0, source("DUMP", key)) == "OK"
            assert sender("MIGRATE", node.host, node.port, key, 0, 30_000, "COPY") == "OK", key
            # `MIGRATE` sends a duration, which the transfer shortens.
            if (at_ms := source("PEXPIRETIME", key)) > 0:
                assert is_cluster or abs(node("PEXPIRETIME", key) - at_ms) < 30_000
                assert node("PEXPIREAT", key, at_ms) == 1
    with node.connect() as ours:
        assert new_state(ours, program) == new_state(source, program)


def test_new_stream_state_survives_dump_and_export(node, start_redis):
    newest, older = start_redis(REDIS_8), start_redis()
    with node.connect() as ours:
        write_new_features(ours, REDIS_8)
        before = contents(ours)
        run_all(ours, [("RESTORE", key, 0, ours("DUMP", key), "REPLACE") for key in "st"])
        assert contents(ours) == before
        copy(node, "export", newest.address)
        assert contents(newest) == before
        assert newest("RESTORE", "t2", 0, ours("DUMP", "t")) == newest("RESTORE", "s2", 0, ours("DUMP", "s")) == "OK"
        # An older server gets the released entries as those of a consumer without a name.
        run_all(ours, ["DEL h"])
        copy(node, "export", older.address)
        assert older("XPENDING", "t", "g")[3] == [[b"", b"2"], [b"c", b"1"]]
        *_, first, second, claimed = new_state(ours, REDIS_8)
        assert ([first, second], claimed) == ([entry[0] for entry in before[0, b"s"][0][0][1:3]], [b"3-0", b"2-0"])


def test_a_server_without_pexpiretime_imports(node, start_redis):
    source = start_redis("redis-server", "--rename-command", "PEXPIRETIME", "")
    run_all(source, ["SET expiring 1 EX 9999", "SET lasting 1"])
    copy(node, "import", source.address)
    assert 9000 < node("TTL", "expiring") <= 9999 and node("TTL", "lasting") == -1


def test_a_wrong_stream_length_is_corrected(node, start_redis, tmp_path):
    source = start_redis("redis-server", "--rdbcompression", "no")
    run_all(source, ["XADD s 5-6 a b"])
    # The length and the last ID follow the listpack.
    value = source("DUMP", "s")[:-10].replace(b"\xff\x01\x05\x06", b"\xff\x03\x05\x06")
    assert value != source("DUMP", "s")[:-10]
    (tmp_path / "s.rdb").write_bytes(b"REDIS0010" + value[:1] + string(b"s") + value[1:] + b"\xff" + bytes(8))
    assert imported(node, tmp_path / "s.rdb") == contents(source) and node("XLEN", "s") == 1


@pytest.mark.parametrize("megabytes", [20, pytest.param(100, marks=pytest.mark.long)])
def test_migrate_moves_a_collection_that_exceeds_a_log_entry(cluster, start_redis, megabytes):
    source, elements = start_redis(VALKEY), [random.randbytes(1 << 20) for _ in range(megabytes)]
    run_all(source, [("RPUSH", "big", element) for element in elements])
    leader, follower = cluster.leader(), cluster.followers()[0]
    source.socket.settimeout(60)
    assert source("MIGRATE", follower.host, follower.port, "big", 0, 60_000, "COPY") == "OK"
    assert "BUSYKEY" in str(source("MIGRATE", leader.host, leader.port, "big", 0, 60_000))
    leader.kill()
    wait_for(lambda: follower("LLEN", "big") == megabytes, "a new leader")
    assert all(follower("LINDEX", "big", at) == element for at, element in enumerate(elements))


def test_groups_that_exceed_a_log_entry_import(node, start_redis):
    source = start_redis()
    run_all(source, ["XADD s 1 a b", "XGROUP CREATE s g 0", "XREADGROUP GROUP g c STREAMS s >"])
    run_all(source, [("XGROUP", "CREATECONSUMER", "s", "g", random.randbytes(1 << 20)) for _ in range(17)])
    is_same = imported(node, source.address) == contents(source)
    assert is_same


def test_only_a_payload_may_exceed_the_argument_limit(make_cluster):
    node = make_cluster(1, value_limit_bytes=16 << 20).nodes[0]
    for start in (b"$3\r\nSET\r\n$1\r\nk\r\n$1\r\n0\r\n$17000000", b"$7\r\nRESTORE\r\n$17000000"):
        with node.connect() as client:
            client.socket.sendall(b"*4\r\n" + start + b"\r\n")
            assert "invalid bulk length" in str(client.read())
    with node.connect() as client:
        client.socket.sendall(encode("RESTORE", "k", 0, "")[:-6] + b"$%d\r\n" % ((256 << 20) + 1))
        assert "invalid bulk length" in str(client.read())


@pytest.mark.parametrize(
    ("start", "repeated"),
    [
        (b"*1\r\n$5\r\nMULTI\r\n", b"*2\r\n$3\r\nDEL\r\n$999\r\n%s\r\n" % bytes(999)),
        (b"*9999\r\n", b"$9999\r\n%s\r\n" % bytes(9999)),
    ],
    ids=["transaction", "command"],
)
def test_a_small_file_that_expands_to_a_huge_command_or_transaction_is_refused(node, tmp_path, start, repeated):
    path = tmp_path / "small.aof.gz"
    path.write_bytes(gzip.compress(start) + gzip.compress(repeated * ((1 << 20) // len(repeated))) * 40)
    done = node.cli("import", path, check=False)
    assert (done.returncode, "expands to over 32 MiB" in done.stderr) == (2, True), done.stderr
