"""The FEED option and commands of docs/build/change-feeds.md, on a cluster without faults."""

import select
import time
from contextlib import ExitStack, suppress

import pytest
import redis
from changing import change, fields, keyspace, pipeline, policy, run
from feeds import Bank, FeedError, Ledger, Reader, create, flatten, lines, parse, repeating, reset, scan, sizes
from harness import Error, encode, wait_for


@pytest.fixture
def nodes(shared_cluster):
    yield shared_cluster.nodes
    reset(shared_cluster.nodes[0])


def code(reply):
    """The first word of an error; None for any other reply."""
    return reply.split()[0] if isinstance(reply, Error) else None


def feed(node, line):
    return node("FEED", *line.split())


def now_ms():
    return time.time_ns() // 1_000_000


def assert_gap(reader):
    for node in reader.nodes:
        wait_for(lambda node=node: code(node("FEED", "READ", reader.keyspaces, reader.cursor)) == "FEEDGAP", "FEEDGAP")


def test_a_feed_is_off_until_it_is_turned_on(nodes):
    create(nodes[0], k="PARTITIONS 2", on="DATABASE 3 FEED 64mb", off="FEED off")
    assert sizes(nodes[1]) == {"default": 0, "k": 0, "on": 64 << 20, "off": 0}
    assert policy(nodes[1], "on")["feed"] == 64 << 20
    assert {"keyspace": b"on", "database": 3, "size": 64 << 20} in map(fields, feed(nodes[2], "INFO"))
    for line in ("READ k 0", "READ k $", "READ nosuch 0", "READ on,k 0", "SCAN k 0", "LAG k 0", "SAVE k name 0"):
        assert code(feed(nodes[1], line)) == "NOFEED", line
    run(nodes[0], "SET k:before 1", "KEYSPACE ALTER k FEED 4096", "SET k:after 1")
    reader = Reader(nodes, "k")
    assert reader.lines() == [["set k:after 1"]]
    run(nodes[0], "KEYSPACE ALTER k FEED 1mb", "SET k:larger 1", "KEYSPACE ALTER k READS read-index", "DEL k:larger")
    assert reader.lines() == [["set k:larger 1"], ["del k:larger"]] and sizes(nodes[0])["k"] == 1 << 20
    assert keyspace(nodes[0], "ALTER k FEED off") == "OK"
    assert code(nodes[0]("FEED", "READ", "k", reader.cursor)) == "NOFEED"
    run(nodes[0], "SET k:unseen 1", "KEYSPACE ALTER k FEED 1mb", "SET k:again 1")
    assert_gap(reader)
    assert Reader(nodes, "k").lines() == [["set k:again 1"]]


def test_gossip_and_bad_sizes_are_refused(nodes):
    create(nodes[0], k="FEED 1mb", g="REPLICATION gossip")
    for line in ("CREATE new REPLICATION gossip FEED 1mb", "ALTER g FEED 1mb", "ALTER k REPLICATION gossip"):
        reply = keyspace(nodes[0], line)
        assert isinstance(reply, Error) and "gossip" in reply, (line, reply)
    for size in ([], [""], ["on"], ["-1"], ["4095"], ["1kb"], ["1xb"], ["9" * 20], ["99999999999gb"]):
        for words in (["CREATE", "new"], ["ALTER", "k"]):
            assert code(nodes[0]("KEYSPACE", *words, "FEED", *size)) == "ERR", (words, size)
    assert sizes(nodes[0]) == {"default": 0, "k": 1 << 20, "g": 0}
    change(nodes[0], "ALTER k REPLICATION gossip FEED off")
    change(nodes[0], "ALTER g REPLICATION raft FEED 1mb")
    run(nodes[0], "SET g:a 1")
    assert Reader(nodes, "*").lines() == [["set g:a 1"]]


def test_a_new_database_gets_the_feed_of_default_and_swapdb_renumbers_it(nodes):
    run(nodes[0], "KEYSPACE ALTER default FEED 2mb")
    reader = Reader(nodes, "*")
    assert reader.read() == []
    run(nodes[1], "SET a 1", database=7)
    assert sizes(nodes[1])["db7"] == 2 << 20
    assert [(c.key, c.keyspace, c.database) for c in flatten(reader.drain())] == [(b"a", "db7", 7)]
    run(nodes[1], "SET b 1", "SWAPDB 7 8", database=7)
    assert [(c.key, c.keyspace, c.database) for c in flatten(reader.drain())] == [(b"b", "db7", 8)]


