"""Writes the folder of `torchtitan eval --pass-rates`: the training rows with their pass rates.

    DIR/train.jsonl    the training rows; a mixture has DIR/NAME/ for each set
    DIR/test.jsonl     the rows that the job holds out of its data, without a rate
    DIR/_held_out      names that file, so that a job on DIR evaluates on it

A split of the data on which the job evaluates is copied too, under its own name.

The rows are written and read back before any response is sampled, so that data which a file cannot
hold is refused at once. The rates are filled in afterwards, and only then does DIR appear.
"""

from __future__ import annotations

import contextlib
import os
import random
import re
import shutil
import uuid
from collections.abc import Collection, Generator, Iterable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torchtitan_rl_ft.cli.commands.evaluate import leaks
from torchtitan_rl_ft.config.derived.evaluation import RatedRows
from torchtitan_rl_ft.config.derived.model_folder import provide_model
from torchtitan_rl_ft.config.derived.set_rewards import reward_of, set_rewards, term_names
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.preflight.input_checks.opened import Inputs
from torchtitan_rl_ft.job.preflight.inputs import opened
from torchtitan_rl_ft.models.vision import is_text_model
from torchtitan_rl_ft.rollout.evaluation.accuracy import JUDGES
from torchtitan_rl_ft.task.data.dataset import Dataset
from torchtitan_rl_ft.task.data.locate import RATED_INDEX
from torchtitan_rl_ft.task.data.opening import naming_set, open_datasets
from torchtitan_rl_ft.task.data.pass_rates import COLUMN, KEY
from torchtitan_rl_ft.task.data.records import DataError
from torchtitan_rl_ft.task.data.row_files import require_same, write_rows
from torchtitan_rl_ft.task.data.splits import split_of
from torchtitan_rl_ft.task.data.values import encode

if TYPE_CHECKING:
    from torchtitan_rl_ft.task.data.training_set import TrainingSet

OPTION = "--pass-rates"

_STAND_IN = 1 / 3000
"""Takes as much room as a rate can, so that the rows are checked against their size limit."""


def require_possible(run: Resolved, split: str | None, changed: Collection[str]) -> None:
    """`changed` has the keys that replace those of a stored run. Raises ConfigError."""
    if not run.sections.data.has_rows:
        raise ConfigError(f"{OPTION} writes rows of data: set data.path or data.sets")
    name = next((t.name for t in run.sections.data.sets if not t.name.strip(".")), None)
    if name:
        raise ConfigError(f"{OPTION} needs a folder for each set: rename the set {name!r}")
    if split == "held-out":
        raise ConfigError(
            f"{OPTION} writes rows to train on, and those must not be held out: leave out --split"
        )
    keys = (k for k in changed if k.startswith("data.") or k == "rl.eval_prompts")
    keys = sorted(set(keys) - {KEY})
    if keys:
        raise ConfigError(
            f"with {run.where(keys[0])}, {OPTION} might write the run's held-out prompts: leave "
            "the key out, or score the run's export with a TOML file and --model"
        )


def require_judge(run: Resolved) -> None:
    """Refuse a sum of functions of which none is known to tell a pass. Raises ConfigError."""
    for name, reward in set_rewards(run.sections).items():
        names = term_names(reward.specs)
        if names[1:] and {*JUDGES, *run.sections.rl.judges}.isdisjoint(names):
            with naming_set(name):
                raise _unknown_pass(f"the reward is a sum of {', '.join(names)}")


def _require_unshaped(figures: dict[str, Any]) -> None:
    """Without an accuracy, a pass must be the full score of a single function. Only the scores
    show whether that holds. Raises ConfigError."""
    for name, own in figures.get("sets", {"": figures}).items():
        functions = [key for key in own if re.fullmatch("rewards/[^/]+/mean", key)]
        if own["pass_reward"] is not None and (functions[1:] or (own["reward/max"] or 0) > 1):
            with naming_set(name):
                raise _unknown_pass(f"the rewards, up to {own['reward/max']}, have no accuracy")


def _unknown_pass(reason: str) -> ConfigError:
    return ConfigError(
        f"{OPTION} cannot tell which responses pass, because {reason}: name the function that "
        "decides in --rl.judge_by, or give the lowest total that passes in --pass-reward"
    )


@contextlib.contextmanager
def draft_of(target: Path, out: Path | None) -> Generator[Draft]:
    """Nothing is left behind unless the block calls `finish`. Raises ConfigError, OSError."""
    if target.exists() and (not target.is_dir() or os.listdir(target)):
        raise ConfigError(f"{OPTION} {target} already exists: remove it, or name a new folder")
    target = target.resolve()
    if out and (out.resolve().is_relative_to(target) or target.is_relative_to(out.resolve())):
        raise ConfigError(f"{OPTION} and --out need separate folders, neither within the other")
    folder = target.with_name(f".{target.name}.{uuid.uuid4().hex[:8]}")
    folder.mkdir(parents=True)
    try:
        yield Draft(folder, target)
    finally:
        shutil.rmtree(folder, ignore_errors=True)


