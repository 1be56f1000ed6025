"""Describes the machine and the programs that a measurement used, and waits until the machine is quiet. Linux only."""

import os
import platform
import re
import statistics
import subprocess
import tempfile
import time
from datetime import date
from pathlib import Path

from figure_runs import Failure, find_program

# All processes together may use this much of one CPU.
QUIET_CPUS = 0.1
QUIET_WITHIN_SECONDS = 60
PEERS = {
    "Valkey": "valkey-server",
    "etcd": "etcd",
    "PostgreSQL": "postgres",
    "NATS": "nats-server",
    "Kvrocks": "kvrocks",
}


def busy_seconds() -> float:
    """The time that all CPUs have spent working since the boot."""
    user, nice, system, _idle, _waiting, interrupts, soft_interrupts = map(
        int, Path("/proc/stat").read_text().split()[1:8]
    )
    return (user + nice + system + interrupts + soft_interrupts) / os.sysconf("SC_CLK_TCK")


def wait_until_quiet() -> None:
    """It first writes out the page cache, so that a benchmark does not pay for the files of the one before."""
    os.sync()
    for _ in range(QUIET_WITHIN_SECONDS):
        before = busy_seconds()
        time.sleep(1)
        if (cpus := busy_seconds() - before) <= QUIET_CPUS:
            return
    raise Failure(f"other processes keep {cpus:.1f} CPUs busy; stop them, or pass --allow-busy for a trial")


def sync_ms() -> float:
    """The median time to overwrite and sync 4 KiB in the directory that the servers use."""
    times = []
    with tempfile.TemporaryFile() as file:
        for _ in range(200):
            began = time.perf_counter()
            os.pwrite(file.fileno(), os.urandom(4096), 0)
            os.fdatasync(file.fileno())
            times.append(1000 * (time.perf_counter() - began))
    return statistics.median(times)


def version(program: str | Path) -> str:
    printed = subprocess.run([program, "--version"], capture_output=True, text=True, timeout=30).stdout
    if not (found := re.search(r"\d+(\.\d+)+", printed)):
        raise Failure(f"{program} --version printed no version")
    return found[0]


def describe(binary: Path) -> dict[str, str]:
    model = re.search(r"^model name\s*: (.+)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    cpu = re.sub(r"\((R|TM)\)", "", model[1]) if model else platform.machine()
    gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    peers = [f"{name} {version(path)}" for name, program in PEERS.items() if (path := find_program(program))]
    return {
        "Keypact": f"{version(binary)}, measured on {date.today()}",
        "Machine": f"{len(os.sched_getaffinity(0))} CPUs ({cpu}) and {gib:.0f} GiB of memory",
        "Disk": f"{sync_ms():.2f} ms to write and sync 4 KiB",
        "Other systems": ", ".join(peers),
    }
