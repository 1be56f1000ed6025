"""The pages of docs/reference agree with the binary and its source. UPDATE=1 rewrites the generated ones."""

import os
import re
import subprocess
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from fnmatch import fnmatch

import pytest
from harness import BINARY, ROOT, keypact, wait_for
from markers import Facts, names_of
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
ERROR_CODE = re.compile(r'\b(?:Value::error|ErrorReply::(?:new|fixed)|uncoded)\(\s*(?:"(\w+)"|([A-Z_]+)\s*,)')
# Partitions answer these to the node's own router, script runner and controller.
INTERNAL_CODES = {"WRONGPARTITION", "STALE", "RESTART", "SCRIPTMOVED"}
# These flags of `keypact serve` are not settings.
FLAGS_ALONE = {"config", "port", "stop_with_stdin", "help"}


def check_page(name: str, expected: str) -> None:
    """Compares a page with its expected text, or rewrites it."""
    page = REFERENCE / name
    if "UPDATE" in os.environ:
        page.write_text(expected)
    else:
        written = page.read_text()
        assert written == expected, f"{name} is out of date; run `UPDATE=1 cargo xtask e2e -- -k test_reference`"


def check_generated(name: str, expected: str) -> None:
    """Compares the part of a page between its two markers, or rewrites it."""
    head, rest = (REFERENCE / name).read_text().split(START)
    _, tail = rest.split(END)
    check_page(name, f"{head}{START}{expected}{END}{tail}")


def sources() -> dict[str, str]:
    """The code of all crates without their tests, by each file's path below `crates`."""
    texts = {}
    for path in sorted([*ROOT.glob("crates/*/src/**/*.rs"), *ROOT.glob("crates/*/src/**/*.lua")]):
        name = path.relative_to(ROOT / "crates")
        if "tests" not in name.with_suffix("").parts:
            texts[name.as_posix()] = path.read_text().split("#[cfg(test)]\nmod tests {")[0]
    return texts


def source_of(*crates: str) -> str:
    """The code of the crates and of their internal crates, without their tests."""
    directories = set(crates)
    for manifest in ROOT.glob("crates/*/Cargo.toml"):
        if any(f'part-of = "keypact-{crate}"' in manifest.read_text() for crate in crates):
            directories.add(manifest.parent.name)
    return "".join(text for path, text in sources().items() if path.split("/")[0] in directories)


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


def setting_helps() -> dict[str, str]:
    """The help of each setting, which is also its comment in a new node's file."""
    _, text = next(help_texts("keypact", "serve"))
    flags = re.findall(r"^ +(?:-\w, )?--([\w-]+).*\n((?: {10}.*\n)+)", text, re.MULTILINE)
    helps = {flag.replace("-", "_"): f"{' '.join(lines.split())}." for flag, lines in flags}
    return {key: text for key, text in helps.items() if key not in FLAGS_ALONE}


@pytest.fixture
def numeric_defaults(tmp_path) -> dict[str, dict[str, str]]:
    """The defaults that a new node's file shows as comments, for each of its tables."""
    keypact("init", "--nodes", "127.0.0.1:7001", "--out", tmp_path / "new")
    text = (tmp_path / "new/node-1/keypact.toml").read_text()
    tables = re.findall(r"^\[(\w+)\]\n((?:.+\n)+)", text, re.MULTILINE)
    return {table: dict(re.findall(r"^# (\w+) = (\d+)", lines, re.MULTILINE)) for table, lines in tables}


def parameters(node) -> dict[str, str]:
    words = [word.decode() for word in node("CONFIG", "GET", "*")]
    return dict(zip(words[::2], words[1::2], strict=True))


def error_codes() -> set[str]:
    source = source_of("data", "search", "node", "front", "console", "server")
    constants = dict(re.findall(r'const (\w+): &str = "([A-Z]+)";', source))
    codes = {literal or constants[constant] for literal, constant in ERROR_CODE.findall(source)}
    assert INTERNAL_CODES <= codes
    return codes - INTERNAL_CODES


def section(page: str, heading: str) -> str:
    return (REFERENCE / page).read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]


def check_rows(text: str, names: Iterable[str]) -> None:
    """The tables in `text` have one row for each name, and no others. A row with `*` stands for several names."""
    rows = names_of(text)
    rows_of = {name: [row for row in rows if fnmatch(name, row)] for name in names}
    missing = [name for name, found in rows_of.items() if not found]
    assert not missing, f"add rows for {missing}"
    repeated = [name for name, found in rows_of.items() if len(found) > 1]
    assert not repeated, f"{repeated} have several rows"
    obsolete = [row for row in rows if [row] not in rows_of.values()]
    assert not obsolete, f"the code no longer has {obsolete}"


