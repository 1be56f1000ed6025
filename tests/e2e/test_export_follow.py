"""`keypact export --follow` and `--promote`, into Redis 7.0, Redis 8, Valkey and a second Keypact cluster."""

import json
import os
import pty
import random
import select
import signal
import socket
import subprocess
import threading
import time
from contextlib import ExitStack, contextmanager, suppress

import pytest
from changing import keyspace, layout, pipeline, run
from feeds import Writes, create, follower_readers, repeating, sizes
from harness import BINARY, Error, Node, encode, keypact, wait_for
from ports import free_port
from test_follow import Follower, Redis, replicated_contents
from test_migration import FUTURE_MS, LIBRARY, populate
from test_tls import Secure
from test_tls import start as start_secure

STATE_KEY = b"keypact-export-follow"
YEAR_MS = 365 * 86_400_000


def url(server, path=""):
    return f"redis://127.0.0.1:{server.port}{path}"


class Exporter(Follower):
    def __init__(self, directory, node, address, flags):
        self.command = [BINARY, "export", "--follow", "--json", address, "--port", str(node.port), *flags]
        self.output, self.errors = (directory / f"{name}-{id(self)}" for name in ("out", "err"))
        self.start()

    def said(self, text):
        self.wait(lambda: text in self.errors.read_text(), repr(text))

    def fails(self, text, code=2):
        assert self.process.wait(60) == code, self.errors.read_text()
        assert text in self.errors.read_text()

    def settle(self, node, target, database=0):
        """Waits until the target has all earlier writes of the marker's keyspace."""
        value = run(node, "INCR marker", database=database)[0]
        self.wait(lambda: run(target, "GET marker", database=database) == [b"%d" % value], "the latest write")


@pytest.fixture
def cleanup():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def source(node):
    """A one-node cluster whose `default` has a feed."""
    assert keyspace(node, "ALTER default FEED 16mb") == "OK"
    return node


@pytest.fixture
def start_target(tmp_path, cleanup, make_cluster):
    def start(program="valkey", *options):
        if program == "keypact":
            return make_cluster(1).nodes[0]
        cleanup.callback((server := Redis(tmp_path, program, options)).kill)
        return server

    return start


@pytest.fixture
def export(tmp_path, cleanup):
    def start(node, target, *flags, path=""):
        exporter = Exporter(tmp_path, node, target if isinstance(target, str) else url(target, path), flags)
        cleanup.callback(lambda: print(exporter.errors.read_text()))
        cleanup.callback(exporter.kill)
        return exporter

    return start


def contents(server):
    return {name: value for name, value in replicated_contents(server).items() if name[1] != STATE_KEY}


def keys(server, database=0):
    return {key.decode() for key in run(server, "KEYS *", database=database)[0] if key != STATE_KEY}


def align_stream_counters(original, copy):
    """As the manual says, no command resets the greatest deleted id, or sets more entries read than had been added by then."""
    if original[2] == b"0-0":
        copy[2] = b"0-0"
    for stream in (original, copy):
        stream[4:] = [
            (name, last, read and min(read, added_until(stream, last)), *rest) for name, last, read, *rest in stream[4:]
        ]


def added_until(stream, last):
    """The most entries that a group can have read when it has reached this id."""

    def parts(entry_id):
        return [int(part) for part in entry_id.split(b"-")]

    return stream[3] - sum(parts(entry_id) > parts(last) for entry_id, _ in stream[0])


def assert_equal(node, target):
    expected, found = contents(node), contents(target)
    for name in expected.keys() & found.keys():
        values = [expected[name][0], found[name][0]]
        if all(isinstance(value, list) and isinstance(value[0], list) for value in values):
            align_stream_counters(*values)
    assert found == expected
    # This also covers the expiry times of fields, and function libraries.
    assert json.loads(node.cli("import", "--compare", "--json", url(target)).stdout)["keys"] == len(expected)


# Templates whose effect a target cannot store. `$ms` and `$dump` stand for times and values of fields too.
NO_XNACK = "XNACK"
NO_FIELD_EXPIRY = r"XNACK|HP?EXPIRE|H[GS]ETEX|\$dump"