@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py_reads_a_feed(nodes, protocol):
    create(nodes[0], account="PARTITIONS 4 FEED 64mb")
    with nodes[1].client(protocol=protocol, decode_responses=True) as client:
        start = now_ms()
        client.mset({"account:ada": 50, "account:bob": 150})
        client.flushdb()
        cursor, [transfer, [flush]] = client.execute_command("FEED", "READ", "account", 0)
        at, transaction = transfer[0][3:5]
        assert sorted(transfer) == [
            ["account:ada", "set", ["50"], at, transaction, "account", 0, "write"],
            ["account:bob", "set", ["150"], at, transaction, "account", 0, "write"],
        ]
        assert flush[:3] == [None, "flush", []] and flush[4] != transaction and start <= at <= flush[3] <= now_ms()
        assert cursor.isascii() and cursor.isprintable() and " " not in cursor
        assert client.execute_command("feed", "read", "account", cursor, "block", 1)[1] == []
        assert client.execute_command("FEED", "SAVE", "account", "py", cursor) == "OK"
        maps = [client.execute_command("FEED", *words) for words in (["READERS"], ["INFO"], ["LAG", "account", cursor])]
        assert {type(each) for each in (maps[0][0], maps[1][0], maps[2])} == {dict if protocol == 3 else list}
        with pytest.raises(redis.ResponseError, match="NOFEED"):
            client.execute_command("FEED", "READ", "default", 0)


@pytest.mark.parametrize("replication", ["raft", "raft READS stale", "chain", "leader-follower ACKS 0"])
def test_any_node_has_every_acknowledged_change_and_repeats_a_call(nodes, replication):
    create(nodes[0], k=f"REPLICATION {replication} PARTITIONS 3 FEED 1mb")
    cursor = "$"
    for n in range(-1, 20):
        assert n < 0 or nodes[n % 3]("SET", f"k:{n}", n) == "OK"
        replies = [node("FEED", "READ", "k", cursor) for node in nodes]
        for _, transactions in replies:
            assert lines(map(parse, flatten(transactions))) == ([] if n < 0 else [f"set k:{n} {n}"])
            assert transactions == replies[0][1]
        cursor = replies[n % 3][0]


def test_a_transaction_follows_those_whose_writes_it_read(nodes):
    create(nodes[0], a="FEED 8mb", b="REPLICATION chain FEED 8mb", c="REPLICATION leader-follower FEED 8mb")
    run(nodes[0], "MSET a:n 0 b:n 0 c:n 0")
    steps = ["INCR a:n", "COPY a:n b:n REPLACE", "COPY b:n c:n REPLACE"]
    reader, times = Reader(nodes, "a,b,c"), {}
    times |= {(change.keyspace, b"0"): change.time for change in flatten(reader.drain())}

    def check():
        for each in flatten(reader.read("COUNT", 3)):
            if each.operation == "set":
                times.setdefault((each.keyspace, each.values[0]), each.time)
                source = {"a": "a", "b": "a", "c": "b"}[each.keyspace]
                assert times[source, each.values[0]] <= each.time
        return True

    with repeating(*(lambda n=n, s=s: run(n, s) for n, s in zip(nodes, steps, strict=True)), check) as progress:
        progress(30)
    assert len([name for name, _ in times if name == "c"]) > 1


def test_count_and_size_limit_a_reply(nodes):
    create(nodes[0], k="PARTITIONS 2 FEED 32mb")
    run(nodes[0], *(f"SET k:{n} v" for n in range(1100)))
    reader = Reader(nodes, "k")
    assert [len(reader.read(*options)) for options in (["COUNT", 1], [], ["COUNT", 100_000], [])] == [1, 1000, 99, 0]
    run(nodes[0], ("MSET", *(word for n in range(50) for word in (f"k:{n}", "w"))))
    assert [len(transaction) for transaction in reader.read("COUNT", 1)] == [50]
    for n in range(20):
        run(nodes[0], ("SET", f"k:{n}", bytes(512 << 10)))
    counts = [len(transactions) for transactions in iter(reader.read, [])]
    assert sum(counts) == 20 and max(counts) <= 10, counts


