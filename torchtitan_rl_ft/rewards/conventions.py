"""Calls a reward function the way its framework does. Parameter names tell the framework."""

from __future__ import annotations

import inspect
import re
import sys
import traceback
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from types import SimpleNamespace
from typing import Any, Self

from torchtitan_rl_ft.plugins.protocols import Prompt, Response
from torchtitan_rl_ft.rewards.scores import keeping_all

Function = Callable[..., Any]

SIGNATURES = (
    "(data_source, solution_str, ground_truth, extra_info) as in verl, (prompts, completions, "
    "**columns) as in TRL, (args, sample) as in slime, or (prompt, response)"
)


@dataclass(frozen=True)
class Call:
    """Everything that a convention may pass to a function."""

    prompt: Prompt
    prompt_ids: list[int]
    responses: list[Response]
    """A whole prompt group if the convention is batched, otherwise one response."""

    sample: int
    """Position of the first response in its group."""

    step: int
    args: dict[str, Any]
    """Settings of the job under slime's names."""

    options: dict[str, Any]


@dataclass(frozen=True)
class Convention:
    name: str
    call: Callable[[Function, Call], Any]
    """Returns the result (a list of them if `batched`), or an awaitable of it."""

    batched: bool = False


def detect(function: Function) -> Convention | None:
    names = [name.strip("_") for name in _parameters(function)]
    if "solution_str" in names:
        return VERL
    if len(names) >= 2 and names[0] in ("args", "") and names[1] == "sample":
        return SLIME
    if {"completions", "completion_ids"} & set(names):
        return TRL
    if len(names) >= 2 and names[0] in ("prompt", "p", ""):
        return NATIVE
    if {"data_source", "extra_info"} & set(names):
        return VERL
    return TRL if "prompts" in names else None


class _Text(str):
    """A string that also has the fields of a dataclass, the first of which is `text`."""

    def __new__(cls, text: str, **fields: Any) -> Self:
        return super().__new__(cls, text)


class _PromptText(_Text, Prompt):
    pass


class _ResponseText(_Text, Response):
    pass


def native_caller(function: Function) -> Function:
    """Wraps a `(prompt, response)` function that may take its arguments for text.

    The response is also a string unless it is declared as something else. A prompt may be a key in
    state that plug-ins share, so it becomes one only if the signature asks for text.
    """
    parameters = list(_parameters(function).values())
    if len(parameters) < 2:
        return function
    first, second = parameters[:2]
    response_is_text = _is_text(second, default=True)
    prompt_is_text = _is_text(first, default=_is_text(second, default=second.name == "completion"))

    def call(prompt: Prompt, response: Response, /, **options: Any) -> Any:
        return function(
            _PromptText(**vars(prompt)) if prompt_is_text else prompt,
            _ResponseText(**vars(response)) if response_is_text else response,
            **options,
        )

    return call


def _is_text(parameter: inspect.Parameter, default: bool) -> bool:
    if parameter.annotation is parameter.empty:
        return default
    return bool(re.search(r"\bstr\b", str(parameter.annotation)))


def _native(function: Function, call: Call) -> Any:
    return native_caller(function)(call.prompt, call.responses[0], **call.options)


def _verl(function: Function, call: Call) -> Any:
    columns = dict(call.prompt.columns)
    extra_info = columns.pop("extra_info", None) or {}
    if isinstance(extra_info, dict):
        extra_info = {"num_turns": None, "rollout_reward_scores": {}, **columns, **extra_info}
    arguments = {
        "data_source": columns.get("data_source", ""),
        "solution_str": call.responses[0].text,
        "ground_truth": call.prompt.answer,
        "extra_info": extra_info,
    }
    return function(**_keywords(function, arguments, on_demand=columns) | call.options)


def _trl(function: Function, call: Call) -> Any:
    """As in TRL, a text prompt gives text. A function that reads it as messages gets messages."""

    def again_with_messages(error: Exception) -> Any:
        if isinstance(call.prompt.raw, list) or not _read_text_as_messages(error):
            raise error
        prompt = replace(call.prompt, raw=[{"role": "user", "content": call.prompt.question}])
        return _call_trl(function, replace(call, prompt=prompt))

    async def awaited(results: Awaitable[Any]) -> Any:
        try:
            return await results
        except (TypeError, AttributeError, IndexError) as e:
            return await again_with_messages(e)

    try:
        results = _call_trl(function, call)
    except (TypeError, AttributeError, IndexError) as e:
        return again_with_messages(e)
    return awaited(results) if inspect.isawaitable(results) else results


