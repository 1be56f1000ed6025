"""Tests that run in parallel never get the same port."""

import socket

from ports import BLOCKS, HTTP_OFFSET, OFFSETS, Allocator


def take(allocator, count):
    first = allocator.take(count)
    return {first + n + offset for n in range(count) for offset in OFFSETS}


def test_ports_that_are_not_bound_yet_are_not_given_out_again(network, tmp_path):
    first, second = Allocator(tmp_path), Allocator(tmp_path)
    reserved = take(first, 5) | take(first, 100)
    # Enough to go through all blocks three times.
    for _ in range(30 * len(BLOCKS)):
        assert not take(second, 10) & reserved


def test_ports_of_other_programs_are_skipped(network, tmp_path):
    with socket.create_server(("127.0.0.1", BLOCKS[0] + HTTP_OFFSET + 2)):
        assert Allocator(tmp_path).take(3) == BLOCKS[0] + 3
