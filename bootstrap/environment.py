"""A virtual environment, and the two installers that can fill it.

uv is preferred because a fresh clone reached its first training step in 93 s with it, and in 379 s
with pip, in one pair of trials.
"""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
import sys
from collections.abc import Mapping
from functools import cached_property
from pathlib import Path

from bootstrap import pip_settings

UV_VERSION = "0.14.1"
OLDEST_PYTHON, NEWEST_PYTHON = "3.12", "3.13"
"""The range of `requires-python`."""

TESTED_PYTHON = "3.12"
"""As in .python-version: the newest for which every locked package has a wheel."""


class InstallError(Exception):
    """Its message is for the user."""


class Environment:
    """Runs commands for the environment in `folder`, with their output in its `install.log`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.python = folder / "bin" / "python"
        self._log = folder / "install.log"
        self._log.write_text("")

    def create(self) -> None:
        """Create it, with pip. An existing one keeps its interpreter and its packages."""
        ours = platform.python_version()
        exists = self.python.exists() and (self.folder / "pyvenv.cfg").exists()
        python = self.python if exists else sys.executable
        version = subprocess.check_output([python, "--version"], text=True).split()[1]
        if not _minor(OLDEST_PYTHON) <= _minor(version) <= _minor(NEWEST_PYTHON):
            raise InstallError(
                f"{python} is Python {version}, but this package needs {OLDEST_PYTHON} to "
                f"{NEWEST_PYTHON}, for which SGLang has builds. Install Python {TESTED_PYTHON}, "
                f"for example with `uv python install {TESTED_PYTHON}`, "
                + (f"delete {self.folder}, " if exists else "")
                + f"and pass PYTHON=python{TESTED_PYTHON} to make."
            )
        if version != ours:
            print(f"{self.folder} keeps its Python {version}; delete it to use {ours}")
        pip = "lib/python{}.{}/site-packages/pip-*.dist-info".format(*_minor(version))
        if exists and any(self.folder.glob(pip)) and (self.folder / "bin" / "activate").exists():
            return
        self._run(
            [python, "-m", "venv", self.folder],
            "Python could not create the environment",
            "Install its venv module (python3-venv on Debian), or delete the folder and try again.",
        )

    def pip(self, *arguments: str | Path, remedy: str) -> None:
        """Run `pip ARGUMENTS`."""
        command = [self.python, "-m", "pip", "--disable-pip-version-check", *arguments]
        self._run(command, "pip failed", remedy)

    def uv(self, *arguments: str | Path, remedy: str) -> None:
        """Run `uv pip ARGUMENTS` with pip's configuration."""
        program = self._fetch_uv(remedy)
        options = ["--python", self.python, "--no-python-downloads"]
        options += [option for option in self._settings.arguments if option not in arguments]
        self._run([program, "pip", *arguments, *options], "uv failed", remedy, self._settings.env)

    @cached_property
    def _settings(self) -> pip_settings.UvSettings:
        settings = pip_settings.for_uv(pip_settings.read(self.python), os.environ)
        if settings.ignored:
            print(f"uv ignores these settings of pip: {', '.join(settings.ignored)}")
        return settings

    def _fetch_uv(self, remedy: str) -> Path:
        """It stays out of bin/, where it would hide the user's own uv."""
        home = self.folder / f".uv-{UV_VERSION}"
        if not home.exists():
            for stale in self.folder.glob(".uv-*"):
                shutil.rmtree(stale)
            partial = self.folder / ".uv-partial"
            pin = f"uv=={UV_VERSION}"
            self.pip("install", "--only-binary=uv", "--target", partial, pin, remedy=remedy)
            partial.rename(home)
        return home / "bin" / "uv"

    def _run(
        self,
        command: list[str | Path],
        failure: str,
        remedy: str,
        env: Mapping[str, str] | None = None,
    ) -> None:
        with self._log.open("ab") as log:
            start = log.tell()
            # Nobody would see a prompt, so none may wait for an answer.
            code = subprocess.call(
                command, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        if code:
            output = self._log.read_bytes()[start:].decode(errors="replace").splitlines()
            tail = "".join(f"    {line}\n" for line in output[-30:])
            raise InstallError(f"{failure} (exit code {code}). {self._log} ends:\n{tail}{remedy}")


def _minor(version: str) -> tuple[int, ...]:
    return tuple(map(int, version.split(".")[:2]))
