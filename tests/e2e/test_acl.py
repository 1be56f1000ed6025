"""ACL users: the replies of Redis 7.0, enforced at every node."""

import base64
import hashlib
import random
import re
import shlex
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection

import pytest
from harness import Connection, Error, Node, keypact, up, wait_for
from ports import HTTP_OFFSET, free_port

SECRET = "correct-horse"
HASH = hashlib.sha256(SECRET.encode()).hexdigest()


def run(connection, line):
    return connection(*shlex.split(line))


def login(node, user, password=SECRET):
    connection = Connection(node.host, node.port)
    assert connection("AUTH", user, password) == "OK"
    return connection


def create(node, user, rules):
    assert run(node, f"ACL SETUSER {user} reset on >{SECRET} {rules}") == "OK"


def assert_closed(connection):
    with connection, pytest.raises(ConnectionError):
        connection.read()


def http_status(node, path, credentials=None):
    headers = {"Authorization": b"Basic " + base64.b64encode(credentials.encode())} if credentials else {}
    with closing(HTTPConnection(node.host, node.port + HTTP_OFFSET, timeout=30)) as connection:
        connection.request("GET", path, headers=headers)
        return connection.getresponse().status


@pytest.fixture
def reference(tmp_path):
    port = free_port()
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.DEVNULL) as process:
        try:
            with wait_for(lambda: Connection("127.0.0.1", port)) as connection:
                yield connection
        finally:
            process.kill()


SAME_AS_REDIS = f"""ACL WHOAMI; ACL LIST; ACL GETUSER default; ACL GETUSER none; AUTH x; AUTH default x; AUTH no x
; ACL SETUSER a; AUTH a x; ACL SETUSER a on >x >y <y #{HASH} %R~a* %W~a* %W~b &c +@hash -hget (+set ~z) "(~y&) )"
; ACL SETUSER b +@all -config skip-sanitize-payload %RW~*; ACL SETUSER c reset +select|1; ACL LIST; ACL GETUSER a
; ACL SETUSER a off bad; ACL SETUSER a +bad; ACL SETUSER a +@bad; ACL SETUSER a +config|bad; ACL SETUSER a -select|1
; ACL SETUSER a +config|get|x; ACL SETUSER a +get|; ACL SETUSER b !{HASH}; ACL SETUSER a #12; ACL SETUSER a ~* ~x
; ACL SETUSER a &* &x; ACL SETUSER a (+get; ACL SETUSER a (on); ACL SETUSER a "~a b"; ACL SETUSER a %X~x
; ACL SETUSER "a b"; ACL SETUSER a clearselectors ""; ACL GETUSER a; ACL USERS; ACL DELUSER default
; ACL DELUSER b b none; ACL DRYRUN a nope; ACL DRYRUN a get; ACL DRYRUN none get k; ACL CAT zz; ACL CAT a b
; ACL GENPASS 0; ACL GENPASS x; ACL GENPASS 4097; ACL LOG x; ACL LOG RESET; ACL LOG; ACL nope; CLIENT KILL USER none
; ACL SETUSER s on >x +@all -del ~a* &n*; AUTH s y; AUTH s x; ACL WHOAMI; DEL a; GET q; MSET a 1 q 2; GET a
; PUBLISH q m; PUBLISH news m; PSUBSCRIBE ne*; SORT a BY x*; SORT a GET #; SORT a BY nosort; SORT a STORE q
; EVAL "return redis.call('get', 'q')" 0; EVAL "return redis.pcall('del', 'a')" 0; EVAL "return 1" 1 q
; EVAL "return redis.call('publish', 'q', 'm')" 0; EVAL "return redis.pcall('sort', 'a', 'get', 'q*')" 0
; EVAL "return {{redis.acl_check_cmd('get', 'a'), redis.acl_check_cmd('get', 'q')}}" 0
; MULTI; SET a 1; SET q 1; EXEC; GET a; ACL SETUSER s -exec; MULTI; SET a 1; EXEC; GET a; RESET; ACL WHOAMI
; CONFIG SET requirepass new; PING; RESET; PING; AUTH old; AUTH new; CONFIG SET requirepass ""; RESET; PING"""


