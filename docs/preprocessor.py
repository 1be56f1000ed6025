"""An mdBook preprocessor that makes links written for the repository work in the site.

A file or directory outside `docs` becomes a page under `repository/` if a page links to it. A link to a `README.md`
leads to the `index.html` that mdBook makes of it.
"""

import json
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"
# Code comes first, so that text in it that looks like a link is skipped.
CODE_OR_LINK = re.compile(r"(`+).*?\1|\]\((?P<link>[^)\s]+)\)", re.DOTALL)
LANGUAGES = {".py": "python", ".rs": "rust", ".js": "javascript", ".toml": "toml", ".yaml": "yaml", ".sql": "sql"}

Chapter = dict[str, Any]


def address(source: Path) -> Path:
    """Where a file or directory of the repository is in the book."""
    if source.is_relative_to(DOCS):
        path = source.relative_to(DOCS)
    else:
        path = "repository" / source.relative_to(ROOT)
        if source.is_dir():
            path /= "files.md"
        elif source.suffix != ".md":
            path = path.with_name(f"{path.name}.md")
    return path.with_name("index.md") if path.name == "README.md" else path


def relink(text: str, source: Path, linked: list[Path]) -> str:
    """Points the links of `source` at their addresses in the book, and adds new targets outside it to `linked`."""

    def replace(match: re.Match[str]) -> str:
        url = urlsplit(match["link"] or "")
        if url.scheme or not url.path:
            return match[0]
        target = (source.parent / url.path).resolve()
        if not target.exists() or not target.is_relative_to(ROOT):
            print(f"WARN {source.relative_to(ROOT)} links to {url.path}, which does not exist", file=sys.stderr)
            return match[0]
        if not target.is_relative_to(DOCS) and target not in linked:
            linked.append(target)
        path = os.path.relpath(address(target), address(source).parent)
        return f"]({url._replace(path=path).geturl()})"

    return CODE_OR_LINK.sub(replace, text)


def page(source: Path, linked: list[Path]) -> str:
    """Markdown that shows a file or directory."""
    title = f"# `{source.relative_to(ROOT)}`\n\n"
    if source.is_dir():
        names = sorted(entry.name for entry in source.iterdir())
        return title + "This directory of the repository contains:\n\n" + "".join(f"- `{name}`\n" for name in names)
    text = source.read_text(encoding="utf-8")
    if source.suffix == ".md":
        return relink(text, source, linked)
    fence = "```" + max(re.findall("`+", text), key=len, default="")
    return f"{title}{fence}{LANGUAGES.get(source.suffix, 'text')}\n{text.rstrip()}\n{fence}\n"


def chapters(items: list[Any]) -> Iterator[Chapter]:
    for item in items:
        if "Chapter" in item:
            yield item["Chapter"]
            yield from chapters(item["Chapter"]["sub_items"])


def new_chapter(name: str, path: Path, content: str, sub_items: list[Any]) -> dict[str, Chapter]:
    paths = {"path": str(path), "source_path": str(path)}
    return {"Chapter": {"name": name, "content": content, "sub_items": sub_items, "parent_names": [], **paths}}


def main() -> None:
    # mdBook first asks whether a renderer is supported, which exit code 0 confirms.
    if sys.argv[1:2] == ["supports"]:
        return
    _, book = json.load(sys.stdin.buffer)
    linked: list[Path] = []
    for chapter in chapters(book["items"]):
        # A heading that only groups other chapters has no file.
        if chapter["source_path"]:
            chapter["content"] = relink(chapter["content"], DOCS / chapter["source_path"], linked)
    # The list grows during the loop, because these pages have links too.
    pages = {source: page(source, linked) for source in linked}
    files = [new_chapter(str(path.relative_to(ROOT)), address(path), pages[path], []) for path in sorted(pages)]
    introduction = "# Repository files\n\nThese are the files outside the manual that its pages link to.\n"
    book["items"].append(new_chapter("Repository files", Path("repository.md"), introduction, files))
    json.dump(book, sys.stdout)


if __name__ == "__main__":
    main()
