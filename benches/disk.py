"""A disk keyspace beside Kvrocks, with eight times more data than memory. It needs Linux and root.

Both sync every write. Each runs in a memory cgroup of 1.5 times its memory for data plus 256 MiB, which also bounds its page cache.
While one is measured, the other is stopped, so that its background work takes nothing away.
"""

import argparse
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from results import report_values
from servers import wait_for

CLIENT = Path(__file__).parent.parent / "crates/client/examples/disk_load.rs"
CONNECTIONS, HOT_KEYS = 32, 1000


class Store:
    """A server in a cgroup of its own, below that of this process."""

    def __init__(self, name: str, port: int, command: list[str], limit_bytes: int, directory: Path) -> None:
        self.name, self.port, self.command, self.directory = name, port, command, directory
        groups = dict(line.split(":")[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
        parent = f"memory{groups['memory']}" if "memory" in groups else groups[""]
        self.group = Path(f"/sys/fs/cgroup/{parent}/keypact-bench-{os.getpid()}-{port}")
        self.group.mkdir()
        (self.group / ("memory.limit_in_bytes" if "memory" in groups else "memory.max")).write_text(str(limit_bytes))
        self.process = self.start()

    def start(self) -> subprocess.Popen[bytes]:
        enter = ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(self.group / "cgroup.procs")]
        with (self.directory / f"{self.name}.log").open("ab") as log:
            return subprocess.Popen([*enter, *self.command], stdout=log, stderr=log)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def call(self, line: str) -> str:
        command = ["redis-cli", "-p", str(self.port), *line.split()]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()

    def load(self, work: str, keys: int, connections: int, seconds: int, prefix: str = "d") -> subprocess.Popen[str]:
        arguments = [self.directory / "client", self.port, work, prefix, keys, connections, seconds]
        return subprocess.Popen(list(map(str, arguments)), stdout=subprocess.PIPE, text=True)

    def memory(self, field: str) -> int:
        return int(Path(f"/proc/{self.process.pid}/status").read_text().split(f"{field}:")[1].split()[0]) << 10

    @contextmanager
    def running(self) -> Iterator[None]:
        self.process.send_signal(signal.SIGCONT)
        wait_for(lambda: self.process.poll() is not None or self.call("SET d:ready 1") == "OK", self.name, 600)
        assert self.process.poll() is None, f"{self.name} has exited, or has exceeded its memory"
        yield
        self.process.send_signal(signal.SIGSTOP)


def result(client: subprocess.Popen[str]) -> tuple[float, float]:
    """The rate, and the 99th percentile in microseconds."""
    rate, p99 = client.communicate()[0].split()
    return float(rate), float(p99)


def compare(stores: list[Store], work: str, keys: int, options: argparse.Namespace) -> None:
    samples: dict[str, list[tuple[float, float]]] = {store.name: [] for store in stores}
    for turn in range(options.rounds + 1):
        for store in stores[:: 1 if turn % 2 else -1]:
            with store.running():
                seconds = options.seconds * (3 if turn == 0 and work == "skewed" else 1)
                samples[store.name].append(result(store.load(work, keys, CONNECTIONS, seconds)))
    for name, (_warm_up, *rounds) in samples.items():
        report_values(f"{work}, {name}, a second", [rate for rate, _ in rounds], options.json)
        report_values(f"{work}, {name}, p99 in µs", [p99 for _, p99 in rounds], options.json)


def hot_keys(store: Store, keys: int, options: argparse.Namespace) -> None:
    """One client reads a few keys, while the others miss, or read a keyspace in memory."""
    result(store.load("fill", HOT_KEYS, 1, 0, "m"))
    samples: dict[str, list[float]] = {"d": [], "m": []}
    for prefix in "dm" * options.rounds:
        result(store.load("fill", HOT_KEYS, 1, 0, prefix))
        others = store.load("get", keys if prefix == "d" else HOT_KEYS, CONNECTIONS, 2, prefix)
        samples[prefix].append(result(store.load("get", HOT_KEYS, 1, 2, prefix))[1])
        result(others)
    report_values("p99 of hot keys on disk, µs", samples["d"], options.json)
    report_values("p99 of hot keys in memory, µs", samples["m"], options.json)


def restart(store: Store, keys: int, as_json: bool) -> None:
    sizes = sum(path.stat().st_size for path in (store.directory / "keypact").rglob("*") if path.is_file())
    report_values("peak memory, MiB", [store.memory("VmHWM") >> 20], as_json)
    report_values("files, MiB", [sizes >> 20], as_json)
    store.kill()
    began, store.process = time.monotonic(), store.start()
    with store.running():
        wait_for(lambda: store.call("DBSIZE").isdigit(), "all partitions")
        report_values("restart after a kill, s", [time.monotonic() - began], as_json)
        report_values("peak memory of the restart, MiB", [store.memory("VmHWM") >> 20], as_json)
        result(store.load("get", keys, CONNECTIONS, 1))


def cold_keys(store: Store, keys: int, as_json: bool) -> None:
    """A restart from checkpoints alone, with no memory for values, leaves only the keys."""
    with store.running():
        reply = store.call("SAVE")
        assert reply == "OK", reply
    store.kill()
    store.command[store.command.index("--maxmemory") + 1] = "1mb"
    store.process = store.start()
    wait_for(lambda: store.call("DBSIZE").isdigit(), "all partitions", 600)
    time.sleep(3)
    counted = int(store.call("INFO memory").split("storage_resident_bytes:")[1].split()[0])
    report_values("counted bytes per cold key", [counted / keys], as_json)
    report_values("resident bytes per cold key", [store.memory("RssAnon") / keys], as_json)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keypact", default="target/release/keypact")
    parser.add_argument("--kvrocks", help="its binary; without it, only Keypact is measured")
    parser.add_argument("--memory-mib", type=int, default=1024)
    parser.add_argument("--partitions", type=int, default=16)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=5)
    parser.add_argument("--port", type=int, default=11601)
    parser.add_argument("--json", action="store_true", help="one JSON object per row")
    options = parser.parse_args()
    mib, keys = options.memory_mib, options.memory_mib * 4096
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        subprocess.run(["rustc", "-O", "--edition=2024", CLIENT, "-o", directory / "client"], check=True)
        commands = {
            "Keypact": [options.keypact, *f"serve --bootstrap --dir {directory}/keypact --maxmemory {mib}mb".split()]
        }
        if options.kvrocks:
            settings = f"--rocksdb.write_options.sync yes --rocksdb.block_cache_size {mib} --rocksdb.compression no"
            commands["Kvrocks"] = [options.kvrocks, *f"--bind 127.0.0.1 --dir {directory}/kvrocks {settings}".split()]
        stores = []
        for port, (name, command) in enumerate(commands.items(), options.port):
            stores.append(
                store := Store(name, port, [*command, "--port", str(port)], (mib * 3 // 2 + 256) << 20, directory)
            )
            stack.callback(store.group.rmdir)
            stack.callback(store.kill)
            with store.running():
                store.call("DEL d:ready")
                if name == "Keypact":
                    assert store.call(f"KEYSPACE CREATE d PARTITIONS {options.partitions} STORAGE disk") == "OK"
                rate, _ = result(store.load("fill" if name == "Keypact" else "mset", keys, 4, 0))
                report_values(f"fill, {name}, a second", [rate], options.json)
        for work in "get", "skewed", "set":
            compare(stores, work, keys, options)
        with stores[0].running():
            hot_keys(stores[0], keys, options)
        restart(stores[0], keys, options.json)
        cold_keys(stores[0], keys, options.json)


if __name__ == "__main__":
    main()
