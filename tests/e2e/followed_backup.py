"""A running `keypact backup --follow`."""

import json
import signal
import subprocess
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

from harness import BINARY, keypact, wait_for


def now_ms():
    return time.time_ns() // 10**6


def moment():
    """A time after every earlier write and before every later one."""
    at = now_ms() + 1
    wait_for(lambda: now_ms() > at + 1)
    return at


def ranges(target, *flags, **options):
    report = json.loads(keypact("restore", target, "--check", "--json", *flags, **options).stdout)
    return [(each["from_ms"], each["to_ms"]) for each in report["ranges"]]


class Follower:
    def __init__(self, process, directory):
        self.process, self.directory = process, directory

    def log(self):
        return (self.directory / "stderr").read_text()

    def events(self, kind):
        lines = (self.directory / "stdout").read_text().split("\n")[:-1]
        return [event for event in map(json.loads, lines) if event["event"] == kind]

    def wait(self, condition, what):
        def check():
            assert self.process.poll() is None, self.log()
            return condition()

        return wait_for(check, what, timeout=60)

    def covered(self, at=None):
        """Waits until the backup has this moment, or the present, and returns it."""
        at = at or moment()
        self.wait(lambda: any(event["complete_ms"] > at for event in self.events("progress")), "the backup")
        return at

    def stop(self, number=signal.SIGINT):
        self.process.send_signal(number)
        assert self.process.wait(60) == 0, self.log()
        assert self.events("stopped")


@contextmanager
def following(node, target, *flags, env=None, binary=BINARY):
    """Yields once the backup can restore the present. Kills the command at the end, if it still runs."""
    command = [binary, "backup", target, "--follow", "--json", "--port", node.port, *flags]
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        with (
            (directory / "stdout").open("w") as out,
            (directory / "stderr").open("w") as err,
            subprocess.Popen(map(str, command), stdin=subprocess.DEVNULL, stdout=out, stderr=err, env=env) as process,
        ):
            try:
                follower = Follower(process, directory)
                follower.wait(lambda: follower.events("progress"), "the first full backup")
                yield follower
            finally:
                process.kill()