def test_match_selects_keys(nodes):
    create(nodes[0], k="PARTITIONS 3 FEED 1mb")
    run(nodes[0], "MSET k:user:1 a k:order:1 b", *(f"SET k:order:{n} c" for n in range(1500)), "SET k:user:2 d")
    reader = Reader(nodes, "k")
    assert reader.lines("MATCH", "k:user:[12]", "COUNT", 1) == [["set k:user:1 a"], ["set k:user:2 d"]]
    assert reader.read() == []
    run(nodes[0], "FLUSHDB")
    assert reader.lines("MATCH", "k:user:*") == [["flush k"]], "a flush deletes matching keys too"


def has_reply(connection):
    return bool(select.select([connection.socket], [], [], 0)[0])


def test_block_waits_for_a_matching_change(nodes):
    create(nodes[0], k="PARTITIONS 3 FEED 1mb")
    reader = Reader.from_now(nodes, "k")

    def blocked_seconds():
        start = time.monotonic()
        assert reader.read("BLOCK", 200) == []
        seconds = time.monotonic() - start
        assert seconds >= 0.2
        return seconds

    # A busy machine only adds to the time of a call, so the fastest one shows the node's own limit.
    wait_for(lambda: blocked_seconds() < 1, "a call that ends soon after its time")
    with nodes[1].connect() as connection:
        connection.socket.sendall(encode(*"FEED READ k $ MATCH k:b* BLOCK 0".split()) + encode("ECHO", "behind"))
        assert reader.read("BLOCK", 200) == []
        run(nodes[0], "SET k:a 1")
        assert reader.lines("BLOCK", 100) == [["set k:a 1"]] and not has_reply(connection)
        run(nodes[0], "SET k:b 2")
        assert lines(map(parse, flatten(connection.read()[1]))) == ["set k:b 2"]
        assert connection.read() == b"behind"
        client_id = connection("CLIENT", "ID")
        connection.send("FEED", "READ", "k", "$", "BLOCK", 0)
        wait_for(lambda: nodes[1]("CLIENT", "UNBLOCK", client_id) == 1, "a blocked client")
        assert not isinstance(connection.read(), Error) and connection("PING") == "PONG"


@pytest.mark.parametrize("count", [100, pytest.param(900, marks=pytest.mark.long)])
def test_many_blocked_readers_all_get_each_change(nodes, count):
    create(nodes[0], k="PARTITIONS 4 FEED 1mb")
    reader = Reader.from_now(nodes, "k")
    with ExitStack() as stack:
        connections = [stack.enter_context(nodes[n % 3].connect()) for n in range(count)]
        for turn in range(3):
            for connection in connections:
                connection.send("FEED", "READ", "k", reader.cursor, "BLOCK", 0)
            assert reader.read("BLOCK", 100) == []
            for _ in range(10):
                connections.pop().close()
            run(nodes[turn], f"MSET k:a {turn} k:b {turn} k:c {turn}")
            [expected] = reader.drain()
            for connection in connections:
                assert sorted(map(parse, *connection.read()[1])) == sorted(expected)


@pytest.mark.parametrize("count", [60, pytest.param(900, marks=pytest.mark.long)])
def test_idle_watchers_get_their_own_keys_after_other_writes(nodes, count):
    create(nodes[0], k="PARTITIONS 4 FEED 16mb")
    cursor = Reader.from_now(nodes, "k").cursor
    with ExitStack() as stack:
        connections = [stack.enter_context(nodes[n % 3].connect()) for n in range(count)]
        for n, connection in enumerate(connections):
            connection.send("FEED", "READ", "k", cursor, "MATCH", f"k:config:{n}", "BLOCK", 0)
        for n, connection in enumerate(connections):
            run(nodes[n % 2], f"MSET k:a {n} k:b {n}", f"SET k:c {n}")
            assert not has_reply(connection)
            run(nodes[2], f"MSET k:config:{n} new k:a {n}")
            assert lines(map(parse, flatten(connection.read()[1]))) == [f"set k:config:{n} new"]