@pytest.mark.parametrize(
    ("program", "skip"),
    [("redis", NO_FIELD_EXPIRY), ("valkey", NO_XNACK), ("redis8", "^$"), ("keypact", "^$")],
    ids=["redis", "valkey", "redis8", "keypact"],
)
def test_the_target_equals_the_source_after_random_writes(source, start_target, export, program, skip):
    create(source, hash="PARTITIONS 3 FEED 16mb", chain="REPLICATION chain FEED 16mb")
    target, seed = start_target(program), random.randrange(1 << 32)
    print("seed", seed)
    if program == "keypact":
        create(target, hash="PARTITIONS 2")
    writes = Writes(source, ["", "hash:", "chain:"], seed, skip)
    with source.connect() as connection:
        populate(connection)
        writes.run(connection)
        exporter = export(source, target)
        while exporter.status().get("phase") != "following":
            assert exporter.process.poll() is None, exporter.errors.read_text()
            writes.run(connection, 20)
        for _ in range(2):
            writes.run(connection)
        pipeline(connection, ["FUNCTION DELETE greetings", ("FUNCTION", "LOAD", LIBRARY.replace("hi", "hey"))])
    status = exporter.finish()
    assert (status["phase"], status["full_copies"]) == ("done", 1)
    assert_equal(source, target)
    assert (target("FCALL", "hello", 0), target("PEXPIRETIME", "007")) == (b"hey", FUTURE_MS)


def test_a_group_that_has_read_too_many_entries_keeps_the_true_count_at_the_target(source, start_target, export):
    target = start_target("redis8")
    exporter = export(source, target)
    wait_for(lambda: exporter.status().get("phase") == "following", "the exporter to follow")
    run(source, "XADD s 1-1 a 1", "XADD s 1-2 a 1", "XADD s 1-3 a 1", "XGROUP CREATE s g 1-1 ENTRIESREAD 2")
    run(source, "XREADGROUP GROUP g c STREAMS s >", "XADD s 1-4 a 1")
    exporter.finish()
    counts = [contents(server)[0, b"s"][0][4][2] for server in (source, target)]
    assert counts == [4, 3]
    assert_equal(source, target)


class Bank:
    """Transfers across partitions, each with writes that must not be repeated."""

    ACCOUNTS = [f"account:{n}" for n in range(8)]

    def __init__(self, nodes, target):
        self.nodes, self.target = nodes, target
        create(nodes[0], account="PARTITIONS 4 FEED 16mb")
        assert keyspace(nodes[0], "ALTER default FEED 16mb") == "OK"

    def transfer(self):
        (payer, payee), amount = random.sample(self.ACCOUNTS, 2), random.randrange(100)
        lines = ["MULTI", f"DECRBY {payer} {amount}", f"INCRBY {payee} {amount}", "INCR count", "RPUSH log x", "EXEC"]
        with suppress(ConnectionError), random.choice(self.nodes).connect() as connection:
            connection.socket.sendall(b"".join(encode(*line.split()) for line in lines))
            return isinstance([connection.read() for _ in lines][-1], list)
        return False

    def audit(self):
        """Checks the target at one moment. Returns its number of transfers, or 0 if it does not answer."""
        lines = ["MULTI", "LLEN log", f"MGET count {' '.join(self.ACCOUNTS)}", "EXEC"]
        with suppress(ConnectionError), self.target.connect() as connection:
            connection.socket.sendall(b"".join(encode(*line.split()) for line in lines))
            if isinstance(reply := [connection.read() for _ in lines][-1], list):
                count, *balances = (int(value or 0) for value in reply[1])
                assert (sum(balances), reply[0]) == (0, count)
                return count
        return 0

    def advance(self, exporter):
        """Waits until transfers that have not yet been made arrive."""
        node = next(node for node in self.nodes if node.running)
        goal = wait_for(lambda: not isinstance(count := node("LLEN", "log"), Error) and count + 3)
        exporter.wait(lambda: self.audit() >= goal, "further transfers")

    def running(self):
        return repeating(self.transfer, self.audit, pause=0.005)


