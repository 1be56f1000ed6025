"""The benchmarks behind the manual's figures: their commands, what each needs, and how their output is read."""

import glob
import importlib.util
import json
import os
import shlex
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]

Record = dict[str, Any]

# How to get each program that a benchmark needs.
PROGRAMS = {
    "cargo": "https://rustup.rs",
    "etcd": "apt-get install etcd-server",
    "ip": "apt-get install iproute2",
    "kvrocks": "micromamba install -c conda-forge kvrocks",
    "nats-server": "apt-get install nats-server",
    "npm": "apt-get install npm",
    "postgres": "apt-get install postgresql",
    "redis-benchmark": "apt-get install redis-tools",
    "rustc": "https://rustup.rs",
    "valkey-benchmark": "micromamba install -c conda-forge valkey-server",
    "valkey-server": "micromamba install -c conda-forge valkey-server",
}
MODULES = {
    "numpy": "pip install numpy",
    "pytest": "pip install -r tests/requirements.txt",
    "redis": "pip install -r tests/requirements.txt",
}


class Failure(Exception):
    """An error that the user can act on, so it needs no traceback."""


def find_program(name: str) -> str | None:
    """Debian keeps PostgreSQL's programs and NATS outside an ordinary user's path."""
    directories = [os.environ.get("PATH", ""), "/usr/sbin", *sorted(glob.glob("/usr/lib/postgresql/*/bin"))[::-1]]
    return shutil.which(name, path=os.pathsep.join(directories))


def parse_records(output: str) -> list[Record]:
    """A benchmark prints either one JSON document, or one object on each of some lines."""
    try:
        return [json.loads(output)]
    except json.JSONDecodeError:
        return [json.loads(line) for line in output.splitlines() if line.startswith("{")]


@dataclass(frozen=True)
class Run:
    """In `command`, a word such as `{keypact}` stands for a program's path, and `{postgres/}` for its directory."""

    command: str
    # Further programs and Python modules, and "root".
    also_needs: str = "redis-benchmark"
    # A benchmark that measures its sides one after another is repeated, so that they take turns.
    repeats: int = 1

    def missing(self) -> list[str]:
        named = [word.strip("{/}") for word in shlex.split(self.command) if word.startswith("{")]
        problems = []
        for name in [*named, *self.also_needs.split()]:
            if name == "root" and os.geteuid() != 0:
                problems.append("root, for memory cgroups and network namespaces")
            elif name in MODULES and not importlib.util.find_spec(name):
                problems.append(f"the Python module {name}: {MODULES[name]}")
            elif name in PROGRAMS and not find_program(name):
                problems.append(f"{name}: {PROGRAMS[name]}")
        return problems

    def words(self, binary: Path) -> list[str]:
        def resolve(word: str) -> str:
            if word.endswith(".py"):
                return str(ROOT / "benches" / word)
            if not word.startswith("{"):
                return word
            path = str(binary) if word == "{keypact}" else find_program(word.strip("{/}"))
            assert path, f"{word} was not checked"
            return os.path.dirname(os.path.realpath(path)) if word.endswith("/}") else path

        words = [resolve(word) for word in shlex.split(self.command)]
        return [sys.executable, *words] if words[0].endswith(".py") else words

    def label(self) -> str:
        return self.command if self.repeats == 1 else f"{self.command}  # {self.repeats} times"

    def measure(self, binary: Path, log: Path) -> list[Record]:
        return [record for _ in range(self.repeats) for record in self.measure_once(binary, log)]

    def measure_once(self, binary: Path, log: Path) -> list[Record]:
        with log.open("w") as errors:
            done = subprocess.run(self.words(binary), cwd=ROOT, text=True, stdout=subprocess.PIPE, stderr=errors)
        if done.returncode != 0:
            raise Failure(f"it exited with status {done.returncode}; see {log}")
        if not (records := parse_records(done.stdout)):
            raise Failure(f"it printed no results; see {log}")
        return records


BESIDE_KVROCKS = "--keypact {keypact} --kvrocks {kvrocks} --json"
PEERS = "{cargo} run --quiet --release --locked --manifest-path benches/peers/Cargo.toml --target-dir target/peers --"

