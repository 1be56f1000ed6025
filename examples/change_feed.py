"""Reads a change feed with redis-py, and continues at the next node when one fails. Used by the other examples."""

import itertools
import sys
import time
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import redis

BLOCK_MS = 1000
# Longer than a node waits for a leader.
REPLY_TIMEOUT_SECONDS = 5
DEFAULT_NODES = ("7001", "7002", "7003")
TRANSIENT = (
    redis.ConnectionError,  # also LOADING
    redis.TimeoutError,
    redis.exceptions.ClusterDownError,
    redis.exceptions.TryAgainError,
)


class Change(NamedTuple):
    key: bytes | None  # None for a flush
    operation: str
    values: list[bytes]
    keyspace: str


class Gap(Exception):
    """The reader has missed changes, or has seen some that a failover lost. It must start again from a copy."""


def parse(changes: list[Any]) -> list[Change]:
    return [Change(key, op.decode(), values, keyspace.decode()) for key, op, values, _, _, keyspace, *_ in changes]


class Feed:
    def __init__(self, keyspaces: str, nodes: Sequence[str]) -> None:
        """Each node is a local port, or a URL such as redis://user:password@host:7001."""
        urls = [f"redis://127.0.0.1:{node}" if node.isdigit() else node for node in nodes or DEFAULT_NODES]
        self.clients = itertools.cycle(
            [redis.Redis.from_url(url, socket_timeout=REPLY_TIMEOUT_SECONDS) for url in urls]
        )
        self.client: Any = next(self.clients)
        self.keyspaces = keyspaces

    def call(self, subcommand: str, *arguments: str | int) -> Any:
        """A cursor is valid at every node, and reading does not move it, so any call can be repeated."""
        while True:
            try:
                return self.client.execute_command("FEED", subcommand, self.keyspaces, *arguments)
            except redis.AuthenticationError:
                raise
            except TRANSIENT as error:
                print(f"trying the next node: {error}", file=sys.stderr)
                self.client = next(self.clients)
                time.sleep(0.2)
            except redis.ResponseError as error:
                if str(error).startswith(("FEEDGAP", "FEEDLOST")):
                    raise Gap(error) from error
                raise

    def copy(self) -> Iterator[tuple[list[Change], str]]:
        """Yields the changes that build a copy. The last page has the cursor that continues it."""
        scan_cursor, cursor = b"0", None
        while cursor is None:
            scan_cursor, changes, cursor = self.call("SCAN", scan_cursor.decode())
            yield parse(changes), (cursor or b"").decode()

    def follow(self, cursor: str) -> Iterator[tuple[list[list[Change]], str]]:
        """Yields batches of transactions, each with the cursor after it."""
        while True:
            after, transactions = self.call("READ", cursor, "BLOCK", BLOCK_MS)
            if transactions or after.decode() != cursor:
                cursor = after.decode()
                yield [parse(changes) for changes in transactions], cursor