@pytest.mark.parametrize("program", ["valkey", pytest.param("keypact", marks=pytest.mark.long)])
def test_the_bank_is_right_at_every_moment_through_kills(cluster, start_target, export, program):
    target = start_target(program, "--appendonly", "yes")
    if program == "keypact":
        create(target, account="PARTITIONS 2")
    bank, first = Bank(cluster.nodes, target), cluster.nodes[0]
    exporter = export(first, target).following()
    with bank.running():
        for _ in range(5):
            bank.advance(exporter)
            exporter.kill()
            exporter.start()
        bank.advance(exporter)
        first.kill()
        bank.advance(exporter)
        target.kill()
        target.start()
        bank.advance(exporter)
        # It catches up to the signal although the writes go on.
        acknowledged = cluster.nodes[1]("LLEN", "log")
        exporter.process.terminate()
        assert exporter.process.wait(60) == 0
        assert bank.audit() >= acknowledged
    assert exporter.status()["full_copies"] == 0
    assert export(cluster.nodes[1], target).following().finish()["full_copies"] == 0
    assert_equal(cluster.nodes[1], target)


@contextmanager
def proxy_to(target, is_cut, before_request=None, edit_reply=None):
    """Yields a URL. `is_cut` sees each request before its reply is passed on, and may end the connection.

    `before_request` sees it before the target does, and `edit_reply` returns what the client gets for a reply.
    """
    listener = socket.create_server(("127.0.0.1", free_port()))

    def relay(client):
        with suppress(OSError), client, socket.create_connection(("127.0.0.1", target.port)) as server:
            while data := (sender := select.select([client, server], [], [])[0][0]).recv(1 << 20):
                if sender is client and before_request:
                    before_request(data)
                if sender is server and edit_reply:
                    data = edit_reply(data)
                (server if sender is client else client).sendall(data)
                if sender is client and is_cut(data):
                    return

    def accept():
        with suppress(OSError):
            while True:
                threading.Thread(target=relay, args=[listener.accept()[0]], daemon=True).start()

    with listener:
        threading.Thread(target=accept, daemon=True).start()
        yield f"redis://127.0.0.1:{listener.getsockname()[1]}"
        listener.shutdown(socket.SHUT_RDWR)


def test_lost_replies_and_a_second_export_repeat_nothing(node, start_target, export):
    bank = Bank([node], target := start_target("redis"))
    batches = 0

    def is_every_third_batch(request):
        nonlocal batches
        has_transfer = b"rpush" in request and request.endswith(b"EXEC\r\n")
        batches += has_transfer
        return has_transfer and batches % 3 == 0

    with proxy_to(target, is_every_third_batch) as proxy:
        first = export(node, proxy).following()
        with bank.running():
            first.wait(lambda: batches >= 12, "lost replies")
            second = export(node, target)
            first.fails("another export has taken over")
            bank.advance(second)
    assert (first.status()["full_copies"], second.finish()["full_copies"]) == (1, 0)
    assert_equal(node, target)


def test_a_target_that_restarts_with_old_data_or_none_is_brought_up_to_date(source, start_target, export, tmp_path):
    exporter = export(source, target := start_target()).following()
    run(source, "RPUSH list 1")
    exporter.settle(source, target)
    assert target("SAVE") == "OK"
    run(source, "RPUSH list 2")
    exporter.settle(source, target)
    for copies in (1, 2):
        target.kill()
        target.start()
        exporter.wait(lambda: target("LRANGE", "list", 0, -1) == [b"1", b"2"], "the lost writes")
        exporter.wait(lambda copies=copies: exporter.status()["full_copies"] == copies, "the status")
        (tmp_path / str(target.port) / "dump.rdb").unlink(missing_ok=True)
    exporter.finish()
    assert_equal(source, target)


@pytest.mark.parametrize("program", ["redis", "keypact"])
def test_changes_of_keyspaces_and_flushes_need_no_new_copy(source, start_target, export, program):
    create(source, cart="FEED 1mb", once="REPLICATION gossip")
    target = start_target(program)
    if program == "keypact":
        create(target, once="REPLICATION gossip")
    run(source, "MSET a 1 carts:1 1", "SET cart:1 1", f"SET once:1 1 PXAT {FUTURE_MS}")
    exporter = export(source, target, "--copy-every", "0").following()
    assert "keyspace once uses gossip" in exporter.errors.read_text()
    assert (keys(target), target("PEXPIRETIME", "once:1")) == ({"a", "carts:1", "cart:1", "once:1"}, FUTURE_MS)
    # All of this is read in one batch, in which the flushes of the keyspaces are apart.
    exporter.process.send_signal(signal.SIGSTOP)
    run(source, "SET b 1", "SET late:1 1", "SET cart:2 1", "SELECT 3", "SET c 1", "FLUSHALL", "SET d 1")
    run(source, "SET cart:3 1")
    create(source, late="FEED 1mb")
    run(source, "SET late:2 1")
    exporter.process.send_signal(signal.SIGCONT)
    expected = ({"cart:3", "late:2", "once:1"}, {"d"})
    exporter.wait(lambda: (keys(target), keys(target, 3)) == expected, "the flush of the followed keyspaces")
    with repeating(lambda: source("RPUSH", "cart:list", "x")) as progress:
        progress()
        source.cli("keyspace", "alter", "cart", "--partitions", 3, "--replication", "chain")
        progress()
    assert exporter.finish()["full_copies"] == 1
    assert_equal(source, target)


