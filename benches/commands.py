#!/usr/bin/env python3
"""Counts the user-space instructions of every data command under callgrind, beside Valkey.

One connection sends pipelines of 32 commands to one node, and all servers sync every write. The list of commands comes
from Keypact's command table, and a data command without a workload in command_cases.py is an error. A command that
Valkey lacks is compared with Redis, if it has it. Needs valgrind, on x86-64 Linux.
"""

import argparse
import ctypes
import hashlib
import json
import os
import re
import shutil
import socket
import ssl
import struct
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import Any, Self

import command_cases
from command_cases import EXEMPT, Case, Words

PIPELINE = 32
FAMILIES = set("string generic hash list set sorted-set stream bitmap hyperloglog geo bf".split())
# Callgrind counts `rep movsb` once for each byte, so memcpy and memset must use their vector loops.
NO_STRING_INSTRUCTIONS = ":".join(f"glibc.cpu.x86_rep_{name}_threshold={2**30}" for name in ("movsb", "stosb"))


class Failure(Exception):
    """An error reply, or a command without a workload."""


class Client:
    """A RESP2 connection. Strings are Latin-1, so that they can hold any bytes. With an `authority`, it uses TLS."""

    def __init__(self, port: int, host: str = "127.0.0.1", authority: Path | None = None) -> None:
        self.socket = socket.create_connection((host, port), timeout=120)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if authority:
            self.socket = ssl.create_default_context(cafile=authority).wrap_socket(self.socket, server_hostname=host)
        self.replies = self.socket.makefile("rb")
        self.sent = 0
        self.pipeline = PIPELINE

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.replies.close()
        self.socket.close()

    def read(self) -> Any:
        line = self.replies.readline().decode("latin-1")
        kind, text = line[:1], line[1:-2]
        if not line:
            raise ConnectionError("the server closed the connection")
        if kind == "-":
            raise Failure(text)
        if kind == "$" and text != "-1":
            return self.replies.read(int(text) + 2)[:-2].decode("latin-1")
        return [self.read() for _ in range(int(text))] if kind == "*" else text

    def call(self, *words: str) -> Any:
        return self.run([list(words)])

    def run(self, commands: Iterable[Words]) -> Any:
        """Sends the commands in pipelines, and returns the last reply."""
        remaining, reply = iter(commands), None
        while batch := list(islice(remaining, self.pipeline)):
            frames = (f"*{len(words)}\r\n" + "".join(f"${len(w)}\r\n{w}\r\n" for w in words) for words in batch)
            self.socket.sendall("".join(frames).encode("latin-1"))
            self.sent += len(batch)
            for _ in batch:
                reply = self.read()
        return reply


def pairs(reply: list[Any]) -> dict[str, Any]:
    return dict(zip(reply[::2], reply[1::2], strict=True))


def command_flags(client: Client) -> dict[str, list[str]]:
    """The flags of each command. A container is replaced by its subcommands, such as `xinfo|stream`."""
    return {row[0]: row[2] for command in client.call("COMMAND") for row in command[9] or [command]}


def command_families(client: Client) -> dict[str, str]:
    """The family of each command that `command_flags` names."""
    groups = {name: pairs(doc)["group"] for name, doc in pairs(client.call("COMMAND", "DOCS")).items()}
    return {name: groups[name.split("|")[0]] for name in command_flags(client)}


def command_of(case: Case, commands: Iterable[str]) -> str | None:
    first, second, *_ = [*case.template.lower().split(), ""]
    return next((name for name in commands if name in (first, f"{first}|{second}")), None)


def check_coverage(client: Client) -> None:
    """Fails unless each data command in the server's table has a workload or an exemption."""
    data = {name for name, family in command_families(client).items() if family in FAMILIES}
    covered = {command_of(case, data) for case in command_cases.cases()}
    if missing := sorted(name for name in data - covered - set(EXEMPT) if not name.endswith("|help")):
        raise Failure(f"benches/command_cases.py has no workload for {', '.join(missing)}")


def prepared(client: Client, cases: Sequence[Case]) -> Iterator[tuple[Case, list[Words]]]:
    """Each case that the server has a command for, with its calls, after building the values that they need."""
    flags = command_flags(client)
    built: set[str] = set()
    changes = 0
    for number, case in enumerate(cases):
        if (command := command_of(case, flags)) is None:
            continue
        prefix = f"{list(command_cases.WORKLOADS).index(case.fixture):02}{case.size.name[0]}{changes:03}"
        for key, setup in ("{k}", case.setup), ("{o}", case.other_setup):
            if (key in case.template or case.fixture == "keys") and prefix + key not in built:
                client.run(setup(prefix))
                built.add(prefix + key)
        payloads = {}
        if "{dump}" in case.template:
            client.run(() if prefix + "{k}" in built else case.setup(prefix))
            payloads["dump"] = client.call("DUMP", f"{prefix}:k0")
        if "{header}" in case.template:
            client.run(() if prefix + "{k}" in built else case.setup(prefix))
            payloads["header"] = client.call("BF.SCANDUMP", f"{prefix}:k0", "0")[1]
        client.run(case.expand(case.preparation, prefix, f"{number:03}", payloads))
        yield case, list(case.expand(case.template, prefix, f"{number:03}", payloads))
        # A command whose first key is new leaves the fixture as it was.
        writes = case.template if "write" in flags[command] else case.preparation
        changes += bool(re.match(r"[^{]*\{k\}", writes))


