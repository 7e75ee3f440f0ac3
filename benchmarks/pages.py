"""Generates BENCHMARKS.md and the README's headline figures from benchmarks/results/.

    python -m benchmarks.pages [--check]

Run it after a benchmark, on the same machine and commit: it records both in provenance.json for
each result file that has changed. sections/ has the text. --check writes nothing, and fails
if a page is out of date.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import re
import subprocess
import sys
import textwrap
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from benchmarks import ROOT
from benchmarks.sections import fault_table
from benchmarks.sections.contents import COMMANDS, HEADLINES, IN_README, SECTIONS
from benchmarks.sections.result import Result
from benchmarks.sections.text import markdown_table, number, span

T = TypeVar("T")


RESULTS = ROOT / "benchmarks" / "results"
PAGE = ROOT / "BENCHMARKS.md"
README = ROOT / "README.md"
PROVENANCE = "provenance.json"
README_BLOCK = re.compile(r"(?<=<!-- benchmarks\.pages -->\n)(?>.*?(?=<!-- end -->))", re.DOTALL)

HEAD = """# Benchmarks

All figures come from two CPU cores: nothing here ran on a GPU or on several machines. Times and
ratios depend on the processor, so do not compare the rows of different processors.
"""

USAGE = """\
## Reading the results

Jobs use real TorchTitan, torchft and SGLang, and train a tiny model unless their section names
another. The [glossary](docs/internals/architecture.md#glossary) explains the terms. Each section
ends with its command, the commit that was measured or that stored the result, and the hardware.

Intervals and ± are 95 % confidence intervals over repeated trials (Student's t). Where the trials
are the steps of one job, the interval leaves out the variation between runs.

An *aim* is a target that we set for a figure. A timed aim is *met* or *missed* if its whole
interval is on one side of the target. Otherwise it is *undecided*, as it is after a single trial.
Counts, sizes and worst cases have no interval, and are judged as observed unless their section says
otherwise. Each section lists its missed and undecided aims, with the names and targets that its
result file has.

## Running a benchmark

In a clone, with its environment activated:

```sh
python -m benchmarks                       # list the benchmarks
python -m benchmarks.heal_speed --help     # the full method and the options
python -m benchmarks.heal_speed --out benchmarks/results/heal_speed.json
python -m benchmarks.pages                 # regenerate this page from benchmarks/results/
```

Every benchmark takes `--quick` for a short run, and `--out` for its result file (a folder for the
simulator). With `--verify`, it exits with 1 if a value is on the wrong side of its aim, even an
undecided one. Run `benchmarks.pages` on the machine and commit that you measured, because it
records both for each changed result.
"""


def page(results: Path = RESULTS) -> str:
    """BENCHMARKS.md. Raises ValueError if a result file cannot be read."""
    files = _files(results)
    sections = [_section(files[name]) for name in SECTIONS if name in files]
    others = [_link(path.name, path) for name, path in files.items() if name not in SECTIONS]
    if others:
        sections.append(f"## Other results\n\n{', '.join(others)}\n")
    return "\n".join([HEAD, _overview(files), USAGE, *sections])


def readme(results: Path = RESULTS) -> str:
    """README.md with the current costs of faults and headline figures."""
    files = _files(results)
    blocks = iter((_fault_table(files), _headline_list(files)))
    return README_BLOCK.sub(lambda _: next(blocks) + "\n", README.read_text())


def _fault_table(files: dict[str, Path]) -> str:
    rows = [_filled(partial(fault_table.cells, row), files[row.result]) for row in fault_table.ROWS]
    setting = fault_table.setting(_read(files["ettr_mixed"]), _read(files["lone_group"]))
    used = " or ".join(sorted({_processor(files[row.result]) for row in fault_table.ROWS}))
    note = _wrap(f"{setting} All ran on two {used} cores.")
    return "\n".join([*markdown_table(fault_table.HEAD, rows), "", note])


def _headline_list(files: dict[str, Path]) -> str:
    items = []
    for name in IN_README:
        title, path = f"[{HEADLINES[name][0]}]({PAGE.name}#{name})", files[name]
        items.append(_wrap(f"* {title}. On {_processor(path)}, {_headline(path)}", "  "))
    return "\n".join(items)


def _overview(files: dict[str, Path]) -> str:
    """The table of the main results, and links to the sections that it leaves out."""
    rows = []
    for name, (title, _) in HEADLINES.items():
        if name in files and (text := _headline(files[name])):
            sentence = text[0].upper() + text[1:]
            rows.append((title, sentence, _processor(files[name]), f"[{name}](#{name})"))
    lines = markdown_table(("what", "result", "processor", "details"), rows)
    if more := [f"[{n}](#{n})" for n in SECTIONS if n in files and n not in HEADLINES]:
        lines += ["", _wrap(f"Further sections: {', '.join(more)}.")]
    return "\n".join(lines) + "\n"


def _headline(path: Path) -> str:
    return " ".join(_filled(HEADLINES[path.stem][1], path).split())


def _section(path: Path) -> str:
    result, origin = _read(path), _origin(path)
    blocks = [b if b.startswith("|") else _wrap(b) for b in _filled(SECTIONS[path.stem], path)]
    decided = {name: aim for name, aim in result.aims.items() if "undecided" not in aim}
    if missed := [_against_aim(name, aim) for name, aim in decided.items() if not aim["met"]]:
        blocks.append(_wrap(f"**Missed:** {'; '.join(missed)}."))
    if close := [
        _against_aim(name, aim) for name, aim in result.aims.items() if "undecided" in aim
    ]:
        blocks.append(_wrap(f"**Undecided:** {'; '.join(close)}."))
    notes = [f"`python -m benchmarks.{COMMANDS.get(path.stem, path.stem)}`"]
    if origin is None:
        notes.append("commit and hardware not recorded")
    else:
        commits = result.commits() or origin["commit"]
        notes += [f"commit {commits} ({origin['date']})", _hardware(origin)]
    if used := result.transports():
        notes.append(f"weight transport: {used}")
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


def _origin(path: Path) -> dict[str, str] | None:
    """The provenance of a result file, unless the file has changed since it was recorded."""
    origin = _provenance(path.parent).get(path.name)
    return origin if origin and origin["sha256"] == _digest(path) else None


def _hardware(origin: dict[str, str]) -> str:
    """Such as "2 Intel Xeon 2.00 GHz cores"."""
    return re.sub(r"\((R|TM)\)| Processor| @| (?=GHz)", "", origin["hardware"]).replace(
        "GHz", " GHz"
    )


def _processor(path: Path) -> str:
    origin = _origin(path)
    return re.sub(r"^\d+ | cores$", "", _hardware(origin)) if origin else "an unknown processor"


def _link(text: str, path: Path) -> str:
    return f"[{text}](benchmarks/results/{path.name})"


def _wrap(text: str, indent: str = "") -> str:
    """Fill lines. A number stays with its unit, and no line starts like a list item."""
    glued = re.sub(
        r" (?=±)|(?<=±) | (?=\d+\.(?: |$))|(?<=\d) (?=%|s\b|ms\b|[MG]B\b|GHz)",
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
