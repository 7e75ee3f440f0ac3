"""Loads the objects that a script has passed to `run`. Their specs are `__main__:NAME`.

The script and its forks have them already. For other processes, `cli/api/script_objects.py` writes
a folder with a pickle for each kind of process, and an index. An environment's interpreter imports
this module, so it must work on Python 3.10 without libraries.
"""

from __future__ import annotations

import builtins
import contextlib
import functools
import hashlib
import json
import linecache
import os
import pickle
import shutil
import sys
from collections.abc import Generator
from contextvars import ContextVar
from importlib import import_module, util
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from torchtitan_rl_ft.base.run_folder import job_inputs
from torchtitan_rl_ft.base.storage.listing import glob
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.task.plugins.load_errors import load_error

SCRIPT_ENV = "TORCHTITAN_RL_FT_SCRIPT_OBJECTS"  # where they are until the job has its own copy
FOLDER = "objects"
INDEX = "index.json"
UNCOPIED = "__uncopied__"  # in the copy of a module, the names of the variables that it lacks

MISSING = (
    "this is an object of the script that started the run, and only that script can provide it. "
    "Run that script again, or name a function as file.py:name"
)
REMEDY = (
    "Create it on first use, in a function with @functools.cache, or name your code as "
    "file.py:name, in files that the script does not import"
)


class Script(NamedTuple):
    """What the script itself and its forks have, and other processes lack."""

    passed: dict[str, Any]
    """Its objects by name."""

    modules: dict[str, str]
    """By a plug-in's location, the script's name for its module, if it has imported that."""


forked: Script | None = None
"""Set in a fork of the script."""

serving: ContextVar[Script | None] = ContextVar("serving", default=None)
"""Set while the script itself runs a reward. Its threads may run several jobs."""

_entered: list[str] = []  # the variables that are being unpickled, innermost last


@contextlib.contextmanager
def in_script(script: Script) -> Generator[None]:
    token = serving.set(script)
    try:
        yield
    finally:
        serving.reset(token)


def _script() -> Script | None:
    return serving.get() or forked


def digest_of_settings(values: dict[str, str] | None) -> str:
    """Of the digests of the settings that a plug-in reads. Empty if the script has set none."""
    return hashlib.sha256(json.dumps(values, sort_keys=True).encode()).hexdigest() if values else ""


def keep(inputs: Path) -> None:
    """Copy the objects, if there are any, into the `inputs` of a new job. Raises OSError."""
    folder = _folder()
    if folder:
        (inputs / FOLDER).mkdir()
        for file in filter(Path.is_file, folder.iterdir()):  # not the fork server's socket
            # copytree would set attributes, which some mounts refuse.
            shutil.copyfile(file, inputs / FOLDER / file.name)
        earlier = sorted(glob(inputs.parent, f"job-*/{FOLDER}"), key=lambda p: (len(str(p)), p))
        for old in earlier[:-1]:  # a pickle may hold a whole model
            shutil.rmtree(old, ignore_errors=True)


def follow_move(source: str, target: str) -> None:
    """The script's files are now in the folder `target`. Raises OSError."""
    folder = os.getenv(SCRIPT_ENV)
    if folder:
        old, new = (json.dumps(each)[1:-1] for each in (source, target))
        Path(folder, INDEX).write_text(Path(folder, INDEX).read_text().replace(old, new))


def source_of(name: str) -> bytes:
    """Python text that stands for an object: its digest and its imports. Empty if it is missing."""
    return index().get("sources", {}).get(name, "").encode()


def import_folders() -> list[str]:
    """The entries of the script's `sys.path` that hold the user's own modules."""
    return index().get("folders", [])


def find(where: str, name: str) -> Any:
    """`where` is for messages. Raises ConfigError."""
    script = _script()
    if script and name in script.passed:
        return script.passed[name]
    if name not in (files := index().get("files", ())):
        raise ConfigError(f"{where}: {MISSING}")
    _require_scripts_python(where)
    return _read(where, files[name])[name]


def copy_name(location: str, name: str) -> str:
    """For `find`, if this process gets a copy of a plug-in that is named as text. Else empty."""
    return "" if _script() else index().get("copies", {}).get(f"{location}:{name}", "")


