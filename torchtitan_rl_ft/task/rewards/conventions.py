"""Calls a reward function the way its framework does.

The names of its parameters tell the framework, unless its spec has the option `convention`.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import inspect
import itertools
import re
import sys
import traceback
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum
from types import SimpleNamespace
from typing import Any

from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.models.images.marks import MARK
from torchtitan_rl_ft.task.plugins.protocols import Prompt, Response
from torchtitan_rl_ft.task.rewards import swift
from torchtitan_rl_ft.task.rewards.scores import keeping_all

Function = Callable[..., Any]

SIGNATURES = (
    "(prompt, response), (data_source, solution_str, ground_truth, extra_info) as in verl, "
    "(prompts, completions, **columns) as in TRL, (args, sample) as in slime, or (reward_inputs) "
    "as in EasyR1"
)
SWIFT_OPTION = "convention=swift"

_STATED = ("native", "verl", "trl", "slime", "swift", "easyr1")
"""The values of the option `convention`."""

_ANSWER_NAMES = ("answer", "ground_truth", "solution")
_IMAGE_SIZES = ("seen_sizes", "image_grid_thw")


@dataclass(frozen=True)
class RewardCall:
    """Everything that a convention may pass to a function."""

    prompt: Prompt
    prompt_ids: list[int] | None
    """Only slime's convention is sure to get them."""

    responses: list[Response]
    """A whole prompt group if the convention is batched, otherwise one response."""

    sample: int
    """Position of the first response in its group."""

    step: int
    args: dict[str, Any]
    """Settings of the job under slime's names."""

    options: dict[str, Any]
    environments: list[Any] | None = None
    """The instance that played each response, in an environment's worker."""

    epochs_per_step: float = 0.0
    """0 if the size of the data is unknown."""

    lists: dict[bool, dict[str, Any]] = field(default_factory=dict)
    """TRL's arguments, with messages or with text. The functions of a file get the same objects."""


@dataclass(frozen=True)
class Convention:
    name: str
    call: Callable[[Function, RewardCall], Any]
    """Returns the result (a list of them if `batched`), or an awaitable of it."""

    batched: bool = False


def convention_of(function: Function, spec: str, *, got_context: bool) -> Convention:
    """Decide which framework's arguments a loaded reward takes.

    Args:
        function: The function, or the instance of a reward class.
        spec: Its entry in `rl.reward`.
        got_context: Whether the job has constructed it with a `PluginContext`. Such a class was
            written for this package, so its parameters for a prompt and a response can have any
            names but those of the answer.

    Raises:
        ConfigError: The reward is not callable, or nothing tells how to call it.
    """
    where, parsed = f"rl.reward = {spec!r}", PluginSpec.parse(spec)
    if not callable(function):
        raise ConfigError(f"{where}: its instances cannot be called")
    if is_for_swift(function, spec):
        return SWIFT
    stated = _stated(spec)
    if stated:
        if stated == "easyr1":
            return _easyr1_of(function)
        return {"native": NATIVE, "verl": VERL, "trl": TRL, "slime": SLIME}[stated]
    found, names = detect(function), list(_parameters(function))
    if not found and got_context and len(names) >= 2 and not set(names) & set(_ANSWER_NAMES):
        found = NATIVE
    if found is NATIVE and (unfilled := _unfilled(function, parsed.options)):
        raise ConfigError(
            f"{where}: a (prompt, response) function gets nothing for its parameter {unfilled!r}. "
            "Read prompt.answer or prompt.columns instead, or give it a value with an option, as "
            f"in file.py:name?{unfilled}=value"
        )
    if found:
        return found
    if parsed.is_object and _takes_all(function):  # TRL's may read everything from **kwargs
        return TRL
    named = "define it in a file, and name it as file.py:name" if parsed.is_object else "name it"
    raise ConfigError(
        f"{where}: cannot tell how to call it with the parameters ({', '.join(names)}). Rename "
        f"them to {SIGNATURES}. Or {named} with the option ?convention=NAME, where NAME is one of "
        f"{', '.join(_STATED)}"
    )


