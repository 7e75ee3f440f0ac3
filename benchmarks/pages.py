"""Generates BENCHMARKS.md and the README's figures from benchmarks/results/.

    python -m benchmarks.pages [--check]

sections/ has the text. Each result file records the command, commit, version and machine that
measured it, so the pages come out the same anywhere. --check writes nothing, and fails if a page is
out of date.
"""

from __future__ import annotations

import argparse
import re
import sys
import textwrap
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from benchmarks import ROOT
from benchmarks.sections import fault_table
from benchmarks.sections.contents import GPU, IN_README, QUESTIONS, Question, Section
from benchmarks.sections.result import Result
from benchmarks.sections.text import count, markdown_table, span

RESULTS = ROOT / "benchmarks" / "results"
PAGE = ROOT / "BENCHMARKS.md"
README = ROOT / "README.md"
README_BLOCK = re.compile(r"(?<=<!-- benchmarks\.pages -->\n)(?>.*?(?=<!-- end -->))", re.DOTALL)

HEAD = """\
# Benchmarks

The first chapter says what ran on a GPU. **All other figures come from two CPU cores, and nothing
here ran on several machines.** Their times and ratios depend on the processor, and a step can take
over twice as long on another one with the same name. So do not compare the times of different
results."""

READING = """\
Jobs use real TorchTitan, torchft and SGLang, and train a tiny model unless their section names
another. A job consists of *roles*. *Engines* generate samples, *serving* gives them requests and
weights, and *rollout* scores the samples and keeps them in a *journal*. Each *replica group* of
trainers holds one copy of the model. The [glossary](docs/internals/architecture.md#glossary)
explains the other terms.

A figure comes from one run, unless its section names several seeds, and another run can differ by a
tenth or more. Each section ends with the command, commit, machine and version that gave it."""

RUNNING = """\
## Running a benchmark

In a clone, with its environment activated:

```sh
python -m benchmarks                    # list the benchmarks
python -m benchmarks.detection --help   # the full method and the options
python -m benchmarks.detection --out benchmarks/results/detection.json
python -m benchmarks.pages              # regenerate this page from benchmarks/results/
```

Every benchmark takes `--quick` for a short run, and `--out` for its result file (a folder for the
simulator). It prints more figures than this page shows, and compares them with targets that we set.
With `--verify`, it exits with 1 if it misses one.

These checks have no stored result for this version:

| benchmark | checks |
| --- | --- |
| `soak` | random faults in every mode, pairs of features, and growth over 5,000 steps |
| `silent_faults` | the weakest wrong or slow part that a job finds, and its false alarms |
| `episodes` | learning to call a tool, the work that a kill repeats, and speed against TRL |
| `real_size` | the load on the head; with `--part faults`, recovery on 32 scripted nodes |
| `interfaces` | the time of each command and Python function, against a baseline |
| `sandbox_speed` | the reward `code`, against plain subprocesses |
| `semi_sync` | DiLoCo over a slow link |
| `sync_vs_async` | how much the tiny model learns from old samples |"""


def page(folder: Path = RESULTS) -> str:
    """Return BENCHMARKS.md. Raises ValueError if a result file is missing or damaged."""
    answers = [(f"[{q.title}](#{_anchor(q)})", _answer(folder, q)) for q in QUESTIONS]
    machines = _machines(folder, [question.result for question in QUESTIONS if question is not GPU])
    blocks = [HEAD, markdown_table(("question", "short answer"), answers)]
    blocks += [_wrap(f"The last four answers were measured on {machines}."), READING]
    for question in QUESTIONS:
        blocks.append(f"## {question.title}")
        for section in question.sections:
            blocks += _section(folder, section)
    return "\n\n".join([*blocks, RUNNING]) + "\n"


