"""Both ways to install give a working `keypact up` outside the checkout. Run by `cargo xtask verify --long`."""

import os
import subprocess
import tarfile
import tomllib
from pathlib import Path

import pytest
from harness import ROOT, Connection, up

pytestmark = pytest.mark.timeout(3600)
TARGET = Path(os.environ.get("KEYPACT_TARGET_DIR", ROOT / "target"))
VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]


def install_and_serve(directory, *source):
    command = ["cargo", "install", "--debug", "--root", directory, "--target-dir", TARGET / "install", *source]
    subprocess.run(command, cwd=directory, env=os.environ | {"CARGO_PROFILE_DEV_DEBUG": "false"}, check=True)
    with up(directory, binary=directory / "bin/keypact") as port:
        assert Connection("127.0.0.1", port)("SET", "greeting", "hello") == "OK"
        assert Connection("127.0.0.1", port + 2)("EVAL", "return redis.call('GET', KEYS[1])", 1, "greeting") == b"hello"


def test_from_git(tmp_path):
    install_and_serve(tmp_path, "--locked", "--git", ROOT.as_uri(), "keypact-cli")


def test_from_packaged_crates(tmp_path):
    patches = []
    # The directory keeps the packages of earlier versions.
    for package in (TARGET / "package").glob(f"*-{VERSION}.crate"):
        with tarfile.open(package) as archive:
            archive.extractall(tmp_path)
        name = package.stem.rsplit("-", 1)[0]
        if name not in ("keypact-cli", "keypact-xtask"):
            patches += ["--config", f"patch.crates-io.{name}.path='{tmp_path / package.stem}'"]
    install_and_serve(tmp_path, "--path", next(tmp_path.glob("keypact-cli-*")), *patches)