def test_replies_match_redis(node, reference):
    with node.connect() as ours:
        replies = [(line, run(ours, line), run(reference, line)) for line in SAME_AS_REDIS.split(";")]
        assert [row for row in replies if row[1] != row[2]] == []
        logs = [[entry[:10] for entry in side("ACL", "LOG", 100)] for side in (ours, reference)]
        # Keypact also logs denied SORT patterns.
        assert [entry for entry in logs[0] if entry[7] not in (b"BY", b"GET")] == logs[1]
        assert re.fullmatch(b"[0-9a-f]{64}", ours("ACL", "GENPASS")) and len(ours("ACL", "GENPASS", 5)) == 2
        # Redis lists the categories of its modules last, and the reference has none.
        assert ours("ACL", "CAT") == [*reference("ACL", "CAT"), b"bloom", b"json", b"search"]
        always_refused = {b"move"}
        common = set(ours("COMMAND", "LIST")) & set(reference("COMMAND", "LIST")) - always_refused
        differences = {
            (category, name)
            for category in reference("ACL", "CAT")
            for name in (set(ours("ACL", "CAT", category)) ^ set(reference("ACL", "CAT", category))) & common
        }
        assert differences == {(b"blocking", b"wait")}, "WAIT has the categories of Redis 8.8"


RULES = """+@all +@all -@all +@read +@write -@write -@dangerous +@pubsub -@slow +@fast +get -get +set -set +config
    -config +config|get -config|set +select|1 -select ~a ~? %R~a %W~a %R~b %W~b resetkeys allkeys &a &b*
    resetchannels allchannels clearselectors '(+@all %R~*)' '(+@write ~b)'"""
CALLS = """GET a; SET a v; SET b v GET; STRLEN b; LPUSH a v; LPOP b; COPY a b; RENAME a b; SELECT 1; SELECT 2
    ; CONFIG GET x; CONFIG SET x y; ZUNIONSTORE b 1 a; XREAD STREAMS a b 0 0; BITFIELD a GET u8 0; DEL a; SORT a STORE b
    ; BITFIELD a SET u8 0 1; EVAL x 1 a; EVAL_RO x 1 a; PUBLISH b1 m; SPUBLISH a m; PSUBSCRIBE b*; SUBSCRIBE a b
    ; BLMOVE a b LEFT LEFT 0; GEORADIUS a 0 0 1 m STORE b; OBJECT ENCODING a; FLUSHALL; AUTH x; WATCH a; PFCOUNT a"""


@pytest.mark.parametrize("rounds", [20, pytest.param(80, marks=pytest.mark.long)])
def test_random_rules_permit_what_redis_permits(shared_cluster, reference, rounds):
    chance = random.Random(1)
    with shared_cluster.nodes[0].connect() as ours:
        for _ in range(rounds):
            rules = ["ACL", "SETUSER", "random", "reset", *chance.choices(shlex.split(RULES), k=8)]
            assert ours(*rules) == reference(*rules), rules
            for call in CALLS.split(";"):
                allowed = [run(side, f"ACL DRYRUN random {call}") == "OK" for side in (ours, reference)]
                assert allowed[0] == allowed[1], (rules, call)


