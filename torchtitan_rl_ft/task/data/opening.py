"""Opens the data of each training set, and of its evaluation sets."""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import xxhash

from torchtitan_rl_ft.base.exit_codes import like
from torchtitan_rl_ft.base.run_format import from_upgrade
from torchtitan_rl_ft.config.derived.plugin_spec import CODE
from torchtitan_rl_ft.config.derived.set_rewards import reward_of
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.sections.data import SET_KEYS, DataSection, EvalSet, TrainSet, paths_of
from torchtitan_rl_ft.config.sections.environment import EnvironmentSection
from torchtitan_rl_ft.config.sections.rl import RLSection
from torchtitan_rl_ft.task.data import snapshot
from torchtitan_rl_ft.task.data.dataset import Dataset
from torchtitan_rl_ft.task.data.layout import NO_COLUMN
from torchtitan_rl_ft.task.data.locate import locate_all, refuse
from torchtitan_rl_ft.task.data.records import (
    DataError,
    DataNotFound,
    ImageOptions,
    ImageRule,
    ReadOptions,
)
from torchtitan_rl_ft.task.data.splits import SplitChoice
from torchtitan_rl_ft.task.data.store import open_store

logger = logging.getLogger(__name__)

_SET_KEY = re.compile(rf"\bdata\.({'|'.join(SET_KEYS)})\b")


class OpenedSet(NamedTuple):
    """The data of one set of a mixture."""

    table: TrainSet
    config: DataSection
    """`[data]` with the keys of `table`."""

    train: Dataset
    tables: list[EvalSet]
    evaluation: dict[str, Dataset]
    """By the names of `tables`. A set that this job holds out has `train`."""

    whole_rows: bool
    """Whether an environment gets each row, so that no column has to be a prompt."""

    @property
    def datasets(self) -> list[Dataset]:
        return list(dict.fromkeys([self.train, *self.evaluation.values()]))


def open_datasets(
    data: DataSection,
    rl: RLSection,
    evaluates: bool,
    environment: EnvironmentSection,
    state: Any,
    inputs: Path | None,
    text_model: bool,
    *,
    new_stage: bool = False,
) -> list[OpenedSet]:
    """Open the data of each training set. Raises DataError.

    Args:
        data: The `[data]` section.
        rl: The `[rl]` section, whose rewards may need tests in each row.
        evaluates: Whether to open the evaluation sets too.
        environment: The `[environment]` section.
        state: The stored position of a resumed run, or None.
        inputs: The folder with the job's own copies of the data, or None.
        text_model: Whether the model is known to take no images.
        new_stage: Whether the data may differ from what a resumed run has trained on.
    """
    read_any = partial(
        _open,
        commits=_commits(data, state),
        inputs=inputs,
        text_model=text_model,
        among=len(data.training_sets),
        has_begun=state is not None and not new_stage,
    )
    opened = []
    for table in data.training_sets:
        config, tables = data.of_set(table), data.evaluation_sets_of(table) if evaluates else []
        specs = reward_of(rl, table).specs
        if specs == [CODE] and not config.answer_key:
            config = replace(config, answer_key=NO_COLUMN)
        whole_rows = environment.of_set(table).sets_task
        read = partial(read_any, with_tests=CODE in specs, whole_rows=whole_rows)
        with naming_set(table.name):
            train = read(config, SplitChoice(config.split))
        sets = {t.name: _open_set(config, t, train, read) for t in tables}
        opened.append(OpenedSet(table, config, train, tables, sets, whole_rows))
    return opened


def of_set(name: str, text: str) -> str:
    """Reword a message about `[data]`, so that it refers to the set `name` and its own keys."""
    return like(text, f"data set {name}: " + _SET_KEY.sub(r"its \1", text)) if name else text


@contextmanager
def naming_set(name: str) -> Generator[None]:
    """Apply `of_set` to the errors of the block. They keep their type and their cause."""
    try:
        yield
    except ConfigError as e:
        e.problems = [of_set(name, problem) for problem in e.problems]
        e.args = ("\n".join(e.problems),)
        raise
    except ValueError as e:
        if name:
            e.args = (like(e, "\n".join(of_set(name, line) for line in str(e).split("\n"))),)
        raise


