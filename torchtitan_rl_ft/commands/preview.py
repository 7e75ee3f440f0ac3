"""Opens a job's data and rewards as the rollout role does, for `preview`, `check` and `run`."""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import statistics
import sys
import tempfile
from collections.abc import Generator, Sequence
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.config.derived.model_folder import preview_folder
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.plugins.loading import describe_error
from torchtitan_rl_ft.plugins.protocols import (
    DataSource,
    PluginContext,
    Prompt,
)
from torchtitan_rl_ft.rewards.functions import RewardFailed
from torchtitan_rl_ft.rewards.weighted import describe_prompt, open_rewards
from torchtitan_rl_ft.rollout import plugins
from torchtitan_rl_ft.rollout.input_checks import Inputs, Warn
from torchtitan_rl_ft.rollout.settings import load_codec


def preview(resolved: Resolved, response: str | None, warn: Warn) -> dict[str, Any]:
    """The object that `--json` prints. Raises ConfigError."""
    with _opened(resolved, warn) as inputs:
        if response is not None:
            return _facts(inputs) | asyncio.run(_reward(inputs, response, warn))
        try:
            asyncio.run(inputs.check_reward_in_worker(warn))
        except ConfigError as e:  # the data can be previewed before the reward works
            warn(f"the reward was not checked: {e}")
        return _facts(inputs)


def check_inputs(resolved: Resolved, warn: Warn) -> str:
    """Open the data and score its first reference answer. Returns a line for the user. Raises
    ConfigError."""
    with _opened(resolved, warn, may_be_missing=True) as inputs:
        found = _facts(inputs)
        _require_usable_prompts(inputs)
        plugins.load_filter(resolved.sections.rl.filter, inputs.context)
        answer = found["answer"]
        answer = answer[0] if answer and isinstance(answer, list) else answer
        response = "I do not know." if answer is None else str(answer)
        reward = asyncio.run(_reward(inputs, response, warn))["reward"]
    return (
        f"data: {_rows(found)}; the response {response[:60]!r} to the first prompt gets reward "
        f"{_number(reward)}"
    )


def check_data(resolved: Resolved, warn: Warn) -> None:
    """Refuse bad data before a run downloads weights or starts a role. This calls none of the
    user's code, which is left to the rollout role. Raises ConfigError."""
    with _opened(resolved, warn) as inputs:
        _require_usable_prompts(inputs)


def _require_usable_prompts(inputs: Inputs) -> None:
    key, lengths = "rollout.max_prompt_tokens", inputs.lengths
    if inputs.dataset is not None and min(lengths) > inputs.resolved.get(key):
        raise ConfigError(
            f"the prompts are too long ({min(lengths)} to {max(lengths)} tokens): raise "
            f"{inputs.resolved.where(key)}"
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
    if unknown := found["unknown_tokens"]:
        rows["unknown tokens"] = f"{unknown} in the first prompt; the model cannot read their text"
    if "reward" in found:
        terms = [
            f"{name} ({term['convention']} form): {_number(term['reward'])} x {term['weight']:g}"
            for name, term in found["rewards"].items()
        ]
        rows["scored text"] = found["response"]
        rows["response tokens"] = str(found["response_tokens"])
        rows["reward"] = "\n".join([_number(found["reward"]), *terms])
    return "\n".join(
        f"{label if i == 0 else '':<17}{_printable(line)}"
        for label, text in rows.items()
        for i, line in enumerate(text.split("\n"))
    )


@contextlib.contextmanager
def _opened(resolved: Resolved, warn: Warn, *, may_be_missing: bool = False) -> Generator[Inputs]:
    """Plug-ins print to stderr meanwhile. With `may_be_missing`, the tiny model's tokenizer stands
    in for a model that is not on this machine."""
    with tempfile.TemporaryDirectory() as scratch, contextlib.redirect_stdout(sys.stderr):
        folder = preview_folder(resolved, Path(scratch))
        if may_be_missing and not folder.exists():
            folder = make_tiny_model(Path(scratch) / "stand-in", 0)
        codec = load_codec(resolved, folder)
        context = PluginContext(resolved.sections.rl.seed, codec.tokenizer, folder)
        continues = resolved.sections.recovery.auto_continue_train
        source = plugins.open_source(resolved.sections, context, continues=continues)
        drawn = () if resolved.sections.data.path else _first_batch(resolved, source)
        inputs = Inputs(resolved, context, codec, source, drawn)
        for warning in inputs.warnings():
            warn(warning)
        yield inputs


def _facts(inputs: Inputs) -> dict[str, Any]:
    rl, rollout = inputs.resolved.sections.rl, inputs.resolved.sections.rollout
    data, codec, lengths = inputs.dataset, inputs.codec, inputs.lengths
    (first,) = inputs.prompts(1)
    ids, unknown = codec.encode(first.text), codec.unknown_tokens(first.text)
    return {
        "rows": None if data is None else data.rows,
        "eval_prompts": sum(n <= rollout.max_prompt_tokens for n in inputs.held_out_lengths),
        "source": rl.data_source if data is None else data.description,
        # Decoded, the toy model's prompts would be little but its unknown token.
        "prompt": first.text if unknown else codec.tokenizer.decode(ids, skip_special_tokens=False),
        "prompt_ids": ids,
        "unknown_tokens": unknown,
        "answer": first.answer,
        "prompt_tokens": {
            "min": min(lengths),
            "median": statistics.median(lengths),
            "max": max(lengths),
            "limit": rollout.max_prompt_tokens,
            "too_long": sum(length > rollout.max_prompt_tokens for length in lengths),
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


async def _reward(inputs: Inputs, text: str, warn: Warn) -> dict[str, Any]:
    """Score `text` as a response to the first prompt, then check the reference answers."""
    resolved, (prompt,), response = (
        inputs.resolved,
        inputs.prompts(1),
        inputs.codec.as_sampled(text),
    )
    failures: list[str] = []
    async with contextlib.AsyncExitStack() as stack:
        rewards = await open_rewards(resolved, inputs.context, failures.append)
        stack.push_async_callback(rewards.close)
        try:
            judged = await rewards.judge(prompt, [response])
        except RewardFailed as e:
            where = resolved.where("rl.reward")
            raise ConfigError(f"{where} failed on {describe_prompt(prompt)}: {e}") from e
        if failures:
            raise ConfigError(failures)
        await inputs.check_reward(rewards, warn)
    return {
        "response": response.text,
        "response_tokens": len(response.token_ids),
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


def _rows(found: dict[str, Any]) -> str:
    rows = "a plug-in" if found["rows"] is None else f"{found['rows']:,} rows"
    return f"{rows}, {found['eval_prompts']} prompts for evaluation"


def _number(reward: float | None) -> str:
    return "none (unjudged)" if reward is None else f"{reward:g}"


def _printable(line: str) -> str:
    """Control characters in the data must not reach the terminal."""
    return "".join(c if c.isprintable() else repr(c)[1:-1] for c in line)
