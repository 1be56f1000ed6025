"""The changes in a feed, and the copies that FEED READ and FEED SCAN build from them in Redis and Valkey."""

import itertools
import random
import time

import pytest
from changing import fields, fill, pipeline, run
from elections import terms
from feeds import (
    FILTER_OPERATIONS,
    JSON_OPERATIONS,
    OPERATIONS,
    SUGGESTION_OPERATIONS,
    Bank,
    Ledger,
    Mirror,
    Reader,
    Writes,
    create,
    flatten,
    lines,
    mirror_in,
    parse,
    repeating,
    reset,
    scan,
)
from harness import wait_for
from long_commands import load
from reference_servers import REDIS_8, VALKEY
from test_long_commands import bystanders
from test_support import BINARY_WORDS, EXAMPLES, PREPARE, load_scripts

long = pytest.mark.long
# Commands whose changes only Redis 8.8 can repeat.
NOT_IN_VALKEY = "XNACK|XCFGSET"


@pytest.fixture
def nodes(shared_cluster):
    yield shared_cluster.nodes
    reset(shared_cluster.nodes[0])


@pytest.fixture
def mirror(tmp_path):
    with mirror_in(REDIS_8, tmp_path) as mirror:
        yield mirror


@pytest.fixture
def filter_mirror(make_cluster):
    with make_cluster(1).nodes[0].connect() as connection:
        yield Mirror(connection)


@pytest.mark.parametrize("of_filters", [False, True], ids=["redis", "filters"])
def test_the_example_of_every_command_is_mirrored(node, request, of_filters):
    mirror = request.getfixturevalue("filter_mirror" if of_filters else "mirror")
    create(node, five="DATABASE 5 FEED 1mb")
    assert node("KEYSPACE", "ALTER", "default", "FEED", "1mb") == "OK"
    load_scripts(node)
    reader = Reader([node], "default,five")
    for name, example in EXAMPLES.items():
        if name.startswith(("BF.", "JSON.", "FT.")) != of_filters:
            continue
        [row] = node("COMMAND", "INFO", name.replace(" ", "|"))
        *before, last = [[BINARY_WORDS.get(w, w) for w in line.split()] for line in example.split(";")]
        with node.connect() as connection:
            pipeline(connection, [*PREPARE.split(";"), *before])
            mirror.apply(flatten(reader.drain()))
            pipeline(connection, [last])
        if "readonly" in row[2]:
            assert reader.read() == [], example
        else:
            mirror.catch_up(reader, f"after {example}")