def readme(folder: Path = RESULTS) -> str:
    """Return README.md with the current costs of faults and headline figures."""
    costs, note = _filled(fault_table.in_readme, folder, fault_table.RESULTS)
    note += f" All ran on {_machines(folder, fault_table.RESULTS)}."
    items = [
        _wrap(f"* [{title}]({PAGE.name}#{_anchor(question)}). {_answer(folder, question)}", "  ")
        for title, question in IN_README.items()
    ]
    machines = _machines(folder, [q.result for q in IN_README.values() if q is not GPU])
    items += ["", _wrap(f"The last three ran on {machines}.")]
    blocks = iter((f"{costs}\n\n{_wrap(note)}", "\n".join(items)))
    return README_BLOCK.sub(lambda _: next(blocks) + "\n", README.read_text())


def _answer(folder: Path, question: Question) -> str:
    return " ".join(_filled(question.answer, folder, [question.result]).split())


def _anchor(question: Question) -> str:
    return question.title.lower().removesuffix("?").replace(" ", "-")


def _section(folder: Path, section: Section) -> list[str]:
    text = _filled(section.text, folder, section.results)
    sources = [_source(folder, name) for name in section.results]
    if len(sources) > 1:
        sources = [f"* {source}" for source in sources]
    blocks = [block if block.startswith("|") else _wrap(block) for block in text]
    return [f"### {section.title}", *blocks, "\n".join(sources)]


def _source(folder: Path, name: str) -> str:
    """Return the line that says how a result was measured, and warns if its jobs had problems."""
    path, runs = _path(folder, name), _filled(Result.provenances, folder, [name])
    notes = [
        _distinct((f"`{run['command']}`" for run in runs), ", "),
        f"commit {_distinct((run['commit'] for run in runs), ', ')}"
        f" ({span((run['date'] for run in runs), 's')})",
        _machines(folder, [name]),
        f"[result](benchmarks/results/{path.name})",
    ]
    if path.with_suffix(".png").exists():
        notes.append(f"[plot](benchmarks/results/{name}.png)")
    if problems := Result.read(path).aims.get("problems", {}).get("value"):
        notes.append(f"**its jobs had {count(int(problems), 'problem')}**")
    return ", ".join(notes)


def _machines(folder: Path, names: Iterable[str]) -> str:
    """Name the machines and the versions of the package that gave these results."""
    runs = [run for name in names for run in _filled(Result.provenances, folder, [name])]
    hardware = _distinct((run["hardware"] for run in runs), " or ")
    return f"{hardware}, with version {_distinct((run['version'] for run in runs), ' or ')}"


def _distinct(words: Iterable[str], separator: str) -> str:
    return separator.join(sorted(set(words)))


def _filled[T](text: Callable[..., T], folder: Path, names: Sequence[str]) -> T:
    """Call `text` with the named result files."""
    paths = [_path(folder, name) for name in names]
    try:
        return text(*map(Result.read, paths))
    except KeyError as e:
        files = " or ".join(map(str, paths))
        raise ValueError(f"{files} lacks a figure that the page shows: {e}") from e


def _path(folder: Path, name: str) -> Path:
    path = folder / f"{name}.json"
    if not path.exists():
        raise ValueError(f"{folder} has no result named {name}: run its benchmark with --out")
    return path


def _wrap(text: str, indent: str = "") -> str:
    """Fill lines. A number stays with its unit, and no line starts like a list item."""
    glued = re.sub(
        r" (?=\d+\.(?: |$))|(?<=\d) (?=%|s\b|ms\b|[MG]B\b|GHz)",
        "\0",
        " ".join(text.split()),
    )
    lines = textwrap.fill(
        glued, 100, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False
    )
    return lines.replace("\0", " ")


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--check", action="store_true")
    args = parser.parse_args()
    try:
        texts = {PAGE: page(), README: readme()}
    except ValueError as e:
        parser.error(str(e))
    for path, text in texts.items():
        if not args.check:
            path.write_text(text)
        elif not path.exists() or path.read_text() != text:
            print(f"{path.name} is out of date: run python -m benchmarks.pages", file=sys.stderr)
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
