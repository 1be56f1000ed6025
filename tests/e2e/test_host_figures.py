"""At a host's address, `INFO` and the other server commands cover all cores, whichever of them has accepted the connection."""

import os
import signal
from contextlib import ExitStack

import pytest
from harness import Connection, Error, encode, wait_for
from test_cores import STRIDE, ask_core, core_info, info, make_services  # noqa: F401

COUNTERS = "total_commands_processed", "total_connections_received", "total_net_input_bytes", "keyspace_misses"
IDENTITY = "run_id", "process_id", "tcp_port", "maxmemory", "total_system_memory"


@pytest.fixture
def at_each_core():
    """Opens a connection to each core through the shared port."""
    with ExitStack() as stack:

        def connect(service, count):
            connections = {}

            def reaches_all_cores():
                connection = service.connect()
                core = int(info(connection)["keypact_core"])
                if core in connections:
                    connection.close()
                else:
                    connections[core] = stack.enter_context(connection)
                return len(connections) == count

            wait_for(reaches_all_cores, "the shared port to reach each core")
            return [connections[number] for number in sorted(connections)]

        yield connect


def parse(text):
    return dict(line.split(":", 1) for line in text.decode().splitlines() if ":" in line)


def pairs(items):
    return dict(zip(items[::2], items[1::2], strict=True))


def calls(connection, command):
    line = parse(connection("INFO", "commandstats")).get(f"cmdstat_{command}", "calls=0")
    return int(line.split(",")[0].removeprefix("calls="))


def transaction(connection, *commands):
    assert connection("MULTI") == "OK"
    assert [connection(*command.split()) for command in commands] == ["QUEUED"] * len(commands)
    return connection("EXEC")


def crash_core(service, number):
    """Returns once its next process serves."""
    process = int(core_info(service, number)["process_id"])
    os.kill(process, signal.SIGKILL)

    def is_back():
        with Connection(service.host, service.port + STRIDE * number) as connection:
            return connection("AUTH", service.password) == "OK" and int(info(connection)["process_id"]) != process

    wait_for(is_back, f"core {number} to start again")
    service.wait_ready()


def test_info_sums_the_cores_under_one_identity(make_services, at_each_core):  # noqa: F811
    [service] = make_services(1, init=["--cores", 2], maxmemory="64mb").nodes
    one, two = at_each_core(service, 2)
    assert one("CONFIG", "RESETSTAT") == "OK"
    for connection, count in (one, 3), (two, 5):
        assert [connection("ECHO", "x") for _ in range(count)] == [b"x"] * count
        assert connection("INCRBY", "n", "x").startswith("ERR")

    for connection in one, two:
        figures = parse(connection("INFO", "everything"))
        assert figures["cmdstat_echo"].startswith("calls=8,")
        assert figures["errorstat_ERR"] == "count=2"
        assert "latency_percentiles_usec_echo" in figures
        assert pairs(pairs(connection("LATENCY", "HISTOGRAM", "echo"))[b"echo"])[b"calls"] == 8
        assert (figures["process_id"], figures["maxmemory"]) == (str(service.process.pid), str(64 << 20))
    assert [info(one)[name] for name in IDENTITY] == [info(two)[name] for name in IDENTITY]
    own = [parse(ask_core(service, number, "INFO", "everything")) for number in (1, 2)]
    assert [figures["cmdstat_echo"].split(",")[0] for figures in own] == ["calls=3", "calls=5"]
    assert len({info(one)["run_id"], own[0]["run_id"], own[1]["run_id"]}) == 3
    assert {name for name in own[0] if name.islower()} - set(parse(one("INFO", "everything"))) == set()
    wait_for(lambda: info(one)["connected_clients"] == "2", "only these two connections")

    # A channel counts once, however many cores have a subscriber.
    for number, subscriber in enumerate(at_each_core(service, 2)):
        assert subscriber("SUBSCRIBE", "all")[0] == subscriber("SUBSCRIBE", f"own-{number}")[0] == b"subscribe"
    assert [info(one)[name] for name in ("pubsub_channels", "pubsub_clients")] == ["3", "2"]
    assert [one("PUBSUB", "NUMSUB", "all"), two("PUBLISH", "all", "x")] == [[b"all", 2], 2]

    cpu_seconds = float(info(one)["used_cpu_user"])
    written, before, reset, after = transaction(two, "SET k v", "INFO all", "CONFIG RESETSTAT", "INFO all")
    assert (written, reset) == ("OK", "OK")
    assert parse(before)["cmdstat_echo"].startswith("calls=8,") and "cmdstat_echo" not in parse(after)
    assert calls(one, "echo") == 0
    assert float(info(one)["used_cpu_user"]) >= cpu_seconds


