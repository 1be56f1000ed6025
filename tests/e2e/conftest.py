"""Fixtures that start clusters and always end their processes."""

import importlib
import mmap
import os
import shutil
import sys
import uuid
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import pytest
from browser import Browser
from harness import BINARY, Cluster, Up
from memory_limit import MIB, MemoryLimit, documented_bytes
from network import Network
from ports import free_cluster_port

# The developer's current context may be a real cluster. This also covers the fixtures that outlive a test.
os.environ["KEYPACT_CONTEXTS_FILE"] = os.devnull
os.environ.pop("KEYPACT_CONTEXT", None)

# With these, short tests reach the end of a log segment. A released binary also fills two with zeros when it starts.
SHORT_TEST_SEGMENT_BYTES = 4 << 20

# A flag of Linux that the module `mmap` lacks.
MAP_LOCKED = 0x2000

# These take the longest, in this order. They start first, so that no worker is left alone with one at the end.
SLOWEST_FILES = """
    tutorial unoptimized upgrade account export_follow feeds_mirror containment backlogs faults console cores
    console_pages change_keyspace feeds import_files disk_storage replication self_repair follow_completeness lab
    regions members
""".split()


@pytest.hookimpl(tryfirst=True)
def pytest_sessionstart(session):
    """Compiles the test files once, before the workers start. Each of them would otherwise compile all files."""
    if session.config.getoption("numprocesses", None) and not hasattr(session.config, "workerinput"):
        sys.dont_write_bytecode = False
        for path in Path(__file__).parent.glob("test_*.py"):
            # The workers report what cannot be imported.
            with suppress(Exception):
                importlib.import_module(path.stem)


def pytest_collection_modifyitems(items):
    ranks = {f"test_{name}": rank for rank, name in enumerate(SLOWEST_FILES)}
    items.sort(key=lambda item: ranks.get(item.path.stem, len(ranks)))


@contextmanager
def cluster_factory(tmp_path_factory, is_long=False):
    with ExitStack() as cleanup:

        def make(size=3, *, start=True, **options):
            if not is_long:
                options.setdefault("segment_bytes", SHORT_TEST_SEGMENT_BYTES)
            directory = tmp_path_factory.mktemp("cluster")
            cleanup.callback(shutil.rmtree, directory)
            cluster = Cluster(directory, size, **options)
            cleanup.callback(cluster.close)
            return cluster.start() if start else cluster

        yield make


@pytest.fixture(scope="session", autouse=True)
def resident_binary():
    """Keeps the server's code in the page cache, if this user may lock that much memory.

    Otherwise a node reads the code of each feature when it first runs. While others keep the disk busy, its main thread
    can then wait for longer than an election timeout.
    """
    with ExitStack() as cleanup:
        with suppress(OSError), open(BINARY, "rb") as file:
            cleanup.enter_context(mmap.mmap(file.fileno(), 0, mmap.MAP_SHARED | MAP_LOCKED, mmap.PROT_READ))
        yield


@pytest.fixture(autouse=True)
def contexts_file(tmp_path_factory, monkeypatch):
    """Each test has its own saved contexts."""
    path = tmp_path_factory.getbasetemp() / f"contexts-{uuid.uuid4()}/contexts.toml"
    monkeypatch.setenv("KEYPACT_CONTEXTS_FILE", str(path))
    return path


@pytest.fixture
def make_cluster(request, tmp_path_factory):
    """`make_cluster(size, start=True, env=, init=, network=, binary=, setting=value ...)`."""
    with cluster_factory(tmp_path_factory, is_long=bool(request.node.get_closest_marker("long"))) as make:
        yield make


@pytest.fixture
def cluster(make_cluster):
    """Three serving nodes."""
    return make_cluster()


@pytest.fixture
def node(make_cluster):
    """The node of a one-node cluster."""
    return make_cluster(1).nodes[0]


@pytest.fixture
def forgetful_node(make_cluster):
    """Such a node that keeps no changes on disk, so that a named reader gets a gap as soon as its feed overflows."""
    return make_cluster(1, feed_disk_bytes=0).nodes[0]


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory):
    """Three serving nodes for all tests of a file that inject no faults."""
    with cluster_factory(tmp_path_factory) as make:
        yield make()


@pytest.fixture
def up_directory(tmp_path):
    """The directory of the cluster of `start_up`."""
    return tmp_path / "data"


@pytest.fixture
def start_up(tmp_path, up_directory, monkeypatch):
    """`start_up(*flags)` returns a serving `Up`. The first call creates the cluster, and later ones restart it."""
    monkeypatch.setenv("KEYPACT_SEGMENT_BYTES", str(SHORT_TEST_SEGMENT_BYTES))
    with ExitStack() as cleanup:

        def start(*flags):
            is_new = not any(up_directory.glob("node-*"))
            if is_new and "--port" not in flags:
                flags += ("--port", free_cluster_port())
            return cleanup.enter_context(Up(tmp_path, "--dir", up_directory, *flags))

        yield start


@pytest.fixture
def memory_limit():
    """`memory_limit(node, limit_bytes)`, before the node starts. The test fails if the node exceeds the limit."""
    with ExitStack() as cleanup:
        yield lambda node, limit_bytes: cleanup.enter_context(closing(MemoryLimit(node, limit_bytes)))


@pytest.fixture
def limited_node(make_cluster, memory_limit):
    """`limited_node(maxmemory_mib, **options)` returns a serving node and its limit, which is the manual's figure."""

    def start(maxmemory_mib, **options):
        node = make_cluster(1, start=False, maxmemory=f"{maxmemory_mib}mb", **options).nodes[0]
        limit = memory_limit(node, documented_bytes(maxmemory_mib * MIB))
        return node.start().wait_ready(), limit

    return start


@pytest.fixture
def port_for_cores(network):
    """The ports of cores lie outside the blocks of `ports.py`, so the test gets a loopback interface of its own."""
    return 7001


@pytest.fixture
def network():
    """For `make_cluster(network=network)`."""
    network = Network()
    yield network
    network.close()


@pytest.fixture(scope="module")
def shared_browser():
    with closing(Browser()) as browser:
        yield browser


@pytest.fixture
def browser(shared_browser):
    """`browser.new_page()` opens a page, which is closed after the test."""
    yield shared_browser
    shared_browser.close_pages()


@pytest.fixture(params=[0, 2], ids=["main-thread", "io-threads"])
def io_threads(request, monkeypatch):
    """Runs a test twice: the nodes that it starts have no I/O threads, and then two."""
    monkeypatch.setenv("KEYPACT_IO_THREADS", str(request.param))
    return request.param


@pytest.fixture(scope="session")
def panicking_binary(tmp_path_factory):
    """A binary with injected panics. `cargo xtask verify` always names one, so it never skips a test for this."""
    if "KEYPACT_TEST_BIN" in os.environ:
        return os.environ["KEYPACT_TEST_BIN"]
    with cluster_factory(tmp_path_factory) as make:
        if "unknown command" in make(1).nodes[0]("PANIC.READ"):
            pytest.skip("needs the test binary: pass --test-binary")
    return BINARY