def test_a_flush_of_everything_is_one_transaction_and_keeps_the_cursor(source, start_target, export):
    create(source, cart="PARTITIONS 2 FEED 1mb")
    run(source, "MSET a 1 cart:1 1 cart:2 2", "SELECT 3", "SET b 1")
    exporter = export(source, target := start_target()).following()
    assert target("CONFIG", "RESETSTAT") == "OK"
    run(source, "FLUSHALL")
    exporter.settle(source, target)
    assert "cmdstat_unlink" not in target("INFO", "commandstats").decode()
    exporter.kill()
    exporter.start()
    assert exporter.following().finish()["full_copies"] == 0
    assert (keys(target), keys(target, 3)) == ({"marker"}, set())


def test_what_the_feed_does_not_cover_leads_to_a_new_copy(forgetful_node, start_target, export):
    node = forgetful_node
    assert keyspace(node, "ALTER default FEED 4kb") == "OK"
    create(node, dropped="FEED 1mb")
    run(node, "SET stale 1", "SET dropped:1 1", "SELECT 3", "SET swapped 1")
    exporter = export(node, target := start_target()).following()
    overflow = ["DEL stale", *(f"SET key{n} {'x' * 1000}" for n in range(200))]
    for copies, (commands, reason) in enumerate(
        [
            (overflow, "FEEDGAP"),
            (["KEYSPACE DROP dropped"], "all keys are copied again"),
            (["KEYSPACE CREATE plain FEED off", "SET plain:1 1"], "keyspace plain is new"),
            (["SWAPDB 0 3"], "SWAPDB has moved"),
        ],
        start=2,
    ):
        exporter.process.send_signal(signal.SIGSTOP)
        run(node, *commands)
        exporter.process.send_signal(signal.SIGCONT)
        exporter.said(reason)
        exporter.wait(lambda copies=copies: exporter.status()["full_copies"] == copies, "a new copy")
        exporter.following()
        assert contents(target) == contents(node)
    assert exporter.finish()["full_copies"] == 5


def test_finishing_gives_up_if_the_feed_overflows_during_every_copy(forgetful_node, start_target, export):
    node = forgetful_node
    assert keyspace(node, "ALTER default FEED 4kb") == "OK"

    def overflow(_request):
        run(node, *[f"SET key {'x' * 1000}"] * 10)

    with proxy_to(start_target(), overflow) as proxy:
        exporter = export(node, proxy)
        exporter.said("all keys are copied again")
        exporter.process.send_signal(signal.SIGINT)
        exporter.fails("could not catch up")


def test_promoting_restores_the_deadlines_that_finishing_could_not(source, start_target, export):
    run(source, f"SET session 1 PXAT {FUTURE_MS}")
    exporter = export(source, target := start_target()).following()
    run(target, "ACL SETUSER default -pexpireat")
    exporter.process.send_signal(signal.SIGINT)
    exporter.fails("until a run with --promote succeeds")
    assert target("PEXPIRETIME", "session") > FUTURE_MS
    run(target, "ACL SETUSER default +pexpireat")
    keypact("export", "--promote", url(target))
    assert target("PEXPIRETIME", "session") == FUTURE_MS


def now_ms():
    return int(time.time() * 1000)