def scripts_module(location: str) -> ModuleType | None:
    """In the script or its fork, the module of a plug-in, if the script has imported it."""
    script = _script()
    name = script.modules.get(location) if script else None
    return sys.modules[name] if name else None


def _read(where: str, name: str) -> dict[Any, Any]:
    """The values in one of the folder's pickles. Raises ConfigError."""
    _entered[:] = [str(file := Path(_folder() or "", name))]
    try:
        return _load(file)
    except (Exception, SystemExit) as e:  # unpickling runs the user's code
        remedy = REMEDY if _entered[1:] else "Run the script again"
        problem = f"{_entered[-1]} cannot be unpickled ({type(e).__name__}: {e})"
        raise load_error(e, f"{where}: {problem}. {remedy}") from e


def _require_scripts_python(where: str) -> None:
    python = index()["python"]
    if python != sys.implementation.cache_tag or not util.find_spec("cloudpickle"):
        raise ConfigError(
            f"{where} needs cloudpickle and the script's Python version, {python}. To use "
            f"{sys.executable} as it is, move your code to a file and name it as file.py:name"
        )


@functools.cache
def _load(file: Path) -> dict[Any, Any]:
    sys.path[:0] = [folder for folder in import_folders() if folder not in sys.path]
    with open(file, "rb") as stream:
        found, definitions, sources = pickle.load(stream)
    for name in definitions.keys() - vars(builtins).keys():
        # Snapshots and multiprocessing use plain pickle, which looks for them there.
        vars(sys.modules["__main__"]).setdefault(name, definitions[name])
    for name, lines in sources.items():
        linecache.cache[name] = (0, None, lines, name)
    return found


def _folder() -> Path | None:
    inputs = job_inputs()
    folder = inputs / FOLDER if inputs else os.getenv(SCRIPT_ENV, "")
    return Path(folder) if os.path.isdir(folder) else None


def index() -> dict[str, Any]:
    """Empty if it is missing or damaged, or if its objects were stored to outlive their script."""
    found = index_in(_folder())
    return found if "values" in found else {}


def index_in(folder: Path | None) -> dict[str, Any]:
    try:
        return json.loads((folder / INDEX).read_bytes()) if folder else {}
    except (FileNotFoundError, ValueError):
        return {}


# The pickles call these by name.


def enter(label: str) -> None:
    _entered.append(label)


def leave(_: None, value: Any) -> Any:
    _entered.pop()
    return value


def cached(function: Any, parameters: dict[str, Any]) -> Any:
    return functools.lru_cache(**parameters)(function)


def cached_with(function: Any, parameters: dict[str, Any], result: Any) -> Any:
    """An `lru_cache` of `function` that already holds `result`."""
    pending = [result]

    @functools.wraps(function)
    def compute(*args: Any, **kwargs: Any) -> Any:
        return pending.pop() if pending else function(*args, **kwargs)

    wrapper = functools.lru_cache(**parameters)(compute)
    wrapper()
    return wrapper


def register(function: Any, registry: dict[type, Any]) -> None:
    for kind, implementation in registry.items():
        function.register(kind, implementation)


@functools.cache
def module(name: str, file: str, path: tuple[str, ...] | None, package: object) -> ModuleType:
    """The copy of one of the script's modules, which imports find from now on. The pickle then adds
    the variables that its code names. For other code, the rest comes from an ordinary import."""
    parent, _, child = name.rpartition(".")
    uncopied_parent = import_module(parent) if parent and package is None else None
    imported = [sys.modules[name]] if name in sys.modules else []
    spec = util.spec_from_file_location(
        name, file, submodule_search_locations=None if path is None else list(path)
    )
    assert spec is not None and spec.loader is not None
    copy, execute = util.module_from_spec(spec), spec.loader.exec_module

    def rest(attribute: str) -> Any:
        if attribute not in vars(copy).get(UNCOPIED, ()):
            raise AttributeError(f"module {name!r} has no attribute {attribute!r}")
        if not imported:
            imported.append(util.module_from_spec(spec))
            execute(imported[0])
        return getattr(imported[0], attribute)

    vars(copy)["__getattr__"], sys.modules[name] = rest, copy
    if uncopied_parent:
        setattr(uncopied_parent, child, copy)
    return copy
