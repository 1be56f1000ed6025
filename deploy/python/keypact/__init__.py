"""Finds the `keypact` program that this package installs. To talk to Keypact, use any Redis client."""

from importlib import metadata
from pathlib import Path

__all__ = ["binary"]


def binary() -> Path:
    """Returns the program's path, even if its directory is not in `PATH`. Raises `FileNotFoundError` if it is gone."""
    site = Path(__file__).parent.parent
    # The installer records where it put the program, except that `pip install --target` moves it afterwards.
    candidates = [site / "bin" / "keypact"]
    for distribution in metadata.distributions(name="keypact", path=[str(site)]):
        candidates += [site / file for file in distribution.files or [] if file.name == "keypact"]
    for candidate in candidates:
        if candidate.is_file():
            return candidate.resolve()
    raise FileNotFoundError("the keypact program is missing; reinstall the keypact package")
