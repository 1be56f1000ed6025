"""With `cores = N`, one service runs N nodes behind one client address. Each service has a network namespace, and port 7001."""

import json
import os
import random
import shutil
import signal
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest
import redis
from feeds import call, create
from harness import BINARY, Connection, Error, healthy_status, keypact, up, wait_for
from playwright.sync_api import expect
from ports import is_free
from sample_data import check_other_state, contents, fill, run
from test_cluster_time import set_clock
from test_console import card, visit  # noqa: F401
from test_shared_hosts import KEYS, KEYSPACES, wait_until_safe, write_all
from test_upgrade import release, wait_for_newest

PORT = 7001
STRIDE = 300


@pytest.fixture
def make_services(network, make_cluster):
    return lambda size, **options: make_cluster(size, network=network, port=PORT, **options)


def info(connection):
    lines = connection("INFO").decode().splitlines()
    return dict(line.split(":", 1) for line in lines if ":" in line)


def at_core(service, number):
    """A connection to one core's own port."""
    connection = Connection(service.host, service.port + STRIDE * number)
    assert connection("AUTH", service.password) == "OK"
    return connection


def ask_core(service, number, *command):
    with at_core(service, number) as connection:
        return connection(*command)


def core_info(service, number):
    with at_core(service, number) as connection:
        return info(connection)


def query(service, *args):
    """The output of a command that changes nothing. With `replica_roles`, a change of roles may cut it off."""

    def attempt():
        done = service.cli(*args, check=False)
        assert done.returncode == 0 or "closed by the node" in done.stderr, done.stdout + done.stderr
        return done.returncode == 0 and done

    return wait_for(attempt, f"an answer to {args}", timeout=90).stdout


def lanes(service, keyspace):
    """For each partition, the numbers of the cores that have its replicas."""
    cores = {row["node"]: row["core"] or 1 for row in json.loads(query(service, "keyspace", "nodes", "--json"))}
    layout = json.loads(query(service, "keyspace", "info", keyspace, "--json"))["layout"]
    return sorted([cores.get(replica["node"], 0) for replica in partition["replicas"]] for partition in layout)


def set_cores(service, count):
    query(service, "node", "can-stop", "--wait", 60, "--allow-unreplicated")
    assert service.stop() == 0
    service.configure(cores=count)
    service.start().wait_ready()


@contextmanager
def counting(services):
    """Increments counters in all keyspaces meanwhile, and checks at the end that none has lost an acknowledged increment."""
    stop, acknowledged, unknown = threading.Event(), dict.fromkeys(KEYS, 0), dict.fromkeys(KEYS, 0)

    def count():
        while not stop.wait(0.005):
            key = random.choice(KEYS)
            try:
                reply = random.choice(services)("INCR", f"{key}:count")
            except (OSError, AssertionError):
                reply = Error("UNCERTAIN")
            (unknown if isinstance(reply, Error) else acknowledged)[key] += 1

    def is_counted(key):
        return 0 < acknowledged[key] <= int(call(services, "GET", f"{key}:count")) <= acknowledged[key] + unknown[key]

    with ThreadPoolExecutor(1) as pool:
        task = pool.submit(count)
        try:
            yield
            wait_for(lambda: task.done() or all(acknowledged.values()), "an acknowledged increment of each counter")
        finally:
            stop.set()
    task.result()
    for key in KEYS:
        expected = f"{key} to count {acknowledged[key]} acknowledged and at most {unknown[key]} other increments"
        wait_for(lambda key=key: is_counted(key), expected)


