"""Root directories in a mount namespace of their own, for installing packages and running images. Needs root."""

import shutil
import subprocess
from contextlib import contextmanager
from pathlib import Path

from harness import ROOT

# The scripts run in the new namespace. They get the directory, which they turn into the root, as $1.
KERNEL_MOUNTS = """
mount -t proc proc "$1/proc"
mount -t tmpfs -o mode=755 tmpfs "$1/dev"
for device in null random urandom zero; do
    touch "$1/dev/$device"
    mount --bind "/dev/$device" "$1/dev/$device"
done
"""
# An empty /run tells the maintainer scripts that no systemd runs.
OVERLAY = """
mount -t tmpfs tmpfs "$1"
mkdir -m 755 "$1/changes" "$1/scratch"
mount -t overlay -o "lowerdir=/,upperdir=$1/changes,workdir=$1/scratch" overlay "$1"
if [ -d "$1$2" ]; then mount -t tmpfs tmpfs "$1$2"; fi
mount -t tmpfs -o mode=755 tmpfs "$1/run"
mount -t tmpfs tmpfs "$1/tmp"
"""
READ_ONLY = """
mount --bind "$1" "$1"
mount --bind "$1/data" "$1/data"
mount --bind "$1/tmp" "$1/tmp"
mount -o remount,bind,ro "$1"
"""


class PrivateRoot:
    """Runs commands with `directory` as their root, and with no variables but those given."""

    def __init__(self, holder, directory, env):
        self.holder, self.directory, self.env = holder, directory, env

    def path(self, path):
        """A path through which the test reaches one inside."""
        return Path(f"/proc/{self.holder.pid}/root{self.directory}{path}")

    def command(self, *words, user=(0, 0), cwd="/tmp", env=None):
        variables = [f"{name}={value}" for name, value in (self.env | (env or {})).items()]
        enter = [shutil.which("nsenter"), "--mount", f"--target={self.holder.pid}", shutil.which("unshare")]
        change = [f"--root={self.directory}", f"--wd={cwd}", f"--setuid={user[0]}", f"--setgid={user[1]}"]
        return ["env", "-i", *variables, *enter, *change, "--", *map(str, words)]

    def run(self, *words, **options):
        """Returns all output of a command, which must succeed."""
        command = self.command(*words, **options)
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=120)
        assert done.returncode == 0, f"{words}: exit {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout + done.stderr


@contextmanager
def mounted(directory, script, env):
    script += KERNEL_MOUNTS + "echo; exec cat"
    command = ["unshare", "--mount", "--propagation=private", "sh", "-ec", script, "sh", directory, ROOT]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline(), "the mounts failed: these tests need Linux and root"
        yield PrivateRoot(holder, directory, env)


def copy_of_this_system(directory):
    """This machine's root file system without the checkout. Changes stay in memory, and end with the context."""
    directory.mkdir()
    return mounted(directory, OVERLAY, {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"})


def container(directory, env):
    """An unpacked image. As in the Helm chart's pods, only /data and /tmp are writable."""
    return mounted(directory, READ_ONLY, env)
