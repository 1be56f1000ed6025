"""How long Sentinel clients cannot write after a fault of the primary. Needs the packages of the end-to-end tests."""

import argparse
import importlib
import os
import sys
import tempfile
from pathlib import Path

from results import report_values

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests/e2e"))
harness, sentinel = importlib.import_module("harness"), importlib.import_module("test_sentinel")

FAULTS = ["kill", "pause", "rolling restart"]


def measure(binary: str, fault: str, directory: Path) -> dict[str, list[float]]:
    cluster = harness.Cluster(directory, binary=binary)
    try:
        return dict(sentinel.pauses_of_clients(sentinel.with_sentinel_ports(cluster).start(), fault))
    finally:
        for node in cluster.nodes:
            node.kill()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("keypact", type=os.path.abspath, help="the binary")
    parser.add_argument("--json", action="store_true", help="one JSON object per row, among the clients' own output")
    options = parser.parse_args()
    for fault in FAULTS:
        with tempfile.TemporaryDirectory() as directory:
            for client, seconds in measure(options.keypact, fault, Path(directory) / "cluster").items():
                report_values(f"{client}, {fault}, s", seconds, options.json)


if __name__ == "__main__":
    main()
