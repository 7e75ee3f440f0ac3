"""The `rl.data_source` of runs that began on the math recipes of 0.2.0 or earlier.

Journals store positions in this source's order, so the order and the hold-out must not change.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Iterator, Sequence
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple

from torchtitan_rl_ft.job.upgrade.guessed_columns import first_answer
from torchtitan_rl_ft.task.chat.chat_template import ChatTemplate
from torchtitan_rl_ft.task.data.formats import read_records
from torchtitan_rl_ft.task.data.layout import Layout, detect_layout
from torchtitan_rl_ft.task.data.locate import locate
from torchtitan_rl_ft.task.data.records import BadRow, DataError, DataFile, ReadOptions, Record
from torchtitan_rl_ft.task.data.shuffle import ShuffledVisits
from torchtitan_rl_ft.task.data.splits import SplitChoice
from torchtitan_rl_ft.task.data.values import decode, row_json
from torchtitan_rl_ft.task.plugins.protocols import PluginContext, Prompt

logger = logging.getLogger(__name__)

INSTRUCTION = "Reason step by step, and put your final answer within \\boxed{}."
DEFAULT_HELD_OUT = 100
_OPTIONS = ReadOptions(max_row_bytes=64 << 20, guess_text=True)
_USUAL = Layout("problem", "answer")


class _Problem(NamedTuple):
    text: str
    answer: Any
    place: str
    fault: str = ""
    """Why the row is unusable. It keeps its position in the order but is never visited."""


class MathProblems:
    """DataSource over rows {"problem": text, "answer": text}, or any layout of
    docs/reference/data.md.

    Options: `path` (required); `held_out`, how many problems are kept for evaluation (100, at
    most a tenth): those with the smallest hash, so that the choice survives appended lines better
    than one by position.
    """

    def __init__(self, context: PluginContext) -> None:
        """Raises ValueError, OSError."""
        if "path" not in context.options:
            raise ValueError('name the file of problems: "...:MathProblems?path=FILE.jsonl"')
        problems = _distinct(Path(context.options["path"]))
        count = min(int(context.options.get("held_out", DEFAULT_HELD_OUT)), len(problems) // 10)
        ranked = sorted(
            problems, key=lambda p: hashlib.sha256(p.text.encode(errors="replace")).digest()
        )
        self._held_out = ranked[:count]
        kept_out = {p.text for p in self._held_out}
        self._train = [p for p in problems if p.text not in kept_out]
        self._visits = ShuffledVisits(len(self._train), context.seed)
        if all(p.fault for p in self._train):
            raise DataError(f"{self._train[0].place}: {self._train[0].fault}")
        self._chat = ChatTemplate.of(context.model_path, context.tokenizer)
        self._chat_arguments = _chat_arguments(context.options.get("enable_thinking"))

    def next(self, n: int) -> Sequence[Prompt]:
        prompts: list[Prompt] = []
        while len(prompts) < n:
            ((epoch, i),) = self._visits.next(1)
            if not self._train[i].fault:
                prompts.append(self._prompt(self._train[i], epoch, i))
        return prompts

    def held_out(self, n: int) -> Sequence[Prompt]:
        return [self._prompt(p, 0, i) for i, p in enumerate(self._held_out[:n]) if not p.fault]

    def state_dict(self) -> dict[str, Any]:
        return self._visits.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if "content" in state:  # `[data]` can have as many rows, but holds out other ones
            raise ValueError("the run was started with data.path; restore it, or start a new run")
        self._visits.load_state_dict(state)

    def _prompt(self, problem: _Problem, epoch: int, index: int) -> Prompt:
        text = self._chat.user_turn(f"{problem.text}\n{INSTRUCTION}", self._chat_arguments)
        return Prompt(text, problem.answer, epoch, index)


def _chat_arguments(enable_thinking: str | None) -> dict[str, bool]:
    if enable_thinking is None:
        return {}
    if enable_thinking.lower() not in ("true", "false"):
        raise ValueError(f"enable_thinking must be true or false, not {enable_thinking!r}")
    return {"enable_thinking": enable_thinking.lower() == "true"}


def _distinct(path: Path) -> list[_Problem]:
    """Read the problems, and keep the first usable row of each. Raises DataError if there is
    none."""
    problems: dict[str, _Problem] = {}
    for problem in _read(path):
        first = problems.setdefault(problem.text, problem)
        if problem.fault:
            logger.info("%s: %s; skipping the row", problem.place, problem.fault)
        elif first.fault:
            problems[problem.text] = problem
        elif first.answer != problem.answer:
            logger.info(
                "%s and %s: the same problem has different answers; using the first",
                first.place,
                problem.place,
            )
    if not problems:
        raise DataError(f"{path} holds no problems")
    return list(problems.values())


def _read(path: Path) -> Iterator[_Problem]:
    """Yield a problem for each row. A row with the usual columns that is unusable is marked, and
    any other bad row raises DataError."""
    layout = None
    for file, (number, row, *_) in _records(path):
        place = f"{file.name}:{number}"
        try:
            plain = decode(row_json(row, _OPTIONS))
            layout = layout or _layout(place, plain)
            prompt, answer = layout.extract(plain)
        except BadRow as e:
            if isinstance(row, BadRow) or not _is_usual(row):
                raise DataError(f"{place}: {e}") from None
            yield _Problem(str(row["problem"]), None, place, str(e))
        else:
            text = prompt if isinstance(prompt, str) else "\n\n".join(m["content"] for m in prompt)
            yield _Problem(text, _as_text(answer), place)


def _records(path: Path) -> Iterator[tuple[DataFile, Record]]:
    located = locate(str(path), SplitChoice(), doubt=logger.info)
    warnings = list(located.warnings)
    for file in located.files:
        yield from ((file, record) for record in read_records(file, _OPTIONS, warnings))
    for warning in warnings:
        logger.info("%s", warning)


def _is_usual(row: dict[str, Any]) -> bool:
    return _USUAL.prompt in row and _USUAL.answer in row


def _layout(place: str, row: dict[str, Any]) -> Layout:
    layout = _USUAL if _is_usual(row) else detect_layout(place, [row], _OPTIONS, first_answer)
    if not layout.has_answer:
        raise BadRow(f'a row needs "problem" and "answer"; this one has {", ".join(row)}')
    return layout


def _as_text(answer: Any) -> Any:
    if isinstance(answer, list):
        return [_as_text(item) for item in answer]
    return f"{Decimal(repr(answer)):f}" if isinstance(answer, float) else str(answer)