@pytest.mark.parametrize("program", ["valkey", "keypact"])
def test_only_the_source_expires_keys_until_the_target_is_promoted(source, start_target, export, program):
    exporter = export(source, target := start_target(program)).following()
    deadline = now_ms() + 2_000
    writes = ["RPUSH sliding a", "HSET hash sliding 1 short 2", f"SET short 1 PXAT {deadline}"]
    writes += [f"PEXPIREAT sliding {deadline}", f"HPEXPIREAT hash {deadline} FIELDS 2 sliding short"]
    extensions = [f"PEXPIREAT sliding {FUTURE_MS}", f"HPEXPIREAT hash {FUTURE_MS} FIELDS 1 sliding"]
    run(source, "MULTI", *writes, "EXEC")
    exporter.wait(lambda: target("EXISTS", "short"), "the keys")
    exporter.kill()
    assert run(source, *extensions) == [1, [1]]
    wait_for(lambda: not source("EXISTS", "short"), "the first deadline")
    exporter.start()
    exporter.wait(lambda: (keys(target), target("HKEYS", "hash")) == ({"sliding", "hash"}, [b"sliding"]), "expiry")
    assert target("PTTL", "sliding") > 1_000 * YEAR_MS
    source.cli("import", "--compare", url(target))

    source.kill()
    assert "--promote" in source.cli("export", "--follow", url(target), check=False).stderr
    report = json.loads(keypact("export", "--promote", "--json", url(target)).stdout)
    assert report["complete"] and deadline <= report["last_change_ms"] <= now_ms()
    assert run(target, "PEXPIRETIME sliding", "HPEXPIRETIME hash FIELDS 1 sliding") == [FUTURE_MS, [FUTURE_MS]]
    # The source returns, but nothing overwrites its successor.
    source.start().wait_ready()
    run(source, "SET late 1")
    exporter.fails("was promoted")
    export(source, target, "--replace").fails("was promoted")
    assert keys(target) == {"sliding", "hash"}


def test_a_finished_export_resumes_unless_the_target_has_changed(source, start_target, export):
    target = start_target()
    run(source, "SET plain 1", f"SET session 1 PXAT {FUTURE_MS}", f"HSETEX hash PXAT {FUTURE_MS} FIELDS 1 f v")
    export(source, target).following().finish()
    assert_equal(source, target)
    run(source, "RPUSH list a")
    exporter = export(source, target).following()
    assert min(target("PTTL", "session"), *target("HPTTL", "hash", "FIELDS", 1, "f")) > 1_000 * YEAR_MS
    assert exporter.finish()["full_copies"] == 0
    assert_equal(source, target)

    # An application that has moved may write only keys that expire.
    assert target("SET", "login", "written", "PXAT", FUTURE_MS) == "OK"
    export(source, target).fails("pass --replace")
    assert run(target, "PEXPIRETIME login", "DEL login") == [FUTURE_MS, 1]

    # As if it had expired at the target while the source extended it.
    assert target("PEXPIRE", "session", 1) == 1
    wait_for(lambda: not target("EXISTS", "session"))
    export(source, target).fails("keys have expired")
    assert export(source, target, "--replace").following().finish()["full_copies"] == 1
    assert_equal(source, target)

    assert target("SET", "plain", "written") == "OK"
    export(source, target).fails("was written after the export had finished; pass --replace")
    assert (target("GET", "plain"), target("PEXPIRETIME", "session")) == (b"written", FUTURE_MS)
    export(source, target, "--replace").following().finish()
    assert_equal(source, target)


def test_replace_does_not_extend_to_a_target_that_was_taken_into_use(source, start_target, export):
    exporter = export(source, target := start_target(), "--replace").following()
    exporter.process.send_signal(signal.SIGSTOP)
    keypact("export", "--promote", url(target))
    run(target, "SET order 1", ("DEL", STATE_KEY))
    exporter.process.send_signal(signal.SIGCONT)
    exporter.fails("of the target holds keys")
    assert target("KEYS", "*") == [b"order"]


@pytest.mark.parametrize("side", ["source", "target"])
def test_another_cluster_at_a_known_address_is_not_used(source, start_target, export, tmp_path, cleanup, side):
    run(source, "SET key 1")
    exporter = export(source, target := start_target("keypact"), "--replace").following()
    (replaced := source if side == "source" else target).kill()
    keypact("init", "--nodes", f"127.0.0.1:{replaced.port}", "--out", tmp_path / "other")
    cleanup.callback((other := Node(tmp_path / "other/node-1")).kill)
    other.start().wait_ready()
    exporter.said("another cluster answers")
    assert other("DBSIZE") == 0
    other.kill()
    replaced.start().wait_ready()
    exporter.settle(source, target)
    assert (exporter.finish()["full_copies"], keys(target)) == (1, {"key", "marker"})