def test_the_cores_of_a_host_act_as_one_server(make_services, visit):  # noqa: F811
    [service] = make_services(1, init=["--cores", 3, "--partitions", 6], maxmemory="90mb").nodes
    wait_for(lambda: lanes(service, "default") == [[1], [1], [2], [2], [3], [3]], "two partitions on each core")
    with ExitStack() as stack:
        connections = {}

        def reaches_all_cores():
            connection = stack.enter_context(service.connect())
            connections[info(connection)["keypact_core"]] = connection
            return len(connections) == 3

        wait_for(reaches_all_cores, "the shared port to reach each core")
        one, two, three = (connections[number] for number in "123")
        assert [one("INCR", "n"), two("INCR", "n"), three("INCR", "n")] == [1, 2, 3]

        assert two("CONFIG", "SET", "timeout", 1000, "maxmemory", "120mb") == "OK"
        for connection in one, three:
            assert connection("CONFIG", "GET", "timeout", "maxmemory")[1::2] == [b"125829120", b"1000"]
        assert [int(info(connection)["maxmemory"]) for connection in (one, two, three)] == [120 << 20] * 3
        shares = [int(core_info(service, number)["maxmemory"]) for number in (1, 2, 3)]
        assert all(39 << 20 < share < 41 << 20 for share in shares), shares

        assert three("CLIENT", "SETNAME", "victim") == "OK"
        assert b"name=victim" in one("CLIENT", "LIST")
        assert one("CLIENT", "KILL", "ID", three("CLIENT", "ID")) == 1
        with pytest.raises(ConnectionError):
            three("PING")

    metrics = service.http("/metrics")[1]
    assert [line for line in metrics.splitlines() if line.startswith("keypact_ready")] == [
        f'keypact_ready{{core="{number}"}} 1' for number in (1, 2, 3)
    ]
    assert metrics.count("# TYPE keypact_ready ") == 1 and metrics.endswith("# EOF\n")
    assert "3 of 3" in service.cli("status", "--check").stdout
    page = visit(service, http_credentials={"username": "default", "password": service.password})
    hosts = card(page, "Nodes").locator("tbody td:first-child")
    expect(hosts).to_have_text([f"{service.host}, core {number}" for number in (1, 2, 3)])

    # A core that hangs makes the host unready. Once it is killed, it comes back with the others' parameters.
    process = int(core_info(service, 3)["process_id"])
    os.kill(process, signal.SIGSTOP)
    wait_for(lambda: service.http("/ready") == (503, "core 3 is not ready: it is not running\n"), "core 3 to be missed")
    assert ask_core(service, 2, "PING") == "PONG"
    os.kill(process, signal.SIGKILL)
    service.wait_ready()
    assert int(core_info(service, 3)["process_id"]) != process
    wait_for(lambda: ask_core(service, 3, "CONFIG", "GET", "timeout")[1] == b"1000", "core 3 to follow")

    with pytest.raises(ConnectionError):
        ask_core(service, 2, "SHUTDOWN")
    assert service.process.wait(60) == 0
    assert call([service.start().wait_ready()], "GET", "n") == b"3"


def test_one_partition_may_fill_the_memory_of_the_host_and_all_together_no_more(make_services):
    [service] = make_services(1, maxmemory="64mb").nodes

    def fill_up(prefix):
        with service.connect() as connection:
            replies = (connection("SET", f"{prefix}{number}", "x" * 100_000) for number in range(1000))
            return next(number for number, reply in enumerate(replies) if reply.startswith("OOM"))

    def used():
        return sum(int(core_info(service, number)["used_memory"]) for number in (1, 2, 3, 4))

    keys = fill_up("first-")
    assert service("CONFIG", "SET", "maxmemory-policy", "allkeys-lru", "maxmemory", "80mb") == "OK"
    service.configure(maxmemory="80mb")
    set_cores(service, 4)
    assert service("DBSIZE") == keys, "raising `cores` evicts nothing"
    assert [service("CONFIG", "SET", "maxmemory-policy", "noeviction"), service("FLUSHALL")] == ["OK", "OK"]
    wait_for(lambda: used() < 1 << 20, "the memory to be free")
    assert fill_up("again-") > keys
    assert service("FLUSHALL") == "OK"
    create(service, wide="PARTITIONS 8")
    wait_for(lambda: used() < 1 << 20, "the memory to be free")
    assert fill_up("wide:") > keys
    assert used() < 84 << 20


@pytest.mark.long
def test_cores_are_raised_and_lowered_while_all_kinds_of_clients_are_served(make_services):
    services = make_services(3, init=["--partitions", 4], replica_roles=True).nodes
    first = services[0]
    create(first, **KEYSPACES)
    with counting(services):
        for service in services:
            set_cores(service, 2)
        for name in "default", "r":
            wait_for(lambda name=name: lanes(first, name) == 2 * [[1] * 3] + 2 * [[2] * 3], f"the lanes of {name}", 60)
        wait_until_safe(first)

        with redis.RedisCluster(first.host, first.port, password=first.password) as cluster_client:
            assert all(cluster_client.set(f"key-{number}", number) for number in range(20))
            assert all(node.port - PORT >= STRIDE for node in cluster_client.get_nodes())
        options = {"password": first.password, "socket_timeout": 30}
        sentinel = redis.Sentinel([(first.host, first.port)], sentinel_kwargs=options, **options)
        primary, replicas = sentinel.discover_master("mymaster"), sentinel.discover_slaves("mymaster")
        assert sorted([primary, *replicas]) == sorted((service.host, service.port) for service in services)
        assert sentinel.master_for("mymaster").get("key-7") == b"7"
        [named] = [service for service in services if service.host == primary[0]]
        wait_for(lambda: [ask_core(named, number, "ROLE")[0] for number in (1, 2)] == [b"master"] * 2, "one role")

        # Without its second core, the first host is needed by partitions that its first core has no part in.
        process = int(core_info(services[1], 2)["process_id"])
        os.kill(process, signal.SIGSTOP)
        try:
            wait_for(lambda: first.cli("node", "can-stop", first.id, check=False).returncode == 1, "an obstacle")
        finally:
            os.kill(process, signal.SIGCONT)

        for service in services:
            set_cores(service, 1)
            wait_for(lambda service=service: not (service.data / "core-2").exists(), "core 2 to be erased", 60)
    assert [row["id"] for row in first.status()["nodes"]] == [1, 2, 3]
    wait_until_safe(first)
    query(first, "verify")


