"""Generates BENCHMARKS.md and the README's headline figures from benchmarks/results/.

    python -m benchmarks.pages [--check]

Run it after a benchmark, on the same machine and commit: it records both in provenance.json for
each result file that has changed. sections/ has the text. --check writes nothing, and fails
if a page is out of date.
"""

from __future__ import annotations

import argparse
import ast
import hashlib
import json
import os
import re
import subprocess
import sys
import textwrap
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, TypeVar

from benchmarks.sections.contents import HEADLINES, IN_README, SECTIONS
from benchmarks.sections.result import Result
from benchmarks.sections.text import number, span

T = TypeVar("T")

ROOT = Path(__file__).parents[1]
RESULTS = ROOT / "benchmarks" / "results"
PAGE = ROOT / "BENCHMARKS.md"
README = ROOT / "README.md"
PROVENANCE = "provenance.json"
README_BLOCK = re.compile(r"(?<=<!-- benchmarks\.pages -->\n).*?(?=<!-- end -->)", re.DOTALL)

HEAD = """# Benchmarks

Nothing here ran on a GPU or on several machines. Jobs use real TorchTitan, torchft and SGLang. They
train a tiny model unless their section names another, so ratios say more than seconds do.
"""

USAGE = """\
Every benchmark takes `--quick`, `--verify` and `--out`, and its docstring has the full method. To
record a result, pass its file as `--out` (the simulator needs none). Then run
`python -m benchmarks.pages`, which generates this page. A section ends with the commit that was
measured or that stored the result, and that commit's date.

Intervals and ± are 95 % confidence intervals over repeated trials (Student's t). A timed aim is met
or missed if its whole interval is on one side. Otherwise it is undecided, as it is after a single
trial. Counts, sizes and the worst of several trials are judged as observed. `--verify` fails if a
value is on the wrong side, even an undecided one. Steps of one job share the machine's state, so an
interval over them leaves out the variation between runs.
"""


def page(results: Path = RESULTS) -> str:
    """BENCHMARKS.md. Raises ValueError if a result file cannot be read."""
    files, provenance = _files(results), _provenance(results)
    sections = [_section(files[n], provenance.get(files[n].name)) for n in SECTIONS if n in files]
    others = [_link(path.name, path) for name, path in files.items() if name not in SECTIONS]
    if others:
        sections.append(f"## Other results\n\n{', '.join(others)}\n")
    return "\n".join([HEAD, headlines(results, "", HEADLINES), USAGE, *sections])


def readme(results: Path = RESULTS) -> str:
    """README.md with the current headline figures."""
    return README_BLOCK.sub(lambda _: headlines(results, PAGE.name, IN_README), README.read_text())


def headlines(results: Path, page_name: str, names: Iterable[str]) -> str:
    """A list whose items link to their sections in `page_name`."""
    files = _files(results)
    items = [
        f"* [{HEADLINES[name][0]}]({page_name}#{name}): {_filled(HEADLINES[name][1], files[name])}"
        for name in names
        if name in files
    ]
    return "".join(_wrap(item, "  ") + "\n" for item in items)


def _section(path: Path, origin: dict[str, str] | None) -> str:
    result = _read(path)
    blocks = [b if b.startswith("|") else _wrap(b) for b in _filled(SECTIONS[path.stem], path)]
    decided = {name: aim for name, aim in result.aims.items() if "undecided" not in aim}
    if missed := [_against_aim(name, aim) for name, aim in decided.items() if not aim["met"]]:
        blocks.append(_wrap(f"**Missed:** {'; '.join(missed)}."))
    if close := [
        _against_aim(name, aim) for name, aim in result.aims.items() if "undecided" in aim
    ]:
        blocks.append(_wrap(f"**Undecided:** {'; '.join(close)}."))
    notes = [f"`{_command(path.stem)}`"]
    if origin is None or origin["sha256"] != _digest(path):
        notes.append("commit and hardware not recorded")
    else:
        commits = result.commits() or origin["commit"]
        notes += [f"commit {commits} ({origin['date']})", origin["hardware"]]
    if used := result.transports():
        notes.append(f"weights by {used}")
    notes.append(_link("results", path))
    if (plot := path.with_suffix(".png")).exists():
        notes.append(_link("plot", plot))
    return "\n\n".join([f"## {path.stem}", *blocks, ", ".join(notes)]) + "\n"