def test_the_old_copy_stays_while_a_keyspace_without_a_feed_is_unavailable(cluster, start_target, export):
    create(cluster.nodes[0], cache="REPLICAS 1")
    holder = cluster.node(wait_for(lambda: layout(cluster.nodes[0], "cache")[0]["leader"]))
    (node := next(node for node in cluster.nodes if node is not holder)).lead()
    run(node, "KEYSPACE ALTER default FEED 1mb", "SET cache:1 1", "SET key 1")
    export(node, target := start_target()).following().finish()
    run(target, "SET foreign 1")
    holder.kill()
    exporter = export(node, target, "--replace")
    exporter.said("retrying: source")
    assert keys(target) == {"cache:1", "key", "foreign"}
    holder.start()
    assert (exporter.following().finish()["full_copies"], keys(target)) == (1, {"cache:1", "key"})
    assert "the target lacks its changes since the copy" in exporter.errors.read_text()
    assert json.loads(keypact("export", "--promote", "--json", url(target)).stdout)["copied_once"] == ["cache"]


def test_a_node_with_an_outdated_catalog_causes_no_new_copy(cluster, start_target, export):
    outdated, node, other = cluster.nodes
    run(node, "KEYSPACE ALTER default FEED 1mb")
    wait_for(lambda: sizes(outdated)["default"], "the feed")
    outdated.stop()
    wait_for(lambda: isinstance(keyspace(node, "MOVES"), list), "the catalog's leader")
    create(node, late="FEED 1mb")
    run(node, "SET late:1 1")
    export(node, target := start_target()).following().kill()
    node.kill()
    other.kill()
    outdated.start()
    assert "late" not in wait_for(lambda: sizes(outdated))
    exporter = export(outdated, target)
    exporter.said("retrying: source")
    cluster.start()
    assert (exporter.following().finish()["full_copies"], keys(target)) == (0, {"late:1"})


def test_a_user_that_cannot_read_all_keys_makes_no_partial_copy(source, start_target, export):
    flags, target = ["--user", "copier", "--password", "secret"], start_target()
    run(source, "ACL SETUSER copier on >secret +feed +info +function|list +cluster|nodes %R~a", "MSET a 1 b 1")
    export(source, target, *flags).fails("an export needs +feed and %R~*; nothing was changed")
    assert target("DBSIZE") == 0
    run(source, "ACL SETUSER copier %R~*")
    exporter = export(source, target, *flags).following()
    run(source, "ACL SETUSER copier resetkeys %R~a", "MSET a 2 b 2")
    exporter.fails("NOPERM")
    assert target("MGET", "a", "b") == [b"1", b"1"]
    run(source, "ACL SETUSER copier %R~*")
    assert export(source, target, *flags).following().finish()["full_copies"] == 0
    assert target("MGET", "a", "b") == [b"2", b"2"]


def test_it_waits_while_the_target_fails_over(source, start_target, export):
    exporter = export(source, target := start_target()).following()
    run(target, f"REPLICAOF 127.0.0.1 {free_port()}")
    run(source, "RPUSH list a")
    exporter.said("retrying: target: READONLY")
    export(source, target).fails("the target is a replica")
    run(target, "CONFIG SET min-replicas-to-write 1", "REPLICAOF NO ONE")
    exporter.said("retrying: target: NOREPLICAS")
    run(target, "CONFIG SET min-replicas-to-write 0")
    assert (exporter.finish()["full_copies"], target("LRANGE", "list", 0, -1)) == (1, [b"a"])


@pytest.mark.parametrize("side", [0, 1], ids=["source", "target"])
def test_it_reconnects_with_tls_until_a_password_is_refused(make_cluster, export, cleanup, side):
    source, target = start_secure([make_cluster(1, start=False, init=["--tls"]).nodes[0] for _ in range(2)])
    admins = [cleanup.enter_context(Secure(node)) for node in (source, target)]
    for admin, password in zip(admins, ("secret-one", "secret@two"), strict=True):
        pipeline(admin, [f"ACL SETUSER copier on >{password} ~* +@all"])
    flags = ["--cacert", source.directory / "tls/ca.crt", "--user", "copier", "--password", "secret-one"]
    flags += ["--redis-cacert", target.directory / "tls/ca.crt", "--enable-feed"]
    exporter = export(source, f"rediss://copier:secret%40two@127.0.0.1:{target.port}", *flags).following()
    assert admins[side]("CLIENT", "KILL", "USER", "copier") > 0
    assert admins[0]("SET", "key", "value") == "OK"
    exporter.wait(lambda: admins[1]("GET", "key") == b"value", "the write")
    pipeline(admins[side], ["ACL SETUSER copier resetpass >other", "CLIENT KILL USER copier"])
    exporter.fails("WRONGPASS")
    assert "secret" not in exporter.errors.read_text() + exporter.output.read_text()