def test_a_surplus_core_that_was_down_at_its_removal_is_erased(make_services, tmp_path):
    services = make_services(3, init=["--cores", 2, "--partitions", 2]).nodes
    first = services[0]
    wait_for(lambda: lanes(first, "default") == [[1] * 3, [2] * 3], "two lanes")
    assert first("SET", "kept", 1) == "OK"
    assert first.stop() == 0
    (first.data / "core-2").rename(tmp_path / "core-2")
    first.configure(cores=1)
    first.start().wait_ready()
    wait_for(lambda: len(first.status()["nodes"]) == 5, "the second core to be removed", 60)
    assert first.stop() == 0
    (tmp_path / "core-2").rename(first.data / "core-2")
    first.start().wait_ready()
    wait_for(lambda: not (first.data / "core-2").exists(), "core 2 to be erased", 60)
    assert call(services, "GET", "kept") == b"1"


@pytest.mark.long
def test_a_lost_host_is_replaced_and_a_lone_survivor_recovers_the_data_of_all_its_cores(make_services):
    cluster = make_services(3, init=["--cores", 2])
    first, second, lost = cluster.nodes
    fill(first)
    expected = contents(first)
    first.cli("verify")
    lost.kill()
    wait_for(lambda: [row["alive"] for row in first.status()["nodes"]].count(False) == 2, "both cores to end")
    shutil.rmtree(lost.data)
    lost.configure(join=f"{first.host}:{first.port}", join_token=first.cli("node", "token").stdout.strip())
    lost.start().wait_ready()
    wait_until_safe(first)
    assert sorted(row["incarnation"] for row in first.status()["nodes"]) == [1, 1, 1, 1, 2, 2]

    first.cli("verify")
    assert [service.stop() for service in cluster.nodes] == [0, 0, 0]
    keypact("recover", "--config", lost.config, "--yes")
    assert list(lost.data.glob("before-recovery-*/core-2/identity"))
    lost.start().wait_ready()
    assert wait_for(lambda: contents(lost)) == expected
    check_other_state(lost)
    assert len(lost.status()["nodes"]) == 2


def test_up_offers_cores_and_the_advisor_names_the_idle_ones(tmp_path):
    def are_free(first):
        return all(is_free(port + service) for port in range(first, first + 900, 100) for service in range(3))

    with up(tmp_path, "--cores", 2, port=next(filter(are_free, range(2000, 6000, 10)))) as port:
        # The announcement means that all cores have joined, and reach each other.
        status = healthy_status(keypact, "--port", port)
        assert sorted(node["core"]["number"] for node in status["nodes"]) == [1, 1, 1, 2, 2, 2]
        with Connection("127.0.0.1", port) as connection:
            run(connection, *(f"SET key-{number} v" for number in range(100)))
        advice = json.loads(keypact("advise", "--keyspace", "default", "--json", "--port", port, timeout=280).stdout)
        assert advice["requirements"]["nodes"] == 3
        assert any("leaves 3 of the 6 cores" in note for note in advice["notes"]), advice["notes"]


def test_the_benchmark_compares_numbers_of_cores(tmp_path):
    flags = ["--cores", "1,2", "--time", "50ms", "--rounds", 1, "--dir", tmp_path, "--json"]
    rows = json.loads(keypact("bench", *flags).stdout)["results"]
    assert len({(row["work"], row["client"], row["cores"]) for row in rows}) == 20
    assert all(row["per_second"] > 0 and (row["cores"] == 2 or row["gain"] == 1) for row in rows)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        (["--cores", 0], "from 1 to 64"),
        (["--cores", 65], "from 1 to 64"),
        (["--cores", "all"], "from 1 to 64"),
        (["--cores", 2, "--gateway", "--join", "127.0.0.1:1"], "uses one core"),
        (["--cores", 2], "holds no node"),
    ],
)
def test_wrong_settings_end_the_service(tmp_path, flags, error):
    done = keypact("serve", "--dir", tmp_path, *flags, check=False)
    assert done.returncode == 2 and error in done.stderr, done.stderr