def test_no_wrapper_escapes_the_rules_at_any_node(shared_cluster):
    first = shared_cluster.nodes[0]
    write = "return redis.call('set', 'private', 1)"
    assert first("FUNCTION", "LOAD", f"#!lua name=l\nredis.register_function('f', function() {write} end)") == b"l"
    for keyspace in ("app", "other", "whole DATABASE 3"):
        assert run(first, f"KEYSPACE CREATE {keyspace} PARTITIONING range") == "OK"
    create(first, "app", "+@all -@admin ~mine ~app:* ~whole:*")
    scripts = [f'EVAL "{write}" 1 mine', f"EVALSHA {first('SCRIPT', 'LOAD', write).decode()} 1 mine", "FCALL f 1 mine"]
    for node in shared_cluster.nodes:
        with login(node, "app") as app:
            for number, script in enumerate(scripts):
                assert "can't access" in run(app, script)
                assert "can't access" in run(app, f"ONCE t{node.id}{number} {script}")
                assert (app("MULTI"), run(app, script)) == ("OK", "QUEUED")
                assert "can't access" in app("EXEC")[0]
            assert node("ACL", "LOG")[0][1:10:2] == [9, b"key", b"lua", b"private", b"app"]
            across = [run(app, line) for line in ("MULTI", "SET app:k 1", scripts[0], "DEL app:k", "EXEC")]
            assert "can't access" in across[-1][1]
            for line in ("ONCE t PX 9000 SET private 1", "KEYRANGE other - +", "KEYRANGE whole - +"):
                assert run(app, line).startswith("NOPERM"), line
            for keyspace in ("other", "whole", "default"):
                assert app("KEYSPACE", "LOSSES", keyspace).startswith("NOPERM"), keyspace
            assert "NOPERM" not in app("KEYSPACE", "LOSSES", "app")
            assert isinstance(run(app, "ONCE t ONCE u SET private 1"), Error)
            assert (run(app, "ONCE t SET mine 1"), run(app, "KEYRANGE app - +")) == ("OK", [])
    assert first("EXISTS", "private") == 0


def test_changes_reach_open_connections(shared_cluster):
    admin, node, _ = shared_cluster.nodes
    create(admin, "open", "+@all ~* &*")
    plain, queued, blocked, kept, revoked, monitor = (login(node, "open") for _ in range(6))
    assert (queued("MULTI"), queued("SET", "queued", 1)) == ("OK", "QUEUED")
    assert kept("SUBSCRIBE", "kept")[2] == revoked("PSUBSCRIBE", "k*")[2] == 1
    blocked.send("BLPOP", "list", 0)
    wait_for(lambda: b"blocked_clients:1" in node("INFO"))
    assert monitor("MONITOR") == "OK"
    assert run(admin, "ACL SETUSER open resetkeys resetchannels &kept -monitor") == "OK"
    for connection in (revoked, monitor):
        assert_closed(connection)
    assert blocked.read().startswith("NOPERM") and node("ACL", "LOG")[0][3:10:2] == [
        b"key",
        b"toplevel",
        b"list",
        b"open",
    ]
    assert (admin("RPUSH", "list", "kept"), blocked("PING"), admin("LPOP", "list")) == (1, "PONG", b"kept")
    assert plain("GET", "k").startswith("NOPERM") and queued("EXEC").startswith("NOPERM")
    assert (admin("EXISTS", "queued"), admin("PUBLISH", "kept", "m"), kept.read()[2]) == (0, 1, b"m")
    assert plain("ACL", "DELUSER", "open") == 1
    for connection in (plain, queued, blocked, kept):
        assert_closed(connection)


def test_concurrent_changes_of_one_user_all_apply(shared_cluster):
    with ThreadPoolExecutor(6) as pool:
        replies = pool.map(lambda n: shared_cluster.nodes[n % 3]("ACL", "SETUSER", "busy", f"~{n}"), range(18))
        assert set(replies) == {"OK"}
    assert len(shared_cluster.nodes[0]("ACL", "GETUSER", "busy")[7].split()) == 18


def test_wrong_passwords_at_the_http_port_are_counted_and_logged(make_cluster):
    node = make_cluster(1).nodes[0]
    create(node, "metrics", "+metrics")
    create(node, "app", "+get")
    node("ACL", "SETUSER", "default", "-metrics")
    logins = [f"metrics:{SECRET}", f"app:{SECRET}", None, "metrics:wrong", "metrics:guess"]
    assert [http_status(node, "/metrics", given) for given in logins] == [200, 403, 401, 401, 401]
    assert http_status(node, "/login", f"app:{SECRET}") == 401, "the password is right, so this does not count"
    wait_for(lambda: b"acl_access_denied_auth:2\r\n" in node("INFO"), "both failures")
    [entry] = node("ACL", "LOG")
    fields = dict(zip(entry[::2], entry[1::2], strict=True))
    assert [fields[name] for name in (b"count", b"reason", b"object", b"username")] == [2, b"auth", b"HTTP", b"metrics"]


