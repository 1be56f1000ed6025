"""A disk keyspace beside Kvrocks, with eight times more data than memory. It needs Linux and root.

Both sync every write. Each runs in a memory cgroup of 1.5 times its memory for data plus 256 MiB, which also bounds its page cache.
While one is measured, the other is stopped, so that its background work takes nothing away.

  rates   GET and SET, and the memory of Keypact's keys
  steady  the size of the data directory and the bytes written while all values are overwritten again and again, and restarts
  large   restarts with the same number of keys and larger values; the servers run one after the other, to save disk space
"""

import argparse
import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from statistics import median

from results import report_values
from servers import wait_for

CLIENT = Path(__file__).parent.parent / "crates/client/examples/disk_load.rs"
CONNECTIONS, HOT_KEYS = 32, 1000
KEYPACT, KVROCKS = "Keypact", "Kvrocks"
VALUE_BYTES, KEY_BYTES = 2048, 14
# The connections that write in batches.
WRITERS = 4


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
        return self.client(work, prefix, keys, connections, seconds, VALUE_BYTES, 0)

    def write(self, keys: int, value_bytes: int, overwrites: int = 0) -> subprocess.Popen[str]:
        """Writes each key once, or else so many random keys."""
        return self.client("mset" if self.name == KVROCKS else "fill", "d", keys, WRITERS, 0, value_bytes, overwrites)

    def client(self, *arguments: str | int) -> subprocess.Popen[str]:
        command = [self.directory / "client", self.port, *arguments]
        return subprocess.Popen(list(map(str, command)), stdout=subprocess.PIPE, text=True)

    def file_bytes(self) -> int:
        """The disk space of its data directory."""
        total = 0
        for parent, _, names in os.walk(self.directory / self.name.lower()):
            for name in names:
                with suppress(FileNotFoundError):
                    total += Path(parent, name).stat().st_blocks * 512
        return total

    def written_bytes(self) -> int:
        """What the process has sent to the disk, without the pages that it has deleted before they were written."""
        counters = dict(line.split(": ") for line in Path(f"/proc/{self.process.pid}/io").read_text().splitlines())
        return int(counters["write_bytes"]) - int(counters["cancelled_write_bytes"])

    def restart(self) -> float:
        """Kills the server, and returns the seconds from its next start until all partitions serve."""
        self.kill()
        began = time.monotonic()
        self.process = self.start()
        self.wait_until_writable()
        wait_for(lambda: self.call("DBSIZE").isdigit(), "all partitions", 600)
        return time.monotonic() - began

    def wait_until_writable(self) -> None:
        wait_for(lambda: self.process.poll() is not None or self.call("SET d:ready 1") == "OK", self.name, 600)
        assert self.process.poll() is None, f"{self.name} has exited, or has exceeded its memory"

    def memory(self, field: str) -> int:
        return int(Path(f"/proc/{self.process.pid}/status").read_text().split(f"{field}:")[1].split()[0]) << 10

    @contextmanager
    def running(self) -> Iterator[None]:
        self.process.send_signal(signal.SIGCONT)
        self.wait_until_writable()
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
    report_values("peak memory, MiB", [store.memory("VmHWM") >> 20], as_json)
    report_values("files, MiB", [store.file_bytes() >> 20], as_json)
    report_values("restart after a kill, s", [store.restart()], as_json)
    with store.running():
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