def test_every_setting_and_parameter_has_one_row(node, numeric_defaults) -> None:
    top_level = set(setting_helps())
    for table, defaults in numeric_defaults.items():
        check_rows(section("settings.md", f"`[{table}]`"), defaults)
        top_level -= set(defaults)
    check_rows(section("settings.md", "Top-level keys"), top_level)
    # `CONFIG GET` does not show the password.
    check_rows(section("settings.md", "`CONFIG SET`"), [*parameters(node), "requirepass"])


def test_every_error_code_has_one_row() -> None:
    check_rows((REFERENCE / "errors.md").read_text(), error_codes())


def test_the_marked_facts_are_those_of_the_code(node, numeric_defaults) -> None:
    defaults = parameters(node)
    for table in numeric_defaults.values():
        defaults |= table
    facts = Facts(sources(), setting_helps(), defaults)
    for name in ["settings.md", "limits.md", "errors.md"]:
        check_page(name, facts.fill((REFERENCE / name).read_text()))


EXAMPLE_FACTS = Facts(
    sources={
        "data/src/json/path.rs": "const BYTES_MAX: usize = 64 << 10;\nconst WAIT_NS: u64 = 5 * TICK_NS / 2;",
        "data/src/json/node.rs": "const BYTES_MAX: usize = 3 * 1_000;\nlet share = total\n    / 8;",
        "support/src/units.rs": "pub const TICK_NS: u64 = 1_000_000;",
        "data/src/sizes.rs": "const SIZES: (u8, u8) = (1 << 2, 1 << 4);",
    },
    helps={"input_bytes": "At least output_bytes, or --join fails."},
    defaults={"input_bytes": "2097152", "timeout": "0"},
)


@pytest.mark.parametrize(
    ("written", "filled"),
    [
        ("| 1 KiB<!--data::path::BYTES_MAX--> |", "| 64 KiB<!--data::path::BYTES_MAX--> |"),
        ("| 1 keys<!--data::node::BYTES_MAX + 1--> |", "| 3,001 keys<!--data::node::BYTES_MAX + 1--> |"),
        ("| 1<!--~data::path::BYTES_MAX--> |", "| 66,000<!--~data::path::BYTES_MAX--> |"),
        ("It waits 1 ms<!--data::WAIT_NS-->.", "It waits 2.5 ms<!--data::WAIT_NS-->."),
        ('| 1/2<!--data::"total / #"--> |', '| 1/8<!--data::"total / #"--> |'),
        ('| 1<!--data::"($, #)"--> |', '| 16<!--data::"($, #)"--> |'),
        ("| 1 MiB<!--default::input_bytes--> |", "| 2 MiB<!--default::input_bytes--> |"),
        ("| `timeout` | 5<!--default--> (never) |", "| `timeout` | 0<!--default--> (never) |"),
        (
            "| `input_bytes` | <!--default--> | Old.<!--help--> A note. |",
            "| `input_bytes` | 2 MiB<!--default--> | At least `output_bytes`, or `--join` fails.<!--help--> A note. |",
        ),
        ("| About 3 TB<!--unchecked--> of `v2` |", "| About 3 TB<!--unchecked--> of `v2` |"),
    ],
)
def test_markers_are_filled(written: str, filled: str) -> None:
    assert EXAMPLE_FACTS.fill(written) == filled


@pytest.mark.parametrize(
    ("written", "error"),
    [
        ("| A key | 16 MiB |", "must have a marker"),
        ("| Half<!--data::WAIT_NS--> |", "follows no figure"),
        ("| 1<!--data::GONE--> |", "the code has no"),
        ("| 1<!--support::WAIT_NS--> |", "the code has no"),
        ('| 1<!--data::"total * #"--> |', "the code has no"),
        ("| 1<!--data::BYTES_MAX--> |", "several values"),
        ("| 1<!--WAIT_NS--> |", "is not arithmetic"),
    ],
)
def test_a_figure_without_one_source_fails(written: str, error: str) -> None:
    with pytest.raises(AssertionError, match=error):
        EXAMPLE_FACTS.fill(written)


def test_missing_repeated_and_obsolete_rows_fail() -> None:
    table = "| `a`, `b-*` | `c` |\n"
    check_rows(table, ["a", "b-1", "b-2"])
    for text, names, error in [
        (table, ["a", "b-1", "c"], "add rows"),
        (table + "| `a` |\n", ["a", "b-1"], "several rows"),
        (table, ["a"], "no longer has"),
    ]:
        with pytest.raises(AssertionError, match=error):
            check_rows(text, names)
