"""The links, source files, messages and defaults that the docs name exist."""

import ast
import re
from pathlib import Path

import pytest

from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.config.schema.keys import load_schema

ROOT = Path(__file__).parents[2]
PAGES = [
    *(ROOT / name for name in ("README.md", "BENCHMARKS.md", "CONTRIBUTING.md", "CHANGELOG.md")),
    *sorted((ROOT / "docs").rglob("*.md")),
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


def link_remnants(page):
    """The anchors that an edit has left outside a link."""
    return re.findall(r"\S*\.md#\S*", re.sub(r"\]\([^)\s]+\)", "", prose(page)))


def table_rows(name):
    lines = (ROOT / "docs" / name).read_text().splitlines()
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines if line[:2] == "| "]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_links_and_source_paths_resolve(page):
    assert broken_links(page) + link_remnants(page) + missing_sources(page) == []


def test_troubleshooting_quotes_real_messages():
    texts = "\n".join(
        node.value
        for path in (ROOT / "torchtitan_rl_ft").rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    )
    symptoms = " ".join(row[0] for row in table_rows("guide/troubleshooting.md"))
    parts = [p.strip() for quote in re.findall("`(.+?)`", symptoms) for p in quote.split("...")]
    assert len(parts) > 20
    assert [part for part in parts if part not in texts] == []


def test_the_table_of_time_limits_has_every_timeout_and_its_defaults(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    jobs = resolve([]), resolve(["--data.path", "rows.jsonl"])
    listed = set()
    for _, keys, defaults, _ in table_rows("reference/timeouts.md"):
        listed.update(re.findall("`(.+?)`", keys))
        if match := re.match("`(.+?)`", keys):
            key = match[1]
            seconds = [job.get(key) / (1000 if key.endswith("_ms") else 1) for job in jobs]
            shown = ", ".join(dict.fromkeys(f"{s:,g}" if s else "off" for s in seconds))
            assert defaults.removesuffix(" †") == shown, key
    limits = {k.path for k in load_schema().all_keys() if re.search(r"timeout(_m?s\w*)?$", k.name)}
    assert limits - listed == set()


def test_mistakes_are_found(tmp_path):
    page = tmp_path / "page.md"
    page.write_text(
        "# A `b`, c\n```sh\n# comment\n```\n"
        "[1](#a-b-c) [2](page.md#comment) [3](gone.md) [4](https://example.com)\n"
        "`trainer/loop.py`, `trainer/gone.py`, `my_job/reward.py`\n"
        "on a cluster.md#faults)\n"
    )
    assert broken_links(page) == ["page.md#comment", "gone.md"]
    assert link_remnants(page) == ["cluster.md#faults)"]
    assert missing_sources(page) == ["trainer/gone.py"]