def test_no_counter_falls_while_cores_hang_crash_and_restart(make_services, at_each_core):  # noqa: F811
    [service] = make_services(1, init=["--cores", 3, "--partitions", 3]).nodes
    seen = [info(at_each_core(service, 3)[0])]

    def check(connections):
        for connection in connections:
            figures = info(connection)
            assert figures["run_id"] == seen[0]["run_id"]
            for name in *COUNTERS, "uptime_in_seconds", "used_cpu_user":
                assert float(figures[name]) >= float(seen[-1][name]), name
            seen.append(figures)

    assert service("CONFIG", "SET", "slowlog-max-len", 77, "maxmemory", "200mb") == "OK"
    for round_number, victim in enumerate((3, 1, 2), 1):
        connections = at_each_core(service, 3)
        for connection in connections:
            assert [connection("GET", f"missing-{key}") for key in range(10)] == [None] * 10
        check(connections)
        survivors = connections[: victim - 1] + connections[victim:]
        process = int(core_info(service, victim)["process_id"])
        os.kill(process, signal.SIGSTOP)
        check(survivors * 2)
        os.kill(process, signal.SIGKILL)
        check(survivors)
        service.wait_ready()
        connections = at_each_core(service, 3)
        check([connections[victim - 1], *connections])
        assert [calls(connection, "get") for connection in connections] == [30 * round_number] * 3
        assert connections[victim - 1]("CONFIG", "GET", "slowlog-max-len", "maxmemory")[1::2] == [b"209715200", b"77"]


def test_a_restarted_first_core_shows_the_counters_of_the_host_to_its_first_client(make_services, at_each_core):  # noqa: F811
    # The other hosts keep the catalog's quorum, so that both cores can answer throughout.
    service = make_services(3, init=["--cores", 2]).nodes[0]
    one, two = at_each_core(service, 2)
    seen = info(two)
    os.kill(int(core_info(service, 1)["process_id"]), signal.SIGKILL)
    with pytest.raises(ConnectionError):
        one("PING")

    def reaches_first_core():
        nonlocal seen
        # A burst without pauses, because the core meets its sibling soon after its start.
        for _ in range(50):
            with service.connect() as connection:
                figures = info(connection)
            assert figures["run_id"] == seen["run_id"]
            for name in COUNTERS:
                assert int(figures[name]) >= int(seen[name]), name
            seen = figures
            if figures["keypact_core"] == "1":
                return True
        return False

    wait_for(reaches_first_core, "the first core to take clients again")


