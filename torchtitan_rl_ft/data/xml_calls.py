"""Reads Qwen3.5's and Qwen3-Coder's calls, whose values get their types from the tool's schema."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any

from torchtitan_rl_ft.data.records import excerpt

FUNCTION = "<function="

_START = re.compile(rf"\s*{FUNCTION}([^<>]*)>")
_PARAMETER = re.compile(
    r"\s*<parameter=([^<>]*)>((?:(?!<parameter=|</function>).)*?)</parameter>", re.DOTALL
)
_FORM = "Write a tool call as <function=NAME><parameter=NAME>VALUE</parameter></function>."
_ENUM_TYPES = {bool: "boolean", int: "integer", float: "number", list: "array", dict: "object"}
_MAX_DEPTH = 8  # a schema may refer to itself


def read_function(text: str, schemas: Mapping[str, Any]) -> tuple[str, dict[str, Any]]:
    """The name and arguments in the text between a call's tags. Raises ValueError."""
    if not (start := _START.match(text)):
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
    if isinstance(properties := schema.get("properties"), dict):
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

    if declared := _items(schema, "type"):
        return next((str(kind).lower() for kind in declared if kind != "null"), None)
    if options := types("anyOf", "oneOf"):
        return "string" if "string" in options else options[0]
    if kinds := {_ENUM_TYPES.get(type(value), "string") for value in _items(schema, "enum")}:
        return kinds.pop() if len(kinds) == 1 else "string"
    if "allOf" in schema:
        return next((kind for kind in types("allOf") if kind != "string"), "string")
    if "$ref" in schema:
        target = root
        for key in str(schema["$ref"]).split("/")[1:]:
            target = target.get(key) if isinstance(target, dict) else None
        return _type(target, root, depth - 1)
    return "object" if "properties" in schema else "array" if "items" in schema else None


def _items(schema: dict[str, Any], *keys: str) -> list[Any]:
    values = (schema.get(key) or [] for key in keys)
    return [item for value in values for item in (value if isinstance(value, list) else [value])]
