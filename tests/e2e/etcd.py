"""Real etcd processes, for clusters that keep their catalog there."""

import os
import subprocess

from harness import wait_for
from ports import PEER_OFFSET, free_port


class Etcd:
    """A context manager. With `tls`, a directory from `keypact cert`, clients need TLS and a certificate."""

    def __init__(self, directory, size=1, *, host="127.0.0.1", prefix=(), tls=None):
        self.directory, self.host, self.prefix, self.tls = directory, host, prefix, tls
        first = free_port(size)
        self.ports, self.processes, self.login = range(first, first + size), {}, []
        self.scheme = "https" if tls else "http"
        self.url = "etcd://" + ",".join(f"{host}:{port}" for port in self.ports)
        directory.mkdir(exist_ok=True)

    def __enter__(self):
        try:
            return self.start()
        except BaseException:
            self.kill()
            raise

    def __exit__(self, *_):
        self.kill()

    def flags(self, port):
        peers = {member: f"http://{self.host}:{member + PEER_OFFSET}" for member in self.ports}
        flags = {"name": port, "initial-cluster": ",".join(f"{name}={url}" for name, url in peers.items())}
        flags |= dict.fromkeys(["listen-peer-urls", "initial-advertise-peer-urls"], peers[port])
        flags |= dict.fromkeys(["listen-client-urls", "advertise-client-urls"], f"{self.scheme}://{self.host}:{port}")
        # Below the defaults, at the limits that the manual states.
        flags |= {"max-txn-ops": 16, "max-request-bytes": 600_000, "bcrypt-cost": 4}
        if self.tls:
            files = {"cert-file": "node.crt", "key-file": "node.key", "trusted-ca-file": "ca.crt"}
            flags |= {flag: self.tls / name for flag, name in files.items()}
        return [f"--{flag}={value}" for flag, value in flags.items()]

    def start(self):
        """Starts the members that are not running, and waits until etcd serves."""
        with (self.directory / "log").open("ab") as log:
            for port in set(self.ports) - set(self.processes):
                command = [*self.prefix, "etcd", *self.flags(port)]
                self.processes[port] = subprocess.Popen(command, cwd=self.directory, stdout=log, stderr=log)
        wait_for(lambda: self.run("get", "x").returncode == 0, "etcd to serve", timeout=60)
        return self

    def kill(self, *ports):
        """Kills these members, or all."""
        for process in [self.processes.pop(port) for port in ports or list(self.processes)]:
            process.kill()
            process.wait()

    def run(self, *args):
        endpoints = ",".join(f"{self.scheme}://{self.host}:{port}" for port in self.processes)
        files = {"cert": "node.crt", "key": "node.key", "cacert": "ca.crt"} if self.tls else {}
        flags = [f"--endpoints={endpoints}", *self.login, *(f"--{f}={self.tls / name}" for f, name in files.items())]
        env = os.environ | {"ETCDCTL_API": "3", "no_proxy": "*", "NO_PROXY": "*"}
        return subprocess.run(["etcdctl", *flags, *map(str, args)], env=env, capture_output=True, text=True, timeout=60)

    def __call__(self, *args):
        """The output of an `etcdctl` command."""
        done = self.run(*args)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def keys(self, part):
        return [key for key in self("get", "/", "--prefix", "--keys-only").split() if part in key]