def is_for_swift(reward: Any, spec: str) -> bool:
    """Whether a function, class or instance is ms-swift's, whose signature is the same as TRL's."""
    return _stated(spec) == "swift" if _stated(spec) else swift.derives_from_orm(reward)


def own_options(spec: str) -> dict[str, Any]:
    """The options that are meant for the reward itself."""
    options = PluginSpec.parse(spec).keywords
    if _stated(spec):
        del options["convention"]
    return options


def _stated(spec: str) -> str:
    """The convention that `spec` names. Any other value is for a parameter of the function."""
    name = PluginSpec.parse(spec).options.get("convention", "").lower().removeprefix("ms-")
    return name if name in _STATED else ""


def detect(function: Function) -> Convention | None:
    """The convention whose parameter for the response the function has, if any."""
    names = [name.strip("_") for name in _parameters(function)]
    if "solution_str" in names:
        return VERL
    if len(names) >= 2 and names[0] in ("args", "") and names[1] == "sample":
        return SLIME
    if {"completions", "completion_ids"} & set(names):
        return TRL
    if _is_native(function):
        return NATIVE
    if _takes_all(function) and {"data_source", "extra_info"} & set(names):
        return VERL
    if (_takes_all(function) and "prompts" in names) or uses_environments(function):
        return TRL
    if names and names[0] in ("reward_input", "reward_inputs") and "response" not in names:
        return _easyr1_of(function)
    if names[:2] == ["predicts", "ground_truths"]:
        return EARLY_EASYR1
    if names[:2] in (["predict", "ground_truth"], ["predict_str", "ground_truth"]):
        return EARLY_EASYR1_SEQUENTIAL
    return None


def _is_native(function: Function) -> bool:
    """The first two parameters must both fit, by their names or their annotations."""
    parameters = list(_parameters(function).values())[:2]
    expected = (("Prompt", "prompt", "p"), ("Response", "response", "completion", "r"))
    return len(parameters) == 2 and all(
        p.name.strip("_") in (*names, "") or re.search(rf"\b{kind}\b", str(p.annotation))
        for p, (kind, *names) in zip(parameters, expected, strict=True)
    )


def _unfilled(function: Function, options: Mapping[str, Any]) -> str | None:
    """A further parameter of a native function that needs a value, or waits for the answer."""
    for p in list(_parameters(function).values())[2:]:
        is_required = p.default is p.empty and p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)
        wants_answer = p.default is None and p.name in _ANSWER_NAMES
        if (is_required or wants_answer) and p.name not in options:
            return p.name
    return None


def _easyr1_of(function: Function) -> Convention:
    first = next(iter(_parameters(function)), "").strip("_")
    return EASYR1 if _takes_a_batch(function, first) else EASYR1_SEQUENTIAL


def _takes_a_batch(function: Function, parameter: str) -> bool:
    """EasyR1 reads REWARD_TYPE in the function's file. Files that are older lack it."""
    while isinstance(function := inspect.unwrap(function), functools.partial):
        function = function.func
    routine = function if inspect.isroutine(function) else inspect.unwrap(function.__call__)
    declared = getattr(routine, "__globals__", {}).get("REWARD_TYPE")
    return declared == "batch" or (declared != "sequential" and parameter == "reward_inputs")


def uses_environments(function: Any) -> bool:
    """True if a function takes TRL's `environments`, by name or from its `**kwargs`."""
    if inspect.isclass(function):
        function = function.__call__
    if "environments" in _parameters(function):
        return True
    return _takes_all(function) and _names_environments(function)


