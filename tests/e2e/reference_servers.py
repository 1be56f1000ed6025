"""Redis 8.8 and Valkey 9.1, as controls. KEYPACT_REDIS_8 names the former's `redis-server`."""

import os
import subprocess
from contextlib import contextmanager

from harness import Connection, wait_for
from ports import free_port

REDIS_8, VALKEY = "redis-8", "valkey"


@contextmanager
def reference_server(program, directory, config=None, flags=("--save", "")):
    """Yields a connection to a server that runs in `directory`."""
    path, port = os.environ["KEYPACT_REDIS_8"] if program == REDIS_8 else "valkey-server", free_port()
    command = [path, *([config] if config else []), "--bind", "127.0.0.1", "--port", str(port), *flags]
    with subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL) as process:
        try:
            with wait_for(lambda: Connection("127.0.0.1", port), program) as connection:
                yield connection
        finally:
            process.kill()
