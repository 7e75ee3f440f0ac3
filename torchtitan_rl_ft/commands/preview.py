"""Opens a job's data and rewards as the rollout role does, for `preview`, `check` and `run`."""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import statistics
import sys
import tempfile
from collections.abc import Callable, Generator, Sequence
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.config.derived.model_folder import preview_folder
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.data.prompt_source import DatasetSource
from torchtitan_rl_ft.models.hf_config import end_token_ids
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.plugins.loading import describe_error
from torchtitan_rl_ft.plugins.protocols import (
    DataSource,
    HeldOutSource,
    PluginContext,
    Prompt,
    Response,
)
from torchtitan_rl_ft.rewards.functions import RewardFailed
from torchtitan_rl_ft.rewards.weighted import describe_prompt, open_rewards
from torchtitan_rl_ft.rollout import plugins
from torchtitan_rl_ft.rollout.settings import load_tokenizer

Warn = Callable[[str], None]

MEASURED_ROWS = 1000
"""Token lengths are measured on at most this many rows, spread evenly over the data."""


def preview(resolved: Resolved, response: str | None, warn: Warn) -> dict[str, Any]:
    """The object that `--json` prints. Raises ConfigError."""
    with _context(resolved) as context:
        first, found = _data(resolved, context, warn)
        if response is not None:
            found |= asyncio.run(_reward(resolved, context, first, response))
        return found


def check_inputs(resolved: Resolved, warn: Warn) -> str:
    """Open the data and score its first reference answer. Returns a line for the user. Raises
    ConfigError."""
    with _context(resolved, may_be_missing=True) as context:
        first, found = _data(resolved, context, warn)
        _require_usable_prompts(resolved, found)
        plugins.load_filter(resolved.sections.rl.filter, context)
        answer = (
            first.answer[0] if first.answer and isinstance(first.answer, list) else first.answer
        )
        response = "I do not know." if answer is None else str(answer)
        reward = asyncio.run(_reward(resolved, context, first, response))["reward"]
    return (
        f"data: {_rows(found)}; the response {response[:60]!r} to the first prompt gets reward "
        f"{_number(reward)}"
    )


def check_data(resolved: Resolved) -> None:
    """Refuse bad data before a run downloads weights or starts a role. The rollout role reports
    the warnings. Raises ConfigError."""
    with _context(resolved) as context:
        _require_usable_prompts(resolved, _data(resolved, context, lambda warning: None)[1])


def _require_usable_prompts(resolved: Resolved, found: dict[str, Any]) -> None:
    tokens = found["prompt_tokens"]
    if found["rows"] and tokens["min"] > tokens["limit"]:
        raise ConfigError(
            f"the prompts are too long ({tokens['min']} to {tokens['max']} tokens): raise "
            f"{resolved.where('rollout.max_prompt_tokens')}"
        )


def render(found: dict[str, Any]) -> str:
    tokens = found["prompt_tokens"]
    rows = {
        "data": _rows(found),
        "source": found["source"],
        "prompt tokens": "min {min}, median {median:g}, max {max}; limit {limit}, exceeded by "
        "{too_long} of {measured} measured".format(**tokens),
        "response limit": f"{found['max_response_tokens']} tokens",
        "first prompt": found["prompt"],
        "first answer": json.dumps(found["answer"], ensure_ascii=False),
    }
    if "reward" in found:
        terms = [
            f"{name} ({term['convention']} form): {_number(term['reward'])} x {term['weight']:g}"
            for name, term in found["rewards"].items()
        ]
        rows["response tokens"] = str(found["response_tokens"])
        rows["reward"] = "\n".join([_number(found["reward"]), *terms])
    return "\n".join(
        f"{label if i == 0 else '':<17}{_printable(line)}"
        for label, text in rows.items()
        for i, line in enumerate(text.split("\n"))
    )