@pytest.mark.parametrize("line", ["ALTER k FEED off", "DROP k"])
def test_a_blocked_reader_learns_that_its_feed_is_gone(nodes, line):
    create(nodes[0], k="PARTITIONS 2 FEED 1mb")
    reader = Reader.from_now(nodes, "k")
    with nodes[1].connect() as connection:
        connection.send("FEED", "READ", "k", reader.cursor, "BLOCK", 0)
        assert reader.read("BLOCK", 100) == []
        assert keyspace(nodes[0], line) == "OK"
        assert code(connection.read()) == "NOFEED"


def test_keyspaces_are_read_together_or_apart(nodes):
    create(nodes[0], a="PARTITIONS 2 FEED 1mb", b="REPLICATION chain FEED 1mb", c="FEED 1mb", plain="")
    run(nodes[0], "MSET a:k 1 b:k 1 c:k 1 plain:k 1")
    for names, expected in [("a", "a"), ("b,a", "ab"), ("a,a", "a"), ("*", "abc")]:
        assert [sorted(each) for each in Reader(nodes, names).lines()] == [[f"set {name}:k 1" for name in expected]]
    assert Reader(nodes, "b,a", Reader.from_now(nodes, "a,b").cursor).read() == []
    everything = Reader.from_now(nodes, "*")
    with nodes[1].connect() as blocked:
        blocked.send("FEED", "READ", "*", everything.cursor, "BLOCK", 0)
        create(nodes[0], d="PARTITIONS 2 FEED 1mb", unread="")
        run(nodes[0], "SET d:k 1")
        assert lines(map(parse, flatten(blocked.read()[1]))) == ["set d:k 1"]
    assert everything.lines() == [["set d:k 1"]]
    named = Reader.from_now(nodes, "a")
    for line in ("ALTER plain FEED 1mb", "ALTER b FEED off", "DROP c"):
        everything = Reader.from_now(nodes, "*")
        assert keyspace(nodes[0], line) == "OK"
        assert_gap(everything)
        assert named.read() == []


@pytest.mark.parametrize("end", ["DROP b", "ALTER b FEED off", None], ids=["dropped", "turned off", "trimmed"])
def test_a_reader_of_all_keyspaces_learns_of_one_that_it_missed(nodes, end):
    create(nodes[0], a="FEED 1mb")
    reader = Reader.from_now(nodes, "*")
    create(nodes[0], b="FEED 4kb")
    run(nodes[0], *(f"SET b:{n} {n:01000}" for n in range(1 if end else 20)))
    assert end is None or keyspace(nodes[0], end) == "OK"
    assert code(nodes[0]("FEED", "READ", "*", reader.cursor)) == "FEEDGAP"


def test_a_feed_that_began_later_is_read_with_an_older_one(nodes):
    create(nodes[0], a="PARTITIONS 2 FEED 1mb", b="PARTITIONS 2")
    run(nodes[0], "MSET a:k 1 b:k 1", "KEYSPACE ALTER b FEED 1mb", "MSET a:k 2 b:k 2")
    assert [sorted(each) for each in Reader(nodes, "a,b").lines()] == [["set a:k 2", "set b:k 2"]]
    assert Reader(nodes, "a").lines() == [["set a:k 1"], ["set a:k 2"]]


def test_a_feed_is_turned_on_under_load(nodes):
    create(nodes[0], a="PARTITIONS 2 FEED 1mb", b="PARTITIONS 3")
    bank = Bank(nodes, "a", "b")
    with repeating(*[bank.transfer] * 3) as progress:
        for _ in range(3):
            run(nodes[0], "KEYSPACE ALTER b FEED off", "KEYSPACE ALTER b FEED 1mb")
            ledger, oldest = Ledger(bank), Ledger(bank, is_partial=True)
            reader = scan(nodes, "a,b", ledger.load)
            progress(3)
            ledger.apply(reader.read())
            oldest.apply(Reader(nodes, "a,b").read())
            assert ledger.numbers and oldest.numbers


BAD_CALLS = """READ; READ k; READ k 0 COUNT; READ k 0 COUNT 0; READ k 0 COUNT -1; READ k 0 COUNT x; READ k 0 BLOCK -1
    ; READ k 0 COUNT 100001; READ k 0 BLOCK x; READ k 0 MATCH; READ k 0 NOSUCH 1; READ k 1; READ k -; READ k 0-0
    ; SCAN k; SCAN k 1; SCAN k $; SCAN k 0 BLOCK 1; SCAN k 0 COUNT 0; SAVE k name; SAVE k name x; SAVE k a/b 0
    ; FORGET k; LAG k; LAG k x; READERS x; INFO x y; NOSUCH"""


