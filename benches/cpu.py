"""CPU time of other processes, in microseconds. Readings are None on systems without Linux's /proc."""

import os
import time
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

PROC = Path("/proc")


def process_clock(pid: int) -> int:
    """Linux's clock_getcpuclockid. Unlike `stat` it counts nanoseconds, and unlike `schedstat` ended threads too."""
    return (~pid << 3) | 2


def tree_cpu_us(roots: Iterable[int]) -> float | None:
    """All threads of the processes and of their descendants, such as AOF rewrites and PostgreSQL backends."""
    if not (PROC / "self/stat").exists():
        return None
    children: defaultdict[int, list[int]] = defaultdict(list)
    seconds: dict[int, float] = {}
    for pid in (int(name) for name in os.listdir(PROC) if name.isdigit()):
        with suppress(OSError):  # The process may have ended since the listing.
            fields = (PROC / f"{pid}/stat").read_bytes().rpartition(b")")[2].split()
            parent, reaped_ticks = int(fields[1]), int(fields[13]) + int(fields[14])
            seconds[pid] = time.clock_gettime(process_clock(pid)) + reaped_ticks / os.sysconf("SC_CLK_TCK")
            children[parent].append(pid)
    total, pending = 0.0, list(roots)
    while pending:
        if (pid := pending.pop()) not in seconds:
            raise RuntimeError(f"cannot read the CPU time of process {pid}: did the server exit?")
        total += seconds[pid]
        pending += children[pid]
    return 1e6 * total


def main_thread_cpu_us(pid: int) -> float | None:
    try:
        return int((PROC / f"{pid}/task/{pid}/schedstat").read_text().split()[0]) / 1000
    except FileNotFoundError:
        return None


def per_request(before: float | None, after: float | None, requests: int) -> float | None:
    return None if before is None or after is None else (after - before) / requests
