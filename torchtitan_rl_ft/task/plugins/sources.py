"""Finds the user's source files behind plug-ins, without running them, and stores them for a job.

A plug-in's code is what its import statements reach, and only that enters digests. The files near
that code are stored too, in case it imports them by a computed name (nearby.py). They are ignored
until it does.

An environment's interpreter imports this module, so it must work on Python 3.10 without libraries.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import hashlib
import importlib.util
import json
import os
import re
import sys
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path

from torchtitan_rl_ft.base.files import read_if_exists
from torchtitan_rl_ft.base.storage.listing import glob
from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec
from torchtitan_rl_ft.task.plugins import objects
from torchtitan_rl_ft.task.plugins.nearby import files_near

FOLDER, INDEX = "code", "code.json"
_USED = ".used"

_STACK = {"sglang", "torch", "torchft", "torchtitan", "torchtitan_rl_ft", "transformers"}
"""Libraries even if they are installed as editable."""

_INSTALLED = (f"{Path(os.__file__).parent}/", f"{Path(__file__).parents[2]}/")


def is_users(path: str | Path, module: str = "") -> bool:
    """Whether a file or folder is the user's own, and not part of Python or of a library."""
    text = f"{path}/"
    installed = text.startswith(_INSTALLED) or re.search("/(site|dist)-packages/", text)
    return not installed and module.partition(".")[0] not in _STACK


def copy_of(path: str | Path, inputs: Path) -> Path:
    """Where a job's `inputs` keep a file or folder."""
    return inputs / FOLDER / os.path.abspath(path).lstrip("/")


def written_mark(path: str | Path, inputs: Path) -> Path:
    """A file that exists once the job itself has written `path`. Its copy then no longer counts."""
    return Path(f"{copy_of(path, inputs)}.written")


def used_mark(path: str | Path, inputs: Path) -> Path:
    """A file that exists once the job has imported `path`, which is one of `Sources.nearby`."""
    return Path(f"{copy_of(path, inputs)}{_USED}")


