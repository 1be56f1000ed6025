"""The cost of ONCE: SET with a new token against plain SET, in alternating rounds on one cluster."""

import argparse
from functools import partial

from compare import COMMANDS, keypact, report
from results import Sample
from servers import Server, wait_for
from steady import add_seconds_option, lasting, paired, rates

# Three numbers of 12 digits: as long as a UUID, and practically never repeated.
TOKEN = "__rand_int__" * 3
TTL_MS = 1000


def measure(server: Server, command: str, pipeline: int, requests: int) -> Sample:
    sample = server.sample(command.split(), pipeline, requests)
    # Plain SET must not pay for removing the tokens.
    wait_for(lambda: server.info("memory")["once_tokens"] == "0", "the tokens to expire")
    return sample


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("keypact", help="keypact binary, by absolute path or on PATH")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=3)
    add_seconds_option(parser)
    parser.add_argument("--requests", type=int, default=40_000, help="a round's least; six times as many if pipelined")
    parser.add_argument("--port", type=int, default=11001)
    parser.add_argument("--json", action="store_true", help="one JSON object per row")
    args = parser.parse_args()
    plain = f"SET {COMMANDS['SET']}"
    once = f"ONCE {TOKEN} PX {TTL_MS} {plain}"
    with keypact(args.keypact, args.port, f"--nodes {args.nodes}") as server:
        for pipeline, requests in ((1, args.requests), (16, 6 * args.requests)):
            with_token, without = (
                lasting(args.seconds, partial(measure, server, command, pipeline), requests)
                for command in (once, plain)
            )
            pairs = rates(paired(with_token, without, args.rounds))
            report(f"`ONCE SET` against `SET`, pipeline {pipeline}", pairs, args.json)


if __name__ == "__main__":
    main()
