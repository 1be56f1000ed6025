"""Keys a second of `keypact import` into three nodes, beside `redis-cli --pipe` into one Redis that syncs each write."""

import argparse
import subprocess
import time
from collections.abc import Sequence
from functools import partial

from compare import VALUE, Server, keypact, redis, report
from steady import add_seconds_option, paired, repeating


def load(target: Server, keys: int, command: Sequence[str], data: bytes = b"") -> float:
    target.call("FLUSHALL")
    started = time.monotonic()
    subprocess.run(command, input=data, check=True, capture_output=True)
    seconds = time.monotonic() - started
    assert int(target.call("DBSIZE")) == keys
    return keys / seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("keypact", help="keypact binary, by absolute path or on PATH")
    parser.add_argument("peer", help="valkey-server or redis-server")
    parser.add_argument("--keys", type=int, default=400_000)
    parser.add_argument("--rounds", type=int, default=3)
    add_seconds_option(parser)
    parser.add_argument("--port", type=int, default=11001, help="first of the ports used, up to 202 above")
    parser.add_argument("--json", action="store_true", help="one JSON object per row")
    args = parser.parse_args()
    data = "".join(f"*3\r\n$3\r\nSET\r\n$16\r\nkey:{n:012}\r\n$64\r\n{VALUE}\r\n" for n in range(args.keys)).encode()

    def pipe(server: Server) -> float:
        return load(server, args.keys, ["redis-cli", "-p", str(server.port), "--pipe"], data)

    with (
        keypact(args.keypact, args.port, "") as ours,
        redis(args.peer, args.port + 20, "--appendonly yes --appendfsync always") as theirs,
        redis(args.peer, args.port + 21, "") as source,
    ):
        pipe(source)
        source.call("SAVE")
        file = source.call("CONFIG", "GET", "dir").splitlines()[1] + "/dump.rdb"
        for name, origin in (("RDB file", file), ("running server", f"127.0.0.1:{source.port}")):
            command = [args.keypact, "import", origin, "--port", str(ours.port)]
            importing = repeating(args.seconds, partial(load, ours, args.keys, command))
            pairs = paired(importing, repeating(args.seconds, partial(pipe, theirs)), args.rounds)
            report(f"import, {name}", pairs, args.json)


if __name__ == "__main__":
    main()
