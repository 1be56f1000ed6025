"""The pages of docs/reference agree with the binary and its source. UPDATE=1 rewrites the generated ones."""

import os
import re
import subprocess
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from fnmatch import fnmatch

from harness import BINARY, ROOT, wait_for
from test_tls import call, https, start

REFERENCE = ROOT / "docs/reference"
START, END = "<!-- generated -->\n", "<!-- end -->\n"

CONNECTION_OPTIONS = re.compile(r"^Connection:\n(?:\n* .*\n)+\n?", re.MULTILINE)
# The metrics keep the order of `/metrics`. Each of these begins a section.
METRIC_SECTIONS = {
    "keypact_writes_applied": "Node",
    "keypact_healthy": "Health",
    "keypact_group_info": "Replicas",
    "keypact_keyspace_keys": "Keys",
    "keypact_changes_running": "Changes of keyspaces",
    "keypact_feed_bytes": "Change feeds",
    "keypact_scrub_passes": "Scrubbing",
    "keypact_storage_resident_bytes": "Disk keyspaces",
    "keypact_search_index_bytes": "Search",
    "keypact_transactions_committed": "Transactions",
    "keypact_connections": "Clients",
    "keypact_memory_limit_bytes": "Memory",
    "keypact_longest_turn_seconds": "Threads",
    "keypact_disk_available_bytes": "Disk",
    "keypact_edge": "Regions and peers",
}
# A code is the first argument of an error's constructor, or a constant that is passed there.
ERROR_CODE = re.compile(r'\b(?:Value::error|ErrorReply::(?:new|fixed))\(\s*(?:"([A-Z]+)"|([A-Z_]+)\s*,)')
# Partitions answer these to the node's own router, script runner and controller.
INTERNAL_CODES = {"WRONGPARTITION", "STALE", "RESTART", "SCRIPTMOVED"}


def check_generated(name: str, expected: str) -> None:
    """Compares the part of a page between its two markers, or rewrites it."""
    page = REFERENCE / name
    head, rest = page.read_text().split(START)
    written, tail = rest.split(END)
    if "UPDATE" in os.environ:
        page.write_text(f"{head}{START}{expected}{END}{tail}")
    else:
        assert written == expected, f"{name} is out of date; run `UPDATE=1 cargo xtask e2e -- -k test_reference`"


def source_of(*crates: str) -> str:
    """The code of the crates and of their internal crates, without their tests."""
    directories = [ROOT / "crates" / crate for crate in crates]
    for manifest in sorted(ROOT.glob("crates/*/Cargo.toml")):
        if any(f'part-of = "keypact-{crate}"' in manifest.read_text() for crate in crates):
            directories.append(manifest.parent)
    paths = [path for directory in directories for path in sorted((directory / "src").rglob("*.rs"))]
    paths = [path for path in paths if "tests" not in path.relative_to(ROOT).with_suffix("").parts]
    return "".join(path.read_text().split("#[cfg(test)]\nmod tests {")[0] for path in paths)


def help_texts(*words: str) -> Iterator[tuple[str, str]]:
    """The name and help of a command, and of all below it."""
    # Help shows the program's name and the values of variables, and wraps at the terminal's width.
    command, env = [*words, "--help"], {"COLUMNS": "110"}
    output = subprocess.check_output(command, executable=BINARY, env=env, stdin=subprocess.DEVNULL, timeout=60)
    text = re.sub(r" +$", "", output.decode(), flags=re.MULTILINE)
    yield " ".join(words), text
    for listing in re.findall(r"^Commands:\n((?: .*\n)+)", text, re.MULTILINE):
        for name in re.findall(r"^  (\S+)", listing, re.MULTILINE):
            if name != "help":
                yield from help_texts(*words, name)


def fenced(text: str) -> str:
    return f"```text\n{text.strip()}\n```\n"


def test_the_command_line_page_has_the_help_of_every_command() -> None:
    texts = dict(help_texts("keypact"))
    assert "keypact keyspace create" in texts
    groups = Counter(group for text in texts.values() for group in CONNECTION_OPTIONS.findall(text))
    ((shared, _),) = groups.most_common(1)
    sections = []
    for name, text in texts.items():
        level = "#" * max(2, len(name.split()))
        note = "\nIt also takes the [connection options](#connection-options).\n" if shared in text else ""
        sections.append(f"\n{level} {name}\n\n{fenced(text.replace(shared, ''))}{note}")
    check_generated("command-line.md", f"{''.join(sections)}\n## Connection options\n\n{fenced(shared)}\n")


@dataclass
class Metric:
    kind: str
    meaning: str
    # None until a series has been seen.
    labels: list[str] | None = None

    def row(self, name: str) -> str:
        suffix = "_total" if self.kind == "counter" else ""
        labels = ", ".join(f"`{label}`" for label in self.labels or [])
        return f"| `{name}{suffix}` | {self.kind} | {labels} | {self.meaning} |\n"


def add_metrics(metrics: dict[str, Metric], text: str) -> None:
    for name, meaning, kind, series in re.findall(r"^# HELP (\S+) (.*)\n# TYPE \1 (\w+)\n([^#]*)", text, re.MULTILINE):
        metric = metrics.setdefault(name, Metric(kind, meaning))
        if series:
            metric.labels = [label for label in re.findall(r'[{,](\w+)="', series.splitlines()[0]) if label != "le"]