def test_bad_calls_and_cursors_get_errors(nodes, node):
    for each in (nodes[0], node):
        create(each, k="PARTITIONS 2 FEED 1mb", other="PARTITIONS 2 FEED 1mb")
        run(each, *(f"SET k:{n} v" for n in range(50)))
    cursor, scanning = feed(nodes[0], "READ k 0 COUNT 5")[0], feed(nodes[0], "SCAN k 0 COUNT 1")[0]
    with nodes[1].connect() as c:
        assert [line for line in BAD_CALLS.split(";") if code(c("FEED", *line.split())) != "ERR"] == []
        assert all(code(c("FEED", "READ", names, 0)) for names in ("", ",", "k,", "k,*", b"\xff"))
        for command, valid, foreign in (("READ", cursor, scanning), ("SCAN", scanning, cursor)):
            damaged = [valid[:length] for length in range(len(valid))] + [valid + b"A", valid * 2, b"\xff" * 9, foreign]
            for at, letter in enumerate(valid[:-1]):
                damaged.append(valid[:at] + (b"2" if letter == ord("1") else b"1") + valid[at + 1 :])
            assert [bad for bad in damaged if bad != b"0" and not code(c("FEED", command, "k", bad))] == []
            assert all(code(c("FEED", command, names, valid)) for names in ("other", "k,other"))
        assert code(c("FEED", "READ", "k", "A" * (1 << 20))) == "ERR"
        assert len(c("FEED", "READ", "k", cursor)[1]) == 45
    assert code(node("FEED", "READ", "k", cursor)), "a cursor of another cluster"
    run(nodes[0], "KEYSPACE DROP k", "KEYSPACE CREATE k PARTITIONS 2 FEED 1mb", *(f"SET k:{n} v" for n in range(50)))
    assert code(nodes[0]("FEED", "READ", "k", cursor)) == "FEEDGAP"


def test_a_partition_keeps_its_latest_changes_and_a_late_reader_gets_an_error(make_cluster):
    nodes = make_cluster(feed_disk_bytes=0).nodes
    create(nodes[0], k="FEED 64kb")
    late, cost = Reader.from_now(nodes, "k"), len("k:0000") + 100 + 20
    run(nodes[0], "FEED SAVE k late $", *(f"SET k:{n:04} {n:0100}" for n in range(2000)))
    assert_gap(late)
    kept = [int(change.key[2:]) for change in flatten(Reader(nodes, "k").drain())]
    assert kept == list(range(2000 - len(kept), 2000)) and 0.9 < len(kept) * cost / (64 << 10) < 1.3, len(kept)
    assert code(feed(nodes[1], "READ k @late")) == code(feed(nodes[1], "LAG k @late")) == "FEEDGAP"
    [row] = map(fields, feed(nodes[1], "READERS"))
    assert row["error"].startswith(b"FEEDGAP")
    run(nodes[0], "KEYSPACE ALTER k FEED 4kb", "SET k:2000 v")
    assert 1 < len(Reader(nodes, "k").drain()) < len(kept) / 4


def test_a_reader_that_has_everything_survives_any_trimming(nodes):
    create(nodes[0], k="PARTITIONS 3 FEED 4kb")
    reader = Reader.from_now(nodes, "k")
    for n in range(30):
        run(nodes[0], ("MSET", "k:a", bytes(1000), f"k:{n}", "v"))
        assert len(reader.drain()) == 1


def test_a_value_larger_than_the_feed_is_delivered_or_reported(nodes):
    create(nodes[0], k="PARTITIONS 2 FEED 4kb")
    reader = Reader.from_now(nodes, "k")
    run(nodes[0], ("SET", "k:large", bytes(1 << 20)))
    try:
        assert [change.values for change in flatten(reader.drain())] == [[bytes(1 << 20)]]
    except FeedError as error:
        assert str(error).startswith("FEEDGAP")
    copy = []
    reader = scan(nodes, "k", copy.extend)
    assert sum(len(change.values[-1]) for change in copy if change.values) == 1 << 20
    run(nodes[0], "SET k:large small")
    assert reader.lines() == [["set k:large small"]]


