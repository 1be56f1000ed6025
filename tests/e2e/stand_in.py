"""Runs Keypact through a link named redis-server."""

import os
import subprocess
from contextlib import ExitStack
from pathlib import Path

from harness import BINARY, Connection, wait_for
from ports import free_port

READY = "Ready to accept connections"


class Server:
    def __init__(self, process, port, output):
        self.process, self.port, self.output = process, port, output

    def log(self):
        return self.output.read_text()

    def wait_ready(self):
        wait_for(lambda: READY in self.log() or self.process.poll() is not None, "the server to start", timeout=60)
        assert self.process.poll() is None, self.log()
        return self

    def __call__(self, *command, login=()):
        with Connection("127.0.0.1", self.port) as connection:
            if login:
                assert connection("AUTH", *login) == "OK"
            return connection(*command)

    def stop(self):
        self.process.terminate()
        assert self.process.wait(60) == 0, self.log()

    def shut_down(self, *options):
        with Connection("127.0.0.1", self.port) as connection:
            connection.send("SHUTDOWN", *options)
            assert connection.input.read() == b""
        assert self.process.wait(60) == 0, self.log()

    def kill(self):
        self.process.kill()
        self.process.wait()


class Servers(ExitStack):
    """Its servers share the working directory `directory` and the temporary directory `temporary`."""

    def __init__(self, base):
        super().__init__()
        self.base, self.count = base, 0
        self.directory, self.temporary, self.program = base / "work", base / "tmp", base / "redis-server"
        self.directory.mkdir()
        self.temporary.mkdir()
        self.program.symlink_to(Path(BINARY).resolve())

    def options(self, env):
        return {"cwd": self.directory, "env": os.environ | {"TMPDIR": str(self.temporary)} | (env or {})}

    def spawn(self, *arguments, port=None, env=None, text=""):
        """Passes exactly these arguments, and `text` as standard input."""
        self.count += 1
        output = self.base / f"output-{self.count}"
        with output.open("w") as file:
            command = [self.program, *map(str, arguments)]
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=file, **self.options(env))
        with process.stdin:
            process.stdin.write(text.encode())
        server = Server(process, port, output)
        self.callback(server.kill)
        return server

    def start(self, *arguments, port=None, env=None):
        port = port or free_port()
        return self.spawn(*arguments, "--port", port, port=port, env=env).wait_ready()

    def run(self, *arguments, env=None):
        command = [self.program, *map(str, arguments)]
        return subprocess.run(command, input="", capture_output=True, text=True, timeout=60, **self.options(env))

    def refusal(self, *arguments, env=None):
        """The output of a start that must fail."""
        done = self.run("--port", free_port(), *arguments, env=env)
        output = done.stdout + done.stderr
        assert done.returncode == 1 and READY not in output, output
        return output

    def files(self):
        return sorted(path.name for path in [*self.directory.iterdir(), *self.temporary.iterdir()])