def test_a_wrong_password_counts_on_a_loopback_port_that_is_open(make_cluster):
    node = make_cluster(1, start=False, password="configured").nodes[0]
    node.password = "configured"
    node.start().wait_ready()
    assert [http_status(node, "/metrics", given) for given in ("default:configured", "default:guess")] == [200, 200]
    wait_for(lambda: node("ACL", "LOG"), "the failure")
    assert b"acl_access_denied_auth:1\r\n" in node("INFO")


def test_metrics_and_administration_are_separate(make_cluster):
    node = make_cluster(1, start=False, password="configured").nodes[0]
    node.password = "configured"
    node.start().wait_ready()
    assert http_status(node, "/metrics") == 200, "loopback is open while there are no users"
    for user, rules in {"metrics": "+metrics", "admin": "+@admin", "app": "+@all -@dangerous ~* &*"}.items():
        create(node, user, rules)
    logins = [None, "metrics:wrong", f"app:{SECRET}", f"admin:{SECRET}", f"metrics:{SECRET}", "default:configured"]
    for path in ("/", "/metrics", "/status"):
        assert [http_status(node, path, given) for given in logins] == [401, 401, 403, 403, 200, 200]
    assert http_status(node, "/health") == node.http("/metrics")[0] == 200
    node.cli("status", "--user", "metrics", "--password", SECRET)
    changes = "KEYPACT NODE REMOVE 1; KEYPACT NODE TOKEN; KEYSPACE CREATE k; TOPIC DROP t; ACL SETUSER x; MONITOR"
    changes += "; BACKUP READ; BACKUP LOAD x"
    for user in ("metrics", "app"):
        with login(node, user) as connection:
            assert {run(connection, line).split()[0] for line in changes.split(";")} == {"NOPERM"}
    assert set(node("ACL", "CAT", "admin")) - set(node("ACL", "CAT", "dangerous")) == {b"ft._list"}, "as in Redis"
    with login(node, "admin") as admin:
        assert run(admin, "KEYSPACE CREATE k") == run(admin, "ACL SETUSER default >second") == "OK"
        assert node("AUTH", "second") == run(admin, "ACL SETUSER default <configured") == "OK"
        assert admin("AUTH", "configured").startswith("WRONGPASS")


def test_users_hold_after_a_restart_without_quorum(cluster):
    create(cluster.nodes[0], "reader", "+get +ping ~*")
    assert run(cluster.nodes[0], "ACL SETUSER default off") == "OK"
    for node in cluster.nodes:
        node.kill()
    node = cluster.nodes[2].start()
    assert wait_for(lambda: node("PING")).startswith("NOAUTH")
    with login(node, "reader") as reader:
        assert reader("SET", "k", "v").startswith("NOPERM")


def test_a_new_node_serves_no_data_before_it_knows_the_users(make_cluster):
    cluster = make_cluster(1)
    first = cluster.nodes[0]
    assert run(first, f"ACL SETUSER default >{SECRET}") == "OK"
    first.password = SECRET
    first.cli("node", "add", "--dir", cluster.directory, "--timeout", 0)
    wait_for(lambda: len(first.group("catalog")["members"]) == 2, "the admission to commit")
    first.kill()
    cluster.nodes.append(new := Node(cluster.directory / "node-2").start())
    early = wait_for(new.connect)
    assert "has not joined" in early("SET", "k", "v")
    assert "has not joined" in early("KEYPACT", "NODE", "TOKEN")
    first.start()
    assert_closed(early)
    assert new("GET", "k").startswith("NOAUTH")


