"""The cost of making every write safe to resend: one binary at cluster version 6, and at version 3, which has no trailers.

Each cluster has a fourth member that is down. In one of them it has last run release 93ef05c, which keeps the version at 3.
"""

import argparse
import json
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

from servers import KEYS, Server, fields, process, wait_for
from steady import add_seconds_option, paired, repeating

VALUE = "v" * 64
MIXED = "".join(f"SET k:{n % KEYS:012} {VALUE}\r\nGET k:{n * 7 % KEYS:012}\r\n" for n in range(150_000)).encode()


def version(server: Server) -> int:
    reply = server.call("KEYPACT", "STATUS")
    return int(json.loads(reply)["cluster_version"]) if reply.startswith("{") else 0


@contextmanager
def cluster(binary: str, founder: str, port: int, wanted: int) -> Iterator[tuple[Server, Server]]:
    """Yields the leader of keyspace `k`, and a follower."""
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        addresses = ",".join(f"127.0.0.1:{port + n}" for n in range(4))
        subprocess.run([founder, "init", "--nodes", addresses, "--out", directory], check=True, capture_output=True)

        def serve(program: str, node: int) -> list[str]:
            return [program, "serve", "--config", f"{directory}/node-{node}/keypact.toml"]

        with process(serve(founder, 4)):
            nodes = [Server(port + n, stack.enter_context(process(serve(binary, n + 1))).pid) for n in range(3)]
            wait_for(lambda: version(nodes[0]) == wanted, f"cluster version {wanted}")
        time.sleep(3)
        assert nodes[0].call("KEYSPACE", "CREATE", "k").strip() == "OK"
        info = fields(json.loads(nodes[0].call("-2", "--json", "KEYSPACE", "INFO", "k")))
        leader = nodes.pop(fields(info["layout"][0])["leader"] - 1)
        yield leader, nodes[0]


def sets(server: Server) -> float:
    return server.benchmark(["SET", "k:__rand_int__", VALUE], 16, 400_000)


def mixed(server: Server) -> float:
    began = time.monotonic()
    subprocess.check_output(["redis-cli", "-p", str(server.port), "--pipe"], input=MIXED, timeout=300)
    return MIXED.count(b"\n") / (time.monotonic() - began)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("keypact", help="keypact binary, by absolute path")
    parser.add_argument("release", help="the binary of release 93ef05c, by absolute path")
    parser.add_argument("--rounds", type=int, default=5)
    add_seconds_option(parser)
    parser.add_argument("--port", type=int, default=11001, help="first of the ports used, up to 703 above")
    args = parser.parse_args()
    works: list[tuple[str, Callable[[Server], float], int]] = [
        ("SET x16 at the leader", sets, 0),
        ("SET x16 at a follower", sets, 1),
        ("SET and GET in turn, one connection at the leader", mixed, 0),
    ]
    with (
        cluster(args.keypact, args.keypact, args.port, 6) as with_trailers,
        cluster(args.keypact, args.release, args.port + 500, 3) as without,
    ):
        for name, run, at in works:
            ours, theirs = (repeating(args.seconds, partial(run, nodes[at])) for nodes in (with_trailers, without))
            rounds = paired(ours, theirs, args.rounds)
            ratios = sorted(round(first / second, 2) for first, second in rounds)
            first, second = (round(statistics.median(side)) for side in zip(*rounds, strict=True))
            print(json.dumps({"work": name, "with": first, "without": second, "ratios": ratios}), flush=True)


if __name__ == "__main__":
    main()