@pytest.mark.parametrize("start, size", [("$", "8mb"), pytest.param("0", "4kb", marks=pytest.mark.long)])
def test_a_reader_that_starts_under_load_gets_whole_transactions_without_a_gap(nodes, start, size):
    create(nodes[0], a=f"PARTITIONS 3 FEED {size}", b=f"REPLICATION chain PARTITIONS 2 FEED {size}")
    bank, started = Bank(nodes, "a", "b"), []
    with repeating(*[bank.transfer] * 4) as progress:
        progress(40 if start == "0" else 1)
        for _ in range(20):
            reader, ledger = Reader(nodes, "a,b", start), Ledger(bank, is_partial=True)
            ledger.apply(reader.read())
            started.append((reader, ledger))
            progress(1)
    if start == "0":
        assert all(ledger.numbers for _, ledger in started) and 1 not in started[-1][1].numbers
        started = [(Reader(nodes, "a,b"), Ledger(bank, is_partial=True))]
    for reader, ledger in started:
        ledger.apply(reader.drain("COUNT", 50))
        ledger.assert_current()


def test_adopting_and_returning_keys_restarts_the_feed_of_default(nodes):
    run(nodes[0], "KEYSPACE ALTER default FEED 1mb", "SET k:a 1", "SET other 1")
    for line in ("CREATE k ADOPT FEED 1mb", "DROP k KEEP"):
        readers = [Reader.from_now(nodes, "default"), Reader.from_now(nodes, "*")]
        change(nodes[0], line)
        for reader in readers:
            assert_gap(reader)
        copy = []
        reader = scan(nodes, "*", copy.extend)
        run(nodes[0], "SET k:a 1")
        assert sorted(lines(copy)) == ["set k:a 1", "set other 1"] and reader.lines() == [["set k:a 1"]]


def test_a_flush_of_a_cache_is_one_change_or_a_gap(nodes):
    create(nodes[0], k="DATABASE 1 REPLICATION leader-follower ACKS 0 PARTITIONS 3 ATOMICITY partition FEED 1mb")
    create(nodes[0], g="REPLICATION gossip ATOMICITY partition")
    for commands in (["FLUSHDB"], ["MULTI", "FLUSHDB", "EXEC"]):
        run(nodes[0], *(f"SET {n} v" for n in range(12)), database=1)
        reader = Reader.from_now(nodes, "k")
        run(nodes[0], *commands, database=1)
        assert reader.lines() == [["flush k"]]
    run(nodes[0], "MULTI", "SET g:a 1", "FLUSHALL", "EXEC")
    assert_gap(reader)


def test_named_readers_and_their_lag(nodes):
    create(nodes[0], k="PARTITIONS 2 FEED 1mb", other="FEED 1mb")
    assert code(feed(nodes[0], "READ k @index")) == "NOREADER"
    reader, start = Reader.from_now(nodes, "k"), now_ms()
    assert nodes[0]("FEED", "SAVE", "k", "index", reader.cursor) == "OK"
    run(nodes[0], *(f"SET k:{n:03} {n:095}" for n in range(100)))
    written = now_ms()
    assert [len(feed(node, "READ k @index")[1]) for node in nodes] == [100] * 3
    assert code(feed(nodes[0], "READ other @index")) == "NOREADER"
    assert code(nodes[0]("FEED", "SAVE", "other", "index", reader.cursor))
    asked = now_ms()
    [row] = map(fields, feed(nodes[1], "READERS"))
    assert [row[name] for name in ("name", "keyspaces", "cursor", "error")] == [b"index", b"k", reader.cursor, None]
    assert start <= row["saved_ms"] <= written
    lag = fields(nodes[2]("FEED", "LAG", "k", reader.cursor))
    for each in (row, lag):
        assert 100 * 100 < each["lag_bytes"] < 100 * 135 and asked - written <= each["lag_ms"] <= now_ms() - start
    assert lag["complete_ms"] <= reader.drain()[0][0].time
    assert nodes[1]("FEED", "SAVE", "k", "index", reader.cursor) == "OK"
    lag = fields(feed(nodes[1], "LAG k @index"))
    assert (lag["lag_bytes"], lag["lag_ms"]) == (0, 0) and written <= lag["complete_ms"] <= now_ms()
    for name, reply in [("A-z_0." + "n" * 122, None), ("n" * 129, "ERR"), ("", "ERR"), ("a b", "ERR"), ("é", "ERR")]:
        assert code(nodes[0]("FEED", "SAVE", "k", name, reader.cursor)) == reply, name
    assert [feed(node, "FORGET k index") for node in nodes] == [1, 0, 0]
    assert code(feed(nodes[0], "READ k @index")) == "NOREADER"


