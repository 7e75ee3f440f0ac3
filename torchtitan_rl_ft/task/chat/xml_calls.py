"""Reads the calls of Qwen3.5, Qwen3-Coder and GLM, whose values get their types from a schema."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from torchtitan_rl_ft.task.data.records import excerpt

FUNCTION = "<function="

_START = re.compile(rf"\s*{FUNCTION}([^<>]*)>")
_PARAMETER = re.compile(
    r"\s*<parameter=([^<>]*)>((?:(?!<parameter=|</function>).)*?)</parameter>", re.DOTALL
)
_FORM = "Write a tool call as <function=NAME><parameter=NAME>VALUE</parameter></function>."
_ENUM_TYPES = {bool: "boolean", int: "integer", float: "number", list: "array", dict: "object"}
_GLM_NAME = re.compile(r"([^<\s]*)(\n\s*)?")
_GLM_PAIR = re.compile(
    r"<arg_key>([^<]*)</arg_key>\s*<arg_value>((?:(?!<arg_key>).)*?)</arg_value>\s*", re.DOTALL
)
_JSON_TYPES = _ENUM_TYPES | {int: "number", str: "string", type(None): "null"}
_SYNONYMS = {"int": "number", "num": "number", "flo": "number", "lis": "array", "dic": "object"}
_MAX_DEPTH = 8  # a schema may refer to itself


def read_function(text: str, schemas: Mapping[str, Any]) -> tuple[str, dict[str, Any]]:
    """The name and arguments in the text between a call's tags. Raises ValueError."""
    start = _START.match(text)
    if not start:
        raise ValueError(_FORM)
    schema, arguments, at = schemas.get(start[1]), {}, start.end()
    properties = _properties(schema)
    while parameter := _PARAMETER.match(text, at):
        name, value = parameter[1], parameter[2].removeprefix("\n").removesuffix("\n")
        kind = _type(properties.get(name), schema, _MAX_DEPTH) or "string"
        try:
            arguments[name], at = _converted(value, kind), parameter.end()
        except (ValueError, KeyError, RecursionError):
            raise ValueError(f"The parameter {excerpt(name)} is not a JSON {kind}.") from None
    if text[at:].strip() != "</function>":
        raise ValueError(_FORM)
    return start[1], arguments


def read_glm(
    text: str, schemas: Mapping[str, Any], *, line_break: bool
) -> tuple[str, dict[str, Any]] | None:
    """Like `read_function`, but None if the text has another form. GLM-4.5 needs a `line_break`
    after the name, and GLM-4.7 allows none. Raises ValueError."""
    start = next(_GLM_NAME.finditer(text))
    if bool(start[2]) != line_break:
        return None
    name, arguments, at = start[1], {}, start.end()
    schema = schemas.get(name)
    properties = _properties(schema)
    while pair := _GLM_PAIR.match(text, at):
        key, at = pair[1].strip(), pair.end()
        arguments[key] = _glm_value(key, pair[2], _types(properties.get(key), schema, _MAX_DEPTH))
    return None if text[at:] else (name, arguments)


def _glm_value(key: str, text: str, kinds: set[str]) -> Any:
    """GLM writes a string as it is, and any other value as JSON. Raises ValueError."""
    is_text = not kinds or "string" in kinds
    with suppress(ValueError, RecursionError):
        kind = _JSON_TYPES[type(value := json.loads(text))]
        if kind != "string" and (not kinds or kind in kinds or (value is None and not is_text)):
            return value
    if is_text:
        return text
    raise ValueError(f"The parameter {excerpt(key)} is not a JSON {' or '.join(sorted(kinds))}.")


def _converted(value: str, kind: str) -> Any:
    """As in SGLang, which also takes Python's names of types, and null for any type."""
    if value.lower() == "null":
        return None
    if kind.startswith("int"):
        return int(value)
    if kind.startswith(("num", "float")):
        number = float(value)
        return int(number) if number.is_integer() and not re.search("[.eE]", value) else number
    if kind.startswith("bool"):
        return {"true": True, "false": False}[value.lower()]
    return json.loads(value) if kind.startswith(("object", "array", "dict", "list")) else value


def _properties(schema: Any) -> dict[str, Any]:
    if not isinstance(schema, dict):
        return {}
    properties = schema.get("properties")
    if isinstance(properties, dict):
        return properties
    branches = reversed(_items(schema, "anyOf", "oneOf", "allOf"))
    return {name: each for branch in branches for name, each in _properties(branch).items()}


def _type(schema: Any, root: Any, depth: int) -> str | None:
    """The one type that SGLang chooses for a schema. Only we follow `$ref`."""
    if not isinstance(schema, dict) or not depth:
        return None

    def types(*keys: str) -> list[str]:
        found = (_type(branch, root, depth - 1) for branch in _items(schema, *keys))
        return [kind for kind in found if kind]

    declared = _items(schema, "type")
    if declared:
        return next((str(kind).lower() for kind in declared if kind != "null"), None)
    options = types("anyOf", "oneOf")
    if options:
        return "string" if "string" in options else options[0]
    kinds = {_ENUM_TYPES.get(type(value), "string") for value in _items(schema, "enum")}
    if kinds:
        return kinds.pop() if len(kinds) == 1 else "string"
    if "allOf" in schema:
        return next((kind for kind in types("allOf") if kind != "string"), "string")
    if "$ref" in schema:
        return _type(_target(schema, root), root, depth - 1)
    return "object" if "properties" in schema else "array" if "items" in schema else None


def _types(schema: Any, root: Any, depth: int) -> set[str]:
    """All JSON types that a schema names. An integer counts as a number."""
    if not isinstance(schema, dict) or not depth:
        return set()
    declared = _items(schema, "type")
    if declared:
        known = {kind[:3]: kind for kind in _JSON_TYPES.values()} | _SYNONYMS
        return {known.get(str(kind).lower()[:3], "string") for kind in declared}
    branches = [*_items(schema, "anyOf", "oneOf", "allOf"), _target(schema, root)]
    kinds = {kind for branch in branches for kind in _types(branch, root, depth - 1)}
    kinds.update(_JSON_TYPES.get(type(value), "string") for value in _items(schema, "enum"))
    implied = {"properties": "object", "items": "array"}
    return kinds or {kind for key, kind in implied.items() if key in schema}


def _target(schema: dict[str, Any], root: Any) -> Any:
    """What the schema's `$ref` names, if anything."""
    target = root if "$ref" in schema else None
    for key in str(schema.get("$ref")).split("/")[1:]:
        target = target.get(key) if isinstance(target, dict) else None
    return target


def _items(schema: dict[str, Any], *keys: str) -> list[Any]:
    values = (schema.get(key) or [] for key in keys)
    return [item for value in values for item in (value if isinstance(value, list) else [value])]
