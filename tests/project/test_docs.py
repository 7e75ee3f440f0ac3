"""The links, anchors and source files that the docs name exist."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGES = [
    *(ROOT / name for name in ("README.md", "BENCHMARKS.md", "CONTRIBUTING.md")),
    *sorted((ROOT / "docs").glob("*.md")),
]
SOURCES = [
    f"/{path.relative_to(ROOT)}"
    for folder in ("torchtitan_rl_ft", "tests", "benchmarks", "examples")
    for path in (ROOT / folder).rglob("*.py")
]
FOLDERS = {part for source in SOURCES for part in source.split("/")[1:-1]}


def prose(page):
    return re.sub(r"^ *```.*?^ *```", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)


def anchors(page):
    """The anchors that GitHub gives to the page's headings."""
    found = set()
    for heading in re.findall(r"^#+ (.+)", prose(page), re.MULTILINE):
        name = re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
        repeats = (f"{name}-{n}" for n in range(1, len(found) + 2))
        found.add(next(a for a in (name, *repeats) if a not in found))
    return found


def broken_links(page):
    broken = []
    for link in re.findall(r"\]\(([^)\s]+)\)", prose(page)):
        if re.match(r"\w+:", link):
            continue
        path, _, anchor = link.partition("#")
        target = page.parent / path if path else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(link)
    return broken


def missing_sources(page):
    """A path may start at any of our folders. Other paths are examples of users' files."""
    paths = re.findall(r"(?<![\w/.])(?:\w+/)+\w+\.py\b", page.read_text())
    ours = [path for path in paths if path.split("/")[0] in FOLDERS]
    return [path for path in ours if not any(s.endswith(f"/{path}") for s in SOURCES)]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_links_and_source_paths_resolve(page):
    assert broken_links(page) + missing_sources(page) == []


def test_mistakes_are_found(tmp_path):
    page = tmp_path / "page.md"
    page.write_text(
        "# A `b`, c\n```sh\n# comment\n```\n"
        "[1](#a-b-c) [2](page.md#comment) [3](gone.md) [4](https://example.com)\n"
        "`trainer/loop.py`, `trainer/gone.py`, `my_job/reward.py`\n"
    )
    assert broken_links(page) == ["page.md#comment", "gone.md"]
    assert missing_sources(page) == ["trainer/gone.py"]
