"""Figures of a running node."""

import json
import re
from pathlib import Path


def info(node, section="memory"):
    return dict(line.split(":", 1) for line in node("INFO", section).decode().splitlines() if ":" in line)


def metric(node, name):
    """The sum over its labels."""
    values = re.findall(rf"^keypact_{name}(?:{{.*}})? (\S+)$", node.http("/metrics")[1], re.MULTILINE)
    assert values, name
    return sum(map(float, values))


def memory_mib(node, field="VmHWM"):
    return int(re.search(rf"{field}:\s+(\d+)", Path(f"/proc/{node.process.pid}/status").read_text())[1]) >> 10


def conditions(node):
    return [it["kind"] for it in json.loads(node.cli("status", "--json", check=False).stdout)["health"]["conditions"]]


def flip(path, offset):
    with path.open("r+b") as file:
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 0xFF]))