@contextmanager
def filled(name: str, keys: int, value_bytes: int, directory: Path, options: argparse.Namespace) -> Iterator[Store]:
    """A new server with all keys, which is stopped until it is measured."""
    mib = options.memory_mib
    data = directory / name.lower()
    port = options.port + (KEYPACT, KVROCKS).index(name)
    if name == KVROCKS:
        settings = f"--rocksdb.write_options.sync yes --rocksdb.block_cache_size {mib} --rocksdb.compression no"
        command = [options.kvrocks, "--bind", "127.0.0.1", *settings.split()]
    else:
        command = [options.keypact, "serve", "--bootstrap", "--maxmemory", f"{mib}mb"]
    command += ["--dir", str(data), "--port", str(port)]
    with ExitStack() as stack:
        store = Store(name, port, command, (mib * 3 // 2 + 256) << 20, directory)
        stack.callback(shutil.rmtree, data, ignore_errors=True)
        stack.callback(store.group.rmdir)
        stack.callback(store.kill)
        with store.running():
            store.call("DEL d:ready")
            if name == KEYPACT:
                assert store.call(f"KEYSPACE CREATE d PARTITIONS {options.partitions} STORAGE disk") == "OK"
            rate, _ = result(store.write(keys, value_bytes))
            report_values(f"fill, {name}, a second", [rate], options.json)
        yield store


def rates(stores: list[Store], keys: int, options: argparse.Namespace) -> None:
    for work in "get", "skewed", "set":
        compare(stores, work, keys, options)
    with stores[0].running():
        hot_keys(stores[0], keys, options)
    restart(stores[0], keys, options.json)
    cold_keys(stores[0], keys, options.json)


def overwrite(store: Store, keys: int) -> dict[str, float]:
    """Writes as many values as there are keys. The size of the directory is sampled each second meanwhile."""
    before = store.written_bytes()
    client = store.write(keys, VALUE_BYTES, overwrites=keys)
    sizes = [store.file_bytes() >> 20]
    while client.poll() is None:
        with suppress(subprocess.TimeoutExpired):
            client.wait(1)
        sizes.append(store.file_bytes() >> 20)
    return {
        "overwrites, {}, a second": result(client)[0],
        "bytes written for each byte stored, {}": (store.written_bytes() - before) / (keys * (KEY_BYTES + VALUE_BYTES)),
        "data directory under overwrites, {}, MiB": median(sizes),
        "largest data directory, {}, MiB": max(sizes),
    }


def steady(stores: list[Store], keys: int, options: argparse.Namespace) -> None:
    """The first round is not counted, because until then the files have little garbage to compact."""
    samples: dict[str, list[float]] = defaultdict(list)
    for store in stores:
        report_values(f"data directory after the fill, {store.name}, MiB", [store.file_bytes() >> 20], options.json)
    for turn in range(options.rounds + 1):
        for store in stores[:: 1 if turn % 2 else -1]:
            with store.running():
                figures = overwrite(store, keys)
            if turn > 0:
                for title, figure in figures.items():
                    samples[title.format(store.name)].append(figure)
    for title, figures_of_rounds in samples.items():
        report_values(title, figures_of_rounds, options.json)
    restarts(stores, keys, VALUE_BYTES, options)


def restarts(stores: list[Store], keys: int, value_bytes: int, options: argparse.Namespace) -> None:
    """Each kill directly follows overwrites of as many bytes as the memory has, so that there is a log to replay."""
    samples: dict[str, list[float]] = defaultdict(list)
    for turn in range(options.rounds):
        for store in stores[:: -1 if turn % 2 else 1]:
            with store.running():
                result(store.write(keys, value_bytes, overwrites=(options.memory_mib << 20) // value_bytes))
                samples[store.name].append(store.restart())
                # The client fails if a key is missing, or has another's value.
                result(store.client("get", "d", keys, CONNECTIONS, 1, value_bytes, 0))
    for name, seconds in samples.items():
        report_values(f"restart after a kill with {keys * value_bytes >> 20} MiB, {name}, s", seconds, options.json)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keypact", default="target/release/keypact")
    parser.add_argument("--kvrocks", help="its binary; without it, only Keypact is measured")
    parser.add_argument("--works", nargs="+", choices=("rates", "steady", "large"), default=["rates"])
    parser.add_argument("--memory-mib", type=int, default=1024, help="maxmemory, and the block cache of Kvrocks")
    parser.add_argument("--data-mib", type=int, help="the size of all values; eight times the memory by default")
    parser.add_argument("--large-mib", type=int, help="the same for the work `large`; ten times as much by default")
    parser.add_argument("--partitions", type=int, default=16)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=5, help="the length of a round of the work `rates`")
    parser.add_argument("--port", type=int, default=11601)
    parser.add_argument("--json", action="store_true", help="one JSON object per row")
    options = parser.parse_args()
    data_mib = options.data_mib or 8 * options.memory_mib
    keys = (data_mib << 20) // VALUE_BYTES
    # The client makes its values of whole words.
    large_bytes = ((options.large_mib or 10 * data_mib) << 20) // keys // 8 * 8
    names = [KEYPACT, KVROCKS] if options.kvrocks else [KEYPACT]
    with tempfile.TemporaryDirectory() as path:
        directory = Path(path)
        subprocess.run(["rustc", "-O", "--edition=2024", CLIENT, "-o", directory / "client"], check=True)
        for work in options.works:
            if work == "large":
                for name in names:
                    with filled(name, keys, large_bytes, directory, options) as store:
                        report_values(f"large data directory, {name}, MiB", [store.file_bytes() >> 20], options.json)
                        restarts([store], keys, large_bytes, options)
            else:
                with ExitStack() as stack:
                    stores = [
                        stack.enter_context(filled(name, keys, VALUE_BYTES, directory, options)) for name in names
                    ]
                    (rates if work == "rates" else steady)(stores, keys, options)


if __name__ == "__main__":
    main()