def test_logs_monitors_and_saves_cover_the_host(make_services, at_each_core):  # noqa: F811
    [service] = make_services(1, init=["--cores", 2, "--partitions", 2]).nodes
    one, two = at_each_core(service, 2)

    assert one("CONFIG", "SET", "slowlog-log-slower-than", 0, "slowlog-max-len", 1000) == "OK"
    for number, connection in enumerate((one, two, one, two)):
        connection("ECHO", number)
    assert one("CONFIG", "SET", "slowlog-log-slower-than", -1) == "OK"
    entries = one("SLOWLOG", "GET", -1)
    assert [words[1] for _, _, _, words, _, _ in entries if words[0] == b"ECHO"] == [b"3", b"2", b"1", b"0"]
    assert [entry[0] for entry in entries] == list(reversed(range(len(entries))))
    assert [two("SLOWLOG", "GET", 2), two("SLOWLOG", "LEN")] == [entries[:2], len(entries)]
    assert transaction(two, "SLOWLOG GET -1", "SLOWLOG RESET") == [entries, "OK"]
    assert [ask_core(service, number, "SLOWLOG", "LEN") for number in (1, 2)] == [0, 0]
    assert one("SLOWLOG", "GET", -2).startswith("ERR count should be")

    for connection, user in (one, "first"), (two, "second"), (two, "first"):
        assert connection("AUTH", user, "wrong").startswith("WRONGPASS")
    denials = [pairs(entry) for entry in one("ACL", "LOG")]
    assert [(entry[b"username"], entry[b"count"]) for entry in denials] == [(b"first", 2), (b"second", 1)]
    assert denials[0][b"entry-id"] != denials[1][b"entry-id"]
    assert [one("ACL", "LOG", "RESET"), two("ACL", "LOG")] == ["OK", []]

    assert one("CONFIG", "SET", "latency-monitor-threshold", 1) == "OK"
    assert two("EVAL", "for i = 1, 3000000 do end", 0) is None
    assert one("CONFIG", "SET", "latency-monitor-threshold", 0) == "OK"
    assert one("LATENCY", "LATEST") == two("LATENCY", "LATEST") != []
    assert [one("LATENCY", "RESET", "command"), two("LATENCY", "HISTORY", "command")] == [1, []]

    assert all(one("SET", f"key-{number}", "v") == "OK" for number in range(20))
    assert [pairs(connection("MEMORY", "STATS"))[b"keys.count"] for connection in (one, two)] == [20, 20]

    assert two("SAVE") == "OK"
    assert [core_info(service, number)["rdb_saves"] for number in (1, 2)] == ["1", "1"]
    assert one("BGSAVE") == "Background saving started"
    wait_for(lambda: info(two)["rdb_bgsave_in_progress"] == "0", "the save to end")
    assert [core_info(service, number)["rdb_saves"] for number in (1, 2)] == ["2", "2"]
    assert one("LASTSAVE") == two("LASTSAVE") == int(info(one)["rdb_last_save_time"])

    assert two("CLIENT", "SETNAME", "other") == "OK"
    assert b"name=other" in transaction(one, "CLIENT LIST")[0]

    assert two("CLIENT", "TRACKING", "ON", "REDIRECT", one("CLIENT", "ID")) == "OK"

    assert one("MONITOR") == "OK"
    assert two("ECHO", "elsewhere") == b"elsewhere"
    assert one.read().endswith('"ECHO" "elsewhere"')
    assert two("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "no") == 2


def test_save_fails_while_a_core_is_down(make_services, at_each_core):  # noqa: F811
    [service] = make_services(1, init=["--cores", 2, "--partitions", 2]).nodes
    one, _ = at_each_core(service, 2)
    process = int(core_info(service, 2)["process_id"])
    os.kill(process, signal.SIGSTOP)
    # The first ends when the core is known to be down, so the second begins without it.
    replies = [one("SAVE"), one("SAVE")]
    os.kill(process, signal.SIGCONT)
    assert replies == ["ERR the save failed: a core has stopped responding"] * 2
    wait_for(lambda: one("SAVE") == "OK", "a save of both cores")


def test_a_cursor_is_read_through_any_core_with_the_rights_of_its_reader(make_services, at_each_core):  # noqa: F811
    [service] = make_services(1, init=["--cores", 2, "--partitions", 2]).nodes
    one, two = at_each_core(service, 2)
    assert [one("SELECT", 3), two("SELECT", 3)] == ["OK", "OK"]
    assert all(one("HSET", f"doc:{number}", "n", number) == 1 for number in range(10))
    assert one("FT.CREATE", "docs", "PREFIX", 1, "doc:", "SCHEMA", "n", "NUMERIC") == "OK"

    def open_cursor():
        return one("FT.AGGREGATE", "docs", "*", "LOAD", 1, "n", "WITHCURSOR", "COUNT", 2)

    wait_for(lambda: two("FT.SEARCH", "docs", "*", "LIMIT", 0, 0) == [10], "the index")
    page, cursor = open_cursor()
    rows = page[1:]
    while cursor:
        page, cursor = (one, two)[len(rows) // 2 % 2]("FT.CURSOR", "READ", "docs", cursor)
        rows += page[1:]
    assert sorted(int(value) for _, value in rows) == list(range(10))

    _, cursor = open_cursor()
    assert one("ACL", "SETUSER", "narrow", "on", ">secret", "~doc:1", "+@all") == "OK"
    assert two("AUTH", "narrow", "secret") == "OK"
    assert two("FT.CURSOR", "READ", "docs", cursor).startswith("Cursor not found")
    assert two("AUTH", "default", service.password) == "OK"
    assert two("FT.CURSOR", "DEL", "docs", cursor) == "OK"
    assert isinstance(one("FT.CURSOR", "READ", "docs", cursor), Error)


def test_a_host_refuses_a_cursor_only_when_all_cores_are_full(make_services, at_each_core):  # noqa: F811
    [service] = make_services(1, init=["--cores", 3], maxmemory="16mb").nodes
    connections = at_each_core(service, 3)
    one = connections[0]
    assert one("FT.CREATE", "docs", "SCHEMA", "n", "NUMERIC") == "OK"
    assert all(one("HSET", f"doc:{number}", "body", f"{number}{'x' * 300_000}") == 1 for number in range(8))
    wait_for(lambda: one("FT.SEARCH", "docs", "*", "LIMIT", 0, 0) == [8], "the index")
    grouped = "FT.AGGREGATE docs * LOAD 1 body GROUPBY 1 @body WITHCURSOR COUNT 1".split()
    cursors = []
    while not isinstance(reply := one(*grouped), Error) and len(cursors) < 100:
        cursors.append(reply[1])
    assert all(each(*grouped).startswith("OOM the node has no capacity for this cursor") for each in connections)

    # The first cursor is at the first core, and the last one at the third.
    for cursor, connection in (cursors[0], connections[1]), (cursors[-1], one):
        assert connection("FT.CURSOR", "DEL", "docs", cursor) == "OK"
        # A later command of the pipeline neither overtakes the query nor changes its result.
        connection.socket.sendall(encode(*grouped) + encode("HSET", "doc:later", "body", "later"))
        (count, _), reopened = connection.read()
        assert (count, connection.read(), connection("DEL", "doc:later")) == (8, 1, 1)
        assert one("FT.CURSOR", "READ", "docs", reopened)[1] == reopened


def test_a_restarted_core_evicts_nothing_for_the_maxmemory_of_its_settings(make_services):  # noqa: F811
    [service] = make_services(1, init=["--cores", 2], maxmemory="4mb").nodes
    assert service("CONFIG", "SET", "maxmemory", "200mb", "maxmemory-policy", "allkeys-lru") == "OK"
    wait_for(lambda: all(int(core_info(service, n)["maxmemory"]) > 50 << 20 for n in (1, 2)), "the new limit")
    with service.connect() as connection:
        assert all(connection("SET", number, "x" * 100_000) == "OK" for number in range(100))
    assert service("SAVE") == "OK"
    for number in 1, 2:
        crash_core(service, number)
    assert service("DBSIZE") == 100


@pytest.mark.long
def test_a_restarted_core_keeps_the_notifications_that_another_host_has_set(make_services):  # noqa: F811
    first, second = make_services(2, init=["--cores", 2]).nodes

    def values():
        cores = [(service, number) for service in (first, second) for number in (1, 2)]
        return {ask_core(*core, "CONFIG", "GET", "notify-keyspace-events")[1] for core in cores}

    for service, classes in (first, b"gE"), (second, b"gxE"):
        assert service("CONFIG", "SET", "notify-keyspace-events", classes, "timeout", 900) == "OK"
        wait_for(lambda classes=classes: values() == {classes}, "all cores to have the value")
    crash_core(first, 2)
    wait_for(lambda: ask_core(first, 2, "CONFIG", "GET", "timeout")[1] == b"900", "its sibling's parameters")
    wait_for(lambda: values() == {b"gxE"}, "the later value")


def test_info_has_the_memory_of_the_system(make_cluster):
    [node] = make_cluster(1).nodes
    with node.connect() as connection:
        figures = info(connection)
    machine_bytes = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    assert 0 < int(figures["total_system_memory"]) <= machine_bytes
    assert figures["total_system_memory_human"] == figures["memory_limit_human"]
    assert int(figures["used_memory_dataset"]) + int(figures["used_memory_overhead"]) == int(figures["used_memory"])
