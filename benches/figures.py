#!/usr/bin/env python3
"""Measures all tables of docs/reference/benchmarks.md with one binary, and prints them. It needs Linux.

Each benchmark starts its own servers on loopback, with their data below TMPDIR. It waits until the machine is quiet.
"""

import argparse
import hashlib
import json
import re
import socket
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import machine
from figure_runs import ROOT, RUNS, Failure, Record
from figure_tables import TABLES, Results, Rows

PAGES = [ROOT / "docs/reference/benchmarks.md", ROOT / "README.md"]
# A page names a table in a comment, which a blank line and the table follow.
MARKED_TABLE = re.compile(r"^(<!-- figures: ([\w-]+) -->\n\n)((?:\|.*\n)*)", re.MULTILINE)
SETUP = "setup"
EXAMPLES = """examples:
  benches/figures.py target/pgo/keypact --write
  benches/figures.py target/release/keypact --only valkey --only memory
"""


def markdown(rows: Rows) -> str:
    header, *body = (f"| {' | '.join(row)} |\n" for row in rows)
    return "".join([header, "|---" * len(rows[0]) + "|\n", *body])


def with_tables(page: str, tables: Mapping[str, Rows]) -> str:
    """The page's text, in which each marked table is replaced."""

    def replace(match: re.Match[str]) -> str:
        if match[2] not in tables:
            raise Failure(f"a page has the unknown table {match[2]}")
        return match[1] + markdown(tables[match[2]])

    return MARKED_TABLE.sub(replace, page)


def results_directory(options: argparse.Namespace) -> Path:
    """Each binary and host has its own, so that `--resume` cannot mix builds, machines, or trials on a busy one."""
    with options.keypact.open("rb") as binary:
        digest = hashlib.file_digest(binary, "sha256").hexdigest()[:12]
    directory = Path(options.out, f"{digest}-{socket.gethostname()}{'-busy' * options.allow_busy}")
    directory.mkdir(parents=True, exist_ok=True)
    return directory


def saved_records(directory: Path, name: str) -> list[Record] | None:
    """The results of an earlier run, unless its command has changed since."""
    path = directory / f"{name}.json"
    saved = json.loads(path.read_text()) if path.exists() else {}
    return saved["records"] if saved.get("command") == RUNS[name].label() else None


def check_requirements(names: Sequence[str]) -> None:
    if missing := sorted({problem for name in names for problem in RUNS[name].missing()}):
        raise Failure("\n  ".join(["these are missing, unless --only selects other tables:", *missing]))


def prepare(options: argparse.Namespace) -> None:
    if not options.allow_busy:
        machine.wait_until_quiet()


def measure(options: argparse.Namespace, names: Sequence[str]) -> Results:
    """A benchmark that fails does not stop the others, so that one `--resume` can complete the set."""
    directory = results_directory(options)
    records = {name: saved for name in names if options.resume and (saved := saved_records(directory, name))}
    remaining = [name for name in names if name not in records]
    check_requirements(remaining)
    setup = directory / f"{SETUP}.json"
    if not (records and setup.exists()):
        prepare(options)
        setup.write_text(json.dumps(machine.describe(options.keypact)))
    for number, name in enumerate(remaining, 1):
        print(f"{number} of {len(remaining)}: {name} ... ", end="", file=sys.stderr, flush=True)
        began, path = time.monotonic(), directory / f"{name}.json"
        path.unlink(missing_ok=True)
        prepare(options)
        try:
            records[name] = RUNS[name].measure(options.keypact, directory / f"{name}.log")
        except Failure as failure:
            print(f"failed: {failure}", file=sys.stderr)
            continue
        path.write_text(json.dumps({"command": RUNS[name].label(), "records": records[name]}))
        print(f"{time.monotonic() - began:.0f} s", file=sys.stderr)
    if failed := [name for name in names if name not in records]:
        raise Failure(f"no results from {', '.join(failed)}; --resume repeats only those")
    return Results(json.loads(setup.read_text()), records)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, epilog=EXAMPLES, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("keypact", nargs="?", type=lambda text: Path(text).absolute(), help="the path of the binary")
    parser.add_argument("--list", action="store_true", help="print each table's name and commands, and measure nothing")
    parser.add_argument("--only", metavar="TABLE", choices=TABLES, action="append", help="may be repeated")
    parser.add_argument("--resume", action="store_true", help="keep the results that this binary already has")
    parser.add_argument("--allow-busy", action="store_true", help="do not wait for a quiet machine")
    parser.add_argument("--write", action="store_true", help="replace the tables in the manual and the README")
    parser.add_argument("--json", action="store_true", help="print the benchmarks' unrounded results instead")
    parser.add_argument(
        "--out", metavar="DIR", default=ROOT / "target/figures", help="for results and logs (default: target/figures)"
    )
    options = parser.parse_args()
    if options.write and (options.only or options.allow_busy):
        parser.error("--write needs all tables from a quiet machine, so it excludes --only and --allow-busy")
    if not options.list and not (options.keypact and options.keypact.is_file()):
        parser.error("name the file of a keypact binary, such as target/release/keypact")
    return options


def run(options: argparse.Namespace) -> None:
    chosen = {name: TABLES[name] for name in ([SETUP, *options.only] if options.only else TABLES)}
    if options.list:
        for name, table in chosen.items():
            print(name, *(f"  {RUNS[each].label()}" for each in table.runs), sep="\n")
        return
    results = measure(options, [name for name in RUNS if any(name in table.runs for table in chosen.values())])
    tables = {name: table.rows(results) for name, table in chosen.items()}
    if options.write:
        texts = {page: with_tables(page.read_text(), tables) for page in PAGES}
        for page, text in texts.items():
            page.write_text(text)
    if options.json:
        print(json.dumps({SETUP: results.setup, "runs": results.records}))
    else:
        print("\n".join(f"## {name}\n\n{markdown(rows)}" for name, rows in tables.items()), end="")


def main() -> None:
    try:
        run(arguments())
    except (Failure, OSError) as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit("\ninterrupted; --resume keeps the finished benchmarks")


if __name__ == "__main__":
    main()
