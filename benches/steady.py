"""Measures rates in the steady state: each side is warmed up, and each of its rounds lasts for a least time.

A short run mostly times how its connections start, and misses the work that a server does only now and then.
"""

import argparse
import math
import statistics
import time
from collections.abc import Callable, Sequence
from typing import TypeVar

from results import Sample

T = TypeVar("T")

SECONDS = 2.0
# A run is sized for this much more than the least time, so that a somewhat faster round need not be repeated.
MARGIN = 1.2
# The rate of a very short run is unreliable, so the next run is at most this many times larger.
GROWTH_MAX = 50


def add_seconds_option(parser: argparse.ArgumentParser, default: float = SECONDS) -> None:
    text = "the least duration of a round, and of the warm-up before the first (default: %(default)s)"
    parser.add_argument("--seconds", type=float, default=default, help=text)


def alternate(sides: Sequence[Callable[[], T]], rounds: int) -> list[list[T]]:
    """The sides' results in each round. A warm-up round comes first, and each round reverses the order of the last."""
    order = list(range(len(sides)))
    results = []
    for _ in range(1 + rounds):
        order.reverse()
        measured = {side: sides[side]() for side in order}
        results.append([measured[side] for side in range(len(sides))])
    return results[1:]


def paired(first: Callable[[], T], second: Callable[[], T], rounds: int) -> list[tuple[T, T]]:
    """`alternate` for two sides."""
    return [(a, b) for a, b in alternate([first, second], rounds)]


def rates(rounds: Sequence[tuple[Sample, Sample]]) -> list[tuple[float, float]]:
    return [(first.rate, second.rate) for first, second in rounds]


def lasting(seconds: float, run: Callable[[int], Sample], requests: int) -> Callable[[], Sample]:
    """A side for a load that takes a number of requests, of which `requests` is the least.

    A run that ends too soon is not counted, and its rate sizes the next one. That mostly happens in the warm-up.
    """

    def measure() -> Sample:
        nonlocal requests
        while (sample := run(requests)).rate * seconds > requests:
            requests = math.ceil(min(MARGIN * seconds * sample.rate, GROWTH_MAX * requests))
        return sample

    return measure


def repeating(seconds: float, run: Callable[[], float]) -> Callable[[], float]:
    """A side for work of a fixed size, which returns its rate. It is repeated until the time has passed."""

    def measure() -> float:
        end = time.monotonic() + seconds
        measured = [run()]
        while time.monotonic() < end:
            measured.append(run())
        return statistics.harmonic_mean(measured)

    return measure
