"""The cost of ONCE: SET with a new token against plain SET, in alternating rounds on one cluster."""

import argparse
import time

from compare import COMMANDS, keypact, report

# Three numbers of 12 digits: as long as a UUID, and practically never repeated.
TOKEN = "__rand_int__" * 3
TTL_MS = 1000


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("keypact", help="keypact binary, by absolute path or on PATH")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--requests", type=int, default=40_000, help="per round; six times as many when pipelined")
    parser.add_argument("--port", type=int, default=11001)
    parser.add_argument("--json", action="store_true", help="one JSON object per row")
    args = parser.parse_args()
    plain = f"SET {COMMANDS['SET']}"
    once = f"ONCE {TOKEN} PX {TTL_MS} {plain}"
    with keypact(args.keypact, args.port, f"--nodes {args.nodes}") as server:
        server.benchmark(plain.split(), 16, 6 * args.requests)
        for pipeline, requests in ((1, args.requests), (16, 6 * args.requests)):
            pairs = []
            for turn in range(args.rounds):
                rates = {}
                for command in (plain, once) if turn % 2 else (once, plain):
                    rates[command] = server.benchmark(command.split(), pipeline, requests)
                    # Plain SET must not pay for removing the tokens.
                    while "once_tokens:0" not in server.call("INFO", "memory"):
                        time.sleep(0.1)
                pairs.append((rates[once], rates[plain]))
            report(f"`ONCE SET` against `SET`, pipeline {pipeline}", pairs, args.json)


if __name__ == "__main__":
    main()
