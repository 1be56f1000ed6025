"""Medians over rounds, printed as Markdown rows or JSON objects."""

import json
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class Sample:
    """One round on one side. CPU times are per request; None means not measured."""

    rate: float
    cpu_us: float | None = None
    p99_ms: float | None = None
    main_cpu_us: float | None = None


# Keypact's sample and the peer's, for each round.
Rounds = Sequence[tuple[Sample, Sample]]


def median(figures: Iterable[float | None]) -> float | None:
    known = [figure for figure in figures if figure is not None]
    return statistics.median(known) if known else None


def main_thread_ratio(sample: Sample, baseline: Sample) -> float | None:
    return sample.main_cpu_us / baseline.main_cpu_us if sample.main_cpu_us and baseline.main_cpu_us else None


def print_row(cells: Iterable[str]) -> None:
    print(f"| {' | '.join(cells)} |", flush=True)


def print_header(as_json: bool, main_thread: bool = False) -> None:
    """The header for the rows of `report_throughput`."""
    if as_json:
        return
    details = ["CPU µs", "p99 ms"]
    if main_thread:
        details += ["Main thread µs", "Main thread, ratio to 0 threads"]
    titles = ["Work", "Keypact", "Peer", "Ratio", *(f"{title} (ours / peer)" for title in details)]
    print_row(titles)
    print_row("---" for _ in titles)


def report(work: str, pairs: Sequence[tuple[float, float]], as_json: bool, **details: Sequence[float | None]) -> None:
    """Each detail has a figure for both sides, and adds a column or the fields `keypact_NAME` and `peer_NAME`."""
    ours, theirs = (statistics.median(side) for side in zip(*pairs, strict=True))
    ratios = [a / b for a, b in pairs if b]
    if as_json:
        fields: dict[str, object] = {"work": work, "keypact": ours, "peer": theirs, "ratios": ratios}
        for name, figures in details.items():
            fields[f"keypact_{name}"], fields[f"peer_{name}"] = figures
        print(json.dumps(fields), flush=True)
    else:
        spread = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})" if ratios else "n/a"
        cells = [" / ".join("n/a" if each is None else f"{each:,.2f}" for each in pair) for pair in details.values()]
        print_row([work, f"{ours:,.0f}", f"{theirs:,.0f}", spread, *cells])


def report_values(work: str, values: Sequence[float], as_json: bool) -> None:
    """The rounds of a figure that has no peer, as their median and range."""
    if as_json:
        print(json.dumps({"work": work, "values": values}), flush=True)
    else:
        print_row([work, f"{statistics.median(values):,.2f}", f"{min(values):,.2f} to {max(values):,.2f}"])


def report_throughput(work: str, rounds: Rounds, as_json: bool, baseline: Rounds = ()) -> None:
    """`baseline` has the same rounds without I/O threads, and adds the main thread's columns."""
    sides = list(zip(*rounds, strict=True))
    details = {
        "cpu_us": [median(sample.cpu_us for sample in side) for side in sides],
        "p99_ms": [median(sample.p99_ms for sample in side) for side in sides],
    }
    if baseline:
        compared = zip(sides, zip(*baseline, strict=True), strict=True)
        details["main_cpu_us"] = [median(sample.main_cpu_us for sample in side) for side in sides]
        details["main_cpu_ratio"] = [median(map(main_thread_ratio, side, base)) for side, base in compared]
    report(work, [(ours.rate, theirs.rate) for ours, theirs in rounds], as_json, **details)