def _read_text_as_messages(error: Exception) -> bool:
    """True if code that uses the keys of a message failed on a string."""
    *_, (frame, _) = traceback.walk_tb(error.__traceback__)
    uses_keys = any(key in frame.f_code.co_consts for key in ("content", "role"))
    return uses_keys and str(error).startswith(("string ind", "'str' object"))


def _call_trl(function: Function, call: Call) -> Any:
    prompt, n = call.prompt, len(call.responses)
    chat = isinstance(prompt.raw, list)
    logged: dict[str, Any] = {}
    arguments = {
        **{k: [v] * n for k, v in prompt.columns.items() if k not in ("prompt", "completion")},
        "prompts": [prompt.raw or prompt.text] * n,
        "completions": [
            [{"role": "assistant", "content": r.text}] if chat else r.text for r in call.responses
        ],
        "completion_ids": [list(r.token_ids) for r in call.responses],
        "trainer_state": SimpleNamespace(
            global_step=call.step, max_steps=call.args.get("num_rollout"), epoch=prompt.epoch
        ),
        "log_metric": lambda name, value: logged.update({name: value}),
        "log_extra": lambda column, values: None,
    }
    aliases = () if prompt.answer is None else ("answer", "ground_truth", "solution")
    answers = {name: [prompt.answer] * n for name in aliases}
    results = function(**_keywords(function, arguments, on_demand=answers) | call.options)

    def checked(values: Any) -> list[Any]:
        if not isinstance(values, Iterable) or len(values := list(values)) != n:
            raise ValueError(f"expected a list of {n} rewards, got {values!r:.80}")
        return [keeping_all(logged, {"score": value}) for value in values]

    async def awaited(values: Awaitable[Any]) -> list[Any]:
        return checked(await values)

    return awaited(results) if inspect.isawaitable(results) else checked(results)


class _Status(StrEnum):
    COMPLETED = "completed"
    TRUNCATED = "truncated"
    ABORTED = "aborted"


def _slime(function: Function, call: Call) -> Any:
    prompt, response = call.prompt, call.responses[0]
    # A function that imports slime compares the status with slime's own enum.
    slime = sys.modules.get("slime.utils.types")
    status = slime.Sample.Status if slime else _Status
    fields = {
        "prompt": prompt.text,
        "response": response.text,
        "label": prompt.answer,
        "metadata": prompt.columns.get("metadata") or {},
        "tokens": [*call.prompt_ids, *response.token_ids],
        "response_length": len(response.token_ids),
        "group_index": prompt.index,
        "index": prompt.index * call.args.get("n_samples_per_prompt", 1) + call.sample,
        "status": status.TRUNCATED if response.finish_reason == "length" else status.COMPLETED,
        "Status": status,
        "reward": None,
    }
    args = SimpleNamespace(**call.args | call.options)
    return function(args, SimpleNamespace(**prompt.columns | fields))


def _parameters(function: Function) -> Mapping[str, inspect.Parameter]:
    try:
        return inspect.signature(function).parameters
    except ValueError:  # compiled code
        return {}


def _keywords(
    function: Function, arguments: dict[str, Any], on_demand: dict[str, Any]
) -> dict[str, Any]:
    """The `arguments` that the function accepts, and those of `on_demand` that it requires."""
    parameters = _parameters(function)
    takes_all = any(p.kind is p.VAR_KEYWORD for p in parameters.values())
    required = {name for name, p in parameters.items() if p.default is p.empty}
    accepted = {k: v for k, v in arguments.items() if takes_all or k in parameters}
    return {k: v for k, v in on_demand.items() if k in required} | accepted


NATIVE = Convention("native", _native)
VERL = Convention("verl", _verl)
TRL = Convention("TRL", _trl, batched=True)
SLIME = Convention("slime", _slime)
