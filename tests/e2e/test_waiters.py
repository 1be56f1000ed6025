"""Crowds of blocked clients: what a job costs among idle workers, and how a burst reaches them."""

import re
import resource
import select
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from harness import encode, wait_for

JOBS = 200


@pytest.fixture
def connect():
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))
    with ExitStack() as cleanup:
        cleanup.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        yield lambda node: cleanup.enter_context(node.connect())


def blocked(client):
    return int(re.search(rb"blocked_clients:(\d+)", client("INFO", "clients"))[1])


def syncs(node):
    return int(re.search(rb"log_syncs:(\d+)", node("INFO", "everything"))[1])


def main_thread_ns(node):
    return int(Path(f"/proc/{node.process.pid}/schedstat").read_text().split()[0])


@contextmanager
def idle_workers(node, connect, count):
    """Blocks workers on 20 queues. Yields a function that hands them jobs, and returns the main thread's CPU time."""
    queues = [f"queue{count}.{number}" for number in range(20)]
    wait, producer = encode("BRPOP", *queues, 0), connect(node)
    before = blocked(producer)
    workers = [connect(node) for _ in range(count)]
    for worker in workers:
        worker.socket.sendall(wait)
    wait_for(lambda: blocked(producer) == before + count, "the workers to block")
    by_descriptor = {worker.socket.fileno(): worker for worker in workers}

    def cost_of_jobs(jobs):
        started_ns = main_thread_ns(node)
        for job in range(jobs):
            producer("LPUSH", queues[job % 20], job)
            worker = by_descriptor[poll.poll(30)[0][0]]
            assert worker.read()[1] == b"%d" % job
            worker.socket.sendall(wait)
        return main_thread_ns(node) - started_ns

    with select.epoll() as poll:
        for descriptor in by_descriptor:
            poll.register(descriptor, select.EPOLLIN)
        yield cost_of_jobs


def test_a_job_costs_the_same_among_few_and_many_idle_workers(make_cluster, connect):
    # The cost of a wake-up varies severalfold with the machine's load, so the two nodes take turns.
    one, other = (make_cluster(1).nodes[0] for _ in range(2))
    with idle_workers(one, connect, 20) as among_few, idle_workers(other, connect, 2000) as among_many:
        rounds = [(among_few(JOBS // 10), among_many(JOBS // 10)) for _ in range(10)]
    few, many = map(sum, zip(*rounds, strict=True))
    assert many < 4 * few


def test_a_burst_reaches_workers_on_all_nodes_in_order_and_in_few_syncs(cluster, connect):
    leader, count = cluster.leader(), 600
    observers = [connect(node) for node in cluster.nodes]
    workers = []
    for number in range(count):
        workers.append(connect(cluster.nodes[number % 3]))
        workers[-1].send("BLPOP", "queue", 0)
        while blocked(observers[number % 3]) <= number // 3:
            assert leader.running
        if number == 0:
            # This write follows the first waiter's registration to the leader.
            observers[0]("INCR", "n")
    before = syncs(leader)
    assert leader("RPUSH", "queue", *range(count)) == count
    assert [int(worker.read()[1]) for worker in workers] == list(range(count))
    assert syncs(leader) - before < count / 4
