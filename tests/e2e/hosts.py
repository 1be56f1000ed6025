"""Named hosts on which a page of the manual can be typed. Needs root.

Each has a network namespace and a private copy of this system. The scripts in host_commands stand in for SSH and systemd.
"""

import os
import re
import select
import shutil
import signal
import subprocess
from contextlib import ExitStack, contextmanager
from pathlib import Path

from private_root import copy_of_this_system
from test_tutorial import DURATION, check, steps

COMMANDS = Path(__file__).with_name("host_commands")
HOME = "/root"


class Host:
    """One shell of root, which ends at the first command that fails."""

    def __init__(self, system, shell):
        self.path = system.path
        self.shell = shell

    def send(self, commands):
        """Returns the exit status, or `None` if the shell has ended, and all output."""
        self.shell.stdin.write(f"{{ {commands}\n}} </dev/null &>/run/output\necho $?\n".encode())
        is_done = select.select([self.shell.stdout], [], [], 240)[0]
        output = DURATION.sub("", self.path("/run/output").read_text())
        assert is_done, f"did not finish: {commands}\n{output[-2500:]}"
        status = self.shell.stdout.readline()
        return int(status) if status else None, output

    def run(self, commands):
        status, output = self.send(commands)
        print(commands, output, sep="\n")
        assert status == 0 and "(error)" not in output, f"{commands}\n{output}"
        return output

    def attempt(self, command):
        """As `send`, but the shell survives a failure."""
        return self.send(f"{{ {command}\n}} && true")

    def type(self, page):
        """Runs the `sh` blocks of a page, and compares the output of its `console` blocks."""
        for language, block in re.findall(r"^```(\w*)\n(.*?)^```", page, re.DOTALL | re.MULTILINE):
            assert language in ("console", "sh"), f"this block would not be run: {block}"
            if language == "sh":
                self.run(block)
                continue
            for command, shown in steps(f"```console\n{block}```"):
                # A line of dots may also stand for no line.
                check(self.attempt, command, re.sub(r"^\.\.\.\n", "...", shown, flags=re.MULTILINE))


@contextmanager
def booted(name, system, enter_network):
    shutil.copytree(COMMANDS, system.path("/usr/local/bin"), dirs_exist_ok=True)
    # With an empty database, dpkg need not read the names of all installed files each time.
    system.run("sh", "-ec", "mount -t tmpfs tmpfs /var/lib/dpkg; cd /var/lib/dpkg; mkdir info updates; touch status")
    # Container images tell dpkg to omit documentation.
    system.path("/etc/dpkg/dpkg.cfg.d/zz-test").write_text("force-depends\npath-include=/*\n")
    command = [*enter_network, "unshare", "--uts", *system.command("bash", "-e", env={"HOME": HOME})]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    with subprocess.Popen(command, start_new_session=True, **pipes) as shell:
        try:
            host = Host(system, shell)
            host.run(f"hostname {name}; mount -t tmpfs tmpfs {HOME}; cd")
            # The format that redis-cli uses on a terminal.
            host.run('redis-cli() { command redis-cli --no-raw "$@"; }')
            yield host
        finally:
            # Services stay in the process group of the shell that has started them.
            os.killpg(shell.pid, signal.SIGKILL)
            for log in system.path("/run").glob("*.log"):
                print(f"--- {name}: {log.name}\n{log.read_text()[-2500:]}")


@contextmanager
def named_hosts(names, network, directory):
    """Yields the hosts by name."""
    with ExitStack() as stack:
        addresses = {name: network.add(n) for n, name in enumerate(names, 1)}
        hosts = {}
        for n, name in enumerate(names, 1):
            system = stack.enter_context(copy_of_this_system(directory / name))
            hosts[name] = stack.enter_context(booted(name, system, network.enter(n)))
        for name, host in hosts.items():
            # On Debian, a host's own name is a loopback address.
            known = addresses | {"localhost": "127.0.0.1", name: "127.0.1.1"}
            host.path("/etc/hosts").write_text("".join(f"{address} {other}\n" for other, address in known.items()))
            host.path("/run/hosts").mkdir()
            for other in names:
                host.path(f"/run/hosts/{other}").write_text(str(hosts[other].shell.pid))
        yield hosts
