"""Large data on one node. Needs redis-py.

complexity: main-thread CPU time per command on collections of N and 10 N elements.
stalls: the longest turn of the event loop while 10 N elements are checkpointed, deleted or expired.
"""

import argparse
import json
import random
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import redis
from compare import Server, keypact

# A command that adds elements, and the words for element {0}.
FILL = {
    "keys": ("MSET", "k{0} v"),
    "hash": ("HSET hash", "f{0} v"),
    "list": ("RPUSH list", "e{0}"),
    "set": ("SADD set", "m{0}"),
    "zset": ("ZADD zset", "{0} m{0}"),
}
XADDS = "for n = ARGV[1], ARGV[2] do redis.call('XADD', 'stream', n .. '-1', 'f', 'v') end"
# {0} is a random element. A removal follows an insertion, so that sizes stay the same.
SUBLINEAR = """GET k{0}; SET k{0} w; EXPIRE k{0} 9999; RANDOMKEY; SCAN 0; DBSIZE; HGET hash f{0}; HSET hash x{0} v
    ; HDEL hash x{0}; HRANDFIELD hash; HSCAN hash {0}; LPUSH list e; RPOP list; LMOVE list list LEFT RIGHT
    ; LINDEX list {0}; LSET list {0} e; LRANGE list 0 9; SISMEMBER set m{0}; SADD set x{0}; SPOP set; SRANDMEMBER set 5
    ; SINTER set small; SDIFF small set; ZSCORE zset m{0}; ZRANK zset m{0}; ZCOUNT zset 0 {0}; ZINCRBY zset 1 m{0}
    ; ZRANGE zset {0} +inf BYSCORE LIMIT 0 10; ZADD zset {0} x{0}; ZPOPMIN zset; ZINTER 2 zset small
    ; XRANGE stream {0} + COUNT 10; XREADGROUP GROUP g c COUNT 1 STREAMS stream >; XPENDING stream g; XACK stream g {0}-1
    ; XDEL stream {0}-1; APPEND text x; SETRANGE text {0} y; SETBIT text {0} 1; GETRANGE text {0} {0}"""
LINEAR = "KEYS none*; LPOS list none; LREM list 0 none; SINTERCARD 2 set set; ZRANGESTORE copy zset 0 -1; BITCOUNT text"


class Bench:
    def __init__(self, server: Server, as_json: bool) -> None:
        self.server, self.as_json = server, as_json
        self.client: Any = redis.Redis("127.0.0.1", server.port, socket_timeout=120)

    def call(self, line: str) -> Any:
        return self.client.execute_command(*line.split())

    def row(self, **cells: str | float) -> None:
        print(json.dumps(cells) if self.as_json else f"| {' | '.join(map(str, cells.values()))} |", flush=True)

    def fill(self, kind: str, size: int) -> None:
        for start in range(0, size, 1000):
            end = min(size, start + 1000)
            if kind == "stream":
                self.client.eval(XADDS, 1, "stream", start, end - 1)
            else:
                command, element = FILL[kind]
                self.call(" ".join([command, *map(element.format, range(start, end))]))

    def cpu_ns(self) -> int:
        return int(Path(f"/proc/{self.server.pid}/schedstat").read_text().split()[0])

    def cost_us(self, template: str, size: int, calls: int) -> float:
        """The least of three rounds, since a checkpoint may run during one."""
        chance, costs = random.Random(1), []
        for _ in range(3):
            pipeline = self.client.pipeline(transaction=False)
            for _ in range(calls):
                pipeline.execute_command(*template.format(chance.randrange(size)).split())
            before = self.cpu_ns()
            pipeline.execute()
            time.sleep(0.002)  # The kernel updates the figure when the thread sleeps.
            costs.append((self.cpu_ns() - before) / calls / 1000)
        return min(costs)

    def complexity(self, small: int) -> None:
        costs: dict[str, list[float]] = {}
        for size in (small, 10 * small):
            self.call("FLUSHALL")
            for kind in (*FILL, "stream"):
                self.fill(kind, size)
            for line in ("SADD small m1 m2", "XGROUP CREATE stream g 0", f"SETRANGE text {size} x"):
                self.call(line)
            for templates, calls in ((SUBLINEAR, min(300, small // 10)), (LINEAR, 1)):
                for template in templates.split(";"):
                    costs.setdefault(template.strip(), []).append(self.cost_us(template, size, calls))
        for template, (first, second) in costs.items():
            command = f"`{template.format('<n>')}`"
            self.row(
                command=command, small_us=round(first, 1), large_us=round(second, 1), ratio=round(second / first, 1)
            )

    def stall(self, work: str, command: str, is_done: Callable[[], bool]) -> None:
        """Repeats a command until the work is done. A stall under 1 ms is reported as 0."""
        self.call("LATENCY RESET")
        self.call(command)
        while not is_done():
            self.call(command)
        time.sleep(0.5)  # Memory is freed after the key is gone.
        spikes = {name: longest for name, _, _, longest in self.call("LATENCY LATEST")}
        self.row(work=work, longest_ms=spikes.get(b"event-loop", 0))

    def stalls(self, size: int) -> None:
        def checkpoints() -> int:
            return int(self.client.info("persistence")["checkpoints"])

        def is_empty() -> bool:
            return int(self.client.info("memory")["used_memory_dataset"]) < 1000

        self.call("CONFIG SET latency-monitor-threshold 1")
        for kind in ("keys", "zset", "hash"):
            self.fill(kind, size)
        # The first may be under way already.
        target = checkpoints() + 2
        self.stall(
            "checkpoint keys, a sorted set and a hash", f"SET pad {'x' * 60_000}", lambda: checkpoints() >= target
        )
        self.stall("delete a sorted set", "DEL zset", lambda: True)
        self.call("PEXPIRE hash 100")
        self.stall("expire a hash", "SET pad x", lambda: not self.call("EXISTS hash"))
        self.stall("delete all keys", "FLUSHALL", is_empty)
        deadline = time.time() + 1 + size / 80_000
        self.server.benchmark(f"SET k__rand_int__ v PXAT {deadline * 1000:.0f}".split(), 64, size, keys=2**31 - 1)
        assert time.time() < deadline, "the keys expired before all were written"
        time.sleep(max(0, deadline - time.time() - 0.1))
        # A script's entry removes as many expired keys as a tick does, without the pause between ticks.
        self.stall("expire all keys at one instant", "EVAL redis.call('SET','pad','x') 0", is_empty)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("suite", choices=["complexity", "stalls"])
    parser.add_argument("keypact", help="keypact binary, by absolute path or on PATH")
    parser.add_argument("--size", type=int, default=100_000, help="N")
    parser.add_argument("--port", type=int, default=11001)
    parser.add_argument("--json", action="store_true", help="one JSON object per row")
    args = parser.parse_args()
    with keypact(args.keypact, args.port, "--nodes 1") as server:
        bench = Bench(server, args.json)
        if args.suite == "complexity":
            bench.complexity(args.size)
        else:
            bench.stalls(10 * args.size)


if __name__ == "__main__":
    main()
