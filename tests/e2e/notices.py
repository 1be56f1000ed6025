"""Checks the licence files of a package against the binary that they accompany."""

import functools
import re
from pathlib import Path

from harness import BINARY

LICENSE_FILES = ["LICENSE", "LICENSE-APACHE", "LICENSE-MIT", "THIRD-PARTY-NOTICES", "THIRD-PARTY-NOTICES-RUST.html"]

# The works that are no crates of their own, each with a holder of its copyright.
BUNDLED = {
    "BoringSSL": "Google",
    "Jieba's dictionary": "Sun Junyi",
    "libdivsufsort": "Yuta Mori",
    "Lua": "PUC-Rio",
    "Luau": "Roblox Corporation",
    "mimalloc": "Daan Leijen",
    "Snowball": "Martin Porter",
    "the standard library": "The Rust Project Developers",
    "Unicode's tables": "Unicode, Inc.",
    "uPlot": "Leon Sorokin",
    "Zstandard": "Meta Platforms",
}


@functools.cache
def crates_in_binary():
    """The crates whose source files the binary names for its panics. This does not depend on Cargo's list."""
    paths = re.findall(rb"/registry/src/[\w.-]+/([\w-]+?)-(\d+\.\d+\.\d+[\w.+-]*)/", Path(BINARY).read_bytes())
    crates = {f"{name.decode()} {version.decode()}" for name, version in paths}
    assert len(crates) > 50
    return crates


def check_notices_text(text):
    sections = text.split("\n" + "=" * 100 + "\n")[1:]
    headings = [section.partition("\n" + "-" * 100 + "\n")[0] for section in sections]
    with_text = {line.partition(": ")[0] for heading in headings for line in heading.splitlines()}
    assert not crates_in_binary() - with_text
    assert not [work for work, holder in BUNDLED.items() if holder not in text]


def check_notices(directory):
    assert all((directory / name).is_file() for name in LICENSE_FILES)
    check_notices_text((directory / "THIRD-PARTY-NOTICES").read_text())
    assert "The Rust Standard Library" in (directory / "THIRD-PARTY-NOTICES-RUST.html").read_text()
