"""Makes a job's processes import the sources that the job has kept, under their original paths.

An environment's interpreter imports this module, so it must work on Python 3.10 without libraries.
"""

from __future__ import annotations

import contextlib
import functools
import io
import linecache
import logging
import os
import pkgutil
import sys
import time
import traceback
from collections.abc import Generator, Iterator
from contextvars import ContextVar
from importlib import machinery, util
from pathlib import Path
from types import CodeType
from typing import Any

from torchtitan_rl_ft.base.files import read_if_exists, write_atomic
from torchtitan_rl_ft.base.run_folder import job_inputs
from torchtitan_rl_ft.task.plugins.sources import (
    Sources,
    copy_of,
    is_users,
    used_mark,
    written_mark,
)

logger = logging.getLogger(__name__)

CLOCK_ERROR_S = 2.0  # of a file's time stamps

_load = functools.cache(Sources.load)

_of_jobs: list[_Imports] = []
_in_use: ContextVar[_Imports | None] = ContextVar("kept code", default=None)
"""In a script: those of its running jobs, and that of the job whose reward it runs."""


def sources() -> Sources:
    """The code of this process's job. Outside a job, it is read from the user's files."""
    inputs = job_inputs()
    return _load(inputs) if inputs else Sources()


def use(since: float | None = None) -> None:
    """Call this before the user's code is imported. It does nothing outside a job."""
    inputs = job_inputs()
    has_code = any(not key.startswith("torchtitan_rl_ft.") for key in sources().named)
    if inputs and has_code and not any(isinstance(f, _Imports) for f in sys.meta_path):
        _Imports(inputs, sources(), since).install()


class ForScript:
    """Gives a script the sources that a job has kept in `inputs`, while it runs that job's rewards.
    Its other imports stay as they are. Close it when the job has ended. Raises OSError."""

    def __init__(self, inputs: Path) -> None:
        self._imports = _Imports(inputs, Sources.load(inputs), None)
        _hook_script()
        _of_jobs.append(self._imports)

    @contextlib.contextmanager
    def in_use(self) -> Generator[None]:
        token = _in_use.set(self._imports)
        try:
            yield
        finally:
            _in_use.reset(token)

    def close(self) -> None:
        _of_jobs.remove(self._imports)


@functools.cache
def _hook_script() -> None:
    """Python cannot remove an audit hook, so these stay, and do nothing between jobs."""
    from_disk = machinery.SourceFileLoader.get_code

    def get_code(loader: machinery.SourceFileLoader, fullname: str) -> CodeType | None:
        imports = _in_use.get()
        source = imports.source_for(loader, fullname) if imports and imports in _of_jobs else None
        if source is None:
            return from_disk(loader, fullname)
        return loader.source_to_code(source, loader.path)

    def note_write(event: str, arguments: tuple[Any, ...]) -> None:
        for imports in [*_of_jobs]:  # a reward may write its file in any thread
            imports.note_write(event, arguments)

    machinery.SourceFileLoader.get_code = get_code  # pyrefly: ignore
    sys.addaudithook(note_write)


