"""Real memory limits for nodes, as a container has them. They need Linux and root.

cluster = make_cluster(3, start=False, maxmemory="64mb")
limits = [memory_limit(node, documented_bytes(64 * MIB)) for node in cluster.nodes]
cluster.start()
"""

import tempfile
from pathlib import Path

from harness import wait_for

MIB = 1 << 20
MOUNT = Path("/sys/fs/cgroup")


def documented_bytes(maxmemory_bytes):
    """The memory that the manual asks for."""
    return maxmemory_bytes * 3 // 2 + 256 * MIB


def parent_group():
    """The cgroup of this process. In version 2, a group with processes cannot limit its children, so an ancestor."""
    lines = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    paths = {name: Path(path.lstrip("/")) for _, names, path in lines for name in names.split(",")}
    if "memory" in paths:
        # A container may be told the host's path while its own group is mounted as the root.
        own = MOUNT / "memory" / paths["memory"]
        return own if own.exists() else MOUNT / "memory"
    for path in (paths[""], *paths[""].parents):
        control = MOUNT / path / "cgroup.subtree_control"
        if control.exists() and "memory" in control.read_text().split():
            return MOUNT / path
    raise AssertionError("no cgroup of this process has the memory controller in cgroup.subtree_control")


class MemoryLimit:
    """A new cgroup without swap, in which `node` runs from its next start on."""

    def __init__(self, node, limit_bytes):
        assert not node.running, "a cgroup is not charged for what a process has already allocated"
        self.node = node
        self.group = Path(tempfile.mkdtemp(prefix="keypact-test-", dir=parent_group()))
        self.is_version_2 = (self.group / "memory.max").exists()
        self.resize(limit_bytes)
        swap = self.group / ("memory.swap.max" if self.is_version_2 else "memory.swappiness")
        if swap.exists():
            swap.write_text("0")
        node.prefix = ("sh", "-c", 'echo $$ > "$0" && exec "$@"', self.group / "cgroup.procs", *node.prefix)

    def resize(self, limit_bytes):
        (self.group / ("memory.max" if self.is_version_2 else "memory.limit_in_bytes")).write_text(str(limit_bytes))
        self.limit_bytes = limit_bytes

    def peak_bytes(self):
        """The running process's highest resident size. The cgroup's own peak would include the page cache."""
        assert self.node.running, f"{self.node} has exited; the kernel killed it {self.kills()} times"
        status = Path(f"/proc/{self.node.process.pid}/status").read_text()
        return int(status.split("VmHWM:")[1].split()[0]) << 10

    def reset_peak(self):
        """Makes `peak_bytes` start again from the present size."""
        Path(f"/proc/{self.node.process.pid}/clear_refs").write_text("5")

    def kills(self):
        """How often the kernel has killed the node for lack of memory."""
        events = (self.group / ("memory.events" if self.is_version_2 else "memory.oom_control")).read_text()
        return int(dict(line.split() for line in events.splitlines())["oom_kill"])

    def close(self):
        """Kills the node and removes the cgroup. Fails if the node ever ran out of memory."""
        self.node.kill()
        kills = self.kills()
        wait_for(lambda: self.group.rmdir() is None, "the cgroup to empty")
        assert kills == 0, f"{self.node} exceeded its limit of {self.limit_bytes // MIB} MiB"


def assert_within(limit):
    print(f"peak of {limit.peak_bytes() // MIB} MiB, limit of {limit.limit_bytes // MIB} MiB")
    assert limit.peak_bytes() <= limit.limit_bytes