def run_case(client: Client, case: Case, calls: list[Words]) -> None:
    try:
        client.run(calls)
    except Failure as error:
        raise Failure(f"{case.name}: {error}") from None


def refuse_get_auxv() -> None:
    """Makes prctl(PR_GET_AUXV) fail in this process. rustix would otherwise use the vDSO, which valgrind unmaps."""
    load, jump_if_equal, answer = 0x20, 0x15, 0x06
    program = [
        (load, 0, 0, 0),  # The system call's number,
        (jump_if_equal, 0, 3, 157),  # if it is prctl,
        (load, 0, 0, 16),  # and its first argument,
        (jump_if_equal, 0, 1, 0x41555856),  # if it is PR_GET_AUXV,
        (answer, 0, 0, 0x50016),  # give EINVAL.
        (answer, 0, 0, 0x7FFF0000),  # Everything else is allowed.
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *line) for line in program))
    prctl, no_new_privileges, set_seccomp, filter_mode = ctypes.CDLL(None).prctl, 38, 22, 2
    header = struct.pack("HP", len(program), ctypes.addressof(code))
    if prctl(no_new_privileges, 1, 0, 0, 0) or prctl(set_seccomp, filter_mode, header, 0, 0):
        raise OSError("cannot install a seccomp filter")


class Callgrind:
    """A server under callgrind, which writes its counts to a new file whenever it accepts a connection."""

    def __init__(self, directory: Path, port: int) -> None:
        self.directory, self.port = directory, port

    def take(self) -> Counter[str]:
        """Each function's own instructions since the last call."""
        with Client(self.port) as client:
            client.call("PING")
        counts: Counter[str] = Counter()
        for path in self.directory.glob("callgrind.*"):
            function, is_call = "", False
            for line in path.read_text(errors="replace").splitlines():
                if line.startswith("fn="):
                    function = line[3:]
                elif line[:1].isdigit() and not is_call:
                    counts[function] += int(line.partition(" ")[2] or 0)
                is_call = line.startswith("calls=")
            path.unlink()
        return counts


@contextmanager
def under_callgrind(command: Sequence[str], port: int) -> Iterator[tuple[Client, Callgrind]]:
    options = "--tool=callgrind --dump-before=accept4 --compress-strings=no --compress-pos=no"
    # The timers that run each second would add to arbitrary cases, so nothing is counted inside them.
    options += " --toggle-collect=keypact_front::dispatch::*::tick --toggle-collect=serverCron --collect-atstart=yes"
    with tempfile.TemporaryDirectory() as directory:
        with subprocess.Popen(
            ["valgrind", *options.split(), "--callgrind-out-file=callgrind", *command],
            cwd=directory,
            env=os.environ | {"KEYPACT_PORTABLE": "1", "GLIBC_TUNABLES": NO_STRING_INSTRUCTIONS},
            preexec_fn=refuse_get_auxv,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        ) as server:
            try:
                wait_until_serving(server, port)
                with Client(port) as client:
                    yield client, Callgrind(Path(directory), port)
            finally:
                server.kill()


def wait_until_serving(server: subprocess.Popen[bytes], port: int) -> None:
    deadline = time.monotonic() + 300
    while server.poll() is None and time.monotonic() < deadline:
        with suppress(OSError, Failure), Client(port) as client:
            client.call("SET", "ready", "1")
            return
        time.sleep(0.5)
    raise Failure(f"the server does not serve under valgrind: is port {port} in use?")


def count(
    command: Sequence[str], arguments: argparse.Namespace, cases: Sequence[Case], is_keypact: bool
) -> dict[str, dict[str, int]]:
    """For each case that the server supports, the instructions of each function in one call."""
    profiles = {}
    with under_callgrind(command, arguments.port) as (client, callgrind):
        client.pipeline = arguments.pipeline
        if is_keypact:
            check_coverage(client)
        # The connection that separates two counts is subtracted. The smallest sample includes the fewest timers.
        overhead = min((callgrind.take() for _ in range(8)), key=Counter.total)
        counted = client.sent
        for case, calls in prepared(client, cases):
            if client.sent > counted:
                callgrind.take()
            run_case(client, case, calls)
            counted = client.sent
            counts = (callgrind.take() - overhead).most_common()
            profiles[case.name] = {name: share for name, total in counts if (share := round(total / case.calls))}
    return profiles


