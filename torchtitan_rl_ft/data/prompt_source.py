"""The prompt source behind the `[data]` section."""

from __future__ import annotations

import functools
import logging
import re
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import xxhash

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.sections.data import DataSection
from torchtitan_rl_ft.config.sections.environment import EnvironmentSection
from torchtitan_rl_ft.data.columns import Columns
from torchtitan_rl_ft.data.dataset import Dataset
from torchtitan_rl_ft.data.locate import locate
from torchtitan_rl_ft.data.messages import has_question
from torchtitan_rl_ft.data.overlap import relabelled_tasks, shared_questions
from torchtitan_rl_ft.data.records import ReadOptions
from torchtitan_rl_ft.data.rendering import Renderer
from torchtitan_rl_ft.data.shuffle import ShuffledVisits
from torchtitan_rl_ft.data.splits import SplitChoice
from torchtitan_rl_ft.data.unseen import unseen_warnings
from torchtitan_rl_ft.plugins.protocols import PluginContext, Prompt

logger = logging.getLogger(__name__)

MIN_TASKS = 10
"""If data repeats fewer different rows than this, the environment's seed tells its tasks apart."""


class DatasetSource:
    """A DataSource and HeldOutSource over a user's data. `Prompt.index` is the row's position.

    Attributes:
        rows: Number of rows, before any are held out.
        training_rows: Number of rows in one epoch.
        warnings: What the user should know about the data.
        resume_warnings: The same, about the state that was loaded.
        description: Which columns are the prompt and the answer, in one line.
    """

    def __init__(
        self,
        data: DataSection,
        context: PluginContext,
        eval_prompts: int,
        state: Any = None,
        environment: EnvironmentSection | None = None,
    ) -> None:
        """Hub data sets are opened at the commits in `state`, a `state_dict` that the caller will
        load. Raises ConfigError."""
        commits = _commits(data, state)
        self._config, self._environment = data, environment or EnvironmentSection()
        read = functools.partial(_open, data, commits, self._environment.sets_task)
        self.resume_warnings: list[str] = []
        try:
            self._data = self._eval = read(data.path, SplitChoice(data.split))
            if eval_prompts > 0 and (data.eval_path or data.eval_split):
                split = SplitChoice(data.eval_split, evaluation=True)
                self._eval = read(data.eval_path or data.path, split)
            self._renderer = Renderer(data, context)
        except ValueError as e:
            raise ConfigError(str(e).split("\n")) from e
        self.rows = len(self._data)
        self.description = self._data.layout.describe()
        self.warnings = list(dict.fromkeys(self._input_warnings()))
        self.row(0)  # a template that refuses this kind of prompt fails here
        self._seed = context.seed
        self._other_rows, self._eval_rows = self._hold_out(max(eval_prompts, 0))
        self._train_on(self._without_shared_questions(self._other_rows))
        self._unrenderable: set[int] = set()

    def row(self, index: int) -> Prompt:
        """The row at `index` in file order. Raises ConfigError if the chat template refuses it."""
        return self._prompt(self._data, index, 0)

    def next(self, n: int) -> Sequence[Prompt]:
        """Rows that the chat template refuses are logged and passed over."""
        prompts: list[Prompt] = []
        while len(prompts) < n and len(self._unrenderable) < self.training_rows:
            ((epoch, i),) = self._visits.next(1)
            if i in self._unrenderable:
                continue
            if prompt := self._try_prompt(self._data, int(self._train_rows[i]), epoch):
                prompts.append(prompt)
            else:
                self._unrenderable.add(i)
        return prompts

    def held_out(self, n: int) -> Sequence[Prompt]:
        return [p for i in self._eval_rows[:n] if (p := self._try_prompt(self._eval, int(i), 0))]

    def state_dict(self) -> dict[str, Any]:
        state = self._visits.state_dict() | self._identity | {"commit": self._data.commit}
        commits = {data.name: data.commit for data in (self._eval, self._data) if data.commit}
        return state | ({"commits": commits} if commits else {})

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Raises ValueError if the data, the choice of columns or the hold-out has changed."""
        if "content" not in state:
            raise ValueError(
                "the run was started with rl.data_source; unset data.path, or start a new run"
            )
        shared = len(self._other_rows) - self.training_rows
        if shared and state.get("training_rows") == _digest(self._other_rows):
            self._train_on(self._other_rows)
            self.resume_warnings.append(
                f"{self._data.name}: this run has trained with the {shared:,} rows that ask an "
                "evaluation question, and keeps them to preserve its order; its evaluation may be "
                "too optimistic, and only a new run leaves them out"
            )
        commit = state.get("commit")
        restore = f"end data.path with @{commit}" if commit else "restore it"
        changes = {
            "content": f"the content has changed since the run started; {restore}",
            "columns": f"the run was started with the columns {state.get('columns')}; restore "
            "data.prompt_key, data.prompt_template and data.answer_key",
            "training_rows": "the held-out rows have changed since the run started; restore "
            "data.eval_fraction, data.eval_path, data.eval_split and rl.eval_prompts",
        }
        for key, problem in changes.items():
            if state.get(key) != self._identity[key]:
                raise ValueError(f"{self._data.name}: {problem}, or start a new run")
        self._visits.load_state_dict(state)

    def _train_on(self, rows: np.ndarray) -> None:
        self._train_rows, self.training_rows = rows, len(rows)
        self._visits = ShuffledVisits(len(rows), self._seed)
        layout = self._data.layout
        self._identity = {
            "content": self._data.fingerprint,
            "columns": [self._config.prompt_template or layout.prompt, layout.answer],
            "training_rows": _digest(rows),
        }

    def _input_warnings(self) -> Iterator[str]:
        config = self._config
        for data in dict.fromkeys([self._data, self._eval]):
            yield from data.warnings
            if not self._environment.sets_task:
                yield from unseen_warnings(
                    data, config.ignore_columns, bool(self._environment.tools)
                )
            yield from self._renderer.warnings(data)
            if not config.answer_key and data.layout.answer in data.layout.prompt_columns:
                yield (
                    f"data.prompt_template shows the model the answer '{data.layout.answer}'; "
                    "remove it, or set data.answer_key to confirm"
                )
        sample = self._data.sample + self._eval.sample
        columns = Columns("", [example.columns for example in sample])
        optional = [field.column for field in self._data.layout.fields if field.optional]
        for key, names in (
            ("ignore_columns", config.ignore_columns),
            ("prompt_template", optional),
        ):
            for name in names:
                if not columns.find(name):
                    yield f"data.{key}: there is no column '{name}'; {columns}"
        first_messages = (self._renderer.messages(example)[0]["content"] for example in sample)
        if config.system_prompt and config.system_prompt not in first_messages:
            yield "data.system_prompt is not used: the inspected rows have their own system message"
        if re.search(r"\\n(?![a-z])", config.prompt_template):
            yield (
                r"data.prompt_template: the model gets \n as two characters; for a line break, use "
                "double quotes or a multi-line string in TOML, or $'...' in a shell"
            )

    def _hold_out(self, limit: int) -> tuple[np.ndarray, np.ndarray]:
        """(training rows, evaluation rows). Evaluation takes the prompts with the smallest hashes,
        which depends on neither the seed nor the order of the file."""
        tasks, eval_tasks = self._data.entries["prompt"], self._eval.entries["prompt"]
        if self._has_only_copies():
            tasks = np.random.RandomState(0).permutation(self.rows)  # NumPy keeps this stream
            eval_tasks = (
                tasks if self._eval is self._data else self.rows + np.arange(len(self._eval))
            )
        hashes, first_rows = np.unique(eval_tasks, return_index=True)
        if self._eval is self._data:
            fraction = self._config.eval_fraction
            share = int(round(len(hashes) * fraction, 6))
            if limit and fraction and not share:
                self.warnings.append(
                    f"{self._data.name}: too few prompts ({len(hashes)}) to hold any out, so there "
                    "is no evaluation; raise data.eval_fraction or set data.eval_path"
                )
            limit = min(limit, share)
            hashes = hashes[:limit]
        train = np.flatnonzero(~np.isin(tasks, hashes))
        if not len(train):
            raise ConfigError(
                f"{self._data.name}: every prompt is also an evaluation prompt, so none is left "
                "to train on; change data.eval_path or data.eval_fraction"
            )
        if self._eval is not self._data and len(train) < self.rows:
            which = "which" if self._environment.sets_task else "whose prompts"
            self.warnings.append(
                f"{self._data.name}: not training on {self.rows - len(train):,} of {self.rows:,} "
                f"rows, {which} are also in {self._eval.name}"
            )
        return train, np.sort(first_rows[:limit])

    def _has_only_copies(self) -> bool:
        if not self._environment.sets_task:
            return False
        different = len(np.unique(self._data.entries["prompt"]))
        return different == 1 or different < min(MIN_TASKS, self.rows / 2)

    def _without_shared_questions(self, rows: np.ndarray) -> np.ndarray:
        """`rows` without those that differ from an evaluation prompt only in other messages."""
        entries, held_out = self._data.entries, self._eval is self._data
        evaluation = entries[self._eval_rows] if held_out else self._eval.entries
        if self._environment.sets_task:
            if len(alike := rows[relabelled_tasks(entries[rows], evaluation)]):
                self.warnings.append(
                    f"{self._data.name}: training on {len(alike):,} rows that have the question "
                    "and the answer of an evaluation row; remove them unless their other columns "
                    f"change the task (see {self._data[alike[0]].origin})"
                )
            return rows
        asking = rows[np.isin(entries["question"], evaluation["question"])[rows]]
        same, similar = shared_questions(entries[asking], evaluation, held_out)
        if same.sum() == len(rows):  # none would be left
            same, similar = similar, same
        where = "held out" if held_out else f"in {self._eval.name}"
        which = f"of {self.rows:,} rows, whose last user messages are also {where}"
        if same.any() and not held_out:
            self.warnings.append(
                f"{self._data.name}: not training on {same.sum():,} {which}, with the same answers"
            )
        if similar.any():
            first = self._data[asking[similar][0]].origin
            self.warnings.append(
                f"{self._data.name}: training on {similar.sum():,} {which}; remove them unless "
                f"their other messages change the task (see {first})"
            )
        return rows[~np.isin(rows, asking[same])]

    def _try_prompt(self, dataset: Dataset, index: int, epoch: int) -> Prompt | None:
        try:
            return self._prompt(dataset, index, epoch)
        except ConfigError as e:
            logger.warning("%s; skipping the row", e)
            return None

    def _prompt(self, dataset: Dataset, index: int, epoch: int) -> Prompt:
        row = dataset[index]
        unfinished = self._environment.sets_task and not has_question(row.prompt)
        text = "" if unfinished else self._renderer.text(row)
        raw = row.prompt if isinstance(row.prompt, str) else self._renderer.messages(row)
        return Prompt(text, row.answer, epoch, index, row.columns, raw or None, row.origin)


def _digest(rows: np.ndarray) -> str:
    return xxhash.xxh3_64_hexdigest(rows.astype("<i8").tobytes())


def _commits(data: DataSection, state: Any) -> dict[str, str]:
    """By path, so that a changed name or revision applies. Release 0.1.0 stored only the commit of
    data.path."""
    if not isinstance(state, dict):
        return {}
    return state.get("commits", {} if "@" in data.path else {data.path: state.get("commit", "")})


def _open(
    data: DataSection, commits: dict[str, str], whole_rows: bool, path: str, split: SplitChoice
) -> Dataset:
    options = ReadOptions(
        max_row_bytes=data.max_row_bytes,
        prompt_key=data.prompt_key,
        prompt_template=data.prompt_template,
        answer_key=data.answer_key,
        ignore_columns=tuple(data.ignore_columns),
        encoding=data.encoding,
        skip_bad_rows=data.skip_bad_rows,
        whole_rows=whole_rows,
    )
    subset = data.subset if path == data.path else ""
    if split.evaluation:
        subset = data.eval_subset or subset
    return Dataset(locate(path, split, subset, commits.get(path, "")), options)