@dataclass
class Sources:
    """The user's code at one moment."""

    read_at: float = field(default_factory=time.time)
    files: dict[str, bytes] = field(default_factory=dict)
    named: dict[str, list[str]] = field(default_factory=dict)
    """By plug-in: its file, then the neighbours that it imports. Stored digests fix this order."""

    imported: dict[str, list[str]] = field(default_factory=dict)
    """By plug-in: all files that it reaches through import statements."""

    nearby: list[str] = field(default_factory=list)
    """The other files that a job has stored. `files` has only those that it has imported."""

    stubs: dict[str, str] = field(default_factory=dict)
    """The digest and the imports of each object of a script."""

    settings: dict[str, str] = field(default_factory=dict)
    """By plug-in, if a script has set something for it: the digest of those settings."""

    values: dict[str, dict[str, str]] | None = None
    """By plug-in: the digest of each such setting. None if they are not known."""

    modules: dict[str, str] = field(default_factory=dict)
    """The folder of each top-level module that the job's own search path has."""

    absent: list[str] = field(default_factory=list)
    """FOLDER/NAME where a new module would hide one that is in use."""

    @classmethod
    def load(cls, inputs: Path | None) -> Sources:
        """Those of a job, if any. Raises OSError, and ValueError or TypeError for damage."""
        if inputs is None:
            return cls()
        fields = dict(json.loads(read_if_exists(inputs / INDEX) or "{}"))
        stored = cls(**{name: fields[name] for name in fields.keys() & cls.__dataclass_fields__})
        folder, nearby = inputs / FOLDER, set(stored.nearby)
        copies = {f"/{copy.relative_to(folder)}" for copy in glob(folder, "**/*.py*")}
        later = (path for path in copies - {*stored.files} if path.endswith(".py"))
        paths = {path for path in stored.files if path not in nearby or path + _USED in copies}
        paths.update(path for path in later if copy_of(path, inputs).is_file())
        stored.files = {path: read_if_exists(copy_of(path, inputs)) or b"" for path in paths}
        return stored

    def write(self, inputs: Path) -> None:
        """Store these files, and those near them."""
        kept = replace(self, files=dict(self.files))
        near = files_near((path for paths in self.imported.values() for path in paths), is_users)
        kept.nearby = list(kept.read(path for path in near if path not in self.files))
        for path, source in kept.files.items():
            copy = copy_of(path, inputs)
            copy.parent.mkdir(parents=True, exist_ok=True)
            os.close(os.open(copy, os.O_CREAT | os.O_WRONLY, 0o600))
            copy.write_bytes(source)
        hashes = {path: hashlib.sha256(source).hexdigest() for path, source in kept.files.items()}
        (inputs / INDEX).write_text(json.dumps(vars(kept) | {"files": hashes}, indent=1))

    def add(self, spec: PluginSpec) -> str:
        """Read a plug-in's files unless that is done, and return its key. Unreadable files are left
        out, because loading the plug-in reports them."""
        key = spec.key
        if key not in self.named:
            self.named[key], self.imported[key] = _Walk(self, spec).run()
            if spec.is_object:
                self.stubs[key] = objects.source_of(spec.name).decode()
            if self.values is None:
                self.values = objects.index().get("values", {})
            digest = objects.digest_of_settings(self.values.get(key))
            if digest:
                self.settings[key] = digest
        return key

    def use_aliases(self, aliases: dict[str, str]) -> None:
        """Take the digests of this process's script again, each replaced by its alias, if any."""
        index = objects.index()
        for key in self.stubs:
            stub = index["sources"].get(key.partition(":")[2], "")
            self.stubs[key] = aliases.get(stub, stub)
        self.values = {
            key: {name: aliases.get(digest, digest) for name, digest in values.items()}
            for key, values in index["values"].items()
        }
        digests = {key: objects.digest_of_settings(self.values.get(key)) for key in self.named}
        self.settings = {key: digest for key, digest in digests.items() if digest}

    def digest_of_rest(self, specs: Iterable[PluginSpec]) -> str:
        """Of the `imported` files that are not `named`. Empty if there are none."""
        keys = list(map(self.add, specs))
        rest = {self.files[path] for key in keys for path in self.imported[key]}
        rest -= {self.files[path] for key in keys for path in self.named[key]}
        return hashlib.sha256(repr(sorted(rest)).encode()).hexdigest() if rest else ""

    def read(self, paths: Iterable[str | Path]) -> Iterator[str]:
        """Add those that can be read, and yield their absolute paths."""
        for path in (os.path.abspath(each) for each in paths):
            if path not in self.files and os.path.isfile(path):
                with contextlib.suppress(PermissionError, FileNotFoundError):
                    self.files[path] = Path(path).read_bytes()
            if path in self.files:
                yield path


class _Walk:
    """Follows the import statements of one plug-in."""

    def __init__(self, sources: Sources, spec: PluginSpec) -> None:
        self._sources, self._spec = sources, spec
        self._path = [Path(os.path.abspath(entry)) for entry in ("", *sys.path)]
        self._own = [Path(folder) for folder in objects.import_folders() if spec.is_object]
        self._added: set[Path] = set()
        """What the code may add to `sys.path`."""

    def run(self) -> tuple[list[str], list[str]]:
        _names_in.cache_clear()
        spec, read = self._spec, self._sources.read
        if spec.is_file:
            roots = list(read([os.path.realpath(spec.location)]))
            self._own = [Path(root).parent for root in roots]
            named = self._with_neighbours(roots)
        else:
            stub = imports(objects.source_of(spec.name)) if spec.is_object else [spec.location]
            roots = [file for module in stub for file in read(self._files_of(module))]
            stem = spec.location.replace(".", "/")
            named = [file for file in roots if file.endswith((f"{stem}.py", f"{stem}/__init__.py"))]
        imported, searched = [], -1
        while searched != len(self._added):
            searched, imported = len(self._added), self._follow(roots)
            for file in imported:
                bases = [*Path(file).parents[:4], Path.cwd()]
                self._added.update(_search_folders(self._sources.files[file], bases))
        return named, imported

    def _with_neighbours(self, roots: list[str]) -> list[str]:
        named, files = [*roots], self._sources.files
        for file in named:  # the list grows
            for module in imports(files[file]):
                stem = Path(self._spec.location).parent.joinpath(*module.split("."))
                found = self._sources.read([f"{stem}.py", stem / "__init__.py"])
                named += [path for path in found if files[path] not in map(files.get, named)]
        return named

    def _follow(self, roots: list[str]) -> list[str]:
        found, files_of = list(dict.fromkeys(roots)), functools.cache(self._files_of)
        for file in found:  # the list grows
            source, parents = self._sources.files[file], Path(file).parents
            for level, module in _statements(source):
                paths = _locate(module, parents[level - 1 : level]) if level else files_of(module)
                found += [path for path in self._sources.read(paths) if path not in found]
        return found

    def _files_of(self, module: str) -> list[Path]:
        """The user's files that `import module` runs."""
        top = module.partition(".")[0]
        if not top or top in _STACK:
            return []
        folders = [*self._own, *self._path]
        if not any(_locate(top, folders)):
            folders += _editable_folders(top)
        files = list(_locate(module, folders))
        added = [file for folder in sorted(self._added) for file in _locate(module, [folder])]
        for folder in filter(is_users, folders if files or added else ()):
            if files and files[0] in _locate(module, [folder]):
                if folder not in self._own:
                    self._sources.modules.setdefault(top, str(folder))
                break
            if not any(_locate(top, [folder])) and str(folder / top) not in self._sources.absent:
                self._sources.absent.append(str(folder / top))
        return list(filter(is_users, files + added))