@pytest.mark.parametrize(
    "program, policy, rounds",
    [
        (VALKEY, "REPLICATION raft", 4),
        (REDIS_8, "REPLICATION chain", 4),
        pytest.param(REDIS_8, "REPLICATION raft", 100, marks=long),
        pytest.param(VALKEY, "REPLICATION chain", 100, marks=long),
        pytest.param(REDIS_8, "REPLICATION leader-follower ACKS 1", 100, marks=long),
    ],
)
def test_a_mirror_equals_the_store_after_random_writes(nodes, tmp_path, program, policy, rounds):
    create(nodes[0], a=f"{policy} PARTITIONS 3 FEED 8mb", two=f"{policy} DATABASE 2 PARTITIONS 2 FEED 8mb")
    assert nodes[0]("KEYSPACE", "ALTER", "default", "FEED", "8mb") == "OK"
    writes = Writes(nodes[0], ["a:", ""], seed=rounds, skip=NOT_IN_VALKEY if program == VALKEY else "^$")
    reader = Reader(nodes, "a,default,two")
    with mirror_in(program, tmp_path) as mirror:
        for turn in range(rounds):
            with nodes[turn % 3].connect() as connection:
                for _ in range(4):
                    writes.run(connection, len(writes.templates) // 4)
                    mirror.catch_up(reader, f"in round {turn}")
                assert turn % 10 != 2 or connection("FLUSHALL") == "OK"
        assert rounds < 100 or writes.succeeded == set(writes.templates)
        assert len(writes.succeeded) > len(writes.templates) // 2
        assert rounds < 100 or program == VALKEY or mirror.operations == set(OPERATIONS)
        mirror.clear()
        mirror.catch_up(scan(nodes, reader.keyspaces, mirror.apply), "from a scan")


@pytest.mark.parametrize(
    "kind, operations", [("B", FILTER_OPERATIONS), ("J", JSON_OPERATIONS), ("D", SUGGESTION_OPERATIONS)]
)
def test_a_mirror_in_keypact_gets_the_types_of_modules(nodes, filter_mirror, kind, operations):
    create(nodes[0], a="PARTITIONS 3 FEED 8mb")
    writes, reader = Writes(nodes[0], ["a:"], seed=1, skip=rf"^(?!.*\${kind})", with_filters=True), Reader(nodes, "a")
    with nodes[1].connect() as connection:
        for turn in range(30):
            writes.run(connection)
            filter_mirror.catch_up(reader, f"in round {turn}")
    assert writes.succeeded == set(writes.templates) and filter_mirror.operations >= set(operations)
    filter_mirror.clear()
    filter_mirror.catch_up(scan(nodes, reader.keyspaces, filter_mirror.apply), "from a scan")


def test_the_random_writes_have_every_write_command(nodes):
    rows = [row for parent in nodes[0]("COMMAND") for row in parent[9] or [parent]]
    names = {row[0].decode().upper().replace("|", " ") for row in rows if "write" in row[2] and row[3]}
    text = f" {' '.join(Writes(nodes[0], [''], 0, with_filters=True).templates)} "
    assert len(names) > 100 and [name for name in names if f" {name} " not in text] == []


# Each command follows the previous ones.
RESULTS = [
    ("INCRBY k:n 5", ["set k:n 5"]),
    ("INCRBYFLOAT k:n 0.5", ["set k:n 5.5"]),
    ("EXPIREAT k:n 9000000000", ["pexpireat k:n 9000000000000"]),
    ("PERSIST k:n", ["persist k:n"]),
    ("SET k:n 1 EXAT 9000000000", ["set k:n 1 PXAT 9000000000000"]),
    ("GETDEL k:n", ["del k:n"]),
    ("SADD k:set a", ["sadd k:set a"]),
    ("SPOP k:set", ["srem k:set a"]),
    ("HINCRBY k:hash f 2", ["hset k:hash f 2"]),
    ("HEXPIREAT k:hash 9000000000 FIELDS 1 f", ["hpexpireat k:hash 9000000000000 FIELDS 1 f"]),
    ("ZINCRBY k:zset 1.5 m", ["zadd k:zset 1.5 m"]),
    ("ZPOPMIN k:zset", ["zrem k:zset m"]),
    ("RPUSH k:list a b", ["rpush k:list a b"]),
    ("BLPOP k:list 0", ["lpop k:list 1"]),
    ("XADD k:stream 5-* f v", ["xadd k:stream 5-0 f v"]),
    ("FLUSHDB", ["flush k"]),
]
NO_CHANGE = """DEL k:none; SET k:s w NX; SET k:none v XX; SETNX k:s w; MSETNX k:s w k:none w; PERSIST k:s; GETEX k:s
    ; EXPIRE k:none 9; EXPIRE k:s 9 XX; SETRANGE k:s 0 ; SADD k:set a; SREM k:set b; SMOVE k:set k:none b; HDEL k:hash g
    ; HSETNX k:hash f w; HPERSIST k:hash FIELDS 1 f; ZADD k:zset 1 m; ZADD k:zset GT 0 m; ZREM k:zset n; LPOP k:none
    ; ZREMRANGEBYSCORE k:zset 5 6; LREM k:list 0 z; LINSERT k:list BEFORE z y; LTRIM k:list 0 -1; LPOP k:list 0
    ; LPUSHX k:none a; XDEL k:x 9-9; XTRIM k:x MAXLEN 5; XACK k:x g 1-1; PFADD k:hll a; RENAMENX k:s k:set
    ; COPY k:s k:set; RENAME k:set k:set; SINTERSTORE k:none k:set k:none; INCR k:s; LPUSH k:s a; ONCE t INCR k:n
    ; EVAL return(1) 1 k:s; MULTI; GET k:s; GET k:none; EXEC; MULTI; SET k:s w; DISCARD; MULTI; SET k:s w; NOSUCH; EXEC"""


def test_results_are_recorded_and_not_requests(nodes):
    create(nodes[0], k="PARTITIONS 4 FEED 1mb")
    reader = Reader(nodes, "k")
    for command, expected in RESULTS:
        run(nodes[0], command)
        assert reader.lines() == [expected], command
    *_, at = run(nodes[0], "SADD k:a m", "SADD k:b old", "EXPIRE k:a 9000", "PEXPIRETIME k:a")
    assert reader.lines()[-1] == [f"pexpireat k:a {at}"]
    run(nodes[0], "RENAME k:a k:b")
    [renamed] = reader.lines()
    assert [line for line in renamed if line != "del k:a"] == ["del k:b", "sadd k:b m", f"pexpireat k:b {at}"]
    assert "del k:a" in renamed


def test_what_changes_nothing_or_does_not_commit_is_left_out(nodes):
    create(nodes[0], k="PARTITIONS 4 FEED 1mb")
    run(nodes[0], "SET k:s v", "SADD k:set a", "HSET k:hash f v", "ZADD k:zset 1 m", "RPUSH k:list a", "PFADD k:hll a")
    run(nodes[0], "XADD k:x 1-1 f v", "XGROUP CREATE k:x g 0", "ONCE t INCR k:n")
    reader, recorded = Reader.from_now(nodes, "k"), {}
    with nodes[1].connect() as connection:
        for line in NO_CHANGE.split(";"):
            connection(*line.split(), *([""] if "SETRANGE" in line else []))
            recorded[line] = reader.lines()
        assert {line: changes for line, changes in recorded.items() if changes} == {}
        pipeline(connection, ["WATCH k:s", "MULTI", "MSET k:a 1 k:b 1 k:c 1"])
        run(nodes[0], "SET k:s w")
        assert connection("EXEC") is None
    assert reader.lines() == [["set k:s w"]]


# Each line has the commands that prepare key `a`, and after `=>` those under test.
RARE_CASES = """RPUSH a 1; EXPIRE a 9000 => LMOVE a a LEFT RIGHT
    RPUSH a 1; EXPIRE a 9000 => LPOP a; RPUSH a 2
    RPUSH a 1 2 3 4 5 => LTRIM a 3 1; RPUSH a 1 2 1 2 1; LREM a -2 1; LSET a -1 x; RPOP a 99
    SADD a 1; EXPIRE a 9000 => SMOVE a a 1; SADD a 2; SREM a 1
    SADD a 1; EXPIRE a 9000 => SUNIONSTORE a a a
    ZADD a 1 m; EXPIRE a 9000 => ZADD a -0 m 1e308 n 5e-324 o inf p; ZINCRBY a 0.1 m; ZRANGESTORE a a 1 -1
    HSET a f 1; EXPIRE a 9000; HEXPIRE a 900 FIELDS 1 f => HINCRBY a f 1; HSETEX a KEEPTTL FIELDS 2 f 3 g 4
    HSET a f 1; EXPIRE a 9000 => HSETEX a PXAT 1 FIELDS 2 f 2 g 2; HSETNX a g 1
    HSETEX a EX 900 FIELDS 2 f 1 g 1 => HSET a f 1; HGETEX a PERSIST FIELDS 2 g g
    SET a 10 EX 9000 => INCR a; APPEND a 1; SETRANGE a 9 x; SETBIT a 900 0; BITFIELD a OVERFLOW FAIL INCRBY u2 4000 9
    SET a 1 EX 9000 => GETSET a 1
    RPUSH a 1; EXPIRE a 9000 => SET a 1 KEEPTTL
    PFADD a 1; EXPIRE a 9000 => PFADD a 2; PFMERGE a a
    XADD a 1 f v; EXPIRE a 9000 => XDEL a 1; XADD a MAXLEN 0 2 f v
    XGROUP CREATE a g 0 MKSTREAM => XGROUP DESTROY a g
    XADD a 1 f v; XGROUP CREATE a g 0 => XADD a 2 f v; XREADGROUP GROUP g c STREAMS a >; XDEL a 2; XTRIM a MAXLEN 0
    {stream} => XDEL a 1 3; XREADGROUP GROUP g c STREAMS a 0; XNACK a g FAIL IDS 2 2 3
    {stream} => XDEL a 2; XAUTOCLAIM a g d 0 0; XGROUP DELCONSUMER a g c
    {stream} => XACK a g 2; XTRIM a MAXLEN 0 ACKED
    {stream} => XTRIM a MAXLEN 1 DELREF; XGROUP DESTROY a g; XGROUP CREATE a g 0; XREADGROUP GROUP g c STREAMS a >
    {stream} => XDEL a 3; XSETID a 9 ENTRIESADDED 2 MAXDELETEDID 1
    {stream} => XTRIM a MAXLEN 0; XSETID a 1; XADD a 2 new value"""
STREAM = "XADD a 1 f v; XADD a 2 f v; XADD a 3 f v; XGROUP CREATE a g 0; XREADGROUP GROUP g c STREAMS a >"


@pytest.mark.parametrize("form", ["alone", "across partitions"])
def test_rare_cases_are_mirrored_and_their_results_copied(nodes, mirror, form):
    create(nodes[0], k="DATABASE 1 FEED 1mb", other="")
    reader, wrong = Reader(nodes, "k"), {}
    for case in RARE_CASES.format(stream=STREAM).splitlines():
        before, commands = (part.split(";") for part in case.split(" => "))
        if form == "across partitions":
            commands = ["MULTI", *commands, "SELECT 0", "INCR other:n", "EXEC"]
        for step in (["FLUSHDB", *before, *commands], ["COPY a b"]):
            run(nodes[0], *step, database=1)
            try:
                mirror.apply(flatten(reader.drain()))
                assert not (differences := mirror.differences(nodes[0], "k")), differences
            except AssertionError as error:
                wrong.setdefault(case, str(error).splitlines()[0])
    assert not wrong, "\n".join(f"{case}: {error}" for case, error in wrong.items())


SMALL_CHANGES = """SADD set new; SPOP set; SMOVE set set2 m1; HSET hash new 1; HINCRBY hash m1 1; HDEL hash m2
    ; HEXPIRE hash 9000 FIELDS 1 m3; HPERSIST expiring FIELDS 1 m1; ZINCRBY zset 1 m1; ZPOPMAX zset
    ; ZREMRANGEBYRANK zset 5 6; LPUSH list a; LSET list 900 a; LINSERT list AFTER 777 a; LREM list 1 778
    ; LTRIM list 1 -2; LMOVE list list LEFT RIGHT; LMOVE list repeats LEFT LEFT; GEOADD geo 1 1 new; APPEND text a
    ; SETRANGE text 900 a; SETBIT text 9001 0; BITFIELD text SET u8 0 1 SET u8 120000 1; EXPIRE text 9000; PERSIST text
    ; GETEX text EX 9000; EXPIRE set 9000; XADD pending * f v; XREADGROUP GROUP g d STREAMS pending >; XACK pending g 5-0
    ; XCLAIM pending g d 0 6-0; XDEL pending 7-0; XTRIM pending MINID 3; XGROUP CREATE pending h 0
    ; EVAL return(redis.call('SADD',KEYS[1],'x')) 1 set; ONCE t HSET hash x 1; DEL zset"""


def test_the_size_of_a_change_does_not_follow_its_value(nodes):
    create(nodes[0], k="DATABASE 1 PARTITIONS 4 FEED 8mb")
    with nodes[0].connect() as connection:
        pipeline(connection, ["SELECT 1"])
        for name in "set set2 hash expiring zset list repeats geo text pending".split():
            load(connection, name, 2000)
        reader, sizes = Reader.from_now(nodes, "k"), {}
        for line in SMALL_CHANGES.split(";"):
            pipeline(connection, [line])
            sizes[line] = sum(len(value) + 1 for change in flatten(reader.drain()) for value in [b"", *change.values])
    assert {line: size for line, size in sizes.items() if not 0 < size < 200} == {}


def test_a_sparse_hyperloglog_is_recorded_in_small_patches(nodes, mirror):
    create(nodes[0], k="FEED 8mb")
    reader, additions = Reader(nodes, "k"), [f"PFADD k:page visitor:{number}" for number in range(500)]
    with nodes[0].connect() as connection:
        replies = pipeline(connection, additions)
    changes = flatten(reader.drain())
    stale_mark = [b"15", b"\x80"]
    assert sum(list(change.values) != stale_mark for change in changes) == sum(replies)
    assert sum(len(value) for change in changes for value in change.values) < 120 * len(additions)
    mirror.apply(changes)
    mirror.catch_up(reader)
    # The other server can read the patched value, and would have built the same registers.
    own = [addition.replace("k:page", "own") for addition in additions]
    *own_replies, own_count, count = pipeline(mirror.connection, [*own, "PFCOUNT own", "PFCOUNT k:page"])
    assert (own_replies, own_count, count) == (replies, count, nodes[0]("PFCOUNT", "k:page"))
    # It has now cached that estimate.
    run(nodes[0], *(f"PFADD k:page later:{number}" for number in range(3)))
    mirror.apply(flatten(reader.drain()))
    assert count < mirror.connection("PFCOUNT", "k:page") == nodes[0]("PFCOUNT", "k:page")


def test_served_blocking_commands_are_recorded(nodes, mirror):
    create(nodes[0], k="PARTITIONS 2 FEED 1mb")
    run(nodes[0], "XGROUP CREATE k:x g $ MKSTREAM")
    reader = Reader(nodes, "k")
    for blocked, write in [
        ("BLPOP k:l 0", "RPUSH k:l a b"),
        ("BLMOVE k:{t}a k:{t}b LEFT LEFT 0", "RPUSH k:{t}a a"),
        ("BZPOPMIN k:z 0", "ZADD k:z 1 a 2 b"),
        ("BRPOP k:renamed 0", "RENAME k:l k:renamed"),
        ("XREADGROUP GROUP g c BLOCK 0 STREAMS k:x >", "XADD k:x * f v"),
    ]:
        with nodes[1].connect() as connection, nodes[1].client() as client:
            connection.send(*blocked.split())
            wait_for(lambda client=client: client.info("clients")["blocked_clients"] == 1, blocked)
            run(nodes[2], write)
            assert isinstance(connection.read(), list | bytes)
        mirror.apply(flatten(reader.drain()))
        assert mirror.differences(nodes[0], "k") == {}


@pytest.mark.parametrize("replication", ["raft", "chain", "leader-follower"])
def test_expired_keys_and_fields_are_deleted_without_any_command(nodes, replication):
    create(nodes[0], k=f"REPLICATION {replication} PARTITIONS 2 FEED 1mb")
    reader = Reader(nodes, "k")

    def longest_delay_ms():
        run(nodes[0], "HSET k:h stays 1", "SET k:s v PX 200", "HSETEX k:h PX 200 FIELDS 1 f v")
        changes = []
        while len(expired := [change for change in changes if change.cause == "expired"]) < 2:
            changes += flatten(wait_for(lambda: reader.read("BLOCK", 1000), "expiry"))
        assert sorted(lines(expired)) == ["del k:s", "hdel k:h f"]
        deadlines = {c.key: int(c.values[2 if c.operation == "set" else 0]) for c in changes if len(c.values) > 2}
        delays_ms = [change.time - deadlines[change.key] for change in expired]
        assert min(delays_ms) >= 0, changes
        return max(delays_ms)

    # A busy machine only adds to a delay, so the shortest one shows the node's own.
    wait_for(lambda: longest_delay_ms() < 2000, "prompt deletions")


def test_evictions_are_recorded_and_the_feed_causes_none(nodes, mirror):
    create(nodes[0], k="PARTITIONS 2 MAXMEMORY 1mb EVICTION allkeys-lru FEED 8mb")
    run(nodes[0], *[("SET", f"k:{n % 10}", bytes([n]) * 20_000) for n in range(150)])
    assert {change.cause for change in flatten(Reader(nodes, "k").drain())} == {"write"}
    for start in range(0, 100, 10):
        run(nodes[0], *[("SET", f"k:{n}", bytes(20_000)) for n in range(start, start + 10)])
    wait_for(lambda: nodes[0]("DBSIZE") < 55, "evictions")
    mirror.catch_up(Reader(nodes, "k"))
    evicted = [change for change in flatten(Reader(nodes, "k").drain()) if change.cause == "evicted"]
    assert len(evicted) >= 45 and {change.operation for change in evicted} == {"del"}


def test_a_flush_is_one_change_of_each_keyspace(nodes):
    create(nodes[0], a="PARTITIONS 4 FEED 1mb", b="REPLICATION chain PARTITIONS 3 FEED 1mb", c="DATABASE 1 FEED 1mb")
    create(nodes[0], plain="PARTITIONS 2", gossip="REPLICATION gossip PARTITIONS 2")
    reader = Reader(nodes, "*")
    for command, flushed in [("FLUSHDB", "ab"), ("FLUSHALL ASYNC", "abc")]:
        run(nodes[0], *(f"SET {name}:{n} v" for name in ("a", "b", "plain", "gossip") for n in range(12)))
        run(nodes[0], "SET key v", database=1)
        reader.drain()
        # A gossip replica flushes only the keys that it has received.
        wait_for(lambda: len(nodes[1]("KEYS", "gossip:*")) == 12, "the gossip keys")
        run(nodes[1], command)
        assert [sorted(transaction) for transaction in reader.lines()] == [[f"flush {name}" for name in flushed]]
        wait_for(lambda: nodes[1]("DBSIZE") == 0, "empty keyspaces")


@pytest.mark.parametrize("replication", ["raft", "chain", "leader-follower"])
def test_a_scan_under_load_is_exact_and_the_feed_continues_it(nodes, mirror, replication):
    create(nodes[0], k=f"REPLICATION {replication} PARTITIONS 4 FEED 16mb", other="PARTITIONS 2 FEED 16mb")
    fill(nodes[0], "k")
    bank, writes = Bank(nodes, "k", "other"), Writes(nodes[0], ["k:", "other:"], seed=1, skip="SELECT|DB 2|MOVE .K")
    with nodes[2].connect() as c, repeating(bank.transfer, bank.transfer, lambda: writes.run(c, 5)) as progress:
        progress()
        ledger = Ledger(bank)

        def apply(changes):
            mirror.apply(changes)
            ledger.load(changes)

        reader = scan(nodes, "k,other", apply, "COUNT", 10)
        assert ledger.total() == 0
        progress()
    transactions = reader.drain()
    ledger.apply(transactions)
    ledger.assert_current()
    mirror.apply(flatten(transactions))
    mirror.catch_up(reader)


def test_every_scan_holds_whole_transactions(nodes):
    create(nodes[0], a="PARTITIONS 4 FEED 16mb", b="REPLICATION chain PARTITIONS 2 FEED 16mb")
    bank, copies = Bank(nodes, "a", "b"), []
    with repeating(*[bank.transfer] * 4) as progress:
        for _ in range(10):
            progress(1)
            copies.append((ledger := Ledger(bank), scan(nodes, "*", ledger.load, "COUNT", random.choice([1, 100]))))
            assert ledger.total() == 0
    for ledger, reader in copies:
        ledger.apply(reader.drain())
        ledger.assert_current()


def test_a_scan_sends_large_collections_in_parts_and_as_they_were(nodes, mirror):
    create(nodes[0], k="DATABASE 1 PARTITIONS 2 FEED 1mb")
    names = ["set", "hash", "expiring", "zset", "list", "pending"]
    with nodes[0].connect() as connection:
        pipeline(connection, ["SELECT 1", ("SET", b"\0\xff\r\n", random.randbytes(9 << 20)), ("SET", "", "")])
        for name in names:
            load(connection, name, 2000)
        pipeline(connection, ["XDEL pending 1-0 77-0 2000-0", "EXPIRE list 9000", "XGROUP CREATE empty g $ MKSTREAM"])
        replies, turns = [], itertools.count()

        def apply(changes):
            mirror.apply(changes)
            replies.append(changes)
            turn = next(turns)
            pipeline(connection, ["LPOP list", f"SREM set m{turn}", f"ZINCRBY zset 9 m{turn}", f"SET new{turn} v"])

        reader = scan(nodes, "k", apply, "COUNT", 500)
    assert {change.cause for change in replies[0]} == {"scan"}
    assert sum(any(change.key == b"pending" for change in changes) for changes in replies) > 1
    assert max(len(change.values) for change in flatten(replies)) < 2000
    mirror.catch_up(reader)


def test_a_scan_call_can_be_repeated_at_any_node_and_takes_a_pattern(nodes):
    create(nodes[0], k="PARTITIONS 3 FEED 1mb")
    assert nodes[0]("FEED", "SCAN", "k", 0)[1] == []
    run(nodes[0], *(f"SET k:{n} v" for n in range(200)))
    cursor, keys = b"0", []
    while cursor != b"0" or not keys:
        replies = [node("FEED", "SCAN", "k", cursor, "MATCH", "k:1*", "COUNT", 20) for node in nodes]
        first, *repeats = [(following, [parse(row).key for row in rows]) for following, rows, _ in replies]
        assert cursor == b"0" or repeats == [first] * 2
        cursor, keys = first[0], keys + first[1]
    assert sorted(keys) == sorted(b"k:%d" % n for n in range(200) if str(n).startswith("1"))


def test_a_flush_during_a_scan_comes_in_the_feed(nodes, mirror):
    create(nodes[0], k="PARTITIONS 3 FEED 1mb")
    run(nodes[0], *(f"SET k:{n} v" for n in range(300)))
    interruptions = ["SET k:after v", "FLUSHALL"]

    def apply(changes):
        mirror.apply(changes)
        assert not interruptions or run(nodes[0], interruptions.pop()) == ["OK"]

    reader = scan(nodes, "k", apply, "COUNT", 20)
    assert mirror.connection("DBSIZE") == 300
    mirror.catch_up(reader)


@long
def test_an_abandoned_scan_ends_after_a_minute(nodes):
    create(nodes[0], k="FEED 1mb")
    run(nodes[0], *(f"SET k:{n} v" for n in range(5000)))
    kept, abandoned = (nodes[0]("FEED", "SCAN", "k", 0, "COUNT", 10)[0] for _ in range(2))
    for _ in range(3):
        time.sleep(23)
        kept, changes, _ = nodes[1]("FEED", "SCAN", "k", kept, "COUNT", 10)
        assert changes
    assert nodes[1]("FEED", "SCAN", "k", abandoned).startswith("FEEDGAP")


@long
@pytest.mark.timeout(1800)
def test_a_million_keys_are_scanned_and_read(cluster):
    nodes, count = cluster.nodes, 1_000_000
    create(nodes[0], k="DATABASE 1 PARTITIONS 8 FEED 64mb")
    with nodes[0].connect(timeout=240) as connection:
        pipeline(connection, ["SELECT 1"])
        load(connection, "keys", count)
    expected = {b"key:%d" % n: b"%d" % n for n in range(count)}
    read, scanned = [], []
    reader = Reader(nodes, "k")
    while transactions := reader.read():
        read += [(change.key, change.values[0]) for change in flatten(transactions)]
    reader = scan(nodes, "k", lambda changes: scanned.extend((c.key, c.values[0]) for c in changes), "COUNT", 10_000)
    assert len(read) == len(scanned) == count and dict(read) == dict(scanned) == expected
    assert reader.read() == []


@long
@pytest.mark.timeout(1800)
def test_renaming_a_million_members_stalls_no_other_client(cluster):
    nodes, count = cluster.nodes, 1_000_000
    create(nodes[0], k="DATABASE 1 FEED 256mb")
    with nodes[0].connect(timeout=240) as connection:
        pipeline(connection, ["SELECT 1"])
        load(connection, "zset", count)
        reader = Reader.from_now(nodes, "k")
        with bystanders(cluster) as latencies:
            before = terms(cluster)
            assert connection("RENAME", "zset", "renamed") == "OK"
            # Only the first line of the reply is read now: parsing it would delay this process's other threads.
            with nodes[1].connect(timeout=240) as waiting:
                waiting.send("FEED", "READ", "k", reader.cursor)
                assert waiting.input.readline() == b"*2\r\n"
            answered = len(latencies)
            wait_for(lambda: len(latencies) > answered + 30, "the other clients")
    assert terms(cluster) == before and max(latencies) < 1
    [transaction] = reader.drain()
    members = [member for change in transaction if change.operation == "zadd" for member in change.values[1::2]]
    assert len(members) == len(set(members)) == count
    assert fields(nodes[0]("FEED", "LAG", "k", reader.cursor))["lag_bytes"] == 0
