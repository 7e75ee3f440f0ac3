"""Reads the runs, and finds what can be compared."""

from __future__ import annotations

import hashlib
import json
import os
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from torchtitan_rl_ft.base.events import evaluation_file
from torchtitan_rl_ft.base.events.model import RunModel
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.config.differences import differences
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.markers import PER_START
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.reports.following import DETAIL_S, follower_of
from torchtitan_rl_ft.reports.held_out import Evaluation, evaluations_of
from torchtitan_rl_ft.reports.redaction import Redactor
from torchtitan_rl_ft.reports.report import summary_of
from torchtitan_rl_ft.reports.summary import Summary


@dataclass(frozen=True)
class Run:
    name: str
    job: Resolved
    model: RunModel
    summary: Summary


@dataclass
class HeldOut:
    """One set of prompts, and the runs that were evaluated on it. All is by the run's name."""

    sets: dict[str, str] = field(default_factory=dict)  # empty for all of a run's prompts
    evaluations: dict[str, list[Evaluation]] = field(default_factory=dict)
    series: dict[str, str | None] = field(default_factory=dict)

    @property
    def scored_alike(self) -> bool:
        """Whether the runs are known to have the same reward and settings of the evaluation."""
        digests = set(self.series.values())
        return len(self.series) == 1 or (len(digests) == 1 and None not in digests)


@dataclass(frozen=True)
class Comparison:
    runs: list[Run]
    keys: dict[str, dict[str, Any]]  # those that differ, with the value of each run that has one
    held_out: list[HeldOut]

    @classmethod
    def of(cls, folders: Sequence[RunFolder]) -> Comparison:
        """Raises ConfigError."""
        for path, count in Counter(folder.path for folder in folders).items():
            if count > 1:
                raise ConfigError(f"{path} is named twice: name each run once")
        jobs = [Resolved.read(folder.path, only_to_look=True) for folder in folders]
        runs = list(map(_read, _names(folders), jobs))
        return cls(runs, _different_keys(runs), _held_out(runs))

    def to_json(self) -> dict[str, Any]:
        return {
            "runs": {
                run.name: {"folder": str(run.job.run_folder.path), **run.summary.to_json()}
                for run in self.runs
            },
            "keys": self.keys,
            "held_out": [
                {
                    "sets": each.sets,
                    "scored_alike": each.scored_alike,
                    "evaluations": {n: list(map(asdict, e)) for n, e in each.evaluations.items()},
                }
                for each in self.held_out
            ],
        }


def _names(folders: Sequence[RunFolder]) -> list[str]:
    """The folders' own names, or as much of their paths as tells them apart."""
    names = [folder.path.name for folder in folders]
    if len(set(names)) == len(names):
        return names
    common = os.path.commonpath([folder.path.parent for folder in folders])
    return [str(folder.path.relative_to(common)) for folder in folders]


def _read(name: str, job: Resolved) -> Run:
    follower = follower_of(job, DETAIL_S)
    summary = summary_of(job, follower=follower)
    return Run(name, job, follower.model, summary)


def _different_keys(runs: Sequence[Run]) -> dict[str, dict[str, Any]]:
    schema, redact, found = load_schema(), Redactor(), {}
    of_one_start = set(schema.marked(PER_START))
    for path in (key.path for key in schema.all_keys() if key.path not in of_one_start):
        values = {run.name: run.job.get(path) for run in runs if path not in run.job.missing}
        for key, of in differences(path, values):
            found[key] = {name: _redacted(value, redact) for name, value in of.items()}
    return found


def _redacted(value: Any, redact: Redactor) -> Any:
    if isinstance(value, dict):
        return {key: _redacted(item, redact) for key, item in value.items()}
    if isinstance(value, list):
        return [_redacted(item, redact) for item in value]
    return redact(value) if isinstance(value, str) else value


def _held_out(runs: Sequence[Run]) -> list[HeldOut]:
    """A set joins those of other runs only if its prompts are known to be the same."""
    found: dict[object, HeldOut] = {}
    for run in runs:
        sets = {name: each for name, each in evaluations_of(run.model.segments).items() if each}
        if not sets:
            continue
        newest = [event for segment in run.model.segments for event in segment.evaluations][-1]
        series = _series_digest(run.job.run_folder, newest.series)
        digests = _prompt_digests(run.job, newest.step, newest.series)
        if len(newest.sets) == 1 and len(sets) == 2:  # all prompts are those of the one set
            del sets[""]
        seen: Counter[object] = Counter()  # two sets may sample the same prompts differently
        for name, evaluations in sets.items():
            prompts = digests.get(name) or (series or run.name, name)
            seen[prompts] += 1
            group = found.setdefault((prompts, seen[prompts]), HeldOut())
            group.sets[run.name], group.series[run.name] = name, series
            group.evaluations[run.name] = evaluations
    return sorted(found.values(), key=lambda group: -len(group.sets))


def _series_digest(folder: RunFolder, series: int) -> str | None:
    """Stands for the prompts, the reward's code and the settings of a series of evaluations. Equal
    digests prove that all these are equal. Other releases may have computed it differently."""
    path = folder.path / evaluation_file.SERIES_FILE
    try:
        digest = json.loads(path.read_bytes())["digests"][series]
    except (OSError, ValueError, LookupError, TypeError):
        return None
    return digest if isinstance(digest, str) and len(digest) == 64 else None


def _prompt_digests(job: Resolved, step: int, series: int) -> dict[str, str]:
    """A digest of the questions and reference answers in each set of one evaluation, in any order
    and without the model's chat template. The empty name is that of all sets together.

    A set is left out if the file is lost, or if its questions do not tell its prompts apart.
    """
    sets: dict[str, list[bytes]] = defaultdict(list)
    try:
        with open(job.run_folder.evaluation(step), "rb") as file:
            if evaluation_file.figures(file).get("series", 0) != series:
                return {}
            for each in evaluation_file.answers(file):
                if not each.get("sample"):
                    sets[each.get("set", "")].append(_digest([each["question"], each["answer"]]))
    except (OSError, ValueError, LookupError, TypeError, AttributeError):
        return {}
    known = {name: rows for name, rows in sets.items() if len(set(rows)) == len(rows)}
    if sets and len(known) == len(sets):
        known[""] = [row for rows in sets.values() for row in rows]
    # An environment makes the task out of a row.
    config, tasks = job.sections, {}
    for table in config.data.evaluation_sets:
        own = config.of_set(table.data_set).environment
        tasks[table.name] = _digest([own.agent or own.factory or own.tools, own.options])
    of_all = b"".join(sorted(set(tasks.values())))
    return {
        name: hashlib.sha256(b"".join([tasks.get(name, of_all), *sorted(rows)])).hexdigest()
        for name, rows in known.items()
    }


def _digest(value: Any) -> bytes:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).digest()