def test_a_change_that_fails_at_the_target_stops_the_export(source, start_target, export):
    exporter = export(source, target := start_target()).following()
    assert target("CONFIG", "SET", "maxmemory", 1) == "OK"
    run(source, "RPUSH list a")
    exporter.fails("the target refuses writes: OOM")
    assert target("CONFIG", "SET", "maxmemory", 0) == "OK"
    (exporter := export(source, target)).following().settle(source, target)
    assert (exporter.status()["full_copies"], target("LLEN", "list")) == (0, 1)

    assert target("SET", "list", "written") == "OK"
    run(source, "RPUSH list b")
    exporter.fails('RPUSH of key "list" failed at the target')
    export(source, target).fails("pass --replace")
    export(source, target, "--replace").following().finish()
    assert_equal(source, target)


def test_operations_that_the_target_lacks_get_a_warning(source, start_target, export):
    exporter = export(source, target := start_target("redis")).following()
    run(source, "HSET hash kept 1", "HSETEX hash PX 1 FIELDS 1 short 2", "XGROUP CREATE log g 0 MKSTREAM")
    run(source, "XADD log 1-1 a b", "XREADGROUP GROUP g ann STREAMS log >", "XNACK log g FAIL IDS 1 1-1")
    run(source, "XCFGSET log IDMP-DURATION 900", "HEXPIRE hash 1000 FIELDS 1 kept")
    exporter.wait(lambda: target("EXISTS", "log") and target("HKEYS", "hash") == [b"kept"], "the source's deletion")
    exporter.finish()
    for warning in ("no expiry times of hash fields", "no XNACK", "no XCFGSET"):
        assert exporter.errors.read_text().count(warning) == 2
    assert target("XPENDING", "log", "g") == [1, b"1-1", b"1-1", [[b"", b"1"]]]


def test_transactions_are_divided_only_if_one_exceeds_the_targets_limit(source, make_cluster, export):
    target = make_cluster(1, value_limit_bytes=1 << 20).nodes[0]
    exporter = export(source, target).following()
    exporter.process.send_signal(signal.SIGSTOP)
    run(source, *(("RPUSH", "list", f"{n}" * 200_000) for n in range(10)))
    exporter.process.send_signal(signal.SIGCONT)
    exporter.settle(source, target)
    assert "in parts" not in exporter.errors.read_text()
    run(source, "MULTI", *(("RPUSH", "other", f"{n}" * 200_000) for n in range(10)), "EXEC")
    exporter.settle(source, target)
    assert "in parts" in exporter.errors.read_text()
    assert contents(target) == contents(source)
    run(source, ("SET", "huge", "x" * (2 << 20)))
    run(source, ("RPUSH", "list", "x" * (2 << 20)), "RPUSH list last", "APPEND huge y")
    exporter.settle(source, target)
    assert (exporter.finish(1)["skipped"], keys(target)) == (["too-large"], {"marker", "other"})
    assert 'key "huge" of database 0: a value is over' in exporter.errors.read_text()


def test_a_url_can_name_one_database(source, start_target, export):
    target = start_target()
    run(source, "SET other 1", "SELECT 3", "SET a 1")
    run(target, "SET own 1")
    exporter = export(source, target, path="/3").following()
    run(source, "FLUSHALL", "SET other 2", "SELECT 3", "SET b 1")
    assert exporter.finish()["full_copies"] == 1
    assert (target("KEYS", "*"), keys(target, 3)) == ([b"own"], {"b"})