@contextlib.contextmanager
def _context(resolved: Resolved, *, may_be_missing: bool = False) -> Generator[PluginContext]:
    """Plug-ins print to stderr meanwhile. With `may_be_missing`, the tiny model's tokenizer stands
    in for a model that is not on this machine."""
    with tempfile.TemporaryDirectory() as scratch, contextlib.redirect_stdout(sys.stderr):
        folder = preview_folder(resolved, Path(scratch))
        if may_be_missing and not folder.exists():
            folder = make_tiny_model(Path(scratch) / "stand-in", 0)
        yield PluginContext(resolved.sections.rl.seed, load_tokenizer(folder), folder)


def _data(resolved: Resolved, context: PluginContext, warn: Warn) -> tuple[Prompt, dict[str, Any]]:
    """The first prompt, and the facts about the data."""
    rl, rollout = resolved.sections.rl, resolved.sections.rollout
    source = plugins.open_source(resolved.sections, context, warn)
    if isinstance(source, DatasetSource):
        rows, description = source.rows, source.description
        prompts = [source.row(i) for i in range(0, rows, math.ceil(rows / MEASURED_ROWS))]
    else:
        rows, description = None, rl.data_source
        prompts = _first_batch(resolved, source)
    lengths = [len(_encode(context, prompt.text)) for prompt in prompts]
    if too_long := sum(length > rollout.max_prompt_tokens for length in lengths):
        warn(
            f"{too_long} of {len(lengths)} prompts are too long (up to {max(lengths)} tokens) and "
            f"would be dropped: raise {resolved.where('rollout.max_prompt_tokens')}"
        )
    evaluates = rl.eval_prompts and isinstance(source, HeldOutSource)
    return prompts[0], {
        "rows": rows,
        "eval_prompts": len(source.held_out(rl.eval_prompts)) if evaluates else 0,
        "source": description,
        "prompt": prompts[0].text,
        "answer": prompts[0].answer,
        "prompt_tokens": {
            "min": min(lengths),
            "median": statistics.median(lengths),
            "max": max(lengths),
            "limit": rollout.max_prompt_tokens,
            "too_long": too_long,
            "measured": len(lengths),
        },
        "max_response_tokens": rollout.max_response_tokens,
    }


def _first_batch(resolved: Resolved, source: DataSource) -> Sequence[Prompt]:
    where = resolved.where("rl.data_source")
    try:
        prompts = list(source.next(resolved.sections.rl.groups_per_step))
    except Exception as e:  # the user's code
        raise ConfigError(f"{where}: next(n) raised {describe_error(e)}") from e
    if not prompts:
        raise ConfigError(f"{where}: next(n) returned no prompts")
    return prompts


async def _reward(
    resolved: Resolved, context: PluginContext, prompt: Prompt, text: str
) -> dict[str, Any]:
    ids = [*_encode(context, text), *end_token_ids(context.model_path)[:1]]
    failures: list[str] = []
    async with contextlib.AsyncExitStack() as stack:
        rewards = await open_rewards(resolved, context, failures.append)
        stack.push_async_callback(rewards.close)
        try:
            judged = await rewards.judge(prompt, [Response(text, ids, "stop")])
        except RewardFailed as e:
            where = resolved.where("rl.reward")
            raise ConfigError(f"{where} failed on {describe_prompt(prompt)}: {e}") from e
    if failures:
        raise ConfigError(failures)
    return {
        "response_tokens": len(ids),
        "reward": None if math.isnan(judged.rewards[0]) else judged.rewards[0],
        "rewards": {
            term.name: {
                "reward": judged.scores[term.name][0].value,
                "extras": judged.scores[term.name][0].extras,
                "weight": term.weight,
                "convention": term.function.convention,
            }
            for term in rewards.terms
        },
    }


def _encode(context: PluginContext, text: str) -> list[int]:
    return context.tokenizer.encode(text, add_special_tokens=False).ids


def _rows(found: dict[str, Any]) -> str:
    rows = "a plug-in" if found["rows"] is None else f"{found['rows']:,} rows"
    return f"{rows}, {found['eval_prompts']} prompts for evaluation"


def _number(reward: float | None) -> str:
    return "none (unjudged)" if reward is None else f"{reward:g}"


def _printable(line: str) -> str:
    """Control characters in the data must not reach the terminal."""
    return "".join(c if c.isprintable() else repr(c)[1:-1] for c in line)
