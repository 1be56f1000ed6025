"""The README's example gives the replies it shows, and relative links in the documentation resolve."""

import re
import shlex
import subprocess
from urllib.parse import unquote, urlsplit

from harness import ROOT, up

README_PORT = 7001


def test_the_readme_example_gives_the_replies_shown(tmp_path):
    blocks = re.findall(r"```console\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    steps = re.split(r"^\$ ", "".join(blocks), flags=re.MULTILINE)[1:]
    assert steps, "the README has no example"
    with up(tmp_path) as first_port:
        for step in steps:
            line, expected = step.split("\n", 1)
            program, flag, port, *words = shlex.split(line)
            assert (program, flag) == ("redis-cli", "-p"), line
            command = [program, "--no-raw", flag, str(first_port + int(port) - README_PORT), *words]
            assert subprocess.check_output(command, text=True, timeout=60) == expected, line


def prose(page):
    return re.sub(r"```.*?```", "", page.read_text(), flags=re.DOTALL)


def anchors(page):
    """The anchors that GitHub gives a page's headings."""
    headings = re.findall(r"^#+ (.+)$", prose(page), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def broken_links(page):
    for link in re.findall(r"\]\(([^)\s]+)", re.sub(r"`[^`]*`", "", prose(page))):
        url = urlsplit(link)
        if url.scheme:
            continue
        target = page.parent / unquote(url.path) if url.path else page
        if not target.exists() or (url.fragment and target.suffix == ".md" and url.fragment not in anchors(target)):
            yield link


def test_relative_links_resolve():
    pages = subprocess.check_output(["git", "ls-files", "*.md"], cwd=ROOT, text=True).splitlines()
    assert "README.md" in pages
    broken = [f"{page}: {link}" for page in pages for link in broken_links(ROOT / page)]
    assert not broken, "\n".join(broken)


def test_missing_files_and_headings_are_reported(tmp_path):
    page = tmp_path / "page.md"
    page.write_text("# A `title`\n[a](page.md#a-title) [b](#other) [`c`](gone.md) `d[0](code)`\n")
    assert list(broken_links(page)) == ["#other", "gone.md"]