@functools.cache
def _names_in(folder: Path) -> set[str]:
    """Spares a network file system most look-ups."""
    try:
        return {name.removesuffix(".py") for name in os.listdir(folder)}
    except OSError:
        return set()


def _locate(module: str, folders: Iterable[Path]) -> Iterator[Path]:
    """The files of a module and its packages, in Python's order of preference."""
    for name in module.split("."):
        folders = [folder / name for folder in folders if not name or name in _names_in(folder)]
        files = (file for stem in folders for file in (stem / "__init__.py", Path(f"{stem}.py")))
        file = next(filter(os.path.isfile, files), None)
        if file is not None:  # else a namespace package, which has all these folders
            yield file
            folders = [file.parent] if file.name == "__init__.py" else []


def _editable_folders(top: str) -> list[Path]:
    """Some editable installs have an import hook instead of an entry in `sys.path`."""
    with contextlib.suppress(ImportError, ValueError):
        spec = None if top in sys.modules else importlib.util.find_spec(top)
        if spec and spec.origin and spec.has_location:
            return [Path(spec.origin.removesuffix("/__init__.py")).parent]
    return []


def _search_folders(source: bytes, bases: list[Path]) -> Iterator[Path]:
    """The folders that a file may mean, if it changes the search path."""
    if not re.search(rb"sys\.path|addsitedir", source):
        return
    for node in ast.walk(_parse(source)):
        if isinstance(node, ast.Assign | ast.AugAssign | ast.AnnAssign | ast.Expr):
            tail = os.path.expanduser("/".join(_strings(node)))
            paths = (base / each for base in bases for each in ("", tail, tail.lstrip("/")))
            yield from (Path(os.path.abspath(path)) for path in paths if os.path.isdir(path))


def _strings(node: ast.AST) -> Iterator[str]:
    """Those that may be part of a path, in their written order."""
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield from re.findall(r"^[\w./~-]{1,200}(?=$|[:{%])", node.value)
    with contextlib.suppress(RecursionError):
        for child in ast.iter_child_nodes(node):
            yield from _strings(child)


def imports(source: bytes) -> list[str]:
    """The modules that the import statements may name, without leading dots."""
    return [module for _, module in _statements(source) if not module.startswith(".")]


@functools.cache
def _statements(source: bytes) -> list[tuple[int, str]]:
    """Each import's number of leading dots, and its module. That is ".x" for `from . import x`."""
    found = []
    for node in ast.walk(_parse(source)):
        if isinstance(node, ast.Import):
            found += [(0, alias.name) for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            names = [node.module, *(f"{node.module or ''}.{alias.name}" for alias in node.names)]
            found += [(node.level, name) for name in names if name]
    return found


def _parse(source: bytes) -> ast.AST:
    try:
        return ast.parse(source)
    except (SyntaxError, ValueError, RecursionError):  # loading the plug-in reports it
        return ast.Module([], [])
