"""Runs commands in the test's own process, which saves a second or more on each."""

import contextlib
import io
import os
import subprocess
from unittest.mock import patch

from torchtitan_rl_ft import cli

from .harness import Workspace

RUN_NO_USER_CODE = ("check --quick", "download", "report", "samples", "status")


class InProcessWorkspace(Workspace):
    """Other commands still get a process: the releases' plug-ins have the same module names."""

    def command(self, *words):
        words = list(map(str, words))
        if not " ".join(words).startswith(RUN_NO_USER_CODE):
            return super().command(*words)
        with (
            patch.dict(os.environ, self.env, clear=True),
            contextlib.chdir(self.path),
            contextlib.redirect_stdout(io.StringIO()) as out,
            contextlib.redirect_stderr(io.StringIO()) as err,
        ):
            try:
                code = cli.main(words)
            except SystemExit as ended:
                code = ended.code
        return subprocess.CompletedProcess(words, code, out.getvalue(), err.getvalue())
