"""Reads the public surface. record.py stores it for a release; the tests compare with that."""

import inspect
import pkgutil
import re
import types
from pathlib import Path
from typing import Protocol

import msgspec

PLANS = {"qwen3_30b_a3b_math.toml": ("--nodes", "8", "--gpus", "8")}  # instead of a real cluster


def flags(output, command):
    """The flags of a command, and the choices that they take. `output` runs a command."""
    usage, _, details = output(command, "--help").partition("\n\n")
    pairs = re.findall(r"^  (-\w)(?: \w+)?, (--[\w-]+)", details, re.M)  # the usage has only one
    choices = [word for group in re.findall(r"{(.*?)}", usage) for word in group.split(",")]
    return sorted({*re.findall(r"--[\w-]+", usage), *choices}.union(*pairs))


def keys(output, section):
    """Key -> [default, type], as `torchtitan help` prints them."""
    rows = re.findall(r"^(\w+\.\w+) = (.*)  \((.*)\)$", output("help", section), re.M)
    return {key: [default, kind] for key, default, kind in rows}


def values(workspace, *arguments):
    """Key -> value, as `torchtitan check` prints them before it judges them."""
    plan = PLANS.get(Path(arguments[0]).name, ())
    done = workspace.command("check", "--quick", *arguments, *plan)
    assert done.stdout, done.stderr
    found = dict(re.findall(r"^([\w.]+)\t([^\t]*)\t", done.stdout, re.M))  # a value may span lines
    del found["job.config_file"]
    return found


def fields(value, path=""):
    """The paths in a JSON value, like `.roles[].pid`, and `path:type` of those not null."""
    if isinstance(value, dict):
        return {path}.union(*(fields(v, f"{path}.{k}") for k, v in value.items()))
    if isinstance(value, list):
        return {path}.union(*(fields(v, f"{path}[]") for v in value))
    kinds = {bool: ":bool", int: ":number", float: ":number", str: ":string"}
    return {path, path + kinds.get(type(value), "")}


def documents(workspace):
    """What the commands print with --json about the killed job."""
    return {
        f"{words} --json": workspace.json(*words.split(), *arguments.split())
        for words, arguments in workspace.release.json_commands.items()
    }


def find(name):
    """The object `module:name`. The module is empty for a name at the top of the package."""
    return pkgutil.resolve_name(f"torchtitan_rl_ft.{name}".replace(".:", ":"))


def message(name):
    """The JSON fields of the message type `module:name`, and whether each is required."""
    kind = msgspec.inspect.type_info(find(name))
    return {field.encode_name: field.required for field in kind.fields}


def parameters(name):
    """Parameters of `module:name` as [name, kind, default]; None if it is not callable."""
    owner, _, member = name.rpartition(".")
    if ":" in owner and member in inspect.get_annotations(find(owner)):
        return None  # only instances have it
    found = find(name)
    is_error = inspect.isclass(found) and issubclass(found, Exception)
    is_hint = isinstance(found, types.GenericAlias) or Protocol in getattr(found, "__bases__", ())
    if not callable(found) or is_error or is_hint:
        return None
    return [
        [p.name, p.kind.name, _default(p)] for p in inspect.signature(found).parameters.values()
    ]


def _default(parameter):
    if parameter.default is parameter.empty:
        return "optional" if parameter.kind.name.startswith("VAR_") else "required"
    plain = type(parameter.default) in (bool, int, float, str, type(None))
    return repr(parameter.default) if plain else "optional"


def leaves(paths):
    """Sorted, without the paths that longer ones imply."""
    paths = sorted(paths)
    return [p for p in paths if not any(q.startswith((f"{p}.", f"{p}[", f"{p}:")) for q in paths)]


def missing_fields(pin, found):
    """By document, the fields of `pin` that `found` lacks or has with another type."""
    missing = {title: set(paths) - fields(found[title]) for title, paths in pin.items()}
    return {title: sorted(paths) for title, paths in missing.items() if paths}