class _Imports:
    """Serves kept files, and keeps others at their first use. Files that appear `since` the process
    began, or that the job writes, stay on disk: they may be a model's program under test."""

    def __init__(self, inputs: Path, code: Sources, since: float | None) -> None:
        self.inputs, self.sources = inputs, code
        self._since = since or max(code.read_at, time.time() - CLOCK_ERROR_S)

    def install(self) -> None:
        from multiprocessing import spawn

        from_disk, for_child = machinery.SourceFileLoader.get_code, spawn.get_preparation_data

        def get_code(loader: machinery.SourceFileLoader, fullname: str) -> CodeType | None:
            source = self.source_for(loader, fullname)
            if source is None:
                return from_disk(loader, fullname)
            code = loader.source_to_code(source, loader.path)
            lines = io.StringIO(util.decode_source(source)).readlines()
            path = os.path.abspath(loader.path)
            linecache.cache[code.co_filename] = (len(source), None, lines, path)  # never expires
            return code

        # A loader of our own would miss editable installs and `spec_from_file_location`.
        machinery.SourceFileLoader.get_code = get_code  # pyrefly: ignore
        spawn.get_preparation_data = lambda name: for_child(name) | {__name__: self}
        sys.path_hooks.insert(0, functools.partial(_Folder, self))
        sys.path_importer_cache.clear()
        sys.meta_path.append(self)
        sys.addaudithook(self.note_write)
        if sys.excepthook is sys.__excepthook__:  # which reads its lines from disk
            sys.excepthook = traceback.print_exception

    def __reduce__(self) -> tuple[Any, ...]:
        """Installs the same in a process that `multiprocessing` spawns."""
        program = (
            f"import sys; sys.path.append({str(Path(__file__).parents[3])!r}); "
            f"from {__name__} import use; use({self._since})"
        )
        return exec, (program, {})

    def find_spec(self, name: str, path: Any, target: Any = None) -> machinery.ModuleSpec | None:
        """The last resort, for a node that has another search path than the head."""
        folder = self.sources.modules.get(name)
        return _Folder(self, folder).find_spec(name) if folder else None

    def source_for(self, loader: machinery.SourceFileLoader, fullname: str) -> bytes | None:
        """None if the module comes from disk."""
        path = os.path.abspath(loader.path)
        if not is_users(path, fullname or "") or os.path.exists(written_mark(path, self.inputs)):
            return None
        copy, current, is_old = copy_of(path, self.inputs), None, False
        with contextlib.suppress(OSError):
            current, is_old = Path(path).read_bytes(), os.stat(path).st_ctime < self._since
        kept = read_if_exists(copy)
        if kept is None and current is not None and is_old:
            compile(current, path, "exec", dont_inherit=True)  # never keep a half-saved file
            write_atomic(copy, current)
            return current
        if path in self.sources.nearby:
            with contextlib.suppress(OSError):  # without it, only the report of an edit is lost
                used_mark(path, self.inputs).touch(0o600, exist_ok=False)
        if kept is not None and current not in (None, kept):
            logger.warning("%s has changed; this job runs %s", path, copy)
        return kept

    def note_write(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Tell every process of the job when this one overwrites a kept file."""
        if event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR):
            target = arguments[0]
        elif event in ("os.rename", "os.link", "os.symlink"):
            target = arguments[1]
        else:
            return
        path = "" if isinstance(target, int) else os.fsdecode(target)
        if path.endswith(".py") and os.path.exists(copy_of(path, self.inputs)):
            with contextlib.suppress(FileExistsError):
                written_mark(path, self.inputs).touch(0o600, exist_ok=False)


class _Folder:
    """Finds the modules of one of the user's folders, also if they are gone."""

    def __init__(self, imports: _Imports, path: str) -> None:
        self.path, self._sources = str(Path(path).absolute()), imports.sources
        self._copy = copy_of(path, imports.inputs)
        if not is_users(self.path) or not any(map(os.path.isdir, (self.path, self._copy))):
            raise ImportError(path)  # Python then asks the next hook
        self._disk = machinery.FileFinder(
            self.path,
            (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
            (machinery.SourceFileLoader, machinery.SOURCE_SUFFIXES),
            (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
        )
        self.invalidate_caches = self._disk.invalidate_caches

    def find_spec(self, fullname: str, target: Any = None) -> machinery.ModuleSpec | None:
        name = fullname.rpartition(".")[2]
        stem, found = os.path.join(self.path, name), self._disk.find_spec(fullname)
        if found and isinstance(found.loader, machinery.ExtensionFileLoader):
            return found
        for ending in ("/__init__.py", ".py"):
            if os.path.isfile(self._copy / f"{name}{ending}"):
                return util.spec_from_file_location(fullname, stem + ending)
        if found and found.loader and name == fullname and stem in self._sources.absent:
            return None
        if found is None and os.path.isdir(self._copy / name):
            found = machinery.ModuleSpec(fullname, None)  # a part of a namespace package
            found.submodule_search_locations = [stem]
        return found

    def iter_modules(self, prefix: str = "") -> Iterator[tuple[str, bool]]:
        """For `pkgutil.iter_modules`."""
        finders = self._disk, machinery.FileFinder(str(self._copy))
        listing = pkgutil.iter_importer_modules  # pyrefly: ignore
        return iter(sorted({module for finder in finders for module in listing(finder, prefix)}))
