"""Keypact beside Valkey, both with TLS on all links, and Keypact with TLS beside itself without. Needs Valkey 9.1.

Valkey presents a certificate that `keypact up --tls` has generated. With several nodes, it has asynchronous replicas and
syncs once a second. A single node syncs every write. The first second of each run is not counted, since the clients'
handshakes take much of it.
"""

import argparse
import math
from contextlib import AbstractContextManager, ExitStack
from functools import partial

from compare import COMMANDS, PEER_PORT_OFFSET, STRINGS, SYNCED, Row, preload, title
from results import report
from servers import CLIENTS, KEYS, Certificates, Server, keypact, replicated_redis
from steady import add_seconds_option, alternate

PLAIN_PORT_OFFSET = 2 * PEER_PORT_OFFSET


def valkey(args: argparse.Namespace, secure: Server) -> AbstractContextManager[Server]:
    assert secure.authority
    certificate = min(secure.authority.parents[1].rglob("node.crt"))
    files = Certificates(secure.authority, certificate, certificate.with_suffix(".key"))
    options = SYNCED if args.nodes == 1 else "--appendonly yes --appendfsync everysec"
    return replicated_redis(args.peer, args.port + PEER_PORT_OFFSET, args.nodes - 1, options, files)


def measure(server: Server, row: Row, seconds: float) -> float:
    name, pipeline = row
    options = f"-c {CLIENTS} -P {pipeline} -r {KEYS} --warmup 1 --duration {max(1, math.ceil(seconds))}"
    result = server.load([name, *COMMANDS[name].split()], options, timeout=300 + seconds, program="valkey-benchmark")
    server.settle()
    return float(result["rps"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("keypact", help="keypact binary, by absolute path or on PATH")
    parser.add_argument("peer", nargs="?", help="valkey-server; without it, that comparison is left out")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=3)
    add_seconds_option(parser)
    parser.add_argument("--requests", type=int, help="has no effect, since --seconds sizes a round")
    parser.add_argument("--port", type=int, default=11001, help="first of the ports used, up to 243 above")
    parser.add_argument("--json", action="store_true", help="one JSON object per row")
    args = parser.parse_args()
    with ExitStack() as stack:
        secure = stack.enter_context(keypact(args.keypact, args.port, f"--nodes {args.nodes} --tls"))
        plain = stack.enter_context(keypact(args.keypact, args.port + PLAIN_PORT_OFFSET, f"--nodes {args.nodes}"))
        # What Keypact with TLS is compared with, by the end of the row's name.
        others = {"": plain}
        if args.peer:
            others[", beside Valkey"] = stack.enter_context(valkey(args, secure))
        servers = [secure, *others.values()]
        preload(servers)
        for row in STRINGS:
            rounds = alternate([partial(measure, server, row, args.seconds) for server in servers], args.rounds)
            for side, suffix in enumerate(others, 1):
                report(title(row) + suffix, [(each[0], each[side]) for each in rounds], args.json)


if __name__ == "__main__":
    main()
