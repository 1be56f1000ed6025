"""The supervisor of a service with several cores owns its settings and its addresses, and watches the cores."""

import os
import re
import shutil
import signal
import socket
import ssl
from contextlib import ExitStack
from pathlib import Path

import pytest
from harness import BINARY, Connection, encode, is_running, keypact, wait_for
from ports import HTTP_OFFSET, is_free
from test_cores import PORT, STRIDE, ask_core, core_info, info
from test_self_repair import damage_log
from test_tls import Secure, https, start


@pytest.fixture
def make_service(make_cluster):
    """A stopped service with two cores, on loopback. Its ports lie below those that the system gives to clients."""

    def make(init=(), **options):
        worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
        candidates = range(6000 + worker, 6100, 16)
        port = next(first for first in candidates if all(map(is_free, range(first, first + 900, 100))))
        return make_cluster(1, start=False, port=port, init=["--cores", 2, *init], **options).nodes[0]

    return make


def core_of_new_connection(service):
    with service.connect() as connection:
        return info(connection)["keypact_core"]


def serving(service):
    """Starts the service if necessary, and waits until its address leads to both cores."""
    if not service.running:
        service.start()
    service.wait_ready()
    wait_for(lambda: {core_of_new_connection(service) for _ in range(4)} == {"1", "2"}, "both cores to take clients")
    return service


def process_of(service, number):
    """The process id of a core, which `INFO` need not show."""
    [found] = [pid for pid in service.cores() if f"--core={number}/" in Path(f"/proc/{pid}/cmdline").read_text()]
    return found


def crash(service, number):
    process = process_of(service, number)
    os.kill(process, signal.SIGKILL)
    wait_for(lambda: process not in service.cores() and len(service.cores()) == 2, "the core to be started again")


def test_the_port_is_never_shared_with_another_server(make_service):
    service = make_service()
    address = (service.host, service.port)
    with socket.create_server(address, reuse_port=True):
        assert service.start().process.wait(60) == 2
    assert f"cannot listen on {service.host}:{service.port}" in service.log()

    serving(service)
    with pytest.raises(OSError, match="in use"):
        socket.create_server(address, reuse_port=True)

    # No core holds a copy of the listener, and even a suspended one ends with its supervisor.
    cores = service.cores()
    service.pause()
    service.kill()
    socket.create_server(address).close()
    wait_for(lambda: not any(map(is_running, cores)), "the cores to end")


def test_a_burst_is_spread_and_survives_the_death_of_a_core_that_has_not_taken_it(make_service):
    service = serving(make_service())
    with ExitStack() as stack:

        def burst():
            connections = [stack.enter_context(Connection(service.host, service.port)) for _ in range(450)]
            for connection in connections:
                connection.send("PING")
            return connections

        connections = burst()
        assert {connection.read() for connection in connections} == {"PONG"}
        assert {info(connection)["keypact_core"] for connection in connections[::9]} == {"1", "2"}

        processes = [process_of(service, number) for number in (1, 2)]
        for process in processes:
            os.kill(process, signal.SIGSTOP)
        connections = burst()
        for process in processes:
            os.kill(process, signal.SIGKILL)
        assert {connection.read() for connection in connections} == {"PONG"}


@pytest.mark.parametrize("hung", [1, 2])
def test_a_hung_core_gets_no_clients_and_the_probes_say_so(make_service, hung):
    service = serving(make_service())
    process = process_of(service, hung)
    os.kill(process, signal.SIGSTOP)
    with ExitStack() as stack:
        connections = [stack.enter_context(Connection(service.host, service.port)) for _ in range(20)]
        assert {connection("PING") for connection in connections} == {"PONG"}
    wait_for(lambda: service.http("/ready")[0] == 503, "the host to be unready")
    assert service.http("/health") == (200, "alive\n")
    os.kill(process, signal.SIGCONT)
    serving(service)

    os.kill(process_of(service, hung), signal.SIGSTOP)
    assert service.stop() == 0


@pytest.mark.long
def test_a_hung_core_is_restarted_and_cannot_block_a_stop(make_service):
    service = serving(make_service())
    assert service("SET", "kept", 1) == "OK"
    process = process_of(service, 1)
    os.kill(process, signal.SIGSTOP)
    wait_for(lambda: process not in service.cores(), "the core to be killed", 90)
    assert serving(service)("GET", "kept") == b"1"

    # A stop resumes a suspended core, so this one is suspended again. It is still there, since a client has replies to read.
    with Connection(service.host, service.port + 2 * STRIDE) as connection:
        assert connection("SET", "large", "x" * (1 << 20)) == "OK"
        connection.socket.sendall(b"GET large\r\n" * 40)
        assert connection.input.peek(1)
        process = process_of(service, 2)
        service.process.terminate()

        def has_ended():
            if is_running(process):
                os.kill(process, signal.SIGSTOP)
            return not service.running

        wait_for(has_ended, "the service to stop", 90)
    assert service.process.returncode == 0 and "is killed core=2" in service.log()


