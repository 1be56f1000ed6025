"""`benches/figures.py` writes all of the manual's figures from one binary, and refuses to mix runs."""

import importlib
import json
import re
import subprocess
import sys

import pytest
from harness import BINARY, ROOT

SCRIPT = ROOT / "benches/figures.py"


@pytest.fixture
def figures(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "benches")
    return importlib.import_module("figures")


def tables_on_the_pages(figures):
    text = "".join(page.read_text() for page in figures.PAGES)
    return [
        (name, [[cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines()])
        for _, name, table in figures.MARKED_TABLE.findall(text)
    ]


def test_each_table_stands_once_and_the_benchmarks_page_has_no_other(figures):
    tables = tables_on_the_pages(figures)
    assert sorted(name for name, _ in tables) == sorted(figures.TABLES)
    assert all(len(rows) > 2 for _, rows in tables)
    assert not re.search(r"^\|", figures.MARKED_TABLE.sub("", figures.PAGES[0].read_text()), re.MULTILINE)
    assert {run for table in figures.TABLES.values() for run in table.runs} == set(figures.RUNS)


def test_the_readme_repeats_the_figures_of_the_benchmarks_page(figures):
    tables = dict(tables_on_the_pages(figures))
    page = {work: (rate, ratio.split()[0]) for work, rate, _, ratio, *_ in tables["valkey"][2:]}
    _, equal = page.pop("`SET` at equal guarantees")
    page["`SET`"] = (page["`SET`"][0], f"{page['`SET`'][1]}; at equal guarantees {equal}")
    assert {work.replace(", pipeline ", " ×"): (rate, ratio) for work, rate, ratio in tables["headlines"][2:]} == page


def test_only_marked_tables_are_replaced(figures):
    page = "<!-- figures: a -->\n\n{}\nText.\n\n| other |\n"
    written = figures.with_tables(page.format("| old |\n|---|\n| 1 |\n"), {"a": [["x", "y"], ["2", r"\1"]]})
    assert written == page.format("| x | y |\n|---|---|\n| 2 | \\1 |\n")
    with pytest.raises(figures.Failure, match="unknown table a"):
        figures.with_tables(written, {})


def test_figures_keep_three_significant_digits(figures):
    figure = importlib.import_module("figure_tables").figure
    values = [0, 0.04567, 9.996, 25.862, 999.7, 131_857]
    assert [figure(value) for value in values] == ["0", "0.0457", "10.0", "25.9", "1,000", "132,000"]


@pytest.fixture
def measure(figures, monkeypatch, tmp_path):
    """Measures with two benchmarks, which print the number in a file of their name, and fail without that file."""
    runs = importlib.import_module("figure_runs")
    for name in "ab":
        monkeypatch.setitem(figures.RUNS, name, runs.Run(f"cat {tmp_path / name}", ""))
    monkeypatch.setattr(figures.machine, "describe", lambda binary: {})
    monkeypatch.setattr(figures.machine, "wait_until_quiet", lambda: None)

    def measure(*options, build="one", **numbers):
        (tmp_path / "keypact").write_text(build)
        for name in "ab":
            (tmp_path / name).unlink(missing_ok=True)
            if name in numbers:
                (tmp_path / name).write_text(f"starting\n{json.dumps({'n': numbers[name]})}\n")
        monkeypatch.setattr(sys, "argv", ["figures.py", str(tmp_path / "keypact"), "--out", str(tmp_path), *options])
        results = figures.measure(figures.arguments(), ["a", "b"])
        return [results.records[name][0]["n"] for name in "ab"]

    return measure


def test_a_resumed_run_repeats_only_what_failed(figures, measure):
    assert measure(a=1, b=1) == [1, 1]
    with pytest.raises(figures.Failure, match="no results from a; --resume"):
        measure(b=2)
    assert measure("--resume", a=3, b=3) == [3, 2]


def test_a_resumed_run_takes_nothing_from_another_build_or_a_busy_machine(measure):
    assert measure("--allow-busy", a=1, b=1) == [1, 1]
    assert measure("--resume", a=2, b=2) == [2, 2]
    assert measure("--resume", build="two", a=3, b=3) == [3, 3]


def test_a_repeated_benchmark_keeps_the_results_of_each_run(figures, tmp_path):
    runs = importlib.import_module("figure_runs")
    (tmp_path / "results").write_text('{"n": 1}')
    once, thrice = (runs.Run(f"cat {tmp_path / 'results'}", "", repeats) for repeats in (1, 3))
    assert thrice.measure(BINARY, tmp_path / "log") == [{"n": 1}] * 3
    assert thrice.label() != once.label()


def test_a_busy_machine_is_refused(figures, monkeypatch):
    seconds = iter([0, 1.5])
    monkeypatch.setattr(figures.machine, "busy_seconds", lambda: next(seconds))
    monkeypatch.setattr(figures.machine, "QUIET_WITHIN_SECONDS", 1)
    monkeypatch.setattr(figures.machine.os, "sync", lambda: None)
    with pytest.raises(figures.Failure, match="keep 1.5 CPUs busy"):
        figures.machine.wait_until_quiet()


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ([], "name the file of a keypact binary"),
        ([BINARY, "--write", "--only", "valkey"], "--write needs all tables"),
        ([BINARY, "--write", "--allow-busy"], "--write needs all tables"),
        ([BINARY, "--only", "valkey"], "valkey-server: micromamba install"),
    ],
)
def test_bad_arguments_and_missing_programs_are_reported_before_any_measurement(arguments, error, tmp_path):
    command = [sys.executable, SCRIPT, *arguments, "--out", tmp_path]
    done = subprocess.run(command, env={"PATH": str(tmp_path)}, capture_output=True, text=True, timeout=60)
    assert done.returncode != 0 and error in done.stderr and "Traceback" not in done.stderr, done.stderr
    assert not list(tmp_path.rglob("*.json"))


@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_table_is_measured_on_real_servers(network, tmp_path):
    """The network namespace lets the benchmark use its own ports."""
    command = [sys.executable, SCRIPT, BINARY, "--only", "memory", "--allow-busy", "--out", tmp_path]
    assert re.search(
        r"^\| 64-byte strings \| \d+ \| \d+ \|$", subprocess.check_output(command, text=True), re.MULTILINE
    )