def _names_environments(function: Any, depth: int = 3) -> bool:
    """Looks at the code of `function`, and of the functions that it refers to."""
    while isinstance(function, functools.partial):
        function = function.func
    if not inspect.isroutine(function):
        function = function.__call__
    instance, function = (
        getattr(function, "__self__", None),
        getattr(function, "__func__", function),
    )
    if not inspect.isfunction(function):
        return False
    codes = [function.__code__]
    for code in codes:
        codes += filter(inspect.iscode, code.co_consts)
    if any("environments" in (*code.co_consts, *code.co_varnames) for code in codes):
        return True
    names = {name for code in codes for name in code.co_names}
    used = [function.__globals__.get(name) for name in names]
    owners = [*filter(inspect.ismodule, used), instance]
    used += [inspect.getattr_static(owner, name, None) for owner in owners for name in names]
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # it is empty
            used.append(cell.cell_contents)
    return depth > 0 and any(_names_environments(f, depth - 1) for f in used if callable(f))


class _Text(str):
    """A string that also has the fields of a dataclass, the first of which is `text`."""

    def __new__(cls, text: str, **fields: Any) -> Any:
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


def _native(function: Function, call: RewardCall) -> Any:
    return native_caller(function)(call.prompt, call.responses[0], **call.options)


def _verl(function: Function, call: RewardCall) -> Any:
    columns, response = dict(call.prompt.columns), call.responses[0]
    extra_info = _or_empty(columns.pop("extra_info", None))
    if isinstance(extra_info, dict):
        extra_info = {"num_turns": None, "rollout_reward_scores": {}, **columns, **extra_info}
        if response.messages:  # verl counts the prompt, the replies and what lies between them
            turns = itertools.groupby(m["role"] == "assistant" for m in response.messages)
            extra_info["num_turns"] = 1 + len(list(turns))
    arguments = {
        "data_source": columns.get("data_source", ""),
        "solution_str": response.transcript or response.text,
        "ground_truth": call.prompt.answer,
        "extra_info": extra_info,
    }
    return function(**_keywords(function, arguments, on_demand=columns) | call.options)


def _trl(function: Function, call: RewardCall) -> Any:
    """As in TRL, a text prompt gives text. A function that reads it as messages gets messages."""

    def again_with_messages(error: Exception) -> Any:
        chat = isinstance(call.prompt.raw, list)
        if chat and re.search(r"^'list' object has no attribute|got 'list'$", str(error)):
            error.args = (
                f"{error}. As in TRL, each completion is a list of messages. For strings, as in "
                f"ms-swift, name the reward by its file, as in file.py:name?{SWIFT_OPTION}",
            )
        if chat or not _read_text_as_messages(error):
            raise error
        prompt = replace(call.prompt, raw=[{"role": "user", "content": call.prompt.question}])
        return _call_trl(function, replace(call, prompt=prompt))

    return _recovering(lambda: _call_trl(function, call), again_with_messages)


def _swift(function: Function, call: RewardCall) -> Any:
    """TRL's call with strings for completions, and ms-swift's own columns. A function that reads a
    string as messages is called as in TRL."""
    responses, raw = call.responses, call.prompt.raw or call.prompt.text
    asked = raw if isinstance(raw, list) else [{"role": "user", "content": raw}]
    asked = [message | {"content": _as_text(message.get("content"))} for message in asked]
    replies = [r.messages or [{"role": "assistant", "content": r.text}] for r in responses]
    images = swift.image_columns(call.prompt.columns)
    own = {name: _copied([value] * len(responses)) for name, value in images.items()} | {
        "completions": [r.text for r in responses],
        "messages": [_copied([*asked, *reply]) for reply in replies],
        "response_token_ids": [list(r.token_ids) for r in responses],
        "finish_reason": [r.finish_reason for r in responses],
        "is_truncated": [r.finish_reason == "length" for r in responses],
    }

    def with_strings(**of_trl: Any) -> Any:
        keywords = _keywords(function, of_trl | own, on_demand=_answers(call)) | call.options
        if "completions" in _parameters(function):
            return function(**keywords)
        keywords.pop("completions", None)
        return function(own["completions"], **keywords)

    def again_as_in_trl(error: Exception) -> Any:
        if not _read_text_as_messages(error):
            raise error
        return _trl(function, call)

    return _recovering(lambda: _call_trl(with_strings, replace(call, options={})), again_as_in_trl)


