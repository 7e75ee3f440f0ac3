"""The prompt source behind the `[data]` section."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import xxhash
from tokenizers import Tokenizer

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.sections.data import DataSection
from torchtitan_rl_ft.data.chat_template import ChatTemplate
from torchtitan_rl_ft.data.dataset import Dataset
from torchtitan_rl_ft.data.locate import locate
from torchtitan_rl_ft.data.records import ReadOptions
from torchtitan_rl_ft.data.shuffle import ShuffledVisits
from torchtitan_rl_ft.data.splits import SplitChoice
from torchtitan_rl_ft.plugins.protocols import PluginContext, Prompt

logger = logging.getLogger(__name__)


class DatasetSource:
    """A DataSource and HeldOutSource over a user's data. `Prompt.index` is the row's position.

    Attributes:
        rows: Number of rows, before any are held out.
        training_rows: Number of rows in one epoch.
        warnings: What the user should know about the data.
        description: Which columns are the prompt and the answer, in one line.
    """

    def __init__(self, data: DataSection, context: PluginContext, eval_prompts: int) -> None:
        """Raises ConfigError."""
        self._config = data
        try:
            self._data = self._eval = _open(data, data.path, SplitChoice(data.split))
            if eval_prompts > 0 and (data.eval_path or data.eval_split):
                split = SplitChoice(data.eval_split, evaluation=True)
                self._eval = _open(data, data.eval_path or data.path, split)
            self._chat = (
                ChatTemplate.of(context.model_path, context.tokenizer)
                if data.apply_chat_template
                else ChatTemplate.plain(context.tokenizer)
            )
        except ValueError as e:
            raise ConfigError(str(e).split("\n")) from e
        self.rows = len(self._data)
        self.description = self._data.layout.describe()
        self.warnings = list(dict.fromkeys(self._data.warnings + self._eval.warnings))
        self.warnings += self._template_warnings(context.tokenizer)
        self._train_rows, self._eval_rows = self._hold_out(max(eval_prompts, 0))
        self.training_rows = len(self._train_rows)
        self._visits = ShuffledVisits(self.training_rows, context.seed)
        self._identity = {
            "content": self._data.fingerprint,
            "columns": [self._data.layout.prompt, self._data.layout.answer],
            "training_rows": xxhash.xxh3_64_hexdigest(self._train_rows.astype("<i8").tobytes()),
        }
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
        return self._visits.state_dict() | self._identity | {"commit": self._data.commit}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Raises ValueError if the data, the choice of columns or the hold-out has changed."""
        if "content" not in state:
            raise ValueError(
                "the run was started with rl.data_source; unset data.path, or start a new run"
            )
        commit = state.get("commit")
        restore = f"end data.path with @{commit}" if commit else "restore it"
        changes = {
            "content": f"the content has changed since the run started; {restore}",
            "columns": f"the run was started with the columns {state.get('columns')}; restore "
            "data.prompt_key and data.answer_key",
            "training_rows": "the held-out rows have changed since the run started; restore "
            "data.eval_fraction, data.eval_path, data.eval_split and rl.eval_prompts",
        }
        for key, problem in changes.items():
            if state.get(key) != self._identity[key]:
                raise ValueError(f"{self._data.name}: {problem}, or start a new run")
        self._visits.load_state_dict(state)

    def _template_warnings(self, tokenizer: Tokenizer) -> Iterator[str]:
        first = self.row(0)  # a template that refuses this kind of prompt fails here
        for name in sorted(self._config.chat_template_kwargs.keys() - self._chat.variables):
            yield f"data.chat_template_kwargs: the model's chat template does not use '{name}'"
        if self._chat.variables and isinstance(first.raw, str):
            added = tokenizer.get_added_tokens_decoder().values()
            if first.raw.startswith(tuple(token.content for token in added if token.special)):
                yield (
                    f"{first.origin}: the prompt starts with a special token; if the chat template "
                    "is already applied, set data.apply_chat_template = false"
                )

    def _hold_out(self, limit: int) -> tuple[np.ndarray, np.ndarray]:
        """(training rows, evaluation rows). Evaluation takes the prompts with the smallest hashes,
        which depends on neither the seed nor the order of the file."""
        hashes, first_rows = np.unique(self._eval.prompt_hashes, return_index=True)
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
        train = np.flatnonzero(~np.isin(self._data.prompt_hashes, hashes))
        if not len(train):
            raise ConfigError(
                f"{self._data.name}: every prompt is also an evaluation prompt, so none is left "
                "to train on; change data.eval_path or data.eval_fraction"
            )
        if self._eval is not self._data and len(train) < self.rows:
            self.warnings.append(
                f"{self._data.name}: not training on {self.rows - len(train):,} of {self.rows:,} "
                f"rows, whose prompts are also in {self._eval.name}"
            )
        return train, np.sort(first_rows[:limit])

    def _try_prompt(self, dataset: Dataset, index: int, epoch: int) -> Prompt | None:
        try:
            return self._prompt(dataset, index, epoch)
        except ConfigError as e:
            logger.warning("%s; skipping the row", e)
            return None

    def _prompt(self, dataset: Dataset, index: int, epoch: int) -> Prompt:
        raw, answer, system, columns, origin = dataset[index]
        messages = [{"role": "user", "content": raw}] if isinstance(raw, str) else raw
        system = system or self._config.system_prompt
        if system and not any(m["role"] in ("system", "developer") for m in messages):
            messages = [{"role": "system", "content": system}, *messages]
        try:
            text = self._chat.render(messages, self._config.chat_template_kwargs)
        except ValueError as e:
            raise ConfigError(f"{origin}: {e}") from e
        raw = raw if isinstance(raw, str) else messages
        return Prompt(text, answer, epoch, index, columns, raw, origin)


def _open(data: DataSection, path: str, split: SplitChoice) -> Dataset:
    options = ReadOptions(
        max_row_bytes=data.max_row_bytes,
        prompt_key=data.prompt_key,
        answer_key=data.answer_key,
        encoding=data.encoding,
        skip_bad_rows=data.skip_bad_rows,
    )
    subset = data.subset if path == data.path else ""
    if split.evaluation:
        subset = data.eval_subset or subset
    return Dataset(locate(path, split, subset), options)