def test_users_see_only_the_keys_that_they_may_read(nodes):
    create(nodes[0], k="PARTITIONS 2 FEED 1mb")
    users = {
        "all": ("+feed ~*", "abc"),
        "some": ("+feed ~k:a %R~k:b %W~k:c", "ab"),
        "none": ("+feed", ""),
        "reader": ("+@read ~k:c", "c"),
        "selector": ("+feed ~k:a (+set ~k:b)", "a"),
    }
    run(nodes[0], "MSET k:a 1 k:b 1 k:c 1", "ACL SETUSER denied on nopass ~* +@all -feed")
    for user, (rules, visible) in users.items():
        run(nodes[0], f"ACL SETUSER {user} on nopass {rules}")
        with nodes[1].connect() as c:
            _, (_, read), (_, scanned, _) = pipeline(c, [f"AUTH {user} x", "FEED READ * 0", "FEED SCAN k 0"])
            unfiltered = [c("FEED", name, "k", 0, "ALLKEYS", "COUNT", 10) for name in ("READ", "SCAN")]
        assert [code(reply) for reply in unfiltered] == [None if user == "all" else "NOPERM"] * 2, user
        assert len(read) == bool(visible)
        for rows in (flatten(read), scanned):
            assert sorted(row[0].decode() for row in rows) == [f"k:{name}" for name in visible], user
    with nodes[1].connect() as c:
        pipeline(c, ["AUTH denied x"])
        for line in ("READ k 0", "SCAN k 0", "SAVE k n 0", "FORGET k n", "READERS", "LAG k 0", "INFO"):
            assert code(c("FEED", *line.split())) == "NOPERM", line
        pipeline(c, ["AUTH reader x"])
        assert code(c("FEED", "SAVE", "k", "name", "$")) == code(c("FEED", "FORGET", "k", "name")) == "NOPERM"


def test_new_key_patterns_apply_to_a_blocked_reader_and_a_running_scan(nodes):
    create(nodes[0], k="FEED 1mb")
    run(nodes[0], "ACL SETUSER u reset on nopass +feed ~*", *(f"SET k:secret{n} v" for n in range(100)))
    reader, scanning = Reader.from_now(nodes, "k"), feed(nodes[0], "SCAN k 0 COUNT 1")[0]
    with nodes[1].connect() as c:
        pipeline(c, ["AUTH u x"])
        c.send("FEED", "READ", "k", reader.cursor, "BLOCK", 0)
        assert reader.read("BLOCK", 100) == []
        run(nodes[0], "ACL SETUSER u resetkeys ~k:open", "MSET k:secret0 w k:open w")
        # The node may close the connection, as it does when a user loses the command that it is blocked in.
        with suppress(ConnectionError):
            assert lines(map(parse, flatten(c.read()[1]))) == ["set k:open w"]
    with nodes[1].connect() as c:
        assert pipeline(c, ["AUTH u x", ("FEED", "SCAN", "k", scanning)])[1][1] == []


def test_transactions_and_scripts_refuse_feed(nodes):
    create(nodes[0], k="FEED 1mb")
    with nodes[1].connect() as c:
        for line in ("READ k 0 BLOCK 0", "SCAN k 0", "SAVE k name 0"):
            pipeline(c, ["MULTI", "SET k:a 1"])
            assert code(c("FEED", *line.split())) and code(c("EXEC")) == "EXECABORT", line
            assert code(c("EVAL", "return redis.call('FEED', unpack(ARGV))", 1, "k:a", *line.split())), line
            assert code(c("ONCE", "token", "FEED", *line.split())), line
        assert pipeline(c, ["GET k:a", "FEED READERS"]) == [None, []]
        assert len(pipeline(c, ["SET k:a 1", "FEED READ k 0"])[1][1]) == 1, "a pipeline keeps its order"
