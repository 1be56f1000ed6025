"""Fills in the facts that a page of the reference takes from the code.

A marker is an HTML comment, and the text before it is generated. `docs/internals/documentation.md` lists the markers.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TypeVar

Value = TypeVar("Value")

SIZES = {"GiB": 1 << 30, "MiB": 1 << 20, "KiB": 1 << 10}
NANOSECONDS = {"µs": 10**3, "ms": 10**6, "s": 10**9, "minutes": 60 * 10**9, "h": 3_600 * 10**9, "days": 86_400 * 10**9}
UNITS = SIZES | NANOSECONDS | {"MB": 10**6, "million": 10**6}

FIGURE = r"(?<![\w.,])\d(?:[\d,.]*\d)?"
MARKED_FIGURE = re.compile(rf"(?P<figure>{FIGURE})(?P<unit>%| [\w/]+|)<!--(?P<formula>.*?)-->")
MARKED_CELL = re.compile(r"(?<=\| )[^|]*<!--(help|default)-->")
# A path of modules, and then a constant's name or a quotation of the code.
REFERENCE = re.compile(r'((?:\w+::)+)(?:(\w+)|"(.*?)")')
# A number in the code, such as `4_096` or `64 << 20`.
LITERAL = r"(?<!\w)\d[\d_]*(?:\s*(?:<<|\*)\s*\d[\d_]*)*"
# A help text has no markup, so these get theirs here: flags, addresses and the names of settings.
CODE_IN_HELP = re.compile(r"(?<![\w`])(--[a-z-]+|\w+://\S*[^\s.]|[a-z]+(?:_[a-z]+)+)")


def calculate(arithmetic: str) -> float:
    assert re.fullmatch(r"[\d\s_.+\-*/<()]+", arithmetic), f"`{arithmetic}` is not arithmetic"
    return float(eval(arithmetic))


def only_value(values: set[Value], name: str) -> Value:
    assert values, f"the code has no `{name}`"
    assert len(values) == 1, f"`{name}` has several values: {values}"
    return next(iter(values))


@dataclass
class Facts:
    """What the code says."""

    # The text of each source file, by its path below `crates`.
    sources: Mapping[str, str]
    # The help of each setting.
    helps: Mapping[str, str]
    # The defaults of the numeric settings, and of the parameters of `CONFIG`.
    defaults: Mapping[str, str]

    def files_of(self, modules: list[str]) -> list[str]:
        """The files of the crate `modules[0]` that have all further modules in their paths."""
        paths = [path for path in self.sources if path.startswith(f"{modules[0]}/")]
        return [path for path in paths if set(modules) <= set(re.split(r"[/.]", path))]

    def values(self, pattern: str, paths: list[str]) -> set[int]:
        """The values of the Rust expressions that `pattern` captures in these files."""
        return {self.evaluate(found, path) for path in paths for found in re.findall(pattern, self.sources[path])}

    def evaluate(self, expression: str, path: str) -> int:
        """An expression of the file `path`. A constant that this file does not define must have one value in all crates."""

        def constant(name: re.Match[str]) -> str:
            pattern = definition(name[0])
            values = self.values(pattern, [path]) or self.values(pattern, list(self.sources))
            return str(only_value(values, name[0]))

        expression = re.sub(r" as \w+|\w+::", "", expression).replace("/", "//")
        return int(calculate(re.sub(r"\b[A-Z]\w*", constant, expression)))

    def look_up(self, reference: re.Match[str]) -> str:
        path, name, quotation = reference.groups()
        modules = path.removesuffix("::").split("::")
        if modules == ["default"]:
            return self.default([name])
        pattern = definition(name) if name else quoted(quotation)
        return str(only_value(self.values(pattern, self.files_of(modules)), reference[0]))

    def default(self, names: list[str]) -> str:
        return only_value({self.defaults[name] for name in names if name in self.defaults}, f"default of {names}")

    def figure(self, marked: re.Match[str]) -> str:
        """The figure before a marker, in the unit that the page has chosen."""
        unit, formula = marked["unit"], marked["formula"]
        if formula in ("unchecked", "help", "default"):
            return marked[0]
        arithmetic = REFERENCE.sub(self.look_up, formula.removeprefix("~"))
        arithmetic = arithmetic.replace("MS", str(NANOSECONDS["ms"])).replace("SECOND", str(NANOSECONDS["s"]))
        value = calculate(arithmetic) / UNITS.get(unit.strip().removesuffix("/s"), 1)
        if formula.startswith("~"):
            value = float(f"{value:.2g}")
        return f"{value:,.15g}{unit}<!--{formula}-->"

    def cell(self, marker: str, names: list[str]) -> str:
        """The beginning of a cell in the row of these settings or parameters."""
        if marker == "help":
            return CODE_IN_HELP.sub(r"`\1`", self.helps[names[0]])
        value = self.default(names)
        if not value.isdigit():
            return f"`{value}`" if value else "empty"
        for unit, size in SIZES.items():
            if "_bytes" in names[0] and int(value) >= size and int(value) % size == 0:
                return f"{int(value) // size} {unit}"
        return value

    def fill_line(self, line: str) -> str:
        line = MARKED_CELL.sub(lambda cell: f"{self.cell(cell[1], names_of(line))}<!--{cell[1]}-->", line)
        line = MARKED_FIGURE.sub(self.figure, line)
        rest = MARKED_FIGURE.sub("", MARKED_CELL.sub("", line))
        assert "<!--" not in rest[1:], f"a marker follows no figure: {line}"
        if line.startswith("|"):
            # Code, the targets of links, the numerator of a fraction and the base of a power are not figures.
            words = re.sub(r"`[^`]*`|\]\([^)]*\)|\b1/|\b2\^", "", rest)
            unmarked = [figure for figure in re.findall(FIGURE, words) if figure != "0"]
            assert not unmarked, f"{unmarked} must have a marker: {line}"
        return line

    def fill(self, page: str) -> str:
        """The page with the present facts before its markers."""
        return "".join(map(self.fill_line, page.splitlines(keepends=True)))


def definition(constant: str) -> str:
    """A pattern for the definition of a constant, which captures its value."""
    return rf"const {constant}: \w+ =\s*([^;]+);"


def quoted(code: str) -> str:
    """A pattern for the code, with any spacing. `#` is the wanted number, `$` is any other, and `'` is a double quote."""
    words = code.replace("'", '"').split()
    pattern = r"\s*".join(map(re.escape, words))
    return pattern.replace(r"\#", f"({LITERAL})").replace(r"\$", LITERAL)


def names_of(text: str) -> list[str]:
    """The names in the first column of the tables in `text`."""
    cells = re.findall(r"^\| ([^|]*)\|", text, re.MULTILINE)
    return [name for cell in cells for name in re.findall(r"`([^`]+)`", cell)]