class Draft:
    """The files in a hidden `folder` beside their `target`."""

    def __init__(self, folder: Path, target: Path) -> None:
        self._folder, self._target = folder, target
        self._files: list[Path] = []
        self._indices: list[int] = []
        self._held_out = 0

    def write(self, job: Resolved, run: Resolved | None, most: int | None) -> RatedRows:
        """Write up to `most` training rows of each set of `job`, and return which they are.

        Rows on which the stored `run` does not train are left out. Raises ConfigError, OSError.
        """
        provide_model(job)  # which columns are images depends on the model
        allowed = leaks.training_rows(run) if run else None
        with opened(job) as inputs:
            assert inputs.dataset is not None
            sets = [each for each in inputs.dataset.sets.values() if each.weight]
            for each in sets:
                rows = each.train_rows.tolist()
                rows = [row for row in rows if allowed is None or each.indices[row] in allowed]
                if most and most < len(rows):  # not the first ones, which may be the easiest
                    rows = sorted(random.Random(0).sample(rows, most))
                try:
                    with naming_set(each.name):
                        self._write_set(inputs, each, rows)
                except DataError as e:
                    raise ConfigError(f"{OPTION}: {e}") from e
        return RatedRows(self._indices, {each.name: each.data.fingerprint for each in sets})

    def finish(self, figures: dict[str, Any], pass_reward: float | None) -> dict[str, Any]:
        """Take the rates out of the evaluation's `figures`, and move the files to their target.

        `pass_reward` is the user's. Returns the figures for the user. Raises ConfigError, OSError.
        """
        if pass_reward is None:
            _require_unshaped(figures)
        rates = dict(figures.pop("rates"))
        found, ending = [rates.get(index) for index in self._indices], encode(_STAND_IN) + b"}\n"
        remaining = iter(found)
        for file in self._files:
            filled = file.with_suffix(".filled")
            with open(file, "rb") as lines, open(filled, "wb") as out:
                for line in lines:
                    out.write(line.removesuffix(ending) + encode(next(remaining)) + b"}\n")
                out.flush()
                os.fsync(out.fileno())
            filled.replace(file)
        self._folder.replace(self._target)
        return {
            "path": str(self._target),
            "rows": len(found),
            "never": found.count(0),
            "sometimes": sum(rate not in (None, 0, 1) for rate in found),
            "always": found.count(1),
            "unrated": found.count(None),
            "held_out": self._held_out,
        }

    def _write_set(self, inputs: Inputs, own: TrainingSet, rows: list[int]) -> None:
        if own.hold_out.copies:
            raise DataError(
                f"{own.data.name} repeats a few rows, and the environment's seed chooses the task, "
                "so a row has no rate: give each task a row of its own"
            )
        folder = self._folder / own.name
        folder.mkdir(exist_ok=True)

        def write(data: Dataset, rows: list[int], split: str, added: dict[str, Any]) -> list[Path]:
            files = write_rows(data, rows, folder, split, added)
            _read_back(inputs, own, data, rows, files)
            return files

        self._files += write(own.data, rows, "train", {COLUMN: _STAND_IN})
        self._indices += (own.indices[row] for row in rows)
        tables, evaluation = [t for t in own.opened.tables if not t.path], own.opened.evaluation
        # A split whose name does not mark it as one for evaluation could be read as training rows.
        splits = {
            t.split: evaluation[t.name]
            for t in tables
            if re.fullmatch(r"\w+", t.split)
            and split_of(Path(t.split), "") in ("validation", "test")
            and not (t.subset or t.prompt_key or t.prompt_template or t.answer_key)
        }
        for split, data in splits.items():
            write(data, list(range(len(data))), split, {})
        carved, files = [t.name for t in tables if not t.split], []
        held_out = sorted({int(row) for name in carved for row in own.hold_out.chosen[name]})
        if held_out:
            if any(split_of(Path(t.split), "") == "test" for t in tables):
                raise DataError(
                    "the held-out rows and the data's test split would share a file: name that "
                    "split's own path in data.eval_sets"
                )
            files = write(evaluation[carved[0]], held_out, "test", {})
            self._held_out += len(held_out)
        (folder / RATED_INDEX).write_text("".join(f"{file.name}\n" for file in files))


def _read_back(
    inputs: Inputs, own: TrainingSet, data: Dataset, rows: list[int], files: Iterable[Path]
) -> None:
    """Read `files` as a later job would. Raises DataError unless they give the same task."""
    config = replace(
        own.opened.config, path=list(map(str, files)), split="", subset="", encoding=""
    )
    sections = inputs.resolved.sections
    rl = replace(sections.rl, reward=reward_of(sections.rl, own.opened.table).specs)
    environment = sections.environment.of_set(own.opened.table)
    text_model = is_text_model(inputs.context.model_path)
    copy = open_datasets(config, rl, False, environment, None, None, text_model)[0].train
    try:
        require_same(data, rows, copy)
    finally:
        if copy.store.path:  # no job can use this entry of the cache
            copy.store.path.unlink(missing_ok=True)
            copy.store.pack.unlink(missing_ok=True)
