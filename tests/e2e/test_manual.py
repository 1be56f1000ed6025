"""The README's examples work in order, links in the documentation resolve, and its pages keep the manual's rules."""

import re
import shlex
import subprocess
import tomllib
from urllib.parse import unquote, urlsplit

import pytest
from harness import ROOT, wait_for
from test_tutorial import check, shell, steps

DOCS = ROOT / "docs"
README = ROOT / "README.md"
README_PORT = 7001
# These only build, or start the same cluster from another build. The gate and the long run make those builds.
BUILD_COMMANDS = ["cargo test", "cargo run --release -- up", "cargo install --locked --path crates/cli"]
UPGRADE_DETAIL = re.compile(
    r"\b(?:[Cc]luster|[Aa]t|[Bb]efore|[Bb]elow|[Ff]rom|[Nn]eeds?|[Ss]ince|[Uu]ntil)\s+\[?versions?\s+\d\b(?!\.\d)"
    r"|\b(?=[a-f]*\d)(?=\d*[a-f])[0-9a-f]{7}\b"
)
MAY_NAME_VERSIONS = (
    "docs/operate/upgrades.md",
    "docs/reference/releases.md",
    "docs/decisions/",
    "docs/internals/extending.md",
)


def check_readme_example(first_port):
    """Runs the README's first `console` block against three nodes from `first_port` on, and compares the replies."""
    example = steps(re.search(r"```console\n.*?```", README.read_text(), re.DOTALL)[0])
    assert example, "the README has no example"
    for line, shown in example:
        program, flag, port, *words = shlex.split(line)
        assert (program, flag) == ("redis-cli", "-p"), line
        command = [program, "--no-raw", flag, str(first_port + int(port) - README_PORT), *words]
        assert subprocess.check_output(command, text=True, timeout=60) == shown, line


def readme_commands():
    """Each command in order, with its output. In a `sh` block, `redis-cli` must print OK and others anything."""
    for language, block in re.findall(r"^```(\w*)\n(.*?)^```", README.read_text(), re.DOTALL | re.MULTILINE):
        assert language in ("console", "sh"), f"this block would not be run: {block}"
        if language == "console":
            yield from steps(f"```console\n{block}```")
            continue
        for line in block.splitlines():
            yield line.partition("#")[0].strip(), "OK\n" if line.startswith("redis-cli") else "..."


def start_in_another_terminal(run, command, output):
    """As in a terminal, it gets a session of its own. Linux divides the CPUs among sessions first, so in the shell's session,
    six unoptimized nodes would leave almost no time to the commands."""
    run(f"setpriv --pdeathsig TERM setsid {command} > {output} &")
    wait_for(lambda: output.exists() and "127.0.0.1" in output.read_text(), f"{command} to list its nodes", timeout=60)


def follow_readme(run, directory):
    """Runs all of the README's commands in order. The shell's binary stands in for the one that Cargo would build."""
    for number, (command, shown) in enumerate(readme_commands()):
        if command in BUILD_COMMANDS:
            continue
        command = command.replace("cargo run --", "keypact")
        if command.startswith("keypact up"):
            start_in_another_terminal(run, command, directory / f"up-{number}.txt")
        else:
            check(run, command, shown)
    [console] = re.findall(r"<(http://127.*?)>", README.read_text())
    check(run, f"curl --fail --silent --noproxy '*' {console}", "...<title>...")


@pytest.mark.long
def test_all_examples_of_the_readme_work_in_order(network, tmp_path):
    """The network namespace lets the commands use their own ports. The gate runs them in test_unoptimized.py."""
    with shell(tmp_path) as run:
        try:
            follow_readme(run, tmp_path)
        finally:
            run("kill $(jobs -p); wait")


def test_the_readme_has_under_1000_words_outside_code_blocks():
    assert len(prose(README).split()) < 1000


def test_the_readme_opens_with_the_ratios_of_its_table():
    """`benches/figures.py --write` rewrites only the table."""
    text = README.read_text()
    opening = text.split("\n\n")[1]
    measured = dict(re.findall(r"^\| `(\w+)` \| [\d,]+ \| ([\d.]+)", text, re.MULTILINE))
    assert re.findall(r"\d\.\d+", opening) == [measured["SET"], measured["EVALSHA"]]


def markdown_files():
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "*.md"]
    pages = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    assert "README.md" in pages
    return [page for page in pages if (ROOT / page).exists()]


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
    broken = [f"{page}: {link}" for page in markdown_files() for link in broken_links(ROOT / page)]
    assert not broken, "\n".join(broken)


def test_missing_files_and_headings_are_reported(tmp_path):
    page = tmp_path / "page.md"
    page.write_text("# A `title`\n[a](page.md#a-title) [b](#other) [`c`](gone.md) `d[0](code)`\n")
    assert list(broken_links(page)) == ["#other", "gone.md"]


def test_only_the_upgrade_pages_name_cluster_versions_and_release_hashes():
    pages = [page for page in markdown_files() if not page.startswith(MAY_NAME_VERSIONS)]
    found = [f"{page}: {text}" for page in pages for text in UPGRADE_DETAIL.findall((ROOT / page).read_text())]
    assert not found, "\n".join(found)


def test_cluster_versions_and_hashes_are_recognized():
    for text in ["needs [cluster\nversion 3](x.md)", "still at [version 2]", "Before version 4,", "`93ef05c`"]:
        assert UPGRADE_DETAIL.search(text), text
    for text in ["reports version 7.4.0", "since version 6.2", "1048576 bytes", "defaced"]:
        assert not UPGRADE_DETAIL.search(text), text


def test_the_table_of_versions_has_every_release_under_its_version():
    commits = re.findall(r'Release \{ commit: "(\w+)"', (ROOT / "crates/xtask/src/release.rs").read_text())
    assert commits
    expected = []
    for commit in commits:
        manifest = subprocess.check_output(["git", "show", f"{commit}:Cargo.toml"], cwd=ROOT, text=True)
        expected.append((tomllib.loads(manifest)["workspace"]["package"]["version"], commit))
    page = (DOCS / "reference/releases.md").read_text()
    assert re.findall(r"^\| ([\d.]+) \| `(\w+)` \|", page, re.MULTILINE) == expected


def test_the_addresses_that_releases_print_lead_on():
    redirects = tomllib.loads((ROOT / "book.toml").read_text())["output"]["html"]["redirect"]
    names = ["configuration", "deployment", "health", "operations"]
    pages = {name: (DOCS / redirects[f"/{name}.html"]).with_suffix(".md") for name in names}
    assert [name for name, page in pages.items() if not page.is_file()] == []
    assert "lost-etcd" in anchors(pages["operations"])


def test_the_contents_list_every_page_once():
    listed = re.findall(r"\]\((\S+\.md)\)", (DOCS / "SUMMARY.md").read_text())
    pages = [page.removeprefix("docs/") for page in markdown_files() if page.startswith("docs/")]
    assert sorted([*listed, "SUMMARY.md"]) == sorted(pages)
