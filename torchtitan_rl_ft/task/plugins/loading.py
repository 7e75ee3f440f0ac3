"""Imports and constructs the plug-ins that the configuration names."""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import importlib
import importlib.util
import inspect
import logging
import os
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType
from typing import Any

from torchtitan_rl_ft.base.run_format import from_upgrade
from torchtitan_rl_ft.config.derived.plugin_spec import FORMS, PluginSpec
from torchtitan_rl_ft.config.errors import ConfigError, near_miss
from torchtitan_rl_ft.config.schema.retired import DELETED_PLUGINS
from torchtitan_rl_ft.task.plugins import kept_code, objects
from torchtitan_rl_ft.task.plugins.failures import describe_error
from torchtitan_rl_ft.task.plugins.load_errors import load_error
from torchtitan_rl_ft.task.plugins.protocols import PluginContext
from torchtitan_rl_ft.task.plugins.sources import Sources

logger = logging.getLogger(__name__)


def find(key: str, spec: str, also: tuple[type, ...] = ()) -> Any:
    """The function, class or instance of `also` that `spec` names. `key` is for messages. Raises
    ConfigError."""
    parsed, where = PluginSpec.parse(spec), f"{key} = {spec!r}"
    if not parsed.valid:
        raise ConfigError(f"{where} must be written {FORMS}")
    remedy = DELETED_PLUGINS.get(f"{parsed.location}:{parsed.name}")
    if remedy:
        raise ConfigError(f"{where} no longer exists: {remedy}")
    if parsed.is_object:
        _prepare_imports()
        return objects.find(where, parsed.name)
    copy = objects.copy_name(parsed.location, parsed.name)
    if copy:
        _prepare_imports()
        return objects.find(where, copy)
    module = import_module(where, parsed.location)
    found = getattr(module, parsed.name, None)
    if found is None:
        hint = near_miss(parsed.name, dir(module))
        raise ConfigError(f"{where}: {parsed.location} has no {parsed.name!r} to call{hint}")
    if not (callable(found) or isinstance(found, also)):
        raise ConfigError(f"{where}: {parsed.name} is neither a function nor a class")
    return found


def load(key: str, spec: str, context: PluginContext) -> Any:
    """Like `find`, but constructs a class with the context and options. Raises ConfigError."""
    found, options = find(key, spec), PluginSpec.parse(spec).options
    if not inspect.isclass(found.func if isinstance(found, functools.partial) else found):
        if options:
            raise ConfigError(f"{key} = {spec!r}: only a class takes options, not a function")
        return found
    plugin_class: Any = found
    try:
        return plugin_class(dataclasses.replace(context, options=options))
    except Exception as e:  # the user's code
        raise load_error(e, f"{key} = {spec!r}: {type(e).__name__}: {e}") from e


def function(key: str, spec: str) -> Callable[..., Any]:
    """Like `find`, with the options bound as keyword arguments. Raises ConfigError."""
    return functools.partial(find(key, spec), **PluginSpec.parse(spec).keywords)


def fingerprint(specs: Sequence[str]) -> str:
    """Changes when a spec changes, the file that it names, or the script's settings."""
    digest = hashlib.sha256()
    for spec in specs:
        parsed = PluginSpec.parse(spec)
        settings = kept_code.sources().settings.get(parsed.key, "")
        digest.update(spec.encode() + source_of(parsed) + settings.encode())
    return digest.hexdigest()


def code_of(spec: PluginSpec, code: Sources, settings: bool = True) -> list[bytes]:
    """The source of a plug-in, wherever it is stored, and of the neighbours that a file imports.
    Then a comment that stands for the script's `settings`, if there are any."""
    if is_built_in(spec):
        return [lasting(spec.location).encode()]
    own = [code.files[path] for path in code.named[code.add(spec)]] or [source_of(spec)]
    digest = settings and code.settings.get(spec.key)
    return [*own, f"# {digest}".encode()] if digest else own


def lasting(text: str) -> str:
    """The text as a digest holds it, which stays the same when a module of ours moves."""
    return from_upgrade("names:before_moves")(text) if "torchtitan_rl_ft." in text else text