def change_until(node, is_seen: Callable[[], bool]) -> None:
    """Changes a keyspace with more and more keys, until a copy lasts long enough."""
    fill = "for n = 1, 10000 do redis.call('SET', KEYS[1] .. n, '') end"
    assert call(node, *"KEYSPACE CREATE bulk REPLICAS 1 HOME us".split()) == "OK"
    for attempt, replication in enumerate(["chain", "raft"] * 2):
        for part in range(20 << attempt):
            assert call(node, "EVAL", fill, 1, f"bulk:{attempt}:{part}:") is None
        assert call(node, "KEYSPACE", "ALTER", "bulk", "REPLICATION", replication) == "OK"
        wait_for(lambda: is_seen() or not call(node, "KEYSPACE", "MOVES"), "the change to end", 120)
        if is_seen():
            wait_for(lambda: not call(node, "KEYSPACE", "MOVES"), "the change to end", 120)
            return


def collect_metrics(nodes) -> dict[str, Metric]:
    """Turns on each feature that has metrics of its own, since only a series shows its labels."""
    metrics: dict[str, Metric] = {}
    first, _, distant = nodes

    def lacking() -> set[str]:
        for node in nodes:
            if node.running:
                add_metrics(metrics, https(node, "/metrics"))
        return {name for name, metric in metrics.items() if metric.labels is None}

    for keyspace in [
        "item REPLICAS 1 HOME us READERS eu FEED 1mb STORAGE disk",
        "order REPLICAS 1 HOME eu MAXMEMORY 1gb",
    ]:
        create = ["KEYSPACE", "CREATE", *keyspace.split()]
        wait_for(lambda create=create: call(first, *create) == "OK", f"the regions of {keyspace}")
    cursor = call(first, "FEED", "READ", "item", "$")[0]
    assert call(first, "FEED", "SAVE", "item", "search", cursor) == "OK"
    wait_for(lambda: "keypact_reader_staleness_seconds" not in lacking(), "a reader")
    change_until(first, lambda: "keypact_change_remaining_seconds" not in lacking())

    # This change stays in progress, because the only replica that it could copy from is down.
    distant.kill()
    alter = "KEYSPACE ALTER order PARTITIONS 2 HOME us".split()
    wait_for(lambda: call(first, *alter) == "OK" or not lacking(), "a change")
    try:
        wait_for(lambda: not lacking(), "a series of every metric")
    except AssertionError as error:
        error.add_note(f"turn on the feature behind {sorted(lacking())} in collect_metrics")
        raise
    return metrics


def test_the_metrics_page_has_every_metric(make_cluster) -> None:
    nodes = make_cluster(start=False, init=["--tls"]).nodes
    for node, region in zip(nodes, ["us", "us", "eu"], strict=True):
        node.configure(region=region)
    metrics = collect_metrics(start(nodes))

    source = (ROOT / "crates/front/src/figures/table.rs").read_text()
    named = {f"keypact_{name}" for name in re.findall(r'\b(?:counter|gauge|histogram)\(\s*"(\w+)"', source)}
    assert named == set(metrics)
    assert set(METRIC_SECTIONS) <= named

    text = ""
    for name, metric in metrics.items():
        if name in METRIC_SECTIONS:
            text += f"\n## {METRIC_SECTIONS[name]}\n\n| Metric | Type | Labels | Meaning |\n|---|---|---|---|\n"
        text += metric.row(name)
    check_generated("metrics.md", f"{text}\n")


def test_the_metrics_of_5076ae5_keep_their_names_types_and_labels() -> None:
    def rows(page: str) -> set[str]:
        return set(re.findall(r"^\| `keypact_[^|]+\|[^|]+\|[^|]+\|", page, re.MULTILINE))

    path = "docs/reference/metrics.md"
    released = subprocess.run(["git", "show", f"5076ae5:{path}"], cwd=ROOT, capture_output=True, text=True, check=True)
    assert len(rows(released.stdout)) > 100
    assert rows(released.stdout) <= rows((ROOT / path).read_text())


def test_the_errors_page_has_every_code() -> None:
    source = source_of("data", "search", "node", "front", "console", "server")
    constants = dict(re.findall(r'const (\w+): &str = "([A-Z]+)";', source))
    codes = {literal or constants[constant] for literal, constant in ERROR_CODE.findall(source)}
    listed = re.findall(r"^\| `([A-Z]+)` \|", (REFERENCE / "errors.md").read_text(), re.MULTILINE)
    assert INTERNAL_CODES <= codes
    assert sorted(listed) == sorted(codes - INTERNAL_CODES)


def test_the_settings_page_has_every_parameter_of_config(node) -> None:
    section = (REFERENCE / "settings.md").read_text().split("\n## `CONFIG SET`\n")[1].split("\n## ")[0]
    listed = re.findall(r"`([^`]+)`", section)
    names = [word.decode() for word in node("CONFIG", "GET", "*")[::2]]
    assert "maxmemory" in names
    assert [name for name in names if not any(fnmatch(name, pattern) for pattern in listed)] == []
