"""What the command line does when a node cannot tell whether a change of the catalog was made."""

import json
import socketserver
import threading
from contextlib import contextmanager

import pytest
from harness import keypact

HANG_UP = ""
OK = "+OK"
UNCERTAIN = "-UNCERTAIN the catalog lost its leader"
NO_LEADER = "-CLUSTERDOWN NOQUORUM the catalog has no leader; nothing was applied"
REFUSED = "-ERR made up"
REFUSE = "keyspace refuse app 7-1"


class ScriptedNode(socketserver.StreamRequestHandler):
    """A cluster of one idle node, which gives each change the next of its server's `replies`."""

    def handle(self):
        while header := self.rfile.readline():
            lines = [self.rfile.readline() for _ in range(2 * int(header[1:]))]
            reply = self.answer([line.decode().strip() for line in lines[1::2]])
            if reply == HANG_UP:
                return
            self.wfile.write(f"{reply}\r\n".encode())

    def answer(self, words):
        match words:
            case ["KEYPACT", "STATUS", *_]:
                empty = {name: [] for name in ["nodes", "gone", "asking", "groups"]}
                status = json.dumps({"cluster": "c", "node": 1, **empty})
                return f"${len(status)}\r\n{status}"
            case ["KEYSPACE", "MOVES" | "LIST" | "INFO", *_]:
                return "*0"
            case ["KEYSPACE", *_]:
                return self.server.replies.pop(0) if self.server.replies else "-ERR sent too often"
        return OK


@contextmanager
def scripted_node(replies):
    """Yields the node's address. All of its replies must be used."""
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), ScriptedNode) as server:
        server.replies = list(replies)
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()
        assert not server.replies, "the command gave up early"


def check(command, replies, code, text):
    with scripted_node(replies) as address:
        done = keypact(*command.split(), "--endpoints", address, check=False)
    assert done.returncode == code and text in done.stdout + done.stderr, done
    assert "sent too often" not in done.stderr


@pytest.mark.parametrize(
    "command",
    [
        REFUSE,
        "keyspace alter app --acks 1",
        "keyspace alter app --partitions 2",
        "rebalance --dry-run",
        "rebalance --cancel",
        "node drain 1 --dry-run",
        "node drain 1 --cancel",
    ],
)
@pytest.mark.parametrize(
    ("replies", "code", "text"),
    [
        ([UNCERTAIN, OK], 0, ""),
        ([HANG_UP, NO_LEADER, OK], 0, ""),
        ([UNCERTAIN] * 3, 2, "UNCERTAIN"),
        # The code 1 would say that nothing has changed.
        ([UNCERTAIN, REFUSED], 2, "lost its leader; the repetition failed: refused: made up"),
        ([REFUSED], 1, "refused: made up"),
    ],
    ids=["uncertain", "lost", "lasting", "refused-later", "refused"],
)
def test_an_idempotent_change_is_repeated(command, replies, code, text):
    check(command, replies, code, text)


@pytest.mark.parametrize(
    "command", ["keyspace create app", "keyspace drop app", "keyspace failover app", "keyspace merge app"]
)
def test_another_change_is_sent_once(command):
    check(command, [UNCERTAIN], 2, "UNCERTAIN")


@pytest.mark.parametrize(
    ("last", "code", "text"),
    [(OK, 0, "resumed"), ("-ERR the refusal is recorded, but the partition has stopped again", 1, "stopped again")],
)
def test_a_recorded_refusal_is_followed_to_its_end(last, code, text):
    reloading = "-UNCERTAIN the refusal is recorded, but the partition does not serve yet"
    check(REFUSE, [UNCERTAIN, *[reloading] * 4, last], code, text)
