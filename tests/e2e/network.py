"""Private network namespaces, one per node, joined by a router that can drop packets silently. Needs root."""

import ctypes
import os
import subprocess

CLONE_NEWNET = 0x40000000


def libc(function, *args):
    if getattr(ctypes.CDLL(None, use_errno=True), function)(*args) != 0:
        raise OSError(ctypes.get_errno(), f"{function} failed: network tests need Linux and root")


def ip(*lines, prefix=()):
    subprocess.run([*prefix, "ip", "-batch", "-"], input="\n".join(lines) + "\n", text=True, check=True)


class Network:
    """Moves the calling thread, and whatever it starts, into the router's namespace until `close`."""

    def __init__(self):
        self.original = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        self.holders, self.rules = {}, []
        libc("unshare", CLONE_NEWNET)
        ip("link set lo up")
        with open("/proc/sys/net/ipv4/ip_forward", "w") as setting:
            setting.write("1")

    def add(self, n):
        """Creates the namespace of node `n` and returns its address."""
        command = ["unshare", "-n", "sh", "-c", "echo; exec cat"]
        holder = self.holders[n] = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        holder.stdout.readline()
        router, host = f"192.0.2.{4 * n + 1}", f"192.0.2.{4 * n + 2}"
        ip(f"link add n{n} type veth peer name eth0 netns {holder.pid}", f"addr add {router}/30 dev n{n}")
        # An IPv6 link-local address would appear a second or two later, and Chromium aborts its requests when one does.
        ip(f"link set n{n} addrgenmode none", f"link set n{n} up")
        inside = ["link set lo up", f"addr add {host}/30 dev eth0", "link set eth0 up"]
        ip(*inside, f"route add default via {router}", prefix=self.enter(n))
        return host

    def enter(self, n):
        """The prefix that runs a command in the namespace of node `n`."""
        return ["nsenter", "-n", "-t", str(self.holders[n].pid)]

    def drop(self, selector):
        """Drops forwarded packets that match an `ip rule` selector."""
        self.rules.append(f"pref 10 {selector} blackhole")
        ip(f"rule add {self.rules[-1]}")

    def partition(self, side, others):
        """Drops all traffic between two lists of nodes. Clients still reach every node."""
        for a in side:
            for b in others:
                self.drop(f"from {a.host} to {b.host}")
                self.drop(f"from {b.host} to {a.host}")

    def heal(self):
        ip(*[f"rule del {rule}" for rule in self.rules])
        self.rules.clear()

    def close(self):
        for holder in self.holders.values():
            holder.communicate()
        libc("setns", self.original, CLONE_NEWNET)
        os.close(self.original)
