"""Fixtures that start clusters and always end their processes."""

import os
import shutil
import uuid
from contextlib import ExitStack, closing, contextmanager

import pytest
from harness import BINARY, Cluster
from memory_limit import MemoryLimit
from network import Network

# The developer's current context may be a real cluster. This also covers the fixtures that outlive a test.
os.environ["KEYPACT_CONTEXTS_FILE"] = os.devnull
os.environ.pop("KEYPACT_CONTEXT", None)

# A new node fills one log segment with zeros. At the default size, the disk would limit the speed of the short tests.
SHORT_TEST_SEGMENT_BYTES = 16 << 20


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
def memory_limit():
    """`memory_limit(node, limit_bytes)`, before the node starts. The test fails if the node exceeds the limit."""
    with ExitStack() as cleanup:
        yield lambda node, limit_bytes: cleanup.enter_context(closing(MemoryLimit(node, limit_bytes)))


@pytest.fixture
def network():
    """For `make_cluster(network=network)`."""
    network = Network()
    yield network
    network.close()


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