def _as_text(content: Any) -> Any:
    """A message's content with `<image>` for each image."""
    if isinstance(content, list):
        return "".join(part.get("text", "<image>") for part in content)
    return content and MARK.sub("<image>", content)


def _recovering(attempt: Callable[[], Any], recover: Callable[[Exception], Any]) -> Any:
    """`recover` gets the errors that completions of another type can cause."""

    async def awaited(results: Awaitable[Any]) -> Any:
        try:
            return await results
        except (TypeError, AttributeError, IndexError) as e:
            return await recover(e)

    try:
        results = attempt()
    except (TypeError, AttributeError, IndexError) as e:
        return recover(e)
    return awaited(results) if inspect.isawaitable(results) else results


def _read_text_as_messages(error: Exception) -> bool:
    """True if code that uses the keys of a message failed on a string."""
    *_, (frame, _) = traceback.walk_tb(error.__traceback__)
    uses_keys = any(key in frame.f_code.co_consts for key in ("content", "role"))
    return uses_keys and str(error).startswith(("string ind", "'str' object"))


def _call_trl(function: Function, call: RewardCall) -> Any:
    prompt, n = call.prompt, len(call.responses)
    chat = isinstance(prompt.raw, list)
    epoch = call.step * call.epochs_per_step if call.epochs_per_step else prompt.epoch
    logged: dict[str, Any] = {}
    if chat not in call.lists:
        row = {k: v for k, v in prompt.columns.items() if k not in ("prompt", "completion")}
        row["prompts"] = prompt.raw or prompt.text
        call.lists[chat] = {
            **{name: _copied([value] * n) for name, value in row.items()},
            "completions": [
                list(r.messages) or ([{"role": "assistant", "content": r.text}] if chat else r.text)
                for r in call.responses
            ],
            "completion_ids": [list(r.token_ids) for r in call.responses],
        }
    arguments = {
        **call.lists[chat],
        "trainer_state": SimpleNamespace(
            global_step=call.step, max_steps=call.args.get("num_rollout"), epoch=epoch
        ),
        "log_metric": lambda name, value: logged.update({name: value}),
        "log_extra": lambda column, values: None,
    }
    if call.environments is not None:
        arguments["environments"] = call.environments
    results = function(**_keywords(function, arguments, on_demand=_answers(call)) | call.options)
    return _then(
        results, lambda values: [keeping_all(logged, {"score": v}) for v in _one_each(values, n)]
    )


def _answers(call: RewardCall) -> dict[str, Any]:
    """The reference answer under its usual names."""
    aliases = () if call.prompt.answer is None else _ANSWER_NAMES
    return dict.fromkeys(aliases, _copied([call.prompt.answer] * len(call.responses)))


def _one_each(values: Any, n: int) -> list[Any]:
    if not isinstance(values, Iterable) or len(values := list(values)) != n:
        raise ValueError(f"expected a list of {n} rewards, got {values!r:.80}")
    return list(values)


def _then(result: Any, convert: Callable[[Any], Any]) -> Any:
    """`convert(result)`, or an awaitable of it if the result is one."""

    async def awaited() -> Any:
        return convert(await result)

    return awaited() if inspect.isawaitable(result) else convert(result)


def _easyr1(function: Function, call: RewardCall) -> Any:
    inputs = [_easyr1_input(call.prompt, response) for response in call.responses]
    results = function(inputs, **call.options)
    return _then(results, lambda scores: list(map(_overall, _one_each(scores, len(inputs)))))


def _easyr1_sequential(function: Function, call: RewardCall) -> Any:
    return _then(function(_easyr1_input(call.prompt, call.responses[0]), **call.options), _overall)


