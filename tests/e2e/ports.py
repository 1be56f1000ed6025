"""Loopback ports for the servers that tests start.

A port that is free now may be taken before its server binds it, or while that server is down. So each test process
locks the blocks that it draws from. The blocks avoid the ports that others pick: 12000 to 32767 (`keypact demo`,
`keypact lab`, benchmarks and Rust tests) and Linux's ephemeral range.
"""

import fcntl
import socket
import tempfile
from collections import deque
from itertools import cycle
from pathlib import Path

PEER_OFFSET, HTTP_OFFSET, OWN_OFFSET = 100, 200, 300
OFFSETS = (0, PEER_OFFSET, HTTP_OFFSET, OWN_OFFSET)
BLOCK_SIZE = 400
BLOCKS = [*range(8_000, 12_000, BLOCK_SIZE), *range(61_000, 65_400, BLOCK_SIZE)]


def is_free(port):
    with socket.socket() as probe:
        # As the servers do, so that closed connections in TIME_WAIT do not count.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


class Allocator:
    """Hands out the client ports of one block after another, each with its peer, HTTP and own port."""

    def __init__(self, lock_directory):
        self.lock_directory, self.blocks = lock_directory, cycle(BLOCKS)
        self.locks, self.unused = deque(), range(0)

    def take(self, count):
        """The first of `count` consecutive client ports."""
        for _ in BLOCKS:
            while len(self.unused) >= count:
                ports, self.unused = self.unused[:count], self.unused[count:]
                if all(is_free(port + offset) for port in ports for offset in OFFSETS):
                    return ports[0]
            self.try_next_block()
        raise AssertionError("no free ports")

    def try_next_block(self):
        first = next(self.blocks)
        lock = (self.lock_directory / f"keypact-test-ports-{first}.lock").open("w")
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            lock.close()
            return
        self.locks.append(lock)
        self.unused = range(first, first + PEER_OFFSET)
        # The running test may still need the block before this one. Servers that live longer hold their ports.
        if len(self.locks) > 2:
            self.locks.popleft().close()


ALLOCATOR = Allocator(Path(tempfile.gettempdir()))


def free_port(count=1):
    """The first of `count` consecutive client ports that no other test uses, with the further ports of a node."""
    return ALLOCATOR.take(count)


def free_cluster_port():
    """The first client port for up to six nodes. Two more are reserved on each side, where commands seek a neighbour."""
    return free_port(10) + 2