@pytest.mark.long
def test_a_release_gets_its_cores_once_all_hosts_are_upgraded(make_services):
    cluster = make_services(3, binary=release("cb0a1e9"))
    create(cluster.nodes[0], **KEYSPACES)
    with counting(cluster.nodes):
        for service in cluster.nodes:
            write_all(cluster.nodes, service.id)
            service.binary = BINARY
            set_cores(service, 2)
        wait_for_newest(cluster.nodes)
        wait_for(lambda: lanes(cluster.nodes[0], "r") == 2 * [[1] * 3] + 2 * [[2] * 3], "two lanes", 60)


@pytest.mark.long
def test_cores_change_under_a_followed_backup_and_a_change_of_the_keyspace(make_services, make_cluster, tmp_path):
    services = make_services(3).nodes
    first = services[0]
    create(first, **KEYSPACES)
    endpoints = ",".join(f"{service.host}:{service.port}" for service in services)
    command = [BINARY, "backup", tmp_path / "backup", "--follow", "--enable-feed", "--endpoints", endpoints]
    with subprocess.Popen(command, env=os.environ | {"KEYPACT_PASSWORD": first.password}) as backup:
        try:
            with counting(services):
                for service in services:
                    set_cores(service, 3)
                first.cli("keyspace", "alter", "r", "--partitions", 9)
                for service in services:
                    set_cores(service, 2)
                wait_for(lambda: len(first.status()["nodes"]) == 6, "the third cores to leave", 120)
            wait_until_safe(first)
        finally:
            backup.terminate()
        assert backup.wait(60) == 0
    [restored] = make_cluster(1).nodes
    restored.cli("restore", tmp_path / "backup")
    assert [restored("GET", f"{key}:count") for key in KEYS] == [first("GET", f"{key}:count") for key in KEYS]


@pytest.mark.long
def test_nine_cores_serve_a_restricted_user_with_a_wrong_clock_and_a_host_down(make_services):
    cluster = make_services(3, init=["--cores", 3, "--partitions", 9], start=False)
    first, skewed, lost = cluster.nodes
    set_clock(skewed, "-10")
    cluster.start()
    create(first, **KEYSPACES)
    assert first("ACL", "SETUSER", "app", "on", ">secret", "~app:*", "+@all", "-@admin") == "OK"
    with counting(cluster.nodes):
        wait_until_safe(first, "clock_skew")
        lost.kill()
        write_all([first, skewed], "down")
        for service in first, skewed:
            for number in 1, 2, 3:
                with Connection(service.host, service.port + STRIDE * number) as connection:
                    assert connection("GET", "app:n").startswith("NOAUTH")
                    assert connection("AUTH", "app", "secret") == "OK"
                    wait_for(lambda c=connection: c("SET", "app:n", 1, "EX", 1000) == "OK", "a write")
                    assert 900 < connection("TTL", "app:n") <= 1000
                    for command in "GET plain", "CONFIG SET timeout 7", "CLIENT KILL USER default", "SHUTDOWN":
                        assert connection(*command.split()).startswith("NOPERM"), command
            assert [ask_core(service, n, "CONFIG", "GET", "timeout")[1] for n in (1, 2, 3)] == [b"0"] * 3
        lost.start().wait_ready()
    first.cli("verify")


def test_a_waiter_at_a_core_without_the_partition_follows_its_leader(make_services):
    first, second = make_services(2, init=["--cores", 2]).nodes
    first.lead()
    with at_core(first, 2) as waiter:
        waiter.send("BLPOP", "queue", 0)
        wait_for(lambda: core_info(first, 2)["blocked_clients"] == "1", "the client to block")
        # Any other command for the partition would show the waiter's core the new leader.
        second.lead()
        assert ask_core(second, 1, "RPUSH", "queue", "job") == 1
        assert waiter.read() == [b"queue", b"job"]


def test_a_pause_of_writes_does_not_prolong_the_total_pause_that_it_has_waited_for(make_services):
    [service] = make_services(1, cores=2).nodes
    with at_core(service, 1) as first, at_core(service, 2) as second:
        # The total pause ends a little later at the second core, and the next one races with that end.
        for _ in range(50):
            assert first("CLIENT", "PAUSE", 20, "ALL") == "OK"
            assert first("CLIENT", "PAUSE", 600_000, "WRITE") == "OK"
            assert info(second)["paused_actions"] == "write"
            assert first("CLIENT", "UNPAUSE") == "OK"