def _filled(text: Callable[[Result], T], path: Path) -> T:
    try:
        return text(_read(path))
    except (KeyError, StopIteration) as e:
        raise ValueError(f"{path} lacks a figure that the page shows: {e!r}") from e


def _against_aim(name: str, aim: dict[str, Any]) -> str:
    bound = "≤" if (aim["value"] > aim["aim"]) != aim["met"] else "≥"
    wanted = aim.get("wanted") or f"{bound}{number(aim['aim'])}"
    spread = "no interval; " if "undecided" in aim else ""
    if "interval" in aim:
        spread = "{:.3g} to {:.3g}; ".format(*aim["interval"])
    return f"`{name}` {aim['value']:.3g} ({spread}aim {wanted})"


def _command(name: str) -> str:
    """The command in the benchmark's docstring, without its options."""
    name = name.removesuffix("_xeon")  # a second result, from another processor
    script = ROOT / "benchmarks" / f"{name}.py"
    if not script.exists():
        script = script.with_suffix("") / "__main__.py"
    if not script.exists():  # an arm of fault_cost
        script = ROOT / "benchmarks" / "fault_cost" / f"{name}.py"
    text = ast.get_docstring(ast.parse(script.read_text())) or ""
    if not (found := re.search(r"^ {4}(python (?:-m )?\S+)", text, re.MULTILINE)):
        raise ValueError(f"the docstring of {script} has no command")
    return found[1]


def _link(text: str, path: Path) -> str:
    return f"[{text}](benchmarks/results/{path.name})"


def _wrap(text: str, indent: str = "") -> str:
    """Fill lines. A number stays with its unit, and no line starts like a list item."""
    glued = re.sub(
        r" (?=±)|(?<=±) | (?=\d+\.(?: |$))|(?<=\d) (?=%|s\b|ms\b|[MG]B\b)",
        "\0",
        " ".join(text.split()),
    )
    lines = textwrap.fill(
        glued, 100, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False
    )
    return lines.replace("\0", " ")


def _files(results: Path) -> dict[str, Path]:
    found = (p for p in sorted(results.iterdir()) if p.suffix in (".json", ".txt"))
    return {path.stem: path for path in found if path.name != PROVENANCE}


def _read(path: Path) -> Result:
    """A JSON file, or the line of JSON in a text file."""
    text = path.read_text()
    if path.suffix == ".txt":
        text = next((line for line in text.splitlines() if line.startswith("{")), "")
    try:
        found = json.loads(text)
    except ValueError as e:
        raise ValueError(f"{path} is not valid JSON: {e}") from None
    if not isinstance(found, dict):
        raise ValueError(f"{path} is not a JSON object")
    return Result(found)


def _digest(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


def _provenance(results: Path) -> dict[str, dict[str, str]]:
    path = results / PROVENANCE
    return json.loads(path.read_text()) if path.exists() else {}


def record_provenance(results: Path, commit: str, hardware: str) -> None:
    """Attribute the result files that are new or changed to `commit` and `hardware`."""
    known, current = _provenance(results), {}
    for path in _files(results).values():
        new = {"sha256": _digest(path), "commit": commit, "hardware": hardware}
        old = known.get(path.name, new)
        current[path.name] = old if old["sha256"] == new["sha256"] else new
        if "date" not in (origin := current[path.name]):
            named = path.stem in SECTIONS and _read(path).commits()
            origin["date"] = _dates(named or origin["commit"])
    (results / PROVENANCE).write_text(json.dumps(current, indent=1) + "\n")


def _dates(commits: str) -> str:
    names = (commit.removesuffix("-dirty") for commit in commits.split(", "))
    return span((_git("log", "-1", "--format=%cs", name, "--") for name in names), "s")


def _git(*words: str) -> str:
    done = subprocess.run(["git", *words], cwd=ROOT, capture_output=True, text=True)
    return done.stdout.strip() or "unknown"


def _this_hardware() -> str:
    model = re.search(r"^model name\s*: (.+)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return f"{len(os.sched_getaffinity(0))} {model[1] if model else 'CPU'} cores"


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--check", action="store_true")
    args = parser.parse_args()
    if not args.check:
        record_provenance(RESULTS, _git("rev-parse", "--short", "HEAD"), _this_hardware())
    for path, text in {PAGE: page(), README: readme()}.items():
        if not args.check:
            path.write_text(text)
        elif not path.exists() or path.read_text() != text:
            print(f"{path.name} is out of date: run python -m benchmarks.pages", file=sys.stderr)
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
