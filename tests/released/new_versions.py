"""A pytest plugin for running a release's end-to-end tests on a later binary.

Those tests hold the versions of the binary under test in two constants. This gives both the working tree's values, so
that the tests of upgrades and packages run in full, instead of being listed as expected differences.
"""

import re
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def newest_cluster_version() -> int:
    [number] = re.findall(r"^NEWEST = (\d+)$", (ROOT / "tests/e2e/test_upgrade.py").read_text(), re.MULTILINE)
    return int(number)


def package_version() -> str:
    return str(tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"])


def pytest_collection_finish() -> None:
    constants = [("test_upgrade", "NEWEST", newest_cluster_version()), ("test_packages", "VERSION", package_version())]
    for module, name, value in constants:
        if module in sys.modules:
            setattr(sys.modules[module], name, value)