def test_the_lag_is_shown_and_in_the_list_of_readers(source, start_target, export):
    exporter = export(source, target := start_target()).following()

    def reader():
        return next(iter(follower_readers(source)), {})

    target.process.send_signal(signal.SIGSTOP)
    run(source, ("SET", "key", "x" * 1000))
    exporter.wait(lambda: min(exporter.status()["lag_bytes"] or 0, reader().get("lag_bytes", 0)) > 1000, "a lag")
    assert exporter.status()["lag_ms"] > 0 and reader()["name"] == b"export-127.0.0.1-%d" % target.port
    target.process.send_signal(signal.SIGCONT)
    exporter.wait(lambda: exporter.status()["lag_bytes"] == 0 == reader()["lag_bytes"], "no lag")
    exporter.finish()
    assert source("FEED", "READERS") == []


def test_unfit_targets_are_refused_unchanged(source, start_target, make_cluster, export):
    run(source, "SET key 1")
    export(source, source).fails("the target is a node of the source")
    export(source, start_target("redis", "--cluster-enabled", "yes")).fails("the target is a Redis Cluster")
    run(target := start_target(), "SELECT 5", "SET own 1")
    export(source, target).fails("database 5 of the target holds keys; pass --replace")
    assert "no export has followed" in keypact("export", "--promote", url(target), check=False).stderr
    assert (target("DBSIZE"), keys(target, 5)) == (0, {"own"})
    export(source, target, "--replace").following().finish()
    export(make_cluster(1).nodes[0], target, "--enable-feed").fails("a copy of another cluster")
    assert_equal(source, target)


def test_missing_feeds_are_named_and_offered(node, start_target, export, cleanup):
    create(node, cart="PARTITIONS 2", likes="REPLICATION gossip")
    target = start_target()
    (exporter := export(node, target)).fails("nothing to follow; nothing was changed")
    for hint in ("KEYSPACE ALTER default FEED 64mb", "KEYSPACE ALTER cart FEED 64mb", "likes uses gossip"):
        assert hint in exporter.errors.read_text()
    export(node, target, "--enable-feed=1").fails("at least 4kb")
    export(node, target, "--enable-feed=1mb").following().finish()
    assert sizes(node) == {"default": 1 << 20, "cart": 1 << 20, "likes": 0}

    create(node, late="PARTITIONS 1")
    keyboard, terminal = pty.openpty()
    command = [BINARY, "export", "--follow", url(target), "--port", str(node.port)]
    process = cleanup.enter_context(subprocess.Popen(command, stdin=terminal, stderr=terminal))
    for callback in (process.kill, lambda: os.close(keyboard)):
        cleanup.callback(callback)
    os.close(terminal)
    screen = bytearray()

    def shows(text):
        if select.select([keyboard], [], [], 0)[0]:
            screen.extend(os.read(keyboard, 4096))
        return text in screen

    wait_for(lambda: shows(b"[y/N]"), "the question")
    os.write(keyboard, b"y\n")
    wait_for(lambda: shows(b"following"), "the end of the copy")
    assert sizes(node)["late"] == 64 << 20


@pytest.mark.long
def test_finishing_without_the_source_restores_the_deadlines(source, start_target, export):
    run(source, f"SET session 1 PXAT {FUTURE_MS}")
    exporter = export(source, target := start_target()).following()
    source.kill()
    exporter.finish(code=1)
    assert target("PEXPIRETIME", "session") == FUTURE_MS


@pytest.mark.long
def test_finishing_continues_at_another_node_if_one_hangs(cluster, start_target, export):
    leader, hanging = cluster.leader(), cluster.followers()[0]
    exporter = export(hanging, target := start_target(), "--enable-feed").following()
    hanging.pause()
    run(leader, "SET key 1")
    exporter.finish()
    assert keys(target) == {"key"}


@pytest.mark.long
@pytest.mark.parametrize("program", ["valkey", "keypact"])
def test_many_keys_and_large_values(source, start_target, export, program):
    assert keyspace(source, "ALTER default FEED 256mb") == "OK"
    target = start_target(program)

    def write(name):
        for start in range(0, 100_000, 5_000):
            numbers = range(start, start + 5_000)
            run(source, ("MSET", *(f"{name}{n}" for n in numbers for _ in "kv")), ("SADD", f"{name}set", *numbers))
        run(source, ("SET", f"{name}string", "x" * (16 << 20)), f"PEXPIREAT {name}set {FUTURE_MS}")

    write("copied")
    exporter = export(source, target).following()
    write("followed")
    run(source, "RENAME copiedset renamed")
    assert exporter.finish()["full_copies"] == 1
    source.cli("import", "--compare", url(target), timeout=600)
