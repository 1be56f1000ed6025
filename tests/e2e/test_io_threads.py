"""The setting `io_threads`. Some tests of connections and TLS run with it too."""

import random
import socket
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import encode, keypact, wait_for


def test_the_threads_exist_and_read_the_clients(io_threads, node):
    threads = Path(f"/proc/{node.process.pid}/task")
    wait_for(lambda: [path.read_text() for path in threads.glob("*/comm")].count("io\n") == io_threads, "the threads")
    info = node.client().info()
    assert info["io_threads"] == io_threads
    assert (info["io_threaded_reads_processed"] > 0) == info["io_threads_active"] == (io_threads > 0)
    assert node("CONFIG", "GET", "io-threads") == [b"io-threads", b"%d" % (io_threads + 1)]
    assert node.stop() == 0


def test_too_many_threads_are_refused(make_cluster):
    node = make_cluster(1, start=False).nodes[0]
    done = keypact("serve", "--config", node.config, "--io-threads", 65, check=False)
    assert done.returncode != 0 and "io_threads must be at most 64" in done.stderr


def test_pipelines_of_all_sizes_cross_partitions_intact_with_a_node_down(make_cluster):
    cluster = make_cluster(env={"KEYPACT_IO_THREADS": "2"})
    assert cluster.nodes[0]("KEYSPACE", "CREATE", "p", "PARTITIONS", 8) == "OK"
    assert cluster.nodes[2].stop() == 0
    for node in cluster.nodes[:2]:
        wait_for(lambda node=node: node("DBSIZE") == 0, "all partitions to have leaders")

    def run(client):
        # A read that begins inside such a value looks as if it began with a command.
        counts = random.Random(client).choices([0, 1, 30, 2_000], k=300) + [200_000, 1]
        values = {f"p:{client}:{at}": encode("FLUSHALL") * count for at, count in enumerate(counts)}
        with cluster.nodes[client % 2].connect() as connection:
            connection.socket.sendall(b"".join(encode("SET", k, v) + encode("GET", k) for k, v in values.items()))
            connection.socket.shutdown(socket.SHUT_WR)
            assert all((connection.read(), connection.read()) == ("OK", value) for value in values.values())
            assert connection.input.read() == b""
        return len(values)

    with ThreadPoolExecutor(4) as pool:
        keys = sum(pool.map(run, range(4)))
    assert cluster.start().nodes[2]("DBSIZE") == keys