def _early_easyr1(function: Function, call: RewardCall) -> Any:
    def with_lists(inputs: list[dict[str, Any]], **options: Any) -> Any:
        texts, answers = ([one[key] for one in inputs] for key in ("response", "ground_truth"))
        return function(texts, answers, **options)

    return _easyr1(with_lists, call)


def _early_easyr1_sequential(function: Function, call: RewardCall) -> Any:
    """The earliest functions return a number."""
    one = _easyr1_input(call.prompt, call.responses[0])
    result = function(one["response"], one["ground_truth"], **call.options)
    return _then(result, lambda score: _overall(score) if isinstance(score, Mapping) else score)


def _easyr1_input(prompt: Prompt, response: Response) -> dict[str, Any]:
    return {
        "response": response.transcript or response.text,
        "response_length": len(response.token_ids),
        "ground_truth": _copied(prompt.answer),
    } | {name: _copied(prompt.columns[name]) for name in _IMAGE_SIZES if name in prompt.columns}


def _overall(result: Any) -> dict[str, Any]:
    if not isinstance(result, Mapping) or "overall" not in result:
        raise ValueError(f'expected a dict with "overall", as in EasyR1, got {result!r:.80}')
    others = {name: value for name, value in result.items() if name != "overall"}
    return keeping_all(others, {"score": result["overall"]})


def _copied(value: Any) -> Any:
    """A function may change one response's value, as with `numbers.remove(n)`. `deepcopy` would
    keep repeated items identical."""
    if type(value) is list:
        return list(map(_copied, value))
    if type(value) is dict:
        return {key: _copied(item) for key, item in value.items()}
    return value if isinstance(value, (str, int, float)) else copy.deepcopy(value)


class _Status(str, Enum):  # noqa: UP042 (an environment may run on Python 3.10)
    __str__ = str.__str__

    COMPLETED = "completed"
    TRUNCATED = "truncated"
    ABORTED = "aborted"


def _slime(function: Function, call: RewardCall) -> Any:
    prompt, response = call.prompt, call.responses[0]
    assert call.prompt_ids is not None, "the function had another signature when the job began"
    # A function that imports slime compares the status with slime's own enum.
    slime = sys.modules.get("slime.utils.types")
    status = slime.Sample.Status if slime else _Status
    fields = {
        "prompt": prompt.text,
        "response": response.transcript or response.text,
        "label": prompt.answer,
        "metadata": _or_empty(prompt.columns.get("metadata")),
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


def _or_empty(value: Any) -> Any:
    return value if hasattr(value, "shape") else value or {}  # an array has no truth value


def _parameters(function: Function) -> Mapping[str, inspect.Parameter]:
    try:
        return inspect.signature(function).parameters
    except ValueError:  # compiled code
        return {}


def _takes_all(function: Function) -> bool:
    """Whether the function has a `**kwargs` parameter."""
    return any(p.kind is p.VAR_KEYWORD for p in _parameters(function).values())


def _keywords(
    function: Function, arguments: dict[str, Any], on_demand: dict[str, Any]
) -> dict[str, Any]:
    """The `arguments` that the function accepts, and those of `on_demand` that it requires."""
    parameters = _parameters(function)
    takes_all = _takes_all(function)
    required = {name for name, p in parameters.items() if p.default is p.empty}
    accepted = {k: v for k, v in arguments.items() if takes_all or k in parameters}
    return {k: v for k, v in on_demand.items() if k in required} | accepted


NATIVE = Convention("native", _native)
VERL = Convention("verl", _verl)
TRL = Convention("TRL", _trl, batched=True)
SLIME = Convention("slime", _slime)
SWIFT = Convention("ms-swift", _swift, batched=True)
EASYR1 = Convention("EasyR1", _easyr1, batched=True)
EASYR1_SEQUENTIAL = Convention("EasyR1", _easyr1_sequential)
EARLY_EASYR1 = Convention("EasyR1", _early_easyr1, batched=True)
EARLY_EASYR1_SEQUENTIAL = Convention("EasyR1", _early_easyr1_sequential)