def _commits(data: DataSection, state: Any) -> dict[str, str]:
    """Return the commits to which a resumed run's hub data sets are pinned.

    They are keyed by the data set's path, so a pin no longer applies once the user changes the name
    or the revision.
    """
    if not isinstance(state, dict):
        return {}
    if data.path and state.get("commit") and "commits" not in state:
        return from_upgrade("data_keys:commits")(state, paths_of(data.path)[0])
    return state.get("commits", {})


def _open(
    data: DataSection,
    split: SplitChoice,
    commits: dict[str, str],
    whole_rows: bool,
    inputs: Path | None,
    text_model: bool,
    among: int,
    with_tests: bool,
    has_begun: bool,
) -> Dataset:
    """Open one data set: the job's own copy in `inputs` if there is one, or else the user's files.

    Raises DataError.
    """
    images = ImageOptions(ImageRule(data.images), data.image_folder, text_model)
    options = ReadOptions(
        max_row_bytes=data.max_row_bytes,
        prompt_key=data.prompt_key or "",
        prompt_template=data.prompt_template,
        answer_key=data.answer_key or "",
        ignore_columns=tuple(data.ignore_columns),
        encoding=data.encoding,
        guess_text=data.guess_text,
        policy=data.policy,
        skip_bad_rows=data.skip_bad_rows,
        whole_rows=whole_rows,
        listed=len(paths_of(data.path)) > 1,
        images=images,
        with_tests=with_tests,
        has_begun=has_begun,
    )
    paths = paths_of(data.path)
    settings = ascii((paths, split, data.subset, options)) + images.folder + CODE * with_tests
    request = xxhash.xxh3_64_hexdigest(os.fsencode(settings))
    kept = snapshot.load(inputs, request, images.rule) if inputs else None
    if kept is not None:
        if not kept.pack or kept.store.pack.exists():
            return kept
        # The job has its copy of the rows, but has lost their images. Read the user's files again
        # in the same way, and check below that they have not changed.
        options = replace(options, images=ImageOptions(kept.image_rule, images.folder))
    try:
        if images.folder and not os.path.isdir(images.folder):
            raise DataNotFound(f"data.image_folder: there is no folder {images.folder}; correct it")
        pinned = commits if kept is None else kept.commits
        doubt = refuse if data.policy.checks_files else logger.info
        located = locate_all(paths, split, data.subset, pinned, doubt)
        found = Dataset(located, open_store(located.name, located.files, options, among), request)
        if kept is not None and found.fingerprint != kept.fingerprint:
            raise DataError(f"{found.name} has changed since the run read it; restore it")
    except DataError as e:
        if kept is None:
            raise
        raise DataError(f"the run no longer has its images, so it needs its data: {e}") from e
    return found


def _open_set(
    data: DataSection, table: EvalSet, train: Dataset, read: Callable[..., Dataset]
) -> Dataset:
    """Open the data of an evaluation set, or return `train` if the job holds out some of that.

    The set's own configuration keys override those of `[data]`. For a named set, errors are
    reworded to refer to the set's keys.
    """
    if not (table.path or table.split):
        if not (train.located.held_out and data.eval_fraction):
            return train
        table = replace(table, path=list(train.located.held_out))
    path = table.path or data.path
    subset = table.subset or (data.subset if path == data.path else "")
    data = replace(data, path=path, subset=subset, answer_key=table.answer_key or data.answer_key)
    if table.prompt_key or table.prompt_template:
        data = replace(data, prompt_key=table.prompt_key, prompt_template=table.prompt_template)
    try:
        return read(data, SplitChoice(table.split, evaluation=True))
    except DataError as e:
        if not table.name:
            raise
        if table.name == table.data_set and not data.eval_sets:
            raise type(e)(like(e, of_set(table.name, str(e)))) from e
        keys = r"\bdata\.(?:eval_)?(split|subset|prompt_key|prompt_template|answer_key)\b"
        raise type(e)(f"evaluation set {table.name}: " + re.sub(keys, r"its \1", str(e))) from e