@pytest.mark.long
def test_a_paused_machine_is_no_hang(make_service):
    service, clock = serving(make_service()), serving(make_service())
    cores = service.cores()
    service.pause()
    # The pause lasts for as long as another service needs to give up on a core.
    os.kill(process_of(clock, 2), signal.SIGSTOP)
    wait_for(lambda: "does not respond, and is killed" in clock.log(), "the limit to pass", 90)
    service.resume()
    assert serving(service).cores() == cores


def test_shutdown_ends_the_service_and_frees_its_ports(make_service):
    service = serving(make_service())
    with pytest.raises(ConnectionError):
        service("SHUTDOWN")
    assert service.process.wait(60) == 0
    for port in service.port, service.port + HTTP_OFFSET:
        socket.create_server((service.host, port)).close()


@pytest.mark.parametrize("number", [1, 2])
def test_a_restarted_core_has_the_settings_and_the_executable_of_its_service(make_service, tmp_path, number):
    secret, binary = tmp_path / "password", tmp_path / "keypact"
    secret.write_text("the-old-password\n")
    shutil.copy(BINARY, binary)
    service = make_service(password_file=str(secret), parameters="timeout=700")
    service.binary, service.password = binary, "the-old-password"
    serving(service)

    secret.write_text("the-new-password\n")
    service.config.write_text("half of an edit")
    binary.unlink()
    binary.write_text("half of a package")
    crash(service, number)
    serving(service)
    assert ask_core(service, number, "CONFIG", "GET", "timeout")[1] == b"700"
    assert core_info(service, number)["keypact_core"] == str(number)
    process = Path(f"/proc/{process_of(service, number)}")
    assert (process / "comm").read_text() == "keypact\n"
    assert b"the-old-password" not in (process / "cmdline").read_bytes() + (process / "environ").read_bytes()


@pytest.mark.long
def test_a_first_core_that_repairs_itself_keeps_the_settings_of_its_service(make_cluster, network):
    cluster = make_cluster(3, network=network, port=PORT, init=["--cores", 2, "--partitions", 2], start=False)
    damaged = cluster.nodes[-1]
    damaged.configure(rejoin_if_damaged=True)
    cluster.start()
    damaged.wait_healthy(timeout=60)
    for value in "acknowledged", "later":
        assert [damaged("SET", f"{value}-{number}", value) for number in range(20)] == ["OK"] * 20
    wait_for(lambda: any(b"later" in path.read_bytes() for path in damaged.data.glob("wal-*")), "the later writes")
    os.kill(process_of(damaged, 1), signal.SIGSTOP)
    path = damage_log(damaged, b"acknowledged")
    damaged.configure(password="another password", rejoin_if_damaged=False)
    crash(damaged, 1)
    wait_for(lambda: list(damaged.data.glob(f"damaged-*/{path.name}")), "the files to be set aside", 90)
    damaged.wait_ready()
    assert ask_core(damaged, 1, "GET", "acknowledged-7") == b"acknowledged"


def test_all_cores_have_the_certificate_that_was_accepted_last(make_service):
    [service] = start([make_service(init=["--tls"])])
    files = service.directory / "tls"

    def presented():
        def at(offset):
            with Secure(service, offset=offset) as connection:
                return connection.socket.getpeercert(binary_form=True)

        return {at(offset) for offset in (0, STRIDE, 2 * STRIDE, HTTP_OFFSET)}

    [first] = presented()
    keypact("cert", "--dir", service.directory.parent, "--host", service.host, "--out", files)
    renewed = ssl.PEM_cert_to_DER_cert((files / "node.crt").read_text())
    assert renewed != first
    wait_for(lambda: presented() == {renewed}, "the renewal to reach all cores")

    (files / "node.key").write_text("not a key")
    wait_for(lambda: "keeping the previous TLS certificates" in service.log())
    for number in 1, 2:
        crash(service, number)
        wait_for(lambda: https(service, "/ready") == "ready\n" and presented() == {renewed}, "the core to serve")


def test_a_stopping_core_serves_its_sibling_until_that_has_answered_its_clients(make_service):
    service = serving(make_service(drain_ms=60_000))
    with Connection(service.host, service.port + 2 * STRIDE) as client:
        # The key is at the first core. The second one waits for the rest of the pipeline.
        second = encode("INCR", "n")
        client.socket.sendall(encode("INCR", "n") + second[:-1])
        assert client.read() == 1
        service.process.terminate()
        waits = r"core 1: .* stopping: serving the commands of the other cores"
        wait_for(lambda: re.search(waits, service.log()), "the first core to answer its own clients")
        client.socket.sendall(second[-1:])
        assert client.input.read() == b":2\r\n"
    assert service.process.wait(60) == 0
    assert "has not finished in time" not in service.log()


def test_a_core_that_stops_alone_waits_for_no_sibling(make_service):
    service = serving(make_service(drain_ms=600_000))
    process = process_of(service, 2)
    os.kill(process, signal.SIGTERM)
    wait_for(lambda: process not in service.cores(), "the core to end")
    serving(service)