def test_a_transaction_that_spans_the_join_applies_nothing(make_cluster):
    cluster = make_cluster(1)
    first = cluster.nodes[0]
    first.cli("node", "add", "--dir", cluster.directory, "--timeout", 0)
    wait_for(lambda: len(first.group("catalog")["members"]) == 2, "the admission to commit")
    first.kill()
    cluster.nodes.append(new := Node(cluster.directory / "node-2").start())
    with wait_for(new.connect) as early:
        assert early("MULTI") == "OK"
        assert "has not joined" in early("SET", "a", "v")
        first.start()
        wait_for(lambda: new("EXISTS", "a") == 0, "the node to join")
        assert early("SET", "b", "v") == "QUEUED"
        assert early("EXEC").startswith("EXECABORT")
    assert new("EXISTS", "a", "b") == 0


def test_a_restore_may_replace_the_user_that_runs_it(node, tmp_path):
    create(node, "admin", "+@all")
    node.cli("backup", tmp_path / "backup")
    assert node("ACL", "DELUSER", "admin") == 1
    assert run(node, "ACL SETUSER admin on >temporary +@all") == "OK"
    node.cli("restore", tmp_path / "backup", "--user", "admin", "--password", "temporary")
    login(node, "admin").close()


def test_the_operator_recovers_from_a_lockout(tmp_path):
    with up(tmp_path, "--nodes", 1) as port, Connection("127.0.0.1", port) as connection:
        assert "built in" in run(connection, "ACL SETUSER keypact-operator off")
        assert run(connection, "ACL SETUSER default reset") == "OK"
    with up(tmp_path, port=port), Connection("127.0.0.1", port) as connection:
        assert connection("AUTH", "keypact-operator", "").startswith("WRONGPASS")
        password = keypact("operator-password", cwd=tmp_path).stdout.strip()
        assert connection("AUTH", "keypact-operator", password) == run(connection, "ACL SETUSER default on") == "OK"


def test_secrets_are_never_shown_or_stored(make_cluster):
    node = make_cluster(1, env={"KEYPACT_LOG": "trace"}, segment_bytes=1 << 20).nodes[0]
    lines = f"""CONFIG SET slowlog-log-slower-than 0; ACL SETUSER u on +@all >{SECRET}; ACL SETUSER u {SECRET}
        ; AUTH u {SECRET}; AUTH {SECRET}; HELLO 2 AUTH u {SECRET}; HELLO 2 u {SECRET}; ONCE t AUTH {SECRET}; MULTI
        ; AUTH u {SECRET}; EXEC; ACL DRYRUN u AUTH {SECRET}; COMMAND GETKEYS AUTH {SECRET}; KEYPACT JOIN {SECRET}
        ; CONFIG SET password {SECRET}; CONFIG SET join_token {SECRET}; CONFIG SET requirepass {SECRET}; ECHO end"""
    with node.connect() as monitor, node.connect() as client:
        shown = monitor("MONITOR")
        for line in lines.split(";"):
            run(client, line)
        while '"end"' not in shown:
            shown += monitor.read()
        slow = str(client("SLOWLOG", "GET", 100))
        assert "(redacted)" in shown and "SETUSER" in slow
        shown += slow + str([client("ACL", "LOG"), client("CONFIG", "GET", "*"), client("INFO", "everything")])
    assert node.stop() == 0
    assert not re.search(f"{SECRET}|{HASH}", shown + node.log())
    stored = b"".join(path.read_bytes() for path in node.data.rglob("*") if path.is_file())
    assert HASH.encode() in stored and SECRET.encode() not in stored


def test_oversized_rules_are_refused(shared_cluster):
    node = shared_cluster.nodes[0]
    for words in (["u" * 257], ["big", "~" + "k" * 40_000], ["big", ">" + "p" * 9_000], ["big", *["on"] * 9_000]):
        assert re.search("longer than|at most", node("ACL", "SETUSER", *words))
    assert node("ACL", "GETUSER", "big") is None
