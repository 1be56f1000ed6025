"""Throughput with TLS on the client and peer ports, divided by that without, in alternating rounds on loopback."""

import argparse
import tempfile

from compare import COMMANDS, STRINGS, keypact, report


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("keypact", help="keypact binary, by absolute path or on PATH")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--requests", type=int, default=50_000, help="in a round; eight times as many when pipelined")
    parser.add_argument("--port", type=int, default=11001, help="first of the ports used, up to 223 above")
    parser.add_argument("--json", action="store_true", help="one JSON object per row")
    args = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as directory,
        keypact(args.keypact, args.port, f"--nodes {args.nodes} --tls --dir {directory}") as secure,
        keypact(args.keypact, args.port + 20, f"--nodes {args.nodes}") as plain,
    ):
        sides = [(secure, ["--tls", "--cacert", f"{directory}/tls/ca.crt"]), (plain, [])]
        for name, pipeline in STRINGS:
            requests, pairs = args.requests * min(pipeline, 8), []
            for _ in range(args.rounds):
                sides.reverse()
                rates = {
                    server.port: server.benchmark([*flags, name, *COMMANDS[name].split()], pipeline, requests)
                    for server, flags in sides
                }
                pairs.append((rates[secure.port], rates[plain.port]))
            report(f"`{name}`, pipeline {pipeline}", pairs, args.json)


if __name__ == "__main__":
    main()