RUNS = {
    "replicated": Run("compare.py replicated {keypact} {valkey-server} --json"),
    "equal": Run("compare.py equal {keypact} {valkey-server} --json", "valkey-benchmark"),
    "synced": Run(
        "compare.py synced {keypact} {valkey-server} --json --rounds 3"
        " --only SET,GET:1,GET:16,HSET,LPUSH,ZADD,XADD,EVALSHA:1"
    ),
    "footprint": Run("footprint.py {keypact} {valkey-server} --json", ""),
    "bullmq": Run("bullmq.py {keypact} {valkey-server} --json", "redis-benchmark npm"),
    "etcd": Run(
        PEERS + " etcd --keypact {keypact} --json --rounds 3 --seconds 2 --only throughput"
        " --ops set,get --clients 1,64 --values 64 --placements leader",
        "etcd",
    ),
    "transactions": Run("transactions.py {keypact} {postgres/} --json --rounds 3 --seconds 2"),
    "topics": Run("topics.py {keypact} {nats-server} --json --rounds 3 --samples 200"),
    "calibration": Run("{keypact} lab calibrate --json", "", repeats=3),
    "idle": Run("cluster.py idle {keypact} --json"),
    "failover": Run("cluster.py failover {keypact} --json"),
    "slow-nodes": Run("slow_nodes.py {keypact}", "pytest redis"),
    "sentinels": Run("sentinels.py {keypact} --json", "pytest redis npm"),
    "regions": Run("regions.py {keypact} --samples 5 --rounds 2", "root ip pytest redis"),
    "partitions": Run("compare.py partitions {keypact} {keypact} --json --rounds 3"),
    "tls": Run("tls.py {keypact} {valkey-server} --json", "valkey-benchmark"),
    "once": Run("once.py {keypact} --json"),
    "feeds": Run("feeds.py {keypact} --json --only writes --rounds 3 --feed-mb 16"),
    "script-cores": Run("{keypact} bench --json --cores 1,2 --work script", ""),
    "cores": Run("{keypact} bench --json --cores 1,4 --hosts 3 --work get,set,pipelined-get,pipelined-set", ""),
    "memory": Run("compare.py memory {keypact} {valkey-server} --json --rounds 1"),
    "disk": Run(f"disk.py {BESIDE_KVROCKS} --memory-mib 256 --seconds 2", "root rustc redis-benchmark"),
    "disk-steady": Run(
        f"disk.py {BESIDE_KVROCKS} --memory-mib 256 --works steady --rounds 2", "root rustc redis-benchmark"
    ),
    "disk-large": Run(
        "disk.py --keypact {keypact} --json --memory-mib 256 --works large", "root rustc redis-benchmark"
    ),
    "backlogs": Run(
        f"backlogs.py {BESIDE_KVROCKS} --works list stream --rounds 1 --memory-mib 128 --backlog-mib 1024",
        "root redis-benchmark",
    ),
    "sorted-sets": Run(
        f"backlogs.py {BESIDE_KVROCKS} --works zadd --memory-mib 128 --collections-mib 512 --seconds 8",
        "root redis-benchmark",
    ),
    "documents": Run(
        f"documents.py {BESIDE_KVROCKS} --only kvrocks --only vectors --rounds 3 --requests 20000",
        "redis-benchmark redis numpy",
    ),
    "indexed-writes": Run(
        "documents.py --keypact {keypact} --json --only writes --rounds 3 --requests 20000", "redis-benchmark redis"
    ),
    "overload": Run("neighbours.py overload {keypact}"),
    "change": Run(
        "changes.py alter {keypact} --json --change 'REPLICATION chain' --mib 128 --seconds 5", "valkey-benchmark"
    ),
    "move": Run("cluster.py move {keypact} --json --mib 256 --seconds 3"),
    "import": Run("migration.py {keypact} {valkey-server} --json --keys 300000"),
    "backup": Run("backup.py follow {keypact} --json --keys 300000 --requests 20000"),
    "restart": Run("backup.py restart {keypact} {valkey-server} --json --keys 3000000"),
}
