"""The JSON schema of a function, from its type hints and Google-style docstring.

The result equals that of `transformers.utils.get_json_schema`, down to the order of keys, because
models are trained on that text. An environment's interpreter may lack transformers.
"""

from __future__ import annotations

import functools
import inspect
import json
import re
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.task.environments.protocol import Tool

CALL_ID = "call_id"
"""A parameter of this name is hidden from the model, unless the docstring describes it."""

_SCALARS = {int: "integer", float: "number", str: "string", bool: "boolean", NoneType: "null"}
_TYPES: dict[Any, str] = {**_SCALARS, list: "array", tuple: "array"}


def json_schema(function: Any) -> Tool:
    """Raises ConfigError."""
    try:
        return {"type": "function", "function": _describe(function)}
    except (ValueError, NameError, TypeError) as e:  # also from hints that are written as text
        name = getattr(function, "__qualname__", function)
        hint = ". A method whose name starts with _ is no tool" * inspect.ismethod(function)
        raise ConfigError(f"the tool {name} has no schema: {e}{hint}") from e


def bound_keywords(function: Any) -> set[str]:
    """The arguments that a partial has set. The model can neither see nor set them."""
    if not isinstance(function, functools.partial):
        return set()
    return {*function.keywords, *bound_keywords(function.func)}


def _describe(tool: Any) -> dict[str, Any]:
    function = tool
    while isinstance(function, functools.partial):
        function = function.func
    if inspect.isclass(function) or not callable(function):
        raise ValueError("it must be a function; a class belongs in environment.factory")
    title = getattr(tool, "__name__", getattr(function, "__name__", type(function).__name__))
    doc = inspect.getdoc(function)
    if not hasattr(function, "__name__"):  # an instance
        function = function.__call__
        doc = inspect.cleandoc(function.__doc__ or "") or doc
    doc = (doc or "").strip()
    if not doc:
        raise ValueError("give it a docstring")
    _, *entries = re.split(r"(?:^|\n)\s*(\w+):", _section(doc, "Args", "Returns:|Raises:") or "")
    described = dict(zip(entries[::2], entries[1::2], strict=True))
    hints, properties, required = get_type_hints(function), {}, []
    for name, parameter in inspect.signature(tool).parameters.items():
        if name in bound_keywords(tool) or (name == CALL_ID and name not in described):
            continue
        if parameter.kind in (parameter.POSITIONAL_ONLY, parameter.VAR_POSITIONAL):
            raise ValueError(f"{name} cannot be passed by name")
        if name not in hints:
            raise ValueError(f"give {name} a type hint")
        if name not in described:
            raise ValueError(f'add a line "{name}: ..." under "Args:" in its docstring')
        properties[name] = _of_hint(hints[name]) | _of_description(described[name])
        if parameter.default is parameter.empty:
            required.append(name)
    schema: dict[str, Any] = {
        "name": title,
        "description": re.split("Args:|Returns:|Raises:", doc)[0].strip(),
        "parameters": {"type": "object", "properties": properties},
    }
    if required:
        schema["parameters"]["required"] = required
    if "return" in hints:
        schema["return"] = _of_hint(hints["return"])
        returns = _section(doc, "Returns", "Raises:")
        if returns is not None:
            schema["return"]["description"] = returns
    return schema


def _section(doc: str, title: str, following: str) -> str | None:
    found = re.search(rf"\n\s*{title}:\n(.*?)(?:{following}|\Z)", doc, re.DOTALL)
    return found[1].strip() if found else None


def _of_description(text: str) -> dict[str, Any]:
    text = re.sub(r"\s*\n\s*", " ", text.strip())
    found = re.search(r"\(choices:(.*)\)$", text, re.IGNORECASE)
    if not found:
        return {"description": text}
    try:
        choices = [c.strip() if isinstance(c, str) else c for c in json.loads(found[1])]
    except ValueError as e:
        raise ValueError(f"write {found[0]} as a JSON list") from e
    return {"enum": choices, "description": text[: found.start()].strip()}


def _of_hint(hint: Any) -> dict[str, Any]:
    origin, args = get_origin(hint), get_args(hint)
    if hint is Any:
        return {}
    if origin is None or (origin in (list, tuple, dict) and not args):
        return {"type": _TYPES.get(origin or hint, "object")}
    if origin in (Union, UnionType):
        options = [_of_hint(arg) for arg in args if arg is not NoneType]
        if all(list(each) == ["type"] for each in options):
            options = [_one_of(sorted(each["type"] for each in options))]
        schema = {"anyOf": options} if options[1:] else options[0]
        return {**schema, "nullable": True} if NoneType in args else schema
    if origin is Literal and all(type(arg) in _SCALARS for arg in args):
        return _one_of([_TYPES[type(arg)] for arg in args]) | {"enum": list(args)}
    if origin is list:
        return {"type": "array", "items": _of_hint(args[0])}
    if origin is tuple and len(args) > 1 and ... not in args:
        return {"type": "array", "prefixItems": list(map(_of_hint, args))}
    if origin is dict:
        return {"type": "object", "additionalProperties": _of_hint(args[-1])}
    raise ValueError(f"JSON has no type for {hint}; use a list, a dict or a scalar")


def _one_of(types: list[str]) -> dict[str, Any]:
    distinct = list(dict.fromkeys(types))
    return {"type": distinct if distinct[1:] else distinct[0]}