def count_peer(binary: str, arguments: argparse.Namespace, cases: Sequence[Case]) -> dict[str, dict[str, int]]:
    port, cache, work = arguments.port, arguments.cache, repr((cases, arguments.pipeline))
    if (path := shutil.which(binary)) is None:
        raise Failure(f"{binary} is not a program")
    inputs = [Path(path).read_bytes(), Path(command_cases.__file__).read_bytes(), work.encode()]
    file = cache and cache / f"{hashlib.sha256(b''.join(inputs)).hexdigest()[:16]}.json"
    if file and file.exists():
        return dict(json.loads(file.read_text()))
    options = f"--bind 127.0.0.1 --port {port} --appendonly yes --appendfsync always --auto-aof-rewrite-percentage 0"
    profiles = count([os.path.abspath(path), *options.split(), "--hz", "1", "--save", ""], arguments, cases, False)
    if file:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(json.dumps(profiles))
    return profiles


def write_profile(directory: Path, case: str, profiles: dict[str, dict[str, int]]) -> None:
    lines = [case]
    for server, profile in profiles.items():
        lines += ["", f"{sum(profile.values()):>9} {server}", *(f"{n:>9} {name}" for name, n in profile.items())]
    directory.mkdir(parents=True, exist_ok=True)
    name = re.sub(r"[^\w.+*~>-]+", "_", case).strip("_").replace("*", "x")
    (directory / f"{name}.txt").write_text("\n".join(lines) + "\n")


def measure(arguments: argparse.Namespace) -> list[dict[str, Any]]:
    """One row for each case, with the highest ratio first."""
    wanted = {name.upper() for name in arguments.commands}
    cases = [case for case in command_cases.cases() if not wanted or case.template.split()[0] in wanted]
    if unknown := wanted - {case.template.split()[0] for case in cases}:
        raise Failure(f"there is no workload for {', '.join(sorted(unknown))}")
    serve = f"serve --bootstrap --dir data --resp 127.0.0.1:{arguments.port} --disk-hang-ms 60000"
    ours = count([os.path.abspath(arguments.keypact), *serve.split()], arguments, cases, True)
    peers = {"valkey": count_peer(arguments.valkey, arguments, cases)}
    if arguments.redis and (rest := [case for case in cases if case.name not in peers["valkey"]]):
        peers["redis"] = count_peer(arguments.redis, arguments, rest)
    rows = []
    for case, profile in ours.items():
        theirs = {peer: profiles[case] for peer, profiles in peers.items() if case in profiles}
        row: dict[str, Any] = {"case": case, "keypact": sum(profile.values())}
        row |= {"peer": None, "peer_instructions": None, "ratio": None}
        for peer, other in theirs.items():
            total = sum(other.values())
            row |= {"peer": peer, "peer_instructions": total, "ratio": round(row["keypact"] / total, 2)}
        rows.append(row)
        if arguments.profiles:
            write_profile(arguments.profiles, case, {"keypact": profile} | theirs)
    return sorted(rows, key=lambda row: -(row["ratio"] or 0))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commands", nargs="*", metavar="COMMAND", help="count only these, such as PFADD XINFO")
    parser.add_argument("--keypact", default="target/release/keypact", help="the binary (default: %(default)s)")
    parser.add_argument("--valkey", default="valkey-server", help="the peer (default: %(default)s)")
    parser.add_argument("--redis", default=os.environ.get("KEYPACT_REDIS_8"), help="default: $KEYPACT_REDIS_8")
    parser.add_argument("--port", type=int, default=7400, help="the servers' port (default: %(default)s)")
    parser.add_argument("--pipeline", type=int, default=PIPELINE, help="commands sent at once (default: %(default)s)")
    parser.add_argument("--cache", type=Path, metavar="DIR", help="keep the peers' counts here, and reuse them")
    parser.add_argument("--profiles", type=Path, metavar="DIR", help="write each case's counts by function here")
    parser.add_argument("--json", action="store_true", help="print the rows as JSON")
    arguments = parser.parse_intermixed_args()
    if arguments.pipeline < 1:
        parser.error("--pipeline must be positive")
    try:
        rows = measure(arguments)
    except (Failure, OSError) as error:
        sys.exit(f"error: {error}")
    if arguments.json:
        print(json.dumps(rows, indent=2))
        return
    print(f"{'ratio':>6} {'keypact':>10} {'peer':>10} {'':6} case")
    for row in rows:
        ratio, theirs = (f"{row['ratio']:.2f}", f"{row['peer_instructions']:,}") if row["peer"] else ("-", "-")
        print(f"{ratio:>6} {row['keypact']:>10,} {theirs:>10} {row['peer'] or '':6} {row['case']}")


if __name__ == "__main__":
    main()
