"""Real nodes in distant regions. Needs root.

Clients, and nodes of one region, reach each other through the router of `network.Network`. Packets between regions pass
through tun devices and a relay process, which delays or drops them. Nothing leaves these namespaces.
"""

import fcntl
import heapq
import itertools
import json
import os
import random
import select
import socket
import struct
import subprocess
import sys
import time
from contextlib import ExitStack, closing, contextmanager

from harness import BINARY, Cluster, wait_for
from network import Network, ip

ROUND_TRIP_MS = {"eu us": 80, "ap us": 180, "ap eu": 260, "ship us": 300, "eu ship": 300, "ap ship": 300}
TUNSETIFF, TUN_WITHOUT_HEADER = 0x400454CA, 0x1001


def relay(links, round_trips, jitter, loss):
    """`links` has each node's tun, address and region. Each line of input names the region to cut off."""
    regions = {tun: region for tun, _, region in links}
    tuns = {socket.inet_aton(host): tun for tun, host, _ in links}
    waiting, order, isolated = [], itertools.count(), None
    while True:
        pause = max(0, waiting[0][0] - time.monotonic()) if waiting else None
        for source in select.select([0, *regions], [], [], pause)[0]:
            data = os.read(source, 65536)
            if source == 0:
                if not data:
                    return
                isolated = data.decode().strip()
                print(flush=True)
            elif data[0] >> 4 == 4 and (target := tuns.get(data[16:20])):
                pair = sorted([regions[source], regions[target]])
                if isolated not in pair and random.random() >= loss:
                    delay = round_trips[" ".join(pair)] / 2000 * random.uniform(1 - jitter, 1 + jitter)
                    heapq.heappush(waiting, (time.monotonic() + delay, next(order), target, data))
        while waiting and waiting[0][0] <= time.monotonic():
            os.write(*heapq.heappop(waiting)[2:])


def fields(reply):
    """A RESP2 map with text keys."""
    return {key.decode(): value for key, value in zip(reply[::2], reply[1::2], strict=True)}


class Wan:
    def __init__(self, cluster, regions, process):
        self.cluster, self.nodes, self.regions, self.process = cluster, cluster.nodes, regions, process

    def at(self, region):
        """The first node of a region."""
        return self.nodes[self.regions.index(region)]

    def isolate(self, region):
        print(region, file=self.process.stdin, flush=True)
        assert self.process.stdout.readline()

    def heal(self):
        self.isolate("")

    def partitions(self, keyspace):
        return [fields(partition) for partition in fields(self.nodes[0]("KEYSPACE", "INFO", keyspace))["layout"]]

    def leaders(self, keyspace):
        """The regions that lead the keyspace's partitions; None stands for no leader."""
        return {each["leader"] and self.regions[each["leader"] - 1] for each in self.partitions(keyspace)}

    def create(self, options):
        reply = self.nodes[0]("KEYSPACE", "CREATE", *options.split())
        assert reply == "OK", reply

    def wait_until_placed(self):
        wait_for(lambda: self.nodes[0]("KEYSPACE", "MOVES") == [], "the end of all moves", 120)


def open_tun(network, node, distant):
    tun = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH", b"wan", TUN_WITHOUT_HEADER))
    ip(f"link set wan netns {network.holders[node.id].pid}")
    routes = [f"route add {other.host} dev wan src {node.host}" for other in distant]
    ip("link set wan mtu 9000 txqueuelen 10000 up", *routes, prefix=network.enter(node.id))
    return tun


@contextmanager
def wan(directory, regions, *, binary=BINARY, round_trips=ROUND_TRIP_MS, jitter=0, loss=0):
    """A serving cluster with one node for each word of `regions`. Those of region `ship` are edge nodes."""
    regions = regions.split()
    with ExitStack() as cleanup:
        network = cleanup.enter_context(closing(Network()))
        cluster = cleanup.enter_context(closing(Cluster(directory, len(regions), binary=binary, network=network)))
        placed, links = list(zip(cluster.nodes, regions, strict=True)), []
        for node, region in placed:
            node.configure(region=region, edge=region == "ship")
            tun = open_tun(network, node, [other for other, there in placed if there != region])
            cleanup.callback(os.close, tun)
            links.append((tun, node.host, region))
        command = [sys.executable, __file__, json.dumps([links, round_trips, jitter, loss])]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "pass_fds": [link[0] for link in links]}
        process = cleanup.enter_context(subprocess.Popen(command, text=True, **pipes))
        yield Wan(cluster.start(), regions, process)


if __name__ == "__main__":
    relay(*json.loads(sys.argv[1]))