def is_built_in(spec: PluginSpec) -> bool:
    return not spec.is_file and spec.location.startswith("torchtitan_rl_ft.")


def source_of(spec: PluginSpec) -> bytes:
    """The content of the plug-in's file. Empty if it cannot be found."""
    if spec.is_object:
        return kept_code.sources().stubs.get(spec.key, "").encode() or objects.source_of(spec.name)
    code = kept_code.sources()
    if code.named.get(spec.location):
        return code.files[code.named[spec.location][0]]
    _search_working_folder()
    try:
        if spec.is_file:
            return Path(spec.location).read_bytes()
        found = importlib.util.find_spec(spec.location)
        return Path(found.origin).read_bytes() if found and found.origin else b""
    except (Exception, SystemExit):  # imports the user's parent packages; `find` reports errors
        return b""


def _search_working_folder() -> None:
    if os.getcwd() not in sys.path:
        sys.path.append(os.getcwd())


def _prepare_imports() -> None:
    kept_code.use()
    from_upgrade("kept_imports:serve")()
    _search_working_folder()


def import_module(where: str, location: str) -> ModuleType:
    """Import a module or a Python file. `where` is for messages. Raises ConfigError."""
    _prepare_imports()
    module = objects.scripts_module(location)
    if module:
        return module
    try:
        if not location.endswith(".py"):
            return importlib.import_module(location)
        kept = kept_code.sources().named.get(location)  # a link may point elsewhere by now
        return _import_file(Path(kept[0]) if kept else Path(location).resolve())
    except (Exception, SystemExit) as e:  # an import runs the user's code
        raise load_error(e, f"{where}: importing {location}: {describe_error(e)}") from e


def forget_files() -> None:
    """Have `import_module` read each file again."""
    _import_file.cache_clear()
    _CLASHES.leave()


def file_of(module: object) -> str:
    """Empty unless it has Python source. A module that loads on first use stays unloaded."""
    if not issubclass(type(module), ModuleType):
        return ""
    file = object.__getattribute__(module, "__dict__").get("__file__")
    return file if isinstance(file, str) and file.endswith(".py") else ""


class _NameClashes:
    """An import hook for names that both a library and a file in a plug-in's folder have."""

    def __init__(self) -> None:
        self._plugins: set[Path] = set()

    def watch(self, plugin: Path) -> None:
        if self not in sys.meta_path:
            sys.meta_path.insert(sys.meta_path.index(PathFinder), self)
        self._plugins.add(plugin)

    def leave(self) -> None:
        self._plugins = set()

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        """The library, if a plug-in has its name. A plug-in's neighbour wins, as for a script."""
        folders = {plugin.parent for plugin in self._plugins}
        files = {folder / f"{name}.py" for folder in folders}
        files = {file for file in files if file in self._plugins or file.is_file()}
        if path is not None or not files:
            return None
        others = [
            entry for entry in sys.path if Path(entry).resolve() not in {*folders, Path.cwd()}
        ]
        library = PathFinder.find_spec(name, others)
        if library is None or library.origin is None:
            return None
        if files & self._plugins:
            return library
        logger.warning(
            "warning: %s hides the library %s: rename the file to use the library", min(files), name
        )
        return None


_CLASHES = _NameClashes()


@functools.cache
def _import_file(path: Path) -> ModuleType:
    """The file can import its neighbours. It replaces no library or loaded module of its name."""
    sys.path.insert(0, str(path.parent))
    _CLASHES.watch(path)
    name = path.stem
    if getattr(sys.modules.get(name), "__file__", None) == str(path):  # a neighbour's import
        return sys.modules[name]
    while name in sys.modules or _CLASHES.find_spec(name):
        name += "_"
    spec = importlib.util.spec_from_file_location(name, path)
    assert spec is not None and spec.loader is not None
    module = sys.modules[name] = importlib.util.module_from_spec(spec)
    try:
        spec.loader.exec_module(module)
    except BaseException:
        sys.modules.pop(name, None)
        raise
    return module
